//! The C interface for operations on device memory.

use crate::{
    FFR_OK, FfrArgs, FfrBuf, FfrComm, FfrCopy, FfrCopyFn, FfrOp, Location, guarded, invalid, report,
    submit_on,
};
use firefly_reduce::{Device, DeviceCopy, DeviceMemory, Ticket};
use std::ffi::c_void;
use std::sync::Arc;

/// The caller's copy callback.
struct CopyCallback {
    copy: FfrCopyFn,
    context: *mut c_void,
}

// SAFETY: the header allows calls from any thread, so the caller has agreed to share the pointer.
unsafe impl Send for CopyCallback {}
// SAFETY: as above.
unsafe impl Sync for CopyCallback {}

impl Device for CopyCallback {
    fn copy(&self, copy: DeviceCopy) {
        let copy = FfrCopy {
            device: copy.device.cast(),
            host: copy.host.cast(),
            bytes: copy.bytes as u64,
            up: i32::from(copy.up),
            reserved0: 0,
            ticket: Box::into_raw(Box::new(copy.ticket)).cast(),
        };
        // SAFETY: the caller keeps the function and its context valid until the operation
        // completes.
        unsafe { (self.copy)(self.context, &raw const copy) };
    }
}

/// See `ffreduce.h`.
///
/// # Safety
/// As [`crate::ffr_submit`]; `copy` does what the header asks.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_submit_on_device(
    comm: *mut FfrComm,
    args: *const FfrArgs,
    copy: Option<FfrCopyFn>,
    copy_ctx: *mut c_void,
    op: *mut *mut FfrOp,
) -> i32 {
    let Some(copy) = copy else { return invalid("ffr_submit_on_device: copy must not be NULL") };
    // SAFETY: the callee's requirements are the same as ours.
    unsafe { submit_on(comm, args, Location::Device(Arc::new(CopyCallback { copy, context: copy_ctx })), op) }
}

/// See `ffreduce.h`.
///
/// # Safety
/// `ticket` is null, or came with a copy and has not been returned.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_copy_enqueued(ticket: *mut c_void) {
    // SAFETY: the caller's promise.
    if let Some(ticket) = unsafe { ticket.cast::<Ticket>().as_ref() } {
        ticket.enqueued();
    }
}

/// See `ffreduce.h`.
///
/// # Safety
/// As [`ffr_copy_enqueued`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_copy_ended(ticket: *mut c_void) {
    if !ticket.is_null() {
        // SAFETY: created by Box::into_raw, and returned only once.
        unsafe { Box::from_raw(ticket.cast::<Ticket>()) }.ended();
    }
}

/// `ffr_memory`.
pub struct FfrMemory {
    memory: DeviceMemory,
}

/// See `ffreduce.h`.
///
/// # Safety
/// `comm` came from `ffr_comm_create` and was not destroyed; `out` is valid for writing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_comm_device_memory(comm: *mut FfrComm, out: *mut *mut FfrMemory) -> i32 {
    guarded(|| {
        // SAFETY: valid by the caller's promise.
        let (Some(comm), false) = (unsafe { comm.as_ref() }, out.is_null()) else {
            return invalid("ffr_comm_device_memory: comm and out must not be NULL");
        };
        match comm.communicator.device_memory() {
            Ok(memory) => {
                // SAFETY: valid for writing by the caller's promise.
                unsafe { *out = Box::into_raw(Box::new(FfrMemory { memory })) };
                FFR_OK
            }
            Err(error) => report(&error),
        }
    })
}

/// See `ffreduce.h`.
///
/// # Safety
/// `memory` came from `ffr_comm_device_memory` and was not freed; `regions` is null or has `n` entries.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_memory_regions(
    memory: *const FfrMemory,
    regions: *mut FfrBuf,
    n: usize,
) -> usize {
    // SAFETY: the caller's promise.
    let Some(memory) = (unsafe { memory.as_ref() }) else { return 0 };
    let mut count = 0;
    for (ptr, bytes) in memory.memory.regions() {
        if count < n && !regions.is_null() {
            // SAFETY: count < n.
            unsafe { regions.add(count).write(FfrBuf { ptr: ptr.cast(), count: bytes }) };
        }
        count += 1;
    }
    count
}

/// See `ffreduce.h`.
///
/// # Safety
/// `memory` is null, or came from `ffr_comm_device_memory` and is not in use or used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_memory_free(memory: *mut FfrMemory) {
    if !memory.is_null() {
        // SAFETY: created by Box::into_raw, and returned only once.
        drop(unsafe { Box::from_raw(memory) });
    }
}
