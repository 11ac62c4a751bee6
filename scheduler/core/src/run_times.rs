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
use crate::event::Now;
use crate::job::Job;
use crate::machine::Core;
use firefly_types::{JobId, Nanos};
use std::time::Duration;

/// The fraction of jobs that outrun their first slice, in thousandths.
const TAIL_PERMILLE: u64 = 9;
/// The longest proportional time slice, in milliseconds.
const MAX_PROPORTIONAL_SLICE_MS: u64 = 12 * 3_600_000;
/// The factor by which the slices of jobs on partial nodes are extended.
const PARTIAL_NODE_FACTOR: u64 = 8;
/// Thousandths of a group used by jobs on partial nodes. Their slices are extended below the first
/// value, until usage reaches the second. The hysteresis keeps the queue order stable between
/// estimates.
const PARTIAL_NODE_PERMILLE: (u64, u64) = (200, 300);
/// The interval between estimates.
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(600);
/// The number of jobs after which older samples count half.
const HALF_LIFE_SAMPLES: u32 = 500_000;
/// The fixed-point representation of 1.
const ONE: u64 = 1 << 32;

/// The run time distribution of one job size.
#[derive(Clone, Debug)]
struct RunTimes {
    /// The number of finished jobs in each run time bucket.
    over: Vec<u32>,
    all: u32,
    /// The estimated tail run time in milliseconds, or `u64::MAX` if unknown.
    tail_ms: u64,
}

impl Default for RunTimes {
    fn default() -> Self {
        Self { over: vec![0; BUCKETS], all: 0, tail_ms: u64::MAX }
    }
}

impl RunTimes {
    fn add(&mut self, ran_ms: u64) {
        self.over[bucket(ran_ms)] += 1;
        self.all += 1;
        if self.all >= 2 * HALF_LIFE_SAMPLES {
            self.over.iter_mut().for_each(|n| *n /= 2);
            self.all = self.over.iter().sum();
        }
    }

    /// `open` holds the number of unfinished jobs in each run time bucket.
    fn estimate(&mut self, open: &[u32]) {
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
    by_size: [RunTimes; SIZES],
    /// Whether jobs on partial nodes get extended slices.
    extends_partial: bool,
}

/// The first time slices of a group's jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slices {
    /// In node-milliseconds.
    pub(crate) held: u64,
    /// The tail run time of each job size, in milliseconds.
    tail_ms: [u64; SIZES],
    /// Whether jobs on partial nodes get extended slices.
    extends_partial: bool,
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

impl Core {
    /// The first time slices in a group, scaled so that a job on a twentieth of its nodes gets
    /// [`Policy::time_slice_ms`](crate::Policy). The node count is rounded down to a power of two,
    /// so that new nodes rarely reorder the queue.
    pub(crate) fn time_slices(&self, group: &str) -> Slices {
        let declared = self.policy.groups.get(group).map_or(0, |g| g.nodes as usize);
        let nodes = declared.max(self.census.nodes(group)).max(1);
        let held = self.policy.time_slice_ms.saturating_mul(1 << nodes.ilog2()) / 20;
        let spans = self.spans.get(group);
        let tail_ms = std::array::from_fn(|size| spans.map_or(u64::MAX, |s| s.by_size[size].tail_ms));
        Slices { held, tail_ms, extends_partial: spans.is_some_and(|s| s.extends_partial) }
    }

    /// Records the run time of a finished job.
    pub(crate) fn record_run_time(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id).filter(|j| j.ran_ms > 0) else { return };
        let (size, ran_ms) = (size(&job.spec), job.ran_ms);
        if let Some(spans) = self.spans.get_mut(&job.spec.group) {
            spans.by_size[size].add(ran_ms);
        } else {
            self.spans.entry(job.spec.group.clone()).or_default().by_size[size].add(ran_ms);
        }
    }

    /// Decides whether the group's jobs on partial nodes get extended slices.
    fn update_partial_node_slices(&mut self, group: &str, now: Now) {
        self.jobs.settle();
        let parts = self.jobs.holders(group).filter(|h| usize::from(h.lateness.size) < WHOLE_NODE);
        let permille = parts.map(|h| h.milli).sum::<u64>() / self.census.nodes(group).max(1) as u64;
        let Some(spans) = self.spans.get_mut(group) else { return };
        let extends_partial =
            permille < if spans.extends_partial { PARTIAL_NODE_PERMILLE.1 } else { PARTIAL_NODE_PERMILLE.0 };
        if std::mem::replace(&mut spans.extends_partial, extends_partial) != extends_partial {
            self.line_up_again(now);
        }
    }

    /// Periodically updates the estimates with the unfinished jobs.
    pub(crate) fn estimate_run_times(&mut self, now: Now) {
        if now.mono < self.estimated.after(ESTIMATE_INTERVAL) && self.estimated > Nanos(0) {
            return;
        }
        self.estimated = now.mono;
        let groups: Vec<String> = self.spans.keys().cloned().collect();
        for group in groups {
            let before = self.time_slices(&group);
            if before.held <= MAX_PROPORTIONAL_SLICE_MS {
                self.update_partial_node_slices(&group, now);
                continue;
            }
            let mut open = vec![vec![0; BUCKETS]; SIZES];
            let jobs = self.active.iter().copied().chain(self.queue.jobs());
            for job in jobs.filter_map(|id| self.jobs.get(&id)).filter(|j| j.spec.group == group) {
                open[size(&job.spec)][bucket(job.ran(now.mono))] += 1;
            }
            if let Some(spans) = self.spans.get_mut(&group) {
                spans.by_size.iter_mut().zip(&open).for_each(|(run_times, open)| run_times.estimate(open));
            }
            if self.time_slices(&group) != before {
                for id in self.active.clone() {
                    self.watch_attempt(id, now);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Policy;
    use crate::policy_tests::bench;
    use crate::unit_tests::spec;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn unfinished_jobs_count_in_the_estimate() {
        let mut run_times = RunTimes::default();
        (0..980).for_each(|_| run_times.add(HOUR));
        run_times.estimate(&[0; BUCKETS]);
        assert_eq!(run_times.tail_ms, floor(bucket(HOUR) + 1), "all were over by then");
        // 20 of 1,000 jobs have run for a day, which is more than the tail fraction.
        let mut open = [0; BUCKETS];
        open[bucket(24 * HOUR)] = 20;
        run_times.estimate(&open);
        assert_eq!(run_times.tail_ms, u64::MAX, "nobody knows");
        // Most of the jobs that ran for a day ended after two.
        (0..180).for_each(|_| run_times.add(48 * HOUR));
        (0..19_000).for_each(|_| run_times.add(HOUR));
        run_times.estimate(&open);
        assert_eq!(run_times.tail_ms, floor(bucket(48 * HOUR) + 1));
    }

    #[test]
    fn partial_node_jobs_get_longer_slices_while_they_use_little() {
        // Eight nodes of four slots.
        let mut b = bench(8, Policy::default());
        let over = b.submit_spec(spec(1, 1, 0, 0));
        b.run(over);
        b.wait(1);
        b.end(over, 0);
        let mut longer_with = |more: usize| {
            for _ in 0..more {
                let job = b.submit_spec(spec(1, 1, 0, 0));
                b.run(job);
            }
            b.wait(ESTIMATE_INTERVAL.as_secs());
            let slices = b.core.time_slices("");
            assert_eq!(slices.first(WHOLE_NODE, 1), slices.held);
            slices.first(0, 1) / slices.held
        };
        assert_eq!(longer_with(4), 8, "an eighth of the group");
        assert_eq!(longer_with(4), 8, "a quarter is between the limits");
        assert_eq!(longer_with(4), 1);
    }

    #[test]
    fn slices_are_proportional_unless_they_would_last_days() {
        let mut tail_ms = [u64::MAX; SIZES];
        tail_ms[2] = 100 * HOUR;
        let slices = Slices { held: 26 * HOUR, tail_ms, extends_partial: false };
        assert_eq!(slices.first(2, 1), 100 * HOUR);
        assert_eq!(slices.first(3, 3), 26 * HOUR, "under nine hours on each");
        assert_eq!(slices.first(0, 1), u64::MAX, "nobody knows how long they run");
        assert_eq!(Slices { held: 6 * HOUR, ..slices }.first(2, 1), 6 * HOUR);
    }
}
