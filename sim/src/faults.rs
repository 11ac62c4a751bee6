//! What goes wrong, and the operators who put it right.
//!
//! Faults stay recoverable. Everybody may crash, stand still or be cut off at any time, alone or
//! together, because disks keep what was durable. A disk may be damaged or lost only while another
//! complete member of its chain is well, and until that has been put right nothing may happen to the
//! others: the last good copy of anything is never destroyed.

use crate::content::chain_of;
use crate::manager::Moment;
use crate::network::{Cut, End};
use crate::world::{Happens, World};
use firefly_types::{ChunkId, Nanos, NodeId, TargetId};
use fs3_core::chain::{LocalState, PublicState};
use fs3_core::node::Report;
use fs3_mgmtd::{Event, Order};
use fs3_storage::engine::{BLOCK_BYTES, Disk, WriteFault};
use rand::RngExt;
use std::time::Duration;

/// Time in which a full copy has been taken out, or the answer that it is needed has run out.
const LONG_FULL: Duration = Duration::from_millis(400);

impl World {
    pub(crate) fn fault(&mut self) {
        if self.is_calm {
            return;
        }
        let delay = self.micros(15_000, 160_000);
        self.at(delay, Happens::Fault);
        self.later_partial_fault();
        let node = self.rng.random_range(0..self.nodes.len());
        let is_fragile = !self.damaged.is_empty();
        let happened = match self.rng.random_range(0..25) {
            0..5 => self.may_lose(node) && self.crash_soon(node),
            5 if !is_fragile => self.outage(),
            6 | 7 => self.cut_off(node),
            8 | 9 => self.may_lose(node) && self.cut_from_manager(node),
            10 | 11 => self.may_lose(node) && self.freeze(node),
            12 | 13 if !is_fragile => self.manager_fails(),
            14 | 15 => self.fill_disk(node),
            16..24 if !is_fragile => self.damage(node),
            24 => {
                let client = self.rng.random_range(0..self.clients.len());
                self.lose_session(client)
            }
            _ => false,
        };
        self.faults += u64::from(happened);
    }

    /// Whether the cluster can do without the node now: no chain with a damaged member needs it.
    fn may_lose(&self, node: usize) -> bool {
        let table = &self.manager.published;
        let holds = |target: TargetId| Self::owner(table, target) == Some(node);
        !table.chains.values().any(|entry| {
            let complete: Vec<TargetId> = entry.chain.complete().collect();
            complete.iter().any(|t| self.damaged.contains(t)) && complete.iter().any(|t| holds(*t))
        })
    }

    fn crash_soon(&mut self, node: usize) -> bool {
        if !self.nodes[node].is_up || self.nodes[node].fuse.is_some() {
            return false;
        }
        match self.rng.random_bool(0.2) {
            true => self.crash(node),
            false => self.nodes[node].fuse = Some(self.rng.random_range(0..60)),
        }
        true
    }

    pub(crate) fn outage(&mut self) -> bool {
        self.reach("total outages");
        for node in 0..self.nodes.len() {
            self.crash(node);
        }
        true
    }

    pub(crate) fn cut(&mut self, from: Option<End>, to: Option<End>, both: bool, most: u64) {
        let until = self.now.after(self.micros(10_000, most));
        self.cuts.retain(|c| c.until > self.now);
        self.cuts.push(Cut { from, to, until });
        if both {
            self.cuts.push(Cut { from: to, to: from, until });
        }
        self.trace(None, || {
            format!("{from:?} is partitioned from {to:?} (both ways: {both}) until {until:?}")
        });
    }

    /// From everybody, or from one other node, one way or both.
    fn cut_off(&mut self, node: usize) -> bool {
        let other = self.rng.random_range(0..self.nodes.len());
        let to = (other != node).then_some(End::Node(other));
        let both = self.rng.random_bool(0.5);
        // Two that do not reach each other are helped without a repair, once calls have failed.
        let most = if to.is_some() { 900_000 } else { 250_000 };
        self.cut(Some(End::Node(node)), to, both, most);
        self.reach("partitions between nodes");
        true
    }

    fn cut_from_manager(&mut self, node: usize) -> bool {
        self.cut(Some(End::Node(node)), Some(End::Manager), true, 300_000);
        self.reach("nodes partitioned from the manager");
        true
    }

    /// Suspended or stopped: it hears everything later, and its clock has gone on.
    fn freeze(&mut self, node: usize) -> bool {
        let pause = self.micros(5000, 300_000);
        self.nodes[node].frozen_until = self.now.after(pause);
        self.reach("nodes paused");
        self.trace(None, || format!("n{} is paused for {pause:?}", node + 1));
        true
    }

    fn manager_fails(&mut self) -> bool {
        if self.manager.state.is_none() || self.manager.dies.is_some() || self.manager.away_until > self.now {
            return false;
        }
        match self.rng.random_range(0..4) {
            0 => self.manager_dies(),
            1 => self.manager.dies = Some(Moment::BeforeDurable),
            2 => self.manager.dies = Some(Moment::AfterDurable),
            _ => {
                let (pause, clock_stops) = (self.micros(5000, 300_000), self.rng.random_bool(0.5));
                self.manager_pauses(pause, clock_stops);
            }
        }
        true
    }

    // ---- disks ----

    fn any_target(&mut self, node: usize) -> Option<TargetId> {
        let targets: Vec<TargetId> = self.nodes[node].replicas().map(|(t, _)| t).collect();
        (!targets.is_empty()).then(|| targets[self.rng.random_range(0..targets.len())])
    }

    fn fill_disk(&mut self, node: usize) -> bool {
        let Some(target) = self.any_target(node) else { return false };
        if self.full.get(&target).is_some_and(|(until, _)| *until > self.now) {
            return false;
        }
        let disk = &self.nodes[node].disks[&target];
        disk.set_limit(Some(disk.size().unwrap_or(0)));
        let pause = self.micros(20_000, 500_000);
        // A read that takes as long holds on to what is replaced meanwhile: so it fills up.
        let replica = self.nodes[node].replica(target);
        let read = replica.and_then(|r| {
            let chunk = *r.machine.committed().keys().next()?;
            r.engine.plan_read(chunk, false, 0..0)
        });
        self.full.insert(target, (self.now.after(pause), read));
        self.reach("disks that fill up");
        self.trace(None, || format!("the disk of {target} is full"));
        self.at(pause, Happens::MoreRoom { target });
        true
    }

    pub(crate) fn more_room(&mut self, target: TargetId) {
        self.full.entry(target).and_modify(|(_, read)| *read = None);
        for node in &self.nodes {
            if let Some(disk) = node.disks.get(&target) {
                disk.set_limit(None);
            }
        }
    }

    /// Whether an update may be refused for lack of room: not while enough copies have had some for a
    /// while. What refuses it has been asked to give way by then.
    pub(crate) fn check_refused_for_room(&mut self, chunk: ChunkId) {
        let chain = chain_of(chunk);
        let Some(entry) = self.manager.published.chains.get(&chain) else { return };
        let is_past = |since: Nanos| self.now.since(since) > LONG_FULL;
        let has_room = |t: &TargetId| self.full.get(t).is_none_or(|(until, _)| is_past(*until));
        let is_full = |t: TargetId| self.full.get(&t).is_some_and(|(until, _)| *until > self.now);
        if !entry.chain.in_state(PublicState::Serving).any(is_full) {
            // It was refused just before there was room again.
            return;
        }
        let with_room = entry.chain.in_state(PublicState::Serving).filter(has_room).count();
        let needed = self.manager.settings.effective_min_write_replicas().max(1) as usize;
        if with_room >= needed && is_past(self.changed.get(&chain).copied().unwrap_or_default()) {
            let detail = format!("{with_room} replicas have space: {:?}", entry.chain);
            self.truth.fail(
                "a full replica leaves its chain when the others have space",
                Some(chunk),
                detail,
            );
        }
    }

    /// Whether the target may lose what it holds: another complete member of its chain is well, and
    /// nothing stands in the way of its going on.
    fn may_damage(&self, target: TargetId) -> bool {
        let table = &self.manager.published;
        let Some((_, chain)) = table.owners.get(&target) else { return false };
        let entry = &table.chains[chain];
        let is_settled = |node: usize| {
            let me = &self.nodes[node];
            // The manager has heard it a short while ago.
            let is_heard =
                me.clock(self.now).after(self.manager.settings.timing.lease() / 2) < me.core.lease_until();
            me.is_up
                && me.fuse.is_none()
                && me.frozen_until <= self.now
                && is_heard
                && me.core.version() == table.routing_version
        };
        let serving: Vec<TargetId> = entry.chain.in_state(PublicState::Serving).collect();
        self.damaged.is_empty()
            && !self.has_hardware_changes()
            && !self.has_failing_probes()
            && self.manager.state.is_some()
            && self.manager.dies.is_none()
            && self.manager.away_until <= self.now
            && self.cuts.iter().all(|c| c.until <= self.now)
            && table.chains.values().all(|e| e.moving.is_none())
            && table.nodes.values().all(|n| !n.draining && n.alive)
            && serving.contains(&target)
            && serving.len() > 1
            && serving.iter().all(|t| Self::owner(table, *t).is_some_and(is_settled))
            && serving.iter().all(|t| self.is_well(*t))
    }

    fn is_well(&self, target: TargetId) -> bool {
        let replica = self.nodes.iter().flat_map(|n| n.replicas()).find(|(t, _)| *t == target);
        replica.is_some_and(|(_, r)| r.machine.offline().is_none())
    }

    fn damage(&mut self, node: usize) -> bool {
        let Some(target) = self.any_target(node).filter(|t| self.may_damage(*t)) else { return false };
        let disk = self.nodes[node].disks[&target].clone();
        let after = self.rng.random_range(0..12);
        let what = match self.rng.random_range(0..8) {
            0..3 => {
                if !self.flip(node, target) {
                    return false;
                }
                if self.rng.random_bool(0.5) {
                    self.scrub(node, target);
                }
                "bits that flipped"
            }
            3 => {
                disk.plant(after, WriteFault::Lost);
                "writes that a disk loses"
            }
            4 => {
                disk.plant(after, WriteFault::Torn);
                "writes that a disk tears"
            }
            5 => {
                disk.plant(after, WriteFault::Misdirected(BLOCK_BYTES as u64 * self.rng.random_range(1..90)));
                "writes that a disk misdirects"
            }
            6 => {
                disk.fail_after(Some(after));
                "disks that fail a write or a flush"
            }
            _ => "disks that are lost",
        };
        self.reach(what);
        self.trace(None, || format!("{target}: {what}"));
        self.damaged.insert(target);
        let delay = if what == "disks that are lost" { Duration::ZERO } else { self.micros(20_000, 150_000) };
        self.at(delay, Happens::Cure { node, target });
        true
    }

    /// Flips a bit in a block of a chunk.
    fn flip(&mut self, node: usize, target: TargetId) -> bool {
        let Some(replica) = self.nodes[node].replica(target) else { return false };
        let chunks: Vec<_> = replica.machine.committed().keys().copied().collect();
        let disk = replica.disk.clone();
        if chunks.is_empty() {
            return false;
        }
        let chunk = chunks[self.rng.random_range(0..chunks.len())];
        let Ok(Some((_, tags))) = self.content(node, target, chunk) else { return false };
        let Some(tag) = tags.iter().find(|t| **t != 0) else { return false };
        let mark: Vec<u8> = tag.to_le_bytes().iter().copied().cycle().take(64).collect();
        let mut flipped = false;
        disk.edit(|volume| {
            // Only data looks like this; what it replaced lies there too, and does not matter.
            for block in volume.chunks_mut(BLOCK_BYTES).skip(2) {
                let found = (0..BLOCK_BYTES - 64).step_by(4).find(|at| block[*at..].starts_with(&mark));
                if let Some(at) = found {
                    block[at + 9] ^= 4;
                    flipped = true;
                }
            }
        });
        flipped
    }

    /// Somebody looks after a damaged target: what was only flipped is scrubbed, else the disk is
    /// replaced by an empty one.
    pub(crate) fn cure(&mut self, node: usize, target: TargetId) {
        if !self.damaged.contains(&target) {
            return;
        }
        // Still the member that is complete by the table, or out and waiting for a new disk.
        let is_needed = !self.others_are_complete(target);
        if is_needed {
            let delay = self.micros(10_000, 30_000);
            return self.at(delay, Happens::Cure { node, target });
        }
        self.reach("disks replaced");
        self.trace(None, || format!("{target} gets an empty disk"));
        self.nodes[node].frozen_until = Nanos::ZERO;
        self.crash(node);
        self.blank(node, target);
        self.disk_life.destroyed.insert(target);
        // Until the chain has gone on without it.
        self.damaged.insert(target);
    }

    fn others_are_complete(&self, target: TargetId) -> bool {
        let table = &self.manager.published;
        let Some((_, chain)) = table.owners.get(&target) else { return true };
        table.chains[chain].chain.complete().any(|t| t != target)
    }

    // ---- operators ----

    /// Operators move things about while it all works, and start again what has given up.
    pub(crate) fn operate(&mut self) {
        let delay = self.micros(30_000, 250_000);
        self.at(delay, Happens::Operator);
        self.look_after_targets();
        self.look_after_disks();
        if self.manager.away_until <= self.now {
            self.operate_hardware();
        }
        if !self.damaged.is_empty() || self.manager.away_until > self.now {
            return;
        }
        let node = NodeId(self.rng.random_range(1..=self.nodes.len() as u32));
        let draining = self.manager.published.nodes.iter().find(|(_, n)| n.draining).map(|(id, _)| *id);
        let targets: Vec<TargetId> = self.manager.published.owners.keys().copied().collect();
        let target = targets[self.rng.random_range(0..targets.len())];
        let order = match (self.rng.random_range(0..8), draining) {
            (_, Some(node)) if self.is_calm => Order::UndrainNode(node),
            _ if self.is_calm => return,
            (0..4, Some(node)) => Order::UndrainNode(node),
            (0, None) => Order::DrainNode(node),
            (1, _) => Order::DrainTarget(target),
            (2, _) => Order::ReplaceTarget(target),
            (3, _) => Order::Rebalance { start: true },
            _ => return,
        };
        if let Some(Ok(_)) = self.decide(Event::Order(order)) {
            self.reach("operator commands");
        }
    }

    /// A target that has given up, though its chain can do without it, is started anew on a new disk.
    fn look_after_targets(&mut self) {
        let table = &self.manager.published;
        let is_out = |target: TargetId| {
            let state = table.owners.get(&target).and_then(|(_, c)| table.chains[c].chain.state_of(target));
            state.is_some_and(|s| matches!(s, PublicState::Offline | PublicState::Waiting))
        };
        let given_up = self.nodes.iter().enumerate().find_map(|(number, node)| {
            let gave_up = |(target, report): &(TargetId, Report)| {
                report.local == LocalState::Offline
                    && !node.core.is_temporarily_offline(*target)
                    && is_out(*target)
            };
            let reports = node.core.reports();
            reports.into_iter().find(gave_up).filter(|_| node.is_up).map(|(target, _)| (number, target))
        });
        if let Some((node, target)) = given_up.filter(|(node, _)| self.may_lose(*node)) {
            self.reach("targets restarted by an operator");
            self.trace(None, || format!("an operator restarts n{} because {target} has failed", node + 1));
            self.crash(node);
            self.blank(node, target);
            self.disk_life.destroyed.insert(target);
        }
    }

    /// From now on everything works.
    pub(crate) fn end_faults(&mut self) {
        self.cuts.clear();
        self.full.values_mut().for_each(|full| *full = (self.now, None));
        self.manager.dies = None;
        for node in &mut self.nodes {
            (node.frozen_until, node.fuse) = (Nanos::ZERO, None);
            node.disks.values().for_each(|disk| disk.set_limit(None));
        }
    }
}
