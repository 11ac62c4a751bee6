//! Recently read pages of directory listings. When a job starts, all of its nodes list the same directories.
//!
//! Nothing invalidates a page. It is only served with a lease on each of its inodes, and the lease table refuses
//! that if any of them has changed since the page's [`Mark`].

use crate::ops::readdir::Page;
use firefly_proto::meta::ReadDirRequest;
use firefly_types::{Nanos, lock};
use fs3_core::leases::{LEASE, Mark};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

const MAX_BYTES: usize = 32 << 20;

/// The directory, cursor and limit of a request.
type Key = (u64, Vec<u8>, u32);

fn key(request: &ReadDirRequest) -> Key {
    (request.inode_id, request.cursor.clone(), request.limit)
}

fn memory((_, cursor, _): &Key, page: &Page) -> usize {
    // A decoded inode's lists take about as much memory as its encoding.
    let entries: usize = page.entries.iter().map(|entry| size_of_val(entry) + 2 * entry.0.len()).sum();
    size_of::<Page>() + cursor.len() + entries
}

struct CachedPage {
    page: Arc<Page>,
    since: Mark,
    bytes: usize,
}

#[derive(Default)]
struct State {
    pages: HashMap<Key, CachedPage>,
    bytes: usize,
    cleared_at: Nanos,
}

#[derive(Default)]
pub(crate) struct ListingCache(Mutex<State>);

impl ListingCache {
    pub(super) fn get(&self, request: &ReadDirRequest, now: Nanos) -> Option<(Arc<Page>, Mark)> {
        let mut state = lock(&self.0);
        // The lease table may have forgotten older changes, and then refuses all older pages.
        if now.since(state.cleared_at) < LEASE {
            return state.pages.get(&key(request)).map(|cached| (cached.page.clone(), cached.since));
        }
        let _expired = std::mem::replace(&mut *state, State { cleared_at: now, ..State::default() });
        // Other requests need not wait while the pages are freed.
        drop(state);
        None
    }

    /// Keeps a page that was read after `since`, unless the cache is full.
    pub(super) fn insert(&self, request: &ReadDirRequest, page: Page, since: Mark) {
        let key = key(request);
        let cached = CachedPage { bytes: memory(&key, &page), page: Arc::new(page), since };
        let mut state = lock(&self.0);
        let bytes = state.bytes - state.pages.get(&key).map_or(0, |old| old.bytes) + cached.bytes;
        if bytes <= MAX_BYTES {
            state.bytes = bytes;
            state.pages.insert(key, cached);
        }
    }
}
