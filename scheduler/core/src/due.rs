//! The decision when a waiting job is due or late, by comparing its wait with the baseline schedule.

use crate::amount::Amount;
use crate::baseline::{Baseline, Bounds, Demand, lateness, size};
use crate::job::Job;
use crate::rules::OrderBy;
use crate::state::{Core, Out, reached};
use crate::time::Now;
use crate::timers::Timer;
use firefly_types::{JobId, Nanos};
use std::collections::BTreeMap;
use std::time::Duration;

/// The fraction of jobs that exceed the tail wait, in thousandths.
const TAIL_PERMILLE: u32 = 10;

/// The percentage of the tail wait after which a suspendable job is late. It is far below 100,
/// because a late job still waits for young jobs and for jobs that are later.
const LATE_PERCENT: u64 = 40;

/// No job is late before this wait, however short the baseline waits are.
const MIN_LATE_MS: u64 = 20 * 60_000;

/// The tolerance between waits, which use the wall clock, and the baseline, which uses the
/// monotonic clock.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// The dominant resource of a request, in thousandths of an average node. If it includes GPUs, only
/// they count, because they are the scarce resource.
fn dominant_share(each: &Amount, all: &Amount, nodes: u64) -> u64 {
    let part = |one: u64, all: u64| one.saturating_mul(1_000 * nodes).checked_div(all).unwrap_or(0);
    let gpus = part(each.gpus.into(), all.gpus.into());
    if each.gpus + each.gpu_share > 0 {
        return gpus.max(part(each.partial_gpu().into(), all.gpus.into()) / 1_000).max(1);
    }
    part(each.slots.into(), all.slots.into())
        .max(part(each.cores.into(), all.cores.into()))
        .max(part(each.memory_bytes >> 20, all.memory_bytes >> 20))
        .max(part(each.tmp_bytes >> 20, all.tmp_bytes >> 20))
        .max(1)
}

impl Core {
    pub(crate) fn uses_baseline(&self) -> bool {
        self.policy.order.contains(&OrderBy::Due)
    }

    /// The group's total resources and its node count.
    fn all_of(&self, group: &str) -> (Amount, u64) {
        let (mut all, mut nodes) = (Amount::default(), 0);
        for (amount, n) in self.census.kinds(group) {
            let times = u32::try_from(n).unwrap_or(u32::MAX);
            all = all.plus(&Amount {
                gpus: amount.gpus.saturating_mul(times),
                slots: amount.slots.saturating_mul(times),
                cores: amount.cores.saturating_mul(times),
                memory_bytes: amount.memory_bytes.saturating_mul(times.into()),
                tmp_bytes: amount.tmp_bytes.saturating_mul(times.into()),
                gpu_share: amount.gpu_share,
            });
            nodes += u64::from(times);
        }
        (all, nodes)
    }

    fn demand(&self, job: &Job) -> Demand {
        let (all, nodes) = self.all_of(&job.spec.group);
        Demand::new(dominant_share(&job.spec.request(), &all, nodes), &job.spec)
    }

    /// The number of nodes in service by capacity, in thousandths of an average node.
    fn sizes(&self, group: &str) -> BTreeMap<u64, usize> {
        let (all, nodes) = self.all_of(group);
        let mut sizes = BTreeMap::new();
        for (full, n) in self.capacity.in_service(group) {
            *sizes.entry(dominant_share(full, &all, nodes)).or_default() += n;
        }
        sizes
    }

    fn baseline_of(&mut self, group: String) -> &mut Baseline {
        let sizes = if self.baselines.contains_key(&group) { BTreeMap::new() } else { self.sizes(&group) };
        let baseline = self.baselines.entry(group).or_default();
        if !sizes.is_empty() {
            baseline.resize(&sizes);
        }
        baseline
    }

    /// Adds a newly queued job to the baseline.
    pub(crate) fn add_to_baseline(&mut self, id: JobId, now: Now) {
        if !self.uses_baseline() {
            return;
        }
        self.count_steps(id, now);
        let Some(job) = self.jobs.get(&id) else { return };
        if job.by_age_ms.is_some() {
            return self.watch_due(id, now);
        }
        let demand = self.demand(job);
        let (group, seniority, priority) = (job.spec.group.clone(), job.seniority(), job.priority);
        self.baseline_of(group).arrive(seniority, id, priority, demand, now.mono);
    }

    /// Rebuilds the baseline from the current jobs. Jobs that have run, or that already have a
    /// baseline wait, count as running.
    pub(crate) fn rebuild_baseline(&mut self, now: Now) {
        self.baselines.clear();
        if !self.uses_baseline() {
            return;
        }
        let open: Vec<JobId> = self.jobs.values().filter(|j| !j.state.is_final()).map(|j| j.id).collect();
        for id in open {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            let ran = job.ran(now.mono);
            if job.attempts.is_empty() && job.by_age_ms.is_none() {
                if self.queue.contains(id) {
                    self.add_to_baseline(id, now);
                }
                continue;
            }
            job.by_age_ms.get_or_insert(job.waited_ms);
            let seniority = job.seniority();
            if job.spec.suspendable && self.queue.contains(id) {
                // Its queue position depends on its lateness, so let the timer recompute it.
                job.next_step = now.mono;
                self.timers.set(now.mono, Timer::Due(id));
            }
            let demand = self.jobs.get(&id).map(|job| (self.demand(job), job.spec.group.clone()));
            if let Some((demand, group)) = demand {
                let since = Nanos(now.mono.0.saturating_sub(ran.saturating_mul(1_000_000)));
                self.baseline_of(group).restore(seniority, demand, since);
            }
            self.watch_due(id, now);
        }
    }

    /// Advances the baseline to the present.
    pub(crate) fn advance_baseline(&mut self, now: Now, out: &mut Out) {
        if self.resized == self.capacity.changes
            && self.baselines.values().all(|baseline| baseline.is_up_to_date(now.mono))
        {
            return;
        }
        let mut begun = Vec::new();
        let groups: Vec<String> = self.baselines.keys().cloned().collect();
        for group in groups {
            let sizes = (self.resized != self.capacity.changes).then(|| self.sizes(&group));
            let Some(baseline) = self.baselines.get_mut(&group) else { continue };
            if let Some(sizes) = sizes {
                baseline.resize(&sizes);
            }
            baseline.advance(now.mono, &mut begun);
            if let Some(at) = baseline.next().filter(|_| baseline.has_waiting_jobs()) {
                self.timers.set(at, Timer::Pace);
            }
        }
        self.resized = self.capacity.changes;
        for (id, waited) in begun {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.by_age_ms = Some(waited);
                // Mark it as due before other jobs can take the released nodes.
                self.due(id, now, out);
            }
        }
    }

    /// The total wait after which a suspendable job is late, by size class. `None` if the policy
    /// uses no baseline.
    pub(crate) fn bounds(&self, group: &str) -> Option<Bounds> {
        let baseline = self.uses_baseline().then(|| self.baselines.get(group))?;
        let most = |size| baseline.map_or(0, |p| LATE_PERCENT * p.tail_wait(size, TAIL_PERMILLE) / 100);
        Some(std::array::from_fn(|size| most(size).max(MIN_LATE_MS)))
    }

    /// Updates the lateness of a waiting suspendable job, and sets the timer for its next step.
    /// Returns whether the lateness changed. A job that has never run is young, however long it
    /// waits.
    fn count_steps(&mut self, id: JobId, now: Now) -> bool {
        let Some(job) = self.jobs.get(&id).filter(|j| j.spec.suspendable && j.ran_ms > 0) else {
            return false;
        };
        let Some(bounds) = self.bounds(&job.spec.group) else { return false };
        let waited = job.waited(now);
        let (steps, next) = lateness(bounds[size(&job.spec)], waited);
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        job.next_step = now.mono.after(Duration::from_millis((next - waited).max(CLOCK_TOLERANCE_MS)));
        self.timers.set(job.next_step, Timer::Due(id));
        std::mem::replace(&mut job.steps_late, steps) != steps
    }

    /// Handles the timer for a suspendable job's next lateness step.
    fn next_step(&mut self, id: JobId, now: Now, out: &mut Out) {
        // Timers from earlier waits also fire, and must not each set a new one.
        let awaited = self.jobs.get(&id).is_some_and(|job| job.next_step <= now.mono);
        if !awaited || !self.count_steps(id, now) {
            return;
        }
        reached!(self, "late jobs");
        self.enqueue(id, now, out);
        // As the head of the queue, it may now preempt jobs that it had to wait for.
        if let Some((group, reservation)) = self.reservations.iter_mut().find(|(_, r)| r.job == id) {
            reservation.open = true;
            let group = group.clone();
            self.wake(&group, true);
        }
    }

    /// Sets the due timer of a job that cannot be suspended. Such a job gains nothing from
    /// preemption, so it should wait no longer than its baseline.
    fn watch_due(&mut self, id: JobId, now: Now) {
        let waits = |j: &&Job| !j.spec.suspendable && j.due_since.is_none() && j.waiting_unix_ms > 0;
        let Some(job) = self.jobs.get(&id).filter(waits) else { return };
        let Some(by_age) = job.by_age_ms else { return };
        let left = by_age.saturating_sub(job.waited(now));
        self.timers.set(now.mono.after(Duration::from_millis(left)), Timer::Due(id));
    }

    /// Handles a job's due timer.
    pub(crate) fn due(&mut self, id: JobId, now: Now, out: &mut Out) {
        if !self.queue.contains(id) || !self.uses_baseline() {
            return;
        }
        let Some(job) = self.jobs.get(&id).filter(|j| j.due_since.is_none()) else { return };
        if job.spec.suspendable {
            return self.next_step(id, now, out);
        }
        let Some(by_age) = job.by_age_ms else { return };
        if job.waited(now) + CLOCK_TOLERANCE_MS < by_age {
            return self.watch_due(id, now);
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            job.due_since = Some(now.mono);
        }
        reached!(self, "due jobs");
        self.enqueue(id, now, out);
    }
}

#[cfg(test)]
mod tests {
    use crate::unit_tests::{Bench, spec};
    use crate::{JobSpec, Policy};

    #[test]
    fn a_job_past_its_baseline_wait_goes_first() {
        let mut b = Bench::with(Policy { silent_after_ms: 0, ..Policy::default() }, &[1]);
        let of = |user: &str| JobSpec { user: user.into(), exclusive: true, ..spec(1, 1, 0, 0) };
        let first = b.submit_spec(of("busy"));
        b.run(first);
        let second = b.submit_spec(of("busy"));
        let third = b.submit_spec(of("new"));
        // Fair share would favour the new user, but the second job is older.
        b.wait(60);
        b.end(first, 0);
        assert_eq!(b.state(second), crate::JobState::Starting);
        assert_eq!(b.state(third), crate::JobState::Pending);
    }
}
