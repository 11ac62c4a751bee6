//! What a program will read next, judged by what it has read through one handle.

use std::ops::Range;

/// A read that begins so many times its own length from where the last one ended still counts as sequential: the kernel
/// sends the reads of one stream in parallel. Small samples that are picked in order are further apart.
const PARALLEL: u64 = 8;

/// The same in bytes, at most.
pub(crate) const SEQUENTIAL_SLACK: u64 = 1 << 20;

/// The kernel reads whole pages, so steps of equal length arrive up to a page longer or shorter.
const PAGE: u64 = 4096;

/// Equal steps after which the next ones are expected, and how many are at most.
const LEAST_STEPS: u64 = 2;
const MOST_STEPS: u64 = 32;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Unknown,
    /// What follows.
    InOrder,
    /// It goes through the file in equal steps, forward or backward. These are expected and were not named before.
    Steps(Vec<Range<u64>>),
}

#[derive(Default)]
pub(crate) struct Pattern {
    last: Range<u64>,
    /// Where the reads began that are equally far apart, and how many steps lie between those.
    first: u64,
    steps: u64,
    /// Steps beyond the last read that were named.
    named: u64,
    longest: u64,
    /// Steps or lengths have differed a little.
    is_rough: bool,
}

impl Pattern {
    /// A program reads `read`. What is expected after it has at most `most` bytes.
    pub(crate) fn after(&mut self, read: Range<u64>, most: u64) -> Next {
        let last = std::mem::replace(&mut self.last, read.clone());
        let (len, step) = (read.end - read.start, distance(last.start, read.start));
        // A fresh handle's first read at 0 counts as sequential, a jump does not.
        if read.start.abs_diff(last.end) <= SEQUENTIAL_SLACK.min(PARALLEL * len) {
            self.steps = 0;
            return Next::InOrder;
        }
        let usual = distance(self.first, last.start) / i128::from(self.steps.max(1));
        let differs = step.abs_diff(usual).max(len.abs_diff(self.longest).into());
        if self.steps == 0 || differs > PAGE.into() {
            *self = Self { last: read, first: last.start, steps: 1, longest: len, ..Self::default() };
            return Next::Unknown;
        }
        self.steps += 1;
        self.longest = self.longest.max(len);
        self.is_rough |= differs > 0;
        if self.steps <= LEAST_STEPS {
            return Next::Unknown;
        }
        // No further than it has come: a step is known to a page divided by their number, and what chance made equal costs little.
        let margin = if self.is_rough { 2 * PAGE } else { 0 };
        let ahead = (self.steps - LEAST_STEPS).min(MOST_STEPS).min(most / (self.longest + 2 * margin));
        let from = self.named.saturating_sub(1);
        self.named = from.max(ahead);
        let so_far = distance(self.first, read.start);
        let place = |nth: u64| {
            let start = i128::from(read.start) + so_far * i128::from(nth) / i128::from(self.steps);
            let end = u64::try_from(start + i128::from(self.longest + margin)).ok()?;
            Some(u64::try_from(start - i128::from(margin)).unwrap_or(0)..end)
        };
        Next::Steps((from + 1..=ahead).filter_map(place).collect())
    }
}

fn distance(from: u64, to: u64) -> i128 {
    i128::from(to) - i128::from(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of the reads lay in something that was expected, and how many bytes were.
    fn expected(reads: impl Iterator<Item = Range<u64>>, most: u64) -> (usize, u64) {
        let (mut pattern, mut named, mut hits) = (Pattern::default(), Vec::<Range<u64>>::new(), 0);
        for read in reads {
            hits += usize::from(named.iter().any(|named| named.start <= read.start && read.end <= named.end));
            if let Next::Steps(more) = pattern.after(read, most) {
                named.extend(more);
            }
        }
        (hits, named.iter().map(|named| named.end - named.start).sum())
    }

    #[test]
    fn equal_steps_are_expected_once_each_in_both_directions() {
        let sample = |nth: u64| nth * 100_000..nth * 100_000 + 5000;
        assert_eq!(expected((50..250).map(sample), 1 << 20), (196, (196 + MOST_STEPS) * 5000));
        assert_eq!(expected((0..200).rev().map(sample), 1 << 20), (196, 196 * 5000));
        assert_eq!(expected((50..250).map(sample), 15_000), (196, (196 + 3) * 5000));
        assert_eq!(expected((50..250).map(sample), 4999), (0, 0));
    }

    #[test]
    fn steps_that_the_kernel_has_rounded_to_pages_are_expected() {
        for (step, len) in
            [(200_000, 5000), (1_234_567, 10_240), (4096 * 30 + 1, 100), (3 << 20 | 4095, 1 << 18)]
        {
            let pages = |nth: u64| (nth * step) / PAGE * PAGE..(nth * step + len).next_multiple_of(PAGE);
            let (hits, bytes) = expected((50..1050).map(pages), 8 << 20);
            assert!(hits >= 950 && bytes <= 1050 * (len + 6 * PAGE), "{step} {len}: {hits} {bytes}");
        }
    }

    #[test]
    fn nothing_is_expected_of_random_reads_and_all_of_those_in_order() {
        let random = (1..2000u64).map(|nth| nth.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 34);
        assert_eq!(expected(random.map(|at| at..at + 4096), 1 << 20), (0, 0));
        let mut pattern = Pattern::default();
        assert!((0..9).all(|nth| pattern.after(nth * 4096..(nth + 1) * 4096, 1 << 20) == Next::InOrder));
    }
}
