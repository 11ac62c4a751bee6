//! The limits of access keys: which requests a key may make, and which inodes it may name.
//!
//! Requests name inodes by number, and numbers can be guessed. So every named inode is traced up to the key's
//! directory, in the request's own transaction. The directories above it are visible, but seem to contain only the
//! way down, so that paths are the same for all clients.
//!
//! * Grant: the manager issues keys. This server adds tickets, with which a key reaches a file's data on storage servers.
//! * Expiry and recall: tickets end with their key, when it expires or is revoked.
//! * Failover: no effect. Tickets are computed from the key, and backlinks are stored.

pub(crate) mod backlinks;

use crate::caller::Caller;
use crate::door::{Caching, Change, Question, decode};
use crate::error::{MetaError, if_exists};
use crate::ids::BATCH;
use crate::limits::MAX_DEPTH;
use crate::op::{Op, ROOT};
use crate::ops::acl::AclKind;
use crate::ops::create::Born;
use crate::ops::snapshot::view;
use crate::ops::{names, xattr};
use crate::perm::{Right, without_set_id};
use crate::scan::Scan;
use crate::schema::{DentryRecord, InodeRecord, Kind, keys};
use firefly_proto::meta as wire;
use firefly_proto::methods::locks as lock_method;
use firefly_types::InodeId;
use firefly_types::key::{KeyGrant, KeyUsers, Permit, VerifiedKey};
use fs3_core::snapshots::{View, is_read_only};
use prost::Message;
use std::slice::from_ref;
use std::sync::Arc;

/// Whether the key's requests must be traced. A key for the whole tree and all users reaches everything anyway.
pub(crate) fn is_confined(grant: &KeyGrant) -> bool {
    grant.root != ROOT || matches!(grant.users, KeyUsers::One { .. })
}

/// Whether a move or a change of mode can take a file away from the key.
pub(crate) fn is_restricted(grant: &KeyGrant) -> bool {
    is_confined(grant) || matches!(grant.users, KeyUsers::SquashRoot)
}

fn administration() -> MetaError {
    MetaError::KeyDenied("this operation requires the cluster secret, not an access key".into())
}

fn outside(id: InodeId) -> MetaError {
    MetaError::KeyDenied(format!(
        "{id} is outside the access key's directory, or below one that it may not search"
    ))
}

/// Refuses a request that works on the whole file system.
pub(crate) fn need_member(grant: Option<&KeyGrant>) -> Result<(), MetaError> {
    grant.map_or(Ok(()), |_| Err(administration()))
}

fn need_writable(grant: &KeyGrant) -> Result<(), MetaError> {
    match grant.read_only {
        true => Err(MetaError::KeyDenied(format!("key {} is read-only", grant.id))),
        false => Ok(()),
    }
}

impl<'a> Op<'a> {
    fn grant(&self) -> Option<&'a KeyGrant> {
        self.cred.grant()
    }

    /// Whether the entries of directory `id` are within the key's reach.
    fn reaches_into(&mut self, grant: &KeyGrant, id: InodeId) -> Result<bool, MetaError> {
        let (mut path, mut at, cred) = (Vec::new(), id, self.cred);
        while !self.reachable_dirs.contains(&at) {
            // Any other key could name a user who may search it.
            let may_search = |dir: &InodeRecord| {
                !matches!(grant.users, KeyUsers::One { .. }) || cred.has(dir, Right::Execute)
            };
            let is_outside = self.unreachable_dirs.contains(&at) || path.last() == Some(&ROOT);
            let Some(dir) = if_exists(self.directory(at))?.filter(|dir| !is_outside && may_search(dir))
            else {
                self.unreachable_dirs.extend(path);
                return Ok(false);
            };
            path.push(at);
            // In a snapshot, the way leads to the key's directory as it was, or through the snapshot's root to the live tree.
            if View::split(at).1 == grant.root && View::split(at).0 != View::Listing {
                break;
            }
            if path.len() > MAX_DEPTH {
                return Ok(false);
            }
            at = dir.parent;
        }
        self.reachable_dirs.extend(path);
        Ok(true)
    }

    /// Whether the caller may name this inode. One that does not exist counts, because the operation fails anyway.
    pub(crate) fn reaches(&mut self, id: InodeId) -> Result<bool, MetaError> {
        let Some(grant) = self.grant().filter(|grant| is_confined(grant) && grant.root != View::split(id).1)
        else {
            return Ok(true);
        };
        let Some(inode) = if_exists(self.stored(id))? else { return Ok(true) };
        let parents = match inode.kind {
            Kind::Directory if id == ROOT => Vec::new(),
            // The root of a snapshot and a list of snapshots are as visible as their live directory.
            Kind::Directory if View::split(inode.parent).1 == View::split(id).1 => {
                let live = View::split(id).1;
                return Ok(if_exists(self.stored(live))?.is_some() && self.reaches(live)?);
            }
            Kind::Directory => vec![inode.parent],
            _ if is_read_only(id) => view::parents(self, id)?,
            _ => self.linking_directories(&inode)?,
        };
        for parent in parents {
            if self.reaches_into(grant, parent)? {
                return Ok(true);
            }
        }
        // An open file stays usable wherever it is moved.
        let client = self.client;
        Ok(self.claim.was_opened_by(client, id) || self.sessions(id)?.iter().any(|(_, s)| s.client == client))
    }

    /// Refuses an inode that the caller may not name.
    pub(crate) fn need_reach(&mut self, id: InodeId) -> Result<(), MetaError> {
        if self.reaches(id)? { Ok(()) } else { Err(outside(id)) }
    }

    /// If `id` is above the key's directory: its child on the way down.
    fn child_towards_key(&mut self, id: InodeId) -> Result<Option<InodeId>, MetaError> {
        let Some(grant) = self.grant() else { return Ok(None) };
        let (root, mut child) = (self.directory(grant.root)?, None);
        names::climb(self, root, |dir| {
            child = child.or((dir.parent == id && dir.id != ROOT).then_some(dir.id));
            Ok(())
        })?;
        Ok(child)
    }

    /// Whether the caller may know the attributes of this inode.
    pub(crate) fn sees(&mut self, id: InodeId) -> Result<bool, MetaError> {
        Ok(self.reaches(id)? || self.child_towards_key(id)?.is_some())
    }

    /// Whether the caller's key may read and write the file's data, as any of its users. Clients share cached
    /// attributes between users, so the user of this request does not count.
    pub(crate) fn data_rights(&mut self, inode: &InodeRecord) -> (bool, bool) {
        let Some(grant) = self.grant() else { return (true, true) };
        let (user, is_writable) = (self.cred.widest(), !grant.read_only);
        // The owner could change the mode.
        let is_owner = is_writable && user.owns(inode);
        let mut read = is_owner || user.has(inode, Right::Read) || user.has(inode, Right::Execute);
        let mut write = is_owner || is_writable && user.has(inode, Right::Write);
        if !read || write != is_writable {
            let sessions = if read { self.write_sessions(inode.id) } else { self.sessions(inode.id) };
            // If the store fails, so does the operation's commit or next read.
            for (_, session) in sessions.unwrap_or_default() {
                read |= session.client == self.client && !session.write;
                write |= session.client == self.client && session.write;
            }
        }
        (read, write)
    }

    /// The tickets with which the caller's key accesses the file on storage servers.
    pub(crate) fn tickets(&mut self, inode: &InodeRecord) -> Vec<wire::DataTicket> {
        let Some(key) = self.cred.key.as_ref().filter(|_| inode.kind == Kind::File) else {
            return Vec::new();
        };
        let (read, write) = self.data_rights(inode);
        let mut all: Vec<u64> = match is_read_only(inode.id) {
            // The live file's later writes may go to the data that a version has as its own, but does not use.
            true => inode.extents().iter().map(|share| share.data.0.0).collect(),
            false => inode.shares.iter().map(|share| share.data.0.0).chain([inode.data.0]).collect(),
        };
        all.sort_unstable();
        all.dedup();
        let ticket = |data_id| {
            let data = firefly_types::DataId(data_id);
            wire::DataTicket {
                data_id,
                read: if read { key.ticket(Permit::Read(data)) } else { 0 },
                write: if write && data == inode.data && !is_read_only(inode.id) {
                    key.ticket(Permit::Write(data))
                } else {
                    0
                },
            }
        };
        all.into_iter().filter(|_| read || write).map(ticket).collect()
    }

    /// Refuses a lock on a file that the key has not opened and may not open. As in Linux, an exclusive range lock needs
    /// the right to write. A file that does not exist passes, because its create may be deferred.
    pub(crate) fn need_lock_rights(&mut self, lock: &wire::FileLock) -> Result<(), MetaError> {
        let id = InodeId(lock.inode_id);
        self.need_reach(id)?;
        let Some(inode) = if_exists(self.stored(id))? else { return Ok(()) };
        let (read, write) = self.data_rights(&inode);
        let read = read || self.claim.was_opened_by(self.client, id);
        if write || read && (lock.whole || lock.mode() == wire::LockMode::Shared) {
            return Ok(());
        }
        Err(MetaError::Access { inode: id, uid: self.cred.uid, wanted: "lock it" })
    }

    /// The rule of Linux's `fs.protected_hardlinks`. A link would keep another user's file reachable, and on their quota.
    pub(crate) fn need_link_rights(&self, inode: &InodeRecord) -> Result<(), MetaError> {
        let (Some(_), user) = (self.grant(), self.cred.widest()) else { return Ok(()) };
        let is_plain = inode.kind == Kind::File && without_set_id(inode.kind, inode.mode) == inode.mode;
        if is_plain && user.has(inode, Right::Read) && user.has(inode, Right::Write) {
            return Ok(());
        }
        user.need_owner(inode, "create a hard link to another user's protected file")
    }

    /// Whether the key may get the directory's delegation, whose holder can make all other clients wait.
    pub(crate) fn may_hold(&self, dir: &InodeRecord) -> bool {
        let user = self.cred.widest();
        user.owns(dir) || user.has(dir, Right::Write)
    }

    /// Refuses a key that may not change the file's data.
    pub(crate) fn need_data_write(&mut self, id: InodeId) -> Result<(), MetaError> {
        if self.grant().is_none() {
            return Ok(());
        }
        let inode = self.stored(id)?;
        match self.data_rights(&inode) {
            (_, true) => Ok(()),
            _ => Err(MetaError::Access { inode: id, uid: self.cred.uid, wanted: "write it" }),
        }
    }
}

/// Checks a question. Returns the reply if it is about a directory above the key's, and differs from the usual one.
pub(crate) fn check_question(op: &mut Op<'_>, question: &Question) -> Result<Option<Vec<u8>>, MetaError> {
    if op.grant().is_none() {
        return Ok(None);
    }
    let id = match question {
        Question::ListFiles(_) | Question::ListNames(_) | Question::FindReferenced(_) => {
            return Err(administration());
        }
        // These omit what the key does not reach.
        Question::ReadInline(_)
        | Question::FindUnshared(_)
        | Question::ListQuotas
        | Question::ListSchedules { .. }
        | Question::ListSnapshots(wire::ListSnapshotsRequest { inode_id: 0, .. })
        | Question::DiffSnapshots(_) => return Ok(None),
        Question::Lookup { parent: inode, .. }
        | Question::GetAttr { inode, .. }
        | Question::StatFs { inode }
        | Question::GetXattr { inode, .. }
        | Question::ListXattr { inode } => *inode,
        Question::ReadDir(wire::ReadDirRequest { inode_id, .. })
        | Question::OpenBriefly(wire::OpenRequest { inode_id, .. })
        | Question::ListSnapshots(wire::ListSnapshotsRequest { inode_id, .. })
        | Question::ListTrash(wire::ListTrashRequest { inode_id, .. }) => InodeId(*inode_id),
    };
    if op.reaches(id)? {
        if let Question::GetAttr { on_chains: true, .. } | Question::GetAttr { need: Some(_), .. } = question
        {
            op.need_data_write(id)?;
        }
        return Ok(None);
    }
    let child = op.child_towards_key(id)?.ok_or_else(|| outside(id))?;
    match question {
        Question::GetAttr { settled: false, on_chains: false, need: None, .. } | Question::StatFs { .. } => {
            Ok(None)
        }
        Question::Lookup { name, .. } if names::is_dots(name) => Ok(None),
        Question::Lookup { name, .. } => match op.entry(id, name)? {
            Some(entry) if entry.inode == child => Ok(None),
            _ => Err(MetaError::no_entry(id, name)),
        },
        Question::ReadDir(request) => Ok(Some(list_only(op, request, child)?.encode_to_vec())),
        // The kernel needs access lists to walk through the directory.
        Question::GetXattr { name, .. } if AclKind::named(name).is_some() => Ok(None),
        Question::GetXattr { name, .. } => Err(xattr::no_attribute(id, name)),
        Question::ListXattr { .. } => Ok(Some(wire::ListXattrReply::default().encode_to_vec())),
        Question::ListTrash(_) => Ok(Some(wire::ListTrashReply::default().encode_to_vec())),
        _ => Err(outside(id)),
    }
}

/// A listing with only the entry of `child`, and without leases.
fn list_only(
    op: &mut Op<'_>,
    request: &wire::ReadDirRequest,
    child: InodeId,
) -> Result<wire::ReadDirReply, MetaError> {
    let dir = op.directory(InodeId(request.inode_id))?;
    let mut reply = wire::ReadDirReply { end: true, parent: dir.parent.0, ..Default::default() };
    let mut scan = Scan::new(keys::dentries(dir.id));
    while let Some(page) = scan.next_page_in(op.tx)? {
        for (key, value) in &page {
            let name = keys::dentry_name(key)?.to_vec();
            if DentryRecord::decode(value)?.inode == child && name > request.cursor {
                let inode = request.with_attributes.then(|| op.inode(child)).transpose()?;
                let (inode, kind) = (inode.map(|inode| op.show(&inode)), wire::InodeKind::Directory.into());
                reply.entries.push(wire::Entry {
                    cursor: name.clone(),
                    name,
                    inode_id: child.0,
                    kind,
                    inode,
                });
                return Ok(reply);
            }
        }
    }
    Ok(reply)
}

/// Checks a change. The steps of a batch are checked as they run, because each may depend on those before it.
pub(crate) fn check_change(op: &mut Op<'_>, change: &Change) -> Result<(), MetaError> {
    if change.modifies_snapshot() {
        return Err(MetaError::ReadOnly);
    }
    let Some(grant) = op.grant() else { return Ok(()) };
    let only_reads = match change {
        Change::Open(request) => !request.write && !request.truncate,
        Change::Close { written, .. } | Change::Sync { written, .. } => written.is_nothing(),
        Change::EndSessions(_) => true,
        _ => false,
    };
    if !only_reads {
        need_writable(grant)?;
    }
    let named: &[InodeId] = match change {
        Change::Adopt(_) | Change::SetQuota(_) | Change::EmptyTrash(InodeId(0), _) => {
            return Err(administration());
        }
        // These touch only the client's own sessions, or omit what the key does not reach.
        Change::Batch(_) | Change::EndSessions(_) | Change::Accessed(_) | Change::StagingSlots(_) => &[],
        Change::SetAttr { inode, .. }
        | Change::HoldNames { inode, .. }
        | Change::Close { inode, .. }
        | Change::Sync { inode, .. }
        | Change::SetXattr { inode, .. }
        | Change::RemoveXattr { inode, .. }
        | Change::Unlink { parent: inode, .. }
        | Change::RemoveTree { parent: inode, .. } => from_ref(inode),
        Change::Open(wire::OpenRequest { inode_id, .. }) => &[InodeId(*inode_id)],
        Change::Create(new) => {
            new.born.as_ref().map_or(Ok(()), |born| need_preallocated(op, born))?;
            from_ref(&new.parent)
        }
        Change::Link { inode, parent, .. } => &[*inode, *parent],
        Change::CreateSnapshot(new) => from_ref(&new.root),
        Change::SetSchedule(new) => from_ref(&new.dir),
        // A snapshot that the key does not reach counts as absent.
        Change::UpdateSnapshot(_) | Change::DeleteSnapshot { .. } => &[],
        Change::Rename(wanted) => &[wanted.parent, wanted.new_parent],
        Change::Clone(copies) => &copies.inodes(),
        Change::Fill(part) => &[part.from, part.to],
        // The trash of a deleted directory can be used without its inode, so that must exist.
        Change::Restore(wanted) => &[op.directory(wanted.removed.dir)?.id, wanted.parent],
        Change::EmptyTrash(dir, _) => &[op.directory(*dir)?.id],
    };
    named.iter().try_for_each(|id| op.need_reach(*id))
}

/// A client must not choose the number of a future inode, or of a deleted directory that still has entries.
fn need_preallocated(op: &mut Op<'_>, born: &Born) -> Result<(), MetaError> {
    let wire::NumbersTicket { first, ticket } = born.ticket;
    let is_issued =
        op.cred.key.as_ref().is_some_and(|key| key.ticket(Permit::Create(InodeId(first))) == ticket)
            && born.inode.0.checked_sub(first).is_some_and(|offset| offset < BATCH);
    if is_issued
        && op.tx.get(&keys::dir_times(born.inode))?.is_none()
        && op.tx.get(&keys::condemned(born.inode))?.is_none()
    {
        return Ok(());
    }
    Err(MetaError::KeyDenied(format!("{} was not preallocated for this access key", born.inode)))
}

/// Checks a request about caches, and drops the inodes from it that the key may not name.
pub(crate) fn check_caching(op: &mut Op<'_>, caching: &mut Caching) -> Result<(), MetaError> {
    let Some(grant) = op.grant() else { return Ok(()) };
    let mut keep = |ids: &mut Vec<u64>| {
        let mut visible = Vec::new();
        for id in ids.iter().copied() {
            visible.extend(op.sees(InodeId(id))?.then_some(id));
        }
        *ids = visible;
        Ok(())
    };
    match caching {
        Caching::Watch(poll) => keep(&mut poll.held),
        Caching::Recalled { open, .. } => keep(open),
        Caching::Numbers | Caching::Reserve(_) => need_writable(grant),
        Caching::PendingFree => Ok(()),
        Caching::Hold { inode, .. } => {
            op.need_reach(*inode)?;
            op.need_data_write(*inode)
        }
    }
}

/// Records files that the caller has open without a session, so that it can still reach and lock them.
pub(crate) fn note_brief_opens(op: &mut Op<'_>, ids: &[u64]) -> Result<(), MetaError> {
    for id in ids.iter().copied().map(InodeId) {
        // A directory above the key's, or an unused number, must not become reachable.
        if op.stored(id).is_ok_and(|inode| inode.kind == Kind::File && op.data_rights(&inode).0)
            && op.reaches(id)?
        {
            op.claim.note_opened(id);
        }
    }
    Ok(())
}

/// The caller of a request to the lock service, and the locks that it takes or queries.
pub(crate) fn lock_targets(
    key: &Arc<VerifiedKey>,
    number: u16,
    head: &[u8],
) -> Result<(Caller, Vec<wire::FileLock>), MetaError> {
    let (caller, mut locks) = match number {
        lock_method::LOCK => decode(head)
            .map(|r: wire::LockRequest| (r.caller, Vec::from_iter(r.lock.filter(|_| !r.cancel))))?,
        // A query needs only a descriptor, whatever its mode.
        lock_method::FIND => decode(head).map(|r: wire::LockFindRequest| {
            (r.caller, Vec::from_iter(r.lock.map(|lock| wire::FileLock { whole: true, ..lock })))
        })?,
        lock_method::CLAIM => decode(head).map(|r: wire::LockClaimRequest| (r.caller, r.locks))?,
        // Every request has its caller in field 1.
        _ => decode(head).map(|r: wire::NumbersRequest| (r.caller, Vec::new()))?,
    };
    // Without a mode, a request unlocks.
    locks.retain(|lock| lock.mode() != wire::LockMode::Unspecified);
    Ok((Caller::from_wire(caller, Some(key))?, locks))
}
