//! The version of each file in the kernel's page cache.
//!
//! The kernel drops a file's pages when a reply shows a new size or time. That is not enough: it discards a
//! reply that overlaps another one for the same file, and the read then continues with the old pages and size.
//! So the mount *refreshes* the file before it replies. It drops the pages and raises the size by notifications.
//!
//! A refresh makes the kernel discard the reply that follows. No notification can lower the size or set
//! permissions, so a reply with such a change is sent without a refresh and without a TTL. The mount also
//! [forces](crate::forced_attributes) the kernel to take one.

use crate::known::Seen;
use firefly_types::lock;
use fs3_client::Inode;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Longest wait for a thread that has been sent a reply and has not run since.
pub(crate) const REPLY_DELIVERY_TIMEOUT: Duration = Duration::from_millis(250);

/// A smaller table is not worth shrinking.
const MIN_CAPACITY: usize = 1 << 17;

/// Stands for a size that the mount does not know.
const UNKNOWN_SIZE: u64 = u64::MAX;

/// What the kernel needs from a reply with attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// The size, for a read, write or seek on an open file.
    Size,
    /// Possibly also the permissions and the link count.
    Attributes,
    /// The result of a change. The kernel may block writeback meanwhile, so a refresh could deadlock.
    Change,
}

/// Whether the kernel may have yet to apply a reply that was sent at this time.
fn is_in_flight(sent_at: Option<Instant>) -> bool {
    sent_at.is_some_and(|at| at.elapsed() < REPLY_DELIVERY_TIMEOUT)
}

/// Matches no inode.
const UNKNOWN_ACCESS: [u32; 4] = [u32::MAX; 4];

fn access(inode: &Inode) -> [u32; 4] {
    [inode.mode, inode.uid, inode.gid, inode.nlink]
}

struct CachedFile {
    /// No page is older than this.
    pages: Seen,
    /// False: the pages may hold uncommitted writes, so the next open drops them.
    is_reusable: bool,
    /// The newest version in any reply.
    newest: u64,
    /// An upper bound of the kernel's file size.
    max_size: u64,
    /// The kernel may not have taken the reply that lowered `max_size`.
    is_size_in_doubt: bool,
    access: [u32; 4],
    /// The kernel may have discarded the reply with `access`.
    is_access_in_doubt: bool,
    /// When `access` was first reported.
    access_changed_at: Option<Instant>,
    /// If the newest version is a truncation: when it was first reported.
    truncated_at: Option<Instant>,
    refresh_lock: Option<Arc<tokio::sync::Mutex<()>>>,
}

impl CachedFile {
    fn new(pages: Seen, max_size: u64) -> Self {
        Self {
            pages,
            is_reusable: false,
            newest: pages.version,
            max_size,
            is_size_in_doubt: false,
            access: UNKNOWN_ACCESS,
            is_access_in_doubt: false,
            access_changed_at: None,
            truncated_at: None,
            refresh_lock: None,
        }
    }

    /// The kernel may have discarded the first replies after a truncation, so the next ones must reach it too.
    fn may_be_longer(&self, inode: &Inode) -> bool {
        self.max_size > inode.length || (inode.version <= self.newest && is_in_flight(self.truncated_at))
    }

    fn has_access_of(&self, inode: &Inode) -> bool {
        self.access == access(inode) && !self.is_access_in_doubt
    }

    fn is_outdated(&self, inode: &Inode) -> bool {
        inode.version >= self.pages.version && Seen::of(inode) != self.pages
    }
}

/// The files that were opened for reading. Each stays until the kernel evicts its inode, so that a data set
/// of any number of files stays cached where it fits.
#[derive(Default)]
pub(crate) struct PageCache(Mutex<HashMap<u64, CachedFile>>);

impl PageCache {
    fn with<T>(&self, id: u64, change: impl FnOnce(&mut CachedFile) -> T) -> Option<T> {
        lock(&self.0).get_mut(&id).map(change)
    }

    /// The version of the file's pages. `None`: it has none.
    pub(crate) fn version(&self, id: u64) -> Option<Seen> {
        self.with(id, |file| file.pages)
    }

    /// Records an open, and returns whether the kernel may keep its pages.
    pub(crate) fn open(&self, inode: &Inode, kernel_has_attributes: bool) -> bool {
        let (seen, mut files) = (Seen::of(inode), lock(&self.0));
        let file = files.entry(inode.inode_id).or_insert_with(|| match kernel_has_attributes {
            true => CachedFile { access: access(inode), ..CachedFile::new(seen, inode.length) },
            false => CachedFile::new(seen, UNKNOWN_SIZE),
        });
        std::mem::replace(&mut file.is_reusable, true) && file.pages == seen
    }

    /// Adds a file unless it is recorded already.
    pub(crate) fn adopt(&self, id: u64, pages: Seen, size: u64) {
        lock(&self.0).entry(id).or_insert_with(|| CachedFile::new(pages, size));
    }

    /// As [`Self::adopt`], for a file that needs a refresh.
    pub(crate) fn adopt_unknown(&self, id: u64) {
        self.adopt(id, Seen::default(), UNKNOWN_SIZE);
    }

    pub(crate) fn is_outdated(&self, inode: &Inode) -> bool {
        self.with(inode.inode_id, |file| file.is_outdated(inode)).unwrap_or(false)
    }

    pub(crate) fn has_size_of(&self, inode: &Inode) -> bool {
        self.with(inode.inode_id, |file| file.max_size == inode.length).unwrap_or(false)
    }

    /// Whether a refresh is needed, and can replace a reply with these attributes.
    pub(crate) fn should_refresh(&self, inode: &Inode, purpose: Purpose) -> bool {
        let decide = |file: &mut CachedFile| {
            let is_dispensable = match purpose {
                Purpose::Size => true,
                Purpose::Attributes => file.has_access_of(inode) && !is_in_flight(file.access_changed_at),
                Purpose::Change => false,
            };
            file.is_outdated(inode) && is_dispensable && !file.may_be_longer(inode)
        };
        self.with(inode.inode_id, decide).unwrap_or(false)
    }

    /// Whether this version has a smaller size or other permissions than the kernel, which only a reply can set.
    pub(crate) fn needs_reply(&self, inode: &Inode) -> bool {
        let differs = |file: &mut CachedFile| {
            let is_shorter = inode.length < file.max_size && file.max_size != UNKNOWN_SIZE;
            let has_other_rights = file.access != UNKNOWN_ACCESS && file.access[..3] != access(inode)[..3];
            inode.version >= file.newest && (is_shorter || has_other_rights)
        };
        self.with(inode.inode_id, differs).unwrap_or(false)
    }

    /// Serialises the refreshes of a file, so that concurrent readers share one.
    pub(crate) fn refresh_lock(&self, id: u64) -> Option<Arc<tokio::sync::Mutex<()>>> {
        self.with(id, |file| file.refresh_lock.get_or_insert_default().clone())
    }

    /// For a local truncation. The file may be opened for reading before the kernel has applied it.
    pub(crate) fn doubt_size(&self, id: u64) {
        self.adopt_unknown(id);
        self.with(id, |file| file.is_size_in_doubt = true);
    }

    /// If the kernel's size may be above `length`: the version to pass to [`Self::found_size`].
    pub(crate) fn may_exceed(&self, id: u64, length: u64) -> Option<u64> {
        self.with(id, |file| (file.is_size_in_doubt || file.max_size > length).then_some(file.newest))?
    }

    /// Records the size that the kernel had at some time after `version` was the newest.
    pub(crate) fn found_size(&self, id: u64, version: u64, size: u64) {
        self.with(id, |file| {
            file.max_size = file.max_size.max(size);
            file.is_size_in_doubt &= file.newest != version || file.max_size == UNKNOWN_SIZE;
        });
    }

    /// False: a newer reply has reported a smaller size.
    pub(crate) fn may_raise_size(&self, inode: &Inode) -> bool {
        self.with(inode.inode_id, |file| inode.version >= file.newest || inode.length <= file.max_size)
            .unwrap_or(false)
    }

    pub(crate) fn refreshed(&self, inode: &Inode) {
        self.with(inode.inode_id, |file| {
            file.pages = Seen::of(inode);
            // The refresh may have made the kernel discard the reply with the new permissions.
            file.is_access_in_doubt |= is_in_flight(file.access_changed_at);
            if inode.version > file.newest {
                (file.newest, file.truncated_at) = (inode.version, None);
            }
        });
    }

    /// Records a reply without a refresh. With `is_changing`, a local change may still raise the size.
    /// Returns whether the kernel's pages are outdated.
    pub(crate) fn replied(&self, inode: &Inode, is_changing: bool) -> bool {
        self.with(inode.inode_id, |file| {
            if inode.version > file.newest {
                file.truncated_at =
                    (inode.length < file.max_size && file.max_size != UNKNOWN_SIZE).then(Instant::now);
            }
            if inode.version >= file.newest {
                file.is_size_in_doubt |= inode.length < file.max_size && file.max_size != UNKNOWN_SIZE;
                file.max_size = if is_changing { file.max_size.max(inode.length) } else { inode.length };
                file.newest = inode.version;
                if !file.has_access_of(inode) {
                    file.is_access_in_doubt = false;
                    (file.access, file.access_changed_at) = (access(inode), Some(Instant::now()));
                }
            }
            file.is_outdated(inode)
        })
        .unwrap_or(false)
    }

    /// Records that the kernel's size has grown to at least `end` without a reply.
    pub(crate) fn extended(&self, id: u64, end: u64) {
        self.with(id, |file| file.max_size = file.max_size.max(end));
    }

    pub(crate) fn drop_at_next_open(&self, id: u64) {
        self.with(id, |file| file.is_reusable = false);
    }

    /// Records that the kernel has evicted the inode.
    pub(crate) fn forget(&self, id: u64) {
        let mut files = lock(&self.0);
        files.remove(&id);
        if files.capacity() > MIN_CAPACITY.max(4 * files.len()) {
            files.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(version: u64, length: u64) -> Inode {
        Inode { inode_id: 5, data_id: 1, version, length, mode: 0o644, ..Inode::default() }
    }

    fn opened() -> PageCache {
        let cache = PageCache::default();
        assert!(!cache.open(&file(1, 10), true));
        cache
    }

    #[test]
    fn pages_are_kept_only_for_the_same_version() {
        let cache = opened();
        assert!(cache.open(&file(1, 10), true) && !cache.open(&file(2, 10), true));
        cache.refreshed(&file(2, 10));
        assert!(cache.open(&file(2, 10), true));
        cache.drop_at_next_open(5);
        assert!(!cache.open(&file(2, 10), true));
    }

    #[test]
    fn pages_of_any_number_of_files_are_kept_until_the_kernel_evicts_them() {
        let (cache, files) = (PageCache::default(), 2 * MIN_CAPACITY as u64);
        let open = |inode_id| cache.open(&Inode { inode_id, ..file(1, 0) }, true);
        assert!(!(0..files).any(open) && (0..files).all(open));
        (0..files).for_each(|id| cache.forget(id));
        assert!(lock(&cache.0).capacity() <= MIN_CAPACITY && !open(5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_smaller_size_or_a_new_mode_is_delivered_before_the_refresh() {
        for (inode, serves_reads) in [(file(2, 9), false), (Inode { mode: 0o600, ..file(2, 10) }, true)] {
            let cache = opened();
            assert_eq!(cache.should_refresh(&inode, Purpose::Size), serves_reads);
            assert!(!cache.should_refresh(&inode, Purpose::Attributes));
            cache.replied(&inode, false);
            assert_eq!(cache.should_refresh(&inode, Purpose::Size), serves_reads);
            assert!(!cache.should_refresh(&inode, Purpose::Attributes));
            tokio::time::advance(REPLY_DELIVERY_TIMEOUT).await;
            assert!(cache.should_refresh(&inode, Purpose::Attributes));
            assert!(!cache.should_refresh(&inode, Purpose::Change));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_mode_is_delivered_again_if_a_refresh_overlapped_its_reply() {
        let (cache, private) = (opened(), |version| Inode { mode: 0o600, ..file(version, 10) });
        cache.replied(&private(2), false);
        cache.refreshed(&private(2));
        tokio::time::advance(REPLY_DELIVERY_TIMEOUT).await;
        assert!(!cache.should_refresh(&private(3), Purpose::Attributes));
    }

    #[test]
    fn a_smaller_size_is_in_doubt_until_the_kernel_has_shown_it() {
        let cache = opened();
        assert_eq!([9, 10].map(|length| cache.may_exceed(5, length)), [Some(1), None]);
        cache.replied(&file(2, 4), false);
        cache.found_size(5, 1, 4);
        assert_eq!(cache.may_exceed(5, 4), Some(2));
        cache.found_size(5, 2, 10);
        assert!(cache.may_exceed(5, 4).is_some() && !cache.should_refresh(&file(2, 4), Purpose::Size));
        cache.replied(&file(2, 4), false);
        cache.found_size(5, 2, 4);
        assert_eq!(cache.may_exceed(5, 4), None);
    }

    #[test]
    fn a_late_refresh_does_not_undo_a_truncation() {
        let cache = opened();
        cache.replied(&file(3, 0), false);
        assert!(!cache.may_raise_size(&file(2, 20)));
        cache.refreshed(&file(2, 20));
        assert!(cache.is_outdated(&file(3, 0)));
    }
}
