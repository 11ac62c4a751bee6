//! The shipped chunk client against the real storage nodes and manager.

use crate::deterministic::on_own_thread;
use crate::world::variable;
use firefly_sim::{Bug, Options, Outcome, run};
use std::collections::BTreeSet;
use std::process::Command;

fn simulate(seed: u64, bug: Option<Bug>) -> Outcome {
    on_own_thread(seed, || run(Options { bug, library: true, ..Options::seed(seed) }))
}

#[test]
fn promises_hold_for_the_shipped_client() {
    let (from, mut reached) = (variable("FIREFLY_SIM_FROM").unwrap_or(0), BTreeSet::new());
    for seed in from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(100).div_ceil(5) {
        let outcome = simulate(seed, None);
        println!("seed {seed}: fingerprint {:x}", outcome.fingerprint);
        assert_eq!(outcome.violation, None, "seed {seed}");
        reached.extend(outcome.reached.into_keys());
    }
    for what in ["reads", "updates", "range removals", "changes sent again"] {
        assert!(reached.contains(format!("library: {what}").as_str()), "{what:?} never happened");
    }
}

/// Tokio wakes the waiters of a channel in an order that depends on how many runtimes the process has had. So a run
/// repeats only in a new process, after the same seeds.
#[test]
fn a_command_repeats_its_library_runs() {
    let fingerprints = || {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["library::promises", "--nocapture"])
            .env("FIREFLY_SIM_FROM", "1")
            .env("FIREFLY_SIM_SEEDS", "1");
        let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
        printed.lines().find(|line| line.contains("fingerprint")).expect("a run").to_owned()
    };
    assert_eq!(fingerprints(), fingerprints());
}

#[test]
fn the_injected_bug_in_the_shipped_client_is_found() {
    let found =
        (0..500).find_map(|seed| Some((seed, simulate(seed, Some(Bug::UnverifiedLibrary)).violation?)));
    let (seed, violation) = found.expect("a violation");
    assert!(violation.rule.starts_with("a read returns"), "seed {seed}: {violation:?}");
}
