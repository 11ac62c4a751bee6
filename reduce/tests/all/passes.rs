//! Tests of memory traffic, which limits collectives on the CPU. They use the library's own
//! counters, on nodes of eight ranks.

use crate::common::{FileStore, Rank, world};
use crate::devices::{DelayedDevice, start_on};
use firefly_reduce::{DType, Operation, RawBuf, ReduceOp, Stats, Store};
use std::time::Duration;

/// Elements of an operation.
const COUNT: usize = 2 << 20;

/// The memory traffic of this rank's node per byte of a rank's data: by CPUs and devices, and by
/// the network.
fn passes(rank: &Rank, before: &Stats, after: &Stats, nodes: &str) -> (f64, f64) {
    let by_memory = (after.memory_read - before.memory_read) + (after.memory_written - before.memory_written);
    // A loaded machine takes longer, and so sends more heartbeats.
    let wire = |stats: &Stats| stats.tcp_bytes_sent + stats.tcp_bytes_received - stats.tcp_liveness_bytes;
    let by_wire = wire(after).saturating_sub(wire(before));
    let notes = FileStore(rank.dir.clone());
    notes.set(&format!("passes {}", rank.rank), format!("{by_memory} {by_wire}").as_bytes()).unwrap();
    let mut sums = (0.0, 0.0);
    for other in
        (0..rank.size).filter(|&r| nodes.as_bytes()[r as usize] == nodes.as_bytes()[rank.rank as usize])
    {
        let text = notes.get(&format!("passes {other}"), Duration::from_secs(60)).unwrap();
        let text = String::from_utf8(text).unwrap();
        let (memory, wire) = text.split_once(' ').unwrap();
        let part = |text: &str| text.parse::<f64>().unwrap() / (COUNT * 4) as f64;
        sums = (sums.0 + part(memory), sums.1 + part(wire));
    }
    sums
}

/// Per byte, the node reads and writes 3 to share the inputs, reads 4 and writes 1 to add them, reads and writes 1 to share
/// the sum, and reads and writes 3 to distribute it.
#[test]
fn an_all_reduce_on_one_node_of_four_passes_over_memory_19_times() {
    world("an_all_reduce_on_one_node_of_four_passes_over_memory_19_times", "aaaa", |rank| {
        let (group, mut data) = (rank.group("g"), vec![1.0f32; COUNT]);
        let before = group.stats();
        group.allreduce_f32(&mut data, ReduceOp::Sum).unwrap();
        let (memory, _) = passes(rank, &before, &group.stats(), "aaaa");
        assert_eq!(memory, 19.0);
        group.barrier().unwrap();
    });
}

/// Per byte, the node reads and writes 7 to share the inputs, reads 8 and writes 1 to add them,
/// reads and writes 1 to collect the sum, and reads and writes 8 to distribute it: 41. Each of the
/// two nodes also adds half of the other's data: 1.5.
#[test]
fn an_all_reduce_of_host_memory_passes_over_it_43_times() {
    let nodes = "aaaaaaaabbbbbbbb";
    world("an_all_reduce_of_host_memory_passes_over_it_43_times", nodes, |rank| {
        let group = rank.group("g");
        let mut data = vec![1.0f32; COUNT];
        group.barrier().unwrap();
        let before = group.stats();
        group.allreduce_f32(&mut data, ReduceOp::Sum).unwrap();
        let (memory, wire) = passes(rank, &before, &group.stats(), nodes);
        println!("{memory:.2} by processors, {wire:.2} by the wire");
        assert!((42.0..43.0).contains(&memory), "{memory}");
        // Half of the data and half of the result, each way.
        assert!((1.99..2.01).contains(&wire), "{wire}");
        assert!(data.iter().all(|&value| value == 16.0));
        group.barrier().unwrap();
    });
}

/// Copies from 8 devices write 8 bytes, the sum reads 8 and writes 1, and copies to the devices
/// read 8: 25. Adding half of another node's data costs 1.5. The network reads and writes the
/// slots: 2, or 4 with many nodes.
#[test]
fn an_all_reduce_on_devices_passes_over_memory_at_most_32_times() {
    let nodes = "aaaaaaaabbbbbbbb";
    world("an_all_reduce_on_devices_passes_over_memory_at_most_32_times", nodes, |rank| {
        let (group, device) = (rank.group("g"), DelayedDevice::new(0));
        let mut data = vec![1.0f32; COUNT];
        let buffer = [RawBuf { ptr: data.as_mut_ptr().cast(), count: COUNT }];
        group.barrier().unwrap();
        let before = group.stats();
        let sum = Operation::AllReduce(ReduceOp::Sum);
        start_on(&device, &group, sum, DType::F32, &buffer, &buffer).unwrap().wait().unwrap();
        let after = group.stats();
        // One core cannot sustain 10.5 passes at network speed, so all ranks' threads must share
        // them.
        let own = after.memory_read + after.memory_written - before.memory_read - before.memory_written;
        let by_thread = own as f64 / (COUNT * 4) as f64 - 2.0;
        assert!(by_thread < 1.4, "{by_thread}");
        let (memory, wire) = passes(rank, &before, &after, nodes);
        println!("{memory:.2} by processors and devices, {wire:.2} by the wire");
        assert!((26.0..27.0).contains(&memory), "{memory}");
        assert!(memory + wire <= 32.0, "{memory} and {wire}");
        device.synchronize();
        assert!(data.iter().all(|&value| value == 16.0));
        group.barrier().unwrap();
    });
}
