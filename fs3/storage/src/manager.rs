//! The node's conversation with the cluster manager: heartbeats, which bring the lease, and the
//! routing table.

use crate::clock::now;
use crate::node::Node;
use firefly_control::{Link, follow_routing, own_address, process};
use firefly_proto::mgmtd::{HeartbeatReply, HeartbeatRequest, NodeRole};
use firefly_types::{RoutingVersion, TargetId};
use fs3_core::node::Event;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Sends heartbeats until stopped. The node listens on `listen`.
pub(crate) async fn heartbeats(node: Arc<Node>, listen: SocketAddr, manager: Link, stop: CancellationToken) {
    let (process, advertise) = (process::of_self(), node.config.advertise.as_deref());
    let mut address = None;
    let repaired = node.report.counter("blocks repaired from another copy");
    let say = || {
        repaired.reach(node.repaired());
        // The network may come later than this process.
        address = address.take().or_else(|| own_address(listen, advertise, &manager.addresses()));
        let (routing_version, targets) = node.reports();
        let request = HeartbeatRequest {
            node_id: node.config.node_id.0,
            role: NodeRole::Storage.into(),
            incarnation: node.incarnation,
            address: address.clone().unwrap_or_default(),
            targets,
            routing_version,
            format_version: fs3_core::format::NEWEST,
            process: process.clone(),
            // After the targets: the label lists this start before any target is open.
            disk: node.disk_report(),
            unknown_targets: node.unknown_targets(),
            ..HeartbeatRequest::default()
        };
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

/// Follows the routing table until stopped.
pub(crate) async fn routing(node: Arc<Node>, manager: Link, stop: CancellationToken) {
    let apply = |table| {
        let node = Arc::clone(&node);
        let applied = tokio::task::spawn_blocking(move || node.apply(&table));
        async {
            if let Err(error) = applied.await {
                tracing::error!(%error, "cannot apply a routing table");
            }
        }
    };
    follow_routing(Arc::new(manager), 0, apply, stop).await;
}
