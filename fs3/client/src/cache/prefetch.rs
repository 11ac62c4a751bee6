//! How much a miss fetches in addition to what was asked for.
//!
//! Each directory has a credit. It starts large enough for a source tree's directory, and only use refills it.
//! So random access to a directory that exceeds the cache fetches a small multiple of what it needs.

use std::collections::HashMap;

/// Use earns this many times more credit while the cache keeps what is fetched. The misses of a shuffled epoch fall in
/// proportion.
const FILL_FACTOR: u32 = 16;

const INITIAL_ENTRIES: u32 = 4096;
/// Entries that each lookup earns.
const ENTRIES_PER_LOOKUP: u32 = 4;
const MAX_PAGE_ENTRIES: u32 = 512;

const INITIAL_DATA_BYTES: u64 = 1 << 20;
/// Bytes that each byte of an opened file earns.
const DATA_FACTOR: u64 = 3;
/// The first read in a directory may be the only one.
const FIRST_WINDOW_BYTES: u64 = 32 << 10;
const MAX_WINDOW_BYTES: u64 = 192 << 10;

/// Subdirectories that can be fetched ahead of their use.
const INITIAL_SUBDIRECTORIES: u32 = 512;
const MAX_WINDOW_SUBDIRECTORIES: u32 = 63;

/// Misses without prefetch after a page that came without leases.
const BACKOFF_MISSES: u32 = 32;

/// Directories whose credit is kept.
const MAX_DIRECTORIES: usize = 16_384;

struct Credit {
    entries: u32,
    data_bytes: u64,
    window_bytes: u64,
    subdirectories: u32,
    window_subdirectories: u32,
    skip: u32,
}

#[derive(Default)]
pub(super) struct Prefetch(HashMap<u64, Credit>);

fn factor(is_thrashing: bool) -> u32 {
    if is_thrashing { 1 } else { FILL_FACTOR }
}

impl Prefetch {
    fn credit(&mut self, dir: u64) -> &mut Credit {
        if self.0.len() >= MAX_DIRECTORIES && !self.0.contains_key(&dir) {
            self.0.clear();
        }
        self.0.entry(dir).or_insert(Credit {
            entries: INITIAL_ENTRIES,
            data_bytes: INITIAL_DATA_BYTES,
            window_bytes: FIRST_WINDOW_BYTES,
            subdirectories: INITIAL_SUBDIRECTORIES,
            window_subdirectories: 0,
            skip: 0,
        })
    }

    pub(super) fn note_lookup(&mut self, dir: u64, is_thrashing: bool) {
        let credit = self.credit(dir);
        credit.entries = (credit.entries + ENTRIES_PER_LOOKUP * factor(is_thrashing)).min(INITIAL_ENTRIES);
        credit.subdirectories = (credit.subdirectories + 1).min(INITIAL_SUBDIRECTORIES);
    }

    pub(super) fn note_open(&mut self, dir: u64, bytes: u64, is_thrashing: bool) {
        let (credit, earned) = (self.credit(dir), DATA_FACTOR * u64::from(factor(is_thrashing)));
        credit.data_bytes =
            (credit.data_bytes + earned * bytes.min(INITIAL_DATA_BYTES)).min(INITIAL_DATA_BYTES);
    }

    /// The entries that a miss may fetch, and whether that is a full page. `None`: only look the name up.
    pub(super) fn entries(&mut self, dir: u64) -> Option<(u32, bool)> {
        let credit = self.credit(dir);
        if credit.skip > 0 {
            credit.skip -= 1;
            return None;
        }
        Some((credit.entries.clamp(1, MAX_PAGE_ENTRIES), credit.entries >= MAX_PAGE_ENTRIES))
    }

    pub(super) fn charge_entries(&mut self, dir: u64, count: usize) {
        let credit = self.credit(dir);
        credit.entries = credit.entries.saturating_sub(count as u32);
    }

    pub(super) fn back_off(&mut self, dir: u64) {
        self.credit(dir).skip = BACKOFF_MISSES;
    }

    /// The other subdirectories that a miss in one of them may fetch. The first miss may be the only one.
    pub(super) fn directories(&mut self, parent: u64) -> usize {
        let credit = self.credit(parent);
        let count = credit.window_subdirectories.min(credit.subdirectories);
        credit.subdirectories -= count;
        credit.window_subdirectories = (2 * credit.window_subdirectories + 3).min(MAX_WINDOW_SUBDIRECTORIES);
        count as usize
    }

    /// The inline data that a miss may fetch.
    pub(super) fn data_bytes(&mut self, dir: u64) -> u64 {
        let credit = self.credit(dir);
        let bytes = credit.window_bytes.min(credit.data_bytes);
        credit.window_bytes = (2 * credit.window_bytes).min(MAX_WINDOW_BYTES);
        bytes
    }

    pub(super) fn charge_data(&mut self, dir: u64, bytes: u64) {
        let credit = self.credit(dir);
        credit.data_bytes = credit.data_bytes.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests and entries for `lookups` lookups, of which each page serves `useful(page size)`.
    fn cost(lookups: u32, useful: impl Fn(u32) -> u32) -> (u32, u32) {
        let (mut prefetch, mut requests, mut entries, mut cached) = (Prefetch::default(), 0, 0, 0);
        for _ in 0..lookups {
            prefetch.note_lookup(1, true);
            if cached == 0 {
                let (count, _) = prefetch.entries(1).unwrap();
                prefetch.charge_entries(1, count as usize);
                (requests, entries, cached) = (requests + 1, entries + count, useful(count));
            }
            cached -= 1;
        }
        (requests, entries)
    }

    #[test]
    fn a_scan_gets_full_pages_and_random_access_gets_little() {
        assert_eq!(cost(102_400, |count| count).0, 102_400 / MAX_PAGE_ENTRIES);
        assert!(cost(100_000, |_| 1).1 <= INITIAL_ENTRIES + 100_000 * ENTRIES_PER_LOOKUP);
    }
}
