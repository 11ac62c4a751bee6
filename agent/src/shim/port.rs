//! The port of a job's rendezvous: chosen on the node of rank 0 by its shim, from a range below
//! the kernel's ephemeral ports, so that no outgoing connection takes it by accident.
//!
//! A batch job has the port before it, too, for its steps (`crate::steps`).
//!
//! Two jobs must not get one port even while neither listens yet (importing torch takes seconds).
//! So each shim claims its number for its whole life by an abstract socket of that name: the
//! kernel allows one holder per network namespace and frees it when the holder dies, however that
//! happens. Until the rank starts, the shim also keeps the port itself bound.

use crate::files::Prepare;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, socket_with, sockopt};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};
use std::os::fd::OwnedFd;

/// First port of the range.
const FIRST: u16 = 20_000;
/// Ports in the range: up to 31,999; ephemeral ports start at 32,768 on Linux.
const COUNT: u16 = 12_000;

/// A port that no other job of this machine gets.
pub(crate) struct Claim {
    port: u16,
    /// One for each address family.
    sockets: Vec<OwnedFd>,
    _name: OwnedFd,
    /// The port before it.
    before: Option<Box<Claim>>,
}

impl Claim {
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Listens on the port, at all addresses.
    pub(crate) fn listen(&self) -> io::Result<()> {
        self.sockets.iter().try_for_each(|socket| firefly_types::listen::with_max_backlog(socket).map(drop))
    }

    /// Leaves the port to the rank; the claim on its number stays.
    pub(crate) fn release_socket(&mut self) {
        self.sockets.clear();
        if let Some(before) = &mut self.before {
            before.release_socket();
        }
    }
}

/// The ports of one rank.
pub(super) struct Ports {
    job: u64,
    epoch: u32,
    earlier: std::vec::IntoIter<u16>,
    pub(super) claims: Vec<Claim>,
}

impl Ports {
    pub(super) fn new(prepare: &Prepare) -> Self {
        let earlier = prepare.earlier_ports.clone().into_iter();
        Self { job: prepare.job, epoch: prepare.epoch, earlier, claims: Vec::new() }
    }

    /// The rank's next port. `two`: the port before it is reserved as well.
    pub(super) fn reserve(&mut self, two: bool) -> io::Result<u16> {
        if let Some(port) = self.earlier.next() {
            // The connections of the earlier attempt may linger. They keep other jobs from claiming the port too.
            self.claims.extend(try_claim(port));
            return Ok(port);
        }
        Ok(self.claims.push_mut(claim(self.job, self.epoch, two)?).port)
    }
}

/// Claims a port. The search starts at a place that depends on the attempt, so that a port is
/// seldom used twice in a row. `two`: the port before it as well.
pub(crate) fn claim(job: u64, epoch: u32, two: bool) -> io::Result<Claim> {
    let mixed = job.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(u64::from(epoch) * 7919) >> 16;
    let start = u16::try_from(mixed % u64::from(COUNT)).unwrap_or(0);
    for i in 0..COUNT {
        let port = FIRST + (start + i) % COUNT;
        let Some(claim) = try_claim(port) else { continue };
        if !two {
            return Ok(claim);
        }
        if let Some(before) = try_claim(port - 1) {
            return Ok(Claim { before: Some(Box::new(before)), ..claim });
        }
    }
    Err(io::Error::other(format!("no free port between {FIRST} and {}", FIRST + COUNT - 1)))
}

fn try_claim(port: u16) -> Option<Claim> {
    let name = socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None).ok()?;
    let address = SocketAddrUnix::new_abstract_name(format!("firefly-port-{port}").as_bytes()).ok()?;
    bind(&name, &address).ok()?;
    // It must not listen: early clients retry after a refusal, but not after a connection that is reset.
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).ok()?;
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port)).ok()?;
    let ipv6 = match bind_ipv6(port) {
        Err(rustix::io::Errno::ADDRINUSE) => return None,
        // Any other failure means that the node has no IPv6.
        result => result.ok(),
    };
    Some(Claim { port, sockets: [socket].into_iter().chain(ipv6).collect(), _name: name, before: None })
}

fn bind_ipv6(port: u16) -> rustix::io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::INET6, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_ipv6_v6only(&socket, true)?;
    bind(&socket, &SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_reserved_port_refuses_connections_and_other_listeners() {
        let mut reserved = claim(1 << 41, 1, false).unwrap();
        let address = (Ipv4Addr::LOCALHOST, reserved.port());
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(TcpListener::bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        reserved.release_socket();
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn a_port_with_an_ipv6_listener_is_not_free() {
        let Ok(listener) = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) else {
            return firefly_types::testing::skip("this machine has no IPv6");
        };
        assert!(try_claim(listener.local_addr().unwrap().port()).is_none());
    }

    #[test]
    fn a_port_is_claimed_once_until_its_holder_is_gone() {
        let mut first = claim(1 << 40, 1, false).unwrap();
        let second = claim(1 << 40, 1, false).unwrap();
        assert_ne!(first.port(), second.port());
        first.release_socket();
        assert!(try_claim(first.port()).is_none(), "still claimed although nobody listens");
        let port = first.port();
        drop(first);
        assert!(try_claim(port).is_some());
        let two = claim(1 << 40, 1, true).unwrap();
        assert!(try_claim(two.port() - 1).is_none());
    }
}
