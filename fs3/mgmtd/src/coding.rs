//! Chains for erasure-coded data. Each has one target, and they form groups. A stripe has one chunk on each
//! chain of a group, so these chains are on different hosts.
//!
//! A target that has been offline for `rebuild_after_ms` is replaced by an empty one, but only if the rest of
//! its group can reconstruct its data. Otherwise the chain waits for it. The metadata server rebuilds the new
//! target's chunks, and reports the completion in its heartbeats.

use crate::event::Write;
use crate::planner::Planner;
use crate::state::{ChainEntry, ManagerState, NodeEntry, Work};
use crate::workers::ManagerWorker;
use firefly_control::{Activity, Status, Worker};
use firefly_types::{ChainId, ChainVersion, ErrorKind, NodeId, TargetId, WireError};
use fs3_core::chain::{Chain, Member, PublicState};
use fs3_core::coding::Scheme;
use std::collections::BTreeMap;

/// The erasure-coding group of a chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Coding {
    /// The group number, starting at 1.
    pub group: u32,
    /// The group's scheme.
    pub scheme: Scheme,
    /// Its target may lack chunks, because it is new.
    pub refilling: bool,
}

fn common_divisor(a: usize, b: usize) -> usize {
    if b == 0 { a } else { common_divisor(b, a % b) }
}

impl ChainEntry {
    /// Whether this is an erasure-coded chain whose only target is offline.
    pub(crate) fn is_lost(&self) -> bool {
        self.coding.is_some() && self.is_down() && !self.chain.is_new()
    }
}

impl ManagerState {
    /// The number of replicas of the chain when it is healthy.
    pub(crate) fn copies(&self, id: ChainId) -> usize {
        let is_coded = self.chains.get(&id).is_some_and(|entry| entry.coding.is_some());
        if is_coded { 1 } else { self.replication as usize }
    }

    /// Creates the chains for a scheme unless they exist. Every node gets the same number.
    pub(crate) fn create_groups(&mut self, scheme: Scheme, work: &mut Work) -> Result<String, WireError> {
        let codings = || self.chains.values().filter_map(|entry| entry.coding);
        if codings().any(|coding| coding.scheme == scheme) {
            return Ok(format!("chains for {scheme} already exist"));
        }
        let mut planner = Planner::new(self);
        let (disks, hosts, width) = (planner.usable().count(), planner.hosts(), scheme.width());
        if disks < width {
            let why = format!(
                "{scheme} needs {width} storage servers, one per chunk of a stripe, but only {disks} are usable: \
                 add servers with `ff fs node add`, or choose a narrower scheme"
            );
            return Err(WireError::new(ErrorKind::InvalidArgument, why));
        }
        // A single machine has no host loss to survive, and its disks are the failure domains.
        if (2..width).contains(&hosts) {
            let advice = match Scheme::new(hosts as u32 - 1, 1) {
                Some(narrower) => {
                    format!("add hosts, or choose a narrower scheme such as `--scheme {narrower}`")
                }
                None => "add hosts".to_owned(),
            };
            let why = format!(
                "{scheme} needs {width} hosts, one per chunk of a stripe, but the cluster has {hosts}: {advice}"
            );
            return Err(WireError::new(ErrorKind::InvalidArgument, why));
        }
        let even = disks / common_divisor(disks, width);
        let groups = even
            .min(crate::MAX_PLANNED_TARGETS.saturating_sub(self.owners.len()) / width)
            .max(disks.div_ceil(width));
        if (self.owners.len() + groups * width) as u64 > crate::MAX_TARGETS {
            let why = format!("the cluster is limited to {} targets", crate::MAX_TARGETS);
            return Err(WireError::new(ErrorKind::Unavailable, why));
        }
        match (0..groups).take_while(|_| self.add_group(scheme, &mut planner, work)).count() * width {
            0 => {
                let why = format!("{scheme} needs {width} hosts with usable disks: see `ff fs disk ls`");
                Err(WireError::new(ErrorKind::Unavailable, why))
            }
            chains => {
                work.note(format!("created {chains} chains for {scheme}"));
                Ok(format!("created {chains} chains for {scheme}, {} on each server", chains / disks))
            }
        }
    }

    /// Returns false if too few hosts are usable.
    fn add_group(&mut self, scheme: Scheme, planner: &mut Planner, work: &mut Work) -> bool {
        let Some(nodes) = planner.place(scheme.width(), TargetId(self.next_target)) else { return false };
        let last = self
            .chains
            .values()
            .filter_map(|entry| entry.coding)
            .map(|coding| coding.group)
            .max()
            .unwrap_or(0);
        let coding = Coding { group: last + 1, scheme, refilling: false };
        for node in nodes {
            let id = ChainId(self.chains.keys().last().map_or(1, |id| id.0 + 1));
            self.add_chain(id, &[node], Some(coding), work);
        }
        true
    }

    /// Adds groups until each scheme in use has as many chains as there are disks.
    pub(crate) fn grow_groups(&mut self, planner: &mut Planner, work: &mut Work) {
        let mut chains: BTreeMap<Scheme, usize> = BTreeMap::new();
        self.chains
            .values()
            .filter_map(|entry| entry.coding)
            .for_each(|coding| *chains.entry(coding.scheme).or_default() += 1);
        let (disks, hosts) = (planner.usable().count(), planner.hosts());
        for (scheme, chains) in chains.into_iter().filter(|(scheme, _)| !(2..scheme.width()).contains(&hosts))
        {
            for _ in 0..disks.saturating_sub(chains).div_ceil(scheme.width()) {
                if self.owners.len() + scheme.width() <= crate::MAX_PLANNED_TARGETS {
                    self.add_group(scheme, planner, work);
                }
            }
        }
    }

    /// Whether the chain's data can be reconstructed from those targets of its group that `remain`.
    pub(crate) fn is_recoverable(&self, id: ChainId, remains: impl Fn(TargetId) -> bool) -> bool {
        let Some(own) = self.chains.get(&id).and_then(|entry| entry.coding) else { return false };
        let is_healthy = |(other, entry): &(&ChainId, &ChainEntry)| {
            let is_in_group =
                entry.coding.is_some_and(|coding| coding.group == own.group && !coding.refilling);
            **other != id && is_in_group && entry.chain.in_state(PublicState::Serving).any(&remains)
        };
        self.chains.iter().filter(is_healthy).count() >= own.scheme.data() as usize
    }

    /// Replaces the chain's target with an empty one on `node`, and returns the new target.
    pub(crate) fn replace_coded_target(
        &mut self,
        id: ChainId,
        node: NodeId,
        work: &mut Work,
    ) -> Result<TargetId, WireError> {
        if !self.is_recoverable(id, |_| true) {
            let why = format!(
                "cannot rebuild {id}: too few other chains of its group are available; bring its server back"
            );
            return Err(WireError::new(ErrorKind::Unavailable, why));
        }
        let new = TargetId(self.next_target);
        self.next_target += 1;
        work.writes.insert(Write::Counters);
        let Some(entry) = self.chains.get_mut(&id) else { return Ok(new) };
        let old: Vec<TargetId> = entry.chain.members.iter().map(|member| member.target).collect();
        let version = ChainVersion(entry.chain.version.0 + 1);
        entry.preferred = vec![new];
        entry.moving = None;
        entry.coding = entry.coding.map(|coding| Coding { refilling: true, ..coding });
        self.moving.remove(&id);
        self.adopt(
            Chain { id, version, members: vec![Member { target: new, state: PublicState::LastSrv }] },
            work,
        );
        for target in old {
            self.bury(target, work);
        }
        self.owners.insert(new, (node, id));
        self.dirty.insert(id);
        work.note(format!("{id}: {new} on {node} starts empty and is rebuilt from the rest of its group"));
        Ok(new)
    }

    /// Records that a metadata server has rebuilt these targets.
    pub(crate) fn refilled(&mut self, targets: &[TargetId], work: &mut Work) {
        for target in targets {
            let Some((_, id)) = self.owners.get(target).copied() else { continue };
            let coding = self.chains.get_mut(&id).and_then(|entry| entry.coding.as_mut());
            if let Some(coding) = coding.filter(|coding| coding.refilling) {
                coding.refilling = false;
                work.writes.insert(Write::Chain(id));
                work.publishes = true;
                work.note(format!("{id}: {target} is rebuilt"));
            }
        }
    }

    /// The lost chains, their targets, and whether their rebuild is due.
    fn lost_chains(&self) -> impl Iterator<Item = (ChainId, TargetId, bool)> {
        let after = crate::config::ms(self.timing.rebuild_after_ms);
        self.chains.iter().filter(|(_, entry)| entry.is_lost()).filter_map(move |(id, entry)| {
            let target = entry.chain.members.first()?.target;
            let is_overdue = self.now.since(*self.out_since.get(&target)?) >= after;
            Some((*id, target, is_overdue || self.must_move(target)))
        })
    }

    /// A node for the target's replacement. Its own node qualifies if it is alive.
    fn replacement_node(&self, planner: &Planner, target: TargetId) -> Result<NodeId, String> {
        planner.destination(target, true).or_else(|why| {
            let own = self.owners.get(&target).map(|(node, _)| *node);
            own.filter(|node| self.nodes.get(node).is_some_and(NodeEntry::is_usable)).ok_or(why)
        })
    }
}

/// The worker that replaces lost erasure-coded targets.
pub(crate) struct Refill;

impl Worker<ManagerState> for Refill {
    fn name(&self) -> &'static str {
        "refill"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        let minutes = crate::config::ms(state.timing.rebuild_after_ms).as_secs_f64() / 60.0;
        format!("a lost erasure-coded target is rebuilt elsewhere after {minutes:.1} min")
    }

    fn status(&self, state: &ManagerState) -> Status {
        let refilling =
            state.chains.values().filter(|e| e.coding.is_some_and(|c| c.refilling)).count() as u64;
        let lost: Vec<_> = state.lost_chains().collect();
        let overdue = || lost.iter().filter(|(.., is_overdue)| *is_overdue);
        let needed = overdue().find(|(id, ..)| !state.is_recoverable(*id, |_| true));
        let stuck = match needed {
            Some((id, ..)) => Some(format!(
                "{id} must come back: too few other chains of its group are available to rebuild it"
            )),
            None => {
                let planner = Planner::new(state);
                overdue().find_map(|(_, target, _)| state.replacement_node(&planner, *target).err())
            }
        };
        match (refilling, lost.len() as u64, stuck) {
            (_, total, Some(detail)) => Status { activity: Activity::Blocked, done: 0, total, detail },
            (0, 0, None) => Status::idle("every erasure-coded chain has its target"),
            (0, n, None) => {
                Status::idle(format!("{n} erasure-coded targets are offline; reads reconstruct their data"))
            }
            (total, ..) => {
                let detail = format!("rebuilding {total} new targets");
                Status { activity: Activity::Working, done: 0, total, detail }
            }
        }
    }
}

impl ManagerWorker for Refill {
    fn work(&self, state: &mut ManagerState, planner: &mut Planner, work: &mut Work) {
        let overdue: Vec<_> = state.lost_chains().filter(|(.., is_overdue)| *is_overdue).collect();
        for (id, target, _) in overdue {
            // If the group cannot reconstruct the target, the chain keeps waiting for it.
            if let Ok(node) = state.replacement_node(planner, target)
                && state.replace_coded_target(id, node, work).is_ok()
            {
                planner.record_move(target, node);
            }
        }
    }
}
