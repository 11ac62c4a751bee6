//! The links between machines that carry file data or metadata in clear. This module does no I/O.

use crate::finding::Finding;
use crate::status::network::Network;
use crate::words::list;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Each transport without encryption, with its name in a message and the way to avoid it.
const TRANSPORTS: [(&str, &str, &str); 2] = [
    ("tcp", "TCP", "upgrade the servers and mounts of 0.5.0, and remove the subnet from `trusted_networks`"),
    ("rdma", "RDMA", "set `transport = \"tcp\"` in `[net]`, which is slower"),
];

/// A note for each transport on which the servers have unencrypted connections from other machines.
pub fn plaintext_links(network: &Network) -> Vec<Finding> {
    let ip = |address: &str| Some(address.parse::<SocketAddr>().ok()?.ip().to_canonical());
    let finding = |(transport, name, fix): (&str, &str, &str)| {
        let mut links = BTreeSet::new();
        for server in &network.servers {
            let connections = server.there.iter().flat_map(|info| &info.connections);
            let ends = connections
                .filter(|connection| connection.transport == transport)
                .filter_map(|connection| ip(&connection.address).zip(ip(&server.address)));
            links.extend(ends.filter(|(client, server)| client != server && !client.is_loopback()));
        }
        let links: Vec<String> =
            links.iter().map(|(client, server)| format!("{client} to {server}")).collect();
        let problem = format!("file traffic over {name} is not encrypted from {}", list(&links));
        (!links.is_empty())
            .then(|| Finding::note("encryption", problem, format!("unless you trust that network, {fix}")))
    };
    TRANSPORTS.into_iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::network::ServerNetwork;
    use firefly_net::{ConnectionInfo, NetInfo};

    #[test]
    fn only_unencrypted_links_between_machines_are_named() {
        let connections = [(1, "tcp"), (1, "local"), (2, "tls"), (3, "tcp"), (3, "tcp"), (4, "rdma")].map(
            |(host, transport)| ConnectionInfo {
                address: format!("10.0.0.{host}:5"),
                transport: transport.into(),
                ..Default::default()
            },
        );
        let server = ServerNetwork {
            name: "storage n3".into(),
            address: "10.0.0.1:7403".into(),
            alive: true,
            from_here: None,
            there: Some(NetInfo { connections: connections.into(), ..NetInfo::default() }),
            error: None,
        };
        let findings = plaintext_links(&Network { here: Default::default(), servers: vec![server] });
        let problems: Vec<&str> = findings.iter().map(|finding| finding.problem.as_str()).collect();
        assert_eq!(
            problems,
            [
                "file traffic over TCP is not encrypted from 10.0.0.3 to 10.0.0.1",
                "file traffic over RDMA is not encrypted from 10.0.0.4 to 10.0.0.1"
            ]
        );
    }
}
