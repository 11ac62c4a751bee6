//! Worlds whose servers report their hosts and the health of their disks. Disks fail and slow down
//! in these reports only, so the checkers see what the manager's reaction does to a server that is still able to serve.

use crate::world::World;
use firefly_types::{Nanos, NodeId};
use fs3_mgmtd::{DiskHealth, Event, FaultKind, Location, Order};
use rand::RngExt;
use std::time::Duration;

/// Whether the world of this seed has such servers, and writes during a resync.
pub(crate) fn is_reported(seed: u64) -> bool {
    seed.is_multiple_of(5)
}

#[derive(Default)]
pub(crate) struct Hardware {
    pub(crate) location: Option<Location>,
    /// The fault that it reports, and until when.
    fault: Option<(FaultKind, Nanos)>,
    busy: Duration,
    work_bytes: u64,
}

impl Hardware {
    /// The report for the next heartbeat.
    pub(crate) fn health(&mut self, now: Nanos) -> DiskHealth {
        if self.location.is_none() {
            return DiskHealth::default();
        }
        self.fault.take_if(|(_, until)| *until <= now);
        let kind = self.fault.map(|(kind, _)| kind);
        self.busy += Duration::from_millis(20);
        self.work_bytes += if kind == Some(FaultKind::Slow) { 0 } else { 20 << 20 };
        let failure = if kind == Some(FaultKind::Failed) { "an I/O error".into() } else { String::new() };
        DiskHealth { failure, busy: self.busy, work_bytes: self.work_bytes, ..DiskHealth::default() }
    }
}

impl World {
    /// With more than three servers, two share each host.
    pub(crate) fn locate_nodes(&mut self) {
        let per_host = if self.nodes.len() > 3 { 2 } else { 1 };
        for (number, node) in self.nodes.iter_mut().enumerate().filter(|_| is_reported(self.options.seed)) {
            node.hardware.location =
                Some(Location { host: format!("h{}", number / per_host), ..Location::default() });
        }
    }

    /// Whether the manager may be about to evict a disk, or to remove a replica.
    pub(crate) fn has_hardware_changes(&self) -> bool {
        let table = &self.manager.published;
        self.nodes.iter().any(|node| node.hardware.fault.is_some())
            || table.nodes.values().any(|node| node.fault.is_some())
            || (is_reported(self.options.seed)
                && table.chains.values().any(|entry| entry.chain.members.len() != table.replication as usize))
    }

    /// Starts a disk fault, resumes a slow disk, or changes the replication factor.
    pub(crate) fn operate_hardware(&mut self) {
        if !is_reported(self.options.seed) {
            return;
        }
        let is_slow = |id: &NodeId| {
            self.manager.published.nodes[id].fault.as_ref().is_some_and(|f| f.kind == FaultKind::Slow)
        };
        if let Some(node) = self.nodes.iter().map(|node| node.id).find(is_slow) {
            self.reach("slow disks taken out of service");
            if self.is_calm || self.rng.random_bool(0.3) {
                self.decide(Event::Order(Order::ResumeDisk(node)));
            }
        }
        if self.is_calm || !self.damaged.is_empty() {
            return;
        }
        let (node, until) =
            (self.rng.random_range(0..self.nodes.len()), self.now.after(self.micros(100_000, 600_000)));
        match self.rng.random_range(0..10) {
            0 | 1 => {
                self.reach("disks that report a failure");
                self.nodes[node].hardware.fault = Some((FaultKind::Failed, until));
            }
            2 => self.nodes[node].hardware.fault = Some((FaultKind::Slow, until)),
            3 => {
                let order = Order::SetReplication(5 - self.manager.published.replication);
                if let Some(Ok(_)) = self.decide(Event::Order(order)) {
                    self.reach("changes of the replication factor");
                }
            }
            _ => {}
        }
    }
}
