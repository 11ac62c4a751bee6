//! Whole-disk faults: a server's disk is replaced, unmounted, rolled back, swapped or lost, at any moment and
//! also during a total outage. A simulated operator accepts disks and promotes survivors.
//!
//! These faults may destroy the last replica. The history of a chunk stays checked unless the observer *waives* it, for one
//! of three reasons:
//!
//! 1. Every replica that provably had all acknowledged writes was destroyed, and the operator promotes a survivor.
//! 2. A standby takes over, and the chunk's last committed update was never acknowledged. That update may vanish.
//! 3. A disk was rolled back to an image that is not older than the progress that the manager had stored, and it restarts
//!    its chain without an intact replica to compare with.

use crate::content::{CHUNKS, chunk};
use crate::world::{Happens, World};
use firefly_types::{ChainId, Incarnation, Nanos, TargetId};
use fs3_core::chain::{Chain, Member, PublicState};
use fs3_mgmtd::{DiskReport, Event, Order};
use fs3_storage::engine::MemDisk;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MOUNT_POINT: &str = "/data";
/// Disks that are changed in one run. More would keep chains down for most of it.
const MAX_CHANGES: u32 = 5;

/// A data directory that is not in use.
#[derive(Clone)]
pub(crate) struct Image {
    label: DiskReport,
    volumes: BTreeMap<TargetId, MemDisk>,
    /// Log positions of the targets that were open when it was taken.
    positions: BTreeMap<TargetId, u64>,
}

/// The label of an empty disk.
pub(crate) fn new_label(id: u64) -> DiskReport {
    DiskReport {
        id,
        mount_point: MOUNT_POINT.into(),
        has_targets: false,
        starts: Vec::new(),
        machine: Default::default(),
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum DiskEvent {
    Fault,
    /// A total outage, in which the node's disk goes back to the image that was just taken.
    RecentRollback(usize),
    /// A total outage, after which the node returns long before the others, on its image.
    LoneRollback(usize),
    /// The node gets its own disk back.
    Remount(usize),
}

/// The observer's knowledge of disks.
#[derive(Default)]
pub(crate) struct DiskLife {
    /// An earlier state of each node's disk, or a disk that it had before.
    images: BTreeMap<usize, Image>,
    /// Disks that are intact and not mounted.
    unmounted: BTreeMap<usize, Image>,
    /// Targets that have been in every serving set that could acknowledge writes, since they last served.
    current: BTreeSet<TargetId>,
    /// Targets that have lost contents and have not been resynced since.
    pub(crate) destroyed: BTreeSet<TargetId>,
    /// Those among them whose loss the manager's stored progress does not show, each with its server's last start
    /// before the loss.
    undetectable: BTreeMap<TargetId, Incarnation>,
    changes: u32,
}

impl DiskLife {
    fn is_intact(&self, target: TargetId) -> bool {
        self.current.contains(&target) && !self.destroyed.contains(&target)
    }

    pub(crate) fn resynced(&mut self, target: TargetId) {
        self.destroyed.remove(&target);
        self.undetectable.remove(&target);
    }
}

impl World {
    pub(crate) fn disk_event(&mut self, event: DiskEvent) {
        match event {
            DiskEvent::Fault if self.is_calm => {}
            DiskEvent::Fault => {
                let delay = self.micros(50_000, 400_000);
                self.at(delay, Happens::DiskLife(DiskEvent::Fault));
                let node = self.rng.random_range(0..self.nodes.len());
                if self.may_change_disk(node) {
                    self.disk_fault(node);
                }
            }
            DiskEvent::RecentRollback(node) if !self.is_calm && self.may_change_disk(node) => {
                self.reach("rollbacks of the last milliseconds");
                self.disk_life.changes += 1;
                self.power_cut();
                self.roll_back(node);
            }
            DiskEvent::LoneRollback(node) if !self.is_calm && self.may_change_disk(node) => {
                self.reach("rollbacks of the first server to return");
                self.disk_life.changes += 1;
                self.outage();
                for (_, other) in self.nodes.iter_mut().enumerate().filter(|(other, _)| *other != node) {
                    other.down_until = other.down_until.max(self.now.after(Duration::from_millis(400)));
                }
                self.at(Duration::from_millis(5), Happens::Restart { node });
                self.roll_back(node);
            }
            DiskEvent::RecentRollback(_) | DiskEvent::LoneRollback(_) => {}
            DiskEvent::Remount(node) => self.remount(node),
        }
    }

    /// Silent damage relies on the other replicas. A second loss before the first is repaired is rare, so that most chunks
    /// stay checked.
    fn may_change_disk(&mut self, node: usize) -> bool {
        let owners = &self.manager.published.owners;
        let is_degraded = self.disk_life.destroyed.iter().any(|target| owners.contains_key(target));
        self.damaged.is_empty()
            && self.disk_life.changes < MAX_CHANGES
            && !self.disk_life.unmounted.contains_key(&node)
            && (!is_degraded || self.rng.random_bool(0.15))
    }

    fn disk_fault(&mut self, node: usize) {
        let kind = self.rng.random_range(0..12);
        if kind < 4 || (kind < 8 && !self.disk_life.images.contains_key(&node)) {
            let image = self.image_of(node);
            self.disk_life.images.insert(node, image);
            if kind < 2 {
                let delay = self.micros(1000, 15_000);
                self.at(delay, Happens::DiskLife(DiskEvent::RecentRollback(node)));
            } else if kind < 4 {
                let delay = self.micros(60_000, 150_000);
                self.at(delay, Happens::DiskLife(DiskEvent::LoneRollback(node)));
            }
            return;
        }
        self.faults += 1;
        self.disk_life.changes += 1;
        match self.rng.random_range(0..3) {
            0 => self.crash(node),
            1 => _ = self.outage(),
            _ => self.power_cut(),
        }
        let empty = Image {
            label: new_label(self.rng.random::<u64>() | 1),
            volumes: BTreeMap::new(),
            positions: BTreeMap::new(),
        };
        match kind {
            4..8 => self.roll_back(node),
            8 => {
                self.reach("empty disks");
                let delay = self.micros(200_000, 600_000);
                self.at(delay, Happens::DiskLife(DiskEvent::LoneRollback(node)));
                self.replace_disk(node, empty);
            }
            9 => {
                self.reach("servers lost for longer than the manager waits");
                let rebuild_after = u64::from(self.manager.settings.timing.rebuild_after_ms) * 1000;
                let absence = self.micros(rebuild_after, 2 * rebuild_after);
                self.nodes[node].down_until = self.now.after(absence);
                self.replace_disk(node, empty);
            }
            10 => {
                self.reach("disks that are not mounted");
                let label = DiskReport { mount_point: "/".into(), ..empty.label.clone() };
                self.unmount(node, Image { label, ..empty });
            }
            _ => {
                self.reach("disks of another server");
                let mut foreign = self.image_of((node + 1) % self.nodes.len());
                // That server may have got a copy of this one's disk before.
                foreign.label.id = empty.label.id;
                self.own_targets(node).iter().for_each(|target| _ = foreign.volumes.remove(target));
                self.unmount(node, foreign);
            }
        }
    }

    /// All servers stop at once and start together, in some cases with the manager.
    fn power_cut(&mut self) {
        self.outage();
        if self.manager.state.is_some() && self.rng.random_bool(0.5) {
            self.manager_dies();
        }
        for node in 0..self.nodes.len() {
            self.at(Duration::from_millis(5), Happens::Restart { node });
        }
    }

    /// A possible state of the node's disk after a power cut at this moment.
    fn image_of(&mut self, node: usize) -> Image {
        let (me, rng) = (&self.nodes[node], &mut self.rng);
        let mut copy = |disk: &MemDisk| {
            let copy = disk.duplicate();
            copy.crash(|choices| rng.random_range(0..choices));
            copy
        };
        Image {
            label: me.label.clone(),
            volumes: me.disks.iter().map(|(target, disk)| (*target, copy(disk))).collect(),
            positions: me
                .replicas()
                .map(|(target, replica)| (target, replica.engine.log_position()))
                .collect(),
        }
    }

    /// Puts another directory under a server that is down, and returns the one that it had.
    fn mount(&mut self, node: usize, image: Image) -> Image {
        let me = &mut self.nodes[node];
        let old = Image {
            label: std::mem::replace(&mut me.label, image.label),
            volumes: std::mem::replace(&mut me.disks, image.volumes),
            positions: BTreeMap::new(),
        };
        old.volumes.values().for_each(|disk| disk.set_limit(None));
        let (id, label) = (me.id, me.label.clone());
        self.trace(None, || format!("{id} now has the directory {label:?}"));
        old
    }

    fn own_targets(&self, node: usize) -> Vec<TargetId> {
        let stored = self.manager.stored();
        stored.owners.keys().copied().filter(|target| Self::owner(&stored, *target) == Some(node)).collect()
    }

    /// The old disk is kept as the node's image, so it may return when it is outdated.
    fn replace_disk(&mut self, node: usize, image: Image) {
        let old = self.mount(node, image);
        self.discard(node, old);
    }

    /// The manager has accepted the node's directory. A disk that is not mounted is outdated from now on.
    pub(crate) fn disk_accepted(&mut self, node: usize) {
        if let Some(own) = self.disk_life.unmounted.remove(&node) {
            self.discard(node, own);
        }
    }

    fn discard(&mut self, node: usize, old: Image) {
        self.reach("disks that lost their contents");
        for target in self.own_targets(node) {
            self.disk_life.destroyed.insert(target);
            self.disk_life.undetectable.remove(&target);
            self.truth_of_disk.retain(|(t, _), _| *t != target);
            self.removals.retain(|(t, ..)| *t != target);
        }
        self.disk_life.images.insert(node, old);
    }

    fn roll_back(&mut self, node: usize) {
        let Some(image) = self.disk_life.images.remove(&node) else { return };
        let is_same_disk = image.label.id == self.nodes[node].label.id;
        self.reach(if is_same_disk { "disks rolled back to an image" } else { "replaced disks that return" });
        let stored = self.manager.stored();
        let is_undetectable = |target: &TargetId| {
            let known =
                stored.owners.get(target).and_then(|(_, id)| stored.chains[id].replicas.progress.get(target));
            // The image may include the frame that was being written, and an opening adds one.
            let position = image.positions.get(target).map_or(u64::MAX, |position| position + 2);
            known.is_none_or(|known| image.label.starts.contains(&known.start) && position >= known.position)
        };
        let undetectable: Vec<TargetId> =
            self.own_targets(node).into_iter().filter(is_undetectable).collect();
        self.replace_disk(node, image);
        let start = Incarnation(self.nodes[node].incarnation);
        self.disk_life.undetectable.extend(undetectable.into_iter().map(|target| (target, start)));
    }

    /// The server starts on the wrong directory. Either its disk returns, or the operator accepts this one.
    fn unmount(&mut self, node: usize, wrong: Image) {
        if self.rng.random_bool(0.3) {
            return self.replace_disk(node, wrong);
        }
        let own = self.mount(node, wrong);
        self.disk_life.unmounted.insert(node, own);
        let delay = self.micros(100_000, 900_000);
        self.at(delay, Happens::DiskLife(DiskEvent::Remount(node)));
    }

    fn remount(&mut self, node: usize) {
        let Some(own) = self.disk_life.unmounted.remove(&node) else { return };
        self.nodes[node].frozen_until = Nanos::ZERO;
        self.crash(node);
        self.mount(node, own);
    }

    /// The operator accepts refused disks, and promotes a survivor where no intact replica is left.
    pub(crate) fn look_after_disks(&mut self) {
        if self.manager.away_until > self.now {
            return;
        }
        for node in 0..self.nodes.len() {
            let me = &self.nodes[node];
            if !me.has_accepted_disk(&self.manager.published)
                && !self.disk_life.unmounted.contains_key(&node)
                && let Some(Ok(_)) = self.decide(Event::Order(Order::AcceptDisk(me.id)))
            {
                self.reach("disks accepted by an operator");
            }
        }
        for (id, entry) in &self.manager.published.clone().chains {
            let has_intact = entry.chain.members.iter().any(|member| self.disk_life.is_intact(member.target));
            let survivor = self.manager.state.as_ref().and_then(|state| state.survivor(*id));
            if let Some(survivor) = survivor.filter(|survivor| !survivor.is_complete && !has_intact) {
                self.reach(if survivor.is_empty { "chains restarted empty" } else { "survivors promoted" });
                self.waive_chain(*id);
                self.decide(Event::Order(Order::Promote(survivor.target)));
            }
        }
    }

    fn waive_chain(&mut self, id: ChainId) {
        self.trace(None, || format!("the history of {id} is waived"));
        (0..CHUNKS).for_each(|index| self.truth.waive(chunk(id, index)));
    }

    fn is_writable(&self, chain: &Chain) -> bool {
        let (settings, count) = (&self.manager.settings, |state| chain.in_state(state).count());
        fs3_core::target::is_writable(
            count(PublicState::Serving),
            count(PublicState::Syncing) > 0,
            settings.effective_min_write_replicas() as usize,
            settings.write_during_resync == Some(true),
        )
    }

    /// Measures for how long the chains refuse writes during the faults.
    pub(crate) fn sample_writable_chains(&mut self) {
        if self.options.redundancy.is_some() && !self.is_calm {
            let chains = &self.manager.published.chains;
            let (all, writable) =
                (chains.len(), chains.values().filter(|it| self.is_writable(&it.chain)).count());
            self.reach_times("samples of chains", all as u64);
            self.reach_times("samples of writable chains", writable as u64);
        }
    }

    /// Updates the observer's knowledge after a chain change.
    pub(crate) fn watch_replicas(&mut self, old: &Chain, new: &Chain) {
        if new
            .complete()
            .any(|t| matches!(old.state_of(t), Some(PublicState::Waiting | PublicState::Offline)))
            // One published table can hold both the loss of the last replica and the restart.
            && old.in_state(PublicState::Serving).all(|lost| new.complete().all(|t| t != lost))
        {
            self.reach("chains restarted from a replica that had left");
            (0..CHUNKS).for_each(|index| self.truth.waive_if_unacknowledged(chunk(new.id, index)));
        }
        let serving: Vec<TargetId> = new.in_state(PublicState::Serving).collect();
        let (life, tables) = (&self.disk_life, &self.manager.published);
        // A lone replica can stop and restart its chain within one decision, so its old state does not show a restart.
        let serves_after_rollback = |target: &TargetId| {
            let known_start = tables.nodes[&tables.owners[target].0].incarnation;
            life.undetectable.get(target).is_some_and(|start| known_start > *start)
        };
        if serving.iter().any(serves_after_rollback) && !serving.iter().any(|t| life.is_intact(*t)) {
            self.reach("recent rollbacks without a replica to compare with");
            self.waive_chain(new.id);
        }
        let is_writable = self.is_writable(new);
        // A replica that lacked a pending update of its peers may lack an acknowledged one, as far as anybody can prove.
        let progress = &self.manager.published.chains[&new.id].replicas.progress;
        let is_discredited =
            |member: &Member| member.state != PublicState::LastSrv && !progress.contains_key(&member.target);
        for member in &new.members {
            if member.state == PublicState::Serving {
                self.disk_life.current.insert(member.target);
            } else if is_writable || member.state == PublicState::Syncing || is_discredited(member) {
                self.disk_life.current.remove(&member.target);
            }
        }
    }
}
