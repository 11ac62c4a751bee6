//! Cases that the simulation does not generate.

use super::*;
use firefly_proto::scheduler::{Failure, Phase, RankActivity, ReportedStep, StepSamples, Trainer};

const SHARE: Share = Share { slots: 1, gpus: 0, released_at: None };

/// One rank whose times count from 0.
#[derive(Default)]
struct Bench {
    ledger: Ledger,
    totals: Totals,
    placed: u64,
}

impl Bench {
    fn begin(&mut self, placed: u64) {
        self.placed = placed;
        self.ledger.begin_attempt(self.ledger.epoch() + 1, placed, vec![SHARE], true);
    }

    fn report(&mut self, activity: RankActivity) -> Option<Resumption> {
        let activity = RankActivity { epoch: self.ledger.epoch(), ..activity };
        self.ledger.observe(
            &activity,
            &[],
            || vec![SHARE],
            self.placed + activity.uptime_ms,
            &mut self.totals,
        )
    }

    fn end(&mut self, run_ms: u64, end: AttemptEnd) {
        let end = AttemptEnd { at: self.placed + run_ms, run_ms, ..end };
        self.ledger.end_attempt(end, &[], Vec::new(), &mut self.totals);
    }

    fn seconds(&self) -> Vec<(Part, u64)> {
        let parts = Part::ALL.into_iter().map(|part| (part, self.totals.slots.get(part) / 1_000));
        parts.filter(|(_, seconds)| *seconds > 0).collect()
    }
}

/// A trainer whose steps take one second each.
fn trainer(pid: u32, first_s: u64, resumed_step: u64, steps: u64) -> Trainer {
    let (first_step_at_ms, last_step_at_ms) = (first_s * 1_000, (first_s + steps) * 1_000);
    Trainer {
        pid,
        steps,
        resumed_step: Some(resumed_step),
        first_step_at_ms,
        last_step_at_ms,
        ..Trainer::default()
    }
}

fn activity(uptime_s: u64, is_final: bool, trainers: &[Trainer]) -> RankActivity {
    RankActivity {
        uptime_ms: uptime_s * 1_000,
        is_final,
        trainers: trainers.to_vec(),
        ..RankActivity::default()
    }
}

#[test]
fn a_script_that_reports_its_steps_repeats_those_after_its_checkpoint() {
    let script = |first: u64, last: u64| RankActivity {
        first_reported_step: Some(ReportedStep { step: first, at_ms: 1_000 }),
        reported_step: Some(ReportedStep { step: last, at_ms: (last - first + 1) * 1_000 }),
        ..activity(last - first + 1, true, &[])
    };
    let mut bench = Bench::default();
    bench.begin(0);
    assert_eq!(bench.report(script(1, 10)), None);
    bench.end(10_000, AttemptEnd::default());
    bench.begin(20_000);
    assert_eq!(
        bench.report(script(3, 12)),
        Some(Resumption { step: Some(2), repeated_steps: 8, is_lower_bound: false })
    );
    bench.end(10_000, AttemptEnd::default());
    assert_eq!(bench.seconds(), [(Part::Productive, 12), (Part::Repeated, 8)]);
    assert_eq!((bench.ledger.repeated_steps(), bench.ledger.lacks_probe()), (Some(8), true));
}

#[test]
fn a_restart_inside_an_attempt_repeats_steps_and_another_model_does_not() {
    for (failure, expected) in [
        (Some(Failure::default()), &[(Part::Productive, 12), (Part::Startup, 8), (Part::Repeated, 10)][..]),
        (None, &[(Part::Productive, 22), (Part::Startup, 8)]),
    ] {
        let mut bench = Bench::default();
        bench.begin(0);
        bench.report(RankActivity { failure, ..activity(14, false, &[trainer(1, 3, 0, 10)]) });
        bench.report(activity(30, true, &[trainer(2, 18, 0, 12), trainer(1, 3, 0, 10)]));
        bench.end(30_000, AttemptEnd::default());
        assert_eq!(bench.seconds(), expected);
    }
}

#[test]
fn the_time_of_unrelated_parallel_trainers_is_unknown() {
    let mut bench = Bench::default();
    bench.begin(0);
    let other = |steps| Trainer { process_rank: 1, world_size: 1, ..trainer(2, 3, 0, steps) };
    bench.report(activity(4, false, &[trainer(1, 3, 0, 1), other(1)]));
    bench.report(activity(50, true, &[trainer(1, 3, 0, 47), other(5)]));
    bench.end(50_000, AttemptEnd::default());
    assert_eq!(bench.seconds(), [(Part::Productive, 1), (Part::Startup, 3), (Part::Unknown, 46)]);
}

#[test]
fn a_wait_for_data_counts_only_as_far_as_it_delays_the_step() {
    // Each of two ranks waits 400 ms for data in every second step. Communication takes 50 ms.
    let data_seconds = |peer_computation_ms: u64, world_size| {
        let rank = |process_rank: u32| {
            let column = |stalled: u64, other: u64| {
                (0..40)
                    .map(|step| if step % 2 == process_rank { stalled * 1_000 } else { other * 1_000 })
                    .collect()
            };
            let (data_us, wait_us) = (column(400, 0), column(50, 450 - peer_computation_ms));
            let samples = Some(StepSamples { first: 1, data_us, wait_us, ..StepSamples::default() });
            Trainer {
                process_rank,
                world_size,
                data_us: 8_000_000,
                samples,
                ..trainer(process_rank, 0, 0, 40)
            }
        };
        let later =
            Trainer { samples: Some(StepSamples::default()), steps: 50, last_step_at_ms: 50_000, ..rank(0) };
        let mut bench = Bench::default();
        bench.begin(0);
        bench.report(activity(40, false, &[rank(0), rank(1)]));
        bench.report(activity(50, true, &[later]));
        bench.totals.slots.get(Part::Data) / 1_000
    };
    assert_eq!([data_seconds(0, 2), data_seconds(100, 2)], [16, 12]);
    assert_eq!(data_seconds(100, 3), 12, "the third rank's samples are lost");
}

#[test]
fn a_lost_node_is_blamed_for_the_restart_and_may_have_made_more_steps() {
    let mut bench = Bench::default();
    bench.begin(0);
    bench.report(activity(12, false, &[trainer(1, 2, 0, 10)]));
    bench.end(17_000, AttemptEnd { failed_node: Some(7), ..AttemptEnd::default() });
    bench.begin(20_000);
    let resumption = bench.report(activity(23, true, &[trainer(1, 3, 6, 20)]));
    assert_eq!(resumption, Some(Resumption { step: Some(6), repeated_steps: 4, is_lower_bound: true }));
    bench.end(23_000, AttemptEnd::default());
    let blamed = bench.ledger.entries().iter().filter(|entry| entry.node == Some(7));
    let blamed: Vec<_> = blamed.map(|entry| (entry.part, entry.slot_ms)).collect();
    assert_eq!(blamed, [(Part::Startup, 3_000), (Part::Repeated, 4_000)]);
    assert_eq!((bench.totals.slots.get(Part::Unknown), bench.ledger.repeated_steps()), (10_000, None));
}

#[test]
fn the_time_after_the_last_step_has_the_cause_that_is_known() {
    let saving =
        Trainer { phase: Phase::Checkpoint.into(), phase_since_at_ms: 11_000, ..trainer(1, 0, 0, 10) };
    for (trainer, is_hang, tail) in [
        (trainer(1, 0, 0, 10), false, &[(Part::Unknown, 30)][..]),
        (trainer(1, 0, 0, 10), true, &[(Part::Hang, 30)]),
        (saving, false, &[(Part::Checkpoint, 29), (Part::Unknown, 1)]),
    ] {
        let mut bench = Bench::default();
        bench.begin(0);
        bench.report(activity(40, true, &[trainer]));
        bench.end(40_000, AttemptEnd { is_hang, ..AttemptEnd::default() });
        assert_eq!(bench.seconds(), [&[(Part::Productive, 10)], tail].concat());
    }
}

#[test]
fn time_is_split_at_midnight_and_ends_when_a_node_is_released() {
    let (mut ledger, midnight) = (Ledger::default(), 86_400_000);
    let shares = vec![SHARE, Share { slots: 2, gpus: 8, released_at: Some(midnight + 1_000) }];
    ledger.begin_attempt(1, midnight - 4_000, shares.clone(), true);
    let report = RankActivity { epoch: 1, ..activity(10, false, &[trainer(1, 0, 0, 10)]) };
    ledger.observe(&report, &[], || shares, midnight + 6_000, &mut Totals::default());
    let days: Vec<_> =
        ledger.entries().iter().map(|entry| (entry.day, entry.slot_ms, entry.gpu_ms)).collect();
    assert_eq!(days, [(0, 12_000, 32_000), (1, 8_000, 8_000)]);
}

#[test]
fn the_parts_add_up_to_any_charge() {
    let mut split = Split::default();
    split.add(Part::Productive, 70);
    split.add(Part::Data, 11);
    assert!((0..200).all(|charged| split.completed(charged).total() == charged));
    assert_eq!(split.completed(100).get(Part::Unknown), 19);
}

/// A job writes its own status files and step reports, so any value can arrive.
#[test]
fn extreme_reports_stay_within_the_allocated_time() {
    use rand::{RngExt, SeedableRng};
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    for _ in 0..200 {
        let mut bench = Bench::default();
        for placed in [0, 100_000] {
            bench.begin(placed);
            for uptime_s in 1..10 {
                let mut any = || [0, 1, 3_000, 7_000, u64::MAX - 1, u64::MAX][rng.random_range(0..6)];
                let mut step = || Some(ReportedStep { step: any(), at_ms: any() }).filter(|it| it.step != 1);
                let (first_reported_step, reported_step, reported_checkpoint) = (step(), step(), step());
                let trainer = Trainer {
                    checkpoint: step(),
                    pid: u32::from(any() == 0),
                    steps: any(),
                    resumed_step: Some(any()).filter(|step| *step != 1),
                    first_step_at_ms: any(),
                    last_step_at_ms: any(),
                    last_progress_at_ms: any(),
                    phase: Phase::Data.into(),
                    phase_since_at_ms: any(),
                    data_us: any(),
                    checkpoint_us: any(),
                    ..Trainer::default()
                };
                bench.report(RankActivity {
                    first_reported_step,
                    reported_step,
                    reported_checkpoint,
                    step_reports: any(),
                    reported_checkpoint_ms: any(),
                    ..activity(uptime_s, false, &[trainer])
                });
            }
            bench.end(10_000, AttemptEnd::default());
        }
        assert_eq!(bench.totals.slots.total(), 20_000);
    }
}
