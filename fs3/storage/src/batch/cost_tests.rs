//! The costs of a batched read on the server, from the request's bytes to the reply's. The disk is the null disk.

use super::*;
use crate::StorageConfig;
use crate::checked::Checked;
use crate::clock::now;
use crate::disks::{self, DiskConfig};
use crate::engine::null_disk;
use crate::node::Node;
use firefly_net::{Identity, Payload};
use firefly_proto::mgmtd;
use firefly_types::costs::{Costs, CountingAllocator, end_instruction_count, start_instruction_count};
use firefly_types::{ClusterId, ClusterSecret, NodeId, RoutingVersion};
use fs3_core::target::{Event, Update, payload_crc};
use std::sync::Arc;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const CHUNK_BYTES: u32 = 1 << 20;
const CHUNKS_PER_TARGET: u32 = 2;

/// A server with one disk and no network. Target n is the only member of chain n.
struct Fixture {
    server: Server,
    node: Arc<Node>,
    targets: u32,
    _dir: tempfile::TempDir,
}

fn content() -> Vec<u8> {
    (0..CHUNK_BYTES).map(|at| (at % 251) as u8).collect()
}

fn context() -> Option<pb::RequestContext> {
    Some(pb::RequestContext { client_id: 1, session_epoch: 1, ..Default::default() })
}

fn routing_table(targets: u32) -> mgmtd::RoutingTable {
    let serving = mgmtd::PublicState::Serving.into();
    let target = |id| mgmtd::TargetInfo {
        target_id: id,
        node_id: 1,
        chain_id: id,
        state: serving,
        ..Default::default()
    };
    let chain = |id| mgmtd::ChainInfo {
        chain_id: id,
        version: 1,
        targets: vec![id],
        states: vec![serving],
        accepts_empty: true,
        ..Default::default()
    };
    mgmtd::RoutingTable {
        version: 2,
        nodes: vec![mgmtd::NodeInfo { node_id: 1, ..Default::default() }],
        targets: (1..=targets).map(target).collect(),
        chains: (1..=targets).map(chain).collect(),
        min_write_replicas: 1,
        ..Default::default()
    }
}

impl Fixture {
    async fn start(targets: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskConfig { node_id: NodeId(1), data_dir: dir.path().join("disk") };
        let secret = ClusterSecret::from_bytes([3; 32]);
        let config = StorageConfig {
            node_id: disk.node_id,
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: None,
            manager: String::new(),
            data_dir: disk.data_dir.clone(),
            identity: Identity { cluster: ClusterId(7), secret, name: "test".into() },
            capacity_bytes: 64 << 20,
            map_cache_bytes: 64 << 20,
        };
        let server = Server::new(config, Default::default(), 1);
        let node = Node::new(Arc::clone(&server.shared), disk.clone(), disks::open(&server, &disk));
        server.disks_mut().insert(disk.node_id, Arc::clone(&node));
        server.shared.publish(routing_table(targets));
        // A target reports itself as up to date only if it was open before its chain started.
        let mut new = mgmtd::RoutingTable { version: 1, ..routing_table(targets) };
        for chain in &mut new.chains {
            (chain.version, chain.states) = (0, vec![mgmtd::PublicState::Offline.into()]);
        }
        node.apply(&new);
        node.apply(&routing_table(targets));
        node.step(fs3_core::node::Event::HeartbeatReply {
            sent: now(),
            lease: Duration::from_secs(3600),
            published: RoutingVersion(2),
            full: Vec::new(),
            isolated: Vec::new(),
        });
        let fixture = Self { server, node, targets, _dir: dir };
        for nth in 0..targets * CHUNKS_PER_TARGET {
            fixture.write(nth).await;
        }
        fixture
    }

    /// The target and key of the nth chunk. Consecutive chunks are on different targets.
    fn chunk(&self, nth: u32) -> (u32, Option<pb::ChunkKey>) {
        let index = nth % (self.targets * CHUNKS_PER_TARGET);
        (1 + nth % self.targets, Some(pb::ChunkKey { data_id: 5, generation: 0, index }))
    }

    async fn write(&self, nth: u32) {
        let (target_id, chunk) = self.chunk(nth);
        let mut payload = self.server.shared.pool.alloc(CHUNK_BYTES as usize).await;
        payload.copy_from_slice(&content());
        let message = pb::UpdateRequest {
            context: context().map(|c| pb::RequestContext { channel: 1, sequence: u64::from(nth) + 1, ..c }),
            chunk,
            kind: pb::UpdateKind::Write.into(),
            length: CHUNK_BYTES,
            crc32c: payload_crc(&payload),
            chunk_bytes: CHUNK_BYTES,
            ..Default::default()
        };
        let update: Update<Checked> = wire::update(&message, Some(payload.freeze())).unwrap();
        let host = self.server.host(TargetId(target_id)).unwrap();
        host.ask(|reply| Event::Update { reply, chain_version: ChainVersion(1), update }).await.unwrap();
    }

    /// A batch of `count` reads of `length` bytes. Each starts `skew` bytes after a block boundary.
    fn request(&self, count: u32, length: u32, skew: u32) -> pb::ReadBatchRequest {
        let read = |nth: u32| {
            let (target_id, chunk) = self.chunk(nth);
            let offset = nth * 37 % ((CHUNK_BYTES - length - skew) / 4096 + 1) * 4096 + skew;
            pb::ReadRequest {
                chain_version: 1,
                target_id,
                chunk,
                offset,
                length,
                verifies: true,
                ..Default::default()
            }
        };
        pb::ReadBatchRequest { context: context(), reads: (0..count).map(read).collect() }
    }

    async fn call(&self, head: &[u8]) -> Reply {
        serve(&self.server, head, MAX_BATCH_BYTES as usize, |_| None).await.unwrap()
    }

    /// The costs and the `io_uring_enter` calls of one batch, after another has filled the pools.
    async fn measure(&self, request: &pb::ReadBatchRequest) -> (Costs, u64) {
        let head = request.encode_to_vec();
        self.call(&head).await;
        let (start, calls) = (Costs::now(), null_disk::system_calls());
        let reply = self.call(&head).await;
        let costs = (Costs::since(start), null_disk::system_calls() - calls);
        let results = pb::ReadBatchReply::decode(reply.head).unwrap().results;
        assert!(results.iter().all(|result| result.reply.is_some()), "{:?}", results[0]);
        let bytes: u32 = request.reads.iter().map(|read| read.length).sum();
        assert_eq!(reply.data.as_ref().map(Payload::len), Some(bytes as usize));
        costs
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.node.stop();
    }
}

#[tokio::test]
async fn a_batch_of_small_reads_has_exact_costs() {
    const READS: u32 = 256;
    let fixture = Fixture::start(4).await;
    let _null = null_disk::enable();
    let (costs, system_calls) = fixture.measure(&fixture.request(READS, 4096, 0)).await;
    for (name, count) in
        [("allocations", costs.allocations), ("system_calls", system_calls), ("locks", costs.locks)]
    {
        println!("figure: server.{name}_per_read = {:.3}", count as f64 / f64::from(READS));
    }
    // The count differs by one between builds with other optimisations and features of the dependencies.
    assert!(matches!(costs.allocations, 23 | 24), "{costs:?}");
    assert_eq!((system_calls, costs.locks, costs.copied_bytes), (1, 11, 0));
    let (double, system_calls) = fixture.measure(&fixture.request(2 * READS, 4096, 0)).await;
    // The decoder doubles its list of reads once more.
    assert_eq!((double, system_calls), (Costs { allocations: costs.allocations + 1, ..costs }, 1));
    let (large, system_calls) = fixture.measure(&fixture.request(64, 64 << 10, 0)).await;
    assert_eq!((large.locks, large.copied_bytes, system_calls), (costs.locks, 0, 1));
}

#[tokio::test]
async fn unaligned_reads_cost_one_copy() {
    let fixture = Fixture::start(2).await;
    let request = fixture.request(64, 10_000, 77);
    let (costs, system_calls) = fixture.measure(&request).await;
    assert_eq!((costs.copied_bytes, system_calls), (64 * 10_000, 1));
    let Reply { head, data: Some(Payload::Here(data)) } = fixture.call(&request.encode_to_vec()).await else {
        panic!("the reply has no payload");
    };
    let (results, content) = (pb::ReadBatchReply::decode(head).unwrap().results, content());
    for ((read, result), bytes) in request.reads.iter().zip(results).zip(data.chunks(10_000)) {
        assert!(bytes == &content[read.offset as usize..][..10_000]);
        assert_eq!(result.reply.unwrap().crc32c, payload_crc(bytes));
    }
}

#[tokio::test]
#[ignore = "a measurement for tests/bench/data_path.sh"]
async fn slow_cost_in_cpu_time() {
    let fixture = Fixture::start(4).await;
    let _null = null_disk::enable();
    let cpu_time =
        || Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)).unwrap();
    for (name, reads, length) in [("4k", 256, 4096), ("1m", 1, CHUNK_BYTES)] {
        const BATCHES: u32 = 1000;
        let (head, start) = (fixture.request(reads, length, 0).encode_to_vec(), cpu_time());
        for _ in 0..BATCHES {
            fixture.call(&head).await;
        }
        let micros = (cpu_time() - start).as_secs_f64() * 1e6 / f64::from(BATCHES * reads);
        println!("figure: server.cpu_us_per_{name}_read = {micros:.2}");
    }
}

#[tokio::test]
#[ignore = "a measurement for tests/valgrind/instructions.py"]
async fn slow_instructions_per_read() {
    const BATCHES: u32 = 10;
    const READS: u32 = 256;
    let fixture = Fixture::start(4).await;
    let _null = null_disk::enable();
    let head = fixture.request(READS, 4096, 0).encode_to_vec();
    fixture.call(&head).await;
    start_instruction_count();
    for _ in 0..BATCHES {
        fixture.call(&head).await;
    }
    end_instruction_count();
    println!("counted: {} reads on the server", BATCHES * READS);
}
