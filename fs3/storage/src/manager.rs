//! The node's conversation with the cluster manager: heartbeats, which bring the lease, and the
//! routing table.

use crate::clock::now;
use crate::node::Node;
use firefly_control::{Link, host_of, own_address, process};
use firefly_proto::mgmtd::{HeartbeatReply, HeartbeatRequest, Location, NodeRole};
use firefly_types::{RoutingVersion, TargetId};
use fs3_core::node::Event;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Sends heartbeats until stopped. The node listens on `listen`.
pub(crate) async fn heartbeats(node: Arc<Node>, listen: SocketAddr, manager: Link, stop: CancellationToken) {
    let (process, advertise) = (process::of_self(), node.shared.config.advertise.as_deref());
    let (mut address, mut location) = (None, node.shared.location.clone());
    let repaired = node.report.counter("blocks repaired from another copy");
    let say = || {
        repaired.reach(node.repaired());
        // The network may come later than this process.
        address = address.take().or_else(|| own_address(listen, advertise, &manager.addresses()));
        if location.host.is_empty() {
            location.host = detect_host(listen, advertise, manager.addresses()).unwrap_or_default();
        }
        let (routing_version, targets) = node.reports();
        let mut request = HeartbeatRequest {
            node_id: node.disk.node_id.0,
            role: NodeRole::Storage.into(),
            incarnation: node.incarnation,
            address: address.clone().unwrap_or_default(),
            location: Some(Location::clone(&location)).filter(|location| !location.host.is_empty()),
            health: Some(node.health(&targets)),
            targets,
            routing_version,
            format_version: fs3_core::format::NEWEST,
            process: process.clone(),
            // After the targets: the label lists this start before any target is open.
            disk: node.disk_report(),
            unknown_targets: node.unknown_targets(),
            probes: node.shared.prober.update(address.as_deref()),
            ..HeartbeatRequest::default()
        };
        // A single-machine cluster moves with its state directory.
        if let Some(disk) = request.disk.as_mut().filter(|_| listen.ip().is_loopback()) {
            disk.machine.clear();
        }
        // The lease runs from here, not from the answer: the manager may count from no later.
        (request, now())
    };
    let heard = |sent, reply: HeartbeatReply| {
        node.step(Event::HeartbeatReply {
            sent,
            lease: Duration::from_millis(reply.lease_ms.into()),
            published: RoutingVersion(reply.routing_version),
            full: reply.full.iter().map(|f| (TargetId(f.target_id), f.gives_way)).collect(),
            isolated: reply.aside.iter().copied().map(TargetId).collect(),
        });
    };
    firefly_control::heartbeats(manager.clone(), say, heard, &node.report, &node.wake_report, stop).await;
}

/// Names the machine by its address towards the managers. That is the same for all its servers, whichever interfaces
/// they listen on. Behind address translation only the advertised address tells machines apart.
pub fn detect_host(listen: SocketAddr, advertise: Option<&str>, mut managers: Vec<String>) -> Option<String> {
    managers.sort();
    let any = SocketAddr::new(
        if listen.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() },
        1,
    );
    // A manager on the same machine may be configured by its loopback address, which every machine has.
    let is_distinctive = |address: &String| {
        listen.ip().is_loopback() || !host_of(address).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    };
    let address = own_address(any, advertise, &managers).filter(is_distinctive);
    address.or_else(|| own_address(listen, advertise, &managers)).map(|address| host_of(&address).to_owned())
}

/// Applies the server's routing tables to the disk until stopped.
pub(crate) async fn routing(node: Arc<Node>, stop: CancellationToken) {
    let mut tables = node.shared.tables.subscribe();
    tables.mark_changed();
    while let Some(Ok(())) = stop.run_until_cancelled(tables.changed()).await {
        let (node, table) = (Arc::clone(&node), tables.borrow_and_update().clone());
        if let Err(error) = tokio::task::spawn_blocking(move || node.apply(&table)).await {
            tracing::error!(%error, "cannot apply a routing table");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_one_machine_have_one_host_whatever_they_listen_on() {
        let host = |listen: &str, advertise| {
            detect_host(listen.parse().unwrap(), advertise, vec!["127.0.0.1:7000".into()])
        };
        for listen in ["127.0.0.1:1", "127.0.0.2:2", "0.0.0.0:3"] {
            assert_eq!(host(listen, None).as_deref(), Some("127.0.0.1"), "{listen}");
        }
        assert_eq!(host("10.0.0.5:1", None).as_deref(), Some("10.0.0.5"));
        assert_eq!(host("0.0.0.0:1", Some("store-7:9")).as_deref(), Some("store-7"));
    }
}
