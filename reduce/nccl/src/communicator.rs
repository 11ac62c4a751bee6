//! The library's state for each of NCCL's communicators.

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

/// NCCL's streams stay blocked after a failure until the program aborts, so that it cannot use invalid outputs. A
/// program that has not polled for the error within this time never will, and gets its streams back.
const POLLING_PERIOD: Duration = Duration::from_secs(5);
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

pub(crate) struct Communicator {
    pub(crate) comm: Comm,
    pub(crate) rank: u32,
    pub(crate) size: u32,
    pub(crate) device: i32,
    /// Set once the ranks have agreed. An error is the reason why NCCL gets all calls.
    pub(crate) group: OnceLock<Result<Group, Route>>,
    failure: OnceLock<NcclResult>,
    failure_polled: AtomicBool,
    closed: AtomicBool,
}

impl Communicator {
    pub(crate) fn find(comm: Comm) -> Option<Arc<Self>> {
        lock(&ALL).get(&comm).cloned()
    }

    /// `None` if NCCL rejects the communicator.
    pub(crate) fn find_or_add(comm: Comm) -> Option<Arc<Self>> {
        Self::find(comm).or_else(|| {
            let (rank, size, device) = comm.describe()?;
            let (group, failure, failure_polled, closed) = Default::default();
            let new = Arc::new(Self { comm, rank, size, device, group, failure, failure_polled, closed });
            Some(lock(&ALL).entry(comm).or_insert(new).clone())
        })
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
        self.failure().inspect(|_| self.failure_polled.store(true, Ordering::Release))
    }

    /// Records the communicator's first failure. Returns its code.
    pub(crate) fn fail(self: &Arc<Self>, error: &ReduceError) -> NcclResult {
        *self.failure.get_or_init(|| {
            report::record_failure(&error.to_string());
            let (this, reason) = (self.clone(), error.to_string());
            // Without this thread, the streams stay blocked until the program aborts.
            let _ = std::thread::Builder::new().name("ffnccl".into()).spawn(move || {
                std::thread::sleep(POLLING_PERIOD);
                if let Some(group) = this.group().filter(|_| !this.failure_polled.load(Ordering::Acquire)) {
                    group.streams.abort(&reason);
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
        let handle = unsafe { group.streams.enqueue(&request, call.stream, None, Some(completion)) }?;
        handle.outcome().unwrap_or(Ok(()))
    }

    /// Waits for the collectives in flight.
    pub(crate) fn finish(&self, timeout: Option<Duration>) {
        if let Some(members) = self.group().and_then(|group| lock(&group.members).clone()) {
            members.finish(timeout);
        }
    }

    /// Fails the collectives in flight, releases their streams, and forgets the communicator.
    pub(crate) fn close(comm: Comm) {
        let Some(this) = lock(&ALL).remove(&comm) else { return };
        this.closed.store(true, Ordering::Release);
        if this.group().is_some() {
            this.leave("its NCCL communicator was aborted");
            // Unregistering memory waits for the device, whose kernels may hang until NCCL has aborted them.
            let _ = std::thread::Builder::new().name("ffnccl".into()).spawn(move || drop(this));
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
            this.finish(Some(EXIT_TIMEOUT));
            this.leave("its process exited");
        }
    }
}
