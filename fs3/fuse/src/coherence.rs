//! Coherence of the kernel's caches. Each reply has a TTL within the inode's lease, and a recall
//! invalidates the kernel's copy before another node's change commits.

use crate::fs::Core;
use crate::kernel::{FileAttr, INodeNo, Notifier};
use crate::known::{Changing, Name};
use crate::page_cache::{Purpose, REPLY_DELIVERY_TIMEOUT};
use fs3_client::snapshot::is_read_only;
use fs3_client::{Cache, Inode, InodeKind, RequestStamp};
use futures::future::BoxFuture;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Longest wait for a busy directory, if the kernel can invalidate all entries instead.
const ENTRY_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(20);

/// Longest wait for the invalidation of mapped pages. It may wait for a read, which waits for the recall.
const PAGE_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(20);

/// The same for another node's sync. A read that waits for an outage must not block that node.
const SYNC_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The kernel's caches for one mount.
pub(crate) struct KernelCache(pub(crate) Weak<Core>);

impl Cache for KernelCache {
    fn path(&self, directory: u64) -> Option<PathBuf> {
        self.0.upgrade()?.locations.path(directory)
    }

    fn flush(&self, inode: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A reader on another node must not cost a mapping its pages.
            if let Some(core) = self.0.upgrade().filter(|core| core.mappings.has_untracked_pages(inode))
                && !core.fs.committed_attributes(inode).await.is_ok_and(|attr| !attr.shared)
            {
                core.flush_pages(inode).await;
            }
        })
    }

    fn drop_mapped_pages(&self, inode: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(core) = self.0.upgrade().filter(|core| core.mappings.may_have_dirty_pages(inode)) {
                let invalidation = tokio::spawn(async move { core.drop_pages(inode).await });
                let _ = tokio::time::timeout(SYNC_INVALIDATION_TIMEOUT, invalidation).await;
            }
        })
    }

    fn invalidate<'a>(&'a self, inode: u64, names: &'a [fs3_client::Name]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // A view number is no node ID, and nothing that the kernel has of a snapshot can change.
            let Some(core) = self.0.upgrade().filter(|_| !is_read_only(inode)) else { return };
            core.known.recalled(inode);
            core.changed_here();
            core.contention.mark(inode);
            core.invalidate_recalled(inode).await;
            if core.mappings.has_tracked_pages(inode) && !core.mappings.is_busy(inode) {
                // Nodes that take turns at the same bytes then see each other's merges at once.
                let invalidation = tokio::spawn(core.clone().drop_tracked_pages(inode));
                let _ = tokio::time::timeout(PAGE_INVALIDATION_TIMEOUT, invalidation).await;
            }
            if names.is_empty() {
                return;
            }
            let names = names.to_vec();
            core.rename_races.begin_invalidation(inode);
            // Invalidating an entry waits for operations on its directory. Such an operation may
            // wait for the metadata server, which waits for this recall. So never block on it,
            // unless the kernel is too old for the alternative.
            let task_core = core.clone();
            let mut invalidation = tokio::spawn(async move {
                for fs3_client::Name { parent, name } in &names {
                    task_core.invalidate_entry(*parent, name.clone()).await;
                }
                task_core.rename_races.end_invalidation(inode);
                if task_core.locations.entry(inode).is_some() {
                    task_core.clone().run(async move {
                        let name = Name { parent: names[0].parent, name: &names[0].name };
                        task_core.locations.follow(&task_core.fs, inode, name).await;
                    });
                }
            });
            if tokio::time::timeout(ENTRY_INVALIDATION_TIMEOUT, &mut invalidation).await.is_err()
                && !core.invalidate_all_entries()
            {
                // A failure is harmless: the kernel caches entries for at most a second.
                let _ = invalidation.await;
            }
        })
    }
}

impl Core {
    /// Calls `reply` with the kernel's form of the attributes, their TTL, and the TTL of the entry
    /// `name` if there is one.
    pub(crate) async fn reply_with_ttls(
        &self,
        inode: &Inode,
        name: Option<Name<'_>>,
        purpose: Purpose,
        sent: RequestStamp,
        reply: impl FnOnce(&FileAttr, &Duration, &Duration),
    ) {
        if purpose != Purpose::Change && inode.kind() == InodeKind::File {
            self.force_attributes(inode).await;
        }
        let needs_refresh = self.known.pages.should_refresh(inode, purpose)
            && !(purpose == Purpose::Attributes && self.spare_locked_pages(inode));
        if needs_refresh {
            self.refresh_pages(inode).await;
        }
        if let Some(name) = name {
            self.locations.record_lookup(inode, name);
        }
        let leases = self.fs.leases();
        let remaining = leases.remaining(inode, sent);
        let attr_ttl = if needs_refresh {
            // The kernel discards this reply, and asks again next time.
            self.known.told(inode);
            Duration::ZERO
        } else {
            self.attr_ttl(inode, remaining)
        };
        let entry_ttl = self.options.entry_ttl.min(remaining);
        if let Some(name) = name {
            self.known.named(inode.inode_id, name, entry_ttl);
        }
        reply(&crate::attr::attr(inode), &attr_ttl, &entry_ttl);
    }

    /// As [`Core::reply_with_ttls`], for a new entry. The kernel applies this reply even after a
    /// newer one, so an inode that it may already know gets no attribute TTL.
    pub(crate) async fn reply_new_entry(
        &self,
        inode: &Inode,
        name: Name<'_>,
        sent: RequestStamp,
        reply: impl FnOnce(&FileAttr, &Duration, &Duration),
    ) {
        let is_known = self.known.was_named(inode.inode_id);
        let new = |attr: &FileAttr, attr_ttl: &Duration, entry_ttl: &Duration| {
            reply(attr, if is_known { &Duration::ZERO } else { attr_ttl }, entry_ttl);
        };
        self.reply_with_ttls(inode, Some(name), Purpose::Change, sent, new).await;
    }

    /// The attribute TTL for an inode with this much lease time remaining.
    pub(crate) fn attr_ttl(&self, inode: &Inode, remaining: Duration) -> Duration {
        // Order matters: a concurrent change either invalidates these attributes or is seen below.
        self.known.told(inode);
        let is_changing = self.known.is_changing(inode.inode_id);
        let is_outdated = self.known.pages.replied(inode, is_changing);
        if is_changing || is_outdated || self.locations.is_misplaced(inode) {
            return Duration::ZERO;
        }
        crate::attr::attr_ttl(inode, self.options.attr_ttl.min(remaining))
    }

    /// Disables attribute caching while a program changes the inode, because other programs may see
    /// the change before the kernel does. Caching resumes when the guard is dropped and the kernel
    /// has the reply.
    pub(crate) fn changing(&self, id: u64) -> Changing<'_> {
        let changing = self.known.changing(id);
        if self.known.doubt(id) {
            self.drop_attributes(id);
        }
        changing
    }

    /// Invalidates the kernel's cached attributes.
    pub(crate) fn drop_attributes(&self, id: u64) {
        self.notify("attributes", |notifier| notifier.inval_inode(INodeNo(id), -1, 0));
    }

    /// Invalidates the attributes on a recall. The kernel registers a new inode only when the
    /// requesting thread runs again. Until then invalidation fails with ENOENT and the stale reply
    /// would be cached, so retry.
    async fn invalidate_recalled(&self, id: u64) {
        let began = Instant::now();
        while let Some(Err(error)) = self.notifier().map(|notifier| notifier.inval_inode(INodeNo(id), -1, 0))
            && error.raw_os_error() == Some(libc::ENOENT)
            && self.known.is_believed(id)
            && began.elapsed() < REPLY_DELIVERY_TIMEOUT
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn invalidate_entry(&self, parent: u64, name: Vec<u8>) {
        let drop = move |notifier: &Notifier| notifier.inval_entry(INodeNo(parent), OsStr::from_bytes(&name));
        self.notify_patiently("directory entry", drop).await;
    }

    /// Makes the kernel revalidate every entry at its next use. False: the kernel does not support
    /// it, or a job has pinned a directory. The kernel would drop that job's mount with its entry.
    fn invalidate_all_entries(&self) -> bool {
        !self.snapshot_nodes.has_pinned()
            && self.notifier().is_some_and(|notifier| notifier.inc_epoch().is_ok())
    }

    /// Brings the kernel's pages and file size up to this version ([`crate::page_cache`]).
    pub(crate) async fn refresh_pages(&self, inode: &Inode) {
        let (pages, id, size) = (&self.known.pages, inode.inode_id, inode.length);
        let Some(refresh_lock) = pages.refresh_lock(id) else { return };
        let _refreshing = refresh_lock.lock().await;
        if !pages.is_outdated(inode) {
            return;
        }
        // Order matters: a larger size would expose the zeros at the end of the old last page.
        self.drop_pages(id).await;
        // The notification could reach the kernel after the reply to a local truncation.
        if !self.resizes.contains(id) && pages.may_raise_size(inode) {
            // Before, for a short read meanwhile. After, because a reply meanwhile may have lowered the record.
            pages.extended(id, size);
            self.notify_patiently("size", move |notifier| notifier.raise_size(INodeNo(id), size)).await;
            pages.extended(id, size);
        }
        pages.refreshed(inode);
    }

    /// Invalidates the file's page cache. This waits for reads in flight.
    pub(crate) async fn drop_pages(&self, id: u64) {
        let _drop = self.mappings.begin_drop(id);
        self.notify_patiently("pages", move |notifier| notifier.inval_inode(INodeNo(id), 0, 0)).await;
    }

    /// As [`Core::drop_pages`], for the pages that overlap `len` bytes at `offset`.
    pub(crate) async fn drop_page_range(&self, id: u64, offset: u64, len: u64) {
        // The kernel takes a length of 0 for the rest of the file.
        let (Ok(offset), Ok(len @ 1..)) = (i64::try_from(offset), i64::try_from(len)) else { return };
        self.notify_patiently("pages", move |notifier| notifier.inval_inode(INodeNo(id), offset, len)).await;
    }
}

/// Registers the kernel's caches with the mount's client.
pub(crate) fn connect(core: &Arc<Core>) {
    // The mount outlives its programs, so it can commit their changes after they have exited.
    core.fs.defer_changes();
    core.fs.set_timeout(core.options.timeout.unwrap_or(Duration::MAX));
    core.fs.set_cache(Arc::new(KernelCache(Arc::downgrade(core))));
    core.runtime.spawn(Core::watch_pages(Arc::downgrade(core)));
}
