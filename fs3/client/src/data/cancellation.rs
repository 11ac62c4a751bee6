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

/// Holds a future and its cancellation handler until the future has ended.
struct Guard<T, F: FnOnce(BoxFuture<'static, T>)>(Option<(BoxFuture<'static, T>, F)>);

impl<T, F: FnOnce(BoxFuture<'static, T>)> Drop for Guard<T, F> {
    fn drop(&mut self) {
        if let Some((future, on_cancel)) = self.0.take().filter(|_| !std::thread::panicking()) {
            on_cancel(future);
        }
    }
}

/// Awaits `future`. If the caller stops waiting, `on_cancel` gets the unfinished future.
async fn guarded<T>(future: BoxFuture<'static, T>, on_cancel: impl FnOnce(BoxFuture<'static, T>)) -> T {
    let mut guard = Guard(None);
    let result = guard.0.insert((future, on_cancel)).0.as_mut().await;
    guard.0 = None;
    result
}

impl OpenInode {
    /// Runs `write` of `range` to its end, even if this future is dropped.
    pub(super) async fn run_to_completion(
        self: &Arc<Self>,
        range: Range<u64>,
        truncate_epoch: u64,
        write: Write,
    ) -> Result<(), FsError> {
        guarded(write, |write| self.continue_write(range, truncate_epoch, write)).await
    }

    /// Runs a writeback to its end, even if this future is dropped. Later flushes wait for its chunk as for any in flight.
    pub(super) async fn complete_writeback<T: Send + 'static>(&self, writeback: BoxFuture<'static, T>) -> T {
        guarded(writeback, |writeback| drop(self.shared.runtime.spawn(writeback))).await
    }

    pub(super) async fn wait_for_cancelled_writes(&self) {
        while self.cancelled_writes.load(SeqCst) > 0 {
            let changed = self.changed.notified();
            if self.cancelled_writes.load(SeqCst) > 0 {
                changed.await;
            }
        }
    }

    fn continue_write(self: &Arc<Self>, Range { start, end }: Range<u64>, epoch: u64, write: Write) {
        let inode = self.clone();
        inode.cancelled_writes.fetch_add(1, SeqCst);
        self.shared.runtime.spawn(async move {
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
