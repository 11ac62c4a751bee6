//! Cluster-wide file locks: holders, wait queues and client sessions. Pure: no clock and no
//! threads.
//!
//! * [`Ranges`]: one owner's locks on one file, split and merged as POSIX requires. The client also
//!   uses it for its programs' locks.
//! * [`Table`]: the locks and wait queues of all files.
//! * [`LockServer`]: the table behind exactly-once requests, with sessions and the grace period after a
//!   restart.
//!
//! The rules:
//!
//! * Two locks conflict if their owners differ, they overlap, and one is exclusive. flock(2) and
//!   fcntl(2) locks are independent, as on a local disk.
//! * Blocked requests are served in order of arrival, so that a stream of readers cannot starve a
//!   writer. Three kinds of request bypass the queue: non-blocking ones, those whose owner holds a
//!   lock that the earlier request waits for, and [expedited](Table::expedite) ones. Programs may rely
//!   on getting a free shared lock, such as a child whose parent holds one and waits for it.
//! * A record lock that would deadlock is refused. flock(2) has no deadlock detection; it releases
//!   the old lock before it waits for the new one.

mod intervals;
mod ranges;
mod server;
mod table;
#[cfg(test)]
mod tests;

pub use ranges::Ranges;
pub use server::{Joined, LockServer, Operation, Outcome, ReclaimBounds, Rejection, RequestId};
pub use table::{ConflictingLock, Full, LockSpec, Table, Ticket, Verdict};

use firefly_types::{ClientId, InodeId};

/// Limit on locks per file and per client, counted after merging. Beyond it, requests fail with
/// ENOLCK.
pub const MAX_LOCKS: usize = 100_000;

/// The highest lockable offset; offsets are signed on Linux.
pub const LAST_BYTE: u64 = i64::MAX as u64;

/// Bytes from `first` to `last`, both included.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Range {
    /// The first byte.
    pub first: u64,
    /// The last byte.
    pub last: u64,
}

impl Range {
    /// Every byte that a file can have.
    pub const ALL: Range = Range { first: 0, last: LAST_BYTE };

    /// `None` if the range is empty or out of bounds.
    pub fn new(first: u64, last: u64) -> Option<Self> {
        (first <= last && last <= LAST_BYTE).then_some(Self { first, last })
    }

    /// Whether the ranges have a byte in common.
    pub fn overlaps(&self, other: Range) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    fn covers(&self, other: Range) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

/// The mode of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Mode {
    /// Other owners may hold shared locks.
    Shared,
    /// No other owner may hold a lock.
    Exclusive,
}

impl Mode {
    /// Whether two owners cannot hold these modes on the same byte.
    pub fn conflicts(self, other: Mode) -> bool {
        self == Mode::Exclusive || other == Mode::Exclusive
    }
}

/// The two independent kinds of lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Family {
    /// fcntl(2): byte ranges.
    Posix,
    /// flock(2): the whole file.
    Flock,
}

/// The locks of one family on one file.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct File {
    /// The file.
    pub inode: InodeId,
    /// The lock family.
    pub family: Family,
}

/// A process or an open file description, identified by its client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Owner {
    /// The client.
    pub client: ClientId,
    /// The client's number for the owner.
    pub number: u64,
}
