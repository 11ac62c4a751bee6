//! Operations that the client acknowledges locally, under a directory delegation.
//!
//! Each one checks everything that the server will check, applies itself to the cache, and joins the journal. A
//! new file joins it only when it is closed or synced, so that one commit has its contents too. If anything is in
//! doubt, the operation returns `None` and goes to the server.
//!
//! As with buffered writes, a client crash loses uncommitted changes unless the directory was synced.

use crate::cache::Slot;
use crate::cache::changes::{Edit, Pinned};
use crate::delegation::{Directories, Held, Intent};
use crate::file::File;
use crate::fs::{NewNode, OpenMode, SetAttr, SetTime, is_plain_name, setattr_request, shown};
use crate::hold::Hold;
use crate::inode::OpenInode;
use crate::journal::{Step, StepKind};
use crate::lease::{self, Lease};
use crate::reservations::{Resource, Scope};
use crate::shared::Shared;
use crate::state::{self, DirtyAttrs};
use crate::{Credentials, FsError};
use firefly_proto::meta::{
    BatchStep, Inode, InodeKind, Layout, NewFileRequest, RenameRequest, Time, UnlinkRequest,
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

const PERMISSION_BITS: u32 = 0o777;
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
    who: Credentials,
    parent: u64,
    pub(crate) name: Vec<u8>,
    mode: u32,
    session: u64,
    ticket: Option<firefly_proto::meta::NumbersTicket>,
    made: Time,
    /// The reservation that the file's inode was taken from, if a quota limits it.
    pub(crate) reserved: Option<Scope>,
    pinned: Arc<Pinned>,
}

fn step(method: u16, request: &impl Message, session: u64, time: Time) -> BatchStep {
    BatchStep { method: method.into(), request: request.encode_to_vec(), session, time: Some(time) }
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

/// Applies a change to `attr`, if the server is certain to accept it and has nothing more to do. Returns the
/// change with explicit times.
fn apply(
    shared: &Shared,
    who: &Credentials,
    attr: &mut Inode,
    change: &SetAttr,
    now: Time,
) -> Option<SetAttr> {
    let keeps_owner = change.uid.is_none_or(|uid| uid == attr.uid);
    let is_allowed = who.uid == 0
        || (who.uid == attr.uid
            && keeps_owner
            && change.gid.is_none_or(|gid| gid == attr.gid || who.is_in(gid)));
    let has_special_bits = (attr.mode | change.mode.unwrap_or(0)) & !PERMISSION_BITS != 0;
    let changes_rights = change.mode.is_some() || change.uid.is_some() || change.gid.is_some();
    let explicit = |time: Option<SetTime>| time.map(|time| if let SetTime::At(at) = time { at } else { now });
    let (atime, mtime) = (explicit(change.atime), explicit(change.mtime));
    if !is_allowed
        || change.length.is_some()
        || (changes_rights && (has_special_bits || attr.has_access_list))
        || (!keeps_owner && shared.reservations.has_quotas())
        || [change.uid, change.gid].contains(&Some(u32::MAX))
        || [atime, mtime].iter().flatten().any(|time| time.nanos >= 1_000_000_000)
    {
        return None;
    }
    attr.mode = change.mode.unwrap_or(attr.mode);
    (attr.uid, attr.gid) = (change.uid.unwrap_or(attr.uid), change.gid.unwrap_or(attr.gid));
    (attr.atime, attr.mtime, attr.ctime) = (atime.or(attr.atime), mtime.or(attr.mtime), Some(now));
    Some(SetAttr { atime: atime.map(SetTime::At), mtime: mtime.map(SetTime::At), ..change.clone() })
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

    fn append(self: &Arc<Self>, edit: Edit<'_>, request: BatchStep, what: String) {
        let step = Step { request, pinned: Arc::new(edit.finish()), kind: StepKind::Other(what) };
        self.meta.journal.push(self, step);
        self.meta.delegations.note_use();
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
        delegations.add_pending_create(parent, &inode);
        let (who, name, made) = (who.clone(), name.to_vec(), edit.time);
        let pinned = Arc::new(edit.finish());
        state.pending_create = Some(Arc::new(PendingCreate {
            who,
            parent,
            name,
            mode,
            session,
            ticket,
            made,
            reserved,
            pinned,
        }));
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
            caller: Some(self.meta.step_caller(who)),
            parent,
            name: name.to_vec(),
            mode: node.mode & !who.umask,
            asked_mode: node.mode,
            inode_id: id,
            session,
            ticket,
            chunk_bytes: held.chunk_bytes,
            made: Some(edit.time),
            reserved: true,
            kind: node.kind.into(),
            symlink_target: node.symlink.clone(),
            ..NewFileRequest::default()
        };
        let request = step(method::NEW_FILE, &request, held.session, edit.time);
        self.append(edit, request, format!("the creation of {:?} in directory {parent}", shown(name)));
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

    /// Renames something other than a directory within its directory.
    pub(crate) fn rename_locally(
        self: &Arc<Self>,
        who: &Credentials,
        parent: u64,
        (name, new_name): (&[u8], &[u8]),
        flags: u32,
    ) -> Option<()> {
        let mut dirs = self.meta.delegations.lock();
        let (held, mut edit) = self.edit_entries(&mut dirs, who, parent)?;
        let removable =
            |name| self.removable(&edit, held, who, name).filter(|(_, kind)| *kind != InodeKind::Directory);
        let (id, kind) = removable(name).filter(|_| is_plain_name(new_name) && flags & !NO_REPLACE == 0)?;
        if edit.entry(new_name) != Slot::Absent {
            removable(new_name).filter(|(target, _)| *target != id && flags == 0)?;
        }
        edit.set_entry(name, Slot::Absent);
        edit.set_entry(new_name, Slot::Entry(id, kind));
        let request = RenameRequest {
            caller: Some(self.meta.step_caller(who)),
            parent,
            name: name.to_vec(),
            new_parent: parent,
            new_name: new_name.to_vec(),
            flags,
        };
        let request = step(method::RENAME, &request, held.session, edit.time);
        let what = format!("the rename of {:?} to {:?} in directory {parent}", shown(name), shown(new_name));
        self.append(edit, request, what);
        Some(())
    }

    /// Changes the attributes of a delegated directory, or of a file whose create is pending.
    pub(crate) fn setattr_locally(
        self: &Arc<Self>,
        who: &Credentials,
        id: u64,
        change: &SetAttr,
    ) -> Option<Inode> {
        if let Some(open) = self.find(id) {
            return open.amend_create(who, change);
        }
        let delegations = &self.meta.delegations;
        let mut dirs = delegations.lock();
        let held = dirs.held(self, id).filter(|_| self.defers_changes.load(Ordering::Relaxed))?;
        if self.meta.journal.is_full() || delegations.has_unqueued_creates(id) {
            return None;
        }
        let mut edit = self.meta.cache.edit(who, id, 0).filter(Edit::has_current_times)?;
        let change = apply(self, who, &mut edit.dir, change, edit.time)?;
        let request = setattr_request(self.meta.step_caller(who), id, &change);
        let (request, attr) = (step(method::SET_ATTR, &request, held.session, edit.time), edit.dir.clone());
        self.append(edit, request, format!("the attributes of directory {id}"));
        Some(self.meta.cache.attributes(id).unwrap_or(Inode { lease_ms: 0, ..attr }))
    }
}

impl OpenInode {
    /// Adds a change of attributes to the pending create.
    fn amend_create(&self, who: &Credentials, change: &SetAttr) -> Option<Inode> {
        let _not_in_flight = self.publishing.try_lock().ok()?;
        let mut state = self.state();
        // The server applies the change with the creator's rights. A create that was sent may exist already.
        let creator = &state.pending_create.as_ref().filter(|_| state.commits.0 == 0)?.who;
        let is_creator = (creator.uid, creator.gid, &creator.groups) == (who.uid, who.gid, &who.groups);
        if !is_creator || !self.shared.leases.is_active() {
            return None;
        }
        let change = apply(&self.shared, who, &mut state.attr, change, state::now())?;
        if let Some(SetTime::At(mtime)) = change.mtime {
            state.dirty_mtime = Some(mtime);
            state.dirty_serial += 1;
        }
        let before = state.pending_attributes.take().unwrap_or_default();
        state.pending_attributes = Some(SetAttr {
            mode: change.mode.or(before.mode),
            uid: change.uid.or(before.uid),
            gid: change.gid.or(before.gid),
            atime: change.atime.or(before.atime),
            ..SetAttr::default()
        });
        Some(state.view())
    }

    /// Commits the create, with the file's contents if they are inline.
    pub(crate) async fn send_create(
        &self,
        pending: &PendingCreate,
        news: &DirtyAttrs,
    ) -> Result<Inode, FsError> {
        let (shared, meta) = (&self.shared, &self.shared.meta);
        shared.leases.wait_active().await?;
        let (chunk_bytes, attributes) = {
            let state = self.state();
            (state.layout().chunk_bytes(), state.pending_attributes.clone())
        };
        let request = NewFileRequest {
            caller: Some(meta.step_caller(&pending.who)),
            parent: pending.parent,
            name: pending.name.clone(),
            mode: pending.mode & !pending.who.umask,
            asked_mode: pending.mode,
            inode_id: self.id,
            session: pending.session,
            ticket: pending.ticket,
            chunk_bytes,
            made: Some(pending.made),
            mtime: news.mtime,
            small: news.small(),
            reserved: true,
            attributes: attributes.map(|change| setattr_request(Default::default(), self.id, &change)),
            ..NewFileRequest::default()
        };
        let _hurry = (!self.is_flushing_in_background()).then(|| meta.journal.hurry());
        let (sender, created) = oneshot::channel();
        let request = step(method::NEW_FILE, &request, 0, pending.made);
        meta.journal.push(
            shared,
            Step { request, pinned: pending.pinned.clone(), kind: StepKind::File(Some(sender)) },
        );
        meta.delegations.set_queued(self.id, true);
        let stopped = || {
            FsError::invalid(ErrorKind::Cancelled, "cannot commit a deferred create: the client has stopped")
        };
        created
            .await
            .unwrap_or_else(|_| Err(stopped()))
            .inspect_err(|_| meta.delegations.set_queued(self.id, false))
    }
}
