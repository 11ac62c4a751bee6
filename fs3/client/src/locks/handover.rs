//! Lock state for a client handover ([`crate::handover`]).

use super::{LockFamily, LockMode, LockOwner, LockRange, LockSession, Locks};
use crate::FsError;
use crate::lanes::LaneState;
use firefly_proto::meta as wire;
use prost::Message;
use std::sync::Arc;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LocksState {
    #[prost(message, repeated, tag = "1")]
    held: Vec<wire::FileLock>,
    #[prost(message, repeated, tag = "2")]
    lanes: Vec<LaneState>,
    /// 0: the client must open a session.
    #[prost(uint64, tag = "3")]
    session: u64,
    #[prost(uint64, tag = "4")]
    joins: u64,
    #[prost(uint64, tag = "5")]
    last_session: u64,
    #[prost(uint32, tag = "6")]
    lapse_ms: u32,
}

fn malformed(what: &str) -> FsError {
    FsError::protocol(&"handover state of the previous client", what)
}

impl Locks {
    /// `None`: a request is in flight.
    pub(crate) fn export(&self) -> Option<LocksState> {
        let state = self.state();
        Some(LocksState {
            held: state.to_wire(),
            lanes: self.lanes.state()?,
            session: *self.session_id.borrow(),
            joins: state.joins,
            last_session: state.last_session,
            lapse_ms: state.lapse_ms,
        })
    }

    pub(crate) fn continue_from(&self, before: &LocksState) -> Result<(), FsError> {
        self.lanes.continue_from(&before.lanes)?;
        let mut state = self.state();
        for lock in &before.held {
            let family = if lock.whole { LockFamily::Flock } else { LockFamily::Posix };
            let range =
                LockRange::new(lock.first, lock.last).ok_or_else(|| malformed("invalid lock range"))?;
            let mode = match lock.mode() {
                wire::LockMode::Shared => LockMode::Shared,
                wire::LockMode::Exclusive => LockMode::Exclusive,
                wire::LockMode::Unspecified => return Err(malformed("missing lock mode")),
            };
            let held =
                state.held.entry(LockOwner { inode: lock.inode_id, family, owner: lock.owner }).or_default();
            held.ranges.set(range, Some(mode));
            held.pid = lock.pid;
        }
        (state.joins, state.last_session, state.lapse_ms) =
            (before.joins, before.last_session, before.lapse_ms);
        self.session_id.send_replace(before.session);
        Ok(())
    }

    pub(crate) fn current_session(&self) -> Arc<LockSession> {
        self.state().session.clone()
    }

    /// Starts renewals. The inherited locks are unconfirmed until the server replies to this
    /// process.
    pub(crate) fn keep_inherited(self: &Arc<Self>) {
        if !self.state().held.is_empty() {
            self.start_renewals();
        }
    }
}
