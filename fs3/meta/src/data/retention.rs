//! Retention of deleted data for the backup. A restore brings back the references that the newest backup has, so their
//! chunks stay until the backup contains the deletion.
//!
//! Retention has two limits: an age, and free disk space. A broken backup must not stop a cluster by filling its disks.

use crate::maintenance::trash::missing_bytes;
use crate::meta::Meta;
use crate::worker::StatusWorker;
use firefly_control::{Activity, Link, Manager, Report, Space, Status};
use firefly_proto::mgmtd::GetRoutingRequest;
use firefly_types::lock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};
use tokio_util::sync::CancellationToken;

/// The default age limit.
pub(crate) const DEFAULT_LIMIT: Duration = Duration::from_secs(24 * 3600);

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
    limit_nanos: AtomicU64,
    disks_are_full: AtomicBool,
    /// The tick at which this server started.
    started: u64,
    /// Entries that the last pass kept for the backup: whole data, and chunks of shared data.
    pub(crate) retained_data: AtomicU64,
    pub(crate) retained_chunks: AtomicU64,
    /// Entries that were deleted although the backup may refer to them.
    pub(crate) released: AtomicU64,
}

impl Retention {
    pub(crate) fn new(started: u64) -> Self {
        Self {
            limit_nanos: AtomicU64::new(nanos(DEFAULT_LIMIT)),
            disks_are_full: AtomicBool::new(false),
            started,
            retained_data: AtomicU64::new(0),
            retained_chunks: AtomicU64::new(0),
            released: AtomicU64::new(0),
        }
    }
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

impl Meta {
    /// Deleted data are kept for a lagging backup for this long at most. The backup's moment comes from
    /// [`Kv::backup`](firefly_store::Kv::backup).
    pub fn set_backup_retention(&self, limit: Duration) {
        self.retention.limit_nanos.store(nanos(limit), Relaxed);
    }

    /// Reports how full the disks are. Retention ends at the same threshold as the trash, which otherwise would be emptied
    /// without freeing any space.
    pub fn set_disk_space(&self, disks: Space) {
        self.retention.disks_are_full.store(missing_bytes(disks) > 0, Relaxed);
    }

    /// The backup's moment as a tick; `None` if no backup is configured. An unknown moment counts as 0: an unreachable
    /// location may hold a backup of any age.
    fn backup_tick(&self) -> Option<u64> {
        let moment = self.kv.backup()?.moment;
        Some(moment.and_then(|moment| moment.duration_since(UNIX_EPOCH).ok()).map_or(0, nanos))
    }

    fn backup_lags(&self, by: Duration) -> bool {
        let known = |tick| if tick == 0 { self.retention.started } else { tick };
        self.backup_tick().is_some_and(|tick| self.clock.tick().saturating_sub(known(tick)) > nanos(by))
    }

    pub(crate) fn cutoffs(&self, min_age: Duration) -> Cutoffs {
        let Retention { limit_nanos, disks_are_full, .. } = &self.retention;
        Cutoffs {
            now: self.clock.tick(),
            min_age: nanos(min_age),
            backup: self.backup_tick().unwrap_or(u64::MAX),
            limit: if disks_are_full.load(Relaxed) { 0 } else { limit_nanos.load(Relaxed) },
        }
    }

    /// Whether erasure coding waits for the backup.
    pub(crate) fn is_coding_paused(&self) -> bool {
        self.backup_lags(MAX_LAG_FOR_CODING)
    }

    /// What a lagging backup means for deleted data; `None` if it has no effect.
    pub fn retention_notice(&self) -> Option<String> {
        if !self.backup_lags(HEALTHY_AGE) {
            return None;
        }
        let Retention { retained_data, retained_chunks, disks_are_full, limit_nanos, .. } = &self.retention;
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
}

/// Watches the disks while the backup lags, and reports on retention, until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, manager: Link, report: Arc<Report>, stop: CancellationToken) {
    let idle = || Status::idle("no deleted data is waiting for the backup");
    let last = Arc::new(Mutex::new(idle()));
    let throttle = format!("checks every {} s", INTERVAL.as_secs());
    report.add_worker(StatusWorker { name: "retention", throttle }, &last);
    let released = report.counter("deletions ahead of the backup");
    let watch = async {
        loop {
            if !meta.backup_lags(HEALTHY_AGE) {
                meta.retention.disks_are_full.store(false, Relaxed);
            } else {
                match manager.get_routing(GetRoutingRequest::default()).await {
                    Ok(table) => meta.set_disk_space(Space::of(&table)),
                    Err(error) => tracing::debug!(%error, "cannot get the free disk space from the manager"),
                }
            }
            released.reach(meta.retention.released.load(Relaxed));
            let blocked = |detail| Status { activity: Activity::Blocked, done: 0, total: 0, detail };
            *lock(&last) = meta.retention_notice().map_or_else(idle, blocked);
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = watch => {}
        () = stop.cancelled() => {}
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
