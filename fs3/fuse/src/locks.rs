//! Locks of flock(2) and fcntl(2), which hold on all nodes.
//!
//! The kernel leaves two things to the mount: the locks of a process on a file end with any close of that file by it,
//! and those of an open file description with its last close. Whoever has lost its locks, since this node was cut off
//! for too long, gets EIO for everything that it does with the descriptor that it took them with.

use crate::fs::Core;
use crate::kernel::{Errno, FileHandle, INodeNo, Lock, LockKind, ReplyGetLk, ReplySetLk, Request};
use fs3_client::{FileLock, Fs3, LockError, LockFamily, LockMode, LockOwner, LockRange, LockSession};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// Longest wait for the server's answer whether there are locks.
const ANSWER: Duration = Duration::from_secs(5);

/// How long a lock may outlast the close of its file.
const CLOSING: Duration = Duration::from_millis(20);

/// Through which open file somebody took locks.
struct Taken {
    file: u64,
    of: LockOwner,
    tenure: Arc<LockSession>,
}

/// [`Taken`] for another process.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TakenState {
    #[prost(uint64, tag = "1")]
    file: u64,
    #[prost(uint64, tag = "2")]
    inode: u64,
    #[prost(bool, tag = "3")]
    whole: bool,
    #[prost(uint64, tag = "4")]
    owner: u64,
    #[prost(bool, tag = "5")]
    is_lost: bool,
}

/// While this is there, requests that wait for a lock do not ask the server for it.
pub(crate) struct StandBy<'a>(&'a Locked);

impl Drop for StandBy<'_> {
    fn drop(&mut self) {
        self.0.stands_by.send_replace(false);
    }
}

/// The open files of this mount that locks were taken with.
pub(crate) struct Locked {
    by_inode: Mutex<HashMap<u64, Vec<Taken>>>,
    /// Inodes in there: most mounts have none, and their reads and writes need not look.
    count: AtomicUsize,
    is_everywhere: bool,
    stands_by: watch::Sender<bool>,
    /// Requests that do.
    standing_by: AtomicUsize,
}

/// Whether the cluster has locks. Its servers may be of the first release, which leaves them to each node's kernel.
pub(crate) fn are_offered(fs: &Arc<Fs3>, runtime: &tokio::runtime::Handle) -> bool {
    let (fs, (tell, hear)) = (fs.clone(), std::sync::mpsc::channel());
    runtime.spawn(async move { tell.send(fs.offers_locks().await) });
    // Programs must not be told that they have a lock if that cannot be known.
    hear.recv_timeout(ANSWER).unwrap_or(true)
}

fn family(flock: bool) -> LockFamily {
    if flock { LockFamily::Whole } else { LockFamily::Records }
}

fn owner(ino: INodeNo, lock: &Lock) -> LockOwner {
    LockOwner { inode: ino.0, family: family(lock.flock), owner: lock.owner.0 }
}

fn range(lock: &Lock) -> Option<LockRange> {
    if lock.flock { Some(LockRange::ALL) } else { LockRange::new(lock.start, lock.end) }
}

fn errno(error: &LockError) -> Errno {
    if let LockError::Failed(error) = error {
        tracing::warn!(%error, "file lock request failed");
    }
    Errno::from_i32(error.errno())
}

impl Locked {
    pub(crate) fn new(is_everywhere: bool) -> Self {
        Self {
            by_inode: Mutex::default(),
            count: AtomicUsize::new(0),
            is_everywhere,
            stands_by: watch::Sender::new(false),
            standing_by: AtomicUsize::new(0),
        }
    }

    /// Takes the requests that wait for a lock out of the server's queues, and leaves them unanswered.
    pub(crate) fn stand_by(&self) -> StandBy<'_> {
        self.stands_by.send_replace(true);
        StandBy(self)
    }

    pub(crate) fn standing_by(&self) -> usize {
        self.standing_by.load(Ordering::SeqCst)
    }

    async fn until_stands_by(&self, is_so: bool) {
        // The sender is ours, so there is no error.
        let _ = self.stands_by.subscribe().wait_for(|stands_by| *stands_by == is_so).await;
    }

    pub(crate) fn state(&self) -> Vec<TakenState> {
        let state = |Taken { file, of, tenure }: &Taken| TakenState {
            file: *file,
            inode: of.inode,
            whole: of.family == LockFamily::Whole,
            owner: of.owner,
            is_lost: tenure.is_lost(),
        };
        self.lock().values().flatten().map(state).collect()
    }

    /// `tenure`: of those that are not lost.
    pub(crate) fn inherit(&self, taken: &[TakenState], tenure: &Arc<LockSession>) {
        for &TakenState { file, inode, whole, owner, is_lost } in taken {
            let tenure = if is_lost { Arc::new(LockSession::lost()) } else { tenure.clone() };
            self.note(file, LockOwner { inode, family: family(whole), owner }, tenure);
        }
    }

    /// Whether locks hold on all nodes: the kernel passes them on.
    pub(crate) fn is_everywhere(&self) -> bool {
        self.is_everywhere
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Vec<Taken>>> {
        self.by_inode.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, file: u64, of: LockOwner, tenure: Arc<LockSession>) {
        let mut by_inode = self.lock();
        let taken = by_inode.entry(of.inode).or_default();
        taken.retain(|taken| taken.file != file || taken.of != of);
        taken.push(Taken { file, of, tenure });
        self.count.store(by_inode.len(), Ordering::Release);
    }

    /// Takes out what `ends` says, and returns whose locks that were.
    fn end(&self, inode: u64, ends: impl Fn(&Taken) -> bool) -> Vec<LockOwner> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }
        let mut by_inode = self.lock();
        let Some(taken) = by_inode.get_mut(&inode) else { return Vec::new() };
        let ended: Vec<LockOwner> = taken.iter().filter(|taken| ends(taken)).map(|taken| taken.of).collect();
        taken.retain(|taken| !ends(taken));
        if taken.is_empty() {
            by_inode.remove(&inode);
        }
        self.count.store(by_inode.len(), Ordering::Release);
        ended
    }

    /// The tenure of locks that were taken with this open file, if it is not certain that they still hold.
    pub(crate) fn doubt(&self, inode: u64, file: u64) -> Option<Arc<LockSession>> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let by_inode = self.lock();
        let mut of_file = by_inode.get(&inode)?.iter().filter(|taken| taken.file == file);
        of_file.find(|taken| !taken.tenure.is_valid()).map(|taken| taken.tenure.clone())
    }
}

impl Core {
    /// Waits until it is certain that locks taken with this open file still hold. False: they are lost.
    pub(crate) async fn may_use(&self, inode: u64, file: u64) -> bool {
        match self.locked.doubt(inode, file) {
            Some(tenure) => tenure.wait_valid().await,
            None => true,
        }
    }

    pub(crate) async fn getlk(&self, ino: INodeNo, lock: Lock, reply: ReplyGetLk) {
        let Some(range) = range(&lock) else { return reply.error(Errno::EINVAL) };
        let mode = if lock.kind == LockKind::Write { LockMode::Exclusive } else { LockMode::Shared };
        let wanted = FileLock { range, mode, pid: lock.pid };
        match self.fs.get_lock(owner(ino, &lock), wanted).await {
            Ok(None) => reply.conflict(None),
            Ok(Some(found)) => {
                let kind = if found.mode == LockMode::Exclusive { LockKind::Write } else { LockKind::Read };
                let (start, end, pid) = (found.range.first, found.range.last, found.pid);
                reply.conflict(Some(&Lock { start, end, kind, pid, ..lock }));
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    pub(crate) async fn setlk(
        &self,
        request: Request,
        ino: INodeNo,
        file: FileHandle,
        lock: Lock,
        waits: bool,
        reply: ReplySetLk,
    ) {
        let (of, Some(range)) = (owner(ino, &lock), range(&lock)) else { return reply.error(Errno::EINVAL) };
        if !self.may_use(ino.0, file.0).await {
            return reply.error(Errno::EIO);
        }
        let mode = match lock.kind {
            LockKind::Read => LockMode::Shared,
            LockKind::Write => LockMode::Exclusive,
            LockKind::Unlock => {
                return match self.give_back(of, range).await {
                    // Given back, whether or not somebody waits for the answer.
                    Ok(()) => drop(reply.ok()),
                    Err(error) => reply.error(errno(&error)),
                };
            }
        };
        let wanted = FileLock { range, mode, pid: lock.pid };
        // Only waiting is interrupted: a lock that is free, or not, is not worth asking for twice.
        let mut result = match waits {
            true => self.wait_for_lock(&request, of, wanted).await,
            false => self.fs.lock(of, wanted, false, std::future::pending()).await,
        };
        if lock.flock && matches!(result, Err(LockError::Conflict)) {
            // The kernel does not wait for the mount when a file is closed: its lock may be about to go.
            let closing = tokio::time::sleep(CLOSING);
            result = self.fs.lock(of, wanted, true, closing).await.map_err(|_| LockError::Conflict);
        }
        match result {
            Ok(tenure) => {
                self.locked.note(file.0, of, tenure);
                if !reply.ok() {
                    // The program has died while it waited, and may have closed its files already.
                    if let Err(error) = self.give_back(of, range).await {
                        tracing::warn!(inode = ino.0, %error, "cannot release the lock of a killed process yet");
                    }
                }
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    async fn wait_for_lock(
        &self,
        request: &Request,
        of: LockOwner,
        wanted: FileLock,
    ) -> Result<Arc<LockSession>, LockError> {
        let locked = &self.locked;
        loop {
            while *locked.stands_by.borrow() {
                locked.standing_by.fetch_add(1, Ordering::SeqCst);
                locked.until_stands_by(false).await;
                locked.standing_by.fetch_sub(1, Ordering::SeqCst);
            }
            let mut stands_by = false;
            let interrupted = async {
                tokio::select! {
                    () = request.interrupted() => {}
                    () = locked.until_stands_by(true) => stands_by = true,
                }
            };
            match self.fs.lock(of, wanted, true, interrupted).await {
                Err(LockError::Interrupted) if stands_by && !request.is_interrupted() => {}
                result => return result,
            }
        }
    }

    async fn give_back(&self, of: LockOwner, range: LockRange) -> Result<(), LockError> {
        let result = self.fs.unlock(of, range).await;
        if !self.fs.holds_lock(of) {
            self.locked.end(of.inode, |taken| taken.of == of);
        }
        result
    }

    async fn end_locks(&self, inode: u64, ends: impl Fn(&Taken) -> bool) {
        for of in self.locked.end(inode, ends) {
            if let Err(error) = self.fs.release_owner(of).await {
                tracing::warn!(inode, %error, "cannot release the locks of a closed file yet");
            }
        }
    }

    /// A process closes a descriptor: it has no record locks on the file any more.
    pub(crate) async fn closes(&self, inode: u64, process: u64) {
        let is_its = |taken: &Taken| taken.of.family == LockFamily::Records && taken.of.owner == process;
        self.end_locks(inode, is_its).await;
    }

    /// Nobody has the open file any more.
    pub(crate) async fn closed(&self, inode: u64, file: u64) {
        self.end_locks(inode, |taken| taken.file == file).await;
    }
}
