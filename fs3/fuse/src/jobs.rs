//! The mount's services for node agents: evidence of faults, and the last changes of programs that have ended.

use crate::fs::Core;
use crate::handles::Opened;
use crate::kernel::{Notifier, ProcessLog};
use crate::mount::Mounted;
use crate::rank_records::shim_of;
use crate::ranks::{Claim, Rank, Ranks};
use firefly_types::attempts::AffectedProcesses;
use fs3_client::{FsError, unsent};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A call that takes this long counts as waiting for storage.
const MIN_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The limit on a flush at a rank's exit. After it, the job's next attempt needs a fence.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The list must fit in an extended attribute.
const MAX_LOCK_HOLDERS: usize = 16;

/// A mount's side of the fences of job attempts. It does not keep the mount alive.
#[derive(Clone)]
pub struct JobChanges {
    core: Weak<Core>,
    ranks: Arc<Ranks>,
}

impl Mounted {
    /// The changes of jobs on the mount.
    pub fn job_changes(&self) -> JobChanges {
        JobChanges { core: Arc::downgrade(&self.core), ranks: self.core.ranks.clone() }
    }
}

impl JobChanges {
    /// Sends the changes of a rank whose processes have ended, however long that takes. Without the rank's
    /// [`record_dir`](firefly_types::attempts::record_dir), it sends those of all programs.
    pub async fn flush(&self, record_dir: Option<&Path>) {
        let Some(core) = self.core.upgrade() else { return self.ranks.flush_client().await };
        match record_dir.and_then(shim_of).filter(|_| self.ranks.presence_path().is_some()) {
            Some(shim) => {
                for rank in self.ranks.with_shim(shim) {
                    core.flush_rank(&rank).await;
                }
            }
            None => core.flush_all().await,
        }
    }

    /// Tells shims that the mount has ended in an orderly way, whether it has sent everything, and whether another
    /// mount has taken its place.
    pub fn end(&self, is_flushed: bool, is_replaced: bool) {
        self.ranks.end(is_flushed, is_replaced);
    }
}

impl Core {
    /// Samples the waiting processes.
    pub(crate) fn affected(&self, kernel: &Notifier) -> AffectedProcesses {
        let connection = kernel.connection();
        let mut threads = connection.as_ref().map(|all| all.waiting_threads(MIN_WAIT)).unwrap_or_default();
        if !self.fs.is_connected() || self.fs.longest_wait().is_some_and(|wait| wait.duration >= MIN_WAIT) {
            // Their requests are of unknown age.
            threads.extend(self.rings.processes(|ring| ring.is_busy()));
            threads.iter().for_each(|thread| self.delayed.record(*thread));
        }
        let waiting = ProcessLog::default();
        threads.into_iter().for_each(|thread| waiting.record(thread));
        let holders = connection.iter().flat_map(|all| all.lock_holders(MIN_WAIT)).take(MAX_LOCK_HOLDERS);
        AffectedProcesses {
            waiting: waiting.recent(),
            delayed: self.delayed.recent(),
            failed: kernel.failed().recent(),
            lock_holders: holders.map(|(thread, operation)| (thread, operation.to_owned())).collect(),
            last_loss: self.ranks.last_loss(),
        }
    }

    /// Sends the changes of all programs that have ended by now. A ring stays open until its requests are complete.
    pub(crate) async fn flush_all(&self) {
        let connection = || self.notifier().and_then(Notifier::connection);
        let current = || connection().map(|all| all.possible_late_changes()).unwrap_or_default();
        let calls = current();
        while !calls.is_disjoint(&current()) || !self.rings.processes(|ring| ring.has_exited()).is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for inode in self.mappings.merging_files() {
            self.mappings.merged(inode).await;
        }
        unsent::flush(&self.fs).await;
    }

    /// Waits until the changes of a rank whose processes have ended are sent, or recorded as lost. It may be cancelled.
    pub(crate) async fn flush_rank(&self, rank: &Arc<Rank>) {
        // The shim still has the output file open, and the kernel can delay the release of any file. But it writes the
        // pages of a mapping back first, so only that release shows that they have arrived.
        let is_idle = |file: &Arc<Opened>| {
            file.claim.as_ref().is_some_and(|claim| Arc::ptr_eq(claim.rank(), rank))
                // The table of open files has the other reference, and a running operation would have a third.
                && Arc::strong_count(file) == 2
                && !(file.may_read && self.mappings.may_have_dirty_pages(file.inode_id()))
        };
        let (files, end) = loop {
            let idle: Vec<_> = self.files.all().into_iter().map(|(_, file)| file).filter(is_idle).collect();
            match rank.unsent() {
                (claims, end) if claims == idle.len() => break (idle, end),
                _ => drop(idle),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let start = |file: Arc<Opened>| {
            let ranks = self.ranks.clone();
            tokio::spawn(async move { file.note_close(&ranks, &unsent::flush_file(&file).await) })
        };
        futures::future::join_all(files.into_iter().map(start)).await;
        end.flush(&self.fs).await;
        rank.settle();
    }

    /// Closes a file that the kernel has released. A rank's claim on it lasts until its last write is sent.
    pub(crate) async fn close(&self, file: &Arc<Opened>) -> Result<(), FsError> {
        // The write of a killed program can continue after the close.
        let is_busy = || Arc::strong_count(file) > 1;
        let was_busy = is_busy();
        let closed = file.close().await;
        file.note_close(&self.ranks, &closed);
        if file.claim.is_some() && (was_busy || closed.is_err()) {
            while is_busy() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            file.note_close(&self.ranks, &unsent::flush_file(file).await);
        }
        closed
    }

    /// Records a failed writeback of a mapping's pages. It can come through any handle of the file, and fails no call.
    pub(crate) fn note_failed_writeback(&self, inode: u64) {
        let files = self.files.all();
        let claims =
            files.iter().filter(|(_, file)| file.inode_id() == inode).flat_map(|(_, file)| &file.claim);
        let loss = format!("cannot write back the mapped pages of inode {inode}");
        self.ranks.note_loss(claims.map(Claim::rank), &loss);
    }
}
