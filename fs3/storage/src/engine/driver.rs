//! The engine at work: the value of [`super::core`] with a disk under it.
//!
//! One thread of the caller's drives groups and checkpoints with [`Engine::turn`]; reads start on
//! the threads that ask for them. Both use io_uring where the disk is a file and the kernel allows it,
//! and blocking calls elsewhere.

use super::batch::BlockRead;
use super::buffer::{Arena, Payload};
use super::core::{Core, Done, EngineError, EngineOptions, Outstanding, Usage};
use super::disk::{Disk, Io, IoKind};
use super::format::Header;
use super::pieces::Own;
use super::read::ReadPlan;
use super::reader::{Reader, Volume, read_blocks, recycle, take_buffer};
use super::ring::Ring;
use crate::meter::Meter;
use firefly_types::{ChunkId, lock};
use fs3_core::target::{RecordPage, Recovered, Update};
use rustix::event::EventfdFlags;
use rustix::fd::OwnedFd;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// Records of commits that nobody waits for go to disk after this at the latest.
const LAZY: Duration = Duration::from_millis(50);
/// An idle target frees its write buffers after this time, because a server can have hundreds of targets.
const SPARE_LIFETIME: Duration = Duration::from_secs(1);
/// Small requests of groups that use registered memory at a time. Every target pins this memory, even an empty one.
const WRITE_SLOTS: usize = 32;

#[derive(Default)]
struct Signal {
    urgent: bool,
    lazy: bool,
    stop: bool,
    /// The thread sleeps until it is woken, and looks at nothing by itself.
    sound_asleep: bool,
}

/// How a thread of the engine is woken.
struct Wake {
    signal: Mutex<Signal>,
    condvar: Condvar,
    /// For a thread that waits at its ring.
    event: Option<Arc<OwnedFd>>,
    /// The thread waits at its ring, so that the event is worth a system call.
    at_ring: AtomicBool,
}

impl Wake {
    fn set(&self, change: impl FnOnce(&mut Signal)) {
        change(&mut lock(&self.signal));
        self.condvar.notify_all();
        if let Some(event) = self.event.as_ref().filter(|_| self.at_ring.load(Ordering::SeqCst)) {
            // The counter cannot overflow: each wait empties it.
            let _ = rustix::io::write(&**event, &1u64.to_ne_bytes());
        }
    }
}

/// The chunks of one target on a disk.
pub struct Engine<D, B> {
    core: Core<B>,
    disk: Arc<D>,
    reader: Reader,
    wake: Wake,
    /// The ring of the thread that drives, while that sleeps.
    parked: Mutex<Option<Ring>>,
    refuse: bool,
}

/// What a thread that calls [`Engine::turn`] keeps between turns.
pub struct Driver {
    ring: Option<Ring>,
    closing: bool,
}

/// How to carry out disk requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Way {
    /// With io_uring if the kernel allows it.
    #[default]
    Best,
    /// With blocking calls in threads.
    Threads,
}

impl<D: Disk, B: Payload> Engine<D, B> {
    /// Opens a target's volume, or makes it, and recovers what it holds. Blocks.
    pub fn open(
        disk: D,
        header: Header,
        options: EngineOptions,
        way: Way,
    ) -> Result<(Self, Recovered), EngineError> {
        let disk = Arc::new(disk);
        let (core, recovered) = Core::open(&*disk, header, options)?;
        let refuse = way == Way::Threads;
        let reader = Reader::start(disk.clone(), &header.target.to_string(), refuse)?;
        let event =
            rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).ok().map(Arc::new);
        let wake = Wake {
            signal: Mutex::default(),
            condvar: Condvar::new(),
            event,
            at_ring: AtomicBool::new(false),
        };
        Ok((Self { core, disk, reader, wake, parked: Mutex::default(), refuse }, recovered))
    }

    /// Begins a write, see [`Core::write`].
    pub fn write(&self, id: u64, base: u64, version: u64, update: Update<B>, at_once: bool) {
        self.queue(id, base, version, update, at_once);
        self.begin(true);
    }

    /// The same, but [`Engine::begin`] must follow.
    pub fn queue(&self, id: u64, base: u64, version: u64, update: Update<B>, at_once: bool) {
        self.core.write(id, base, version, update, at_once);
    }

    /// Begins what was queued. What is `small` the disk is asked for here if the thread that drives the
    /// engine sleeps: waking it can take as long as the write does.
    pub fn begin(&self, small: bool) {
        // First: the thread must know why its ring is busy.
        lock(&self.wake.signal).urgent = true;
        if small && let Some(ring) = &mut *lock(&self.parked) {
            let ios = self.core.poll(false);
            if !ios.is_empty()
                && let Err(error) = ring.start(ios)
            {
                self.core.end(&format!("io_uring failed: {error}"));
            }
        }
        self.wake.set(|_| {});
    }

    /// See [`Core::commit`].
    pub fn commit(&self, chunk: ChunkId, version: u64) {
        self.core.commit(chunk, version);
        self.wake_lazily();
    }

    /// See [`Core::drop_pending`].
    pub fn drop_pending(&self, chunk: ChunkId, version: u64) {
        self.core.drop_pending(chunk, version);
        self.wake_lazily();
    }

    /// See [`Core::flush`].
    pub fn flush(&self, id: u64, remove: Vec<ChunkId>, page: RecordPage) {
        self.core.flush(id, remove, page);
        self.wake.set(|s| s.urgent = true);
    }

    fn wake_lazily(&self) {
        let sound_asleep = {
            let mut signal = lock(&self.wake.signal);
            signal.lazy = true;
            signal.sound_asleep
        };
        if sound_asleep {
            self.wake.set(|_| {});
        }
    }

    /// What the thread that drives the engine needs. Called in that thread.
    pub fn driver(&self) -> Driver {
        let arena = Arena::new(WRITE_SLOTS);
        let ring = match (self.disk.file(), &self.wake.event) {
            (Some(file), Some(event)) if !self.refuse => {
                Ring::new(file, Arc::clone(&arena), Arc::clone(event))
                    .inspect_err(
                        |error| tracing::info!(%error, "io_uring is unavailable: using blocking writes"),
                    )
                    .ok()
            }
            _ => None,
        };
        if ring.is_some() {
            self.core.use_arena(arena);
        }
        Driver { ring, closing: false }
    }

    /// Whether reads use io_uring.
    pub fn uses_ring(&self) -> bool {
        self.reader.is_ring()
    }

    /// Works until something has ended, and returns it; `None` after [`Engine::stop`].
    pub fn turn(&self, driver: &mut Driver) -> Option<Vec<Done<B>>> {
        let mut eager = false;
        loop {
            if lock(&self.wake.signal).stop && !driver.closing {
                driver.closing = true;
                self.core.close();
            }
            let result = self.step(driver, eager || driver.closing);
            eager = false;
            let done = self.core.take_done();
            if !done.is_empty() {
                return Some(done);
            }
            match result {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    self.core.end(&format!("io_uring failed: {error}"));
                    driver.ring = None;
                    continue;
                }
            }
            if driver.closing {
                self.core.end("it is closed");
                return None;
            }
            eager = self.wait(driver);
        }
    }

    /// Starts what can be started and waits for what is under way. False if there is nothing.
    fn step(&self, driver: &mut Driver, eager: bool) -> io::Result<bool> {
        let mut ios = self.core.poll(eager);
        let Some(ring) = &mut driver.ring else {
            let any = !ios.is_empty();
            for io in ios {
                self.core.complete(io.perform(&*self.disk));
            }
            return Ok(any);
        };
        while !ios.is_empty() {
            if ring.is_idle() && matches!(ios[..], [Io { kind: IoKind::Sync, .. }]) {
                // The kernel would wake a thread for it, while this one has nothing else to do.
                ios.into_iter().for_each(|io| self.core.complete(io.perform(&*self.disk)));
                return Ok(true);
            }
            ring.start(ios)?;
            // A group is composed in pieces: the next one while the disk has this.
            ios = self.core.poll(eager);
        }
        if ring.is_idle() {
            return Ok(false);
        }
        let completions = match self.core.outstanding() {
            // Nothing else begins before a group has ended, and it goes on when all its requests have.
            Outstanding::Group => ring.wait(&*self.disk, None, true),
            Outstanding::GroupAndCheckpoint => ring.wait(&*self.disk, None, false),
            // What comes meanwhile goes on beside a checkpoint.
            Outstanding::Checkpoint => {
                self.wake.at_ring.store(true, Ordering::SeqCst);
                let missed = {
                    let mut signal = lock(&self.wake.signal);
                    let missed = signal.urgent || signal.stop && !driver.closing;
                    signal.urgent = false;
                    missed
                };
                let completions = ring.wait(&*self.disk, missed.then_some(Duration::ZERO), false);
                self.wake.at_ring.store(false, Ordering::SeqCst);
                completions
            }
        };
        completions?.into_iter().for_each(|completion| self.core.complete(completion));
        Ok(true)
    }

    /// Waits until there is something to do; true if records that nobody waits for should go too.
    fn wait(&self, driver: &mut Driver) -> bool {
        debug_assert!(driver.ring.as_ref().is_none_or(Ring::is_idle));
        *lock(&self.parked) = driver.ring.take();
        let is_eager = self.sleep();
        driver.ring = lock(&self.parked).take();
        if is_eager && driver.ring.as_ref().is_some_and(|ring| !ring.is_idle()) {
            // A group has been begun meanwhile. These records may have missed it.
            lock(&self.wake.signal).lazy = true;
            return false;
        }
        is_eager
    }

    fn sleep(&self) -> bool {
        let mut signal = lock(&self.wake.signal);
        // Commits follow a group at once: this thread need not be woken to hear of them.
        let mut expects = true;
        while !signal.urgent && !signal.stop {
            if signal.lazy || expects {
                let (again, timeout) =
                    self.wake.condvar.wait_timeout(signal, LAZY).unwrap_or_else(PoisonError::into_inner);
                signal = again;
                if timeout.timed_out() {
                    expects = false;
                    if std::mem::take(&mut signal.lazy) {
                        return true;
                    }
                }
            } else {
                signal.sound_asleep = true;
                let (condvar, is_idle) =
                    (&self.wake.condvar, |it: &mut Signal| !(it.urgent || it.lazy || it.stop));
                let waited = condvar.wait_timeout_while(signal, SPARE_LIFETIME, is_idle);
                if waited.unwrap_or_else(PoisonError::into_inner).1.timed_out() {
                    self.core.free_spare_buffers();
                }
                signal = condvar
                    .wait_while(lock(&self.wake.signal), is_idle)
                    .unwrap_or_else(PoisonError::into_inner);
                signal.sound_asleep = false;
            }
        }
        // Whoever was urgent may have gone with an earlier group: records that came since still wait.
        signal.urgent = false;
        false
    }

    /// See [`Core::plan_read`].
    pub fn plan_read(&self, id: ChunkId, pending: bool, range: Range<u32>) -> Option<ReadPlan> {
        self.core.plan_read(id, pending, range)
    }

    /// Which bytes of the planned range's blocks are no holes, in order.
    pub async fn stored(&self, plan: &mut ReadPlan) -> Result<Vec<Range<u32>>, EngineError> {
        self.read(plan, 0, &mut []).await?;
        Ok(plan.stored())
    }

    /// Fills `out` from `offset` of the chunk on, which must lie within the range that was planned.
    /// Every block that is touched is verified as a whole. Must run in a runtime of tokio with I/O.
    pub async fn read(&self, plan: &mut ReadPlan, offset: usize, out: &mut [u8]) -> Result<(), EngineError> {
        self.core.check_open()?;
        let mut reads = [BlockRead::new(plan, offset..offset + out.len(), 0, 0)];
        let buffer = take_buffer(reads[0].blocks().end);
        let Own(buffer) = read_blocks(&[self.volume(None)], &mut reads, Own(buffer)).await;
        if let Some(error) = reads[0].error.take() {
            return Err(error);
        }
        out.copy_from_slice(&buffer[reads[0].bytes()]);
        recycle(buffer);
        Ok(())
    }

    /// The engine's part in a batch of reads. `meter` measures its disk.
    pub(crate) fn volume<'a>(&'a self, meter: Option<&'a Arc<Meter>>) -> Volume<'a, B> {
        Volume { core: &self.core, reader: &self.reader, meter }
    }

    /// Puts a block right with bytes from another replica (see [`Core::repair`]).
    pub fn repair(&self, plan: &mut ReadPlan, index: u32, bytes: &[u8]) -> Result<(), EngineError> {
        self.core.repair(&*self.disk, plan, index, bytes)
    }

    /// See [`Core::scrub_metadata`]. Blocks on the disk.
    pub fn scrub_metadata(&self) {
        if self.core.check_open().is_ok() && self.core.scrub_metadata(&*self.disk) {
            self.wake.set(|s| s.urgent = true);
        }
    }

    /// Room used and left.
    pub fn usage(&self) -> Usage {
        self.usage_with(self.disk.free_bytes())
    }

    /// As [`Self::usage`], given the disk's free bytes.
    pub(crate) fn usage_with(&self, free_bytes: u64) -> Usage {
        let usage = self.core.usage_with(&*self.disk, free_bytes);
        if self.core.shrinks() {
            self.wake.set(|s| s.urgent = true);
        }
        usage
    }

    /// Why nothing works any more, if so.
    pub fn failed(&self) -> Option<String> {
        self.core.failed()
    }

    /// Ends the driving thread after what is under way. Says how the disk had failed, if it had.
    pub fn stop(&self) -> Option<String> {
        let failure = self.core.failed();
        self.wake.set(|s| s.stop = true);
        failure
    }

    /// Lets go of the disk though calls that still run hold this engine.
    pub fn release(&self) {
        self.core.end("it is closed");
        self.disk.release();
    }

    /// The disk under it.
    pub fn disk(&self) -> &Arc<D> {
        &self.disk
    }

    /// The engine as a value.
    pub fn core(&self) -> &Core<B> {
        &self.core
    }
}
