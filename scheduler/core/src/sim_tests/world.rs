//! A seeded world around the core: nodes that run ranks, lose connections, reboot, break and
//! outlive their leases; user code that saves, crashes, hangs or ignores requests; people who change
//! their minds; a scheduler that crashes between any two decisions.

mod roles;
mod storage;

use super::books::Books;
use crate::state::{Out, Planted};
use crate::*;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId, Rank};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

const SLOTS: u32 = 4;
const GPUS: u32 = 2;
const NODES: u32 = 6;
const USERS: [&str; 3] = ["ann", "bob", "eve"];

/// The policy of a seed; some change it under way.
fn policy(variant: u64) -> Policy {
    let quota = |user: &str, nodes, gpus| Quota { user: user.into(), nodes, gpus, ..Quota::default() };
    let mut policy = Policy {
        silent_after_ms: 2_000,
        agent_lease_ms: 10_000,
        orphan_lease_ms: 30_000,
        orphan_margin_ms: 3_000,
        start_timeout_ms: 20_000,
        restart_initial_ms: 500,
        restart_max_ms: 8_000,
        stable_after_ms: 60_000,
        max_unstable_attempts: 12,
        max_finished_jobs: 30,
        half_life_ms: 20_000,
        overdue_after_ms: 30_000,
        quantum_ms: 3_000,
        quantum_costs: 2,
        time_slice_ms: 60_000,
        suspend_grace_ms: 4_000,
        suspend_cost_ms: 1_000,
        avoid_ms: 30_000,
        strike_window_ms: 60_000,
        auto_cordon_window_ms: 20_000,
        maintenance_lead_ms: 5_000,
        exempt_priority: 4,
        max_fault_requeues: 1,
        on_node_loss: if variant % 3 == 2 { NodeLossAction::Fence } else { NodeLossAction::Wait },
        ..Policy::default()
    };
    if variant & 1 == 1 {
        policy.quotas = vec![quota("*", Some(3), Some(8)), quota("eve", Some(2), Some(3))];
    }
    if variant & 2 == 2 {
        policy.no_progress = 1;
        policy.overtake_permille = 250;
        policy.groups = [(String::new(), GroupPolicy { nodes: 0, standbys: 1 })].into();
    }
    if variant & 4 == 4 {
        policy.demotions = vec![Demotion { from: 3, to: 1, after_ms: 4_000 }];
        policy.teams = [(
            "t".to_owned(),
            Team {
                shares: 2,
                users: [("ann".to_owned(), 1), ("bob".to_owned(), 3)].into(),
                ..Team::default()
            },
        )]
        .into();
    }
    policy.max_same_step_failures = if variant % 5 == 3 { 0 } else { 3 };
    if variant % 5 == 4 {
        (policy.on_hang, policy.max_hang_restarts, policy.max_same_step_failures) =
            (HangAction::Restart, 2, 2);
    }
    if variant % 16 == 15 {
        // About four jobs, so that size evicts finished jobs long before their number does.
        policy.max_job_bytes_per_user = 10_000;
    }
    match variant / 8 % 10 {
        0 => policy.backfill = Backfill::Unreserved,
        1 => policy.backfill = Backfill::Easy,
        2 => {
            policy.backfill = Backfill::None;
            policy.order = vec![OrderBy::Overdue, OrderBy::Age];
            policy.borrow = false;
        }
        3 => policy.preset = Some(Preset::Easy),
        4 => policy.preset = Some(Preset::EasyFairShare),
        5 => policy.preset = Some(Preset::Fifo),
        6 => policy.preset = Some(Preset::Default),
        _ => {}
    }
    policy
}

fn team_policy(variant: u64) -> Policy {
    let members = if variant.is_multiple_of(7) { ["ann", "eve"] } else { ["ann", "bob"] };
    let team = Team {
        users: members.map(|user| (user.to_owned(), 1)).into(),
        gpus: [("h100".to_owned(), GPUS), ("*".to_owned(), 3 * GPUS)].into(),
        max_time_limit_ms: Some(MAX_TIME_LIMIT_MS),
        // A world lasts only minutes, so a budget runs out by a change of the policy.
        budget_gpu_hours: Some(variant % 4),
        ..Team::default()
    };
    Policy { teams: [("t".to_owned(), team)].into(), ..policy(variant) }
}

const MAX_TIME_LIMIT_MS: u64 = 50_000;

#[derive(Clone, Debug, PartialEq)]
enum SimState {
    Held,
    Running,
    Exited(Exit),
}

#[derive(Clone, Debug)]
struct SimRank {
    state: SimState,
    stopping: bool,
    /// Asked to give way; whether it has said that it saved.
    suspending: Option<bool>,
    gpus: u64,
}

impl SimRank {
    fn over(&self) -> bool {
        matches!(self.state, SimState::Exited(_))
    }
}

/// The node that cannot run the world's jobs with images.
const NODE_WITHOUT_RUNTIME: NodeId = NodeId(2);

#[derive(Default)]
struct SimNode {
    linked: bool,
    ranks: BTreeMap<RankKey, SimRank>,
    inbox: VecDeque<Order>,
    outbox: VecDeque<RankReport>,
    sent: Vec<RankReport>,
    last_contact: Nanos,
}

/// Proof that interesting states were visited.
pub(super) type Seen = BTreeMap<&'static str, u64>;

pub(super) struct World {
    /// fs3 and its mounts, in the runs that have them.
    storage: Option<storage::Storage>,
    rng: ChaCha8Rng,
    /// Observations have their own generator, so that most known seeds keep their histories.
    observer: ChaCha8Rng,
    core: Core,
    policy: Policy,
    variant: u64,
    /// Whether jobs have roles, and share nodes and GPUs.
    has_roles: bool,
    /// Whether the nodes have GPU models, and a team has limits and reservations.
    has_teams: bool,
    planted: Option<Planted>,
    disk: BTreeMap<(u8, u64, String), Record>,
    nodes: BTreeMap<NodeId, SimNode>,
    now: Now,
    pub(super) books: Books,
    specs: BTreeMap<JobId, JobSpec>,
    keys: BTreeMap<String, JobId>,
    ever_prepared: BTreeMap<(JobId, AttemptEpoch), BTreeSet<Rank>>,
    ever_started: BTreeSet<RankKey>,
    /// Ranks of each attempt.
    worlds: BTreeMap<(JobId, AttemptEpoch), usize>,
    ever_exited: BTreeSet<RankKey>,
    steps_said: u64,
    windows: u32,
    pub(super) seen: Seen,
    trace: u64,
}

pub(super) type Check = Result<(), String>;

impl World {
    pub(super) fn new(seed: u64, planted: Option<Planted>) -> Self {
        let has_teams = matches!(seed % 13, 1 | 5 | 8);
        let policy = if has_teams { team_policy(seed) } else { policy(seed) };
        let mut core = Core::new(policy.clone());
        core.planted = planted;
        let nodes = (1..=NODES).map(|n| (NodeId(n), SimNode::default()));
        Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            observer: ChaCha8Rng::seed_from_u64(!seed),
            core,
            policy,
            variant: seed,
            has_teams,
            has_roles: matches!(seed % 11, 1 | 2 | 4 | 9),
            storage: matches!(seed % 7, 2 | 4).then(|| storage::Storage::new(seed)),
            planted,
            disk: BTreeMap::new(),
            nodes: nodes.collect(),
            now: Now { mono: Nanos(1_000_000_000), unix_ms: 1_000_000 },
            books: Books::default(),
            specs: BTreeMap::new(),
            keys: BTreeMap::new(),
            ever_prepared: BTreeMap::new(),
            ever_started: BTreeSet::new(),
            worlds: BTreeMap::new(),
            ever_exited: BTreeSet::new(),
            steps_said: 0,
            windows: 0,
            seen: Seen::new(),
            trace: 0xcbf2_9ce4_8422_2325,
        }
    }

    fn see(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    fn hash(&mut self, text: &str) {
        for byte in text.bytes() {
            self.trace = (self.trace ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    /// One event through the core; its decisions take effect one by one, and the scheduler may
    /// crash before any of them. Returns the answer, if it was given.
    fn step(&mut self, event: Event, may_crash: bool) -> Result<Option<Answer>, String> {
        let configured = matches!(event, Event::Configure(_));
        let decisions = self.core.step(event, self.now);
        if configured {
            self.policy = self.core.policy().clone();
        }
        self.core.check()?;
        self.signalled_jobs_resume()?;
        self.roles_stay_together(&decisions)?;
        if self.trace.is_multiple_of(8) {
            self.nobody_is_missed()?;
        }
        self.books.after_step(&self.core, self.now, &decisions)?;
        let text = format!("{decisions:?}");
        self.hash(&text);
        let mut answer = None;
        let mut in_transaction = false;
        for decision in decisions {
            let persist = matches!(decision, Decision::Persist(_));
            let atomic = persist && std::mem::replace(&mut in_transaction, persist);
            if may_crash && !atomic && self.rng.random_ratio(1, if self.calm() { 2_000 } else { 80 }) {
                self.crash();
                return Ok(None);
            }
            match decision {
                Decision::Persist(record) => self.persist(record)?,
                Decision::Note { .. } => {}
                Decision::Order { node, order } => self.order(node, order)?,
                Decision::Answer(a) => answer = Some(a),
            }
        }
        Ok(answer)
    }

    /// An attempt whose rank was signalled to save has neither completed nor failed.
    fn signalled_jobs_resume(&self) -> Check {
        for (job, attempt) in self.core.jobs().filter_map(|job| Some((job.id, job.attempt()?))) {
            let mut states = attempt.ranks.iter().map(|slot| &slot.state);
            if matches!(attempt.cause, Some(EndCause::Completed | EndCause::RankFailed))
                && states.any(|state| matches!(state, RankState::Exited(exit) if exit.preempt_signal > 0))
            {
                return Err(format!("{job} was signalled to save, and ended as {:?}", attempt.cause));
            }
        }
        Ok(())
    }

    /// The core looks only at what an event may have changed. A look at everything, by a copy that
    /// remembers no earlier tries, must not find anybody else to start.
    fn nobody_is_missed(&self) -> Check {
        let mut core = self.core.clone();
        if !core.awake.is_empty() {
            return Ok(());
        }
        core.tried.clear();
        core.planted = None;
        for group in core.queue.groups().cloned().collect::<Vec<_>>() {
            core.wake(&group, false);
        }
        let mut out = Out::default();
        core.pass(self.now, &mut out);
        match out.orders.iter().find(|(_, order)| matches!(order, Order::Prepare { .. })) {
            Some((node, order)) => {
                let id = order.key().job;
                let fills = core.opportunistic.contains(&id);
                let (job, why) = (self.core.job(id), self.core.why(id, self.now));
                let heads = &self.core.heads;
                Err(format!(
                    "{id} could have started on {node} (filling: {fills}; heads {heads:?}; {why:?}; {job:?})"
                ))
            }
            None => Ok(()),
        }
    }

    fn persist(&mut self, record: Record) -> Check {
        let key = match &record {
            Record::Job(job) => (0, job.id.0, String::new()),
            Record::RemoveJob(id) => (0, id.0, String::new()),
            Record::Node(node) => (1, node.id.0.into(), String::new()),
            Record::RemoveNode(id) => (1, id.0.into(), String::new()),
            Record::Account(a) => (2, a.day.into(), format!("{}/{}", a.user, a.group)),
            Record::Maintenance(window) => (3, window.id.into(), String::new()),
            Record::RemoveMaintenance(id) => (3, (*id).into(), String::new()),
            Record::Numbered(_) => (4, 0, String::new()),
        };
        match record {
            Record::RemoveJob(_) | Record::RemoveNode(_) | Record::RemoveMaintenance(_) => {
                if let Record::RemoveNode(id) = record {
                    self.books.node_removed(id);
                }
                self.disk.remove(&key);
            }
            record => {
                match &record {
                    Record::Job(job) => self.books.durable(job, &mut self.seen)?,
                    Record::Node(node) => self.books.node_durable(&self.core, node, self.now)?,
                    Record::Account(account) => self.books.account_durable(account)?,
                    _ => {}
                }
                self.disk.insert(key, record);
            }
        }
        Ok(())
    }

    fn on_disk(&self, job: JobId) -> Option<&Job> {
        match self.disk.get(&(0, job.0, String::new())) {
            Some(Record::Job(job)) => Some(job),
            _ => None,
        }
    }

    /// An order leaves the scheduler: its intent must be durable by now.
    fn order(&mut self, node: NodeId, order: Order) -> Check {
        let key = order.key();
        match order {
            Order::Prepare { .. } => {
                let durable = self.on_disk(key.job).map(Job::epoch);
                if durable != Some(key.epoch) {
                    return Err(format!("{key} is ordered while {durable:?} is durable"));
                }
                if self.ever_exited.contains(&key) && self.ever_started.contains(&key) {
                    return Err(format!("{key} is ordered again after its end"));
                }
                let has_image = self.on_disk(key.job).is_some_and(|job| job.spec.container.is_some());
                if has_image && node == NODE_WITHOUT_RUNTIME {
                    return Err(format!("{key} needs an image, but is placed on a node that cannot run it"));
                }
                self.books.prepared(key)?;
                self.sized(key)?;
            }
            Order::Start { .. } => {
                // One step may open a barrier and end the attempt: its time was up.
                let attempt = self.on_disk(key.job).and_then(Job::attempt);
                if attempt.is_none_or(|a| a.epoch != key.epoch || a.running_unix_ms == 0) {
                    let stage = attempt.map(|a| (a.epoch, a.stage));
                    return Err(format!("{key} is started while {stage:?} is durable"));
                }
            }
            Order::Suspend { .. } | Order::Stop { .. } | Order::Forget { .. } => {}
        }
        let node = self.nodes.get_mut(&node).ok_or("an order to nobody")?;
        if node.linked {
            node.inbox.push_back(order);
        }
        Ok(())
    }

    /// An attempt has as many nodes as its job asked for.
    fn sized(&mut self, key: RankKey) -> Check {
        let attempt = self.on_disk(key.job).and_then(Job::attempt).ok_or("no attempt")?;
        let nodes: BTreeSet<NodeId> = attempt.ranks.iter().map(|r| r.node).collect();
        let (nodes, ranks) = (u32::try_from(nodes.len()).unwrap_or(0), attempt.ranks.len());
        let spec = &self.core.job(key.job).ok_or("no job")?.spec;
        if nodes < spec.nodes || nodes > spec.nodes.max(spec.most_nodes) {
            return Err(format!("{key} is one of {nodes} nodes, of {}:{}", spec.nodes, spec.most_nodes));
        }
        let (larger, elastic) = (nodes > spec.nodes, spec.most_nodes > spec.nodes);
        self.worlds.insert((key.job, key.epoch), ranks);
        if elastic {
            self.see(if larger { "elastic jobs on many nodes" } else { "elastic jobs on few nodes" });
        }
        Ok(())
    }

    /// The scheduler dies. What it had sent may or may not have arrived.
    fn crash(&mut self) {
        self.see("scheduler crashes");
        for (what, n) in std::mem::take(&mut self.core.reached) {
            *self.seen.entry(what).or_default() += n;
        }
        let cordoned = self.disk.values().filter_map(|r| match r {
            Record::Node(node) if node.auto_cordon_unix_ms > 0 => Some(node.id),
            _ => None,
        });
        self.books.crashed(&cordoned.collect());
        self.core = Core::restore(self.policy.clone(), self.disk.values().cloned(), self.now);
        self.core.planted = self.planted;
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            self.unlink(id);
        }
    }

    fn unlink(&mut self, id: NodeId) {
        let keep = self.rng.random_bool(0.5);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.linked = false;
            // Orders that had arrived are carried out, those in flight are not.
            if !keep {
                node.inbox.clear();
            }
            node.outbox.clear();
            node.sent.clear();
        }
    }

    fn link(&mut self, id: NodeId) -> Check {
        while self.nodes[&id].inbox.front().is_some() {
            self.execute(id)?;
        }
        let node = self.nodes.get_mut(&id).ok_or("no such node")?;
        node.linked = true;
        node.outbox.clear();
        node.last_contact = self.now.mono;
        let inventory = node.ranks.iter().map(|(key, rank)| report_of(*key, rank)).collect();
        let place = |level: u32| format!("{level}");
        let info = NodeInfo {
            host: id.to_string(),
            address: "10.0.0.1".into(),
            cores: SLOTS,
            slots: SLOTS,
            memory_bytes: 1 << 30,
            gpus: GPUS,
            gpu_type: if self.has_teams && id.0 >= 4 {
                "L4"
            } else if self.has_teams {
                "H100"
            } else {
                ""
            }
            .into(),
            place: Place { zone: place(id.0 / 4), spine: String::new(), leaf: place(id.0 / 2) },
            can_run_images: id != NODE_WITHOUT_RUNTIME,
            has_fencing: self.storage.is_some() && id != storage::NODE_WITHOUT_FENCING,
            has_check_requests: self.storage.is_some(),
            ..NodeInfo::default()
        };
        self.step(Event::Hello { node: id, info, inventory }, true).map(|_| ())
    }

    /// The agent of `id` carries out its next order.
    fn execute(&mut self, id: NodeId) -> Check {
        let node = self.nodes.get_mut(&id).ok_or("no such node")?;
        let Some(order) = node.inbox.pop_front() else { return Ok(()) };
        let key = order.key();
        match order {
            Order::Prepare { gpus, .. } => {
                if let std::collections::btree_map::Entry::Vacant(entry) = node.ranks.entry(key) {
                    entry.insert(SimRank { state: SimState::Held, stopping: false, suspending: None, gpus });
                    self.ever_prepared.entry((key.job, key.epoch)).or_default().insert(key.rank);
                }
            }
            Order::Start { .. } => {
                if let Some(rank) = node.ranks.get_mut(&key).filter(|r| r.state == SimState::Held) {
                    rank.state = SimState::Running;
                    if !self.ever_started.insert(key) {
                        return Err(format!("{key} was started twice"));
                    }
                    let world = self.worlds[&(key.job, key.epoch)];
                    let ready = self.ever_prepared.get(&(key.job, key.epoch)).map_or(0, BTreeSet::len);
                    if ready != world {
                        return Err(format!("{key} starts with {ready} of {world} ranks ready"));
                    }
                }
            }
            Order::Suspend { .. } => {
                if let Some(rank) = node.ranks.get_mut(&key) {
                    rank.suspending.get_or_insert(false);
                }
            }
            Order::Stop { .. } => match node.ranks.get_mut(&key) {
                Some(rank) => rank.stopping = true,
                None => {
                    let exit = Exit { detail: "not here".into(), ..Exit::default() };
                    node.outbox.push_back(RankReport {
                        key,
                        state: Reported::Exited(exit),
                        pid: 0,
                        master_port: 0,
                        ports: Vec::new(),
                    });
                }
            },
            Order::Forget { .. } => {
                if node.ranks.get(&key).is_some_and(SimRank::over) {
                    node.ranks.remove(&key);
                }
            }
        }
        self.tell(id, key);
        self.judge()
    }

    fn tell(&mut self, id: NodeId, key: RankKey) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if let Some(rank) = node.ranks.get(&key).filter(|_| node.linked) {
            let report = report_of(key, rank);
            node.outbox.push_back(report);
        }
    }

    fn end_rank(&mut self, id: NodeId, key: RankKey, mut exit: Exit) {
        self.storage.iter_mut().for_each(|storage| storage.rank_ended(id, key, &mut exit));
        if let Some(rank) = self.nodes.get_mut(&id).and_then(|n| n.ranks.get_mut(&key)) {
            rank.state = SimState::Exited(exit);
            self.ever_exited.insert(key);
        }
        self.tell(id, key);
    }

    /// What the world itself must never show.
    fn judge(&mut self) -> Check {
        let mut live: BTreeMap<JobId, BTreeSet<AttemptEpoch>> = BTreeMap::new();
        for (id, node) in &self.nodes {
            let running = || node.ranks.iter().filter(|(_, r)| !r.over());
            if running().count() > SLOTS as usize {
                return Err(format!("{id} runs {} ranks in {SLOTS} slots", running().count()));
            }
            let jobs: BTreeSet<JobId> = running().map(|(k, _)| k.job).collect();
            if let Some(whole) = jobs.iter().find(|j| jobs.len() > 1 && self.specs[j].whole()) {
                return Err(format!("{id} runs {jobs:?}, although all of it is {whole}'s"));
            }
            for (key, rank) in running() {
                let users = BTreeSet::from_iter(
                    running().filter(|(_, r)| r.gpus & rank.gpus != 0).map(|(k, _)| k.job),
                );
                let share =
                    |job| Some(self.specs[job].gpu_share).filter(|share| *share > 0).unwrap_or(WHOLE_GPU);
                if users.iter().map(share).sum::<u32>() > WHOLE_GPU {
                    return Err(format!("{id}: {users:?} use one accelerator"));
                }
                let is_fenced = self.storage.as_ref().is_some_and(|storage| storage.refuses(*id, *key));
                if rank.state == SimState::Running && !is_fenced {
                    live.entry(key.job).or_default().insert(key.epoch);
                }
            }
        }
        match live.into_iter().find(|(_, epochs)| epochs.len() > 1) {
            Some((job, epochs)) => Err(format!("{job} runs twice: {epochs:?}")),
            None => Ok(()),
        }
    }

    fn advance(&mut self, time: Duration) -> Check {
        self.now.mono = self.now.mono.after(time);
        self.now.unix_ms += u64::try_from(time.as_millis()).unwrap_or(0);
        let lease = Duration::from_millis(self.policy.orphan_lease_ms);
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in &ids {
            let node = &self.nodes[id];
            if !node.linked && self.now.mono.since(node.last_contact) > lease {
                let over: Vec<RankKey> =
                    node.ranks.iter().filter(|(_, r)| !r.over()).map(|(k, _)| *k).collect();
                for key in over {
                    let exit = Exit { signal: Some(9), detail: "orphan lease".into(), ..Exit::default() };
                    self.end_rank(*id, key, exit);
                }
            }
        }
        for id in ids {
            if self.nodes[&id].linked {
                self.step(Event::Beat { node: id }, true)?;
                let now = self.now.mono;
                if let Some(node) = self.nodes.get_mut(&id).filter(|n| n.linked) {
                    node.last_contact = now;
                }
            }
        }
        self.step(Event::Tick, true)?;
        Ok(())
    }

    fn pick_node(&mut self) -> NodeId {
        NodeId(self.rng.random_range(1..=NODES))
    }

    fn pick_rank(&mut self, id: NodeId, state: fn(&SimRank) -> bool) -> Option<RankKey> {
        let keys: Vec<RankKey> =
            self.nodes[&id].ranks.iter().filter(|(_, r)| state(r)).map(|(k, _)| *k).collect();
        (!keys.is_empty()).then(|| keys[self.rng.random_range(0..keys.len())])
    }

    fn pick_job(&mut self) -> Option<JobId> {
        let ids: Vec<JobId> = self.core.jobs().filter(|j| !j.state.is_final()).map(|j| j.id).collect();
        (!ids.is_empty()).then(|| ids[self.rng.random_range(0..ids.len())])
    }

    fn act(&mut self) -> Check {
        let id = self.pick_node();
        match self.rng.random_range(0..120) {
            0..6 if self.calm() && self.rng.random_ratio(3, 4) => {}
            0..6 => self.submit()?,
            6..12 => self.person()?,
            12..15 => self.operator(id)?,
            15..45 => self.execute(id)?,
            45..75 => self.deliver(id)?,
            75..77 => {
                // The network repeats something that was said before.
                let sent = &self.nodes[&id].sent;
                if !sent.is_empty() && self.nodes[&id].linked {
                    let report = sent[self.rng.next_u32() as usize % sent.len()].clone();
                    self.see("repeated reports");
                    self.step(Event::Rank { node: id, report, more: false }, true)?;
                }
            }
            // There, jobs run for longer.
            77..82 if self.calm() && self.rng.random_ratio(2, 3) => {}
            77..82 => {
                if let Some(key) = self.pick_rank(id, |r| r.state == SimState::Running && !r.stopping) {
                    let exit = match self.rng.random_range(0..10) {
                        0 => Exit { code: Some(3), ..Exit::default() },
                        1 => Exit { signal: Some(9), ..Exit::default() },
                        _ => Exit { code: Some(0), ..Exit::default() },
                    };
                    self.end_rank(id, key, exit);
                }
            }
            82..87 => {
                if let Some(key) = self.pick_rank(id, |r| r.stopping && !r.over()) {
                    self.end_rank(id, key, Exit { signal: Some(15), ..Exit::default() });
                }
            }
            87..96 => self.give_way(id),
            96..99 => {
                // User code comes to a step.
                if let Some(key) = self.pick_rank(id, |r| r.state == SimState::Running) {
                    self.steps_said += 1;
                    let (step, saved) = (self.steps_said, self.rng.random_bool(0.5));
                    self.step(Event::Progress { job: key.job, epoch: key.epoch, step, saved }, true)?;
                }
            }
            99 => {
                if self.nodes[&id].linked {
                    self.unlink(id);
                    if self.rng.random_bool(0.7) {
                        self.step(Event::Gone { node: id }, true)?;
                    }
                }
            }
            100 => {
                // The machine reboots: nothing of its ranks is left.
                self.unlink(id);
                self.power_off(id);
                if self.rng.random_bool(0.3) {
                    self.see("fenced nodes");
                    self.step(Event::Fenced { node: id, by: "the power supply".into() }, true)?;
                } else {
                    self.step(Event::Gone { node: id }, true)?;
                }
            }
            101..106 => {
                if !self.nodes[&id].linked {
                    self.link(id)?;
                }
            }
            _ => {
                let ms = if self.rng.random_ratio(1, 12) { 12_000 } else { 400 };
                let time = Duration::from_millis(self.rng.random_range(1..ms));
                self.advance(time)?;
            }
        }
        if self.variant % 5 >= 3 {
            self.observe()?;
        }
        self.act_on_storage(false)?;
        if self.core.nodes().any(|n| !n.strays.is_empty()) {
            self.see("stray ranks");
        }
        self.judge()
    }

    /// The diagnosis reports on an attempt, which may have been replaced since.
    fn observe(&mut self) -> Check {
        let started: Vec<&Job> =
            self.core.jobs().filter(|j| !j.state.is_final() && j.epoch().0 > 0).collect();
        let Some(before) = started.get(self.observer.random_range(0..started.len().max(4))) else {
            return Ok(());
        };
        let (job, is_stale) = (before.id, self.observer.random_ratio(1, 4));
        let epoch = AttemptEpoch(before.epoch().0 - u32::from(is_stale));
        let is_running = |job: &Job| job.attempt().is_some_and(|attempt| attempt.stage == Stage::Running);
        let (was_running, current) = (is_running(before), before.epoch());
        let site_restarts = self.core.policy().on_hang == HangAction::Restart
            && !before.spec.no_requeue
            && !before.spec.is_side_role();
        let restarts = before.spec.on_hang == "restart" || site_restarts;
        let node = before.attempt().map(Attempt::master);
        let observation = match self.observer.random_range(0..8) {
            0..2 => Observation::Hang { node, reason: "hung".into() },
            2 => Observation::Activity { step: 3 },
            _ => Observation::FailureStep(Some(7)),
        };
        let must_end =
            matches!(observation, Observation::Hang { .. }) && was_running && restarts && !is_stale;
        self.step(Event::Observed { job, epoch, observation }, false)?;
        let Some(after) = self.core.job(job).filter(|_| was_running) else { return Ok(()) };
        let has_ended = after.attempts.iter().any(|a| a.epoch == current && a.end_reason == "hung");
        if has_ended != must_end || (has_ended && node.is_some_and(|node| !after.avoid.contains_key(&node))) {
            return Err(format!(
                "{job} ended after a hang: {has_ended}; expected: {must_end}; avoids {:?}",
                after.avoid
            ));
        }
        Ok(())
    }

    fn power_off(&mut self, id: NodeId) {
        self.storage.iter_mut().for_each(|storage| storage.power_off(id));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.inbox.clear();
            let gone = std::mem::take(&mut node.ranks);
            self.ever_exited.extend(gone.into_keys());
        }
    }

    /// User code that was asked to give way takes its next step, if it cares.
    fn give_way(&mut self, id: NodeId) {
        let Some(key) = self.pick_rank(id, |r| r.suspending.is_some() && r.state == SimState::Running) else {
            return;
        };
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(rank) = node.ranks.get_mut(&key) else { return };
        let report = |state| RankReport { key, state, pid: 1, master_port: 0, ports: Vec::new() };
        match (rank.suspending, self.rng.random_range(0..4)) {
            (Some(false), 0) if node.linked => node.outbox.push_back(report(Reported::SuspendReceived)),
            (Some(false), 1) => {
                rank.suspending = Some(true);
                self.steps_said += 1;
                if node.linked {
                    node.outbox.push_back(report(Reported::Saved(self.steps_said)));
                }
            }
            (Some(true), _) => {
                let code = if self.rng.random_bool(0.5) { 85 } else { 0 };
                self.end_rank(id, key, Exit { code: Some(code), ..Exit::default() });
            }
            // In some runs, programs save at a signal, and exit with any code.
            (Some(false), choice) if self.variant % 4 == 2 => {
                self.end_rank(
                    id,
                    key,
                    Exit { code: Some(choice % 2), preempt_signal: 15, ..Exit::default() },
                );
            }
            _ => {}
        }
    }

    /// Somebody does something with a job.
    fn person(&mut self) -> Check {
        let Some(job) = self.pick_job().map(|job| self.core.main_role(job)) else { return Ok(()) };
        let reason = "because".to_owned();
        match self.rng.random_range(0..10) {
            8 => {
                let epoch = self.core.job(job).map_or(AttemptEpoch(0), Job::epoch);
                self.books.requeue_asked = Some(job);
                let answer = self.step(Event::Requeue { job, reason, hold: false }, true)?;
                self.books.requeue_asked = None;
                if answer == Some(Answer::Job(job)) {
                    self.books.requeue_promised.insert(job, epoch);
                }
            }
            9 => {
                let time_limit_ms = Some(self.rng.random_range(6_000..60_000));
                let update =
                    JobUpdate { time_limit_ms, is_privileged: job.0 % 2 == 0, ..JobUpdate::default() };
                self.step(Event::Update { job, update: Box::new(update) }, true)?;
            }
            0..2 => {
                if self.step(Event::Stop { job, reason }, true)? == Some(Answer::Job(job)) {
                    self.books.stop_promised.insert(job);
                }
            }
            2 => {
                if self.step(Event::Hold { job, reason }, true)? == Some(Answer::Job(job)) {
                    let epoch = self.core.job(job).map_or(AttemptEpoch(0), Job::epoch);
                    self.books.held.insert(job, epoch);
                }
            }
            3 => {
                if self.step(Event::Suspend { job, reason }, true)? == Some(Answer::Job(job)) {
                    self.see("suspensions by people");
                    let epoch = self.core.job(job).map_or(AttemptEpoch(0), Job::epoch);
                    self.books.held.insert(job, epoch);
                }
            }
            4..6 => {
                let held: Vec<JobId> = self.core.jobs().filter(|j| j.hold.is_some()).map(|j| j.id).collect();
                for job in held {
                    // Whether or not the answer comes: from here on it may start.
                    self.books.held.remove(&job);
                    self.step(Event::Resume { job }, true)?;
                }
            }
            6 => {
                let priority = self.rng.random_range(0..4);
                self.step(Event::SetPriority { job, priority }, true)?;
            }
            _ => {
                let rank = self.rng.random_range(-3..3);
                self.step(Event::SetUserRank { job, rank }, true)?;
            }
        }
        Ok(())
    }

    /// Somebody does something with the site.
    fn operator(&mut self, id: NodeId) -> Check {
        match self.rng.random_range(0..10) {
            0..3 => {
                let cordon = self.rng.random_bool(0.3);
                self.step(Event::Cordon { node: id, cordon, reason: "test".into() }, true)?;
            }
            3..7 => {
                const FAULTS: [Fault; 4] = [Fault::Gpu, Fault::Network, Fault::Storage, Fault::Host];
                let fault = FAULTS[self.rng.random_range(0..FAULTS.len())];
                let critical = self.rng.random_bool(0.4);
                let evidence = "Xid 79".to_owned();
                self.see("faults of nodes");
                self.step(Event::Health { node: id, fault, critical, evidence }, true)?;
            }
            7 => {
                let from = self.now.unix_ms + self.rng.random_range(0..8_000);
                self.windows += 1;
                let window = Maintenance {
                    team: if self.has_teams && !self.windows.is_multiple_of(4) { "t" } else { "" }.into(),
                    id: self.windows % 3,
                    nodes: [id, NodeId(1 + id.0 % NODES)].into(),
                    from_unix_ms: from,
                    until_unix_ms: from + 6_000,
                    reason: "fans".into(),
                };
                if self.core.node(id).is_some() {
                    self.step(Event::Maintain(window), true)?;
                }
            }
            8 => {
                let known = self.windows % 3;
                self.step(Event::CancelMaintenance { id: known }, true)?;
                if self.step(Event::RemoveNode { node: id }, true)? == Some(Answer::Node(id)) {
                    self.see("removed nodes");
                }
            }
            _ => {
                self.variant = self.rng.random_range(0..1_000);
                self.see("changed policies");
                let policy = if self.has_teams { team_policy(self.variant) } else { policy(self.variant) };
                self.step(Event::Configure(Box::new(policy)), true)?;
            }
        }
        Ok(())
    }

    /// In most worlds somebody always waits, and the scheduler crashes all the time; in some, elastic jobs find nodes
    /// that stay idle.
    fn calm(&self) -> bool {
        self.variant % 9 == 3
    }

    fn submit(&mut self) -> Check {
        let whole = self.rng.random_bool(0.5);
        let nodes = if whole && !self.calm() { self.rng.random_range(1..=NODES) } else { 1 };
        let elastic = whole && (self.calm() || self.rng.random_ratio(1, 3));
        let most_nodes =
            if elastic { self.rng.random_range(nodes..=if self.calm() { 3 } else { NODES + 2 }) } else { 0 };
        let suspendable = self.rng.random_bool(0.7);
        let limited = self.rng.random_bool(0.3);
        let array = if self.rng.random_ratio(1, 8) { self.rng.random_range(2..5) } else { 0 };
        let mut spec = JobSpec {
            name: "job".into(),
            command: vec!["true".into()],
            user: USERS[self.rng.random_range(0..USERS.len())].into(),
            nodes,
            most_nodes,
            ranks_per_node: self.rng.random_range(1..=SLOTS),
            gpus_per_node: self.rng.random_range(0..=GPUS),
            exclusive: whole,
            priority: self.rng.random_range(0..5),
            max_restarts: self.rng.random_range(0..3),
            suspendable,
            one_zone: self.rng.random_bool(0.3),
            time_limit_ms: if limited { self.rng.random_range(6_000..60_000) } else { 0 },
            progress_timeout_ms: if self.rng.random_ratio(1, 6) { 5_000 } else { 0 },
            array,
            array_parallel: array.min(2),
            ..JobSpec::default()
        };
        if spec.max_restarts == 1 && spec.priority % 2 == 1 && nodes < NODES {
            spec.container =
                Some(Box::new(crate::Container { digest: "sha256:0".into(), ..Default::default() }));
        }
        if self.rng.random_ratio(1, 6)
            && let Some(job) = self.pick_job()
        {
            let after = if self.rng.random_bool(0.5) { After::Success } else { After::End };
            let failure = after == After::End && job.0 % 4 == 0;
            let starts = after == After::End && job.0 % 4 == 1;
            let start_delay_ms = starts.then(|| self.rng.random_range(0..2) * 3_000);
            let corresponding = after == After::Success && job.0 % 2 == 0;
            spec.after =
                vec![Dependency { job, after, only: job.0 % 3 == 0, failure, start_delay_ms, corresponding }];
            if let Some(other) = self.pick_job().filter(|other| other.0 % 2 == 0) {
                spec.after.push(Dependency::on(other, After::Success));
                spec.any_dependency = self.rng.random_bool(0.5);
            }
        }
        spec.no_requeue = self.rng.random_ratio(1, 10);
        if self.variant % 5 == 3 && spec.suspendable && !spec.no_requeue {
            spec.on_hang = "restart".into();
        }
        spec.on_node_loss = ["", "fence", "wait"][spec.priority as usize % 3].into();
        if self.has_roles {
            self.vary(&mut spec);
        }
        // Some submits repeat an earlier key, as a client does that has seen no answer.
        let key = format!("k{}", self.rng.random_range(0..200));
        let is_limited = self.has_teams && self.policy.team_of(&spec.user) == "t";
        let next = JobId(self.core.next_job);
        // Most gangs could not get a single model.
        spec.hardware.is_mixed = self.has_teams;
        spec.roles.iter_mut().for_each(|role| role.hardware.is_mixed = self.has_teams);
        let answer = self.step(Event::Submit { spec, key: key.clone() }, true)?;
        let limit = self.core.job(next).map(|job| job.spec.time_limit_ms).filter(|_| is_limited);
        if limit.is_some_and(|ms| !(1..=MAX_TIME_LIMIT_MS).contains(&ms)) {
            return Err(format!("{next} exceeds the maximum time limit: {limit:?}"));
        }
        if let Some(Answer::Job(id)) = answer {
            let known = *self.keys.entry(key.clone()).or_insert(id);
            if known != id && self.core.job(known).is_some() {
                return Err(format!("{key} gave {known} and then {id}"));
            }
            self.keys.insert(key, id);
        }
        // Whether or not the answer came, what is durable exists.
        for job in self.core.jobs() {
            self.specs.entry(job.id).or_insert_with(|| JobSpec::clone(&job.spec));
        }
        Ok(())
    }

    fn deliver(&mut self, id: NodeId) -> Check {
        let Some(node) = self.nodes.get_mut(&id).filter(|n| n.linked) else { return Ok(()) };
        let Some(report) = node.outbox.pop_front() else { return Ok(()) };
        node.sent.push(report.clone());
        let more = self.rng.random_bool(0.3);
        self.step(Event::Rank { node: id, report, more }, true).map(|_| ())
    }

    /// Faults are over: everything must come to its end.
    fn settle(&mut self) -> Check {
        // What can never be enough waits for ever, and is right to.
        let policy = Policy { quotas: Vec::new(), groups: BTreeMap::new(), ..policy(self.variant) };
        self.step(Event::Configure(Box::new(policy)), false)?;
        let held: Vec<JobId> = self.core.jobs().filter(|j| j.hold.is_some()).map(|j| j.id).collect();
        self.books.held.clear();
        for job in held {
            self.step(Event::Resume { job }, false)?;
        }
        // No zone will ever hold these.
        let impossible = |j: &&Job| j.spec.one_zone && j.spec.nodes > 3 && !j.state.is_final();
        let impossible: Vec<JobId> = self.core.jobs().filter(impossible).map(|j| j.id).collect();
        for job in impossible {
            self.step(Event::Stop { job, reason: "too large".into() }, false)?;
        }
        for round in 0..3_000 {
            for id in (1..=NODES).map(NodeId) {
                if self.core.node(id).is_some_and(|n| n.record.cordon.is_some()) {
                    self.step(Event::Cordon { node: id, cordon: false, reason: String::new() }, false)?;
                }
                if !self.nodes[&id].linked {
                    self.link(id)?;
                }
                while !self.nodes[&id].inbox.is_empty() {
                    self.execute(id)?;
                }
                let running: Vec<(RankKey, bool)> = self.nodes[&id]
                    .ranks
                    .iter()
                    .filter(|(_, r)| !r.over() && (r.state == SimState::Running || r.stopping))
                    .map(|(k, r)| (*k, r.stopping))
                    .collect();
                for (key, stopping) in running {
                    let code = if stopping { 143 } else { 0 };
                    self.end_rank(id, key, Exit { code: Some(code), ..Exit::default() });
                }
                while self.nodes[&id].linked && !self.nodes[&id].outbox.is_empty() {
                    self.deliver(id)?;
                }
            }
            self.advance(Duration::from_millis(1_000))?;
            self.act_on_storage(true)?;
            // A breaker may still call for a person.
            let calls: Vec<JobId> =
                self.core.jobs().filter(|j| j.state == JobState::Held).map(|j| j.id).collect();
            for job in calls {
                self.step(Event::Resume { job }, false)?;
            }
            let done = self.core.jobs().all(|j| j.state.is_final());
            let empty = self.nodes.values().all(|n| n.ranks.is_empty());
            if done && empty && self.core.nodes().all(|n| n.used() == 0) {
                return Ok(());
            }
            self.judge().map_err(|e| format!("round {round}: {e}"))?;
        }
        let stuck: Vec<_> = self.core.jobs().filter(|j| !j.state.is_final()).map(|j| j.id).collect();
        let why: Vec<_> = stuck.iter().flat_map(|j| self.core.why(*j, self.now)).collect();
        let used: Vec<_> = self.core.nodes().map(|n| (n.record.id, n.used())).collect();
        let ranks: Vec<_> = self.nodes.values().flat_map(|node| &node.ranks).collect();
        Err(format!(
            "not everything came to its end; slots taken {used:?}; ranks {ranks:?}; {stuck:?}: {why:#?}"
        ))
    }

    pub(super) fn run(mut self, steps: usize) -> Result<(u64, Seen), String> {
        for step in 0..steps {
            self.act().map_err(|e| format!("step {step}: {e}"))?;
            if step % 200 == 199 {
                // A dry run must also end from states with faults, which `predictions` does not have.
                let forecast = self.core.dry_run(self.now).forecast();
                *self.seen.entry("forecast starts").or_default() += forecast.len() as u64;
            }
        }
        self.settle()?;
        for (what, n) in std::mem::take(&mut self.core.reached) {
            *self.seen.entry(what).or_default() += n;
        }
        Ok((self.trace, self.seen))
    }
}

fn report_of(key: RankKey, rank: &SimRank) -> RankReport {
    let state = match &rank.state {
        SimState::Held => Reported::Prepared,
        SimState::Running => Reported::Running,
        SimState::Exited(exit) => Reported::Exited(exit.clone()),
    };
    let master_port = if key.rank.0 == 0 { 20_000 } else { 0 };
    RankReport { key, state, pid: 1, master_port, ports: Vec::new() }
}
