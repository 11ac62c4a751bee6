//! Latency histograms.

use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the buckets, in nanoseconds. An extra bucket counts longer durations.
pub(crate) type Bounds = [u64; 13];

/// Buckets for calls: two per factor of ten, from 30 µs to 30 s.
pub(crate) static CALLS: Bounds = [
    30_000,
    100_000,
    300_000,
    1_000_000,
    3_000_000,
    10_000_000,
    30_000_000,
    100_000_000,
    300_000_000,
    1_000_000_000,
    3_000_000_000,
    10_000_000_000,
    30_000_000_000,
];

const SECOND: u64 = 1_000_000_000;
const HOUR: u64 = 3_600 * SECOND;

/// Buckets for the queue times of jobs: from a second to a month.
pub static WAITS: Bounds = [
    SECOND,
    10 * SECOND,
    60 * SECOND,
    300 * SECOND,
    900 * SECOND,
    HOUR,
    3 * HOUR,
    6 * HOUR,
    12 * HOUR,
    24 * HOUR,
    72 * HOUR,
    168 * HOUR,
    720 * HOUR,
];

/// The unit of the sum in nanoseconds, coarse enough to hold years of queue times of many jobs.
const UNIT: u64 = 100;

/// A histogram of durations. Recording one costs two relaxed additions.
#[derive(Debug)]
pub struct Timing {
    bounds: &'static Bounds,
    counts: [AtomicU64; 14],
    sum: AtomicU64,
}

impl Default for Timing {
    fn default() -> Self {
        Self::new(&CALLS)
    }
}

impl Timing {
    /// Creates a histogram with these buckets.
    pub fn new(bounds: &'static Bounds) -> Self {
        Self { bounds, counts: Default::default(), sum: AtomicU64::new(0) }
    }

    /// Records a duration.
    pub fn took(&self, time: Duration) {
        self.each_took(1, time);
    }

    /// Records the same duration `count` times.
    pub(crate) fn each_took(&self, count: u64, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.counts[self.bounds.partition_point(|bound| *bound < nanos)].fetch_add(count, Relaxed);
        self.sum.fetch_add((nanos / UNIT).wrapping_mul(count), Relaxed);
    }

    /// A snapshot of the histogram.
    pub fn snapshot(&self) -> Histogram {
        let counts = self.counts.iter().map(|count| count.load(Relaxed)).collect();
        let seconds = self.sum.load(Relaxed) as f64 / (1e9 / UNIT as f64);
        Histogram { seconds, counts, bounds: self.bounds }
    }
}

/// A snapshot of a histogram.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Histogram {
    /// The sum of all durations.
    pub seconds: f64,
    /// The count of each bucket (not cumulative), followed by the overflow bucket.
    pub counts: Vec<u64>,
    /// Serialised snapshots always use the buckets for calls.
    #[serde(skip, default = "calls")]
    bounds: &'static Bounds,
}

fn calls() -> &'static Bounds {
    &CALLS
}

impl Default for Histogram {
    fn default() -> Self {
        Self { seconds: 0.0, counts: Vec::new(), bounds: calls() }
    }
}

impl Histogram {
    /// The bounds, in seconds.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = f64> {
        self.bounds.iter().map(|bound| *bound as f64 / 1e9)
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The durations that were recorded after `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let before = earlier.counts.iter().copied().chain(std::iter::repeat(0));
        Self {
            seconds: (self.seconds - earlier.seconds).max(0.0),
            counts: self.counts.iter().zip(before).map(|(now, then)| now.saturating_sub(then)).collect(),
            bounds: self.bounds,
        }
    }

    /// The sum of two snapshots.
    pub fn plus(&self, other: &Self) -> Self {
        let (long, short) =
            if self.counts.len() < other.counts.len() { (other, self) } else { (self, other) };
        let more = short.counts.iter().copied().chain(std::iter::repeat(0));
        Self {
            seconds: self.seconds + other.seconds,
            counts: long.counts.iter().zip(more).map(|(a, b)| a + b).collect(),
            bounds: self.bounds,
        }
    }

    /// The mean in seconds; 0 if the snapshot is empty.
    pub fn mean(&self) -> f64 {
        self.seconds / self.count().max(1) as f64
    }

    /// The quantile `share` in seconds, interpolated linearly within its bucket. Durations beyond the last
    /// bound count as that bound.
    pub fn quantile(&self, share: f64) -> f64 {
        let wanted = share.clamp(0.0, 1.0) * self.count() as f64;
        let (mut below, mut from) = (0.0, 0.0);
        for (count, bound) in self.counts.iter().zip(self.bounds()) {
            let count = *count as f64;
            if count > 0.0 && below + count >= wanted {
                return from + (bound - from) * ((wanted - below) / count).clamp(0.0, 1.0);
            }
            (below, from) = (below + count, bound);
        }
        if self.count() == 0 { 0.0 } else { from }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_in_their_buckets() {
        let timing = Timing::default();
        for micros in [1, 30, 31, 100, 2_000_000, 40_000_000] {
            timing.took(Duration::from_micros(micros));
        }
        let histogram = timing.snapshot();
        assert_eq!((histogram.counts[0], histogram.counts[1], histogram.counts[10]), (2, 2, 1));
        assert_eq!((histogram.counts[13], histogram.count()), (1, 6));
        assert!((histogram.seconds - 42.000_162).abs() < 1e-9, "{}", histogram.seconds);
        timing.took(Duration::from_micros(5));
        let later = timing.snapshot().since(&histogram);
        assert_eq!((later.count(), later.counts[0]), (1, 1));
        assert_eq!(later.plus(&histogram).counts, timing.snapshot().counts);
        assert_eq!(Histogram::default().plus(&later).counts, later.counts);
    }

    #[test]
    fn quantiles_are_within_their_buckets() {
        let timing = Timing::default();
        for _ in 0..99 {
            timing.took(Duration::from_micros(200));
        }
        timing.took(Duration::from_millis(20));
        let histogram = timing.snapshot();
        assert!((0.000_1..=0.000_3).contains(&histogram.quantile(0.5)));
        assert!((0.000_1..=0.000_3).contains(&histogram.quantile(0.99)));
        assert!((0.01..=0.03).contains(&histogram.quantile(1.0)));
        assert!((histogram.mean() - 0.000_398).abs() < 1e-6);
        assert!(Histogram::default().quantile(0.5).abs() < f64::EPSILON);
        timing.took(Duration::from_secs(100));
        assert!((timing.snapshot().quantile(1.0) - 30.0).abs() < 1e-9);
    }
}
