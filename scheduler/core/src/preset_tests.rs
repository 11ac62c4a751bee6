//! Tests of the scheduling presets and of the EASY backfill guarantee.

use crate::policy_tests::{bench, bench_of, gang};
use crate::state::Planted;
use crate::unit_tests::{Bench, exit};
use crate::*;
use firefly_types::JobId;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;

const HOUR_S: u64 = 3_600;

/// The policy of a site that sets only `preset`.
fn selected(preset: Preset) -> Policy {
    Policy { preset: Some(preset), ..Policy::default() }
}

/// Submits a suspendable job on whole nodes, and runs it if it was placed. 0 hours means no limit.
fn submit(b: &mut Bench, user: &str, priority: i32, nodes: u32, hours: u64) -> JobId {
    let id = b.submit_spec(JobSpec { time_limit_ms: hours * HOUR_S * 1_000, ..gang(nodes, user, priority) });
    run_placed_jobs(b);
    id
}

fn in_state(b: &Bench, state: JobState) -> Vec<JobId> {
    b.core.jobs().filter(|job| job.state == state).map(|job| job.id).collect()
}

fn run_placed_jobs(b: &mut Bench) {
    for id in in_state(b, JobState::Starting) {
        b.run(id);
    }
}

#[test]
fn a_preset_takes_effect_at_startup_and_on_reload() {
    let mut b = bench(1, selected(Preset::Fifo));
    assert_eq!(b.core.policy().backfill, Backfill::None);
    for preset in Preset::ALL {
        b.step(Event::Configure(Box::new(Policy { strikes: 7, ..selected(preset) })));
        assert_eq!(*b.core.policy(), Policy { strikes: 7, ..preset.apply(Policy::default()) });
        // The event log stores the effective policy, so that must be valid input too.
        assert_eq!(b.core.policy().validate(), Ok(()));
    }
    assert_eq!(Policy { preset: None, ..selected(Preset::Default).resolved() }, Policy::default());
}

#[test]
fn a_key_that_contradicts_the_preset_is_rejected() {
    let easy = selected(Preset::Easy);
    for (key, policy) in [
        ("order", Policy { order: vec![OrderBy::Smallest], ..easy.clone() }),
        ("backfill", Policy { backfill: Backfill::None, ..easy.clone() }),
        ("preemption", Policy { preemption: vec![Displace::LowerPriority], ..easy }),
        ("borrow", Policy { borrow: false, ..selected(Preset::Default) }),
    ] {
        let error = policy.validate().unwrap_err();
        assert!(error.contains(&format!("remove `{key}` or `preset`")), "{error}");
    }
}

#[test]
fn only_the_default_preset_preempts_and_only_fifo_never_backfills() {
    for preset in Preset::ALL {
        let mut b = bench(2, selected(preset));
        let running = submit(&mut b, "ann", 0, 1, 10);
        submit(&mut b, "bob", 5, 2, 1);
        let short = submit(&mut b, "eve", 0, 1, 2);
        assert_eq!(b.state(short) == JobState::Pending, preset == Preset::Fifo, "{preset:?}");
        b.wait(HOUR_S);
        assert_eq!(b.state(running) == JobState::Suspending, preset == Preset::Default, "{preset:?}");
    }
}

#[test]
fn easy_orders_by_age_and_easy_fair_share_by_usage() {
    for (preset, expected) in [(Preset::Easy, "ann"), (Preset::EasyFairShare, "bob")] {
        let mut b = bench(1, selected(preset));
        let first = submit(&mut b, "ann", 0, 1, 0);
        b.wait(HOUR_S);
        // The head keeps its reservation under both presets, so the order shows only behind it.
        let [head, ..] = ["eve", "ann", "bob"].map(|user| submit(&mut b, user, 0, 1, 0));
        b.end(first, 0);
        b.run(head);
        b.end(head, 0);
        let next = in_state(&b, JobState::Starting)[0];
        assert_eq!(b.core.job(next).unwrap().spec.user, expected, "{preset:?}");
    }
}

#[test]
fn easy_lets_a_long_job_use_nodes_that_the_head_does_not_need() {
    let mut b = bench(5, selected(Preset::Easy));
    let running = submit(&mut b, "ann", 0, 3, 2);
    let head = submit(&mut b, "bob", 0, 4, 1);
    let long = [(); 2].map(|()| submit(&mut b, "eve", 0, 1, 100));
    assert_eq!(long.map(|id| b.state(id)), [JobState::Running, JobState::Pending]);
    b.end(running, 0);
    assert_eq!(b.state(head), JobState::Starting);
}

#[test]
fn easy_reserves_nodes_with_a_time_limit_before_nodes_without_one() {
    let mut b = bench(3, selected(Preset::Easy));
    submit(&mut b, "ann", 0, 1, 0);
    submit(&mut b, "ann", 0, 1, 5);
    submit(&mut b, "bob", 0, 2, 1);
    let jobs = [0, 6, 5].map(|hours| submit(&mut b, "eve", 0, 1, hours));
    assert_eq!(jobs.map(|id| b.state(id)), [JobState::Pending, JobState::Pending, JobState::Running]);
}

/// The hour at which `nodes` nodes of one zone are free, if all `running` jobs use their whole time
/// limit. It ignores the scheduler's reservation, so that it is an independent check.
fn earliest_start(b: &Bench, nodes: u32, running: &BTreeMap<JobId, u64>, hour: u64) -> u64 {
    let mut zones: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for node in b.core.nodes() {
        let free_at = node.jobs().filter_map(|id| running.get(&id).copied()).max();
        zones.entry(&node.record.info.place.zone).or_default().push(free_at.unwrap_or(hour));
    }
    let start = |mut free_at: Vec<u64>| {
        free_at.sort_unstable();
        free_at[nodes as usize - 1]
    };
    zones.into_values().map(start).min().unwrap()
}

/// Runs a random workload under the `easy` preset. After each event, the jobs that were backfilled
/// must not have changed the earliest start of the first waiting job. Returns their number.
fn count_harmless_backfills(seed: u64, planted: Option<Planted>) -> Result<usize, String> {
    const ZONE_NODES: u32 = 10;
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let zones = rng.random_range(1..=2);
    let mut b = bench_of(zones * ZONE_NODES, selected(Preset::Easy), |info, id| {
        info.place.zone = format!("z{}", id % zones);
    });
    b.core.planted = planted;
    // The hour at which each running job reaches its time limit.
    let mut running: BTreeMap<JobId, u64> = BTreeMap::new();
    let (mut hour, mut backfills) = (0, 0);
    // Each rank's exit is an event of its own, after which the scheduler may start jobs.
    let mut exits: Vec<(JobId, u32)> = Vec::new();
    for step in 0..200 {
        if let Some((id, rank)) = exits.pop() {
            b.say(id, rank, exit(0));
            if exits.is_empty() {
                running.remove(&id);
            }
        } else if running.is_empty() || rng.random_bool(0.55) {
            let whole = rng.random_bool(0.7);
            let nodes = if whole && rng.random_bool(0.5) { rng.random_range(2..=ZONE_NODES) } else { 1 };
            b.submit_spec(JobSpec {
                exclusive: whole,
                gpus_per_node: 2,
                one_zone: true,
                time_limit_ms: rng.random_range(2..40) * HOUR_S * 1_000,
                ..gang(nodes, "ann", rng.random_bool(0.1).into())
            });
        } else if rng.random_bool(0.3) && running.values().all(|limit| *limit > hour + 1) {
            hour += 1;
            b.wait(HOUR_S);
        } else {
            // Jobs end before their limit, as most real jobs do.
            let id = *running.keys().nth(rng.random_range(0..running.len())).unwrap();
            exits.extend((0..b.ranks(id)).map(|rank| (id, rank)));
        }
        let position = |id: &JobId| (-b.core.job(*id).unwrap().priority, *id);
        let with_limit = |id: JobId| (id, hour + b.core.job(id).unwrap().spec.time_limit_ms / 1_000 / HOUR_S);
        let head = in_state(&b, JobState::Pending).into_iter().min_by_key(position);
        let (backfilled, in_order): (Vec<JobId>, Vec<JobId>) = in_state(&b, JobState::Starting)
            .into_iter()
            .partition(|id| head.is_some_and(|head| position(id) > position(&head)));
        running.extend(in_order.into_iter().map(with_limit));
        if let Some(head) = head.and_then(|id| b.core.job(id)) {
            let before = earliest_start(&b, head.spec.nodes, &running, hour);
            running.extend(backfilled.iter().copied().map(with_limit));
            let after = earliest_start(&b, head.spec.nodes, &running, hour);
            // A job on part of a node does not need an idle node, so this estimate does not apply.
            if head.spec.whole() && after > before {
                let head = (head.id, head.spec.nodes);
                let nodes: Vec<Vec<_>> =
                    b.core.nodes().map(|node| node.jobs().map(|id| (id, running[&id])).collect()).collect();
                return Err(format!(
                    "seed {seed}, step {step}: {backfilled:?} delay {head:?} from hour {before} to {after}: {nodes:?}"
                ));
            }
            backfills += backfilled.len();
        }
        run_placed_jobs(&mut b);
    }
    Ok(backfills)
}

const SEEDS: std::ops::Range<u64> = 0..60;

#[test]
fn a_backfilled_job_never_delays_the_first_waiting_job() {
    let backfills: usize = SEEDS.map(|seed| count_harmless_backfills(seed, None).unwrap()).sum();
    assert!(backfills > 500, "only {backfills} jobs were backfilled");
}

#[test]
fn the_delay_check_fails_with_injected_bugs() {
    for bug in [Planted::HeadOvertaken, Planted::ReservationOutdated] {
        assert!(SEEDS.into_iter().any(|seed| count_harmless_backfills(seed, Some(bug)).is_err()), "{bug:?}");
    }
}
