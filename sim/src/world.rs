//! The world: time, and the loop that moves everything.

use crate::bugs::Bug;
use crate::client::Client;
use crate::content::{CHUNKS, chunk};
use crate::disk::{ReadJob, not_open};
use crate::disk_life::{DiskEvent, DiskLife};
use crate::manager::{Manager, Reader};
use crate::network::{Body, Caller, Cut, End, PartialFaults, Said};
use crate::node::{Node, Place};
use crate::slowness::Slowness;
use crate::truth::{Truth, Violation};
use firefly_types::{
    ChainId, ChunkId, DataId, ErrorKind, Generation, Nanos, NodeId, RequestId, TargetId, WireError,
};
use fs3_core::chain::PublicState;
use fs3_core::target::{Event, TargetOptions};
use fs3_mgmtd::{Heartbeat, MgmtdSettings, Reply, Tables, Timing};
use fs3_storage::engine::{Io, ReadPlan};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::rc::Rc;
use std::time::Duration;

/// What every seed goes through at least before it is let come to rest.
const OPERATIONS: u64 = 2000;
const FAULTS: u64 = 12;
const CHAIN_CHANGES: u64 = 5;
/// If that has not happened by then, something hangs.
const FAULTS_END: Nanos = Nanos(60_000_000_000);
/// Time to come to rest.
const CALM: Duration = Duration::from_secs(20);
const CLIENTS: usize = 6;

/// Stands for no chunk, where a trace is of one.
pub(crate) const NO_CHUNK: ChunkId = ChunkId { data: DataId(u64::MAX), generation: Generation(0), index: 0 };

/// Which world.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Decides everything.
    pub seed: u64,
    /// Planted bug.
    pub bug: Option<Bug>,
    /// Prints what happens to this chunk, and everything that is about no chunk.
    pub trace: Option<ChunkId>,
    /// The shipped chunk client takes part. The run repeats exactly only if the caller seeds the system's random
    /// numbers and replaces its clock, as for [`crate::mounts`].
    pub library: bool,
    /// The replication factor and `write_during_resync`, with two replicas for a write. `None`: the seed chooses them.
    pub redundancy: Option<(u32, bool)>,
}

impl Options {
    /// The world of `seed`, without injected bugs.
    pub fn seed(seed: u64) -> Self {
        Self { seed, bug: None, trace: None, library: false, redundancy: None }
    }
}

/// How it ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first broken promise.
    pub violation: Option<Violation>,
    /// Differs for different worlds; equal for the same seed.
    pub fingerprint: u64,
    /// Events processed.
    pub events: u64,
    /// Client operations answered.
    pub operations: u64,
    /// Faults injected, lost and repeated messages not counted.
    pub faults: u64,
    /// Published changes of chains.
    pub chain_changes: u64,
    /// How often interesting things happened, to prove that they were visited.
    pub reached: BTreeMap<&'static str, u64>,
}

pub(crate) enum Happens {
    Request {
        to: TargetId,
        node: usize,
        incarnation: u64,
        from: Caller,
        body: Body,
    },
    Response {
        to: Caller,
        result: Result<Said, WireError>,
    },
    CallTimeout {
        node: usize,
        incarnation: u64,
        call: u64,
    },
    Disk {
        place: Place,
        io: Io,
    },
    Lazy {
        place: Place,
    },
    Read {
        place: Place,
        job: Box<ReadJob>,
    },
    NoContent {
        place: Place,
        chunk: ChunkId,
        id: u64,
    },
    Tick {
        node: usize,
        incarnation: u64,
    },
    /// Files of a target were opened or closed.
    Moved {
        node: usize,
        incarnation: u64,
        event: fs3_core::node::Event,
    },
    Beat {
        node: usize,
        incarnation: u64,
        beat: u64,
    },
    Heartbeat {
        node: usize,
        sent: Nanos,
        heartbeat: Box<Heartbeat>,
    },
    Lease {
        node: usize,
        incarnation: u64,
        sent: Nanos,
        reply: Reply,
    },
    Ask {
        reader: Reader,
    },
    AskTimeout {
        reader: Reader,
        ask: u64,
    },
    Table {
        reader: Reader,
        table: Rc<Tables>,
    },
    ManagerTick {
        life: u64,
    },
    ManagerStarts,
    Act {
        client: usize,
    },
    Again {
        client: usize,
        attempt: u64,
    },
    AttemptTimeout {
        client: usize,
        attempt: u64,
    },
    Fault,
    PartialFault,
    PartialFaultCheck,
    DiskLife(DiskEvent),
    Operator,
    Restart {
        node: usize,
    },
    Cure {
        node: usize,
        target: TargetId,
    },
    MoreRoom {
        target: TargetId,
    },
}

pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) target_options: TargetOptions,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) now: Nanos,
    queue: BinaryHeap<Reverse<(Nanos, u64)>>,
    /// Boxed, because the map moves its neighbours at each removal.
    events: BTreeMap<u64, Box<Happens>>,
    counter: u64,
    pub(crate) epochs: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) manager: Manager,
    pub(crate) clients: Vec<Client>,
    pub(crate) truth: Truth,
    pub(crate) cuts: Vec<Cut>,
    pub(crate) partial: PartialFaults,
    /// Targets whose disks have lost or damaged something.
    pub(crate) damaged: BTreeSet<TargetId>,
    pub(crate) disk_life: DiskLife,
    /// Until when disks were full at least, and reads that hold on to what was replaced there.
    pub(crate) full: BTreeMap<TargetId, (Nanos, Option<ReadPlan>)>,
    /// When each chain changed last.
    pub(crate) changed: BTreeMap<ChainId, Nanos>,
    /// No more faults, no more new operations.
    pub(crate) is_calm: bool,
    calm_since: Nanos,
    pub(crate) slowness: Option<Slowness>,
    pub(crate) faults: u64,
    /// Writes under way: chunk, version, and whether it removes the chunk.
    pub(crate) writing: BTreeMap<(Place, u64), (ChunkId, u64, bool)>,
    /// The request that a target's version of a chunk came with.
    pub(crate) made_by: BTreeMap<(TargetId, ChunkId, u64), RequestId>,
    /// Those that take effect when they are durable.
    pub(crate) at_once: BTreeSet<(Place, u64)>,
    /// Removals among them.
    pub(crate) removals: Vec<(TargetId, ChunkId, u64)>,
    /// What each disk has said to be durable: version, and whether it removes the chunk.
    pub(crate) truth_of_disk: BTreeMap<(TargetId, ChunkId), (u64, bool)>,
    /// Replies that the shipped client has yet to receive, by call.
    pub(crate) library_replies: Vec<(u64, Result<Said, WireError>)>,
    pub(crate) is_library_busy: bool,
    reached: BTreeMap<&'static str, u64>,
    processed: u64,
}

/// Times of a cluster, some twenty times faster than the defaults.
fn settings(rng: &mut ChaCha8Rng) -> MgmtdSettings {
    let (nodes, replication) = [(3, 2), (3, 3), (4, 3), (4, 2), (5, 3), (3, 3)][rng.random_range(0..6)];
    let mut settings = MgmtdSettings::new((1..=nodes).map(NodeId).collect());
    settings.replication = Some(replication);
    settings.chains_per_node = Some(1);
    settings.min_write_replicas = Some(rng.random_range(1..=2));
    settings.timing = Timing {
        heartbeat_ms: 20,
        lease_ms: 80,
        margin_ms: 15,
        takeover_ms: 25,
        bootstrap_ms: 400,
        session_ms: 600_000,
        replica_wait_ms: 60,
        rotate_ms: 40,
        rebuild_after_ms: 700,
        early_rebuild_ms: 120,
        slow_after_ms: 180,
    };
    settings
}

/// Runs the world of these options to its end or its first broken promise. An assertion of the
/// machines that fails is one.
pub fn run(options: Options) -> Outcome {
    std::panic::catch_unwind(|| live(options)).unwrap_or_else(|panic| {
        let said = panic.downcast_ref::<String>().cloned();
        let said = said.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        let detail = said.unwrap_or_default();
        let violation = Violation { rule: "the state machines' assertions hold", detail, chunk: None };
        Outcome { violation: Some(violation), ..Outcome::default() }
    })
}

fn live(options: Options) -> Outcome {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let mut settings = settings(&mut rng);
    let is_reported = crate::hardware::is_reported(options.seed);
    settings.write_during_resync = Some(is_reported);
    if let Some((replication, write_during_resync)) = options.redundancy {
        (settings.replication, settings.min_write_replicas) = (Some(replication), Some(2));
        settings.write_during_resync = Some(write_during_resync);
    } else if !is_reported {
        settings.timing.early_rebuild_ms = settings.timing.rebuild_after_ms;
    }
    settings.check().expect("the simulator's timeouts are valid");
    // Sessions are forgotten in some worlds.
    let usual = TargetOptions::default().sessions;
    let sessions = if options.seed % 4 == 3 && !options.library { Duration::from_secs(2) } else { usual };
    let nodes = (0..settings.storage_nodes.len())
        .map(|number| {
            let (rate, offset) = (rng.random_range(995..=1005), rng.random_range(0..1 << 40));
            Node::new(number, rate, offset, rng.random_bool(0.2))
        })
        .collect();
    let mut world = World {
        options,
        target_options: TargetOptions {
            retry: Duration::from_millis(10),
            resolve: Duration::from_millis(40),
            full: Duration::from_millis(100),
            stall: Duration::from_millis(100),
            range: 2,
            tick: Duration::from_millis(10),
            // Many small messages, but where writes wait for a second replica: it would come too late.
            page: if settings.min_write_replicas == Some(1) { 2 } else { 64 },
            sessions,
            ..TargetOptions::default()
        },
        rng,
        now: Nanos::ZERO,
        queue: BinaryHeap::new(),
        events: BTreeMap::new(),
        counter: 0,
        epochs: 0,
        nodes,
        manager: Manager::new(settings, options.bug),
        clients: (0..CLIENTS).map(Client::new).collect(),
        truth: Truth::default(),
        cuts: Vec::new(),
        partial: PartialFaults::default(),
        damaged: BTreeSet::new(),
        disk_life: DiskLife::default(),
        full: BTreeMap::new(),
        changed: BTreeMap::new(),
        is_calm: false,
        calm_since: Nanos::ZERO,
        slowness: None,
        faults: 0,
        writing: BTreeMap::new(),
        made_by: BTreeMap::new(),
        at_once: BTreeSet::new(),
        removals: Vec::new(),
        truth_of_disk: BTreeMap::new(),
        library_replies: Vec::new(),
        is_library_busy: false,
        reached: BTreeMap::new(),
        processed: 0,
    };
    world.locate_nodes();
    world.start();
    if options.library {
        crate::mounts::run_in_simulated_time(crate::library::run(&mut world));
    } else {
        world.run_until(Nanos(u64::MAX));
    }
    world.reached.insert("commits", world.truth.commits);
    let last: u64 = world.rng.random();
    Outcome {
        violation: world.truth.violation.clone(),
        fingerprint: world.truth.fingerprint().wrapping_add(world.now.0).wrapping_add(last),
        events: world.processed,
        operations: world.operations(),
        faults: world.faults,
        chain_changes: world.manager.chain_changes,
        reached: world.reached,
    }
}

impl World {
    pub(crate) fn at(&mut self, delay: Duration, what: Happens) {
        self.counter += 1;
        self.queue.push(Reverse((self.now.after(delay), self.counter)));
        self.events.insert(self.counter, Box::new(what));
    }

    pub(crate) fn micros(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(self.rng.random_range(from..to))
    }

    pub(crate) fn reach(&mut self, what: &'static str) {
        self.reach_times(what, 1);
    }

    pub(crate) fn reach_times(&mut self, what: &'static str, times: u64) {
        if times > 0 {
            *self.reached.entry(what).or_default() += times;
        }
    }

    /// A line for people who replay a seed.
    pub(crate) fn trace(&self, about: Option<ChunkId>, line: impl FnOnce() -> String) {
        if let Some(chunk) = self.options.trace
            && about.is_none_or(|about| about == chunk)
        {
            println!("{:>12.3} ms  {}", self.now.0 as f64 / 1e6, line());
        }
    }

    pub(crate) fn trace_call(&self, from: Place, to: TargetId, body: &Body) {
        if let (Some(chunk), Body::Step(event)) = (self.options.trace, body) {
            let about = match event(0) {
                Event::Forward { forward, .. } => forward.update.chunk,
                Event::Token { token, .. } => token.chunk,
                Event::Resolve { query, .. } => query.chunk,
                _ => chunk,
            };
            self.trace(Some(about), || format!("{} to {to}: {body:x?}", from.target));
        }
    }

    fn operations(&self) -> u64 {
        self.clients.iter().map(|c| c.finished).sum()
    }

    fn start(&mut self) {
        for node in 0..self.nodes.len() {
            self.start_node(node);
        }
        for client in 0..CLIENTS {
            let delay = self.micros(1000, 20_000);
            self.at(delay, Happens::Act { client });
        }
        self.at(Duration::ZERO, Happens::ManagerTick { life: 0 });
        let quiet = self.plan_first_partial_fault();
        self.at(quiet + Duration::from_millis(150), Happens::Fault);
        self.at(quiet + Duration::from_millis(200), Happens::Operator);
        // The other seeds keep every chunk checked to the end.
        if self.options.seed % 3 == 2 {
            self.at(quiet + Duration::from_millis(100), Happens::DiskLife(DiskEvent::Fault));
        }
    }

    /// Processes the events up to `end`. Returns false if the run is over.
    pub(crate) fn run_until(&mut self, end: Nanos) -> bool {
        while let Some(&Reverse((time, id))) = self.queue.peek() {
            if time > end {
                self.now = end;
                return true;
            }
            self.queue.pop();
            let Some(event) = self.events.remove(&id) else { continue };
            self.now = time;
            self.processed += 1;
            if let Some(event) = self.defer(*event) {
                self.happen(event);
            }
            if self.truth.violation.is_some() {
                break;
            }
            if self.processed.is_multiple_of(64) {
                if !self.is_calm {
                    self.calm_down();
                } else if self.is_at_rest() {
                    self.check_rest();
                    break;
                } else if self.now.since(self.calm_since) > CALM {
                    let detail = self.describe();
                    self.truth.fail("the cluster converges without faults", None, detail);
                    break;
                }
            }
        }
        false
    }

    /// Faults and new operations end when there were enough of both.
    fn calm_down(&mut self) {
        let enough = self.operations() >= OPERATIONS
            && self.faults >= FAULTS
            && self.manager.chain_changes >= CHAIN_CHANGES
            && self.damaged.is_empty();
        if enough || self.now > FAULTS_END {
            self.is_calm = true;
            self.calm_since = self.now;
            self.end_faults();
            let Options { seed, bug, .. } = self.options;
            if let Some((slowness, counter)) = Slowness::of(seed, self.nodes.len(), bug, self.now) {
                self.slowness = Some(slowness);
                self.reach(counter);
            }
            self.trace(None, || "no more faults".into());
        }
    }

    /// Who stands still hears of nothing: it waits in the sockets.
    fn defer(&mut self, event: Happens) -> Option<Happens> {
        let until = match &event {
            Happens::Request { node, .. }
            | Happens::Response { to: Caller::Node { node, .. }, .. }
            | Happens::CallTimeout { node, .. }
            | Happens::Disk { place: Place { node, .. }, .. }
            | Happens::Lazy { place: Place { node, .. } }
            | Happens::Read { place: Place { node, .. }, .. }
            | Happens::NoContent { place: Place { node, .. }, .. }
            | Happens::Tick { node, .. }
            | Happens::Moved { node, .. }
            | Happens::Beat { node, .. }
            | Happens::Lease { node, .. }
            | Happens::Table { reader: Reader::Node(node), .. } => self.nodes[*node].frozen_until,
            Happens::Heartbeat { .. } | Happens::Ask { .. } | Happens::ManagerTick { .. } => {
                self.manager.away_until
            }
            _ => Nanos::ZERO,
        };
        if until <= self.now {
            return Some(event);
        }
        self.at(until.since(self.now), event);
        None
    }

    fn happen(&mut self, event: Happens) {
        match event {
            Happens::Request { to, node, incarnation, from, body } => {
                // A connection ends with the process at its other end, and with it what is in it.
                if self.nodes[node].is_up && self.nodes[node].incarnation == incarnation {
                    self.requested(to, node, from, body);
                } else if self.rng.random_bool(0.7) {
                    let gone = WireError::new(ErrorKind::Disconnected, "the peer is gone");
                    self.respond(node, from, Err(gone));
                }
            }
            Happens::Response { to: Caller::Node { node, incarnation, call }, result } => {
                if self.nodes[node].incarnation == incarnation && self.nodes[node].is_up {
                    self.answered(node, call, result);
                }
            }
            Happens::Response { to: Caller::Client { client, attempt }, result } => {
                self.client_answered(client, attempt, result);
            }
            Happens::Response { to: Caller::Library { call }, result } => {
                self.library_replies.push((call, result))
            }
            Happens::Response { to: Caller::Batch { .. }, .. } => unreachable!("it never leaves its node"),
            Happens::CallTimeout { node, incarnation, call } => {
                if self.nodes[node].incarnation == incarnation {
                    let late = WireError::new(ErrorKind::Timeout, "timed out");
                    self.answered(node, call, Err(late));
                }
            }
            Happens::Disk { place, io } => self.disk(place, io),
            Happens::Lazy { place } => self.lazy(place),
            Happens::Read { place, job } => self.read_on(place, job),
            Happens::NoContent { place, chunk, id } => {
                if self.is_there(place) {
                    self.step(place.node, place.target, Event::Content { chunk, id, content: None });
                }
            }
            Happens::Tick { node, incarnation } => {
                if self.nodes[node].is_up && self.nodes[node].incarnation == incarnation {
                    self.at(self.target_options.tick, Happens::Tick { node, incarnation });
                    let targets: Vec<TargetId> = self.nodes[node].replicas().map(|(t, _)| t).collect();
                    for target in targets {
                        self.step(node, target, Event::Tick);
                    }
                    self.decide_on(node, fs3_core::node::Event::Tick);
                }
            }
            Happens::Moved { node, incarnation, event } => {
                if self.nodes[node].is_up && self.nodes[node].incarnation == incarnation {
                    self.decide_on(node, event);
                }
            }
            Happens::Beat { node, incarnation, beat } => {
                if self.nodes[node].is_up && self.nodes[node].incarnation == incarnation {
                    self.beat(node, beat);
                }
            }
            Happens::Heartbeat { node, sent, heartbeat } => self.heard(node, sent, *heartbeat),
            Happens::Lease { node, incarnation, sent, reply } => {
                if self.nodes[node].is_up && self.nodes[node].incarnation == incarnation {
                    self.leased(node, sent, reply);
                }
            }
            Happens::Ask { reader } => self.asked(reader),
            Happens::AskTimeout { reader, ask } => self.ask_timeout(reader, ask),
            Happens::Table { reader, table } => self.has_table(reader, &table),
            Happens::ManagerTick { life } => {
                if self.manager.life == life && self.decide(fs3_mgmtd::Event::Tick).is_some() {
                    let tick = self.manager.settings.timing.tick();
                    self.at(tick, Happens::ManagerTick { life });
                    self.partial_fault_tick();
                    self.sample_writable_chains();
                }
            }
            Happens::ManagerStarts => self.manager_starts(),
            Happens::Act { client } => self.act(client),
            Happens::Again { client, attempt } => self.again(client, attempt),
            Happens::AttemptTimeout { client, attempt } => self.attempt_timeout(client, attempt),
            Happens::Fault => self.fault(),
            Happens::PartialFault => self.first_partial_fault(),
            Happens::PartialFaultCheck => self.check_partial_fault(),
            Happens::DiskLife(event) => self.disk_event(event),
            Happens::Operator => self.operate(),
            Happens::Restart { node } => self.restart(node),
            Happens::Cure { node, target } => self.cure(node, target),
            Happens::MoreRoom { target } => self.more_room(target),
        }
    }

    fn heard(&mut self, node: usize, sent: Nanos, heartbeat: Heartbeat) {
        let incarnation = heartbeat.incarnation.0;
        match self.decide(fs3_mgmtd::Event::Heartbeat(heartbeat)) {
            None => {}
            Some(Ok(reply @ Reply::Lease { .. })) => {
                for delay in self.transit(End::Manager, End::Node(node)).into_iter().take(1) {
                    self.at(delay, Happens::Lease { node, incarnation, sent, reply: reply.clone() });
                }
            }
            Some(_) => self.reach("heartbeats refused"),
        }
    }

    fn requested(&mut self, to: TargetId, node: usize, from: Caller, body: Body) {
        if let Body::ReadMany { context, reads } = body {
            return self.read_many(node, from, context, reads);
        }
        let Some(replica) = self.nodes[node].replica(to) else {
            return self.respond(node, from, Err(not_open(to)));
        };
        let place = Place { node, target: to, epoch: replica.epoch };
        match body {
            Body::Read { context, version, chunk, offset, length, verifies } => {
                let range = offset..offset.saturating_add(length);
                self.read(place, from, (context, version, chunk, range, verifies));
            }
            Body::Step(event) => {
                let reply = self.nodes[node].next();
                self.nodes[node].callers.insert(reply, from);
                let event = event(reply);
                let change = match &event {
                    Event::Update { update, .. } => Some((update.context, update.chunk)),
                    Event::RemoveRange { context, from, .. } => Some((*context, *from)),
                    _ => None,
                };
                if let Some((context, chunk)) = change {
                    if context.request().is_some_and(|r| self.truth.is_done(r)) {
                        self.reach(match event {
                            Event::RemoveRange { .. } => "duplicate range removals after completion",
                            _ => "duplicate updates after completion",
                        });
                    }
                    if self.truth.has_ended(&context) {
                        self.reach("updates of an earlier attempt");
                    }
                    if !self.truth.arrived(chunk, &context) {
                        self.reach("updates of a replaced session");
                    }
                }
                self.step(node, to, event);
            }
            Body::ReadMany { .. } => {}
        }
    }

    /// Counts why requests are refused.
    pub(crate) fn watch_refusal(&mut self, refusal: &WireError) {
        if refusal.message.contains("has no lease") {
            self.reach("requests rejected after lease expiry");
        } else if refusal.message.contains("being settled") {
            self.reach("reads rejected until a pending update is resolved");
        }
    }

    fn is_at_rest(&self) -> bool {
        let Some(state) = &self.manager.state else { return false };
        let whole = |e: &fs3_mgmtd::ChainEntry| {
            e.moving.is_none()
                && e.chain.members.len() == self.manager.published.replication as usize
                && e.chain.members.iter().all(|m| m.state == PublicState::Serving)
                && e.chain.members.iter().map(|m| m.target).eq(e.preferred.iter().copied())
        };
        let table = &self.manager.published;
        let quiet = |node: &Node| {
            let own = table.owners.values().filter(|(owner, _)| *owner == node.id).count();
            node.is_up
                && node.core.version() == state.routing_version()
                && node
                    .replicas()
                    .filter(|(_, r)| r.machine.busy_chunks() == 0 && !r.engine.has_work())
                    .count()
                    == own
        };
        self.clients.iter().all(Client::is_idle)
            && self.slowness.as_ref().is_none_or(|slowness| slowness.is_tolerated(self.now))
            && !self.is_library_busy
            && table.graves.is_empty()
            && table.chains.values().all(whole)
            && self.nodes.iter().all(quiet)
    }

    fn check_rest(&mut self) {
        let table = Rc::clone(&self.manager.published);
        for (target, (owner, chain)) in &table.owners {
            let node = owner.0 as usize - 1;
            for index in 0..CHUNKS {
                let chunk = chunk(ChainId(chain.0), index);
                match self.content(node, *target, chunk) {
                    Ok(held) => self.truth.at_rest(*target, chunk, held.map(|(m, tags)| (m.version, tags))),
                    Err(why) => {
                        self.truth.fail("a healthy disk returns the data that it holds", Some(chunk), why)
                    }
                }
            }
            if let Some(replica) = self.nodes[node].replica(*target)
                && let Err(why) = replica.engine.audit(&replica.disk)
            {
                self.truth.fail("every block is accounted for", None, format!("{target}: {why}"));
            }
        }
        self.reach("converged");
    }

    fn describe(&self) -> String {
        let mut lines = vec![format!("damaged {:?}", self.damaged)];
        lines.extend(self.manager.published.chains.values().map(|entry| format!("{entry:?}")));
        for node in &self.nodes {
            lines.push(format!("{} up {} table {}", node.id, node.is_up, node.core.version()));
            for (target, report) in node.core.reports() {
                lines.push(format!("  {target} {report:?}"));
            }
            for (target, r) in node.replicas() {
                let (busy, has_work) = (r.machine.busy_chunks(), r.engine.has_work());
                lines.push(format!("  {target} busy {busy} work {has_work} {:?}", r.machine.chain()));
            }
        }
        lines.extend(self.clients.iter().map(Client::describe));
        lines.join("\n")
    }
}
