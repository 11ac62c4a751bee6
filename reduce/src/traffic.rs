//! Memory traffic counters. Collectives on the CPU are limited by memory bandwidth, so the kernels
//! count the bytes that they read and write. The engine collects the sum after each step.

use std::cell::Cell;
use std::ops::AddAssign;

/// Bytes read and written, including cache hits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    pub(crate) read: u64,
    pub(crate) written: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.read += other.read;
        self.written += other.written;
    }
}

thread_local!(static PASSED: Cell<Traffic> = const { Cell::new(Traffic { read: 0, written: 0 }) });

/// Counts the traffic of this thread, or of a device on its behalf.
pub(crate) fn count(read: usize, written: usize) {
    let mut passed = PASSED.get();
    passed += Traffic { read: read as u64, written: written as u64 };
    PASSED.set(passed);
}

/// Returns and resets this thread's counters.
pub(crate) fn take() -> Traffic {
    PASSED.take()
}
