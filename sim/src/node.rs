//! Storage nodes: carries out what `fs3_core::node` and the targets' machines decide, as `fs3_storage` does,
//! without threads and sockets.

use crate::content::Bytes;
use crate::disk::ReadJob;
use crate::disk_life::new_label;
use crate::network::{Call, Caller, End, Heard, Said};
use crate::world::{Happens, World};
use firefly_types::bugs::Injected;
use firefly_types::{ClusterId, ErrorKind, Incarnation, Nanos, NodeId, TargetId, WireError};
use fs3_core::chain::PublicState;
use fs3_core::node::{self, Closed, Member, OpenError, Table};
use fs3_core::target::{Action, ChainView, Event, Handle, Kind, Resync, Target};
use fs3_mgmtd::{DiskReport, Heartbeat, Reply, Role, ScrubProgress, Tables, TargetAge, TargetStatus};
use fs3_storage::engine::{Core, EngineOptions, Header, MemDisk, is_empty};
use rand::RngExt;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// Small, so that checkpoints, evictions and laps of the log happen often.
const ENGINE: EngineOptions = EngineOptions {
    capacity_bytes: u64::MAX,
    grow_bytes: 256 << 10,
    log_bytes: 64 << 10,
    first_log_bytes: 24 << 10,
    cache_bytes: 8 << 10,
    group_bytes: 1 << 20,
    plant: Injected::NONE,
};

/// How long a target that gave way stays out at first.
const PAUSE: Duration = Duration::from_millis(50);

/// One target of one node, until it is opened again: what was under way before is void.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Place {
    pub(crate) node: usize,
    pub(crate) target: TargetId,
    pub(crate) epoch: u64,
}

/// What an answer to a call of a node is for.
pub(crate) enum Purpose {
    Machine(Place, Heard),
    Repair(Place, Box<ReadJob>),
}

/// An open target.
pub(crate) struct Replica {
    pub(crate) machine: Target<Bytes>,
    pub(crate) engine: Core<Bytes>,
    pub(crate) disk: MemDisk,
    pub(crate) epoch: u64,
    /// What the node calls this opening.
    opening: u64,
    /// Records that nobody waits for are going to be written.
    pub(crate) is_lazy: bool,
}

/// Reads that came together.
pub(crate) struct Batch {
    pub(crate) from: Caller,
    /// As far as they are there.
    pub(crate) results: Vec<Option<Result<Said, WireError>>>,
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) is_up: bool,
    pub(crate) incarnation: u64,
    /// Suspended, or stopped.
    pub(crate) frozen_until: Nanos,
    /// Its clock's nanoseconds for each thousand real ones, and where it began.
    pub(crate) rate: u64,
    pub(crate) offset: u64,
    /// Disks take their time here.
    pub(crate) is_slow: bool,
    pub(crate) hardware: crate::hardware::Hardware,
    /// It does not start before.
    pub(crate) down_until: Nanos,
    /// Its data directory: the label, and the volumes of the targets.
    pub(crate) label: DiskReport,
    pub(crate) disks: BTreeMap<TargetId, MemDisk>,
    /// What decides about them.
    pub(crate) core: node::Node<Bytes>,
    pub(crate) open: BTreeMap<TargetId, Box<Replica>>,
    /// Where the others are.
    pub(crate) table: Rc<Tables>,
    pub(crate) calls: BTreeMap<u64, Purpose>,
    pub(crate) callers: BTreeMap<Handle, Caller>,
    pub(crate) batches: BTreeMap<u64, Batch>,
    counter: u64,
    beat: u64,
    /// It dies after so many actions of its machines and completions of its disks.
    pub(crate) fuse: Option<u32>,
}

impl Node {
    pub(crate) fn new(number: usize, rate: u64, offset: u64, is_slow: bool) -> Self {
        Self {
            id: NodeId(number as u32 + 1),
            is_up: true,
            // Real ones come from a clock, so those of two servers differ.
            incarnation: 1 + 1_000_000 * number as u64,
            hardware: Default::default(),
            down_until: Nanos::ZERO,
            label: new_label(2 + 2 * number as u64),
            frozen_until: Nanos::ZERO,
            rate,
            offset,
            is_slow,
            disks: BTreeMap::new(),
            core: node::Node::new(PAUSE),
            open: BTreeMap::new(),
            table: Rc::default(),
            calls: BTreeMap::new(),
            callers: BTreeMap::new(),
            batches: BTreeMap::new(),
            counter: 0,
            beat: 0,
            fuse: None,
        }
    }

    /// Counts suspend, as CLOCK_BOOTTIME does.
    pub(crate) fn clock(&self, now: Nanos) -> Nanos {
        Nanos(self.offset + now.0 / 1000 * self.rate)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(crate) fn replica(&mut self, target: TargetId) -> Option<&mut Replica> {
        self.open.get_mut(&target).map(|replica| &mut **replica)
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = (TargetId, &Replica)> {
        self.open.iter().map(|(target, replica)| (*target, &**replica))
    }

    /// Whether the table lets it use its data directory.
    pub(crate) fn has_accepted_disk(&self, table: &Tables) -> bool {
        table
            .nodes
            .get(&self.id)
            .and_then(|node| node.disk.as_ref())
            .is_none_or(|disk| disk.id == self.label.id)
    }

    fn reports(&self, now: Nanos) -> BTreeMap<TargetId, TargetStatus> {
        let status = |(target, report): (TargetId, node::Report)| {
            let replica = self.open.get(&target);
            let usage = replica.map(|r| r.engine.usage(&r.disk)).unwrap_or_default();
            let status = TargetStatus {
                local: report.local,
                synced_at: report.synced_at,
                used_bytes: usage.used_bytes,
                capacity_bytes: usage.capacity_bytes,
                reason: report.reason,
                is_volatile: false,
                scrub: ScrubProgress::default(),
                resync: replica.map(|r| r.machine.resync()).unwrap_or_default(),
                is_full: replica.is_some_and(|r| r.machine.is_full()),
                stalled_by: replica.and_then(|r| r.machine.stalled_by()),
                disk: (0, 0),
                has_blocked_writes: replica.is_some_and(|r| r.machine.has_blocked_writes()),
                forwards: Default::default(),
                age: TargetAge {
                    position: replica.map_or(0, |r| r.engine.log_position()),
                    is_missing: report.is_missing,
                    watermarks: replica
                        .filter(|_| self.core.needs_watermarks(target, now))
                        .map(|r| r.machine.watermarks(usize::MAX)),
                },
            };
            (target, status)
        };
        self.core.reports().into_iter().map(status).collect()
    }

    /// What the table says to this node.
    fn read(&self, table: &Tables, (min_write_replicas, write_during_resync): (u32, bool)) -> Table {
        let member = |(target, (owner, chain)): (&TargetId, &(NodeId, _))| {
            let entry = table.chains.get(chain).filter(|_| *owner == self.id)?;
            let chain = &entry.chain;
            Some(Member {
                target: *target,
                state: chain.state_of(*target)?,
                chain: ChainView {
                    id: chain.id,
                    version: chain.version,
                    serving: chain.in_state(PublicState::Serving).collect(),
                    syncing: chain.in_state(PublicState::Syncing).next(),
                    min_write_replicas,
                    write_during_resync,
                },
                retiring: entry.moving.is_some_and(|m| m.retiring && m.from == *target),
                is_empty: !entry.replicas.accepts_empty && self.is_empty(*target),
            })
        };
        Table {
            version: table.routing_version,
            targets: table.owners.iter().filter_map(member).collect(),
            removed: table.graves.iter().filter(|(_, owner)| **owner == self.id).map(|(t, _)| *t).collect(),
            ended: table.ended.clone(),
        }
    }

    fn is_empty(&self, target: TargetId) -> bool {
        self.disks.get(&target).is_none_or(|disk| is_empty(disk).unwrap_or(false))
    }
}

impl World {
    // ---- the manager's word ----

    /// Sends a heartbeat, and plans the next one.
    pub(crate) fn beat(&mut self, node: usize, beat: u64) {
        let me = &mut self.nodes[node];
        if beat != me.beat {
            return;
        }
        me.beat += 1;
        let (next, incarnation, sent) = (me.beat, me.incarnation, me.clock(self.now));
        let address = me.id.to_string();
        let probes = self.probes(&address, End::Node(node));
        let me = &mut self.nodes[node];
        let heartbeat = Heartbeat {
            node: me.id,
            role: Role::Storage,
            incarnation: Incarnation(incarnation),
            address,
            probes,
            targets: me.reports(sent),
            routing_version: me.core.version(),
            refilled: Vec::new(),
            disk: Some(me.label.clone()),
            unknown: Vec::new(),
            location: me.hardware.location.clone(),
            health: me.hardware.health(self.now),
        };
        let own = me.table.owners.values().filter(|(owner, _)| *owner == me.id).count();
        if heartbeat.targets.len() < own {
            self.reach("heartbeats while targets are opened or closed");
        }
        for delay in self.transit(End::Node(node), End::Manager).into_iter().take(1) {
            let heartbeat = heartbeat.clone();
            self.tell_manager(node, delay, Happens::Heartbeat { node, sent, heartbeat: Box::new(heartbeat) });
        }
        let interval = Duration::from_millis(self.manager.settings.timing.heartbeat_ms.into());
        self.at(interval, Happens::Beat { node, incarnation, beat: next });
    }

    /// The manager should hear of something soon.
    pub(crate) fn report(&mut self, node: usize) {
        let me = &mut self.nodes[node];
        me.beat += 1;
        let (incarnation, beat) = (me.incarnation, me.beat);
        self.at(Duration::from_micros(100), Happens::Beat { node, incarnation, beat });
    }

    pub(crate) fn leased(&mut self, node: usize, sent: Nanos, reply: Reply) {
        let Reply::Lease { routing_version: published, lease, full, mut aside, .. } = reply else { return };
        let round_trip = self.nodes[node].clock(self.now).since(sent);
        let interval = Duration::from_millis(self.manager.settings.timing.heartbeat_ms.into());
        // During the faults a node takes every reply, which is the harder case for safety.
        if self.slowness.as_mut().is_some_and(|slow| !slow.accepts_reply(node, round_trip, interval, lease)) {
            return;
        }
        for (target, gives_way) in &full {
            self.trace(None, || format!("{target} is full; leaves its chain: {gives_way}"));
        }
        if !self.damaged.is_empty() {
            // Not while the copy that stays may be damaged: such words are lost.
            aside.clear();
        }
        self.reach_times("targets asked to leave their chains", aside.len() as u64);
        if lease.is_zero() {
            self.reach("leases withheld");
        }
        if self.nodes[node].core.version() < published {
            self.reach("leases that wait for a newer table");
        }
        self.decide_on(node, node::Event::HeartbeatReply { sent, lease, published, full, isolated: aside });
    }

    /// Takes in a routing table.
    pub(crate) fn node_reads(&mut self, node: usize, table: &Rc<Tables>) {
        let fewest = (
            table.min_write_replicas(&self.manager.settings),
            self.manager.settings.write_during_resync == Some(true),
        );
        let me = &mut self.nodes[node];
        if table.routing_version <= me.core.version() || !me.has_accepted_disk(table) {
            return;
        }
        if me.label.starts.last() != Some(&Incarnation(me.incarnation)) {
            me.label.starts.push(Incarnation(me.incarnation));
        }
        me.table = Rc::clone(table);
        let read = me.read(table, fewest);
        let returns =
            |m: &&Member| !m.retiring && me.core.unavailable_reason(m.target).is_some_and(is_replaced);
        let returning = read.targets.iter().filter(returns).count();
        self.disk_accepted(node);
        self.reach_times("targets asked to stop and then to return", returning as u64);
        self.decide_on(node, node::Event::Table(read));
    }

    /// Lets the node decide, and does what it says.
    pub(crate) fn decide_on(&mut self, node: usize, event: node::Event) {
        let clock = self.nodes[node].clock(self.now);
        let is_tick = matches!(event, node::Event::Tick);
        let mut todo = VecDeque::from(self.nodes[node].core.step(event, clock));
        if is_tick && !todo.is_empty() {
            self.reach("targets that recheck their free space");
        }
        while let Some(action) = todo.pop_front() {
            let answer = match action {
                node::Action::Open { target, opening, wipe_reason, .. } => {
                    if wipe_reason.is_some() {
                        self.blank(node, target);
                    }
                    let opened = self.open(node, target, opening);
                    self.moved(node, node::Event::Opened(target, opened));
                    None
                }
                node::Action::Close(target) => {
                    let closed = self.close(node, target);
                    self.moved(node, node::Event::Closed(target, closed));
                    None
                }
                node::Action::Confirm => Some(node::Event::Confirmed),
                node::Action::Delete(target) => {
                    self.nodes[node].disks.remove(&target);
                    self.damaged.remove(&target);
                    self.truth_of_disk.retain(|(t, _), _| *t != target);
                    None
                }
                node::Action::Send(target, event) => {
                    if let Event::Chain(view) = &event {
                        self.watch_promotion(node, target, view);
                    }
                    self.step(node, target, event);
                    None
                }
                node::Action::Report => {
                    self.report(node);
                    None
                }
                node::Action::Unavailable(target, reason) => {
                    self.reach_times("targets asked to stop", is_replaced(&reason).into());
                    self.trace(None, || format!("{target} is not in use: {reason}"));
                    None
                }
            };
            if !self.nodes[node].is_up {
                // It died of one of these.
                return;
            }
            todo.extend(answer.into_iter().flat_map(|event| self.nodes[node].core.step(event, clock)));
        }
    }

    /// Opening and closing files takes its time, in which the node goes on.
    fn moved(&mut self, node: usize, event: node::Event) {
        let incarnation = self.nodes[node].incarnation;
        let delay = self.micros(20, 2000);
        self.at(delay, Happens::Moved { node, incarnation, event });
    }

    /// How the target was.
    fn close(&mut self, node: usize, target: TargetId) -> Closed {
        let replica = self.nodes[node].open.remove(&target);
        if self.nodes[node].is_empty(target) {
            // The chain has gone on without it, and a new disk has nothing that could be damaged.
            self.damaged.remove(&target);
        }
        match replica.and_then(|r| Some((r.engine.failed()?, r.engine.is_damaged()))) {
            Some((why, true)) => Closed::Damaged(why),
            Some((why, false)) => Closed::DiskFailed(why),
            None => Closed::Intact,
        }
    }

    /// A disk without anything on it, in the place of what was there.
    pub(crate) fn blank(&mut self, node: usize, target: TargetId) {
        let disk = MemDisk::default();
        disk.lie_about_sync(self.options.bug == Some(crate::Bug::LyingDisk));
        self.nodes[node].disks.insert(target, disk);
        self.truth_of_disk.retain(|(t, _), _| *t != target);
        self.damaged.remove(&target);
    }

    fn open(&mut self, node: usize, target: TargetId, opening: u64) -> Result<(), OpenError> {
        if !self.nodes[node].disks.contains_key(&target) {
            self.blank(node, target);
        }
        let (mut engine_options, mut target_options) = (ENGINE, self.target_options);
        match self.options.bug {
            Some(crate::Bug::Engine(plant)) => engine_options.plant = Some(plant).into(),
            Some(crate::Bug::Target(mutation)) => target_options.mutation = Some(mutation).into(),
            _ => {}
        }
        self.epochs += 1;
        let epoch = self.epochs;
        let me = &mut self.nodes[node];
        let disk = me.disks[&target].clone();
        let header = Header { cluster: ClusterId(1), target };
        let (engine, recovered) = match Core::open(&disk, header, engine_options) {
            Ok(opened) => opened,
            Err(error) => {
                let reason = error.to_string();
                if !self.damaged.contains(&target) {
                    self.truth.fail("a healthy disk can be opened", None, format!("{target}: {reason}"));
                }
                self.reach("damaged targets that did not open");
                let (is_full, is_unusable) = (error.is_full(), error.is_worthless());
                return Err(OpenError { reason, is_full, is_unusable });
            }
        };
        let machine = Target::new(target, me.incarnation, target_options, recovered.clone());
        let replica = Replica { machine, engine, disk, epoch, opening, is_lazy: false };
        me.open.insert(target, Box::new(replica));
        let state = me.table.owners.get(&target).and_then(|(_, c)| me.table.chains[c].chain.state_of(target));
        let is_behind = !matches!(state, Some(PublicState::Serving | PublicState::LastSrv));
        if is_behind && !recovered.committed.is_empty() {
            self.reach("targets that return with their data");
        }
        self.watch_opened(node, target, &recovered);
        Ok(())
    }

    fn watch_promotion(&mut self, node: usize, target: TargetId, view: &ChainView) {
        let Some(replica) = self.nodes[node].replica(target) else { return };
        let was_head = replica.machine.chain().is_none_or(|c| c.serving.first() == Some(&target));
        let holds = |chunk| replica.engine.plan_read(chunk, true, 0..0).is_some();
        let mut chunks = (0..crate::content::CHUNKS).map(|i| crate::content::chunk(view.id, i));
        if !was_head && view.serving.first() == Some(&target) && chunks.any(holds) {
            self.reach("promotions with a pending update");
        }
    }

    // ---- machines ----

    /// One step of a target's machine, with everything that it asks for.
    pub(crate) fn step(&mut self, node: usize, target: TargetId, event: Event<Bytes>) {
        if !self.nodes[node].is_up {
            return;
        }
        let now = self.nodes[node].clock(self.now);
        let Some(replica) = self.nodes[node].replica(target) else { return };
        let place = Place { node, target, epoch: replica.epoch };
        let actions = replica.machine.step(event, now);
        for action in actions {
            if self.burns(node) {
                return self.reach("crashes between two actions");
            }
            self.carry_out(place, action);
        }
        self.pump(place, false);
    }

    /// Whether the node dies right now.
    pub(crate) fn burns(&mut self, node: usize) -> bool {
        match &mut self.nodes[node].fuse {
            None => return false,
            Some(0) => {}
            Some(left) => {
                *left -= 1;
                return false;
            }
        }
        self.crash(node);
        true
    }

    fn carry_out(&mut self, place: Place, action: Action<Bytes>) {
        let Place { node, target, .. } = place;
        let action = match Call::of(target, action) {
            Ok(Call { to, ask, heard }) => {
                let body = crate::network::Body::Step(ask);
                self.trace_call(place, to, &body);
                return self.call(node, to, &body, Purpose::Machine(place, heard));
            }
            Err(action) => action,
        };
        self.trace(action_chunk(&action), || format!("{target} {action:x?}"));
        let Some(replica) = self.nodes[node].replica(target) else { return };
        match action {
            Action::Write { id, base, version, update, commit } => {
                let syncing = replica.machine.chain().is_some_and(|c| c.syncing.is_some());
                if syncing && !commit {
                    match update.kind {
                        Kind::Truncate => self.reach("truncations during a resync"),
                        Kind::Remove => self.reach("removals during a resync"),
                        _ => {}
                    }
                }
                self.watch_write(place, id, (base, version), &update, commit);
                let Some(replica) = self.nodes[node].replica(target) else { return };
                replica.engine.write(id, base, version, update, commit);
            }
            Action::Commit { chunk, version } => {
                replica.engine.commit(chunk, version);
                self.watch_commit(place, chunk, version);
            }
            Action::Drop { chunk, version } => {
                replica.engine.drop_pending(chunk, version);
                self.truth_of_disk.remove(&(target, chunk));
                self.reach("pending updates dropped");
            }
            Action::Flush { id, remove, page } => {
                for chunk in &remove {
                    self.truth_of_disk.remove(&(target, *chunk));
                }
                let forgets = matches!(page.sessions[..], [(client, _)] if client.0 == 0);
                replica.engine.flush(id, remove, page);
                self.reach_times("sessions forgotten", forgets.into());
            }
            Action::Read { id, chunk, pending, .. } => {
                let plan = replica.engine.plan_read(chunk, pending, 0..u32::MAX);
                self.read_for_machine(place, id, chunk, plan);
            }
            Action::Reply { reply, result } => {
                if let Err(refusal) = &result {
                    self.watch_refusal(refusal);
                }
                if let Some(caller) = self.nodes[node].callers.remove(&reply) {
                    self.respond(node, caller, result.map(Said::Answer));
                }
            }
            Action::Synced(version) => {
                let opening = replica.opening;
                let Resync { kept, copied, removed, .. } = replica.machine.resync();
                self.reach_times("chunks kept by returning targets", kept);
                self.reach_times("chunks copied to returning targets", copied);
                self.reach_times("removed chunks forgotten by returning targets", removed);
                self.reach("targets filled");
                self.disk_life.resynced(target);
                self.decide_on(node, node::Event::Synced(target, opening, version));
            }
            Action::Full => self.report(node),
            Action::Offline(reason) => {
                let (gave_way, opening) = (replica.machine.gave_way(), replica.opening);
                self.trace(None, || format!("{target} goes offline: {reason}"));
                if !self.damaged.contains(&target) && !gave_way {
                    self.truth.fail("a healthy target stays in use", None, format!("{target}: {reason}"));
                }
                self.reach(match gave_way {
                    true if reason.contains("get through") => "unreachable targets that left their chains",
                    true if reason.contains("have free space") => "full targets that left their chains",
                    true => "targets filled completely",
                    false => "damaged targets taken offline",
                });
                self.decide_on(
                    node,
                    node::Event::Offline { target, opening, reason, is_temporary: gave_way },
                );
            }
            other => self.truth.fail("the simulator handles every action", None, format!("{other:?}")),
        }
    }

    pub(crate) fn answered(&mut self, node: usize, call: u64, result: Result<Said, WireError>) {
        let Some(purpose) = self.nodes[node].calls.remove(&call) else { return };
        let (place, event) = match purpose {
            Purpose::Repair(place, job) => return self.repaired(place, job, result),
            Purpose::Machine(place, heard) => {
                let answer = result.and_then(|said| match said {
                    Said::Answer(answer) => Ok(answer),
                    Said::Content { .. } | Said::Many(_) => {
                        Err(WireError::new(ErrorKind::Internal, "not requested"))
                    }
                });
                (place, heard(answer))
            }
        };
        if let Some(event) = event.filter(|_| self.is_there(place)) {
            self.step(node, place.target, event);
        }
    }

    /// Whether the target has not been closed since.
    pub(crate) fn is_there(&mut self, place: Place) -> bool {
        let node = &mut self.nodes[place.node];
        node.is_up && node.replica(place.target).is_some_and(|r| r.epoch == place.epoch)
    }

    /// Everything in memory is gone, the disks keep what they must and some more.
    pub(crate) fn crash(&mut self, node: usize) {
        let me = &mut self.nodes[node];
        if !me.is_up {
            return;
        }
        me.is_up = false;
        me.fuse = None;
        me.open.clear();
        me.calls.clear();
        me.callers.clear();
        me.batches.clear();
        (me.table, me.core) = (Rc::default(), node::Node::new(PAUSE));
        let (mut kept, mut lost) = (false, false);
        for disk in me.disks.values() {
            let rng = &mut self.rng;
            disk.crash(|n| {
                let choice = rng.random_range(0..n);
                *if choice + 1 == n { &mut kept } else { &mut lost } = true;
                choice
            });
        }
        if kept && lost {
            self.reach("groups torn by a power cut");
        }
        self.reach("crashes");
        let id = self.nodes[node].id;
        self.trace(None, || format!("{id} crashes"));
        let delay = match self.rng.random_bool(0.5) {
            true => self.micros(500, 30_000),
            false => self.micros(30_000, 500_000),
        };
        self.at(delay, Happens::Restart { node });
    }

    pub(crate) fn restart(&mut self, node: usize) {
        let me = &mut self.nodes[node];
        if me.is_up {
            return;
        }
        if me.down_until > self.now {
            let delay = me.down_until.since(self.now);
            return self.at(delay, Happens::Restart { node });
        }
        me.is_up = true;
        me.label.has_targets = !me.disks.is_empty();
        me.incarnation += 1;
        let id = me.id;
        self.trace(None, || format!("{id} starts"));
        self.start_node(node);
    }

    /// Begins its loops.
    pub(crate) fn start_node(&mut self, node: usize) {
        self.report(node);
        self.ask_for_table(crate::manager::Reader::Node(node));
        let incarnation = self.nodes[node].incarnation;
        self.at(self.target_options.tick, Happens::Tick { node, incarnation });
    }
}

fn action_chunk(action: &Action<Bytes>) -> Option<firefly_types::ChunkId> {
    match action {
        Action::Write { update, .. } => Some(update.chunk),
        Action::Commit { chunk, .. } | Action::Drop { chunk, .. } | Action::Read { chunk, .. } => {
            Some(*chunk)
        }
        _ => Some(crate::world::NO_CHUNK),
    }
}

/// Whether a target is closed for this reason because another one has its place.
fn is_replaced(reason: &str) -> bool {
    reason.contains("replaced by another target")
}
