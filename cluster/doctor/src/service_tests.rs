//! The command's side and the service together, on loopback.

use crate::protocol::{CONTROL, FLOW, Port, PortKind, Request, send};
use crate::session::Connector;
use crate::{Host, Machine, Plan, Silence, Survey, diagnose, echo, serve};
use firefly_net::Identity;
use firefly_tls::ServerKey;
use firefly_types::key::{KeyGrant, KeyUsers};
use firefly_types::{ClusterSecret, InodeId, NodeId};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::{CancellationToken, DropGuard};

fn ip(n: u8) -> IpAddr {
    [127, 74, 7, n].into()
}

fn free_port() -> u16 {
    TcpListener::bind((ip(1), 0)).unwrap().local_addr().unwrap().port()
}

fn node_key(secret: &ClusterSecret) -> ClusterSecret {
    let (root, node, users) = (InodeId(1), Some(NodeId(2)), KeyUsers::All);
    let grant = KeyGrant { id: 1, root, expires_unix_s: 0, read_only: false, node, users };
    let server_key = firefly_types::secret::key_from_hex(&ServerKey::of(secret).to_string()).unwrap();
    secret.derive_key(grant, server_key)
}

async fn start(n: u8, port: u16, secret: &ClusterSecret, mut host: Host) -> DropGuard {
    let (stop, listen) = (CancellationToken::new(), SocketAddr::new(ip(n), port));
    host.plan.address = Some(ip(n));
    let identity =
        Identity { cluster: "7".repeat(32).parse().unwrap(), secret: secret.clone(), name: String::new() };
    serve(host, identity, listen, stop.clone());
    while TcpStream::connect(listen).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    stop.drop_guard()
}

async fn survey(secret: &ClusterSecret, port: u16, count: u8) -> Vec<Machine> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    let machines =
        (1..=count).map(|n| Machine { host: ip(n).to_string(), is_alive: true, ..Machine::default() });
    Survey { secret, port, deadline, collects_files: true }.run(machines.collect()).await
}

#[tokio::test]
async fn machines_with_the_secret_or_a_node_key_test_each_other() {
    let (secret, port) = (ClusterSecret::generate(), free_port());
    let (key, log) = (node_key(&secret), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&log, format!("started with {}\n", key.to_text())).unwrap();
    let storage = TcpListener::bind((ip(1), 0)).unwrap();
    let server = |number, role: &str| Port { number, kind: PortKind::Server, role: role.into() };
    // A follower does not listen on its role's port.
    let ports = vec![server(storage.local_addr().unwrap().port(), "storage"), server(free_port(), "manager")];
    let plan = Plan { agent: true, is_daemon: true, ..Plan::default() };
    let _running = [
        start(1, port, &secret, Host { plan: plan.clone(), ports, ..Host::default() }).await,
        start(2, port, &key, Host { plan, logs: vec![log.path().into()], ..Host::default() }).await,
        start(3, port, &ClusterSecret::generate(), Host::default()).await,
    ];
    let machines = survey(&secret, port, 4).await;
    let silences: Vec<_> = machines.iter().map(|machine| machine.silence.clone()).collect();
    assert_eq!(silences, [None, None, Some(Silence::Foreign), Some(Silence::Refused)]);
    let path = &machines[1].paths[&machines[0].host];
    let mut open: Vec<&str> =
        path.ports.iter().filter(|(_, error)| error.is_none()).map(|(port, _)| &*port.role).collect();
    open.sort_unstable();
    assert_eq!(open, ["collectives", "doctor", "rendezvous", "storage"]);
    assert_eq!(path.large_packets, Some([true; 2]));
    assert_eq!(machines[1].files[&log.path().display().to_string()], "started with [redacted]\n");
    let findings = diagnose(&machines);
    assert!(findings.iter().all(|finding| !["ports", "mtu"].contains(&&*finding.check)), "{findings:#?}");
}

#[tokio::test]
async fn nothing_is_served_without_the_cluster_secret() {
    let (secret, port) = (ClusterSecret::generate(), free_port());
    let key = node_key(&secret);
    let _running = start(1, port, &key, Host::default()).await;
    let address = SocketAddr::new(ip(1), port);
    assert_eq!(
        survey(&key, port, 1).await[0].silence,
        Some(Silence::Foreign),
        "not even for the machine's own key"
    );
    assert_eq!(echo::large_packets(address, [1; 16]).await, None, "the ticket is unknown");

    let mut plain = TcpStream::connect(address).await.unwrap();
    plain.write_all(&CONTROL).await.unwrap();
    send(&mut plain, &Request::Collect).await.unwrap();
    let mut reply = Vec::new();
    let _ = plain.read_to_end(&mut reply).await;
    assert!(!String::from_utf8_lossy(&reply).contains(&key.bearer_token()));
    assert!(survey(&secret, port, 1).await[0].report.is_some());
}

#[tokio::test]
async fn one_benchmark_runs_at_a_time_and_its_flows_end_with_it() {
    let (secret, port) = (ClusterSecret::generate(), free_port());
    let _running = start(1, port, &secret, Host::default()).await;
    let begin = async |ticket| {
        let mut session = Connector::new(&secret).open(&ip(1).to_string(), port).await.unwrap();
        let reply: Result<serde_json::Value, String> =
            session.call(&Request::Benchmark { ticket }).await.unwrap();
        reply.map(|_| session)
    };
    let flow = async |ticket: [u8; 16]| {
        let mut stream = TcpStream::connect((ip(1), port)).await.unwrap();
        stream.write_all(&[&FLOW[..], &ticket].concat()).await.unwrap();
        stream.read_u8().await.map(|_| stream)
    };
    let first = begin([1; 16]).await.unwrap();
    assert!(begin([2; 16]).await.is_err_and(|error| error.contains("another benchmark")));
    assert!(flow([2; 16]).await.is_err());
    let mut stream = flow([1; 16]).await.unwrap();

    drop(first);
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap();
    assert!(flow([1; 16]).await.is_err());
    assert!(begin([2; 16]).await.is_ok());
}
