//! The worker that frees the space of deleted snapshots. It also ends expired holds.

use super::{Snapshots, throttled};
use crate::data::retention::Verdict;
use crate::delegation::MAX_REMOVED_ATTRIBUTES;
use crate::error::MetaError;
use crate::failures::Failures;
use crate::history::Table;
use crate::op::Op;
use crate::ops::snapshot::{lifecycle, preserve};
use crate::perm::Cred;
use crate::scan::PAGE;
use crate::schema::{SnapshotRecord, keys};
use crate::worker::{WorkerStatus, working};
use firefly_control::{Report, Status};
use firefly_store::transact;
use firefly_types::lock;
use fs3_core::leases::LEASE;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The interval between checks for expired holds, and after a failure.
const INTERVAL: Duration = Duration::from_secs(5);

/// Returns the number of history records that it has released. With none left, it removes the snapshot's record.
fn release_page(op: &mut Op<'_>, deleted: &SnapshotRecord) -> Result<u64, MetaError> {
    let ((from, to), mut released) = (keys::changed_keys(deleted.id), 0);
    let page = op.tx.range(&from, &to, PAGE)?;
    if page.is_empty() {
        op.tx.delete(&keys::snapshot(deleted.id));
    }
    for (position, _) in page {
        if op.removed_attributes >= MAX_REMOVED_ATTRIBUTES {
            break;
        }
        preserve::release(op, deleted, &keys::changed_origin(&position)?.0)?;
        released += 1;
    }
    Ok(released)
}

impl Snapshots {
    /// Ends expired holds, and removes all deleted snapshots. It reports the number of released records to `progress`.
    pub(crate) async fn remove_deleted(&self, progress: impl Fn(u64)) -> Result<(), MetaError> {
        self.expire_sessionless_writers().await?;
        let (root, stored) = (Cred::root(), || Table::stored(&self.txns.kv().begin()));
        let (snapshots, now) = (stored()?, self.txns.clock().tick());
        let has_expired_hold =
            |snapshot: &SnapshotRecord| snapshot.holds.iter().any(|hold| hold.expires <= now);
        if !snapshots.iter().any(|snapshot| snapshot.is_deleted || has_expired_hold(snapshot)) {
            return Ok(());
        }
        let mut failures = Failures::default();
        for snapshot in snapshots.iter().filter(|snapshot| has_expired_hold(snapshot)) {
            failures.note(self.txns.internal(&root, |op| lifecycle::expire_holds(op, snapshot.id)).await);
        }
        let mut deleted = stored()?;
        deleted.retain(|snapshot| snapshot.is_deleted && !snapshot.is_released);
        if !deleted.is_empty() {
            progress(0);
            self.release(&deleted).await?;
        }
        let mut total = 0;
        for snapshot in stored()?.iter().filter(|snapshot| snapshot.is_released) {
            while let Some(released @ 1..) =
                failures.note(throttled(self.txns.internal(&root, |op| release_page(op, snapshot))).await)
            {
                total += released;
                progress(total);
            }
        }
        failures.finish(())
    }

    /// Lets files change the data of these deleted snapshots in place, once nothing can read them any more.
    async fn release(&self, deleted: &[SnapshotRecord]) -> Result<(), MetaError> {
        let now = self.txns.clock().tick();
        // The second round covers the replies that were in flight.
        for _ in 0..2 {
            deleted.iter().for_each(|snapshot| self.recaller.end_snapshot_leases(snapshot.slot));
            sleep(LEASE).await;
        }
        for snapshot in deleted {
            // A restore of the store brings the snapshot back, unless the backup has its deletion.
            let deleted_by = *lock(&self.deletion_ticks).entry(snapshot.id).or_insert(now);
            if self.retention.cutoffs(Duration::ZERO).judge(deleted_by) == Verdict::Retain {
                continue;
            }
            let record = SnapshotRecord { is_released: true, ..snapshot.clone() }.encode();
            transact(self.txns.kv(), |tx| {
                tx.put(&keys::snapshot(snapshot.id), &record);
                Table::invalidate(tx)
            })
            .await?;
            lock(&self.deletion_ticks).remove(&snapshot.id);
        }
        Ok(())
    }

    /// Runs the worker.
    pub(crate) async fn run(&self, report: &Report) {
        let idle = || Status::idle("no deleted snapshot holds space");
        let throttle = format!("{PAGE} records at a time, for half of the time");
        let status = WorkerStatus::register(report, "snapshots", throttle, idle());
        loop {
            let progress = |done| status.set(working(done, "removing the records of deleted snapshots"));
            let result = self.remove_deleted(progress).await;
            status.set(idle());
            if let Err(error) = result {
                status.fail("cannot maintain a snapshot", &error);
            }
            // A timeout starts the next pass too.
            let _ = timeout(INTERVAL, self.txns.wait_for_deleted_snapshot()).await;
        }
    }
}
