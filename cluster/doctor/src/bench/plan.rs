//! The choice of what a benchmark measures: the disks, the sizes of the test files, and the pairs of machines.

use firefly_proto::mgmtd::{NodeInfo, NodeRole, PublicState, RoutingTable};
use std::collections::{BTreeMap, BTreeSet};

/// Test files take at most this part of the free space: one tenth.
const FREE_SPACE_DIVISOR: u64 = 10;
const MIB: u64 = 1 << 20;
/// The most peers of one machine in a round of the link test. Each costs it a thread.
const MAX_PEERS: usize = 32;

/// The data directories of the cluster, each with its share of the replicas of new files.
pub(super) fn data_directories(table: &RoutingTable) -> Vec<(&NodeInfo, f64)> {
    let serving = table.targets.iter().filter(|target| target.state() == PublicState::Serving);
    let striped: BTreeSet<u32> = table.stripe_chains.iter().copied().collect();
    let targets: Vec<_> = serving.filter(|target| striped.contains(&target.chain_id)).collect();
    // New files avoid the chains of a faulty or nearly full disk, unless all chains have one.
    let avoided = table.nodes.iter().filter(|node| node.is_low_on_space || node.fault.is_some());
    let avoided: BTreeSet<u32> = avoided.map(|node| node.node_id).collect();
    let avoided: BTreeSet<u32> = targets
        .iter()
        .filter(|target| avoided.contains(&target.node_id))
        .map(|target| target.chain_id)
        .collect();
    let has_choice = targets.iter().any(|target| !avoided.contains(&target.chain_id));
    let mut counts = BTreeMap::<u32, f64>::new();
    for target in targets.iter().filter(|target| !has_choice || !avoided.contains(&target.chain_id)) {
        *counts.entry(target.node_id).or_default() += 1.0;
    }
    let total = counts.values().sum::<f64>().max(1.0);
    let storage = table.nodes.iter().filter(|node| node.role() == NodeRole::Storage);
    storage.map(|node| (node, counts.get(&node.node_id).map_or(0.0, |count| count / total))).collect()
}

/// The size of the test file in a data directory, or the reason why it gets none.
pub(super) fn disk_file_bytes(
    table: &RoutingTable,
    node: &NodeInfo,
    max_bytes: u64,
) -> Result<u64, &'static str> {
    if !node.alive {
        return Err("it is offline; see `ff status`");
    }
    let space = node.space.as_ref().ok_or("its server does not report it; upgrade the server")?;
    let mut targets = table.targets.iter().filter(|target| target.node_id == node.node_id);
    if targets.any(|target| ![0, space.file_system_id].contains(&target.disk_id)) {
        return Err(
            "its data are on a block device or another file system, which the benchmark never writes",
        );
    }
    file_bytes(space.free_bytes, 1, max_bytes).ok_or("it is nearly full; free some disk space")
}

/// The size of each client's test file. `None` if the cluster is too full.
pub(super) fn client_file_bytes(table: &RoutingTable, clients: usize, max_bytes: u64) -> Option<u64> {
    // Files are striped, so the disk that fills first sets the limit.
    let mut disks = BTreeMap::<u64, (u64, f64)>::new();
    for (node, share) in data_directories(table).into_iter().filter(|(_, share)| *share > 0.0) {
        let space = node.space.as_ref()?;
        disks.entry(space.file_system_id).or_insert((space.free_bytes, 0.0)).1 += share;
    }
    let free = disks.values().map(|(free, share)| (*free as f64 / share) as u64).min()?;
    file_bytes(free, clients as u64 * u64::from(table.replication), max_bytes)
}

fn file_bytes(free: u64, files: u64, max_bytes: u64) -> Option<u64> {
    Some((free / FREE_SPACE_DIVISOR / files.max(1)).min(max_bytes) / MIB * MIB).filter(|bytes| *bytes > 0)
}

/// Rounds of senders and receivers. Each machine meets up to three others, so one slow peer does not make it look slow.
pub(super) fn rings(machines: &[usize]) -> Vec<Vec<(usize, usize)>> {
    let count = machines.len();
    let shifts = BTreeSet::from([1, count / 2, count.saturating_sub(1)]);
    let ring = |shift: usize| (0..count).map(|at| (machines[at], machines[(at + shift) % count])).collect();
    shifts.into_iter().filter(|shift| (1..count).contains(shift)).map(ring).collect()
}

/// Senders and receivers that connect two groups as fs3 does. A fast link needs several slower peers to fill it.
pub(super) fn across(senders: &[usize], receivers: &[usize]) -> Vec<(usize, usize)> {
    if senders.len() > receivers.len() {
        return across(receivers, senders).into_iter().map(|(to, from)| (from, to)).collect();
    }
    let pair = |(at, to): (usize, &usize)| {
        // A machine may be in both groups, and its neighbours in the list often share its switch.
        let mut candidates = senders.iter().cycle().skip((at + senders.len() / 2) % senders.len()).take(2);
        Some((*candidates.find(|from| *from != to)?, *to))
    };
    receivers.iter().enumerate().take(MAX_PEERS * senders.len()).filter_map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{DiskSpace, TargetInfo};

    /// Three disks with these MiB free, and a chain of two replicas on each pair.
    fn table(free_mib: [u64; 3]) -> RoutingTable {
        let node = |id: u32| NodeInfo {
            node_id: id,
            role: NodeRole::Storage.into(),
            alive: true,
            space: Some(DiskSpace {
                file_system_id: 100 + u64::from(id),
                free_bytes: free_mib[id as usize] * MIB,
                ..DiskSpace::default()
            }),
            ..NodeInfo::default()
        };
        let target = |id: u32| TargetInfo {
            node_id: id % 3,
            chain_id: id / 2,
            state: PublicState::Serving.into(),
            disk_id: 100 + u64::from(id % 3),
            ..TargetInfo::default()
        };
        let (nodes, targets) = ((0..3).map(node).collect(), (0..6).map(target).collect());
        RoutingTable {
            nodes,
            targets,
            stripe_chains: vec![0, 1, 2],
            replication: 2,
            ..RoutingTable::default()
        }
    }

    #[test]
    fn test_files_take_a_tenth_of_the_disk_that_fills_first() {
        let mut table = table([8000, 8000, 810]);
        assert_eq!(disk_file_bytes(&table, &table.nodes[0], 100 * MIB), Ok(100 * MIB));
        assert_eq!(disk_file_bytes(&table, &table.nodes[2], 100 * MIB), Ok(81 * MIB));
        assert_eq!(client_file_bytes(&table, 4, u64::MAX), Some(30 * MIB));
        assert_eq!(client_file_bytes(&table, 200, u64::MAX), None);

        table.nodes[2].is_low_on_space = true;
        let shares: Vec<f64> = data_directories(&table).iter().map(|(_, share)| *share).collect();
        assert_eq!(shares, [0.5, 0.5, 0.0]);
        assert_eq!(client_file_bytes(&table, 4, u64::MAX), Some(200 * MIB));
    }

    #[test]
    fn full_offline_and_raw_disks_get_no_test_file() {
        let mut table = table([9, 8000, 8000]);
        table.nodes[1].alive = false;
        table.targets[2].disk_id = 7;
        for (node, reason) in table.nodes.iter().zip(["nearly full", "offline", "block device"]) {
            assert!(disk_file_bytes(&table, node, u64::MAX).unwrap_err().contains(reason));
        }
    }

    #[test]
    fn rounds_have_bounded_peers_and_no_machine_sends_to_itself() {
        assert!(rings(&[]).is_empty() && rings(&[4]).is_empty());
        assert_eq!(rings(&[4, 7]), [[(4, 7), (7, 4)]]);
        assert_eq!(rings(&Vec::from_iter(0..1000)).len(), 3);
        assert!(across(&[1], &[1]).is_empty() && across(&[], &[1]).is_empty());
        assert_eq!(across(&[1, 2, 3], &[1, 2, 3]), [(2, 1), (3, 2), (1, 3)]);
        assert_eq!(across(&[1, 2], &[0]), [(1, 0), (2, 0)]);
        assert_eq!(across(&[0], &Vec::from_iter(1..1000)).len(), MAX_PEERS);
    }
}
