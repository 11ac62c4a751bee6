//! The time after the report of a hang: the job recovers by itself, or is restarted.

use super::processes::Process;
use super::{Hangs, MIN_EQUAL_SAMPLES, Pause, REPORT_INTERVAL_MS, Situation, is_proven, timeout_after};
use crate::bugs::{Bug, has_bug};
use crate::output::{Context, Output};
use crate::ranks::{Rank, millis};
use crate::record::{Record, close};
use crate::text::{after_step, duration, optional};
use crate::time::Now;
use firefly_proto::scheduler::{Incident, IncidentKind};

/// The time between the warning and the restart, after a proven hang and after an idle one.
const WARNING_MS: i64 = 15_000;
const IDLE_WARNING_MS: i64 = 90_000;
const MAX_WARNING_MS: i64 = 1_800_000;
/// A job that may be healthy is restarted only after this time without visible work.
const MIN_UNCERTAIN_RESTART_MS: i64 = 300_000;
/// A helper whose work has led to no progress for this long is taken to be unrelated.
const MIN_HELPER_TIMEOUT_MS: i64 = 3_600_000;
/// No restart is based on older reports.
const MAX_REPORT_AGE_MS: i64 = 15_000;
/// Shorter I/O can come from a background thread of a process that hangs.
const MIN_RESUMED_IO_MS: i64 = 2 * REPORT_INTERVAL_MS;

impl Hangs {
    /// Ends the open incident if the job has recovered, and otherwise restarts the job when that is due.
    pub(super) fn follow_incident(
        &mut self,
        situation: &Situation,
        ranks: &[Rank],
        processes: &[Process<'_>],
        horizon: i64,
        context: &mut Context<'_>,
    ) {
        let Some(open) = context.record.open(IncidentKind::Hang) else { return };
        open.lost_ms = context.now.unix_ms.saturating_sub(open.began_unix_ms);
        let incident = open.clone();
        if let Some(sign) = self.recovery_time(&incident, situation, horizon, context.now) {
            return self.end_incident(situation, context.now.unix_time(sign), context);
        }
        if !context.settings.restarts || self.has_restarted {
            return;
        }
        let (idle_due, busy_due) = self.deadlines(situation, context);
        let (is_idle, samples) = (horizon >= idle_due, &self.pause.samples);
        if let Some(stacks) =
            samples.latest.as_deref().filter(|_| !is_idle || samples.requested_at >= Some(idle_due))
        {
            // The cause may have changed since the report, as when a stopped process has continued.
            let cause = situation.evidence(ranks, processes, stacks, horizon).incident().cause;
            let current = Incident { cause, ..incident };
            let delay = self.restart_delay(&current, situation, is_idle, horizon, context);
            self.restart_after(delay, current, horizon, context);
        }
        self.request_stacks(processes, if is_idle { idle_due } else { busy_due.min(horizon) }, context);
    }

    /// The time at which the job has continued, if it has.
    fn recovery_time(
        &mut self,
        incident: &Incident,
        situation: &Situation,
        horizon: i64,
        now: Now,
    ) -> Option<i64> {
        let middle = incident.began_unix_ms.midpoint(incident.detected_unix_ms);
        let is_blocked = situation.blocked_since.is_some_and(|at| now.unix_time(at) < middle);
        let has_io = situation.has_io_after(horizon - MIN_RESUMED_IO_MS);
        self.pause.io_since = has_io.then(|| self.pause.io_since.unwrap_or(situation.io_at));
        let resumed_io = self.pause.io_since.filter(|since| situation.io_at - since >= MIN_RESUMED_IO_MS);
        situation.sign.filter(|sign| now.unix_time(*sign) > middle).or(resumed_io).filter(|_| !is_blocked)
    }

    /// The time from the warning to the restart. `None` if something works that the job may wait for.
    fn restart_delay(
        &self,
        incident: &Incident,
        situation: &Situation,
        is_idle: bool,
        horizon: i64,
        context: &Context<'_>,
    ) -> Option<i64> {
        let samples = &self.pause.samples;
        let chosen = Some(millis(context.settings.hang_timeout_ms)).filter(|ms| *ms > 0);
        // A regular pause would otherwise end every attempt, and never be learnt.
        let earlier_ms = 2 * longest_at_same_line(context.record);
        // Before the first step, a helper may prepare data for any time.
        let is_helper_unrelated =
            situation.has_steps && horizon - situation.io_at > MIN_HELPER_TIMEOUT_MS.max(earlier_ms);
        let is_certain = is_idle && (is_proven(incident) || situation.blocked_since.is_some());
        let may_work = (situation.waits_for_helper(incident, horizon) && !is_helper_unrelated)
            || situation.burst_at > Some(situation.io_at.max(horizon - MIN_UNCERTAIN_RESTART_MS))
            || (samples.may_serve && !situation.has_waiters && chosen.is_none())
            || !(is_idle || self.is_spinning_in_vain(incident, situation, horizon, context));
        let is_spinning = !is_idle && situation.busy_at > horizon - REPORT_INTERVAL_MS;
        let is_uncertain = !situation.has_steps
            || situation.helper_at > Some(situation.since + 2 * REPORT_INTERVAL_MS)
            || !samples.socket_users[0].is_empty();
        let usual = if is_uncertain { MIN_UNCERTAIN_RESTART_MS } else { IDLE_WARNING_MS };
        (is_certain || !may_work).then(|| match chosen {
            Some(timeout) => timeout.min(WARNING_MS),
            None if is_certain || is_spinning => WARNING_MS,
            None => earlier_ms.clamp(usual, MAX_WARNING_MS),
        })
    }

    /// Gives, extends or cancels the warning, and restarts the job at its end.
    fn restart_after(
        &mut self,
        delay: Option<i64>,
        incident: Incident,
        horizon: i64,
        context: &mut Context<'_>,
    ) {
        let (pause, now_ms) = (&mut self.pause, context.now.mono_ms);
        let Some(delay) = delay else {
            pause.warning_ms = 0;
            let cancelled =
                pause.restart_at.take().map(|_| "the restart is cancelled: the job shows activity");
            return context.outputs.extend(cancelled.map(|line| Output::Log(line.into())));
        };
        if delay > pause.warning_ms {
            (pause.warning_ms, pause.restart_at) = (delay, Some(now_ms + delay));
            context.outputs.push(Output::Log(warning(delay)));
        }
        if Some(horizon) >= pause.restart_at && now_ms - horizon <= MAX_REPORT_AGE_MS {
            self.has_restarted = true;
            context
                .outputs
                .push(Output::Restart { node: incident.node_id, reason: restart_reason(&incident) });
        }
    }

    pub(crate) fn restart_warning(&self, now_ms: i64) -> Option<String> {
        self.pause.restart_at.map(|at| warning((at - now_ms).max(0)))
    }

    /// Whether a busy job has shown no work for long enough to be restarted.
    fn is_spinning_in_vain(
        &self,
        incident: &Incident,
        situation: &Situation,
        horizon: i64,
        context: &Context<'_>,
    ) -> bool {
        let samples = &self.pause.samples;
        let (timeout, output_at) = match millis(context.settings.hang_timeout_ms) {
            0 => (MIN_UNCERTAIN_RESTART_MS, situation.output_at),
            chosen => (chosen, None),
        };
        let io_at = situation.has_io_after(i64::MIN).then_some(situation.io_at);
        let work_at = io_at.max(output_at).max(samples.changed_at).map(|at| context.now.unix_time(at));
        let is_old = |unix_ms: u64| millis(context.now.unix_time(horizon).saturating_sub(unix_ms)) >= timeout;
        let shows_no_work =
            samples.equal >= MIN_EQUAL_SAMPLES && !samples.waits_for_child && work_at.is_none_or(is_old);
        is_old(incident.began_unix_ms) && (shows_no_work || has_bug(Bug::WorkIsRestarted))
    }

    /// The job has continued by itself. Only a pause in its own code, or inactivity, may be a regular part of it.
    fn end_incident(&mut self, situation: &Situation, unix_ms: u64, context: &mut Context<'_>) {
        let Some(incident) = context.record.open(IncidentKind::Hang) else { return };
        close(incident, unix_ms);
        let ended = incident.clone();
        let (pause_ms, is_learnt) = (millis(ended.lost_ms), context.settings.hang_timeout_ms == 0);
        context.outputs.push(Output::Log(format!("the hang ended after {}", duration(ended.lost_ms))));
        context.store();
        let pause = std::mem::replace(&mut self.pause, Pause { since: situation.since, ..Pause::default() });
        if ended.cause == "inactive" {
            Pause { idle_ms: pause_ms, busy_ms: pause_ms, ..pause }.learn(context);
        } else if ended.cause == "code"
            && is_learnt
            && let Some(longest) = context.record.add_pause(&ended.location, pause_ms)
            && let Some(stored) = context.record.incidents.iter_mut().rfind(|other| **other == ended)
        {
            let line = format!(
                "the job continued by itself, so a pause of up to {} at that line is no longer a hang",
                duration(timeout_after(longest).unsigned_abs())
            );
            stored.lines.push(line.clone());
            context.outputs.push(Output::Log(line));
        }
    }
}

/// The reason for the attempt's end. It is short, because `ff job why` also prints the incident.
fn restart_reason(incident: &Incident) -> String {
    let rank = incident.process_rank.map(|rank| format!(" in rank {rank}")).unwrap_or_default();
    format!("hang{}{rank}{}", after_step(incident.step), optional(" at ", &incident.location))
}

fn warning(delay_ms: i64) -> String {
    format!("the job will be restarted in {}, unless it continues", duration(delay_ms.unsigned_abs()))
}

/// The longest hang of an earlier attempt with the cause and the line of the latest one.
fn longest_at_same_line(record: &Record) -> i64 {
    let Some(incident) = record.incidents.iter().rfind(|incident| incident.kind() == IncidentKind::Hang)
    else {
        return 0;
    };
    let is_alike = |other: &&Incident| {
        other.epoch != incident.epoch
            && (other.kind, &other.cause, &other.location)
                == (incident.kind, &incident.cause, &incident.location)
    };
    record.incidents.iter().filter(is_alike).map(|other| millis(other.lost_ms)).max().unwrap_or(0)
}
