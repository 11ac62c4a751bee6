//! Groups under seeds: members that crash between any two writes, networks that lose, repeat and delay, clocks that drift.
//! What decides and what keeps are the store's own ([`Group`], [`Ledger`]); only threads and sockets are simulated.
//! The tasks of the [`Pipeline`] take random times, so its lanes overtake each other.
//!
//! After every event: no entry is applied differently by two members, and a member that holds a lease knows every commit
//! that anybody has acknowledged, and is the only one with a lease. At the end all of those are there. Injected bugs show that this would be noticed.

use crate::disk_work::{Done, Job, run};
use crate::group::{Action, Committed, Group, InjectedBug, TICK, changes_members};
use crate::ledger::Ledger;
use crate::lossy::LossyDisk;
use crate::machine::{Founding, Position};
use crate::members::{FIRST, Members};
use crate::pipeline::{Finished, Lane, Pipeline, PipelineBug, Task};
use crate::record::TxnRecord;
use crate::snapshot::RaftSnapshot;
use crate::txn::{Pairs, Snapshot};
use crate::wire::Said;
use firefly_types::Nanos;
use raft::eraftpb::{ConfChangeType, Message, MessageType};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

const MEMBERS: [u64; 3] = [1, 2, 3];
const MS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// Votes and entries are sent before they are durable.
    EarlyVote,
    /// A leader's lease lasts three seconds too long.
    LongLease,
    /// Who the members are becomes durable some time after it counts.
    ForgottenMembers,
    InGroup(InjectedBug),
    InPipeline(PipelineBug),
}

/// What happens in addition to crashes and network faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    Plain,
    /// Members are cut off for long, and sending and installing a snapshot takes longer than the log is normally kept.
    SlowSnapshots,
    /// Leaders transfer their leadership, the messages of the transfer are late, and the old leader misses the election.
    LateTransfers,
    /// After the faults, the link of the leader has round trips that are longer than a lease.
    SaturatedLeader,
}

/// What remains when the faults have ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Slowness {
    None,
    /// All round trips take 200 ms.
    Distance,
    /// The round trips of this member take 600 ms.
    SaturatedLink(u64),
    /// Each tick and each message waits for a CPU for up to 150 ms.
    Overload,
}

/// A snapshot that is being sent.
struct Transfer {
    ends_at: u64,
    message: Message,
    snapshot: Arc<RaftSnapshot>,
}

/// A task in flight. Its effect and the report of its result are separate events.
enum InFlight {
    Started(Task),
    Ended(Finished),
}

struct Up {
    group: Group,
    ledger: Ledger,
    pipeline: Pipeline,
    /// With the time of each task's next event.
    tasks: Vec<(u64, InFlight)>,
    snapshot: Option<Arc<RaftSnapshot>>,
    /// With [`Bug::EarlyVote`]: what is not on the disk yet.
    late: Vec<Job>,
    transfers: Vec<Transfer>,
    /// While a snapshot is being installed: when that ends, and the disk's queue.
    installing: Option<(u64, Vec<Job>)>,
}

struct Node {
    disk: LossyDisk,
    up: Option<Up>,
    /// Next tick, or the next start.
    at: u64,
    /// Thousandths by which its clock is fast.
    drift: u64,
}

impl Node {
    fn clock(&self, now: u64) -> Nanos {
        Nanos(now + now / 1000 * self.drift)
    }
}

struct Simulation {
    bug: Bug,
    scenario: Scenario,
    /// Checkpoints are rare, and the power often fails soon after a membership change.
    targets_membership: bool,
    rng: ChaCha8Rng,
    now: u64,
    nodes: BTreeMap<u64, Node>,
    network: BTreeMap<(u64, u64), (u64, Vec<u8>)>,
    sent: u64,
    last_arrivals: BTreeMap<(u64, u64), u64>,
    cut: BTreeSet<u64>,
    /// A member that stays cut off, and until when.
    absent: Option<(u64, u64)>,
    /// Snapshots delivered, and leadership transfers started.
    snapshots: usize,
    handovers: usize,
    /// Events at which all three lanes of a member were at work.
    overlaps: usize,
    faults: bool,
    slowness: Slowness,
    /// When a member last held a lease.
    leased_at: u64,
    asked: u64,
    /// Keys whose commits were acknowledged, and the newest version among them.
    acknowledged: BTreeSet<u64>,
    newest: u64,
    applied: HashMap<u64, (u64, String)>,
    leaders: BTreeSet<(u64, u64)>,
}

fn key(number: u64) -> Vec<u8> {
    format!("k{number:06}").into_bytes()
}

impl Simulation {
    fn new(seed: u64, scenario: Scenario, bug: Bug) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let node = |rng: &mut ChaCha8Rng| Node {
            disk: LossyDisk::new(),
            up: None,
            at: 0,
            drift: rng.random_range(0..8),
        };
        let nodes = MEMBERS.map(|id| (id, node(&mut rng))).into();
        Self {
            bug,
            scenario,
            targets_membership: scenario == Scenario::Plain && seed % 4 == 1,
            rng,
            now: 0,
            nodes,
            network: BTreeMap::new(),
            sent: 0,
            last_arrivals: BTreeMap::new(),
            cut: BTreeSet::new(),
            absent: None,
            snapshots: 0,
            handovers: 0,
            overlaps: 0,
            faults: true,
            slowness: Slowness::None,
            leased_at: 0,
            asked: 0,
            acknowledged: BTreeSet::new(),
            newest: 0,
            applied: HashMap::new(),
            leaders: BTreeSet::new(),
        }
    }

    fn start(&mut self, id: u64) -> Result<(), String> {
        let disk = self.nodes[&id].disk.clone();
        if self.faults && self.rng.random_bool(0.3) {
            disk.cut_power_at(self.rng.random_range(1..400));
        }
        let members = if id == FIRST { Members::alone(7) } else { Members::default() };
        let founding = Founding { store_id: 6 + id, member: id, members };
        let checkpoint_bytes = if self.targets_membership { 30_000 } else { 3000 };
        let opened = Ledger::open(Arc::new(disk.clone()), 1 << 20, checkpoint_bytes, founding);
        let opened = opened.and_then(|(mut ledger, view)| {
            ledger.forgets_members = self.bug == Bug::ForgottenMembers;
            let machine = ledger.machine();
            let mut group = Group::new(id, view, machine.members.clone(), machine.position)?;
            drop(machine);
            let mut pipeline = Pipeline::default();
            match self.bug {
                Bug::InGroup(bug) => group.bug = Some(bug).into(),
                Bug::InPipeline(bug) => pipeline.bug = Some(bug).into(),
                _ => {}
            }
            Ok(Up {
                group,
                ledger,
                pipeline,
                tasks: Vec::new(),
                snapshot: None,
                late: Vec::new(),
                transfers: Vec::new(),
                installing: None,
            })
        });
        match opened {
            Ok(up) => {
                self.nodes.get_mut(&id).unwrap().up = Some(up);
                // As `Driver::begin`, which finishes the replay first.
                let is_up = self.act(id, Vec::new())? && self.finish_tasks(id)?;
                if is_up && self.nodes[&id].up.as_ref().is_some_and(|up| up.group.is_alone()) {
                    self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap().group.campaign().unwrap();
                    self.act(id, Vec::new())?;
                }
                Ok(())
            }
            Err(_) if disk.is_off() => {
                self.crash(id);
                Ok(())
            }
            Err(error) => Err(format!("member {id} does not open: {error}")),
        }
    }

    /// A member loses power.
    fn crash(&mut self, id: u64) {
        let back = self.now + self.rng.random_range(1..1500) * MS;
        let node = self.nodes.get_mut(&id).unwrap();
        node.up = None;
        node.disk = node.disk.after_power_cut(&mut self.rng);
        node.at = back;
    }

    /// Does what a member's group wants. False: its power has gone meanwhile.
    fn act(&mut self, id: u64, mut actions: Vec<Action>) -> Result<bool, String> {
        loop {
            let node = self.nodes.get_mut(&id).unwrap();
            let clock = node.clock(self.now);
            let Some(up) = &mut node.up else { return Ok(false) };
            let seed = self.rng.random::<u64>() as usize;
            up.group.draw_patience(seed);
            if let Err(error) = up.group.poll(clock, &mut actions) {
                return Err(format!("member {id}: {error}"));
            }
            if actions.is_empty() {
                while let Some(task) = up.pipeline.next() {
                    let max_ms = match task.lane() {
                        Lane::Tree if self.faults && self.rng.random_bool(0.3) => 400,
                        Lane::Tree => 40,
                        Lane::Log | Lane::Apply => 12,
                    };
                    up.tasks
                        .push((self.now + self.rng.random_range(0..max_ms * MS), InFlight::Started(task)));
                }
                self.overlaps += usize::from(up.tasks.len() == 3);
                return Ok(true);
            }
            for action in std::mem::take(&mut actions) {
                if !self.carry_out(id, action, &mut actions)? {
                    return Ok(false);
                }
            }
        }
    }

    fn carry_out(&mut self, id: u64, action: Action, more: &mut Vec<Action>) -> Result<bool, String> {
        let job = match action {
            Action::Send(message) if message.get_msg_type() == MessageType::MsgSnapshot => {
                let up = self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap();
                let snapshot = up.snapshot.clone().ok_or("a snapshot is sent that nobody took")?;
                if self.scenario == Scenario::SlowSnapshots {
                    let ends_at = self.now + self.rng.random_range(4000..6000) * MS;
                    up.transfers.push(Transfer { ends_at, message, snapshot });
                    return Ok(true);
                }
                return self.deliver(id, message, &snapshot).map(|()| true);
            }
            Action::Send(message) => {
                let (to, group) = (message.to, self.nodes[&id].up.as_ref().unwrap().group.group());
                let is_transfer = message.get_msg_type() == MessageType::MsgTimeoutNow
                    || message.context == raft::CAMPAIGN_TRANSFER;
                let is_late = is_transfer && self.faults && self.rng.random_bool(0.5);
                let delay = if is_late { self.rng.random_range(400..1500) * MS } else { 0 };
                let bytes = Said::Message(message).encode((group, "somewhere"));
                self.send(id, to, bytes, delay);
                return Ok(true);
            }
            Action::Answer(ticket, answer) => {
                if let Ok(version) = answer {
                    self.acknowledged.insert(ticket);
                    self.newest = self.newest.max(version);
                    // The newest commits are in any of the layers, or in the tree.
                    let data = self.nodes[&id].up.as_ref().unwrap().ledger.machine().data.snapshot();
                    for number in self.acknowledged.range(..=ticket).rev().step_by(8).take(3) {
                        if Snapshot::get(&data, &key(*number)).is_ok_and(|value| value.is_none()) {
                            return Err(format!("member {id} does not read commit {number}"));
                        }
                    }
                }
                return Ok(true);
            }
            Action::Save(save) => Job::Save(save),
            Action::Apply(entries) => {
                self.compare(id, &entries)?;
                let is_targeted = self.targets_membership && self.faults && changes_members(&entries);
                if is_targeted && self.rng.random_bool(0.3) {
                    self.nodes[&id].disk.cut_power_at(self.rng.random_range(1..100));
                }
                Job::Apply(entries)
            }
            Action::Picture => Job::Snapshot,
        };
        let up = self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap();
        if self.scenario == Scenario::SlowSnapshots
            && matches!(&job, Job::Save(save) if save.installs.is_some())
        {
            up.installing.get_or_insert((self.now + self.rng.random_range(600..1500) * MS, Vec::new()));
        }
        match &mut up.installing {
            Some((_, queue)) => queue.push(job),
            None => self.push_job(id, job, more),
        }
        Ok(true)
    }

    /// Ends the member's snapshot transfers and its installation, if they are due.
    fn finish_slow_work(&mut self, id: u64) -> Result<(), String> {
        let now = self.now;
        let Some(up) = &mut self.nodes.get_mut(&id).unwrap().up else { return Ok(()) };
        let installed = up.installing.take_if(|(ends_at, _)| *ends_at <= now);
        for transfer in up.transfers.extract_if(.., |transfer| transfer.ends_at <= now).collect::<Vec<_>>() {
            self.deliver(id, transfer.message, &transfer.snapshot)?;
        }
        let Some((_, queue)) = installed else { return Ok(()) };
        let mut actions = Vec::new();
        for job in queue {
            self.push_job(id, job, &mut actions);
        }
        self.act(id, actions).map(drop)
    }

    fn push_job(&mut self, id: u64, job: Job, more: &mut Vec<Action>) {
        let up = self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap();
        let early = match &job {
            Job::Save(save) if self.bug == Bug::EarlyVote && save.installs.is_none() => Some(save.number),
            _ => None,
        };
        if let Some(number) = early {
            up.late.push(job);
            up.group.saved(number, more);
        } else {
            // What comes later on the disk does not overtake it.
            up.late.drain(..).chain([job]).for_each(|job| up.pipeline.push(job));
        }
    }

    /// The time of the next event of any task, and its member.
    fn next_task(&self) -> Option<(u64, u64)> {
        let members = self.nodes.iter().filter_map(|(id, node)| Some((*id, node.up.as_ref()?)));
        members.flat_map(|(id, up)| up.tasks.iter().map(move |(at, _)| (*at, id))).min()
    }

    /// Ends all of a member's tasks at once. False: the member is down.
    fn finish_tasks(&mut self, id: u64) -> Result<bool, String> {
        while self.nodes[&id].up.as_ref().is_some_and(|up| !up.tasks.is_empty()) {
            self.advance_task(id)?;
        }
        Ok(self.nodes[&id].up.is_some())
    }

    /// Runs the member's next task, or reports its result.
    fn advance_task(&mut self, id: u64) -> Result<(), String> {
        let node = self.nodes.get_mut(&id).unwrap();
        let clock = node.clock(self.now);
        let up = node.up.as_mut().unwrap();
        let next = (0..up.tasks.len()).min_by_key(|index| up.tasks[*index].0).unwrap();
        let mut finished = match up.tasks.remove(next).1 {
            InFlight::Ended(finished) => finished,
            InFlight::Started(task) => {
                match run(&up.ledger, task) {
                    Ok(result) => {
                        up.tasks.push((self.now + self.rng.random_range(0..MS), InFlight::Ended(result)))
                    }
                    Err(_) if node.disk.is_off() => self.crash(id),
                    Err(error) => return Err(format!("member {id}: {error}")),
                }
                return Ok(());
            }
        };
        if let Finished::Applied { is_tree_write_due, .. } = &mut finished {
            // The simulated writes are too few to reach the real limit.
            *is_tree_write_due |= self.rng.random_bool(0.05);
        }
        let mut actions = Vec::new();
        let more = &mut actions;
        for done in up.pipeline.finish(finished) {
            match done {
                Done::Saved(_, None) if self.bug == Bug::EarlyVote => {}
                Done::Saved(number, installed) => {
                    up.group.saved(number, more);
                    if let Some((at, members)) = installed {
                        up.group.installed(at, members);
                    }
                }
                Done::Complete(..) => {}
                Done::Applied(outcomes) => up.group.applied(outcomes, clock, more),
                Done::Checkpoint(at) => up.group.checkpoint(at),
                Done::Snapshot(snapshot) => {
                    up.group.offer(Some((snapshot.head.position, &snapshot.head.members)));
                    up.snapshot = Some(snapshot);
                }
            }
        }
        self.act(id, actions).map(drop)
    }

    /// No entry is applied differently by two members.
    fn compare(&mut self, id: u64, entries: &[Committed]) -> Result<(), String> {
        for Committed { position: Position { applied, term }, change } in entries {
            let known = self.applied.entry(*applied).or_insert_with(|| (*term, format!("{change:?}")));
            if *known != (*term, format!("{change:?}")) {
                return Err(format!(
                    "member {id} applies entry {applied} of term {term}, others have {known:?}"
                ));
            }
        }
        Ok(())
    }

    fn is_cut(&self, one: u64, other: u64) -> bool {
        self.cut.contains(&one) != self.cut.contains(&other)
            || self.absent.is_some_and(|(id, until)| self.now < until && [one, other].contains(&id))
    }

    fn cpu_wait(&mut self) -> u64 {
        if self.slowness == Slowness::Overload { self.rng.random_range(0..150 * MS) } else { 0 }
    }

    fn leader(&self) -> Option<(u64, &Up)> {
        self.nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, node.up.as_ref()?)))
            .find(|(_, up)| up.group.leads())
    }

    /// Runs until a leader has served a new commit under a lease, at least two seconds from now.
    fn converge(&mut self, slowness: Slowness) -> Result<(), String> {
        self.slowness = slowness;
        let (from, mut asked) = (self.now + 2000 * MS, self.asked);
        while self.leased_at < from || self.acknowledged.last() <= Some(&asked) {
            if self.now < from {
                asked = self.asked;
            } else if self.now > from + 30_000 * MS {
                return Err("no leader serves the slow group".into());
            }
            self.step()?;
        }
        self.slowness = Slowness::None;
        Ok(())
    }

    fn send(&mut self, from: u64, to: u64, bytes: Vec<u8>, delay: u64) {
        let delay = delay
            + match self.slowness {
                Slowness::Distance => 100 * MS,
                Slowness::SaturatedLink(id) if [from, to].contains(&id) => 300 * MS,
                _ => self.cpu_wait(),
            };
        let copies = match self.rng.random_range(0..100) {
            0..3 if self.faults => 0,
            3..6 if self.faults => 2,
            _ => 1,
        };
        for _ in 0..copies {
            let max_ms = if self.faults && self.rng.random_bool(0.02) { 900 } else { 8 };
            let mut at = self.now + delay + self.rng.random_range(MS / 10..max_ms * MS);
            if self.slowness != Slowness::None {
                // A slow connection keeps its order.
                let last = self.last_arrivals.entry((from, to)).or_default();
                at = at.max(*last);
                *last = at;
            }
            self.sent += 1;
            if !self.is_cut(from, to) {
                self.network.insert((at, self.sent), (to, bytes.clone()));
            }
        }
    }

    /// A snapshot arrives completely or not at all.
    fn deliver(&mut self, id: u64, message: Message, snapshot: &RaftSnapshot) -> Result<(), String> {
        let (to, is_cut) = (message.to, self.is_cut(id, message.to));
        let up = self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap();
        let group = up.group.group();
        let mut pairs = Pairs::new();
        let all = snapshot.data.scan(&[], &[0xff], &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            true
        });
        all.map_err(|error| error.to_string())?;
        let other = self.nodes.get_mut(&to).unwrap();
        let staged = match &mut other.up {
            Some(other) if !is_cut && other.installing.is_none() && other.tasks.is_empty() => {
                other.ledger.stage(Some(snapshot.head.clone()), &pairs).is_ok()
            }
            _ => false,
        };
        let is_off = other.disk.is_off();
        if staged {
            let bytes = Said::Message(message).encode((group, "somewhere"));
            self.sent += 1;
            self.snapshots += 1;
            self.network.insert((self.now + MS, self.sent), (to, bytes));
        }
        let up = self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap();
        up.group.delivered(to, staged);
        if !up.group.is_delivering() {
            up.snapshot = None;
            up.group.offer(None);
        }
        if is_off {
            self.crash(to);
        }
        Ok(())
    }

    /// At most one member holds a lease, and it has every acknowledged commit.
    fn check(&mut self) -> Result<(), String> {
        let mut holder = None;
        for (id, node) in &self.nodes {
            let Some(up) = &node.up else { continue };
            let longer = if self.bug == Bug::LongLease { 3000 * MS } else { 0 };
            let lease = up.group.lease().0;
            if lease > 0 && lease.saturating_add(longer) > node.clock(self.now).0 {
                if let Some(other) = holder.replace(id) {
                    return Err(format!("members {other} and {id} both hold a lease"));
                }
                self.leased_at = self.now;
                let applied = up.ledger.machine().position;
                self.leaders.insert((applied.term, *id));
                if applied.applied < self.newest {
                    return Err(format!(
                        "member {id} holds a lease at entry {}, and {} was acknowledged",
                        applied.applied, self.newest
                    ));
                }
            }
        }
        Ok(())
    }

    /// Each leader gets a write, and adds the missing members.
    fn ask(&mut self) -> Result<(), String> {
        let leading: Vec<u64> = self
            .nodes
            .iter()
            .filter(|(_, n)| n.up.as_ref().is_some_and(|u| u.group.leads()))
            .map(|(id, _)| *id)
            .collect();
        for id in leading {
            let up = self.nodes.get_mut(&id).unwrap().up.as_mut().unwrap();
            let mut actions = Vec::new();
            let known = up.group.status();
            let missing = MEMBERS.iter().find(|id| !known.iter().any(|m| m.id == **id && m.votes));
            if known.iter().any(|m| m.id == id && m.address.is_empty()) {
                // As `Store::add` does: the log begins with who was first.
                let _ = up.group.change(ConfChangeType::AddNode, id, "somewhere".into());
            } else if let Some(other) = missing {
                let has_come = known.iter().any(|m| m.id == *other && m.has_answered && m.lacks < Some(20));
                let kind = if has_come { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode };
                // Refused while another change is in flight.
                let _ = up.group.change(kind, *other, "somewhere".into());
            }
            self.asked += 1;
            let record =
                TxnRecord { writes: [(key(self.asked), Some(vec![1; 40]))].into(), ..TxnRecord::default() };
            up.group.propose([(self.asked, record.encode())], &mut actions);
            self.act(id, actions)?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        let message = self.network.first_key_value().map(|((at, _), _)| *at);
        let (id, at) = self.nodes.iter().map(|(id, node)| (*id, node.at)).min_by_key(|(_, at)| *at).unwrap();
        if let Some((time, id)) = self.next_task().filter(|(time, _)| *time <= message.unwrap_or(at).min(at))
        {
            self.now = self.now.max(time);
            self.advance_task(id)?;
            return self.check();
        }
        if let Some(time) = message.filter(|time| *time <= at) {
            self.now = self.now.max(time);
            let (_, (to, bytes)) = self.network.pop_first().unwrap();
            if let Some(up) = &mut self.nodes.get_mut(&to).unwrap().up {
                let Some((sender, Said::Message(message))) = Said::decode(&bytes) else {
                    return Err("a message is unreadable".into());
                };
                if message.get_msg_type() == MessageType::MsgTimeoutNow
                    && self.faults
                    && self.rng.random_bool(0.5)
                {
                    self.cut.insert(message.from);
                }
                let metadata = message.get_snapshot().get_metadata();
                let snapshot = Position { applied: metadata.index, term: metadata.term };
                if message.get_msg_type() != MessageType::MsgSnapshot || up.ledger.has(snapshot) {
                    up.group.receive(message, sender).map_err(|error| format!("member {to}: {error}"))?;
                }
                self.act(to, Vec::new())?;
            }
            return self.check();
        }
        self.now = self.now.max(at);
        if self.nodes[&id].up.is_none() {
            self.nodes.get_mut(&id).unwrap().at = self.now + TICK.as_nanos() as u64;
            self.start(id)?;
            return self.check();
        }
        let cpu_wait = self.cpu_wait();
        let node = self.nodes.get_mut(&id).unwrap();
        let clock = node.clock(self.now);
        // A fast clock ticks sooner.
        node.at = self.now + cpu_wait + TICK.as_nanos() as u64 * 1000 / (1000 + node.drift);
        node.up.as_mut().unwrap().group.tick(clock);
        self.act(id, Vec::new())?;
        self.finish_slow_work(id)?;
        self.ask()?;
        if self.faults {
            self.disturb(id)?;
            match self.rng.random_range(0..400) {
                0..2 => self.crash(id),
                2..6 => drop(self.cut.insert(id)),
                6..40 => self.cut.clear(),
                _ => {}
            }
        }
        self.check()
    }

    /// The faults of the scenario.
    fn disturb(&mut self, id: u64) -> Result<(), String> {
        match self.scenario {
            Scenario::Plain | Scenario::SaturatedLeader => {}
            Scenario::SlowSnapshots => {
                if self.now > 8_000 * MS {
                    self.absent.get_or_insert((id, 25_000 * MS));
                }
            }
            Scenario::LateTransfers => {
                if self.rng.random_bool(0.04) {
                    let up = self.nodes.get_mut(&id).unwrap().up.as_mut();
                    self.handovers += usize::from(up.is_some_and(|up| up.group.hand_over()));
                    self.act(id, Vec::new())?;
                }
            }
        }
        Ok(())
    }

    fn run(mut self) -> Result<Self, String> {
        while self.now < 20_000 * MS {
            self.step()?;
        }
        // All is well again.
        self.faults = false;
        self.cut.clear();
        if self.scenario == Scenario::Plain {
            // The slow group must also hold an election.
            if let Some((id, _)) = self.leader() {
                self.crash(id);
            }
            let slowness = if self.rng.random() { Slowness::Distance } else { Slowness::Overload };
            self.converge(slowness)?;
        }
        // Slow snapshots: time for the absent member's return, a transfer that was in flight, and one more.
        let until = self.now + if self.scenario == Scenario::SlowSnapshots { 25_000 } else { 10_000 } * MS;
        while self.now < until {
            self.step()?;
        }
        let (id, leader) = self.leader().ok_or("nobody leads although all is well")?;
        if leader.group.status().iter().filter(|m| m.votes && m.lacks < Some(20)).count() != MEMBERS.len() {
            return Err(format!("not all are there: {:?}", leader.group.status()));
        }
        let data = leader.ledger.machine().data.snapshot();
        for number in &self.acknowledged {
            if Snapshot::get(&data, &key(*number)).map_err(|e| e.to_string())?.is_none() {
                return Err(format!("commit {number} was acknowledged and is lost"));
            }
        }
        drop(data);
        if self.scenario == Scenario::SaturatedLeader {
            self.converge(Slowness::SaturatedLink(id))?;
        }
        Ok(self)
    }
}

pub(crate) fn seeds(usual: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let from = number("FIREFLY_SIM_FROM").unwrap_or(0);
    from..from + number("FIREFLY_SIM_SEEDS").unwrap_or(usual)
}

#[test]
fn groups_agree_and_lose_nothing() {
    let (mut acknowledged, mut leaders, mut overlaps) = (0, 0, 0);
    for seed in seeds(60) {
        let simulation = Simulation::new(seed, Scenario::Plain, Bug::None).run().unwrap_or_else(|error| {
            panic!("seed {seed}: {error}\nrepeat with FIREFLY_SIM_FROM={seed} FIREFLY_SIM_SEEDS=1 cargo test -p firefly-store groups_agree")
        });
        acknowledged += simulation.acknowledged.len();
        leaders += simulation.leaders.len();
        overlaps += simulation.overlaps;
    }
    println!("{acknowledged} commits under {leaders} leaders");
    let runs = seeds(60).count();
    assert!(acknowledged > 100 * runs && leaders > 3 * runs, "{acknowledged} commits, {leaders} leaders");
    assert!(overlaps > 10 * runs, "the lanes overlapped {overlaps} times");
}

#[test]
fn injected_bugs_are_found() {
    // Each search first tries a seed that is known to find its bug.
    for (bug, known) in [
        (Bug::EarlyVote, 107),
        (Bug::LongLease, 156),
        (Bug::ForgottenMembers, 101),
        (Bug::InPipeline(PipelineBug::EarlyTrim), 102),
    ] {
        let found = [known].into_iter().chain(100..500).find_map(|seed| {
            Simulation::new(seed, Scenario::Plain, bug).run().err().map(|error| (seed, error))
        });
        let (seed, error) = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}: seed {seed}: {error}");
    }
}

/// Runs the scenario without a bug, and then until `bug` causes `symptom`. Returns the sum of `count` over the good runs.
fn check_scenario(
    scenario: Scenario,
    bug: InjectedBug,
    symptom: &str,
    count: fn(&Simulation) -> usize,
) -> usize {
    let run = |seed, bug| Simulation::new(seed, scenario, bug).run();
    let good =
        seeds(3).map(|seed| run(seed, Bug::None).unwrap_or_else(|error| panic!("seed {seed}: {error}")));
    let total = good.map(|simulation| count(&simulation)).sum();
    let found = (0..30).find_map(|seed| Some((seed, run(seed, Bug::InGroup(bug)).err()?)));
    println!("{bug:?}: {found:?}");
    assert!(found.is_some_and(|(_, error)| error.contains(symptom)), "{bug:?} is not found");
    total
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_a_lagging_member_catches_up_under_steady_writes() {
    let snapshots = check_scenario(
        Scenario::SlowSnapshots,
        InjectedBug::EarlyCompaction,
        "not all are there",
        |simulation| simulation.snapshots,
    );
    assert!(snapshots > seeds(3).count() / 2, "{snapshots} snapshots");
}

#[test]
fn a_late_leadership_transfer_never_gives_two_members_a_lease() {
    let handovers = check_scenario(
        Scenario::LateTransfers,
        InjectedBug::LeaseAfterTransfer,
        // Either two members hold one, or its holder lacks a commit of the other.
        " a lease",
        |simulation| simulation.handovers,
    );
    assert!(handovers > 2 * seeds(3).count(), "{handovers} transfers");
}

#[test]
fn a_leader_on_a_saturated_link_is_replaced() {
    check_scenario(Scenario::SaturatedLeader, InjectedBug::LeadWithoutLease, "no leader serves", |_| 0);
}
