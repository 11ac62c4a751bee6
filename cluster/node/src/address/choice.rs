//! The choice of this machine's address for a host in its configuration.

use firefly_types::interfaces::InterfaceAddress;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Interfaces of containers, virtual machines and VPNs. They are used only if the configuration has named their address.
const LOCAL_NETWORKS: [&str; 11] =
    ["docker", "br-", "virbr", "veth", "cni", "podman", "lxc", "lxd", "flannel", "tun", "tailscale"];

/// The address that was used at the last start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastAddress {
    pub(super) ip: IpAddr,
    interface: String,
    prefix: u32,
    /// The interface's other addresses, which belong to other networks unless they share the subnet.
    others: Vec<IpAddr>,
}

impl LastAddress {
    pub(super) fn of(ip: IpAddr, addresses: &[InterfaceAddress]) -> Option<Self> {
        let own = addresses.iter().find(|address| address.ip == ip)?;
        let others = addresses.iter().filter(|other| other.interface == own.interface && other.ip != ip);
        let others = others.map(|other| other.ip).collect();
        Some(Self { ip, interface: own.interface.clone(), prefix: own.prefix, others })
    }
}

/// What is known about one host.
#[derive(Default)]
pub(super) struct Facts<'a> {
    /// All addresses of this machine.
    pub(super) addresses: &'a [InterfaceAddress],
    /// The configured address, or those of the configured name.
    pub(super) resolved: Vec<IpAddr>,
    /// The host is this machine's name, and resolves at most to a loopback address.
    pub(super) is_own_name: bool,
    pub(super) last: Option<&'a LastAddress>,
    /// With `is_own_name`: the addresses of other machines of the cluster.
    pub(super) peers: Vec<IpAddr>,
    /// With `is_own_name`: the source address of the route to them, or of the default route if there are none.
    pub(super) routed: Option<IpAddr>,
}

impl Facts<'_> {
    /// The address to use, unless the machine has none on the right network.
    pub(super) fn choose(&self) -> Option<IpAddr> {
        if self.is_own_name {
            return self.for_own_name();
        }
        if self.resolved.iter().all(IpAddr::is_loopback) && !self.resolved.is_empty() {
            return self.resolved.iter().copied().min_by_key(IpAddr::is_ipv6);
        }
        let configured = self.usable().filter(|address| self.resolved.contains(&address.ip));
        self.best(configured).or_else(|| self.successor()).or_else(|| self.in_same_subnet())
    }

    fn for_own_name(&self) -> Option<IpAddr> {
        let is_beside_peer =
            |address: &&InterfaceAddress| self.peers.iter().any(|it| address.is_in_subnet(*it));
        let beside_peer = self.shared().filter(is_beside_peer);
        if self.last.is_some() {
            let beside_peer = beside_peer.filter(|address| self.has_last_prefix(address));
            return self.best(beside_peer).or_else(|| self.successor()).or_else(|| self.in_same_subnet());
        }
        let routed = self.shared().filter(|address| Some(address.ip) == self.routed);
        let first = self.shared().next();
        let only = first.filter(|first| self.shared().all(|other| other.interface == first.interface));
        // A machine without a network and without peers is a cluster by itself.
        let alone = self.resolved.first().filter(|_| first.is_none() && self.peers.is_empty());
        self.best(beside_peer).or_else(|| self.best(routed)).or(only.map(|only| only.ip)).or(alone.copied())
    }

    /// The address that has replaced the last one on its interface.
    fn successor(&self) -> Option<IpAddr> {
        let last = self.last?;
        self.best(self.usable().filter(|address| {
            address.interface == last.interface
                && address.ip.is_ipv4() == last.ip.is_ipv4()
                && (address.is_in_subnet(last.ip) || !last.others.contains(&address.ip))
                && !matches!(address.ip, IpAddr::V4(ip) if ip.is_link_local() && !address.is_in_subnet(last.ip))
        }))
    }

    /// An address in the former subnet, for an interface that was renamed or replaced.
    fn in_same_subnet(&self) -> Option<IpAddr> {
        let former: Vec<IpAddr> = self.last.map_or_else(|| self.resolved.clone(), |last| vec![last.ip]);
        let is_near = |address: &&InterfaceAddress| former.iter().any(|ip| address.is_in_subnet(*ip));
        self.best(self.shared().filter(is_near).filter(|address| self.has_last_prefix(address)))
    }

    /// A wider subnet that merely contains the last address is another network.
    fn has_last_prefix(&self, address: &InterfaceAddress) -> bool {
        self.last.is_none_or(|last| last.prefix == address.prefix)
    }

    fn usable(&self) -> impl Iterator<Item = &InterfaceAddress> {
        self.addresses
            .iter()
            .filter(|address| address.is_up && !address.is_transient && !address.ip.is_loopback())
    }

    /// The addresses on networks that other machines may share.
    fn shared(&self) -> impl Iterator<Item = &InterfaceAddress> {
        self.usable().filter(|address| !LOCAL_NETWORKS.iter().any(|name| address.interface.starts_with(name)))
    }

    /// The candidate that is closest to the last address, otherwise that with the narrowest subnet.
    fn best<'b>(&self, candidates: impl Iterator<Item = &'b InterfaceAddress>) -> Option<IpAddr> {
        let distance = |address: &&InterfaceAddress| {
            let differences = self.last.map(|last| {
                (address.ip != last.ip, address.interface != last.interface, !address.is_in_subnet(last.ip))
            });
            (differences, address.ip.is_ipv6(), std::cmp::Reverse(address.prefix))
        };
        candidates.min_by_key(distance).map(|address| address.ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads words such as `eth0=10.0.0.1/24`. A trailing `~` marks a transient address.
    fn addresses(text: &str) -> Vec<InterfaceAddress> {
        let address = |word: &str| {
            let (interface, rest) = word.trim_end_matches('~').split_once('=').unwrap();
            let (ip, prefix) = rest.split_once('/').unwrap();
            let (ip, prefix, is_transient) =
                (ip.parse().unwrap(), prefix.parse().unwrap(), word.ends_with('~'));
            InterfaceAddress { interface: interface.into(), ip, prefix, is_up: true, is_transient }
        };
        ["lo=127.0.0.1/8", "docker0=172.17.0.1/16"]
            .into_iter()
            .chain(text.split_whitespace())
            .map(address)
            .collect()
    }

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    /// The record of a start with these addresses, of which the first was used.
    fn last(before: &str) -> Option<LastAddress> {
        let addresses = addresses(before);
        LastAddress::of(addresses.get(2)?.ip, &addresses)
    }

    #[test]
    fn an_address_is_followed_only_on_its_own_network() {
        let (v4, v6) = ("eth0=10.0.0.1/24 eth0=192.0.2.1/24 eth1=10.9.0.1/24", "eth0=fd00::1/64");
        for (case, configured, before, now, expected) in [
            ("unchanged", "10.0.0.1", v4, "eth0=10.0.0.7/24 eth0=10.0.0.1/24", "10.0.0.1"),
            ("new lease", "10.0.0.1", v4, "eth1=10.9.0.1/24 eth0=10.0.0.2/24", "10.0.0.2"),
            ("new subnet", "10.0.0.1", v4, "eth0=192.0.2.1/24 eth0=10.5.0.2/16", "10.5.0.2"),
            ("second move", "10.0.0.1", "eth0=10.5.0.2/16", "eth0=10.6.0.2/16", "10.6.0.2"),
            ("renamed interface", "10.0.0.1", v4, "eth1=10.9.0.1/24 eno1=10.0.0.2/24", "10.0.0.2"),
            ("late interface", "10.0.0.1", v4, "eth1=10.9.0.1/24 wg0=10.200.0.1/8", ""),
            ("late address", "10.0.0.1", v4, "eth0=192.0.2.1/24 eth0=fd00::1/64", ""),
            ("no DHCP server", "10.0.0.1", v4, "eth0=169.254.3.4/16", ""),
            ("first start", "10.0.0.1", "", "wg0=10.200.0.1/8 eth0=10.0.0.2/24", "10.0.0.2"),
            ("first start, late", "172.17.5.5", "", "eth1=10.9.0.1/24", ""),
            ("name that does not resolve", "", v4, "eth0=10.0.0.1/24", "10.0.0.1"),
            ("unknown name", "", "", "eth0=10.0.0.1/24", ""),
            ("loopback", "::1 127.0.0.1", v4, "eth0=10.0.0.1/24", "127.0.0.1"),
            ("new prefix", "fd00::1", v6, "eth0=fd00::1/64~ eth0=fd01::9/64~ eth0=fd01::1/64", "fd01::1"),
            ("IPv6 is late", "fd00::1", v6, "eth0=10.0.0.1/24", ""),
        ] {
            let (addresses, last) = (addresses(now), last(before));
            let facts = Facts {
                addresses: &addresses,
                resolved: ips(configured),
                last: last.as_ref(),
                ..Facts::default()
            };
            assert_eq!(facts.choose(), ips(expected).pop(), "{case}");
        }
    }

    #[test]
    fn a_name_that_resolves_to_loopback_means_the_network_of_the_peers() {
        let (campus, both) = ("eth0=192.0.2.1/24", "eth0=192.0.2.1/24 eth1=10.0.0.1/24");
        for (case, peers, routed, before, now, expected) in [
            ("beside a peer", "10.0.0.2", "10.0.0.1", "", both, "10.0.0.1"),
            ("routed", "10.5.0.2", "192.0.2.1", "", both, "192.0.2.1"),
            ("one interface", "", "", "", campus, "192.0.2.1"),
            ("ambiguous", "", "", "", both, ""),
            ("late interface", "10.0.0.2", "192.0.2.1", "eth1=10.0.0.1/24", campus, ""),
            ("late at the first start", "10.0.0.2", "10.0.0.1", campus, both, "10.0.0.1"),
            ("no network", "", "", "", "", "127.0.1.1"),
            ("no network yet", "10.0.0.2", "", "", "", ""),
        ] {
            let (addresses, last) = (addresses(now), last(before));
            let facts = Facts {
                addresses: &addresses,
                resolved: ips("127.0.1.1"),
                is_own_name: true,
                last: last.as_ref(),
                peers: ips(peers),
                routed: ips(routed).pop(),
            };
            assert_eq!(facts.choose(), ips(expected).pop(), "{case}");
        }
    }
}
