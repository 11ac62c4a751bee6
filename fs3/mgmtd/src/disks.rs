//! Disk identity: which data directory each storage server has, and whether another one may replace it.
//!
//! This only decides where a server may store data. Whether a target's contents can be trusted is decided per target, in
//! [`crate::progress`], so accepting the wrong directory loses nothing.
//!
//! Each disk also belongs to one machine, so that a copy of its configuration or of its disk image cannot take its place,
//! even while the original is off.

use crate::event::{DiskReport, Heartbeat, Write};
use crate::state::{ManagerState, Work, chains_of};
use firefly_types::machine::MachineIdentity;
use firefly_types::{ErrorKind, Nanos, NodeId, WireError};
use std::path::Path;
use std::time::Duration;

/// A copy that has sent no heartbeat for this long is no longer reported.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// The data directory that the manager has accepted for a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskEntry {
    /// The random number in its label.
    pub id: u64,
    /// Mount point of the file system that holds it.
    pub mount_point: String,
    /// The machine that it is in.
    pub machine: MachineIdentity,
}

/// A data directory that a server has offered and the manager has refused.
#[derive(Clone, Debug)]
pub(crate) struct RefusedDisk {
    disk: DiskEntry,
    /// The cause and the next step.
    pub(crate) problem: String,
}

/// A server that claims a disk of another machine.
#[derive(Clone, Debug)]
pub(crate) struct RefusedCopy {
    /// What the manager records if an operator accepts it.
    disk: DiskEntry,
    /// The cause and the next step.
    problem: String,
    heard: Nanos,
}

impl ManagerState {
    /// Refuses a heartbeat from another machine than that of the node's disk.
    pub(crate) fn refuse_copy(&mut self, beat: &Heartbeat, work: &mut Work) -> Result<(), WireError> {
        let id = beat.node;
        let (Some(node), Some(offered)) = (self.nodes.get(&id), &beat.disk) else { return Ok(()) };
        let Some(known) = node.disk.as_ref().map(|disk| &disk.machine) else { return Ok(()) };
        if known.admit(&offered.machine).is_some() {
            self.refused_copies.retain(|node, copy| {
                *node != id
                    || !copy.disk.machine.is_same_machine(&offered.machine)
                    || !offered.machine.is_known()
            });
            return Ok(());
        }
        let (host, address) = (&offered.machine.host, &beat.address);
        let problem = format!(
            "{host} at {address} is refused as disk {id}: it is a copy of the configuration or disk image of another \
             machine, {} at {}. Stop the copy, or give it its own `node_id`. If it replaces that machine, run \
             `ff machine accept` on it",
            known.host, node.address
        );
        let machine = known.replaced_by(&offered.machine);
        let disk = DiskEntry { id: offered.id, mount_point: offered.mount_point.clone(), machine };
        if self.copy_of(id).is_none() {
            work.note(problem.clone());
        }
        self.refused_copies.insert(id, RefusedCopy { disk, problem: problem.clone(), heard: self.now });
        Err(WireError::new(ErrorKind::Conflict, problem))
    }

    /// The running server that is refused as this disk.
    fn copy_of(&self, id: NodeId) -> Option<&RefusedCopy> {
        self.refused_copies.get(&id).filter(|copy| self.now.since(copy.heard) < COPY_TIMEOUT)
    }

    /// The refusal of each running copy.
    pub(crate) fn copy_problems(&self) -> impl Iterator<Item = (NodeId, &String)> {
        self.refused_copies.keys().filter_map(|id| Some((*id, &self.copy_of(*id)?.problem)))
    }

    /// Records the data directory of a heartbeat, or refuses the heartbeat.
    pub(crate) fn admit_disk(&mut self, beat: &Heartbeat, work: &mut Work) -> Result<(), WireError> {
        let id = beat.node;
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let Some(report) = &beat.disk else { return Ok(()) };
        let known = node.disk.as_ref().and_then(|known| known.machine.admit(&report.machine));
        let machine = known.unwrap_or_else(|| report.machine.clone());
        let offered = DiskEntry { id: report.id, mount_point: report.mount_point.clone(), machine };
        if let Some(known) = node.disk.as_ref().filter(|known| known.id != offered.id) {
            if let Some(problem) = self.objection(id, known, report) {
                let refused = RefusedDisk { disk: offered, problem: problem.clone() };
                if self.refused_disks.insert(id, refused).is_none() {
                    work.note(problem.clone());
                }
                return Err(WireError::new(ErrorKind::Conflict, problem));
            }
            work.note(format!("{id} has a new disk; its targets are resynced from the other replicas"));
        }
        if node.disk.as_ref() != Some(&offered) {
            self.set_disk(id, offered, work);
        }
        self.refused_disks.remove(&id);
        Ok(())
    }

    /// Why `offered` may not replace `known` without an operator's command.
    fn objection(&self, id: NodeId, known: &DiskEntry, offered: &DiskReport) -> Option<String> {
        // A disk without targets has nothing to lose, but its bare mount point must not receive any.
        let is_unused = chains_of(&self.owners, id).next().is_none();
        if (is_unused && offered.has_targets) || self.is_awaited(id, offered) {
            return None;
        }
        let cause = if offered.has_targets {
            "it holds the targets of an earlier disk. Mount the current disk".to_owned()
        } else if Path::new(&offered.mount_point).starts_with(&known.mount_point) {
            // An empty file system in the place of the old one: the documented way to replace a disk.
            return None;
        } else {
            format!(
                "it is empty and on the file system at {}, but the disk was mounted at {}. Mount the disk",
                offered.mount_point, known.mount_point
            )
        };
        Some(format!(
            "the data directory of {id} is refused: {cause}, or run `ff fs node accept-disk {id}` to resync this \
             directory from the other replicas"
        ))
    }

    /// The operator's command: the directory that was refused last becomes the server's disk.
    pub(crate) fn accept_disk(&mut self, id: NodeId, work: &mut Work) -> Result<String, WireError> {
        self.storage_node(id)?;
        // A copy never displaces a running server.
        let is_down = self.nodes.get(&id).is_some_and(|node| !node.alive);
        let copy = self.copy_of(id).filter(|_| is_down).map(|copy| copy.disk.clone());
        let Some(disk) = self.refused_disks.remove(&id).map(|refused| refused.disk).or(copy) else {
            let why = format!(
                "cannot accept a disk for {id}: it offers no refused data directory; start the server on the new disk first"
            );
            return Err(WireError::new(ErrorKind::NotFound, why));
        };
        self.set_disk(id, disk, work);
        work.note(format!("{id}: an operator has accepted another disk"));
        Ok(format!("{id} uses its new disk; `ff status --wait` returns when its targets are resynced"))
    }

    fn set_disk(&mut self, id: NodeId, disk: DiskEntry, work: &mut Work) {
        if let Some(node) = self.nodes.get_mut(&id) {
            let is_replaced = node.disk.as_ref().is_some_and(|old| old.id != disk.id);
            node.disk = Some(disk);
            if is_replaced && node.fault.is_some() {
                self.set_fault(id, None, work);
            }
            work.writes.insert(Write::Node(id));
            work.publishes = true;
        }
    }
}
