//! The changes of each rank of a job: which are unsent, and whether one was lost.
//!
//! A rank's processes descend from its shim, and so do their sessions. Each change that such a session makes, and each file
//! that it opens for writing, holds a [`Claim`]. So a flush waits for only the rank's own changes, and writes need no lookup.

use crate::kernel::Operation;
use crate::rank_records::{Presence, Records};
use firefly_types::lock;
use fs3_client::Fs3;
use fs3_client::unsent::{self, Position};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A session's ID can be reused once it has ended, but not so soon.
const MAX_SESSION_AGE: Duration = Duration::from_secs(1);
/// A walk through a process's ancestors starts again if one of them exits meanwhile.
const MAX_WALKS: usize = 16;

tokio::task_local! {
    static CLAIM: Option<Claim>;
}

pub(crate) struct Rank {
    pub(crate) shim: u32,
    records: Records,
    presence: Arc<Presence>,
    fs: Arc<Fs3>,
    changes: Mutex<Changes>,
}

#[derive(Default)]
struct Changes {
    claims: usize,
    /// The deferred changes of the claims that have ended precede it.
    end: Position,
    has_record: bool,
}

impl Rank {
    /// The number of its claims, and the end of its other changes.
    pub(crate) fn unsent(&self) -> (usize, Position) {
        let changes = lock(&self.changes);
        (changes.claims, changes.end)
    }

    /// Removes the record of unsent changes if there are none. Returns whether that is so.
    pub(crate) fn settle(&self) -> bool {
        let mut changes = lock(&self.changes);
        let is_settled = changes.claims == 0 && changes.end.is_reached(&self.fs);
        if is_settled && std::mem::take(&mut changes.has_record) {
            self.records.note_sent(&self.presence);
        }
        is_settled
    }

    fn claim(self: &Arc<Self>) -> Claim {
        let mut changes = lock(&self.changes);
        changes.claims += 1;
        changes.has_record = changes.has_record || self.records.note_unsent(&self.presence);
        Claim(self.clone())
    }
}

/// An operation or an open file through which a rank can change something.
pub(crate) struct Claim(Arc<Rank>);

impl Claim {
    /// Another claim for the rank of the running operation, if that has one.
    pub(crate) fn current() -> Option<Self> {
        CLAIM.try_with(Clone::clone).ok().flatten()
    }

    /// Makes `claim` the current one while an operation is started.
    pub(crate) fn call<T>(claim: Option<Self>, start: impl FnOnce() -> T) -> T {
        CLAIM.sync_scope(claim, start)
    }

    /// Makes the current claim last as long as `operation`.
    pub(crate) fn attach<F: Future>(operation: F) -> impl Future<Output = F::Output> {
        CLAIM.scope(Self::current(), operation)
    }

    pub(crate) fn rank(&self) -> &Arc<Rank> {
        &self.0
    }
}

impl Clone for Claim {
    fn clone(&self) -> Self {
        self.0.claim()
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut changes = lock(&self.0.changes);
        changes.claims -= 1;
        changes.end = Position::current(&self.0.fs);
    }
}

#[derive(Default)]
struct Known {
    /// Each with the time of its lookup.
    sessions: HashMap<i32, (Instant, Option<Arc<Rank>>)>,
    /// By [`Records::id`].
    ranks: HashMap<u64, Arc<Rank>>,
}

/// The ranks that use a mount.
pub(crate) struct Ranks {
    fs: Arc<Fs3>,
    /// Without it, shims flush the whole mount.
    presence: OnceLock<Arc<Presence>>,
    known: Mutex<Known>,
    last_loss: Mutex<Option<(Instant, String)>>,
}

impl Ranks {
    pub(crate) fn new(fs: Arc<Fs3>) -> Arc<Self> {
        Arc::new(Self { fs, presence: OnceLock::new(), known: Mutex::default(), last_loss: Mutex::default() })
    }

    /// Starts to follow ranks. Call it before the first request. `inherited` is [`Ranks::presence_path`] of the previous
    /// process.
    pub(crate) fn start(self: &Arc<Self>, inherited: Option<&Path>) {
        let this = Arc::downgrade(self);
        unsent::on_loss(&self.fs, move |sessions, loss| {
            let Some(this) = this.upgrade() else { return };
            let known = lock(&this.known);
            this.note_loss(sessions.iter().filter_map(|id| known.sessions.get(id)?.1.as_ref()), loss);
        });
        match Presence::open(inherited) {
            Ok(presence) => drop(self.presence.set(Arc::new(presence))),
            Err(error) => warn_untracked(&error),
        }
    }

    /// Lets shims rely on the records, and takes over those of the previous process.
    pub(crate) fn publish(&self, device: &str) {
        let Some(presence) = self.presence.get() else { return };
        presence.publish(device).unwrap_or_else(|error| warn_untracked(&error));
        presence.shims_with_unsent_changes().into_iter().for_each(|shim| drop(self.claim_for(shim)));
    }

    pub(crate) fn presence_path(&self) -> Option<PathBuf> {
        self.presence.get().map(|presence| presence.path())
    }

    /// Records the mount's orderly end. `is_flushed`: no change was left behind, even in files that are still open.
    pub(crate) fn end(&self, is_flushed: bool, is_replaced: bool) {
        let Some(presence) = self.presence.get() else { return };
        for rank in lock(&self.known).ranks.values() {
            if !rank.settle() && is_flushed {
                rank.records.note_sent(presence);
            }
        }
        presence.end(is_replaced);
    }

    /// Notes the use of the mount by the thread's rank. Returns a claim if the operation can change something.
    pub(crate) fn admit(&self, thread: u32, operation: &Operation<'_>) -> Option<Claim> {
        let is_change = match operation {
            Operation::Open { flags } => flags.0 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY,
            Operation::OpenDir => false,
            Operation::Create { .. }
            | Operation::MkNod { .. }
            | Operation::MkDir { .. }
            | Operation::SymLink { .. }
            | Operation::Link { .. }
            | Operation::Unlink { .. }
            | Operation::RmDir { .. }
            | Operation::Rename { .. }
            | Operation::SetAttr(_)
            | Operation::SetXAttr { .. }
            | Operation::RemoveXAttr { .. } => true,
            _ => return None,
        };
        self.of_thread(thread).filter(|_| is_change).map(|rank| rank.claim())
    }

    /// A claim for a file that the shim's rank has opened before a handover.
    pub(crate) fn claim_for(&self, shim: u32) -> Option<Claim> {
        self.of_shim(shim).map(|rank| rank.claim())
    }

    pub(crate) fn of_thread(&self, thread: u32) -> Option<Arc<Rank>> {
        self.presence.get().filter(|_| thread != 0)?;
        // SAFETY: it only takes a number.
        let session = Some(unsafe { libc::getsid(thread.cast_signed()) }).filter(|id| *id > 0)?;
        let cached = lock(&self.known).sessions.get(&session).cloned();
        if let Some((_, rank)) = cached.as_ref().filter(|(at, _)| at.elapsed() < MAX_SESSION_AGE) {
            return rank.clone();
        }
        let Some(rank) = (0..MAX_WALKS).find_map(|_| self.walk(thread)) else { return cached?.1 };
        lock(&self.known).sessions.insert(session, (Instant::now(), rank.clone()));
        rank
    }

    /// Looks for the nearest shim among the thread's ancestors. `None`: one of them has exited meanwhile.
    fn walk(&self, mut process: u32) -> Option<Option<Arc<Rank>>> {
        while process != 0 {
            // Reading `stat` would block while the process closes its files in `exec`.
            let status = firefly_types::procfs::read(&format!("/proc/{process}/status")).ok()?;
            let field =
                |name| status.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u32>().ok());
            if let Some(rank) = self.of_shim(field("Tgid:").filter(|id| *id != 0)?) {
                return Some(Some(rank));
            }
            process = field("PPid:")?;
        }
        Some(None)
    }

    fn of_shim(&self, shim: u32) -> Option<Arc<Rank>> {
        let (presence, records) = (self.presence.get()?, Records::open(shim)?);
        let mut known = lock(&self.known);
        let rank = known.ranks.entry(records.id).or_insert_with(|| {
            records.note_use(presence);
            let (presence, fs) = (presence.clone(), self.fs.clone());
            Arc::new(Rank { shim, records, presence, fs, changes: Mutex::default() })
        });
        Some(rank.clone())
    }

    /// The ranks that may have unsent changes, and whose shims have or had this process ID.
    pub(crate) fn with_shim(&self, shim: u32) -> Vec<Arc<Rank>> {
        lock(&self.known).ranks.values().filter(|rank| rank.shim == shim).cloned().collect()
    }

    /// Records a loss of acknowledged changes, which these ranks and programs outside jobs may have made.
    pub(crate) fn note_loss<'a>(&self, ranks: impl IntoIterator<Item = &'a Arc<Rank>>, loss: &str) {
        ranks.into_iter().for_each(|rank| rank.records.note_loss(loss));
        *lock(&self.last_loss) = Some((Instant::now(), loss.to_owned()));
    }

    /// Sends all changes, for a mount that no longer serves requests.
    pub(crate) async fn flush_client(&self) {
        unsent::flush(&self.fs).await;
    }

    /// As `AffectedProcesses::last_loss`.
    pub(crate) fn last_loss(&self) -> Option<(u64, String)> {
        lock(&self.last_loss).clone().map(|(at, loss)| (at.elapsed().as_millis() as u64, loss))
    }

    /// Updates the records, and forgets the ranks that have nothing unsent. Call it periodically.
    pub(crate) fn settle(&self) {
        let Known { sessions, ranks } = &mut *lock(&self.known);
        // The loss of a deferred change names only its session.
        sessions.retain(|_, (at, rank)| {
            at.elapsed() < MAX_SESSION_AGE || rank.as_ref().is_some_and(|rank| !rank.settle())
        });
        // In this order, because only another reference can make a claim.
        ranks.retain(|_, rank| {
            let is_in_use = Arc::strong_count(rank) > 1;
            !rank.settle() || is_in_use
        });
    }
}

fn warn_untracked(error: &std::io::Error) {
    tracing::warn!(%error, "cannot keep records of jobs in /run; each job will wait for all writes on this mount");
}
