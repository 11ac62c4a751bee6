//! Changes of mode, owner and times that the client acknowledges locally, under a directory delegation.
//!
//! A delegation covers the directory's own attributes. It covers a file's only while the file is *private*: it was
//! created under that delegation, and no other node has read the directory since. Other nodes can then reach the file
//! only through the directory, which makes this client commit first.

use super::Delegations;
use super::deferred::PERMISSION_BITS;
use super::journal::{Summary, step};
use super::new_file::{NewFile, PendingCreate};
use crate::Credentials;
use crate::cache::changes::Edit;
use crate::request::{SetAttr, SetTime, setattr_request};
use firefly_proto::meta::{BatchStep, Inode, InodeKind, Time};
use firefly_proto::methods::meta as method;
use fs3_core::new_inode::S_ISVTX;
use std::sync::Arc;

impl Delegations {
    /// Applies a change to `attr`, if the server is certain to accept it and has nothing more to do. Returns the
    /// change with explicit times.
    fn apply(&self, who: &Credentials, attr: &mut Inode, change: &SetAttr, now: Time) -> Option<SetAttr> {
        let keeps_owner = change.uid.is_none_or(|uid| uid == attr.uid);
        let is_allowed = who.uid == 0
            || (who.uid == attr.uid
                && keeps_owner
                && change.gid.is_none_or(|gid| gid == attr.gid || who.is_in(gid)));
        // Only a directory's sticky bit has a meaning.
        let plain_bits = PERMISSION_BITS | if attr.kind() == InodeKind::File { S_ISVTX } else { 0 };
        let has_special_bits = (attr.mode | change.mode.unwrap_or(0)) & !plain_bits != 0;
        let changes_rights = change.mode.is_some() || change.uid.is_some() || change.gid.is_some();
        let explicit =
            |time: Option<SetTime>| time.map(|time| if let SetTime::At(at) = time { at } else { now });
        let (atime, mtime) = (explicit(change.atime), explicit(change.mtime));
        if !is_allowed
            || change.length.is_some()
            || (changes_rights && (has_special_bits || attr.has_access_list))
            || (!keeps_owner && self.reservations.has_quotas())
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

    /// Changes the attributes of a delegated directory or a private file. `None`: the change goes to the server.
    pub(crate) fn setattr_locally(
        self: &Arc<Self>,
        who: &Credentials,
        id: u64,
        open: Option<&impl NewFile>,
        change: &SetAttr,
    ) -> Option<Inode> {
        if !self.defers_changes() || self.journal.is_full() {
            return None;
        }
        self.setattr_directory(who, id, change).or_else(|| self.setattr_private_file(who, id, open, change))
    }

    fn setattr_directory(self: &Arc<Self>, who: &Credentials, id: u64, change: &SetAttr) -> Option<Inode> {
        let mut dirs = self.lock();
        let held = self.held(&mut dirs, id)?;
        let mut edit = self.cache.edit(who, id, 0).filter(Edit::has_current_times)?;
        let change = self.apply(who, &mut edit.dir, change, edit.time)?;
        let request = setattr_request(self.connection.step_caller(who), id, &change);
        let (request, attr) = (step(method::SET_ATTR, &request, held.session, edit.time), edit.dir.clone());
        self.append(edit, request, Summary::SetAttr(id));
        Some(self.cache.attributes(id).unwrap_or(Inode { lease_ms: 0, ..attr }))
    }

    fn setattr_private_file(
        self: &Arc<Self>,
        who: &Credentials,
        id: u64,
        open: Option<&impl NewFile>,
        change: &SetAttr,
    ) -> Option<Inode> {
        let mut dirs = self.lock();
        let (directory, session) = self.cache.private_to(id)?;
        self.held(&mut dirs, directory)
            .filter(|held| held.session == session && !dirs.is_observed(directory))?;
        let mut edit = self.cache.edit(who, directory, Credentials::EXECUTE)?;
        let mut attr = edit.private_file(id)?;
        let version = attr.version;
        let append = || {
            let change = self.apply(who, &mut attr, change, edit.time)?;
            edit.set_file(attr.clone());
            let request = setattr_request(self.connection.step_caller(who), id, &change);
            let request = BatchStep { directory, ..step(method::SET_ATTR, &request, session, edit.time) };
            self.append(edit, request, Summary::SetAttr(id));
            Some(attr)
        };
        match open {
            Some(file) => file.edit_attributes(version, append),
            None => append(),
        }
    }

    /// Adds a change of attributes to a pending create, unless that has been sent. `attr` and `length` are the file's.
    /// Returns its new attributes, and the mtime if the change sets one.
    pub(crate) fn amend_create(
        &self,
        pending: &PendingCreate,
        who: &Credentials,
        (mut attr, length): (Inode, u64),
        change: &SetAttr,
        now: Time,
    ) -> Option<(Inode, Option<Time>)> {
        // The server applies the change with the creator's rights.
        let (creator, position) = (&pending.who, pending.position);
        let is_creator = (creator.uid, creator.gid, &creator.groups) == (who.uid, who.gid, &who.groups);
        // The change must not overtake one that the program has made since the create.
        let is_in_order = self.journal.end_of_names() <= position;
        if !is_creator || !is_in_order || !self.leases.is_active() {
            return None;
        }
        // Many programs truncate a new file to the length that it has, which only sets its time.
        let change = match change.length == Some(length) && change.opened && attr.mode & !PERMISSION_BITS == 0
        {
            true => &SetAttr { length: None, mtime: change.mtime.or(Some(SetTime::Now)), ..change.clone() },
            false => change,
        };
        let change = self.apply(who, &mut attr, change, now)?;
        let mtime = change.mtime.and(attr.mtime);
        self.journal.amend_create(position, |request| {
            let set = request.attributes.get_or_insert_default();
            (set.mode, set.uid, set.gid) =
                (change.mode.or(set.mode), change.uid.or(set.uid), change.gid.or(set.gid));
            set.atime = change.atime.and(attr.atime).or(set.atime);
            (request.mtime, request.ctime) = (mtime.or(request.mtime), attr.ctime);
        })?;
        Some((attr, mtime))
    }
}
