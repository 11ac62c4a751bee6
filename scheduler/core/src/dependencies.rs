//! Dependencies between jobs: when they are satisfied, and what follows when they never can be.
//!
//! `Job::waits_for` holds the undecided dependencies. A decision is final: requeuing a finished job does not make the
//! jobs that it released wait again.

use crate::job::{Job, JobState};
use crate::refusal::Refusal;
use crate::spec::{After, Dependency, JobSpec};
use crate::state::{Core, Out, reached};
use crate::time::Now;
use firefly_types::JobId;
use std::collections::BTreeMap;

/// The jobs of the arrays that `corresponding` dependencies name, by array and index.
pub(crate) struct CorrespondingJobs(BTreeMap<(JobId, u32), JobId>);

impl CorrespondingJobs {
    /// The dependencies of the job with this array index. Without a counterpart, it waits for the whole array.
    pub(crate) fn resolve(&self, after: &[Dependency], index: Option<u32>) -> Vec<Dependency> {
        let resolve = |dependency: &Dependency| {
            let index = index.filter(|_| dependency.corresponding);
            match index.and_then(|index| self.0.get(&(dependency.job, index))) {
                Some(job) => Dependency { job: *job, only: true, ..*dependency },
                None => *dependency,
            }
        };
        after.iter().map(resolve).collect()
    }
}

/// When the job first ran or, if it never did, when it ended.
fn start_time(job: &Job) -> Option<u64> {
    let first_run = job.attempts.iter().map(|attempt| attempt.running_unix_ms).find(|time| *time > 0);
    first_run.or(job.state.is_final().then_some(job.ended_unix_ms))
}

/// Facts about the targets of dependencies, while those do not change. Finding one visits a whole array, and every job
/// of a dependent array needs the same.
#[derive(Default)]
pub(crate) struct TargetCache {
    outcomes: Vec<(Dependency, Option<bool>)>,
    have_ended: Vec<(Dependency, bool)>,
    last_starts: Vec<(Dependency, u64)>,
    first_failures: Vec<(Dependency, Option<JobId>)>,
}

/// New dependencies for the jobs of one array, checked once. They name only older jobs, so updating one job of the
/// array changes nothing that the next one needs.
pub(crate) struct NewDependencies {
    key: (JobId, Vec<Dependency>, bool),
    pub(crate) check: Result<(), Refusal>,
    pub(crate) partners: CorrespondingJobs,
    pub(crate) cache: TargetCache,
}

fn cached<T: Copy>(cache: &mut Vec<(Dependency, T)>, dependency: &Dependency, find: impl FnOnce() -> T) -> T {
    if let Some((_, known)) = cache.iter().find(|(key, _)| key == dependency) {
        return *known;
    }
    let found = find();
    // A single job costs nothing to visit, and there can be thousands.
    cache.extend((!dependency.only).then_some((*dependency, found)));
    found
}

impl Core {
    pub(crate) fn corresponding_jobs(&self, after: &[Dependency]) -> CorrespondingJobs {
        let jobs = after.iter().filter(|d| d.corresponding && !d.only).flat_map(|d| self.members(d.job));
        CorrespondingJobs(jobs.filter_map(|job| Some((job.array?, job.id))).collect())
    }

    /// Reuses `previous` if it is about the same array and dependencies.
    pub(crate) fn new_dependencies(
        &mut self,
        array: JobId,
        (after, any): &(Vec<Dependency>, bool),
        previous: Option<NewDependencies>,
    ) -> NewDependencies {
        let key = (array, after.clone(), *any);
        previous.filter(|known| known.key == key).unwrap_or_else(|| {
            reached!(self, "checked new dependencies");
            let (check, partners) = (self.check_dependencies(after, *any), self.corresponding_jobs(after));
            NewDependencies { key, check, partners, cache: TargetCache::default() }
        })
    }

    /// Refuses dependencies on unknown jobs, and dependencies that can never be satisfied.
    pub(crate) fn check_dependencies(&self, after: &[Dependency], any: bool) -> Result<(), Refusal> {
        if let Some(unknown) = after.iter().find(|d| self.members(d.job).next().is_none()) {
            return Err(Refusal::NoJob(unknown.job));
        }
        let has_failed = |d: &&Dependency| !d.corresponding && self.outcome(d) == Some(false);
        let failed: Vec<&Dependency> = after.iter().filter(has_failed).collect();
        match failed.first().filter(|_| !any || failed.len() == after.len()) {
            Some(dependency) => Err(Refusal::NotNow(format!(
                "{} has already ended without {}, so this job could never start",
                self.label_of(dependency),
                if dependency.failure { "a failure" } else { "success" }
            ))),
            None => Ok(()),
        }
    }

    fn targets(&self, dependency: &Dependency) -> impl DoubleEndedIterator<Item = &Job> {
        let single = dependency.only.then(|| self.jobs.get(&dependency.job)).flatten();
        let array = (!dependency.only).then(|| self.members(dependency.job));
        single.into_iter().chain(array.into_iter().flatten())
    }

    /// Whether a dependency is satisfied (`true`), can never be satisfied (`false`), or is undecided.
    pub(crate) fn outcome(&self, dependency: &Dependency) -> Option<bool> {
        let jobs = || self.targets(dependency);
        // Arrays run roughly in order, so a reverse scan finds an undecided job quickly.
        if dependency.start_delay_ms.is_some() {
            return jobs().rev().all(|job| start_time(job).is_some()).then_some(true);
        }
        let failed = |j: &Job| matches!(j.state, JobState::Failed | JobState::Stopped);
        if dependency.after == After::Success && jobs().any(failed) {
            return Some(false);
        }
        let have_ended = jobs().rev().all(|j| j.state.is_final());
        // A job stopped before it started has not failed. Otherwise the second job in a chain of
        // fallbacks would run when the first was not needed.
        let has_failed = |j: &Job| failed(j) && (j.state == JobState::Failed || !j.attempts.is_empty());
        have_ended.then(|| !dependency.failure || jobs().any(has_failed))
    }

    /// Reviews the jobs that wait for a job that has started or ended, and for the jobs that end as a result.
    pub(crate) fn review_dependents(&mut self, id: JobId, now: Now, out: &mut Out) {
        // Chains can be long, so this is not recursive.
        let mut changed = vec![id];
        while let Some(other) = changed.pop() {
            let array = self.jobs.get(&other).and_then(|j| j.array).map(|(first, _)| first);
            for named in array.into_iter().filter(|first| *first != other).chain([other]) {
                if !self.dependents.exist(named)
                    || (named != other && self.is_redundant_failure(named, other, out))
                {
                    continue;
                }
                let cache = &mut TargetCache::default();
                for id in self.dependents.of(named) {
                    reached!(self, "reviewed dependents");
                    if self.may_be_decided(id, named, other, cache)
                        && self.review_dependencies(id, Some(other), cache, now, out)
                    {
                        changed.push(id);
                    }
                }
            }
        }
    }

    /// Whether the failure of `member` decides no dependency on its array: this step has reviewed another failure, and
    /// a job of the array has yet to start.
    fn is_redundant_failure(&self, array: JobId, member: JobId, out: &mut Out) -> bool {
        let has_failed =
            self.jobs.get(&member).is_some_and(|j| matches!(j.state, JobState::Failed | JobState::Stopped));
        has_failed
            && !out.failed_arrays.insert(array)
            && self.any_member(array, |job| start_time(job).is_none())
    }

    /// Whether the change of `other` can decide a dependency of job `id` on `named`. This check keeps the work for an
    /// array linear in its size.
    fn may_be_decided(&self, id: JobId, named: JobId, other: JobId, cache: &mut TargetCache) -> bool {
        let (Some(job), Some(changed)) = (self.jobs.get(&id), self.jobs.get(&other)) else { return false };
        job.waits_for.iter().filter(|d| d.job == named && (!d.only || d.job == other)).any(|d| match changed
            .state
        {
            _ if d.start_delay_ms.is_some() => cached(&mut cache.outcomes, d, || self.outcome(d)).is_some(),
            JobState::Succeeded => {
                cached(&mut cache.have_ended, d, || self.targets(d).rev().all(|j| j.state.is_final()))
            }
            state => state.is_final(),
        })
    }

    /// Drops a job's decided dependencies. Returns true if the job has ended because they cannot be satisfied. `cause`
    /// is the job whose start or end is the occasion.
    pub(crate) fn review_dependencies(
        &mut self,
        id: JobId,
        cause: Option<JobId>,
        cache: &mut TargetCache,
        now: Now,
        out: &mut Out,
    ) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|job| !job.waits_for.is_empty()) else { return false };
        let array = cause.and_then(|cause| self.jobs.get(&cause)?.array).map(|(first, _)| first);
        let is_affected = |d: &Dependency| cause.is_none_or(|cause| d.job == cause || Some(d.job) == array);
        let (mut satisfied, mut failed, mut open) = (Vec::new(), Vec::new(), Vec::new());
        for dependency in &job.waits_for {
            let outcome = || cached(&mut cache.outcomes, dependency, || self.outcome(dependency));
            match is_affected(dependency).then(outcome).flatten() {
                Some(true) => satisfied.push(*dependency),
                Some(false) => failed.push(*dependency),
                None => open.push(*dependency),
            }
        }
        let any = job.spec.any_dependency;
        if let Some(dependency) = failed.first().filter(|_| !any || (satisfied.is_empty() && open.is_empty()))
        {
            self.fail_dependent(id, dependency, cache, now, out);
            return true;
        }
        if satisfied.is_empty() && failed.is_empty() {
            return false;
        }
        if any && !satisfied.is_empty() {
            reached!(self, "alternative dependencies");
            open.clear();
        }
        let delayed = |d: &Dependency| match d.start_delay_ms {
            Some(delay @ 1..) => {
                let last_start = || self.targets(d).filter_map(start_time).max().unwrap_or(0);
                cached(&mut cache.last_starts, d, last_start).saturating_add(delay)
            }
            _ => 0,
        };
        let times = satisfied.iter().map(delayed);
        let begin = if any { times.min() } else { times.max() }.unwrap_or(0);
        self.set_dependencies(id, open);
        if let Some(job) = self.jobs.get(&id).filter(|job| job.spec.begin_unix_ms < begin) {
            self.jobs.set_spec(id, JobSpec { begin_unix_ms: begin, ..JobSpec::clone(&job.spec) });
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            job.not_before = job.not_before.max(now.mono.after(job.spec.too_early_by(now.unix_ms)));
            job.version += 1;
        }
        out.dirty_jobs.insert(id);
        self.enqueue(id, now, out);
        false
    }

    /// Replaces a job's undecided dependencies.
    pub(crate) fn set_dependencies(&mut self, id: JobId, waits_for: Vec<Dependency>) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        for dependency in std::mem::replace(&mut job.waits_for, waits_for) {
            self.dependents.remove(id, dependency.job);
        }
        self.dependents.add(id, &job.waits_for);
    }

    fn fail_dependent(
        &mut self,
        id: JobId,
        dependency: &Dependency,
        cache: &mut TargetCache,
        now: Now,
        out: &mut Out,
    ) {
        reached!(self, "failed dependencies");
        let (state, reason) = if dependency.failure {
            let other = self.label_of(dependency);
            (JobState::Stopped, format!("it depended on a failure of {other}, which did not fail"))
        } else {
            let has_failed = |j: &&Job| matches!(j.state, JobState::Failed | JobState::Stopped);
            let find = || self.targets(dependency).find(has_failed).map(|job| job.id);
            let failed = cached(&mut cache.first_failures, dependency, find);
            let other = failed.map_or_else(|| self.label_of(dependency), |id| self.label(id));
            (JobState::Failed, format!("it depended on {other}, which did not succeed"))
        };
        if let Some(job) = self.jobs.get_mut(&id) {
            job.dependency_failed = true;
        }
        self.finish_one(id, state, reason, now, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unit_tests::{Bench, exit, spec};
    use crate::{Event, Policy};
    use std::time::Duration;

    fn after(after: Vec<Dependency>) -> JobSpec {
        JobSpec { after, ..spec(1, 1, 0, 0) }
    }

    #[test]
    fn a_start_dependency_ends_at_the_start_plus_its_delay() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let first = b.submit_spec(spec(1, 1, 0, 0));
        let started = |delay| Dependency { start_delay_ms: Some(delay), ..Dependency::on(first, After::End) };
        let (at_once, later) =
            (b.submit_spec(after(vec![started(0)])), b.submit_spec(after(vec![started(3_000)])));
        assert_eq!(b.state(at_once), JobState::Pending);
        b.run(first);
        assert_eq!((b.state(at_once), b.state(later)), (JobState::Starting, JobState::Pending));
        b.core = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        b.pass(Duration::from_secs(2), &[1]);
        assert!(!b.core.queue.contains(later) && b.state(later) == JobState::Pending, "the delay is durable");
        b.pass(Duration::from_secs(2), &[1]);
        assert!(b.core.queue.contains(later) || b.state(later) == JobState::Starting);
    }

    #[test]
    fn one_alternative_is_enough_and_all_must_fail_to_end_the_job() {
        for (code, state) in [(0, JobState::Starting), (1, JobState::Failed)] {
            let mut b = Bench::with(Policy::default(), &[8]);
            let [one, two] = [(); 2].map(|()| b.submit_spec(spec(1, 1, 0, 0)));
            let either =
                after(vec![Dependency::on(one, After::Success), Dependency::on(two, After::Success)]);
            let job = b.submit_spec(JobSpec { any_dependency: true, ..either });
            b.step(Event::Stop { job: one, reason: String::new() });
            b.say(one, 0, exit(1));
            assert_eq!((b.state(one), b.state(job)), (JobState::Stopped, JobState::Pending));
            b.run(two);
            b.say(two, 0, exit(code));
            assert_eq!(b.state(job), state);
        }
    }

    #[test]
    fn stopping_an_array_reviews_a_dependent_array_a_few_times_only() {
        for (condition, state) in [(After::End, JobState::Pending), (After::Success, JobState::Failed)] {
            let mut b = Bench::with(Policy::default(), &[]);
            let first = b.submit_spec(JobSpec { array: 50, ..after(Vec::new()) });
            let second =
                b.submit_spec(JobSpec { array: 50, ..after(vec![Dependency::on(first, condition)]) });
            b.step(Event::Each(
                (1..=50).map(|id| Event::Stop { job: JobId(id), reason: String::new() }).collect(),
            ));
            assert!(b.core.members(second).all(|job| job.state == state && job.waits_for.is_empty()));
            assert!(b.core.reached["reviewed dependents"] <= 3 * 50);
        }
    }

    #[test]
    fn new_dependencies_of_an_array_are_checked_once_unless_another_event_comes_between() {
        let mut b = Bench::with(Policy::default(), &[]);
        let [first, second] = [(); 2].map(|()| b.submit_spec(JobSpec { array: 50, ..after(Vec::new()) }));
        let update = |index, dependency| {
            let update =
                crate::JobUpdate { dependencies: Some((vec![dependency], false)), ..Default::default() };
            Event::Update { job: JobId(second.0 + index), update: Box::new(update) }
        };
        let all = Dependency::on(first, After::Success);
        b.step(Event::Each((0..50).map(|n| update(n, Dependency { corresponding: true, ..all })).collect()));
        assert!(b.core.members(second).map(|job| job.waits_for[0].job.0).eq(first.0..second.0));
        assert_eq!(b.core.reached["checked new dependencies"], 1);

        let stop = Event::Stop { job: JobId(first.0 + 9), reason: String::new() };
        b.step(Event::Each(vec![update(0, all), stop, update(1, all)]));
        assert_eq!(b.core.jobs.get(&JobId(second.0 + 1)).unwrap().waits_for[0].job, JobId(first.0 + 1));
    }

    #[test]
    fn array_jobs_wait_for_their_counterparts() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let first = b.submit_spec(JobSpec { array: 3, ..spec(1, 1, 0, 0) });
        b.run(first);
        b.say(first, 0, exit(1));
        let each = Dependency { corresponding: true, ..Dependency::on(first, After::Success) };
        let second = b.submit_spec(JobSpec { array: 3, ..after(vec![each]) });
        b.run(JobId(first.0 + 2));
        b.say(JobId(first.0 + 2), 0, exit(0));
        let states = [0, 1, 2].map(|index| b.state(JobId(second.0 + index)));
        assert_eq!(states, [JobState::Failed, JobState::Pending, JobState::Starting]);
    }
}
