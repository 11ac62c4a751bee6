//! When a target leaves a chain that does better without it, to come back when things may have changed.
//!
//! **Its disk has no room for a write.**
//! The chain can do without this copy if enough others have room. Only the manager knows how they are,
//! so it is asked, and writers are told to try again until it has answered. Then either the copy gives
//! way, and the chain takes the write without it, or writers learn that there is no room.
//!
//! **Updates do not get from one target to the next**, though the manager hears of both: the path between
//! their servers is broken. Writers wait. The one before tells the manager, who asks one of the two to
//! stand aside.

use super::machine::{Target, error};
use super::state::{Out, Role, Successor};
use super::types::Action;
use firefly_types::{ErrorKind, Nanos, TargetId, WireError};

/// A disk that has refused writes a short while ago.
#[derive(Clone, Copy)]
pub(super) struct Full {
    /// The last refusal.
    refused: Nanos,
    /// When the manager was asked last; `None` once it has answered that this copy is needed.
    asked: Option<Nanos>,
}

impl<B: Clone> Target<B> {
    /// The answer to whoever wanted to write.
    pub(super) fn refuse_for_room(&mut self) -> WireError {
        let (now, retry) = (self.now, self.options.retry);
        let is_new = !self.is_full();
        let full = self.full.get_or_insert(Full { refused: now, asked: None });
        full.refused = now;
        if is_new || full.asked.is_some_and(|at| now.since(at) >= retry) {
            full.asked = Some(now);
            self.actions.push(Action::Full);
        }
        let is_asked = full.asked.is_some();
        match is_asked && self.may_give_way() {
            true => error(
                ErrorKind::Unavailable,
                format!(
                    "target {} is out of disk space, and its chain may continue without it; retry",
                    self.id
                ),
            ),
            false => error(ErrorKind::NoSpace, format!("target {} is out of disk space", self.id)),
        }
    }

    /// Whether its disk had no room for a write a short while ago. The manager answers to this with
    /// [`super::Event::Room`].
    pub fn is_full(&self) -> bool {
        self.full.is_some_and(|full| self.now.since(full.refused) < self.options.full)
    }

    fn may_give_way(&self) -> bool {
        let spare = |c: &super::ChainView| c.serving.len() > c.min_write_replicas.max(1) as usize;
        matches!(self.role(), Role::Serving { .. }) && self.chain.as_ref().is_some_and(spare)
    }

    /// The next target of the chain, if updates wait that have not got through to it for a while. The
    /// manager answers to this with [`super::Event::Aside`], to one of the two.
    pub fn stalled_by(&self) -> Option<TargetId> {
        let is_sent = |a: &super::state::Active<B>| {
            a.pending.as_ref().is_some_and(|p| matches!(p.out, Out::Sent(_) | Out::Failed(_)))
        };
        let is_long = self.stalled.is_some_and(|since| self.now.since(since) >= self.options.stall);
        match self.role() {
            Role::Serving { successor: Successor::Serving(next) | Successor::Syncing(next), .. }
                if is_long && self.active.values().any(is_sent) =>
            {
                Some(next)
            }
            _ => None,
        }
    }

    pub(super) fn on_aside(&mut self) {
        if self.may_give_way() || matches!(self.role(), Role::Syncing { .. }) {
            self.gave_way = true;
            self.go_offline("updates cannot get through between it and its neighbour in the chain".into());
        }
    }

    pub(super) fn on_room(&mut self, gives_way: bool) {
        if !self.is_full() {
            return;
        }
        if gives_way && self.may_give_way() {
            self.gave_way = true;
            return self
                .go_offline("its disk is full, and other replicas of its chain have free space".into());
        }
        self.full.iter_mut().for_each(|full| full.asked = None);
    }
}
