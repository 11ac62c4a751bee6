//! Giving way: ask all ranks to save, wait for their ends, measure what it cost.
//!
//! ```text
//! Running -> Suspending (ranks: asked -> received -> saved) -> Ended: Suspended
//!                 |\- a rank leaves for all --> Ending -------> Ended: Suspended
//!                 \-- grace over --> Ending (SIGKILL) -------> Ended: SuspendForced
//! ```
//!
//! An exit in the grace counts as a suspension only if a rank acknowledged the request or exited
//! with the agreed code: a crash at that moment is a crash, and the end of the work its end.
//! After a signal that asks to save, every exit is a suspension. Trainers then exit with any status, and one that has
//! saved cannot be told from one that has finished.

use crate::event::Order;
use crate::job::{EndCause, Exit, Job, JobState, Stage, Suspend};
use crate::rank_key::RankKey;
use crate::refusal::Refusal;
use crate::signal::signal_name;
use crate::state::{Core, Out, planted, reached};
use crate::text::duration;
use crate::time::{HOUR_MS, Now, millis};
use crate::{Answer, RankState};
use firefly_types::{AttemptEpoch, JobId};
use std::time::Duration;

impl Job {
    /// Suspensions within the last hour.
    pub(crate) fn suspended_lately(&self, now: Now) -> usize {
        self.suspended_unix_ms.iter().filter(|at| now.unix_ms.saturating_sub(**at) < HOUR_MS).count()
    }

    /// Takes a new measurement of the cost of a suspension into the smoothed value.
    pub(crate) fn measure_suspend_cost(&mut self, ms: u64) {
        let ms = ms.max(1);
        self.suspend_cost_ms =
            if self.suspend_cost_ms == 0 { ms } else { (3 * self.suspend_cost_ms + ms).div_ceil(4) };
    }
}

/// Includes the first failure, because the checkpoint may be missing.
fn signalled_reason(suspend: &Suspend, failure: Option<&str>) -> String {
    let signal = signal_name(suspend.signal.cast_signed());
    format!("{}; after {signal}, {}", suspend.reason, failure.unwrap_or("every rank exited with code 0"))
}

impl Core {
    /// Time that the job has to save.
    pub(crate) fn suspend_grace(&self, job: &Job) -> Duration {
        let own = job.spec.suspend_grace_ms;
        Duration::from_millis(u64::from(if own > 0 { own } else { self.policy.suspend_grace_ms }))
    }

    /// The longest that any of these jobs may take to save; `None` without jobs.
    pub(crate) fn longest_grace<'a>(&self, jobs: impl IntoIterator<Item = &'a JobId>) -> Option<Duration> {
        jobs.into_iter().filter_map(|id| self.jobs.get(id)).map(|job| self.suspend_grace(job)).max()
    }

    /// A person's wish: the job gives its nodes back and is held.
    pub(crate) fn suspend_for_person(&mut self, id: JobId, reason: String, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id) else { return out.refuse(Refusal::NoJob(id)) };
        if let Err(refusal) = self.check_whole_job(id, "suspend") {
            return out.refuse(refusal);
        }
        let label = job.label();
        let reason = if reason.is_empty() { "suspended by a user".to_owned() } else { reason };
        match job.state {
            JobState::Pending | JobState::Held => return self.hold(id, reason, now, out),
            JobState::Running | JobState::Suspending => {}
            _ => {
                let what = format!(
                    "cannot suspend {label}: it is not running; use `ff job hold` to keep it \
                     from starting"
                );
                return out.refuse(Refusal::NotNow(what));
            }
        }
        let attempt = job.attempt().filter(|a| matches!(a.stage, Stage::Running | Stage::Suspending));
        let Some(attempt) = attempt else {
            return out.refuse(Refusal::NotNow(format!("cannot suspend {label}: it is already stopping")));
        };
        if !job.spec.suspendable {
            return out.refuse(Refusal::NotNow(format!(
                "{label} cannot be suspended: it was not submitted as suspendable; use `ff job stop` to stop it"
            )));
        }
        if attempt.stage == Stage::Running {
            self.suspend(id, reason.clone(), true, now, out);
        } else if let Some(suspend) =
            self.jobs.get_mut(&id).and_then(|j| j.attempts.last_mut()).and_then(|a| a.suspend.as_mut())
        {
            suspend.hold = true;
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            job.hold = Some(reason);
        }
        out.dirty_jobs.insert(id);
        out.answer = Some(Answer::Job(id));
    }

    /// Asks a running attempt to save and give its nodes back.
    pub(crate) fn suspend(&mut self, id: JobId, reason: String, hold: bool, now: Now, out: &mut Out) {
        // The other roles keep running while the main one saves.
        let id = self.main_role(id);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(attempt) = job.attempts.last_mut().filter(|a| a.stage == Stage::Running) else { return };
        reached!(self, "suspensions");
        attempt.stage = Stage::Suspending;
        attempt.since = now.mono;
        attempt.suspend = Some(Suspend {
            reason: reason.clone(),
            hold,
            received: false,
            saved: None,
            signal: 0,
            since: now.mono,
        });
        job.state = JobState::Suspending;
        job.reason.clone_from(&reason);
        job.version += 1;
        let epoch = attempt.epoch;
        out.notes.push((id, epoch, format!("attempt {} is being suspended: {reason}", epoch.0)));
        out.dirty_jobs.insert(id);
        let Some(job) = self.jobs.get(&id) else { return };
        let grace = self.suspend_grace(job);
        for slot in job.attempt().into_iter().flat_map(|a| &a.ranks).filter(|r| r.state.is_live()) {
            let key = RankKey { job: id, epoch, rank: slot.rank };
            out.orders.push((slot.node, Order::Suspend { key, grace }));
        }
        self.watch_attempt(id, now);
    }

    /// The order that a rank of a suspending attempt has outstanding.
    pub(crate) fn suspend_order(&self, key: RankKey) -> Option<Order> {
        let grace = self.suspend_grace(self.jobs.get(&key.job)?);
        Some(Order::Suspend { key, grace })
    }

    /// Whether a rank's end within the grace is part of giving way.
    pub(crate) fn is_suspension(&self, job: &Job, exit: &Exit) -> bool {
        let Some(suspend) = job.attempt().and_then(|a| a.suspend.as_ref()) else { return false };
        let agreed = exit.code == Some(self.policy.suspended_exit_code);
        let acked = suspend.received || suspend.saved.is_some();
        exit.signal.is_none() && (agreed || (acked && exit.code == Some(0)))
    }

    /// Records that an exited rank had been signalled. A failure of its peers that was reported earlier is then part
    /// of the suspension.
    pub(crate) fn note_signal(&mut self, id: JobId, signal: u32) {
        let is_ignored = signal == 0 || planted!(self, PreemptSignalIgnored);
        let Some(attempt) = self.jobs.get_mut(&id).and_then(|j| j.attempts.last_mut()) else { return };
        let Some(suspend) = attempt.suspend.as_mut().filter(|_| !is_ignored) else { return };
        reached!(self, "signalled ranks");
        suspend.signal = signal;
        if attempt.cause == Some(EndCause::RankFailed) {
            attempt.end_reason = signalled_reason(suspend, Some(&attempt.end_reason));
            (attempt.cause, attempt.exit_code) = (Some(EndCause::Suspended), None);
        }
    }

    /// A rank of a suspending attempt is over.
    pub(crate) fn exited_suspending(&mut self, id: JobId, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id) else { return };
        if let Some(attempt) = job.attempt()
            && let Some(suspend) = attempt.suspend.as_ref().filter(|suspend| suspend.signal > 0)
        {
            // The other ranks may still be saving.
            if attempt.is_over() {
                let failure = attempt.ranks.iter().find_map(|slot| match &slot.state {
                    RankState::Exited(exit) if exit.code != Some(0) => {
                        Some(format!("rank {} on {} {exit}", slot.rank.0, slot.node))
                    }
                    _ => None,
                });
                let reason = signalled_reason(suspend, failure.as_deref());
                self.begin_end(id, EndCause::Suspended, reason, now, out);
            }
            return;
        }
        let Some(attempt) = job.attempt().filter(|a| a.is_over()) else { return };
        let gave_way = attempt.ranks.iter().any(|r| match &r.state {
            RankState::Exited(exit) => self.is_suspension(job, exit),
            _ => false,
        });
        let why = attempt.suspend.as_ref().map(|s| s.reason.clone()).unwrap_or_default();
        if gave_way {
            self.begin_end(id, EndCause::Suspended, why, now, out);
        } else {
            // It had come to its end by itself.
            self.begin_end(id, EndCause::Completed, "every rank exited with code 0".into(), now, out);
        }
    }

    /// One rank speaks for all: what they still do is not worth waiting for.
    pub(crate) fn leaves(&mut self, id: JobId, now: Now, out: &mut Out) {
        let attempt = self.jobs.get(&id).and_then(Job::attempt).filter(|a| a.stage == Stage::Suspending);
        let Some(why) = attempt.and_then(|a| a.suspend.as_ref()).map(|s| s.reason.clone()) else { return };
        self.begin_end(id, EndCause::Suspended, why, now, out);
    }

    /// The grace is over.
    pub(crate) fn suspend_timeout(&mut self, id: JobId, epoch: AttemptEpoch, now: Now, out: &mut Out) {
        let Some(job) = self.jobs.get(&id).filter(|j| j.epoch() == epoch) else { return };
        let Some(attempt) = job.attempt().filter(|a| a.stage == Stage::Suspending) else { return };
        let Some(suspend) = &attempt.suspend else { return };
        let grace = self.suspend_grace(job);
        if now.mono.since(suspend.since) < grace {
            return self.watch_attempt(id, now);
        }
        reached!(self, "forced suspensions");
        let came = match (suspend.received, suspend.saved) {
            (_, Some(step)) => format!("step {step} was saved"),
            (true, None) => "the job received the request but reported no checkpoint".into(),
            (false, None) => "the job did not acknowledge the request".into(),
        };
        let reason = format!(
            "{}; the grace period of {} expired: {came}",
            suspend.reason,
            duration(u64::try_from(grace.as_millis()).unwrap_or(u64::MAX))
        );
        self.begin_end(id, EndCause::SuspendForced, reason, now, out);
    }

    /// An attempt that was asked to give way is over: remember when, and what it cost.
    pub(crate) fn suspended(&mut self, id: JobId, now: Now) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.suspensions += 1;
        job.suspended_unix_ms.retain(|at| now.unix_ms.saturating_sub(*at) < HOUR_MS);
        job.suspended_unix_ms.push(now.unix_ms);
        let since = job.attempt().and_then(|a| a.suspend.as_ref()).map(|s| s.since);
        job.half_cost_ms = since.map(|s| millis(now.mono.since(s)));
        // In an hour it may give way again.
        let at = now.mono.after(Duration::from_millis(HOUR_MS));
        self.timers.set(at, crate::timers::Timer::Memory(id));
    }
}
