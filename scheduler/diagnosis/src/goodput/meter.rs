//! The classification of one attempt's time, from the reports of its ranks and from its incidents.
//!
//! A run is one execution of the training program. An attempt has several if torchrun restarts its
//! workers, or if a script trains several models in turn.

use super::costs::Costs;
use super::history::{History, Replay};
use super::timeline::{Change, Timeline, UNKNOWN};
use super::{Part, scale};
use crate::ranks::has_run;
use firefly_proto::scheduler::{Incident, IncidentKind, Phase, RankActivity, Trainer};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A longer silence of all ranks can hide a hang, so its time is unknown.
const MAX_REPORT_GAP_MS: u64 = 60_000;
/// Progress can be this old when it is reported, so the newest time of a hang is not certain yet.
const MAX_REPORT_AGE_MS: u64 = 5_000;
/// The tolerated difference between the times of two nodes.
const MAX_CLOCK_ERROR_MS: u64 = 1_000;
/// A job chooses its process ranks, so their number needs a bound.
const MAX_TRAINERS: usize = 1 << 17;

/// The end of an attempt. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct AttemptEnd {
    pub at: u64,
    /// The time since its ranks were released.
    pub run_ms: u64,
    /// The highest step that the program reported itself.
    pub reported_step: u64,
    /// The scheduler ended it for lack of progress.
    pub is_hang: bool,
    /// The node whose failure ended it.
    pub failed_node: Option<u32>,
}

/// The point at which a restarted program has resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resumption {
    /// `None` if it is unknown.
    pub step: Option<u64>,
    pub repeated_steps: u64,
    /// More steps than `repeated_steps` may be repeated.
    pub is_lower_bound: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Run {
    /// Set if the program's own reports count the steps: the step before its first.
    reported_origin: Option<u64>,
    replay: Replay,
    steps: u64,
    /// The time of the latest progress.
    progress_at: u64,
    /// The steps whose duration is known, and that duration without costs.
    timed_steps: u64,
    step_ms: u64,
}

/// The optimizer steps of the current run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Optimizer {
    resumed_step: Option<u64>,
    steps: u64,
    last_step_at: u64,
}

/// The state that a restart of the scheduler discards.
#[derive(Clone, Debug, Default, PartialEq)]
struct Observation {
    /// `None` after a restart.
    last_report_at: Option<u64>,
    /// The end of a gap in the reports.
    gap_end: Option<u64>,
    /// The Unix time from which each rank's times count, and its latest uptime.
    origins: BTreeMap<u32, (u64, u64)>,
    /// The rank and process ID of each process rank in the current run.
    trainers: BTreeMap<u32, (u32, u32)>,
    costs: Costs,
    /// A checkpoint that was in progress when its rank ended.
    interrupted_checkpoint: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Meter {
    timeline: Timeline,
    /// Without the current run's steps.
    history: History,
    run: Option<Run>,
    optimizer: Option<Optimizer>,
    reported_step: u64,
    /// Trainers whose steps ended before this time belong to an earlier run.
    run_start: u64,
    /// The time up to which all steps are known. `u64::MAX` after a trainer's final report.
    observed_until: u64,
    has_probe: bool,
    has_failed: bool,
    /// Unrelated trainers run at the same time, so no sequence of steps describes the attempt.
    has_parallel_runs: bool,
    pub(super) lacks_probe: bool,
    pub(super) repeated_steps: u64,
    /// Some steps may have been repeated without being counted.
    pub(super) has_uncertain_steps: bool,
    #[serde(skip)]
    observation: Observation,
}

impl Meter {
    /// `is_new`: the attempt has just been placed, so no report has been missed.
    pub(super) fn new(placed_at: u64, history: History, is_new: bool) -> Self {
        Self {
            timeline: Timeline::starting_at(placed_at),
            history,
            observed_until: placed_at,
            observation: Observation {
                last_report_at: is_new.then_some(placed_at),
                ..Observation::default()
            },
            ..Self::default()
        }
    }

    pub(super) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.timeline.changes)
    }

    /// `incidents` are those of this attempt. Returns the resume point at the first step after a restart.
    pub(super) fn observe(
        &mut self,
        activity: &RankActivity,
        incidents: &[&Incident],
        now: u64,
    ) -> Option<Resumption> {
        let origin = self.synchronize(activity, now);
        let time = |at_ms: u64| origin.saturating_add(at_ms).min(now);
        self.has_probe |= activity.trainers.iter().any(has_run);
        self.has_failed |= activity.failure.is_some();
        let mut trainers: Vec<&Trainer> = activity.trainers.iter().filter(|it| it.steps > 0).collect();
        trainers.sort_by_key(|trainer| trainer.first_step_at_ms);
        let mut resumption = None;
        for trainer in &trainers {
            if self.admit(activity.rank, trainer, &time) {
                resumption = self.follow_trainer(trainer, &time, incidents).or(resumption);
                if activity.is_final && trainer.phase() == Phase::Checkpoint {
                    self.observation.interrupted_checkpoint = Some((time(trainer.phase_since_at_ms), now));
                }
            }
        }
        resumption = self.follow_reports(activity, &time, incidents).or(resumption);
        let shows_steps = self.run.is_none() || !trainers.is_empty() || activity.reported_step.is_some();
        if shows_steps && !self.has_parallel_runs {
            self.observed_until = self.observed_until.max(if activity.is_final { u64::MAX } else { now });
        }
        self.label_hangs(incidents, now.saturating_sub(MAX_REPORT_AGE_MS));
        self.label_late_costs(incidents);
        resumption
    }

    /// Labels the time after the last step. Returns the history for the next attempt.
    pub(super) fn finish(&mut self, end: AttemptEnd, incidents: &[&Incident]) -> History {
        let is_observed = self.observed_until == u64::MAX;
        self.label_hangs(incidents, end.at);
        self.label_late_costs(incidents);
        let hang = incidents.iter().rfind(|it| it.kind() == IncidentKind::Hang).filter(|_| end.is_hang);
        let suspect = end.failed_node.or(hang.and_then(|hang| hang.node_id));
        let has_steps = self.run.is_some() || self.optimizer.is_some() || end.reported_step > 0;
        if let Some((from, until)) = self.observation.interrupted_checkpoint {
            self.timeline.label_interval(from, until.min(end.at), (Part::Checkpoint, None));
        }
        if end.is_hang && is_observed && self.run.is_some() {
            self.timeline.label_interval(0, end.at, (Part::Hang, suspect));
        } else if !has_steps && is_observed && self.history.has_steps() && self.observation.gap_end.is_none()
        {
            // The program is known to show its steps, so it has not reached the first.
            self.label_startup(end.at);
        }
        self.has_uncertain_steps |= match &self.run {
            Some(run) => !is_observed && run.steps < run.replay.repeated,
            None => self.history.has_steps() && end.run_ms > 0 && (has_steps || !is_observed),
        };
        let mut history = self.history_with_run();
        history.reported_step = history.reported_step.max(end.reported_step);
        let is_observable = has_steps || self.has_probe || history.has_steps();
        let unobserved_ms = if is_observable { end.at.saturating_sub(self.observed_until) } else { u64::MAX };
        if self.run.is_some() || end.reported_step == 0 {
            history.unobserved_ms = history.unobserved_ms.saturating_add(unobserved_ms.min(end.run_ms));
        }
        History { suspect, ..history }
    }

    fn history_with_run(&self) -> History {
        let mut history = self.history;
        history.reported_step = history.reported_step.max(self.reported_step);
        if let Some(optimizer) = self.optimizer {
            history.add_optimizer_steps(optimizer.resumed_step, optimizer.steps);
        }
        history
    }

    /// Notices gaps in the reports. Returns the Unix time from which the rank's times count.
    fn synchronize(&mut self, activity: &RankActivity, now: u64) -> u64 {
        let observation = &mut self.observation;
        let silence = |last: u64| now.saturating_sub(last).min(activity.uptime_ms);
        if observation.last_report_at.replace(now).is_none_or(|last| silence(last) > MAX_REPORT_GAP_MS) {
            observation.gap_end = Some(now);
            observation.costs = Costs::since(now);
        }
        // The fastest report gives the best estimate. The added millisecond follows a drifting clock.
        let estimate = now.saturating_sub(activity.uptime_ms);
        let known =
            observation.origins.get(&activity.rank).filter(|(_, uptime)| *uptime <= activity.uptime_ms);
        let origin = known.map_or(estimate, |(origin, _)| estimate.min(origin.saturating_add(1)));
        observation.origins.insert(activity.rank, (origin, activity.uptime_ms));
        origin
    }

    /// Whether a trainer belongs to the current run. The trainer may begin a new one.
    fn admit(&mut self, rank: u32, trainer: &Trainer, time: &impl Fn(u64) -> u64) -> bool {
        let (first, last) = (time(trainer.first_step_at_ms), time(trainer.last_step_at_ms));
        if self.has_parallel_runs || last <= self.run_start {
            return false;
        }
        let process = (rank, trainer.pid);
        // Trainers without a process group are unrelated, whatever their ranks.
        let process_rank = if trainer.world_size > 1 { trainer.process_rank } else { 0 };
        let holder = self.observation.trainers.get(&process_rank);
        if holder != Some(&process) {
            let is_later = |it: Optimizer| first > it.last_step_at.saturating_add(MAX_CLOCK_ERROR_MS);
            if self.optimizer.is_some_and(is_later) {
                self.end_run(first, trainer.resumed_step);
            } else if holder.is_some() || self.observation.trainers.len() >= MAX_TRAINERS {
                self.has_parallel_runs = true;
                self.observation.costs.pending.clear();
                return false;
            }
            self.observation.trainers.insert(process_rank, process);
        }
        let new = Optimizer { resumed_step: trainer.resumed_step, steps: 0, last_step_at: last };
        let optimizer = self.optimizer.get_or_insert(new);
        optimizer.resumed_step.take_if(|_| trainer.has_mixed_steps);
        optimizer.steps = optimizer.steps.max(trainer.steps);
        optimizer.last_step_at = optimizer.last_step_at.max(last);
        true
    }

    fn end_run(&mut self, next_start: u64, next_resumed_step: Option<u64>) {
        // Without a failure or a checkpoint, the next run trains another model.
        let is_restart =
            std::mem::take(&mut self.has_failed) || next_resumed_step.is_some_and(|step| step > 0);
        let history = if is_restart { self.history_with_run() } else { History::default() };
        // The shim keeps only the highest reported step, so those reports continue across runs.
        self.history = History { reported_step: self.history.reported_step, suspect: None, ..history };
        self.run.take_if(|run| run.reported_origin.is_none());
        (self.optimizer, self.run_start) = (None, next_start);
        self.observation.trainers.clear();
        self.observation.costs.forget_trainers();
    }

    fn follow_trainer(
        &mut self,
        trainer: &Trainer,
        time: &impl Fn(u64) -> u64,
        incidents: &[&Incident],
    ) -> Option<Resumption> {
        self.observation.costs.add_trainer(trainer, time(0), incidents);
        let mut resumption = None;
        // A program that reports its steps knows its resume point better than its optimizer does.
        if self.run.is_none() && self.history.reported_step == 0 {
            let replay = self.history.replay_of_optimizer(trainer.resumed_step);
            self.begin_run(time(trainer.first_step_at_ms), None, replay, incidents);
            resumption = self.resumption(trainer.resumed_step, replay);
        }
        if self.run.as_ref().is_some_and(|run| run.reported_origin.is_none()) {
            self.advance(trainer.steps, time(trainer.last_step_at_ms), incidents);
            let checkpoint_end = trainer.checkpoint.map_or(0, |checkpoint| checkpoint.at_ms);
            self.advance(trainer.steps, time(trainer.last_progress_at_ms.max(checkpoint_end)), incidents);
        }
        resumption
    }

    fn follow_reports(
        &mut self,
        activity: &RankActivity,
        time: &impl Fn(u64) -> u64,
        incidents: &[&Incident],
    ) -> Option<Resumption> {
        let (first, latest) = (activity.first_reported_step?, activity.reported_step?);
        if activity.rank > 0 || self.has_parallel_runs {
            return None;
        }
        self.reported_step = self.reported_step.max(latest.step);
        let checkpoint_ms = activity.reported_checkpoint_ms;
        let checkpoint_end = time(activity.reported_checkpoint.map_or(0, |checkpoint| checkpoint.at_ms));
        self.observation.costs.add_reported(checkpoint_ms, time(first.at_ms), checkpoint_end, incidents);
        let mut resumption = None;
        if self.run.is_none() && latest.step > first.step {
            // A report marks the end of a step. The steps before the first report took as long as later ones.
            let steps = latest.step - first.step;
            let stride = steps.checked_div(activity.step_reports.saturating_sub(1)).unwrap_or(1).max(1);
            let origin = first.step.saturating_sub(stride);
            let step_ms = latest.at_ms.saturating_sub(first.at_ms).saturating_sub(checkpoint_ms);
            let start = first.at_ms.saturating_sub(scale(step_ms, first.step - origin, steps));
            let replay = self.history.replay_of_reported(origin);
            self.begin_run(time(start), Some(origin), replay, incidents);
            resumption = self.resumption(Some(origin), replay);
        }
        let run = self.run.as_ref()?;
        let steps = match run.reported_origin {
            Some(origin) => {
                self.lacks_probe |= self.optimizer.is_none();
                let steps = latest.step.saturating_sub(origin);
                self.advance(steps, time(latest.at_ms), incidents);
                steps
            }
            None => run.steps,
        };
        self.advance(steps, checkpoint_end, incidents);
        resumption
    }

    fn resumption(&self, step: Option<u64>, replay: Replay) -> Option<Resumption> {
        let is_lower_bound = replay.uncertain > 0 || self.history.unobserved_ms > 0;
        let resumption = Resumption { step, repeated_steps: replay.repeated, is_lower_bound };
        self.history.has_steps().then_some(resumption)
    }

    fn begin_run(
        &mut self,
        start: u64,
        reported_origin: Option<u64>,
        replay: Replay,
        incidents: &[&Incident],
    ) {
        self.label_hangs(incidents, start);
        self.label_startup(start);
        self.observed_until = start;
        self.run =
            Some(Run { reported_origin, replay, steps: 0, progress_at: start, timed_steps: 0, step_ms: 0 });
    }

    fn label_startup(&mut self, until: u64) {
        self.timeline.open_until(until);
        self.timeline.label_open(u64::MAX, (Part::Startup, self.history.suspect));
    }

    /// Labels the time up to `at`, when the run had made `steps` steps.
    fn advance(&mut self, steps: u64, at: u64, incidents: &[&Incident]) {
        let is_news = |run: &&Run| steps > run.steps || (steps == run.steps && at > run.progress_at);
        let Some(mut run) = self.run.as_ref().filter(is_news).cloned() else { return };
        let added = steps - run.steps;
        let below = |limit: u64| steps.min(limit) - run.steps.min(limit);
        let repeated = below(run.replay.repeated);
        let uncertain = below(run.replay.repeated.saturating_add(run.replay.uncertain)) - repeated;
        self.repeated_steps = self.repeated_steps.saturating_add(repeated);
        self.has_uncertain_steps |= uncertain > 0;

        // A hang's end is noticed only at the next report, which may contain many steps.
        self.label_hangs(incidents, at.saturating_sub(scale(run.step_ms, added, run.timed_steps)));
        let is_in_gap =
            |end: u64| at <= end || self.timeline.cursor().saturating_add(MAX_REPORT_AGE_MS) < end;
        let is_in_gap = self.observation.gap_end.is_some_and(is_in_gap);
        self.observation.gap_end.take_if(|end| at > *end);
        self.timeline.open_until(at);
        for (label, ms) in &mut self.observation.costs.pending {
            *ms = self.timeline.label_open(*ms, *label);
        }
        if is_in_gap {
            self.timeline.skip_until(at);
        } else {
            let ms = self.timeline.open_ms();
            if added > 0 {
                self.label_steps(scale(ms, repeated, added), scale(ms, uncertain, added));
            } else if steps < run.replay.repeated {
                self.label_steps(ms, 0);
            } else {
                let is_uncertain = steps - run.replay.repeated < run.replay.uncertain;
                self.label_steps(0, if is_uncertain { ms } else { 0 });
            }
            run.timed_steps = run.timed_steps.saturating_add(added);
            run.step_ms = run.step_ms.saturating_add(ms);
        }
        self.run = Some(Run { steps, progress_at: run.progress_at.max(at), ..run });
    }

    /// Labels all open time. The rest after these two amounts is productive.
    fn label_steps(&mut self, repeated_ms: u64, uncertain_ms: u64) {
        self.timeline.label_steps(repeated_ms, (Part::Repeated, self.history.suspect));
        self.timeline.label_steps(uncertain_ms, UNKNOWN);
        let unobserved_ms = self.history.unobserved_ms.min(self.timeline.open_ms());
        self.history.unobserved_ms -= unobserved_ms;
        self.has_uncertain_steps |= unobserved_ms > 0;
        self.timeline.label_steps(unobserved_ms, UNKNOWN);
        self.timeline.label_steps(u64::MAX, (Part::Productive, None));
    }

    fn label_hangs(&mut self, incidents: &[&Incident], until: u64) {
        let progress_at = self.run.as_ref().map_or(0, |run| run.progress_at);
        let is_current =
            |it: &&&Incident| it.kind() == IncidentKind::Hang && it.detected_unix_ms >= progress_at;
        for hang in incidents.iter().filter(is_current) {
            let until = if hang.ended_unix_ms == 0 { until } else { hang.ended_unix_ms.min(until) };
            self.timeline.label_interval(hang.began_unix_ms, until, (Part::Hang, hang.node_id));
        }
    }

    /// A cost can arrive after its steps: from another node, or when a straggler is detected.
    fn label_late_costs(&mut self, incidents: &[&Incident]) {
        if self.has_parallel_runs {
            return;
        }
        let Self { timeline, observation, .. } = self;
        observation.costs.add_stragglers(incidents);
        observation.costs.pending.retain(|label, ms| {
            *ms = timeline.relabel_steps(*ms, *label);
            *ms > 0
        });
    }
}
