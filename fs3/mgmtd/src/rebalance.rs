//! The worker that spreads targets over the disks, and grows the chain table.
//!
//! A rebalance has these steps. Each runs when the earlier ones have nothing left to do.
//!
//! 1. Move replicas that share a failure domain needlessly.
//! 2. Move data from disks above the mean fill to disks below it, so that no byte moves twice.
//! 3. Even out the numbers of targets, as far as that keeps the bytes even.
//! 4. Add chains until every disk has enough targets.
//! 5. Spread the heads, which copies nothing.
//!
//! The manager runs one by itself when a new cluster has reported its hosts and sizes, and for disks that join
//! ([`crate::growth`]). It also relieves disks that are about to fill while others have space.

use crate::config::SECOND_DISK_REPLICATION;
use crate::event::Write;
use crate::moves::Cause;
use crate::planner::{Disk, Planner, Replica};
use crate::state::{ChainEntry, ManagerState, Work};
use crate::workers::ManagerWorker;
use firefly_control::{Activity, Status, Worker};
use firefly_types::{ChainId, NodeId, TargetId};
use fs3_core::chain::rotate_chain;
use fs3_core::placement::default_chains_per_node;
use std::collections::{BTreeMap, BTreeSet};

/// Moves that are planned at a time. It bounds the time for which heartbeats wait.
const MAX_PLANNED_MOVES: usize = 1024;
/// A disk may exceed the mean load by this factor.
const TOLERANCE: f64 = 1.02;
/// Without an order, data leave a disk that is fuller than this, for one that stays emptier by `RELIEF_GAP`.
const RELIEF_FILL: f64 = 0.8;
const RELIEF_GAP: f64 = 0.05;
/// Targets are the unit that moves. With this many, a small cluster can grow tenfold and still fill its disks evenly.
const MIN_CLUSTER_TARGETS: usize = 300;
/// Targets per disk in larger clusters. A rebuild reads from this many disks.
const TARGETS_PER_DISK: usize = 24;
/// Each target has a log and spare blocks, so small disks get only one for so many bytes.
const MIN_BYTES_PER_TARGET: f64 = (128 << 20) as f64;
/// Targets per disk if the disks are small or of unknown size.
const MIN_TARGETS_PER_DISK: usize = 3;
/// Chains of a file system that grows, if its disks are large enough.
const MIN_GROWING_CHAINS: usize = 24;

type Plan = Vec<(TargetId, NodeId)>;

impl Planner {
    /// The next moves of a rebalance. Targets from `first_moved` on are not moved for their load. A rebalance therefore
    /// ends, even if clients keep changing the sizes of the targets.
    pub(crate) fn rebalance(mut self, first_moved: TargetId) -> Plan {
        let mut plan = Plan::new();
        self.separate(&mut plan);
        self.first_pinned = first_moved;
        if plan.is_empty() {
            self.level_bytes(0.0, 0.0, &mut plan);
        }
        if plan.is_empty() {
            self.level_counts(&mut plan);
        }
        plan
    }

    fn separate(&mut self, plan: &mut Plan) {
        let mut misplaced: Vec<(TargetId, Replica)> = self
            .replicas
            .iter()
            .filter(|(_, replica)| self.is_misplaced(**replica))
            .map(|(t, r)| (*t, *r))
            .collect();
        // The chains of disks that are down are for the rebuild.
        misplaced.retain(|(_, replica)| self.disks[replica.disk].is_usable);
        for (target, replica) in misplaced {
            if plan.len() < MAX_PLANNED_MOVES
                && self.is_movable(replica)
                && self.is_misplaced(replica)
                && let Ok(node) = self.destination(target, false)
                && self
                    .index(node)
                    .is_some_and(|to| self.sharing_on(replica, to) < self.sharing_on(replica, replica.disk))
            {
                self.record_move(target, node);
                plan.push((target, node));
            }
        }
    }

    fn mean_fill(&self) -> f64 {
        let (bytes, size) =
            self.usable().fold((0.0, 0.0), |(bytes, size), (_, d)| (bytes + d.bytes as f64, size + d.size));
        bytes / size
    }

    /// Moves data off disks that are fuller than the mean and than `floor`, to disks that stay emptier by `gap`.
    fn level_bytes(&mut self, floor: f64, gap: f64, plan: &mut Plan) {
        let mean = self.mean_fill();
        let is_useful =
            |from: &Disk, to: &Disk| from.fill(0) > floor.max(mean * TOLERANCE) && to.fill(0) < mean;
        let rank = |planner: &Self, replica: Replica, to: usize| {
            let (from, to) = (&planner.disks[replica.disk], &planner.disks[to]);
            let ideal = ((from.fill(0) - mean) * from.size).min((mean - to.fill(0)) * to.size);
            let is_better = replica.bytes > 0 && to.fill(replica.bytes) + gap < from.fill(0);
            is_better.then(|| replica.bytes.abs_diff(ideal as u64))
        };
        self.level(|disk| disk.fill(0), is_useful, rank, plan);
    }

    fn level_counts(&mut self, plan: &mut Plan) {
        let is_useful = |from: &Disk, to: &Disk| to.density(1) * TOLERANCE < from.density(0);
        let rank = |planner: &Self, replica: Replica, to: usize| {
            let keeps_bytes_even =
                planner.disks[to].fill(replica.bytes) <= planner.disks[replica.disk].fill(0);
            (replica.bytes == 0 || keeps_bytes_even).then_some(replica.bytes)
        };
        self.level(|disk| disk.density(0), is_useful, rank, plan);
    }

    /// Moves targets from the disks with the highest `load` to those with the lowest. `rank` says whether a target may
    /// move, and the lowest rank moves first.
    fn level(
        &mut self,
        load: impl Fn(&Disk) -> f64,
        is_useful: impl Fn(&Disk, &Disk) -> bool,
        rank: impl Fn(&Self, Replica, usize) -> Option<u64>,
        plan: &mut Plan,
    ) {
        let key = |planner: &Self, at: usize| (load(&planner.disks[at]).to_bits(), at);
        let mut by_load: BTreeSet<(u64, usize)> = self.usable().map(|(at, _)| key(self, at)).collect();
        while plan.len() < MAX_PLANNED_MOVES
            && let Some((_, from)) = by_load.pop_last()
        {
            let candidate = |to: usize, target: &TargetId| {
                let replica = self
                    .replicas
                    .get(target)
                    .copied()
                    .filter(|replica| *target < self.first_pinned && self.is_movable(*replica))?;
                let rank = rank(self, replica, to).filter(|_| self.obstacle(replica, to).is_none())?;
                let is_separate = self.sharing_on(replica, to) <= self.sharing_on(replica, from);
                is_separate.then_some((rank, *target, replica))
            };
            let mut receivers =
                by_load.iter().map(|(_, to)| *to).filter(|to| is_useful(&self.disks[from], &self.disks[*to]));
            let found = receivers.find_map(|to| {
                let candidates: Vec<_> =
                    self.disks[from].targets.iter().filter_map(|target| candidate(to, target)).collect();
                let lowest = candidates.iter().map(|(rank, ..)| *rank).min()?;
                let best = candidates.into_iter().filter(|(rank, ..)| *rank == lowest);
                best.min_by_key(|(_, target, replica)| (self.meetings_on(*replica, to), *target))
                    .map(|(_, t, _)| (t, to))
            });
            let Some((target, to)) = found else { continue };
            by_load.remove(&key(self, to));
            plan.push((target, self.disks[to].node));
            self.record_move(target, self.disks[to].node);
            by_load.extend([key(self, from), key(self, to)]);
        }
    }
}

impl ManagerState {
    /// Starts a rebalance, or lets the running one move every target again.
    pub(crate) fn start_rebalance(&mut self, work: &mut Work) {
        if !self.tasks.rebalancing {
            (self.tasks.rebalancing, self.tasks.rebalance_moves) = (true, 0);
            work.writes.insert(Write::Tasks);
        }
        self.first_moved_target = TargetId(self.next_target);
    }

    /// Starts the planned moves that their receivers have capacity for.
    fn start_planned(&mut self, plan: Plan, planner: &mut Planner, work: &mut Work) {
        for (target, node) in plan {
            // The targets of a new cluster are empty.
            let has_intake = self.tasks.is_founding || self.has_intake(planner, node);
            if has_intake && self.start_move(planner, target, node, Cause::Rebalance, work) {
                self.tasks.rebalance_moves += 1;
                work.writes.insert(Write::Tasks);
            }
        }
    }

    /// The number of replicated chains that the cluster should have.
    fn wanted_chains(&self, planner: &Planner) -> usize {
        let replication =
            if self.awaits_second_replica() { SECOND_DISK_REPLICATION } else { self.replication };
        let (disks, replication) = (planner.usable().count().max(1), replication as usize);
        let least = MIN_TARGETS_PER_DISK.min(default_chains_per_node(disks, replication) * replication);
        let per_disk = match self.settings.chains_per_node {
            Some(chains) => chains as usize * replication,
            None if planner.has_sizes => {
                let mean_size = planner.usable().map(|(_, disk)| disk.size).sum::<f64>() / disks as f64;
                ((mean_size / MIN_BYTES_PER_TARGET) as usize)
                    .clamp(least, TARGETS_PER_DISK.max(MIN_CLUSTER_TARGETS / disks))
            }
            None => least,
        };
        let chains = disks * per_disk / replication;
        if !self.settings.grows() || self.settings.chains_per_node.is_some() {
            return chains;
        }
        // A chain cannot be split, so the first disk needs enough of them to share its data with later disks.
        let size: f64 = self.file_systems().values().map(|shared| shared.size as f64).sum();
        chains.max(((size / MIN_BYTES_PER_TARGET) as usize / replication).clamp(1, MIN_GROWING_CHAINS))
    }

    /// Adds chains, and erasure-coding groups, for disks that have joined. Returns whether it did.
    fn grow(&mut self, planner: &mut Planner, work: &mut Work) -> bool {
        let (before, replication) = (self.chains.len(), self.replication as usize);
        let replicated = self.chains.values().filter(|entry| entry.coding.is_none()).count();
        for _ in replicated..self.wanted_chains(planner).min(replicated + MAX_PLANNED_MOVES) {
            let first = TargetId(self.next_target);
            let fits = self.owners.len() + replication <= crate::MAX_PLANNED_TARGETS;
            let Some(nodes) = fits.then(|| planner.place(replication, first)).flatten() else { break };
            // Target ids are never reused, not even after a restore from an older backup.
            let id = ChainId(self.chains.keys().last().map_or(1, |id| id.0 + 1).max(first.0));
            self.add_chain(id, &nodes, None, work);
        }
        self.grow_groups(planner, work);
        if self.chains.len() > before {
            work.note(format!("added {} chains", self.chains.len() - before));
        }
        self.chains.len() > before
    }

    /// Creates a chain with new, empty targets on `nodes`.
    pub(crate) fn add_chain(
        &mut self,
        id: ChainId,
        nodes: &[NodeId],
        coding: Option<crate::Coding>,
        work: &mut Work,
    ) {
        let targets: Vec<TargetId> = (self.next_target..).map(TargetId).take(nodes.len()).collect();
        self.next_target += nodes.len() as u32;
        self.owners.extend(targets.iter().zip(nodes).map(|(target, node)| (*target, (*node, id))));
        self.chains.insert(id, ChainEntry::new(id, targets, coding));
        self.bootstraps_until = self.now.after(crate::config::ms(self.timing.bootstrap_ms));
        self.dirty.insert(id);
        work.writes.extend([Write::Chain(id), Write::Counters]);
        work.publishes = true;
    }

    /// Makes another member the head where a disk heads two chains more than that member's disk.
    fn spread_heads(&mut self, planner: &Planner, work: &mut Work) {
        let node_of = |target: &TargetId| self.owners.get(target).map(|(node, _)| *node);
        let mut heads: BTreeMap<NodeId, usize> = planner.usable().map(|(_, disk)| (disk.node, 0)).collect();
        for node in self.chains.values().filter_map(|entry| node_of(entry.preferred.first()?)) {
            heads.entry(node).and_modify(|count| *count += 1);
        }
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for (id, entry) in self.chains.iter_mut().filter(|(_, entry)| entry.moving.is_none()) {
                let counted =
                    |(at, target)| node_of(target).and_then(|node| Some((*heads.get(&node)?, at, node)));
                let mut members = entry.preferred.iter().enumerate().map(counted);
                let (Some(Some((most, _, old))), Some((least, at, new))) =
                    (members.next(), members.flatten().min())
                else {
                    continue;
                };
                if least + 2 <= most {
                    entry.preferred.swap(0, at);
                    heads.extend([(old, most - 1), (new, least + 1)]);
                    work.writes.insert(Write::Chain(*id));
                    (work.publishes, has_changed) = (true, true);
                }
            }
        }
    }

    /// Does the next step of a rebalance. Returns true when it is complete.
    fn rebalance(&mut self, planner: &mut Planner, work: &mut Work) -> bool {
        let plan = Planner::new(self).rebalance(self.first_moved_target);
        self.planned_moves = plan.len();
        self.start_planned(plan, planner, work);
        // The plan omits chains with any move in progress, and nobody repeats the rebalance for a joining disk.
        let is_waiting = self.planned_moves > 0
            || self.moves_of(Cause::Rebalance) > 0
            || (self.is_growing() && !self.moving.is_empty());
        // A new chain that cannot start because its disks have died does not hold up the rebalance.
        let is_starting =
            self.now < self.bootstraps_until && self.chains.values().any(|entry| entry.chain.is_new());
        if is_waiting || is_starting || self.grow(planner, work) {
            return false;
        }
        self.spread_heads(planner, work);
        true
    }

    /// Fits the first chains of a cluster to its hosts and disk sizes, which were unknown when they were placed. Each
    /// step begins in the decision that ends the last one, so the cluster does not look healthy in between.
    pub(crate) fn found(&mut self, work: &mut Work) {
        if !self.tasks.is_founding {
            return;
        }
        let is_busy = !self.moving.is_empty() || self.chains.values().any(|entry| entry.chain.is_new());
        let has_late_disks = (!is_busy || self.now >= self.bootstraps_until) && self.mark_late_disks(work);
        if is_busy {
            return;
        }
        // Servers with earlier data, or without a location, are left as they are until an operator rebalances them.
        let has_data =
            self.contacts.values().any(|contact| contact.disk.as_ref().is_some_and(|disk| disk.has_targets));
        let mut planner = Planner::new(self);
        let is_uneven =
            planner.has_sizes || planner.replicas.values().any(|replica| planner.is_misplaced(*replica));
        // New chains would have all their replicas on the hosts that are here. The rebalance for the late disks adds them.
        let lacks_hosts = has_late_disks && planner.hosts() < self.replication as usize;
        if self.settings.auto_rebalance
            && is_uneven
            && !has_data
            && !lacks_hosts
            && !self.rebalance(&mut planner, work)
        {
            return;
        }
        if self.tasks.rebalance_moves > 0 || planner.has_sizes {
            let rotated =
                self.chains.values().filter_map(|entry| rotate_chain(&entry.chain, &entry.preferred));
            rotated.collect::<Vec<_>>().into_iter().for_each(|next| self.adopt(next, work));
        }
        self.tasks.is_founding = false;
        work.writes.insert(Write::Tasks);
    }
}

pub(crate) struct Rebalance;

impl Worker<ManagerState> for Rebalance {
    fn name(&self) -> &'static str {
        "rebalance"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        state.intake_throttle()
    }

    fn status(&self, state: &ManagerState) -> Status {
        let (left, in_progress) = (state.planned_moves as u64, state.moves_of(Cause::Rebalance) as u64);
        let planner = Planner::new(state);
        let counts = || planner.usable().map(|(_, disk)| disk.targets.len());
        let (least, most) = (counts().min().unwrap_or(0), counts().max().unwrap_or(0));
        if !state.tasks.rebalancing && in_progress == 0 && state.joining_disks().is_empty() {
            return Status::idle(format!("nodes hold {least} to {most} targets"));
        }
        let (begun, copying) = (state.tasks.rebalance_moves, state.copying(Cause::Rebalance));
        Status {
            activity: Activity::Working,
            done: begun.saturating_sub(in_progress),
            total: begun + left,
            detail: format!(
                "{left} targets to move, {in_progress} in progress: {copying}; nodes hold {least} to {most}"
            ),
        }
    }
}

impl ManagerWorker for Rebalance {
    fn work(&self, state: &mut ManagerState, planner: &mut Planner, work: &mut Work) {
        if state.tasks.is_founding && !state.moving.is_empty() {
            return;
        }
        if state.holds_rebalance(planner) {
            // The replicas that are added meanwhile may move too.
            state.first_moved_target = TargetId(state.next_target);
        } else if state.tasks.rebalancing && state.rebalance(planner, work) {
            state.tasks.rebalancing = false;
            state.end_growth(work);
            work.writes.insert(Write::Tasks);
            work.note(format!("rebalanced: {} targets were moved", state.tasks.rebalance_moves));
        } else if !state.tasks.rebalancing
            && state.settings.auto_rebalance
            && planner.usable().any(|(_, disk)| disk.fill(0) > RELIEF_FILL)
        {
            let mut plan = Plan::new();
            Planner::new(state).level_bytes(RELIEF_FILL, RELIEF_GAP, &mut plan);
            state.start_planned(plan, planner, work);
        }
    }
}
