//! The meta server towards the cluster manager: says that it lives and where, and learns how new
//! files are laid out.

use crate::layout::ClusterLayout;
use crate::meta::Meta;
use firefly_control::{Link, Report, follow_routing, own_address};
use firefly_proto::mgmtd::{HeartbeatRequest, NodeRole, RoutingTable};
use firefly_types::{NodeId, lock};
use fs3_core::format;
use fs3_core::target::EndedSessions;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// What the heartbeats say.
pub(crate) struct Myself {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<String>,
}

/// Heartbeats until `stop`. `routing` is the version that [`routing`] has applied.
pub(crate) async fn heartbeats(
    manager: Link,
    meta: Arc<Meta>,
    myself: Myself,
    routing: Arc<AtomicU64>,
    report: Arc<Report>,
    stop: CancellationToken,
) {
    let mut address = None;
    let say = || {
        // The network may come later than this process.
        let find = || own_address(myself.listen, myself.advertise.as_deref(), &manager.addresses());
        address = address.take().or_else(find);
        let request = HeartbeatRequest {
            node_id: myself.node.get(),
            role: NodeRole::Meta as i32,
            incarnation: myself.incarnation,
            address: address.clone().unwrap_or_default(),
            targets: Vec::new(),
            routing_version: routing.load(Ordering::Relaxed),
            format_version: format::NEWEST,
            // A meta server holds nothing that must be fenced: no proof of its end is needed.
            process: None,
            refilled: meta.coder().refilled(),
            ..HeartbeatRequest::default()
        };
        (request, ())
    };
    firefly_control::heartbeats(manager.clone(), say, |(), _| (), &report, &Notify::new(), stop).await;
}

/// Keeps the layout of new files, and which sessions have ended, as the manager's routing table says, until `stop`.
pub(crate) async fn routing(
    manager: Link,
    meta: Arc<Meta>,
    applied: Arc<AtomicU64>,
    ended: Arc<Mutex<EndedSessions>>,
    stop: CancellationToken,
) {
    let apply = |table: RoutingTable| {
        let later = table.ended_sessions.iter().map(|e| (e.client_id, e.session_epoch));
        *lock(&ended) = EndedSessions::new(table.oldest_session, later);
        let layout = ClusterLayout::of(&table);
        meta.coder().forget_refilled(&layout.refilling);
        meta.set_layout(layout);
        meta.damage().follow(&table);
        let version = table.version;
        meta.cluster().set_keys(table);
        applied.store(version, Ordering::Relaxed);
        std::future::ready(())
    };
    follow_routing(Arc::new(manager), RoutingTable::default(), apply, stop).await;
}
