//! The runs of one file handle: contiguous ranges that it has read recently.
//!
//! Threads that share a handle each have their own run. So do the page faults of the threads that copy a mapped file.

use std::ops::Range;

/// With more threads, their own reads keep enough in flight.
const MAX_RUNS: usize = 16;

/// A run of so many reads is a stream. Random reads often form a run of two by chance.
const MIN_STREAM_READS: u64 = 3;

/// The kernel splits one sample into a few reads, and adds its own read-ahead. A run with more reads or bytes is no sample.
const MAX_SAMPLE_READS: u64 = 10;
const MIN_STREAM_BYTES: u64 = 2 << 20;

/// A stream is active if it had one of so many last reads.
const ACTIVE_READS: u64 = 2 * MAX_RUNS as u64;

/// So many finished runs show how long the handle's runs are. One may have been a header.
const MIN_FINISHED_RUNS: usize = 2;

/// The kernel sends a stream's reads in parallel, so they can arrive out of order by this many bytes.
pub(crate) const SEQUENTIAL_SLACK: u64 = 1 << 20;

struct Run {
    range: Range<u64>,
    reads: u64,
    /// The numbers of its first and last read, among all reads of the handle.
    first_read: u64,
    last_read: u64,
    /// Its latest reads that have each ended at its start.
    descents: u64,
    /// It has met bytes that were read before.
    is_blocked: bool,
}

/// Disjoint runs. The last has the most recent read.
#[derive(Default)]
pub(crate) struct Runs(Vec<Run>);

impl Runs {
    /// Records a read, and returns whether it continues a stream. `follows_last`: it is close to the previous read.
    pub(crate) fn record(&mut self, read: &Range<u64>, follows_last: bool) -> bool {
        let last_read = self.0.last().map_or(0, |run| run.last_read + 1);
        let above = self.0.iter().find(|run| run.range.start == read.end);
        let is_ascent = self.0.iter().any(|run| run.range.end == read.start);
        let descents = above.filter(|_| !is_ascent).map_or(0, |run| run.descents + 1);
        let mut new = Run {
            range: read.clone(),
            reads: 1,
            first_read: last_read,
            last_read,
            descents,
            is_blocked: false,
        };
        let mut join = |run: &Run| {
            new.range = new.range.start.min(run.range.start)..new.range.end.max(run.range.end);
            new.reads += run.reads;
            new.first_read = new.first_read.min(run.first_read);
        };
        if let Some(run) = self.0.pop_if(|run| follows_last && run.range.end <= read.end + SEQUENTIAL_SLACK) {
            join(&run);
        }
        let is_adjacent = |run: &mut Run| run.range.end == read.start || run.range.start == read.end;
        let mut is_stream = false;
        for run in self.0.extract_if(.., is_adjacent) {
            is_stream |= run.range.end == read.start && run.reads + 1 >= MIN_STREAM_READS;
            join(&run);
        }
        // These are being read again, so their bytes are in no cache of the reader.
        self.0.retain(|run| run.range.end <= new.range.start || new.range.end <= run.range.start);
        if self.0.len() == MAX_RUNS {
            self.0.remove(0);
        }
        self.0.push(new);
        is_stream || self.is_descending()
    }

    /// Records that the current run has met bytes that were read before. It needs no read-ahead unless it continues.
    pub(crate) fn block(&mut self) {
        self.0.last_mut().into_iter().for_each(|run| run.is_blocked = true);
    }

    /// The run with the most recent read.
    pub(crate) fn current(&self) -> Range<u64> {
        self.0.last().map_or(0..0, |run| run.range.clone())
    }

    /// Whether that run may be one of many shuffled samples.
    pub(crate) fn may_be_sample(&self) -> bool {
        self.0.last().is_some_and(|Run { range, reads, .. }| {
            range.start > 0 && *reads <= MAX_SAMPLE_READS && range.end - range.start < MIN_STREAM_BYTES
        })
    }

    /// Whether that run is a stream towards the start of the file.
    pub(crate) fn is_descending(&self) -> bool {
        self.0.last().is_some_and(|run| run.descents >= MIN_STREAM_READS)
    }

    /// The range that the current run will have if it gets as long as the longest finished one. `None`: it is longer
    /// already, or too few have finished. A run counts as finished if it has had no read since the current one began.
    pub(crate) fn expected_range(&self) -> Option<Range<u64>> {
        let Run { range, first_read, .. } = self.0.last()?;
        let finished = self.0.iter().filter(|run| run.reads > 1 && run.last_read < *first_read);
        let longest = finished.clone().map(|run| run.range.end - run.range.start).max()?;
        (finished.count() >= MIN_FINISHED_RUNS && range.end - range.start <= longest).then(|| {
            match self.is_descending() {
                true => range.end.saturating_sub(longest)..range.end,
                false => range.start..range.start + longest,
            }
        })
    }

    /// The number of active streams, at least 1.
    pub(crate) fn streams(&self) -> u64 {
        let now = self.0.last().map_or(0, |run| run.last_read);
        let is_active = |run: &&Run| {
            !run.is_blocked && run.reads >= MIN_STREAM_READS && now - run.last_read < ACTIVE_READS
        };
        self.0.iter().filter(is_active).count().max(1) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn block(number: u64) -> Range<u64> {
        number * MIB..(number + 1) * MIB
    }

    #[test]
    fn interleaved_streams_are_found_and_merge_when_they_meet() {
        let mut runs = Runs::default();
        let found = [0, 4, 1, 5, 2, 6].map(|number| runs.record(&block(number), false));
        assert_eq!(found, [false, false, false, false, true, true]);
        assert_eq!((runs.streams(), runs.current()), (2, 4 * MIB..7 * MIB));
        assert!(runs.record(&block(3), false) && runs.record(&block(7), false));
        assert!(runs.streams() == 1 && runs.current() == (0..8 * MIB));
    }

    #[test]
    fn a_range_that_is_read_again_is_not_covered_ahead_of_its_reader() {
        let mut pattern = crate::data::read_pattern::ReadPattern::default();
        for (numbers, last) in [(8..16, 7), (0..9, 8), (0..2, 1)] {
            let first = numbers.start;
            numbers.for_each(|number| _ = pattern.predict(block(number), 0));
            assert!(first > 0 || pattern.history.unread(block(last + 1)).is_some(), "{last}");
        }
    }

    #[test]
    fn random_reads_are_rarely_taken_for_streams() {
        use rand::{RngExt, SeedableRng};
        let (mut runs, mut rng) = (Runs::default(), rand::rngs::StdRng::seed_from_u64(1));
        let streams = (0..10_000).filter(|_| runs.record(&block(rng.random_range(0..256)), false)).count();
        assert!(streams < 100, "{streams}");
    }
}
