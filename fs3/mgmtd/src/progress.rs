//! How far each target had got, and whether what a server reports now is at least as new.
//!
//! Three checks keep an empty, foreign or rolled-back replica from serving:
//!
//! * **Lineage.** A data directory lists the server's recent starts. The start under which the progress was recorded must
//!   be among them. Another disk fails this, and so does an image from before that start or from an abandoned history.
//! * **Log position.** A target's log position never decreases. Heartbeats report it, and the manager stores it lazily.
//! * **Peers.** The last heartbeat may be older than the last write. So replicas that restart a chain together are also
//!   compared with each other, by [`fs3_core::target::Watermarks`].
//!
//! The records are part of the chain's record.

use crate::event::{DiskReport, Role, Write};
use crate::state::{ChainEntry, ManagerState, Plant, Work, chains_of};
use firefly_types::{ChainId, ChainVersion, Incarnation, NodeId, TargetId};
use fs3_core::chain::{Chain, PublicState};
use fs3_core::target::{Watermarks, is_writable};
use std::collections::{BTreeMap, BTreeSet};

/// Log positions are stored once per this many heartbeat intervals. Every change of a chain also stores them.
const STORE_HEARTBEATS: u32 = 3;

/// The newest state that a target is known to have had.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// The start of its server that reported `position`.
    pub start: Incarnation,
    /// Its log position.
    pub position: u64,
    /// A start that reported a lower position; zero if none. The verdict must outlast that start, because each restart
    /// advances the log.
    pub rejected: Incarnation,
    /// The last chain version in which it was complete; zero while it is.
    pub complete_until: ChainVersion,
}

/// What the manager knows about the contents of a chain's targets.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replicas {
    /// Of each target that has served and has not begun a resync since.
    pub progress: BTreeMap<TargetId, Progress>,
    /// Targets that have left the serving set but hold every acknowledged write, because the chain has had too few
    /// replicas for writes ever since. The one that left last comes first.
    pub standbys: Vec<TargetId>,
    /// An operator has given up the chain's data: an empty target may restart it.
    pub accepts_empty: bool,
}

/// Why a target's contents cannot be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Defect {
    Missing,
    OtherDisk,
    RolledBack,
}

impl Defect {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Missing => "its data is missing: the disk is empty or was replaced",
            Self::OtherDisk => "outdated: this is another disk, or an older image of it",
            Self::RolledBack => "outdated: its disk was rolled back and has lost writes",
        }
    }
}

impl ChainEntry {
    /// Whether no target serves.
    pub(crate) fn is_down(&self) -> bool {
        self.chain.in_state(PublicState::Serving).next().is_none()
    }

    /// Updates the records for the change to `next`. [`ManagerState::drop_overtaken_standbys`] must follow.
    pub(crate) fn track_replicas(&mut self, next: &Chain) {
        let Replicas { progress, standbys, accepts_empty } = &mut self.replicas;
        let is_out =
            |t: &TargetId| matches!(next.state_of(*t), Some(PublicState::Waiting | PublicState::Offline));
        let leaving: Vec<TargetId> = self.chain.complete().filter(is_out).collect();
        // A resync drops pending updates and may empty the volume.
        progress.retain(|t, _| next.state_of(*t).is_some_and(|state| state != PublicState::Syncing));
        for (target, progress) in progress.iter_mut() {
            if leaving.contains(target) {
                progress.complete_until = self.chain.version;
            } else if !is_out(target) {
                progress.complete_until = ChainVersion(0);
            }
        }
        standbys.splice(0..0, leaving);
        standbys.retain(|t| is_out(t) && progress.contains_key(t));
        *accepts_empty &= next.in_state(PublicState::Serving).next().is_none();
    }
}

impl ManagerState {
    /// Serving targets that a write to the chain needs.
    pub(crate) fn write_quorum(&self, id: ChainId) -> usize {
        match self.plant.get() {
            Some(Plant::KeepStandbys) => usize::MAX,
            _ => self.copies(id).min(self.min_write_replicas() as usize),
        }
    }

    /// See [`crate::MgmtdSettings::write_during_resync`].
    pub fn writes_during_resync(&self) -> bool {
        // Two hosts have no third replica, so writes would wait for every rebuild.
        self.settings.write_during_resync.unwrap_or_else(|| !self.has_three_hosts())
    }

    /// Hosts that are down count too.
    fn has_three_hosts(&self) -> bool {
        let disks = self.nodes.values().filter(|node| node.role == Role::Storage && !node.address.is_empty());
        let mut hosts = BTreeSet::new();
        disks.map(|node| node.domains()[0]).any(|host| hosts.insert(host) && hosts.len() == 3)
    }

    /// A change of the hosts can make chains writable, so that their standbys miss writes.
    pub(crate) fn recheck_standbys(&mut self) {
        let chains = self.chains.iter().filter(|(_, entry)| !entry.replicas.standbys.is_empty());
        self.unchecked_standbys.extend(chains.map(|(id, _)| *id));
    }

    /// Whether the chain acknowledges writes.
    pub(crate) fn is_writable(&self, id: ChainId) -> bool {
        let count = |state| self.chain(id).map_or(0, |chain| chain.in_state(state).count());
        let is_resyncing = count(PublicState::Syncing) > 0;
        is_writable(
            count(PublicState::Serving),
            is_resyncing,
            self.write_quorum(id),
            self.writes_during_resync(),
        )
    }

    /// Why the contents that the target's server reports cannot be trusted, if so.
    pub(crate) fn defect(&self, target: TargetId) -> Option<Defect> {
        let (owner, id) = self.owners.get(&target)?;
        let (entry, contact) = (self.chains.get(id)?, self.contacts.get(owner)?);
        let age = &contact.targets.get(&target)?.age;
        if age.is_missing {
            return Some(Defect::Missing);
        }
        let known = entry.replicas.progress.get(&target)?;
        let starts = contact.disk.as_ref().map_or(&[][..], |disk| &disk.starts);
        if !starts.contains(&known.start) && !self.plant.is(Plant::IgnoreLineage) {
            return Some(Defect::OtherDisk);
        }
        // The heartbeats of a serving target may overtake each other.
        let is_running =
            known.start == contact.incarnation && entry.chain.state_of(target) == Some(PublicState::Serving);
        let is_behind = age.position != 0 && age.position < known.position && !is_running;
        let is_rolled_back = is_behind || starts.contains(&known.rejected);
        (is_rolled_back && !self.plant.is(Plant::IgnorePosition)).then_some(Defect::RolledBack)
    }

    /// Takes the target's last report into its progress record.
    pub(crate) fn record_progress(&mut self, target: TargetId, work: &mut Work) {
        let defect = self.defect(target);
        let Some((owner, id)) = self.owners.get(&target).copied() else { return };
        let (Some(entry), Some(contact)) = (self.chains.get_mut(&id), self.contacts.get(&owner)) else {
            return;
        };
        let starts = contact.disk.as_ref().map_or(&[][..], |disk| &disk.starts);
        let position = contact.targets.get(&target).map_or(0, |status| status.age.position);
        let Some(&start) = starts.last().filter(|_| position != 0) else { return };
        let is_serving = entry.chain.state_of(target) == Some(PublicState::Serving);
        let records = &mut entry.replicas.progress;
        match (defect, records.get_mut(&target)) {
            (None, Some(known)) if known.start != start || known.position < position => {
                (known.start, known.position) = (start, position.max(known.position));
                self.unstored_progress.insert(id);
            }
            (None, None) if is_serving => {
                records.insert(target, Progress { start, position, ..Progress::default() });
                work.writes.insert(Write::Chain(id));
            }
            (Some(Defect::RolledBack), Some(known))
                if known.start != start && !starts.contains(&known.rejected) =>
            {
                known.rejected = start;
                work.note(format!(
                    "{target} on {owner} was rolled back: its log is at {position} and had reached {}",
                    known.position
                ));
                work.writes.insert(Write::Chain(id));
            }
            _ => {}
        }
    }

    /// If a target still serves this long after a write, its log position is stored. The position waits for a heartbeat,
    /// for the workers' turn and for the next store. A target whose heartbeats are lost serves for one more lease.
    pub(crate) fn rollback_window_ms(&self) -> u32 {
        (STORE_HEARTBEATS + 2) * self.timing.heartbeat_ms + self.timing.lease_ms
    }

    /// Stores the log positions that have advanced, if that is due.
    pub(crate) fn store_progress(&mut self, work: &mut Work) {
        if self.now >= self.stores_progress_at && !self.unstored_progress.is_empty() {
            self.stores_progress_at =
                self.now.after(crate::config::ms(STORE_HEARTBEATS * self.timing.heartbeat_ms));
            work.writes.extend(std::mem::take(&mut self.unstored_progress).into_iter().map(Write::Progress));
        }
    }

    /// A writable chain acknowledges writes that its standbys miss. Only the chain at the end of a decision counts, because
    /// no server sees the versions in between. A chain also becomes writable when `min_write_replicas` is lowered.
    pub(crate) fn drop_overtaken_standbys(&mut self, work: &mut Work) {
        for id in std::mem::take(&mut self.unchecked_standbys) {
            let is_writable = self.is_writable(id);
            if let Some(entry) = self.chains.get_mut(&id).filter(|_| is_writable) {
                entry.replicas.standbys.clear();
                work.writes.insert(Write::Chain(id));
            }
        }
    }

    /// Whether a chain is down and waits for a target on this disk.
    pub(crate) fn is_awaited(&self, node: NodeId, disk: &DiskReport) -> bool {
        chains_of(&self.owners, node).filter_map(|id| self.chains.get(&id)).any(|entry| {
            let mut known =
                entry.chain.in_state(PublicState::LastSrv).filter_map(|t| entry.replicas.progress.get(&t));
            known.any(|known| disk.starts.contains(&known.start))
        })
    }

    fn watermarks(&self, target: TargetId) -> Option<&Watermarks> {
        self.target_status(target)?.age.watermarks.as_ref()
    }

    /// Of how many of `peers` the target holds every update.
    pub(crate) fn peers_covered(&self, target: TargetId, peers: &[TargetId]) -> usize {
        let Some(ours) = self.watermarks(target) else { return 0 };
        peers.iter().filter(|peer| self.watermarks(**peer).is_none_or(|theirs| ours.covers(theirs))).count()
    }

    /// Compares the targets that are about to restart a chain. Only those that hold all updates of the most advanced one
    /// serve; the others are resynced. Pending updates count too: commit records are written lazily, so a pending update
    /// may have been acknowledged.
    pub(crate) fn compare_peers(&mut self, next: &mut Chain, work: &mut Work) {
        let peers: Vec<TargetId> = next.in_state(PublicState::Serving).collect();
        let marks: Vec<(TargetId, &Watermarks)> =
            peers.iter().filter_map(|t| Some((*t, self.watermarks(*t)?))).collect();
        let rank = |(target, ours): &&(TargetId, &Watermarks)| {
            let is_behind = marks.iter().any(|(_, theirs)| ours.lacks_committed(theirs));
            (!is_behind, self.peers_covered(*target, &peers))
        };
        // Among equals, the first in chain order.
        let best = marks.iter().rev().max_by_key(rank).filter(|_| !self.plant.is(Plant::IgnorePeers));
        let Some((_, best)) = best else { return };
        let differs = |ours: &Watermarks| !(ours.covers(best) && best.covers(ours));
        let behind: Vec<TargetId> = marks.iter().filter(|(_, ours)| differs(ours)).map(|(t, _)| *t).collect();
        for member in next.members.iter_mut().filter(|member| behind.contains(&member.target)) {
            member.state = PublicState::Offline;
            work.note(format!("{}: {} lacks updates that another replica has", next.id, member.target));
            // It is no standby either.
            if let Some(entry) = self.chains.get_mut(&next.id) {
                entry.replicas.progress.remove(&member.target);
            }
        }
        next.members.sort_by_key(|member| member.state);
    }
}
