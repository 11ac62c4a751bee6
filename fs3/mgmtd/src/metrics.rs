//! Metrics of the file system as a whole.

use firefly_control::ChainHealth;
use firefly_control::disks::{Redundancy, disks};
use firefly_metrics::{Sample, names};
use firefly_proto::mgmtd::{NodeRole, PublicState, RoutingTable, WorkerInfo};
use std::collections::BTreeMap;

const STATES: [(PublicState, &str); 5] = [
    (PublicState::Serving, "serving"),
    (PublicState::Syncing, "syncing"),
    (PublicState::Waiting, "waiting"),
    (PublicState::Lastsrv, "lastsrv"),
    (PublicState::Offline, "offline"),
];

pub(crate) fn samples(table: &RoutingTable, workers: &[WorkerInfo]) -> Vec<Sample> {
    let mut samples: Vec<Sample> =
        workers.iter().map(|worker| firefly_control::blocked("manager", worker)).collect();

    // Zero counts are reported too, so that an alert sees them rise.
    let ChainHealth { whole, degraded, down, .. } = ChainHealth::of(table);
    for (health, count) in [("whole", whole), ("degraded", degraded), ("down", down)] {
        samples.push(names::CHAINS.counts(&[health], count as u64));
    }

    for (state, name) in STATES {
        let count = table.targets.iter().filter(|target| target.state() == state).count();
        samples.push(names::TARGETS.counts(&[name], count as u64));
    }

    for (role, name) in [(NodeRole::Storage, "storage"), (NodeRole::Meta, "meta")] {
        for (alive, state) in [(true, "alive"), (false, "silent")] {
            let count = table.nodes.iter().filter(|node| node.role() == role && node.alive == alive).count();
            samples.push(names::FS_SERVERS.counts(&[name, state], count as u64));
        }
    }

    let mut space: BTreeMap<u32, [u64; 2]> = BTreeMap::new();
    for target in &table.targets {
        let [used, all] = space.entry(target.node_id).or_default();
        *used = used.saturating_add(target.used_bytes);
        *all = all.saturating_add(target.capacity_bytes);
    }
    for (node, [used, all]) in space {
        let node = format!("n{node}");
        samples.push(names::SPACE_USED.counts(&[&node], used));
        samples.push(names::SPACE_ALL.counts(&[&node], all));
    }
    for disk in disks(table) {
        let node = format!("n{}", disk.node);
        samples.push(
            names::DISK_INFO.counts(&[&node, &disk.host, &disk.rack, &disk.zone, &disk.path, disk.state], 1),
        );
        samples.extend(disk.free_bytes.map(|free| names::SPACE_FREE.counts(&[&node], free)));
    }
    samples.push(names::MISPLACED.counts(&[], Redundancy::of(table).misplaced as u64));
    samples
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{ChainInfo, TargetInfo};

    #[test]
    fn chains_are_counted_by_their_health() {
        let chain = |states: &[PublicState]| ChainInfo {
            states: states.iter().map(|state| (*state).into()).collect(),
            ..ChainInfo::default()
        };
        use PublicState::{Offline, Serving, Syncing};
        let chains = [&[Serving, Serving][..], &[Serving, Syncing], &[Serving, Offline], &[Offline, Offline]];
        let targets =
            vec![TargetInfo { node_id: 3, used_bytes: 5, capacity_bytes: 9, ..Default::default() }; 2];
        let table = RoutingTable { chains: chains.map(chain).to_vec(), targets, ..RoutingTable::default() };
        let samples = samples(&table, &[]);
        for expected in [
            names::CHAINS.counts(&["whole"], 1),
            names::CHAINS.counts(&["degraded"], 2),
            names::CHAINS.counts(&["down"], 1),
            names::SPACE_USED.counts(&["n3"], 10),
            names::SPACE_ALL.counts(&["n3"], 18),
        ] {
            assert!(samples.contains(&expected), "{expected:?} is not in {samples:?}");
        }
    }
}
