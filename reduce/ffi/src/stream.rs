//! The C interface for stream-ordered collectives.

use crate::{FFR_OK, FfrArgs, FfrComm, FfrOp, Location, guarded, invalid, report, submit_on};
use firefly_reduce::stream::cuda::Gpu;
use firefly_reduce::stream::{Stream, Streams, acceptance};
use firefly_reduce::{DeviceSums, ReduceError};

/// `ffr_streams`.
pub struct FfrStreams(Streams);

fn open_streams(
    comm: &FfrComm,
    ordinal: i32,
    only_if_accepted: bool,
) -> Result<Option<Streams>, ReduceError> {
    let accepted = only_if_accepted.then(acceptance::results).transpose()?;
    // Without any result, the driver is not even loaded.
    if accepted.as_ref().is_some_and(Vec::is_empty) {
        return Ok(None);
    }
    let gpu = Gpu::open(ordinal)?;
    if accepted.is_some_and(|results| results.iter().all(|result| result.gpu != gpu.name())) {
        return Ok(None);
    }
    Streams::new(&comm.communicator, gpu.driver()?).map(Some)
}

/// See `ffreduce.h`.
///
/// # Safety
/// `comm` came from `ffr_comm_create` and was not destroyed; `out` is valid for writing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_streams_create(
    comm: *mut FfrComm,
    cuda_device: i32,
    only_if_accepted: i32,
    out: *mut *mut FfrStreams,
) -> i32 {
    guarded(|| {
        // SAFETY: the caller's promise.
        let (Some(comm), Some(out)) = (unsafe { (comm.as_ref(), out.as_mut()) }) else {
            return invalid("ffr_streams_create: comm and out must not be NULL");
        };
        match open_streams(comm, cuda_device, only_if_accepted != 0) {
            Ok(streams) => {
                *out = streams
                    .map_or(std::ptr::null_mut(), |streams| Box::into_raw(Box::new(FfrStreams(streams))));
                FFR_OK
            }
            Err(error) => report(&error),
        }
    })
}

/// See `ffreduce.h`.
///
/// # Safety
/// As [`crate::ffr_submit`]; `streams` was created for `comm`, and was not destroyed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_submit_on_stream(
    comm: *mut FfrComm,
    args: *const FfrArgs,
    streams: *mut FfrStreams,
    stream: Stream,
    op: *mut *mut FfrOp,
) -> i32 {
    // SAFETY: the caller's promise.
    let Some(streams) = (unsafe { streams.as_ref() }) else {
        return invalid("ffr_submit_on_stream: streams must not be NULL");
    };
    // SAFETY: the callee's requirements are the same as ours.
    unsafe { submit_on(comm, args, Location::Stream(&streams.0, stream), op) }
}

/// See `ffreduce.h`.
///
/// # Safety
/// `streams` is null, or came from `ffr_streams_create` and is not in use or used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_streams_destroy(streams: *mut FfrStreams) {
    if !streams.is_null() {
        // SAFETY: created by Box::into_raw, and returned only once.
        drop(unsafe { Box::from_raw(streams) });
    }
}

/// See `ffreduce.h`.
///
/// # Safety
/// `comm` came from `ffr_comm_create` and was not destroyed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_comm_sum_per_node(comm: *mut FfrComm, on: i32) {
    // Forming the group has rejected an invalid variable.
    let sums = if on == 0 { Ok(DeviceSums::Canonical) } else { DeviceSums::from_env(DeviceSums::PerNode) };
    // SAFETY: the caller's promise.
    if let (Some(comm), Ok(sums)) = (unsafe { comm.as_ref() }, sums) {
        comm.communicator.set_device_sums(sums);
    }
}
