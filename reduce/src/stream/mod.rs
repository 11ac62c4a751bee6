//! Stream-ordered collectives on device memory: the caller enqueues all copies and returns.
//!
//! The staging is that of every device collective (`ops/device.rs`). Only its control differs: the streams wait for
//! flags in host memory. The engine sets those flags and never calls the device's driver, so it makes progress even
//! while the driver blocks every other thread.

pub mod acceptance;
pub mod cuda;
mod program;
mod signals;

use crate::device::DeviceMemory;
use crate::group::Group;
use crate::shm::segment::STREAM_SLOT_BYTES;
pub use crate::transfer::Flag;
use crate::{Callback, Communicator, Handle, ReduceError, Request, SubmitOptions};
use firefly_types::lock;
use program::{CALLER_EVENT, Counters};
pub use program::{Command, EVENTS, Lane};
use signals::Signals;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// A stream of the caller, such as a `cudaStream_t`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub struct Stream(pub usize);

/// A device, with one stream and [`EVENTS`] events of its own. Dropping it waits for the enqueued commands.
pub trait Driver: Send {
    /// Gives the device access to the flags, which are in one page, and to the staging memory.
    fn register(&mut self, flags: [*mut u32; Flag::COUNT], memory: &DeviceMemory) -> Result<(), ReduceError>;

    /// Enqueues commands in order.
    fn enqueue(&mut self, caller: Stream, commands: &[(Lane, Command)]) -> Result<(), ReduceError>;
}

struct Enqueuer {
    driver: Box<dyn Driver>,
    counters: Counters,
}

/// The state that completion callbacks share.
struct Outcomes {
    signals: Arc<Signals>,
    failure: OnceLock<ReduceError>,
    holds: AtomicBool,
}

/// The stream-ordered collectives of one group. They run one after another, also on different streams.
pub struct Streams {
    /// Dropped first: the device must stop using the memory before it is unmapped.
    enqueuer: Mutex<Enqueuer>,
    memory: DeviceMemory,
    outcomes: Arc<Outcomes>,
    group: Arc<Group>,
}

impl Streams {
    /// Registers a group's staging memory with a device. All ranks call it once, before any device collective.
    pub fn new(communicator: &Communicator, mut driver: Box<dyn Driver>) -> Result<Self, ReduceError> {
        let memory = communicator.group().device_memory(STREAM_SLOT_BYTES)?;
        let signals = Arc::new(Signals::new(memory.segment_of(communicator.rank()).clone()));
        if let Err(error) = driver.register(signals.addresses(), &memory) {
            drop(driver);
            return Err(error);
        }
        Ok(Self {
            enqueuer: Mutex::new(Enqueuer { driver, counters: Counters::default() }),
            memory,
            outcomes: Arc::new(Outcomes { signals, failure: OnceLock::new(), holds: AtomicBool::new(false) }),
            group: communicator.group().clone(),
        })
    }

    /// Enqueues one of the operations of [`Communicator::submit_on_device`] on `stream`. It blocks only while the
    /// device's queue is full.
    ///
    /// If the collective fails, its error is recorded and `callback` runs. Only then do the streams continue, with
    /// invalid outputs, unless [`Streams::hold_after_failure`] was called.
    ///
    /// # Safety
    /// The request's memory stays valid until `stream` has passed the collective.
    pub unsafe fn enqueue(
        &self,
        request: &Request<'_>,
        stream: Stream,
        options: SubmitOptions,
        callback: Option<Callback>,
    ) -> Result<Handle, ReduceError> {
        let outcomes = self.outcomes.clone();
        let completion: Callback = Box::new(move |outcome| {
            match outcome {
                Ok(()) => outcomes.signals.succeeded(),
                Err(error) => drop(outcomes.failure.set(error.clone())),
            }
            if let Some(callback) = callback {
                callback(outcome);
            }
            if outcome.is_err() && !outcomes.holds.load(Ordering::Acquire) {
                outcomes.signals.release();
            }
        });
        let mut enqueuer = lock(&self.enqueuer);
        let (signals, polled) = (&self.outcomes.signals, self.outcomes.signals.clone());
        signals.submitting();
        let submitted = self.group.submit_streamed(
            request,
            signals.clone(),
            Box::new(move || polled.poll()),
            options,
            completion,
        );
        let (op, transfers) = submitted.inspect_err(|_| signals.rejected())?;
        let slot = |transfer: &_| self.memory.slot(transfer);
        let commands = enqueuer.counters.collective(&transfers, slot);
        let enqueued = enqueuer.driver.enqueue(stream, &commands);
        drop(enqueuer);
        if let Err(error) = enqueued {
            self.group.abort(&error.to_string());
        }
        Ok(Handle::new(self.group.clone(), op))
    }

    /// Makes `stream` wait for the earlier collectives, so that another library's call on it runs after them.
    pub fn wait_on(&self, stream: Stream) -> Result<(), ReduceError> {
        lock(&self.enqueuer).driver.enqueue(stream, &[(Lane::Caller, Command::Await(CALLER_EVENT))])
    }

    /// Makes later collectives wait for the work on `stream`, which must have waited for the earlier ones.
    pub fn continue_after(&self, stream: Stream) -> Result<(), ReduceError> {
        lock(&self.enqueuer).driver.enqueue(stream, &[(Lane::Caller, Command::Record(CALLER_EVENT))])
    }

    /// The error of the first collective that failed.
    pub fn failure(&self) -> Option<&ReduceError> {
        self.outcomes.failure.get()
    }

    /// Whether any collective has not succeeded yet.
    pub fn has_pending(&self) -> bool {
        self.outcomes.signals.has_pending()
    }

    /// Keeps the streams blocked after a failure, until [`Streams::abort`].
    pub fn hold_after_failure(&self) {
        self.outcomes.holds.store(true, Ordering::Release);
    }

    /// Breaks the group and releases its streams. It never waits for the device.
    pub fn abort(&self, reason: &str) {
        if self.group.forked() {
            return;
        }
        // Each failed collective releases the streams after its callback, perhaps on another thread.
        self.outcomes.holds.store(false, Ordering::Release);
        self.group.abort(reason);
        if self.failure().is_some() {
            self.outcomes.signals.release();
        }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        if self.has_pending() {
            self.abort("it was closed with collectives in flight");
        }
    }
}
