//! How attempts end and what follows.

use crate::event::Order;
use crate::fault_actions::{HangAction, RepeatedFailure};
use crate::job::{EndCause, Job, JobState, RankState, Stage};
use crate::policy::Policy;
use crate::rank_key::RankKey;
use crate::state::{Core, Out, is_busy, planted, reached};
use crate::text::counted;
use crate::time::{Now, millis};
use firefly_types::{JobId, NodeId};
use std::time::Duration;

/// What follows from a cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The job is over.
    Final(JobState),
    /// It failed by itself: try again if `max_restarts` allows.
    Own,
    /// Something else failed: try again, before its equals.
    Foreign,
    /// Nothing failed: it goes on when its turn comes.
    Later,
}

/// The table: cause to consequence.
pub(crate) fn verdict(cause: EndCause) -> Verdict {
    match cause {
        EndCause::Completed => Verdict::Final(JobState::Succeeded),
        EndCause::Stopped => Verdict::Final(JobState::Stopped),
        EndCause::TimeLimit => Verdict::Final(JobState::Failed),
        EndCause::RankFailed | EndCause::Hang => Verdict::Own,
        EndCause::NodeLost
        | EndCause::StartTimeout
        | EndCause::GpuFault
        | EndCause::NetworkFault
        | EndCause::StorageFault
        | EndCause::HostFault => Verdict::Foreign,
        EndCause::Suspended | EndCause::SuspendForced => Verdict::Later,
    }
}

impl Core {
    /// Ends the newest attempt: every rank that may still run is stopped. The first cause stands, unless a rank failed and
    /// another turns out to have an external fault: ranks notice that a peer is gone long before the scheduler does.
    pub(crate) fn begin_end(&mut self, id: JobId, cause: EndCause, reason: String, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let passed_on = job.spec.role.as_ref().map(|role| format!("role {}: {reason}", role.name));
        let grace = Duration::from_millis(job.spec.grace_ms.into());
        let Some(attempt) = job.attempts.last_mut() else { return };
        if matches!(attempt.stage, Stage::Preparing | Stage::Running | Stage::Suspending) {
            let ran = match attempt.stage {
                Stage::Preparing => Duration::ZERO,
                _ => now.mono.since(attempt.running_since),
            };
            job.ran_ms += millis(ran);
            let extra = attempt.seats.len().saturating_sub(job.spec.nodes as usize);
            job.extra_node_ms += millis(ran).saturating_mul(extra as u64);
            if matches!(verdict(cause), Verdict::Own | Verdict::Foreign) {
                let stable = ran >= Duration::from_millis(self.policy.stable_after_ms);
                job.unstable = if stable { 1 } else { job.unstable.saturating_add(1) };
            }
            // What did not give way in time gets no second grace.
            let grace = if cause == EndCause::SuspendForced { Duration::ZERO } else { grace };
            attempt.stage = Stage::Ending;
            attempt.since = now.mono;
            attempt.cause = Some(cause);
            attempt.end_reason = reason;
            job.version += 1;
            let epoch = attempt.epoch;
            for slot in attempt.ranks.iter().filter(|r| r.state.is_live()) {
                let key = RankKey { job: id, epoch, rank: slot.rank };
                out.orders.push((slot.node, Order::Stop { key, grace }));
            }
            out.dirty_jobs.insert(id);
        } else if attempt.stage == Stage::Ending
            && attempt.cause.map(verdict) == Some(Verdict::Own)
            && verdict(cause) == Verdict::Foreign
        {
            (attempt.cause, attempt.end_reason, attempt.exit_code) = (Some(cause), reason, None);
            job.version += 1;
            out.dirty_jobs.insert(id);
        }
        if let Some(reason) = passed_on {
            self.end_with_role(id, cause, reason, now, out);
        }
        self.end_if_over(id, now, out);
    }

    /// Closes the attempt once no rank can still run, and decides what follows.
    pub(crate) fn end_if_over(&mut self, id: JobId, now: Now, out: &mut Out) {
        let forget_requeue = planted!(self, RequeueForgotten);
        let forget_stop = planted!(self, StopForgottenOnRestart);
        let retry_same_step = planted!(self, SameStepRetried);
        if self.has_live_roles(id) {
            return;
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(attempt) = job.attempts.last_mut() else { return };
        if attempt.stage != Stage::Ending || !attempt.is_over() {
            return;
        }
        attempt.stage = Stage::Ended;
        attempt.ended_unix_ms = now.unix_ms;
        job.version += 1;
        let epoch = attempt.epoch;
        for slot in attempt.ranks.iter().filter(|r| matches!(r.state, RankState::Exited(_))) {
            let key = RankKey { job: id, epoch, rank: slot.rank };
            out.orders.push((slot.node, Order::Forget { key }));
        }
        out.notes.push((id, epoch, format!("attempt {} ended: {}", epoch.0, attempt.end_reason)));
        out.dirty_jobs.insert(id);
        let cause = attempt.cause.unwrap_or(EndCause::RankFailed);
        if job.spec.is_side_role() {
            return self.side_role_ended(id, cause, now, out);
        }
        let evidence = attempt.end_reason.clone();
        let was_asked = attempt.suspend.is_some();
        let has_run = attempt.running_unix_ms > 0;
        // Only a job that reports its steps can be seen to make no progress.
        if attempt.step > 0 && verdict(cause) == Verdict::Own {
            job.no_progress = job.no_progress.saturating_add(1);
        }
        if std::mem::take(&mut job.requeue) && !forget_requeue {
            // Lightning and submitit answer a preemption with `scontrol requeue`.
            if was_asked {
                self.suspended(id, now);
            }
            return self.return_to_queue(id, now, out);
        }
        // A person's wish wins over every restart.
        if let Some(reason) = job.stop.clone().filter(|_| cause != EndCause::Completed && !forget_stop) {
            return self.finish(id, JobState::Stopped, reason, now, out);
        }
        job.recovering = false;
        let (mut delay, reason) = (Duration::ZERO, format!("attempt {} ended: {evidence}", epoch.0));
        let restarts_hangs =
            cause == EndCause::Hang && job.spec.hang_action(&self.policy) == HangAction::Restart;
        let is_hang_restart = restarts_hangs && job.hang_restarts < self.policy.max_hang_restarts;
        let repeated =
            (verdict(cause) == Verdict::Own).then(|| job.count_failure_step(&self.policy)).flatten();
        match verdict(cause) {
            Verdict::Final(state) => return self.finish(id, state, evidence, now, out),
            Verdict::Own if job.failures >= job.spec.max_restarts && !is_hang_restart => {
                let reason = match job.spec.max_restarts {
                    0 if restarts_hangs => {
                        let restarts = counted(job.hang_restarts, "restart");
                        format!("{evidence} (the limit of {restarts} after hangs is reached)")
                    }
                    0 => evidence,
                    n => format!("{evidence} (the restart limit of {n} is reached)"),
                };
                return self.finish(id, JobState::Failed, reason, now, out);
            }
            Verdict::Own => {
                if let Some(RepeatedFailure { step, attempts }) = repeated {
                    let repetition = format!("{attempts} consecutive attempts failed after step {step}");
                    let limits = [self.policy.max_same_step_failures, job.spec.max_same_step_failures.into()];
                    if limits.iter().any(|limit| (1..=attempts.into()).contains(limit)) && !retry_same_step {
                        reached!(self, "same-step breakers");
                        let reason = format!("{evidence} ({repetition}, so the job is not restarted again)");
                        return self.finish(id, JobState::Failed, reason, now, out);
                    }
                    // Equal step counts do not prove equal work: each attempt may train another fold.
                    if attempts > 2 {
                        let advice = format!("if they repeat the same work, run `ff job stop {id}`");
                        out.notes.push((id, epoch, format!("{repetition}; {advice}")));
                    }
                }
                if is_hang_restart {
                    job.hang_restarts += 1;
                } else {
                    job.failures += 1;
                }
                delay = self.policy.restart_delay(job.unstable);
            }
            Verdict::Foreign if job.spec.no_requeue && has_run => {
                let reason = format!("{evidence} (the job was submitted with --no-requeue)");
                return self.finish(id, JobState::Failed, reason, now, out);
            }
            Verdict::Foreign if job.unstable >= self.policy.max_unstable_attempts => {
                let reason = format!("{evidence} ({} consecutive attempts ended early)", job.unstable);
                return self.finish(id, JobState::Failed, reason, now, out);
            }
            Verdict::Foreign => {
                job.recovering = true;
                delay = self.policy.restart_delay(job.unstable);
            }
            Verdict::Later => {}
        }
        if verdict(cause) == Verdict::Own
            && self.policy.no_progress > 0
            && job.no_progress >= self.policy.no_progress
        {
            reached!(self, "no-progress breakers");
            job.hold = Some(format!(
                "{} consecutive attempts ended without a new checkpoint; the last: \
                 {evidence}. Fix the cause, then run `ff job resume {}`",
                job.no_progress,
                job.label()
            ));
        }
        job.state = JobState::Pending;
        job.delay_ms = millis(delay);
        job.not_before = now.mono.after(delay);
        job.reason = reason;
        if verdict(cause) == Verdict::Later && was_asked {
            self.suspended(id, now);
        }
        self.settle(id);
        self.enqueue(id, now, out);
    }

    /// Ends a job for good, and with it those that needed its success.
    pub(crate) fn finish(&mut self, id: JobId, state: JobState, reason: String, now: Now, out: &mut Out) {
        self.finish_one(id, state, reason, now, out);
        self.review_dependents(id, now, out);
    }

    pub(crate) fn finish_one(&mut self, id: JobId, state: JobState, reason: String, now: Now, out: &mut Out) {
        self.queue.remove(id);
        self.waiting.remove(&id);
        self.unfenced.remove(&id);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let label = job.label();
        let verb = match state {
            JobState::Succeeded => "succeeded",
            JobState::Stopped => "was stopped",
            _ => "failed",
        };
        out.notes.push((id, job.epoch(), format!("job {label} {verb}: {reason}")));
        job.state = state;
        job.reason = reason;
        job.ended_unix_ms = now.unix_ms;
        for dependency in std::mem::take(&mut job.waits_for) {
            self.dependents.remove(id, dependency.job);
        }
        job.hold = None;
        job.version += 1;
        if let Some(pace) = self.baselines.get_mut(&job.spec.group) {
            pace.ended(job.seniority(), Duration::from_millis(job.ran_ms), now.mono);
        }
        self.record_run_time(id);
        self.note_finished(id);
        out.dirty_jobs.insert(id);
        self.settle(id);
        self.leave_line(id);
        self.finish_side_roles(id, state, now, out);
    }

    /// Drops the job from the active ones when nothing of it is left on any node.
    pub(crate) fn settle(&mut self, id: JobId) {
        if !self.jobs.get(&id).is_some_and(is_busy) {
            self.active.remove(&id);
        }
    }

    /// A node has been silent for its whole lease: its ranks are lost.
    pub(crate) fn lose_node(&mut self, node: NodeId, silence: Duration, now: Now, out: &mut Out) {
        for (id, rank) in self.ranks_on(node) {
            if self.jobs.get(&id).is_none_or(|job| silence < self.loss_timeout(job, node)) {
                continue;
            }
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            let Some(attempt) = job.attempts.last_mut() else { continue };
            let Some(slot) = attempt.ranks.get(rank.0 as usize).filter(|s| s.state.is_live()) else {
                continue;
            };
            let rank = slot.rank;
            attempt.set(rank, RankState::Lost);
            job.version += 1;
            out.dirty_jobs.insert(id);
            let reason =
                format!("{node} has not responded for {} s; rank {} ran there", silence.as_secs(), rank.0);
            self.require_fence(id, node);
            self.avoid_if_flapping(node, id, now, out);
            self.begin_end(id, EndCause::NodeLost, reason, now, out);
        }
    }

    /// A node has been silent for so long that its shims have ended what they held.
    pub(crate) fn fence_node(&mut self, node: NodeId, now: Now, out: &mut Out) {
        for (id, rank) in self.ranks_on(node) {
            let Some(job) = self.jobs.get(&id) else { continue };
            let key = job.key_of(rank);
            if job.unproven().any(|s| s.rank == rank) {
                self.set_state(key, RankState::Fenced, now, out);
            }
        }
    }
}

impl Job {
    /// Counts a failure of the newest attempt by the job's own fault.
    fn count_failure_step(&mut self, policy: &Policy) -> Option<RepeatedFailure> {
        // A job that reports its steps is held by the `no_progress` rule instead.
        let attempt = self.attempt().filter(|attempt| attempt.step == 0 || policy.no_progress == 0);
        self.repeated_failure = attempt.and_then(|attempt| attempt.failure_step).map(|step| {
            let earlier = self.repeated_failure.filter(|earlier| earlier.step == step);
            RepeatedFailure {
                step,
                attempts: earlier.map_or(0, |earlier| earlier.attempts).saturating_add(1),
            }
        });
        self.repeated_failure
    }
}
