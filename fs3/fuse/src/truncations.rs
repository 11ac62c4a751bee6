//! Truncations on this node that the kernel may not have applied yet.
//!
//! The kernel lowers a file's size only when the truncating thread runs again, and takes no other size until then. It fills
//! a short read with zeros, which another thread would get as data up to the old size. So such reads wait for that thread.

use crate::page_cache::REPLY_DELIVERY_TIMEOUT;
use firefly_types::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

struct Truncation {
    thread: u32,
    length: u64,
    until: Instant,
}

#[derive(Default)]
pub(crate) struct Truncations(Mutex<HashMap<u64, Truncation>>);

impl Truncations {
    /// Call it before the truncation, and again before its reply.
    pub(crate) fn record(&self, inode: u64, thread: u32, length: u64) {
        let (mut all, now) = (lock(&self.0), Instant::now());
        all.retain(|_, truncation| truncation.until > now);
        all.insert(inode, Truncation { thread, length, until: now + REPLY_DELIVERY_TIMEOUT });
    }

    /// Another request of the truncating thread shows that the kernel has the new size.
    pub(crate) fn note_request(&self, inode: u64, thread: u32) {
        let mut all = lock(&self.0);
        if all.get(&inode).is_some_and(|truncation| truncation.thread == thread) {
            all.remove(&inode);
        }
    }

    /// Waits before a read into the page cache that ends at `end`.
    pub(crate) async fn wait(&self, inode: u64, thread: u32, end: u64) {
        self.note_request(inode, thread);
        let is_pending =
            |truncation: &Truncation| truncation.length < end && Instant::now() < truncation.until;
        // A truncation may wait for the locked pages, so a stream of them must not extend the wait.
        let deadline = Instant::now() + REPLY_DELIVERY_TIMEOUT;
        while lock(&self.0).get(&inode).is_some_and(is_pending) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
