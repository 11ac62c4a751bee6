//! The shipped chunk client against the real storage nodes and manager.

use crate::deterministic::on_own_thread;
use crate::world::variable;
use firefly_sim::{Bug, Options, Outcome, run};
use std::collections::BTreeSet;

fn simulate(seed: u64, bug: Option<Bug>) -> Outcome {
    on_own_thread(seed, || run(Options { bug, library: true, ..Options::seed(seed) }))
}

#[test]
fn promises_hold_for_the_shipped_client() {
    let (from, mut reached) = (variable("FIREFLY_SIM_FROM").unwrap_or(0), BTreeSet::new());
    for seed in from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(100).div_ceil(5) {
        let outcome = simulate(seed, None);
        assert_eq!(outcome.violation, None, "seed {seed}");
        reached.extend(outcome.reached.into_keys());
    }
    for what in ["reads", "updates", "range removals", "changes sent again"] {
        assert!(reached.contains(format!("library: {what}").as_str()), "{what:?} never happened");
    }
}

#[test]
fn a_seed_replays_its_library_run() {
    assert_eq!(simulate(1, None), simulate(1, None));
}

#[test]
fn the_injected_bug_in_the_shipped_client_is_found() {
    let violation = (0..500).find_map(|seed| simulate(seed, Some(Bug::UnverifiedLibrary)).violation);
    assert!(violation.expect("a violation").rule.starts_with("a read returns"));
}
