//! The trash worker, and the preparation of restores. A deleted directory is reassembled before it becomes
//! visible again. Entries are purged when they expire, or earlier when disks are nearly full.

use crate::caller::Caller;
use crate::capacity::space::missing_bytes;
use crate::error::MetaError;
use crate::failures::Failures;
use crate::ops::trash::{Gathered, Purged, Restore, check_restore, gather, purge_oldest};
use crate::perm::Cred;
use crate::scan::PAGE;
use crate::schema::keys;
use crate::txn::Transactor;
use crate::worker::{WorkerStatus, working};
use firefly_control::{Link, Manager, Report, Space, Status};
use firefly_proto::mgmtd::GetRoutingRequest;
use std::time::{Duration, Instant};

/// Time limit for reassembling a directory in one request, because the client is waiting for the reply.
const MAX_GATHER_TIME: Duration = Duration::from_secs(10);

/// Interval between checks of expiry and disk space.
const INTERVAL: Duration = Duration::from_secs(5);

/// Time until freed space is visible: the garbage worker's delay plus the servers' reports.
const FREE_DELAY: Duration = Duration::from_secs(20);

/// Relinks the entries that were deleted together with a directory, within the time limit of one request.
/// An invalid request is reported by the restoring transaction.
pub(crate) async fn prepare_restore(
    txns: &Transactor,
    caller: &Caller,
    wanted: &Restore,
) -> Result<(), MetaError> {
    let began = Instant::now();
    match txns.internal(&caller.cred, |op| check_restore(op, wanted)).await {
        Ok(record) if record.directory.is_some() => {}
        Err(error) if !error.is_answer() => return Err(error),
        _ => return Ok(()),
    }
    // A stack of directories, innermost last, each with its cursor.
    let mut open = vec![(wanted.removed.clone(), Vec::new())];
    while let Some((dir, after)) = open.last_mut().filter(|_| began.elapsed() < MAX_GATHER_TIME) {
        match txns.internal(&caller.cred, |op| gather(op, dir, after)).await? {
            Gathered::All => drop(open.pop()),
            Gathered::Some(next) => *after = next,
            Gathered::Needs(inner) => open.push((inner, Vec::new())),
        }
    }
    Ok(())
}

/// Purges expired trash entries.
pub(crate) async fn expire(txns: &Transactor) -> Result<u64, MetaError> {
    let now = txns.clock().tick();
    let (purged, failures) = purge(txns, now, u64::MAX).await?;
    failures.finish(purged.names)
}

/// Purges trash entries that expire by `until`, earliest first, until `bytes` are freed.
async fn purge(txns: &Transactor, until: u64, bytes: u64) -> Result<(Purged, Failures), MetaError> {
    let (cred, mut all, mut failures) = (Cred::root(), Purged::default(), Failures::default());
    // After a page has failed, its entries are purged one by one, so that only the bad ones stay.
    let (mut rest, mut single_steps) = (keys::all_kept_until(), 0);
    while all.bytes < bytes {
        let mut range = rest.clone();
        if single_steps > 0 {
            let Some((key, _)) = txns.kv().begin().snapshot_range(&rest.0, &rest.1, 1)?.pop() else { break };
            range.1 = keys::after(&key);
            (rest.0, single_steps) = (range.1.clone(), single_steps - 1);
        }
        match txns.internal(&cred, |op| purge_oldest(op, &range, until, bytes - all.bytes)).await {
            Ok(page) if page.names == 0 => break,
            Ok(page) => {
                all = Purged { names: all.names + page.names, bytes: all.bytes.saturating_add(page.bytes) }
            }
            Err(MetaError::Corrupt { .. }) if range == rest => single_steps = PAGE,
            Err(error @ MetaError::Corrupt { .. }) => drop(failures.note::<()>(Err(error))),
            Err(error) => return Err(error),
        }
    }
    Ok((all, failures))
}

fn has_trash(txns: &Transactor) -> Result<bool, MetaError> {
    let (from, to) = keys::all_kept_until();
    Ok(!txns.kv().begin().snapshot_range(&from, &to, 1)?.is_empty())
}

/// Purges the oldest trash entries if disk space is low. Returns whether it purged any.
pub(crate) async fn free_space(txns: &Transactor, disks: Space) -> Result<bool, MetaError> {
    let missing = match missing_bytes(disks) {
        // Only the store knows that its own disk is low, and entries use little of it.
        0 if txns.kv().is_short() => 1,
        missing => missing,
    };
    if missing == 0 {
        return Ok(false);
    }
    // A bad entry is reported when it expires.
    let (Purged { names, bytes }, _) = purge(txns, u64::MAX, missing).await?;
    tracing::info!(names, bytes, missing, "disks are nearly full: purged the oldest trash entries");
    Ok(names > 0)
}

/// Purges entries if disk space is low. Returns the worker's status, and the pause until the next pass.
async fn pass(txns: &Transactor, manager: &Link) -> Result<(Status, Duration), MetaError> {
    if !has_trash(txns)? {
        return Ok((Status::idle("the trash is empty"), INTERVAL));
    }
    let has_purged = match manager.get_routing(GetRoutingRequest::default()).await {
        Ok(table) => free_space(txns, Space::of(&table)).await?,
        Err(error) => {
            tracing::debug!(%error, "cannot get disk usage from the manager");
            false
        }
    };
    Ok(match has_purged {
        true => (working(0, "disks are nearly full: purging the oldest trash entries"), FREE_DELAY),
        false => (Status::idle("trash entries are waiting to expire"), INTERVAL),
    })
}

/// Runs the worker.
pub(crate) async fn run(txns: &Transactor, manager: &Link, report: &Report) {
    let throttle = format!("checks every {} s", INTERVAL.as_secs());
    let worker = WorkerStatus::register(report, "trash", throttle, Status::idle("the trash is empty"));
    loop {
        let mut failures = Failures::default();
        failures.note(expire(txns).await);
        let mut pause = INTERVAL;
        if let Some((status, wanted)) = failures.note(pass(txns, manager).await) {
            worker.set(status);
            pause = wanted;
        }
        if let Err(error) = failures.finish(()) {
            worker.fail("cannot purge an entry of the trash", &error);
        }
        tokio::time::sleep(pause).await;
    }
}
