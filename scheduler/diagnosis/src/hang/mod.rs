//! The detection of hangs.
//!
//! A pause is a time in which no process makes progress. It is measured only as far as all ranks have reported.
//!
//! Processes in a collective wait for those outside one. Each of those may wait for its own threads and descendants,
//! and for the helpers, which are all other processes of the job. Their work decides how long the pause may last.
//! A long pause first gets a note. A report needs stacks that confirm it, and a restart needs proof that none of them
//! works.

mod note;
mod processes;
mod recovery;
mod stacks;
mod suspect;

pub(crate) use self::note::note;
use self::processes::Process;
use self::stacks::Stacks;
use self::suspect::Evidence;
use crate::bugs::{Bug, has_bug};
use crate::output::{Context, Output};
use crate::ranks::{Rank, live, millis};
use crate::record::Record;
use crate::steps::median;
use firefly_proto::scheduler::{Incident, IncidentKind, RankStacks};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The shortest timeout. With the delays of reports and stacks, a hang is still reported within a minute.
const MIN_TIMEOUT_MS: i64 = 45_000;
/// The shortest timeouts in start-up, checkpoints, compilation and evaluation.
const MIN_PHASE_IDLE_TIMEOUT_MS: i64 = 300_000;
const MIN_PHASE_BUSY_TIMEOUT_MS: i64 = 1_800_000;
/// The shortest timeout for a busy process whose stack has changed, or for which nobody waits.
const MIN_WORK_TIMEOUT_MS: i64 = 600_000;
/// A helper that has worked within this time still does.
const MAX_HELPER_PAUSE_MS: i64 = 30_000;
/// The timeout in steps.
const MIN_TIMEOUT_STEPS: i64 = 5;
const MAX_STEP_TIMES: usize = 15;
/// Progress or activity in this many intervals shows that a job has started to work.
const MIN_ACTIVE_INTERVALS: u32 = 3;
/// About the time between two reports of a rank. Times within it cannot be told apart.
const REPORT_INTERVAL_MS: i64 = 5_000;
/// A busy process hangs if this many consecutive samples show the same stack.
const MIN_EQUAL_SAMPLES: u32 = 3;
const MIN_SAMPLE_INTERVAL_MS: i64 = 7_000;
/// A request for stacks is repeated after this time without a reply.
const STACKS_TIMEOUT_MS: i64 = 60_000;
/// The ranks whose stacks are read, and how many of them are kept for ranks that wait.
const MAX_SAMPLED_RANKS: usize = 64;
const MIN_SAMPLED_WAITERS: usize = 8;

/// What the reports say about the current pause.
struct Situation {
    /// Whether the job shows its progress. Otherwise any activity counts as progress.
    has_progress: bool,
    /// The start of the pause.
    since: i64,
    /// The start of the observation.
    observed_since: i64,
    /// The latest real sign of life. Unlike `since`, it is never the start of the observation.
    sign: Option<i64>,
    /// The latest I/O, and the latest activity of any kind, by the processes that do not wait.
    io_at: i64,
    busy_at: i64,
    output_at: Option<i64>,
    /// The latest I/O of those processes, including the short bursts that no longer extend the pause.
    burst_at: Option<i64>,
    /// The latest activity of the helpers, and the latest that has lasted.
    helper_at: Option<i64>,
    steady_helper_at: Option<i64>,
    /// Since when a process has been stopped. In a job without progress, also blocked in the kernel.
    blocked_since: Option<i64>,
    is_in_phase: bool,
    has_steps: bool,
    has_waiters: bool,
    /// Whether some process waits, or is idle while another is busy.
    has_dependents: bool,
}

impl Situation {
    /// Whether a helper works, and the suspect may wait for it.
    fn waits_for_helper(&self, incident: &Incident, horizon: i64) -> bool {
        !is_proven(incident)
            && incident.cause != "collective"
            && self.steady_helper_at > Some(horizon - MAX_HELPER_PAUSE_MS)
    }

    fn evidence<'a>(
        &self,
        ranks: &'a [Rank],
        processes: &'a [Process<'a>],
        stacks: &'a [RankStacks],
        horizon: i64,
    ) -> Evidence<'a> {
        let busy_after = (horizon - 2 * REPORT_INTERVAL_MS).max(self.since + REPORT_INTERVAL_MS);
        Evidence { ranks, processes, stacks: Stacks(stacks), busy_after, has_progress: self.has_progress }
    }

    fn has_io_after(&self, time: i64) -> bool {
        self.io_at > time.max(self.since).max(self.observed_since)
    }
}

/// Whether no work of another process can end this hang.
fn is_proven(incident: &Incident) -> bool {
    matches!(incident.cause.as_str(), "stopped" | "exited" | "skipped-collective")
}

/// The stack samples of a pause.
#[derive(Clone, Debug, Default)]
struct Samples {
    latest: Option<Vec<RankStacks>>,
    requested_at: Option<i64>,
    is_pending: bool,
    /// By rank in the program.
    fingerprints: BTreeMap<u32, Option<u64>>,
    equal: u32,
    has_moved: bool,
    /// The time of the latest sample that differed from the one before it, or showed a wait for a child.
    changed_at: Option<i64>,
    /// Whether a process waits for a child, whose work its stack does not show.
    waits_for_child: bool,
    /// Whether a process is in an event loop, where it may serve clients.
    may_serve: bool,
    /// The processes that used a socket in the latest sample and in the one before, by rank in the program.
    socket_users: [BTreeSet<u32>; 2],
}

#[derive(Clone, Debug, Default)]
struct Pause {
    since: i64,
    /// Its longest part without activity, and without I/O.
    idle_ms: i64,
    busy_ms: i64,
    is_in_phase: bool,
    samples: Samples,
    /// Why it was not reported, although it has outlasted the timeout.
    exemption: Option<Exemption>,
    /// After its report, the start of the I/O that still continues.
    io_since: Option<i64>,
    /// The time of the restart that the job has been warned of, and the delay that the warning has stated.
    restart_at: Option<i64>,
    warning_ms: i64,
}

/// A reason why a long pause is no hang.
#[derive(Clone, Debug)]
enum Exemption {
    /// Data moves over the network, or a helper works.
    Work,
    /// An earlier pause at this line was about as long, and ended by itself.
    KnownLine(String),
}

/// The timeout that follows from a pause that was no hang.
fn timeout_after(pause_ms: i64) -> i64 {
    // A pause within the shortest timeout must not delay reports beyond a minute.
    if pause_ms <= MIN_TIMEOUT_MS { pause_ms * 9 / 8 } else { pause_ms * 3 / 2 }
}

impl Pause {
    /// Lengthens the timeouts after a pause that was no hang. Each kind of pause lengthens only its own.
    fn learn(&self, context: &mut Context<'_>) {
        let record = &mut *context.record;
        let lengthen = |known: &mut i64, length: i64, timeout: i64| {
            let is_longer = length > (*known).max(timeout / 2);
            *known = if is_longer { length } else { *known };
            is_longer
        };
        let has_changed = if let Some(exemption) = &self.exemption {
            matches!(exemption, Exemption::KnownLine(line) if record.add_pause(line, self.busy_ms).is_some())
        } else if self.is_in_phase || self.samples.has_moved {
            lengthen(&mut record.phase_ms, self.busy_ms, MIN_PHASE_IDLE_TIMEOUT_MS)
        } else {
            let spin_ms = if self.samples.equal >= MIN_EQUAL_SAMPLES { self.busy_ms } else { 0 };
            lengthen(&mut record.idle_ms, self.idle_ms, MIN_TIMEOUT_MS)
                | lengthen(&mut record.spin_ms, spin_ms, MIN_TIMEOUT_MS)
        };
        if has_changed {
            context.store();
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Hangs {
    pause: Pause,
    /// Identifies the latest request for stacks.
    request: u64,
    step_times: VecDeque<f64>,
    /// The intervals with progress, and those with any activity.
    progress_intervals: u32,
    active_intervals: u32,
    counted_at: Option<i64>,
    counted_progress_at: Option<i64>,
    has_restarted: bool,
}

impl Hangs {
    pub(crate) fn step_time(&mut self, ms: f64) {
        if self.step_times.len() == MAX_STEP_TIMES {
            self.step_times.pop_front();
        }
        self.step_times.push_back(ms);
    }

    pub(crate) fn stacks(&mut self, request: u64, stacks: Vec<RankStacks>, ranks: &[Rank]) {
        let samples = &mut self.pause.samples;
        if request != self.request || !std::mem::take(&mut samples.is_pending) {
            return;
        }
        let processes = processes::all(ranks);
        let sampled = processes.iter().filter(|p| !p.waits() && stacks.iter().any(|s| s.rank == p.job_rank));
        samples.waits_for_child = sampled.clone().any(|p| Stacks(&stacks).waits_for_child(p));
        samples.may_serve = sampled.clone().any(|p| Stacks(&stacks).awaits_result(p));
        samples.socket_users.swap(0, 1);
        samples.socket_users[0] =
            sampled.clone().filter(|p| Stacks(&stacks).uses_socket(p)).map(Process::number).collect();
        let fingerprints: BTreeMap<_, _> =
            sampled.map(|p| (p.number(), Stacks(&stacks).fingerprint(p))).collect();
        let has_changed = fingerprints
            .iter()
            .any(|(rank, new)| samples.fingerprints.get(rank).is_some_and(|old| old != new));
        let has_changed = has_changed && !has_bug(Bug::StackChangesIgnored);
        // Without frames, work cannot be told from spinning.
        samples.has_moved |= has_changed || fingerprints.values().any(Option::is_none);
        samples.changed_at =
            if has_changed || samples.waits_for_child { samples.requested_at } else { samples.changed_at };
        samples.equal = if has_changed { 1 } else { samples.equal + 1 };
        (samples.fingerprints, samples.latest) = (fingerprints, Some(stacks));
    }

    /// `exception` describes an uncaught exception that the job has not recovered from.
    pub(crate) fn tick(
        &mut self,
        ranks: &[Rank],
        horizon: i64,
        exception: Option<String>,
        context: &mut Context<'_>,
    ) {
        let processes = processes::all(ranks);
        let situation = self.situation(ranks, &processes, horizon);
        self.count_activity(ranks, horizon, context);
        self.learn_step_time(context);
        if context.record.open(IncidentKind::Hang).is_some() {
            return self.follow_incident(&situation, ranks, &processes, horizon, context);
        }
        if situation.since > self.pause.since + REPORT_INTERVAL_MS / 10
            || situation.since < self.pause.since - REPORT_INTERVAL_MS
        {
            let ended =
                std::mem::replace(&mut self.pause, Pause { since: situation.since, ..Pause::default() });
            ended.learn(context);
        }
        self.pause.idle_ms = self.pause.idle_ms.max(horizon - situation.busy_at);
        self.pause.busy_ms = self.pause.busy_ms.max(horizon - situation.io_at);
        self.pause.is_in_phase |= situation.is_in_phase && self.pause.busy_ms > REPORT_INTERVAL_MS;
        let has_worked = context.record.active_epoch == context.epoch || situation.has_progress;
        let is_watched = match context.settings.is_interactive {
            true => situation.has_waiters && situation.has_steps,
            false => has_worked || situation.blocked_since.is_some(),
        };
        if !is_watched || context.settings.is_server {
            return;
        }
        let (idle_due, busy_due) = self.deadlines(&situation, context);
        let sample_due = idle_due.min(busy_due - i64::from(MIN_EQUAL_SAMPLES - 1) * MIN_SAMPLE_INTERVAL_MS);
        // A short timeout must not cause samples between ordinary steps.
        if horizon < sample_due.max(situation.since.midpoint(idle_due.min(busy_due))) {
            return;
        }
        let samples = &self.pause.samples;
        let is_spinning = horizon >= busy_due
            && (samples.equal >= MIN_EQUAL_SAMPLES || context.settings.hang_timeout_ms > 0);
        let has_step_timeout = situation.has_steps && context.settings.hang_timeout_ms > 0;
        // A sample that is newer than the reports may show the job after the end of its pause.
        let max_lead_ms = if self.pause.exemption.is_some() || horizon > idle_due + REPORT_INTERVAL_MS {
            0
        } else {
            REPORT_INTERVAL_MS
        };
        // A new scheduler's times are less exact, so its only sample may be from after the pause.
        let needs_second =
            situation.observed_since > situation.since && samples.equal < 2 && !samples.has_moved;
        let is_due = (horizon >= idle_due || is_spinning) && !needs_second;
        if is_due && samples.latest.is_some() && samples.requested_at > Some(horizon + max_lead_ms) {
            return;
        }
        let is_fresh = samples.requested_at.is_some_and(|at| context.now.mono_ms - at <= STACKS_TIMEOUT_MS);
        if let Some(stacks) = samples.latest.as_deref().filter(|_| is_fresh && is_due)
            && (has_step_timeout || !waits_on_purpose(&situation, &processes, Stacks(stacks)))
        {
            let evidence = situation.evidence(ranks, &processes, stacks, horizon);
            let mut incident = evidence.incident();
            incident.lines.extend(exception);
            self.pause.exemption = exemption(&incident, &evidence, samples, &situation, horizon, context);
            if self.pause.exemption.is_none() {
                // I/O of the last step can appear in the first reports of the pause.
                let has_worked = situation.has_io_after(situation.since + 2 * REPORT_INTERVAL_MS);
                let began = if has_worked { situation.io_at } else { situation.since };
                context.outputs.push(Output::SaveStacks(stacks.to_vec()));
                context.report(Incident {
                    began_unix_ms: context.now.unix_time(began),
                    lost_ms: (horizon - began).unsigned_abs(),
                    ..incident
                });
                return self.follow_incident(&situation, ranks, &processes, horizon, context);
            }
        }
        self.request_stacks(&processes, sample_due, context);
    }

    fn situation(&self, ranks: &[Rank], processes: &[Process<'_>], horizon: i64) -> Situation {
        let observed_since = live(ranks).filter_map(|(_, rank)| rank.first_seen).max().unwrap_or(horizon);
        let has_progress = processes.iter().any(|process| match process.trainer {
            Some(trainer) => {
                trainer.progress_at.is_some() || process.groups().iter().any(|g| g.completed > 0)
            }
            None => {
                process.rank.trainers.is_empty()
                    && (process.rank.collectives > 0 || process.rank.reported_step.is_some())
            }
        });
        let waiters = processes.iter().filter(|process| process.waits()).count();
        let late = processes.iter().filter(|p| !p.waits() || has_bug(Bug::SpinningWaitIsWork));
        let blocked = processes.iter().filter(|process| process.is_stopped() || !has_progress);
        let blocked_since = blocked.filter_map(|p| Some(p.rank.time(p.blocked()?.since_at_ms))).min();
        // A process that waits for a mount can be blocked in the kernel.
        let storage_wait_at = ranks.iter().filter_map(|rank| rank.storage_wait_at).max();
        let blocked_since = blocked_since.map(|since| since.max(storage_wait_at.unwrap_or(since)));
        let helpers = processes::helpers(ranks, processes);
        let progress_at = ranks.iter().filter_map(Rank::progress_at).max();
        let burst_at = late.clone().filter_map(Process::io_at).max();
        // Bursts may come from a logging thread, so they extend a pause only for some time.
        let burst_limit = progress_at.map_or(i64::MAX, |at| at + MIN_WORK_TIMEOUT_MS);
        let io_at = late.clone().filter_map(|process| process.meter().io.steady_at).max();
        let io_at = io_at.max(burst_at.min(Some(burst_limit))).filter(|_| !has_bug(Bug::IoIgnored));
        let busy_at = late.clone().filter_map(Process::busy_at).max();
        let sign = match (has_progress, blocked_since) {
            (true, _) => progress_at,
            // The peers of a blocked process may spin.
            (false, Some(_)) => io_at.max(ranks.iter().filter_map(|rank| rank.output_at).max()),
            (false, None) => io_at.max(busy_at),
        };
        let since =
            sign.unwrap_or(observed_since).max(blocked_since.filter(|_| !has_progress).unwrap_or(i64::MIN));
        let io_at = io_at.unwrap_or(since).max(since).max(observed_since);
        let steps = processes.iter().map(Process::steps).max().unwrap_or(0);
        let has_late_peer = has_progress && waiters > 0 && waiters < processes.len();
        let has_reported = steps == 0 && ranks.iter().any(|rank| rank.step_reports >= 2);
        let has_started =
            steps >= 2 || has_reported || (steps == 0 && self.progress_intervals >= MIN_ACTIVE_INTERVALS);
        let is_busy = busy_at > Some(horizon - 2 * REPORT_INTERVAL_MS);
        let has_trainer = processes.iter().any(|process| process.trainer.is_some());
        let is_starting =
            has_progress && !has_started && (is_busy || !has_late_peer || (has_trainer && steps == 0));
        let has_long_phase =
            processes.iter().any(|p| p.is_in_long_phase() && (!p.waits() || waiters == processes.len()));
        let is_idle = |process: &Process<'_>| process.busy_at() <= Some(horizon - 2 * REPORT_INTERVAL_MS);
        // Processes that load or initialise can wait for each other for minutes.
        let is_initialising = !has_progress && has_trainer;
        Situation {
            has_progress,
            since,
            observed_since,
            sign,
            io_at,
            busy_at: busy_at.unwrap_or(io_at).max(io_at),
            output_at: late.filter_map(|process| process.rank.output_at).max(),
            burst_at,
            helper_at: helpers.iter().filter_map(|(_, helper)| helper.at).max(),
            steady_helper_at: helpers.iter().filter_map(|(_, helper)| helper.steady_at).max(),
            blocked_since,
            is_in_phase: (is_starting || is_initialising || has_long_phase) && !has_bug(Bug::PhasesIgnored),
            has_steps: processes.iter().any(|process| process.step().is_some()),
            has_waiters: waiters > 0,
            has_dependents: waiters > 0 || processes.iter().any(is_idle),
        }
    }

    /// The times at which the pause becomes a hang: if the processes stay idle, and if they are busy.
    fn deadlines(&self, situation: &Situation, context: &Context<'_>) -> (i64, i64) {
        let Record { step_ms, idle_ms, spin_ms, phase_ms, .. } = *context.record;
        let steps = if has_bug(Bug::StepTimeIgnored) { 0 } else { MIN_TIMEOUT_STEPS * step_ms };
        let usual = MIN_TIMEOUT_MS.max(steps).max(timeout_after(idle_ms));
        let spin = usual.max(timeout_after(spin_ms));
        let is_spinning = situation.has_dependents && !self.pause.samples.has_moved;
        let (idle, busy) = match (situation.is_in_phase, is_spinning) {
            (true, _) => {
                (MIN_PHASE_IDLE_TIMEOUT_MS.max(2 * phase_ms), MIN_PHASE_BUSY_TIMEOUT_MS.max(2 * phase_ms))
            }
            (false, true) => (usual, spin),
            (false, false) => (usual, MIN_WORK_TIMEOUT_MS.max(spin).max(2 * phase_ms)),
        };
        let chosen = millis(context.settings.hang_timeout_ms);
        // A timeout that was chosen for steps does not shorten the start-up.
        let is_starting = situation.is_in_phase && !situation.has_steps;
        let timeout = |minimum: i64| match chosen {
            0 => minimum.max(usual),
            _ if is_starting => minimum.max(chosen),
            _ => chosen,
        };
        let stopped_timeout = if chosen > 0 { chosen } else { usual };
        let stopped_due =
            situation.blocked_since.map_or(i64::MAX, |at| at.max(situation.since) + stopped_timeout);
        let busy_due = if situation.has_progress { situation.io_at + timeout(busy) } else { i64::MAX };
        (stopped_due.min(situation.busy_at + timeout(idle)), busy_due)
    }

    fn request_stacks(&mut self, processes: &[Process<'_>], due: i64, context: &mut Context<'_>) {
        let (samples, now) = (&mut self.pause.samples, context.now.mono_ms);
        // A long pause that is no hang is sampled ever more rarely.
        let interval = match samples.is_pending {
            true => STACKS_TIMEOUT_MS,
            false => MIN_SAMPLE_INTERVAL_MS.max((now - due) / 4),
        };
        if samples.requested_at.is_some_and(|at| now - at < interval) {
            return;
        }
        (samples.requested_at, samples.is_pending, samples.latest) = (Some(now), true, None);
        self.request += 1;
        let mut ordered: Vec<&Process<'_>> = processes.iter().collect();
        ordered.sort_by_key(|p| (p.waits(), p.blocked().is_none(), p.busy_at(), p.steps()));
        let last = ordered.iter().rev().take(MIN_SAMPLED_WAITERS);
        let mut ranks = Vec::new();
        for process in last.chain(&ordered) {
            if ranks.len() < MAX_SAMPLED_RANKS && !ranks.contains(&process.job_rank) {
                ranks.push(process.job_rank);
            }
        }
        ranks.sort_unstable();
        context.outputs.push(Output::CollectStacks { request: self.request, ranks });
    }

    /// Counts the intervals with progress or activity. A job that has never worked cannot stop working.
    fn count_activity(&mut self, ranks: &[Rank], horizon: i64, context: &mut Context<'_>) {
        let counted_at = *self.counted_at.get_or_insert(horizon);
        if horizon - counted_at < REPORT_INTERVAL_MS / 2 {
            return;
        }
        self.counted_at = Some(horizon);
        let is_new = |at: Option<i64>| at > Some(counted_at);
        // A rank whose reports are ahead of the others would otherwise show the same progress in several intervals.
        let progress_at = ranks.iter().filter_map(Rank::progress_at).max();
        let counted = self.counted_progress_at.map(|at| at + REPORT_INTERVAL_MS / 2);
        if is_new(progress_at) && progress_at > counted {
            (self.progress_intervals, self.counted_progress_at) = (self.progress_intervals + 1, progress_at);
        }
        self.active_intervals +=
            u32::from(ranks.iter().any(|rank| is_new(rank.busy_at().max(rank.meter.io.at))));
        if self.active_intervals >= MIN_ACTIVE_INTERVALS && context.record.active_epoch != context.epoch {
            context.record.active_epoch = context.epoch;
            context.store();
        }
    }

    fn learn_step_time(&self, context: &mut Context<'_>) {
        let (step_ms, known) =
            (millis(median(self.step_times.iter().copied()) as u64), context.record.step_ms);
        let is_relevant = MIN_TIMEOUT_STEPS * step_ms.max(known) > MIN_TIMEOUT_MS;
        // An earlier attempt's value stands until this one has enough steps.
        let is_known = self.step_times.len() >= 3 || step_ms > known;
        if is_relevant && is_known && (step_ms - known).abs() > known / 4 {
            context.record.step_ms = step_ms;
            context.store();
        }
    }
}

/// Whether a job is idle because it is a server or is meant to wait.
fn waits_on_purpose(situation: &Situation, processes: &[Process<'_>], stacks: Stacks<'_>) -> bool {
    if situation.blocked_since.is_some() || (situation.has_steps && situation.has_waiters) {
        return false;
    }
    let is_solitary = processes.len() == 1 && !situation.has_steps;
    let mut known = processes.iter().filter(|p| !p.waits() && stacks.of(p).is_some()).peekable();
    match known.peek() {
        // Inactivity alone proves nothing.
        None => !situation.has_steps && !situation.has_waiters,
        Some(_) => known.all(|process| {
            stacks.waits_on_purpose(process, is_solitary)
                && !(situation.has_steps && stacks.awaits_result(process))
        }),
    }
}

/// Why a pause that looks like `incident` is no hang.
fn exemption(
    incident: &Incident,
    evidence: &Evidence<'_>,
    samples: &Samples,
    situation: &Situation,
    horizon: i64,
    context: &Context<'_>,
) -> Option<Exemption> {
    let pause_ms = horizon - situation.io_at;
    // The helper may be unrelated, so it delays the report only for some time.
    let max_wait_ms = match millis(context.settings.hang_timeout_ms) {
        0 if !situation.is_in_phase => MIN_WORK_TIMEOUT_MS,
        chosen if chosen > 0 && situation.has_steps => chosen,
        _ => MIN_PHASE_BUSY_TIMEOUT_MS,
    };
    if situation.waits_for_helper(incident, horizon) && pause_ms < max_wait_ms {
        return Some(Exemption::Work);
    }
    let is_recent = |at: Option<i64>| at > Some(evidence.busy_after);
    let is_transferring = |process: &Process<'_>| match incident.cause.as_str() {
        "collective" => is_recent(process.io_at()),
        "code" | "loader" | "inactive" => {
            is_recent(process.meter().slow_io_at)
                && samples.socket_users.iter().any(|users| users.contains(&process.number()))
        }
        _ => false,
    };
    if evidence.processes.iter().any(is_transferring) && !has_bug(Bug::SlowTransfersIgnored) {
        return Some(Exemption::Work);
    }
    let is_learnt = incident.cause == "code" && context.settings.hang_timeout_ms == 0;
    let known_ms = context.record.pauses.get(&incident.location).filter(|_| is_learnt)?;
    (pause_ms < timeout_after(*known_ms) && !has_bug(Bug::PausesNotLearnt))
        .then(|| Exemption::KnownLine(incident.location.clone()))
}

/// The latest visible work outside a collective. In a job with steps, it counts only in a phase that has none.
pub(crate) fn work_at(ranks: &[Rank], has_steps: bool) -> Option<i64> {
    let processes = processes::all(ranks);
    let working =
        processes.iter().filter(|process| !process.waits() && (!has_steps || process.is_in_long_phase()));
    working.filter_map(|process| process.busy_at().max(process.io_at()).max(process.rank.helpers.at)).max()
}
