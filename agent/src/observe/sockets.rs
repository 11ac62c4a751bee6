//! The TCP traffic of processes. `/proc/PID/io` omits `send` and `recv`, which most downloads and uploads use.

use crate::worker::Worker;
use firefly_types::lock;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

/// A slower connection carries heartbeats. The rendezvous store of a large job has thousands of those.
const MIN_BYTES_PER_SECOND: f64 = 1_000.0;
/// The ranks of a node are sampled together, and share one table.
const MAX_TABLE_AGE: Duration = Duration::from_secs(1);

// The layout of the messages is in sock_diag(7) and `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
const SOCKET_BYTES: usize = 72;
const INODE_OFFSET: usize = 68;
/// `tcpi_bytes_acked` and `tcpi_bytes_received` in `tcp_info`.
const COUNTER_OFFSETS: [usize; 2] = [120, 128];
/// Established, and closed in one direction.
const STATES: u32 = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8;

/// The bytes that each connection has sent and received, by its inode.
type Table = HashMap<u64, u64>;

/// The traffic of one rank's processes.
#[derive(Clone, Default)]
pub(super) struct Traffic {
    previous: Option<(Instant, Arc<Table>)>,
    /// By process ID.
    totals: HashMap<u32, u64>,
}

impl Traffic {
    /// Adds the traffic since the previous call. A connection counts for the first process that has it open.
    pub(super) fn update(&mut self, worker: &Worker, pids: &[u32]) {
        self.totals.retain(|pid, _| pids.contains(pid));
        let Some((now, table)) = current_table() else { return };
        let Some((then, previous)) = self.previous.replace((now, table.clone())) else { return };
        let min_bytes = (now - then).as_secs_f64() * MIN_BYTES_PER_SECOND;
        let added = |(inode, bytes): (&u64, &u64)| {
            (*inode, bytes.saturating_sub(previous.get(inode).copied().unwrap_or(0)))
        };
        let mut active: Table =
            table.iter().map(added).filter(|(_, bytes)| *bytes as f64 > min_bytes).collect();
        for pid in pids {
            if active.is_empty() {
                break;
            }
            let bytes = inodes(worker, *pid).filter_map(|inode| active.remove(&inode)).sum::<u64>();
            *self.totals.entry(*pid).or_default() += bytes;
        }
    }

    /// Stops counting until the second next update.
    pub(super) fn pause(&mut self) {
        self.previous = None;
    }

    pub(super) fn bytes(&self, pid: u32) -> u64 {
        self.totals.get(&pid).copied().unwrap_or(0)
    }
}

fn inodes(worker: &Worker, pid: u32) -> impl Iterator<Item = u64> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.take_while(|_| worker.has_time()).filter_map(|entry| {
        let target = fs::read_link(entry.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

/// The connections in the agent's network namespace, which containers share. `None` without the `tcp_diag` module.
fn current_table() -> Option<(Instant, Arc<Table>)> {
    static LATEST: Mutex<Option<(Instant, Arc<Table>)>> = Mutex::new(None);
    let mut latest = lock(&LATEST);
    if latest.as_ref().is_none_or(|(at, _)| at.elapsed() > MAX_TABLE_AGE) {
        let mut table = Table::new();
        let results = [libc::AF_INET, libc::AF_INET6].map(|family| dump(family as u8, &mut table));
        *latest = results.iter().any(Result::is_ok).then(|| (Instant::now(), Arc::new(table)));
    }
    latest.clone()
}

fn dump(family: u8, table: &mut Table) -> io::Result<()> {
    let (kind, protocol) = (SocketType::DGRAM, Some(netlink::SOCK_DIAG));
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, kind, SocketFlags::CLOEXEC, protocol)?;
    let mut request = [
        &(REQUEST_BYTES as u32).to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes(),
        &[0; 8],
        &[family, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0],
        &STATES.to_ne_bytes(),
    ]
    .concat();
    request.resize(REQUEST_BYTES, 0);
    rustix::net::send(&socket, &request, SendFlags::empty())?;
    let mut buffer = vec![0; 32 << 10];
    loop {
        // The kernel prepares each part during the previous call, so there is nothing to wait for.
        let (length, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        if parse(&buffer[..length], table).is_none() {
            return Ok(());
        }
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Adds the connections in one part of a reply. `None` if it was the last part.
fn parse(mut part: &[u8], table: &mut Table) -> Option<()> {
    loop {
        let length = u32::from_ne_bytes(field(part, 0)?) as usize;
        field(part, 4).filter(|kind| u16::from_ne_bytes(*kind) == SOCK_DIAG_BY_FAMILY)?;
        table.extend(connection(part.get(HEADER_BYTES..length)?));
        part = part.get(length.next_multiple_of(4)..)?;
        if part.is_empty() {
            return Some(());
        }
    }
}

fn connection(message: &[u8]) -> Option<(u64, u64)> {
    let inode = u32::from_ne_bytes(field(message, INODE_OFFSET)?);
    let mut attributes = message.get(SOCKET_BYTES..)?;
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
            let [sent, received] = COUNTER_OFFSETS.map(|offset| field(value, offset).map(u64::from_ne_bytes));
            return Some((inode.into(), sent?.saturating_add(received?)));
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn the_bytes_of_send_and_recv_are_counted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, pid) = (listener.accept().unwrap().0, std::process::id());
        let (mut traffic, deadline) = (Traffic::default(), Instant::now() + Duration::from_secs(60));
        while traffic.bytes(pid) < 100_000 {
            assert!(Instant::now() < deadline, "no traffic was counted");
            client.write_all(&[0; 10_000]).unwrap();
            server.read_exact(&mut [0; 10_000]).unwrap();
            traffic.update(&Worker::for_test(), &[pid]);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    proptest! {
        #[test]
        fn no_reply_causes_a_panic(length in 0u32..300, rest in prop::collection::vec(0u8..9, 0..300)) {
            let part = [&length.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes(), &rest].concat();
            parse(&part, &mut Table::new());
        }
    }
}
