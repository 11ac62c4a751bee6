//! The running group: the submission queue, the engine behind its lock, the progress thread, and
//! how threads that wait drive progress themselves.
//!
//! Who moves things: the thread inside [`Group::wait`] as long as it spins, else the progress
//! thread. The flag `sleeping` in this rank's segment tells local peers whether they must ring
//! the doorbell; it is set only while operations are under way and nobody spins.

mod streamed;

use crate::ReduceError;
use crate::device::{Device, DeviceMemory, DeviceSums, Waker};
use crate::eagerness::Eagerness;
use crate::engine::{Engine, Finished, Names, Submission};
use crate::fork;
use crate::local::Process;
use crate::op::{Callback, OpState};
use crate::options::Options;
use crate::placement::Placement;
use crate::ready::await_ready;
use crate::request::{Plan, Request, Shape};
use crate::shm::segment::Segment;
use crate::wire::{Carried, EAGER_BYTES, LinkFd, Reach};
use firefly_net::Fabric;
use firefly_net::channel::RegistrationCache;
use firefly_types::{Backoff, lock};
use rustix::event::{PollFd, PollFlags};
use std::cell::Cell;
use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, TryLockError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long a waiting thread looks again and again without anything moving before it sleeps.
const SPIN: Duration = Duration::from_micros(100);
/// After this long it gives its core away between looks: the rank it waits for may need it.
const SPIN_ALONE: Duration = Duration::from_micros(2);
/// The same where ranks outnumber cores: they wait for each other's turns, which last longer, and whoever gives
/// his core away takes little of it. To sleep and to be woken, some times for each step, costs more.
const SPIN_CROWDED: Duration = Duration::from_millis(10);
/// But who keeps the core this long computes, and will take all of his time slice each time. Whoever sleeps is let
/// in sooner by then.
const TAKEN: Duration = Duration::from_millis(1);
/// Where all others are reached by sockets, a waiting thread lets the kernel wake it, and looks after this long whether
/// another thread has completed what it waits for.
const NAP: Duration = Duration::from_millis(1);
/// How long the progress thread looks without anything moving before it sleeps, where [`Eagerness`] lets it: about as
/// long as a peer needs for a step in the slots.
const SPIN_EAGER: Duration = Duration::from_micros(50);
/// Operations up to this size are tried once inside submit, where the caller allows it.
const INLINE_BYTES: usize = 64 << 10;
/// How long a group that is closed waits for its peers to have everything.
const PARTING: Duration = Duration::from_secs(1);

/// Counts of a group, for the statistics. The first is written under the queue's lock, the others under the engine's.
#[derive(Default)]
struct Counts {
    submitted: AtomicU64,
    completed: AtomicU64,
    failed: AtomicU64,
}

/// Adds one, for which the caller holds a lock that all who write this count hold.
fn count(counter: &AtomicU64) {
    counter.store(counter.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
}

/// What a group has done so far, seen from this rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Operations submitted, point-to-point included.
    pub submitted: u64,
    /// Operations that ended well.
    pub completed: u64,
    /// Operations that ended with an error.
    pub failed: u64,
    /// Payload bytes handed to ranks of this node through shared memory.
    pub shm_bytes_sent: u64,
    /// Payload bytes taken from ranks of this node through shared memory.
    pub shm_bytes_received: u64,
    /// Bytes given to TCP, headers included.
    pub tcp_bytes_sent: u64,
    /// Bytes taken from TCP, headers included.
    pub tcp_bytes_received: u64,
    /// The heartbeats and probes among the TCP bytes of both directions. They grow with time, not with the data.
    pub tcp_liveness_bytes: u64,
    /// Bytes given to RDMA devices, headers and steering included.
    pub rdma_bytes_sent: u64,
    /// Bytes that RDMA devices have delivered, headers and steering included.
    pub rdma_bytes_received: u64,
    /// Payload bytes copied in user space on their way between channels and operations' memory.
    pub copied_bytes: u64,
    /// Input bytes that this rank has reduced.
    pub reduced_bytes: u64,
    /// Bytes that this rank's threads, and devices for it, have read from memory: one for each byte and pass. What the
    /// kernel and network adapters read of messages comes on top: at least one pass over what is sent.
    pub memory_read: u64,
    /// The same for bytes written; at least one pass over what is received comes on top.
    pub memory_written: u64,
    /// Ranks reached through shared memory.
    pub local_peers: u32,
    /// Ranks reached through the network.
    pub remote_peers: u32,
    /// Of these, the ranks reached by RDMA.
    pub rdma_peers: u32,
}

impl Stats {
    /// What this rank reaches the others by: "shm", "rdma" and "tcp" as far as they are in use, with
    /// "+" between; "none" in a group of one.
    pub fn transport(&self) -> String {
        let used = [
            ("shm", self.local_peers > 0),
            ("rdma", self.rdma_peers > 0),
            ("tcp", self.remote_peers > self.rdma_peers),
        ];
        let used: Vec<&str> = used.into_iter().filter(|(_, used)| *used).map(|(name, _)| name).collect();
        if used.is_empty() { "none".into() } else { used.join("+") }
    }
}

struct Queue {
    sequence: u64,
    /// The staging steps of all device collectives so far.
    device_steps: u64,
    items: VecDeque<Submission>,
}

/// How an operation is submitted.
#[derive(Clone, Copy, Debug, Default)]
pub struct SubmitOptions {
    /// The callback may run inside submit.
    pub inline: bool,
    /// A wait for this operation follows at once: the progress thread is not woken for it, and submit itself may
    /// look for its peers for some microseconds, if it is `inline` and small.
    pub wait_follows: bool,
    /// Instead of the group's timeout.
    pub timeout: Option<Duration>,
    /// For device memory: 0 if the elements are in row-major order, otherwise a digest of their order. Ranks that pass
    /// different values get an error.
    pub layout: u16,
}

pub(crate) struct Group {
    pub(crate) names: Arc<Names>,
    shape: Shape,
    queue: Mutex<Queue>,
    engine: Mutex<Engine>,
    segment: Option<Arc<Segment>>,
    waker: Arc<Waker>,
    serves_devices: AtomicBool,
    spinners: AtomicU32,
    /// This node has fewer cores than ranks: who waits gives its core away at once.
    crowded: bool,
    /// No other rank is on this node.
    alone: bool,
    /// Set if any peer is reached by RDMA.
    fabric: Option<Fabric>,
    failure: OnceLock<ReduceError>,
    timeout_ms: AtomicU64,
    counts: Counts,
    last_bytes: Mutex<Stats>,
    stop: AtomicBool,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// See [`fork::generation`].
    generation: u32,
}

/// What a formed group consists of.
pub(crate) struct Parts {
    pub(crate) engine: Engine,
    pub(crate) doorbell: OwnedFd,
    pub(crate) timeout: Duration,
    pub(crate) placement: Placement,
    pub(crate) options: Options,
    /// This node has fewer cores than ranks.
    pub(crate) crowded: bool,
}

/// Does something with the engine. A panic of ours must not leave operations, and those who wait for them, hanging.
fn guarded(engine: &mut Engine, what: impl FnOnce(&mut Engine) -> bool) -> bool {
    catch_unwind(AssertUnwindSafe(|| what(&mut *engine))).unwrap_or_else(|_| {
        engine.fail(ReduceError::System { detail: "a bug in firefly-reduce: its engine panicked".into() });
        true
    })
}

/// Registers the request's long-lived buffers. The returned callback revokes that if the operation fails, because the links
/// of a broken group stay open for a while, and a peer's write must not arrive after the caller has its memory back.
fn use_registrations(fabric: &Fabric, request: &Request<'_>, callback: Option<Callback>) -> Callback {
    let buffers = request.input.iter().chain(request.output).filter(|buffer| buffer.count > 0);
    let addresses: Vec<usize> = buffers.map(|buffer| buffer.ptr as usize).collect();
    RegistrationCache::shared().note_use(fabric, &addresses);
    Box::new(move |outcome| {
        if outcome.is_err() {
            RegistrationCache::shared().revoke(&addresses);
        }
        if let Some(callback) = callback {
            callback(outcome);
        }
    })
}

impl Group {
    pub(crate) fn start(parts: Parts) -> Result<Arc<Self>, ReduceError> {
        let Parts { engine, doorbell, timeout, placement, options, crowded } = parts;
        let names = engine.names.clone();
        let local = engine.local_peers.len() + 1;
        let group = Arc::new(Self {
            shape: Shape::new(names.rank, placement, options),
            queue: Mutex::new(Queue { sequence: 0, device_steps: 0, items: VecDeque::new() }),
            segment: engine.segment.clone(),
            fabric: engine.scratch.fabric().cloned(),
            engine: Mutex::new(engine),
            waker: Arc::new(Waker::new(doorbell)),
            serves_devices: AtomicBool::new(false),
            spinners: AtomicU32::new(0),
            crowded,
            alone: local == 1,
            failure: OnceLock::new(),
            timeout_ms: AtomicU64::new(timeout.as_millis() as u64),
            counts: Counts::default(),
            // The peers are known from the start, also to who asks while another holds the engine.
            last_bytes: Mutex::new(Stats {
                local_peers: local as u32 - 1,
                remote_peers: names.size - local as u32,
                ..Stats::default()
            }),
            stop: AtomicBool::new(false),
            thread: Mutex::new(None),
            generation: fork::generation(),
            names,
        });
        let runner = group.clone();
        let thread = std::thread::Builder::new()
            .name("ffreduce".into())
            .spawn(move || runner.run())
            .map_err(|e| ReduceError::system("starting the progress thread", e))?;
        *lock(&group.thread) = Some(thread);
        crate::elastic::retract();
        Ok(group)
    }

    /// Whether this process is a forked child of the one that formed the group.
    pub(crate) fn forked(&self) -> bool {
        self.generation != fork::generation()
    }

    fn check_process(&self) -> Result<(), ReduceError> {
        if self.forked() {
            return Err(ReduceError::invalid(format!(
                "{}: the group belongs to the parent process; a forked child must form its own",
                self.names.us()
            )));
        }
        Ok(())
    }

    fn check_intact(&self) -> Result<(), ReduceError> {
        match self.failure.get() {
            Some(failure) => Err(failure.during(&format!("{}: the group is broken", self.names.us()))),
            None => Ok(()),
        }
    }

    pub(crate) fn set_device_sums(&self, sums: DeviceSums) {
        *lock(&self.shape.device_sums) = sums;
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shape.options
    }

    pub(crate) fn failure(&self) -> Option<ReduceError> {
        self.failure.get().cloned()
    }

    pub(crate) fn sequence(&self) -> u64 {
        lock(&self.queue).sequence
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.timeout_ms.store(timeout.as_millis() as u64, Ordering::Relaxed);
    }

    /// Memory for operations on devices. The first call chooses the size of its slots.
    pub(crate) fn device_memory(&self, slot_bytes: usize) -> Result<DeviceMemory, ReduceError> {
        self.check_process()?;
        let memory = lock(&self.engine).prepare_devices(&self.waker, self.shape.slot_bytes(slot_bytes))?;
        self.serves_devices.store(true, Ordering::Release);
        Ok(memory)
    }

    /// Whether that memory is there: who submits must not wait for the engine each time.
    pub(crate) fn serves_devices(&self) -> bool {
        self.serves_devices.load(Ordering::Acquire)
    }

    /// Queues an operation on memory of `device`, if one is given.
    ///
    /// # Safety
    /// As [`crate::Communicator::submit`].
    pub(crate) unsafe fn submit(
        &self,
        request: &Request<'_>,
        device: Option<Arc<dyn Device>>,
        options: SubmitOptions,
        callback: Option<Callback>,
    ) -> Result<Arc<OpState>, ReduceError> {
        self.check_process()?;
        let us = || self.names.us();
        let fabric = self.fabric.as_ref().filter(|_| device.is_none());
        let plan = match device {
            None => request.plan(&self.shape),
            Some(device) => request.plan_on_device(&self.shape, device, options.layout),
        };
        let mut plan = plan.map_err(|e| e.during(&us()))?;
        self.check_intact()?;
        let bytes: usize =
            request.input.iter().chain(request.output).map(|b| b.count * request.dtype.size()).sum();
        let callback = match fabric {
            Some(fabric) if bytes > EAGER_BYTES => Some(use_registrations(fabric, request, callback)),
            _ => callback,
        };
        let timeout =
            options.timeout.unwrap_or_else(|| Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed)));
        let inline = options.inline && !self.crowded && bytes <= INLINE_BYTES;
        let mut queue = lock(&self.queue);
        if let Some(op) = plan.device_op() {
            op.assign_steps(&mut queue.device_steps);
        }
        let sequence = match &plan {
            Plan::Collective { .. } => {
                queue.sequence += 1;
                queue.sequence
            }
            _ => 0,
        };
        count(&self.counts.submitted);
        // The engine before the queue is left: nobody gets in between. It takes the queue's lock itself, but
        // here it is only tried.
        let engine = if inline && queue.items.is_empty() { self.try_engine() } else { None };
        let Some(mut engine) = engine else {
            let op = Arc::new(OpState::new(sequence, callback));
            let submitted = Instant::now();
            queue.items.push_back(Submission { plan, op: op.clone(), submitted, timeout, begun: false });
            drop(queue);
            if !options.wait_follows {
                self.waker.wake();
            }
            return Ok(op);
        };
        drop(queue);
        let (mut begun, mut tried) = (false, Ok(false));
        if options.wait_follows {
            guarded(&mut engine, |engine| {
                tried = engine.try_at_once(sequence, &mut plan, &mut begun);
                true
            });
        }
        if let Ok(true) = tried {
            count(&self.counts.completed);
            drop(engine);
            if let Some(callback) = callback {
                callback(&Ok(()));
            }
            return Ok(Arc::new(OpState::complete(sequence)));
        }
        let op = Arc::new(OpState::new(sequence, callback));
        let submitted = Instant::now();
        let submission = Submission { plan, op: op.clone(), submitted, timeout, begun };
        guarded(&mut engine, |engine| {
            engine.accept(submission);
            if let Err(error) = tried {
                engine.fail(error);
            }
            engine.progress(submitted);
            engine.tick(submitted);
            true
        });
        let woken = options.wait_follows || !engine.busy();
        self.deliver(engine);
        if !woken {
            self.waker.wake();
        }
        Ok(op)
    }

    fn try_engine(&self) -> Option<MutexGuard<'_, Engine>> {
        match self.engine.try_lock() {
            Ok(engine) => Some(engine),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Takes submissions in and moves what can be moved, once. `now` may be some steps old.
    fn step(&self, engine: &mut Engine, now: Instant) -> bool {
        guarded(engine, |engine| {
            let mut items = std::mem::take(&mut engine.inbox);
            std::mem::swap(&mut lock(&self.queue).items, &mut items);
            let any = !items.is_empty();
            for item in items.drain(..) {
                engine.accept(item);
            }
            engine.inbox = items;
            let moved = engine.progress(now);
            engine.tick(now);
            moved | any
        })
    }

    /// Lets the engine go and tells the owners of completed operations.
    fn deliver(&self, mut engine: MutexGuard<'_, Engine>) {
        thread_local! {
            /// Kept, because memory for it costs as much as a small sum. A callback may come here again, and
            /// finds it empty.
            static FINISHED: Cell<Vec<Finished>> = const { Cell::new(Vec::new()) };
        }
        if !engine.has_news() {
            return;
        }
        // Without it where the thread is ending.
        let mut finished = FINISHED.try_with(Cell::take).unwrap_or_default();
        engine.take_finished(&mut finished);
        if let Some(failure) = &engine.failure {
            self.failure.get_or_init(|| failure.clone());
        }
        for (_, outcome) in &finished {
            count(if outcome.is_ok() { &self.counts.completed } else { &self.counts.failed });
        }
        drop(engine);
        for (op, outcome) in finished.drain(..) {
            op.deliver(outcome);
        }
        let _ = FINISHED.try_with(|kept| kept.set(finished));
    }

    fn set_sleeping(&self, sleeping: bool) {
        let Some(segment) = &self.segment else { return };
        let flag = &segment.control().sleeping.0;
        // Written only if it changes: peers look at it with every step, from their own caches as long as it stays.
        if flag.load(Ordering::Relaxed) != u32::from(sleeping) {
            flag.store(u32::from(sleeping), Ordering::Relaxed);
        }
        if sleeping {
            // Pairs with the fence in Doorbell::ring.
            fence(Ordering::SeqCst);
        }
    }

    /// Tries a little progress.
    pub(crate) fn test(&self) {
        if self.forked() {
            return;
        }
        if let Some(mut engine) = self.try_engine() {
            self.step(&mut engine, Instant::now());
            self.deliver(engine);
        }
    }

    /// After the last submission: waits until nothing is under way any more, the group is broken, or `limit` has passed.
    pub(crate) fn finish(&self, limit: Option<Duration>) {
        let limit = limit.unwrap_or_else(|| Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed)));
        let pauses = Backoff::endless(Duration::from_micros(50), Duration::from_millis(10));
        let (until, mut polls) = (Instant::now() + limit, 0u32);
        while !self.forked() && self.failure.get().is_none() && Instant::now() < until {
            let mut engine = lock(&self.engine);
            self.step(&mut engine, Instant::now());
            engine.begin_shutdown();
            let busy = engine.busy();
            self.deliver(engine);
            if !busy {
                return;
            }
            // The progress thread does the rest.
            self.waker.wake();
            std::thread::sleep(pauses.nth(polls));
            polls = polls.saturating_add(1);
        }
    }

    /// Waits until `op` is complete or `until` has come, driving progress.
    pub(crate) fn wait(&self, op: &OpState, until: Option<Instant>) {
        if op.is_complete() || self.forked() {
            return;
        }
        self.spinners.fetch_add(1, Ordering::AcqRel);
        self.set_sleeping(false);
        self.spin(op, until);
        self.spinners.fetch_sub(1, Ordering::AcqRel);
        if op.is_complete() {
            // Others may still be under way; the progress thread takes over.
            if self.try_engine().is_none_or(|engine| engine.busy()) {
                self.waker.wake();
            }
            return;
        }
        self.waker.wake();
        op.sleep(until);
    }

    /// Asks the kernel about all links at once; whether any has something. Where that helps others, sleeps meanwhile.
    fn look_at_links(&self, links: &[LinkFd], nap: bool) -> bool {
        let ready = await_ready(&mut Vec::new(), links, if nap { NAP } else { Duration::ZERO });
        if !ready.is_empty() {
            lock(&self.engine).rouse(&ready);
        }
        !ready.is_empty()
    }

    fn spin(&self, op: &OpState, until: Option<Instant>) {
        let patience = if self.crowded || self.alone { SPIN_CROWDED } else { SPIN };
        let mut now = Instant::now();
        let mut idle_since = now;
        let mut rounds = 0u32;
        let mut polite = self.crowded;
        let (mut links, mut asked) = (Vec::new(), now);
        while !op.is_complete() {
            let (mut moved, mut naps) = (false, false);
            links.clear();
            if let Some(mut engine) = self.try_engine() {
                let thorough = polite || self.alone || rounds.is_multiple_of(16);
                moved = match thorough {
                    true => self.step(&mut engine, now),
                    false => guarded(&mut engine, Engine::glance),
                };
                // What comes by RDMA shows in memory; that a peer is gone does not.
                let asks = engine.asks_kernel()
                    || engine.has_remote_peers() && now.saturating_duration_since(asked) >= NAP;
                engine.poll_fds(thorough && !moved && asks, &mut links);
                if !links.is_empty() {
                    asked = now;
                }
                // Another waiter may complete this one's operation.
                naps = self.alone && engine.rests() && self.spinners.load(Ordering::Relaxed) == 1;
                self.deliver(engine);
            }
            let heard = !links.is_empty() && !op.is_complete() && self.look_at_links(&links, naps);
            if moved {
                polite = self.crowded;
            } else if heard || naps {
                // Something is there, or others have had the core.
            } else if polite {
                std::thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
            rounds += 1;
            let before = now;
            // Looking at the clock costs as much as several rounds.
            if polite || naps || rounds.is_multiple_of(16) {
                now = Instant::now();
            }
            if moved {
                idle_since = now;
                continue;
            }
            let idle = now.saturating_duration_since(idle_since);
            let taken = polite && !naps && now.saturating_duration_since(before) >= TAKEN;
            if taken || idle >= patience || until.is_some_and(|u| now >= u) {
                return;
            }
            polite |= idle >= SPIN_ALONE;
        }
    }

    /// Breaks the group from here.
    pub(crate) fn abort(&self, reason: &str) {
        if self.forked() {
            return;
        }
        let mut engine = lock(&self.engine);
        for item in std::mem::take(&mut lock(&self.queue).items) {
            engine.accept(item);
        }
        let detail = format!("rank {} aborted the group: {reason}", self.names.rank);
        engine.break_off(ReduceError::Aborted { detail });
        self.deliver(engine);
        // Its sleep may be long, and it holds descriptors of a group that is gone.
        self.waker.wake();
    }

    pub(crate) fn stats(&self) -> Stats {
        let mut stats = if self.forked() {
            *lock(&self.last_bytes)
        } else {
            let engine = lock(&self.engine);
            let last = *lock(&self.last_bytes);
            self.read_bytes(&engine, last)
        };
        stats.submitted = self.counts.submitted.load(Ordering::Relaxed);
        stats.completed = self.counts.completed.load(Ordering::Relaxed);
        stats.failed = self.counts.failed.load(Ordering::Relaxed);
        stats
    }

    /// How `rank` is reached; `None` for this rank itself and once the group is broken.
    pub(crate) fn reach(&self, rank: u32) -> Option<Reach> {
        if self.forked() {
            return None;
        }
        lock(&self.engine).wire.as_ref()?.reach(rank)
    }

    fn read_bytes(&self, engine: &Engine, mut stats: Stats) -> Stats {
        if let Some(wire) = &engine.wire {
            let Carried { shm, tcp, rdma, rdma_peers, copied } = wire.carried();
            let arena = engine.arena.as_ref().map(|a| a.counted.get()).unwrap_or_default();
            stats.shm_bytes_sent = shm.0 + arena.staged;
            stats.shm_bytes_received = shm.1 + arena.read;
            stats.tcp_bytes_sent = tcp.0;
            stats.tcp_bytes_received = tcp.1;
            stats.tcp_liveness_bytes = wire.tcp_liveness_bytes;
            stats.rdma_bytes_sent = rdma.0;
            stats.rdma_bytes_received = rdma.1;
            stats.copied_bytes = copied;
            stats.rdma_peers = rdma_peers;
            stats.reduced_bytes = engine.reduced_bytes();
            stats.memory_read = engine.traffic.read + copied;
            stats.memory_written = engine.traffic.written + copied;
            stats.local_peers = engine.local_peers.len() as u32;
            stats.remote_peers = self.names.size - 1 - stats.local_peers;
            *lock(&self.last_bytes) = stats;
        }
        stats
    }

    /// The progress thread.
    fn run(&self) {
        let mut link_fds = Vec::new();
        let mut eagerness = Eagerness::default();
        let mut ready = Vec::new();
        loop {
            let mut engine = lock(&self.engine);
            engine.rouse(&ready);
            let mut rounds = 0;
            while self.step(&mut engine, Instant::now()) && rounds < 64 {
                rounds += 1;
            }
            if self.stop.load(Ordering::Acquire) {
                self.part(engine);
                return;
            }
            // What comes by RDMA shows in memory, too, and to sleep for each piece costs an interrupt.
            let may_look = engine.busy() && !engine.asks_kernel() && !self.crowded;
            if may_look && rounds < 64 && eagerness.looks() {
                self.deliver(engine);
                let paid = self.look_around();
                eagerness.learn(paid);
                if paid {
                    continue;
                }
                engine = lock(&self.engine);
            }
            // Parked first, then one more look: a submission or a peer either is seen by that look
            // or sees the flag.
            self.waker.parked.store(true, Ordering::Release);
            let spun = self.spinners.load(Ordering::Acquire) > 0;
            self.set_sleeping(engine.busy() && !spun);
            if !spun {
                engine.arm();
            }
            if self.step(&mut engine, Instant::now()) || rounds == 64 {
                self.waker.parked.store(false, Ordering::Relaxed);
                self.deliver(engine);
                continue;
            }
            engine.poll_fds(!spun, &mut link_fds);
            let patience = engine.patience(Instant::now());
            let watched: Vec<(u32, Arc<Process>)> =
                engine.watches.iter().map(|w| (w.rank, w.process.clone())).collect();
            self.deliver(engine);
            let gone;
            (gone, ready) = self.poll(&watched, &mut link_fds, patience);
            self.waker.parked.store(false, Ordering::Relaxed);
            if !gone.is_empty() {
                let mut engine = lock(&self.engine);
                for rank in gone {
                    engine.process_gone(rank, Instant::now());
                }
                self.deliver(engine);
            }
        }
    }

    /// Moves what can be moved until nothing has for a while; whether anything has.
    fn look_around(&self) -> bool {
        self.set_sleeping(false);
        let (mut any, mut last) = (false, Instant::now());
        loop {
            // Who waits for an operation moves things himself.
            let Some(mut engine) = self.try_engine() else { return any };
            let moved = self.step(&mut engine, last);
            let busy = engine.busy();
            self.deliver(engine);
            let now = Instant::now();
            if moved {
                (any, last) = (true, now);
            }
            let wanted =
                busy && !self.stop.load(Ordering::Relaxed) && self.spinners.load(Ordering::Relaxed) == 0;
            if !wanted || now.saturating_duration_since(last) >= SPIN_EAGER {
                return any;
            }
            std::hint::spin_loop();
        }
    }

    /// Sleeps until something happens; returns the ranks whose processes are gone, and those whose links are ready.
    fn poll(
        &self,
        watched: &[(u32, Arc<Process>)],
        links: &mut Vec<LinkFd>,
        patience: Duration,
    ) -> (Vec<u32>, Vec<u32>) {
        loop {
            let mut fds = vec![PollFd::new(&self.waker.doorbell, PollFlags::IN)];
            fds.extend(watched.iter().map(|(_, fd)| PollFd::from_borrowed_fd(fd.as_fd(), PollFlags::IN)));
            let ready = await_ready(&mut fds, links, patience);
            let rung = !fds[0].revents().is_empty();
            if rung {
                let _ = rustix::io::read(&self.waker.doorbell, &mut [0u8; 8]);
            }
            let gone: Vec<u32> = watched
                .iter()
                .zip(&fds[1..])
                .filter(|(_, fd)| fd.revents().intersects(PollFlags::IN | PollFlags::HUP))
                .map(|((rank, _), _)| *rank)
                .collect();
            // Who waits for an operation takes in what the links have, and is woken by it, too.
            let taken = !ready.is_empty() && self.spinners.load(Ordering::Acquire) > 0;
            if !taken || rung || !gone.is_empty() {
                return (gone, ready);
            }
            links.clear();
        }
    }

    /// Leaves in order: peers get everything that was sent to them, within a bound.
    fn part(&self, mut engine: MutexGuard<'_, Engine>) {
        for item in std::mem::take(&mut lock(&self.queue).items) {
            engine.accept(item);
        }
        engine.part();
        let until = Instant::now() + PARTING;
        while !engine.parted(Instant::now()) && Instant::now() < until {
            let mut links = Vec::new();
            engine.poll_fds(true, &mut links);
            let (_, ready) = self.poll(&[], &mut links, Duration::from_millis(1));
            engine.rouse(&ready);
        }
        let before = *lock(&self.last_bytes); // its lock must not be held in read_bytes
        self.read_bytes(&engine, before);
        engine.close();
        self.deliver(engine);
    }

    /// Stops the progress thread. Called once, by the last owner.
    pub(crate) fn close(&self) {
        if self.forked() {
            return;
        }
        self.stop.store(true, Ordering::Release);
        self.waker.wake();
        if let Some(thread) = lock(&self.thread).take() {
            let _ = thread.join();
        }
    }
}
