//! How long jobs of each size run.
//!
//! A time slice of a job that holds little of a large site would take days. Whoever runs for longer gives way first, and
//! waits for as long as there is more to do than nodes. In a real trace (`openb`) that would be 4 % of the jobs of a whole
//! node, and 1 % of those of one accelerator, though these have most of the work. So there a slice lasts until a job
//! has run for longer than all but [`HARDLY_ANY`] of its size: of each size equally few have to wait.
//!
//! How many run for how long is also told by those that still do (Kaplan and Meier's estimate): of jobs that are over, most
//! were short.
//!
//! Jobs on parts of nodes are many. Where together they hold little, their giving way would free little, so they are
//! spared: their slices last [`SPARED`] times as long. Where they hold much, all of a backlog would be left to the others.

use crate::event::Now;
use crate::job::Job;
use crate::machine::Core;
use crate::pace::{BUCKETS, SIZES, WHOLE_NODE, bucket, floor, size};
use firefly_types::{JobId, Nanos};
use std::time::Duration;

/// In thousandths.
const HARDLY_ANY: u64 = 9;
/// The longest time slice that goes by what a job holds, in milliseconds.
const LONGEST: u64 = 12 * 3_600_000;
/// How many times as long the slices of spared jobs last.
const SPARED: u64 = 8;
/// Thousandths of a group that jobs on parts of nodes hold: below the first they are spared, until they hold the second.
/// Two limits, so that the order of jobs does not change with each estimate.
const HOLD_LITTLE: (u64, u64) = (200, 300);
/// Between two estimates.
const LOOKS_AGAIN: Duration = Duration::from_secs(600);
/// Jobs after which those before count half.
const FORGETS: u32 = 500_000;
/// All jobs of a size.
const ALL: u64 = 1 << 32;

/// Jobs of one size.
#[derive(Clone, Debug)]
struct Lives {
    /// How many were over after so long.
    over: Vec<u32>,
    all: u32,
    /// Milliseconds that hardly any runs for, if that is known.
    most: u64,
}

impl Default for Lives {
    fn default() -> Self {
        Self { over: vec![0; BUCKETS], all: 0, most: u64::MAX }
    }
}

impl Lives {
    fn add(&mut self, ran_ms: u64) {
        self.over[bucket(ran_ms)] += 1;
        self.all += 1;
        if self.all >= 2 * FORGETS {
            self.over.iter_mut().for_each(|n| *n /= 2);
            self.all = self.over.iter().sum();
        }
    }

    /// `open`: how many are not over and have run for so long, by bucket.
    fn estimate(&mut self, open: &[u32]) {
        let mut reach = u64::from(self.all) + open.iter().map(|n| u64::from(*n)).sum::<u64>();
        let mut part = ALL;
        self.most = u64::MAX;
        for (i, (over, open)) in self.over.iter().zip(open).enumerate() {
            let (over, open) = (u64::from(*over), u64::from(*open));
            part = (part * (reach - over)).checked_div(reach).unwrap_or(part);
            if part * 1_000 < ALL * HARDLY_ANY {
                self.most = floor(i + 1);
                return;
            }
            reach -= over + open;
        }
    }
}

/// The jobs of a group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spans {
    by_size: [Lives; SIZES],
    /// Jobs on parts of nodes are spared.
    spares: bool,
}

/// The first time slices of a group's jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slices {
    /// In node-milliseconds.
    pub(crate) held: u64,
    /// What hardly any job of a size runs for, in milliseconds.
    most: [u64; SIZES],
    /// Jobs on parts of nodes are spared.
    spares: bool,
}

impl Slices {
    /// The first slice of a job on so many nodes, in node-milliseconds.
    pub(crate) fn first(&self, size: usize, nodes: u32) -> u64 {
        let nodes = u64::from(nodes.max(1));
        if self.held / nodes > LONGEST {
            return self.most[size].saturating_mul(nodes);
        }
        if self.spares && size < WHOLE_NODE { self.held * SPARED } else { self.held }
    }

    pub(crate) fn of(&self, job: &Job) -> u64 {
        self.first(size(&job.spec), job.nodes())
    }
}

impl Core {
    /// The first time slices in a group: by [`Policy::time_slice_ms`](crate::Policy) on a twentieth of its nodes. These are
    /// rounded down to a power of two, so that few newcomers change anybody's place.
    pub(crate) fn time_slices(&self, group: &str) -> Slices {
        let said = self.policy.groups.get(group).map_or(0, |g| g.nodes as usize);
        let nodes = said.max(self.census.nodes(group)).max(1);
        let held = self.policy.time_slice_ms.saturating_mul(1 << nodes.ilog2()) / 20;
        let spans = self.spans.get(group);
        let most = std::array::from_fn(|size| spans.map_or(u64::MAX, |s| s.by_size[size].most));
        Slices { held, most, spares: spans.is_some_and(|s| s.spares) }
    }

    /// A job is over.
    pub(crate) fn note_span(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id).filter(|j| j.ran_ms > 0) else { return };
        let (size, ran_ms) = (size(&job.spec), job.ran_ms);
        if let Some(spans) = self.spans.get_mut(&job.spec.group) {
            spans.by_size[size].add(ran_ms);
        } else {
            self.spans.entry(job.spec.group.clone()).or_default().by_size[size].add(ran_ms);
        }
    }

    /// Decides whether the group's jobs on parts of nodes are spared.
    fn weigh_parts(&mut self, group: &str, now: Now) {
        self.jobs.settle();
        let parts = self.jobs.holders(group).filter(|h| usize::from(h.patience.size) < WHOLE_NODE);
        let permille = parts.map(|h| h.milli).sum::<u64>() / self.census.nodes(group).max(1) as u64;
        let Some(spans) = self.spans.get_mut(group) else { return };
        let spares = permille < if spans.spares { HOLD_LITTLE.1 } else { HOLD_LITTLE.0 };
        if std::mem::replace(&mut spans.spares, spares) != spares {
            self.line_up_again(now);
        }
    }

    /// Now and then learns from those that still run or wait.
    pub(crate) fn estimate_spans(&mut self, now: Now) {
        if now.mono < self.estimated.after(LOOKS_AGAIN) && self.estimated > Nanos(0) {
            return;
        }
        self.estimated = now.mono;
        let groups: Vec<String> = self.spans.keys().cloned().collect();
        for group in groups {
            let before = self.time_slices(&group);
            if before.held <= LONGEST {
                self.weigh_parts(&group, now);
                continue;
            }
            let mut open = vec![vec![0; BUCKETS]; SIZES];
            let jobs = self.active.iter().copied().chain(self.queue.jobs());
            for job in jobs.filter_map(|id| self.jobs.get(&id)).filter(|j| j.spec.group == group) {
                open[size(&job.spec)][bucket(job.ran(now.mono))] += 1;
            }
            if let Some(spans) = self.spans.get_mut(&group) {
                spans.by_size.iter_mut().zip(&open).for_each(|(lives, open)| lives.estimate(open));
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
    fn those_that_still_run_count() {
        let mut lives = Lives::default();
        (0..980).for_each(|_| lives.add(HOUR));
        lives.estimate(&[0; BUCKETS]);
        assert_eq!(lives.most, floor(bucket(HOUR) + 1), "all were over by then");
        // 20 of 1,000 have gone on for a day, so more than hardly any reach that.
        let mut open = [0; BUCKETS];
        open[bucket(24 * HOUR)] = 20;
        lives.estimate(&open);
        assert_eq!(lives.most, u64::MAX, "nobody knows");
        // Of those that ran for a day and were over, most were over after two.
        (0..180).for_each(|_| lives.add(48 * HOUR));
        (0..19_000).for_each(|_| lives.add(HOUR));
        lives.estimate(&open);
        assert_eq!(lives.most, floor(bucket(48 * HOUR) + 1));
    }

    #[test]
    fn jobs_on_parts_of_nodes_are_spared_while_they_hold_little() {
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
            b.wait(LOOKS_AGAIN.as_secs());
            let slices = b.core.time_slices("");
            assert_eq!(slices.first(WHOLE_NODE, 1), slices.held);
            slices.first(0, 1) / slices.held
        };
        assert_eq!(longer_with(4), 8, "an eighth of the group");
        assert_eq!(longer_with(4), 8, "a quarter is between the limits");
        assert_eq!(longer_with(4), 1);
    }

    #[test]
    fn slices_go_by_what_a_job_holds_unless_that_takes_days() {
        let mut most = [u64::MAX; SIZES];
        most[2] = 100 * HOUR;
        let slices = Slices { held: 26 * HOUR, most, spares: false };
        assert_eq!(slices.first(2, 1), 100 * HOUR);
        assert_eq!(slices.first(3, 3), 26 * HOUR, "under nine hours on each");
        assert_eq!(slices.first(0, 1), u64::MAX, "nobody knows how long they run");
        assert_eq!(Slices { held: 6 * HOUR, ..slices }.first(2, 1), 6 * HOUR);
    }
}
