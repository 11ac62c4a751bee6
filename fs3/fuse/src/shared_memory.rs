//! Keeps programs that use a mapped file as shared memory on one node.
//!
//! Merged pages cannot serve their atomic operations and mutexes, so a database on two nodes would lose commits. Such
//! programs mark the memory as in use with a read lock on one of its first bytes: SQLite in WAL mode and LMDB do. A node
//! that has both that lock and a mapping *reserves* the file, and other nodes' programs then fail to get their lock.
//!
//! The reservation is a `flock` of the whole node, because a record lock would conflict with the programs' own.

use crate::fs::Core;
use crate::kernel::Errno;
use crate::locks::{errno, reserver};
use fs3_client::{FileLock, LockError, LockMode, LockRange};

const RESERVATION: FileLock =
    FileLock { range: LockRange::ALL, mode: LockMode::Exclusive, pid: FileLock::WHOLE_NODE };

impl Core {
    /// Reserves the file if it is mapped here. Call it before each record lock on a marked file.
    pub(crate) async fn reserve_memory(&self, inode: u64) -> Result<(), Errno> {
        if !self.mappings.is_mapped(inode) || self.fs.holds_lock(reserver(inode)) {
            return Ok(());
        }
        match self.fs.lock(reserver(inode), RESERVATION, false, std::future::pending()).await {
            Ok(session) => self.locks.record_reservation(reserver(inode), session),
            Err(LockError::Conflict) => self.check_memory(inode).await?,
            Err(error) => return Err(errno(&error)),
        }
        Ok(())
    }

    /// Fails if another node has reserved the file.
    pub(crate) async fn check_memory(&self, inode: u64) -> Result<(), Errno> {
        if self.fs.holds_lock(reserver(inode)) {
            return Ok(());
        }
        let holder = self.fs.get_lock(reserver(inode), RESERVATION).await.map_err(|error| errno(&error))?;
        // Any other holder is a program with a `flock` of its own.
        if holder != Some(RESERVATION) {
            return Ok(());
        }
        tracing::warn!(
            inode,
            "cannot lock the file: a program on another node uses it as shared memory; run all its users on one \
             node, or use `PRAGMA journal_mode=DELETE` for SQLite and `lock=False` for a read-only LMDB"
        );
        Err(Errno::from_i32(libc::EBUSY))
    }
}
