//! Seeded simulations of jobs, healthy and with a fault at a random rank and step.

mod cluster;
mod training;
mod waiting;

use self::cluster::{Action, COLLECTIVE_LINE, Cluster, EPOCH_UNIX_MS, FAULT_LINE, Setup, WORKER_LINE, pid};
use self::training::{Slowdown, Training};
use crate::bugs::{Bug, INJECTED};
use crate::{Outcome, Output};
use firefly_proto::scheduler::{Failure, Incident, IncidentKind, Phase};
use rand::RngExt;

type Check = Result<(), String>;
type Scenario = fn(u64) -> Check;

const SEEDS: u64 = 40;
const NO_PHASE: Phase = Phase::Unspecified;
const MAX_DETECTION_MS: u64 = 60_000;
/// From the report of an idle trainer to its restart.
const MAX_WARNING_MS: u64 = 100_000;
/// A new scheduler knows times only from reports, which are up to 8 s late. It also allows for drift.
const MAX_CLOCK_ERROR_MS: u64 = 8_100;
const MAX_DETECTION_STEPS: u64 = 100;

macro_rules! ensure {
    ($condition:expr, $cluster:expr) => {
        if !$condition {
            let (setup, incidents) = ($cluster.setup, $cluster.incidents());
            return Err(format!("not {}: {setup:?} {incidents:#?}", stringify!($condition)));
        }
    };
}
use ensure;

/// `FIREFLY_SEED` runs one seed. `FIREFLY_SIM_SEEDS` sets their number, and `FIREFLY_SIM_FROM` the first.
fn run(scenario: Scenario) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = number("FIREFLY_SIM_FROM").unwrap_or(0);
    let seeds = number("FIREFLY_SEED")
        .map_or(first..first + number("FIREFLY_SIM_SEEDS").unwrap_or(SEEDS), |seed| seed..seed + 1);
    let failures: Vec<_> = seeds.filter_map(|seed| Some((seed, scenario(seed).err()?))).collect();
    if let Some((seed, error)) = failures.first() {
        let all =
            Vec::from_iter(failures.iter().map(|(seed, error)| (seed, error.split(": ").next().unwrap())));
        panic!("the seeds {all:?} failed; FIREFLY_SEED={seed} replays the first: {error}");
    }
}

fn restarts(cluster: &Cluster) -> Vec<(u64, Option<u32>)> {
    let restart = |(ms, output): &(u64, Output)| match output {
        Output::Restart { node, .. } => Some((*ms, *node)),
        _ => None,
    };
    cluster.outputs.iter().filter_map(restart).collect()
}

fn healthy_training(seed: u64) -> Check {
    let mut job = Training::new(seed, seed.is_multiple_of(2));
    job.cluster.setup.has_old_agent = seed % 10 == 9;
    job.timing_period = [1, 1, 1, 1, 2, 4, 4][seed as usize % 7];
    job.noise = if seed % 3 == 1 { 0.5 } else { job.noise };
    if seed.is_multiple_of(3) {
        job.make_pipeline();
    } else if seed % 4 == 1 {
        job.make_overloaded();
    }
    job.start();
    for _ in 0..3 {
        let steps = job.cluster.rng.random_range(20..150);
        job.train(steps);
        job.interlude();
        // The sequences get longer.
        job.step_ms *= 1.2;
    }
    ensure!(job.cluster.incidents().is_empty(), job.cluster);
    Ok(())
}

/// Steps that take minutes on a GPU show no progress in between, also in the first steps of a later attempt.
fn slow_steps(seed: u64) -> Check {
    let mut job = Training::new(seed, false);
    let step_ms = job.cluster.rng.random_range(45_000..120_000);
    for _ in 0..2 {
        job.start();
        for _ in 0..4 {
            job.step_ms = 100.0;
            job.train(1);
            // The sample is that of the whole step.
            for samples in job.cluster.processes.iter_mut().filter_map(|p| p.trainer.samples.as_mut()) {
                samples.total_us.iter_mut().for_each(|us| *us = step_ms * 1_000);
            }
            job.cluster.run(step_ms, |_| (Action::Wait, NO_PHASE));
        }
        let outputs = job.cluster.diagnosis.finish(Outcome::Other, job.cluster.now());
        job.cluster.apply(outputs);
        job.cluster.start_attempt();
    }
    ensure!(job.cluster.incidents().is_empty(), job.cluster);
    Ok(())
}

fn hang(seed: u64) -> Check {
    const FAULTS: [(Action, &str, u32); 8] = [
        (Action::Sleep, "code", FAULT_LINE),
        (Action::Spin, "code", FAULT_LINE),
        (Action::WaitForLoader, "loader", WORKER_LINE),
        (Action::WaitForFile, "file", FAULT_LINE),
        (Action::Kernel, "kernel", FAULT_LINE),
        (Action::Stopped, "stopped", FAULT_LINE),
        (Action::WaitInNext, "skipped-collective", COLLECTIVE_LINE),
        (Action::Exited, "exited", COLLECTIVE_LINE),
    ];
    let is_unreliable = seed % 5 == 4;
    let mut job = Training::new(seed, is_unreliable);
    job.cluster.settings.restarts = true;
    job.cluster.background_bytes_per_ms = job.cluster.rng.random_range(1..20);
    job.start();
    job.train(20);
    job.interlude();
    // A hang that ends must not delay the report of the next.
    for round in 0..2 {
        let steps = job.cluster.rng.random_range(if is_unreliable { 300..400 } else { 30..80 });
        job.train(steps);
        let (process, began_ms) = (job.any_process(), job.cluster.ms);
        let (action, cause, line) = FAULTS[(seed as usize + round * 3) % FAULTS.len()];
        let ms = if is_unreliable { 900_000 } else { MAX_DETECTION_MS };
        job.cluster.run(ms, |p| (if p == process { action } else { Action::Wait }, NO_PHASE));
        let cluster = &job.cluster;
        ensure!(cluster.incidents().len() == round + 1, cluster);
        let found = &cluster.incidents()[round];
        ensure!((found.kind(), found.cause.as_str()) == (IncidentKind::Hang, cause), cluster);
        ensure!(found.process_rank == Some(process as u32) && found.pid == pid(process), cluster);
        ensure!(found.node_id == Some(cluster.node_of(process)), cluster);
        ensure!(found.location.starts_with(&format!("train.py:{line} ")), cluster);
        ensure!(
            found.ended_unix_ms == 0
                && found.began_unix_ms.abs_diff(EPOCH_UNIX_MS + began_ms) < MAX_CLOCK_ERROR_MS,
            cluster
        );
        if round == 0 {
            let node = found.node_id;
            job.cluster.run(MAX_WARNING_MS, |p| (if p == process { action } else { Action::Wait }, NO_PHASE));
            let cluster = &job.cluster;
            let saved = cluster.outputs.iter().position(|(_, o)| matches!(o, Output::SaveStacks(_)));
            let restart = cluster.outputs.iter().position(|(_, o)| matches!(o, Output::Restart { .. }));
            let is_certain = action != Action::Spin || is_unreliable;
            ensure!(
                saved.is_some() && restart.is_some() == is_certain && (saved < restart || !is_certain),
                cluster
            );
            ensure!(restarts(cluster).iter().all(|(_, avoided)| *avoided == node), cluster);
        }
        if is_unreliable {
            break;
        }
    }
    job.train(if is_unreliable { 1_500 } else { 100 });
    ensure!(job.cluster.incidents().iter().all(|hang| hang.ended_unix_ms > 0), job.cluster);
    Ok(())
}

fn on_rank_0(action: Action) -> impl Fn(usize) -> (Action, Phase) {
    move |process| (if process == 0 { action } else { Action::Wait }, NO_PHASE)
}

/// An outage of fs3 is neither a hang nor a lack of progress, and does not hide a later hang.
fn storage_outage(seed: u64) -> Check {
    let mut job = Training::new(seed, false);
    job.train(100);
    job.cluster.has_storage_outage = true;
    job.cluster
        .run(200_000, on_rank_0(if seed.is_multiple_of(2) { Action::WaitForFile } else { Action::Kernel }));
    let cluster = &job.cluster;
    let activity = cluster.outputs.iter().rfind(|(_, output)| matches!(output, Output::Activity { .. }));
    ensure!(cluster.incidents().is_empty() && cluster.diagnosis.storage_wait().is_some(), cluster);
    ensure!(activity.is_some_and(|(ms, _)| ms + 10_000 > cluster.ms), cluster);
    job.cluster.has_storage_outage = false;
    job.train(100);
    job.cluster.run(MAX_DETECTION_MS, on_rank_0(Action::WaitForLoader));
    ensure!(job.cluster.incidents().len() == 1, job.cluster);
    Ok(())
}

/// A silent pause looks like a hang only once, and does not delay the report of a hang elsewhere.
fn regular_pause(seed: u64) -> Check {
    let mut job = Training::new(seed, false);
    let pause_ms = job.cluster.rng.random_range(60_000..200_000);
    let action = if seed.is_multiple_of(2) { Action::Sleep } else { Action::Spin };
    for round in 0..4 {
        job.train(100);
        job.cluster.run(pause_ms + round * 10_000, on_rank_0(action));
    }
    job.train(100);
    let is_withdrawn = |hang: &Incident| hang.lines.iter().any(|line| line.contains("no longer a hang"));
    ensure!(matches!(job.cluster.incidents(), [hang] if is_withdrawn(hang)), job.cluster);
    job.cluster.run(MAX_DETECTION_MS, on_rank_0(Action::WaitForLoader));
    ensure!(job.cluster.incidents().len() == 2, job.cluster);
    Ok(())
}

/// A rank stays in one function for long enough to be reported, and then works visibly.
fn work_after_report(seed: u64) -> Check {
    let mut job = Training::new(seed, false);
    job.cluster.settings.restarts = true;
    let work = [Action::Compute, Action::RunChild, Action::Write, Action::Print][seed as usize % 4];
    job.train(100);
    job.cluster.run(MAX_DETECTION_MS, on_rank_0(if work == Action::Print { work } else { Action::Spin }));
    job.cluster.run(1_000_000, on_rank_0(work));
    ensure!(restarts(&job.cluster).is_empty(), job.cluster);
    let is_ended = |hang: &Incident| hang.ended_unix_ms > 0;
    ensure!(
        work != Action::Write || matches!(job.cluster.incidents(), [hang] if is_ended(hang)),
        job.cluster
    );
    job.cluster.run(MAX_DETECTION_MS + MAX_WARNING_MS, on_rank_0(Action::WaitForFile));
    ensure!(restarts(&job.cluster).len() == 1, job.cluster);
    Ok(())
}

fn straggler(seed: u64) -> Check {
    let mut job = Training::new(seed, false);
    let largest_stage = (seed % 5 == 4).then(|| job.make_pipeline());
    job.timing_period = [1, 1, 1, 1, 2, 4, 4][seed as usize % 7];
    // Fewer samples give the same precision only with less noise.
    job.noise /= (job.timing_period as f64).sqrt();
    job.noise /= if largest_stage.is_some() { 2.0 } else { 1.0 };
    job.start();
    for round in 0..2 {
        let steps =
            job.cluster.rng.random_range(if round == 0 && largest_stage.is_none() { 0..60 } else { 80..120 });
        job.train(steps);
        let process = largest_stage.unwrap_or_else(|| job.any_process());
        let cause = ["data", "gc", "computation", "node"][(seed as usize + round) % 4];
        (job.slowdown, job.lost_ms) = (Some(Slowdown { process, cause }), 0.0);
        let onset = job.steps;
        job.train(150);
        job.slowdown = None;
        job.train(80);
        let cluster = &job.cluster;
        ensure!(cluster.incidents().len() == round + 1, cluster);
        let found = &cluster.incidents()[round];
        ensure!((found.process_rank, found.cause.as_str()) == (Some(process as u32), cause), cluster);
        ensure!(found.step <= Some(onset + MAX_DETECTION_STEPS) && found.ended_unix_ms > 0, cluster);
        ensure!((0.12..0.26).contains(&found.slowdown), cluster);
        ensure!((0.75..1.25).contains(&(found.lost_ms as f64 / job.lost_ms)), cluster);
    }
    Ok(())
}

/// One process raises an exception or is killed. Its peers fail too, and their clocks may show an earlier time.
fn crash(seed: u64) -> Check {
    let mut job = Training::new(seed, false);
    job.cluster.setup.has_launcher = false;
    job.cluster.start_attempt();
    let steps = job.cluster.rng.random_range(1..50);
    job.train(steps);
    let (culprit, is_killed) = (job.any_process(), seed.is_multiple_of(3));
    let cluster = &mut job.cluster;
    let (now, count) = (cluster.now(), cluster.processes.len());
    let first = cluster.rng.random_range(0..count);
    for process in (0..count).map(|offset| (first + offset) % count) {
        let is_culprit = process == culprit;
        cluster.processes[process].failure = (!is_culprit || !is_killed).then(|| Failure {
            pid: pid(process),
            process_rank: Some(process as u32),
            unix_ns: (now.unix_ms - cluster.rng.random_range(0..50)) * 1_000_000,
            exception: if is_culprit { "ValueError: bad batch" } else { "RuntimeError: Connection reset" }
                .into(),
            is_communication: !is_culprit,
            step: Some(steps),
            ..Failure::default()
        });
        let report = cluster.report(process);
        cluster.diagnosis.report(&report, now);
        cluster.diagnosis.exited(process as u32, Some("failed".into()));
        cluster.diagnosis.ending(now);
    }
    ensure!(cluster.diagnosis.failure_step() == Some(steps), cluster);
    cluster.diagnosis.finish(Outcome::RankFailed, now);
    let cause = if is_killed { "exit" } else { "exception" };
    let is_right =
        |found: &Incident| (found.process_rank, found.cause.as_str()) == (Some(culprit as u32), cause);
    ensure!(matches!(cluster.incidents(), [found] if is_right(found)), cluster);
    Ok(())
}

fn without_probe(seed: u64, program: &'static str) -> Cluster {
    Cluster::new(seed, |rng| Setup {
        nodes: rng.random_range(1..=3),
        processes_per_node: 1,
        has_launcher: false,
        is_nccl: rng.random_bool(0.5),
        has_probe: false,
        program,
        is_unreliable: false,
        has_old_agent: false,
    })
}

/// `sleep`, a server, a notebook and a silent computation, all without a probe.
fn healthy_program(seed: u64) -> Check {
    let (program, work_ms, action) = [
        ("sleep", 30_000, Action::Sleep),
        ("ff", 30_000, Action::Sleep),
        ("python", 0, Action::Sleep),
        ("python", 60_000, Action::Serve),
        ("solver", 60_000, Action::Spin),
        ("jupyter", 60_000, Action::Sleep),
    ][seed as usize % 5];
    let mut cluster = without_probe(seed, program);
    cluster.setup.is_unreliable = true;
    cluster.settings.is_interactive = program == "jupyter";
    cluster.run(work_ms, |_| (Action::Compute, NO_PHASE));
    cluster.run(1_000_000, |_| (action, NO_PHASE));
    ensure!(cluster.incidents().is_empty(), cluster);
    let activity = cluster.outputs.iter().rfind(|(_, output)| matches!(output, Output::Activity { .. }));
    ensure!(activity.is_some_and(|(ms, _)| *ms > 500_000) == (action == Action::Spin), cluster);
    Ok(())
}

/// A JAX or C program in which one rank is stopped, or in which all become idle.
fn hung_program(seed: u64) -> Check {
    let mut cluster = without_probe(seed, if seed.is_multiple_of(2) { "python" } else { "solver" });
    let process = cluster.rng.random_range(0..cluster.processes.len());
    let (action, cause) =
        if cluster.setup.is_nccl { (Action::Stopped, "stopped") } else { (Action::Sleep, "inactive") };
    cluster.settings.restarts = true;
    cluster.run(40_000, |_| (Action::Compute, NO_PHASE));
    cluster.run(MAX_DETECTION_MS + 5_000, |p| (if p == process { action } else { Action::Wait }, NO_PHASE));
    ensure!(matches!(cluster.incidents(), [found] if found.cause == cause), cluster);
    let is_certain = action == Action::Stopped;
    ensure!(!is_certain || cluster.incidents()[0].process_rank == Some(process as u32), cluster);
    cluster.run(25_000, |p| (if p == process { action } else { Action::Wait }, NO_PHASE));
    ensure!(restarts(&cluster).len() == usize::from(is_certain), cluster);
    cluster.run(300_000, |p| (if p == process { action } else { Action::Wait }, NO_PHASE));
    ensure!(restarts(&cluster).len() == 1 && cluster.incidents().len() == 1, cluster);
    Ok(())
}

#[test]
fn healthy_jobs_have_no_incidents() {
    [healthy_training, slow_steps, healthy_program, storage_outage].into_iter().for_each(run);
}

#[test]
fn hangs_are_located_within_a_minute() {
    [hang, hung_program].into_iter().for_each(run);
}

#[test]
fn a_job_that_works_is_not_restarted() {
    run(work_after_report);
}

#[test]
fn stragglers_are_named_within_100_steps() {
    run(straggler);
}

#[test]
fn a_crash_names_the_first_exception() {
    run(crash);
}

#[test]
fn regression_seeds_pass() {
    let scenarios: [(Scenario, &[u64]); 3] = [
        (healthy_training, &[126, 349, 793, 1098, 3192, 13752]),
        (hang, &[64, 1069, 17737]),
        (straggler, &[524, 1764, 2835, 7410]),
    ];
    for (scenario, seeds) in scenarios {
        seeds.iter().for_each(|seed| assert_eq!(scenario(*seed), Ok(()), "{seed}"));
    }
}

#[test]
fn every_injected_bug_is_found() {
    let bugs: [(Bug, Scenario); 22] = [
        (Bug::RareTimingsIgnored, straggler),
        (Bug::HelpersIgnored, waiting::long_work),
        (Bug::BurstsAreWork, waiting::hidden_hang),
        (Bug::OnlyStepsAreProgress, healthy_training),
        (Bug::MissingReportsAreSilence, healthy_training),
        (Bug::PhasesIgnored, healthy_training),
        (Bug::IoIgnored, healthy_training),
        (Bug::StorageWaitsIgnored, storage_outage),
        (Bug::SlowTransfersIgnored, healthy_training),
        (Bug::OverloadIgnored, healthy_training),
        (Bug::PausesNotLearnt, regular_pause),
        (Bug::WorkIsRestarted, work_after_report),
        (Bug::StackChangesIgnored, waiting::computation),
        (Bug::PipelineStagesCompared, healthy_training),
        (Bug::NoiseIgnored, healthy_training),
        (Bug::StepTimeIgnored, slow_steps),
        (Bug::ServersHang, healthy_program),
        (Bug::SpinningWaitIsWork, hang),
        (Bug::LoaderWorkersIgnored, hang),
        (Bug::QueueOrderIgnored, hang),
        (Bug::WaitIsOwnTime, straggler),
        (Bug::FollowUpErrorsCount, crash),
    ];
    let is_missed = |(bug, scenario): &(Bug, Scenario)| {
        INJECTED.set(Some(*bug));
        (0..SEEDS).all(|seed| scenario(seed).is_ok())
    };
    let missed: Vec<Bug> = bugs.into_iter().filter(is_missed).map(|(bug, _)| bug).collect();
    assert_eq!(missed, []);
}

#[test]
fn idle_gpus_are_reported_until_they_are_used() {
    let mut cluster = without_probe(0, "sleep");
    (cluster.setup.is_nccl, cluster.settings.idle_gpus_timeout_ms) = (true, 100_000);
    cluster.run(200_000, |p| (if p == 0 { Action::Spin } else { Action::Sleep }, NO_PHASE));
    cluster.run(90_000, |_| (Action::Sleep, NO_PHASE));
    assert_eq!(cluster.incidents(), []);
    cluster.run(300_000, |_| (Action::Sleep, NO_PHASE));
    assert!(
        matches!(cluster.incidents(), [idle] if idle.kind() == IncidentKind::IdleGpus && idle.ended_unix_ms == 0)
    );
    cluster.run(10_000, |_| (Action::Spin, NO_PHASE));
    assert!(cluster.incidents()[0].ended_unix_ms > 0);
    // GPUs that cannot be measured are not idle.
    cluster.setup.is_nccl = false;
    cluster.run(300_000, |_| (Action::Sleep, NO_PHASE));
    assert_eq!(cluster.incidents().len(), 1);
}

#[test]
fn the_first_non_finite_value_is_reported_once() {
    let mut job = Training::new(1, false);
    job.train(30);
    job.cluster.processes[1].trainer.non_finite_step = Some(30);
    job.train(100);
    job.cluster.processes[0].trainer.non_finite_step = Some(31);
    job.train(100);
    let found: Vec<_> = job.cluster.incidents().iter().map(|i| (i.kind(), i.process_rank, i.step)).collect();
    assert_eq!(found, [(IncidentKind::NonFinite, Some(1), Some(30))]);
}

#[test]
fn a_chosen_timeout_replaces_the_learnt_one() {
    for (timeout_ms, reports) in [(10_000, 1), (200_000, 0)] {
        let mut job = Training::new(2, false);
        job.cluster.settings.hang_timeout_ms = timeout_ms;
        job.start();
        job.train(50);
        job.cluster.run(if reports == 1 { 25_000 } else { 190_000 }, |p| {
            (if p == 0 { Action::Sleep } else { Action::Wait }, NO_PHASE)
        });
        assert_eq!(job.cluster.incidents().len(), reports);
    }
}

#[test]
fn a_regular_long_pause_is_learnt() {
    run(regular_pause);
}

#[test]
fn a_pause_that_has_ended_an_attempt_gets_more_time_in_the_next() {
    let mut job = Training::new(3, false);
    job.cluster.settings.restarts = true;
    job.train(100);
    job.cluster.run(MAX_DETECTION_MS + MAX_WARNING_MS, on_rank_0(Action::Sleep));
    let outputs = job.cluster.diagnosis.finish(Outcome::Other, job.cluster.now());
    job.cluster.apply(outputs);
    job.cluster.start_attempt();
    job.train(100);
    job.cluster.run(350_000, on_rank_0(Action::Sleep));
    assert_eq!(restarts(&job.cluster).len(), 1);
    job.cluster.run(40_000, on_rank_0(Action::Sleep));
    assert_eq!(restarts(&job.cluster).len(), 2);
}

#[test]
fn a_chosen_timeout_restarts_a_spinning_job_but_no_working_one() {
    for (action, expected) in [(Action::Spin, 1), (Action::Compute, 0), (Action::RunChild, 0)] {
        let mut job = Training::new(6, false);
        (job.cluster.settings.restarts, job.cluster.settings.hang_timeout_ms) = (true, 20_000);
        job.train(100);
        job.cluster.run(MAX_DETECTION_MS, on_rank_0(action));
        assert_eq!(restarts(&job.cluster).len(), expected, "{action:?}");
    }
}

#[test]
fn the_step_of_a_failure_is_unknown_if_the_job_may_have_resumed_unseen() {
    for (resumed_step, expected) in [(Some(0), None), (None, None), (Some(500), Some(520))] {
        let mut job = Training::new(4, false);
        job.train(20);
        for process in &mut job.cluster.processes {
            (process.trainer.resumed_step, process.trainer.checkpoint) =
                (resumed_step, Some(Default::default()));
        }
        job.cluster.run(6_000, |_| (Action::Sleep, NO_PHASE));
        assert_eq!(job.cluster.diagnosis.failure_step(), expected);
    }
}

/// A job can write anything into its status file.
#[test]
fn extreme_reports_cause_no_panic() {
    for seed in 0..20 {
        let mut job = Training::new(seed, false);
        for _ in 0..30 {
            job.train(10);
            let process = job.any_process();
            let Cluster { rng, processes, .. } = &mut job.cluster;
            let mut value = || [0, 1, u64::MAX - 1, u64::MAX, 1 << 63][rng.random_range(0..5)];
            let trainer = &mut processes[process].trainer;
            (trainer.resumed_step, trainer.non_finite_step) = (Some(value()), Some(value()));
            (trainer.world_size, trainer.process_rank) = (value() as u32, value() as u32);
            if let Some(samples) = &mut trainer.samples {
                samples.first = if seed < 10 { value() } else { samples.first };
                for list in [&mut samples.total_us, &mut samples.wait_us, &mut samples.gc_us] {
                    list.iter_mut().for_each(|us| *us = value());
                }
            }
            processes[process].failure = Some(Failure { unix_ns: value(), ..Failure::default() });
        }
        job.cluster.run(100_000, |_| (Action::Wait, NO_PHASE));
        job.cluster.diagnosis.finish(Outcome::RankFailed, job.cluster.now());
    }
}

#[test]
fn an_evaluation_in_a_child_process_is_no_hang() {
    let mut job = Training::new(5, false);
    job.train(50);
    job.cluster.run(200_000, |p| (if p == 0 { Action::RunChild } else { Action::Wait }, NO_PHASE));
    assert_eq!(job.cluster.incidents(), []);
}

#[test]
fn a_program_that_hangs_after_few_reported_steps_is_found() {
    for (program, hang_timeout_ms) in [("python", 0), ("sleep", 5_000)] {
        let mut cluster = without_probe(0, program);
        (cluster.settings.hang_timeout_ms, cluster.setup.is_nccl) = (hang_timeout_ms, false);
        cluster.run(3_000, |_| (Action::Sleep, NO_PHASE));
        cluster.reported_steps = 3;
        cluster.run(MAX_DETECTION_MS, |_| (Action::Sleep, NO_PHASE));
        assert_eq!(cluster.incidents().len(), 1, "{program}");
    }
}

#[test]
fn neither_an_old_traceback_nor_a_launcher_is_blamed_for_a_crash() {
    for (exception, age_ms, crashes) in
        [("KeyError", 100, 1), ("KeyError", 6_000, 0), ("ChildFailedError", 100, 0)]
    {
        let mut cluster = without_probe(0, "python");
        let (now, location) = (cluster.now(), "a.py:1 in main".into());
        let unix_ns = (now.unix_ms - age_ms) * 1_000_000;
        cluster.processes[0].failure =
            Some(Failure { unix_ns, exception: exception.into(), location, ..Failure::default() });
        let report = cluster.report(0);
        cluster.diagnosis.report(&report, now);
        cluster.diagnosis.finish(Outcome::RankFailed, now);
        assert_eq!(cluster.incidents().len(), crashes, "{exception} after {age_ms} ms");
    }
}
