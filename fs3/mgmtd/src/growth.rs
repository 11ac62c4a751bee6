//! Growth without a command: the work that follows when a disk joins.
//!
//! A disk is *joining* if it was added to a cluster that started empty, or if it missed the start of any other cluster.
//! In the former, so is a disk whose targets were rebuilt elsewhere while it was out of service.
//! The mark is durable, and stays until a rebalance has included the disk. So the work continues after a failover, and
//! after a restart of the disk's server.
//!
//! Missing replicas are added first. The rebalance then creates chains, separates replicas and evens out the data.

use crate::capacity::usable_bytes;
use crate::config::{DEFAULT_REPLICATION, SECOND_DISK_REPLICATION};
use crate::event::{Role, Write};
use crate::planner::{Disk, Planner};
use crate::state::{ManagerState, Work};
use firefly_types::{Incarnation, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A move takes several heartbeats however small its target is. So during growth, a disk receives up to this many
/// targets at a time, while they hold fewer bytes than this in all.
const MAX_SMALL_MOVES: (usize, u64) = (32, 256 << 20);
/// A third replica is added by itself only if the data then fill no more than this share of the usable space.
const MAX_FILL_WITH_THIRD_REPLICA: f64 = 0.8;

impl ManagerState {
    /// Whether a rebalance is running for disks that have joined.
    pub(crate) fn is_growing(&self) -> bool {
        !self.included_disks.is_empty()
    }

    /// Whether the disk may receive another target beyond `moves_per_node`.
    pub(crate) fn has_growth_intake(&self, disk: &Disk) -> bool {
        self.is_growing() && disk.incoming < MAX_SMALL_MOVES.0 && disk.incoming_bytes < MAX_SMALL_MOVES.1
    }

    /// Marks the disks that have never reported as joining. Returns whether there are any.
    pub(crate) fn mark_late_disks(&mut self, work: &mut Work) -> bool {
        let mut has_late = false;
        for (id, node) in &mut self.nodes {
            if node.role == Role::Storage && node.incarnation == Incarnation(0) {
                has_late = true;
                if !std::mem::replace(&mut node.is_joining, true) {
                    work.writes.insert(Write::Node(*id));
                }
            }
        }
        has_late
    }

    /// Marks a disk that is out of service as joining. A few short outages would otherwise empty it for good.
    pub(crate) fn rejoin_later(&mut self, id: NodeId, work: &mut Work) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| self.settings.grows() && !node.is_usable())
        {
            node.is_joining = true;
            work.writes.insert(Write::Node(id));
        }
    }

    /// The joining disks that a rebalance can include now. It would skip chains that are down, so it waits for them.
    pub(crate) fn joining_disks(&self) -> BTreeSet<NodeId> {
        let joining = self.nodes.iter().filter(|(_, node)| node.is_joining && node.is_usable());
        let mut disks: BTreeSet<NodeId> =
            joining.map(|(id, _)| *id).filter(|id| self.space(*id).is_some()).collect();
        let is_down =
            |entry: &crate::ChainEntry| entry.coding.is_none() && entry.is_down() && !entry.chain.is_new();
        if !disks.is_empty() && self.chains.values().any(is_down) {
            disks.clear();
        }
        disks
    }

    /// Whether the replication factor is below `factor` only because the cluster has had no place for more replicas.
    fn awaits_replicas(&self, factor: u32) -> bool {
        self.tasks.raises_replication && self.settings.replication.is_none() && self.replication < factor
    }

    pub(crate) fn awaits_second_replica(&self) -> bool {
        self.awaits_replicas(SECOND_DISK_REPLICATION)
    }

    /// Whether three hosts can hold the data. A third replica costs equal hosts a third of their usable space. It may cost
    /// half, but a small third machine must not shrink the file system to its own size.
    fn has_space_for_third_replica(&self) -> bool {
        let (file_systems, mut hosts) = (self.file_systems(), BTreeMap::<_, u64>::new());
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.is_usable()) {
            let Some(shared) = self.space(*id).and_then(|space| file_systems.get(&space.file_system_id))
            else {
                return false;
            };
            let size = hosts.entry(node.domains()[0]).or_default();
            *size = size.saturating_add(shared.size / shared.disks);
        }
        let [with_two, with_three] = [SECOND_DISK_REPLICATION, DEFAULT_REPLICATION]
            .map(|replicas| usable_bytes(hosts.values().copied(), replicas) as f64);
        let stored: f64 = file_systems.values().map(|shared| shared.used as f64).sum();
        let data = stored / f64::from(self.tasks.complete_replication(self.replication));
        with_three >= with_two / 2.0 && data < with_three * MAX_FILL_WITH_THIRD_REPLICA
    }

    /// Raises the replication factor, and starts a rebalance for disks that have appeared.
    pub(crate) fn follow_growth(&mut self, planner: &Planner, work: &mut Work) {
        if self.tasks.is_founding {
            return;
        }
        // After a refusal, the next round tries again.
        if self.awaits_second_replica() && (planner.usable_hosts() > 1 || self.file_systems().len() > 1) {
            let _ = self.set_replication(SECOND_DISK_REPLICATION, work);
            // No operator has chosen this factor, so it may rise again.
            self.tasks.raises_replication = true;
        }
        if self.awaits_replicas(DEFAULT_REPLICATION) && self.has_space_for_third_replica() {
            let _ = self.set_replication(DEFAULT_REPLICATION, work);
        }
        let disks = self.joining_disks();
        let arrivals: BTreeSet<NodeId> = disks.difference(&self.included_disks).copied().collect();
        (self.included_disks, self.has_arrival) = (disks, !arrivals.is_empty());
        if arrivals.is_empty() {
            return;
        }
        if self.settings.auto_rebalance || self.chains.is_empty() {
            // Moves to these disks have failed because their server was down.
            self.failed_moves.retain(|(_, node), _| !arrivals.contains(node));
            self.start_rebalance(work);
        } else {
            self.end_growth(work);
        }
    }

    /// Whether the rebalance must wait. If it moved a chain's only replica to a new host, the data would be copied twice.
    pub(crate) fn holds_rebalance(&self, planner: &Planner) -> bool {
        let adds_replicas = || {
            planner.usable().any(|(_, disk)| disk.incoming > 0)
                || self.short_chains().any(|member| planner.addition(member).is_ok())
        };
        self.has_arrival || (self.is_growing() && self.tasks.raised_from != 0 && adds_replicas())
    }

    /// Records that the disks of the running rebalance have joined.
    pub(crate) fn end_growth(&mut self, work: &mut Work) {
        for id in std::mem::take(&mut self.included_disks) {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.is_joining = false;
                work.writes.insert(Write::Node(id));
            }
        }
    }
}
