//! Delivers a smaller size and new permissions to the kernel before programs can use the old ones.
//!
//! Only a reply can change these, and the kernel discards a reply that overlaps another event of the file. It then continues
//! the call with what it had. So the mount first calls `stat` itself until the kernel has taken a reply.

use crate::attr::generation;
use crate::fs::Core;
use crate::kernel::INodeNo;
use fs3_client::{CallingThread, Inode};
use std::time::Duration;

/// The kernel may need a lock of the thread that waits for the delivery.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

fn is_own_thread(CallingThread(thread): CallingThread) -> bool {
    // SAFETY: signal 0 only checks that the thread belongs to this process.
    unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), thread, 0) == 0 }
}

impl Core {
    /// Call it before a reply with these attributes.
    pub(crate) async fn force_attributes(&self, inode: &Inode) {
        let (id, Some(mount_point)) = (inode.inode_id, self.locations.mount_point()) else { return };
        // During a local change, the kernel takes no size.
        let is_needed = || self.known.pages.needs_reply(inode) && !self.known.is_changing(id);
        // In this order, because a delivery's own reply ends the need before the kernel has taken it.
        if !(is_needed() || self.deliveries.contains(id)) || is_own_thread(CallingThread::current()) {
            return;
        }
        self.deliveries.wait(id).await;
        if !is_needed() {
            self.deliveries.wait(id).await;
            return;
        }
        let _delivery = self.deliveries.begin(id);
        let delivered = mount_point.refresh_attributes(INodeNo(id), generation(inode));
        if let Ok(Err(error)) = tokio::time::timeout(DELIVERY_TIMEOUT, delivered).await {
            tracing::debug!(inode = id, %error, "cannot make the kernel take the file's new attributes");
        }
    }
}
