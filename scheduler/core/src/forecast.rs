//! Expected start times of queued jobs, for display only.
//!
//! The forecast books nodes for each job in queue order, and assumes that jobs run until their time
//! limits. If the policy backfills, a job may use a gap before an earlier booking. The forecast
//! ignores future submissions, and preemption by any job but the first.

use crate::amount::Amount;
use crate::job::{Job, Stage};
use crate::node::Node;
use crate::policy::Backfill;
use crate::spec::JobSpec;
use crate::state::Core;
use crate::time::{Now, millis};
use firefly_types::{JobId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The end of a job without a time limit.
const UNKNOWN: u64 = u64::MAX;
/// The limits on jobs, and on the profile steps visited. The forecast blocks scheduling while it runs.
const MAX_JOBS: usize = 500;
const MAX_VISITS: usize = 1_000_000;

/// When and where a job is expected to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedStart {
    /// The job, or the id that a new job would get.
    pub job: JobId,
    /// The time from now.
    pub wait: Duration,
    /// The nodes that are free first.
    pub nodes: BTreeSet<NodeId>,
}

/// The future allocation of one node. Times are milliseconds from now.
struct Profile<'a> {
    node: &'a Node,
    /// Each time at which the allocated amount changes, with the new amount. The first time is 0.
    steps: Vec<(u64, Amount)>,
}

impl Profile<'_> {
    fn size_of(&self, job: &Job) -> Amount {
        if job.spec.whole() { self.node.record.info.amount() } else { job.spec.request() }
    }

    /// The first time, not before `start`, from which the job fits for `duration`.
    fn earliest_start(&self, job: &Job, mut start: u64, duration: u64) -> u64 {
        let (capacity, size) = (self.node.record.info.amount(), self.size_of(job));
        for (index, (time, allocated)) in self.steps.iter().enumerate() {
            if *time >= start.saturating_add(duration) {
                break;
            }
            if !allocated.plus(&size).fits(&capacity) {
                start = start.max(self.steps.get(index + 1).map_or(UNKNOWN, |(next, _)| *next));
            }
        }
        start
    }

    fn book(&mut self, job: &Job, start: u64, end: u64) {
        let (size, first, last) = (self.size_of(job), self.step_at(start), self.step_at(end));
        self.steps[first..last].iter_mut().for_each(|(_, allocated)| *allocated = allocated.plus(&size));
    }

    /// The index of the step that begins at `time`, which is inserted if necessary.
    fn step_at(&mut self, time: u64) -> usize {
        self.steps.binary_search_by_key(&time, |(time, _)| *time).unwrap_or_else(|index| {
            self.steps.insert(index, (time, self.steps[index - 1].1));
            index
        })
    }
}

/// How long a job can still hold its nodes once it has them.
fn remaining_ms(job: &Job, now: Now) -> u64 {
    let ms = match (job.attempt().map(|attempt| attempt.stage), job.time_limit_ms()) {
        (Some(Stage::Suspending | Stage::Ending), _) => job.spec.grace_ms.into(),
        (_, 0) => UNKNOWN,
        (_, limit) => limit.saturating_sub(job.ran(now.mono)),
    };
    ms.max(1)
}

struct Forecast<'a> {
    profiles: Vec<Profile<'a>>,
    visits: usize,
    now: Now,
}

impl Forecast<'_> {
    /// The first time at which enough of the `candidates` are free together, and those nodes. `None`
    /// if there are too few candidates, or after [`MAX_VISITS`].
    fn earliest_nodes(&mut self, job: &Job, candidates: &[usize]) -> Option<(u64, Vec<usize>)> {
        let last = (job.spec.nodes as usize).checked_sub(1).filter(|last| *last < candidates.len())?;
        let (mut start, duration) = (0, remaining_ms(job, self.now));
        while self.visits < MAX_VISITS {
            let earliest = |&index: &usize| {
                self.visits += self.profiles[index].steps.len();
                (self.profiles[index].earliest_start(job, start, duration), index)
            };
            let mut starts: Vec<(u64, usize)> = candidates.iter().map(earliest).collect();
            start = starts.select_nth_unstable(last).1.0;
            starts.truncate(last + 1);
            // A node that is free earlier may be booked again by then, which needs another round.
            if start == UNKNOWN || starts.iter().all(|(time, _)| *time == start) {
                return Some((start, starts.into_iter().map(|(_, index)| index).collect()));
            }
        }
        None
    }
}

impl Core {
    /// The expected waits of the first jobs of `queue`, which is a group's [`Core::queue_order`].
    /// A job is left out if it waits for a job without a time limit, for a quota, for its array or
    /// for more nodes.
    pub fn expected_waits(&self, queue: &[JobId], now: Now) -> BTreeMap<JobId, Duration> {
        let starts = self.forecast(queue.iter().filter_map(|id| self.jobs.get(id)), now);
        starts.into_iter().map(|start| (start.job, start.wait)).collect()
    }

    /// The expected start of a job if it were submitted now, behind the queued jobs of its priority.
    pub fn expected_start_of_new(&self, spec: &JobSpec, now: Now) -> Option<ExpectedStart> {
        if spec.hold || !spec.after.is_empty() {
            return None;
        }
        let new = Job::new(JobId(self.next_job), spec.clone().into(), now);
        let queue = self.queue_order(&spec.group, now);
        let ahead =
            queue.iter().filter_map(|id| self.jobs.get(id)).filter(|job| job.priority >= new.priority);
        let start = self.forecast(ahead.chain([&new]), now).pop().filter(|start| start.job == new.id)?;
        Some(ExpectedStart { wait: start.wait.max(spec.too_early_by(now.unix_ms)), ..start })
    }

    fn forecast<'a>(&self, queue: impl Iterator<Item = &'a Job>, now: Now) -> Vec<ExpectedStart> {
        let (mut starts, mut queue) = (Vec::new(), queue.take(MAX_JOBS).peekable());
        let Some(&first) = queue.peek() else { return starts };
        let usable = |node: &&Node| node.in_service() && node.record.info.group == first.spec.group;
        let profiles = self.nodes.values().filter(usable).map(|node| self.profile(node, now)).collect();
        let mut forecast = Forecast { profiles, visits: 0, now };
        let backfills = !matches!(self.policy.backfill, Backfill::None | Backfill::Unreserved);
        for job in queue {
            let placement = self.expected_placement(job, &mut forecast);
            if forecast.visits >= MAX_VISITS {
                break;
            }
            let Some((mut start, nodes)) = placement else { continue };
            if job.id == first.id {
                // The explanation also knows when running jobs can be preempted.
                let latest = self.explain(job.id, now).and_then(|explanation| explanation.latest);
                start = start.min(latest.map_or(UNKNOWN, millis));
            }
            // Nothing can be backfilled before a start that is unknown.
            let reserved_from = if backfills && start != UNKNOWN { start } else { 0 };
            for &index in &nodes {
                forecast.profiles[index].book(
                    job,
                    reserved_from,
                    start.saturating_add(remaining_ms(job, now)),
                );
            }
            if start != UNKNOWN {
                let nodes = nodes.iter().map(|&index| forecast.profiles[index].node.record.id).collect();
                starts.push(ExpectedStart { job: job.id, wait: Duration::from_millis(start), nodes });
            }
        }
        starts
    }

    fn profile<'a>(&self, node: &'a Node, now: Now) -> Profile<'a> {
        let mut profile = Profile { node, steps: vec![(0, Amount::default())] };
        for job in node.jobs().filter_map(|id| self.jobs.get(&id)) {
            profile.book(job, 0, remaining_ms(job, now));
        }
        profile
    }

    /// The earliest start of a job, and the indices of its nodes. `None` if free nodes alone would
    /// not let it start.
    fn expected_placement(&self, job: &Job, forecast: &mut Forecast<'_>) -> Option<(u64, Vec<usize>)> {
        self.own_limits(job, false).ok()?;
        let (request, barred) = (job.spec.request(), self.barred_nodes(job, forecast.now));
        let mut zones: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        forecast.visits += forecast.profiles.len();
        for (index, &Profile { node, .. }) in forecast.profiles.iter().enumerate() {
            if request.fits(&node.record.info.amount()) && !barred.contains(&node.record.id) {
                zones.entry(&node.record.info.place.zone).or_default().push(index);
            }
        }
        let in_one_zone = zones.values().filter_map(|zone| forecast.earliest_nodes(job, zone)).min();
        if in_one_zone.is_some() || job.spec.one_zone || self.policy.cross_zone_jobs == 0 {
            return in_one_zone;
        }
        forecast.earliest_nodes(job, &zones.into_values().flatten().collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use crate::policy::{Backfill, Policy};
    use crate::unit_tests::{Bench, spec};
    use crate::{Event, JobSpec};
    use firefly_types::{JobId, NodeId};

    /// Submits a job with a time limit in hours. 0 means none.
    fn submit(bench: &mut Bench, nodes: u32, slots: u32, hours: u64) -> JobId {
        bench.submit_spec(JobSpec { time_limit_ms: hours * 3_600_000, ..spec(nodes, slots, 0, 0) })
    }

    /// The expected wait of each job in hours, if they are queued in this order.
    fn hours<const N: usize>(bench: &Bench, queue: [JobId; N]) -> [Option<u64>; N] {
        let waits = bench.core.expected_waits(&queue, bench.now);
        queue.map(|id| waits.get(&id).map(|wait| wait.as_secs() / 3_600))
    }

    #[test]
    fn a_job_starts_when_the_jobs_ahead_of_it_reach_their_limits() {
        for (backfill, short_wait) in [(Backfill::Easy, 1), (Backfill::Unreserved, 9)] {
            let mut b = Bench::with(Policy { backfill, ..Policy::default() }, &[2, 2]);
            for limit in [1, 3] {
                let job = submit(&mut b, 1, 2, limit);
                b.run(job);
            }
            let gang = submit(&mut b, 2, 2, 2);
            let [a, c, d, e, long, short] = [4, 5, 6, 7, 3, 1].map(|limit| submit(&mut b, 1, 1, limit));
            // Four jobs share the two nodes after the gang. The fifth follows the shortest of them,
            // unless it fits into the gap before the gang.
            assert_eq!(hours(&b, [gang, a, c, d, e, long]), [3, 5, 5, 5, 5, 9].map(Some));
            assert_eq!(hours(&b, [gang, a, c, d, e, short])[5], Some(short_wait));
            assert_eq!(hours(&b, [a, gang]), [Some(1), Some(5)]);
        }
    }

    #[test]
    fn a_new_job_is_expected_behind_the_jobs_of_its_priority() {
        let mut b = Bench::with(Policy::default(), &[1, 1]);
        let running = submit(&mut b, 2, 1, 1);
        b.run(running);
        let queued = submit(&mut b, 2, 1, 2);
        let expected = |spec: JobSpec| {
            let start = b.core.expected_start_of_new(&spec, b.now)?;
            Some((start.job.0 - queued.0, start.wait.as_secs() / 3_600, start.nodes.len()))
        };
        assert_eq!(expected(spec(2, 1, 0, 0)), Some((1, 3, 2)));
        assert_eq!(expected(spec(1, 1, 5, 0)), Some((1, 1, 1)));
        let begin_unix_ms = b.now.unix_ms + 7 * 3_600_000;
        assert_eq!(expected(JobSpec { begin_unix_ms, ..spec(1, 1, 0, 0) }), Some((1, 7, 1)));
        assert_eq!(expected(JobSpec { hold: true, ..spec(1, 1, 0, 0) }), None);
        assert_eq!(expected(spec(3, 1, 0, 0)), None);
    }

    #[test]
    fn there_is_no_forecast_behind_a_job_without_a_limit_or_without_enough_nodes() {
        let mut b = Bench::with(Policy::default(), &[1, 1]);
        let running = submit(&mut b, 2, 1, 1);
        b.run(running);
        let [gang, unlimited, behind] =
            [(2, 1), (1, 0), (1, 1)].map(|(n, limit)| submit(&mut b, n, 1, limit));
        assert_eq!(hours(&b, [gang, unlimited, behind]), [Some(1), Some(2), Some(2)]);
        b.step(Event::Cordon { node: NodeId(2), cordon: true, reason: "fan".into() });
        assert_eq!(hours(&b, [gang, unlimited, behind]), [None, Some(1), None]);
    }
}
