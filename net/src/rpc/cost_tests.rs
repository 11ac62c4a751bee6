//! Exact costs of calls on null verbs. Client and server run on the test's thread, so a count covers both sides.

#![cfg(debug_assertions)]

use super::tests::{call, identity, until};
use super::{Call, Client, ClientOptions, Reply, Request, Server, ServerOptions, Service};
use crate::verbs::null::{Adapter, NullPort, Settings};
use crate::{BufPool, Fabric};
use firefly_types::WireError;
use firefly_types::costs::{Costs, CountingAllocator};
use futures::future::{BoxFuture, join_all};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

const READ: u16 = 1;
const WRITE: u16 = 2;
/// A write that keeps its payload until the gate opens.
const GATED_WRITE: u16 = 3;

/// A service that moves payloads without touching them.
struct NullService {
    pool: BufPool,
    gate: Semaphore,
}

impl Service for NullService {
    fn payload_limit(&self, _: u16) -> usize {
        MIB
    }

    fn handle<'a>(&'a self, request: Request) -> BoxFuture<'a, Result<Reply, WireError>> {
        Box::pin(async move {
            match request.method {
                READ => return Ok(Reply::with_data("", self.pool.alloc(request.reply_capacity).await)),
                GATED_WRITE => self.gate.acquire().await.unwrap().forget(),
                _ => {}
            }
            drop(request);
            Ok(Reply::default())
        })
    }
}

struct NullServer {
    address: String,
    service: Arc<NullService>,
    _stop: DropGuard,
}

impl NullServer {
    fn start(fabric: Fabric) -> NullServer {
        // The pool of a storage server with 16 disks.
        let pool = BufPool::new(2432 * MIB);
        let service = Arc::new(NullService { pool: pool.clone(), gate: Semaphore::new(0) });
        let options = ServerOptions { pool, fabric, ..ServerOptions::default() };
        let server = Server::bind_with("127.0.0.1:0".parse().unwrap(), identity(1), service.clone(), options);
        let (server, stop) = (server.unwrap(), CancellationToken::new());
        let address = server.local_addr().to_string();
        tokio::spawn(server.run(stop.clone()));
        NullServer { address, service, _stop: stop.drop_guard() }
    }

    async fn read(&self, client: &Client, len: usize) {
        let recv = Some(client.pool().alloc(len).await);
        let response = client.call(&self.address, Call { recv, ..call(READ, b"") }).await.unwrap();
        assert_eq!(response.data.unwrap().len(), len);
    }

    async fn write(&self, client: &Client, method: u16, len: usize) {
        let send = Some(client.pool().alloc(len).await.freeze());
        client.call(&self.address, Call { send, ..call(method, b"") }).await.unwrap();
    }

    /// The number of connections on each port, the busiest first.
    async fn connections_by_port(&self, client: &Client) -> Vec<usize> {
        let mut counts = HashMap::new();
        for connection in client.info(&self.address, super::tests::LONG).await.unwrap().connections {
            *counts.entry(connection.device.expect("it uses RDMA")).or_default() += 1;
        }
        let mut counts: Vec<usize> = counts.into_values().collect();
        counts.sort_by(|a, b| b.cmp(a));
        counts
    }
}

const SKIP_PAYLOADS: Settings = Settings {
    skip_payloads: true,
    hold_reads: false,
    max_locked_bytes: None,
    max_packet_bytes: None,
    lacks_rc: false,
    is_down: false,
    partition_keys: &[],
};

fn server_adapter(ports: u8) -> Adapter {
    let adapter = Adapter::new(ports);
    adapter.configure(SKIP_PAYLOADS);
    adapter
}

fn client(fabric: &Fabric) -> Client {
    Client::with_options(identity(1), ClientOptions { fabric: fabric.clone(), ..ClientOptions::default() })
}

/// The costs of one call in steady state. Periodic work, such as timers and signalled requests, only adds to them,
/// so the cheapest of several calls is exact.
async fn costs_of(call: impl AsyncFn()) -> Costs {
    let mut samples = Vec::new();
    for _ in 0..40 {
        let start = Costs::now();
        call().await;
        // The server handles the completion of its reply.
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
        samples.push(Costs::since(start));
    }
    samples.into_iter().min_by_key(|costs| (costs.locks, costs.allocations)).unwrap()
}

#[tokio::test]
async fn calls_have_exact_costs() {
    let server = NullServer::start(server_adapter(1).fabric());
    let client = client(&Adapter::new(1).fabric());
    let costs = [
        costs_of(async || server.read(&client, 4 * KIB).await).await,
        costs_of(async || server.read(&client, MIB).await).await,
        costs_of(async || server.write(&client, WRITE, MIB).await).await,
    ];
    let expected = [(11, 20), (12, 24), (16, 27)];
    assert_eq!(costs, expected.map(|(allocations, locks)| Costs { allocations, locks, ..Costs::default() }));
}

#[tokio::test]
async fn reads_after_a_burst_of_writes_map_and_register_nothing() {
    let adapter = server_adapter(1);
    let server = NullServer::start(adapter.fabric());
    // A connection carries at most 256 calls.
    let fabric = Adapter::new(1).fabric();
    let clients = [client(&fabric), client(&fabric)];
    let writes = join_all((0..512).map(|i| server.write(&clients[i % 2], GATED_WRITE, MIB)));
    let open_gate = async {
        until("the server holds the burst", || server.service.pool.in_use() == 512 * MIB).await;
        server.service.gate.add_permits(512);
    };
    tokio::join!(writes, open_gate);
    let start = Costs::now();
    for _ in 0..10 {
        join_all((0..10).map(|_| server.read(&clients[0], 128 * KIB))).await;
    }
    let costs = Costs::since(start);
    assert_eq!((costs.mappings, costs.registrations), (0, 0));
    assert!(adapter.locked_bytes() <= 576 * MIB, "{} bytes are locked", adapter.locked_bytes());
}

#[tokio::test]
async fn a_low_memory_lock_limit_fails_only_the_calls_that_exceed_it() {
    let server = NullServer::start(server_adapter(1).fabric());
    let adapter = Adapter::new(1);
    adapter.configure(Settings { max_locked_bytes: Some(8 * MIB), ..Settings::default() });
    let client = client(&adapter.fabric());
    server.read(&client, 4 * KIB).await;
    assert_eq!(adapter.locked_bytes(), (384 + 128) * KIB, "one connection and one segment");
    join_all((0..7).map(|_| server.read(&client, MIB))).await;
    // It fits only after the unused segments are released.
    server.read(&client, 6 * MIB).await;

    let mut burst: Vec<_> = (0..256).map(|_| client.pool().try_alloc(MIB)).collect();
    let recv = burst.pop().unwrap();
    drop(burst);
    let error = client.call(&server.address, Call { recv, ..call(READ, b"") }).await.unwrap_err();
    assert!(error.to_string().contains("ulimit -l"), "{error}");
    server.read(&client, MIB).await;
}

#[tokio::test]
async fn clients_with_one_port_spread_over_the_ports_of_a_server() {
    let server = NullServer::start(server_adapter(2).fabric());
    let fabric = Adapter::new(1).fabric();
    let clients: Vec<Client> = (0..100).map(|_| client(&fabric)).collect();
    for client in &clients {
        server.read(client, 4 * KIB).await;
    }
    assert_eq!(server.connections_by_port(&clients[0]).await, [50, 50], "small calls");
    for client in &clients {
        server.read(client, 128 * KIB).await;
    }
    let connections = server.connections_by_port(&clients[0]).await;
    assert_eq!(connections, [100, 100], "small calls and bulk");
    let (busier, all) = (connections[0].max(connections[1]), connections[0] + connections[1]);
    println!("figure: busier_port_percent = {}", 100 * busier / all);
}

#[tokio::test]
async fn a_port_on_another_switch_leaves_clients_on_rdma() {
    let ports = [0, 1].map(|switch| NullPort { address: [192, 0, 2, 1 + switch].into(), switch });
    let fabric = Adapter::with_ports(ports.into()).fabric();
    let server = NullServer::start(fabric.clone());
    let client_fabric = Adapter::new(1).fabric();
    let clients: Vec<Client> = (0..10).map(|_| client(&client_fabric)).collect();
    for client in &clients {
        server.read(client, 4 * KIB).await;
    }
    assert_eq!(server.connections_by_port(&clients[0]).await, [10]);
    assert_eq!(fabric.report().rails[0].work.queue_pairs, 10 + 3, "trials stop after three failures");
}

#[tokio::test]
async fn a_small_call_passes_16_reads_in_flight_on_its_connection() {
    let adapter = server_adapter(1);
    let fabric = adapter.fabric();
    let server = NullServer::start(fabric.clone());
    let client = client(&Adapter::new(1).fabric());
    server.read(&client, 4 * KIB).await;
    adapter.configure(Settings { hold_reads: true, ..SKIP_PAYLOADS });
    let reads = || fabric.report().rails[0].work.reads;
    let writes = join_all((0..40).map(|_| server.write(&client, WRITE, 4 * KIB)));
    let observe = async {
        until("the client has sent all writes", || client.peers()[0].connections[0].calls_in_flight == 40)
            .await;
        client.call(&server.address, call(WRITE, b"")).await.unwrap();
        assert_eq!((reads(), server.service.pool.in_use()), (16, 16 * 4 * KIB));
        assert_eq!(client.stats().connections, 1);
        adapter.configure(SKIP_PAYLOADS);
    };
    tokio::join!(writes, observe);
    assert_eq!(reads(), 40);
}

#[tokio::test]
async fn a_lost_connection_frees_the_buffers_of_its_reads() {
    let adapter = Adapter::new(1);
    adapter.configure(Settings { hold_reads: true, ..SKIP_PAYLOADS });
    let server = NullServer::start(adapter.fabric());
    let client = client(&Adapter::new(1).fabric());
    let write = async |_| {
        let send = Some(client.pool().alloc(MIB).await.freeze());
        client.call(&server.address, Call { send, ..call(WRITE, b"") }).await
    };
    let disconnect = async {
        until("16 READs are in flight", || server.service.pool.in_use() == 16 * MIB).await;
        client.disconnect(&server.address);
    };
    let (results, ()) = tokio::join!(join_all((0..40).map(write)), disconnect);
    assert!(results.iter().all(Result::is_err));
    until("the server frees the buffers", || server.service.pool.in_use() == 0).await;
}

#[tokio::test]
async fn a_read_that_cannot_be_posted_ends_the_connection() {
    let adapter = Adapter::new(1);
    adapter.configure(Settings { max_locked_bytes: Some(MIB), ..SKIP_PAYLOADS });
    let server = NullServer::start(adapter.fabric());
    let client = client(&Adapter::new(1).fabric());
    let send = Some(client.pool().alloc(MIB).await.freeze());
    let error = client.call(&server.address, Call { send, ..call(WRITE, b"") }).await.unwrap_err();
    assert!(matches!(error, crate::CallError::Disconnected { .. }), "{error}");
}

#[tokio::test]
async fn replies_without_a_grant_follow_the_speed_of_the_link() {
    // Half of the window needs no grant. Each grant is one more SEND of the client.
    for (speed, grants) in [(2000, 8), (4000, 0)] {
        let server = NullServer::start(server_adapter(1).fabric());
        let fabric = Adapter::new(1).fabric();
        fabric.rails()[0].set_speed(speed);
        let client = client(&fabric);
        server.read(&client, MIB).await;
        let sends = || fabric.report().rails[0].work.sends;
        let before = sends();
        join_all((0..16).map(|_| server.read(&client, 4 * MIB))).await;
        assert_eq!(sends() - before, 16 + grants, "at {speed} x 100 Mbit/s");
    }
}
