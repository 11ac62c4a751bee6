//! Seeded runs with lost chunks, restores from a lagging backup, `gc` and `fsck`: a read returns acknowledged data or an error.

use crate::mounts::{bug, search, simulate};
use crate::world::variable;
use firefly_sim::mounts::{Options, Outcome, RECOVERY_BUGS};
use std::collections::BTreeMap;

/// States that a run over many seeds must have visited.
const REACHED: &[&str] = &[
    "appends",
    "audits of a healthy cluster",
    "audits that found damage",
    "calls failed during an outage",
    "chunks lost permanently",
    "chunks lost within the parity",
    "extensions",
    "files cloned",
    "files copied",
    "files purged from the trash",
    "files removed",
    "files renamed",
    "files replaced",
    "files restored from the trash",
    "fsck runs during the workload",
    "gc runs during the workload",
    "gc runs that proposed live data",
    "gc runs that removed orphans",
    "holes punched",
    "metadata servers killed",
    "operations refused by the quota",
    "reads failed on damaged files",
    "reads of erasure-coded files",
    "reads of files with shared data",
    "reads of inline files",
    "reads of replicated files",
    "restored files that were changed in place",
    "restores from a current backup",
    "restores from a lagging backup",
    "truncations",
    "writes in place",
];

fn options(seed: u64) -> Options {
    Options { seed, recovery: true, ..Options::default() }
}

/// More on demand: make sim SEEDS=10000 FROM=500
#[test]
fn durability_promises_hold_through_loss_and_restore() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let outcomes = search(from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(32), options(0), |_| false);
    let (mut reached, mut violations) = (BTreeMap::<&str, u64>::new(), Vec::new());
    for (seed, outcome) in &outcomes {
        outcome.reached.iter().for_each(|(what, count)| *reached.entry(what).or_default() += count);
        let summary = outcome.violation.as_ref().and_then(|violation| violation.lines().next());
        violations.extend(summary.map(|summary| format!("seed {seed}: {summary}")));
    }
    println!("{} seeds, {reached:#?}", outcomes.len());
    assert!(
        violations.is_empty(),
        "{} of {} runs violated an invariant:\n{}\nreplay one: FIREFLY_SIM_SEED=N cargo test -p firefly-sim recovery::replay -- --nocapture",
        violations.len(),
        outcomes.len(),
        violations[..violations.len().min(40)].join("\n"),
    );
    for what in REACHED {
        assert!(reached.contains_key(what), "{what:?} never happened in {} runs", outcomes.len());
    }
}

#[test]
fn promises_of_snapshots_hold_through_restores() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let seeds = from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(6);
    let outcomes = search(seeds, Options { snapshots: true, ..options(0) }, |_| false);
    let summary = |(seed, outcome): &(u64, Outcome)| {
        Some((*seed, outcome.violation.as_ref()?.lines().next()?.to_owned()))
    };
    let violations: Vec<_> = outcomes.iter().filter_map(summary).collect();
    assert!(violations.is_empty(), "replay with FIREFLY_SIM_SNAPSHOTS=1: {violations:#?}");
    assert!(outcomes.iter().any(|(_, outcome)| outcome.reached.contains_key("snapshots read again")));
}

/// In 1182, switching a file to its encoded data fails repeatedly, which once leaked each attempt's chunks. In 983 and
/// 1342, a write to a clone takes over its shared data while its client reconnects. In 1838, a damaged file is rewritten
/// and renamed during `fsck`. In the others, a client commits a write after a restore that has undone the write's chunks.
#[test]
fn promises_hold_for_regression_seeds() {
    for seed in [983, 1182, 1342, 1838, 2251, 2448, 2627, 2805] {
        assert_eq!(simulate(options(seed)).violation, None, "seed {seed}");
    }
    // In 1309, a client repeats its request for exclusive access to an erasure-coded file. In 502 and 793, a punch
    // drops shared chunks shortly before or after its client expires.
    for seed in [502, 793, 1309, 1566] {
        assert_eq!(simulate(Options { snapshots: true, ..options(seed) }).violation, None, "seed {seed}");
    }
}

#[test]
fn a_seed_determines_its_run() {
    let first = simulate(options(3));
    assert_eq!(first, simulate(options(3)));
    assert_ne!(first.fingerprint, simulate(options(4)).fingerprint);
}

#[test]
fn every_injected_bug_breaks_its_rule() {
    let max_seeds = variable("FIREFLY_SIM_BUG_SEEDS").unwrap_or(300);
    for (bug, rule) in RECOVERY_BUGS {
        let prefix = format!("{rule:?}:");
        let is_found =
            |outcome: &Outcome| outcome.violation.as_ref().is_some_and(|text| text.starts_with(&prefix));
        let outcomes = search(0..max_seeds, Options { bug: Some(*bug), ..options(0) }, is_found);
        let found = outcomes.iter().find(|(_, outcome)| is_found(outcome));
        let (seed, _) = found.unwrap_or_else(|| panic!("{bug:?} did not break {rule:?} in {max_seeds} runs"));
        println!("{bug:?} breaks {rule:?} with seed {seed}");
    }
}

/// `FIREFLY_SIM_SEED=7 cargo test -p firefly-sim recovery::replay -- --nocapture`. `FIREFLY_SIM_BUG=HiddenLag` injects a bug.
#[test]
fn replay() {
    let Some(seed) = variable("FIREFLY_SIM_SEED") else { return };
    tracing_subscriber::fmt().with_max_level(tracing_subscriber::filter::LevelFilter::DEBUG).init();
    let snapshots = variable("FIREFLY_SIM_SNAPSHOTS").is_some();
    let outcome = simulate(Options { bug: bug(), snapshots, verbose: true, ..options(seed) });
    println!("{:#?}", outcome.reached);
    if let Some(violation) = outcome.violation {
        panic!("seed {seed}: {violation}");
    }
}
