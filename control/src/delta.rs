//! Differences between routing tables. The lists of a table are sorted by id.

use firefly_proto::mgmtd::{
    ChainInfo, EndedSession, Grave, NodeInfo, RoutingDelta, RoutingTable, TargetInfo,
};
use std::collections::BTreeMap;

trait Entry: Clone + PartialEq {
    fn id(&self) -> u64;

    /// Whether it differs from `old` in more than usage and progress, which change all the time.
    fn differs(&self, old: &Self) -> bool {
        self != old
    }
}

impl Entry for NodeInfo {
    fn id(&self) -> u64 {
        self.node_id.into()
    }

    fn differs(&self, old: &Self) -> bool {
        let Self { silent_ms, space, is_unconfirmed, .. } = *old;
        Self { silent_ms, space, is_unconfirmed, ..self.clone() } != *old
    }
}

impl Entry for TargetInfo {
    fn id(&self) -> u64 {
        self.target_id.into()
    }

    fn differs(&self, old: &Self) -> bool {
        let Self { used_bytes, capacity_bytes, disk_free_bytes, scrub, resync, .. } = *old;
        // The metadata server follows the findings of the scrub, but not its progress.
        let finding = |target: &Self| target.scrub.map_or(0, |scrub| scrub.last_finding);
        Self { used_bytes, capacity_bytes, disk_free_bytes, scrub, resync, ..self.clone() } != *old
            || finding(self) != finding(old)
    }
}

impl Entry for ChainInfo {
    fn id(&self) -> u64 {
        self.chain_id.into()
    }
}

impl Entry for Grave {
    fn id(&self) -> u64 {
        self.target_id.into()
    }
}

impl Entry for EndedSession {
    fn id(&self) -> u64 {
        self.client_id
    }
}

impl Entry for u64 {
    fn id(&self) -> u64 {
        *self
    }
}

/// The new and changed entries, and the ids of the removed ones.
fn compare<T: Entry>(old: &[T], new: &[T]) -> (Vec<T>, Vec<u64>) {
    let (mut old, mut changed, mut removed) = (old.iter().peekable(), Vec::new(), Vec::new());
    for entry in new {
        while let Some(gone) = old.next_if(|before| before.id() < entry.id()) {
            removed.push(gone.id());
        }
        if old.next_if(|before| before.id() == entry.id()).is_none_or(|before| entry.differs(before)) {
            changed.push(entry.clone());
        }
    }
    removed.extend(old.map(T::id));
    (changed, removed)
}

fn patch<T: Entry>(old: Vec<T>, changed: Vec<T>, removed: &[u64]) -> Vec<T> {
    if changed.is_empty() && removed.is_empty() {
        return old;
    }
    let mut entries: BTreeMap<u64, T> = old.into_iter().map(|entry| (entry.id(), entry)).collect();
    removed.iter().for_each(|id| drop(entries.remove(id)));
    entries.extend(changed.into_iter().map(|entry| (entry.id(), entry)));
    entries.into_values().collect()
}

/// The difference that turns `old` into `new`.
pub fn diff(old: &RoutingTable, new: &RoutingTable) -> RoutingTable {
    let (nodes, removed_nodes) = compare(&old.nodes, &new.nodes);
    let (targets, removed_targets) = compare(&old.targets, &new.targets);
    let (chains, removed_chains) = compare(&old.chains, &new.chains);
    let (graves, removed_graves) = compare(&old.graves, &new.graves);
    let (ended_sessions, removed_sessions) = compare(&old.ended_sessions, &new.ended_sessions);
    let (key_ids, removed_keys) = compare(&old.key_ids, &new.key_ids);
    let delta = RoutingDelta {
        base_version: old.version,
        removed_nodes,
        removed_targets,
        removed_chains,
        removed_graves,
        removed_sessions,
        removed_keys,
    };
    let stripe_chains =
        if old.stripe_chains == new.stripe_chains { Vec::new() } else { new.stripe_chains.clone() };
    RoutingTable {
        nodes,
        targets,
        chains,
        graves,
        ended_sessions,
        key_ids,
        stripe_chains,
        delta: Some(delta),
        ..*new
    }
}

/// Applies `next` to `base`, which is a table or an earlier difference. In the second case the result is the sum of both
/// differences. `None`: `next` is a difference from another version.
pub fn apply(base: RoutingTable, mut next: RoutingTable) -> Option<RoutingTable> {
    let Some(delta) = next.delta.take() else { return Some(next) };
    if delta.base_version != base.version {
        return None;
    }
    Some(RoutingTable {
        nodes: patch(base.nodes, next.nodes, &delta.removed_nodes),
        targets: patch(base.targets, next.targets, &delta.removed_targets),
        chains: patch(base.chains, next.chains, &delta.removed_chains),
        graves: patch(base.graves, next.graves, &delta.removed_graves),
        ended_sessions: patch(base.ended_sessions, next.ended_sessions, &delta.removed_sessions),
        key_ids: patch(base.key_ids, next.key_ids, &delta.removed_keys),
        stripe_chains: if next.stripe_chains.is_empty() { base.stripe_chains } else { next.stripe_chains },
        delta: base.delta.map(|earlier| RoutingDelta {
            base_version: earlier.base_version,
            removed_nodes: [earlier.removed_nodes, delta.removed_nodes].concat(),
            removed_targets: [earlier.removed_targets, delta.removed_targets].concat(),
            removed_chains: [earlier.removed_chains, delta.removed_chains].concat(),
            removed_graves: [earlier.removed_graves, delta.removed_graves].concat(),
            removed_sessions: [earlier.removed_sessions, delta.removed_sessions].concat(),
            removed_keys: [earlier.removed_keys, delta.removed_keys].concat(),
        }),
        ..next
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    fn random_table(version: u64, rng: &mut StdRng) -> RoutingTable {
        let mut entries = || -> Vec<(u32, u32)> {
            (1..8).map(|id| (id, rng.random_range(0..3))).filter(|(_, value)| *value > 0).collect()
        };
        let node =
            |(node_id, value): (u32, u32)| NodeInfo { node_id, alive: value == 1, ..Default::default() };
        let target = |(target_id, node_id)| TargetInfo { target_id, node_id, ..Default::default() };
        let chain = |(chain_id, value): (u32, u32)| ChainInfo {
            chain_id,
            version: value.into(),
            ..Default::default()
        };
        let ended =
            |(id, epoch): (u32, u32)| EndedSession { client_id: id.into(), session_epoch: epoch.into() };
        RoutingTable {
            version,
            nodes: entries().into_iter().map(node).collect(),
            targets: entries().into_iter().map(target).collect(),
            chains: entries().into_iter().map(chain).collect(),
            graves: entries().into_iter().map(|(target_id, node_id)| Grave { target_id, node_id }).collect(),
            ended_sessions: entries().into_iter().map(ended).collect(),
            key_ids: entries().into_iter().map(|(id, _)| id.into()).collect(),
            stripe_chains: (0..rng.random_range(1..3)).collect(),
            replication: rng.random_range(1..4),
            ..Default::default()
        }
    }

    #[test]
    fn differences_and_their_sums_reproduce_the_table() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..200 {
            let tables: Vec<RoutingTable> = (1..=4).map(|version| random_table(version, &mut rng)).collect();
            let steps: Vec<RoutingTable> = tables.windows(2).map(|pair| diff(&pair[0], &pair[1])).collect();
            assert_eq!(steps.iter().cloned().try_fold(tables[0].clone(), apply).as_ref(), tables.last());
            let sum = steps[1..].iter().cloned().try_fold(steps[0].clone(), apply).unwrap();
            assert_eq!(apply(tables[0].clone(), sum).as_ref(), tables.last());
            assert_eq!(apply(tables[0].clone(), steps[1].clone()), None);
        }
    }

    #[test]
    fn usage_alone_is_no_difference() {
        let old = random_table(1, &mut StdRng::seed_from_u64(2));
        let mut new = RoutingTable { version: 2, ..old.clone() };
        new.targets.iter_mut().for_each(|target| target.used_bytes += 1);
        new.nodes.iter_mut().for_each(|node| node.silent_ms += 1);
        let RoutingTable { nodes, targets, chains, stripe_chains, .. } = diff(&old, &new);
        assert_eq!((nodes.len(), targets.len(), chains.len(), stripe_chains.len()), (0, 0, 0, 0));
    }
}
