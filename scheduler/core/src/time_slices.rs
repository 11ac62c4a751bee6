//! The time slices of each group's jobs, kept up to date with the estimates of `run_times`.

use crate::baseline::{BUCKETS, SIZES, WHOLE_NODE, size};
use crate::queue::run_time;
use crate::run_times::{MAX_PROPORTIONAL_SLICE_MS, Slices};
use crate::state::Core;
use crate::time::Now;
use firefly_types::{JobId, Nanos};
use std::time::Duration;

/// Thousandths of a group used by jobs on partial nodes. Their slices are extended below the first
/// value, until usage reaches the second. The hysteresis keeps the queue order stable between
/// estimates.
const PARTIAL_NODE_PERMILLE: (u64, u64) = (200, 300);

/// The interval between estimates.
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(600);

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
            let active =
                self.active.iter().filter_map(|id| self.jobs.get(id)).filter(|j| j.spec.group == group);
            let active = active.map(|job| (run_time(job, job.ran(now.mono)), 1));
            for ((size, bucket), jobs) in active.chain(self.queue.run_times(&group)) {
                open[size][bucket] += jobs;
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
}
