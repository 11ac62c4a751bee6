//! The worker that counts existing files towards a new quota, in bounded steps. Its progress is stored, so a
//! new leader resumes it.

use crate::capacity::quotas::Quotas;
use crate::error::MetaError;
use crate::failures::Failures;
use crate::op::Op;
use crate::ops::quota::{count_page, move_inode, move_page};
use crate::perm::Cred;
use crate::schema::{Limited, QuotaRecord, Work, keys};
use crate::txn::Transactor;
use crate::worker::{WorkerStatus, working};
use firefly_control::{Report, Status};
use firefly_types::InodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Pause after a failed step.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Completes the usage of every quota that has a pending scan.
pub(crate) async fn count(txns: &Transactor, quotas: &Quotas) -> Result<(), MetaError> {
    let (mut failed, mut failures) = (BTreeSet::new(), Failures::default());
    loop {
        let is_next = |(number, record, _): &(u64, QuotaRecord, _)| match record.work {
            _ if failed.contains(number) => false,
            // Nested quotas pass files to each other, so the usage of both must be complete.
            Work::Join(other) | Work::Leave(other) => !failed.contains(&other),
            work => work != Work::Done,
        };
        let Some((number, record, _)) = quotas.all().into_iter().find(is_next) else {
            return failures.finish(());
        };
        match count_one(txns, quotas, number, record).await {
            Err(error @ MetaError::Corrupt { .. }) => {
                failed.insert(number);
                failures.note::<()>(Err(error));
            }
            result => result?,
        }
    }
}

async fn count_one(
    txns: &Transactor,
    quotas: &Quotas,
    number: u64,
    record: QuotaRecord,
) -> Result<(), MetaError> {
    // Wait for operations that started before the quota existed.
    quotas.settled().await;
    let cred = Cred::root();
    match (record.of, record.work) {
        (Limited::Directory(dir), Work::Join(from)) => move_tree(txns, dir, (from, number)).await?,
        (Limited::Directory(dir), Work::Leave(to)) => {
            move_tree(txns, dir, (number, to)).await?;
            txns.internal(&cred, |op| {
                op.tx.delete(&keys::quota(number));
                Ok(())
            })
            .await?;
            quotas.forget(number);
            return Ok(());
        }
        _ => while !txns.internal(&cred, |op| count_page(op, number)).await? {},
    }
    let done = txns.internal(&cred, |op| {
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
        Some(record) => quotas.put(number, record),
        None => quotas.forget(number),
    }
    Ok(())
}

/// Snapshots count for no quota, so they need no copy of each inode.
fn invisible<'a, 'b>(op: &'a mut Op<'b>) -> &'a mut Op<'b> {
    op.is_invisible = true;
    op
}

/// Moves a whole tree to another quota. It repeats until a pass changes nothing, to catch concurrent
/// renames.
async fn move_tree(txns: &Transactor, top: InodeId, (from, to): (u64, u64)) -> Result<(), MetaError> {
    let cred = Cred::root();
    loop {
        let mut has_changed = txns.internal(&cred, |op| move_inode(invisible(op), top, (from, to))).await?;
        let mut dirs = vec![top];
        while let Some(dir) = dirs.pop() {
            let mut after = Some(Vec::new());
            while let Some(cursor) = after {
                let (changed, subdirs, next) =
                    txns.internal(&cred, |op| move_page(invisible(op), dir, (from, to), &cursor)).await?;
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

/// Scans whenever a quota is added or removed.
pub(crate) async fn run(txns: &Transactor, quotas: &Quotas, report: &Report) {
    let idle = || Status::idle("all quota usage is counted");
    let status = WorkerStatus::register(report, "quotas", "a few hundred entries at a time".into(), idle());
    loop {
        status.set(working(0, "counting the usage of existing files"));
        let counted = count(txns, quotas).await;
        status.set(idle());
        match counted {
            Ok(()) => quotas.wait_for_work().await,
            Err(error) => {
                status.fail("cannot count the usage of a quota", &error);
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
