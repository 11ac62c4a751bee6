//! The runs of one file handle: contiguous ranges that it has read recently.
//!
//! Threads that share a handle each have their own run. So do the page faults of the threads that copy a mapped file.

use std::ops::Range;

/// With more threads, their own reads keep enough in flight.
const MAX_RUNS: usize = 16;

/// A run of so many reads is a stream. Random reads often form a run of two by chance.
const MIN_STREAM_READS: u64 = 3;

/// A stream is active if it had one of so many last reads.
const ACTIVE_READS: u64 = 2 * MAX_RUNS as u64;

/// The kernel sends a stream's reads in parallel, so they can arrive out of order by this many bytes.
pub(crate) const SEQUENTIAL_SLACK: u64 = 1 << 20;

struct Run {
    range: Range<u64>,
    reads: u64,
    /// The number of its last read, among all reads of the handle.
    last_read: u64,
}

/// Disjoint runs. The last has the most recent read.
#[derive(Default)]
pub(crate) struct Runs(Vec<Run>);

impl Runs {
    /// Records a read, and returns whether it continues a stream. `follows_last`: it is close to the previous read.
    pub(crate) fn record(&mut self, read: &Range<u64>, follows_last: bool) -> bool {
        let last_read = self.0.last().map_or(0, |run| run.last_read + 1);
        let mut new = Run { range: read.clone(), reads: 1, last_read };
        let mut join = |run: &Run| {
            new.range = new.range.start.min(run.range.start)..new.range.end.max(run.range.end);
            new.reads += run.reads;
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
        is_stream
    }

    /// The start of the run with the most recent read.
    pub(crate) fn start(&self) -> u64 {
        self.0.last().map_or(0, |run| run.range.start)
    }

    /// Whether all of the range was read already.
    pub(crate) fn covers(&self, range: Range<u64>) -> bool {
        self.0.iter().any(|run| run.range.start <= range.start && range.end <= run.range.end)
    }

    /// The number of active streams, at least 1.
    pub(crate) fn streams(&self) -> u64 {
        let now = self.0.last().map_or(0, |run| run.last_read);
        let is_active = |run: &&Run| run.reads >= MIN_STREAM_READS && now - run.last_read < ACTIVE_READS;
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
        assert_eq!((runs.streams(), runs.start()), (2, 4 * MIB));
        assert!(runs.covers(block(5)) && !runs.covers(block(3)));
        assert!(runs.record(&block(3), false) && runs.record(&block(7), false));
        assert!(runs.streams() == 1 && runs.covers(0..8 * MIB));
    }

    #[test]
    fn a_range_that_is_read_again_is_not_covered_ahead_of_its_reader() {
        let mut runs = Runs::default();
        for (numbers, last) in [(8..16, 7), (0..9, 8), (0..2, 1)] {
            let first = numbers.start;
            numbers.for_each(|number| _ = runs.record(&block(number), number > first));
            assert!(first > 0 || !runs.covers(block(last + 1)), "{last}");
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
