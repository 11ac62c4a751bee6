//! The trash worker, and the preparation of restores. A deleted directory is reassembled before it becomes
//! visible again. Entries are purged when they expire, or earlier when disks are nearly full.

use crate::caller::Caller;
use crate::error::MetaError;
use crate::meta::Meta;
use crate::ops::trash::{Gathered, Purged, Restore, check_restore, gather, purge_oldest};
use crate::perm::Cred;
use crate::schema::keys;
use crate::worker::StatusWorker;
use firefly_control::{Activity, Link, Manager, Report, Space, Status};
use firefly_proto::mgmtd::GetRoutingRequest;
use firefly_types::lock;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Time limit for reassembling a directory in one request, because the client is waiting for the reply.
const MAX_GATHER_TIME: Duration = Duration::from_secs(10);

/// Interval between checks of expiry and disk space.
const INTERVAL: Duration = Duration::from_secs(5);

/// Time until freed space is visible: the garbage worker's delay plus the servers' reports.
const FREE_DELAY: Duration = Duration::from_secs(20);

/// The trash is purged until this fraction of the disk space is free.
const MIN_FREE_DIVISOR: u64 = 10;

/// How many bytes must be freed before the disks no longer count as nearly full.
pub(crate) fn missing_bytes(disks: Space) -> u64 {
    ((disks.used + disks.free) / MIN_FREE_DIVISOR).saturating_sub(disks.free)
}

impl Meta {
    /// Relinks the entries that were deleted together with a directory, within the time limit of one request.
    /// An invalid request is reported by the restoring transaction.
    pub(crate) async fn gather(&self, caller: &Caller, wanted: &Restore) -> Result<(), MetaError> {
        let began = Instant::now();
        match self.internal_txn(&caller.cred, |op| check_restore(op, wanted)).await {
            Ok(record) if record.directory.is_some() => {}
            Err(error) if !error.is_answer() => return Err(error),
            _ => return Ok(()),
        }
        // A stack of directories, innermost last, each with its cursor.
        let mut open = vec![(wanted.removed.clone(), Vec::new())];
        while let Some((dir, after)) = open.last_mut().filter(|_| began.elapsed() < MAX_GATHER_TIME) {
            match self.internal_txn(&caller.cred, |op| gather(op, dir, after)).await? {
                Gathered::All => drop(open.pop()),
                Gathered::Some(next) => *after = next,
                Gathered::Needs(inner) => open.push((inner, Vec::new())),
            }
        }
        Ok(())
    }

    /// Purges expired trash entries.
    pub async fn expire_trash(&self) -> Result<u64, MetaError> {
        let now = self.clock.tick();
        Ok(self.purge(now, u64::MAX).await?.names)
    }

    /// Purges trash entries that expire by `until`, earliest first, until `bytes` are freed.
    async fn purge(&self, until: u64, bytes: u64) -> Result<Purged, MetaError> {
        let cred = Cred::root();
        let mut all = Purged::default();
        while all.bytes < bytes {
            let page = self.internal_txn(&cred, |op| purge_oldest(op, until, bytes - all.bytes)).await?;
            if page.names == 0 {
                break;
            }
            all = Purged { names: all.names + page.names, bytes: all.bytes.saturating_add(page.bytes) };
        }
        Ok(all)
    }

    fn has_trash(&self) -> Result<bool, MetaError> {
        let (from, to) = keys::all_kept_until();
        Ok(!self.kv.begin().snapshot_range(&from, &to, 1)?.is_empty())
    }

    /// Purges the oldest trash entries if disk space is low. Returns whether it purged any.
    pub async fn free_trash_space(&self, disks: Space) -> Result<bool, MetaError> {
        let missing = match missing_bytes(disks) {
            // Only the store knows that its own disk is low, and entries use little of it.
            0 if self.kv.is_short() => 1,
            missing => missing,
        };
        if missing == 0 {
            return Ok(false);
        }
        let Purged { names, bytes } = self.purge(u64::MAX, missing).await?;
        tracing::info!(names, bytes, missing, "disks are nearly full: purged the oldest trash entries");
        Ok(names > 0)
    }
}

/// Purges the trash until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, manager: Link, report: Arc<Report>, stop: CancellationToken) {
    let last = Arc::new(Mutex::new(Status::idle("the trash is empty")));
    report.add_worker(
        StatusWorker { name: "trash", throttle: format!("checks every {} s", INTERVAL.as_secs()) },
        &last,
    );
    loop {
        let work = async {
            meta.expire_trash().await?;
            if !meta.has_trash()? {
                return Ok((Status::idle("the trash is empty"), INTERVAL));
            }
            let has_purged = match manager.get_routing(GetRoutingRequest::default()).await {
                Ok(table) => meta.free_trash_space(Space::of(&table)).await?,
                Err(error) => {
                    tracing::debug!(%error, "cannot get disk usage from the manager");
                    false
                }
            };
            Ok::<_, MetaError>(match has_purged {
                true => {
                    let detail = "disks are nearly full: purging the oldest trash entries".into();
                    (Status { activity: Activity::Working, done: 0, total: 0, detail }, FREE_DELAY)
                }
                false => (Status::idle("trash entries are waiting to expire"), INTERVAL),
            })
        };
        let done = tokio::select! {
            done = work => done,
            () = stop.cancelled() => return,
        };
        let pause = match done {
            Ok((status, pause)) => {
                *lock(&last) = status;
                pause
            }
            Err(error) => {
                tracing::warn!(%error, "cannot purge the trash; retrying later");
                INTERVAL
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stop.cancelled() => return,
        }
    }
}
