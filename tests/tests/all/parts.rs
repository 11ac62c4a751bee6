//! Tests of `tests/parts.sh`, which runs the parts of `make test`. Its verdict must not depend on which part ends first.

use firefly_tests::{Ran, ran};
use std::process::Command;

fn run(script: &str) -> Ran {
    let mut bash = Command::new("bash");
    bash.current_dir(env!("CARGO_MANIFEST_DIR"));
    bash.args(["-c", &format!("set -euo pipefail; . ./parts.sh; {script}")]);
    ran(bash)
}

#[test]
fn other_parts_may_end_while_one_is_joined() {
    let out = run("for n in 1 2 3; do beside \"early $n\" sleep 0.1; done
        beside long sleep 0.5
        for n in 1 2 3; do beside \"late $n\" sh -c 'sleep 0.1; echo its output'; done
        join long; join 'late 2'; finish")
    .ok();
    assert_eq!(out.matches("its output").count(), 1, "{out}");
    assert!(out.contains("all parts passed"), "{out}");
}

#[test]
fn every_failed_or_killed_part_is_named_and_the_others_still_run() {
    let run = run("beside killed sh -c 'echo its output; kill -KILL $$'
        part failing sh -c 'echo the cause >&2; exit 3'
        part later echo the run continued
        join killed; finish");
    assert_eq!(run.code, 1, "{}", run.err);
    assert!(run.err.contains("killed FAILED (exit code 137)"), "{}", run.err);
    assert!(run.err.contains("failing FAILED (exit code 3)\nthe cause"), "{}", run.err);
    assert!(run.out.contains("its output") && run.out.contains("the run continued"), "{}", run.out);
    assert!(!run.out.contains("all parts passed"), "{}", run.out);
}

#[test]
fn a_failed_prerequisite_ends_the_run() {
    let run = run("part lint false; part setup true; require setup
        part build false; require build
        part tests echo the run continued; finish");
    assert_eq!(run.code, 1, "{}", run.err);
    assert!(run.err.contains("lint FAILED") && run.err.contains("build FAILED"), "{}", run.err);
    assert!(!run.out.contains("the run continued"), "{}", run.out);
}
