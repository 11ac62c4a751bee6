//! What removed names need that can be brought back: that directories are whole before they show again, and that names go for good
//! when their time is over, or earlier where disks are nearly full.

use crate::caller::Caller;
use crate::error::MetaError;
use crate::meta::Meta;
use crate::ops::trash::{Gathered, Purged, Return, check_return, gather, purge_oldest};
use crate::perm::Cred;
use crate::schema::keys;
use crate::shown::Shown;
use firefly_control::{Activity, Link, Manager, Report, Space, Status};
use firefly_proto::mgmtd::GetRoutingRequest;
use firefly_types::lock;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// One request puts a directory together for so long at most: its client waits for the answer.
const ONE_REQUEST: Duration = Duration::from_secs(10);

/// Between two looks at what is over, and at the disks.
const LOOKS: Duration = Duration::from_secs(5);

/// Time in which the room of what was removed shows: the delay of the garbage worker, and the servers' reports.
const SHOWS: Duration = Duration::from_secs(20);

/// This part of all room is to be free. The trash gives way until it is.
const FREE_PART: u64 = 10;

/// How many bytes must be freed before the disks no longer count as nearly full.
pub(crate) fn missing_bytes(disks: Space) -> u64 {
    ((disks.used + disks.free) / FREE_PART).saturating_sub(disks.free)
}

impl Meta {
    /// Puts names back into a removed directory that went with it, as far as one request may. What is wrong with the request, the
    /// transaction finds that brings the directory back.
    pub(crate) async fn gather(&self, caller: &Caller, wanted: &Return) -> Result<(), MetaError> {
        let began = Instant::now();
        match self.alone(&caller.cred, |op| check_return(op, wanted)).await {
            Ok(record) if record.directory.is_some() => {}
            Err(error) if !error.is_answer() => return Err(error),
            _ => return Ok(()),
        }
        // The innermost directory is last, each with the key behind which it goes on.
        let mut open = vec![(wanted.removed.clone(), Vec::new())];
        while let Some((dir, after)) = open.last_mut().filter(|_| began.elapsed() < ONE_REQUEST) {
            match self.alone(&caller.cred, |op| gather(op, dir, after)).await? {
                Gathered::All => drop(open.pop()),
                Gathered::Some(next) => *after = next,
                Gathered::Needs(inner) => open.push((inner, Vec::new())),
            }
        }
        Ok(())
    }

    /// Removes kept names for good whose time is over.
    pub async fn expire_kept(&self) -> Result<u64, MetaError> {
        let now = self.clock.tick();
        Ok(self.purge(now, u64::MAX).await?.names)
    }

    /// Removes kept names for good that expire by `until`, the first ones first, until that gives so many bytes back.
    async fn purge(&self, until: u64, bytes: u64) -> Result<Purged, MetaError> {
        let cred = Cred::root();
        let mut all = Purged::default();
        while all.bytes < bytes {
            let some = self.alone(&cred, |op| purge_oldest(op, until, bytes - all.bytes)).await?;
            if some.names == 0 {
                break;
            }
            all = Purged { names: all.names + some.names, bytes: all.bytes.saturating_add(some.bytes) };
        }
        Ok(all)
    }

    fn has_kept(&self) -> Result<bool, MetaError> {
        let (from, to) = keys::all_kept_until();
        Ok(!self.kv.begin().snapshot_range(&from, &to, 1)?.is_empty())
    }

    /// Has the trash give way where there is little room. Returns whether it had to.
    pub async fn make_room(&self, disks: Space) -> Result<bool, MetaError> {
        let missing = match missing_bytes(disks) {
            // What names take is little, and known to the store alone.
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

/// Ends what is over, until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, manager: Link, report: Arc<Report>, stop: CancellationToken) {
    let last = Arc::new(Mutex::new(Status::idle("the trash is empty")));
    report.tell_of(Shown { name: "trash", throttle: format!("checks every {} s", LOOKS.as_secs()) }, &last);
    loop {
        let work = async {
            meta.expire_kept().await?;
            if !meta.has_kept()? {
                return Ok((Status::idle("the trash is empty"), LOOKS));
            }
            let gives_way = match manager.get_routing(GetRoutingRequest::default()).await {
                Ok(table) => meta.make_room(Space::of(&table)).await?,
                Err(error) => {
                    tracing::debug!(%error, "cannot get disk usage from the manager");
                    false
                }
            };
            Ok::<_, MetaError>(match gives_way {
                true => {
                    let detail = "disks are nearly full: purging the oldest trash entries".into();
                    (Status { activity: Activity::Working, done: 0, total: 0, detail }, SHOWS)
                }
                false => (Status::idle("trash entries are waiting to expire"), LOOKS),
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
                LOOKS
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stop.cancelled() => return,
        }
    }
}
