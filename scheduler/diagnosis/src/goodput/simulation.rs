//! A seeded simulation: synchronous trainers with injected losses, compared with the ledger's result.

use super::{AttemptEnd, Ledger, Part, Share, Split, Totals};
use firefly_proto::scheduler::{
    Incident, IncidentKind, Phase, RankActivity, ReportedStep, StepSamples, Trainer,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const SEEDS: u64 = 20;
const MAX_ERROR_POINTS: f64 = 2.0;
const HANG_TIMEOUT_MS: u64 = 30_000;
const SAVE_INTERVAL_MS: u64 = 10_000;
const MAX_RANKS: usize = 4;
const MAX_SAMPLES: usize = 128;
/// Ten minutes before midnight, so that jobs span two days.
const START: u64 = 20_000 * 86_400_000 - 600_000;

/// Conditions under which a part of the time cannot be known.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Blindness {
    Outage,
    OldAgent,
    UnknownResumePoint,
}

/// Each one withholds the input of one rule from the ledger.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    HangCountsAsCheckpoint,
    StallsInTurnCountOnce,
    SlowLoaderCountsTwice,
    HistoryIsLost,
    OutageIsUnnoticed,
    StrideIsIgnored,
}

#[derive(Clone, Copy)]
struct Span {
    phase: Phase,
    from: u64,
    until: u64,
}

struct Step {
    end: u64,
    /// By rank: the wait for data in this step, and up to its end.
    data_ms: [u64; MAX_RANKS],
    total_data_ms: [u64; MAX_RANKS],
    /// The time that the straggler has lost up to here.
    straggler_ms: u64,
}

/// What happens in one attempt. Times are Unix milliseconds.
#[derive(Default)]
struct Script {
    epoch: u32,
    placed: u64,
    first_step: u64,
    end: u64,
    resumed: u64,
    steps: Vec<Step>,
    /// By rank. Of the waits for data, only those with a hang are listed.
    spans: Vec<Vec<Span>>,
    /// The step and the end of each checkpoint.
    checkpoints: Vec<(u64, u64)>,
    /// The start and the end of each hang.
    hangs: Vec<(u64, u64)>,
    /// The step at which a straggler is detected, and its cause.
    straggler: Option<(usize, &'static str)>,
}

struct World {
    rng: ChaCha8Rng,
    blindness: Option<Blindness>,
    bug: Option<Bug>,
    /// `Some`: the program has no probe, and reports every so many steps itself.
    stride: Option<u64>,
    step_ms: u64,
    highest_step: u64,
    saved_step: u64,
    /// In slot time.
    truth: Split,
    true_repeated_steps: u64,
    ledger: Ledger,
    totals: Totals,
}

impl World {
    fn script(&mut self, epoch: u32, placed: u64, ranks: usize) -> Script {
        let (rng, has_probe) = (&mut self.rng, self.stride.is_none());
        let mut truth = Split::default();
        let mut now = placed + rng.random_range(2_000..90_000);
        truth.add(Part::Startup, now - placed);
        let spans = vec![Vec::new(); ranks];
        let mut script =
            Script { epoch, placed, first_step: now, resumed: self.saved_step, spans, ..Script::default() };
        let stride = self.stride.unwrap_or(1);
        let count = (rng.random_range(150_000..400_000) / self.step_ms).max(100).next_multiple_of(stride);
        let checkpoint_interval = (count / rng.random_range(1..4) * 2 / 3).next_multiple_of(stride);
        let slow_rank = rng.random_range(0..ranks);
        let onset = rng.random_range(0..count / 2);
        let cause = ["computation", "data", ""][rng.random_range(0..3)];
        if has_probe && !cause.is_empty() {
            script.straggler = Some((usize::try_from(onset).unwrap() + 30, cause));
        }
        let has_stalls = has_probe && self.step_ms >= 50 && rng.random_bool(0.5);
        let hang_step = rng.random_bool(0.4).then(|| rng.random_range(2 * stride..count));
        let hangs_in_loader = has_probe && rng.random_bool(0.5);
        let (mut straggler_ms, mut total_data_ms) = (0, [0; MAX_RANKS]);
        for index in 0..count {
            let step = script.resumed + index + 1;
            let slowdown = if index >= onset && script.straggler.is_some() { self.step_ms / 2 } else { 0 };
            straggler_ms += slowdown;
            let mut data_ms = [0; MAX_RANKS];
            data_ms[slow_rank] = if cause == "data" { slowdown } else { 0 };
            if has_stalls && rng.random_bool(0.1) {
                data_ms[rng.random_range(0..ranks)] += 3 * self.step_ms;
            }
            let wait_ms = data_ms.iter().copied().max().unwrap();
            truth.add(Part::Data, wait_ms);
            let hang_ms = if hang_step == Some(index) { rng.random_range(40_000..200_000) } else { 0 };
            if hang_ms > 0 {
                script.hangs.push((now, now + hang_ms));
                truth.add(Part::Hang, hang_ms);
            }
            if hang_ms > 0 && hangs_in_loader {
                data_ms[slow_rank] = hang_ms + wait_ms;
                script.spans[slow_rank].push(Span {
                    phase: Phase::Data,
                    from: now,
                    until: now + hang_ms + wait_ms,
                });
            }
            (0..ranks).for_each(|rank| total_data_ms[rank] += data_ms[rank]);
            now += hang_ms + wait_ms;
            if has_probe && index == 0 {
                let until = now + rng.random_range(0..40_000);
                script
                    .spans
                    .iter_mut()
                    .for_each(|it| it.push(Span { phase: Phase::Compilation, from: now, until }));
                truth.add(Part::Startup, until - now);
                now = until;
            }
            let work_ms = rng.random_range(self.step_ms * 9 / 10..=self.step_ms * 11 / 10);
            let is_repeated = step <= self.highest_step;
            truth.add(if is_repeated { Part::Repeated } else { Part::Productive }, work_ms);
            self.true_repeated_steps += u64::from(is_repeated);
            self.highest_step = self.highest_step.max(step);
            let slow_ms = if cause == "data" { 0 } else { slowdown };
            truth.add(Part::Straggler, slow_ms);
            now += work_ms + slow_ms;
            script.steps.push(Step { end: now, data_ms, total_data_ms, straggler_ms });
            // A preempted job saves after its last step.
            if (index + 1) % checkpoint_interval == 0 || (index + 1 == count && rng.random_bool(0.3)) {
                let save_ms = rng.random_range(1_000..20_000);
                let hang_ms = if rng.random_bool(0.15) { rng.random_range(40_000..200_000) } else { 0 };
                script.hangs.extend((hang_ms > 0).then_some((now + save_ms, now + save_ms + hang_ms)));
                truth.add(Part::Checkpoint, save_ms);
                truth.add(Part::Hang, hang_ms);
                let span = Span { phase: Phase::Checkpoint, from: now, until: now + save_ms + hang_ms };
                let savers = if rng.random_bool(0.5) { 1 } else { ranks };
                script.spans.iter_mut().take(savers).for_each(|spans| spans.push(span));
                now = span.until;
                script.checkpoints.push((index + 1, now));
                self.saved_step = step;
            }
        }
        let exit_ms = rng.random_range(100..3_000);
        if rng.random_bool(0.3) {
            script.hangs.push((now, now + 60_000 + exit_ms));
            truth.add(Part::Hang, 60_000 + exit_ms);
            now += 60_000;
        } else {
            truth.add(Part::Unknown, exit_ms);
        }
        script.end = now + exit_ms;
        Part::ALL.into_iter().for_each(|part| self.truth.add(part, truth.get(part) * ranks as u64));
        script
    }

    /// The report of a rank that was `previous_steps` far at its previous one.
    fn activity(&self, script: &Script, rank: usize, now: u64, previous_steps: usize) -> RankActivity {
        let at = |time: u64| time - script.placed;
        let done = &script.steps[..script.steps.partition_point(|step| step.end <= now)];
        let spans = &script.spans[rank][..script.spans[rank].partition_point(|span| span.from <= now)];
        let total_ms = |phase| {
            let ended = spans.iter().filter(|span| span.phase == phase && span.until <= now);
            ended.map(|span| span.until - span.from).sum::<u64>()
        };
        let checkpoint = script.checkpoints.iter().rfind(|(_, end)| *end <= now);
        let process_rank = u32::try_from(rank).unwrap();
        let mut activity = RankActivity {
            epoch: script.epoch,
            rank: process_rank,
            uptime_ms: at(now),
            is_final: now == script.end,
            ..RankActivity::default()
        };
        if let Some(stride) = self.stride {
            let reports = done.len() as u64 / stride;
            let report = |number: u64| ReportedStep {
                step: script.resumed + number * stride,
                at_ms: at(done[usize::try_from(number * stride).unwrap() - 1].end),
            };
            if rank == 0 && reports > 0 {
                (activity.first_reported_step, activity.reported_step) =
                    (Some(report(1)), Some(report(reports)));
                activity.step_reports = if self.bug == Some(Bug::StrideIsIgnored) { 0 } else { reports };
                activity.reported_checkpoint_ms = total_ms(Phase::Checkpoint);
                activity.reported_checkpoint = checkpoint
                    .map(|(step, end)| ReportedStep { step: script.resumed + step, at_ms: at(*end) });
            }
            return activity;
        }
        // A stopped process cannot publish that it is in its data loader.
        let is_stopped = script.epoch == 2;
        let current =
            spans.last().filter(|span| span.until > now && !(is_stopped && span.phase == Phase::Data));
        let phase_start = current.filter(|_| self.bug != Some(Bug::HangCountsAsCheckpoint));
        let first_sample = previous_steps.max(done.len().saturating_sub(MAX_SAMPLES));
        let samples = StepSamples {
            first: first_sample as u64 + 1,
            data_us: done[first_sample..].iter().map(|step| step.data_ms[rank] * 1_000).collect(),
            ..StepSamples::default()
        };
        let own_checkpoint = spans.iter().rfind(|span| span.phase == Phase::Checkpoint && span.until <= now);
        let last_step_at_ms = done.last().map_or(0, |step| at(step.end));
        activity.trainers.push(Trainer {
            pid: 100 + process_rank,
            process_rank,
            world_size: u32::try_from(script.spans.len()).unwrap(),
            steps: done.len() as u64,
            resumed_step: (self.blindness != Some(Blindness::UnknownResumePoint)).then_some(script.resumed),
            first_step_at_ms: at(script.first_step),
            last_step_at_ms,
            last_progress_at_ms: last_step_at_ms,
            phase: current.map_or(Phase::Unspecified, |span| span.phase).into(),
            phase_since_at_ms: phase_start.map_or(0, |span| at(span.from)),
            data_us: done.last().map_or(0, |step| step.total_data_ms[rank] * 1_000),
            checkpoint_us: total_ms(Phase::Checkpoint) * 1_000,
            compilation_us: total_ms(Phase::Compilation) * 1_000,
            checkpoint: own_checkpoint.map(|span| ReportedStep { step: 0, at_ms: at(span.until) }),
            samples: (self.bug != Some(Bug::StallsInTurnCountOnce)).then_some(samples),
            ..Trainer::default()
        });
        activity
    }

    /// What the detectors know at `now`. They notice the end of a hang only at a report.
    fn incidents(&self, script: &Script, now: u64, report_times: &[u64]) -> Vec<Incident> {
        let incident = |kind: IncidentKind, began_unix_ms, detected_unix_ms| Incident {
            kind: kind.into(),
            epoch: script.epoch,
            began_unix_ms,
            detected_unix_ms,
            node_id: Some(1),
            ..Incident::default()
        };
        let hang = |(began, end): &(u64, u64)| Incident {
            ended_unix_ms: report_times.iter().copied().find(|time| time >= end && *time <= now).unwrap_or(0),
            ..incident(IncidentKind::Hang, *began, began + HANG_TIMEOUT_MS)
        };
        let mut incidents: Vec<Incident> = script.hangs.iter().map(hang).collect();
        if let Some((step, cause)) = script.straggler {
            let latest = script.steps[..script.steps.partition_point(|step| step.end <= now)].last();
            incidents.push(Incident {
                cause: if self.bug == Some(Bug::SlowLoaderCountsTwice) { "gc" } else { cause }.into(),
                lost_ms: latest.map_or(0, |step| step.straggler_ms),
                ..incident(IncidentKind::Straggler, script.steps[step - 30].end, script.steps[step].end)
            });
        }
        incidents.retain(|incident| incident.detected_unix_ms <= now);
        incidents
    }

    /// Runs one attempt with one rank on each node. Returns its end.
    fn run_attempt(&mut self, epoch: u32, placed: u64) -> u64 {
        // The job is elastic.
        let ranks = self.rng.random_range(2..=MAX_RANKS);
        let script = self.script(epoch, placed, ranks);
        let shares = |released_at| vec![Share { slots: ranks as u64, gpus: 8 * ranks as u64, released_at }];
        if self.bug == Some(Bug::HistoryIsLost) {
            self.forget("history");
        }
        self.ledger.begin_attempt(epoch, placed, shares(None), true);
        let mut reports = Vec::new();
        for rank in 0..ranks {
            let mut time = placed + self.rng.random_range(1..4_000);
            while time < script.end {
                reports.push((time, rank));
                time += self.rng.random_range(3_000..5_000);
            }
            reports.push((script.end, rank));
        }
        reports.sort_unstable();
        let report_times: Vec<u64> = reports.iter().map(|(time, _)| *time).collect();
        if self.blindness == Some(Blindness::OldAgent) && epoch == 2 {
            reports.clear();
        }
        let outage_start = self.rng.random_range(placed..script.end);
        let outage = outage_start..outage_start + self.rng.random_range(1_000..55_000);
        let mut has_outage = self.blindness == Some(Blindness::Outage);
        let mut saved = (placed, serde_json::to_string(&self.ledger).unwrap());
        let mut previous_steps = vec![0; ranks];
        for (sent, rank) in reports {
            let activity = self.activity(&script, rank, sent, previous_steps[rank]);
            previous_steps[rank] =
                activity.trainers.first().map_or(0, |it| usize::try_from(it.steps).unwrap());
            if has_outage && outage.contains(&sent) {
                continue;
            }
            if sent >= outage.end
                && std::mem::take(&mut has_outage)
                && self.bug != Some(Bug::OutageIsUnnoticed)
            {
                self.ledger = serde_json::from_str(&saved.1).unwrap();
            }
            let now = (sent + self.rng.random_range(0..50)).min(script.end);
            let incidents = self.known_incidents(&script, now, &report_times, &outage);
            self.ledger.observe(&activity, &incidents, || shares(None), now, &mut self.totals);
            if self.blindness == Some(Blindness::Outage) && now > saved.0 + SAVE_INTERVAL_MS {
                saved = (now, serde_json::to_string(&self.ledger).unwrap());
            }
        }
        let mut incidents = self.known_incidents(&script, script.end, &report_times, &outage);
        if self.blindness == Some(Blindness::OldAgent) && epoch == 2 {
            incidents.clear();
        }
        let reported_step = self.stride.map_or(0, |_| script.resumed + script.steps.len() as u64);
        let end = AttemptEnd {
            at: script.end,
            run_ms: script.end - placed,
            reported_step,
            ..AttemptEnd::default()
        };
        self.ledger.end_attempt(end, &incidents, shares(Some(script.end)), &mut self.totals);
        script.end
    }

    /// Nobody detects a hang that ends during an outage.
    fn known_incidents(
        &self,
        script: &Script,
        now: u64,
        times: &[u64],
        outage: &std::ops::Range<u64>,
    ) -> Vec<Incident> {
        let mut incidents = self.incidents(script, now, times);
        if self.blindness == Some(Blindness::Outage) {
            let is_missed =
                |(began, end): &(u64, u64)| began + HANG_TIMEOUT_MS >= outage.start && *end <= outage.end;
            let missed: Vec<u64> =
                script.hangs.iter().filter(|hang| is_missed(hang)).map(|hang| hang.0).collect();
            incidents.retain(|it| it.kind() != IncidentKind::Hang || !missed.contains(&it.began_unix_ms));
        }
        incidents
    }

    fn forget(&mut self, field: &str) {
        let mut stored = serde_json::to_value(&self.ledger).unwrap();
        stored.as_object_mut().unwrap().remove(field);
        self.ledger = serde_json::from_value(stored).unwrap();
    }
}

/// The largest error of a part, in percentage points. Under blindness, only an overstated known part is an error.
fn error_points(seed: u64, blindness: Option<Blindness>, bug: Option<Bug>) -> f64 {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let stride = [None, None, None, Some(1), Some(20)][rng.random_range(0..5)];
    let step_ms = [25, 200, 1_000, 2_000][rng.random_range(0..4)];
    let mut world = World {
        rng,
        blindness,
        bug,
        stride,
        step_ms,
        highest_step: 0,
        saved_step: 0,
        truth: Split::default(),
        true_repeated_steps: 0,
        ledger: Ledger::default(),
        totals: Totals::default(),
    };
    let mut now = START;
    for epoch in 1..=3 {
        now = world.run_attempt(epoch, now) + world.rng.random_range(0..30_000);
    }
    let mut known = Totals::default();
    world.ledger.entries().iter().for_each(|entry| known.add(entry));
    let charged = world.truth.total();
    assert!(known.slots.total() <= charged, "seed {seed}: time counts twice");
    assert_eq!(known.gpus.total(), 8 * known.slots.total(), "seed {seed}");
    let measured = known.slots.completed(charged);
    if bug.is_none() {
        let repeated = world.ledger.repeated_steps();
        assert!(
            repeated == Some(world.true_repeated_steps) || (repeated.is_none() && blindness.is_some()),
            "seed {seed}"
        );
    }
    if blindness.is_none() {
        assert_eq!(world.totals.slots, measured, "seed {seed}: the metrics differ from the ledger");
    }
    let error = |part| {
        let excess = 100.0 * (measured.get(part) as f64 - world.truth.get(part) as f64) / charged as f64;
        match blindness {
            None => excess.abs(),
            Some(_) if part == Part::Unknown => 0.0,
            Some(_) => excess,
        }
    };
    Part::ALL.into_iter().map(error).fold(0.0, f64::max)
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("FIREFLY_SIM_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap())
}

#[test]
fn every_part_is_within_two_points_of_the_truth() {
    let errors = seeds().map(|seed| (error_points(seed, None, None), seed));
    let (error, seed) = errors.max_by(|a, b| a.0.total_cmp(&b.0)).unwrap();
    println!("largest error: {error:.2} points, seed {seed}");
    assert!(error <= MAX_ERROR_POINTS);
}

#[test]
fn unobserved_time_is_never_guessed() {
    for blindness in [Blindness::Outage, Blindness::OldAgent, Blindness::UnknownResumePoint] {
        for seed in seeds().step_by(2) {
            let error = error_points(seed, Some(blindness), None);
            assert!(error <= MAX_ERROR_POINTS, "{blindness:?}, seed {seed}: {error:.2} points");
        }
    }
}

#[test]
fn injected_bugs_are_found() {
    use Bug::*;
    for bug in
        [HangCountsAsCheckpoint, StallsInTurnCountOnce, SlowLoaderCountsTwice, HistoryIsLost, StrideIsIgnored]
    {
        assert!((0..200).any(|seed| error_points(seed, None, Some(bug)) > MAX_ERROR_POINTS), "{bug:?}");
    }
    let is_found =
        |seed| error_points(seed, Some(Blindness::Outage), Some(OutageIsUnnoticed)) > MAX_ERROR_POINTS;
    assert!((0..500).any(is_found));
}
