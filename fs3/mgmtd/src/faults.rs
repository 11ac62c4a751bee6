//! Disks that are out of service because they have failed or are slow.
//!
//! Such a disk gets no new targets, and its targets are moved away. If every chain can do without it, it is also
//! *evicted*: it gets no lease, and once the last one has expired, its targets leave their chains as those of a dead
//! server do. That needs nothing from the server, which may be stuck on the disk.

use crate::event::Write;
use crate::planner::Planner;
use crate::state::{ManagerState, Plant, Work, chains_of};
use firefly_types::{ChainId, ErrorKind, NodeId, TargetId, WireError};
use fs3_core::chain::PublicState;
use std::collections::BTreeSet;

/// Why a disk is out of service. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultKind {
    /// Its server reports I/O errors. This ends when the server no longer does.
    Failed = 1,
    /// It or its network link is far slower than the others. This ends by a command, or with a new disk.
    Slow = 2,
    /// Other machines cannot exchange data with its server. Its targets are not moved away: see `reachability`.
    Unreachable = 3,
}

/// The fault of a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    pub kind: FaultKind,
    /// The evidence, for operators.
    pub reason: String,
}

impl ManagerState {
    pub(crate) fn fault(&self, node: NodeId) -> Option<FaultKind> {
        Some(self.nodes.get(&node)?.fault.as_ref()?.kind)
    }

    /// The fault of the target's disk.
    pub(crate) fn fault_of(&self, target: TargetId) -> Option<FaultKind> {
        self.fault(self.owners.get(&target)?.0)
    }

    /// Whether the disk's targets are moved away at once. A network fault is usually repaired sooner than they are copied.
    pub(crate) fn needs_evacuation(&self, node: NodeId) -> bool {
        matches!(self.fault(node), Some(FaultKind::Failed | FaultKind::Slow))
    }

    /// As [`Self::needs_evacuation`], for the target's disk.
    pub(crate) fn must_move(&self, target: TargetId) -> bool {
        self.owners.get(&target).is_some_and(|(node, _)| self.needs_evacuation(*node))
    }

    pub(crate) fn set_fault(&mut self, id: NodeId, fault: Option<Fault>, work: &mut Work) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        work.note(match &fault {
            Some(fault) => format!("{id} is out of service: {}", fault.reason),
            None => format!("{id} is back in service"),
        });
        if fault.is_none() {
            self.evicted.remove(&id);
        }
        node.fault = fault;
        self.dirty.extend(chains_of(&self.owners, id));
        work.writes.insert(Write::Node(id));
        work.publishes = true;
    }

    /// Records whether the disk's server reports it as failed.
    pub(crate) fn note_failure(&mut self, id: NodeId, work: &mut Work) {
        let Some(failure) = self.contacts.get(&id).map(|contact| &contact.health.failure) else { return };
        let has_failed = !failure.is_empty();
        if has_failed != (self.fault(id) == Some(FaultKind::Failed)) {
            let fault = has_failed.then(|| Fault { kind: FaultKind::Failed, reason: failure.clone() });
            self.set_fault(id, fault, work);
        }
    }

    /// The operator's command for a disk that was slow.
    pub(crate) fn resume_disk(&mut self, id: NodeId, work: &mut Work) -> Result<String, WireError> {
        self.storage_node(id)?;
        let why = match self.nodes.get(&id).and_then(|node| node.fault.as_ref()) {
            Some(Fault { kind: FaultKind::Slow, .. }) => {
                self.set_fault(id, None, work);
                return Ok(format!("{id} is back in service; `ff fs rebalance` moves targets to it"));
            }
            Some(Fault { kind: FaultKind::Unreachable, reason }) => {
                format!("its server is unreachable: {reason}; repair the network, and it returns by itself")
            }
            Some(Fault { reason, .. }) => {
                format!("it has failed ({reason}); repair or replace it, and it returns by itself")
            }
            None => "it is in service".to_owned(),
        };
        Err(WireError::new(ErrorKind::Conflict, format!("cannot resume {id}: {why}")))
    }

    /// Whether the disk is evicted, and can no longer serve under an earlier lease.
    pub(crate) fn is_locked_out(&self, id: NodeId) -> bool {
        self.evicted.contains(&id) && self.has_lease_expired(id)
    }

    pub(crate) fn has_lease_expired(&self, id: NodeId) -> bool {
        self.contacts.get(&id).is_some_and(|c| self.now.since(c.granted) > self.timing.dead_after())
            || self.plant.is(Plant::EvictLeased)
    }

    /// Decides which disks with faults are evicted now.
    pub(crate) fn evict(&mut self, planner: &Planner) {
        let faulty = self
            .nodes
            .keys()
            .filter(|id| self.needs_evacuation(**id))
            .filter_map(|id| Some((self.fault(*id)?, !self.evicted.contains(id), *id)));
        let mut evicted = BTreeSet::new();
        // Of two disks with the last replicas of a chain, the worse one is evicted, and that choice is kept.
        for (kind, _, id) in faulty.collect::<BTreeSet<_>>() {
            let own: Vec<(TargetId, ChainId)> = self
                .owners
                .iter()
                .filter(|(_, (node, _))| *node == id)
                .map(|(t, (_, chain))| (*t, *chain))
                .collect();
            evicted.insert(id);
            if own.is_empty()
                || !own
                    .iter()
                    .all(|(target, chain)| self.is_dispensable(*target, *chain, kind, &evicted, planner))
            {
                evicted.remove(&id);
            }
            self.dirty.extend(own.iter().map(|(_, chain)| *chain));
        }
        self.evicted = evicted;
    }

    fn is_dispensable(
        &self,
        target: TargetId,
        id: ChainId,
        kind: FaultKind,
        evicted: &BTreeSet<NodeId>,
        planner: &Planner,
    ) -> bool {
        let Some(entry) = self.chains.get(&id) else { return true };
        let remains =
            |target: TargetId| self.owners.get(&target).is_some_and(|(node, _)| !evicted.contains(node));
        // A slow replica is better than a chain that cannot be written or rebuilt.
        let is_replaceable = || {
            kind == FaultKind::Failed || entry.moving.is_some() || planner.destination(target, true).is_ok()
        };
        match entry.chain.in_state(PublicState::Serving).filter(|target| remains(*target)).count() {
            0 => self.is_recoverable(id, remains) && is_replaceable(),
            others => others >= self.write_quorum(id) || is_replaceable(),
        }
    }
}
