//! The decisions of members that have no data: whether to found a group, to join one, or to wait.
//!
//! Silence decides nothing. An empty member cannot tell a new cluster from one whose other machines are switched off.

use crate::members::FIRST;

/// What a member does when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// It continues with its data.
    Open,
    /// It creates a new group.
    Found,
    /// It creates nothing until it is ordered to found a group, or is added to one.
    Wait,
}

/// `is_ordered`: an operator has ordered the founding of a group.
pub fn start(id: u64, has_store: bool, is_ordered: bool) -> Start {
    match (has_store, is_ordered && id == FIRST) {
        (true, _) => Start::Open,
        (false, true) => Start::Found,
        (false, false) => Start::Wait,
    }
}

/// What an empty member does when a member of a group contacts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The group is adding it.
    Join,
    /// The group counts on data that it has lost. Its vote could elect a leader that lacks acknowledged commits.
    Lost,
    /// The log begins with member 1 as the only voter, so a new member 1 could lead alone while it replays that.
    ReservedId,
    /// The contact proves nothing.
    Wait,
}

/// `votes` is how the contacting member lists member `id`, if at all. `leads`: the contacting member is the leader.
pub fn admission(id: u64, votes: Option<bool>, leads: bool) -> Admission {
    match votes {
        Some(true) => Admission::Lost,
        Some(false) if id == FIRST => Admission::ReservedId,
        Some(false) if leads => Admission::Join,
        _ => Admission::Wait,
    }
}

/// A member's reply to the question whether it has data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It does not respond.
    Silent,
    /// It has no data.
    Empty,
    /// It has data, even if it cannot open them.
    HasData,
}

/// Why `ff store add` does not found a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The member at this index has data, so the group exists.
    HasData(usize),
    /// The member at this index does not respond, and may have data.
    Silent(usize),
    /// There is a record of an earlier founding.
    FoundedBefore,
    /// Only one member is known, and it may be a reinstalled member of a larger group.
    Alone,
}

/// Whether `ff store add` may found a group, given every member that any configuration names.
pub fn may_found(members: &[Presence], is_founded_before: bool) -> Result<(), Obstacle> {
    let find = |wanted| members.iter().position(|presence| *presence == wanted);
    match (find(Presence::HasData), find(Presence::Silent)) {
        (Some(index), _) => Err(Obstacle::HasData(index)),
        (None, Some(index)) => Err(Obstacle::Silent(index)),
        _ if is_founded_before => Err(Obstacle::FoundedBefore),
        _ if members.len() < 2 => Err(Obstacle::Alone),
        _ => Ok(()),
    }
}
