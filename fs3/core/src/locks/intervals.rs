//! An index of the ranges of many owners, for overlap queries.

use super::Range;
use std::collections::BTreeMap;

/// Distinguishes ranges with the same first byte.
pub(super) trait Tag: Copy + Ord {
    /// The smallest value.
    const MIN: Self;
}

/// Tagged ranges, which may overlap. They are grouped into classes by length, so that the ranges of
/// a class that cover a byte start shortly before it. One tag's ranges do not overlap, so a query
/// skips only a few per tag.
#[derive(Clone, Debug)]
pub(super) struct Intervals<T, V> {
    /// By the bit length of the range's size.
    classes: BTreeMap<u32, Class<T, V>>,
}

/// Last byte and value, by first byte and tag.
type Class<T, V> = BTreeMap<(u64, T), (u64, V)>;

impl<T, V> Default for Intervals<T, V> {
    fn default() -> Self {
        Self { classes: BTreeMap::new() }
    }
}

fn class(range: Range) -> u32 {
    // The length minus one is at most `i64::MAX`.
    (range.last - range.first).checked_ilog2().map_or(0, |log| log + 1)
}

impl<T: Tag, V: Copy> Intervals<T, V> {
    pub(super) fn is_empty(&self) -> bool {
        self.classes.is_empty()
    }

    pub(super) fn insert(&mut self, range: Range, tag: T, value: V) {
        self.classes.entry(class(range)).or_default().insert((range.first, tag), (range.last, value));
    }

    pub(super) fn remove(&mut self, range: Range, tag: T) {
        let class = class(range);
        if let Some(ranges) = self.classes.get_mut(&class) {
            ranges.remove(&(range.first, tag));
            if ranges.is_empty() {
                self.classes.remove(&class);
            }
        }
    }

    /// All ranges that overlap `wanted`, sorted by first byte within each class.
    pub(super) fn overlapping(&self, wanted: Range) -> impl Iterator<Item = (Range, T, V)> + '_ {
        self.classes.iter().flat_map(move |(class, ranges)| {
            // The longest range of the class has 2^class bytes.
            let reach = (1u64 << class) - 1;
            let from = wanted.first.saturating_sub(reach);
            ranges
                .range((from, T::MIN)..)
                .take_while(move |((first, _), _)| *first <= wanted.last)
                .filter(move |(_, (last, _))| *last >= wanted.first)
                .map(|((first, tag), (last, value))| (Range { first: *first, last: *last }, *tag, *value))
        })
    }
}
