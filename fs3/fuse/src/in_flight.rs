//! Operations in flight by inode, for which others can wait.

use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct InFlight(Mutex<HashMap<u64, watch::Receiver<()>>>);

/// One operation. Drop it at the end, which for a request is after its reply.
pub(crate) struct Running<'a> {
    all: &'a InFlight,
    inode: u64,
    /// Never sends. Dropping it wakes the waiters.
    end: watch::Sender<()>,
}

impl InFlight {
    /// It replaces an earlier operation of the inode, so this one must imply that one's effect.
    pub(crate) fn begin(&self, inode: u64) -> Running<'_> {
        let (end, waiter) = watch::channel(());
        lock(&self.0).insert(inode, waiter);
        Running { all: self, inode, end }
    }

    pub(crate) fn contains(&self, inode: u64) -> bool {
        lock(&self.0).contains_key(&inode)
    }

    /// Waits for the operation on this inode. Returns whether there was one.
    pub(crate) async fn wait(&self, inode: u64) -> bool {
        let Some(mut end) = lock(&self.0).get(&inode).cloned() else { return false };
        let _ = end.changed().await;
        true
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut in_flight = lock(&self.all.0);
        // The next one may have begun already.
        if in_flight.get(&self.inode).is_some_and(|waiter| waiter.same_channel(&self.end.subscribe())) {
            in_flight.remove(&self.inode);
        }
    }
}
