//! The sizes of the disks, and which of them new files should avoid.

use crate::event::DiskSpace;
use crate::state::{ManagerState, Work};
use firefly_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A disk becomes low on space when its free bytes per target fall below the first fraction of the cluster's mean. It
/// stays so until they exceed the second.
const LOW_SPACE: [f64; 2] = [1.0 / 3.0, 0.5];

/// A file system with the data directories of usable disks.
#[derive(Clone, Copy, Default)]
pub(crate) struct FileSystem {
    /// The number of those directories.
    pub(crate) disks: u64,
    /// Bytes that their targets store, and can store in all.
    pub(crate) used: u64,
    pub(crate) size: u64,
}

/// The bytes that failure domains of these sizes can store, with each of `replicas` copies in another domain.
pub fn usable_bytes(sizes: impl IntoIterator<Item = u64>, replicas: u32) -> u64 {
    let mut sizes: Vec<u64> = sizes.into_iter().collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    // The largest domains hold at most one copy each, so the others must hold the remaining copies.
    let limit = |largest: u32| {
        let others = sizes.iter().skip(largest as usize).fold(0u64, |sum, size| sum.saturating_add(*size));
        others / u64::from(replicas - largest)
    };
    (0..replicas).map(limit).min().unwrap_or(0)
}

impl ManagerState {
    pub(crate) fn space(&self, node: NodeId) -> Option<DiskSpace> {
        self.contacts.get(&node)?.health.space
    }

    pub(crate) fn file_systems(&self) -> BTreeMap<u64, FileSystem> {
        let mut all: BTreeMap<u64, FileSystem> = BTreeMap::new();
        for space in
            self.nodes.iter().filter(|(_, node)| node.is_usable()).filter_map(|(id, _)| self.space(*id))
        {
            let shared = all
                .entry(space.file_system_id)
                .or_insert(FileSystem { size: space.free_bytes, ..FileSystem::default() });
            shared.disks += 1;
            shared.used = shared.used.saturating_add(space.used_bytes);
            shared.size = shared.size.saturating_add(space.allocated_bytes.max(space.used_bytes));
        }
        all
    }

    /// Finds the disks that would fill long before the others if new files kept using all chains.
    pub(crate) fn find_low_space(&mut self, work: &mut Work) {
        let file_systems = self.file_systems();
        let file_system = |node: NodeId| {
            self.space(node).map(|space| space.file_system_id).filter(|id| file_systems.contains_key(id))
        };
        let mut targets: BTreeMap<u64, f64> = BTreeMap::new();
        self.owners
            .values()
            .filter_map(|(node, _)| file_system(*node))
            .for_each(|id| *targets.entry(id).or_default() += 1.0);
        let free = |id: &u64| (file_systems[id].size - file_systems[id].used) as f64;
        let mean = targets.keys().map(free).sum::<f64>() / targets.values().sum::<f64>();
        let is_low = |node: &NodeId| {
            let limit = mean * LOW_SPACE[usize::from(self.low_space.contains(node))];
            file_system(*node)
                .is_some_and(|id| targets.get(&id).is_some_and(|count| free(&id) / count < limit))
        };
        let low: BTreeSet<NodeId> = self.nodes.keys().copied().filter(is_low).collect();
        work.publishes |= low != self.low_space;
        self.low_space = low;
    }
}

#[cfg(test)]
mod tests {
    use super::usable_bytes;

    #[test]
    fn the_usable_space_is_limited_by_the_smaller_domains() {
        let usable = |sizes: &[u64]| [1, 2, 3].map(|replicas| usable_bytes(sizes.iter().copied(), replicas));
        assert_eq!(usable(&[60]), [60, 0, 0]);
        assert_eq!(usable(&[60, 60, 60]), [180, 90, 60]);
        assert_eq!(usable(&[6, 60, 60]), [126, 63, 6]);
        assert_eq!(usable(&[10, 600, 10, 10]), [630, 30, 15]);
    }
}
