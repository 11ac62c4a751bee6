//! Tests of operations on device tensors. The fake devices copy late and out of order, and finish
//! their last copies only when synchronised.

use crate::common::{Memory, Rank, launch, run, world};
use firefly_reduce::{
    Communicator, DType, Device, DeviceCopy, Handle, Operation, RawBuf, ReduceError, ReduceOp, Request,
    SubmitOptions,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

enum Order {
    Copy(DeviceCopy),
    /// Answered once all earlier copies have ended.
    Wait(Sender<()>),
}

/// A fake device that uses host memory.
pub(crate) struct DelayedDevice(Mutex<Sender<Order>>);

impl Device for DelayedDevice {
    fn copy(&self, copy: DeviceCopy) {
        // A rank that fails may already have stopped its device.
        let _ = self.0.lock().unwrap().send(Order::Copy(copy));
    }
}

fn finish(copy: DeviceCopy) {
    let (from, to) = if copy.up { (copy.host, copy.device) } else { (copy.device, copy.host) };
    // SAFETY: both buffers have `bytes` bytes, and nothing else touches them until the ticket ends.
    unsafe { std::ptr::copy_nonoverlapping(from, to, copy.bytes) };
    copy.ticket.ended();
}

fn serve(orders: &Receiver<Order>, seed: u64) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut going_up: Vec<DeviceCopy> = Vec::new();
    loop {
        match orders.recv_timeout(Duration::from_millis(1)) {
            Ok(Order::Copy(copy)) if copy.up => {
                copy.ticket.enqueued();
                going_up.push(copy);
            }
            Ok(Order::Copy(copy)) => finish(copy),
            Ok(Order::Wait(done)) => {
                going_up.drain(..).for_each(finish);
                let _ = done.send(());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        // The newest copy to the device is delayed until the next one or a synchronisation.
        if going_up.len() > 1 && random.next_u32() % 3 > 0 {
            finish(going_up.remove(random.next_u32() as usize % (going_up.len() - 1)));
        }
    }
}

impl DelayedDevice {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        let (sender, orders) = channel();
        std::thread::spawn(move || serve(&orders, seed));
        Arc::new(Self(Mutex::new(sender)))
    }

    pub(crate) fn synchronize(&self) {
        let (done, ended) = channel();
        self.0.lock().unwrap().send(Order::Wait(done)).unwrap();
        ended.recv().unwrap();
    }
}

pub(crate) fn start_on(
    device: &Arc<DelayedDevice>,
    group: &Communicator,
    operation: Operation,
    dtype: DType,
    input: &[RawBuf],
    output: &[RawBuf],
) -> Result<Handle, ReduceError> {
    let request = Request { operation, dtype, input, output };
    // SAFETY: the tests keep the memory until they have synchronized with the device.
    unsafe { group.submit_on_device(&request, device.clone(), SubmitOptions::default(), None) }
}

/// Test data that is valid for any type. Float sums depend on the order of addition.
fn values(rank: u32, dtype: DType, count: usize) -> Memory {
    let mut random = ChaCha8Rng::seed_from_u64(u64::from(rank));
    let mut bytes = Vec::with_capacity(count * dtype.size());
    for _ in 0..count {
        let bits = random.next_u64();
        let value = f32::from_bits((bits as u32 & 0x807f_ffff) | (107 + (bits >> 32) as u32 % 40) << 23);
        match dtype {
            DType::F32 => bytes.extend(value.to_le_bytes()),
            DType::BF16 => bytes.extend(half::bf16::from_f32(value).to_le_bytes()),
            _ => bytes.extend(&bits.to_le_bytes()[..dtype.size()]),
        }
    }
    Memory::new(&bytes)
}

/// The input and output buffers of an operation with `count` elements per block.
fn memory(rank: &Rank, operation: Operation, dtype: DType, count: usize) -> (Memory, Memory) {
    let all = rank.size as usize * count;
    let (input, output) = match operation {
        Operation::ReduceScatter(_) => (all, count),
        Operation::AllGather => (count, all),
        _ => (count, count),
    };
    (values(rank.rank, dtype, input), Memory::zeroed(output * dtype.size()))
}

#[test]
fn device_results_are_bitwise_identical_to_host_results() {
    let layouts = ["aa", "ab", "aaa", "aab", "aba", "abab", "aabb", "aabbc", "aaaabbbb"];
    for nodes in layouts {
        world("device_results_are_bitwise_identical_to_host_results", nodes, |rank| {
            let (group, device) = (rank.group("g"), DelayedDevice::new(u64::from(rank.rank)));
            let root = rank.size - 1;
            let factor = 0.5 + f64::from(rank.rank);
            for (dtype, count) in
                [(DType::F32, 700_001), (DType::BF16, 1_300_003), (DType::I16, 77), (DType::F32, 0)]
            {
                let operations = [
                    Operation::AllReduce(ReduceOp::Sum),
                    Operation::AllReduce(ReduceOp::Avg),
                    Operation::AllReduce(if dtype == DType::F32 {
                        ReduceOp::PremulSum(factor)
                    } else {
                        ReduceOp::Max
                    }),
                    Operation::Reduce { op: ReduceOp::Sum, root },
                    Operation::ReduceScatter(ReduceOp::Sum),
                    Operation::Broadcast { root },
                    Operation::AllGather,
                ];
                // Submit all at once, with a host operation in the middle, so that the operations
                // overlap.
                let mut sides: Vec<(Memory, Memory)> =
                    operations.iter().map(|&o| memory(rank, o, dtype, count / rank.size as usize)).collect();
                let mut pending = Vec::new();
                for (&operation, (input, output)) in operations.iter().zip(&mut sides) {
                    let (input, output) = ([input.buf(dtype)], [output.buf(dtype)]);
                    pending.push(start_on(&device, &group, operation, dtype, &input, &output).unwrap());
                    if pending.len() == 3 {
                        group.barrier().unwrap();
                    }
                }
                pending.iter().for_each(|one| one.wait().unwrap());
                device.synchronize();
                for (&operation, (_, ours)) in operations.iter().zip(&sides) {
                    let (mut input, mut output) = memory(rank, operation, dtype, count / rank.size as usize);
                    run(&group, operation, dtype, &[input.buf(dtype)], &[output.buf(dtype)]).unwrap();
                    let wanted = !matches!(operation, Operation::Reduce { .. }) || rank.rank == root;
                    assert!(!wanted || *ours == output, "{operation:?} of {dtype} x {count} on {nodes}");
                }
            }
            // An in-place operation, and one that devices do not support.
            let mut data = values(rank.rank, DType::F32, 1000);
            let buffer = [data.buf(DType::F32)];
            let sum = Operation::AllReduce(ReduceOp::Sum);
            let mut host = data.clone();
            start_on(&device, &group, sum, DType::F32, &buffer, &buffer).unwrap().wait().unwrap();
            device.synchronize();
            let host_buffer = [host.buf(DType::F32)];
            run(&group, sum, DType::F32, &host_buffer, &host_buffer).unwrap();
            assert!(data == host);
            let error = start_on(&device, &group, Operation::AllToAll, DType::F32, &buffer, &buffer).err();
            assert!(matches!(error, Some(ReduceError::Unsupported { .. })), "{error:?}");
            group.barrier().unwrap();
        });
    }
}

#[test]
fn mixing_device_and_host_tensors_is_reported() {
    for nodes in ["aa", "ab"] {
        world("mixing_device_and_host_tensors_is_reported", nodes, |rank| {
            let (group, device) = (rank.group("g"), DelayedDevice::new(0));
            let mut data = values(rank.rank, DType::F32, 1_000_000);
            let (sum, buffer) = (Operation::AllReduce(ReduceOp::Sum), [data.buf(DType::F32)]);
            let error = match rank.rank {
                0 => start_on(&device, &group, sum, DType::F32, &buffer, &buffer).unwrap().wait(),
                _ => run(&group, sum, DType::F32, &buffer, &buffer),
            };
            let text = error.unwrap_err().to_string();
            assert!(text.contains("on devices") && text.contains("or all on the CPU"), "{text}");
            device.synchronize();
        });
    }
}

/// A device that never copies anything.
struct HungDevice(Mutex<Vec<DeviceCopy>>);

impl Device for HungDevice {
    fn copy(&self, copy: DeviceCopy) {
        self.0.lock().unwrap().push(copy);
    }
}

#[test]
fn a_device_that_hangs_and_a_rank_that_dies_are_errors_in_time() {
    const TEST: &str = "a_device_that_hangs_and_a_rank_that_dies_are_errors_in_time";
    for (nodes, dies) in [("aab", false), ("aab", true)] {
        let outcome = launch(
            TEST,
            nodes,
            |rank| {
                let mut config = rank.config("g");
                config.timeout = Duration::from_secs(if dies { 60 } else { 1 });
                // Before the ranks meet, so that none falls behind by the time that this takes.
                let mut data = values(rank.rank, DType::F32, 5_000_000);
                // The short timeout also applies to forming the group, so the ranks wait for each other first.
                let _rendezvous = rank.create(&rank.config("start")).unwrap();
                let group = rank.create(&config).unwrap();
                let (sum, buffer) = (Operation::AllReduce(ReduceOp::Sum), [data.buf(DType::F32)]);
                let device: Arc<dyn Device> = match rank.rank {
                    1 => Arc::new(HungDevice(Mutex::default())),
                    _ => DelayedDevice::new(0),
                };
                let request = Request { operation: sum, dtype: DType::F32, input: &buffer, output: &buffer };
                // SAFETY: the memory lives as long as this process.
                let pending =
                    unsafe { group.submit_on_device(&request, device, SubmitOptions::default(), None) };
                if dies && rank.rank == 1 {
                    std::thread::sleep(Duration::from_millis(200));
                    std::process::abort();
                }
                let began = Instant::now();
                // A slow rank learns of the death when it submits.
                let error = pending.and_then(|pending| pending.wait()).unwrap_err();
                println!("{error}");
                assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
                match dies {
                    true => assert!(matches!(error, ReduceError::PeerDied { rank: 1, .. }), "{error:?}"),
                    false => assert!(error.to_string().contains("missing ranks: 1"), "{error:?}"),
                }
                std::mem::forget(data);
            },
            |_, _| {},
        );
        for (rank, (status, output)) in outcome.into_iter().flatten().enumerate() {
            assert!(status.success() != (dies && rank == 1), "rank {rank} ended with {status}:\n{output}");
        }
    }
}
