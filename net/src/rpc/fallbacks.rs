//! A server's record of the clients that have fallen back to TCP.
//!
//! `ff status` can probe only from its own process, so it learns about mounts and other servers from here.

use super::info::{ConnectionInfo, RdmaFallback};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

const MAX_CLIENTS: usize = 4096;
const MAX_REPORTED: usize = 16;

/// The last RDMA failure of each client, by its host and name.
#[derive(Default)]
pub(super) struct Fallbacks(BTreeMap<(IpAddr, String), String>);

impl Fallbacks {
    pub(super) fn record(&mut self, host: IpAddr, name: &str, reason: String) {
        // A client that is still affected returns with its next failure.
        if self.0.len() >= MAX_CLIENTS {
            self.0.clear();
        }
        self.0.insert((host, name.to_owned()), reason);
    }

    pub(super) fn forget(&mut self, host: IpAddr, name: &str) {
        self.0.remove(&(host, name.to_owned()));
    }

    /// The failures of clients that have connections, but none over RDMA.
    pub(super) fn report(&self, connections: &[ConnectionInfo]) -> Vec<RdmaFallback> {
        let mut uses_rdma: HashMap<(IpAddr, &str), bool> = HashMap::new();
        for connection in connections {
            if let Ok(address) = connection.address.parse::<SocketAddr>() {
                *uses_rdma.entry((address.ip(), &connection.name)).or_default() |=
                    connection.device.is_some();
            }
        }
        self.0
            .iter()
            .filter(|((host, name), _)| uses_rdma.get(&(*host, name.as_str())) == Some(&false))
            .map(|((host, name), reason)| RdmaFallback {
                name: name.clone(),
                host: host.to_string(),
                reason: reason.clone(),
            })
            .take(MAX_REPORTED)
            .collect()
    }
}
