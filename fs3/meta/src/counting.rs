//! Has quotas count what was there before them, in bounded steps. The store says what is left, so a new server goes on.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::ops::quota::{count_some, move_own, move_some};
use crate::perm::Cred;
use crate::schema::{Limited, QuotaRecord, Work, keys};
use firefly_control::{Activity, Report, Status, Worker};
use firefly_types::InodeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause after a step that failed.
const AGAIN: Duration = Duration::from_secs(1);

impl Meta {
    /// Counts for each quota what it does not count yet.
    pub async fn count_for_quotas(&self) -> Result<(), MetaError> {
        let has_work = |(_, record, _): &(u64, QuotaRecord, _)| record.work != Work::Done;
        while let Some((number, record, _)) = self.quotas.all().into_iter().find(has_work) {
            // Nobody changes anything without knowing of it.
            self.quotas.settled().await;
            let cred = Cred::root();
            match (record.of, record.work) {
                (Limited::Directory(dir), Work::Join(from)) => self.move_all(dir, (from, number)).await?,
                (Limited::Directory(dir), Work::Leave(to)) => {
                    self.move_all(dir, (number, to)).await?;
                    self.alone(&cred, |op| {
                        op.tx.delete(&keys::quota(number));
                        Ok(())
                    })
                    .await?;
                    self.quotas.forget(number);
                    continue;
                }
                _ => while !self.alone(&cred, |op| count_some(op, number)).await? {},
            }
            let done = self.alone(&cred, |op| {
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

    /// Has all that is in a directory count for another quota. What moves about meanwhile is met the next time.
    async fn move_all(&self, top: InodeId, (from, to): (u64, u64)) -> Result<(), MetaError> {
        let cred = Cred::root();
        loop {
            let mut has_changed = self.alone(&cred, |op| move_own(op, top, (from, to))).await?;
            let mut dirs = vec![top];
            while let Some(dir) = dirs.pop() {
                let mut after = Some(Vec::new());
                while let Some(place) = after {
                    let (changed, inner, next) =
                        self.alone(&cred, |op| move_some(op, dir, (from, to), &place)).await?;
                    has_changed |= changed;
                    dirs.extend(inner);
                    after = next;
                }
            }
            if !has_changed {
                return Ok(());
            }
        }
    }
}

/// The worker, as people see it.
struct Counting;

impl Worker<AtomicU64> for Counting {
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

/// Counts whenever there is a new quota, until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, report: Arc<Report>, stop: CancellationToken) {
    let running = Arc::new(AtomicU64::new(0));
    report.tell_of(Counting, &running);
    loop {
        running.store(1, Ordering::Relaxed);
        let counted = tokio::select! {
            counted = meta.count_for_quotas() => counted,
            () = stop.cancelled() => return,
        };
        running.store(0, Ordering::Relaxed);
        let news = async {
            match counted {
                Ok(()) => meta.quotas.work.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "cannot count the usage of a quota; retrying later");
                    tokio::time::sleep(AGAIN).await;
                }
            }
        };
        tokio::select! {
            () = news => {}
            () = stop.cancelled() => return,
        }
    }
}
