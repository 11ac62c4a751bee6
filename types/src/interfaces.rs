//! The IP addresses of this machine's network interfaces.

use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

/// Whether `host` means this machine alone, unlike a host's own name that only here resolves to 127.0.1.1.
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// One address of one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// The interface's name, or the address's label such as `eth0:1`.
    pub interface: String,
    pub ip: IpAddr,
    /// The length of the subnet's prefix in bits.
    pub prefix: u32,
    /// Whether the interface is up.
    pub is_up: bool,
    /// An IPv6 address that is temporary, deprecated or not verified yet.
    pub is_transient: bool,
}

impl InterfaceAddress {
    /// Whether `other` is in this address's subnet.
    pub fn is_in_subnet(&self, other: IpAddr) -> bool {
        match (self.ip, other) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= self.prefix,
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= self.prefix,
            _ => false,
        }
    }
}

/// All addresses, IPv4 before IPv6. Link-local IPv6 addresses are omitted, because they need a scope to be reached.
pub fn addresses() -> io::Result<Vec<InterfaceAddress>> {
    let transient = transient_addresses(&std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default());
    let convert = |entry: nix::ifaddrs::InterfaceAddress| {
        let ip =
            ip_of(entry.address?).filter(|ip| !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local()))?;
        let prefix = match entry.netmask.and_then(ip_of) {
            Some(IpAddr::V4(mask)) => mask.to_bits().count_ones(),
            Some(IpAddr::V6(mask)) => mask.to_bits().count_ones(),
            None => u128::BITS,
        };
        let (is_up, is_transient) = (entry.flags.contains(InterfaceFlags::IFF_UP), transient.contains(&ip));
        Some(InterfaceAddress { interface: entry.interface_name, ip, prefix, is_up, is_transient })
    };
    let mut found: Vec<_> = nix::ifaddrs::getifaddrs()?.filter_map(convert).collect();
    found.sort_by_key(|address| address.ip.is_ipv6());
    Ok(found)
}

fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    address.as_sockaddr_in().map(|v4| v4.ip().into()).or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
}

/// `table` is `/proc/net/if_inet6`, whose fifth column holds the flags.
fn transient_addresses(table: &str) -> Vec<IpAddr> {
    const FLAGS: u32 =
        libc::IFA_F_TEMPORARY | libc::IFA_F_DADFAILED | libc::IFA_F_DEPRECATED | libc::IFA_F_TENTATIVE;
    let transient = |line: &str| {
        let mut columns = line.split_whitespace();
        let ip = Ipv6Addr::from(u128::from_str_radix(columns.next()?, 16).ok()?);
        (u32::from_str_radix(columns.nth(3)?, 16).ok()? & FLAGS != 0).then_some(ip.into())
    };
    table.lines().filter_map(transient).collect()
}

/// The address from which this machine sends to `peer`, if it has a route. Nothing is sent.
pub fn source_towards(peer: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((peer, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical()).filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_interface_is_listed_with_its_subnet() {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let found = addresses().unwrap().into_iter().find(|address| address.ip == loopback).unwrap();
        assert!(found.is_up && found.is_in_subnet([127, 0, 1, 1].into()));
        assert!(
            !found.is_in_subnet([126, 0, 0, 1].into()) && !found.is_in_subnet(Ipv6Addr::LOCALHOST.into())
        );
        assert_eq!(source_towards(loopback), Some(loopback));
    }

    #[test]
    fn privacy_addresses_are_transient() {
        let table = "fd000000000000000000000000000001 02 40 00 80 eth0\n\
                     fd000000000000000000000000000002 02 40 00 01 eth0\n";
        assert_eq!(transient_addresses(table), ["fd00::2".parse::<IpAddr>().unwrap()]);
    }
}
