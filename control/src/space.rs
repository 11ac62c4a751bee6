//! Used and free space of the file system.
//!
//! Free space belongs to disks, which targets share: a server has several chains, and a machine may have
//! several servers. The writable space is computed by filling all chains evenly until each has a full
//! replica.

use crate::manager::Manager;
use firefly_proto::mgmtd::{ClusterSpace, GetRoutingRequest, PublicState, RoutingTable, TargetInfo};
use firefly_types::WireError;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// Bytes of each disk that are never granted. They absorb writes that do not spread evenly over the chains.
const DISK_MARGIN: u64 = 128 << 20;

/// With more disks than this, those that fill up at nearly the same time count as full together. That bounds the time of
/// the computation, and lowers its result by less than 1 %.
const MAX_EXACT_DISKS: usize = 128;

/// The current space, without the routing table.
pub async fn fetch_space(manager: &dyn Manager) -> Result<ClusterSpace, WireError> {
    let reply = manager.get_routing(GetRoutingRequest { only_space: true, ..Default::default() }).await?;
    // A simulated manager replies with the whole table.
    Ok(reply.space.unwrap_or_else(|| cluster_space(&reply)))
}

/// The space of the chains in `table`, as the manager sends it.
pub fn cluster_space(table: &RoutingTable) -> ClusterSpace {
    let Space { used, free } = Space::of(table);
    ClusterSpace { used_bytes: used, free_bytes: free, grantable_bytes: grantable(table) }
}

/// Used and free bytes, each counted once regardless of replication. Erasure-coded data counts as the amount
/// of replicated data that would use the same disk space, so the total does not change when files are
/// encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Bytes stored.
    pub used: u64,
    /// Bytes that can still be written.
    pub free: u64,
}

/// The free space of a disk, and the space that its targets have preallocated.
#[derive(Clone, Copy, Default)]
struct Disk {
    free: u64,
    /// The sum of its targets' free space, each counted as if it were alone.
    upper_bound: u64,
    /// Free space that targets have preallocated.
    own: u64,
}

impl Space {
    /// Computes the space of the chains in `table`.
    pub fn of(table: &RoutingTable) -> Self {
        // Targets in memory report no disk. Assume one per server, limited by its fullest target.
        let disk_of = |t: &TargetInfo| match t.disk_id {
            0 => (u64::from(t.node_id), true),
            id => (id, false),
        };
        let available_of = |t: &TargetInfo| t.capacity_bytes.saturating_sub(t.used_bytes);
        let mut disks: BTreeMap<(u64, bool), Disk> = BTreeMap::new();
        let known: Vec<_> = table.targets.iter().filter(|t| t.capacity_bytes > 0).collect();
        for target in &known {
            let target_free = available_of(target);
            let free = if target.disk_id == 0 { target_free } else { target.disk_free_bytes };
            let disk = disks.entry(disk_of(target)).or_insert(Disk { free, ..Disk::default() });
            // The reports are from different times.
            disk.free = disk.free.min(free);
            disk.upper_bound = disk.upper_bound.saturating_add(target_free);
            disk.own = disk.own.saturating_add(target_free.saturating_sub(free));
        }
        let mut available: BTreeMap<_, u64> =
            disks.into_iter().map(|(id, d)| (id, d.free.saturating_add(d.own).min(d.upper_bound))).collect();
        let mut chains: BTreeMap<u32, (u64, Vec<(u64, bool)>)> = BTreeMap::new();
        for target in known {
            let (used, replicas) = chains.entry(target.chain_id).or_default();
            *used = (*used).max(target.used_bytes);
            replicas.push(disk_of(target));
        }
        let coded: BTreeSet<u32> =
            table.chains.iter().filter(|chain| chain.coding.is_some()).map(|chain| chain.chain_id).collect();
        let (coded, chains): (Vec<_>, Vec<_>) = chains.into_iter().partition(|(id, _)| coded.contains(id));
        let used = |chains: &[(u32, (u64, _))]| chains.iter().map(|(_, (used, _))| used).sum::<u64>();
        let used = used(&chains) + used(&coded) / u64::from(table.replication.max(1));
        let chains = chains.into_iter().map(|(_, (_, replicas))| replicas).collect();
        Self { used, free: fill(chains, &mut available) }
    }
}

/// Bytes that can be written evenly to all replicated chains before a disk has only its margin left. `None`: no target has
/// reported yet.
fn grantable(table: &RoutingTable) -> Option<u64> {
    let coded: HashSet<u32> =
        table.chains.iter().filter(|chain| chain.coding.is_some()).map(|chain| chain.chain_id).collect();
    let (mut chains, mut disks) = (HashSet::new(), HashMap::new());
    for target in &table.targets {
        if target.state() != PublicState::Serving
            || target.capacity_bytes == 0
            || coded.contains(&target.chain_id)
        {
            continue;
        }
        chains.insert(target.chain_id);
        // Targets in memory report no disk.
        let disk = if target.disk_id == 0 { (0, target.node_id) } else { (target.disk_id, 0) };
        let (free, replicas) = disks.entry(disk).or_insert((u64::MAX, 0));
        *free = target.capacity_bytes.saturating_sub(target.used_bytes).min(*free);
        *replicas += 1;
    }
    let per_chain =
        disks.values().map(|(free, replicas)| free.saturating_sub(DISK_MARGIN) / replicas).min()?;
    Some(per_chain.saturating_mul(chains.len() as u64))
}

/// The bytes that the chains accept if they are written evenly. Each byte uses one byte on the disk of every
/// replica.
fn fill<K: Ord + Copy>(mut chains: Vec<Vec<K>>, available: &mut BTreeMap<K, u64>) -> u64 {
    let (mut written, mut level) = (0, 0);
    while !chains.is_empty() {
        let mut replicas: BTreeMap<K, u64> = BTreeMap::new();
        chains.iter().flatten().for_each(|disk| *replicas.entry(*disk).or_default() += 1);
        let each = replicas.iter().map(|(disk, count)| available[disk] / count).min().unwrap_or(0);
        written += each * chains.len() as u64;
        level += each;
        for (disk, count) in &replicas {
            *available.get_mut(disk).expect("each copy has a disk") -= each * count;
        }
        let least = if available.len() > MAX_EXACT_DISKS { (level / 128).max(1) } else { 1 };
        chains.retain(|chain| chain.iter().all(|disk| available[disk] / replicas[disk] >= least));
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{ChainCoding, ChainInfo};

    /// Targets as (chain, node, disk, used, preallocated free space, free on the disk).
    fn space(targets: &[(u32, u32, u64, u64, u64, u64)]) -> (u64, u64) {
        let targets = targets.iter().map(|&(chain_id, node_id, disk_id, used, own, free)| TargetInfo {
            chain_id,
            node_id,
            disk_id,
            used_bytes: used,
            capacity_bytes: used + own + free,
            disk_free_bytes: if disk_id == 0 { 0 } else { free },
            ..TargetInfo::default()
        });
        let Space { used, free } =
            Space::of(&RoutingTable { targets: targets.collect(), ..Default::default() });
        (used, free)
    }

    /// Targets as (chain, disk, free bytes beyond the margin, state).
    fn grantable_of(targets: &[(u32, u64, u64, PublicState)]) -> Option<u64> {
        let targets = targets.iter().map(|&(chain_id, disk_id, free, state)| TargetInfo {
            chain_id,
            disk_id,
            capacity_bytes: DISK_MARGIN + free,
            state: state.into(),
            ..TargetInfo::default()
        });
        grantable(&RoutingTable { targets: targets.collect(), ..RoutingTable::default() })
    }

    #[test]
    fn the_fullest_serving_disk_limits_all_grants() {
        let (up, down) = (PublicState::Serving, PublicState::Offline);
        assert_eq!(
            grantable_of(&[(1, 7, 600, up), (1, 7, 600, up), (2, 7, 600, up), (2, 7, 600, up)]),
            Some(300)
        );
        assert_eq!(
            grantable_of(&[(1, 7, 600, up), (1, 8, 10, up), (2, 7, 600, up), (2, 9, 600, up)]),
            Some(20)
        );
        assert_eq!(grantable_of(&[(1, 7, 600, up), (1, 8, 0, up)]), Some(0));
        assert_eq!(grantable_of(&[(1, 7, 600, up), (1, 8, 0, down)]), Some(600));
        assert_eq!(grantable_of(&[]), None);
    }

    #[test]
    fn erasure_coded_data_counts_by_its_disk_usage() {
        let target = |chain_id, node_id, used_bytes| TargetInfo {
            chain_id,
            node_id,
            used_bytes,
            capacity_bytes: used_bytes + 600,
            ..TargetInfo::default()
        };
        let coding = Some(ChainCoding::default());
        let table = RoutingTable {
            targets: vec![target(1, 3, 10), target(1, 4, 10), target(2, 3, 60), target(3, 4, 40)],
            chains: [2, 3].map(|chain_id| ChainInfo { chain_id, coding, ..Default::default() }).to_vec(),
            replication: 2,
            ..Default::default()
        };
        assert_eq!(Space::of(&table), Space { used: 10 + 50, free: 600 });
    }

    #[test]
    fn each_disk_counts_once_and_each_byte_counts_per_replica() {
        // Three servers on one disk, as with `ff up`, and two replicas.
        let one_disk =
            [(1, 3, 9, 10, 0, 600), (1, 4, 9, 10, 0, 600), (2, 4, 9, 30, 0, 600), (2, 5, 9, 30, 0, 600)];
        assert_eq!(space(&one_disk), (40, 300));
        // Each server has its own disk.
        let own_disks =
            [(1, 3, 7, 10, 0, 600), (1, 4, 8, 10, 0, 600), (2, 3, 7, 0, 0, 600), (2, 4, 8, 0, 0, 600)];
        assert_eq!(space(&own_disks), (10, 600));
        // Preallocated space is writable too.
        assert_eq!(space(&[(1, 3, 7, 0, 50, 100), (1, 4, 8, 0, 50, 100)]), (0, 150));
        // The second chain continues when the one with the small disk is full.
        let uneven =
            [(1, 3, 6, 0, 0, 100), (1, 4, 7, 0, 0, 1000), (2, 4, 7, 0, 0, 1000), (2, 5, 8, 0, 0, 1000)];
        assert_eq!(space(&uneven), (0, 1000));
        // Targets without a disk ID.
        assert_eq!(space(&[(1, 3, 0, 10, 0, 600), (1, 4, 0, 10, 0, 600)]), (10, 600));
        assert_eq!(space(&[]), (0, 0));
        // A configured capacity limit takes precedence over the disk's size.
        let limited = |chain_id, node_id, disk_id| TargetInfo {
            chain_id,
            node_id,
            disk_id,
            capacity_bytes: 50,
            disk_free_bytes: 1000,
            ..TargetInfo::default()
        };
        let table = RoutingTable { targets: vec![limited(1, 3, 7), limited(1, 4, 8)], ..Default::default() };
        assert_eq!(Space::of(&table).free, 50);
    }
}
