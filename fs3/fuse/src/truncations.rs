//! Truncations on this node that the kernel may not have applied yet.
//!
//! The kernel lowers a file's size only when the truncating thread runs again, and takes no other size until then. It fills
//! a short read with zeros, which another thread would get as data up to the old size. So the reply to such a read waits
//! until the kernel shows the truncation.

use crate::attr::generation;
use crate::kernel::{Errno, INodeNo, MountPoint};
use crate::page_cache::REPLY_DELIVERY_TIMEOUT;
use firefly_types::lock;
use fs3_client::{File, Inode};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The kernel sends no message when the thread has run.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Asking the kernel opens the mount's root, which waits during an outage.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A truncation that waits for the read's locked pages would otherwise never end.
const MAX_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq)]
enum Truncation {
    Running,
    /// The kernel takes the change time together with the size.
    Replied {
        at: Instant,
        change_time: (i64, u32),
    },
}

#[derive(Default)]
pub(crate) struct Truncations(Mutex<HashMap<u64, Truncation>>);

/// A running truncation. Unless it has succeeded, dropping it ends the record.
pub(crate) struct Truncating<'a>(&'a Truncations, u64);

impl Truncations {
    /// The kernel runs one truncation of a file at a time, so it has applied the previous one.
    pub(crate) fn begin(&self, id: u64) -> Truncating<'_> {
        lock(&self.0).insert(id, Truncation::Running);
        Truncating(self, id)
    }

    /// Records that the kernel has evicted the inode.
    pub(crate) fn forget(&self, id: u64) {
        lock(&self.0).remove(&id);
    }

    fn get(&self, id: u64) -> Option<Truncation> {
        lock(&self.0).get(&id).copied()
    }

    /// Leaves a later truncation alone.
    fn end(&self, id: u64, truncation: Truncation) {
        let mut all = lock(&self.0);
        if all.get(&id) == Some(&truncation) {
            all.remove(&id);
        }
    }

    /// Waits before the reply to a short read into the page cache, whose data ends at `end`.
    pub(crate) async fn wait(&self, mount: Option<&MountPoint>, file: &File, end: u64) -> Result<(), Errno> {
        let (id, deadline) = (file.inode_id(), Instant::now() + MAX_WAIT);
        while let Some(truncation) = self.get(id) {
            let query = async {
                let (node, generation) = (INodeNo(id), generation(&file.attributes()));
                mount?.cached_attributes(node, generation).await.ok()
            };
            let Ok(Some(cached)) = timeout(QUERY_TIMEOUT, query).await else {
                // A detached or replaced mount cannot ask, so it gives the thread time to run.
                let from = if let Truncation::Replied { at, .. } = truncation { at } else { Instant::now() };
                sleep_until(from + REPLY_DELIVERY_TIMEOUT).await;
                break;
            };
            let shown = (cached.stx_ctime.tv_sec, cached.stx_ctime.tv_nsec);
            if matches!(truncation, Truncation::Replied { change_time, .. } if shown >= change_time) {
                self.end(id, truncation);
                break;
            }
            if cached.stx_size <= end {
                break;
            }
            if Instant::now() > deadline {
                tracing::warn!(
                    inode = id,
                    "read failed, because a truncation of its file on this node has not finished"
                );
                return Err(Errno::EIO);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl Truncating<'_> {
    /// Call it before the reply.
    pub(crate) fn succeeded(self, inode: &Inode) {
        let change_time = inode.ctime.map_or((0, 0), |time| (time.seconds, time.nanos));
        lock(&self.0.0).insert(self.1, Truncation::Replied { at: Instant::now(), change_time });
        std::mem::forget(self);
    }
}

impl Drop for Truncating<'_> {
    fn drop(&mut self) {
        self.0.end(self.1, Truncation::Running);
    }
}
