//! The time that a job's steps spend on checkpoints, compilation, data and stragglers.
//!
//! All ranks wait for the slowest one, so a cost is the maximum over the ranks, not their sum.

use super::Part;
use super::data_waits::DataWaits;
use super::timeline::Label;
use firefly_proto::scheduler::{Incident, IncidentKind, Phase, Trainer};
use std::collections::BTreeMap;

/// A longer phase appears in a report, unless its process was stopped before it could publish the phase.
const MAX_UNSEEN_PHASE_US: u64 = 5_000_000;

/// The phases that the probe times, in the order of the arrays below.
const PHASES: [(Phase, Part); 3] =
    [(Phase::Checkpoint, Part::Checkpoint), (Phase::Compilation, Part::Startup), (Phase::Data, Part::Data)];
const CHECKPOINT: usize = 0;
const DATA: usize = 2;

/// The cumulative counters of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Counters {
    reported_us: [u64; 3],
    /// Without hangs, and without the time before `Costs::since`.
    counted_us: [u64; 3],
    /// The start of each phase that was seen in progress, until its counter includes it.
    phase_starts: [Option<u64>; 3],
    steps: u64,
    progress_at: u64,
    /// A step whose wait for data contained a hang, and the hang's duration.
    hung_step: (u64, u64),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Costs {
    /// Earlier costs belong to unknown time.
    since: u64,
    /// By process rank. `None` is the program's own report of its checkpoints.
    counters: BTreeMap<Option<u32>, Counters>,
    /// Ranks that stall in turn each delay the job, which no single rank's counter shows.
    data_waits: DataWaits,
    total_us: [u64; 3],
    /// The time that each straggler had lost at its latest report, by detection time and rank.
    stragglers: BTreeMap<(u64, Option<u32>), u64>,
    /// Milliseconds that have no interval on the timeline yet.
    pub(super) pending: BTreeMap<Label, u64>,
}

/// The microseconds of an interval that were part of a hang.
fn hung_us(from_ms: u64, duration_us: u64, incidents: &[&Incident]) -> u64 {
    let until_ms = from_ms.saturating_add(duration_us.div_ceil(1_000));
    let overlap = |hang: &&Incident| {
        let end = if hang.ended_unix_ms == 0 { until_ms } else { hang.ended_unix_ms.min(until_ms) };
        end.saturating_sub(hang.began_unix_ms.max(from_ms))
    };
    let hangs = incidents.iter().filter(|incident| incident.kind() == IncidentKind::Hang);
    hangs.map(overlap).fold(0, u64::saturating_add).saturating_mul(1_000).min(duration_us)
}

impl Costs {
    pub(super) fn since(since: u64) -> Self {
        Self { since, ..Self::default() }
    }

    /// Begins a new run, whose counters and step numbers start at 0.
    pub(super) fn forget_trainers(&mut self) {
        let mut reported = self.counters.remove(&None);
        reported.iter_mut().for_each(|counters| counters.counted_us = [0; 3]);
        let counters = reported.map(|counters| (None, counters)).into_iter().collect();
        *self =
            Self { counters, stragglers: std::mem::take(&mut self.stragglers), ..Self::since(self.since) };
    }

    /// `origin` is the Unix time from which the trainer's times count.
    pub(super) fn add_trainer(&mut self, trainer: &Trainer, origin: u64, incidents: &[&Incident]) {
        let reported_us = [trainer.checkpoint_us, trainer.compilation_us, trainer.data_us];
        let key = Some(trainer.process_rank);
        let first_step = origin.saturating_add(trainer.first_step_at_ms);
        let is_baseline = first_step < self.since && !self.counters.contains_key(&key);
        let mut counters = self.counters_of(key, first_step, reported_us);
        for (index, (phase, _)) in PHASES.into_iter().enumerate() {
            let added = reported_us[index].saturating_sub(counters.reported_us[index]);
            let start = counters.phase_starts[index].take_if(|_| added > 0);
            let start = start.or((added > MAX_UNSEEN_PHASE_US).then_some(counters.progress_at));
            let hung = start.map_or(0, |start| hung_us(start, added, incidents));
            if trainer.phase() == phase {
                counters.phase_starts[index].get_or_insert(origin.saturating_add(trainer.phase_since_at_ms));
            }
            if index == DATA && hung > 0 {
                counters.hung_step = (counters.steps.saturating_add(1), hung);
            }
            self.count(&mut counters, index, reported_us[index], added - hung);
        }
        if let Some(samples) = trainer.samples.as_ref().filter(|_| !is_baseline) {
            let now = origin.saturating_add(trainer.last_step_at_ms);
            // A pipeline stage waits for its peers even if it is the slowest.
            let waits = if trainer.is_pipelined { &[][..] } else { &samples.wait_us };
            for (index, (step, us)) in (samples.first..u64::MAX).zip(&samples.data_us).enumerate() {
                let hung = if counters.hung_step.0 == step { counters.hung_step.1 } else { 0 };
                let wait = waits.get(index).copied().filter(|us| *us != u64::MAX);
                self.data_waits.add(step, us.saturating_sub(hung), wait, now);
            }
            self.data_waits.settle(trainer.world_size, now);
            // One rank's sum is the better bound when the steps are too fast for all to be sampled.
            self.raise(DATA, self.data_waits.total_us);
        }
        counters.steps = trainer.steps;
        counters.progress_at = origin.saturating_add(trainer.last_progress_at_ms);
        self.counters.insert(key, counters);
    }

    /// Adds the checkpoint time that the program reported itself. Its latest checkpoint ended at `end`.
    pub(super) fn add_reported(&mut self, total_ms: u64, first_step: u64, end: u64, incidents: &[&Incident]) {
        let total_us = total_ms.saturating_mul(1_000);
        let mut counters = self.counters_of(None, first_step, [total_us, 0, 0]);
        let added = total_us.saturating_sub(counters.reported_us[CHECKPOINT]);
        let hung = hung_us(end.saturating_sub(added / 1_000), added, incidents);
        self.count(&mut counters, CHECKPOINT, total_us, added - hung);
        self.counters.insert(None, counters);
    }

    pub(super) fn add_stragglers(&mut self, incidents: &[&Incident]) {
        // The time of a slow data loader already counts as waiting for data.
        let is_counted = |it: &&&Incident| it.kind() == IncidentKind::Straggler && it.cause != "data";
        for straggler in incidents.iter().filter(is_counted) {
            let baseline = if straggler.detected_unix_ms < self.since { straggler.lost_ms } else { 0 };
            let key = (straggler.detected_unix_ms, straggler.process_rank);
            let known = self.stragglers.entry(key).or_insert(baseline);
            let added = straggler.lost_ms.saturating_sub(*known);
            *known += added;
            self.add_pending((Part::Straggler, straggler.node_id), added);
        }
    }

    fn counters_of(&self, key: Option<u32>, first_step: u64, reported_us: [u64; 3]) -> Counters {
        self.counters.get(&key).copied().unwrap_or_else(|| Counters {
            reported_us: if first_step < self.since { reported_us } else { [0; 3] },
            ..Counters::default()
        })
    }

    fn count(&mut self, counters: &mut Counters, index: usize, reported_us: u64, added_us: u64) {
        counters.reported_us[index] = counters.reported_us[index].max(reported_us);
        counters.counted_us[index] = counters.counted_us[index].saturating_add(added_us);
        self.raise(index, counters.counted_us[index]);
    }

    fn raise(&mut self, index: usize, total_us: u64) {
        let added_ms = (total_us / 1_000).saturating_sub(self.total_us[index] / 1_000);
        self.total_us[index] = self.total_us[index].max(total_us);
        self.add_pending((PHASES[index].1, None), added_ms);
    }

    fn add_pending(&mut self, label: Label, ms: u64) {
        if ms > 0 {
            let pending = self.pending.entry(label).or_default();
            *pending = pending.saturating_add(ms);
        }
    }
}
