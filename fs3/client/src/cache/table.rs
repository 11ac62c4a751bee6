//! The cached inodes, their leases and the memory limit.

use super::MAX_SIBLINGS;
use super::listing::{Listing, Slot};
use firefly_proto::meta::{Inode, Small};
use firefly_types::Nanos;
use prost::Message;
use std::collections::HashMap;

/// Memory of a node outside its own allocation.
const OVERHEAD_BYTES: usize = 128;

/// Everything that is cached under the lease on one inode.
#[derive(Default)]
pub(super) struct Node {
    /// The end of the lease without renewals.
    pub(super) until: Nanos,
    /// 0: polls do not renew the lease.
    pub(super) generation: u64,
    /// `None` after a change by this client.
    pub(super) attr: Option<Inode>,
    /// This client has changed an entry of the directory on the server. Owner and mode still hold.
    pub(super) has_stale_times: bool,
    pub(super) inline_data: Option<Small>,
    /// The directory and the name under which an inline file or a directory was listed.
    pub(super) listed_as: Option<(u64, Vec<u8>)>,
    /// The directory and the delegation under which this client created the file, until it is opened again or changed on
    /// the server.
    pub(super) private_to: Option<(u64, u64)>,
    pub(super) listing: Listing,
    /// The cache's clock when the listing last lost a name. Older pages must not be merged.
    pub(super) listed_since: u64,
}

impl Node {
    pub(super) fn new(attr: Inode, (until, generation): (Nanos, u64), listed_since: u64) -> Self {
        Self { until, generation, attr: Some(attr), listed_since, ..Self::default() }
    }

    fn bytes(&self) -> usize {
        // Numbers take up to four times their encoded size.
        let attr = self.attr.as_ref().map_or(0, |attr| {
            let layout = attr.layout.as_ref().map_or(0, |layout| 4 * layout.chains.len());
            let has_lists = !attr.shares.is_empty() || attr.has_holes || !attr.symlink_target.is_empty();
            layout + if has_lists { 4 * attr.encoded_len() } else { 0 }
        });
        let data = self.inline_data.as_ref().map_or(0, |small| small.data.len());
        let name = self.listed_as.as_ref().map_or(0, |(_, name)| name.len());
        size_of::<Self>() + OVERHEAD_BYTES + attr + data + name + self.listing.bytes()
    }
}

/// The last renewal of all leases.
#[derive(Clone, Copy, Default)]
pub(super) struct Renewal {
    pub(super) until: Nanos,
    pub(super) oldest_generation: u64,
    /// The server may stop recalling leases from this client then.
    pub(super) active_until: Nanos,
}

impl Renewal {
    /// The end of the node's lease.
    pub(super) fn end(self, node: &Node) -> Nanos {
        let is_renewed = node.generation >= self.oldest_generation.max(1);
        self.active_until.min(if is_renewed { node.until.max(self.until) } else { node.until })
    }
}

/// Two segments of half the limit each. A used node moves to the young one, and the old one is dropped whole.
#[derive(Default)]
pub(super) struct Table {
    young: HashMap<u64, Box<Node>>,
    old: HashMap<u64, Box<Node>>,
    young_bytes: usize,
    pub(super) limit: usize,
    pub(super) renewal: Renewal,
}

impl Table {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// The node, if its lease holds.
    pub(super) fn peek(&self, id: u64, now: Nanos) -> Option<&Node> {
        let node = self.young.get(&id).or_else(|| self.old.get(&id))?;
        (now < self.renewal.end(node)).then_some(node)
    }

    /// The directory in which the inode was listed, and the other entries from there on, wrapping around.
    pub(super) fn siblings(&self, id: u64, now: Nanos) -> Option<(u64, impl Iterator<Item = Slot>)> {
        let (dir, name) = self.peek(id, now)?.listed_as.as_ref()?;
        Some((*dir, self.peek(*dir, now)?.listing.around(name).take(MAX_SIBLINGS)))
    }

    /// As [`Table::peek`], and counts as a use.
    pub(super) fn get(&mut self, id: u64, now: Nanos) -> Option<&Node> {
        self.peek(id, now)?;
        if let Some(node) = self.old.remove(&id) {
            self.insert(id, node);
        }
        self.peek(id, now)
    }

    /// Modifies the node, whether its lease holds or not: a late renewal revives it.
    pub(super) fn update(&mut self, id: u64, change: impl FnOnce(&mut Node)) {
        if let Some(mut node) = self.remove(id) {
            change(&mut node);
            self.insert(id, node);
        }
    }

    pub(super) fn insert(&mut self, id: u64, node: Box<Node>) {
        self.remove(id);
        let bytes = node.bytes();
        // A larger listing would displace everything else each time that it is used.
        if bytes > self.limit / 4 {
            return;
        }
        if self.young_bytes + bytes > self.limit / 2 {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += bytes;
        self.young.insert(id, node);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<Node>> {
        let young = self.young.remove(&id).inspect(|node| self.young_bytes -= node.bytes());
        young.or_else(|| self.old.remove(&id))
    }

    pub(super) fn clear(&mut self) {
        *self = Self { renewal: self.renewal, ..Self::new(self.limit) };
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.young.values().chain(self.old.values()).map(|node| node.bytes()).sum()
    }
}
