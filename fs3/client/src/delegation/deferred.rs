//! Operations that the client acknowledges locally, under a directory delegation.
//!
//! Each one checks everything that the server will check, applies itself to the cache, and joins the journal. A
//! new file is sent only when it is closed or synced, so that one commit has its contents too. If anything is in
//! doubt, the operation returns `None` and goes to the server.
//!
//! As with buffered writes, a client crash loses uncommitted changes unless the directory was synced.

use crate::cache::Slot;
use crate::cache::changes::{Edit, Pinned};
use crate::capacity::reservations::{Resource, Scope};
use crate::data::state::DirtyAttrs;
use crate::delegation::fence::Fenced;
use crate::delegation::journal::describe_creation;
use crate::delegation::{Directories, Held, Intent};
use crate::file::File;
use crate::fs::{NewNode, OpenMode, is_plain_name, shown};
use crate::hold::Hold;
use crate::inode::OpenInode;
use crate::lease::{self, Lease};
use crate::shared::Shared;
use crate::{Credentials, FsError};
use firefly_proto::meta::{
    BatchStep, Inode, InodeKind, Layout, NewFileRequest, NumbersTicket, RenameRequest, Time, UnlinkRequest,
};
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use fs3_core::leases::LEASE;
use fs3_core::new_inode::{Creator, group_and_mode};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

pub(crate) const PERMISSION_BITS: u32 = 0o777;
const MODE_BITS: u32 = 0o7777;
/// The server refuses longer targets of symbolic links.
const MAX_TARGET_BYTES: usize = 4095;
/// `RENAME_NOREPLACE`.
const NO_REPLACE: u32 = 1;
/// Longest wait for a directory's changes in flight before its entries are fetched.
const MAX_DRAIN_TIME: Duration = Duration::from_millis(20);

/// A file's create that was acknowledged to the program and is not committed.
#[derive(Debug)]
pub(crate) struct PendingCreate {
    pub(crate) who: Credentials,
    pub(crate) name: Vec<u8>,
    /// In the journal.
    pub(crate) position: u64,
    /// The reservation that the file's inode was taken from, if a quota limits it.
    pub(crate) reserved: Option<Scope>,
    /// Lookups find the file through its pins until it has the server's attributes.
    _pinned: Arc<Pinned>,
}

pub(crate) fn step(method: u16, request: &impl Message, session: u64, time: Time) -> BatchStep {
    BatchStep {
        method: method.into(),
        request: request.encode_to_vec(),
        session,
        time: Some(time),
        ..BatchStep::default()
    }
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

impl Shared {
    /// Tries a deferred operation, if this client defers any. If it fails, acquires the delegation when that is
    /// worthwhile, fetches the entries, and tries again.
    pub(crate) async fn defer<T>(
        self: &Arc<Self>,
        (dir, names): (u64, &[&[u8]]),
        intent: Intent,
        operation: impl Fn() -> Option<T>,
    ) -> Option<T> {
        let (delegations, cache) = (&self.meta.delegations, &self.meta.cache);
        let defers = self.defers_changes.load(Ordering::Relaxed);
        if defers {
            if let Some(done) = operation() {
                return Some(done);
            }
            delegations.count(self, dir, intent);
        }
        // Other clients need the entries too, for `create_missing` and `unlink_seen`.
        if !delegations.wait(self, dir).await {
            return None;
        }
        for name in names {
            if is_plain_name(name) && cache.entry(dir, name) == Slot::Unknown {
                // Otherwise concurrent writers would keep the listing out of the cache for each other forever.
                let _ = tokio::time::timeout(MAX_DRAIN_TIME, cache.wait_for_changes(dir)).await;
                self.prefetch_page(dir, name).await;
            }
        }
        if defers { operation() } else { None }
    }

    /// Begins a change of the directory's entries.
    fn edit_entries(&self, dirs: &mut Directories, who: &Credentials, dir: u64) -> Option<(Held, Edit<'_>)> {
        let held = dirs.held(self, dir).filter(|_| !self.meta.journal.is_full())?;
        Some((held, self.meta.cache.edit(who, dir, Credentials::WRITE | Credentials::EXECUTE)?))
    }

    /// As [`Shared::edit_entries`], for a new inode under a free name.
    fn edit_new_entry(
        &self,
        dirs: &mut Directories,
        who: &Credentials,
        (dir, name): (u64, &[u8]),
        mode: u32,
    ) -> Option<(Held, Edit<'_>)> {
        let (held, edit) = self.edit_entries(dirs, who, dir)?;
        let is_valid = is_plain_name(name) && mode & !MODE_BITS == 0 && edit.entry(name) == Slot::Absent;
        let is_simple =
            held.chunk_bytes > 0 && !edit.dir.has_default_list && !self.space_grant.is_store_low();
        (is_valid && is_simple).then_some((held, edit))
    }

    pub(crate) fn append(self: &Arc<Self>, edit: Edit<'_>, request: BatchStep, what: String) {
        self.meta.journal.push(self, request, edit.finish(), what);
        self.meta.delegations.note_use();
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
            caller: Some(self.meta.step_caller(who)),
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

    /// Creates and opens a file.
    pub(crate) fn create_locally(
        self: &Arc<Self>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        mode: u32,
        open: OpenMode,
    ) -> Option<(Inode, File)> {
        let delegations = &self.meta.delegations;
        let mut dirs = delegations.lock();
        let (held, mut edit) = self.edit_new_entry(&mut dirs, who, (parent, name), mode)?;
        let (id, session, ticket) = delegations.next_ids(self)?;
        let quota_id = edit.dir.quota_id;
        let scope = |resource| Scope { quota_id, uid: who.uid, resource };
        let attr = Inode {
            is_limited: self.reservations.may_be_limited(scope(Resource::Bytes)),
            // The server chooses the chains when it commits the create.
            layout: Some(Layout { chunk_bytes: held.chunk_bytes, chains: vec![0] }),
            ..new_inode(&edit, who, id, InodeKind::File, mode)
        };
        // Nobody else knows the number.
        let inode = self.opened(&attr).ok()?;
        let reserved = self.reserve_create(scope(Resource::Files))?;
        // Lookups wait for the cache, and must find the file complete.
        let mut state = inode.state();
        edit.set_entry(name, Slot::Entry(id, InodeKind::File));
        edit.add_file(id, held.session);
        let request = self.new_file_request(&edit, who, (name, mode), held, (id, session, ticket));
        let pinned = Arc::new(edit.finish());
        // In this order, so that a flush which waits for the step finds the file.
        let position = self.meta.journal.end();
        delegations.add_pending_create(position, &inode);
        self.meta.journal.push_create(request, held.session, pinned.clone());
        let (who, name) = (who.clone(), name.to_vec());
        state.pending_create =
            Some(Arc::new(PendingCreate { who, name, position, reserved, _pinned: pinned }));
        state.lease = Lease::unlimited();
        drop(state);
        delegations.note_use();
        Some((attr, File::new(inode, Hold::Session(session), open.write)))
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
        let mut dirs = self.meta.delegations.lock();
        let (held, mut edit) =
            self.edit_new_entry(&mut dirs, who, (parent, name), node.mode).filter(|_| is_valid)?;
        // Only files carry a reservation until they are committed.
        if !self.is_unlimited(Scope { quota_id: edit.dir.quota_id, uid: who.uid, resource: Resource::Files })
        {
            return None;
        }
        let (id, session, ticket) = self.meta.delegations.next_ids(self)?;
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
        let request = NewFileRequest {
            kind: node.kind.into(),
            symlink_target: node.symlink.clone(),
            ..self.new_file_request(&edit, who, (name, node.mode), held, (id, session, ticket))
        };
        let request = step(method::NEW_FILE, &request, held.session, edit.time);
        self.append(edit, request, describe_creation(parent, name));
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
        self.meta.fence.check(|| [Fenced::Name(edit.dir.inode_id, name.to_vec())]).ok()?;
        let is_committed = !self.meta.delegations.is_pending_create(id);
        (lease::now() >= held.removes_from && is_committed && edit.may_remove(who, id)).then_some((id, kind))
    }

    /// Removes a file's name, or an empty directory.
    pub(crate) fn unlink_locally(
        self: &Arc<Self>,
        who: &Credentials,
        (parent, name): (u64, &[u8]),
        directory: bool,
    ) -> Option<()> {
        let mut dirs = self.meta.delegations.lock();
        let (held, mut edit) = self.edit_entries(&mut dirs, who, parent)?;
        let (id, _) = self
            .removable(&edit, held, who, name)
            .filter(|(_, kind)| directory == (*kind == InodeKind::Directory))?;
        if directory {
            // Only its delegation keeps it empty.
            dirs.held(self, id).filter(|_| edit.is_empty(id))?;
            dirs.end(id);
        }
        edit.set_entry(name, Slot::Absent);
        let caller = Some(self.meta.step_caller(who));
        let request = UnlinkRequest { caller, parent, name: name.to_vec(), directory };
        let request = step(method::UNLINK, &request, held.session, edit.time);
        self.append(edit, request, format!("the removal of {:?} from directory {parent}", shown(name)));
        // A file that is removed while it has a session takes one more transaction.
        self.meta.deferred_closes.expedite_for(id);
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
        let mut dirs = self.meta.delegations.lock();
        let new_held =
            dirs.held(self, new_parent).filter(|_| is_plain_name(new_name) && flags & !NO_REPLACE == 0)?;
        let (held, mut edit) = self.edit_entries(&mut dirs, who, parent)?;
        let (id, kind) = self.removable(&edit, held, who, name)?;
        let is_file = kind != InodeKind::Directory;
        if new_parent != parent {
            let quota_id = edit.dir.quota_id;
            edit.add_directory(who, new_parent).filter(|()| is_file && edit.dir.quota_id == quota_id)?;
        }
        if edit.entry(new_name) != Slot::Absent {
            let (target, target_kind) = self.removable(&edit, new_held, who, new_name)?;
            (is_file && target_kind != InodeKind::Directory && target != id && flags == 0).then_some(())?;
        }
        edit.set_entry(new_name, Slot::Entry(id, kind));
        edit.swap_directories();
        edit.set_entry(name, Slot::Absent);
        let request = RenameRequest {
            caller: Some(self.meta.step_caller(who)),
            parent,
            name: name.to_vec(),
            new_parent,
            new_name: new_name.to_vec(),
            flags,
        };
        let request = BatchStep {
            new_session: new_held.session,
            ..step(method::RENAME, &request, held.session, edit.time)
        };
        let what = format!("the rename of {:?} to {:?} in directory {parent}", shown(name), shown(new_name));
        self.append(edit, request, what);
        Some(())
    }
}

impl OpenInode {
    /// Commits the create, with the file's contents if they are inline or `may_stage` lets them be staged. Also returns
    /// whether the file has got staged contents. `AlreadyExists` may mean that an earlier call has committed it.
    pub(crate) async fn send_create(
        &self,
        pending: &PendingCreate,
        news: &mut DirtyAttrs,
        may_stage: bool,
    ) -> Result<(Inode, bool), FsError> {
        let (shared, journal) = (&self.shared, &self.shared.meta.journal);
        let hurry = (!self.is_flushing_in_background()).then(|| journal.hurry());
        let (sender, created) = oneshot::channel();
        let (closed, has_data) = {
            let state = self.state();
            // Data must not overtake a change that the program made before it wrote them.
            let is_in_order = state.barrier <= pending.position;
            news.small.take_if(|_| !is_in_order);
            let closed = journal.close_create(shared, (pending.position, sender), |request| {
                (request.mtime, request.ctime, request.small) =
                    (state.dirty_mtime, state.ctime(), news.small());
            });
            (closed, is_in_order && news.small.is_none() && state.has_unsent())
        };
        let Some(mut closed) = closed else {
            journal.wait_for(pending.position + 1).await?;
            return Err(FsError::invalid(ErrorKind::AlreadyExists, "the metadata server did not accept it"));
        };
        if may_stage && has_data {
            if hurry.is_none() {
                // The program's `close` returns before the data are copied and sent.
                tokio::task::yield_now().await;
            }
            closed.staged = self.stage().await;
        }
        let staged = closed.staged;
        closed.send();
        let stopped = || {
            FsError::invalid(ErrorKind::Cancelled, "cannot commit a deferred create: the client has stopped")
        };
        let attr = created.await.unwrap_or_else(|_| Err(stopped()))?;
        if news.small.take_if(|_| !attr.is_small).is_some() {
            self.state().goes_to_chains = true;
        }
        let is_staged = staged.is_some_and(|staged| staged.data_id == attr.data_id);
        Ok((attr, is_staged))
    }
}
