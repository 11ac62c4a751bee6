//! What one scheduling pass leaves for the next: reservations, claims, and the shapes that did not fit.

use crate::capacity::Kept;
use crate::quota::{Held, Owner};
use firefly_types::{JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A head's claim.
#[derive(Clone, Debug)]
pub(crate) struct Reservation {
    pub(crate) job: JobId,
    pub(crate) nodes: BTreeSet<NodeId>,
    /// Jobs that must leave; those that are neither leaving nor to be displaced.
    pub(crate) waits: BTreeSet<JobId>,
    /// Jobs that are leaving.
    pub(crate) leaving: BTreeSet<JobId>,
    /// How many of its nodes each of both still holds.
    pub(crate) seats: BTreeMap<JobId, u32>,
    /// Who was on the nodes when they were chosen.
    pub(crate) present: BTreeSet<JobId>,
    /// When they were chosen.
    pub(crate) planned: Nanos,
    /// When it was last asked whether the head could displace its way.
    pub(crate) looked: Nanos,
    /// What is promised to it besides nodes: of its owner's quota, of its array's limit.
    pub(crate) owner: Owner,
    pub(crate) held: Held,
    pub(crate) array: Option<JobId>,
    /// The nodes are in several zones.
    pub(crate) crosses: bool,
    /// When all of `waits` have reached their time limits, if they have some.
    pub(crate) shadow: Option<Nanos>,
    /// Must be chosen anew.
    pub(crate) stale: bool,
    /// Whose turn it is among equals may be decided anew, too.
    pub(crate) open: bool,
}

/// Nodes that others are leaving for a job behind the head.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    pub(crate) group: String,
    /// In the order of its ranks.
    pub(crate) nodes: Vec<NodeId>,
    /// Whoever was asked has left by then, or something is wrong with its nodes.
    pub(crate) until: Nanos,
}

/// When a shape was tried in vain.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tried {
    /// As an entitled start: generation of the index, and which nodes were in reach.
    pub(crate) entitled: Option<(u64, Kept)>,
    /// As a filling start.
    pub(crate) filling: Option<(u64, Kept)>,
}

impl Tried {
    /// Whether nothing that could help has changed since.
    pub(crate) fn in_vain(&self, filling: bool, kept: Kept, generation: u64) -> bool {
        let last = if filling { self.filling } else { self.entitled };
        last.is_some_and(|(g, k)| g == generation && k >= kept)
    }
}
