//! The limits on inline data, for each file and in total. The store is copied whole to new members and into full backups, so
//! it must not grow with the users' data.

use crate::error::MetaError;
use crate::limits::MAX_SMALL;
use crate::scan::Scan;
use crate::schema::keys;
use firefly_store::Kv;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The shortest time between two counts. Counting takes at most a hundredth of the time.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const DUTY_CYCLE: u32 = 100;

pub(crate) struct InlineBudget {
    file_limit: AtomicU32,
    total_limit: AtomicU64,
    /// An upper bound: the last count, plus all that was written since it began.
    used: AtomicU64,
}

impl InlineBudget {
    pub(crate) fn new() -> Self {
        Self { file_limit: (MAX_SMALL as u32).into(), total_limit: u64::MAX.into(), used: 0.into() }
    }

    pub(crate) fn set_file_limit(&self, bytes: usize) {
        self.file_limit.store(bytes.min(MAX_SMALL) as u32, Relaxed);
    }

    /// The limit that is announced to clients. It is 0 when the budget is spent, or when the store's disk space must be
    /// kept for metadata.
    pub(crate) fn file_limit(&self, kv: &dyn Kv) -> u32 {
        let is_allowed = kv.has_plenty() && self.used.load(Relaxed) < self.total_limit.load(Relaxed);
        if is_allowed { self.file_limit.load(Relaxed) } else { 0 }
    }

    /// Accounts for a request that brings inline data.
    pub(crate) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes as u64, Relaxed);
    }

    /// Sets the total limit, and counts what is stored, also for snapshots.
    pub(crate) async fn count(&self, kv: &dyn Kv, limit: u64) -> Result<(), MetaError> {
        self.total_limit.store(limit, Relaxed);
        let (before, mut stored) = (self.used.load(Relaxed), 0);
        let live = keys::all_small();
        let history = keys::history_between(&live.0, &live.1);
        // In this order, data that move to the history during the count are not missed.
        for mut scan in [live, history].map(Scan::new) {
            while let Some(page) = scan.next_page(kv)? {
                stored += page.iter().map(|(_, value)| value.len() as u64).sum::<u64>();
                tokio::task::yield_now().await;
            }
        }
        let _ = self.used.try_update(Relaxed, Relaxed, |used| Some(stored + used.saturating_sub(before)));
        Ok(())
    }

    /// Counts the inline data at the start, and again whenever the estimate nears the limit.
    pub(crate) async fn run(&self, kv: &dyn Kv, limit: u64) {
        loop {
            let began = Instant::now();
            if let Err(error) = self.count(kv, limit).await {
                tracing::warn!(%error, "cannot count the inline data; retrying later");
            }
            tokio::time::sleep(MIN_INTERVAL.max(began.elapsed() * DUTY_CYCLE)).await;
            while self.used.load(Relaxed) < limit / 4 * 3 {
                tokio::time::sleep(MIN_INTERVAL).await;
            }
        }
    }
}
