//! The IP addresses of this machine's network interfaces.

use std::ffi::CStr;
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
    let mut list: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: the call writes the list, which is freed below.
    if unsafe { libc::getifaddrs(&raw mut list) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let transient = transient_addresses(&std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default());
    let (mut found, mut next) = (Vec::new(), list);
    // SAFETY: null, or an entry of the list.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        // SAFETY: getifaddrs sets both to null or to a socket address.
        let (ip, mask) = unsafe { (ip_at(entry.ifa_addr), ip_at(entry.ifa_netmask)) };
        let Some(ip) = ip.filter(|ip| !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())) else {
            continue;
        };
        let prefix = match mask {
            Some(IpAddr::V4(mask)) => mask.to_bits().count_ones(),
            Some(IpAddr::V6(mask)) => mask.to_bits().count_ones(),
            None => u128::BITS,
        };
        // SAFETY: a C string that lives as long as the list.
        let interface = unsafe { CStr::from_ptr(entry.ifa_name) }.to_string_lossy().into_owned();
        let is_up = entry.ifa_flags & libc::IFF_UP as u32 != 0;
        found.push(InterfaceAddress { interface, ip, prefix, is_up, is_transient: transient.contains(&ip) });
    }
    // SAFETY: getifaddrs has made the list, and it is not used again.
    unsafe { libc::freeifaddrs(list) };
    found.sort_by_key(|address| address.ip.is_ipv6());
    Ok(found)
}

/// # Safety
///
/// `address` must be null or point to a socket address.
unsafe fn ip_at(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: every socket address begins with its family, which determines its type.
    unsafe {
        match i32::from(address.as_ref()?.sa_family) {
            libc::AF_INET => {
                let address = address.cast::<libc::sockaddr_in>().read_unaligned();
                Some(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)).into())
            }
            libc::AF_INET6 => {
                let address = address.cast::<libc::sockaddr_in6>().read_unaligned();
                Some(Ipv6Addr::from(address.sin6_addr.s6_addr).into())
            }
            _ => None,
        }
    }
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
