//! Stream-ordered collectives of the real engine, on devices that run all of their streams through one short queue.

use crate::common::{Rank, launch};
use firefly_reduce::stream::{Command, Driver, Flag, Lane, Stream, Streams};
use firefly_reduce::{
    Communicator, Config, DType, DeviceMemory, DeviceSums, MemoryStore, Operation, RawBuf, ReduceError,
    ReduceOp, Request,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use std::io::Write;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{SyncSender, channel, sync_channel};
use std::sync::{Arc, Barrier};
use std::time::Duration;

type Task = Box<dyn FnOnce() + Send>;

/// A full queue blocks the host.
#[derive(Clone)]
struct Gpu(SyncSender<Task>);

impl Gpu {
    fn new(queue: usize) -> Self {
        let (sender, tasks) = sync_channel::<Task>(queue);
        std::thread::spawn(move || tasks.iter().for_each(|task| task()));
        Self(sender)
    }

    fn launch(&self, task: impl FnOnce() + Send + 'static) {
        self.0.send(Box::new(task)).unwrap();
    }

    fn synchronize(&self) {
        let (sender, idle) = channel();
        self.launch(move || sender.send(()).unwrap());
        idle.recv_timeout(Duration::from_secs(100)).expect("the device is deadlocked");
    }
}

struct SerialDriver {
    gpu: Gpu,
    flags: [usize; Flag::COUNT],
}

impl Driver for SerialDriver {
    fn register(&mut self, flags: [*mut u32; Flag::COUNT], _: &DeviceMemory) -> Result<(), ReduceError> {
        self.flags = flags.map(|flag| flag as usize);
        Ok(())
    }

    fn enqueue(&mut self, _: Stream, commands: &[(Lane, Command)]) -> Result<(), ReduceError> {
        // SAFETY: the flags stay mapped until this driver is dropped, which waits for the device.
        let flag = |flag: Flag| unsafe { AtomicU32::from_ptr(self.flags[flag as usize] as *mut u32) };
        for &(_, command) in commands {
            match command {
                Command::Wait(which, value) => {
                    let flag = flag(which);
                    self.gpu.launch(move || {
                        while flag.load(Ordering::Acquire).wrapping_sub(value).cast_signed() < 0 {
                            std::thread::sleep(Duration::from_micros(50));
                        }
                    });
                }
                Command::Write(which, value) => {
                    let flag = flag(which);
                    self.gpu.launch(move || flag.store(value, Ordering::Release));
                }
                Command::Copy { to, from, bytes } => {
                    let (to, from) = (to as usize, from as usize);
                    // SAFETY: the tests keep their tensors until they have synchronized.
                    self.gpu
                        .launch(move || unsafe { std::ptr::copy(from as *const u8, to as *mut u8, bytes) });
                }
                Command::Record(_) | Command::Await(_) => {}
            }
        }
        Ok(())
    }
}

impl Drop for SerialDriver {
    fn drop(&mut self) {
        self.gpu.synchronize();
    }
}

struct Member {
    streams: Streams,
    group: Communicator,
}

impl Member {
    fn new(group: Communicator, gpu: &Gpu) -> Self {
        let driver = Box::new(SerialDriver { gpu: gpu.clone(), flags: [0; _] });
        Self { streams: Streams::new(&group, driver).unwrap(), group }
    }

    fn enqueue<T>(
        &self,
        operation: Operation,
        dtype: DType,
        input: &[T],
        output: &mut [T],
    ) -> Result<(), ReduceError> {
        let input = [RawBuf { ptr: input.as_ptr().cast_mut().cast(), count: input.len() }];
        let output = [RawBuf { ptr: output.as_mut_ptr().cast(), count: output.len() }];
        let request = Request { operation, dtype, input: &input, output: &output };
        // SAFETY: the tests keep their tensors until they have synchronized.
        unsafe { self.streams.enqueue(&request, Stream(0), Default::default(), None) }.map(drop)
    }
}

const SUM: Operation = Operation::AllReduce(ReduceOp::Sum);
const RANKS: usize = 3;
const GROUPS: [&[usize]; 2] = [&[0, 1, 2], &[1, 2]];

fn element(call: usize, rank: usize, index: usize) -> u32 {
    (index as u32).wrapping_mul(2 * rank as u32 + 1).wrapping_add(call as u32 * 1000)
}

fn expected(
    operation: Operation,
    call: usize,
    (own, size): (usize, usize),
    block: usize,
    index: usize,
) -> u32 {
    let sum = |index| (0..size).fold(0u32, |sum, rank| sum.wrapping_add(element(call, rank, index)));
    match operation {
        Operation::AllGather => element(call, index / block, index % block),
        Operation::ReduceScatter(_) => sum(own * block + index),
        _ => sum(index),
    }
}

/// Runs one rank's part of a random program. Returns whether a rank aborted.
fn run_program(
    seed: u64,
    rank: usize,
    gpu: &Gpu,
    members: &[Option<Member>],
    kernels: &[Arc<Barrier>],
) -> bool {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut pick = |choices: usize| random.next_u32() as usize % choices;
    let calls = 2 + pick(5);
    let abort = (pick(20) == 0).then(|| (pick(RANKS), pick(calls)));
    let mut issued = Vec::new();
    for call in 0..calls {
        let (group, kind, loader) = (pick(GROUPS.len()), pick(4), pick(3 * RANKS));
        // The largest needs more pieces than there are slots.
        let elements = match pick(100) {
            0 => 4_500_000,
            1..10 => 300_000,
            10..50 => 6_000,
            _ => 6,
        };
        if abort == Some((rank, call)) {
            members.iter().flatten().for_each(|member| member.streams.abort("killed"));
        }
        // The first launch of a kernel waits until the device is idle.
        if loader == rank {
            gpu.synchronize();
        }
        let Some(member) = &members[group] else { continue };
        let (own, size) = (member.group.rank() as usize, member.group.size() as usize);
        let block = elements / size;
        let (operation, inputs, outputs) = match kind {
            0 => (SUM, elements, elements),
            1 => (Operation::ReduceScatter(ReduceOp::Sum), elements, block),
            2 => (Operation::AllGather, block, elements),
            _ => {
                let other_library = kernels[group].clone();
                gpu.launch(move || _ = other_library.wait());
                continue;
            }
        };
        let input: Vec<u32> = (0..inputs).map(|index| element(call, own, index)).collect();
        let mut output = vec![0; outputs];
        match member.enqueue(operation, DType::U32, &input, &mut output) {
            Ok(()) => issued.push((member, call, operation, block, input, output)),
            Err(error) => assert!(abort.is_some(), "seed {seed}: {error}"),
        }
    }
    gpu.synchronize();
    for (member, call, operation, block, _, output) in issued {
        let place = (member.group.rank() as usize, member.group.size() as usize);
        let is_right =
            output.iter().enumerate().all(|(i, &value)| value == expected(operation, call, place, block, i));
        let excused = abort.is_some() && member.streams.failure().is_some();
        assert!(is_right || excused, "seed {seed}: call {call} is wrong on rank {rank}, without an error");
    }
    abort.is_some()
}

/// Ranks are threads, and keep their groups until one aborts.
fn run_programs(seeds: std::ops::Range<u64>, nodes: &str, queue: usize) {
    let (store, kernels) = (MemoryStore::default(), GROUPS.map(|ranks| Arc::new(Barrier::new(ranks.len()))));
    let form = |rank: usize, seed: u64, gpu: &Gpu| {
        GROUPS.map(|ranks| {
            let mut config = Config::new(ranks.iter().position(|&r| r == rank)? as u32, ranks.len() as u32);
            config.group = format!("{ranks:?} from seed {seed}");
            config.node_key = Some(nodes[rank..=rank].into());
            Some(Member::new(Communicator::create(&config, &store).unwrap(), gpu))
        })
    };
    let all_ranks = Barrier::new(RANKS);
    let run_rank = |rank| {
        let gpu = Gpu::new(queue);
        let mut members = form(rank, seeds.start, &gpu);
        for seed in seeds.clone() {
            // An abort would also fail a slower rank that is still forming its groups.
            all_ranks.wait();
            let has_aborted = run_program(seed, rank, &gpu, &members, &kernels);
            // A slower rank's collectives must end before their groups are replaced.
            all_ranks.wait();
            if has_aborted {
                // A broken group lingers for a moment.
                let broken = std::mem::replace(&mut members, form(rank, seed + 1, &gpu));
                std::thread::spawn(move || drop(broken));
            }
        }
    };
    std::thread::scope(|scope| {
        for rank in 0..RANKS {
            // The other ranks would wait for one that has panicked.
            scope.spawn(move || {
                let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run_rank(rank)));
                if let Err(panic) = ran {
                    // The harness would lose what it has captured.
                    let _ = writeln!(std::io::stderr(), "rank {rank}: {:?}", panic.downcast_ref::<String>());
                    std::process::exit(1);
                }
            });
        }
    });
}

fn run_layouts(programs: u64) {
    for (number, (nodes, queue)) in (0..).zip([("aaa", 0), ("aab", 8), ("abb", 1024), ("abc", 0)]) {
        run_programs(number * programs / 4..(number + 1) * programs / 4, nodes, queue);
    }
}

#[test]
fn random_programs_end_with_right_results_or_an_error() {
    run_layouts(200);
}

#[test]
#[ignore = "takes minutes"]
fn ten_thousand_random_programs_end_with_right_results_or_an_error() {
    run_layouts(10_000);
}

#[test]
fn a_rank_that_dies_releases_the_streams_after_the_error_is_recorded() {
    for nodes in ["aaa", "aab"] {
        let body = |rank: &Rank| {
            let gpu = Gpu::new(1024);
            let member = Member::new(rank.group("g"), &gpu);
            if rank.rank == 1 {
                for other in [0, 2] {
                    rank.await_note(&format!("enqueued{other}"));
                }
                std::process::abort();
            }
            let (input, mut output) = (vec![1u32; 5_000_000], vec![0; 5_000_000]);
            member.enqueue(SUM, DType::U32, &input, &mut output).unwrap();
            rank.note(&format!("enqueued{}", rank.rank));
            gpu.synchronize();
            let failure = member.streams.failure();
            assert!(matches!(failure, Some(ReduceError::PeerDied { rank: 1, .. })), "{failure:?}");
        };
        let name = "a_rank_that_dies_releases_the_streams_after_the_error_is_recorded";
        for (rank, (status, output)) in launch(name, nodes, body, |_, _| {}).into_iter().flatten().enumerate()
        {
            assert_eq!(status.success(), rank != 1, "rank {rank} on {nodes}: {output}");
        }
    }
}

/// Runs `body` on one thread for each rank of a group.
fn on_threads<T: Send>(nodes: &str, body: impl Fn(Member, Gpu) -> T + Sync) -> Vec<T> {
    let (store, ready) = (MemoryStore::default(), Barrier::new(nodes.len()));
    let run = |rank: usize| {
        let (mut config, gpu) = (Config::new(rank as u32, nodes.len() as u32), Gpu::new(1024));
        config.node_key = Some(nodes[rank..=rank].into());
        let member = Member::new(Communicator::create(&config, &store).unwrap(), &gpu);
        // Otherwise a body could break the group before a slower rank has created its streams.
        ready.wait();
        body(member, gpu)
    };
    std::thread::scope(|scope| {
        let ranks: Vec<_> = (0..nodes.len()).map(|rank| scope.spawn(move || run(rank))).collect();
        ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
    })
}

#[test]
fn a_result_from_slots_that_a_released_rank_has_overwritten_is_an_error() {
    let turn = Barrier::new(2);
    on_threads("aa", |member, gpu| {
        let (input, mut output) = (vec![1u32; 1000], vec![0; 1000]);
        if member.group.rank() == 0 {
            member.enqueue(SUM, DType::U32, &input, &mut output).unwrap();
            member.streams.abort("killed");
            turn.wait();
        } else {
            turn.wait();
            let refused = member.enqueue(SUM, DType::U32, &input, &mut output).is_err();
            gpu.synchronize();
            assert!(refused || member.streams.failure().is_some());
        }
        gpu.synchronize();
    });
}

#[test]
fn sums_per_node_save_traffic_with_three_ranks_on_each_node() {
    const COUNT: usize = 600_000;
    let traffic = |sums| {
        let sent = on_threads("aaabbb", |member, gpu| {
            member.group.set_device_sums(sums);
            let input = vec![half::bf16::from_f32(member.group.rank() as f32); COUNT];
            let mut output = vec![half::bf16::ZERO; COUNT];
            member.enqueue(Operation::AllReduce(ReduceOp::Avg), DType::BF16, &input, &mut output).unwrap();
            gpu.synchronize();
            assert!(output.iter().all(|value| value.to_f32() == 2.5), "{sums:?}");
            member.group.stats().tcp_bytes_sent
        });
        // Sent by each node, in halves of the tensor.
        (sent.iter().sum::<u64>() as f64 / (2 * COUNT) as f64).round()
    };
    let modes = [DeviceSums::Canonical, DeviceSums::PerNode, DeviceSums::RoundedPerNode];
    assert_eq!(modes.map(traffic), [6.0, 3.0, 2.0]);
}

#[test]
fn ranks_that_sum_differently_get_an_error() {
    on_threads("aab", |member, gpu| {
        member
            .group
            .set_device_sums([DeviceSums::Canonical, DeviceSums::PerNode][member.group.rank() as usize / 2]);
        let (input, mut output) = (vec![1u32; 1000], vec![0; 1000]);
        let refused = member.enqueue(SUM, DType::U32, &input, &mut output).err();
        gpu.synchronize();
        let error = refused.or(member.streams.failure().cloned()).unwrap().to_string();
        assert!(error.contains("FIREFLY_REDUCE_GPU_SUMS"), "{error}");
    });
}

#[test]
fn blocks_are_right_on_more_nodes_than_send_directly() {
    const BLOCK: usize = 70_001;
    on_threads("aabcdefghij", |member, gpu| {
        let place @ (own, size) = (member.group.rank() as usize, member.group.size() as usize);
        member.group.set_device_sums(DeviceSums::PerNode);
        let input: Vec<u32> = (0..size * BLOCK).map(|index| element(0, own, index)).collect();
        for (operation, inputs, outputs) in
            [(Operation::ReduceScatter(ReduceOp::Sum), size, 1), (Operation::AllGather, 1, size)]
        {
            let mut output = vec![0; outputs * BLOCK];
            member.enqueue(operation, DType::U32, &input[..inputs * BLOCK], &mut output).unwrap();
            gpu.synchronize();
            assert!(
                output.iter().enumerate().all(|(i, &value)| value == expected(operation, 0, place, BLOCK, i))
            );
        }
    });
}
