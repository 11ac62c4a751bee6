//! The node list as JSON.

use super::filter::{ListFilter, PAGE_ROWS};
use super::utilization::Utilization;
use super::views::MAX_LISTED;
use crate::actor::View;
use crate::auth::Caller;
use crate::convert::{node_state, node_to};
use firefly_types::{JobId, NodeId};
use scheduler_core::{Node, NodeState};
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn place(node: &Node) -> String {
    let place = &node.record.info.place;
    let levels = [place.zone.as_str(), &place.spine, &place.leaf];
    levels.into_iter().filter(|level| !level.is_empty()).collect::<Vec<_>>().join("/")
}

/// A node's state as shown to users.
fn node_kind(node: &Node) -> &'static str {
    match node.state() {
        NodeState::Ready if node.idle() => "idle",
        NodeState::Ready => "busy",
        NodeState::Lost => "lost",
        NodeState::Cordoned => "cordoned",
    }
}

/// The matching nodes, and the node counts by location.
pub(super) fn nodes(view: View<'_>, wanted: &ListFilter, caller: &Caller) -> Value {
    let mut counts: BTreeMap<&str, u64> = ["idle", "busy", "cordoned", "lost"].map(|kind| (kind, 0)).into();
    let mut places: BTreeMap<String, BTreeMap<&str, u64>> = BTreeMap::new();
    let mut found = Vec::new();
    for node in view.core.nodes() {
        let (kind, place, info) = (node_kind(node), place(node), &node.record.info);
        *places.entry(place.clone()).or_default().entry(kind).or_default() += 1;
        let reason = node.record.cordon.as_deref().unwrap_or_default();
        if wanted.has_words() {
            let id = node.record.id.to_string();
            let features = format!("{} {}", info.gpu_type, info.labels.join(" "));
            if !wanted.finds(&[
                &id,
                &info.host,
                &info.group,
                &features,
                &place,
                kind,
                node_state(node),
                reason,
            ]) {
                continue;
            }
        }
        *counts.entry(kind).or_default() += 1;
        if wanted.state.is_empty() || wanted.state == kind {
            found.push(node);
        }
    }
    match wanted.sort.as_str() {
        "host" => wanted.sort_by_key(&mut found, |&node| &node.record.info.host),
        "state" => wanted.sort_by_key(&mut found, |node| node_kind(node)),
        "group" => wanted.sort_by_key(&mut found, |&node| &node.record.info.group),
        "gpus" => {
            wanted.sort_by_key(&mut found, |node| node.record.info.gpus.saturating_sub(node.free().gpus))
        }
        _ => wanted.sort_by_key(&mut found, |node| node.record.id),
    }
    let page = found.iter().skip(wanted.from).take(PAGE_ROWS);
    let lines: Vec<Value> = page.map(|node| node_line(node, view, caller)).collect();
    // The summary by location is omitted if there is only one.
    let places: Vec<Value> =
        places.iter().filter(|_| places.len() > 1).map(|(name, kinds)| json!([name, kinds])).collect();
    let windows = view.core.maintenance().map(|window| {
        let nodes: Vec<String> = window.nodes.iter().map(NodeId::to_string).collect();
        json!({ "id": window.id, "nodes": nodes, "from": window.from_unix_ms, "until": window.until_unix_ms, "reason": window.reason })
    });
    json!({
        "nodes": lines, "counts": counts, "places": places, "windows": windows.collect::<Vec<_>>(),
        "found": found.len(), "from": wanted.from, "page": PAGE_ROWS,
    })
}

pub(super) fn node_line(node: &Node, view: View<'_>, caller: &Caller) -> Value {
    let wire = node_to(node, view);
    let seen = |id: &JobId| view.core.job(*id).is_some_and(|job| caller.sees(&job.spec.user));
    let jobs: Vec<String> = node.jobs().filter(seen).take(MAX_LISTED).map(|id| view.core.label(id)).collect();
    json!({
        "node": node.record.id.to_string(),
        "host": wire.host,
        "state": node_kind(node),
        "group": wire.group,
        "place": place(node),
        "gpus": [wire.gpus_used, wire.gpus],
        "features": Vec::from_iter([&wire.gpu_type].into_iter().chain(&wire.labels).filter(|name| !name.is_empty())),
        "slots": [wire.slots_used, wire.slots],
        "cores": wire.cores,
        "memory": wire.memory_bytes,
        "usage": Utilization::of_node(node, view),
        "jobs": jobs,
        "others": node.jobs().count() - jobs.len(),
        "silent": if wire.state == "lost" { wire.silent_ms } else { 0 },
        "reason": wire.reason,
        "warnings": Vec::from_iter(wire.checks.iter().map(|c| format!("{} {}: {}", c.name, c.state, c.evidence))),
        "slow": wire.slow_evidence,
    })
}
