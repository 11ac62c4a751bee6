//! Requeuing a job, and changing its specification after submission.

use crate::dependencies::NewDependencies;
use crate::event::Answer;
use crate::job::{EndCause, Job, JobState, Stage};
use crate::job_update::JobUpdate;
use crate::refusal::Refusal;
use crate::spec::{JobSpec, Pin};
use crate::state::{Core, Out, planted, reached};
use crate::text::duration;
use crate::time::Now;
use crate::why::Obstacle;
use firefly_types::JobId;
use std::time::Duration;

impl Core {
    pub(crate) fn requeue(&mut self, id: JobId, reason: String, hold: bool, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id) else { return out.refuse(Refusal::NoJob(id)) };
        if let Err(refusal) = self.check_whole_job(id, "requeue") {
            return out.refuse(refusal);
        }
        let obstacle = match job.state {
            _ if job.spec.no_requeue => Some("it was submitted with --no-requeue"),
            _ if job.spec.input || job.spec.terminal.is_some() => {
                Some("its standard input cannot be read again")
            }
            // A handler of SIGTERM must not undo a cancellation.
            JobState::Stopping => Some("it is being cancelled"),
            _ if job.dependency_failed => Some("its dependencies failed; submit it again"),
            _ => None,
        };
        if let Some(obstacle) = obstacle {
            return out.refuse(Refusal::NotNow(format!("cannot requeue {}: {obstacle}", job.label())));
        }
        let state = job.state;
        if state.is_final() {
            // A job that was cancelled while it waited must not skip its dependencies.
            if job.attempts.is_empty() && !job.spec.after.is_empty() {
                let what = format!("cannot requeue {}: it never started; submit it again", job.label());
                return out.refuse(Refusal::NotNow(what));
            }
            self.note_reopened(id);
            self.rejoin_team(id, now);
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        out.answer = Some(Answer::Job(id));
        out.dirty_jobs.insert(id);
        job.version += 1;
        if hold {
            job.hold = Some(reason.clone());
        }
        match state {
            JobState::Pending | JobState::Held if job.attempts.is_empty() => self.enqueue(id, now, out),
            JobState::Starting | JobState::Running | JobState::Suspending => {
                job.requeue = true;
                let suspend = job.attempt().and_then(|attempt| attempt.suspend.as_ref());
                let reason = suspend.map(|suspend| format!("{}; {reason}", suspend.reason)).unwrap_or(reason);
                self.begin_end(id, EndCause::Suspended, reason, now, out);
            }
            _ => {
                if !job.attempts.is_empty() {
                    // The baseline has finished with this job.
                    job.by_age_ms.get_or_insert(job.waited_ms);
                }
                (job.stop, job.ended_unix_ms) = (None, 0);
                self.return_to_queue(id, now, out);
            }
        }
    }

    /// Makes a job without a live attempt pending, with its whole time limit and all of its restarts.
    pub(crate) fn return_to_queue(&mut self, id: JobId, now: Now, out: &mut Out) {
        reached!(self, "requeued jobs");
        let keeps_time_used = planted!(self, RequeueKeepsTimeUsed);
        for role in self.side_roles(id) {
            let Some(job) = self.jobs.get_mut(&role) else { continue };
            (job.state, job.ended_unix_ms, job.requeued) =
                (JobState::Pending, 0, Some((job.epoch(), job.ran_ms)));
            job.version += 1;
            out.dirty_jobs.insert(role);
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.requeued = Some((job.epoch(), if keeps_time_used { 0 } else { job.ran_ms }));
        (job.failures, job.unstable, job.no_progress, job.recovering) = (0, 0, 0, false);
        (job.hang_restarts, job.fault_requeues, job.repeated_failure) = (0, 0, None);
        job.state = JobState::Pending;
        job.reason = "requeued".into();
        // The delay limits the load from a script that requeues itself at once.
        job.delay_ms = self.policy.restart_initial_ms;
        job.not_before =
            now.mono.after(Duration::from_millis(job.delay_ms).max(job.spec.too_early_by(now.unix_ms)));
        out.notes.push((id, job.epoch(), format!("job {} was requeued", job.label())));
        self.settle(id);
        self.enqueue(id, now, out);
    }

    /// `new` carries the checked dependencies from one update to the next, if no other event comes between them.
    pub(crate) fn update(
        &mut self,
        id: JobId,
        update: JobUpdate,
        new: &mut Option<NewDependencies>,
        now: Now,
        out: &mut Out,
    ) {
        let id = self.main_role(id);
        let array = self.jobs.get(&id).map_or(id, |job| job.array_or_id());
        *new = update.dependencies.as_ref().map(|wanted| self.new_dependencies(array, wanted, new.take()));
        let check = new.as_ref().map_or(Ok(()), |new| new.check.clone());
        let spec = match self.updated_spec(id, &update, check, now) {
            Ok(spec) => spec,
            Err(refusal) => return out.refuse(refusal),
        };
        reached!(self, "updated jobs");
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if spec.time_limit_ms != job.spec.time_limit_ms {
            let limit =
                if spec.time_limit_ms == 0 { "unlimited".into() } else { duration(spec.time_limit_ms) };
            out.notes.push((id, job.epoch(), format!("its time limit was changed to {limit}")));
        }
        if update.begin_unix_ms.is_some() {
            job.not_before = now.mono.after(spec.too_early_by(now.unix_ms));
        }
        let index = job.array.map(|(_, index)| index);
        job.version += 1;
        for role in self.side_roles(id) {
            let Some(job) = self.jobs.get_mut(&role) else { continue };
            job.version += 1;
            let mut own = JobSpec {
                time_limit_ms: spec.time_limit_ms,
                pins: spec.pins.clone(),
                ..JobSpec::clone(&job.spec)
            };
            own.labels.extend(update.labels.clone());
            self.jobs.set_spec(role, JobSpec { name: own.side_role_name(&spec.name), ..own });
            out.dirty_jobs.insert(role);
        }
        self.jobs.set_spec(id, spec);
        out.dirty_jobs.insert(id);
        if let Some(((after, _), new)) = update.dependencies.as_ref().zip(new.as_mut()) {
            self.set_dependencies(id, new.partners.resolve(after, index));
            if self.review_dependencies(id, None, &mut new.cache, now, out) {
                self.review_dependents(id, now, out);
            }
        }
        self.enqueue(id, now, out);
        self.watch_attempt(id, now);
        // Time limits decide when reserved nodes come free, and which jobs may backfill them.
        self.reservations.values_mut().for_each(|reservation| reservation.stale = true);
        self.forget_tries();
        out.answer = Some(Answer::Job(id));
    }

    fn updated_spec(
        &self,
        id: JobId,
        update: &JobUpdate,
        dependency_check: Result<(), Refusal>,
        now: Now,
    ) -> Result<JobSpec, Refusal> {
        let job = self.jobs.get(&id).ok_or(Refusal::NoJob(id))?;
        let refuse = |why: &str| Err(Refusal::NotNow(format!("cannot update {}: {why}", job.label())));
        if job.state.is_final() {
            return refuse("it has already ended");
        }
        let is_waiting = matches!(job.state, JobState::Pending | JobState::Held);
        if !is_waiting && (update.dependencies.is_some() || update.begin_unix_ms.is_some()) {
            return refuse("only a pending job can get a new start time or new dependencies");
        }
        if update.pins.is_some() && self.obstacle(id, now) != Some(Obstacle::Pins) {
            return refuse("it does not wait for its pinned snapshots");
        }
        let has_dependencies = update.dependencies.as_ref().is_some_and(|(after, _)| !after.is_empty());
        if has_dependencies && job.spec.pins.iter().any(Pin::is_taken) {
            return refuse("its pinned snapshots would lack the output of new dependencies; submit it again");
        }
        let spec = update.applied_to(&job.spec);
        spec.validate()?;
        if update.labels.contains_key("account") {
            self.policy.check_account(&spec)?;
            if !job.team.is_empty() && !job.team.eq_ignore_ascii_case(spec.account_label()) {
                return refuse(&format!("the team {} pays for all jobs of {}", job.team, spec.user));
            }
        }
        // A job from before a lower maximum may still shorten its limit.
        let is_shorter = (1..=job.spec.time_limit_ms).contains(&spec.time_limit_ms);
        if update.time_limit_ms.is_some() && !update.is_privileged && !is_shorter {
            self.policy.check_time_limit(&spec)?;
        }
        if let Some((after, _)) = &update.dependencies {
            if after.iter().any(|d| d.job >= job.array_or_id()) {
                return refuse("a job can depend only on older jobs");
            }
            dependency_check?;
        }
        let Some(attempt) = job.attempt().filter(|_| !is_waiting && update.time_limit_ms.is_some()) else {
            return Ok(spec);
        };
        if attempt.stage == Stage::Ending {
            return refuse("its attempt is already being ended");
        }
        let (old, new) = (job.spec.time_limit_ms, spec.time_limit_ms);
        if old > 0 && (new == 0 || new > old) && !update.is_privileged && !job.spec.suspendable {
            // Otherwise a short limit would win a backfill slot, and a longer one would keep it.
            let end = if new == 0 { u64::MAX } else { now.unix_ms.saturating_add(new - old) };
            let end = end.saturating_add(job.time_limit_ms().saturating_sub(job.ran(now.mono)));
            let seats = self.roles(job).filter_map(Job::attempt).flat_map(|attempt| attempt.seats_held());
            for node in seats.filter_map(|seat| self.nodes.get(&seat.node)) {
                let id = node.record.id;
                if node.held_for.or(node.claimed_by).is_some() {
                    return refuse(&format!(
                        "{id} is reserved for a waiting job; ask an operator to raise the limit"
                    ));
                }
                let mut windows = self.windows.values().filter(|window| !window.admits(job));
                if windows.any(|window| window.nodes.contains(&id) && window.from_unix_ms < end) {
                    return refuse(&format!(
                        "the new limit reaches into maintenance of {id}; ask an operator"
                    ));
                }
            }
        }
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Dependency;
    use crate::unit_tests::{Bench, exit, spec};
    use crate::{After, Decision, Event, Policy};

    fn limited(seconds: u64) -> JobSpec {
        JobSpec { time_limit_ms: seconds * 1_000, exclusive: true, ..spec(1, 1, 0, 0) }
    }

    fn requeue(job: JobId) -> Event {
        Event::Requeue { job, reason: "requeued by ann".into(), hold: false }
    }

    fn refusal(decisions: &[Decision]) -> Option<String> {
        decisions.iter().find_map(|decision| match decision {
            Decision::Answer(Answer::Refused(refusal)) => Some(refusal.to_string()),
            _ => None,
        })
    }

    fn stage(b: &Bench, job: JobId) -> Stage {
        b.core.job(job).unwrap().attempt().unwrap().stage
    }

    #[test]
    fn a_requeued_job_gets_its_whole_time_limit_and_keeps_its_dependents_waiting() {
        // Before the limit, and in the grace period after it.
        for seconds in [8, 11] {
            let mut b = Bench::with(Policy::default(), &[8]);
            let job = b.submit_spec(limited(10));
            let next = b.submit_spec(JobSpec { after: vec![Dependency::on(job, After::End)], ..limited(10) });
            b.run(job);
            b.pass(Duration::from_secs(seconds), &[1]);
            b.step(requeue(job));
            b.say(job, 0, exit(0));
            assert_eq!((b.state(job), b.state(next)), (JobState::Pending, JobState::Pending));
            b.pass(Duration::from_secs(2), &[1]);
            b.run(job);
            b.pass(Duration::from_secs(9), &[1]);
            assert_eq!(stage(&b, job), Stage::Running);
            b.pass(Duration::from_secs(2), &[1]);
            assert_eq!(stage(&b, job), Stage::Ending);
        }
    }

    #[test]
    fn a_finished_job_can_be_requeued_but_not_one_that_is_being_cancelled() {
        let mut b = Bench::with(Policy { finished_retention_ms: 5_000, ..Policy::default() }, &[8]);
        let job = b.submit_spec(limited(100));
        b.run(job);
        b.step(Event::Stop { job, reason: String::new() });
        assert!(refusal(&b.step(requeue(job))).unwrap().contains("being cancelled"));
        b.say(job, 0, exit(1));
        assert_eq!(refusal(&b.step(requeue(job))), None);
        b.pass(Duration::from_secs(10), &[1]);
        b.run(job);
        b.say(job, 0, exit(0));
        assert_eq!(b.state(job), JobState::Succeeded);
        let once = b.submit_spec(JobSpec { no_requeue: true, ..limited(100) });
        assert!(refusal(&b.step(requeue(once))).unwrap().contains("--no-requeue"));
    }

    #[test]
    fn a_time_limit_can_be_changed_unless_a_user_would_delay_a_waiting_job() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let job = b.submit_spec(limited(10));
        b.run(job);
        let limit = |seconds: u64, is_privileged| {
            let update =
                JobUpdate { time_limit_ms: Some(seconds * 1_000), is_privileged, ..JobUpdate::default() };
            Event::Update { job, update: Box::new(update) }
        };
        assert_eq!(refusal(&b.step(limit(20, false))), None);
        b.submit_spec(limited(10));
        assert!(refusal(&b.step(limit(30, false))).unwrap().contains("reserved for a waiting job"));
        assert_eq!(refusal(&b.step(limit(30, true))), None);
        b.pass(Duration::from_secs(25), &[1]);
        assert_eq!(stage(&b, job), Stage::Running);
        b.step(limit(5, false));
        assert_eq!(stage(&b, job), Stage::Ending);
    }
}
