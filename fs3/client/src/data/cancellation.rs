//! Direct writes and writebacks whose callers have dropped them.
//!
//! A request that was sent cannot be recalled. If it arrived late, it could undo a newer write or a truncation, or
//! leave an orphaned chunk of a deleted file. So the write continues in a task, and later writes and flushes wait for it.

use crate::FsError;
use crate::inode::OpenInode;
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

type Write = BoxFuture<'static, Result<(), FsError>>;

/// Moves an unfinished writeback to the runtime. `None`: it has ended.
struct WritebackGuard<'a, T: Send + 'static>(&'a OpenInode, Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Drop for WritebackGuard<'_, T> {
    fn drop(&mut self) {
        if let Some(writeback) = self.1.take().filter(|_| !std::thread::panicking()) {
            self.0.shared.runtime.spawn(writeback);
        }
    }
}

struct WriteGuard<'a> {
    inode: &'a Arc<OpenInode>,
    range: Range<u64>,
    truncate_epoch: u64,
    /// `None` when it has ended.
    write: Option<Write>,
}

impl OpenInode {
    /// Runs `write` of `range` to its end, even if this future is dropped.
    pub(super) async fn run_to_completion(
        self: &Arc<Self>,
        range: Range<u64>,
        truncate_epoch: u64,
        write: Write,
    ) -> Result<(), FsError> {
        let mut guard = WriteGuard { inode: self, range, truncate_epoch, write: None };
        let result = guard.write.insert(write).await;
        guard.write = None;
        result
    }

    /// Runs a writeback to its end, even if this future is dropped. Later flushes wait for its chunk as for any in flight.
    pub(super) async fn complete_writeback<T: Send + 'static>(&self, writeback: BoxFuture<'static, T>) -> T {
        let mut guard = WritebackGuard(self, None);
        let result = guard.1.insert(writeback).await;
        guard.1 = None;
        result
    }

    pub(super) async fn wait_for_cancelled_writes(&self) {
        while self.cancelled_writes.load(SeqCst) > 0 {
            let changed = self.changed.notified();
            if self.cancelled_writes.load(SeqCst) > 0 {
                changed.await;
            }
        }
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let Some(write) = self.write.take().filter(|_| !std::thread::panicking()) else { return };
        let (inode, Range { start, end }, epoch) =
            (self.inode.clone(), self.range.clone(), self.truncate_epoch);
        inode.cancelled_writes.fetch_add(1, SeqCst);
        self.inode.shared.runtime.spawn(async move {
            let result = write.await;
            let mut state = inode.state();
            match result {
                _ if state.truncate_epoch != epoch => {}
                // Otherwise its bytes would lie beyond the end of the file, and reappear in a later hole.
                Ok(()) => state.extended(start, end),
                Err(_) => state.write_failed(start, end),
            }
            drop(state);
            inode.cancelled_writes.fetch_sub(1, SeqCst);
            inode.changed.notify_waiters();
        });
    }
}
