use crate::fabric::{Fabric, NetOptions};
use crate::landing::Landing;
use crate::rpc::tests::{ECHO, GATED, Running, TestService, call, identity, start_at, until};
use crate::rpc::{
    Call, Client, ClientOptions, Payload, Reply, Request, Server, ServerOptions, Service, WireError,
};
use firefly_types::lock;
use futures::future::BoxFuture;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// As a machine without RDMA has it.
fn auto() -> Fabric {
    Fabric::open(NetOptions { devices: vec!["nosuch*".into()], ..Default::default() }).unwrap()
}

fn client(fabric: Fabric) -> Client {
    let options = ClientOptions { fabric, tcp_lanes: 1, pool_bytes: 8 << 20, ..Default::default() };
    Client::with_options(identity(1), options)
}

fn server(service: Arc<TestService>, fabric: Fabric) -> Running {
    start_at("127.0.0.1:0".parse().unwrap(), service, ServerOptions { fabric, ..Default::default() })
}

#[tokio::test]
async fn a_server_on_this_machine_shares_memory_if_both_like() {
    let (near, plain) = (server(TestService::new(), auto()), server(TestService::new(), Fabric::tcp()));
    for (ours, server, carrier) in
        [(auto(), &near, "local"), (auto(), &plain, "tcp"), (Fabric::tcp(), &near, "tcp")]
    {
        let client = client(ours);
        for len in [1, 5000, 16 << 10, (16 << 10) + 1, 100_000, (3 << 20) + 7] {
            let mut send = client.pool().alloc(len).await;
            send.iter_mut().enumerate().for_each(|(i, b)| *b = (i * 7 + len) as u8);
            // A part of a buffer lies where it lies.
            let send = send.freeze().slice(len / 3..);
            let recv = client.pool().try_alloc(len);
            let ask = Call { send: Some(send.clone()), recv, ..call(ECHO, b"head") };
            let got = client.call(&server.peer, ask).await.unwrap();
            assert!(*got.data.unwrap() == *send, "{len} bytes by {carrier}");
        }
        let info = client.peers().remove(0);
        let carriers: Vec<&str> = info.connections.iter().map(|c| c.transport.as_str()).collect();
        assert_eq!(carriers, ["tcp", carrier], "small calls, bulk");
        until("all memory comes back", || client.pool().in_use() == 0).await;
    }
    near.stop().await;
    plain.stop().await;
}

#[tokio::test]
async fn small_reads_use_the_local_link_once_it_exists() {
    for (fabric, expected) in [(auto(), &["local"][..]), (Fabric::tcp(), &["tcp", "tcp"])] {
        let (server, client) = (server(TestService::new(), auto()), client(fabric));
        for len in [1 << 20, 4096] {
            let recv = client.pool().try_alloc(len);
            client.call(&server.peer, Call { recv, ..call(ECHO, b"") }).await.unwrap();
        }
        let connections = client.peers().remove(0).connections;
        assert_eq!(connections.iter().map(|c| c.transport.as_str()).collect::<Vec<_>>(), expected);
        server.stop().await;
    }
}

/// Answers with a file's beginning, which the kernel puts where the caller wants it, if that is possible.
struct Reads {
    file: std::fs::File,
    kept: Mutex<Option<Landing>>,
}

const READ: u16 = 1;
/// Answers nothing, and keeps the caller's memory.
const KEEP: u16 = 2;
/// Answers with the memory that was kept.
const MIX_UP: u16 = 3;

impl Service for Reads {
    fn payload_limit(&self, _: u16) -> usize {
        0
    }

    fn handle<'a>(&'a self, request: Request) -> BoxFuture<'a, Result<Reply, WireError>> {
        Box::pin(async move {
            let len = request.reply_capacity;
            assert!(request.landing(len + 1).is_none() && request.landing(0).is_none());
            match (request.method, request.landing(len)) {
                (READ, Some(mut landing)) => {
                    let at = landing.as_mut_ptr().cast();
                    // SAFETY: the landing takes so many bytes, and lives.
                    let read = unsafe { libc::pread(self.file.as_raw_fd(), at, len, 0) };
                    assert_eq!(read, len as isize, "{}", std::io::Error::last_os_error());
                    Ok(Reply::with_data("landed", Payload::Landed(landing)))
                }
                (KEEP, landing) => {
                    *lock(&self.kept) = landing;
                    Ok(Reply::default())
                }
                (MIX_UP, _) => {
                    Ok(Reply::with_data("", Payload::Landed(lock(&self.kept).take().expect("it was kept"))))
                }
                _ => Ok(Reply::head("elsewhere")),
            }
        })
    }
}

#[tokio::test]
async fn a_reply_may_land_in_the_callers_memory_without_a_copy() {
    const MIB: usize = 1 << 20;
    let file = rustix::fs::memfd_create("bytes", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    let file = std::fs::File::from(file);
    let bytes: Vec<u8> = (0..24 * MIB).map(|i| (i / 5 % 251) as u8).collect();
    std::io::Write::write_all(&mut &file, &bytes).unwrap();
    let service = Arc::new(Reads { file, kept: Mutex::default() });
    for (ours, place) in [(auto(), "landed"), (Fabric::tcp(), "elsewhere")] {
        let options = ServerOptions { fabric: auto(), ..Default::default() };
        let server =
            Server::bind_with("127.0.0.1:0".parse().unwrap(), identity(1), service.clone(), options).unwrap();
        let (peer, stop) = (server.local_addr().to_string(), CancellationToken::new());
        let running = tokio::spawn(server.run(stop.clone()));
        let options = ClientOptions { fabric: ours, tcp_lanes: 1, ..Default::default() };
        let client = Client::with_options(identity(1), options);
        // More than stays mapped, and each place again. Only large memory is shared at all.
        let mut buffers = Vec::new();
        for len in [64 << 10, 100_000, MIB, 24 * MIB, 23 * MIB, 22 * MIB] {
            buffers.push(client.pool().alloc(len).await);
        }
        for round in 0..2 {
            for buffer in &mut buffers {
                buffer.fill(round);
                let spare = client.pool().alloc(0).await;
                let recv = Some(std::mem::replace(buffer, spare));
                let got = client.call(&peer, Call { recv, ..call(READ, b"") }).await.unwrap();
                *buffer = got.data.unwrap();
                assert_eq!(got.head, place);
                if place == "landed" {
                    assert!(buffer[..] == bytes[..buffer.len()] && buffer.len() == buffer.capacity());
                }
            }
        }
        if place == "landed" {
            let recv = || client.pool().try_alloc(MIB);
            client.call(&peer, Call { recv: recv(), ..call(KEEP, b"") }).await.unwrap();
            // The memory of the last call is free again, so keep this one from getting the same.
            let _last = recv();
            let refused = client.call(&peer, Call { recv: recv(), ..call(MIX_UP, b"") }).await.unwrap_err();
            assert!(refused.to_string().contains("another call"), "{refused}");
        }
        stop.cancel();
        running.await.unwrap();
    }
}

/// A server that was stopped, given up and goes on writes to where its client's buffer was. Nobody else
/// may have been given that place. With TCP, where it cannot, the next call gets the same memory.
#[tokio::test]
async fn memory_that_a_lost_server_may_still_write_to_is_nobodys() {
    for (fabric, again) in [(auto(), false), (Fabric::tcp(), true)] {
        let service = TestService::new();
        let server = server(service.clone(), fabric.clone());
        let client = client(fabric);
        let recv = client.pool().alloc(1 << 20).await;
        let place = recv.place().expect("large buffers are shared");
        let pending = client.call(&server.peer, Call { recv: Some(recv), ..call(GATED, b"") });
        let lose = async {
            let _ = service.entered.acquire().await.unwrap();
            client.disconnect(&server.peer);
        };
        let (answer, ()) = tokio::join!(pending, lose);
        assert!(answer.is_err());
        until("its memory is not in use", || client.pool().in_use() == 0).await;
        let next = client.pool().alloc(1 << 20).await;
        assert_eq!(next.place() == Some(place), again);
        service.gate().add_permits(1);
        server.stop().await;
    }
}

/// The socket where the memory is handed over has a name that everybody can read.
#[tokio::test]
async fn a_stranger_does_not_take_a_clients_place() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixStream};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut ours = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (mut theirs, _) = listener.accept().await.unwrap();
    let accepted = tokio::spawn(async move { super::near::accept(&mut theirs).await });
    // Reads the offer, lets the stranger come first, and gives the offer on to the real client.
    let mut offer = [0; 49];
    ours.read_exact(&mut offer).await.unwrap();
    let name = [b"firefly-net-".as_slice(), &offer[1..17]].concat();
    let mut stranger = UnixStream::connect_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    std::io::Write::write_all(&mut stranger, &[0; 32]).unwrap();
    let (mut proxy, mut client) = {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (listener.accept().await.unwrap().0, client)
    };
    proxy.write_all(&offer).await.unwrap();
    let mut near = super::near::dial(&mut client).await.unwrap().expect("it is let in");
    ours.write_u8(proxy.read_u8().await.unwrap()).await.unwrap();
    let accepted = tokio::time::timeout(Duration::from_secs(60), accepted).await.unwrap().unwrap();
    let (mut server, _memory) = accepted.unwrap().expect("the client comes");
    near.write_all(b"me").await.unwrap();
    let mut said = [0; 2];
    server.read_exact(&mut said).await.unwrap();
    assert_eq!(&said, b"me");
}
