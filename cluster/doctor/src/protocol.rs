//! The messages between `ff doctor` and the diagnostics service of each machine.
//!
//! A connection starts with [`CONTROL`], [`ECHO`] or [`FLOW`]. A control connection continues with TLS in reversed
//! roles: the command is the TLS server, and thereby proves the cluster secret. A machine that has only a node key can
//! verify that proof, and learns nothing from it. The machine then proves itself with its bearer token, as to any
//! server. Requests and replies are JSON, each after its length.

use crate::finding::Finding;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// The TCP port of the diagnostics service.
pub const PORT: u16 = 7407;
/// The longest run of `ff doctor`, and of the measurements of a benchmark.
pub const MAX_RUN_TIME: Duration = Duration::from_secs(600);

/// The first bytes of a connection from `ff doctor`.
pub(crate) const CONTROL: [u8; 8] = *b"FFDOC1C\n";
/// The first bytes of a packet size test from another machine. A [`Ticket`] follows.
pub(crate) const ECHO: [u8; 8] = *b"FFDOC1E\n";
/// The first bytes of a throughput test from another machine. The [`Ticket`] of a benchmark follows.
pub(crate) const FLOW: [u8; 8] = *b"FFDOC1F\n";

const MAX_MESSAGE_BYTES: u32 = 8 << 20;
/// The segment size of control connections, which must work on a path that drops large packets.
const SMALL_SEGMENT_BYTES: u32 = 1000;

/// A random number that admits tests from other machines for the duration of one command.
pub(crate) type Ticket = [u8; 16];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// The reply is the time in milliseconds since 1970.
    Clock,
    /// The reply is a [`Report`].
    Inspect { ticket: Ticket },
    /// The reply is [`Probed`].
    Probe(ProbeOrder),
    /// The reply is the configuration and the recent log by name, without secrets.
    Collect,
    /// The rest of the connection belongs to a benchmark, which has its own messages.
    Benchmark { ticket: Ticket },
    /// The reply is the machine's state after the order.
    Stop(StopOrder),
}

/// A step of a stop, in the order of use. Each can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopOrder {
    /// Changes nothing.
    Query,
    /// Stops the agent, and flushes and unmounts the file system.
    StopClients,
    /// Ends `ff serve`. The connection closes when the process has exited.
    StopServers,
}

/// The kinds of ports. They differ in the machines that must reach them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortKind {
    /// Every machine connects to it.
    Server,
    /// The control plane's members connect to it.
    Member,
    /// The ranks of jobs connect to it.
    Job,
}

/// A TCP port on which a machine listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    pub number: u16,
    pub kind: PortKind,
    /// Its purpose, such as `storage`.
    pub role: String,
}

/// A machine's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub version: String,
    pub kernel: String,
    pub host_name: String,
    /// Equal for processes that share a running kernel and its network interfaces.
    pub system: String,
    /// The addresses of all interfaces.
    pub addresses: Vec<IpAddr>,
    /// The interface of the cluster's address, its network such as `10.0.0.0/24`, and its MTU.
    pub interface: String,
    pub subnet: String,
    pub mtu: u32,
    /// The addresses to which the machine resolves its own name. `None` if the resolver did not reply.
    pub own_name: Option<Vec<IpAddr>>,
    pub runs_jobs: bool,
    pub is_member: bool,
    /// The ports that accept connections now.
    pub ports: Vec<Port>,
    /// The RDMA ports, each with the reason if it is unusable.
    pub rdma: BTreeMap<String, Option<String>>,
    /// The reason why the machine uses no RDMA.
    pub why_no_rdma: Option<String>,
    /// Whether the kernel has an RDMA device.
    pub has_rdma_device: bool,
    /// The UIDs of the people in `/etc/passwd`.
    pub users: BTreeMap<String, u32>,
    /// The users' groups in `/etc/group`.
    pub groups: BTreeMap<String, UnixGroup>,
    /// Where the file system is mounted, or is to be mounted at boot.
    pub mount_points: Vec<PathBuf>,
    pub findings: Vec<Finding>,
}

/// An entry of `/etc/group`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnixGroup {
    pub gid: u32,
    pub members: Vec<String>,
}

/// The tests that one machine is to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProbeOrder {
    pub(crate) ticket: Ticket,
    pub(crate) targets: Vec<Target>,
    /// Mount points of other machines that this one lacks.
    pub(crate) mount_points: Vec<PathBuf>,
    /// The time for all tests. Unfinished ones have no result.
    pub(crate) timeout_ms: u64,
}

/// Another machine to test.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) host: String,
    pub(crate) ports: Vec<Port>,
    /// The port for the packet size test, if the machine offers it.
    pub(crate) echo_port: Option<u16>,
    /// The host name to resolve.
    pub(crate) name: Option<String>,
    /// The port of a server that should be reachable with RDMA.
    pub(crate) rdma_port: Option<u16>,
}

/// The results of a [`ProbeOrder`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Probed {
    /// By the target's host.
    pub(crate) paths: BTreeMap<String, Path>,
    pub(crate) findings: Vec<Finding>,
}

/// The results of the tests from one machine to another.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Path {
    /// Each tested port, with the error if the connection failed.
    pub ports: Vec<(Port, Option<String>)>,
    /// Whether a packet of the full size reached the target, and whether one came back. `None` if not tested.
    pub large_packets: Option<[bool; 2]>,
    /// The addresses to which the target's host name resolves. `None` if unknown.
    pub name: Option<Vec<IpAddr>>,
    /// Whether a connection used RDMA, or why not. `None` if not tested.
    pub rdma: Option<Result<(), String>>,
}

pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    stream.flush().await
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > MAX_MESSAGE_BYTES {
        return Err(io::Error::other(format!("a message of {length} bytes exceeds the limit")));
    }
    let mut body = Vec::new();
    stream.take(length.into()).read_to_end(&mut body).await?;
    Ok(serde_json::from_slice(&body)?)
}

/// Opens a connection on which both sides send only small packets.
pub(crate) async fn connect_with_small_packets(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket2::SockRef::from(&socket).set_tcp_mss(SMALL_SEGMENT_BYTES)?;
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncated_and_oversized_messages_are_errors() {
        let mut bytes = Vec::new();
        send(&mut bytes, &Request::Inspect { ticket: [7; 16] }).await.unwrap();
        assert!(matches!(receive(&mut &bytes[..]).await, Ok(Request::Inspect { ticket: [7, ..] })));
        for length in 0..bytes.len() {
            assert!(receive::<Request>(&mut &bytes[..length]).await.is_err());
        }
        let error = receive::<Request>(&mut &[0xff; 8][..]).await.unwrap_err();
        assert!(error.to_string().contains("exceeds the limit"));
    }
}
