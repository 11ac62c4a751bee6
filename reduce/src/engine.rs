//! The group's state as one value: what was submitted, what is under way, who is alive. Whoever
//! holds it (the progress thread, or a thread that waits for an operation) moves everything.

mod devices;
mod liveness;

use crate::ReduceError;
use crate::blame::Waits;
use crate::elastic;
use crate::header::{Descriptor, MessageKind};
use crate::kernels::Tier;
use crate::local::Process;
use crate::op::OpState;
use crate::ops::{Body, Context};
use crate::request::Plan;
use crate::scratch::Scratch;
use crate::shm::arena::Arena;
use crate::shm::device::DeviceSlots;
use crate::shm::segment::Segment;
use crate::status::Page;
use crate::traffic::{self, Traffic};
use crate::wire::{Event, LinkFd, Wire};
use firefly_types::clock::boottime;
use firefly_types::trace::Recorder;
use firefly_types::{RankState, RankStatus};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often time and life are looked at while things move.
const TICK: Duration = Duration::from_millis(20);
/// How often deadlines are.
const LOOK: Duration = Duration::from_millis(1);
/// Links of a broken group stay open this long, so that peers read why it broke before they see
/// the end of the connection. Nobody drives them any more, and the registrations of the failed operations'
/// memory are dropped, so they cannot touch it.
const LINGER: Duration = Duration::from_millis(500);
/// How often an operation that somebody waits for looks for its peers before it takes its place among those under
/// way: about two microseconds.
const LOOKS: u32 = 200;
/// Who has not looked at the time for so long stood still: suspended, in a debugger, or with its machine.
const STOOD_STILL: Duration = Duration::from_secs(1);

/// Names of things in messages.
pub(crate) struct Names {
    pub(crate) group: String,
    pub(crate) rank: u32,
    pub(crate) size: u32,
    /// Where ranks of other nodes reach this one.
    pub(crate) address: IpAddr,
}

impl Names {
    pub(crate) fn us(&self) -> String {
        format!("rank {} of {} in group {:?}", self.rank, self.size, self.group)
    }
}

/// A submission on its way to the engine.
pub(crate) struct Submission {
    pub(crate) plan: Plan,
    pub(crate) op: Arc<OpState>,
    pub(crate) submitted: Instant,
    pub(crate) timeout: Duration,
    /// [`Engine::try_at_once`] has begun it.
    pub(crate) begun: bool,
}

/// A completed operation and its outcome.
pub(crate) type Finished = (Arc<OpState>, Result<(), ReduceError>);

struct Active {
    sequence: u64,
    descriptor: Descriptor,
    body: Body,
    op: Arc<OpState>,
    submitted: Instant,
    timeout: Duration,
    began: Option<Instant>,
    /// When its missing peers were last told what it is.
    probed: Option<Instant>,
}

struct ActiveP2p {
    op: Arc<OpState>,
    what: String,
    receive: bool,
    bytes: u64,
    peer: Option<u32>,
    submitted: Instant,
    timeout: Duration,
}

impl ActiveP2p {
    /// Who can do its other half.
    fn peers(&self, names: &Names) -> impl Iterator<Item = u32> {
        let (me, peer) = (names.rank, self.peer);
        (0..names.size).filter(move |&rank| peer.map_or(rank != me, |peer| rank == peer))
    }
}

/// Death watch of a process on this node.
pub(crate) struct Watch {
    pub(crate) rank: u32,
    pub(crate) process: Arc<Process>,
}

/// See the module.
pub(crate) struct Engine {
    pub(crate) names: Arc<Names>,
    pub(crate) wire: Option<Wire>,
    pub(crate) arena: Option<Arena>,
    /// Since the first tensor of a device.
    slots: Option<DeviceSlots>,
    /// This rank's segment, if it shares memory with anyone, and those of its local peers.
    pub(crate) segment: Option<Arc<Segment>>,
    pub(crate) local_peers: Vec<(u32, Arc<Segment>)>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) tier: Tier,
    pub(crate) heartbeat_timeout: Option<Duration>,
    /// Off in tests that prove that the watch is what finds deaths.
    pub(crate) liveness: bool,
    pub(crate) scratch: Scratch,
    /// Empty between steps; kept because memory for one costs as much as a small operation's sum.
    pub(crate) inbox: VecDeque<Submission>,
    collectives: VecDeque<Active>,
    p2p: HashMap<u64, ActiveP2p>,
    next_p2p: u64,
    finished: Vec<Finished>,
    /// The links of a broken group and when they go; see [`LINGER`].
    lingering: Option<(Wire, Instant)>,
    last_heartbeat: Instant,
    last_tick: Instant,
    /// When deadlines were last looked at.
    last_look: Instant,
    /// When all ranks were asked what they wait for, because an operation's time was up.
    asked: Option<Instant>,
    /// Nothing more will be submitted.
    ending: bool,
    /// The others know that.
    told_ending: bool,
    pub(crate) failure: Option<ReduceError>,
    reduced_bytes: u64,
    /// Passes over memory so far.
    pub(crate) traffic: Traffic,
    /// Sequence numbers of the last collective issued, and completed here.
    issued: u64,
    completed: u64,
    /// What others may read about this rank; `None` where it cannot be had, which hinders nothing.
    page: Option<Page>,
    /// What has ended, for the job's time line.
    trace: Option<Recorder>,
    /// When the last collective was complete here: the next one cannot have begun before.
    last_done: Instant,
}

impl Engine {
    #[allow(clippy::too_many_arguments, reason = "the parts of a formed group")]
    pub(crate) fn new(
        names: Arc<Names>,
        wire: Wire,
        arena: Option<Arena>,
        segment: Option<Arc<Segment>>,
        local_peers: Vec<(u32, Arc<Segment>)>,
        watches: Vec<Watch>,
        heartbeat_timeout: Option<Duration>,
        now: Instant,
    ) -> Self {
        let trace = Recorder::open(&format!("collectives, group {}", names.group));
        let mut engine = Self {
            names,
            wire: Some(wire),
            arena,
            slots: None,
            segment,
            local_peers,
            watches,
            tier: Tier::best(),
            heartbeat_timeout,
            liveness: true,
            scratch: Scratch::default(),
            inbox: VecDeque::new(),
            collectives: VecDeque::new(),
            p2p: HashMap::new(),
            next_p2p: 1,
            finished: Vec::new(),
            lingering: None,
            last_heartbeat: now,
            last_tick: now,
            last_look: now,
            asked: None,
            ending: false,
            told_ending: false,
            failure: None,
            reduced_bytes: 0,
            traffic: Traffic::default(),
            issued: 0,
            completed: 0,
            page: Page::create()
                .inspect_err(|error| tracing::warn!(%error, "cannot create the rank's status page"))
                .ok(),
            trace,
            last_done: now,
        };
        engine.publish(now);
        engine
    }

    /// Operations under way.
    pub(crate) fn busy(&self) -> bool {
        !self.collectives.is_empty() || !self.p2p.is_empty()
    }

    /// Whether any peer is on another node.
    pub(crate) fn has_remote_peers(&self) -> bool {
        self.local_peers.len() + 1 < self.names.size as usize
    }

    /// Whether an operation has ended of which its owner does not know yet, or the group.
    pub(crate) fn has_news(&self) -> bool {
        !self.finished.is_empty() || self.failure.is_some()
    }

    /// Swaps the completed operations with an empty list; deliver them without holding the engine.
    pub(crate) fn take_finished(&mut self, list: &mut Vec<Finished>) {
        std::mem::swap(&mut self.finished, list);
    }

    /// Accepts submissions in their order.
    pub(crate) fn accept(&mut self, submission: Submission) {
        let Submission { plan, op, submitted, timeout, begun } = submission;
        if let Some(failure) = &self.failure {
            let context = self.names.us();
            self.finished.push((op, Err(failure.during(&context))));
            return;
        }
        let wire = self.wire.as_mut().expect("present until the group fails");
        match plan {
            Plan::Collective { descriptor, body } => {
                let sequence = op.sequence;
                let issued = if begun { Ok(()) } else { self.issue(sequence, descriptor) };
                self.collectives.push_back(Active {
                    sequence,
                    descriptor,
                    body,
                    op,
                    submitted,
                    timeout,
                    began: begun.then_some(submitted),
                    probed: None,
                });
                if let Err(error) = issued {
                    self.fail(error);
                }
            }
            Plan::Send { peer, tag, ptr, len, dtype } => {
                let id = self.next_p2p;
                self.next_p2p += 1;
                let what = format!("send of {len} bytes to rank {peer} with tag {tag}");
                let active = ActiveP2p {
                    op,
                    what,
                    receive: false,
                    bytes: len as u64,
                    peer: Some(peer),
                    submitted,
                    timeout,
                };
                self.p2p.insert(id, active);
                wire.send_p2p(id, peer, tag, ptr, len, dtype);
            }
            Plan::Recv { peer, tag, ptr, len, dtype } => {
                let id = self.next_p2p;
                self.next_p2p += 1;
                let from = peer.map_or("any rank".to_owned(), |p| format!("rank {p}"));
                let what = format!("receive of {len} bytes from {from} with tag {tag}");
                let active =
                    ActiveP2p { op, what, receive: true, bytes: len as u64, peer, submitted, timeout };
                self.p2p.insert(id, active);
                wire.recv_p2p(id, peer, tag, ptr, len, dtype);
            }
        }
    }

    /// Tells the others what this rank's operation `sequence` is; an error if one has said something else.
    fn issue(&mut self, sequence: u64, descriptor: Descriptor) -> Result<(), ReduceError> {
        self.issued = sequence;
        let issued = self.wire.as_mut().expect("present until the group fails").issue(sequence, descriptor);
        if let Some(segment) = &self.segment {
            segment.announce(sequence, &descriptor);
        }
        issued
    }

    /// Carries out an operation whose owner waits for it, if it goes through the slots, nothing else is under way and
    /// its peers come at once; whether it is complete. What an operation needs while it is under way costs more than
    /// to exchange a few numbers. Otherwise, and after an error, submit it as `begun` says.
    pub(crate) fn try_at_once(
        &mut self,
        sequence: u64,
        plan: &mut Plan,
        begun: &mut bool,
    ) -> Result<bool, ReduceError> {
        let Plan::Collective { descriptor, body: Body::Arena(op) } = plan else { return Ok(false) };
        if self.busy() || self.failure.is_some() {
            return Ok(false);
        }
        *begun = true;
        self.issue(sequence, *descriptor)?;
        let arena = self.arena.as_mut().expect("chosen only where there is an arena");
        op.begin(arena, sequence, descriptor);
        let done = op.run_quietly(arena, sequence, self.tier, LOOKS)?;
        self.traffic += traffic::take();
        if !done {
            return Ok(false);
        }
        self.completed = sequence;
        Ok(true)
    }

    /// Moves what can be moved; whether anything was.
    pub(crate) fn progress(&mut self, now: Instant) -> bool {
        if self.failure.is_some() {
            return false;
        }
        let mut moved = false;
        match self.wire.as_mut().expect("present until the group fails").progress(now) {
            Ok(any) => moved |= any,
            Err(error) => {
                self.fail(error);
                return true;
            }
        }
        self.dispatch();
        match self.run_front(now) {
            Ok(any) => moved | any,
            Err(error) => {
                self.fail(error);
                true
            }
        }
    }

    /// Takes in all that has come, also what no poll has told of.
    fn drain(&mut self, now: Instant) {
        if let Some(wire) = &mut self.wire {
            wire.rouse_all();
        }
        while self.progress(now) {}
    }

    /// The links to these ranks have something.
    pub(crate) fn rouse(&mut self, ranks: &[u32]) {
        if let Some(wire) = &mut self.wire {
            ranks.iter().for_each(|&rank| wire.rouse(rank));
        }
    }

    /// As [`Engine::progress`], but if the operation at the front goes through the slots only looks at that: it
    /// is what somebody waits for, and the sooner he looks again the sooner he sees it.
    pub(crate) fn glance(&mut self) -> bool {
        let now = self.last_look;
        if self.failure.is_some()
            || !self.collectives.front().is_some_and(|f| matches!(f.body, Body::Arena(_)))
        {
            return self.progress(now);
        }
        self.run_front(now).unwrap_or_else(|error| {
            self.fail(error);
            true
        })
    }

    fn dispatch(&mut self) {
        let events = self.wire.as_mut().expect("present until the group fails").take_events();
        for event in events {
            match event {
                Event::Sent { sequence, .. } | Event::Received { sequence, .. } => {
                    let front = self.collectives.front().map_or(u64::MAX, |front| front.sequence);
                    let place = sequence.checked_sub(front).and_then(|behind| usize::try_from(behind).ok());
                    if let Some(active) = place.and_then(|place| self.collectives.get_mut(place)) {
                        active.body.event(event);
                    }
                }
                Event::P2pSent { id } => {
                    if let Some(active) = self.p2p.remove(&id) {
                        self.note_p2p(&active);
                        self.finished.push((active.op, Ok(())));
                    }
                }
                Event::P2pReceived { id, source } => {
                    if let Some(active) = self.p2p.remove(&id) {
                        self.note_p2p(&active);
                        active.op.set_source(source);
                        self.finished.push((active.op, Ok(())));
                    }
                }
                Event::Asked { by, question } => {
                    let waits = self.waits();
                    let wire = self.wire.as_mut().expect("present until the group fails");
                    wire.answer(by, question, &waits);
                }
            }
        }
    }

    fn note_p2p(&mut self, done: &ActiveP2p) {
        if let Some(trace) = &mut self.trace {
            trace.ended(if done.receive { "receive" } else { "send" }, done.submitted.elapsed(), done.bytes);
        }
    }

    /// What this rank waits for, as it tells who asks.
    fn waits(&self) -> Waits {
        let peers = self.p2p.values().flat_map(|active| active.peers(&self.names));
        let peers = peers.collect::<BTreeSet<u32>>().into_iter().collect();
        match self.collectives.front() {
            // As long as its device has not come to the operation, neither has the rank.
            Some(front) if front.awaits_device() => {
                Waits { issued: front.sequence - 1, collective: 0, peers }
            }
            front => {
                Waits { issued: self.issued, collective: front.map_or(0, |front| front.sequence), peers }
            }
        }
    }

    /// Begins the collective at `place` of those under way, or goes on with it; whether anything happened.
    fn run(&mut self, place: usize, now: Instant) -> Result<bool, ReduceError> {
        let active = &mut self.collectives[place];
        let mut cx = Context {
            wire: self.wire.as_mut().expect("present until the group fails"),
            arena: self.arena.as_mut(),
            slots: self.slots.as_mut(),
            scratch: &mut self.scratch,
            rank: self.names.rank,
            tier: self.tier,
            sequence: active.sequence,
            descriptor: active.descriptor,
            reduced_bytes: &mut self.reduced_bytes,
        };
        let begins = active.began.is_none();
        if begins {
            active.body.begin(&mut cx);
        }
        let polled = active.body.poll(&mut cx)?;
        if polled {
            active.probed = None;
        }
        if polled || begins {
            active.began = Some(now);
        }
        Ok(polled | begins)
    }

    /// Runs collectives one after the other: the next begins here when the last is complete here. Only those on devices
    /// overlap, since their copies take long: the next begins when the last has all the slots that it needs.
    fn run_front(&mut self, now: Instant) -> Result<bool, ReduceError> {
        let mut moved = self.slots.as_mut().is_some_and(DeviceSlots::settle);
        while !self.collectives.is_empty() {
            moved |= self.run(0, now)?;
            if !self.collectives[0].body.done() {
                moved |= self.run_pipelined(now)?;
                break;
            }
            if let Some(done) = self.collectives.pop_front() {
                self.completed = done.sequence;
                if let Some(trace) = &mut self.trace {
                    let now = Instant::now();
                    let took = now.saturating_duration_since(done.submitted.max(self.last_done));
                    trace.ended(done.descriptor.name(), took, done.descriptor.bytes());
                    self.last_done = now;
                }
                self.finished.push((done.op, Ok(())));
            }
            self.scratch.trim();
            moved = true;
            // What the next one posted may have been kept already.
            self.dispatch();
        }
        self.traffic += traffic::take();
        Ok(moved)
    }

    /// Time and life: timeouts, probes, heartbeats, deaths. Cheap to call often: it looks every
    /// [`TICK`].
    pub(crate) fn tick(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last_look) < LOOK {
            return;
        }
        self.last_look = now;
        let still = now.saturating_duration_since(self.last_tick);
        if still >= STOOD_STILL {
            self.extend_timeouts(still, now);
        }
        let due = self.next_deadline().is_some_and(|d| now >= d);
        if now.saturating_duration_since(self.last_tick) < TICK && !due {
            return;
        }
        self.last_tick = now;
        self.publish(now);
        if self.failure.is_some() {
            if self.lingering.as_ref().is_some_and(|(_, until)| now >= *until) {
                self.lingering = None;
            }
            return;
        }
        if let Err(error) = self.examine(now) {
            self.fail(error);
        }
    }

    /// Breaks the group because of a fault, of which the error file tells.
    pub(crate) fn fail(&mut self, error: ReduceError) {
        if self.failure.is_none() {
            elastic::report(&self.names.us(), &error);
        }
        self.break_off(error);
    }

    /// Breaks the group: tells the peers, drops the links, ends every operation.
    pub(crate) fn break_off(&mut self, error: ReduceError) {
        if self.failure.is_some() {
            return;
        }
        // Who waits for an operation gets the error.
        tracing::info!(group = %self.names.group, rank = self.names.rank, %error, "group is broken");
        let dead = match &error {
            ReduceError::PeerDied { rank, .. } => *rank,
            ReduceError::Timeout { missing, .. } => missing.first().copied().unwrap_or(u32::MAX),
            _ => u32::MAX,
        };
        if let Some(segment) = &self.segment {
            segment.leave_notice(&error, dead);
        }
        if let Some(wire) = &mut self.wire {
            wire.tell_failure(&error, dead);
            wire.flush_failure();
        }
        if self.has_remote_peers() {
            self.lingering = self.wire.take().map(|wire| (wire, Instant::now() + LINGER));
        }
        self.end(error);
    }

    /// Ends the group quietly: peers have been told that this rank leaves.
    pub(crate) fn close(&mut self) {
        self.lingering = None;
        if self.failure.is_none() {
            self.end(ReduceError::Aborted { detail: format!("{} was closed", self.names.us()) });
        }
    }

    fn end(&mut self, error: ReduceError) {
        // First the links: after this nobody touches the operations' memory any more.
        self.wire = None;
        self.failure = Some(error.clone());
        self.publish(Instant::now());
        let us = self.names.us();
        for active in self.collectives.drain(..) {
            let context = format!("{us}: operation {} ({}) failed", active.sequence, active.descriptor);
            self.finished.push((active.op, Err(error.during(&context))));
        }
        for (_, active) in self.p2p.drain() {
            self.finished.push((active.op, Err(error.during(&format!("{us}: {} failed", active.what)))));
        }
        // Mappings and death watches go now; this rank's own segment stays for the peers to read
        // the notice until the group is dropped.
        self.arena = None;
        self.slots = None;
        self.local_peers.clear();
        self.watches.clear();
        self.scratch = Scratch::default();
    }

    /// Says goodbye. Call [`Engine::parted`] until it is true or time is up.
    pub(crate) fn part(&mut self) {
        if self.busy() {
            let detail = format!("{} was closed", self.names.us());
            self.break_off(ReduceError::Aborted { detail });
        }
        if let Some(wire) = &mut self.wire {
            wire.tell_all(MessageKind::Bye, 0);
        }
    }

    /// Whether all that was sent has arrived.
    pub(crate) fn parted(&mut self, now: Instant) -> bool {
        self.progress(now);
        if let Some((_, until)) = &self.lingering {
            return now >= *until;
        }
        self.wire.as_ref().is_none_or(|w| w.bye_confirmed() && w.flushed())
    }

    /// Writes the status page.
    fn publish(&mut self, now: Instant) {
        if let Some(trace) = &mut self.trace {
            trace.flush();
        }
        if self.page.is_none() {
            return;
        }
        let mut status = RankStatus {
            pid: std::process::id(),
            rank: self.names.rank,
            size: self.names.size,
            issued: self.issued,
            completed: self.completed,
            updated: boottime().0,
            group: self.names.group.clone(),
            ..RankStatus::default()
        };
        if let Some(error) = &self.failure {
            status.state = RankState::Failed;
            status.failure = error.to_string();
        }
        if let Some(wire) = &self.wire {
            let carried = wire.carried();
            let links = [carried.shm, carried.tcp, carried.rdma];
            let arena = self.arena.as_ref().map(|a| a.counted.get()).unwrap_or_default();
            status.bytes_sent = links.iter().map(|l| l.0).sum::<u64>() + arena.staged;
            status.bytes_received = links.iter().map(|l| l.1).sum::<u64>() + arena.read;
            if let Some(front) = self.collectives.front() {
                status.operation = front.descriptor.to_string();
                let idle = front.began.map(|at| now.saturating_duration_since(at)).unwrap_or_default();
                if idle >= TICK {
                    status.stuck_since = status.updated.saturating_sub(idle.as_nanos() as u64);
                    status.waiting_for = self.missing(front, wire);
                }
            } else if let Some(oldest) = self.p2p.values().min_by_key(|p| p.submitted) {
                status.operation = oldest.what.clone();
                let idle = now.saturating_duration_since(oldest.submitted);
                status.stuck_since = status.updated.saturating_sub(idle.as_nanos() as u64);
                status.waiting_for = oldest.peer.into_iter().collect();
            }
            status.waiting_count = status.waiting_for.len() as u32;
        }
        if let Some(page) = &mut self.page {
            page.write(&status);
        }
    }

    /// What to poll besides the doorbell.
    pub(crate) fn poll_fds(&self, with_links: bool, out: &mut Vec<LinkFd>) {
        out.clear();
        if with_links && let Some(wire) = &self.wire {
            wire.poll_fds(out);
        }
    }

    /// Before a sleep; one more look comes between.
    pub(crate) fn arm(&mut self) {
        if let Some(Err(error)) = self.wire.as_mut().map(Wire::arm) {
            self.fail(error);
        }
    }

    /// Whether links have to be asked about by system calls.
    pub(crate) fn asks_kernel(&self) -> bool {
        self.wire.as_ref().is_some_and(|wire| wire.asks_kernel)
    }

    /// Whether only what the kernel tells of can move anything.
    pub(crate) fn rests(&self) -> bool {
        self.wire.as_ref().is_some_and(Wire::rests)
    }

    /// Time until something must be looked at even if nothing happens.
    pub(crate) fn patience(&self, now: Instant) -> Duration {
        let most = Duration::from_millis(if self.busy() { 50 } else { 100 });
        let most = self.poll_interval(now).unwrap_or(most);
        self.next_deadline().map_or(most, |d| d.saturating_duration_since(now).min(most))
    }

    /// Input bytes that kernels have reduced.
    pub(crate) fn reduced_bytes(&self) -> u64 {
        self.reduced_bytes + self.arena.as_ref().map_or(0, |a| a.counted.get().reduced)
    }
}
