//! The worker that counts existing files towards a new quota, in bounded steps. Its progress is stored, so a
//! new leader resumes it.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::ops::quota::{count_page, move_inode, move_page};
use crate::perm::Cred;
use crate::schema::{Limited, QuotaRecord, Work, keys};
use firefly_control::{Activity, Report, Status, Worker};
use firefly_types::InodeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause after a failed step.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Meta {
    /// Completes the usage of every quota that has a pending scan.
    pub async fn count_for_quotas(&self) -> Result<(), MetaError> {
        let has_work = |(_, record, _): &(u64, QuotaRecord, _)| record.work != Work::Done;
        while let Some((number, record, _)) = self.quotas.all().into_iter().find(has_work) {
            // Wait for operations that started before the quota existed.
            self.quotas.settled().await;
            let cred = Cred::root();
            match (record.of, record.work) {
                (Limited::Directory(dir), Work::Join(from)) => self.move_tree(dir, (from, number)).await?,
                (Limited::Directory(dir), Work::Leave(to)) => {
                    self.move_tree(dir, (number, to)).await?;
                    self.internal_txn(&cred, |op| {
                        op.tx.delete(&keys::quota(number));
                        Ok(())
                    })
                    .await?;
                    self.quotas.forget(number);
                    continue;
                }
                _ => while !self.internal_txn(&cred, |op| count_page(op, number)).await? {},
            }
            let done = self.internal_txn(&cred, |op| {
                // Its limits may have changed meanwhile.
                let Some(bytes) = op.tx.get(&keys::quota(number))? else { return Ok(None) };
                let now = QuotaRecord::decode(&bytes)?;
                let done = QuotaRecord { work: Work::Done, ..now };
                if now.work == record.work {
                    op.tx.put(&keys::quota(number), &done.encode());
                    return Ok(Some(done));
                }
                Ok(Some(now))
            });
            match done.await? {
                Some(record) => self.quotas.put(number, record),
                None => self.quotas.forget(number),
            }
        }
        Ok(())
    }

    /// Moves a whole tree to another quota. It repeats until a pass changes nothing, to catch concurrent
    /// renames.
    async fn move_tree(&self, top: InodeId, (from, to): (u64, u64)) -> Result<(), MetaError> {
        let cred = Cred::root();
        loop {
            let mut has_changed = self.internal_txn(&cred, |op| move_inode(op, top, (from, to))).await?;
            let mut dirs = vec![top];
            while let Some(dir) = dirs.pop() {
                let mut after = Some(Vec::new());
                while let Some(cursor) = after {
                    let (changed, subdirs, next) =
                        self.internal_txn(&cred, |op| move_page(op, dir, (from, to), &cursor)).await?;
                    has_changed |= changed;
                    dirs.extend(subdirs);
                    after = next;
                }
            }
            if !has_changed {
                return Ok(());
            }
        }
    }
}

/// The worker's entry in `ff fs workers`.
struct QuotaScan;

impl Worker<AtomicU64> for QuotaScan {
    fn name(&self) -> &'static str {
        "quotas"
    }

    fn throttle(&self, _: &AtomicU64) -> String {
        "a few hundred entries at a time".into()
    }

    fn status(&self, running: &AtomicU64) -> Status {
        match running.load(Ordering::Relaxed) {
            0 => Status::idle("all quota usage is counted"),
            _ => Status {
                activity: Activity::Working,
                done: 0,
                total: 0,
                detail: "counting the usage of existing files".into(),
            },
        }
    }
}

/// Scans whenever a quota is added or removed, until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, report: Arc<Report>, stop: CancellationToken) {
    let running = Arc::new(AtomicU64::new(0));
    report.add_worker(QuotaScan, &running);
    loop {
        running.store(1, Ordering::Relaxed);
        let counted = tokio::select! {
            counted = meta.count_for_quotas() => counted,
            () = stop.cancelled() => return,
        };
        running.store(0, Ordering::Relaxed);
        let wakeup = async {
            match counted {
                Ok(()) => meta.quotas.work.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "cannot count the usage of a quota; retrying later");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        };
        tokio::select! {
            () = wakeup => {}
            () = stop.cancelled() => return,
        }
    }
}
