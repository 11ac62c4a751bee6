//! Directories that are removed with everything in them: what has to be known before, and the worker that removes what they
//! held, in bounded steps. The store says what is left, so a new server goes on where the last one ended.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::{Op, PAGE};
use crate::ops::acl::with_list;
use crate::ops::tree::{Survey, take_apart};
use crate::perm::{Cred, Right, S_ISVTX};
use crate::schema::{DentryRecord, InodeRecord, Kind, keys};
use firefly_control::{Activity, Report, Status, Worker};
use firefly_store::Txn;
use firefly_types::InodeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Most keys that the right to remove a tree may rest on: one transaction looks at all of them. Two for each directory;
/// whoever removes more removes them one by one.
const MOST_GROUNDS: usize = 32_768;

/// Pause after a step that failed.
const AGAIN: Duration = Duration::from_secs(1);

impl Meta {
    /// Looks at everything in a directory that `cred` wants to remove: how much it is, and whether they may.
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
                    let inode = survey.rest_on(&mut tx, dir)?;
                    // A name that comes later may be somebody else's.
                    let times = keys::dir_times(dir);
                    let held = tx.get(&times)?;
                    survey.grounds.push((times, held));
                    for right in [Right::Read, Right::Write, Right::Execute] {
                        cred.need(&inode, right)?;
                    }
                    is_others_sticky = inode.mode & S_ISVTX != 0 && !cred.owns(&inode);
                }
                for (_, value) in &page {
                    let entry = DentryRecord::decode(value)?;
                    if is_others_sticky && !cred.owns(&survey.rest_on(&mut tx, entry.inode)?) {
                        let wanted = "remove another user's entry from a sticky directory";
                        return Err(MetaError::Permission { uid: cred.uid, wanted });
                    }
                    dirs.extend((entry.kind == Kind::Directory).then_some(entry.inode));
                }
                survey.names += page.len() as u64;
                if survey.grounds.len() > MOST_GROUNDS {
                    let (got, most) = (survey.grounds.len() as u64, MOST_GROUNDS as u64);
                    return Err(MetaError::TooLarge { what: "a directory tree", got, most });
                }
                drop(tx);
                tokio::task::yield_now().await;
            }
        }
        Ok(survey)
    }

    /// Removes what condemned directories hold. Returns how many names that were.
    pub async fn dismantle(&self) -> Result<u64, MetaError> {
        let removed = AtomicU64::new(0);
        self.dismantle_counting(&removed).await?;
        Ok(removed.into_inner())
    }

    async fn dismantle_counting(&self, removed: &AtomicU64) -> Result<(), MetaError> {
        let (from, to) = keys::all_condemned();
        loop {
            let next = self.kv.begin().snapshot_range(&from, &to, 1)?;
            let Some((key, _)) = next.first() else { return Ok(()) };
            let dir = keys::condemned_inode(key)?;
            while let Some(names) = self.take_apart(dir).await? {
                removed.fetch_add(names, Ordering::Relaxed);
            }
        }
    }

    /// One step. `None`: the directory held nothing any more, and is forgotten.
    async fn take_apart(&self, dir: InodeId) -> Result<Option<u64>, MetaError> {
        let cred = Cred::root();
        let step = |op: &mut Op<'_>| Ok((take_apart(op, dir)?, -op.usage.all.inodes));
        let (has_more, inodes) = self.alone(&cred, step).await?;
        Ok(has_more.then_some(u64::try_from(inodes).unwrap_or(0)))
    }
}

impl Survey {
    fn note_trash(&mut self, tx: &mut Txn, dir: InodeId) -> Result<(), MetaError> {
        let Some(stored) = tx.snapshot_get(&keys::inode(dir))? else { return Ok(()) };
        self.retention.add(tx, &InodeRecord::decode(dir, &stored)?)
    }

    /// The inode as it is stored now; the removal goes through only if it still is so then.
    fn rest_on(&mut self, tx: &mut Txn, id: InodeId) -> Result<InodeRecord, MetaError> {
        let key = keys::inode(id);
        let held = tx.get(&key)?.ok_or(MetaError::NoInode(id))?;
        let inode = with_list(tx, InodeRecord::decode(id, &held)?)?;
        self.grounds.push((key, Some(held)));
        Ok(inode)
    }
}

/// The worker, as people see it.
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

/// Removes what removed directories held, until `stop`.
pub(crate) async fn run(meta: Arc<Meta>, report: Arc<Report>, stop: CancellationToken) {
    let removed = Arc::new(AtomicU64::new(0));
    report.tell_of(Removal, &removed);
    loop {
        let pass = tokio::select! {
            pass = meta.dismantle_counting(&removed) => pass,
            () = stop.cancelled() => return,
        };
        removed.store(0, Ordering::Relaxed);
        let news = async {
            match pass {
                Ok(()) => meta.condemned.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "cannot delete the contents of a removed directory; retrying later");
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
