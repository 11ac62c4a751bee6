//! One client against modelled servers, in virtual time. The results do not depend on the machine.
//!
//! An argument selects the loads whose names contain it.

#[path = "../tests/all/deterministic.rs"]
mod deterministic;

use firefly_sim::data_path::{Hardware, Load, Measurement, measure};
use std::time::Duration;

const GIB: u64 = 1 << 30;

fn run(name: &str, hardware: Hardware, programs: u64, load: Load, bytes: u64) {
    if std::env::args().skip(1).any(|word| !word.starts_with('-') && !name.contains(&word)) {
        return;
    }
    let measured = deterministic::on_own_thread(0, || measure(hardware, programs, load, bytes));
    let Measurement { traffic, retries, streams_with_readahead, .. } = measured;
    let rate = format!("{:.3} GB/s", measured.rate() / 1e9);
    let result = match load {
        Load::Batches { bytes: 4096, .. } | Load::RandomReads { bytes: 4096 } => {
            format!("{:.2} million reads/s", measured.rate() / 4096e6)
        }
        // On a slow link, read-ahead waits in the client, where the servers cannot see it.
        Load::Stream if hardware.link_rate == Hardware::FAST.link_rate => {
            format!("{rate}; {streams_with_readahead} of {programs} with read-ahead")
        }
        _ => rate,
    };
    println!("| {name} | {result} | {:.1?} | {}; {retries} |", traffic.max_latency, traffic.abandoned);
}

fn main() {
    let (fast, distant) = (Hardware::FAST, Hardware::DISTANT);
    let small = Hardware { servers: 3, round_trip: Duration::from_micros(300), ..fast };
    let (batches, large) = (Load::Batches { reads: 1024, bytes: 4096 }, Load::RandomReads { bytes: 1 << 20 });
    println!("| Load | Result | Slowest call | Abandoned calls; retries |\n| --- | --- | --- | --- |");
    run("4 KiB reads, 8 programs with batches of 1,024", fast, 8, batches, GIB / 2);
    run("4 KiB reads, one batch of 1,024 at a time", fast, 1, batches, GIB / 8);
    run(
        "4 KiB reads, 2,048 programs without batches",
        fast,
        2048,
        Load::RandomReads { bytes: 4096 },
        GIB / 8,
    );
    run("128 KiB reads at 1 ms, 512 programs", distant, 512, Load::RandomReads { bytes: 128 << 10 }, 4 * GIB);
    run("16 streams", fast, 16, Load::Stream, 4 * GIB);
    run("One stream at 1 ms", distant, 1, Load::Stream, 4 * GIB);
    let far = Hardware { round_trip: Duration::from_micros(1200), ..fast };
    run("Buffered writes at 4 ms, 8 programs", far, 8, Load::Writes, 2 * GIB);
    let one_slow = Hardware { slow_disks: 1, ..fast };
    run("1 MiB reads, 256 programs, one disk at 10 MB/s", one_slow, 256, large, 4 * GIB);
    let gigabit = Hardware { link_rate: 125_000_000, ..small };
    run("3 servers, 1 Gb/s: 4 KiB reads, 8 programs with batches", gigabit, 8, batches, GIB / 8);
    run("3 servers, 1 Gb/s: 16 streams", gigabit, 16, Load::Stream, GIB);
    let slow_link = Hardware { link_rate: 12_500_000, ..small };
    run("3 servers, 100 Mb/s: 1 MiB reads, 256 programs", slow_link, 256, large, GIB / 2);
    let slow_disks = Hardware { slow_disks: 3, ..small };
    run("3 servers, disks at 10 MB/s: 1 MiB reads, 256 programs", slow_disks, 256, large, GIB / 2);
}
