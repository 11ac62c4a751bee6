//! Keeping the kernel's caches true: what it is told has an end, and what another node is about to change is taken back
//! before.

use crate::fs::Core;
use crate::kernel::{FileAttr, INodeNo, Notifier};
use crate::known::{Changing, Name};
use fs3_client::{Cache, Inode, RequestStamp};
use futures::future::BoxFuture;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Longest wait for a directory that is in use, where the kernel can be made to ask for all names again instead.
const BRIEFLY: Duration = Duration::from_millis(20);

/// Longest wait for a thread that was given an answer and has not run since.
const TAKES_IN: Duration = Duration::from_millis(250);

/// The kernel above one mount.
pub(crate) struct Kernel(pub(crate) Weak<Core>);

impl Cache for Kernel {
    fn invalidate<'a>(&'a self, inode: u64, names: &'a [fs3_client::Name]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(core) = self.0.upgrade() else { return };
            core.known.recalled(inode);
            core.changed_here();
            core.outdate(inode).await;
            if names.is_empty() {
                return;
            }
            let names = names.to_vec();
            core.moving.forgetting(inode);
            // The kernel forgets a name when no operation on its directory is under way. Such an operation may wait for
            // the meta server, and that for us: never wait for it, unless the kernel is too old for another way.
            let forgetting = core.clone();
            let mut forgotten = tokio::spawn(async move {
                for fs3_client::Name { parent, name } in names {
                    forgetting.drop_name(parent, name).await;
                }
                forgetting.moving.has_forgotten(inode);
            });
            if tokio::time::timeout(BRIEFLY, &mut forgotten).await.is_err() && !core.doubt_names() {
                // Also if that failed: the kernel believes names for a second at most.
                let _ = forgotten.await;
            }
        })
    }
}

impl Core {
    /// Calls `reply` with the attributes as the kernel wants them and how long it may believe them, and `name`, which led
    /// to them, if the answer has one.
    pub(crate) async fn tell(
        &self,
        inode: &Inode,
        name: Option<Name<'_>>,
        asked: RequestStamp,
        reply: impl FnOnce(&FileAttr, &Duration, &Duration),
    ) {
        if self.known.hides_change(inode) {
            self.drop_pages(inode.inode_id).await;
        }
        let leases = self.fs.leases();
        let left = leases.remaining(inode, asked);
        let attr_ttl = self.attr_ttl(inode, left);
        let entry_ttl = self.options.entry_ttl.min(left);
        if let Some(name) = name {
            self.known.named(inode.inode_id, name, entry_ttl);
        }
        reply(&crate::attr::attr(inode), &attr_ttl, &entry_ttl);
    }

    /// The same of a name that the inode has just got. The kernel learns from this answer even if a newer one has come
    /// meanwhile: of an inode that it may know already it must not believe it.
    pub(crate) async fn tell_new(
        &self,
        inode: &Inode,
        name: Name<'_>,
        asked: RequestStamp,
        reply: impl FnOnce(&FileAttr, &Duration, &Duration),
    ) {
        let is_known = self.known.was_named(inode.inode_id);
        let new = |attr: &FileAttr, attr_ttl: &Duration, entry_ttl: &Duration| {
            reply(attr, if is_known { &Duration::ZERO } else { attr_ttl }, entry_ttl);
        };
        self.tell(inode, Some(name), asked, new).await;
    }

    /// For how long the kernel may believe the attributes that it is about to get, of an inode that has so much of its
    /// lease left.
    pub(crate) fn attr_ttl(&self, inode: &Inode, left: Duration) -> Duration {
        // In this order: whoever begins a change now makes the kernel ask, or is seen here.
        self.known.told(inode);
        let is_changing = self.known.is_changing(inode.inode_id);
        let left = if is_changing { Duration::ZERO } else { self.options.attr_ttl.min(left) };
        crate::attr::attr_ttl(inode, left)
    }

    /// A program is about to change an inode's data or attributes. Others may see that before the kernel knows: programs on
    /// other nodes, and then those on this one. So the kernel asks for the attributes each time until the guard is dropped,
    /// and then until it has the answer to the change.
    pub(crate) fn changing(&self, id: u64) -> Changing<'_> {
        let changing = self.known.changing(id);
        if self.known.doubt(id) {
            self.drop_attributes(id);
        }
        changing
    }

    /// Makes the kernel ask for the attributes of an inode again.
    pub(crate) fn drop_attributes(&self, id: u64) {
        self.notify("attributes", |notifier| notifier.inval_inode(INodeNo(id), -1, 0));
    }

    /// The same before another node changes the inode. What the kernel was just told of it for the first time it learns when
    /// the thread that asked runs again. Until then it does not know the inode, and would believe the old answer after that.
    async fn outdate(&self, id: u64) {
        let began = Instant::now();
        while let Some(Err(error)) = self.notifier().map(|notifier| notifier.inval_inode(INodeNo(id), -1, 0))
            && error.raw_os_error() == Some(libc::ENOENT)
            && self.known.is_believed(id)
            && began.elapsed() < TAKES_IN
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn drop_name(&self, parent: u64, name: Vec<u8>) {
        let drop = move |notifier: &Notifier| notifier.inval_entry(INodeNo(parent), OsStr::from_bytes(&name));
        self.notify_patiently("directory entry", drop).await;
    }

    /// Makes the kernel ask for every name again at its next use. False: it cannot.
    fn doubt_names(&self) -> bool {
        self.notifier().is_some_and(|notifier| notifier.inc_epoch().is_ok())
    }

    /// Makes the kernel read the file again. It waits for reads that are on their way.
    pub(crate) async fn drop_pages(&self, id: u64) {
        self.notify_patiently("pages", move |notifier| notifier.inval_inode(INodeNo(id), 0, 0)).await;
    }
}

/// Tells a mount's client about the kernel.
pub(crate) fn connect(core: &Arc<Core>) {
    core.fs.set_cache(Arc::new(Kernel(Arc::downgrade(core))));
}
