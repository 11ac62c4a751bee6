//! Upper bounds for an all-reduce of device tensors on a Fire-Flyer node: 8 PCIe GPUs without fast
//! peer-to-peer links, and one NIC. It runs real all-reduces between nodes of 8 ranks with fake
//! devices, and computes the bounds from the counted bytes.
//!
//! ```text
//! cargo run --release -p firefly-reduce --example node_model
//! ```

use firefly_reduce::kernels::{Tier, reduce};
use firefly_reduce::{
    Communicator, Config, DType, Device, DeviceCopy, MemoryStore, Operation, RawBuf, ReduceOp, Request,
    SubmitOptions,
};
use std::sync::Arc;
use std::time::Instant;

/// Ranks per node, each with one GPU.
const GPUS: u32 = 8;
/// The number of f32 elements per rank.
const COUNT: usize = 4 << 20;

/// Bandwidths in GB/s, from arXiv 2408.14158. 16 channels of DDR4-3200 reach 320 in practice. The
/// NIC carries 200 Gb/s each way, and an A100 PCIe 27 each way. Two of the eight GPUs share a root
/// port with 37.5 in total for both directions.
const MEMORY: f64 = 320.0;
const CARD: f64 = 25.0;
const PCIE: f64 = 27.0;
const SHARED_PORT: f64 = 37.5;
/// Peer-to-peer bandwidth from the NIC to a GPU (9 GiB/s), which limits NCCL's rings there.
const CARD_TO_GPU: f64 = 9.66;

/// A fake GPU that copies synchronously, which is enough for counting bytes.
struct Gpu;

impl Device for Gpu {
    fn copy(&self, copy: DeviceCopy) {
        let (from, to) = if copy.up { (copy.host, copy.device) } else { (copy.device, copy.host) };
        // SAFETY: both buffers have `bytes` bytes, and are ours until the ticket is returned.
        unsafe { std::ptr::copy_nonoverlapping(from, to, copy.bytes) };
        copy.ticket.ended();
    }
}

/// One rank's traffic per byte of its data.
struct Passes {
    /// Read and written by its thread and its GPU.
    memory: f64,
    /// Sent to other nodes.
    sent: f64,
}

fn one_rank(config: &Config, store: &MemoryStore) -> Result<Passes, firefly_reduce::ReduceError> {
    let group = Communicator::create(config, store)?;
    let mut data = vec![1.0f32; COUNT];
    let buffer = [RawBuf { ptr: data.as_mut_ptr().cast(), count: COUNT }];
    group.barrier()?;
    let before = group.stats();
    let operation = Operation::AllReduce(ReduceOp::Sum);
    let request = Request { operation, dtype: DType::F32, input: &buffer, output: &buffer };
    // SAFETY: the data outlives the operation, and all copies have ended when it completes.
    unsafe { group.submit_on_device(&request, Arc::new(Gpu), SubmitOptions::default(), None) }?.wait()?;
    let after = group.stats();
    assert!(data.iter().all(|&value| value == config.size as f32), "wrong sums");
    group.barrier()?;
    let bytes = (COUNT * 4) as f64;
    let memory = after.memory_read - before.memory_read + after.memory_written - before.memory_written;
    let sent = after.tcp_bytes_sent - before.tcp_bytes_sent;
    Ok(Passes { memory: memory as f64 / bytes, sent: sent as f64 / bytes })
}

/// The memory bandwidth of one core of this machine, in GB/s, while it sums eight inputs.
fn core() -> f64 {
    let (inputs, mut sum) = (vec![vec![1.0f32; COUNT]; 8], vec![0.0f32; COUNT]);
    let sources: Vec<*const u8> = inputs.iter().map(|input| input.as_ptr().cast()).collect();
    let mut best = f64::MAX;
    for _ in 0..5 {
        let began = Instant::now();
        let target = sum.as_mut_ptr().cast();
        // SAFETY: all buffers hold COUNT elements, and the sum does not overlap the inputs.
        unsafe { reduce(Tier::best(), DType::F32, ReduceOp::Sum, target, &sources, &[], COUNT) };
        best = best.min(began.elapsed().as_secs_f64());
    }
    (9 * COUNT * 4) as f64 / best / 1e9
}

/// Prints the bounds of an all-reduce, in GB/s of each GPU's data.
fn row(name: &str, passes: f64, sent: f64) {
    // Each GPU's data crosses PCIe once in each direction. Two GPUs share a port.
    let bounds = [MEMORY / passes, CARD / sent, PCIE, SHARED_PORT / 4.0];
    let least = bounds[..3].iter().copied().fold(f64::MAX, f64::min);
    let [memory, card, pcie, port] = bounds;
    println!("{name:<22} {passes:>6.1} {memory:>7.1} {card:>6.1} {pcie:>6.1} {least:>7.1} {port:>12.1}");
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("Bounds of an all-reduce on nodes of {GPUS} GPUs, in GB/s of each GPU's data\n");
    println!("{:<22} passes  memory   card   pcie   least   shared port", "");
    let mut share = 0.0;
    for nodes in [2, 4, 8] {
        let (store, size) = (MemoryStore::default(), nodes * GPUS);
        let all = std::thread::scope(|scope| {
            let rank = |rank| {
                let mut config = Config::new(rank, size);
                config.node_key = Some(format!("node {}", rank / GPUS));
                let store = &store;
                scope.spawn(move || one_rank(&config, store))
            };
            let threads: Vec<_> = (0..size).map(rank).collect();
            threads.into_iter().map(|t| t.join().expect("no rank panics")).collect::<Result<Vec<_>, _>>()
        })?;
        let node = &all[..GPUS as usize];
        let memory: f64 = node.iter().map(|rank| rank.memory).sum();
        let sent: f64 = node.iter().map(|rank| rank.sent).sum();
        share = (memory - 2.0 * f64::from(GPUS)) / f64::from(GPUS);
        // The card reads what it sends, and writes what it receives.
        row(&format!("ffreduce, {nodes} nodes"), memory + 2.0 * sent, sent);
    }
    // The paper counts 24 passes, with copies to four GPUs at once, and two trees that send all data twice.
    row("HFReduce", 24.0, 2.0);
    println!(
        "\nThe paper measured 8.1 for HFReduce, whose GPUs share ports. It measured 4.8 for NCCL, whose rings take the way from"
    );
    println!("card to GPU twice: {:.1}.", CARD_TO_GPU / 2.0);
    println!(
        "At 10 GB/s each rank's thread reads and writes {:.1} GB/s; a core of this machine does {:.1}.",
        10.0 * share,
        core()
    );
    Ok(())
}
