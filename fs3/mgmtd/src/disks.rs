//! Disk identity: which data directory each storage server has, and whether another one may replace it.
//!
//! This only decides where a server may store data. Whether a target's contents can be trusted is decided per target, in
//! [`crate::progress`], so accepting the wrong directory loses nothing.

use crate::event::{DiskReport, Heartbeat, Write};
use crate::state::{ManagerState, Work, chains_of};
use firefly_types::{ErrorKind, NodeId, WireError};
use fs3_core::format;
use std::path::Path;

/// The data directory that the manager has accepted for a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskEntry {
    /// The random number in its label.
    pub id: u64,
    /// Mount point of the file system that holds it.
    pub mount_point: String,
}

/// A data directory that a server has offered and the manager has refused.
#[derive(Clone, Debug)]
pub(crate) struct RefusedDisk {
    disk: DiskEntry,
    /// The cause and the next step.
    pub(crate) problem: String,
}

impl ManagerState {
    /// Records the data directory of a heartbeat, or refuses the heartbeat.
    pub(crate) fn admit_disk(&mut self, beat: &Heartbeat, work: &mut Work) -> Result<(), WireError> {
        let id = beat.node;
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let Some(report) = &beat.disk else {
            // An older release does not maintain the label, so the records would become stale.
            if beat.format < format::THIRD && node.disk.is_some() {
                self.set_disk(id, None, work);
                self.forget_progress(id, work);
            }
            return Ok(());
        };
        let offered = DiskEntry { id: report.id, mount_point: report.mount_point.clone() };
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
            self.set_disk(id, Some(offered), work);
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
        let Some(RefusedDisk { disk, .. }) = self.refused_disks.remove(&id) else {
            let why = format!(
                "cannot accept a disk for {id}: it offers no refused data directory; start the server on the new disk first"
            );
            return Err(WireError::new(ErrorKind::NotFound, why));
        };
        self.set_disk(id, Some(disk), work);
        work.note(format!("{id}: an operator has accepted another disk"));
        Ok(format!("{id} uses its new disk; `ff status --wait` returns when its targets are resynced"))
    }

    fn set_disk(&mut self, id: NodeId, disk: Option<DiskEntry>, work: &mut Work) {
        if let Some(node) = self.nodes.get_mut(&id) {
            let is_replaced =
                node.disk.as_ref().zip(disk.as_ref()).is_some_and(|(old, new)| old.id != new.id);
            node.disk = disk;
            if is_replaced && node.fault.is_some() {
                self.set_fault(id, None, work);
            }
            work.writes.insert(Write::Node(id));
            work.publishes = true;
        }
    }
}
