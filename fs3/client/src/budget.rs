//! Bytes that written data may occupy while it waits, over all files of a client.

use firefly_types::lock;
use std::sync::Mutex;
use tokio::sync::Semaphore;

/// Largest part that one writer takes at a time; the whole must hold several.
pub(crate) const MOST_AT_ONCE: usize = 1 << 20;

pub(crate) struct Budget {
    free: Semaphore,
    total: usize,
    /// The size of the window for updates. More dirty data would only make a flush slower.
    window: Box<dyn Fn() -> usize + Send + Sync>,
    /// The part of `total` that is neither free nor in use, because the window is smaller.
    withheld: Mutex<usize>,
}

impl Budget {
    pub(crate) fn new(bytes: usize, window: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        let total = bytes.max(4 * MOST_AT_ONCE);
        let budget =
            Self { free: Semaphore::new(0), total, window: Box::new(window), withheld: Mutex::default() };
        budget.give(total);
        budget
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
        let excess = self.total.saturating_sub((self.window)().max(4 * MOST_AT_ONCE));
        let mut withheld = lock(&self.withheld);
        let unused = *withheld + bytes;
        *withheld = unused.min(excess);
        self.free.add_permits(unused - *withheld);
    }

    pub(crate) fn in_use(&self) -> usize {
        let withheld = lock(&self.withheld);
        self.total - *withheld - self.free.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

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
