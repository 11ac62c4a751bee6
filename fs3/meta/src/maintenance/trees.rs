//! Recursive directory removal: the scan that precedes it, and the worker that deletes the contents in
//! bounded steps. Progress is stored, so a new leader resumes the work.

use crate::error::MetaError;
use crate::failures::Failures;
use crate::limits::check_limit;
use crate::op::Op;
use crate::ops::acl::with_acl;
use crate::ops::tree::{Survey, delete_page};
use crate::perm::{Cred, Right, S_ISVTX};
use crate::scan::{PAGE, Scan};
use crate::schema::{DentryRecord, InodeRecord, Kind, keys};
use crate::txn::Transactor;
use crate::worker::{WorkerStatus, working};
use firefly_control::{Report, Status};
use firefly_store::Txn;
use firefly_types::InodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Limit on the keys on which the permission to remove a tree depends, because one transaction checks them
/// all. Each directory adds two. A larger tree must be removed entry by entry.
const MAX_PRECONDITIONS: usize = 32_768;

/// Pause after a failed step.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Scans a directory tree that `cred` wants to remove, to count its entries and check the permissions.
pub(crate) async fn survey(
    txns: &Transactor,
    cred: &Cred,
    parent: InodeId,
    name: &[u8],
) -> Result<Survey, MetaError> {
    let mut survey = Survey { names: 1, ..Survey::default() };
    let Some(entry) = txns.kv().begin().get(&keys::dentry(parent, name))? else {
        return Err(MetaError::no_entry(parent, name));
    };
    let mut dirs = vec![DentryRecord::decode(&entry)?.inode];
    while let Some(dir) = dirs.pop() {
        // Empty directories have no page to yield after.
        tokio::task::consume_budget().await;
        survey.note_trash(&mut txns.kv().begin(), dir)?;
        let mut scan = Scan::new(keys::dentries(dir));
        let (mut is_first, mut is_others_sticky) = (true, false);
        loop {
            let mut tx = txns.kv().begin();
            let Some(page) = scan.next_page_in(&tx)? else { break };
            if std::mem::take(&mut is_first) && !cred.is_root() {
                let inode = survey.depend_on(&mut tx, dir)?;
                // An entry that is created later may belong to another user.
                let times = keys::dir_times(dir);
                let held = tx.get(&times)?;
                survey.preconditions.push((times, held));
                for right in [Right::Read, Right::Write, Right::Execute] {
                    cred.need(&inode, right)?;
                }
                is_others_sticky = inode.mode & S_ISVTX != 0 && !cred.owns(&inode);
            }
            for (_, value) in &page {
                let entry = DentryRecord::decode(value)?;
                if is_others_sticky && !cred.owns(&survey.depend_on(&mut tx, entry.inode)?) {
                    let wanted = "remove another user's entry from a sticky directory";
                    return Err(MetaError::Permission { uid: cred.uid, wanted });
                }
                dirs.extend((entry.kind == Kind::Directory).then_some(entry.inode));
            }
            survey.names += page.len() as u64;
            check_limit("a directory tree", survey.preconditions.len(), MAX_PRECONDITIONS)?;
            drop(tx);
            tokio::task::yield_now().await;
        }
    }
    Ok(survey)
}

/// Deletes the contents of condemned directories. Returns the number of entries deleted, and reports it to `progress` after
/// each step.
pub(crate) async fn delete_condemned(txns: &Transactor, progress: impl Fn(u64)) -> Result<u64, MetaError> {
    let ((from, to), root, mut removed) = (keys::all_condemned(), Cred::root(), 0);
    let (mut failed, mut failures) = (BTreeSet::new(), Failures::default());
    loop {
        // Each step may condemn subdirectories, which can have lower keys.
        let next = txns.kv().begin().snapshot_range(&from, &to, failed.len() + 1)?;
        let Some((key, _)) = next.into_iter().find(|(key, _)| !failed.contains(key)) else {
            return failures.finish(removed);
        };
        let dir = keys::condemned_inode(&key)?;
        let step = |op: &mut Op<'_>| Ok((delete_page(op, dir)?, -op.usage.all.inodes));
        loop {
            match failures.note(txns.internal(&root, step).await) {
                Some((true, inodes)) => removed += u64::try_from(inodes).unwrap_or(0),
                Some((false, _)) => break,
                None => {
                    failed.insert(key);
                    break;
                }
            }
            progress(removed);
        }
    }
}

impl Survey {
    fn note_trash(&mut self, tx: &mut Txn, dir: InodeId) -> Result<(), MetaError> {
        let Some(stored) = tx.snapshot_get(&keys::inode(dir))? else { return Ok(()) };
        self.retention.add(tx, &InodeRecord::decode(dir, &stored)?)
    }

    /// Reads an inode, and makes the removal conditional on its record staying unchanged.
    fn depend_on(&mut self, tx: &mut Txn, id: InodeId) -> Result<InodeRecord, MetaError> {
        let key = keys::inode(id);
        let held = tx.get(&key)?.ok_or(MetaError::NoInode(id))?;
        let inode = with_acl(|key| Ok(tx.get(key)?), InodeRecord::decode(id, &held)?)?;
        self.preconditions.push((key, Some(held)));
        Ok(inode)
    }
}

/// Deletes the contents of directories as they are removed.
pub(crate) async fn run(txns: &Transactor, report: &Report) {
    let idle = || Status::idle("no removed directory has entries left");
    let status = WorkerStatus::register(report, "removal", format!("{PAGE} entries at a time"), idle());
    let progress = |removed| match removed {
        0 => status.set(idle()),
        _ => status.set(working(removed, "deleting the contents of removed directories")),
    };
    loop {
        let pass = delete_condemned(txns, progress).await;
        progress(0);
        match pass {
            Ok(_) => txns.wait_for_condemned().await,
            Err(error) => {
                status.fail("cannot delete the contents of a removed directory", &error);
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
