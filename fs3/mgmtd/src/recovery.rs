//! Chains whose last serving replicas are lost: takeover by a standby, and promotion by an operator.

use crate::event::Write;
use crate::progress::Defect;
use crate::state::{ManagerState, Plant, Work};
use firefly_types::{ChainId, ChainVersion, ErrorKind, TargetId, WireError};
use fs3_core::chain::{LocalState, PublicState, restart_from};

/// The replica that a chain that is down could restart from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Survivor {
    pub target: TargetId,
    /// It provably holds every acknowledged write.
    pub is_complete: bool,
    /// Every replica of the chain is empty: promotion gives up all of the chain's data.
    pub is_empty: bool,
}

impl ManagerState {
    /// Restarts the chains that need not wait for their last serving replicas.
    pub(crate) fn recover_chains(&mut self, work: &mut Work) {
        let down = self.chains.iter().filter(|(_, entry)| entry.is_down() && !entry.chain.is_new());
        for id in down.map(|(id, _)| *id).collect::<Vec<_>>() {
            let since = *self.down_since.entry(id).or_insert(self.now);
            let is_overdue = self.now.since(since) >= crate::config::ms(self.timing.rebuild_after_ms);
            let entry = &self.chains[&id];
            let last: Vec<TargetId> = entry.chain.complete().collect();
            let is_defective = last.iter().all(|t| self.defect(*t).is_some());
            if entry.replicas.accepts_empty || last.iter().any(|t| self.is_up(*t)) {
                continue;
            }
            if entry.coding.is_some() {
                // Waiting does not repair a defective target. If the rest of the group does not suffice, the chain stays down.
                let node = last.first().and_then(|t| self.owners.get(t)).map(|(node, _)| *node);
                if let Some(node) =
                    node.filter(|node| is_defective && self.nodes.get(node).is_some_and(|n| n.alive))
                {
                    let _ = self.replace_coded_target(id, node, work);
                }
            } else if let Some(standby) = self.standby(id).filter(|_| is_defective || is_overdue) {
                work.note(format!(
                    "{id}: its last replica is lost; {standby} has every acknowledged write and takes over"
                ));
                self.restart_chain(id, standby, work);
            }
        }
    }

    /// A running standby whose contents are intact.
    fn standby(&self, id: ChainId) -> Option<TargetId> {
        // A server reopens a target that has left its chain, and may empty it then. `Online` says that this is over.
        let is_ready =
            |t: &TargetId| self.report(*t).local == LocalState::Online && self.defect(*t).is_none();
        let standby = self.chains.get(&id)?.replicas.standbys.iter().copied().find(is_ready);
        standby.filter(|_| !self.plant.is(Plant::NeverTakeOver))
    }

    /// The best replica that is available for a chain that is down.
    pub fn survivor(&self, id: ChainId) -> Option<Survivor> {
        let entry = self.chains.get(&id).filter(|entry| entry.is_down() && !entry.chain.is_new())?;
        let complete = entry.chain.complete().find(|t| self.is_up(*t)).or_else(|| self.standby(id));
        if let Some(target) = complete {
            return Some(Survivor { target, is_complete: true, is_empty: false });
        }
        let members = || entry.chain.members.iter().map(|member| member.target);
        let open: Vec<TargetId> = members().filter(|t| self.is_open(*t)).collect();
        // Watermarks decide. Where sessions have expired they are equal, and then the replica that served last wins.
        let rank = |target: &TargetId| {
            let known = entry.replicas.progress.get(target).filter(|_| self.defect(*target).is_none());
            let used_bytes = self.target_status(*target).map_or(0, |status| status.used_bytes);
            let complete_until = known.map_or(ChainVersion(0), |known| known.complete_until);
            (self.peers_covered(*target, &open), complete_until, used_bytes)
        };
        if let Some(target) = open.iter().copied().max_by_key(rank) {
            return Some(Survivor { target, is_complete: false, is_empty: false });
        }
        let is_empty = members().all(|t| self.is_missing(t));
        members().next().filter(|_| is_empty).map(|target| Survivor { target, is_complete: false, is_empty })
    }

    fn is_missing(&self, target: TargetId) -> bool {
        self.current_status(target).is_some() && self.defect(target) == Some(Defect::Missing)
    }

    /// Whether the target's server has it open, and has seen it leave the chain if it has left.
    fn is_open(&self, target: TargetId) -> bool {
        match self.current_status(target).map(|status| status.local) {
            Some(LocalState::Online) => true,
            Some(LocalState::UpToDate) => self.state_of(target) == Some(PublicState::LastSrv),
            Some(LocalState::Offline) | None => false,
        }
    }

    /// The operator's command: the chain restarts from `target`, and writes that it lacks are given up.
    pub(crate) fn promote(&mut self, target: TargetId, work: &mut Work) -> Result<String, WireError> {
        let refuse = |kind, why: String| Err(WireError::new(kind, format!("cannot promote {target}: {why}")));
        let Some((node, id)) = self.owners.get(&target).copied() else {
            return refuse(
                ErrorKind::NotFound,
                "there is no such target; `ff fs target ls` lists them".into(),
            );
        };
        let entry = &self.chains[&id];
        if !entry.is_down() || entry.chain.is_new() {
            return refuse(ErrorKind::Conflict, format!("chain {id} is not down, so it needs no promotion"));
        }
        let best = self.survivor(id);
        if let Some(best) = best.filter(|best| best.is_complete && best.target != target) {
            let why = format!("{} has every acknowledged write; promote that one", best.target);
            return refuse(ErrorKind::Conflict, why);
        }
        let (is_complete, is_empty) = best.map_or((false, false), |best| (best.is_complete, best.is_empty));
        if !(is_complete || is_empty || self.is_open(target)) {
            let why = format!(
                "it is not open on {node}; start that server, or see `ff fs target ls` for the cause"
            );
            return refuse(ErrorKind::Unavailable, why);
        }
        work.note(format!("{id}: an operator has promoted {target}"));
        self.restart_chain(id, target, work);
        if let Some(entry) = self.chains.get_mut(&id).filter(|_| !is_complete) {
            // The chain's history now continues from this replica, whatever the others hold.
            entry.replicas.progress.remove(&target);
            entry.replicas.standbys.clear();
            entry.replicas.accepts_empty = is_empty;
            entry.coding.iter_mut().for_each(|coding| coding.refilling = true);
            work.writes.insert(Write::Chain(id));
        }
        Ok(format!("chain {id} restarts from {target} on {node}"))
    }

    fn restart_chain(&mut self, id: ChainId, target: TargetId, work: &mut Work) {
        if let Some(next) = self.chain(id).and_then(|chain| restart_from(chain, target)) {
            self.adopt(next, work);
            self.dirty.insert(id);
        }
    }
}
