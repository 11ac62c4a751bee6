//! Delivers a smaller size and new permissions to the kernel before programs can use the old ones.
//!
//! Only a reply can change these, and the kernel discards a reply that overlaps another event of the file. It then continues
//! the call with what it had. So the mount first calls `stat` itself until the kernel has taken a reply.

use crate::attr::generation;
use crate::fs::Core;
use crate::kernel::INodeNo;
use firefly_types::lock;
use fs3_client::Inode;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;

/// The kernel may need a lock of the thread that waits for the delivery.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The running deliveries by inode. Each channel closes when its delivery ends.
#[derive(Default)]
pub(crate) struct Deliveries(Mutex<HashMap<u64, watch::Receiver<()>>>);

struct Delivery<'a> {
    deliveries: &'a Deliveries,
    inode: u64,
    _end: watch::Sender<()>,
}

impl Drop for Delivery<'_> {
    fn drop(&mut self) {
        lock(&self.deliveries.0).remove(&self.inode);
    }
}

fn is_own_thread(thread: u32) -> bool {
    // SAFETY: signal 0 only checks that the thread belongs to this process.
    unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), thread, 0) == 0 }
}

impl Core {
    /// Call it before a reply with these attributes.
    pub(crate) async fn force_attributes(&self, inode: &Inode) {
        let (id, Some(mount_point)) = (inode.inode_id, self.locations.mount_point()) else { return };
        let (mut end, delivery) = {
            let mut deliveries = lock(&self.deliveries.0);
            let running = deliveries.get(&id).cloned();
            // During a local change, the kernel takes no size.
            let is_needed =
                running.is_some() || (self.known.pages.needs_reply(inode) && !self.known.is_changing(id));
            if !is_needed || is_own_thread(fs3_client::CallingThread::current().0) {
                return;
            }
            match running {
                Some(end) => (end, None),
                None => {
                    let (_end, end) = watch::channel(());
                    deliveries.insert(id, end.clone());
                    (end, Some(Delivery { deliveries: &self.deliveries, inode: id, _end }))
                }
            }
        };
        if delivery.is_none() {
            let _ = end.changed().await;
            return;
        }
        let delivered = mount_point.refresh_attributes(INodeNo(id), generation(inode));
        if let Ok(Err(error)) = tokio::time::timeout(DELIVERY_TIMEOUT, delivered).await {
            tracing::debug!(inode = id, %error, "cannot make the kernel take the file's new attributes");
        }
    }
}
