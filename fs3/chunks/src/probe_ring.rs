//! The choice of the storage servers that a machine probes. It has no clock or socket, so the simulator uses it too.
//!
//! The servers form a ring, in the order of a hash of their addresses, so that the neighbours of a server are not those
//! of its rack. Each machine probes its nearest neighbours. The cost per server does not grow with the cluster.

use fs3_core::target::payload_crc;

/// Reachable servers that a machine probes in each direction of the ring.
const NEIGHBOURS: usize = 2;

/// A storage server that sends heartbeats.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Server {
    /// Its advertised address.
    pub address: String,
    /// The name of its machine.
    pub host: String,
    /// The manager has taken it out as unreachable.
    pub is_unreachable: bool,
}

/// All storage servers that send heartbeats.
#[derive(Default, Debug)]
pub struct Ring(Vec<Server>);

fn position(address: &str) -> (u32, &str) {
    (payload_crc(address.as_bytes()), address)
}

impl Ring {
    /// A server may be listed once for each of its disks.
    pub fn new(mut servers: Vec<Server>) -> Self {
        servers.sort_by_cached_key(|server| {
            (position(&server.address).0, server.address.clone(), !server.is_unreachable)
        });
        servers.dedup_by(|later, first| later.address == first.address);
        Self(servers)
    }

    fn search(&self, address: &str) -> Result<usize, usize> {
        self.0.binary_search_by_key(&position(address), |server| position(&server.address))
    }

    /// Whether a server has this address.
    pub fn contains(&self, address: &str) -> bool {
        self.search(address).is_ok()
    }

    /// The servers that the server at `own` probes. A client passes any other name. Unreachable servers are probed so that
    /// they can return, but their word does not count, so the search continues behind them.
    pub fn neighbours(&self, own: &str) -> Vec<&str> {
        let found = self.search(own);
        let own_host = found.ok().map(|at| &self.0[at].host);
        let (before, after) = self.0.split_at(found.unwrap_or_else(|at| at));
        let others = || after.iter().chain(before).filter(|server| Some(&server.host) != own_host);
        let mut neighbours = nearest(others());
        neighbours.extend(nearest(others().rev()));
        neighbours.sort_unstable();
        neighbours.dedup();
        neighbours
    }
}

fn nearest<'a>(servers: impl Iterator<Item = &'a Server>) -> Vec<&'a str> {
    let (mut addresses, mut hosts) = (Vec::new(), Vec::new());
    for server in servers {
        addresses.push(server.address.as_str());
        if !server.is_unreachable && !hosts.contains(&&server.host) {
            hosts.push(&server.host);
        }
        if hosts.len() == NEIGHBOURS {
            break;
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(hosts: usize, per_host: usize) -> Vec<Server> {
        let server = |n: usize| Server {
            address: format!("10.0.0.{}:{}", n / per_host, 7403 + n % per_host),
            host: format!("h{}", n / per_host),
            is_unreachable: false,
        };
        (0..hosts * per_host).map(server).collect()
    }

    #[test]
    fn each_server_probes_four_others_and_is_probed_by_them_at_any_size() {
        for hosts in [1, 2, 3, 5, 180] {
            let all = servers(hosts, 1);
            let ring = Ring::new([all.clone(), all.clone()].concat());
            for Server { address, .. } in &all {
                let neighbours = ring.neighbours(address);
                assert_eq!(neighbours.len(), 4.min(hosts - 1));
                assert!(neighbours.iter().all(|other| ring.neighbours(other).contains(&address.as_str())));
            }
            assert_eq!(ring.neighbours("a client").len(), 4.min(hosts));
        }
    }

    #[test]
    fn each_server_has_two_reachable_neighbours_on_other_hosts() {
        let mut all = servers(12, 3);
        all.iter_mut().take(12).for_each(|server| server.is_unreachable = true);
        let ring = Ring::new(all.clone());
        for server in &all {
            let neighbours = ring.neighbours(&server.address);
            let found = || all.iter().filter(|other| neighbours.contains(&other.address.as_str()));
            assert!(found().all(|other| other.host != server.host));
            let hosts: std::collections::BTreeSet<_> =
                found().filter(|s| !s.is_unreachable).map(|s| &s.host).collect();
            assert!(hosts.len() >= 2, "{server:?}");
        }
    }
}
