//! This client's own changes, for which the server sends no recall.
//!
//! * A change that is sent to the server drops what it affects, and *pins* those inodes until its reply. Other
//!   nodes may see the change first, so this one must not cache the old state meanwhile. The reply names all
//!   inodes that were touched.
//! * A deferred change is applied to the cache, which is then ahead of the server. It pins its inodes until it
//!   is committed.

use super::listing::Listing;
use super::sharing::Sharing;
use super::table::Node;
use super::{MetaCache, Slot, State};
use crate::{Credentials, clock};
use firefly_proto::meta::{Inode, InodeKind, Time};
use firefly_types::{Nanos, lock};
use fs3_core::leases::LEASE;
use fs3_core::new_inode::S_ISVTX;
use std::sync::MutexGuard;
use std::time::Duration;

/// No request that was abandoned reaches the server after this time.
const MAX_IN_FLIGHT_TIME: Duration = Duration::from_secs(120);

/// The changes that keep replies about an inode out of the cache.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Pins {
    deferred: u32,
    pub(super) in_flight: u32,
}

/// What a change may affect.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// Only sessions.
    Nothing,
    /// The attributes and data of these inodes.
    Inodes(&'a [u64]),
    /// A new entry, and the attributes of the inode that it links, if any.
    NewName((u64, &'a [u8]), Option<u64>),
    /// These entries, and the inodes that they refer to.
    Names(&'a [(u64, &'a [u8])]),
    /// Anything.
    Unknown,
}

/// A change in flight. Dropping it unfinished means that its result is unknown.
pub(crate) struct InFlight {
    cache: MetaCache,
    pinned: Vec<u64>,
    /// The cache's clock when the change began.
    clock: u64,
    is_unscoped: bool,
    is_finished: bool,
    /// Files that may lose a name and have handles that the server does not know.
    pub(crate) open: Vec<u64>,
}

impl InFlight {
    /// The change was refused, and has modified nothing.
    pub(crate) fn refused(mut self) {
        self.is_finished = true;
    }

    /// Replaces the attributes that the change has dropped, unless anything else has happened to the inode since.
    pub(crate) fn restore_attributes(&self, attr: &Inode) {
        let (mut state, id) = (lock(&self.cache.0), attr.inode_id);
        let is_only_change = state.pins.get(&id) == Some(&Pins { deferred: 0, in_flight: 1 });
        if is_only_change && state.is_unchanged_since(id, self.clock) && super::is_cacheable(attr) {
            state.set_attributes(Inode { small: None, ..attr.clone() });
        }
    }

    /// The change was committed. `touched` is `None` if the reply does not name the inodes.
    pub(crate) fn committed(mut self, touched: Option<&[u64]>) {
        self.cache.remove_touched(touched, |id| self.pinned.contains(&id));
        self.is_finished = true;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = lock(&self.cache.0);
        state.unscoped_changes -= u32::from(self.is_unscoped);
        for id in &self.pinned {
            state.unpin(*id, |pins| &mut pins.in_flight);
            let clock = state.clock;
            state.table.update(*id, |node| node.listed_since = clock);
        }
        if !self.is_finished {
            state.clear();
            state.in_doubt_until = clock::now().after(MAX_IN_FLIGHT_TIME);
        }
        state.change_ended.notify_waiters();
    }
}

/// The inodes of a deferred change that is not committed yet.
pub(crate) struct Pinned {
    cache: MetaCache,
    ids: Vec<u64>,
    /// The last so many of them are the directories that it changes.
    directories: usize,
    /// A file whose cached attributes lack the version that the commit gives it.
    edited_file: Option<u64>,
}

impl Pinned {
    pub(crate) fn ids(&self) -> &[u64] {
        &self.ids
    }

    pub(crate) fn directories(&self) -> &[u64] {
        &self.ids[self.ids.len() - self.directories..]
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let mut state = lock(&self.cache.0);
        self.ids.iter().for_each(|id| state.unpin(*id, |pins| &mut pins.deferred));
        self.edited_file.into_iter().for_each(|id| state.remove(id));
    }
}

impl State {
    fn unpin(&mut self, id: u64, counter: impl Fn(&mut Pins) -> &mut u32) {
        self.note_change(id);
        let pins = self.pins.entry(id).or_default();
        *counter(pins) -= 1;
        if *pins == Pins::default() {
            self.pins.remove(&id);
        }
    }

    fn set_attributes(&mut self, attr: Inode) {
        self.table.update(attr.inode_id, |node| node.attr = Some(self.packer.pack(attr)));
    }

    fn drop_attributes(&mut self, id: u64) {
        self.note_change(id);
        self.sharing.remove(&id);
        self.table.update(id, |node| (node.attr, node.inline_data, node.private_to) = (None, None, None));
    }

    fn drop_name(&mut self, dir: u64, name: &[u8]) {
        self.table.update(dir, |node| {
            node.listing_mut().set(name, Slot::Unknown);
            node.has_stale_times = true;
        });
    }
}

impl MetaCache {
    /// Call it before a change is sent. `None`: it affects nothing that is cached.
    pub(crate) fn begin_change(&self, scope: Scope<'_>) -> Option<InFlight> {
        let (mut state, now) = (lock(&self.0), clock::now());
        let (mut pinned, mut is_unscoped, mut may_remove) = (Vec::new(), false, false);
        match scope {
            Scope::Nothing => return None,
            Scope::Inodes(ids) => {
                ids.iter().for_each(|id| state.drop_attributes(*id));
                pinned.extend(ids);
            }
            Scope::NewName((dir, name), linked) => {
                state.drop_name(dir, name);
                linked.into_iter().for_each(|id| state.drop_attributes(id));
                pinned.extend(linked.into_iter().chain([dir]));
            }
            Scope::Names(names) => {
                for (dir, name) in names {
                    match state.node(*dir, now).map_or(Slot::Unknown, |node| node.listing().get(name)) {
                        Slot::Entry(id, _) => {
                            state.remove(id);
                            pinned.push(id);
                        }
                        Slot::Absent => {}
                        Slot::Unknown => is_unscoped = true,
                    }
                    state.drop_name(*dir, name);
                    pinned.push(*dir);
                }
                may_remove = true;
            }
            Scope::Unknown => (is_unscoped, may_remove) = (true, true),
        }
        pinned.iter().for_each(|id| state.pins.entry(*id).or_default().in_flight += 1);
        state.unscoped_changes += u32::from(is_unscoped);
        let open = match (may_remove, is_unscoped) {
            (false, _) => Vec::new(),
            (true, false) => pinned.iter().copied().filter(|id| state.open.contains_key(id)).collect(),
            (true, true) => state.open.keys().copied().collect(),
        };
        Some(InFlight {
            cache: self.clone(),
            pinned,
            clock: state.clock,
            is_unscoped,
            is_finished: false,
            open,
        })
    }

    /// Waits until no change in flight keeps the directory's entries out of the cache.
    pub(crate) async fn wait_for_changes(&self, dir: u64) {
        let change_ended = lock(&self.0).change_ended.clone();
        let is_changing = |state: &State| {
            state.unscoped_changes > 0 || state.pins.get(&dir).is_some_and(|pins| pins.in_flight > 0)
        };
        loop {
            let ended = change_ended.notified();
            if !is_changing(&lock(&self.0)) {
                return;
            }
            ended.await;
        }
    }

    /// Drops the inodes that a change has touched, or all if they are not known.
    pub(crate) fn remove_touched(&self, touched: Option<&[u64]>, is_current: impl Fn(u64) -> bool) {
        let mut state = lock(&self.0);
        match touched {
            Some(ids) => ids.iter().filter(|id| !is_current(**id)).for_each(|id| state.remove(*id)),
            None => state.clear(),
        }
    }

    /// Drops everything, because a deferred change was lost.
    pub(crate) fn clear(&self) {
        lock(&self.0).clear();
    }

    /// Drops attributes that this client has derived itself.
    pub(crate) fn drop_attributes(&self, id: u64) {
        lock(&self.0).drop_attributes(id);
    }

    /// Caches a file whose deferred create was just committed, unless anything has happened to it since.
    pub(crate) fn insert_created(&self, attr: Inode) {
        let state = &mut *lock(&self.0);
        state.table.update(attr.inode_id, |node| {
            if node.private_to.is_some() && attr.lease_ms > 0 {
                node.attr = Some(state.packer.pack(attr));
            }
        });
    }

    /// The directory and the delegation of a file that may be [private](crate::delegation).
    pub(crate) fn private_to(&self, id: u64) -> Option<(u64, u64)> {
        lock(&self.0).node(id, clock::now())?.private_to
    }

    /// Call it before a file is opened, because the new handle could miss a deferred change.
    pub(crate) fn end_privacy(&self, id: u64) {
        lock(&self.0).table.update(id, |node| node.private_to = None);
    }

    /// Whether the inode has a deferred change that is not committed.
    pub(crate) fn has_deferred(&self, id: u64) -> bool {
        lock(&self.0).pins.get(&id).is_some_and(|pins| pins.deferred > 0)
    }

    /// Begins a deferred change of a directory in which `who` certainly has these rights.
    pub(crate) fn edit(&self, who: &Credentials, dir: u64, rights: u32) -> Option<Edit<'_>> {
        let (mut state, now) = (lock(&self.0), clock::now());
        let attr = state.directory(who, dir, rights, now)?.attr()?;
        let time = time_of_change(&attr, clock::wall_time())?;
        Some(Edit {
            cache: self,
            state,
            now,
            dir: attr,
            other_dir: None,
            edited_file: None,
            time,
            pinned: Vec::new(),
        })
    }
}

/// Clocks differ, and a directory's times must not go backwards. If they are far ahead, one of two clocks is wrong. The
/// change is not deferred then, so that the server's clock decides.
fn time_of_change(dir: &Inode, now: Time) -> Option<Time> {
    let last = dir.ctime.unwrap_or_default();
    (!clock::is_far_ahead(&last, &now)).then(|| std::cmp::max_by_key(last, now, clock::sort_key))
}

/// A deferred change in one or two directories. The cache is locked meanwhile.
pub(crate) struct Edit<'a> {
    cache: &'a MetaCache,
    state: MutexGuard<'a, State>,
    now: Nanos,
    /// The directory's attributes. [`Edit::finish`] stores them.
    pub(crate) dir: Inode,
    other_dir: Option<Inode>,
    edited_file: Option<u64>,
    /// The time of the change.
    pub(crate) time: Time,
    pinned: Vec<u64>,
}

impl Edit<'_> {
    pub(crate) fn entry(&self, name: &[u8]) -> Slot {
        self.state
            .table
            .peek(self.dir.inode_id, self.now)
            .map_or(Slot::Unknown, |node| node.listing().get(name))
    }

    /// Whether all of [`Edit::dir`] is current.
    pub(crate) fn has_current_times(&self) -> bool {
        self.state.table.peek(self.dir.inode_id, self.now).is_some_and(|node| !node.has_stale_times)
    }

    /// Whether `who` may certainly remove or replace the entry of this inode, and nothing else depends on it.
    pub(crate) fn may_remove(&self, who: &Credentials, id: u64) -> bool {
        const MAX_DEFERRED_EXTENTS: usize = 16;
        const MAX_DEFERRED_HOLES: usize = 256;
        let attr = self.state.table.peek(id, self.now).and_then(|node| node.attr());
        // A batch is one transaction, which has records for each extent of a file and for its version in a snapshot.
        if attr.as_ref().is_some_and(|attr| {
            attr.shares.len() > MAX_DEFERRED_EXTENTS
                || attr.hole_map.as_ref().is_some_and(|holes| holes.bounds.len() > 2 * MAX_DEFERRED_HOLES)
        }) {
            return false;
        }
        let owner = attr.map(|attr| attr.uid);
        let is_allowed =
            self.dir.mode & S_ISVTX == 0 || [Some(0), Some(self.dir.uid), owner].contains(&Some(who.uid));
        let is_changing = self.state.pins.get(&id).is_some_and(|pins| pins.in_flight > 0);
        is_allowed && !is_changing && !self.state.open.contains_key(&id)
    }

    /// As [`MetaCache::private_to`].
    pub(crate) fn private_to(&self, id: u64) -> Option<(u64, u64)> {
        self.state.table.peek(id, self.now)?.private_to
    }

    pub(crate) fn sharing(&self, id: u64) -> Option<Sharing> {
        self.state.sharing.get(&id).copied()
    }

    /// Records that an inode which this change has created or renamed is unshared.
    pub(crate) fn set_unshared(&mut self, id: u64) {
        self.state.sharing.insert(id, Sharing { is_unshared: true, at: self.now });
    }

    /// Whether a subdirectory is known to be empty.
    pub(crate) fn is_empty(&self, id: u64) -> bool {
        self.state.table.peek(id, self.now).is_some_and(|node| node.listing().is_empty())
    }

    /// Adds, replaces or removes an entry. The inode that it referred to is dropped.
    pub(crate) fn set_entry(&mut self, name: &[u8], slot: Slot) {
        let is_directory = |slot| u32::from(matches!(slot, Slot::Entry(_, InodeKind::Directory)));
        let before = self.entry(name);
        self.dir.nlink = (self.dir.nlink + is_directory(slot)).saturating_sub(is_directory(before));
        (self.dir.mtime, self.dir.ctime) = (Some(self.time), Some(self.time));
        self.state.table.update(self.dir.inode_id, |node| node.listing_mut().set(name, slot));
        for slot in [before, slot] {
            if let Slot::Entry(id, _) = slot {
                self.state.remove(id);
                self.pinned.push(id);
            }
        }
    }

    /// Caches a new directory or symbolic link. The server grants its lease with the commit.
    pub(crate) fn add_inode(&mut self, attr: &Inode) {
        let lease = self.state.lease(self.state.generation, self.now.after(LEASE), self.now);
        let mut node = Node::new(self.state.packer.pack(attr.clone()), lease, self.state.clock);
        if attr.kind() == InodeKind::Directory {
            *node.listing_mut() = Listing::empty();
        }
        self.state.table.insert(attr.inode_id, Box::new(node));
    }

    /// Records a new file. A recall removes the record, so [`MetaCache::insert_created`] misses none.
    pub(crate) fn add_file(&mut self, inode_id: u64, session: u64) {
        self.add_inode(&Inode { inode_id, ..Inode::default() });
        let private_to = Some((self.dir.inode_id, session));
        self.state.table.update(inode_id, |node| (node.attr, node.private_to) = (None, private_to));
    }

    /// The attributes of a file that is still private.
    pub(crate) fn private_file(&mut self, id: u64) -> Option<Inode> {
        self.state.table.peek(id, self.now)?.private_to?;
        self.state.attributes(id, self.now)
    }

    /// Changes the attributes of a private file.
    pub(crate) fn set_file(&mut self, attr: Inode) {
        self.pinned.push(attr.inode_id);
        self.edited_file = Some(attr.inode_id);
        self.state.set_attributes(attr);
    }

    /// Continues in a second directory, whose entries `who` may certainly change.
    pub(crate) fn add_directory(&mut self, who: &Credentials, id: u64) -> Option<()> {
        let rights = Credentials::WRITE | Credentials::EXECUTE;
        let dir = self.state.directory(who, id, rights, self.now)?.attr()?;
        self.time = time_of_change(&dir, self.time)?;
        self.other_dir = Some(std::mem::replace(&mut self.dir, dir));
        Some(())
    }

    /// Continues in the other directory, if there are two.
    pub(crate) fn swap_directories(&mut self) {
        self.other_dir.iter_mut().for_each(|other| std::mem::swap(&mut self.dir, other));
    }

    /// Ends the change. Keep the result until the change is committed.
    pub(crate) fn finish(self) -> Pinned {
        let Self { cache, mut state, dir, other_dir, edited_file, mut pinned, .. } = self;
        let directories = 1 + usize::from(other_dir.is_some());
        for dir in other_dir.into_iter().chain([dir]) {
            pinned.push(dir.inode_id);
            state.set_attributes(dir);
        }
        pinned.iter().for_each(|id| state.pins.entry(*id).or_default().deferred += 1);
        Pinned { cache: cache.clone(), ids: pinned, directories, edited_file }
    }
}
