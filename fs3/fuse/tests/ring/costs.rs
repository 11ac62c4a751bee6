//! The mount's costs for ring I/O. The mount has a runtime with one worker, and one shard. Their counters are added. The
//! servers and the program run on other threads. Chunks have one replica, because a loaded machine would cause hedges.
//!
//! All mounts of a process share the shards, so each test needs its own process, as under nextest.

#![cfg(debug_assertions)]

use super::system_calls::SystemCalls;
use super::{mount_with, random_bytes, read, writable, write};
use crate::{Mount, World, skipped};
use firefly_net::{ClientShard, Fabric};
use firefly_types::ByteSize;
use firefly_types::costs::{Costs, CountingAllocator};
use fs3ring::{FileId, Ring};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const BLOCK: usize = 4096;
const BATCH: usize = 1024;
const SERVERS: usize = 3;
const TCP_PREFETCH_BYTES: usize = 8 << 10;
const WRITE_BYTES: usize = 64 << 10;
const FILE_BYTES: usize = 2 << 20;

/// A mount with its own runtime, and a ring on one file.
struct Setup {
    ring: Ring,
    id: FileId,
    _file: File,
    data: Vec<u8>,
    random: ChaCha8Rng,
    _mount: Mount,
    runtime: Runtime,
}

impl Setup {
    fn start(world: &World, name: &str, fabric: Fabric, workers: usize) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build();
        let (runtime, mut random) = (runtime.unwrap(), ChaCha8Rng::seed_from_u64(1));
        let (mount, data) =
            (runtime.block_on(mount_with(world, fabric)), random_bytes(&mut random, FILE_BYTES));
        let file = writable(&mount.path().join(name));
        file.write_all_at(&data, 0).unwrap();
        file.sync_all().unwrap();
        let ring = Ring::open(&file, BATCH as u32, BATCH * BLOCK).unwrap();
        Self { id: ring.add(&file).unwrap(), ring, _file: file, data, random, _mount: mount, runtime }
    }

    /// Runs `work` on the worker and on the shard.
    fn on_mount_threads<T: Send + 'static>(&self, work: fn() -> T) -> [T; 2] {
        let shard = self.runtime.block_on(async { ClientShard::least_loaded().unwrap() });
        [self.runtime.handle(), shard.runtime()]
            .map(|thread| self.runtime.block_on(thread.spawn(async move { work() })).unwrap())
    }

    fn read_batch(&mut self) {
        let offsets = [(); BATCH].map(|()| self.random.random_range(0..FILE_BYTES / BLOCK) * BLOCK);
        let results = read(&mut self.ring, self.id, &offsets.map(|offset| (offset as u64, BLOCK)));
        for (offset, bytes) in offsets.into_iter().zip(results) {
            assert!(bytes.unwrap() == self.data[offset..][..BLOCK], "offset {offset}");
        }
    }

    fn write(&mut self) {
        assert_eq!(write(&mut self.ring, self.id, &[(0, &self.data[..WRITE_BYTES])]), [WRITE_BYTES as i64]);
    }

    /// The allocations, locks, system calls and copied bytes of `work`. Timers only add to them, so each is the least
    /// of several runs.
    fn costs_of(&mut self, system_calls: &[SystemCalls; 2], work: fn(&mut Self)) -> [usize; 4] {
        let totals = |setup: &Self| {
            let [worker, shard] = setup.on_mount_threads(Costs::now);
            [
                worker.allocations + shard.allocations,
                worker.locks + shard.locks,
                system_calls.iter().map(SystemCalls::count).sum(),
                worker.copied_bytes + shard.copied_bytes,
            ]
        };
        let mut least = [usize::MAX; 4];
        for _ in 0..6 {
            let before = totals(self);
            work(self);
            let after = totals(self);
            least = std::array::from_fn(|cost| least[cost].min((after[cost] - before[cost]) as usize));
        }
        least
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_costs_of_a_batch_do_not_grow_with_its_reads() {
    if skipped() {
        return;
    }
    let world = World::with_layout(ByteSize(WRITE_BYTES as u64), 1).await;
    tokio::task::block_in_place(|| {
        // Over TCP, a reply arrives in a varying number of parts, and each wake-up takes locks.
        let cases =
            [("client", Fabric::shared(), 1, BATCH / 15), ("client_tcp", Fabric::tcp(), 0, BATCH / 10)];
        for (name, fabric, copies, max_locks) in cases {
            let mut setup = Setup::start(&world, name, fabric, 1);
            let system_calls = setup.on_mount_threads(SystemCalls::of_this_thread);
            let costs @ [allocations, locks, calls, copied] =
                setup.costs_of(&system_calls, Setup::read_batch);
            for (cost, total) in ["allocations", "locks", "system_calls"].into_iter().zip(costs) {
                println!("figure: {name}.{cost}_per_read = {:.3}", total as f64 / BATCH as f64);
            }
            // They are not exact, because the number of wake-ups varies.
            assert!(
                allocations <= BATCH / 7 && locks <= max_locks && calls <= BATCH / 10,
                "{name}: {costs:?}"
            );
            // TCP copies the bytes that it has read together with a reply's header.
            let expected =
                if copies == 0 { 0..=SERVERS * TCP_PREFETCH_BYTES } else { BATCH * BLOCK..=BATCH * BLOCK };
            assert!(expected.contains(&copied), "{name}: {costs:?}");
            assert_eq!(setup.costs_of(&system_calls, Setup::write)[3], copies * WRITE_BYTES, "{name}");
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_reads_of_a_batch_are_divided_among_threads() {
    if skipped() {
        return;
    }
    let world = World::with_layout(ByteSize(WRITE_BYTES as u64), 1).await;
    tokio::task::block_in_place(|| {
        let mut setup = Setup::start(&world, "file", Fabric::shared(), 1);
        for len in [64 << 10, 1 << 20] {
            let reads: Vec<_> = (0..BATCH * BLOCK / len).map(|nth| ((nth * BLOCK) as u64, len)).collect();
            let before = setup.on_mount_threads(Costs::now);
            for ((offset, _), bytes) in reads.iter().zip(read(&mut setup.ring, setup.id, &reads)) {
                assert!(bytes.unwrap() == setup.data[*offset as usize..][..len], "offset {offset}");
            }
            for (before, after) in before.iter().zip(setup.on_mount_threads(Costs::now)) {
                assert!((after.copied_bytes - before.copied_bytes) as usize >= BATCH * BLOCK / 2, "{len}");
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_reads_of_a_ring_do_not_need_the_workers_of_its_mount() {
    const WORKERS: usize = 3;
    if skipped() {
        return;
    }
    let world = World::with_layout(ByteSize(WRITE_BYTES as u64), 1).await;
    tokio::task::block_in_place(|| {
        for (name, fabric) in [("shared", Fabric::shared()), ("tcp", Fabric::tcp())] {
            let mut setup = Setup::start(&world, name, fabric, WORKERS);
            // The workers renew the mount's lease, so a run that was slow for other reasons is repeated.
            let is_independent = (0..5).any(|_| {
                setup.read_batch();
                let (blocked, released) =
                    (Arc::new(Barrier::new(WORKERS + 1)), Arc::new(AtomicBool::new(false)));
                let block = |_| {
                    let (blocked, released) = (blocked.clone(), released.clone());
                    setup.runtime.spawn(async move {
                        blocked.wait();
                        let start = Instant::now();
                        while !released.load(Relaxed) && start.elapsed() < Duration::from_secs(1) {
                            std::thread::sleep(Duration::from_millis(1));
                        }
                        released.load(Relaxed)
                    })
                };
                let workers: Vec<_> = (0..WORKERS).map(block).collect();
                blocked.wait();
                setup.read_batch();
                released.store(true, Relaxed);
                workers.into_iter().all(|worker| setup.runtime.block_on(worker).unwrap())
            });
            assert!(is_independent, "{name}: each batch waited for a worker");
        }
    });
}
