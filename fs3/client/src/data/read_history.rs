//! The bytes that one file handle has read.
//!
//! The page cache has them, so the kernel will not ask for them again, and read-ahead can leave them out.

use std::collections::BTreeMap;
use std::ops::Range;

/// A loader touches each tensor of a mapped file before it copies any, and a file can have thousands.
const MAX_RANGES: usize = 4096;

/// The end of each range by its start. No two ranges touch.
#[derive(Default)]
pub(crate) struct History(BTreeMap<u64, u64>);

impl History {
    /// Records a read, and returns the contiguous range that now contains it.
    pub(crate) fn record(&mut self, read: &Range<u64>) -> Range<u64> {
        let previous = self.0.range(..read.end).next_back().map(|(start, end)| *start..*end);
        // A reader that reads bytes again has no cache.
        if previous.as_ref().is_some_and(|previous| previous.end > read.start) || self.0.len() == MAX_RANGES {
            self.0 = BTreeMap::from([(read.start, read.end)]);
            return read.clone();
        }
        let start = previous
            .filter(|previous| previous.end == read.start)
            .map_or(read.start, |previous| previous.start);
        let end = self.0.remove(&read.end).unwrap_or(read.end);
        self.0.insert(start, end);
        start..end
    }

    fn range_with(&self, offset: u64) -> Option<Range<u64>> {
        self.0
            .range(..=offset)
            .next_back()
            .map(|(start, end)| *start..*end)
            .filter(|range| offset < range.end)
    }

    /// `range` without the bytes at both ends that were read. `None`: nothing is left.
    pub(crate) fn unread(&self, range: Range<u64>) -> Option<Range<u64>> {
        let start = self.range_with(range.start).map_or(range.start, |read| read.end);
        (start < range.end)
            .then(|| start..self.range_with(range.end - 1).map_or(range.end, |read| read.start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ends_of_a_range_are_trimmed() {
        let mut history = History::default();
        assert!([10..20, 30..40, 50..60].iter().all(|read| history.record(read) == *read));
        assert_eq!(
            [15..55, 0..70, 32..38].map(|range| history.unread(range)),
            [Some(20..50), Some(0..70), None]
        );
        assert_eq!((history.record(&(20..25)), history.record(&(25..30))), (10..25, 10..40));
    }

    #[test]
    fn a_repeated_read_or_too_many_ranges_clear_the_history() {
        let mut history = History::default();
        [0..10, 20..30, 5..8].iter().for_each(|read| _ = history.record(read));
        assert_eq!((history.unread(8..30), history.unread(5..8)), (Some(8..30), None));
        (1..=2 * MAX_RANGES as u64).for_each(|nth| _ = history.record(&(nth * 10..nth * 10 + 1)));
        assert!(history.0.len() <= MAX_RANGES);
    }
}
