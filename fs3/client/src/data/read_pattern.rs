//! Detection of sequential and strided reads on one file handle, for read-ahead.

use super::read_history::History;
use super::read_runs::{Runs, SEQUENTIAL_SLACK};
use crate::blocks::MOST_BLOCK;
use std::ops::Range;

/// A read within this many of its own lengths from the last one's end is sequential, because the
/// kernel sends a stream's reads in parallel. Small samples read in order are further apart.
/// [`SEQUENTIAL_SLACK`] also limits that distance.
const SEQUENTIAL_SLACK_READS: u64 = 8;

/// A read that continues so many contiguous bytes is sequential, in whatever order those were read.
const MIN_DENSE_BYTES: u64 = 8 << 20;

/// A stream reads ahead at most this multiple of what it has read, so a program that reads only a header wastes little.
const MAX_AHEAD_FACTOR: u64 = 4;

/// A run within a file may be a large sample that ends at any moment. So a handle reads ahead of it at most this fraction
/// of what it has read, which bounds the waste.
const SPECULATION_DIVISOR: u64 = 5;

/// The kernel reads whole pages, so equal strides can differ by up to a page.
const PAGE: u64 = 4096;

/// Equal strides that are needed before prediction starts.
const MIN_STRIDES: u64 = 2;
const MAX_STRIDES_AHEAD: u64 = 32;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Prediction {
    Unknown,
    /// The next read continues this one.
    Sequential,
    /// Reads move forward or backward by a constant stride. Holds the newly predicted ranges.
    Strided(Vec<Range<u64>>),
}

#[derive(Default)]
pub(crate) struct ReadPattern {
    pub(super) runs: Runs,
    pub(super) history: History,
    /// The range of the history that contains the last read.
    pub(super) contiguous: Range<u64>,
    bytes_read: u64,
    last: Range<u64>,
    /// Offset of the first read in the strided run.
    first: u64,
    strides: u64,
    /// Strides past the last read that were already predicted.
    predicted: u64,
    longest: u64,
    /// Strides or lengths have varied slightly.
    has_jitter: bool,
}

impl ReadPattern {
    /// Whether the bytes on both sides of the last read were read before it.
    pub(super) fn has_filled_gap(&self) -> bool {
        self.contiguous.start < self.last.start && self.last.end < self.contiguous.end
    }

    /// As [`Runs::expected_range`], unless the run is part of a longer range that the handle has read.
    pub(super) fn expected_range(&self) -> Option<Range<u64>> {
        self.runs
            .expected_range()
            .filter(|run| self.contiguous.end - self.contiguous.start <= run.end - run.start)
    }

    /// The limit of read-ahead for the current run.
    pub(super) fn max_ahead(&self) -> u64 {
        let run = self.runs.current();
        let stream_bytes = (self.contiguous.end - self.contiguous.start).max(run.end - run.start);
        self.max_speculation().min(MAX_AHEAD_FACTOR * stream_bytes)
    }

    fn max_speculation(&self) -> u64 {
        let is_from_start = self.contiguous.start == 0 || self.runs.current().start == 0;
        if is_from_start || self.runs.is_descending() {
            u64::MAX
        } else {
            self.bytes_read / SPECULATION_DIVISOR
        }
    }

    /// Records a read and predicts the next ones, up to `max_bytes` in total.
    pub(crate) fn predict(&mut self, read: Range<u64>, max_bytes: u64) -> Prediction {
        let last = std::mem::replace(&mut self.last, read.clone());
        let (len, stride) = (read.end - read.start, distance(last.start, read.start));
        self.contiguous = self.history.record(&read);
        self.bytes_read += len;
        // A fresh handle's first read at 0 counts as sequential, a jump does not.
        let follows_last =
            read.start.abs_diff(last.end) <= SEQUENTIAL_SLACK.min(SEQUENTIAL_SLACK_READS * len);
        let is_stream = self.runs.record(&read, follows_last);
        if self.has_filled_gap() {
            self.runs.block();
        }
        let is_dense = read.start - self.contiguous.start >= MIN_DENSE_BYTES;
        if is_stream || follows_last || is_dense {
            self.strides = 0;
            let is_sample = self.runs.may_be_sample() && !is_dense && !self.runs.is_descending();
            // Less read-ahead than one block is none.
            let is_unproven = is_sample || self.max_speculation() < MOST_BLOCK.into();
            return if is_unproven && self.expected_range().is_none() {
                Prediction::Unknown
            } else {
                Prediction::Sequential
            };
        }
        let mean_stride = distance(self.first, last.start) / i128::from(self.strides.max(1));
        let deviation = stride.abs_diff(mean_stride).max(len.abs_diff(self.longest).into());
        if self.strides == 0 || deviation > PAGE.into() {
            (self.first, self.strides, self.longest) = (last.start, 1, len);
            (self.predicted, self.has_jitter) = (0, false);
            return Prediction::Unknown;
        }
        self.strides += 1;
        self.longest = self.longest.max(len);
        self.has_jitter |= deviation > 0;
        if self.strides <= MIN_STRIDES {
            return Prediction::Unknown;
        }
        // Predict no more strides than were observed. The stride's error is a page divided by their
        // number, and a chance match then costs little.
        let margin = if self.has_jitter { 2 * PAGE } else { 0 };
        let ahead =
            (self.strides - MIN_STRIDES).min(MAX_STRIDES_AHEAD).min(max_bytes / (self.longest + 2 * margin));
        let from = self.predicted.saturating_sub(1);
        self.predicted = from.max(ahead);
        let so_far = distance(self.first, read.start);
        let range_at = |nth: u64| {
            let start = i128::from(read.start) + so_far * i128::from(nth) / i128::from(self.strides);
            let end = u64::try_from(start + i128::from(self.longest + margin)).ok()?;
            Some(u64::try_from(start - i128::from(margin)).unwrap_or(0)..end)
        };
        Prediction::Strided((from + 1..=ahead).filter_map(range_at).collect())
    }
}

fn distance(from: u64, to: u64) -> i128 {
    i128::from(to) - i128::from(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of reads that were predicted, and the total of predicted bytes.
    fn simulate(reads: impl Iterator<Item = Range<u64>>, max_bytes: u64) -> (usize, u64) {
        let (mut pattern, mut predicted, mut hits) = (ReadPattern::default(), Vec::<Range<u64>>::new(), 0);
        for read in reads {
            hits += usize::from(
                predicted.iter().any(|predicted| predicted.start <= read.start && read.end <= predicted.end),
            );
            if let Prediction::Strided(more) = pattern.predict(read, max_bytes) {
                predicted.extend(more);
            }
        }
        (hits, predicted.iter().map(|predicted| predicted.end - predicted.start).sum())
    }

    #[test]
    fn strided_reads_are_predicted_once_in_both_directions() {
        let sample = |nth: u64| nth * 100_000..nth * 100_000 + 5000;
        assert_eq!(simulate((50..250).map(sample), 1 << 20), (196, (196 + MAX_STRIDES_AHEAD) * 5000));
        assert_eq!(simulate((0..200).rev().map(sample), 1 << 20), (196, 196 * 5000));
        assert_eq!(simulate((50..250).map(sample), 15_000), (196, (196 + 3) * 5000));
        assert_eq!(simulate((50..250).map(sample), 4999), (0, 0));
    }

    #[test]
    fn strides_rounded_to_pages_are_predicted() {
        for (stride, len) in
            [(200_000, 5000), (1_234_567, 10_240), (4096 * 30 + 1, 100), (3 << 20 | 4095, 1 << 18)]
        {
            let pages = |nth: u64| (nth * stride) / PAGE * PAGE..(nth * stride + len).next_multiple_of(PAGE);
            let (hits, bytes) = simulate((50..1050).map(pages), 8 << 20);
            assert!(hits >= 950 && bytes <= 1050 * (len + 6 * PAGE), "{stride} {len}: {hits} {bytes}");
        }
    }

    #[test]
    fn random_and_sequential_reads_are_not_strided() {
        let random = (1..2000u64).map(|nth| nth.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 34);
        assert_eq!(simulate(random.map(|at| at..at + 4096), 1 << 20), (0, 0));
        let mut pattern = ReadPattern::default();
        assert!(
            (0..9)
                .all(|nth| pattern.predict(nth * 4096..(nth + 1) * 4096, 1 << 20) == Prediction::Sequential)
        );
    }
}
