//! The speeds of a client's links, and the limits that follow from them. Speeds are in units of 100 Mbit/s, and 0 is
//! unknown.

use crate::verbs::Rail;
use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;

/// The speed for which [`super::ClientOptions::reply_bytes`] is stated.
const REFERENCE_SPEED: u64 = 2000;
/// The speed that one TCP connection is expected to carry, because one core handles it.
const TCP_CONNECTION_SPEED: u32 = 250;
/// It bounds the descriptors of a server with thousands of clients.
pub(super) const MAX_TCP_LANES: usize = 8;

/// A port or network interface of this machine.
pub(super) struct LocalLink {
    /// The name of its interface if it has one, so that RoCE and TCP on the same cable count once.
    pub(super) name: String,
    pub(super) speed: u32,
}

impl LocalLink {
    /// The link of an RDMA connection. None if its port is down.
    pub(super) fn of_rail(rail: &Rail) -> Option<LocalLink> {
        let port = rail.port().ok()?;
        Some(LocalLink { name: port.netdev.unwrap_or_else(|| rail.name()), speed: port.speed })
    }

    /// The link of a TCP connection. None for a server on this machine.
    pub(super) fn of_tcp(local: IpAddr, peer: IpAddr) -> Option<LocalLink> {
        if local == peer || peer.is_loopback() {
            return None;
        }
        let addresses = firefly_types::interfaces::addresses().ok()?;
        let address = addresses.into_iter().find(|address| address.ip == local.to_canonical())?;
        Some(LocalLink::of_interface(Path::new("/sys/class/net"), &address.interface))
    }

    fn of_interface(sysfs: &Path, label: &str) -> LocalLink {
        let name = label.split_once(':').map_or(label, |(name, _)| name);
        // Virtual interfaces report -1 or fail.
        let text = std::fs::read_to_string(sysfs.join(name).join("speed")).unwrap_or_default();
        LocalLink {
            name: name.to_owned(),
            speed: text.trim().parse::<u32>().map_or(0, |megabits| megabits / 100),
        }
    }

    /// The number of TCP bulk connections to one server that fill it.
    pub(super) fn tcp_lanes(&self) -> usize {
        (self.speed.div_ceil(TCP_CONNECTION_SPEED) as usize).min(MAX_TCP_LANES)
    }
}

/// The links on which a client has reached a server. Ports that serve only collectives are not among them.
#[derive(Default)]
pub(super) struct UsedLinks(HashMap<String, u32>);

impl UsedLinks {
    pub(super) fn insert(&mut self, link: &LocalLink) {
        self.0.insert(link.name.clone(), link.speed);
    }

    /// The incast window: `reply_bytes`, scaled up if the links together exceed the reference speed.
    pub(super) fn window(&self, reply_bytes: usize) -> usize {
        let speed: u64 = self.0.values().map(|speed| u64::from(*speed)).sum();
        ((reply_bytes as u64).saturating_mul(speed) / REFERENCE_SPEED).max(reply_bytes as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_connections_follow_the_speed_of_the_interface() {
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir(sysfs.path().join("eth0")).unwrap();
        for (megabits, lanes) in [("-1", 0), ("10000", 1), ("100000", 4), ("200000", 8), ("400000", 8)] {
            std::fs::write(sysfs.path().join("eth0/speed"), format!("{megabits}\n")).unwrap();
            assert_eq!(LocalLink::of_interface(sysfs.path(), "eth0:1").tcp_lanes(), lanes, "{megabits}");
        }
        assert_eq!(LocalLink::of_interface(sysfs.path(), "missing0").speed, 0);
    }

    #[test]
    fn the_window_follows_the_sum_of_distinct_links() {
        let mut links = UsedLinks::default();
        let windows = [("a", 0), ("b", 1000), ("c", 2000), ("c", 2000), ("d", 5000)].map(|(name, speed)| {
            links.insert(&LocalLink { name: name.into(), speed });
            links.window(64 << 20) >> 20
        });
        assert_eq!(windows, [64, 64, 96, 96, 256]);
    }
}
