//! The calls of `ffreduce.h` for long-lived buffers.
//!
//! They catch no panic: a caller that freed its memory after a failed `ffr_buffer_untrack` would get wrong results.

use firefly_reduce::RegistrationCache;
use std::ffi::c_void;

/// See `ffreduce.h`.
///
/// # Safety
/// As [`RegistrationCache::track`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffr_buffer_track(ptr: *mut c_void, bytes: usize) {
    // SAFETY: the caller's promise is the callee's.
    unsafe { RegistrationCache::shared().track(ptr.cast(), bytes) };
}

/// See `ffreduce.h`.
#[unsafe(no_mangle)]
pub extern "C" fn ffr_buffer_untrack(ptr: *mut c_void) {
    RegistrationCache::shared().untrack(ptr.cast());
}

/// See `ffreduce.h`.
#[unsafe(no_mangle)]
pub extern "C" fn ffr_buffer_tracked_bytes() -> usize {
    RegistrationCache::shared().tracked_bytes()
}
