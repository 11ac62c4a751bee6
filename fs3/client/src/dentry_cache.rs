//! A cache of directory entries from listings. Programs that scan a directory look up one name
//! after another.
//!
//! An entry is valid as long as its lease. This client's own changes recall no lease, so they clear
//! the cache.

use crate::lease::{Leases, RequestStamp};
use firefly_proto::meta::{Entry, Inode};
use firefly_types::{Nanos, lock};
use fs3_core::leases::LEASE;
use std::collections::HashMap;
use std::sync::Mutex;

/// Entries in each of the two segments, which are rotated.
const MAX_ENTRIES: usize = 16_384;

/// Entries that the first prefetching lookup requests.
const INITIAL_PREFETCH: u32 = 8;
const MAX_PREFETCH: u32 = 512;

/// Lookups without prefetch after a prefetch that was mostly unused.
const PREFETCH_BACKOFF: u32 = 64;

/// Directories whose prefetch state is kept.
const MAX_TRACKED_DIRECTORIES: usize = 256;

/// The entries of one directory, each with the stamp of its request.
type Entries = HashMap<Vec<u8>, (Inode, RequestStamp)>;

#[derive(Default)]
struct Segment {
    dirs: HashMap<u64, Entries>,
    count: usize,
}

/// The prefetch state of one directory.
#[derive(Clone, Copy, Default)]
struct Prefetch {
    /// Entries in the last prefetch. `used` counts the hits among them.
    fetched: u32,
    used: u32,
    skip: u32,
}

#[derive(Default)]
struct State {
    young: Segment,
    old: Segment,
    rotated_at: Nanos,
    prefetches: HashMap<u64, Prefetch>,
    changes: u64,
}

#[derive(Default)]
pub(crate) struct DentryCache(Mutex<State>);

/// The cache's change count, taken before a listing is requested.
#[derive(Clone, Copy)]
pub(crate) struct CacheStamp(u64);

impl DentryCache {
    pub(crate) fn stamp(&self) -> CacheStamp {
        CacheStamp(lock(&self.0).changes)
    }

    /// Whether this client has changed nothing since the stamp.
    pub(crate) fn is_unchanged_since(&self, stamp: CacheStamp) -> bool {
        lock(&self.0).changes == stamp.0
    }

    /// Clears the cache. Call it before and after each change by this client.
    pub(crate) fn invalidate(&self) {
        let mut state = lock(&self.0);
        state.changes += 1;
        (state.young, state.old) = (Segment::default(), Segment::default());
    }

    /// Caches a listing, unless this client has changed anything since it was requested.
    pub(crate) fn fill(
        &self,
        stamp: CacheStamp,
        sent: RequestStamp,
        dir: u64,
        entries: &[Entry],
        now: Nanos,
    ) {
        let mut state = lock(&self.0);
        if state.changes != stamp.0 {
            return;
        }
        if now.since(state.rotated_at) >= LEASE || state.young.count + entries.len() > MAX_ENTRIES {
            state.old = std::mem::take(&mut state.young);
            state.rotated_at = now;
        }
        let young = &mut state.young;
        let names = young.dirs.entry(dir).or_default();
        for Entry { name, inode, .. } in entries {
            if let Some(inode) = inode
                && inode.lease_ms > 0
            {
                young.count += 1;
                names.insert(name.clone(), (inode.clone(), sent));
            }
        }
    }

    /// The cached inode of a name, with its remaining lease time.
    pub(crate) fn find(&self, leases: &Leases, dir: u64, name: &[u8]) -> Option<Inode> {
        let view = leases.view();
        let mut state = lock(&self.0);
        let known = |segment: &Segment| segment.dirs.get(&dir)?.get(name).cloned();
        let (mut inode, sent) = known(&state.young).or_else(|| known(&state.old))?;
        let left = view.remaining(&inode, sent).as_millis();
        if left == 0 {
            return None;
        }
        inode.lease_ms = u32::try_from(left).unwrap_or(inode.lease_ms).min(inode.lease_ms);
        if let Some(prefetch) = state.prefetches.get_mut(&dir) {
            prefetch.used += 1;
        }
        Some(inode)
    }

    /// The number of entries to fetch, starting at the name that is looked up. 0: no prefetch.
    pub(crate) fn prefetch_count(&self, dir: u64) -> u32 {
        let mut state = lock(&self.0);
        if state.prefetches.len() >= MAX_TRACKED_DIRECTORIES && !state.prefetches.contains_key(&dir) {
            state.prefetches.clear();
        }
        let prefetch = state.prefetches.entry(dir).or_insert(Prefetch { skip: 2, ..Prefetch::default() });
        if prefetch.skip > 0 {
            prefetch.skip -= 1;
            return 0;
        }
        let next = match prefetch.fetched {
            0 => INITIAL_PREFETCH,
            fetched if prefetch.used * 2 >= fetched => (fetched * 2).min(MAX_PREFETCH),
            _ => 0,
        };
        *prefetch = Prefetch { fetched: next, used: 0, skip: if next == 0 { PREFETCH_BACKOFF } else { 0 } };
        next
    }
}

/// A listing cursor that sorts directly before `name`.
pub(crate) fn cursor_before(name: &[u8]) -> Vec<u8> {
    let mut cursor = name.to_vec();
    if let Some(last) = cursor.last_mut() {
        *last = last.saturating_sub(1);
        cursor.resize(crate::NAME_MAX, u8::MAX);
    }
    cursor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_sorts_between_a_name_and_its_cursor() {
        for name in [&b"a"[..], b"f100", b"\x01", b"x\x01", &[b'n'; 255], &[0xff; 255]] {
            let cursor = cursor_before(name);
            // The server resumes after the cursor.
            assert!(cursor.as_slice() < name && cursor.len() == crate::NAME_MAX);
            let mut next = cursor.clone();
            while next.last() == Some(&u8::MAX) {
                next.pop();
            }
            *next.last_mut().unwrap() += 1;
            assert!(next.as_slice() == name, "{name:?}");
        }
    }

    #[test]
    fn prefetch_grows_while_its_entries_are_used() {
        let dentries = DentryCache::default();
        let prefetch_count = |used| {
            lock(&dentries.0).prefetches.entry(7).and_modify(|prefetch| prefetch.used = used);
            dentries.prefetch_count(7)
        };
        assert_eq!(
            [prefetch_count(0), prefetch_count(0), prefetch_count(0), prefetch_count(4), prefetch_count(16)],
            [0, 0, 8, 16, 32]
        );
        assert_eq!(prefetch_count(3), 0);
        assert!((0..PREFETCH_BACKOFF).all(|_| prefetch_count(0) == 0));
        assert_eq!(prefetch_count(0), INITIAL_PREFETCH);
    }
}
