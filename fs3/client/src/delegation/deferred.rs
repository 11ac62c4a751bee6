//! Operations that the client acknowledges locally, under a directory delegation.
//!
//! Each one checks everything that the server will check, applies itself to the cache, and joins the journal. A
//! new file is sent only when it is closed or synced, so that one commit has its contents too. If anything is in
//! doubt, the operation returns `None` and goes to the server.
//!
//! As with buffered writes, a client crash loses uncommitted changes unless the directory was synced.

use super::Delegations;
use super::directories::{Directories, Held, Intent};
use super::fence::Fenced;
use super::journal::{Summary, step};
use super::new_file::{NewFile, PendingCreate};
use super::removals::is_unshared;
use crate::cache::Slot;
use crate::cache::changes::Edit;
use crate::capacity::reservations::{Resource, Scope};
use crate::request::{NewNode, is_plain_name, rename_request};
use crate::{Credentials, clock};
use firefly_proto::meta::{
    BatchStep, Inode, InodeKind, Layout, NewFileRequest, NumbersTicket, UnlinkRequest,
};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use fs3_core::leases::LEASE;
use fs3_core::new_inode::{Creator, MODE_BITS, group_and_mode};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(super) const PERMISSION_BITS: u32 = 0o777;
/// The server refuses longer targets of symbolic links.
const MAX_TARGET_BYTES: usize = 4095;
/// `RENAME_NOREPLACE`.
const NO_REPLACE: u32 = 1;
/// Longest wait for a directory's changes in flight before its entries are fetched.
const MAX_DRAIN_TIME: Duration = Duration::from_millis(20);

/// Other mounts may have cached the hidden directory of that name, and only the server can wait for them.
fn may_defer_name(name: &[u8]) -> bool {
    is_plain_name(name) && name != crate::snapshot::DIRECTORY.as_bytes()
}

/// Whether programs commonly use such a name for a lock.
fn is_lock_name(name: &[u8]) -> bool {
    let name = String::from_utf8_lossy(name).to_lowercase().replace("block", "").replace("clock", "");
    ["lock", "lck", "mutex", ".pid"].iter().any(|word| name.contains(word))
}

/// Whether a change that succeeds only if the name is free may be deferred. It can be a lock, and if this client then
/// stalls, the server gives the name to another node too. That node's first use of the directory can be this very lock.
fn may_defer_exclusive(dirs: &Directories, held: Held, (dir, name): (u64, &[u8])) -> bool {
    dirs.is_private(dir, held) && !is_lock_name(name)
}

/// A new inode in the directory, as the server will create it.
fn new_inode(edit: &Edit<'_>, who: &Credentials, inode_id: u64, kind: InodeKind, mode: u32) -> Inode {
    let (dir, time) = (&edit.dir, Some(edit.time));
    let creator = Creator { gid: who.gid, is_root: who.uid == 0, is_in_group: who.is_in(dir.gid) };
    let (gid, mode) =
        group_and_mode((dir.mode, dir.gid), &creator, kind == InodeKind::Directory, mode & !who.umask);
    Inode {
        inode_id,
        kind: kind.into(),
        mode,
        uid: who.uid,
        gid,
        nlink: 1,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        quota_id: dir.quota_id,
        ..Inode::default()
    }
}

impl Delegations {
    /// Tries a deferred operation, if this client defers any. If it fails, acquires the delegation when that is
    /// worthwhile, fetches the entries, and tries again.
    pub(crate) async fn defer<T>(
        self: &Arc<Self>,
        (dir, names): (u64, &[&[u8]]),
        intent: Intent,
        operation: impl Fn() -> Option<T>,
    ) -> Option<T> {
        let (cache, defers) = (&self.cache, self.defers_changes());
        if defers {
            if let Some(done) = operation() {
                return Some(done);
            }
            self.count(dir, intent);
        }
        // Other clients need the entries too, for `create_missing` and `unlink_seen`.
        if !self.wait(dir).await {
            return None;
        }
        for name in names {
            if is_plain_name(name) && cache.entry(dir, name) == Slot::Unknown {
                // Otherwise concurrent writers would keep the listing out of the cache for each other forever.
                let _ = tokio::time::timeout(MAX_DRAIN_TIME, cache.wait_for_changes(dir)).await;
                self.prefetch_page(dir, name).await;
            }
            if intent != Intent::Create {
                self.check_entry(dir, name).await;
            }
        }
        if defers { operation() } else { None }
    }

    /// Begins a change of the directory's entries.
    fn edit_entries(&self, dirs: &mut Directories, who: &Credentials, dir: u64) -> Option<(Held, Edit<'_>)> {
        let held = self.held(dirs, dir).filter(|_| !self.journal.is_full())?;
        Some((held, self.cache.edit(who, dir, Credentials::WRITE | Credentials::EXECUTE)?))
    }

    /// As [`Delegations::edit_entries`], for a new inode under a free name.
    fn edit_new_entry(
        &self,
        dirs: &mut Directories,
        who: &Credentials,
        (dir, name): (u64, &[u8]),
        (mode, is_exclusive): (u32, bool),
    ) -> Option<(Held, Edit<'_>)> {
        let (held, edit) = self.edit_entries(dirs, who, dir)?;
        if is_exclusive && !may_defer_exclusive(dirs, held, (dir, name)) {
            return None;
        }
        let is_valid = may_defer_name(name) && mode & !MODE_BITS == 0 && edit.entry(name) == Slot::Absent;
        let is_simple =
            held.chunk_bytes > 0 && !edit.dir.has_default_list && !self.space_grant.is_store_low();
        (is_valid && is_simple).then_some((held, edit))
    }

    fn new_file_request(
        &self,
        edit: &Edit<'_>,
        who: &Credentials,
        (name, mode): (&[u8], u32),
        held: Held,
        (inode_id, session, ticket): (u64, u64, Option<NumbersTicket>),
    ) -> NewFileRequest {
        NewFileRequest {
            caller: Some(self.connection.step_caller(who)),
            parent: edit.dir.inode_id,
            name: name.to_vec(),
            mode: mode & !who.umask,
            asked_mode: mode,
            inode_id,
            session,
            ticket,
            chunk_bytes: held.chunk_bytes,
            made: Some(edit.time),
            reserved: true,
            ..NewFileRequest::default()
        }
    }

    /// Creates a file. `open` adds it to the open files, and `handle` makes its first handle from the session number.
    pub(crate) fn create_locally<F: NewFile, T>(
        self: &Arc<Self>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        (mode, is_exclusive): (u32, bool),
        open: impl FnOnce(&Inode) -> Option<Arc<F>>,
        handle: impl FnOnce(Arc<F>, u64) -> T,
    ) -> Option<(Inode, T)> {
        let mut dirs = self.lock();
        let (held, mut edit) = self.edit_new_entry(&mut dirs, who, (parent, name), (mode, is_exclusive))?;
        let (id, session, ticket) = self.next_ids()?;
        let quota_id = edit.dir.quota_id;
        let scope = |resource| Scope { quota_id, uid: who.uid, resource };
        let attr = Inode {
            is_limited: self.reservations.may_be_limited(scope(Resource::Bytes)),
            // The server chooses the chains when it commits the create.
            layout: Some(Layout { chunk_bytes: held.chunk_bytes, chains: vec![0] }),
            ..new_inode(&edit, who, id, InodeKind::File, mode)
        };
        // Nobody else knows the number.
        let file = open(&attr)?;
        let reserved = self.reservations.reserve_create(scope(Resource::Files))?;
        // Lookups wait for the cache, and must find the file complete.
        file.begin_create(|| {
            edit.set_entry(name, Slot::Entry(id, InodeKind::File));
            edit.add_file(id, held.session);
            let request = self.new_file_request(&edit, who, (name, mode), held, (id, session, ticket));
            let pinned = Arc::new(edit.finish());
            // In this order, so that a flush which waits for the step finds the file.
            let position = self.journal.end();
            lock(&self.new_files).insert(id, (position, Arc::<F>::downgrade(&file)));
            self.journal.push_create(request, held.session, pinned.clone());
            PendingCreate { who: who.clone(), name: name.to_vec(), position, reserved, _pinned: pinned }
        });
        self.last_used.store(clock::now().0, Ordering::Relaxed);
        Some((attr, handle(file, session)))
    }

    /// Creates a directory or a symbolic link.
    pub(crate) fn make_locally(
        self: &Arc<Self>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        node: &NewNode,
    ) -> Option<Inode> {
        let is_valid = match node.kind {
            InodeKind::Directory => node.symlink.is_empty(),
            InodeKind::Symlink => {
                (1..=MAX_TARGET_BYTES).contains(&node.symlink.len()) && !node.symlink.contains(&0)
            }
            _ => false,
        };
        let mut dirs = self.lock();
        let (held, mut edit) =
            self.edit_new_entry(&mut dirs, who, (parent, name), (node.mode, true)).filter(|_| is_valid)?;
        // Only files carry a reservation until they are committed.
        if !self.reservations.is_unlimited(Scope {
            quota_id: edit.dir.quota_id,
            uid: who.uid,
            resource: Resource::Files,
        }) {
            return None;
        }
        let (id, session, ticket) = self.next_ids()?;
        let mut attr = new_inode(&edit, who, id, node.kind, node.mode);
        if node.kind == InodeKind::Directory {
            (attr.nlink, attr.parent, attr.layout) = (2, parent, edit.dir.layout.clone());
            dirs.inherit(held, id, session);
        } else {
            (attr.mode, attr.length) = (PERMISSION_BITS, node.symlink.len() as u64);
            attr.symlink = String::from_utf8(node.symlink.clone()).unwrap_or_default();
            attr.symlink_target.clone_from(&node.symlink);
        }
        edit.set_entry(name, Slot::Entry(id, node.kind));
        edit.add_inode(&attr);
        edit.set_unshared(id);
        let request = NewFileRequest {
            kind: node.kind.into(),
            symlink_target: node.symlink.clone(),
            ..self.new_file_request(&edit, who, (name, node.mode), held, (id, session, ticket))
        };
        let request = step(method::NEW_FILE, &request, held.session, edit.time);
        self.append(edit, request, Summary::Create(name.to_vec()));
        Some(Inode { lease_ms: LEASE.as_millis() as u32, ..attr })
    }

    /// The inode and kind of an entry that `who` may remove without a request.
    fn removable(
        &self,
        edit: &Edit<'_>,
        held: Held,
        who: &Credentials,
        name: &[u8],
    ) -> Option<(u64, InodeKind)> {
        let Slot::Entry(id, kind) = edit.entry(name) else { return None };
        self.fence.check(|| [Fenced::Name(edit.dir.inode_id, name.to_vec())]).ok()?;
        let is_committed = !lock(&self.new_files).contains_key(&id);
        (clock::now() >= held.removes_from && is_committed && edit.may_remove(who, id)).then_some((id, kind))
    }

    /// Removes a file's name, or an empty directory.
    pub(crate) fn unlink_locally(
        self: &Arc<Self>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        directory: bool,
    ) -> Option<()> {
        let mut dirs = self.lock();
        let (held, mut edit) = self.edit_entries(&mut dirs, who, parent)?;
        let (id, _) = self
            .removable(&edit, held, who, name)
            .filter(|(_, kind)| directory == (*kind == InodeKind::Directory))?;
        if directory {
            // Only its delegation keeps it empty.
            self.held(&mut dirs, id).filter(|_| edit.is_empty(id))?;
            dirs.end(id);
        } else if !is_unshared(&dirs, &edit, held, id) {
            return None;
        }
        edit.set_entry(name, Slot::Absent);
        let caller = Some(self.connection.step_caller(who));
        let request = UnlinkRequest { caller, parent, name: name.to_vec(), directory };
        let request = step(method::UNLINK, &request, held.session, edit.time);
        self.append(edit, request, Summary::Remove(name.to_vec()));
        // A file that is removed while it has a session takes one more transaction.
        self.deferred_closes.expedite_for(id);
        Some(())
    }

    /// Renames an entry. The server must check a directory that changes its parent or replaces another.
    pub(crate) fn rename_locally(
        self: &Arc<Self>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        (new_parent, new_name): (u64, &[u8]),
        flags: u32,
    ) -> Option<()> {
        let mut dirs = self.lock();
        let new_held = self
            .held(&mut dirs, new_parent)
            .filter(|_| may_defer_name(new_name) && flags & !NO_REPLACE == 0)?;
        let (held, mut edit) = self.edit_entries(&mut dirs, who, parent)?;
        let (id, kind) =
            self.removable(&edit, held, who, name).filter(|(id, _)| is_unshared(&dirs, &edit, held, *id))?;
        let is_file = kind != InodeKind::Directory;
        if (flags != 0 || !is_file) && !may_defer_exclusive(&dirs, new_held, (new_parent, new_name)) {
            return None;
        }
        if new_parent != parent {
            let quota_id = edit.dir.quota_id;
            edit.add_directory(who, new_parent).filter(|()| is_file && edit.dir.quota_id == quota_id)?;
        }
        if edit.entry(new_name) != Slot::Absent {
            let (target, target_kind) = self.removable(&edit, new_held, who, new_name)?;
            (is_file && target_kind != InodeKind::Directory && target != id && flags == 0).then_some(())?;
            is_unshared(&dirs, &edit, new_held, target).then_some(())?;
        }
        edit.set_entry(new_name, Slot::Entry(id, kind));
        edit.swap_directories();
        edit.set_entry(name, Slot::Absent);
        if !dirs.is_observed(new_parent) {
            edit.set_unshared(id);
        }
        let request =
            rename_request(self.connection.step_caller(who), (parent, name), (new_parent, new_name), flags);
        let request = BatchStep {
            new_session: new_held.session,
            ..step(method::RENAME, &request, held.session, edit.time)
        };
        self.append(edit, request, Summary::Rename(name.to_vec(), new_name.to_vec()));
        Some(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_of_locks_are_told_from_names_of_data() {
        let is_lock = |name: &str| super::is_lock_name(name.as_bytes());
        assert!(
            ["lock", "index.LOCK", ".lockdir", "LCK..tty", "server.pid", "block.lock"].map(is_lock)
                == [true; 6]
        );
        assert!(["block_0001.npy", "clock.jpg", "rapid"].map(is_lock) == [false; 3]);
    }
}
