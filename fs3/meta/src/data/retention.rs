//! Retention of deleted data for the backup. A restore brings back the references that the newest backup has, so their
//! chunks stay until the backup contains the deletion.
//!
//! Retention has two limits: an age, and free disk space. A broken backup must not stop a cluster by filling its disks.

use crate::capacity::space::missing_bytes;
use crate::clock::Clock;
use crate::worker::WorkerStatus;
use firefly_control::{Activity, Link, Manager, Report, Space, Status};
use firefly_proto::mgmtd::GetRoutingRequest;
use firefly_store::Kv;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

/// The default age limit.
pub(crate) const DEFAULT_LIMIT: Duration = Duration::from_hours(24);

/// An older backup lags.
const HEALTHY_AGE: Duration = Duration::from_secs(15);

/// Erasure coding pauses beyond this lag. It would add to the retained data, and put files at risk that nobody has changed.
const MAX_LAG_FOR_CODING: Duration = Duration::from_secs(60);

/// Between two checks of the disks.
const INTERVAL: Duration = Duration::from_secs(2);

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The limits and counts of retention.
pub(crate) struct Retention {
    kv: Arc<dyn Kv>,
    clock: Arc<dyn Clock>,
    limit_nanos: AtomicU64,
    disks_are_full: AtomicBool,
    /// The tick at which this server started.
    started: u64,
    /// Entries that the last pass kept for the backup: whole data, and chunks of shared data.
    retained_data: AtomicU64,
    retained_chunks: AtomicU64,
    /// Entries that were deleted although the backup may refer to them.
    released: AtomicU64,
}

/// What happens to data that lost their reference at some tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Clients may still use them.
    Young,
    /// The backup may refer to them.
    Retain,
    /// The backup may refer to them, but a limit of retention is reached.
    Release,
    /// Nothing refers to them.
    Delete,
}

/// The ticks that decide one pass over a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cutoffs {
    now: u64,
    min_age: u64,
    /// The backup's moment; `u64::MAX` without a backup.
    backup: u64,
    /// Retention covers this many nanoseconds.
    limit: u64,
}

impl Cutoffs {
    pub(crate) fn judge(&self, dropped_at: u64) -> Verdict {
        // An operation takes its tick before it commits, so `min_age` also is the margin towards the backup's moment.
        let settled = dropped_at.saturating_add(self.min_age);
        if settled > self.now {
            Verdict::Young
        } else if settled < self.backup {
            Verdict::Delete
        } else if self.now - dropped_at >= self.limit {
            Verdict::Release
        } else {
            Verdict::Retain
        }
    }

    /// The first tick whose entries stay in this pass.
    pub(crate) fn first_kept(&self) -> u64 {
        let after = |age: u64| self.now.checked_sub(age).map_or(0, |tick| tick + 1);
        after(self.min_age).min(self.backup.saturating_sub(self.min_age).max(after(self.limit)))
    }

    /// Whether the backup may refer to data that lost a reference at this tick.
    pub(crate) fn is_in_backup(&self, dropped_at: u64) -> bool {
        dropped_at.saturating_add(self.min_age) >= self.backup
    }
}

impl Retention {
    pub(crate) fn new(kv: Arc<dyn Kv>, clock: Arc<dyn Clock>, started: u64) -> Self {
        Self {
            kv,
            clock,
            limit_nanos: AtomicU64::new(nanos(DEFAULT_LIMIT)),
            disks_are_full: AtomicBool::new(false),
            started,
            retained_data: AtomicU64::new(0),
            retained_chunks: AtomicU64::new(0),
            released: AtomicU64::new(0),
        }
    }

    pub(crate) fn set_limit(&self, limit: Duration) {
        self.limit_nanos.store(nanos(limit), Relaxed);
    }

    /// Retention ends at the same threshold as the trash, which otherwise would be emptied without freeing any space.
    pub(crate) fn set_disk_space(&self, disks: Space) {
        self.disks_are_full.store(missing_bytes(disks) > 0, Relaxed);
    }

    /// The backup's moment as a tick; `None` if no backup is configured. An unknown moment counts as 0: an unreachable
    /// location may hold a backup of any age.
    fn backup_tick(&self) -> Option<u64> {
        let moment = self.kv.backup()?.moment;
        Some(moment.and_then(|moment| moment.duration_since(UNIX_EPOCH).ok()).map_or(0, nanos))
    }

    fn backup_lags(&self, by: Duration) -> bool {
        let known = |tick| if tick == 0 { self.started } else { tick };
        let now = self.clock.file_time(self.clock.tick());
        self.backup_tick().is_some_and(|tick| now.saturating_sub(known(tick)) > nanos(by))
    }

    pub(crate) fn cutoffs(&self, min_age: Duration) -> Cutoffs {
        let Retention { limit_nanos, disks_are_full, .. } = self;
        Cutoffs {
            now: self.clock.tick(),
            min_age: nanos(min_age),
            backup: self.backup_tick().unwrap_or(u64::MAX),
            limit: if disks_are_full.load(Relaxed) { 0 } else { limit_nanos.load(Relaxed) },
        }
    }

    pub(crate) fn set_retained_data(&self, entries: u64) {
        self.retained_data.store(entries, Relaxed);
    }

    pub(crate) fn set_retained_chunks(&self, entries: u64) {
        self.retained_chunks.store(entries, Relaxed);
    }

    pub(crate) fn note_deletion(&self, verdict: Verdict) {
        self.released.fetch_add((verdict == Verdict::Release).into(), Relaxed);
    }

    /// Whether erasure coding waits for the backup.
    pub(crate) fn is_coding_paused(&self) -> bool {
        self.backup_lags(MAX_LAG_FOR_CODING)
    }

    /// What a lagging backup means for deleted data; `None` if it has no effect.
    pub(crate) fn notice(&self) -> Option<String> {
        if !self.backup_lags(HEALTHY_AGE) {
            return None;
        }
        let Retention { retained_data, retained_chunks, disks_are_full, limit_nanos, .. } = self;
        if disks_are_full.load(Relaxed) {
            return Some("disks are nearly full, so deleted data is not retained for a restore".into());
        }
        let count = retained_data.load(Relaxed) + retained_chunks.load(Relaxed);
        let limit = Duration::from_nanos(limit_nanos.load(Relaxed)).as_secs();
        (count > 0).then(|| {
            format!(
                "the data of {count} deletions is retained until the backup catches up, for at most {limit} \
                 s"
            )
        })
    }

    /// Watches the disks while the backup lags, and reports on retention.
    pub(crate) async fn run(&self, manager: &Link, report: &Report) {
        let idle = || Status::idle("no deleted data is waiting for the backup");
        let throttle = format!("checks every {} s", INTERVAL.as_secs());
        let status = WorkerStatus::register(report, "retention", throttle, idle());
        let released = report.counter("deletions ahead of the backup");
        loop {
            if !self.backup_lags(HEALTHY_AGE) {
                self.disks_are_full.store(false, Relaxed);
            } else {
                match manager.get_routing(GetRoutingRequest::default()).await {
                    Ok(table) => self.set_disk_space(Space::of(&table)),
                    Err(error) => tracing::debug!(%error, "cannot get the free disk space from the manager"),
                }
            }
            released.reach(self.released.load(Relaxed));
            let blocked = |detail| Status { activity: Activity::Blocked, done: 0, total: 0, detail };
            status.set(self.notice().map_or_else(idle, blocked));
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_kept_tick_agrees_with_the_verdicts() {
        for backup in (0..12).chain([u64::MAX]) {
            for (min_age, limit) in (0..12).flat_map(|min_age| (0..12).map(move |limit| (min_age, limit))) {
                let cutoffs = Cutoffs { now: 10, min_age, backup, limit };
                for tick in 0..12 {
                    let is_kept = matches!(cutoffs.judge(tick), Verdict::Young | Verdict::Retain);
                    assert_eq!(is_kept, tick >= cutoffs.first_kept(), "{cutoffs:?} at {tick}");
                }
            }
        }
    }
}
