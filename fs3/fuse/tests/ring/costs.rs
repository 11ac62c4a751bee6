//! The mount's costs for ring I/O. The mount has a runtime with one worker, whose counters are read. The servers and
//! the program run on other threads.

#![cfg(debug_assertions)]

use super::system_calls::SystemCalls;
use super::{random_bytes, read, writable, write};
use crate::{Mount, World, skipped};
use firefly_net::{Client, Fabric};
use firefly_types::costs::{Costs, CountingAllocator};
use fs3_client::{ClientOptions, Fs3, transport};
use fs3ring::Ring;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::os::unix::fs::FileExt;
use tokio::runtime::Runtime;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const BLOCK: usize = 4096;
const BATCH: usize = 1024;
const FILE_BYTES: usize = 2 << 20;

/// A mount whose work runs on one thread.
struct CountedMount {
    mount: Mount,
    runtime: Runtime,
    system_calls: SystemCalls,
}

impl CountedMount {
    fn start(world: &World, fabric: Fabric) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        let mount = runtime.block_on(async {
            let options = ClientOptions::new(world.manager.clone(), world.identity.clone());
            let net = firefly_net::ClientOptions { fabric, ..Default::default() };
            let servers = Client::with_options(world.identity.clone(), net);
            let transport = transport::over(servers, transport::connect(&options).unwrap().manager());
            let fs = Fs3::connect_through(transport, options).await.unwrap();
            let dir = tempfile::tempdir().unwrap();
            let mounted = fs3_fuse::mount(fs.clone(), dir.path(), Default::default()).unwrap();
            Mount { dir, fs, mounted: Some(mounted) }
        });
        let system_calls = runtime.block_on(runtime.spawn(async { SystemCalls::of_this_thread() })).unwrap();
        Self { mount, runtime, system_calls }
    }

    /// The allocations, locks, system calls and copied bytes of `work`. Timers and hedges only add to them, so each
    /// is the least of several runs.
    fn costs_of(&self, mut work: impl FnMut()) -> [u64; 4] {
        let totals = || {
            let costs = self.runtime.block_on(self.runtime.spawn(async { Costs::now() })).unwrap();
            [costs.allocations, costs.locks, self.system_calls.count(), costs.copied_bytes]
        };
        let mut least = [u64::MAX; 4];
        for _ in 0..8 {
            let before = totals();
            work();
            let after = totals();
            least = std::array::from_fn(|cost| least[cost].min(after[cost] - before[cost]));
        }
        least
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_costs_of_a_batch_do_not_grow_with_its_reads() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    tokio::task::block_in_place(|| {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let data = random_bytes(&mut random, FILE_BYTES);
        for (name, fabric) in [("local", Fabric::shared()), ("tcp", Fabric::tcp())] {
            let counted = CountedMount::start(&world, fabric);
            let file = writable(&counted.mount.path().join(name));
            file.write_all_at(&data, 0).unwrap();
            file.sync_all().unwrap();
            let mut ring = Ring::open(&file, BATCH as u32, BATCH * BLOCK).unwrap();
            let id = ring.add(&file).unwrap();
            let costs = counted.costs_of(|| {
                let offsets = [(); BATCH].map(|()| random.random_range(0..FILE_BYTES / BLOCK) * BLOCK);
                let results = read(&mut ring, id, &offsets.map(|offset| (offset as u64, BLOCK)));
                for (offset, bytes) in offsets.into_iter().zip(results) {
                    assert!(bytes.unwrap() == data[offset..][..BLOCK], "{name}: offset {offset}");
                }
            });
            let [allocations, locks, system_calls, copied] = costs.map(|cost| cost as f64 / BATCH as f64);
            let copies = copied / BLOCK as f64;
            let [.., written] = counted.costs_of(|| {
                assert_eq!(write(&mut ring, id, &[(0, &data[..64 << 10])]), [64 << 10]);
            });
            let prefix = if name == "tcp" { "client_tcp" } else { "client" };
            println!("figure: {prefix}.allocations_per_read = {allocations:.3}");
            println!("figure: {prefix}.locks_per_read = {locks:.3}");
            println!("figure: {prefix}.system_calls_per_read = {system_calls:.3}");
            println!("figure: {prefix}.copies_per_read = {copies:.3}");
            println!("figure: {prefix}.copies_per_write = {}", written >> 16);
        }
    });
}
