//! Open files and directories by the number that the kernel repeats.

use crate::mappings::{Mappable, Mappings};
use crate::read_queue::ReadQueue;
use fs3_client::{Entry, File, Page, RequestStamp};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

pub(crate) struct Handles<T> {
    next: AtomicU64,
    held: RwLock<HashMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self { next: AtomicU64::new(1), held: RwLock::default() }
    }
}

impl<T> Handles<T> {
    pub(crate) fn add(&self, value: T) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.held.write().unwrap_or_else(PoisonError::into_inner).insert(number, Arc::new(value));
        number
    }

    /// Under the number that the process before has given it.
    pub(crate) fn put(&self, number: u64, value: T) {
        self.next.fetch_max(number.saturating_add(1), Ordering::Relaxed);
        self.held.write().unwrap_or_else(PoisonError::into_inner).insert(number, Arc::new(value));
    }

    pub(crate) fn all(&self) -> Vec<(u64, Arc<T>)> {
        let held = self.held.read().unwrap_or_else(PoisonError::into_inner);
        held.iter().map(|(number, value)| (*number, value.clone())).collect()
    }

    pub(crate) fn get(&self, number: u64) -> Option<Arc<T>> {
        self.held.read().unwrap_or_else(PoisonError::into_inner).get(&number).cloned()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Arc<T>> {
        self.held.write().unwrap_or_else(PoisonError::into_inner).remove(&number)
    }
}

pub(crate) type Files = Handles<Opened>;

/// An open file.
pub(crate) struct Opened {
    pub(crate) file: File,
    /// The kernel sees to that for its own reads.
    pub(crate) may_read: bool,
    /// O_APPEND, which the kernel repeats with each of its own writes.
    pub(crate) appends: bool,
    pub(crate) reads: ReadQueue,
    _mappable: Option<Mappable>,
}

impl Opened {
    /// `flags`: of open(2). `may_have_pages`: as in [`Mappings::register`].
    pub(crate) fn new(file: File, flags: i32, mappings: &Mappings, may_have_pages: bool) -> Self {
        let may_read = flags & libc::O_ACCMODE != libc::O_WRONLY;
        let _mappable =
            (may_read && file.writable()).then(|| mappings.register(file.inode_id(), may_have_pages));
        Self { file, may_read, appends: flags & libc::O_APPEND != 0, reads: ReadQueue::default(), _mappable }
    }
}

impl Deref for Opened {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

/// An open directory.
pub(crate) struct Dir {
    pub(crate) id: u64,
    /// It uses the kernel's [cache](crate::listing_cache).
    pub(crate) is_cached: bool,
    pub(crate) listed: tokio::sync::Mutex<Listed>,
}

/// The page of a directory that is being read, so that an offset is an index. Of those before it only where they began
/// is kept: a directory may have millions of names.
#[derive(Default)]
pub(crate) struct Listed {
    /// Index of the first entry of the page.
    pub(crate) first: usize,
    pub(crate) entries: Vec<Entry>,
    /// The cursor with which the page was fetched.
    before: Vec<u8>,
    /// Where pages began: index and cursor.
    begun: Vec<(usize, Vec<u8>)>,
    /// There is nothing after this page.
    pub(crate) end: bool,
    /// 0: not known yet.
    pub(crate) parent: u64,
    pub(crate) fetched: Option<Fetched>,
}

/// [`Listed`] for another process, without attributes: that one has no leases on them.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ListedState {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<Entry>,
    #[prost(bytes, tag = "3")]
    before: Vec<u8>,
    #[prost(message, repeated, tag = "4")]
    begun: Vec<Begun>,
    #[prost(bool, tag = "5")]
    end: bool,
    #[prost(uint64, tag = "6")]
    parent: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Begun {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(bytes, tag = "2")]
    cursor: Vec<u8>,
}

/// When a page was fetched, in time, in changes made through this mount, and for its leases.
#[derive(Clone, Copy)]
pub(crate) struct Fetched {
    pub(crate) at: std::time::Instant,
    pub(crate) changes: u64,
    pub(crate) asked: RequestStamp,
}

/// One entry as the kernel takes it; "." and ".." have no `entry`.
pub(crate) struct Listing<'a> {
    pub(crate) id: u64,
    /// Offset of the one after it.
    pub(crate) next: u64,
    pub(crate) name: &'a OsStr,
    pub(crate) entry: Option<&'a Entry>,
}

impl Listed {
    pub(crate) fn state(&self) -> ListedState {
        let begun =
            |(first, cursor): &(usize, Vec<u8>)| Begun { first: *first as u64, cursor: cursor.clone() };
        ListedState {
            first: self.first as u64,
            entries: self.entries.iter().map(|entry| Entry { inode: None, ..entry.clone() }).collect(),
            before: self.before.clone(),
            begun: self.begun.iter().map(begun).collect(),
            end: self.end,
            parent: self.parent,
        }
    }

    /// None: no directory has so many names.
    pub(crate) fn from_state(state: ListedState) -> Option<Self> {
        let ListedState { first, entries, before, begun, end, parent } = state;
        let index = |first| isize::try_from(first).ok().map(isize::unsigned_abs);
        let begun =
            begun.into_iter().map(|page| Some((index(page.first)?, page.cursor))).collect::<Option<_>>()?;
        Some(Self { first: index(first)?, entries, before, begun, end, parent, fetched: None })
    }

    /// Index after the last entry of the page.
    pub(crate) fn next(&self) -> usize {
        self.first + self.entries.len()
    }

    /// Where the next page begins.
    pub(crate) fn cursor(&self) -> &[u8] {
        self.entries.last().map_or(&self.before, |entry| &entry.cursor)
    }

    /// The next page takes the place of this one.
    pub(crate) fn turn(&mut self, page: Page, cursor: Vec<u8>, fetched: Fetched) {
        self.first = self.next();
        if self.begun.last().is_none_or(|(first, _)| *first < self.first) {
            self.begun.push((self.first, cursor.clone()));
        }
        (self.entries, self.end, self.before) = (page.entries, page.end, cursor);
        (self.parent, self.fetched) = (page.parent.max(1), Some(fetched));
    }

    /// Entries from `index`, which is on the page, are to be fetched again.
    pub(crate) fn forget_from(&mut self, index: usize) {
        let keep = index - self.first;
        if keep > 0 {
            self.before.clone_from(&self.entries[keep - 1].cursor);
        }
        self.entries.clear();
        (self.first, self.end) = (index, false);
    }

    /// The next page is the one that `index`, which was listed before, was on.
    pub(crate) fn go_back(&mut self, index: usize) {
        let after = self.begun.partition_point(|(first, _)| *first <= index).max(1);
        self.begun.truncate(after);
        (self.first, self.before) = self.begun.last().cloned().unwrap_or_default();
        self.entries.clear();
        self.end = false;
    }

    /// What is at hand from `offset` on; `id` is the directory's own number.
    pub(crate) fn from(&self, id: u64, offset: u64) -> impl Iterator<Item = Listing<'_>> {
        let dots = [(0, id, "."), (1, self.parent, "..")]
            .into_iter()
            .filter(move |(at, ..)| *at >= offset)
            .map(|(at, id, name)| Listing { id, next: at + 1, name: OsStr::new(name), entry: None });
        let entries = (self.first as u64 + 2..).zip(&self.entries).filter(move |(at, _)| *at >= offset).map(
            |(at, entry)| Listing {
                id: entry.inode_id,
                next: at + 1,
                name: OsStr::from_bytes(&entry.name),
                entry: Some(entry),
            },
        );
        dots.chain(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(names: std::ops::Range<u64>, end: bool) -> Page {
        let entry =
            |n: u64| Entry { name: vec![n as u8], cursor: vec![n as u8], inode_id: n, ..Entry::default() };
        Page { entries: names.map(entry).collect(), end, parent: 7 }
    }

    fn offsets(listed: &Listed, offset: u64) -> Vec<(u64, u64)> {
        listed.from(5, offset).map(|listing| (listing.id, listing.next)).collect()
    }

    #[test]
    fn an_offset_finds_its_entry_on_every_page_and_after_going_back() {
        let mut listed = Listed::default();
        let turn = |listed: &mut Listed, page| {
            let cursor = listed.cursor().to_vec();
            let asked = RequestStamp::default();
            listed.turn(page, cursor, Fetched { at: std::time::Instant::now(), changes: 0, asked });
        };
        turn(&mut listed, page(10..13, false));
        assert_eq!(offsets(&listed, 0), [(5, 1), (7, 2), (10, 3), (11, 4), (12, 5)]);
        assert_eq!(offsets(&listed, 3), [(11, 4), (12, 5)]);
        turn(&mut listed, page(13..15, true));
        assert_eq!((listed.first, listed.before.as_slice()), (3, &[12][..]));
        assert_eq!(offsets(&listed, 5), [(13, 6), (14, 7)]);
        // The rest in another process.
        assert!(Listed::from_state(ListedState { first: u64::MAX, ..listed.state() }).is_none());
        listed = Listed::from_state(listed.state()).unwrap();
        assert_eq!(offsets(&listed, 5), [(13, 6), (14, 7)]);
        listed.forget_from(4);
        assert_eq!((listed.cursor(), listed.next(), listed.end), (&[13][..], 4, false));
        listed.go_back(1);
        assert_eq!((listed.first, listed.cursor()), (0, &[][..]));
        turn(&mut listed, page(10..13, false));
        assert_eq!(offsets(&listed, 4), [(12, 5)]);
    }
}
