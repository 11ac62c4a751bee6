//! The tests that one machine runs against the others.

use crate::echo;
use crate::protocol::{Path, Target, Ticket};
use firefly_net::{Client, ClientOptions, Fabric, Identity, PeerInfo};
use futures::StreamExt;
use futures::future::{OptionFuture, join_all};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// The timeout of a connection. It covers two retransmissions of the first packet.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The machines that are tested at the same time.
const MAX_CONCURRENT_TARGETS: usize = 128;

/// The addresses of a host name: none if it is unknown, and `None` if the resolver does not reply.
pub(crate) async fn resolve(name: &str) -> Option<Vec<IpAddr>> {
    let found = timeout(RESOLVE_TIMEOUT, lookup_host((name, 0))).await.ok()?;
    Some(found.into_iter().flatten().map(|address| address.ip()).collect())
}

/// The address of a host, preferably IPv4.
pub(crate) async fn locate(host: &str) -> io::Result<IpAddr> {
    let found = resolve(host).await.unwrap_or_default().into_iter().min_by_key(IpAddr::is_ipv6);
    found.ok_or_else(|| io::Error::new(ErrorKind::NotFound, format!("the name {host} does not resolve")))
}

/// Whether a TCP port accepts a connection.
pub(crate) async fn knock(address: SocketAddr) -> io::Result<()> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?.map(drop)
}

/// The cause of a failed connection, in a few words.
pub(crate) fn cause(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::TimedOut => "timed out".to_owned(),
        ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
            error.kind().to_string()
        }
        _ => error.to_string(),
    }
}

/// Tests the paths to `targets`. Omits those that have not finished within `limit`.
pub(crate) async fn paths(
    targets: Vec<Target>,
    ticket: Ticket,
    identity: &Identity,
    limit: Duration,
) -> BTreeMap<String, Path> {
    let client = targets.iter().any(|target| target.rdma_port.is_some()).then(|| {
        let (fabric, connect_time) = (Fabric::shared(), CONNECT_TIMEOUT);
        let options = ClientOptions { pool_bytes: 1 << 20, connect_time, fabric, ..ClientOptions::default() };
        Client::with_options(identity.clone(), options)
    });
    let tests = futures::stream::iter(targets).map(|target| path(target, ticket, client.clone()));
    tests.buffer_unordered(MAX_CONCURRENT_TARGETS).take_until(tokio::time::sleep(limit)).collect().await
}

async fn path(target: Target, ticket: Ticket, client: Option<Client>) -> (String, Path) {
    let Target { host, ports, echo_port, name, rdma_port } = target;
    let ip = match locate(&host).await {
        Ok(ip) => ip,
        Err(error) => {
            let ports = ports.into_iter().map(|port| (port, Some(cause(&error)))).collect();
            return (host, Path { ports, ..Path::default() });
        }
    };
    let at = |port| SocketAddr::new(ip, port);
    let ports = join_all(ports.into_iter().map(|port| async move {
        let error = knock(at(port.number)).await.err();
        (port, error.as_ref().map(cause))
    }));
    let large_packets = OptionFuture::from(echo_port.map(|port| echo::large_packets(at(port), ticket)));
    let name = OptionFuture::from(name.as_deref().map(resolve));
    let rdma = OptionFuture::from(client.zip(rdma_port).map(|(client, port)| uses_rdma(client, at(port))));
    let (ports, large_packets, name, rdma) = tokio::join!(ports, large_packets, name, rdma);
    (host, Path { ports, large_packets: large_packets.flatten(), name: name.flatten(), rdma: rdma.flatten() })
}

/// Connects as a mount would. `None` if the server does not reply, which the other tests explain.
async fn uses_rdma(client: Client, server: SocketAddr) -> Option<Result<(), String>> {
    let address = server.to_string();
    client.info(&address, CONNECT_TIMEOUT).await.ok()?;
    client.wait_for_probes(&address).await;
    rdma_result(client.peers().into_iter().find(|peer| peer.address == address)?)
}

/// One working port suffices, because the others may belong to another fabric.
fn rdma_result(peer: PeerInfo) -> Option<Result<(), String>> {
    if peer.is_local() {
        return None;
    }
    if peer.uses_rdma() { Some(Ok(())) } else { peer.why_not_rdma.map(Err) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_net::ConnectionInfo;

    #[test]
    fn a_failed_port_is_no_finding_if_another_works() {
        let result = |transport: &str| {
            let connections = vec![ConnectionInfo { transport: transport.into(), ..Default::default() }];
            rdma_result(PeerInfo {
                connections,
                why_not_rdma: Some("mlx5_0: no path".into()),
                ..Default::default()
            })
        };
        assert_eq!([result("rdma"), result("tcp")], [Some(Ok(())), Some(Err("mlx5_0: no path".into()))]);
    }
}
