//! The calls between `ncclGroupStart` and `ncclGroupEnd`. A call outside them is a batch of one.
//!
//! As in NCCL, nothing is enqueued before the batch ends, and collectives come before messages. A batch never changes a
//! call's route, because ranks need not batch alike.

use crate::communicator::{Communicator, Group};
use crate::nccl::{Comm, NcclResult, SUCCESS, is_nested, is_success, real};
use crate::offer::{self, Offer};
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
    /// Communicators that NCCL stores only when the batch ends.
    created: Vec<(*const Comm, Offer)>,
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

/// Gives an offer to the communicator that a call with this result has created. Returns the result.
///
/// # Safety
/// `comm` is that call's output.
pub(crate) unsafe fn created(result: NcclResult, comm: *const Comm, offer: Offer) -> NcclResult {
    // SAFETY: the caller's promise.
    if is_success(result) && !unsafe { offer::assign(comm, offer) } && DEPTH.get() > 0 {
        let _ = BATCH.try_with(|batch| batch.borrow_mut().created.push((comm, offer)));
    }
    result
}

/// Counts a call and gives it to NCCL, in order with the communicator's routed calls.
pub(crate) fn forward(
    (route, bytes): (Route, u64),
    comm: Comm,
    stream: Stream,
    call: impl FnOnce() -> NcclResult,
) -> NcclResult {
    if is_nested() {
        return call();
    }
    report::count(route, bytes);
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
    let found = if is_nested() { None } else { Communicator::find_or_add(call.comm) };
    let Some(communicator) = found else { return call.forward() };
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
    let bytes = call.bytes(communicator.size);
    match route {
        Route::Ffreduce => batched(|| SUCCESS, |batch| batch.routed.push((communicator, call))),
        Route::FirstCall => {
            report::count(route, bytes);
            batched(|| call.forward(), |batch| batch.new.push((communicator, call.stream)))
        }
        _ => forward((route, bytes), call.comm, call.stream, || call.forward()),
    }
}

/// Ends a batch whose time NCCL only estimates, so nothing may run.
pub(crate) fn end_simulated() {
    for (_, call) in leave().routed {
        call.forward();
    }
}

pub(crate) fn end() -> NcclResult {
    let Batch { routed, mut forwarded, new, created } = leave();
    let mut failure = None;
    let mut attempt = |communicator: &Arc<Communicator>,
                       step: &mut dyn FnMut(&Group) -> Result<(), ReduceError>| {
        let Some(group) = communicator.group() else { return };
        if let Err(error) = step(group) {
            failure.get_or_insert(communicator.fail(&error));
            // The other ranks must not wait for this one. Earlier collectives fail too, and keep their streams blocked.
            if let Some(members) = group.members() {
                members.abort(&error.to_string());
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
    for (comm, offer) in created {
        // SAFETY: NCCL's caller keeps this output valid until the batch has ended.
        unsafe { offer::assign(comm, offer) };
    }
    for (communicator, stream) in &forwarded {
        attempt(communicator, &mut |group| group.streams.continue_after(*stream));
    }
    for (communicator, verification) in &verifications {
        attempt(communicator, &mut |group| verification.compare(communicator, group));
    }
    failure.or_else(|| agreement::agree_all(&new, result).err()).unwrap_or(result)
}
