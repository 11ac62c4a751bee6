//! File system status for the web UI: disk space, chain health and server activity.

use super::Site;
use super::session::ApiError;
use firefly_control::disks::{Redundancy, disks};
use firefly_control::{ChainHealth, Link, REQUEST_COUNTERS, Space};
use firefly_proto::mgmtd::{
    GetRoutingRequest, ListWorkersReply, ListWorkersRequest, NodeInfo, NodeRole, RoutingTable, WorkerState,
};
use firefly_types::{NodeId, lock};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the status is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Returns `null` if no file system is configured.
pub(super) async fn answer(site: &Site) -> Result<Arc<Value>, ApiError> {
    let Some(manager) = &site.files else { return Ok(Arc::new(Value::Null)) };
    if let Some((at, status)) = &*lock(&site.volume)
        && at.elapsed() < CACHE_TTL
    {
        return Ok(status.clone());
    }
    let status = Arc::new(ask(manager).await?);
    *lock(&site.volume) = Some((Instant::now(), status.clone()));
    Ok(status)
}

async fn ask(manager: &Link) -> Result<Value, ApiError> {
    let (mut tables, mut operator) = (manager.manager(), manager.operator());
    let (table, workers) = tokio::try_join!(
        tables.get_routing(GetRoutingRequest::default()),
        operator.list_workers(ListWorkersRequest {})
    )?;
    Ok(described(&table.into_inner(), &workers.into_inner()))
}

fn described(table: &RoutingTable, status: &ListWorkersReply) -> Value {
    let Space { used, free } = Space::of(table);
    let health = ChainHealth::of(table);
    let servers: Vec<Value> = table.nodes.iter().map(|node| server(node, table, status)).collect();
    let blocked = status.servers.iter().flat_map(|server| &server.workers).chain(&status.workers);
    let blocked = blocked.filter(|worker| worker.state() == WorkerState::Blocked);
    json!({
        "used": used,
        "free": free,
        "copies": table.replication,
        "chains": { "whole": health.whole, "degraded": health.degraded, "down": health.down },
        "servers": servers,
        "disks": disks(table),
        "redundancy": Redundancy::of(table),
        "blocked": blocked.map(|worker| format!("{}: {}", worker.name, worker.detail)).collect::<Vec<_>>(),
    })
}

fn server(node: &NodeInfo, table: &RoutingTable, status: &ListWorkersReply) -> Value {
    let report = status.servers.iter().find(|server| server.node_id == node.node_id);
    let counted = |name: &str| {
        let counters = report.into_iter().flat_map(|report| &report.counters);
        counters.filter(|counter| counter.name == name).map(|counter| counter.value).sum::<u64>()
    };
    let own = table.targets.iter().filter(|target| target.node_id == node.node_id);
    json!({
        "node": NodeId(node.node_id).to_string(),
        "role": if node.role() == NodeRole::Meta { "names" } else { "data" },
        "address": node.address,
        "alive": node.alive,
        "silent": node.silent_ms,
        "draining": node.draining,
        "holds": own.map(|target| target.used_bytes).sum::<u64>(),
        // Totals since the server started. The browser computes rates from two polls.
        "counts": REQUEST_COUNTERS.map(counted),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{ChainInfo, Counter, PublicState, ServerReport, TargetInfo, WorkerInfo};

    #[test]
    fn space_health_and_blocked_workers_are_reported() {
        let target = |target_id, node_id| TargetInfo {
            target_id,
            node_id,
            chain_id: 1,
            used_bytes: 10,
            capacity_bytes: 100,
            ..TargetInfo::default()
        };
        let node = |node_id, role: NodeRole| NodeInfo {
            node_id,
            role: role.into(),
            alive: true,
            ..NodeInfo::default()
        };
        let states = vec![PublicState::Serving.into(), PublicState::Offline.into()];
        let table = RoutingTable {
            nodes: vec![node(2, NodeRole::Meta), node(3, NodeRole::Storage)],
            targets: vec![target(1, 3), target(2, 4)],
            chains: vec![ChainInfo { chain_id: 1, states, ..ChainInfo::default() }],
            replication: 2,
            ..RoutingTable::default()
        };
        let worker = WorkerInfo {
            name: "moves".into(),
            state: WorkerState::Blocked.into(),
            detail: "<b>no room</b>".into(),
            ..WorkerInfo::default()
        };
        let counter = Counter { name: REQUEST_COUNTERS[0].into(), value: 7 };
        let report = ServerReport {
            node_id: 3,
            workers: vec![worker],
            counters: vec![counter],
            ..ServerReport::default()
        };
        let status =
            described(&table, &ListWorkersReply { servers: vec![report], ..ListWorkersReply::default() });
        assert_eq!((&status["used"], &status["free"]), (&json!(10), &json!(90)));
        assert_eq!(status["chains"], json!({ "whole": 0, "degraded": 1, "down": 0 }));
        assert_eq!(status["blocked"], json!(["moves: <b>no room</b>"]));
        let server = &status["servers"][1];
        assert_eq!(
            (&server["role"], &server["holds"], &server["counts"][0]),
            (&json!("data"), &json!(10), &json!(7))
        );
    }
}
