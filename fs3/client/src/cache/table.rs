//! The cached inodes, their leases and the memory limit.

use super::MAX_SIBLINGS;
use super::listing::{Listing, Slot};
use super::packed::PackedAttr;
use crate::clock;
use firefly_proto::meta::{Inode, Small};
use firefly_types::Nanos;
use std::collections::HashMap;
use std::time::Duration;

/// About 300,000 files.
const DEFAULT_LIMIT_BYTES: usize = 128 << 20;

/// Memory of a node in the hash table and in the allocator.
const OVERHEAD_BYTES: usize = 56;

/// A cache that loses entries within this time of their use is too small for the work.
const MIN_RESIDENCE: Duration = Duration::from_secs(600);

/// An eviction scans one shard under the cache's lock. So its pause does not grow with the cache.
const SHARD_BYTES: usize = 16 << 20;
const MAX_SHARDS: usize = 4096;

/// Everything that is cached under the lease on one inode.
#[derive(Default)]
pub(super) struct Node {
    /// The end of the lease without renewals.
    pub(super) until: Nanos,
    /// 0: polls do not renew the lease.
    pub(super) generation: u64,
    /// `None` after a change by this client.
    pub(super) attr: Option<PackedAttr>,
    /// This client has changed an entry of the directory on the server. Owner and mode still hold.
    pub(super) has_stale_times: bool,
    pub(super) inline_data: Option<Box<Small>>,
    /// The directory and the name under which an inline file or a directory was listed.
    pub(super) listed_as: Option<(u64, Box<[u8]>)>,
    /// The directory and the delegation under which this client created the file, until it is opened again or changed on
    /// the server.
    pub(super) private_to: Option<(u64, u64)>,
    listing: Option<Box<Listing>>,
    /// The cache's clock when the listing last lost a name. Older pages must not be merged.
    pub(super) listed_since: u64,
    last_used: Nanos,
}

impl Node {
    pub(super) fn new(attr: PackedAttr, (until, generation): (Nanos, u64), listed_since: u64) -> Self {
        Self { until, generation, attr: Some(attr), listed_since, last_used: clock::now(), ..Self::default() }
    }

    pub(super) fn attr(&self) -> Option<Inode> {
        self.attr.as_ref().map(PackedAttr::unpack)
    }

    pub(super) fn listing(&self) -> &Listing {
        self.listing.as_deref().unwrap_or(const { &Listing::UNKNOWN })
    }

    pub(super) fn listing_mut(&mut self) -> &mut Listing {
        self.listing.get_or_insert_default()
    }

    fn data_bytes(&self) -> usize {
        self.inline_data.as_ref().map_or(0, |small| OVERHEAD_BYTES + small.data.len())
    }

    fn bytes(&self) -> usize {
        let attr = self.attr.as_ref().map_or(0, |attr| attr.bytes);
        let name = self.listed_as.as_ref().map_or(0, |(_, name)| name.len().max(32));
        size_of::<Self>() + OVERHEAD_BYTES + attr + self.data_bytes() + name + self.listing().bytes()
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

/// It evicts nothing below its limit, because a shuffled epoch uses all entries equally.
pub(super) struct Table {
    shards: Vec<HashMap<u64, Box<Node>>>,
    /// The shard of the last eviction.
    evicted_shard: usize,
    bytes: usize,
    limit: usize,
    pub(super) renewal: Renewal,
    /// Until then, prefetched entries are likely to be lost before their use.
    thrashing_until: Nanos,
}

impl Default for Table {
    fn default() -> Self {
        let (shards, renewal, thrashing_until) = Default::default();
        let mut table = Self { shards, evicted_shard: 0, bytes: 0, limit: 0, renewal, thrashing_until };
        table.reset(DEFAULT_LIMIT_BYTES);
        table
    }
}

impl Table {
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Drops all nodes, and sets the memory limit.
    pub(super) fn reset(&mut self, limit: usize) {
        self.shards = (0..(limit / SHARD_BYTES).clamp(1, MAX_SHARDS)).map(|_| HashMap::new()).collect();
        (self.bytes, self.limit) = (0, limit);
    }

    fn shard_of(&self, id: u64) -> usize {
        // Fibonacci hashing, because the numbers of a data set's files can have a stride.
        (id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % self.shards.len()
    }

    /// The node, if its lease holds.
    pub(super) fn peek(&self, id: u64, now: Nanos) -> Option<&Node> {
        let node = self.shards[self.shard_of(id)].get(&id)?;
        (now < self.renewal.end(node)).then_some(node)
    }

    /// The directory in which the inode was listed, and the other entries from there on, wrapping around.
    pub(super) fn siblings(&self, id: u64, now: Nanos) -> Option<(u64, impl Iterator<Item = Slot>)> {
        let (dir, name) = self.peek(id, now)?.listed_as.as_ref()?;
        Some((*dir, self.peek(*dir, now)?.listing().around(name).take(MAX_SIBLINGS)))
    }

    /// As [`Table::peek`], and counts as a use.
    pub(super) fn get(&mut self, id: u64, now: Nanos) -> Option<&Node> {
        let shard = self.shard_of(id);
        let node = self.shards[shard].get_mut(&id).filter(|node| now < self.renewal.end(node))?;
        node.last_used = now;
        Some(node)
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
            return self.note_loss(node.last_used);
        }
        while self.bytes + bytes > self.limit {
            self.evict();
        }
        self.bytes += bytes;
        let shard = self.shard_of(id);
        self.shards[shard].insert(id, node);
    }

    /// Evicts the least recently used quarter of a shard. Inline data go first if they take much of the memory, because
    /// a mount's kernel has those that were read.
    fn evict(&mut self) {
        let (count, next) = (self.shards.len(), self.evicted_shard + 1);
        self.evicted_shard = next % count;
        let nodes = &mut self.shards[self.evicted_shard];
        if nodes.is_empty() {
            return;
        }
        let data_bytes: usize = nodes.values().map(|node| node.data_bytes()).sum();
        if data_bytes > self.limit / count / 8 {
            nodes.values_mut().for_each(|node| node.inline_data = None);
            self.bytes -= data_bytes;
            return self.note_loss(clock::now());
        }
        let mut uses: Vec<_> = nodes.iter().map(|(id, node)| (node.last_used, *id)).collect();
        let newest = *uses.select_nth_unstable(nodes.len() / 4).1;
        let evicted = nodes.extract_if(|id, node| (node.last_used, *id) <= newest);
        self.bytes -= evicted.map(|(_, node)| node.bytes()).sum::<usize>();
        self.note_loss(newest.0);
    }

    /// Records that a limit of this client or of the server has cost an entry that was last used then.
    pub(super) fn note_loss(&mut self, last_used: Nanos) {
        self.thrashing_until = self.thrashing_until.max(last_used.after(MIN_RESIDENCE));
    }

    pub(super) fn is_thrashing(&self, now: Nanos) -> bool {
        now < self.thrashing_until
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Box<Node>> {
        let shard = self.shard_of(id);
        self.shards[shard].remove(&id).inspect(|node| self.bytes -= node.bytes())
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        assert_eq!(self.bytes, self.shards.iter().flatten().map(|(_, node)| node.bytes()).sum::<usize>());
        self.bytes
    }
}
