//! The metadata cache: attributes, directory listings, absent names, link targets and inline data.
//!
//! * **Grants:** nothing of its own. An entry is valid under its inode's [lease](crate::lease), and a name under its
//!   directory's.
//! * **Expires:** with the lease. Each poll renews all leases, so an unchanged inode stays cached until it is evicted.
//! * **Recalled by:** another client's change. This client's own changes are in [`changes`].
//! * **Failover:** empties the cache, as does an expiry of the client.
//!
//! A reply is cached only if nothing has happened to its inode since the request was sent.
//! Any entry may be dropped at any time. A miss commits the deferred changes and asks the server.

pub(crate) mod changes;
mod fetch;
mod listing;
mod packed;
mod prefetch;
mod sharing;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use listing::Slot;

use crate::{Credentials, clock};
use changes::Pins;
use firefly_proto::meta::{Inode, InodeKind, ReadDirReply, ReadInlineReply, Small, WatchReply};
use firefly_types::{Nanos, lock};
use fs3_core::leases::LEASE;
use packed::Packer;
use prefetch::Prefetch;
use sharing::Sharing;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use table::{Node, Renewal, Table};
use tokio::sync::Notify;

/// Changes that are remembered. Forgetting them only keeps the replies in flight out of the cache.
const MAX_CHANGES: usize = 16_384;

/// Entries that one miss examines to choose what to prefetch.
const MAX_SIBLINGS: usize = 512;

#[derive(Clone, Default)]
pub(crate) struct MetaCache(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    table: Table,
    packer: Packer,
    prefetch: Prefetch,
    /// The lowest generation of leases that the server grants from now on.
    generation: u64,
    /// Counts changes.
    clock: u64,
    /// The clock of each inode's last change.
    changed: HashMap<u64, u64>,
    /// Any inode may have changed up to this clock.
    floor: u64,
    pins: HashMap<u64, Pins>,
    change_ended: Arc<Notify>,
    /// Changes in flight that may affect any inode.
    unscoped_changes: u32,
    /// A change with an unknown result may commit until then, and nothing would report it. So no new entry is
    /// renewed.
    in_doubt_until: Nanos,
    /// Handles that were opened without a request and have no session yet, by inode.
    open: HashMap<u64, u32>,
    sharing: HashMap<u64, Sharing>,
}

/// The moment before a request is sent.
#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    clock: u64,
    at: Nanos,
}

/// The result of a lookup.
pub(crate) enum Lookup {
    Found(Box<Inode>),
    Absent,
    /// The entry's inode is known, and its attributes are not.
    Entry(u64),
    Miss,
}

/// A handle that the server does not know. It must hear of it before the file is removed.
pub(crate) struct OpenUnderLease {
    cache: MetaCache,
    id: u64,
}

impl Drop for OpenUnderLease {
    fn drop(&mut self) {
        let open = &mut lock(&self.cache.0).open;
        let count = open.entry(self.id).or_insert(1);
        *count -= 1;
        if *count == 0 {
            open.remove(&self.id);
        }
    }
}

/// The server removes a file without a name when its last session ends, and recalls nothing.
fn is_cacheable(attr: &Inode) -> bool {
    attr.lease_ms > 0 && attr.nlink > 0
}

impl State {
    fn node(&mut self, id: u64, now: Nanos) -> Option<&Node> {
        if self.unscoped_changes > 0 { None } else { self.table.get(id, now) }
    }

    /// The attributes, with the remaining lease time.
    fn attributes(&mut self, id: u64, now: Nanos) -> Option<Inode> {
        let renewal = self.table.renewal;
        let node = self.node(id, now).filter(|node| !node.has_stale_times)?;
        let lease_ms = renewal.end(node).since(now).min(LEASE).as_millis() as u32;
        let attr = node.attr().filter(|_| lease_ms > 0)?;
        Some(Inode { lease_ms, lease_generation: node.generation, ..attr })
    }

    /// A directory in which `who` certainly has these rights.
    fn directory(&mut self, who: &Credentials, dir: u64, rights: u32, now: Nanos) -> Option<&Node> {
        let is_allowed =
            |node: &&Node| who.uid == 0 || node.attr().is_some_and(|attr| who.may(&attr, rights));
        self.node(dir, now).filter(is_allowed)
    }

    fn note_change(&mut self, id: u64) {
        self.clock += 1;
        if self.changed.len() >= MAX_CHANGES {
            self.changed.clear();
            self.floor = self.clock;
        }
        self.changed.insert(id, self.clock);
    }

    fn remove(&mut self, id: u64) {
        self.note_change(id);
        self.table.remove(id);
        self.sharing.remove(&id);
    }

    fn clear(&mut self) {
        self.clock += 1;
        self.floor = self.clock;
        self.changed.clear();
        self.sharing.clear();
        self.table.reset(self.table.limit());
    }

    fn is_unchanged_since(&self, id: u64, clock: u64) -> bool {
        self.changed.get(&id).copied().unwrap_or(0).max(self.floor) <= clock && self.unscoped_changes == 0
    }

    /// Whether a reply to a request from that moment shows the inode as this client's programs must see it.
    fn is_current(&self, id: u64, stamp: Stamp) -> bool {
        self.is_unchanged_since(id, stamp.clock) && !self.pins.contains_key(&id)
    }

    fn lease(&self, generation: u64, until: Nanos, now: Nanos) -> (Nanos, u64) {
        (until, if now < self.in_doubt_until { 0 } else { generation })
    }

    fn insert(&mut self, attr: &Inode, stamp: Stamp, now: Nanos) {
        let id = attr.inode_id;
        // Some requests move a file's data, and no recall tells their own client.
        let is_older = |known: Inode| known.kind() == InodeKind::File && known.version < attr.version;
        if self.table.peek(id, now).is_some_and(|node| node.attr().is_some_and(is_older)) {
            self.remove(id);
        } else if self.pins.get(&id).is_some_and(|pins| pins.in_flight > 0) {
            // This reply may be newer than that of the change.
            self.note_change(id);
        }
        if !is_cacheable(attr) || !self.is_current(id, stamp) {
            return;
        }
        let mut bare = attr.clone();
        let inline_data = bare.small.take().map(Box::new);
        let bare = self.packer.pack(bare);
        // A lease that has lapsed may have been recalled, so a new one must not revive what was cached under it.
        if self.table.peek(id, now).is_none() {
            let until = stamp.at.after(Duration::from_millis(attr.lease_ms.into()));
            let mut node = Node::new(bare, self.lease(attr.lease_generation, until, now), stamp.clock);
            node.inline_data = inline_data;
            return self.table.insert(id, Box::new(node));
        }
        self.table.update(id, |node| {
            (node.attr, node.has_stale_times) = (Some(bare), false);
            node.inline_data = inline_data.or(node.inline_data.take());
        });
    }
}

impl MetaCache {
    /// The memory limit in bytes.
    pub(crate) fn limit(&self) -> usize {
        lock(&self.0).table.limit()
    }

    pub(crate) fn set_limit(&self, bytes: usize) {
        let mut state = lock(&self.0);
        state.clear();
        state.table.reset(bytes);
    }

    /// Call it before sending a request whose reply may be cached.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { clock: lock(&self.0).clock, at: clock::now() }
    }

    /// Applies the reply to a poll that was sent at `sent`: its recalls, and then the renewal of what remains.
    pub(crate) fn renew(&self, sent: Nanos, reply: &WatchReply) {
        let mut state = lock(&self.0);
        reply.recalls.iter().filter(|recall| !recall.look).for_each(|recall| state.remove(recall.inode_id));
        if (1..reply.generation).contains(&std::mem::replace(&mut state.generation, reply.generation)) {
            state.table.note_loss(sent);
        }
        let (known, after) =
            (&mut state.table.renewal, |ms: u32| sent.after(Duration::from_millis(ms.into())));
        known.active_until = after(reply.presence_ms);
        if let Some(renewal) = reply.renewal {
            (known.until, known.oldest_generation) = (after(renewal.lease_ms), renewal.oldest_generation);
        }
    }

    /// Drops everything, because the server no longer knows this client's leases.
    pub(crate) fn reset(&self) {
        let mut state = lock(&self.0);
        state.clear();
        (state.table.renewal, state.generation) = (Renewal::default(), 0);
    }

    /// The attributes of an inode, with the remaining lease time.
    pub(crate) fn attributes(&self, id: u64) -> Option<Inode> {
        lock(&self.0).attributes(id, clock::now())
    }

    /// What a name refers to.
    pub(crate) fn entry(&self, dir: u64, name: &[u8]) -> Slot {
        lock(&self.0).node(dir, clock::now()).map_or(Slot::Unknown, |node| node.listing().get(name))
    }

    /// Whether any part of the directory is cached.
    pub(crate) fn has_listing(&self, dir: u64) -> bool {
        lock(&self.0)
            .node(dir, clock::now())
            .is_some_and(|node| node.attr.is_some() && node.listing().bytes() > 0)
    }

    /// Looks a name up on behalf of `who`.
    pub(crate) fn lookup(&self, who: &Credentials, dir: u64, name: &[u8]) -> Lookup {
        let (state, now) = (&mut *lock(&self.0), clock::now());
        state.prefetch.note_lookup(dir, state.table.is_thrashing(now));
        match state.directory(who, dir, Credentials::EXECUTE, now).map(|node| node.listing().get(name)) {
            Some(Slot::Entry(id, _)) => {
                state.attributes(id, now).map_or(Lookup::Entry(id), |attr| Lookup::Found(attr.into()))
            }
            Some(Slot::Absent) => Lookup::Absent,
            Some(Slot::Unknown) | None => Lookup::Miss,
        }
    }

    /// A page of a directory. It may be shorter than the server's.
    pub(crate) fn page(
        &self,
        who: &Credentials,
        (dir, cursor): (u64, &[u8]),
        limit: usize,
        with_attributes: bool,
    ) -> Option<ReadDirReply> {
        let (mut state, now) = (lock(&self.0), clock::now());
        let node = state.directory(who, dir, Credentials::READ | Credentials::EXECUTE, now)?;
        let (parent, (mut entries, end)) = (node.attr()?.parent, node.listing().page(cursor, limit)?);
        for entry in entries.iter_mut().filter(|_| with_attributes) {
            entry.inode = Some(state.attributes(entry.inode_id, now)?);
        }
        Some(ReadDirReply { entries, end, parent, ..ReadDirReply::default() })
    }

    /// The attributes of a file that `who` may certainly open with these rights, and its inline data if they
    /// are cached.
    pub(crate) fn open(&self, who: &Credentials, id: u64, rights: u32) -> Option<(Inode, OpenUnderLease)> {
        let (state, now) = (&mut *lock(&self.0), clock::now());
        // Only a lease that polls renew keeps the file for this handle.
        let is_usable = |attr: &Inode| attr.lease_generation > 0 && attr.kind() == InodeKind::File;
        let mut attr = state.attributes(id, now).filter(|attr| is_usable(attr) && who.may(attr, rights))?;
        let node = state.table.peek(id, now)?;
        attr.small = node.inline_data.as_deref().cloned();
        let is_private = node.private_to.is_some();
        if let Some(dir) = node.listed_as.as_ref().map(|(dir, _)| *dir) {
            state.prefetch.note_open(dir, attr.length, state.table.is_thrashing(now));
        }
        if is_private {
            state.table.update(id, |node| node.private_to = None);
        }
        *state.open.entry(id).or_default() += 1;
        Some((attr, OpenUnderLease { cache: self.clone(), id }))
    }

    /// Whether the file has a handle that the server does not know.
    pub(crate) fn is_open(&self, id: u64) -> bool {
        lock(&self.0).open.contains_key(&id)
    }

    /// Caches the attributes in a reply.
    pub(crate) fn insert(&self, attr: &Inode, stamp: Stamp) {
        lock(&self.0).insert(attr, stamp, clock::now());
    }

    /// Caches a page that was requested with this cursor.
    fn insert_page(&self, (dir, cursor): (u64, &[u8]), page: &ReadDirReply, stamp: Stamp) {
        let (mut state, now) = (lock(&self.0), clock::now());
        for (entry, attr) in page.entries.iter().filter_map(|entry| Some((entry, entry.inode.as_ref()?))) {
            state.insert(attr, stamp, now);
            if attr.is_small || attr.kind() == InodeKind::Directory {
                state.table.update(attr.inode_id, |node| node.listed_as = Some((dir, entry.name[..].into())));
            }
        }
        let Some(attr) = page.directory.as_ref().filter(|attr| attr.lease_ms > 0) else { return };
        state.insert(attr, stamp, now);
        // Deferred changes affect only known names, which a page does not overwrite.
        let is_changing = state.pins.get(&dir).is_some_and(|pins| pins.in_flight > 0);
        if !is_changing && state.node(dir, now).is_some_and(|node| node.listed_since <= stamp.clock) {
            state.table.update(dir, |node| node.listing_mut().merge(cursor, &page.entries, page.end));
        }
    }

    /// The cursor and the limit of the page to fetch after a lookup has missed. `None`: only look the name up.
    fn plan_page(&self, dir: u64, name: &[u8]) -> Option<(Vec<u8>, u32)> {
        let (mut state, now) = (lock(&self.0), clock::now());
        if state.unscoped_changes > 0 {
            return None;
        }
        let (limit, is_full) = state.prefetch.entries(dir)?;
        let listing =
            state.table.peek(dir, now).map(|node| node.listing()).filter(|listing| listing.bytes() > 0);
        let Some(listing) = listing else {
            // Most directories fit in one page.
            return Some((if is_full { Vec::new() } else { listing::cursor_before(name) }, limit));
        };
        let is_cached = |slot: Slot| match slot {
            Slot::Entry(id, _) => state.table.peek(id, now).is_some_and(|node| node.attr.is_some()),
            Slot::Absent | Slot::Unknown => false,
        };
        let missing = listing.from(name).take(MAX_SIBLINGS).position(is_cached).filter(|count| *count > 0);
        Some((listing::cursor_before(name), missing.map_or(limit, |count| limit.min(count as u32))))
    }

    /// The unlisted directories that follow this one in its parent, as far as they are worth fetching with it.
    fn plan_directories(&self, dir: u64) -> Vec<u64> {
        let (state, now) = (&mut *lock(&self.0), clock::now());
        let is_unlisted = |id| state.table.peek(id, now).is_none_or(|node| node.listing().bytes() == 0);
        let Some((parent, siblings)) = state.table.siblings(dir, now).filter(|_| is_unlisted(dir)) else {
            return Vec::new();
        };
        let wanted = siblings
            .filter_map(Slot::directory)
            .filter(|id| is_unlisted(*id) && !state.pins.contains_key(id));
        wanted.take(state.prefetch.directories(parent)).collect()
    }

    /// Up to `limit` directories below `top` that `is_wanted` accepts, in the order of a recursive delete.
    pub(crate) fn descendants(&self, top: u64, limit: usize, is_wanted: impl Fn(u64) -> bool) -> Vec<u64> {
        let (state, now) = (lock(&self.0), clock::now());
        let mut stack = vec![top];
        let walk = std::iter::from_fn(|| {
            let (dir, first) = (stack.pop()?, stack.len());
            let entries = state.table.peek(dir, now).into_iter().flat_map(|node| node.listing().from(&[]));
            stack.extend(entries.take(MAX_SIBLINGS).filter_map(Slot::directory));
            stack[first..].reverse();
            Some(dir)
        });
        walk.take(4 * limit).filter(|id| is_wanted(*id)).take(limit).collect()
    }

    /// Records the outcome of a planned page. `None`: it did not answer the lookup.
    pub(crate) fn note_prefetch(&self, dir: u64, entries: Option<usize>) {
        let prefetch = &mut lock(&self.0).prefetch;
        match entries {
            Some(count) => prefetch.charge_entries(dir, count),
            None => prefetch.back_off(dir),
        }
    }

    /// The inline data of this version of the file.
    pub(crate) fn inline_data(&self, id: u64, version: u64) -> Option<Small> {
        let state = lock(&self.0);
        let node = state.table.peek(id, clock::now())?;
        node.attr().filter(|attr| attr.version == version).and(node.inline_data.as_deref().cloned())
    }

    /// The inline files that follow this one in its directory, as far as their data are worth fetching.
    fn plan_inline_data(&self, id: u64) -> Vec<u64> {
        let (state, now) = (&mut *lock(&self.0), clock::now());
        let Some((dir, siblings)) = state.table.siblings(id, now) else { return Vec::new() };
        let (limit, mut bytes, mut ids) = (state.prefetch.data_bytes(dir), 0, Vec::new());
        for slot in siblings {
            let Slot::Entry(sibling, InodeKind::File) = slot else { continue };
            let node = state.table.peek(sibling, now).filter(|node| node.inline_data.is_none());
            let attr = node.and_then(|node| node.attr()).filter(|attr| attr.is_small);
            let Some(attr) = attr.filter(|_| sibling != id && !ids.contains(&sibling)) else { continue };
            if bytes + attr.length > limit {
                break;
            }
            bytes += attr.length;
            ids.push(sibling);
        }
        state.prefetch.charge_data(dir, bytes);
        ids
    }

    /// Caches inline data. They need no lease of their own, because a version has only one content.
    fn insert_inline_data(&self, reply: ReadInlineReply) {
        let table = &mut lock(&self.0).table;
        for file in reply.files {
            table.update(file.inode_id, |node| {
                if node.attr().is_some_and(|attr| attr.version == file.version) {
                    node.inline_data = file.small.map(Box::new);
                }
            });
        }
    }
}
