//! Review of what an agent with a node key says about its node.
//!
//! A node receives the credentials of every job that is placed on it, and its description decides which jobs those are.
//! The key does not fix the description. So the first one is audited, and the scheduler compares later ones with it.

use super::AuditEntry;
use crate::actor::{Command, Handle, View};
use firefly_types::NodeId;
use scheduler_core::{Core, Event, NodeInfo};
use tonic::Status;

/// The token id of all node keys in the audit log.
const AUDIT_ID: u32 = u32::MAX - 1;
/// An agent can change its description any number of times.
const MAX_REASON_CHARS: usize = 400;

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accept,
    /// The node is new, or differs in a way that repairs and upgrades also cause.
    Audit(String),
    /// The node would get jobs that were meant for others.
    Cordon(String),
}

fn describe(info: &NodeInfo) -> String {
    let NodeInfo { group, host, address, cores, slots, gpus, gpu_type, labels, .. } = info;
    let memory = firefly_types::ByteSize(info.memory_bytes);
    format!(
        "group {group:?}, {gpus} GPUs {gpu_type:?}, {cores} cores, {slots} slots, {memory}, labels {labels:?}, \
         {host} at {address}"
    )
}

fn judge(core: &Core, id: NodeId, info: &NodeInfo) -> Verdict {
    let Some(node) = core.node(id) else { return Verdict::Audit(describe(info)) };
    let known = &node.record.info;
    let name = info.host.split('.').next().unwrap_or_default();
    let change = if info.group != known.group {
        format!("its agent changed its group from {:?} to {:?}", known.group, info.group)
    } else if !node.is_called(name) && core.nodes().any(|other| other.is_called(name)) {
        format!("its agent took the name {name:?} of another node")
    } else if info == known {
        return Verdict::Accept;
    } else {
        return Verdict::Audit(describe(info));
    };
    let earlier = node.record.cordon.as_deref().unwrap_or_default();
    let reason = format!("{change}; `ff node uncordon {id}` accepts that; {earlier}");
    Verdict::Cordon(reason.trim_end_matches([';', ' ']).chars().take(MAX_REASON_CHARS).collect())
}

/// Audits or cordons the node as needed. Call it before the core sees the description, and can place a job.
pub(crate) async fn review_node(
    actor: &Handle,
    key: u64,
    node: NodeId,
    info: NodeInfo,
) -> Result<(), Status> {
    let entry = |did: &str, detail: &str| AuditEntry {
        user: format!("key {key}"),
        token: AUDIT_ID,
        did: did.into(),
        to: node.to_string(),
        detail: detail.into(),
        ..AuditEntry::default()
    };
    match actor.query(move |view: View<'_>| judge(view.core, node, &info)).await? {
        Verdict::Accept => Ok(()),
        Verdict::Audit(description) => actor.send(Command::Note(entry("join", &description))).await,
        Verdict::Cordon(reason) => {
            tracing::warn!(%node, reason, "cordoned a node that uses a node key");
            let entry = entry("cordon", &reason);
            actor.event(Event::Cordon { node, cordon: true, reason }, Some(entry)).await.map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::Nanos;
    use scheduler_core::{Now, Policy};

    #[test]
    fn another_group_or_another_nodes_name_needs_an_operator() {
        let (mut core, now) = (Core::new(Policy::default()), Now { mono: Nanos(1), unix_ms: 1 });
        let info = |host: &str, group: &str, gpus| NodeInfo {
            host: host.into(),
            group: group.into(),
            gpus,
            ..NodeInfo::default()
        };
        assert!(
            matches!(judge(&core, NodeId(1), &info("a", "lab", 1)), Verdict::Audit(text) if text.contains("lab"))
        );
        for (node, host) in [(1, "a"), (2, "b.site"), (3, "a")] {
            core.step(
                Event::Hello { node: NodeId(node), info: info(host, "lab", 1), inventory: Vec::new() },
                now,
            );
        }
        assert_eq!(judge(&core, NodeId(1), &info("a", "lab", 1)), Verdict::Accept);
        let moved = NodeInfo { address: "10.0.0.9".into(), ..info("a", "lab", 1) };
        for changed in [info("a", "lab", 8), info("renamed", "lab", 1), moved] {
            assert!(matches!(judge(&core, NodeId(1), &changed), Verdict::Audit(_)), "{changed:?}");
        }
        core.step(Event::Cordon { node: NodeId(1), cordon: true, reason: "fan".into() }, now);
        for changed in
            [info("a", "a100", 1), info("a", "", 1), info("b.other", "lab", 1), info("n2", "lab", 1)]
        {
            let verdict = judge(&core, NodeId(1), &changed);
            assert!(matches!(verdict, Verdict::Cordon(reason) if reason.ends_with("; fan")), "{changed:?}");
        }
    }
}
