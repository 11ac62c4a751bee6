//! Seeded worlds around the core. The world keeps its own books and judges by them.

mod books;
mod predictions;
mod world;

use crate::state::Planted;
use world::{Seen, World};

/// Seeds of the promise test; `FIREFLY_SEED` runs one alone, `FIREFLY_SIM_SEEDS` and
/// `FIREFLY_SIM_FROM` more.
fn seeds() -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|s| s.parse::<u64>().ok());
    if let Some(seed) = number("FIREFLY_SEED") {
        return seed..seed + 1;
    }
    let from = number("FIREFLY_SIM_FROM").unwrap_or(0);
    from..from + number("FIREFLY_SIM_SEEDS").unwrap_or(200)
}

const STEPS: usize = 1_000;
/// Two visit "claims passed" and "same-step breakers", as at most one seed in 300 does.
/// In seed 459, a fenced rank exits before its attempt has ended.
const RARE_SEEDS: [u64; 3] = [227, 1_359, 459];

/// A seed, and what its world came to: the hash of its history and what was seen, or the promise
/// that was broken.
type Outcome = (u64, Result<(u64, Seen), String>);

/// Runs seeds on all cores; outcomes in order of seed.
fn run_all(seeds: std::ops::Range<u64>) -> Vec<Outcome> {
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get());
    let next = std::sync::atomic::AtomicU64::new(seeds.start);
    let mut all: Vec<Outcome> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|_| {
                scope.spawn(|| {
                    let mut mine = Vec::new();
                    loop {
                        let seed = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                        if seed >= seeds.end {
                            return mine;
                        }
                        mine.push((seed, World::new(seed, None).run(STEPS)));
                    }
                })
            })
            .collect();
        workers.into_iter().flat_map(|w| w.join().unwrap()).collect()
    });
    all.sort_by_key(|(seed, _)| *seed);
    all
}

#[test]
fn no_history_breaks_a_promise() {
    let (mut reached, mut count) = (Seen::new(), 0);
    let rare = std::env::var("FIREFLY_SEED").is_err().then_some(RARE_SEEDS);
    let rare = rare.into_iter().flatten().flat_map(|seed| run_all(seed..seed + 1));
    for (seed, outcome) in run_all(seeds()).into_iter().chain(rare) {
        let (_, seen) = outcome.unwrap_or_else(|e| panic!("FIREFLY_SEED={seed} replays it: {e}"));
        for (what, n) in seen {
            *reached.entry(what).or_default() += n;
        }
        count += 1;
    }
    println!("{count} seeds: {reached:#?}");
    if std::env::var("FIREFLY_SEED").is_ok() {
        return;
    }
    for what in [
        "scheduler crashes",
        "restarts",
        "lost nodes",
        "fenced nodes",
        "fenced ranks",
        "stray ranks",
        "repeated reports",
        "start timeouts",
        "successes",
        "failures",
        "stops",
        "held jobs",
        "failed ranks",
        "hangs",
        "time limits",
        "ends by suspension",
        "ends by force",
        "ends by GPU or network",
        "ends by storage or host",
        "faults of nodes",
        "auto cordons",
        "capped cordons",
        "changed policies",
        "maintenance windows",
        "suspensions by people",
        "reservations",
        "heads passed",
        "claims",
        "claims fulfilled",
        "claims passed",
        "heads on standbys",
        "displacements",
        "suspensions",
        "forced suspensions",
        "signalled ranks",
        "opportunistic starts",
        "promotions",
        "exchanged turns",
        "forecast starts",
        "overdue jobs",
        "demotions",
        "jobs across zones",
        "elastic jobs on many nodes",
        "elastic jobs on few nodes",
        "elastic jobs that gathered nodes",
        "failed dependencies",
        "alternative dependencies",
        "requeued jobs",
        "updated jobs",
        "no-progress breakers",
        "restarts after hangs",
        "hangs after a change of address",
        "same-step breakers",
        "lost ranks stopped later",
        "ranks released by a fence",
        "running nodes declared off",
        "failures with evidence",
        "requested checks",
        "reservations for teams",
        "suspensions for budgets",
        "jobs with roles",
        "roles restarted alone",
    ] {
        assert!(reached.get(what).is_some_and(|n| *n > 0), "no seed ever visited: {what}");
    }
}

/// Seeds that find the rarest bugs. The search tries them first.
const KNOWN_SEEDS: [(Planted, u64); 8] = [
    (Planted::ElasticUnbounded, 69),
    (Planted::StaleEpochAccepted, 19),
    (Planted::RequeueKeepsTimeUsed, 192),
    (Planted::PreemptSignalIgnored, 22),
    (Planted::StaleHangAccepted, 3),
    (Planted::HangActionIgnored, 3),
    (Planted::AnyStallRequeued, 10),
    (Planted::SameStepRetried, 1_359),
];

#[test]
fn every_planted_bug_is_found() {
    let bugs = [
        Planted::PartialGang,
        Planted::ElasticUnbounded,
        Planted::BarrierOpensEarly,
        Planted::StaleEpochAccepted,
        Planted::FenceIgnored,
        Planted::OrderBeforePersist,
        Planted::RoomOvercommitted,
        Planted::SeatLeaked,
        Planted::StopForgottenOnRestart,
        Planted::QuotaOffByOne,
        Planted::ReservationLeftBehind,
        Planted::SeatReturnedTwice,
        Planted::CrossZoneUncounted,
        Planted::GangSharesNodes,
        Planted::PreemptsInVain,
        Planted::HeldJobStarts,
        Planted::DependencyIgnored,
        Planted::AutoCordonUncapped,
        Planted::QuantumIgnored,
        Planted::IndexMissesRelease,
        Planted::HeadOvertaken,
        Planted::FreedRoomUnnoticed,
        Planted::RequeueForgotten,
        Planted::RequeueKeepsTimeUsed,
        Planted::PreemptSignalIgnored,
        Planted::StaleHangAccepted,
        Planted::HangActionIgnored,
        Planted::AnyStallRequeued,
        Planted::SameStepRetried,
        Planted::StorageFenceSkipped,
        Planted::UnsentWritesIgnored,
        Planted::UnfenceableNodeReleased,
        Planted::FaultRequeuesUnbounded,
        Planted::RolesStartApart,
        Planted::RolesOutliveJob,
        Planted::GpuQuotaIgnored,
        Planted::MaxTimeLimitIgnored,
        Planted::BudgetIgnored,
        Planted::ReservedNodesShared,
    ];
    let mut unnoticed = Vec::new();
    for bug in bugs {
        // One seed at a time, because the first seed finds most bugs.
        let known = KNOWN_SEEDS.iter().filter(|(known, _)| *known == bug).map(|(_, seed)| *seed);
        let found =
            known.chain(0..480).find_map(|seed| Some((seed, World::new(seed, Some(bug)).run(STEPS).err()?)));
        match found {
            Some((seed, what)) => {
                let what: String = what.chars().take(150).collect();
                println!("{bug:?} found by seed {seed}, after {} seeds: {what}", seed + 1);
            }
            None => unnoticed.push(bug),
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:?} went unnoticed");
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in [3, 99, 200] {
        let run = || World::new(seed, None).run(STEPS).unwrap();
        assert_eq!(run(), run(), "seed {seed}");
    }
    let of = |seed| World::new(seed, None).run(100).unwrap().0;
    assert_ne!(of(3), of(4));
}
