//! Requests in flight that may change a file's size: truncation, `fallocate` and `copy_file_range`.
//!
//! While a thread waits for one of them, the kernel may discard the size in a `getattr` reply and
//! report its own. That size lacks the writes of other nodes. So `getattr` waits for these requests.

use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Resizes(Mutex<HashMap<u64, watch::Receiver<()>>>);

/// One request in flight. Drop it after the reply has been sent.
pub(crate) struct Resize<'a> {
    resizes: &'a Resizes,
    inode: u64,
    /// Never sends. Dropping it wakes the waiters.
    end: watch::Sender<()>,
}

impl Resizes {
    /// The kernel's inode lock serialises these requests, so an earlier one has been answered.
    pub(crate) fn begin(&self, inode: u64) -> Resize<'_> {
        let (end, waiter) = watch::channel(());
        lock(&self.0).insert(inode, waiter);
        Resize { resizes: self, inode, end }
    }

    pub(crate) fn is_in_flight(&self, inode: u64) -> bool {
        lock(&self.0).contains_key(&inode)
    }

    /// Waits for the request in flight on this file. Returns whether there was one.
    pub(crate) async fn wait(&self, inode: u64) -> bool {
        let Some(mut end) = lock(&self.0).get(&inode).cloned() else { return false };
        let _ = end.changed().await;
        true
    }
}

impl Drop for Resize<'_> {
    fn drop(&mut self) {
        let mut in_flight = lock(&self.resizes.0);
        // The next request may have begun since the reply.
        if in_flight.get(&self.inode).is_some_and(|waiter| waiter.same_channel(&self.end.subscribe())) {
            in_flight.remove(&self.inode);
        }
    }
}
