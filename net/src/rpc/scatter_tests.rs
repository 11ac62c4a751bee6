//! Payloads in external memory, on each transport. Client and server run on the test's thread.

#![cfg(debug_assertions)]

use super::connection::Connection;
use super::tests::{ECHO, GATED, Running, TestService, call, identity, start_at, until};
use super::{Call, Client, ClientOptions, ServerOptions};
use crate::link::verbs::tests::{pair_of, rails_with};
use crate::link::{LinkOptions, LinkRx, tcp};
use crate::rpc::frame::{FrameKind, Header};
use crate::verbs::null::{Adapter, Settings};
use crate::{BufPool, ExternalMemory, Fabric, NetOptions, Scatter};
use firefly_types::costs::Costs;
use futures::FutureExt;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

const BLOCK: usize = 4096;
/// More than a send queue holds, and more than one SEND can list.
const BLOCKS: usize = 600;
const BYTES: usize = BLOCKS * BLOCK;

/// The payload of a write is in the first `BYTES`, and replies go to the rest.
fn memory() -> ExternalMemory {
    let mut bytes = vec![0; 3 * BYTES];
    let address = NonNull::new(bytes.as_mut_ptr()).unwrap();
    // SAFETY: the vector owns the bytes, and moving it does not move them.
    let memory = unsafe { ExternalMemory::new(address, bytes.len(), bytes) };
    (0..BLOCKS)
        .for_each(|block| memory.write(block * BLOCK, &(block as u32 + 1).to_le_bytes().repeat(BLOCK / 4)));
    memory
}

/// Unaligned ranges in descending order, with gaps.
fn ranges() -> impl Iterator<Item = Range<usize>> {
    (0..BLOCKS).rev().map(|block| BYTES + 2 * block * BLOCK + 7).map(|start| start..start + BLOCK)
}

fn is_untouched(memory: &ExternalMemory) -> bool {
    *memory.bytes(BYTES..3 * BYTES) == *vec![0; 2 * BYTES]
}

struct Pair {
    service: Arc<TestService>,
    server: Running,
    client: Client,
}

impl Pair {
    fn start(client: Fabric, fabric: Fabric) -> Pair {
        let (service, options) = (TestService::new(), ServerOptions { fabric, ..Default::default() });
        let server = start_at("127.0.0.1:0".parse().unwrap(), service.clone(), options);
        let client =
            Client::with_options(identity(1), ClientOptions { fabric: client, ..Default::default() });
        Pair { service, server, client }
    }

    fn on(options: NetOptions) -> Pair {
        let fabric = Fabric::open(NetOptions { devices: vec!["nosuch*".into()], ..options }).unwrap();
        Pair::start(fabric.clone(), fabric)
    }

    /// Sends `len` bytes of `memory` and receives them in `ranges`. Returns whether they were placed, and the costs.
    async fn echo(&self, memory: &ExternalMemory, len: usize) -> (bool, Costs) {
        memory.zero(BYTES..3 * BYTES);
        let (call, scatter) = scattered(self.client.pool(), memory, ECHO);
        let start = Costs::now();
        let call = Call { send: Some(memory.payload(0..len)), ..call };
        let mut data = self.client.call(&self.server.peer, call).await.unwrap().data.unwrap();
        let costs = Costs::since(start);
        if scatter.is_placed() {
            scatter.gather(&mut data);
            let mut rest = len;
            for range in ranges() {
                let filled = range.len().min(rest);
                memory.zero(range.start..range.start + filled);
                rest -= filled;
            }
        }
        assert!(*data == *memory.bytes(0..len) && is_untouched(memory), "{len} bytes");
        (scatter.is_placed(), costs)
    }

    /// Starts a call, and abandons it while the server holds the reply.
    async fn abandon(&self, memory: &ExternalMemory) -> Arc<Scatter> {
        let (call, scatter) = scattered(self.client.pool(), memory, GATED);
        tokio::select! {
            _ = self.client.call(&self.server.peer, call) => panic!("the gate is closed"),
            entered = self.service.entered.acquire() => entered.unwrap().forget(),
        }
        scatter
    }
}

fn scattered(pool: &BufPool, memory: &ExternalMemory, method: u16) -> (Call, Arc<Scatter>) {
    let (scatter, mut recv) = (Scatter::new(memory, ranges()), pool.try_alloc(BYTES).unwrap());
    recv.set_scatter(scatter.clone());
    (Call { recv: Some(recv), ..call(method, b"x") }, scatter)
}

#[tokio::test]
async fn external_memory_costs_one_registration_and_no_copy_over_rdma() {
    let adapter = Adapter::new(1);
    let pair = Pair::start(adapter.fabric(), Adapter::new(1).fabric());
    // The connection and the server's pool have their own registrations.
    pair.echo(&memory(), BYTES).await;
    let (locked, memory) = (adapter.locked_bytes(), memory());
    for (len, registrations) in [(BYTES, 1), (BYTES, 0), (BYTES - BLOCK - 1, 0)] {
        let (is_placed, costs) = pair.echo(&memory, len).await;
        assert_eq!((is_placed, costs.copied_bytes, costs.registrations), (true, 0, registrations));
    }
    println!("figure: copies.ring_read = 0\nfigure: copies.ring_write = 0");
    assert_eq!(adapter.locked_bytes(), locked + 3 * BYTES);
    drop(memory);
    assert_eq!(adapter.locked_bytes(), locked);
}

#[tokio::test]
async fn tcp_places_replies_and_other_transports_use_the_buffer() {
    let memory = memory();
    let unregistrable = Adapter::new(1);
    unregistrable.configure(Settings { max_locked_bytes: Some(3 * BYTES), ..Settings::default() });
    for (pair, places) in [
        (Pair::start(Fabric::tcp(), Fabric::tcp()), true),
        (Pair::on(NetOptions::default()), false),
        (Pair::on(NetOptions { tls: true, ..Default::default() }), false),
        (Pair::start(unregistrable.fabric(), Adapter::new(1).fabric()), false),
    ] {
        for len in [BYTES, 1, 20 * BLOCK + 1] {
            let (is_placed, costs) = pair.echo(&memory, len).await;
            assert_eq!(is_placed, places, "{len} bytes by {:?}", pair.client.transport(&pair.server.peer));
            // Each side copies what it has read together with the header.
            assert!(!places || costs.copied_bytes <= 2 * tcp::PREFETCH as u64, "{costs:?}");
        }
    }
}

#[tokio::test]
async fn a_reply_after_the_revocation_writes_nothing() {
    let memory = memory();
    for (pair, connections) in [
        (Pair::start(Fabric::tcp(), Fabric::tcp()), 1),
        (Pair::start(Adapter::new(1).fabric(), Adapter::new(1).fabric()), 2),
    ] {
        pair.abandon(&memory).await.revoke().await;
        pair.service.gate().add_permits(1);
        let is_idle =
            || pair.service.running() + pair.service.pool.in_use() + pair.client.pool().in_use() == 0;
        until("the late reply is over", is_idle).await;
        assert!(is_untouched(&memory));
        assert!(pair.echo(&memory, BYTES).await.0);
        assert_eq!(pair.client.stats().connections, connections);
        memory.zero(BYTES..3 * BYTES);
    }
}

#[tokio::test]
async fn a_reply_that_arrives_in_time_ends_the_revocation_and_keeps_the_connection() {
    let (pair, memory) = (Pair::start(Adapter::new(1).fabric(), Adapter::new(1).fabric()), memory());
    let scatter = pair.abandon(&memory).await;
    assert!(scatter.revoke().now_or_never().is_none(), "the server can still write");
    pair.service.gate().add_permits(1);
    until("the reply arrives", || pair.client.pool().in_use() == 0).await;
    assert!(scatter.revoke().now_or_never().is_some() && !is_untouched(&memory));
    pair.echo(&memory, BYTES).await;
    assert_eq!(pair.client.stats().connections, 1);
}

#[tokio::test]
async fn a_revocation_stops_a_tcp_payload_that_has_begun_to_arrive() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (mut server, _) = listener.accept().await.unwrap();
    let (_tx, mut rx) = tcp::split(stream, LinkOptions::of_tests());
    let (memory, pool) = (memory(), BufPool::new(2 * BYTES));
    let (Call { recv, .. }, scatter) = scattered(&pool, &memory, ECHO);
    let header = |call, payload_len| {
        Header {
            kind: FrameKind::Reply,
            call,
            method: 0,
            head_len: 0,
            payload_len,
            aux: 0,
            ask: false,
            extents: 0,
        }
        .encode()
    };
    let receive = async {
        let reply = rx.recv().await.unwrap();
        rx.land(&reply, &mut recv.unwrap()).await.unwrap();
        rx.recv().await.unwrap().header.call
    };
    let send = async {
        server.write_all(&[&header(1, BYTES as u32)[..], &[1; 5 * BLOCK]].concat()).await.unwrap();
        until("the start is placed", || memory.bytes(ranges().nth(4).unwrap()) == [1; BLOCK]).await;
        scatter.revoke().await;
        memory.zero(BYTES..3 * BYTES);
        server.write_all(&[&vec![1; BYTES - 5 * BLOCK][..], &header(2, 0)].concat()).await.unwrap();
    };
    assert_eq!(tokio::join!(receive, send).0, 2, "the stream continues");
    assert!(is_untouched(&memory) && !scatter.is_placed());
}

/// Echoes external memory over one queue pair. Returns whether the reply was placed.
async fn echo_over_verbs(has_windows: bool) -> bool {
    let (client, server) = pair_of(rails_with(has_windows)).await;
    let stop = tokio_util::sync::CancellationToken::new();
    tokio::spawn(super::server::serve_link(TestService::new(), identity(1), server, "127.0.0.1:0", stop));
    let connection =
        Connection::start(client.0, client.1, Arc::default(), super::incast::Incast::new(64 << 20));
    let memory = memory();
    let (call, scatter) = scattered(&BufPool::new(2 * BYTES), &memory, ECHO);
    let response = connection.call(Call { send: Some(memory.payload(0..BYTES)), ..call }).await;
    let mut data = response.ok().unwrap().data.unwrap();
    if scatter.is_placed() {
        scatter.gather(&mut data);
    }
    assert!(*data == *memory.bytes(0..BYTES) && is_untouched(&memory) != scatter.is_placed());
    scatter.is_placed()
}

#[tokio::test]
async fn a_server_gets_a_scatter_list_over_verbs() {
    assert!(echo_over_verbs(false).await);
}

#[tokio::test]
#[ignore = "needs RDMA devices: tests/rdma-vm/run.sh"]
async fn real_verbs_place_replies_with_and_without_memory_windows() {
    assert!(echo_over_verbs(false).await && echo_over_verbs(true).await);
}
