//! The listings of large directories in the kernel's page cache.
//!
//! A cached listing brings no attributes. So it is used only for directories that the kernel reads without them anyway, and
//! not for programs that look up each name as they go. An open keeps the cache if the directory's [`Version`] is the same.
//!
//! All handles of a directory fill one cache. So it starts again only when no handle of the old version is left. Until then,
//! new handles bypass it.

use crate::kernel::FopenFlags;
use firefly_types::lock;
use fs3_client::{Inode, Time};
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A smaller directory takes one request, which also renews the attributes of its entries.
const MIN_ENTRIES: u64 = 500;

/// Forgetting a directory costs two listings from the mount.
const MAX_DIRECTORIES: usize = 1 << 16;

/// It differs after every change of a directory's entries.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Version {
    number: u64,
    /// A deferred change has no number yet.
    ctime: Option<Time>,
    /// The loss of deferred changes brings the earlier attributes back.
    lost_changes: u64,
    access: [u32; 3],
}

impl Version {
    pub(crate) fn of(directory: &Inode, lost_changes: u64) -> Self {
        let access = [directory.mode, directory.uid, directory.gid];
        Self { number: directory.version, ctime: directory.ctime, lost_changes, access }
    }
}

#[derive(Default)]
struct Listing {
    /// No cached entry is older than this. `None`: unknown.
    version: Option<Version>,
    /// The pages from before this version are dropped.
    dropped: Option<Version>,
    /// The open handles that use the cache.
    handles: usize,
    /// New handles should use it.
    is_wanted: bool,
}

#[derive(Default)]
pub(crate) struct ListingCache {
    listings: Mutex<HashMap<u64, Listing>>,
    /// The sum of all handles, so that most lookups need no lock.
    handles: AtomicUsize,
}

impl ListingCache {
    fn with<T>(&self, id: u64, change: impl FnOnce(&mut Listing) -> T) -> Option<T> {
        lock(&self.listings).get_mut(&id).map(change)
    }

    /// As [`Self::with`], for a directory with open handles.
    fn with_open<T>(&self, id: u64, change: impl FnOnce(&mut Listing) -> T) -> Option<T> {
        if self.handles.load(Ordering::Acquire) == 0 {
            return None;
        }
        lock(&self.listings).get_mut(&id).filter(|listing| listing.handles > 0).map(change)
    }

    /// Records a request for entries without attributes.
    pub(crate) fn note_names_only(&self, id: u64, offset: u64) {
        if offset >= MIN_ENTRIES {
            let mut listings = lock(&self.listings);
            if listings.len() >= MAX_DIRECTORIES {
                listings.retain(|_, listing| listing.handles > 0);
            }
            listings.entry(id).or_default().is_wanted = true;
        }
    }

    /// Records a lookup. During a listing, it is cheaper to send the attributes with the entries.
    pub(crate) fn note_lookup(&self, parent: u64) {
        self.with_open(parent, |listing| listing.is_wanted = false);
    }

    pub(crate) fn is_wanted(&self, id: u64) -> bool {
        self.with(id, |listing| listing.is_wanted).unwrap_or(false)
    }

    /// The flags of a new handle. Unless they are empty, the handle needs a [`Self::close`].
    pub(crate) fn open(&self, id: u64, version: Version) -> FopenFlags {
        let open = |listing: &mut Listing| {
            let is_current = listing.version == Some(version);
            if !is_current {
                if listing.handles > 0 {
                    return FopenFlags::empty();
                }
                (listing.version, listing.dropped) = (Some(version), None);
            }
            listing.handles += 1;
            self.handles.fetch_add(1, Ordering::AcqRel);
            let mut flags = FopenFlags::FOPEN_CACHE_DIR;
            flags.set(FopenFlags::FOPEN_KEEP_CACHE, listing.dropped == Some(version));
            flags
        };
        self.with(id, open).unwrap_or(FopenFlags::empty())
    }

    /// Adds a handle that the previous mount process has opened.
    pub(crate) fn inherit(&self, id: u64) {
        lock(&self.listings).entry(id).or_default().handles += 1;
        self.handles.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that the pages from before `version` were dropped.
    pub(crate) fn note_dropped(&self, id: u64, version: Version) {
        self.with_open(id, |listing| listing.dropped = Some(version));
    }

    pub(crate) fn close(&self, id: u64) {
        self.with(id, |listing| listing.handles -= 1);
        self.handles.fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether an open handle could read an older listing after a `rewinddir`. The kernel compares only the modification time,
    /// which programs can set back.
    pub(crate) fn is_outdated(&self, id: u64, version: impl FnOnce() -> Version) -> bool {
        self.with_open(id, |listing| listing.dropped).is_some_and(|dropped| dropped != Some(version()))
    }

    /// Whether the pages may be dropped before a reply with these attributes. The kernel then discards the reply, so new
    /// permissions must reach it first.
    pub(crate) fn may_drop(&self, id: u64, version: Version) -> bool {
        let has_access = |listing: &mut Listing| {
            let dropped = listing.dropped.as_mut();
            dropped.is_none_or(|old| std::mem::replace(&mut old.access, version.access) == version.access)
        };
        self.with(id, has_access).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILL: FopenFlags = FopenFlags::FOPEN_CACHE_DIR;
    const KEEP: FopenFlags = FILL.union(FopenFlags::FOPEN_KEEP_CACHE);

    fn version(version: u64) -> Version {
        Version::of(&Inode { version, ..Inode::default() }, 0)
    }

    #[test]
    fn the_cache_is_kept_only_while_all_its_entries_are_of_one_version() {
        let cache = ListingCache::default();
        cache.note_names_only(5, MIN_ENTRIES - 1);
        assert!(!cache.is_wanted(5));
        cache.note_names_only(5, MIN_ENTRIES);
        let open = |number| cache.open(5, version(number));
        assert_eq!([open(1), open(1)], [FILL; 2], "the old pages are not dropped yet");
        cache.note_dropped(5, version(1));
        assert_eq!(open(1), KEEP);
        assert_eq!(open(2), FopenFlags::empty(), "the old handles could still add entries");
        assert_eq!([1, 2].map(|number| cache.is_outdated(5, || version(number))), [false, true]);
        let closed = Version { access: [0o700, 0, 0], ..version(2) };
        assert_eq!([cache.may_drop(5, closed), cache.may_drop(5, closed)], [false, true]);
        cache.note_dropped(5, closed);
        assert!(!cache.is_outdated(5, || closed));
        (0..3).for_each(|_| cache.close(5));
        cache.note_lookup(5);
        assert!(cache.is_wanted(5) && !cache.is_outdated(5, || version(2)));
        assert_eq!(open(2), FILL);
        cache.note_lookup(5);
        assert!(!cache.is_wanted(5));
    }
}
