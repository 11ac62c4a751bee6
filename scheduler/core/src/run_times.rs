//! Run time estimates by job size, used to choose time slices.
//! For a small job on a large cluster, a proportional time slice would last days. Jobs that outrun
//! it are preempted first and wait as long as there is a backlog. In a real trace (`openb`) that
//! would affect 4 % of whole-node jobs but only 1 % of single-GPU jobs, although those do most of
//! the work. Such a slice therefore lasts until a job has run longer than all but [`TAIL_PERMILLE`] of
//! the jobs of its size, so that the same fraction of each size has to wait.
//! The Kaplan-Meier estimate also counts unfinished jobs, because finished jobs alone are biased
//! towards short run times.
//! Jobs on partial nodes are numerous. While together they use little of the group, preempting them
//! frees little, so their slices last [`PARTIAL_NODE_FACTOR`] times as long. Once they use much, that would
//! shift the whole backlog onto the other jobs.

use crate::baseline::{BUCKETS, SIZES, WHOLE_NODE, bucket, floor, size};
use crate::job::Job;
use crate::time::HOUR_MS;

/// The fraction of jobs that outrun their first slice, in thousandths.
const TAIL_PERMILLE: u64 = 9;
/// The longest proportional time slice, in milliseconds.
pub(crate) const MAX_PROPORTIONAL_SLICE_MS: u64 = 12 * HOUR_MS;
/// The factor by which the slices of jobs on partial nodes are extended.
const PARTIAL_NODE_FACTOR: u64 = 8;
/// The number of jobs after which older samples count half.
const HALF_LIFE_SAMPLES: u32 = 500_000;
/// The fixed-point representation of 1.
const ONE: u64 = 1 << 32;

/// The run time distribution of one job size.
#[derive(Clone, Debug)]
pub(crate) struct RunTimes {
    /// The number of finished jobs in each run time bucket.
    over: Vec<u32>,
    all: u32,
    /// The estimated tail run time in milliseconds, or `u64::MAX` if unknown.
    pub(crate) tail_ms: u64,
}

impl Default for RunTimes {
    fn default() -> Self {
        Self { over: vec![0; BUCKETS], all: 0, tail_ms: u64::MAX }
    }
}

impl RunTimes {
    pub(crate) fn add(&mut self, ran_ms: u64) {
        self.over[bucket(ran_ms)] += 1;
        self.all += 1;
        if self.all >= 2 * HALF_LIFE_SAMPLES {
            self.over.iter_mut().for_each(|n| *n /= 2);
            self.all = self.over.iter().sum();
        }
    }

    /// `open` holds the number of unfinished jobs in each run time bucket.
    pub(crate) fn estimate(&mut self, open: &[u32]) {
        let mut at_risk = u64::from(self.all) + open.iter().map(|n| u64::from(*n)).sum::<u64>();
        let mut part = ONE;
        self.tail_ms = u64::MAX;
        for (i, (over, open)) in self.over.iter().zip(open).enumerate() {
            let (over, open) = (u64::from(*over), u64::from(*open));
            part = (part * (at_risk - over)).checked_div(at_risk).unwrap_or(part);
            if part * 1_000 < ONE * TAIL_PERMILLE {
                self.tail_ms = floor(i + 1);
                return;
            }
            at_risk -= over + open;
        }
    }
}

/// The run time distributions of a group.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupRunTimes {
    pub(crate) by_size: [RunTimes; SIZES],
    /// Whether jobs on partial nodes get extended slices.
    pub(crate) extends_partial: bool,
}

/// The first time slices of a group's jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slices {
    /// In node-milliseconds.
    pub(crate) held: u64,
    /// The tail run time of each job size, in milliseconds.
    pub(crate) tail_ms: [u64; SIZES],
    /// Whether jobs on partial nodes get extended slices.
    pub(crate) extends_partial: bool,
}

impl Slices {
    /// The first slice of a job on `nodes` nodes, in node-milliseconds.
    pub(crate) fn first(&self, size: usize, nodes: u32) -> u64 {
        let nodes = u64::from(nodes.max(1));
        if self.held / nodes > MAX_PROPORTIONAL_SLICE_MS {
            return self.tail_ms[size].saturating_mul(nodes);
        }
        if self.extends_partial && size < WHOLE_NODE { self.held * PARTIAL_NODE_FACTOR } else { self.held }
    }

    pub(crate) fn of(&self, job: &Job) -> u64 {
        self.first(size(&job.spec), job.nodes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_jobs_count_in_the_estimate() {
        let mut run_times = RunTimes::default();
        (0..980).for_each(|_| run_times.add(HOUR_MS));
        run_times.estimate(&[0; BUCKETS]);
        assert_eq!(run_times.tail_ms, floor(bucket(HOUR_MS) + 1), "all were over by then");
        // 20 of 1,000 jobs have run for a day, which is more than the tail fraction.
        let mut open = [0; BUCKETS];
        open[bucket(24 * HOUR_MS)] = 20;
        run_times.estimate(&open);
        assert_eq!(run_times.tail_ms, u64::MAX, "nobody knows");
        // Most of the jobs that ran for a day ended after two.
        (0..180).for_each(|_| run_times.add(48 * HOUR_MS));
        (0..19_000).for_each(|_| run_times.add(HOUR_MS));
        run_times.estimate(&open);
        assert_eq!(run_times.tail_ms, floor(bucket(48 * HOUR_MS) + 1));
    }

    #[test]
    fn slices_are_proportional_unless_they_would_last_days() {
        let mut tail_ms = [u64::MAX; SIZES];
        tail_ms[2] = 100 * HOUR_MS;
        let slices = Slices { held: 26 * HOUR_MS, tail_ms, extends_partial: false };
        assert_eq!(slices.first(2, 1), 100 * HOUR_MS);
        assert_eq!(slices.first(3, 3), 26 * HOUR_MS, "under nine hours on each");
        assert_eq!(slices.first(0, 1), u64::MAX, "nobody knows how long they run");
        assert_eq!(Slices { held: 6 * HOUR_MS, ..slices }.first(2, 1), 6 * HOUR_MS);
    }
}
