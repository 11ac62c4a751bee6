//! A model of Fire-Flyer 2's network: a two-level fat tree per zone, with few links between zones.
//! Each link carries one message at a time, and switches use cut-through forwarding.

use std::ops::Range;
use std::time::Duration;

/// The network's parameters.
#[derive(Clone, Debug)]
pub struct Network {
    /// The bandwidth of each link in each direction, in bytes per second.
    pub link: f64,
    /// Nodes per leaf switch. Each has one link, and the switch has as many uplinks.
    pub leaf: usize,
    /// The number of zones. Nodes are divided among them in equal consecutive ranges.
    pub zones: usize,
    /// Links from each zone to the others.
    pub between_zones: usize,
    /// The end-to-end latency of an empty message.
    pub latency: Duration,
}

impl Network {
    /// Fire-Flyer 2's network: 200 Gbit/s, 40-port switches, and two zones with 40 links between
    /// them (An et al., "Fire-Flyer AI-HPC", 2024, section III).
    pub fn fire_flyer_2() -> Self {
        Self { link: 25e9, leaf: 20, zones: 2, between_zones: 40, latency: Duration::from_micros(3) }
    }
}

/// The time until which each link is busy, in nanoseconds.
pub(super) struct Links {
    network: Network,
    nodes: usize,
    busy_until: Vec<u64>,
    /// Bytes sent between zones.
    pub(super) crossed: u64,
}

impl Links {
    pub(super) fn new(network: &Network, nodes: usize) -> Self {
        let leaves = nodes.div_ceil(network.leaf);
        // Out of and into each node, up and down between leaf and spine, out of and into each zone.
        let links = 2 * nodes + 2 * leaves * network.leaf + 2 * network.zones * network.between_zones;
        Self { network: network.clone(), nodes, busy_until: vec![0; links], crossed: 0 }
    }

    pub(super) fn zone(&self, node: usize) -> usize {
        node * self.network.zones / self.nodes
    }

    /// The links that a message uses after the sender's. Routes are static and chosen by destination.
    fn route(&self, from: usize, to: usize) -> Vec<usize> {
        let Network { leaf, between_zones, zones, .. } = self.network;
        let (up, down) = (2 * self.nodes, 2 * self.nodes + self.nodes.div_ceil(leaf) * leaf);
        let out = down + (down - up);
        let mut route = Vec::new();
        if from / leaf != to / leaf {
            route.push(up + from / leaf * leaf + to % leaf);
            if self.zone(from) != self.zone(to) {
                route.push(out + self.zone(from) * between_zones + to % between_zones);
                route.push(out + (zones + self.zone(to)) * between_zones + to % between_zones);
            }
            route.push(down + to / leaf * leaf + to % leaf);
        }
        route.push(self.nodes + to);
        route
    }

    /// Queues a message at a link. A node's outgoing link has the node's number. Returns when it carries the message.
    pub(super) fn reserve(&mut self, link: usize, bytes: usize, now: u64) -> Range<u64> {
        let start = now.max(self.busy_until[link]);
        self.busy_until[link] = start + (bytes as f64 / self.network.link * 1e9) as u64;
        start..self.busy_until[link]
    }

    /// The arrival time of a message that starts to leave its sender `now`. If it were reserved earlier, the receiver's link
    /// would idle while the message waits at the sender.
    pub(super) fn carry(&mut self, from: usize, to: usize, bytes: usize, now: u64) -> u64 {
        let last = self
            .route(from, to)
            .into_iter()
            .fold(now..now, |time, link| self.reserve(link, bytes, time.start));
        if self.zone(from) != self.zone(to) {
            self.crossed += bytes as u64;
        }
        last.end + self.network.latency.as_nanos() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_contend_only_on_shared_links() {
        let mut links = Links::new(&Network::fire_flyer_2(), 80);
        let mib = 25_000_000;
        assert_eq!(links.carry(0, 1, mib, 0), 1_003_000, "a millisecond on the link");
        // Messages to one receiver are serialised. Disjoint pairs run in parallel.
        assert_eq!(links.carry(2, 1, mib, 0), 2_003_000);
        assert_eq!(links.carry(3, 4, mib, 0), 1_003_000);
        assert_eq!((links.zone(39), links.zone(40), links.crossed), (0, 1, 0));
        assert_eq!(links.carry(5, 45, mib, 0), 1_003_000);
        assert_eq!(links.crossed, mib as u64);
        // Routes to one receiver share their link between zones.
        assert_eq!(links.carry(6, 46, mib, 0), 1_003_000);
        assert_eq!(links.route(7, 45)[1..3], links.route(27, 45)[1..3]);
    }
}
