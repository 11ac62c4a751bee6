//! The moves between TCP and RDMA with `transport = "auto"`, on null verbs.

use super::connection::Connection;
use super::frame::{FrameKind, HEADER_BYTES, Header};
use super::tests::{ECHO, FILL, GATED, LONG, Running, TestService, call, identity, start_at, until};
use super::{Call, Client, ClientOptions, ServerOptions};
use crate::link::{LinkOptions, tcp};
use crate::verbs::null::{Adapter, NullPort, REMOTE_HOST, Settings};
use crate::{BufPool, CallError, Fabric, NetOptions};
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const MIB: usize = 1 << 20;

/// Servers are on switch 0.
fn adapter_on(switches: &[u8]) -> Adapter {
    let port = |(&switch, host)| NullPort { address: [192, 0, 2, host].into(), switch };
    Adapter::with_ports(switches.iter().zip(1..).map(port).collect())
}

fn adapter_with(settings: Settings) -> Adapter {
    let adapter = Adapter::new(1);
    adapter.configure(settings);
    adapter
}

fn auto(adapter: Adapter) -> Fabric {
    Fabric::of_device(&adapter.open(), NetOptions::default())
}

fn client(fabric: Fabric) -> Client {
    Client::with_options(identity(1), ClientOptions { fabric, ..Default::default() })
}

fn server(fabric: Fabric) -> Running {
    start_at((REMOTE_HOST, 0).into(), TestService::new(), ServerOptions { fabric, ..Default::default() })
}

#[derive(Clone, Copy)]
enum Io {
    Read,
    Write,
}

/// Moves 1 MiB and checks it. A write is echoed.
async fn transfer(io: Io, client: &Client, server: &Running) -> Result<(), CallError> {
    static EXPECTED: [u8; MIB] = [7; MIB];
    let mut request = call(FILL, &[7]);
    if let Io::Write = io {
        let mut payload = client.pool().alloc(MIB).await;
        payload.copy_from_slice(&EXPECTED);
        (request.method, request.send) = (ECHO, Some(payload.freeze()));
    }
    let mut recv = client.pool().alloc(MIB).await;
    (recv[0], recv[MIB - 1]) = (0, 0);
    let data = client.call(&server.peer, Call { recv: Some(recv), ..request }).await?.data.unwrap();
    assert!(data[..] == EXPECTED);
    Ok(())
}

/// Calls until the bulk connection uses RDMA. The payloads are small, so little memory stays registered.
async fn move_to_rdma(client: &Client, server: &Running) {
    let start = Instant::now();
    while client.transport(&server.peer) != Some("rdma") {
        assert!(start.elapsed() < LONG, "{:?}", client.peers());
        client.call(&server.peer, call(ECHO, &[0; 20_000])).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn reasons(client: &Client) -> String {
    client.peers().into_iter().filter_map(|peer| peer.why_not_rdma).collect()
}

/// Waits until the server's status, as another process sees it, has a fallback with this reason.
async fn await_status(server: &Running, reason: &str) {
    let (observer, start) = (client(Fabric::tcp()), Instant::now());
    loop {
        let info = observer.info(&server.peer, LONG).await.unwrap();
        if info.rdma_fallbacks.iter().any(|fallback| fallback.reason.contains(reason)) {
            return;
        }
        assert!(start.elapsed() < LONG, "{info:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn the_first_read_does_not_wait_for_eight_unreachable_ports() {
    let server = server(auto(Adapter::new(1)));
    let start = Instant::now();
    let client = client(auto(adapter_on(&[1; 8])));
    transfer(Io::Read, &client, &server).await.unwrap();
    println!("figure: first_read_ms = {}", start.elapsed().as_millis());
    assert_eq!(reasons(&client), "no probe of an RDMA port has finished yet");
    until("all probes have failed", || reasons(&client).matches("no probe reply").count() == 8).await;
    assert_eq!(client.fabric_report().rails[0].work.queue_pairs, 8);
    assert_eq!((client.transport(&server.peer), client.stats().connections), (Some("tls"), 1));
    await_status(&server, "no probe reply").await;
}

#[tokio::test]
async fn working_ports_do_not_wait_for_unreachable_ones_and_get_the_only_lanes() {
    let check = async |open: fn(Adapter) -> Fabric| {
        let server = server(auto(Adapter::new(1)));
        let client = client(open(adapter_on(&[1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0])));
        move_to_rdma(&client, &server).await;
        assert_eq!(reasons(&client), "", "no probe has timed out yet");
        until("ten probes have failed", || reasons(&client).matches("no probe reply").count() == 10).await;
        let start = Instant::now();
        while client.peers()[0].connections.len() < 2 && start.elapsed() < LONG {
            try_join_all((0..16).map(|_| transfer(Io::Read, &client, &server))).await.unwrap();
        }
        try_join_all((0..16).map(|_| transfer(Io::Read, &client, &server))).await.unwrap();
        let peer = client.peers().remove(0);
        let ports = peer.connections.iter().map(|c| c.device.as_ref().unwrap().split_once(':').unwrap().1);
        assert_eq!(Vec::from_iter(ports), ["11", "12"]);
        assert!(peer.uses_rdma() && peer.why_not_rdma.is_some());
        assert_eq!(client.info(&server.peer, LONG).await.unwrap().rdma_fallbacks, []);
    };
    tokio::join!(check(auto), check(Adapter::fabric));
}

#[tokio::test]
async fn a_server_that_starts_late_keeps_the_connection_of_its_probe() {
    let (client, first) = (client(auto(Adapter::new(1))), server(Fabric::tcp()));
    let (addr, peer) = (first.addr, first.peer.clone());
    first.stop().await;
    let options = ServerOptions { fabric: auto(Adapter::new(1)), ..Default::default() };
    // The first bulk lane backs off, so the next call takes the second.
    assert!(client.call(&peer, call(ECHO, &[0; 20_000])).await.is_err());
    let _server = start_at(addr, TestService::new(), options);
    client.call(&peer, call(ECHO, &[0; 20_000])).await.unwrap();
    until("the lane has moved", || client.transport(&peer) == Some("rdma")).await;
}

#[tokio::test]
async fn a_call_in_flight_survives_the_move_to_rdma_but_not_a_disconnect() {
    for disconnects in [false, true] {
        let service = TestService::new();
        let options = ServerOptions { fabric: auto(Adapter::new(1)), ..Default::default() };
        let server = start_at((REMOTE_HOST, 0).into(), service.clone(), options);
        let client = client(auto(Adapter::new(1)));
        let finish = async {
            service.entered.acquire().await.unwrap().forget();
            until("the lane has moved", || client.transport(&server.peer) == Some("rdma")).await;
            if disconnects { client.disconnect(&server.peer) } else { service.gate().add_permits(1) }
        };
        match tokio::join!(client.call(&server.peer, call(GATED, b"")), finish).0 {
            Ok(_) => assert!(!disconnects),
            Err(error) => {
                assert!(disconnects && error.to_string().contains("closed on this side"), "{error}")
            }
        }
    }
}

#[tokio::test]
async fn a_retired_connection_receives_the_rest_of_a_reply() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (tx, rx) = tcp::split(stream, LinkOptions::of_tests());
    let connection = Connection::start(tx, rx, Arc::default(), super::incast::Incast::new(64 << 20));
    let serve = async {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, [0; HEADER_BYTES]);
        stream.read_exact(&mut request).await.unwrap();
        let request = Header::decode(&request).unwrap();
        let reply = Header { kind: FrameKind::Reply, method: 0, payload_len: 4096, aux: 0, ..request };
        stream.write_all(&reply.encode()).await.unwrap();
        until("the header has arrived", || connection.in_flight() == 0).await;
        connection.retire();
        assert!(connection.is_live());
        stream.write_all(&[7; 4096]).await.unwrap();
        until("the connection has ended", || !connection.is_live()).await;
    };
    let read = Call { recv: BufPool::new(MIB).try_alloc(4096), ..call(FILL, b"") };
    assert!(tokio::join!(connection.call(read), serve).0.is_ok());
}

#[tokio::test]
async fn a_faulty_port_carries_no_call_until_it_is_fixed() {
    let check = async |side: usize, settings, reason| {
        let adapters = [Adapter::new(1), Adapter::new(1)];
        adapters[side].configure(settings);
        let (client, server) = (client(auto(adapters[0])), server(auto(adapters[1])));
        transfer(Io::Read, &client, &server).await.unwrap();
        until(reason, || reasons(&client).contains(reason)).await;
        transfer(Io::Write, &client, &server).await.unwrap();
        assert_eq!(client.transport(&server.peer), Some("tls"));
        await_status(&server, reason).await;
        adapters[side].configure(Settings::default());
        move_to_rdma(&client, &server).await;
        transfer(Io::Write, &client, &server).await.unwrap();
        assert_eq!(reasons(&client), "");
    };
    let small_mtu = Settings { max_packet_bytes: Some(4095), ..Settings::default() };
    let efa = Settings { lacks_rc: true, ..Settings::default() };
    tokio::join!(
        check(0, small_mtu, "large packets are lost"),
        check(1, small_mtu, "large packets are lost"),
        check(0, efa, "EFA"),
        check(1, efa, "EFA"),
    );
}

#[tokio::test]
async fn a_failure_that_only_the_server_sees_moves_the_client_to_tcp() {
    for (settings, reason) in [
        (Settings { max_packet_bytes: Some(1024), ..Settings::default() }, "after all retransmissions"),
        (Settings { max_locked_bytes: Some(MIB), ..Settings::default() }, "ulimit -l"),
    ] {
        for io in [Io::Read, Io::Write] {
            let adapter = Adapter::new(1);
            let (client, server) = (client(auto(Adapter::new(1))), server(auto(adapter)));
            move_to_rdma(&client, &server).await;
            adapter.configure(settings);
            let error = transfer(io, &client, &server).await.unwrap_err();
            assert!(matches!(error, CallError::Disconnected { .. }), "{error}");
            assert!(reasons(&client).contains(reason), "{error}");
            await_status(&server, reason).await;
            transfer(io, &client, &server).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_with_a_memory_lock_limit_of_8_mib() {
    let servers = [(); 16].map(|()| server(auto(Adapter::new(1))));
    for io in [Io::Read, Io::Write] {
        let client =
            client(auto(adapter_with(Settings { max_locked_bytes: Some(8 * MIB), ..Settings::default() })));
        for server in &servers {
            move_to_rdma(&client, server).await;
        }
        try_join_all(servers.iter().cycle().take(64).map(|server| transfer(io, &client, server)))
            .await
            .unwrap();
        let peer = client.peers().into_iter().find(|peer| peer.why_not_rdma.is_some()).unwrap();
        assert!(peer.why_not_rdma.unwrap().contains("ulimit -l"));
        await_status(servers.iter().find(|server| server.peer == peer.address).unwrap(), "ulimit -l").await;
    }
}

#[tokio::test]
async fn a_server_on_this_machine_shares_memory_despite_rdma_ports() {
    for is_down in [false, true] {
        let fabric = auto(adapter_with(Settings { is_down, ..Settings::default() }));
        let options = ServerOptions { fabric: fabric.clone(), ..Default::default() };
        let mut server = start_at("127.0.0.1:0".parse().unwrap(), TestService::new(), options);
        // As with the machine's network address, only the connection shows that a name is local.
        server.peer = format!("localhost:{}", server.addr.port());
        let client = client(fabric);
        transfer(Io::Read, &client, &server).await.unwrap();
        client.wait_for_probes(&server.peer).await;
        assert_eq!((client.transport(&server.peer), client.peers()[0].is_local()), (Some("local"), true));
    }
}

#[tokio::test]
async fn the_partition_key_is_found_at_any_index() {
    let fabric = |partition_keys, key| {
        let device = adapter_with(Settings { partition_keys, ..Settings::default() }).open();
        Fabric::of_device(&device, NetOptions { partition_key: Some(key), ..NetOptions::default() })
    };
    let theirs = fabric(&[0x8001, 0x0002, 0x8002], 2);
    assert_eq!(theirs.rails()[0].port().unwrap().pkey_index, 2, "full membership");
    move_to_rdma(&client(fabric(&[0x7FFF, 0x0002], 0x8002)), &server(theirs)).await;
    for key in [0, 3] {
        assert!(fabric(&[0xFFFF, 0], key).why_not().unwrap().contains("is not in partition 0x000"));
    }
    assert_eq!(fabric(&[], 3).why_not(), None, "RoCE has no partitions");
}

#[tokio::test]
async fn a_gid_index_selects_the_address_of_a_roce_port() {
    let why_not = |partition_keys, index| {
        let device = adapter_with(Settings { partition_keys, ..Settings::default() }).open();
        Fabric::of_device(&device, NetOptions { gid_index: Some(index), ..NetOptions::default() }).why_not()
    };
    assert_eq!(why_not(&[], 0), None);
    assert!(why_not(&[], 3).unwrap().contains("has no GID at index 3"));
    assert_eq!(why_not(&[0xFFFF], 3), None, "InfiniBand ignores it, as in NCCL");
}
