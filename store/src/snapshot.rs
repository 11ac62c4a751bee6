//! Raft snapshots, which a leader sends to a member that lags behind its log.

use crate::data::Frozen;
use crate::machine::Position;
use crate::members::Members;
use crate::window::Window;

/// The state machine as of one log entry.
pub(crate) struct RaftSnapshot {
    pub data: Frozen,
    pub head: SnapshotHead,
}

/// Everything but the keys and values.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotHead {
    pub position: Position,
    pub members: Members,
    pub window: Window,
}
