//! A target takes another's place in a chain.
//!
//! The new target joins the chain as one that is out, and is filled like any that returns. Then
//! the old one is asked to stop: the table calls it *retiring*, its node stops serving it and reports
//! it offline, and with that the chain goes on without it, as if its disk had failed. Only a target
//! that is not complete is taken out. So at no moment does a target serve that the chain has
//! forgotten, and at no moment has the chain fewer copies than before. A target that is out anyway
//! (a rebuild) goes at once, for it would have to be filled again itself. In an early rebuild it stays until the new
//! one serves, because it may still return with nearly all of the data.
//!
//! All of this is durable in the chain's record, so it goes on after a restart of the manager.

use crate::event::Write;
use crate::planner::Planner;
use crate::state::{ManagerState, Plant, Work};
use firefly_types::{ChainId, ErrorKind, NodeId, RoutingVersion, TargetId, WireError};
use fs3_core::chain::{Chain, LocalState, PublicState, add_member, remove_member};

/// Why a target takes another's place. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// The old one was out too long.
    Rebuild = 1,
    /// Its node is emptied, or an operator wants it elsewhere.
    Drain = 2,
    /// Nodes shall hold equally many.
    Rebalance = 3,
    /// An operator wants a new one on the same node.
    Replace = 4,
    /// The old one is out, and writers are waiting or its disk has a fault.
    EarlyRebuild = 5,
}

impl Cause {
    /// The cause that operators see.
    pub(crate) fn kind(self) -> Self {
        if self == Self::EarlyRebuild { Self::Rebuild } else { self }
    }
}

/// A target on its way into a chain, and the one that goes for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// The new one.
    pub to: TargetId,
    /// The old one.
    pub from: TargetId,
    pub cause: Cause,
    /// The old one has been asked to stop serving.
    pub retiring: bool,
}

impl ManagerState {
    /// Begins to put a new target on `node` in the place of `from`.
    pub(crate) fn begin_move(
        &mut self,
        from: TargetId,
        node: NodeId,
        cause: Cause,
        work: &mut Work,
    ) -> Result<TargetId, WireError> {
        let refuse = |kind, why: String| Err(WireError::new(kind, why));
        let Some((_, id)) = self.owners.get(&from).copied() else {
            return refuse(
                ErrorKind::NotFound,
                format!("there is no target {from}: `ff fs target ls` lists the targets"),
            );
        };
        if let Some(Move { from, to, .. }) = self.chains[&id].moving {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "{to} is already replacing {from} in chain {id}: wait for that move to finish (`ff fs \
                     workers`)"
                ),
            );
        }
        let (to, next) = self.new_member(id, node, work)?;
        if let Some(entry) = self.chains.get_mut(&id) {
            entry.preferred.iter_mut().filter(|t| **t == from).for_each(|t| *t = to);
            entry.preferred.push(from);
            entry.moving = Some(Move { to, from, cause, retiring: false });
        }
        self.moving.insert(id);
        work.note(format!("{id}: {to} on {node} is replacing {from} ({cause:?})"));
        self.adopt(next, work);
        Ok(to)
    }

    /// As [`Self::begin_move`], for workers, which plan again after a refusal. Returns whether the move has begun.
    pub(crate) fn start_move(
        &mut self,
        planner: &mut Planner,
        from: TargetId,
        node: NodeId,
        cause: Cause,
        work: &mut Work,
    ) -> bool {
        self.begin_move(from, node, cause, work).inspect(|_| planner.record_move(from, node)).is_ok()
    }

    /// Creates a target on `node`. Returns it and the chain with it, which the caller must adopt.
    fn new_member(
        &mut self,
        id: ChainId,
        node: NodeId,
        work: &mut Work,
    ) -> Result<(TargetId, Chain), WireError> {
        let refuse = |why: String| Err(WireError::new(ErrorKind::Unavailable, why));
        if self.owners.len() as u64 >= crate::MAX_TARGETS {
            return refuse(format!("the cluster is limited to {} targets", crate::MAX_TARGETS));
        }
        let target = TargetId(self.next_target);
        let Some(next) = add_member(&self.chains[&id].chain, target) else {
            return refuse(format!("chain {id} has never served: wait until it does"));
        };
        self.next_target += 1;
        work.writes.insert(Write::Counters);
        self.owners.insert(target, (node, id));
        self.dirty.insert(id);
        Ok((target, next))
    }

    pub(crate) fn go_on_moving(&mut self, work: &mut Work) {
        for id in self.moving.clone() {
            let Some(Move { to, from, retiring, cause }) = self.chains.get(&id).and_then(|e| e.moving) else {
                continue;
            };
            let chain = &self.chains[&id].chain;
            if cause == Cause::EarlyRebuild
                && !self.chains[&id].is_down()
                && chain.state_of(to) != Some(PublicState::Serving)
            {
                if self.is_lost(to) || (self.is_up(from) && self.fault_of(from).is_none()) {
                    self.end_move(id, from, to, work);
                }
                continue;
            }
            match chain.state_of(from) {
                Some(PublicState::Serving) => {
                    let others = chain.in_state(PublicState::Serving).filter(|t| *t != from).count();
                    let is_in = chain.state_of(to) == Some(PublicState::Serving);
                    // After a raise of the replication factor the chain is short. It grows once the move has ended.
                    let needed = self.copies(id).min(chain.members.len() - 1);
                    if self.is_lost(to) && !is_in {
                        self.end_move(id, from, to, work);
                    } else if is_in && !retiring && others >= needed {
                        self.set_retiring(id, true, work);
                        if self.plant.is(Plant::TakeOutUnasked)
                            && let Some(entry) = self.chains.get_mut(&id)
                        {
                            let old = entry.chain.members.iter_mut().filter(|m| m.target == from);
                            old.for_each(|m| m.state = PublicState::Offline);
                            self.end_move(id, to, from, work);
                        }
                    }
                }
                // Nobody serves: the chain may need it again, even if it is not complete.
                _ if self.chains[&id].is_down() => {
                    if retiring {
                        self.set_retiring(id, false, work);
                    }
                }
                // Not complete: nothing is lost with it.
                _ => self.end_move(id, to, from, work),
            }
        }
    }

    /// Whether the chain's move has copied its data, and waits only for other members that are out. The old target cannot
    /// leave until they return or have substitutes.
    pub(crate) fn has_stalled_move(&self, id: ChainId) -> bool {
        let Some(entry) = self.chains.get(&id) else { return false };
        let serves = |target| entry.chain.state_of(target) == Some(PublicState::Serving);
        entry.moving.is_some_and(|m| serves(m.from) && serves(m.to) && !m.retiring)
    }

    /// Adds a target on `node` to the chain of `member`, without removing another.
    pub(crate) fn add_replica(
        &mut self,
        planner: &mut Planner,
        member: TargetId,
        node: NodeId,
        work: &mut Work,
    ) {
        if let Some((_, id)) = self.owners.get(&member).copied()
            && let Ok((target, next)) = self.new_member(id, node, work)
        {
            self.chains.entry(id).and_modify(|entry| entry.preferred.push(target));
            self.adopt(next, work);
            planner.record_addition(member, node);
        }
    }

    fn set_retiring(&mut self, id: ChainId, retiring: bool, work: &mut Work) {
        if let Some(moving) = self.chains.get_mut(&id).and_then(|e| e.moving.as_mut()) {
            moving.retiring = retiring;
            let from = moving.from;
            work.writes.insert(Write::Chain(id));
            work.publishes = true;
            if !retiring {
                self.take_back(from);
            }
        }
    }

    /// The table that is published next no longer asks the target to stop. What its node says of it
    /// before it acts on that is not what the target will do.
    fn take_back(&mut self, target: TargetId) {
        self.taken_back.insert(target, RoutingVersion(self.routing_version.0 + 1));
    }

    /// The move is over: `stays` keeps the place, `goes` is taken out for good.
    fn end_move(&mut self, id: ChainId, stays: TargetId, goes: TargetId, work: &mut Work) {
        let Some(next) = remove_member(&self.chains[&id].chain, goes) else { return };
        let Some(entry) = self.chains.get_mut(&id) else { return };
        let Some(moving) = entry.moving.take() else { return };
        // The old one stands behind; whoever stays gets the place.
        entry.preferred.retain(|t| *t != moving.from);
        entry.preferred.iter_mut().filter(|t| **t == moving.to).for_each(|t| *t = stays);
        self.moving.remove(&id);
        if moving.retiring && stays == moving.from {
            self.take_back(stays);
        }
        self.dirty.insert(id);
        let has_failed = self.is_lost(goes);
        if let Some(node) = self.bury(goes, work) {
            if goes == moving.to && !has_failed {
                work.note(format!("{id}: {stays} has returned, so its rebuild is cancelled"));
            } else if goes == moving.to {
                self.failed_moves.insert((id, node), self.now);
                work.note(format!("{id}: cannot resync {goes} on {node}; {stays} stays in the chain"));
            } else {
                work.note(format!("{id}: {stays} has replaced {goes}"));
                if moving.cause.kind() == Cause::Rebuild {
                    self.rejoin_later(node, work);
                }
            }
        }
        self.adopt(next, work);
    }

    /// The target has been taken out of its chain for good. Returns its node.
    pub(crate) fn bury(&mut self, target: TargetId, work: &mut Work) -> Option<NodeId> {
        self.taken_back.remove(&target);
        self.out_since.remove(&target);
        let (node, _) = self.owners.remove(&target)?;
        self.graves.insert(target, (node, self.routing_version));
        work.buried.insert(target);
        work.writes.insert(Write::Grave(target));
        Some(node)
    }

    /// The new target will not be filled: its node is dead or its disk refuses.
    fn is_lost(&self, target: TargetId) -> bool {
        let Some((owner, _)) = self.owners.get(&target) else { return true };
        let is_alive = self.nodes.get(owner).is_some_and(|n| n.alive && n.fault.is_none());
        let refuses = |s: &crate::TargetStatus| s.local == LocalState::Offline && !s.reason.is_empty();
        !is_alive || self.target_status(target).is_some_and(refuses)
    }
}
