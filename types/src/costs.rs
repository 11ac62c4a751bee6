//! Counters of the costly operations of the data path, for exact assertions in tests.
//!
//! They exist only in builds with debug assertions. A Cargo feature would build every crate twice, once for tests and
//! once for `ff`. Each thread has its own counters, so tests that run in parallel do not disturb each other.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// A counted operation.
#[derive(Clone, Copy, Debug)]
pub enum Cost {
    /// A payload byte copied between buffers. The kernel's copies into and out of sockets are not counted.
    CopiedByte,
    /// A heap allocation, if the program uses [`CountingAllocator`].
    Allocation,
    /// An `mmap` call for payload memory.
    Mapping,
    /// A registration of memory with an RDMA device.
    Registration,
    /// A call of [`crate::lock`]. Locks inside tokio are not counted.
    Lock,
}

thread_local! {
    static COUNTS: [Cell<u64>; 5] = const { [const { Cell::new(0) }; 5] };
}

/// Adds `amount` to this thread's counter of `cost`. It compiles to nothing without debug assertions.
#[inline(always)]
pub fn count(cost: Cost, amount: usize) {
    if cfg!(debug_assertions) {
        COUNTS.with(|counts| counts[cost as usize].update(|count| count + amount as u64));
    }
}

/// A snapshot of one thread's counters. The fields match the variants of [`Cost`].
#[cfg(debug_assertions)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Costs {
    pub copied_bytes: u64,
    pub allocations: u64,
    pub mappings: u64,
    pub registrations: u64,
    pub locks: u64,
}

#[cfg(debug_assertions)]
impl Costs {
    /// The totals of the calling thread.
    pub fn now() -> Costs {
        Costs::since(Costs::default())
    }

    /// The costs of the calling thread since its snapshot `start`.
    pub fn since(start: Costs) -> Costs {
        let total = |cost: Cost| COUNTS.with(|counts| counts[cost as usize].get());
        Costs {
            copied_bytes: total(Cost::CopiedByte) - start.copied_bytes,
            allocations: total(Cost::Allocation) - start.allocations,
            mappings: total(Cost::Mapping) - start.mappings,
            registrations: total(Cost::Registration) - start.registrations,
            locks: total(Cost::Lock) - start.locks,
        }
    }
}

/// Runs under callgrind count the calling thread's instructions from here to [`end_instruction_count`].
/// `tests/valgrind/instructions.py` finds both functions by name.
#[cfg(debug_assertions)]
#[inline(never)]
pub fn start_instruction_count() {
    // Identical functions would be merged.
    std::hint::black_box(1_u8);
}

/// See [`start_instruction_count`].
#[cfg(debug_assertions)]
#[inline(never)]
pub fn end_instruction_count() {
    std::hint::black_box(2_u8);
}

/// The system allocator, with a count of allocations. A test program installs it with `#[global_allocator]`.
pub struct CountingAllocator;

// SAFETY: every call goes to the system allocator unchanged. Counting neither allocates nor unwinds.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(Cost::Allocation, 1);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(Cost::Allocation, 1);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(Cost::Allocation, 1);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.realloc(memory, layout, size) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the same contract.
        unsafe { System.dealloc(memory, layout) }
    }
}
