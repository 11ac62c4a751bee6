//! The position of an open directory.
//!
//! The server continues a listing after a name, but the kernel gives only a number. So each handle numbers the names
//! that it has listed. An offset then means "after this name", whatever is created or deleted meanwhile.

use fs3_client::{Entry, Page, RequestStamp};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The offset after "." and "..".
const START: u64 = 2;

/// A rewind keeps up to this many names, because it may be a `seekdir` to the start. Without a limit, a handle that polls a
/// changing directory would grow for ever.
const MAX_NAMES_AFTER_REWIND: usize = 1 << 20;

/// The cursors of a handle, numbered in the order of their first appearance.
#[derive(Default)]
struct Cursors {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// The indices from the first cursor that was out of order. A first pass is sorted, and needs none.
    unsorted: HashMap<Vec<u8>, usize>,
}

impl Cursors {
    fn at(&self, index: usize) -> &[u8] {
        &self.bytes[index.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[index]]
    }

    /// The highest offset so far.
    fn last_offset(&self) -> u64 {
        START + self.ends.len() as u64
    }

    fn get(&self, offset: u64) -> Option<&[u8]> {
        let index = offset.checked_sub(START + 1).filter(|_| offset <= self.last_offset())?;
        Some(self.at(index as usize))
    }

    fn find(&self, cursor: &[u8]) -> Option<usize> {
        let (mut low, mut high) = (0, self.ends.len() - self.unsorted.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.at(middle).cmp(cursor) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Some(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        self.unsorted.get(cursor).copied()
    }

    /// Returns the cursor's offset.
    fn insert(&mut self, cursor: &[u8]) -> u64 {
        let count = self.ends.len();
        if !self.unsorted.is_empty() || (count > 0 && cursor <= self.at(count - 1)) {
            if let Some(index) = self.find(cursor) {
                return START + 1 + index as u64;
            }
            self.unsorted.insert(cursor.to_vec(), count);
        }
        self.bytes.extend_from_slice(cursor);
        self.ends.push(self.bytes.len());
        self.last_offset()
    }
}

/// The current page of an open directory, and the offsets that it has given out.
#[derive(Default)]
pub(crate) struct Listed {
    cursors: Cursors,
    /// The offset before the page. 0: there is no page.
    start: u64,
    /// Each entry, and the offset after it.
    entries: Vec<(Entry, u64)>,
    is_last: bool,
    pub(crate) parent: u64,
    pub(crate) fetched: Option<Fetched>,
}

/// When a page was fetched: by the clock, by the count of this mount's changes, and for its leases.
#[derive(Clone, Copy)]
pub(crate) struct Fetched {
    pub(crate) at: std::time::Instant,
    pub(crate) changes: u64,
    pub(crate) asked: RequestStamp,
}

/// One entry as the kernel takes it; "." and ".." have no `entry`.
pub(crate) struct Listing<'a> {
    pub(crate) id: u64,
    /// The offset after it.
    pub(crate) next: u64,
    pub(crate) name: &'a OsStr,
    pub(crate) entry: Option<&'a Entry>,
}

impl Listed {
    pub(crate) fn rewind(&mut self) {
        self.drop_page();
        if self.cursors.ends.len() > MAX_NAMES_AFTER_REWIND {
            self.cursors = Cursors::default();
        }
    }

    pub(crate) fn drop_page(&mut self) {
        (self.start, self.entries, self.is_last) = (0, Vec::new(), false);
    }

    /// The page's entries after `offset`. `None`: that offset is not on the page.
    fn after(&self, offset: u64) -> Option<&[(Entry, u64)]> {
        if offset.max(START) == self.start {
            return Some(&self.entries);
        }
        self.entries.iter().position(|(_, next)| *next == offset).map(|index| &self.entries[index + 1..])
    }

    /// The entry after `offset`, if the page has it.
    pub(crate) fn entry_after(&self, offset: u64) -> Option<&Entry> {
        self.after(offset)?.first().map(|(entry, _)| entry)
    }

    /// The offset and the cursor of the page to fetch next. `None`: [`Self::from`] can answer.
    pub(crate) fn missing_page(&self, offset: u64) -> Option<(u64, Vec<u8>)> {
        if self.after(offset).is_some_and(|rest| self.is_last || !rest.is_empty()) {
            return None;
        }
        let start = match self.entries.last() {
            _ if offset <= self.cursors.last_offset() => offset.max(START),
            // Another handle gave this offset out. Counting finds it if the directory has not changed.
            _ if self.is_last => return None,
            last => last.map_or(self.cursors.last_offset(), |(_, next)| *next),
        };
        Some((start, self.cursors.get(start).unwrap_or_default().to_vec()))
    }

    pub(crate) fn set_page(&mut self, start: u64, page: Page, fetched: Option<Fetched>) {
        let number = |entry: Entry| {
            let next = self.cursors.insert(&entry.cursor);
            (entry, next)
        };
        self.entries = page.entries.into_iter().map(number).collect();
        (self.start, self.is_last, self.parent, self.fetched) =
            (start, page.end, page.parent.max(1), fetched);
    }

    /// The page's entries after `offset`. `id` is the directory's inode number.
    pub(crate) fn from(&self, id: u64, offset: u64) -> impl Iterator<Item = Listing<'_>> {
        let dots = [(1, id, "."), (START, self.parent, "..")]
            .into_iter()
            .filter(move |(next, ..)| *next > offset)
            .map(|(next, id, name)| Listing { id, next, name: OsStr::new(name), entry: None });
        dots.chain(self.after(offset).unwrap_or_default().iter().map(|(entry, next)| Listing {
            id: entry.inode_id,
            next: *next,
            name: OsStr::from_bytes(&entry.name),
            entry: Some(entry),
        }))
    }

    pub(crate) fn state(&self) -> ListedState {
        let cursors = &self.cursors;
        ListedState {
            first: self.start.saturating_sub(START),
            entries: self.entries.iter().map(|(entry, _)| Entry { inode: None, ..entry.clone() }).collect(),
            end: self.is_last,
            parent: self.parent,
            cursors: (0..cursors.ends.len()).map(|index| cursors.at(index).to_vec()).collect(),
            skipped: 0,
        }
    }

    /// `None`: the state is invalid.
    pub(crate) fn from_state(state: ListedState) -> Option<Self> {
        let ListedState { first, entries, end, parent, cursors, skipped } = state;
        i64::try_from(first).ok()?;
        let mut listed = Self::default();
        if skipped > 0 {
            // Its offsets are then found by counting, like those of another handle.
            return Some(Self { parent, ..listed });
        }
        for cursor in &cursors {
            listed.cursors.insert(cursor);
        }
        listed.set_page(START + first, Page { entries, end, parent }, None);
        Some(listed)
    }
}

/// [`Listed`] in a handover. It has no attributes, because the new process has no leases on them.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ListedState {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<Entry>,
    // Tags 3 and 4 are reserved.
    #[prost(bool, tag = "5")]
    end: bool,
    #[prost(uint64, tag = "6")]
    parent: u64,
    #[prost(bytes, repeated, tag = "7")]
    cursors: Vec<Vec<u8>>,
    /// The number of names before `cursors`. Only a process of 0.5.0 can have lost some, in an earlier handover.
    #[prost(uint64, tag = "8")]
    skipped: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};
    use std::collections::BTreeSet;

    /// The name after `offset`, and the offset after it. Pages have three entries.
    fn read(listed: &mut Listed, names: &BTreeSet<u8>, offset: u64) -> Option<(u8, u64)> {
        while let Some((start, cursor)) = listed.missing_page(offset) {
            let mut rest = names.iter().map(|name| vec![*name]).filter(|name| *name > cursor);
            let entry = |name: Vec<u8>| Entry { cursor: name.clone(), name, ..Entry::default() };
            let entries = rest.by_ref().take(3).map(entry).collect();
            listed.set_page(start, Page { entries, end: rest.next().is_none(), parent: 7 }, None);
        }
        listed.from(5, offset).find_map(|listing| Some((listing.entry?.name[0], listing.next)))
    }

    #[test]
    fn an_offset_continues_after_its_name_through_changes_rewinds_and_handovers() {
        for seed in 0..100 {
            let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
            // The multiples of 4 exist throughout.
            let mut names: BTreeSet<u8> = (1..=60).filter(|name| name % 4 == 0 || rng.random()).collect();
            let (mut listed, mut seen, mut at) = (Listed::default(), vec![(0, START)], (0, START));
            for _ in 0..500 {
                let name = rng.random_range(0..15) * 4 + rng.random_range(1..4);
                match rng.random_range(0..20) {
                    0 => listed.rewind(),
                    1 => listed = Listed::from_state(listed.state()).unwrap(),
                    2 => at = seen[rng.random_range(0..seen.len())],
                    3..10 => _ = names.insert(name),
                    _ => _ = names.remove(&name),
                }
                let Some(next) = read(&mut listed, &names, at.1) else {
                    assert_eq!(at.0, 60, "seed {seed}");
                    continue;
                };
                assert!(
                    (at.0 + 1..=at.0 / 4 * 4 + 4).contains(&next.0),
                    "seed {seed}: {next:?} after {at:?}"
                );
                seen.push(next);
                at = next;
            }
            assert!(listed.cursors.ends.len() <= 60, "a name has two offsets");
        }
    }

    #[test]
    fn offsets_of_another_handle_or_without_cursors_are_counted() {
        let (mut names, mut listed) = ((1..=20).collect(), Listed::default());
        assert_eq!(read(&mut listed, &names, START + 10), Some((11, START + 11)));
        let dots: Vec<_> = listed.from(5, 0).map(|listing| (listing.id, listing.next)).collect();
        assert_eq!(dots, [(5, 1), (7, 2)]);
        assert!(Listed::from_state(ListedState { first: u64::MAX, ..listed.state() }).is_none());
        listed =
            Listed::from_state(ListedState { cursors: Vec::new(), skipped: 8, ..listed.state() }).unwrap();
        assert_eq!(read(&mut listed, &names, START + 12), Some((13, START + 13)));
        names.remove(&8);
        assert_eq!(read(&mut listed, &names, START + 4), Some((5, START + 5)));
        assert_eq!(read(&mut listed, &names, u64::MAX), None);
    }
}
