//! The null disk of the unit tests: io_uring completes each data read as a no-op, and the memory keeps its content.
//!
//! Everything above the kernel's block layer runs unchanged, so a test can count its costs. Leaves are still read.

use std::cell::Cell;

thread_local! {
    static IS_ENABLED: Cell<bool> = const { Cell::new(false) };
    static SYSTEM_CALLS: Cell<u64> = const { Cell::new(0) };
}

/// Restores real reads when it is dropped.
pub(crate) struct NullDisk;

/// Replaces the data reads of the calling thread with no-ops.
pub(crate) fn enable() -> NullDisk {
    IS_ENABLED.set(true);
    NullDisk
}

impl Drop for NullDisk {
    fn drop(&mut self) {
        IS_ENABLED.set(false);
    }
}

pub(super) fn is_enabled() -> bool {
    IS_ENABLED.get()
}

pub(super) fn count_system_call() {
    SYSTEM_CALLS.set(SYSTEM_CALLS.get() + 1);
}

/// The calling thread's `io_uring_enter` calls for reads.
pub(crate) fn system_calls() -> u64 {
    SYSTEM_CALLS.get()
}
