//! The limit on the total size of inline data. The store is copied whole to new members and into full backups, so it
//! must not grow with the users' data.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::PAGE;
use crate::schema::keys;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The shortest time between two counts. Counting takes at most a hundredth of the time.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const DUTY_CYCLE: u32 = 100;

pub(crate) struct InlineBudget {
    limit: AtomicU64,
    /// An upper bound: the last count, plus all that was written since it began.
    used: AtomicU64,
}

impl Default for InlineBudget {
    fn default() -> Self {
        Self { limit: u64::MAX.into(), used: 0.into() }
    }
}

impl InlineBudget {
    pub(crate) fn is_spent(&self) -> bool {
        self.used.load(Relaxed) >= self.limit.load(Relaxed)
    }

    /// Accounts for a request that brings inline data.
    pub(crate) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes as u64, Relaxed);
    }
}

impl Meta {
    /// Sets the limit on the total size of inline data, and counts what is stored.
    pub async fn set_inline_budget(&self, bytes: u64) -> Result<(), MetaError> {
        self.inline_budget.limit.store(bytes, Relaxed);
        let (before, mut stored) = (self.inline_budget.used.load(Relaxed), 0);
        let (mut from, to) = keys::all_small();
        loop {
            let page = self.kv.begin().snapshot_range(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else { break };
            from = keys::after(last);
            stored += page.iter().map(|(_, value)| value.len() as u64).sum::<u64>();
            tokio::task::yield_now().await;
        }
        let _ = self
            .inline_budget
            .used
            .fetch_update(Relaxed, Relaxed, |used| Some(stored + used.saturating_sub(before)));
        Ok(())
    }
}

/// Counts the inline data at the start, and again whenever the estimate nears the limit.
pub(crate) async fn run(meta: Arc<Meta>, limit: u64, stop: CancellationToken) {
    let counts = async {
        loop {
            let began = Instant::now();
            if let Err(error) = meta.set_inline_budget(limit).await {
                tracing::warn!(%error, "cannot count the inline data; retrying later");
            }
            tokio::time::sleep(MIN_INTERVAL.max(began.elapsed() * DUTY_CYCLE)).await;
            while meta.inline_budget.used.load(Relaxed) < limit / 4 * 3 {
                tokio::time::sleep(MIN_INTERVAL).await;
            }
        }
    };
    stop.run_until_cancelled(counts).await;
}
