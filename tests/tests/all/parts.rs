//! `tests/parts.sh`, by which `make test` runs its parts: its verdict must not depend on which part ends first.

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
        for n in 1 2 3; do beside \"late $n\" sh -c 'sleep 0.1; echo its words'; done
        join long; join 'late 2'; print_times")
    .ok();
    assert_eq!(out.matches("its words").count(), 1, "{out}");
    assert!(out.contains("in all"), "{out}");
}

#[test]
fn a_part_that_fails_or_is_killed_ends_the_run_and_is_named() {
    for (end, code) in [("exit 3", 3), ("kill -KILL $$", 137)] {
        let run = run(&format!(
            "beside early sh -c 'sleep 0.1; echo its words; {end}'
            sleep 0.3
            part long sh -c 'sleep 20; echo went on'"
        ));
        assert_eq!(run.code, 1, "{}", run.err);
        assert!(run.err.contains(&format!("early FAILED (exit code {code})")), "{}", run.err);
        assert!(run.out.contains("its words") && !run.out.contains("went on"), "{}", run.out);
    }
}
