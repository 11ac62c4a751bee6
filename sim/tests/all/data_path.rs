//! One client against modelled servers, in virtual time. `cargo bench --bench data_path` has longer runs.

use crate::deterministic::on_own_thread;
use firefly_sim::data_path::{Hardware, Load, Measurement, measure};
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
