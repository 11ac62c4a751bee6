//! One client against modelled servers, in virtual time. `cargo bench --bench data_path` has longer runs.

use crate::deterministic::on_own_thread;
use crate::world::variable;
use firefly_sim::data_path::late_replies::{self, Bug};
use firefly_sim::data_path::{Hardware, Load, Measurement, measure};
use std::collections::BTreeSet;
use std::time::Duration;

const MIB: u64 = 1 << 20;

fn run(hardware: Hardware, programs: u64, load: Load, bytes: u64) -> Measurement {
    let measured = on_own_thread(0, || measure(hardware, programs, load, bytes));
    println!("{:.3} GB/s: {measured:?}", measured.rate() / 1e9);
    measured
}

#[test]
fn the_model_has_the_stated_latencies_and_repeats_its_runs() {
    let latency = |hardware, bytes| {
        let measured = run(hardware, 1, Load::RandomReads { bytes }, 100 * bytes as u64);
        assert_eq!((measured.traffic.calls, measured.traffic.bytes), (100, measured.bytes));
        measured.elapsed / 100
    };
    let small = latency(Hardware::FAST, 4096);
    assert!(small.abs_diff(Duration::from_micros(200)) < Duration::from_micros(5));
    assert_eq!(latency(Hardware::FAST, 4096), small);
    assert!(
        latency(Hardware::DISTANT, 128 << 10).abs_diff(Duration::from_millis(1)) < Duration::from_micros(10)
    );
    let gigabit = Hardware { link_rate: 125_000_000, ..Hardware::FAST };
    let rate = run(gigabit, 4, Load::RandomReads { bytes: 128 << 10 }, 8 * MIB).rate();
    assert!((124e6..125e6).contains(&rate));
}

/// Asserts that each byte was sent once, without a hedge or a retry.
fn assert_no_waste(measured: &Measurement) {
    assert_eq!(
        (measured.traffic.bytes, measured.traffic.abandoned, measured.retries),
        (measured.bytes, 0, 0)
    );
}

#[test]
fn batches_reach_five_million_small_reads_per_second() {
    let measured = run(Hardware::FAST, 8, Load::Batches { reads: 1024, bytes: 4096 }, 128 * MIB);
    assert_no_waste(&measured);
    assert!(measured.rate() / 4096.0 >= 5e6);
}

#[test]
fn all_calls_of_a_batch_are_in_flight_together() {
    let measured = run(Hardware::FAST, 1, Load::Batches { reads: 1024, bytes: 4096 }, 4 * MIB);
    assert!(measured.traffic.calls > 64);
    assert_eq!(measured.elapsed, measured.traffic.max_latency);
}

#[test]
fn reads_fill_the_link_at_a_latency_of_one_millisecond() {
    let measured = run(Hardware::DISTANT, 512, Load::RandomReads { bytes: 128 << 10 }, 768 * MIB);
    assert_no_waste(&measured);
    assert!(measured.rate() >= 23e9);
}

#[test]
fn every_stream_gets_readahead_and_one_alone_gets_more() {
    assert_eq!(run(Hardware::FAST, 16, Load::Stream, 512 * MIB).streams_with_readahead, 16);
    assert!(run(Hardware::DISTANT, 1, Load::Stream, 512 * MIB).rate() >= 18e9);
}

#[test]
fn dirty_data_and_updates_follow_the_latency() {
    let far = Hardware { round_trip: Duration::from_micros(1200), ..Hardware::FAST };
    let measured = run(far, 8, Load::Writes, 512 * MIB);
    assert_no_waste(&measured);
    assert!(measured.rate() >= 18e9);
}

#[test]
fn a_burst_on_a_gigabit_link_causes_no_hedges() {
    let hardware = Hardware { servers: 3, link_rate: 125_000_000, ..Hardware::FAST };
    let measured = run(hardware, 8, Load::Batches { reads: 1024, bytes: 4096 }, 64 * MIB);
    assert_no_waste(&measured);
    assert!(measured.rate() >= 120e6);
}

/// All reads at once would need 4 to 10 s, and the timeout is 3 s.
#[test]
fn very_slow_links_and_disks_cause_no_timeouts() {
    let small = Hardware { servers: 3, ..Hardware::FAST };
    for hardware in [
        Hardware { link_rate: 12_500_000, ..small },
        Hardware { link_rate: 12_500_000, ..Hardware::FAST },
        Hardware { slow_disks: 3, ..small },
    ] {
        let Measurement { retries, traffic, .. } =
            run(hardware, 128, Load::RandomReads { bytes: 1 << 20 }, 128 * MIB);
        // A new client knows no latency yet, so it may hedge its first window.
        assert!(retries == 0 && traffic.abandoned <= 16 && traffic.max_latency < Duration::from_secs(3));
    }
}

#[test]
fn a_silent_disk_with_many_reads_in_flight_stalls_nobody_until_the_timeout() {
    let hardware = Hardware { servers: 3, slow_disks: 1, slow_disk_rate: 100, ..Hardware::FAST };
    for (programs, load, bytes) in [
        (1024, Load::RandomReads { bytes: 4096 }, 16 * MIB),
        (64, Load::RandomReads { bytes: 1 << 20 }, 128 * MIB),
        (16, Load::Batches { reads: 256, bytes: 4096 }, 16 * MIB),
    ] {
        let measured = run(hardware, programs, load, bytes);
        assert!(measured.retries == 0 && measured.elapsed < Duration::from_millis(500));
    }
}

#[test]
fn promises_hold_for_late_replies() {
    let (from, mut reached) = (variable("FIREFLY_SIM_FROM").unwrap_or(0), BTreeSet::new());
    for seed in from..from + variable("FIREFLY_SIM_SEEDS").unwrap_or(100).div_ceil(5) {
        let outcome = on_own_thread(seed, || late_replies::run(seed, None));
        assert_eq!(outcome.violation, None, "seed {seed}");
        reached.extend(outcome.reached.into_keys());
    }
    for event in [
        "abandoned calls",
        "retries",
        "corrupt replies",
        "placed replies",
        "replies without bytes",
        "failed reads",
        "connections ended for a revocation",
        "replies after the completion",
        "completions long before the end of their batch",
    ] {
        assert!(reached.contains(event), "{event:?} never happened");
    }
}

#[test]
fn a_late_write_to_the_memory_of_a_program_is_found() {
    for bug in [Bug::UnrevokedPlacement, Bug::EarlyRelease] {
        let run = |seed| on_own_thread(seed, || late_replies::run(seed, Some(bug))).violation;
        let violation = (0..20).find_map(run).expect("a violation");
        assert!(violation.ends_with("was written after its completion"), "{bug:?}: {violation}");
    }
}
