//! Cluster-wide flock(2) and fcntl(2) locks.
//!
//! The kernel leaves two rules to the mount. Any close of a file releases the process's record
//! locks on it, and the last close releases the locks of the open file description. If locks are
//! lost because this node was unreachable for too long, all I/O on the descriptor that took them
//! fails with EIO.

use crate::fs::Core;
use crate::kernel::{Errno, FileHandle, INodeNo, Lock, LockKind, ReplyGetLk, ReplySetLk, Request};
use crate::mappings::PAGE_BYTES;
use fs3_client::{FileLock, LockError, LockFamily, LockMode, LockOwner, LockRange, LockSession};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// How long a lock may outlast the close of its file.
const CLOSE_GRACE: Duration = Duration::from_millis(20);

/// A lock owner, and the open file through which it took locks.
struct HeldLock {
    file: u64,
    of: LockOwner,
    session: Arc<LockSession>,
    /// The owner has marked the file as [shared memory](crate::shared_memory).
    has_mark: bool,
}

/// [`HeldLock`] in the handover state.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HeldLockState {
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

/// While this exists, blocked lock requests are withdrawn from the server.
pub(crate) struct SuspendGuard<'a>(&'a FileLocks);

impl Drop for SuspendGuard<'_> {
    fn drop(&mut self) {
        self.0.is_suspended.send_replace(false);
    }
}

/// The open files of this mount through which locks were taken.
#[derive(Default)]
pub(crate) struct FileLocks {
    by_inode: Mutex<HashMap<u64, Vec<HeldLock>>>,
    /// The size of `by_inode`. It is usually 0, and reads and writes then skip the mutex.
    count: AtomicUsize,
    is_suspended: watch::Sender<bool>,
    /// Blocked requests that are withdrawn.
    suspended_requests: AtomicUsize,
}

fn family(flock: bool) -> LockFamily {
    if flock { LockFamily::Flock } else { LockFamily::Posix }
}

fn owner(ino: INodeNo, lock: &Lock) -> LockOwner {
    LockOwner { inode: ino.0, family: family(lock.flock), owner: lock.owner.0 }
}

fn range(lock: &Lock) -> Option<LockRange> {
    if lock.flock { Some(LockRange::ALL) } else { LockRange::new(lock.start, lock.end) }
}

/// The owner of this node's reservation of [shared memory](crate::shared_memory).
pub(crate) fn reserver(inode: u64) -> LockOwner {
    LockOwner { inode, family: LockFamily::Flock, owner: u64::MAX }
}

/// Whether the lock has the range with which programs mark shared memory.
fn is_mark_range(lock: &Lock) -> bool {
    !lock.flock && lock.start == lock.end && lock.start < PAGE_BYTES as u64
}

fn is_mark(lock: &Lock) -> bool {
    is_mark_range(lock) && lock.kind == LockKind::Read
}

pub(crate) fn errno(error: &LockError) -> Errno {
    if let LockError::Failed(error) = error {
        tracing::warn!(%error, "file lock request failed");
    }
    Errno::from_i32(error.errno())
}

impl FileLocks {
    /// Withdraws blocked lock requests from the server's queues and leaves them unanswered.
    pub(crate) fn suspend(&self) -> SuspendGuard<'_> {
        self.is_suspended.send_replace(true);
        SuspendGuard(self)
    }

    pub(crate) fn suspended_requests(&self) -> usize {
        self.suspended_requests.load(Ordering::SeqCst)
    }

    async fn until_suspended(&self, expected: bool) {
        // This object owns the sender, so it cannot fail.
        let _ = self.is_suspended.subscribe().wait_for(|is_suspended| *is_suspended == expected).await;
    }

    pub(crate) fn state(&self) -> Vec<HeldLockState> {
        let state = |HeldLock { file, of, session, .. }: &HeldLock| HeldLockState {
            file: *file,
            inode: of.inode,
            whole: of.family == LockFamily::Flock,
            owner: of.owner,
            is_lost: session.is_lost(),
        };
        self.lock().values().flatten().map(state).collect()
    }

    /// `session` applies to the locks that are not lost.
    pub(crate) fn inherit(&self, held: &[HeldLockState], session: &Arc<LockSession>) {
        for &HeldLockState { file, inode, whole, owner, is_lost } in held {
            let session = if is_lost { Arc::new(LockSession::lost()) } else { session.clone() };
            self.record(file, LockOwner { inode, family: family(whole), owner }, session, false);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Vec<HeldLock>>> {
        self.by_inode.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, file: u64, of: LockOwner, session: Arc<LockSession>, is_mark: bool) {
        let mut by_inode = self.lock();
        let held = by_inode.entry(of.inode).or_default();
        let had_mark =
            held.extract_if(.., |held| held.file == file && held.of == of).any(|held| held.has_mark);
        held.push(HeldLock { file, of, session, has_mark: had_mark || is_mark });
        self.count.store(by_inode.len(), Ordering::Release);
    }

    /// A reservation belongs to no open file, and handles start at 1.
    pub(crate) fn record_reservation(&self, of: LockOwner, session: Arc<LockSession>) {
        self.record(0, of, session, false);
    }

    fn has(&self, inode: u64, condition: impl Fn(&HeldLock) -> bool) -> bool {
        self.lock().get(&inode).is_some_and(|held| held.iter().any(condition))
    }

    /// Removes the records that match `ends`, and returns their owners.
    fn end(&self, inode: u64, ends: impl Fn(&HeldLock) -> bool) -> Vec<LockOwner> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }
        let mut by_inode = self.lock();
        let Some(held) = by_inode.get_mut(&inode) else { return Vec::new() };
        let ended: Vec<LockOwner> = held.iter().filter(|held| ends(held)).map(|held| held.of).collect();
        held.retain(|held| !ends(held));
        if held.is_empty() {
            by_inode.remove(&inode);
        }
        self.count.store(by_inode.len(), Ordering::Release);
        ended
    }

    /// The session of the locks taken through this open file, if it is not known to be valid.
    pub(crate) fn unconfirmed_session(&self, inode: u64, file: u64) -> Option<Arc<LockSession>> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let by_inode = self.lock();
        let mut of_file = by_inode.get(&inode)?.iter().filter(|held| held.file == file);
        of_file.find(|held| !held.session.is_valid()).map(|held| held.session.clone())
    }
}

impl Core {
    /// Waits until the locks taken through this open file are known to be valid. False: they are
    /// lost.
    pub(crate) async fn locks_are_valid(&self, inode: u64, file: u64) -> bool {
        match self.locks.unconfirmed_session(inode, file) {
            Some(session) => session.wait_valid().await,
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
                // SQLite asks first. It would take a refusal of the lock itself as temporary, and retry.
                if is_mark_range(&lock)
                    && found.mode == LockMode::Shared
                    && let Err(errno) = self.check_memory(ino.0).await
                {
                    return reply.error(errno);
                }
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
        if !self.locks_are_valid(ino.0, file.0).await {
            return reply.error(Errno::EIO);
        }
        let mode = match lock.kind {
            LockKind::Read => LockMode::Shared,
            LockKind::Write => LockMode::Exclusive,
            LockKind::Unlock => {
                return match self.unlock(of, range).await {
                    // The lock is released even if the program has stopped waiting.
                    Ok(()) => drop(reply.ok()),
                    Err(error) => reply.error(errno(&error)),
                };
            }
        };
        if lock.flock {
            self.end_locks(ino.0, |held| held.of == reserver(ino.0)).await;
        } else if (is_mark(&lock) || self.locks.has(ino.0, |held| held.has_mark))
            && let Err(errno) = self.reserve_memory(ino.0).await
        {
            return reply.error(errno);
        }
        // A conversion to a read lock admits other holders.
        if mode == LockMode::Shared && self.fs.holds_lock(of) {
            self.flush_locked_pages(ino.0).await;
        }
        let wanted = FileLock { range, mode, pid: lock.pid };
        // Only blocking requests are interruptible; a non-blocking one is not worth repeating.
        let mut result = match waits {
            true => self.wait_for_lock(&request, of, wanted).await,
            false => self.fs.lock(of, wanted, false, std::future::pending()).await,
        };
        if lock.flock && matches!(result, Err(LockError::Conflict)) {
            // The kernel releases a closed file asynchronously, so the conflicting lock may be
            // about to go.
            let closing = tokio::time::sleep(CLOSE_GRACE);
            result = self.fs.lock(of, wanted, true, closing).await.map_err(|_| LockError::Conflict);
        }
        match result {
            Ok(session) => {
                self.locks.record(file.0, of, session, is_mark(&lock));
                // After the grant, because the other node reserves the file before it gives up its write lock.
                let refusal = if is_mark(&lock) { self.check_memory(ino.0).await.err() } else { None };
                if let Some(file) = self.files.get(file.0).filter(|_| refusal.is_none()) {
                    self.refresh_locked_pages(&file).await;
                }
                // The program may have died while it waited, and closed its files already.
                let is_held = match refusal {
                    Some(errno) => {
                        reply.error(errno);
                        false
                    }
                    None => reply.ok(),
                };
                if !is_held && let Err(error) = self.unlock(of, range).await {
                    tracing::warn!(inode = ino.0, %error, "cannot release a lock that no process has got yet");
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
        let locks = &self.locks;
        loop {
            while *locks.is_suspended.borrow() {
                locks.suspended_requests.fetch_add(1, Ordering::SeqCst);
                locks.until_suspended(false).await;
                locks.suspended_requests.fetch_sub(1, Ordering::SeqCst);
            }
            let mut is_suspended = false;
            let interrupted = async {
                tokio::select! {
                    () = request.interrupted() => {}
                    () = locks.until_suspended(true) => is_suspended = true,
                }
            };
            match self.fs.lock(of, wanted, true, interrupted).await {
                Err(LockError::Interrupted) if is_suspended && !request.is_interrupted() => {}
                result => return result,
            }
        }
    }

    async fn unlock(&self, of: LockOwner, range: LockRange) -> Result<(), LockError> {
        if self.fs.holds_lock(of) {
            self.flush_locked_pages(of.inode).await;
        }
        let result = self.fs.unlock(of, range).await;
        if !self.fs.holds_lock(of) {
            self.end_locks(of.inode, |held| held.of == of).await;
        }
        result
    }

    /// The next holder may be on another node, and must see what was written to mappings under the lock.
    async fn flush_locked_pages(&self, inode: u64) {
        if self.mappings.has_tracked_pages(inode) {
            self.flush_pages(inode).await;
        }
    }

    async fn end_locks(&self, inode: u64, ends: impl Fn(&HeldLock) -> bool) {
        let mut owners = self.locks.end(inode, ends);
        if !owners.is_empty() && !self.locks.has(inode, |held| held.of.family == LockFamily::Posix) {
            owners.extend(self.locks.end(inode, |held| held.of == reserver(inode)));
        }
        for of in owners {
            if let Err(error) = self.fs.release_owner(of).await {
                tracing::warn!(inode, %error, "cannot release the locks of a closed file yet");
            }
        }
    }

    /// Releases a process's record locks when it closes any descriptor of the file.
    pub(crate) async fn release_process_locks(&self, inode: u64, process: u64) {
        let is_owner = |held: &HeldLock| held.of.family == LockFamily::Posix && held.of.owner == process;
        self.end_locks(inode, is_owner).await;
    }

    /// Releases the locks of an open file at its last close.
    pub(crate) async fn release_file_locks(&self, inode: u64, file: u64) {
        self.end_locks(inode, |held| held.file == file).await;
    }
}
