//! The order that a user gives their own jobs with `user_rank`.
//!
//! The policy decides whose turn it is. Among one user's queued jobs of the same group and priority,
//! a turn is offered first to the jobs that the user has ranked before its holder. A job that takes
//! the turn exchanges its seniority with the holder. So ranks work under every policy, and a user
//! gains no turn through them.

use crate::job::Job;
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use firefly_types::{JobId, Nanos};
use std::mem::swap;

/// The results of waiting that the order compares. The least goes first.
fn precedence(job: &Job) -> (Nanos, Nanos, JobId) {
    let never = Nanos(u64::MAX);
    (job.overdue_since.unwrap_or(never), job.due_since.unwrap_or(never), job.seniority())
}

impl Core {
    /// Lets the queued job `id` take the turn of `holder`.
    pub(crate) fn take_turn(&mut self, id: JobId, holder: JobId, now: Now, out: &mut Out) {
        let (Some(job), Some(other)) = (self.jobs.get(&id), self.jobs.get(&holder)) else { return };
        if precedence(job) <= precedence(other) || planted!(self, TurnNotExchanged) {
            return;
        }
        reached!(self, "exchanged turns");
        let mut pair = [job.clone(), other.clone()];
        let [job, other] = &mut pair;
        (job.seniority, other.seniority) = (Some(other.seniority()), Some(job.seniority()));
        swap(&mut job.waiting_unix_ms, &mut other.waiting_unix_ms);
        swap(&mut job.by_age_ms, &mut other.by_age_ms);
        swap(&mut job.due_since, &mut other.due_since);
        swap(&mut job.overdue_since, &mut other.overdue_since);
        for changed in pair {
            let id = changed.id;
            if let Some(job) = self.jobs.get_mut(&id) {
                *job = changed;
            }
            out.dirty_jobs.insert(id);
            self.enqueue(id, now, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::policy_tests::{bench, firm, gang};
    use crate::{Core, Event, HOUR_MS, JobSpec, JobState, Policy};

    #[test]
    fn an_exchange_passes_on_a_long_wait_and_outlasts_a_restart() {
        let mut b = bench(1, Policy::default());
        let [running, old, other] = ["eve", "ann", "bob"].map(|user| b.submit_spec(firm(1, user, 0)));
        b.run(running);
        b.wait(25 * HOUR_MS / 1_000);
        let urgent = b.submit_spec(JobSpec { user_rank: -1, ..firm(1, "ann", 0) });
        b.end(running, 0);
        assert_eq!(b.state(urgent), JobState::Starting);
        b.run(urgent);
        let restored = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
        assert_eq!(restored.job(old).unwrap().seniority(), urgent);
        b.end(urgent, 0);
        assert_eq!([b.state(other), b.state(old)], [JobState::Starting, JobState::Pending]);
    }

    #[test]
    fn a_move_leaves_a_preempted_job_of_the_same_rank_in_its_place() {
        let mut b = bench(1, Policy::default());
        let preempted = b.submit_spec(gang(1, "ann", 0));
        b.run(preempted);
        let [a, x, second, c, y, d] = ["ann", "bob", "ann", "ann", "bob", "ann"].map(|user| {
            b.wait(1);
            b.submit_spec(JobSpec { time_limit_ms: 48 * HOUR_MS, ..firm(1, user, 0) })
        });
        b.step(Event::SetUserRank { job: c, rank: -1 });
        let forecast = b.core.dry_run(b.now).forecast().result;
        assert_eq!(b.core.queue_order("", &forecast, b.now), [x, c, a, second, y, d]);
    }

    #[test]
    fn a_job_that_cannot_start_does_not_hold_up_those_behind_it() {
        let mut b = bench(2, Policy::default());
        let array = JobSpec { array: 3, array_parallel: 1, user_rank: -1, ..firm(1, "ann", 0) };
        b.submit_spec(array);
        let later = b.submit_spec(firm(1, "ann", 0));
        assert_eq!(b.state(later), JobState::Starting);
    }

    #[test]
    fn a_job_is_not_preempted_for_one_that_is_ranked_behind_it() {
        for (user, rank, state) in [
            ("ann", 1, JobState::Running),
            ("ann", 0, JobState::Suspending),
            ("bob", 1, JobState::Suspending),
        ] {
            let mut b = bench(1, Policy::default());
            let long = b.submit_spec(gang(1, "ann", 0));
            b.run(long);
            let young = b.submit_spec(gang(1, user, 0));
            b.step(Event::SetUserRank { job: young, rank });
            b.wait(HOUR_MS / 1_000);
            assert_eq!(b.state(long), state);
        }
    }
}
