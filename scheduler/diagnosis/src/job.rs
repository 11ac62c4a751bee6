//! The diagnosis of one job, over all its attempts.

use crate::bugs::{Bug, has_bug};
use crate::crash::Crashes;
use crate::hang::Hangs;
use crate::output::{Context, Output, Settings};
use crate::ranks::{self, Rank, Trainer, millis};
use crate::record::{Record, describe};
use crate::straggler::Stragglers;
use crate::text::{quote, rank_at};
use crate::time::Now;
use crate::{idle_gpus, stalls};
use firefly_proto::scheduler::{Incident, IncidentKind, RankActivity, RankStacks, Stall};

/// A stall that cannot be diagnosed, because an agent sends no reports, is logged after this time.
const UNDIAGNOSED_STALL_MS: u64 = 60_000;

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    RankFailed,
    Other,
}

/// The state of the attempt that is being watched. The agents' next reports rebuild it after a restart.
#[derive(Clone, Debug, Default)]
struct Attempt {
    epoch: u32,
    ranks: Vec<Rank>,
    hangs: Hangs,
    stragglers: Stragglers,
    crashes: Crashes,
    has_input: bool,
    is_ending: bool,
    has_logged_stall: bool,
    /// The first rank whose probe is off, and the reason.
    probe_notice: Option<String>,
    has_logged_probe: bool,
    /// The rank whose step times are learnt. All ranks have about the same.
    timed_rank: Option<u32>,
    /// The highest step of the latest processes, if it can be compared between attempts.
    comparable_step: Option<u64>,
    has_saved: bool,
    /// The time of the latest [`Output::Activity`].
    activity_at: Option<i64>,
}

/// The state machine of one job.
#[derive(Clone, Debug, Default)]
pub struct Diagnosis {
    record: Record,
    attempt: Option<Box<Attempt>>,
}

impl Diagnosis {
    pub fn restore(record: Record) -> Self {
        Self { record, attempt: None }
    }

    pub fn record(&self) -> &Record {
        &self.record
    }

    /// The attempt that is being watched.
    pub fn epoch(&self) -> Option<u32> {
        self.attempt.as_ref().map(|attempt| attempt.epoch)
    }

    /// Starts to watch an attempt whose ranks are on these nodes.
    pub fn begin(&mut self, epoch: u32, nodes: impl IntoIterator<Item = u32>) {
        let ranks = nodes.into_iter().map(Rank::on).collect();
        self.attempt = Some(Box::new(Attempt { epoch, ranks, ..Attempt::default() }));
    }

    fn rank(&mut self, rank: u32) -> Option<&mut Rank> {
        self.attempt.as_mut()?.ranks.get_mut(rank as usize)
    }

    pub fn report(&mut self, report: &RankActivity, now: Now) {
        let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.epoch == report.epoch) else {
            return;
        };
        let Some(rank) = attempt.ranks.get_mut(report.rank as usize) else { return };
        let previous = rank.reported_step;
        if !rank.update(report, now.mono_ms) {
            return;
        }
        attempt.has_input = true;
        if let Some(trainer) = report.trainers.iter().find(|trainer| !trainer.error.is_empty()) {
            let notice = || format!("the probe of rank {} is off: {}", report.rank, quote(&trainer.error));
            attempt.probe_notice.get_or_insert_with(notice);
        }
        for trainer in &rank.trainers {
            attempt.has_saved |= trainer.status.checkpoint.is_some();
            // A process that starts at step 0 after a checkpoint may have resumed in a way that the probe cannot see.
            let is_comparable = !attempt.has_saved || trainer.status.resumed_step > Some(0);
            attempt.comparable_step = attempt.comparable_step.max(trainer.step()).filter(|_| is_comparable);
        }
        let samples = report.trainers.iter().find_map(|trainer| trainer.samples.as_ref());
        if let Some(samples) =
            samples.filter(|_| *attempt.timed_rank.get_or_insert(report.rank) == report.rank)
        {
            let totals = samples.total_us.iter().skip(usize::from(samples.first <= 1));
            totals.for_each(|us| attempt.hangs.step_time(*us as f64 / 1e3));
        } else if let (Some(old), Some(new), None) = (previous, rank.reported_step, attempt.timed_rank)
            && new.at_ms > old.at_ms
        {
            attempt.hangs.step_time(millis(new.at_ms - old.at_ms) as f64);
        }
        if let Some(failure) = &report.failure {
            attempt.crashes.failure(report.rank, failure, &attempt.ranks, now);
        }
    }

    /// Sets the first process of a rank.
    pub fn process(&mut self, rank: u32, pid: u32) {
        if let Some(rank) = self.rank(rank).filter(|_| pid != 0) {
            rank.pid = pid;
        }
    }

    /// Sets or clears the collective in which ffreduce sees a rank stalled.
    pub fn stall(&mut self, rank: u32, stall: Option<Stall>) {
        if let Some(rank) = self.rank(rank) {
            rank.stall = stall;
        }
    }

    /// A rank has ended. If it failed by itself, `failure` completes a sentence about it.
    pub fn exited(&mut self, rank: u32, failure: Option<String>) {
        if let Some(state) = self.rank(rank) {
            state.has_ended = true;
        }
        if let (Some(attempt), Some(how)) = (&mut self.attempt, failure) {
            attempt.crashes.exited(rank, how);
        }
    }

    /// Takes the reply to [`Output::CollectStacks`].
    pub fn stacks(&mut self, request: u64, stacks: Vec<RankStacks>) {
        if let Some(attempt) = &mut self.attempt {
            attempt.hangs.stacks(request, stacks, &attempt.ranks);
            attempt.has_input = true;
        }
    }

    /// Evaluates the inputs since the previous tick. The driver calls it about once a second.
    pub fn tick(&mut self, settings: &Settings, now: Now) -> Vec<Output> {
        let Some(attempt) = self.attempt.as_mut().filter(|attempt| !attempt.is_ending) else {
            return Vec::new();
        };
        let mut context =
            Context { record: &mut self.record, settings, epoch: attempt.epoch, now, outputs: Vec::new() };
        let horizon = ranks::horizon(&attempt.ranks);
        if horizon.is_none() {
            let is_old =
                |stall: &Stall| now.unix_ms.saturating_sub(stall.since_unix_ms) >= UNDIAGNOSED_STALL_MS;
            let has_stall = attempt.ranks.iter().any(|rank| rank.stall.as_ref().is_some_and(is_old));
            if !std::mem::replace(&mut attempt.has_logged_stall, has_stall) && has_stall {
                context.outputs.extend(attempt.stall_lines(now).into_iter().map(Output::Log));
            }
        }
        let has_bug = has_bug(Bug::MissingReportsAreSilence);
        if !std::mem::take(&mut attempt.has_input) && !has_bug {
            return context.outputs;
        }
        if !std::mem::replace(&mut attempt.has_logged_probe, attempt.probe_notice.is_some()) {
            context.outputs.extend(attempt.probe_notice.clone().map(Output::Log));
        }
        context.outputs.extend(attempt.activity());
        attempt.report_non_finite(&mut context);
        attempt.stragglers.tick(&mut attempt.ranks, &mut context);
        if let Some(horizon) = horizon {
            let exception = attempt.crashes.pending(&attempt.ranks);
            attempt.hangs.tick(
                &attempt.ranks,
                if has_bug { now.mono_ms } else { horizon },
                exception,
                &mut context,
            );
            idle_gpus::tick(&attempt.ranks, horizon, &mut context);
        }
        context.outputs
    }

    /// The attempt is being ended or preempted, so a pause is no hang. The log keeps the stalls of this moment.
    pub fn ending(&mut self, now: Now) -> Vec<Output> {
        let has_hang = self.record.open(IncidentKind::Hang).is_some();
        let Some(attempt) = self.attempt.as_mut().filter(|attempt| !attempt.is_ending) else {
            return Vec::new();
        };
        attempt.is_ending = true;
        attempt.crashes.ending(now);
        attempt.stall_lines(now).into_iter().filter(|_| !has_hang).map(Output::Log).collect()
    }

    /// The attempt has ended, and with it all its incidents.
    pub fn finish(&mut self, outcome: Outcome, now: Now) -> Vec<Output> {
        let attempt = self.attempt.take().unwrap_or_default();
        let settings = &Settings::default();
        let mut context =
            Context { record: &mut self.record, settings, epoch: attempt.epoch, now, outputs: Vec::new() };
        attempt.report_non_finite(&mut context);
        if let Some(crash) =
            attempt.crashes.incident(&attempt.ranks, now).filter(|_| outcome == Outcome::RankFailed)
        {
            context.report(crash);
        }
        if context.record.close_all(now) {
            context.store();
        }
        context.outputs
    }

    /// The step after which the attempt fails if it fails now. `None` if it cannot be compared between attempts.
    pub fn failure_step(&self) -> Option<u64> {
        let attempt = self.attempt.as_ref()?;
        let highest = attempt.comparable_step?;
        // The other ranks may or may not have completed one more step.
        let crashed = attempt.crashes.original(&attempt.ranks).and_then(|(_, failure)| failure.step);
        let hung = self.open_hang().and_then(|hang| hang.step);
        Some(hung.or(crashed).unwrap_or(highest)).filter(|step| *step > 0)
    }

    /// The hang that still continues.
    pub fn open_hang(&self) -> Option<&Incident> {
        self.record.incidents.iter().rfind(|i| i.kind() == IncidentKind::Hang && i.ended_unix_ms == 0)
    }

    /// A description of the first rank that is waiting for storage.
    pub fn storage_wait(&self) -> Option<String> {
        let waits = |rank: &Rank| rank.seen.is_some() && rank.storage_wait_at == rank.seen;
        let (number, rank) = ranks::live(&self.attempt.as_ref()?.ranks).find(|(_, rank)| waits(rank))?;
        Some(format!(
            "rank {number} on n{} is waiting for storage; if this lasts, see `ff status`",
            rank.node
        ))
    }

    fn ffreduce_lines(&self, now: Now) -> Vec<String> {
        self.attempt.iter().filter(|attempt| !attempt.is_ending).flat_map(|a| a.stall_lines(now)).collect()
    }

    /// Why the job is stalled now: its hang, and ffreduce's stalled collectives. Empty if it makes progress.
    pub fn stall_lines(&self, now: Now) -> Vec<String> {
        self.open_hang()
            .into_iter()
            .flat_map(|hang| describe(hang, now))
            .chain(self.storage_wait())
            .chain(self.ffreduce_lines(now))
            .collect()
    }

    /// What the incidents do not say about a running attempt.
    fn notes(&self, now: Now) -> Vec<String> {
        let Some(attempt) = self.attempt.as_ref().filter(|attempt| !attempt.is_ending) else {
            return Vec::new();
        };
        match self.open_hang() {
            Some(_) => attempt.hangs.restart_warning(now.mono_ms).into_iter().collect(),
            None => attempt
                .crashes
                .pending(&attempt.ranks)
                .into_iter()
                .chain(crate::hang::note(&attempt.ranks))
                .collect(),
        }
    }

    /// The lines for `ff job why`.
    pub fn explain(&self, now: Now) -> Vec<String> {
        let probe = self.attempt.iter().filter_map(|attempt| attempt.probe_notice.clone()).collect();
        [
            Vec::from_iter(self.storage_wait()),
            self.ffreduce_lines(now),
            self.record.explain(now),
            self.notes(now),
            probe,
        ]
        .concat()
    }
}

impl Attempt {
    fn stall_lines(&self, now: Now) -> Vec<String> {
        let stalls = (0..).zip(&self.ranks).filter_map(|(number, rank)| Some((number, rank.stall.as_ref()?)));
        let place = |number: u32| match self.ranks.get(number as usize) {
            Some(Rank { pid: 0, node, .. }) => format!(" (on n{node})"),
            Some(Rank { pid, node, .. }) => format!(" (process {pid} on n{node})"),
            None => String::new(),
        };
        stalls::lines(stalls, self.ranks.len(), now.unix_ms, place)
    }

    fn trainers(&self) -> impl Iterator<Item = (u32, &Rank, &Trainer)> {
        (0..).zip(&self.ranks).flat_map(|(number, rank)| rank.trainers.iter().map(move |t| (number, rank, t)))
    }

    /// New progress for `--progress-timeout`. In a job that shows no steps, any visible work is progress.
    fn activity(&mut self) -> Option<Output> {
        let step = self.trainers().filter(|(.., t)| t.is_observed()).filter_map(|(.., t)| t.step()).max();
        let has_steps = step.is_some() || self.ranks.iter().any(|rank| rank.reported_step.is_some());
        let work = crate::hang::work_at(&self.ranks, has_steps);
        let at =
            self.ranks.iter().filter_map(|rank| rank.observed_at.max(rank.storage_wait_at)).max().max(work);
        (at > self.activity_at).then(|| {
            self.activity_at = at;
            Output::Activity { step: step.unwrap_or(0) }
        })
    }

    /// Reports the first non-finite value of the attempt. It spreads to all ranks with the next gradient.
    fn report_non_finite(&self, context: &mut Context<'_>) {
        let found = self
            .trainers()
            .filter_map(|(n, rank, t)| Some((t.status.non_finite_step?, n, rank.node, &t.status)));
        let Some((steps, job_rank, node, status)) = found.min_by_key(|(steps, ..)| *steps) else { return };
        if context
            .record
            .incidents
            .iter()
            .any(|i| i.kind() == IncidentKind::NonFinite && i.epoch == self.epoch)
        {
            return;
        }
        let step = steps.saturating_add(status.resumed_step.unwrap_or(0));
        let rank = if status.world_size > 1 { status.process_rank } else { job_rank };
        let who = rank_at(rank, status.pid, node);
        context.report(Incident {
            kind: IncidentKind::NonFinite.into(),
            began_unix_ms: context.now.unix_ms,
            ended_unix_ms: context.now.unix_ms,
            process_rank: Some(rank),
            node_id: Some(node),
            pid: status.pid,
            step: Some(step),
            lines: vec![format!(
                "non-finite value at step {step}: a loss or gradient of {who} is NaN or infinite"
            )],
            ..Incident::default()
        });
    }
}
