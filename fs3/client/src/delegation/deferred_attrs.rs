//! Changes of mode, owner and times that the client acknowledges locally, under a directory delegation.
//!
//! A delegation covers the directory's own attributes. It covers a file's only while the file is *private*: it was
//! created under that delegation, and no other node has read the directory since. Other nodes can then reach the file
//! only through the directory, which makes this client commit first.

use crate::Credentials;
use crate::cache::changes::Edit;
use crate::delegation::deferred::{PERMISSION_BITS, step};
use crate::fs::{SetAttr, SetTime, setattr_request};
use crate::inode::OpenInode;
use crate::shared::Shared;
use firefly_proto::meta::{BatchStep, Inode, Time};
use firefly_proto::methods::meta as method;
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
    /// Changes the attributes of a delegated directory or a new file. `None`: the change goes to the server.
    pub(crate) fn setattr_locally(
        self: &Arc<Self>,
        who: &Credentials,
        id: u64,
        change: &SetAttr,
    ) -> Option<Inode> {
        let open = self.find(id);
        if let Some(open) = open.as_ref().filter(|open| open.is_unborn()) {
            return open.amend_create(who, change);
        }
        if !self.defers_changes.load(Ordering::Relaxed) || self.meta.journal.is_full() {
            return None;
        }
        self.setattr_directory(who, id, change)
            .or_else(|| self.setattr_private_file(who, id, open.as_deref(), change))
    }

    fn setattr_directory(self: &Arc<Self>, who: &Credentials, id: u64, change: &SetAttr) -> Option<Inode> {
        let mut dirs = self.meta.delegations.lock();
        let held = dirs.held(self, id)?;
        let mut edit = self.meta.cache.edit(who, id, 0).filter(Edit::has_current_times)?;
        let change = apply(self, who, &mut edit.dir, change, edit.time)?;
        let request = setattr_request(self.meta.step_caller(who), id, &change);
        let (request, attr) = (step(method::SET_ATTR, &request, held.session, edit.time), edit.dir.clone());
        self.append(edit, request, format!("the attributes of directory {id}"));
        Some(self.meta.cache.attributes(id).unwrap_or(Inode { lease_ms: 0, ..attr }))
    }

    fn setattr_private_file(
        self: &Arc<Self>,
        who: &Credentials,
        id: u64,
        open: Option<&OpenInode>,
        change: &SetAttr,
    ) -> Option<Inode> {
        let mut dirs = self.meta.delegations.lock();
        let (directory, session) = self.meta.cache.private_to(id)?;
        dirs.held(self, directory).filter(|held| held.session == session && !dirs.is_observed(directory))?;
        let mut edit = self.meta.cache.edit(who, directory, Credentials::EXECUTE)?;
        let mut attr = edit.private_file(id)?;
        // Held until the change is in the journal, so that the commit of a later write cannot overtake it.
        let mut state = open.map(OpenInode::state);
        if state.as_ref().is_some_and(|state| state.has_dirty() || state.attr.version != attr.version) {
            return None;
        }
        let change = apply(self, who, &mut attr, change, edit.time)?;
        state.iter_mut().for_each(|state| state.set_attr(&attr));
        edit.set_file(attr.clone());
        let request = setattr_request(self.meta.step_caller(who), id, &change);
        let request = BatchStep { directory, ..step(method::SET_ATTR, &request, session, edit.time) };
        self.append(edit, request, format!("the attributes of inode {id}"));
        Some(attr)
    }
}

impl OpenInode {
    /// Adds a change of attributes to the pending create, unless that has been sent.
    fn amend_create(&self, who: &Credentials, change: &SetAttr) -> Option<Inode> {
        let mut state = self.state();
        // The server applies the change with the creator's rights.
        let pending = state.pending_create.as_ref()?;
        let (creator, position) = (&pending.who, pending.position);
        let is_creator = (creator.uid, creator.gid, &creator.groups) == (who.uid, who.gid, &who.groups);
        // The change must not overtake one that the program has made since the create.
        let is_in_order = self.shared.meta.journal.end_of_names() <= position;
        if !is_creator || !is_in_order || !self.shared.leases.is_active() {
            return None;
        }
        let mut attr = state.attr.clone();
        // Many programs truncate a new file to the length that it has, which only sets its time.
        let change = match change.length == Some(state.length())
            && change.opened
            && attr.mode & !PERMISSION_BITS == 0
        {
            true => &SetAttr { length: None, mtime: change.mtime.or(Some(SetTime::Now)), ..change.clone() },
            false => change,
        };
        let change = apply(&self.shared, who, &mut attr, change, state.next_ctime())?;
        let mtime = change.mtime.and(attr.mtime);
        self.shared.meta.journal.amend_create(position, |request| {
            let set = request.attributes.get_or_insert_default();
            (set.mode, set.uid, set.gid) =
                (change.mode.or(set.mode), change.uid.or(set.uid), change.gid.or(set.gid));
            set.atime = change.atime.and(attr.atime).or(set.atime);
            (request.mtime, request.ctime) = (mtime.or(request.mtime), attr.ctime);
        })?;
        state.attr = attr;
        state.dirty_mtime = mtime.or(state.dirty_mtime);
        Some(state.view())
    }
}
