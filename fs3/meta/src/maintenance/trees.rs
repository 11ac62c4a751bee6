//! Recursive directory removal: the scan that precedes it, and the worker that deletes the contents in
//! bounded steps. Progress is stored, so a new leader resumes the work.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::{Op, PAGE};
use crate::ops::acl::with_acl;
use crate::ops::tree::{Survey, delete_page};
use crate::perm::{Cred, Right, S_ISVTX};
use crate::schema::{DentryRecord, InodeRecord, Kind, keys};
use firefly_control::{Activity, Report, Status, Worker};
use firefly_store::Txn;
use firefly_types::InodeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Limit on the keys on which the permission to remove a tree depends, because one transaction checks them
/// all. Each directory adds two. A larger tree must be removed entry by entry.
const MAX_PRECONDITIONS: usize = 32_768;

/// Pause after a failed step.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Meta {
    /// Scans a directory tree that `cred` wants to remove, to count its entries and check the permissions.
    pub(crate) async fn survey(
        &self,
        cred: &Cred,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Survey, MetaError> {
        let mut survey = Survey { names: 1, ..Survey::default() };
        let Some(entry) = self.kv.begin().get(&keys::dentry(parent, name))? else {
            return Err(MetaError::no_entry(parent, name));
        };
        let mut dirs = vec![DentryRecord::decode(&entry)?.inode];
        while let Some(dir) = dirs.pop() {
            survey.note_trash(&mut self.kv.begin(), dir)?;
            let (mut from, to) = keys::dentries(dir);
            let (mut is_first, mut is_others_sticky) = (true, false);
            loop {
                let mut tx = self.kv.begin();
                let page = tx.snapshot_range(&from, &to, PAGE)?;
                let Some((last, _)) = page.last() else { break };
                from = keys::after(last);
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
                if survey.preconditions.len() > MAX_PRECONDITIONS {
                    let (got, most) = (survey.preconditions.len() as u64, MAX_PRECONDITIONS as u64);
                    return Err(MetaError::TooLarge { what: "a directory tree", got, most });
                }
                drop(tx);
                tokio::task::yield_now().await;
            }
        }
        Ok(survey)
    }

    /// Deletes the contents of condemned directories. Returns the number of entries deleted.
    pub async fn delete_condemned(&self) -> Result<u64, MetaError> {
        let removed = AtomicU64::new(0);
        self.delete_condemned_counting(&removed).await?;
        Ok(removed.into_inner())
    }

    async fn delete_condemned_counting(&self, removed: &AtomicU64) -> Result<(), MetaError> {
        let (from, to) = keys::all_condemned();
        loop {
            let next = self.kv.begin().snapshot_range(&from, &to, 1)?;
            let Some((key, _)) = next.first() else { return Ok(()) };
            let dir = keys::condemned_inode(key)?;
            while let Some(names) = self.delete_page(dir).await? {
                removed.fetch_add(names, Ordering::Relaxed);
            }
        }
    }

    /// Runs one step. Returns `None` when the directory is empty and has left the queue.
    async fn delete_page(&self, dir: InodeId) -> Result<Option<u64>, MetaError> {
        let cred = Cred::root();
        let step = |op: &mut Op<'_>| Ok((delete_page(op, dir)?, -op.usage.all.inodes));
        let (has_more, inodes) = self.internal_txn(&cred, step).await?;
        Ok(has_more.then_some(u64::try_from(inodes).unwrap_or(0)))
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
        let inode = with_acl(tx, InodeRecord::decode(id, &held)?)?;
        self.preconditions.push((key, Some(held)));
        Ok(inode)
    }
}

/// The worker's entry in `ff fs workers`.
struct Removal;

impl Worker<AtomicU64> for Removal {
    fn name(&self) -> &'static str {
        "removal"
    }

    fn throttle(&self, _: &AtomicU64) -> String {
        format!("{PAGE} entries at a time")
    }

    fn status(&self, running: &AtomicU64) -> Status {
        match running.load(Ordering::Relaxed) {
            0 => Status::idle("no removed directory has entries left"),
            removed => {
                let detail = "deleting the contents of removed directories".into();
                Status { activity: Activity::Working, done: removed, total: 0, detail }
            }
        }
    }
}

/// Deletes the contents of removed directories until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, report: Arc<Report>, stop: CancellationToken) {
    let removed = Arc::new(AtomicU64::new(0));
    report.add_worker(Removal, &removed);
    loop {
        let pass = tokio::select! {
            pass = meta.delete_condemned_counting(&removed) => pass,
            () = stop.cancelled() => return,
        };
        removed.store(0, Ordering::Relaxed);
        let wakeup = async {
            match pass {
                Ok(()) => meta.condemned.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "cannot delete the contents of a removed directory; retrying later");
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
