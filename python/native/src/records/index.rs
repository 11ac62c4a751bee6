//! The cache of verified index pages.

use std::sync::{Arc, Mutex};

use super::format::Entry;

/// A page takes 6 KiB, so this is 48 MiB and four million samples.
const MAX_CACHED_PAGES: u64 = 8192;

/// The entries of one index page. Its samples are adjacent in both formats.
pub(super) struct Page {
    /// The offset of each sample, followed by the end of the last.
    offsets: Box<[u64]>,
    checks: Box<[u32]>,
}

impl Page {
    pub(super) fn new(entries: &[Entry]) -> Page {
        let end = entries.last().map(|last| last.offset + last.bytes);
        Page {
            offsets: entries.iter().map(|entry| entry.offset).chain(end).collect(),
            checks: entries.iter().map(|entry| entry.check).collect(),
        }
    }

    pub(super) fn entry(&self, row: usize) -> Entry {
        let offset = self.offsets[row];
        Entry { offset, bytes: self.offsets[row + 1] - offset, check: self.checks[row] }
    }
}

/// A page with its number in the data set.
type Slot = Mutex<Option<(u64, Arc<Page>)>>;

/// A direct-mapped cache. A locked slot counts as a miss, because in a forked child its lock is never released.
pub(super) struct PageCache(Box<[Slot]>);

impl PageCache {
    pub(super) fn new(pages: u64) -> PageCache {
        PageCache((0..pages.min(MAX_CACHED_PAGES)).map(|_| Slot::default()).collect())
    }

    fn slot(&self, number: u64) -> &Slot {
        &self.0[(number % MAX_CACHED_PAGES) as usize]
    }

    pub(super) fn get(&self, number: u64) -> Option<Arc<Page>> {
        let slot = self.slot(number).try_lock().ok()?;
        slot.as_ref().filter(|(cached, _)| *cached == number).map(|(_, page)| page.clone())
    }

    pub(super) fn insert(&self, number: u64, page: Arc<Page>) {
        if let Ok(mut slot) = self.slot(number).try_lock() {
            *slot = Some((number, page));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_never_returns_another_page() {
        let cache = PageCache::new(1 << 40);
        let entry = |offset| Entry { offset, bytes: 3, check: 9 };
        let page = Arc::new(Page::new(&[entry(10), entry(13)]));
        (0..2 * MAX_CACHED_PAGES).for_each(|number| cache.insert(number, page.clone()));
        assert_eq!(Arc::strong_count(&page) as u64, MAX_CACHED_PAGES + 1);
        assert!(cache.get(5).is_none());
        assert_eq!(cache.get(MAX_CACHED_PAGES + 5).unwrap().entry(1), entry(13));
        let _held_at_a_fork = cache.slot(5).lock();
        cache.insert(5, page);
        assert!(cache.get(5).is_none());
    }
}
