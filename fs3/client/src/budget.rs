//! Bytes that written data may occupy while it waits, over all files of a client.

use firefly_types::lock;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::Semaphore;

/// Largest part that one writer takes at a time; the whole must hold several.
pub(crate) const MOST_AT_ONCE: usize = 1 << 20;

/// Data for stalled chains may occupy this many times the budget in addition. Each outage can catch one full budget.
const STALLED_BUDGETS: usize = 2;

/// More data are buffered for stalled chains only while less than one part in so many of the budget is in use.
const STALLED_FRACTION: usize = 4;

pub(crate) struct Budget {
    free: Semaphore,
    total: usize,
    /// The size of the window for updates. More dirty data would only make a flush slower.
    window: Box<dyn Fn() -> usize + Send + Sync>,
    /// The bytes in use that wait for stalled chains. The budget grows by them, so that other writers continue.
    stalled: AtomicUsize,
    /// The part of [`Budget::capacity`] that is neither free nor in use.
    withheld: Mutex<usize>,
}

impl Budget {
    pub(crate) fn new(bytes: usize, window: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        let total = bytes.max(4 * MOST_AT_ONCE);
        let (stalled, withheld) = Default::default();
        let budget = Self { free: Semaphore::new(0), total, window: Box::new(window), stalled, withheld };
        budget.give(budget.capacity());
        budget
    }

    fn capacity(&self) -> usize {
        self.total * (1 + STALLED_BUDGETS)
    }

    pub(crate) fn set_stalled(&self, bytes: usize) {
        self.stalled.store(bytes.min(self.total * STALLED_BUDGETS), Relaxed);
        self.give(0);
    }

    /// Whether `bytes` may be buffered for a stalled chain.
    pub(crate) fn admits_stalled(&self, bytes: u64) -> bool {
        bytes <= (self.total / STALLED_FRACTION).saturating_sub(self.in_use()) as u64
    }

    /// Takes `bytes` if they are free; [`Budget::give`] returns them.
    pub(crate) fn try_take(&self, bytes: usize) -> bool {
        match self.free.try_acquire_many(bytes.min(self.total) as u32) {
            Ok(permit) => {
                permit.forget();
                true
            }
            Err(_) => false,
        }
    }

    /// Waits for `bytes`, at most [`MOST_AT_ONCE`].
    pub(crate) async fn take(&self, bytes: usize) {
        debug_assert!(bytes <= MOST_AT_ONCE);
        if let Ok(permit) = self.free.acquire_many(bytes as u32).await {
            permit.forget();
        }
    }

    pub(crate) fn give(&self, bytes: usize) {
        let limit = (self.window)().clamp(4 * MOST_AT_ONCE, self.total) + self.stalled.load(Relaxed);
        let excess = self.capacity() - limit;
        let mut withheld = lock(&self.withheld);
        let unused = *withheld + bytes;
        *withheld = unused.min(excess);
        self.free.add_permits(unused - *withheld);
    }

    pub(crate) fn in_use(&self) -> usize {
        let withheld = lock(&self.withheld);
        self.capacity() - *withheld - self.free.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn stalled_data_leave_the_budget_to_others_up_to_a_limit() {
        let budget = Budget::new(8 << 20, || usize::MAX);
        assert!(budget.admits_stalled(2 << 20) && !budget.admits_stalled((2 << 20) + 1));
        for expected_mib in [8, 16, 24, 24] {
            while budget.try_take(1 << 20) {}
            assert_eq!(budget.in_use(), expected_mib << 20);
            budget.set_stalled(budget.in_use());
        }
        budget.set_stalled(0);
        budget.give(budget.in_use());
        while budget.try_take(1 << 20) {}
        assert_eq!(budget.in_use(), 8 << 20);
    }

    #[test]
    fn the_budget_follows_the_window_up_to_its_total() {
        let window = Arc::new(AtomicUsize::new(8 << 20));
        let followed = window.clone();
        let budget = Budget::new(16 << 20, move || followed.load(Relaxed));
        for (window_mib, expected_mib) in [(8, 8), (12, 12), (99, 16), (6, 6), (0, 4)] {
            window.store(window_mib << 20, Relaxed);
            budget.give(budget.in_use());
            assert_eq!(budget.in_use(), 0);
            while budget.try_take(1 << 20) {}
            assert_eq!(budget.in_use(), expected_mib << 20);
        }
    }
}
