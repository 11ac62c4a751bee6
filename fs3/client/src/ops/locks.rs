//! File locks ([`crate::locks`]).

use crate::locks::{Change, OpenFiles};
use crate::shared::Shared;
use crate::{FileLock, Fs3, LockError, LockOwner, LockRange, LockSession};
use std::sync::Arc;

impl OpenFiles for Shared {
    async fn flush_before_unlock(&self, inode: u64) {
        // The next holder checks the link count of a lock file to learn whether the last one has deleted it.
        if self.meta.cache.has_deferred(inode) {
            // A loss raises a fence.
            let _ = self.meta.delegations.flush().await;
        }
        if let Some(open) = self.find(inode)
            && open.has_dirty()
            && let Err(error) = open.flush().await
        {
            // The file's handles report the error. Other owners must not wait for the lock forever.
            tracing::warn!(inode, %error, "cannot flush the file before unlocking it; the next lock holder may miss these writes");
        }
    }
}

impl Fs3 {
    /// Takes or converts a lock. If `waits`, it blocks until the lock is free or `interrupted`
    /// resolves. The lock lasts as long as the returned session.
    pub async fn lock(
        &self,
        of: LockOwner,
        lock: FileLock,
        waits: bool,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Arc<LockSession>, LockError> {
        let change = Change { of, range: lock.range, mode: Some(lock.mode), pid: lock.pid, waits };
        self.shared.locks.change(self.shared.clone(), change, interrupted).await
    }

    /// Releases the owner's locks on this range.
    pub async fn unlock(&self, of: LockOwner, range: LockRange) -> Result<(), LockError> {
        let change = Change { of, range, mode: None, pid: 0, waits: false };
        if self.shared.locks.is_release(change) {
            self.shared.locks.change(self.shared.clone(), change, std::future::pending()).await?;
        }
        Ok(())
    }

    /// Whether the owner has any lock on the file.
    pub fn holds_lock(&self, of: LockOwner) -> bool {
        self.shared.locks.holds(of)
    }

    /// Releases all of the owner's locks on the file, when it exits or closes the file.
    pub async fn release_owner(&self, of: LockOwner) -> Result<(), LockError> {
        self.unlock(of, LockRange::ALL).await
    }

    /// A lock that conflicts with the given one, as for `F_GETLK`.
    pub async fn get_lock(&self, of: LockOwner, lock: FileLock) -> Result<Option<FileLock>, LockError> {
        self.shared.locks.find(of, lock).await
    }
}
