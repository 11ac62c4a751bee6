//! The calls between `ncclGroupStart` and `ncclGroupEnd`. A call outside them is a batch of one.
//!
//! As in NCCL, nothing is enqueued before the batch ends, and collectives come before messages. A batch never changes a
//! call's route, because ranks need not batch alike.

use crate::communicator::{Communicator, Group};
use crate::nccl::{Comm, NcclResult, SUCCESS, is_success, real};
use crate::policy::{Call, Route};
use crate::verify::Verification;
use crate::{agreement, report};
use firefly_reduce::ReduceError;
use firefly_reduce::stream::Stream;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Default)]
struct Batch {
    routed: Vec<(Arc<Communicator>, Call)>,
    /// The streams of forwarded calls whose communicators have an ffreduce group.
    forwarded: Vec<(Arc<Communicator>, Stream)>,
    /// Communicators whose first collective is in this batch.
    new: Vec<(Arc<Communicator>, Stream)>,
}

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
    static BATCH: RefCell<Batch> = RefCell::default();
}

pub(crate) fn start() -> NcclResult {
    DEPTH.set(DEPTH.get() + 1);
    real!(ncclGroupStart())
}

/// Leaves one level. Returns the batch if that was the outermost.
fn leave() -> Batch {
    let depth = DEPTH.replace(DEPTH.get().saturating_sub(1));
    // Destructors at exit may call NCCL after the thread's variables are gone.
    if depth == 1 { BATCH.try_with(RefCell::take).unwrap_or_default() } else { Batch::default() }
}

/// Runs a call of NCCL within a batch, and adds an entry for it.
fn batched(call: impl FnOnce() -> NcclResult, add: impl FnOnce(&mut Batch)) -> NcclResult {
    start();
    let result = call();
    if is_success(result) {
        let _ = BATCH.try_with(|batch| add(&mut batch.borrow_mut()));
    }
    let ended = end();
    if result == SUCCESS { ended } else { result }
}

/// Gives a call to NCCL, in order with the communicator's routed calls.
pub(crate) fn forward(comm: Comm, stream: Stream, call: impl FnOnce() -> NcclResult) -> NcclResult {
    let Some(communicator) = Communicator::find(comm) else { return call() };
    match (communicator.failure(), communicator.group()) {
        (Some(code), _) => code,
        // A captured stream must not wait for work outside its graph.
        (None, Some(group)) if !group.gpu.is_capturing(stream) => {
            batched(call, |batch| batch.forwarded.push((communicator, stream)))
        }
        _ => call(),
    }
}

/// Gives a collective to ffreduce or to NCCL.
pub(crate) fn collective(call: Call) -> NcclResult {
    let Some(communicator) = Communicator::find_or_add(call.comm) else { return call.forward() };
    if let Some(code) = communicator.failure() {
        return code;
    }
    let route = match communicator.group.get() {
        None => agreement::first_route(&communicator, call.stream),
        Some(Err(route)) => *route,
        Some(Ok(group)) => match group.thresholds.route(&call, communicator.size) {
            Route::Ffreduce if group.gpu.is_capturing(call.stream) => Route::Captured,
            route => route,
        },
    };
    if route == Route::Ffreduce {
        return batched(|| SUCCESS, |batch| batch.routed.push((communicator, call)));
    }
    report::count(route, call.bytes(communicator.size));
    match route {
        Route::FirstCall => batched(|| call.forward(), |batch| batch.new.push((communicator, call.stream))),
        _ if communicator.group().is_none() => call.forward(),
        _ => forward(call.comm, call.stream, || call.forward()),
    }
}

/// Ends a batch whose time NCCL only estimates, so nothing may run.
pub(crate) fn end_simulated() {
    for (_, call) in leave().routed {
        call.forward();
    }
}

pub(crate) fn end() -> NcclResult {
    let Batch { routed, mut forwarded, new } = leave();
    let mut failure = None;
    let mut attempt = |communicator: &Arc<Communicator>,
                       step: &mut dyn FnMut(&Group) -> Result<(), ReduceError>| {
        let Some(group) = communicator.group() else { return };
        if let Err(error) = step(group) {
            failure.get_or_insert(communicator.fail(&error));
            // The other ranks must not wait for this one. Earlier collectives fail with it.
            if !matches!(error, ReduceError::PeerDied { .. } | ReduceError::Aborted { .. }) {
                group.streams.abort(&error.to_string());
            }
        }
    };
    let mut verifications = Vec::new();
    for (communicator, call) in &routed {
        attempt(communicator, &mut |group| {
            let left = group
                .verifications
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            report::count(
                if left.is_ok() { Route::Verified } else { Route::Ffreduce },
                call.bytes(communicator.size),
            );
            if left.is_err() {
                return communicator.enqueue(group, call);
            }
            verifications.push((communicator, Verification::start(communicator, group, call)?));
            forwarded.push((communicator.clone(), call.stream));
            Ok(())
        });
    }
    for (communicator, stream) in &forwarded {
        attempt(communicator, &mut |group| group.streams.wait_on(*stream));
    }
    let result = real!(ncclGroupEnd());
    if !is_success(result) {
        return result;
    }
    for (communicator, stream) in &forwarded {
        attempt(communicator, &mut |group| group.streams.continue_after(*stream));
    }
    for (communicator, verification) in &verifications {
        attempt(communicator, &mut |group| verification.compare(communicator, group));
    }
    failure.or_else(|| agreement::agree_all(&new).err()).unwrap_or(result)
}
