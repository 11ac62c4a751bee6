//! The library's state for each of NCCL's communicators.

use crate::log::log;
use crate::nccl::{Comm, INVALID_USAGE, NcclResult, REMOTE_ERROR, SYSTEM_ERROR};
use crate::policy::{Call, Route, Thresholds};
use crate::report;
use firefly_reduce::stream::Streams;
use firefly_reduce::stream::cuda::Gpu;
use firefly_reduce::{RawBuf, ReduceError, Request};
use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// After a failure, streams stay blocked until the program aborts the communicator, so that it cannot use invalid
/// outputs. A program that never polls for errors would hang, so its process ends after this time.
const UNPOLLED_FAILURE_TIMEOUT: Duration = Duration::from_secs(5);
/// At exit, collectives in flight get this long.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static ALL: Mutex<BTreeMap<Comm, Arc<Communicator>>> = Mutex::new(BTreeMap::new());

/// A communicator's ffreduce group.
pub(crate) struct Group {
    pub(crate) streams: Streams,
    /// Taken to leave the group while other threads may still refer to it.
    pub(crate) members: Mutex<Option<Arc<firefly_reduce::Communicator>>>,
    pub(crate) gpu: Gpu,
    pub(crate) thresholds: Thresholds,
    /// The number of calls that are still to be verified.
    pub(crate) verifications: AtomicU32,
}

impl Group {
    pub(crate) fn members(&self) -> Option<Arc<firefly_reduce::Communicator>> {
        lock(&self.members).clone()
    }
}

pub(crate) struct Communicator {
    pub(crate) comm: Comm,
    pub(crate) rank: u32,
    pub(crate) size: u32,
    pub(crate) device: i32,
    /// Set once the ranks have agreed. An error is the reason why NCCL gets all calls.
    pub(crate) group: OnceLock<Result<Group, Route>>,
    failure: OnceLock<NcclResult>,
    /// Whether the program has ever asked for errors.
    polled: AtomicBool,
    closed: AtomicBool,
}

/// Unregistering memory waits for the device, whose kernels may in turn wait for the calling thread.
pub(crate) fn drop_in_background(value: impl Send + 'static) {
    let _ = std::thread::Builder::new().name("ffnccl".into()).spawn(move || drop(value));
}

impl Communicator {
    pub(crate) fn find(comm: Comm) -> Option<Arc<Self>> {
        lock(&ALL).get(&comm).cloned()
    }

    /// `None` if NCCL rejects the communicator.
    pub(crate) fn find_or_add(comm: Comm) -> Option<Arc<Self>> {
        Self::find(comm).or_else(|| {
            let (rank, size, device) = comm.describe()?;
            let (group, failure, polled, closed) = Default::default();
            let new = Arc::new(Self { comm, rank, size, device, group, failure, polled, closed });
            Some(lock(&ALL).entry(comm).or_insert(new).clone())
        })
    }

    /// Fixes the routes of all later calls.
    pub(crate) fn decide(&self, group: Result<Group, Route>) {
        firefly_reduce::log::info(|| {
            let routes = match &group {
                Ok(group) => group.thresholds.to_string(),
                Err(route) => format!("all calls on {}", Route::NAMES[*route as usize]),
            };
            format!("rank {} of {} in NCCL communicator {:#x}: {routes}", self.rank, self.size, self.comm.0)
        });
        let _ = self.group.set(group);
    }

    pub(crate) fn group(&self) -> Option<&Group> {
        self.group.get()?.as_ref().ok()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn failure(&self) -> Option<NcclResult> {
        self.failure.get().copied()
    }

    /// The failure, for a caller that will abort the communicator after it.
    pub(crate) fn poll_failure(&self) -> Option<NcclResult> {
        self.polled.store(true, Ordering::Release);
        self.failure()
    }

    /// Whether streams wait for a routed call.
    fn blocks_streams(&self) -> bool {
        !self.is_closed() && self.group().is_some_and(|group| group.streams.has_pending())
    }

    /// Records the communicator's first failure. Returns its code.
    pub(crate) fn fail(self: &Arc<Self>, error: &ReduceError) -> NcclResult {
        *self.failure.get_or_init(|| {
            report::record_failure(&error.to_string());
            let this = self.clone();
            // Without this thread, the streams stay blocked until the program aborts.
            let _ = std::thread::Builder::new().name("ffnccl".into()).spawn(move || {
                std::thread::sleep(UNPOLLED_FAILURE_TIMEOUT);
                if this.blocks_streams() && !this.polled.load(Ordering::Acquire) {
                    log("exiting with 1: a collective has failed, and the program does not call ncclCommGetAsyncError");
                    // SAFETY: it has no conditions. Exit handlers could wait for the blocked streams.
                    unsafe { libc::_exit(1) };
                }
            });
            match error {
                ReduceError::PeerDied { .. } | ReduceError::Aborted { .. } => REMOTE_ERROR,
                ReduceError::Invalid { .. } | ReduceError::Mismatch { .. } => INVALID_USAGE,
                _ => SYSTEM_ERROR,
            }
        })
    }

    /// Enqueues a call on ffreduce.
    pub(crate) fn enqueue(self: &Arc<Self>, group: &Group, call: &Call) -> Result<(), ReduceError> {
        let (operation, dtype) = call.operation().expect("routed only if it has one");
        let (input_count, output_count) = call.counts(self.size);
        let input = [RawBuf { ptr: call.input.cast_mut().cast(), count: input_count }];
        let output = [RawBuf { ptr: call.output.cast(), count: output_count }];
        let request = Request { operation, dtype, input: &input, output: &output };
        let this = Arc::downgrade(self);
        let completion = Box::new(move |outcome: &Result<(), ReduceError>| {
            if let Err(error) = outcome
                && let Some(this) = this.upgrade()
            {
                this.fail(error);
            }
        });
        // SAFETY: NCCL's caller keeps the memory valid until its stream has passed the call.
        let handle =
            unsafe { group.streams.enqueue(&request, call.stream, Default::default(), Some(completion)) }?;
        handle.outcome().unwrap_or(Ok(()))
    }

    /// Waits for the routed calls. Returns the error of one that has failed, whose streams then stay blocked.
    pub(crate) fn flush(&self) -> Option<NcclResult> {
        while self.blocks_streams() && self.failure().is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.failure().filter(|_| self.blocks_streams())
    }

    /// Fails the collectives in flight, releases their streams, and forgets the communicator.
    pub(crate) fn close(comm: Comm) {
        let Some(this) = lock(&ALL).remove(&comm) else { return };
        this.closed.store(true, Ordering::Release);
        if this.group().is_some() {
            this.leave("its NCCL communicator was aborted");
            drop_in_background(this);
        }
    }

    /// Leaves in order if nothing is in flight, because a slower rank may still be copying its last result.
    fn leave(&self, reason: &str) {
        let Some(group) = self.group() else { return };
        if group.streams.has_pending() {
            group.streams.abort(reason);
        }
        let members = lock(&group.members).take();
        drop(members);
    }

    /// Many programs exit without destroying their communicators, which is no failure in NCCL.
    pub(crate) fn leave_all() {
        let all: Vec<Arc<Self>> = lock(&ALL).values().cloned().collect();
        for this in all {
            if let Some(members) = this.group().and_then(Group::members) {
                members.finish(Some(EXIT_TIMEOUT));
            }
            this.leave("its process exited");
        }
    }
}
