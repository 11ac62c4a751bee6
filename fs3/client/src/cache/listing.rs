//! The known parts of one directory. A name inside a known range that has no entry does not exist.

use crate::NAME_MAX;
use firefly_proto::meta::{Entry, InodeKind};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// Sorts after every name.
const END: [u8; NAME_MAX + 1] = [u8::MAX; NAME_MAX + 1];

/// Memory of an entry or a range, without its names.
const OVERHEAD_BYTES: usize = 96;

/// What is known of a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Slot {
    Entry(u64, InodeKind),
    Absent,
    Unknown,
}

impl Slot {
    pub(super) fn directory(self) -> Option<u64> {
        if let Self::Entry(id, InodeKind::Directory) = self { Some(id) } else { None }
    }
}

#[derive(Default)]
pub(super) struct Listing {
    /// [`Slot::Absent`] is never stored, and [`Slot::Unknown`] only inside a range.
    names: BTreeMap<Vec<u8>, Slot>,
    /// Disjoint ranges: after the key, up to and including the value.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
}

/// A listing cursor that sorts directly before `name`.
pub(super) fn cursor_before(name: &[u8]) -> Vec<u8> {
    let mut cursor = name.to_vec();
    if let Some(last) = cursor.last_mut() {
        *last = last.saturating_sub(1);
        cursor.resize(NAME_MAX, u8::MAX);
    }
    cursor
}

impl Listing {
    pub(super) const UNKNOWN: Self = Self { names: BTreeMap::new(), ranges: BTreeMap::new(), bytes: 0 };

    /// The complete listing of an empty directory.
    pub(super) fn empty() -> Self {
        let mut listing = Self::default();
        listing.merge(&[], &[], true);
        listing
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn covers(&self, name: &[u8]) -> bool {
        let before = self.ranges.range::<[u8], _>((Unbounded, Excluded(name))).next_back();
        before.is_some_and(|(_, last)| name <= last.as_slice())
    }

    pub(super) fn get(&self, name: &[u8]) -> Slot {
        match self.names.get(name) {
            Some(slot) => *slot,
            None if self.covers(name) => Slot::Absent,
            None => Slot::Unknown,
        }
    }

    /// Whether the directory is known to have no entries.
    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty() && self.ranges.get(&[][..]).is_some_and(|last| *last == END)
    }

    /// Records a change of a name. Outside the known ranges it has no effect.
    pub(super) fn set(&mut self, name: &[u8], slot: Slot) {
        if self.covers(name) {
            self.store(name, slot);
        }
    }

    fn store(&mut self, name: &[u8], slot: Slot) {
        let bytes = OVERHEAD_BYTES + name.len();
        let before = match slot {
            Slot::Absent => self.names.remove(name),
            _ => self.names.insert(name.to_vec(), slot),
        };
        self.bytes =
            self.bytes + bytes * usize::from(slot != Slot::Absent) - bytes * usize::from(before.is_some());
    }

    /// Adds a page from the server. Names that are known already keep their state, which may be newer.
    pub(super) fn merge(&mut self, cursor: &[u8], entries: &[Entry], is_end: bool) {
        let mut last = match entries.last() {
            _ if is_end => END.to_vec(),
            Some(entry) if entry.name.as_slice() > cursor => entry.name.clone(),
            _ => return,
        };
        for entry in entries {
            if self.get(&entry.name) == Slot::Unknown {
                self.store(&entry.name, Slot::Entry(entry.inode_id, entry.kind()));
            }
        }
        let page = self.names.range::<[u8], _>((Excluded(cursor), Included(last.as_slice())));
        let absent: Vec<Vec<u8>> =
            page.filter(|(_, slot)| **slot == Slot::Unknown).map(|(name, _)| name.clone()).collect();
        absent.iter().for_each(|name| self.store(name, Slot::Absent));
        let mut first = cursor.to_vec();
        while let Some((start, end)) =
            self.ranges.range::<[u8], _>((Unbounded, Included(&last[..]))).next_back()
            && *end >= first
        {
            let (start, end) = (start.clone(), end.clone());
            self.ranges.remove(&start);
            self.bytes -= OVERHEAD_BYTES + start.len() + end.len();
            (first, last) = (first.min(start), last.max(end));
        }
        self.bytes += OVERHEAD_BYTES + first.len() + last.len();
        self.ranges.insert(first, last);
    }

    /// The known names from `name` on, without regard to gaps.
    pub(super) fn from<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = Slot> + use<'a> {
        self.names.range::<[u8], _>((Included(name), Unbounded)).map(|(_, slot)| *slot)
    }

    /// The known names after `name`, and then those before it.
    pub(super) fn around<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = Slot> + use<'a> {
        let halves = [(Excluded(name), Unbounded), (Unbounded, Excluded(name))];
        halves.map(|half| self.names.range::<[u8], _>(half)).into_iter().flatten().map(|(_, slot)| *slot)
    }

    /// Up to `limit` entries after `cursor`, and whether they are the last. `None`: the next one is not known.
    pub(super) fn page(&self, cursor: &[u8], limit: usize) -> Option<(Vec<Entry>, bool)> {
        let (_, last) = self.ranges.range::<[u8], _>((Unbounded, Included(cursor))).next_back()?;
        if cursor >= last.as_slice() {
            return None;
        }
        let (mut entries, mut is_end) = (Vec::new(), *last == END);
        for (name, slot) in self.names.range::<[u8], _>((Excluded(cursor), Included(last.as_slice()))) {
            let (Slot::Entry(inode_id, kind), true) = (*slot, entries.len() < limit) else {
                is_end = false;
                break;
            };
            entries.push(Entry {
                name: name.clone(),
                inode_id,
                kind: kind.into(),
                cursor: name.clone(),
                inode: None,
            });
        }
        (is_end || !entries.is_empty()).then_some((entries, is_end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn server_page(directory: &BTreeMap<Vec<u8>, u64>, cursor: &[u8], limit: usize) -> (Vec<Entry>, bool) {
        let after: Vec<_> = directory.range::<[u8], _>((Excluded(cursor), Unbounded)).collect();
        let entry = |(name, id): &(&Vec<u8>, &u64)| Entry {
            name: name.to_vec(),
            inode_id: **id,
            kind: InodeKind::File.into(),
            cursor: name.to_vec(),
            inode: None,
        };
        (after.iter().take(limit).map(entry).collect(), after.len() <= limit)
    }

    #[test]
    fn a_listing_never_contradicts_its_directory() {
        let (mut known, mut pages) = (0, 0);
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let name = |rng: &mut StdRng| -> Vec<u8> {
                (0..rng.random_range(1..4)).map(|_| [1, b'a', b'b', 255][rng.random_range(0..4)]).collect()
            };
            let mut directory: BTreeMap<Vec<u8>, u64> = (0..30).map(|id| (name(&mut rng), id)).collect();
            let mut listing = Listing::default();
            for id in 100..200 {
                let one = name(&mut rng);
                let cursor = if id % 7 == 0 { Vec::new() } else { cursor_before(&one) };
                match rng.random_range(0..4) {
                    0 => {
                        let (entries, is_end) = server_page(&directory, &cursor, rng.random_range(1..6));
                        listing.merge(&cursor, &entries, is_end);
                        assert!(cursor.is_empty() || listing.get(&one) != Slot::Unknown, "seed {seed}");
                    }
                    1 => {
                        directory.insert(one.clone(), id);
                        listing.set(
                            &one,
                            if id % 2 == 0 { Slot::Unknown } else { Slot::Entry(id, InodeKind::File) },
                        );
                    }
                    2 => {
                        directory.remove(&one);
                        listing.set(&one, if id % 2 == 0 { Slot::Unknown } else { Slot::Absent });
                    }
                    _ => {
                        if let Some((entries, is_end)) = listing.page(&cursor, 4) {
                            let (expected, is_last) = server_page(&directory, &cursor, entries.len());
                            assert!(entries == expected && (is_last || !is_end), "seed {seed}");
                            pages += 1;
                        }
                    }
                }
                let one = name(&mut rng);
                let truth = directory.get(&one).map_or(Slot::Absent, |id| Slot::Entry(*id, InodeKind::File));
                assert!([truth, Slot::Unknown].contains(&listing.get(&one)), "seed {seed}");
                known += usize::from(listing.get(&one) == truth);
            }
        }
        assert!(known > 5000 && pages > 1000, "only {known} names and {pages} pages were known");
    }
}
