//! The worker that frees the space of deleted snapshots. It also ends expired holds and completes the index.

use super::Snapshots;
use crate::delegation::MAX_REMOVED_ATTRIBUTES;
use crate::error::MetaError;
use crate::history::Table;
use crate::op::Op;
use crate::ops::snapshot::{lifecycle, preserve};
use crate::perm::Cred;
use crate::scan::PAGE;
use crate::schema::{SnapshotRecord, keys};
use crate::worker::{WorkerStatus, working};
use firefly_control::{Report, Status};
use fs3_core::format;
use fs3_core::leases::LEASE;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The interval between checks for expired holds, and after a failure.
const INTERVAL: Duration = Duration::from_secs(5);

/// Leaves half of the time to clients.
async fn throttled<T>(step: impl Future<Output = T>) -> T {
    let (began, done) = (Instant::now(), step.await);
    sleep(began.elapsed()).await;
    done
}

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
        let (root, stored) = (Cred::root(), || Table::stored(&self.txns.kv().begin()));
        for snapshot in stored()?.into_iter().filter(|snapshot| !snapshot.is_deleted) {
            if snapshot.holds.iter().any(|hold| hold.expires <= self.txns.clock().tick()) {
                self.txns.internal(&root, |op| lifecycle::expire_holds(op, snapshot.id)).await?;
            }
        }
        let deleted: Vec<_> = stored()?.into_iter().filter(|snapshot| snapshot.is_deleted).collect();
        if deleted.is_empty() {
            return Ok(());
        }
        progress(0);
        // Afterwards a file can change the data in place, so no lease on the snapshot may be left. The second round covers
        // the replies that were in flight.
        for _ in 0..2 {
            deleted.iter().for_each(|snapshot| self.recaller.end_snapshot_leases(snapshot.slot));
            sleep(LEASE).await;
        }
        let mut total = 0;
        for snapshot in &deleted {
            while let released @ 1.. =
                throttled(self.txns.internal(&root, |op| release_page(op, snapshot))).await?
            {
                total += released;
                progress(total);
            }
        }
        Ok(())
    }

    async fn complete_index(&self, progress: impl Fn(u64)) -> Result<(), MetaError> {
        let mut total = 0;
        while let Some(entries) = throttled(self.index_page()).await? {
            total += entries as u64;
            progress(total);
        }
        Ok(())
    }

    /// Runs the worker.
    pub(crate) async fn run(&self, report: &Report) {
        let idle = || Status::idle("no deleted snapshot holds space");
        let throttle = format!("{PAGE} records at a time, for half of the time");
        let status = WorkerStatus::register(report, "snapshots", throttle, idle());
        loop {
            let pass = async {
                if self.cluster.need_format(format::FOURTH).await.is_err() {
                    return Ok(());
                }
                self.complete_index(|done| status.set(working(done, "indexing the names for snapshots")))
                    .await?;
                self.remove_deleted(|done| {
                    status.set(working(done, "removing the records of deleted snapshots"))
                })
                .await
            };
            if let Err(error) = pass.await {
                tracing::warn!(%error, "cannot maintain the snapshots; retrying later");
            }
            status.set(idle());
            // A timeout starts the next pass too.
            let _ = timeout(INTERVAL, self.txns.wait_for_deleted_snapshot()).await;
        }
    }
}
