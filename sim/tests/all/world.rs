//! Seeded worlds: all of them keep the promises, and every injected bug is found.

use crate::seeds::run_on_all_cores;
use firefly_sim::{BUGS, Bug, Options, Outcome, run};
use firefly_types::{ChunkId, DataId, Generation};
use std::collections::BTreeMap;

/// States that a run over many seeds must have visited.
const REACHED: &[&str] = &[
    "bits that flipped",
    "changes of the replication factor",
    "converged",
    "disks that report a failure",
    "early rebuilds",
    "slow disks taken out of service",
    "chains restarted from a replica that had left",
    "chunks copied to returning targets",
    "chunks kept by returning targets",
    "complete targets that came back together",
    "corrupt blocks found by reads",
    "corrupt blocks repaired from another replica",
    "crashes",
    "crashes between two actions",
    "crashes between two completions of a disk",
    "damaged blocks found by clients",
    "damaged targets taken offline",
    "disks accepted by an operator",
    "disks of another server",
    "disks replaced",
    "disks rolled back to an image",
    "disks that are not mounted",
    "disks that are lost",
    "disks that fail a write or a flush",
    "disks that fill up",
    "empty disks",
    "full targets that left their chains",
    "groups torn by a power cut",
    "heartbeats while targets are opened or closed",
    "leases that expire during a request",
    "leases that wait for a newer table",
    "leases withheld",
    "managers that crash during a decision",
    "managers paused",
    "moves begun",
    "moves ended",
    "nodes partitioned from the manager",
    "nodes paused",
    "operations abandoned",
    "operator commands",
    "partitions between nodes",
    "pending updates dropped",
    "promotions that the previous tail learns of late",
    "promotions with a pending update",
    "reads of chunks with a pending update",
    "batched reads retried individually",
    "reads rejected until a pending update is resolved",
    "batched reads",
    "range removals in several steps",
    "range removals retried at another head",
    "duplicate range removals after completion",
    "recoveries on overloaded CPUs",
    "recoveries with a saturated link",
    "recoveries with long round trips",
    "removals during a resync",
    "removed chunks forgotten by returning targets",
    "replaced disks that return",
    "requests rejected after lease expiry",
    "rollbacks of the first server to return",
    "rollbacks of the last milliseconds",
    "resync writes that end after the promotion",
    "rotations",
    "clients with a bad cable",
    "servers at an unreachable address",
    "servers that are out as unreachable",
    "servers that can connect to nobody",
    "servers that cannot connect to one other",
    "servers that lose large messages",
    "servers that no client reaches",
    "servers lost for longer than the manager waits",
    "survivors promoted",
    "sessions replaced",
    "jobs restarted",
    "unreachable targets that left their chains",
    "sessions that wait for servers to acknowledge them",
    "updates of an earlier attempt",
    "sessions forgotten",
    "sessions that had to wait",
    "takeovers by a new manager",
    "targets asked to stop",
    "targets asked to stop and then to return",
    "targets filled",
    "targets restarted by an operator",
    "targets that recheck their free space",
    "targets that return with their data",
    "total outages",
    "truncations during a resync",
    "retried updates answered from the deduplication record",
    "updates of a replaced session",
    "updates rejected for lack of space",
    "updates retried at another head",
    "duplicate updates after completion",
    "writes that a disk loses",
    "writes that a disk misdirects",
    "writes that a disk tears",
    "writes rejected by a full disk",
];

pub(crate) fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, not a number")))
}

/// Runs seeds on all cores; outcomes in order of seed. With a bug, no new ones are begun once it is
/// found.
fn run_all(seeds: std::ops::Range<u64>, bug: Option<Bug>) -> Vec<(u64, Outcome)> {
    let is_found = |outcome: &Outcome| bug.is_some() && outcome.violation.is_some();
    run_on_all_cores(seeds, |seed| run(Options { bug, ..Options::seed(seed) }), is_found)
}

/// More on demand: make sim SEEDS=10000 FROM=500
#[test]
fn promises_hold_in_every_world() {
    let from = variable("FIREFLY_SIM_FROM").unwrap_or(0);
    let outcomes = run_all(from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(100), None);
    let mut reached: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut events, mut operations, mut broken) = (0, 0, Vec::new());
    for (seed, outcome) in &outcomes {
        if let Some(violation) = &outcome.violation {
            broken.push(format!(
                "{violation}\n  replay with: FIREFLY_SIM_SEED={seed} cargo test -p firefly-sim world::replay -- --nocapture"
            ));
            continue;
        }
        let Outcome { operations: done, faults, chain_changes, .. } = outcome;
        if *done < 2000 || *faults < 10 || *chain_changes < 3 {
            broken.push(format!(
                "seed {seed} is too quiet: {done} operations, {faults} faults, {chain_changes} chain changes"
            ));
        }
        events += outcome.events;
        operations += done;
        for (what, count) in &outcome.reached {
            *reached.entry(what).or_default() += count;
        }
    }
    println!("{} seeds, {events} events, {operations} operations, {reached:#?}", outcomes.len());
    assert!(
        broken.is_empty(),
        "{} of {} runs violated an invariant:\n{}",
        broken.len(),
        outcomes.len(),
        broken.join("\n")
    );
    for what in REACHED {
        assert!(reached.contains_key(what), "{what:?} never happened in {} runs", outcomes.len());
    }
}

/// In 1124, a target on a rolled-back disk once resynced its successor before the manager knew of its restart. In 1343, a
/// lone replica restarts its chain after an undetectable rollback. In 3437 and 4166, both replicas of a chain leave within
/// one decision, and the first of them must take over later.
#[test]
fn promises_hold_for_regression_seeds() {
    for seed in [1124, 1343, 3437, 4166] {
        assert_eq!(run(Options::seed(seed)).violation, None, "seed {seed}");
    }
}

/// Prints the table in docs/disks.md, from which the defaults were chosen.
#[test]
#[ignore = "many seeds for each setting"]
fn slow_three_replicas_lose_the_least() {
    const LOSSES: [&str; 3] = [
        "survivors promoted",
        "chains restarted empty",
        "recent rollbacks without a replica to compare with",
    ];
    let runs = variable("FIREFLY_SIM_SEEDS").unwrap_or(80) as usize;
    // These worlds have whole-disk faults, and no operator who changes the replication factor.
    let seeds: Vec<u64> = (0..).filter(|seed| seed % 3 == 2 && seed % 5 != 0).take(runs).collect();
    println!(
        "| replicas | write_during_resync | runs with a loss, of {runs} | lost disks | time without writes |"
    );
    let losses = [(2, true), (2, false), (3, true), (3, false)].map(|(replicas, writes)| {
        let options =
            |nth: u64| Options { redundancy: Some((replicas, writes)), ..Options::seed(seeds[nth as usize]) };
        let outcomes = run_on_all_cores(0..runs as u64, |nth| run(options(nth)), |_| false);
        for (nth, outcome) in &outcomes {
            assert_eq!(outcome.violation, None, "{:?}", options(*nth));
        }
        let total = |what| outcomes.iter().filter_map(|(_, outcome)| outcome.reached.get(what)).sum::<u64>();
        let has_loss = |outcome: &Outcome| LOSSES.iter().any(|loss| outcome.reached.contains_key(loss));
        let losses = outcomes.iter().filter(|(_, outcome)| has_loss(outcome)).count();
        let blocked = 100 - 100 * total("samples of writable chains") / total("samples of chains");
        println!(
            "| {replicas} | {writes} | {losses} | {} | {blocked} % |",
            total("disks that lost their contents")
        );
        losses
    });
    assert!(losses[3] < losses[0].min(losses[1]), "{losses:?}");
}

#[test]
fn a_seed_replays_its_world() {
    for seed in [0, 7] {
        assert_eq!(run(Options::seed(seed)), run(Options::seed(seed)), "seed {seed}");
    }
    assert_ne!(run(Options::seed(0)).fingerprint, run(Options::seed(1)).fingerprint);
}

/// `FIREFLY_SIM_SEED=7 cargo test -p firefly-sim world::replay -- --nocapture` tells what happened in the
/// world of seed 7 to the chunk whose promise was broken. `FIREFLY_SIM_BUG='Target(OmitToken)'` plants
/// a bug.
#[test]
fn replay() {
    let Some(seed) = variable("FIREFLY_SIM_SEED") else { return };
    let bug = std::env::var("FIREFLY_SIM_BUG").ok();
    let bug = bug.map(|name| Bug::named(&name).unwrap_or_else(|| panic!("{name:?} is not one of {BUGS:?}")));
    let options = Options { bug, ..Options::seed(seed) };
    let outcome = run(options);
    let nothing = ChunkId { data: DataId(0), generation: Generation(0), index: 0 };
    let Some(violation) = outcome.violation else { return println!("{outcome:#?}") };
    run(Options { trace: Some(violation.chunk.unwrap_or(nothing)), ..options });
    panic!("seed {seed}: {violation}");
}

/// Where the search for a bug begins: with a world that finds it, for those that few do. `FIREFLY_SIM_BUG_SEEDS=2000` looks through
/// so many from the first one on.
pub(crate) fn first(bug: &str, late: &[(&str, u64)]) -> u64 {
    let known = late.iter().find(|(name, _)| *name == bug).map_or(0, |(_, seed)| *seed);
    if variable("FIREFLY_SIM_BUG_SEEDS").is_some() { 0 } else { known }
}

const LATE: &[(&str, u64)] = &[
    ("Target(ServeHandedOver)", 160),
    ("Target(FillOmitsPending)", 10),
    ("Target(ForgetRemovals)", 17),
    ("Target(RemoveUnrecorded)", 5),
    ("Target(AnswerUnrecorded)", 37),
    ("Manager(KeepFull)", 106),
    ("Manager(TrustFence)", 47),
    ("Manager(IgnorePeers)", 38),
    ("Manager(KeepStandbys)", 29),
    ("Manager(IgnorePosition)", 107),
    ("Manager(TrustOneClient)", 11),
    ("TrustBlocks", 274),
    ("TrustBatches", 4),
];

/// Prints which invariant detects each bug; sim/README.md lists them.
#[test]
fn every_planted_bug_is_found() {
    let most = variable("FIREFLY_SIM_BUG_SEEDS").unwrap_or(200);
    let only = std::env::var("FIREFLY_SIM_BUG").ok();
    println!("| injected bug | runs until found | violated invariant |\n| --- | --- | --- |");
    let mut missed = Vec::new();
    for bug in BUGS.iter().filter(|bug| only.as_ref().is_none_or(|only| only.contains(&format!("{bug:?}")))) {
        let first = first(&format!("{bug:?}"), LATE);
        let outcomes = run_all(first..first + most, Some(*bug));
        match outcomes.iter().find_map(|(seed, o)| Some((seed, o.violation.as_ref()?))) {
            Some((seed, violation)) => println!("| `{bug:?}` | {} | {} |", seed + 1, violation.rule),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found in {most} runs: {missed:?}");
}
