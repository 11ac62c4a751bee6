//! Seeded runs of the mount simulator, in which all nodes must see one coherent file system.

use crate::deterministic::on_own_thread;
use crate::seeds::run_on_all_cores;
use crate::world::{first, variable};
use firefly_sim::mounts::{BUGS, Bug, Options, Outcome, PAUSE_BUGS, SNAPSHOT_BUGS, run};
use std::collections::BTreeMap;

/// States that a run over many seeds must have visited.
const REACHED: &[&str] = &[
    "replies lost",
    "metadata servers killed",
    "deferred creates",
    "deferred renames",
    "deferred renames between directories",
    "creates with staged data",
    "storage requests with a ticket",
    "deferred unlinks",
    "lost deferred changes",
    "short partitions",
    "long partitions",
    "nodes killed",
    "nodes paused",
    "nodes that missed the liveness timeout",
    "requests lost",
    "requests duplicated",
    "inline files moved to their chains",
];

pub(crate) fn simulate(options: Options) -> Outcome {
    on_own_thread(options.seed, || run(options))
}

/// Runs seeds on all cores, and returns the outcomes in order. With a bug, it stops once that is found.
fn run_seeds(seeds: std::ops::Range<u64>, bug: Option<Bug>, clones: bool) -> Vec<(u64, Outcome)> {
    search(seeds, Options { bug, clones, ..Options::default() }, |outcome| {
        bug.is_some() && outcome.violation.is_some()
    })
}

/// Outcomes of seeds on all cores, in order. No new run begins after one that `is_found`.
pub(crate) fn search(
    seeds: std::ops::Range<u64>,
    options: Options,
    is_found: impl Fn(&Outcome) -> bool + Sync,
) -> Vec<(u64, Outcome)> {
    run_on_all_cores(seeds, |seed| simulate(Options { seed, ..options }), is_found)
}

/// More on demand: make sim SEEDS=10000 FROM=500
#[test]
fn promises_to_programs_hold_in_every_run() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let seeds = from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(200);
    all_hold(&run_seeds(seeds, None, false), "", REACHED);
}

/// The same with clones, and with erasure coding of cold files.
#[test]
fn promises_hold_in_runs_with_clones() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let seeds = from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(100);
    all_hold(
        &run_seeds(seeds, None, true),
        "FIREFLY_SIM_CLONES=1 ",
        &["chunks copied on write", "degraded stripes", "unreferenced shared chunks"],
    );
}

/// Two runs of five also have clones and erasure coding.
fn with_snapshots(seed: u64) -> Options {
    Options { seed, snapshots: true, clones: seed % 5 < 2, ..Options::default() }
}

#[test]
fn promises_hold_in_runs_with_snapshots() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let seeds = from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(16);
    all_hold(
        &run_on_all_cores(seeds, |seed| simulate(with_snapshots(seed)), |_| false),
        "FIREFLY_SIM_SNAPSHOTS=1 ",
        &["snapshots taken", "snapshots read again", "snapshots deleted", "files cloned from snapshots"],
    );
}

#[test]
fn every_missing_guard_of_snapshots_is_found() {
    for bug in SNAPSHOT_BUGS {
        let run = |seed| simulate(Options { bug: Some(*bug), ..with_snapshots(seed) });
        let outcomes = run_on_all_cores(0..300, run, |outcome| outcome.violation.is_some());
        let found = outcomes.iter().find_map(|(seed, outcome)| Some((seed, outcome.violation.as_ref()?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("{bug:?} was not found in 300 runs"));
        println!("{bug:?}, seed {seed}: {}", violation.lines().next().unwrap_or_default());
    }
}

#[test]
fn promises_for_deferred_changes_hold_across_pauses() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let seeds = from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(100);
    all_hold(
        &search(seeds, Options { pauses: true, ..Options::default() }, |_| false),
        "FIREFLY_SIM_PAUSES=1 ",
        &[
            "rounds with a loss",
            "rounds without a loss",
            "metadata servers killed",
            "deferred attribute changes of files",
            "deferred directories and symbolic links",
        ],
    );
}

#[test]
fn every_injected_bug_of_the_pause_workload_is_found() {
    for bug in PAUSE_BUGS {
        let options = Options { bug: Some(*bug), pauses: true, ..Options::default() };
        let outcomes = search(0..300, options, |outcome| outcome.violation.is_some());
        let found = outcomes.iter().find_map(|(seed, outcome)| Some((seed, outcome.violation.as_ref()?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("{bug:?} was not found in 300 runs"));
        println!("{bug:?}, seed {seed}: {}", violation.lines().next().unwrap_or_default());
    }
}

/// `settings` selects the workload in the command that replays a seed.
fn all_hold(outcomes: &[(u64, Outcome)], settings: &str, wanted: &[&str]) {
    let mut reached: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut calls, mut unanswered, mut undecided, mut broken) = (0, 0, 0, Vec::new());
    for (seed, outcome) in outcomes {
        calls += outcome.calls;
        unanswered += outcome.unanswered;
        undecided += usize::from(outcome.is_undecided);
        for (what, count) in &outcome.reached {
            *reached.entry(what).or_default() += count;
        }
        if let Some(violation) = &outcome.violation {
            let again = "cargo test -p firefly-sim mounts::replay -- --nocapture";
            broken.push(format!("{violation}\n  replay with: {settings}FIREFLY_SIM_SEED={seed} {again}"));
        }
    }
    println!(
        "{} seeds, {calls} calls, {unanswered} with an unknown result, {undecided} runs undecided, {reached:#?}",
        outcomes.len()
    );
    let report = broken.iter().take(5).cloned().collect::<Vec<_>>().join("\n");
    assert!(
        broken.is_empty(),
        "{} of {} runs violated an invariant:\n{report}",
        broken.len(),
        outcomes.len()
    );
    assert!(undecided * 20 <= outcomes.len(), "too many runs are undecided");
    for what in wanted {
        assert!(reached.contains_key(what), "{what:?} never happened in {} runs", outcomes.len());
    }
}

/// Regression seeds: each exposed a bug in the client, the server or the checker.
#[test]
fn promises_hold_for_regression_seeds() {
    let plain = [14, 63, 716, 735, 1092, 1105, 1423, 2086, 2989, 4774, 22180, 22790, 31152, 38132];
    for (seed, clones) in plain.map(|seed| (seed, false)).into_iter().chain([
        (39, true),
        (293, true),
        (708, true),
        (1432, true),
    ]) {
        let violation = simulate(Options { seed, clones, ..Options::default() }).violation;
        assert!(violation.is_none(), "seed {seed}: {}", violation.unwrap_or_default());
    }
}

#[test]
fn a_seed_replays_its_mounts() {
    let run = |seed| simulate(Options { seed, ..Options::default() });
    for seed in [0, 7] {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
    assert_ne!(run(0).fingerprint, run(1).fingerprint);
}

pub(crate) fn bug() -> Option<Bug> {
    let name = std::env::var("FIREFLY_SIM_BUG").ok()?;
    Some(Bug::named(&name).unwrap_or_else(|| panic!("{name:?} is not one of {BUGS:?}")))
}

/// `FIREFLY_SIM_SEED=7 cargo test -p firefly-sim mounts::replay -- --nocapture`. `FIREFLY_SIM_BUG=StaleName` injects a bug.
#[test]
fn replay() {
    let Some(seed) = variable("FIREFLY_SIM_SEED") else { return };
    tracing_subscriber::fmt().with_max_level(tracing_subscriber::filter::LevelFilter::DEBUG).init();
    let clones = variable("FIREFLY_SIM_CLONES").is_some() || bug().is_some_and(Bug::needs_clones);
    let pauses = variable("FIREFLY_SIM_PAUSES").is_some();
    let options = match variable("FIREFLY_SIM_SNAPSHOTS") {
        Some(_) => with_snapshots(seed),
        None => Options { seed, clones, pauses, ..Options::default() },
    };
    let outcome = simulate(Options { bug: bug(), verbose: true, ..options });
    println!("{} calls, {:#?}", outcome.calls, outcome.reached);
    if let Some(violation) = outcome.violation {
        panic!("seed {seed}: {violation}");
    }
}

const FIRST_SEEDS: &[(&str, u64)] = &[
    ("StaleName", 21),
    ("StaleInode", 72),
    ("OneNumber", 559),
    ("OldEnd", 119),
    ("LateCut", 301),
    ("ChangeTwice", 9),
    ("LongBelief", 497),
    ("SharedLock", 20),
    ("FullHole", 10),
    ("LostMove", 57),
    ("LostName", 16),
    ("EndlessRenewal", 16),
    ("SilentOwnChange", 34),
    ("ReorderedBatch", 17),
    ("LateCommit", 22),
    ("InPlace", 14),
    // Seed 2 finds it too, but the checker needs a hundred times longer for that history.
    ("LostCopy", 73),
    ("SoleHolder", 314),
];

/// `sim/src/mounts/bugs.rs` describes these bugs.
#[test]
fn every_injected_bug_of_the_mount_simulator_is_found() {
    let max_seeds = variable("FIREFLY_SIM_BUG_SEEDS").unwrap_or(1000);
    println!("| injected bug | runs until found |\n| --- | --- |");
    let mut missed = Vec::new();
    for bug in BUGS {
        let first = first(&format!("{bug:?}"), FIRST_SEEDS);
        let outcomes = run_seeds(first..first + max_seeds, Some(*bug), bug.needs_clones());
        match outcomes.iter().find(|(_, outcome)| outcome.violation.is_some()) {
            Some(&(seed, _)) => {
                let control = simulate(Options { seed, clones: bug.needs_clones(), ..Options::default() });
                assert!(control.violation.is_none(), "seed {seed} also fails without {bug:?}");
                println!("| `{bug:?}` | {} |", seed + 1);
            }
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found in {max_seeds} runs: {missed:?}");
}
