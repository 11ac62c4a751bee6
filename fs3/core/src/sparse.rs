//! The hole map of a file: the byte ranges that may be absent on storage.
//!
//! A chunk that is absent or short reads as zeros only where the map has a hole. Anywhere else its data were lost, and
//! the read fails. The map errs on one side only: a hole may cover stored bytes, but every byte outside the holes is
//! stored. So a hole is recorded before its chunks are removed, and is filled after its data are durable.
//!
//! Storage keeps each chunk as one prefix, with its own record of the unwritten blocks inside. So a write fills the map
//! from the start of its chunk, and a file has at most one hole per chunk.

use std::collections::BTreeMap;
use std::ops::Range;

/// The limit for one file, since the map travels with the inode. Beyond it, the data between some holes count as a hole.
pub const MAX_HOLES: usize = 1024;

/// A set of byte offsets.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ByteRanges {
    /// Start to end. No two ranges overlap or touch.
    ends: BTreeMap<u64, u64>,
}

impl ByteRanges {
    /// From starts and ends in turn, as stored and sent. `None`: they are out of order, or exceed [`MAX_HOLES`] ranges.
    pub fn from_bounds(bounds: &[u64]) -> Option<Self> {
        let (pairs, odd) = bounds.as_chunks::<2>();
        let is_valid = odd.is_empty() && pairs.len() <= MAX_HOLES && bounds.is_sorted_by(|a, b| a < b);
        is_valid.then(|| Self { ends: pairs.iter().map(|[start, end]| (*start, *end)).collect() })
    }

    /// The inverse of [`ByteRanges::from_bounds`].
    pub fn bounds(&self) -> Vec<u64> {
        self.ends.iter().flat_map(|(start, end)| [*start, *end]).collect()
    }

    /// Whether the set has no offset.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The ranges, in order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.ends.iter().map(|(start, end)| *start..*end)
    }

    /// The parts of `range` that are in the set, in order.
    pub fn within(&self, range: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> + '_ {
        let Range { start: from, end: to } = range;
        let first = self.containing(from).map_or(from, |found| found.start);
        let overlapping = self.ends.range(first.min(to)..to);
        overlapping.map(move |(start, end)| from.max(*start)..to.min(*end)).filter(|part| !part.is_empty())
    }

    fn containing(&self, at: u64) -> Option<Range<u64>> {
        self.ends.range(..=at).next_back().map(|(start, end)| *start..*end).filter(|found| at < found.end)
    }

    /// Adds the offsets of `range`.
    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let start = self.containing(range.start.saturating_sub(1)).map_or(range.start, |left| left.start);
        let end = self.containing(range.end).map_or(range.end, |right| right.end);
        self.remove(start..end);
        self.ends.insert(start, end);
    }

    /// Removes the offsets of `range`.
    pub fn remove(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        if let Some(right) = self.containing(range.end) {
            self.ends.insert(range.end, right.end);
        }
        if let Some(left) = self.containing(range.start) {
            self.ends.insert(left.start, range.start);
        }
        while let Some((&start, _)) = self.ends.range(range.clone()).next() {
            self.ends.remove(&start);
        }
    }
}

impl FromIterator<Range<u64>> for ByteRanges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

/// The holes of one file, at most [`MAX_HOLES`]. The default is a file without holes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HoleMap(ByteRanges);

impl HoleMap {
    /// The map of a file whose holes were never recorded: any byte may be absent.
    pub fn unknown(length: u64) -> Self {
        Self(std::iter::once(0..length).collect())
    }

    /// See [`ByteRanges::from_bounds`].
    pub fn from_bounds(bounds: &[u64]) -> Option<Self> {
        ByteRanges::from_bounds(bounds).map(Self)
    }

    /// The holes.
    pub fn ranges(&self) -> &ByteRanges {
        &self.0
    }

    /// The end of the last byte of `range` that must be stored, or its start if it is all hole. The caller clips `range`
    /// to the file's length.
    pub fn required(&self, range: Range<u64>) -> u64 {
        if range.is_empty() {
            return range.start;
        }
        self.0.containing(range.end - 1).map_or(range.end, |hole| hole.start.max(range.start))
    }

    /// The number of bytes that a file of this length must have on storage.
    pub fn required_bytes(&self, length: u64) -> u64 {
        length - self.0.within(0..length).map(|hole| hole.end - hole.start).sum::<u64>()
    }

    /// Drops the holes beyond the file's new length.
    pub fn truncate(&mut self, length: u64) {
        self.0.remove(length..u64::MAX);
    }

    /// Records new holes. At the limit, the holes that are closest to each other are joined.
    pub fn add(&mut self, holes: impl IntoIterator<Item = Range<u64>>) {
        holes.into_iter().for_each(|hole| self.0.insert(hole));
        let excess = self.0.ends.len().saturating_sub(MAX_HOLES);
        if excess > 0 {
            let neighbours = self.0.iter().zip(self.0.iter().skip(1));
            let mut gaps: Vec<_> = neighbours.map(|(left, right)| left.end..right.start).collect();
            gaps.sort_by_key(|gap| gap.end - gap.start);
            gaps.into_iter().take(excess).for_each(|gap| self.0.insert(gap));
        }
    }

    /// Records that a writer has stored `filled`, and that the file has grown by `growth`, which is a hole elsewhere.
    pub fn fill(&mut self, filled: &ByteRanges, growth: Range<u64>) {
        // Twice: a hole that the first pass closes frees an entry for one that has to be split.
        for range in filled.iter().chain(filled.iter()) {
            let around = self.0.containing(range.start);
            let splits = around.is_some_and(|hole| hole.start < range.start && range.end < hole.end);
            if !splits || self.0.ends.len() < MAX_HOLES {
                self.0.remove(range);
            }
        }
        let mut unwritten: ByteRanges = std::iter::once(growth).collect();
        filled.iter().for_each(|range| unwritten.remove(range));
        self.add(unwritten.iter());
    }

    /// The parts of `stored` that this map, of a file of this length, does not vouch for: the lowest [`MAX_HOLES`] ranges.
    pub fn unrecorded(&self, stored: &ByteRanges, length: u64) -> ByteRanges {
        let holes = self.0.within(0..length).chain(std::iter::once(length..u64::MAX));
        holes.flat_map(|hole| stored.within(hole)).take(MAX_HOLES).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn offsets(set: &ByteRanges) -> Vec<u64> {
        set.iter().flatten().collect()
    }

    proptest! {
        #[test]
        fn ranges_behave_as_a_set_of_offsets(
            steps in prop::collection::vec((any::<bool>(), 0..60u64, 0..20u64), 0..16),
            (from, len) in (0..60u64, 0..30u64),
        ) {
            let (mut set, mut model) = (ByteRanges::default(), [false; 90]);
            for (adds, at, len) in steps {
                if adds { set.insert(at..at + len) } else { set.remove(at..at + len) }
                model[at as usize..(at + len) as usize].fill(adds);
            }
            let members = |range: Range<u64>| range.filter(|at| model[*at as usize]).collect::<Vec<_>>();
            prop_assert_eq!(offsets(&set), members(0..90));
            prop_assert_eq!(set.within(from..from + len).flatten().collect::<Vec<_>>(), members(from..from + len));
            prop_assert_eq!(ByteRanges::from_bounds(&set.bounds()), Some(set.clone()));
            let map = HoleMap(set);
            let last_stored = (from..from + len).rfind(|at| !model[*at as usize]);
            prop_assert_eq!(map.required(from..from + len), last_stored.map_or(from, |at| at + 1));
            prop_assert_eq!(map.required_bytes(from), from - members(0..from).len() as u64);
        }
    }

    #[test]
    fn malformed_bounds_are_refused() {
        let too_many: Vec<u64> = (0..2 * (MAX_HOLES as u64 + 1)).collect();
        for bounds in [&[1][..], &[2, 1], &[1, 1], &[1, 2, 2, 3], &too_many] {
            assert_eq!(HoleMap::from_bounds(bounds), None);
        }
    }

    /// One writer stores every chunk in a scattered order, and reports in batches. The map
    /// overflows temporarily.
    #[test]
    fn the_map_never_vouches_for_unwritten_data_and_is_empty_once_all_is_written() {
        const CHUNKS: u64 = 8 * MAX_HOLES as u64;
        for initial_length in [0, CHUNKS] {
            let (mut length, mut was_full) = (initial_length, false);
            let (mut map, mut stored) = (HoleMap::unknown(length), ByteRanges::default());
            for nth in 1..=CHUNKS {
                let chunk = (nth * (nth + 1) / 2 + 77) % CHUNKS;
                let chunk = if nth == CHUNKS { 77 } else { chunk };
                stored.insert(chunk..chunk + 1);
                if nth % 256 != 0 {
                    continue;
                }
                let grown = length.max(stored.iter().last().unwrap().end);
                map.fill(&map.unrecorded(&stored, length), length..grown);
                length = grown;
                assert!(map.0.ends.len() <= MAX_HOLES);
                was_full |= map.0.ends.len() == MAX_HOLES;
                let mut vouched: ByteRanges = std::iter::once(0..length).collect();
                map.0.iter().chain(stored.iter()).for_each(|range| vouched.remove(range));
                assert_eq!(vouched, ByteRanges::default(), "unwritten, yet outside the holes");
            }
            assert!(was_full);
            assert_eq!((map, length), (HoleMap::default(), CHUNKS));
        }
    }
}
