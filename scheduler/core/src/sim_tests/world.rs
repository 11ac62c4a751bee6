//! A seeded world around the core: nodes that run ranks, lose connections, reboot, break and
//! outlive their leases; user code that saves, crashes, hangs or ignores requests; people who change
//! their minds; a scheduler that crashes between any two decisions.

mod observations;
mod people;
mod policies;
mod roles;
mod storage;

use super::books::Books;
use crate::state::{Out, Planted};
use crate::*;
use firefly_types::{AttemptEpoch, JobId, Nanos, NodeId, Rank};
use policies::{policy, team_policy};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

const SLOTS: u32 = 4;
const GPUS: u32 = 2;
const NODES: u32 = 6;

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
    /// The last number of its address, and when it got that.
    address: (u32, u64),
}

impl SimNode {
    fn address(&self) -> String {
        format!("10.0.0.{}", 1 + self.address.0)
    }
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
    /// Whether nodes reconnect with new addresses.
    has_new_addresses: bool,
    /// The addresses with which the attempts started.
    addresses: BTreeMap<(JobId, AttemptEpoch, NodeId), String>,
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
            has_new_addresses: seed % 17 == 10,
            addresses: BTreeMap::new(),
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
        self.note_addresses(&decisions);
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
        if self.has_new_addresses && self.observer.random_bool(0.5) {
            node.address = (node.address.0 + 1, self.now.unix_ms);
        }
        let inventory = node.ranks.iter().map(|(key, rank)| report_of(*key, rank)).collect();
        let place = |level: u32| format!("{level}");
        let info = NodeInfo {
            host: id.to_string(),
            address: node.address(),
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
        if self.has_new_addresses {
            self.observe_stall()?;
        }
        self.act_on_storage(false)?;
        if self.core.nodes().any(|n| !n.strays.is_empty()) {
            self.see("stray ranks");
        }
        self.judge()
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

    /// In most worlds somebody always waits, and the scheduler crashes all the time; in some, elastic jobs find nodes
    /// that stay idle.
    fn calm(&self) -> bool {
        self.variant % 9 == 3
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
                let forecast = self.core.dry_run(self.now).forecast().result;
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
