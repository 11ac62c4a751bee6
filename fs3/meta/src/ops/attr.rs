//! Changing an inode's attributes, by the rules of chmod, chown, utimensat and truncate.

use super::snapshot::preserve;
use super::{acl, inline, sharing};
use crate::error::{MetaError, if_exists};
use crate::ids;
use crate::limits::MAX_LENGTH;
use crate::op::Op;
use crate::perm::{MODE_BITS, Right, S_ISGID, without_set_id};
use crate::schema::{InodeRecord, Kind, Stamp, keys};
use firefly_proto::meta::SetAttrRequest;
use firefly_types::{Generation, InodeId};
use fs3_core::access;
use fs3_core::coding::CODED;
use fs3_core::snapshots::is_read_only;

/// An update of access times ends once its versions for snapshots weigh as much as this many removed attributes.
const MAX_VERSION_WEIGHT: usize = 16_384;

/// A request that the door has looked at.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    pub(crate) mode: Option<u32>,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) length: Option<u64>,
    pub(crate) atime: Option<When>,
    pub(crate) mtime: Option<When>,
    /// Through a descriptor that is open for writing.
    pub(crate) opened: bool,
    pub(crate) if_truncate_version: Option<u64>,
}

/// A time to set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum When {
    /// The server's time.
    Now,
    /// This one.
    At(Stamp),
}

impl Change {
    /// Looks at a request.
    pub(crate) fn from_wire(request: &SetAttrRequest) -> Result<Self, MetaError> {
        let when = |now: bool, at: Option<_>| match (now, at) {
            (true, _) => Ok(Some(When::Now)),
            (false, Some(time)) => Stamp::from_wire(time).map(|t| Some(When::At(t))),
            (false, None) => Ok(None),
        };
        let change = Self {
            mode: request.mode,
            uid: request.uid,
            gid: request.gid,
            length: request.length,
            atime: when(request.atime_now, request.atime)?,
            mtime: when(request.mtime_now, request.mtime)?,
            opened: request.opened,
            if_truncate_version: request.if_truncate_version,
        };
        if let Some(mode) = change.mode.filter(|mode| mode & !MODE_BITS != 0) {
            return Err(MetaError::Invalid(format!("mode {mode:o} has bits other than permission bits")));
        }
        if change.uid == Some(u32::MAX) || change.gid == Some(u32::MAX) {
            return Err(MetaError::Invalid("4294967295 is not a valid user or group id".into()));
        }
        if let Some(got) = change.length.filter(|length| *length > MAX_LENGTH) {
            return Err(MetaError::TooLarge { what: "a file length", got, most: MAX_LENGTH });
        }
        Ok(change)
    }
}

/// Applies all of `change` or nothing.
pub(crate) fn set(op: &mut Op<'_>, id: InodeId, change: &Change) -> Result<InodeRecord, MetaError> {
    let mut inode = op.inode(id)?;
    if inode.kind == Kind::Directory {
        // Who answers for removals has them judged by the rights of now.
        op.settle_names(id)?;
    }
    if change.if_truncate_version.is_some_and(|version| version != inode.truncates) {
        return Err(MetaError::Truncated(id));
    }
    // Truncate first: its right is judged by the bits before the change.
    if let Some(length) = change.length {
        set_length(op, &mut inode, length, change.opened)?;
    }
    let chown = change.uid.is_some() || change.gid.is_some();
    if chown {
        set_owner(op, &mut inode, change)?;
    }
    if let Some(mode) = change.mode {
        // A write by another user takes the set-id bits away; the kernel asks in the writer's name.
        let only_clears =
            inode.kind == Kind::File && mode != inode.mode && mode == without_set_id(inode.kind, inode.mode);
        if !(only_clears && may_write(op, &inode)?) {
            op.cred.need_owner(&inode, "change the mode of another user's file")?;
        }
        // Together with chown, what the kernel asks for is the mode after it.
        inode.mode = mode;
        if !op.cred.is_root() && !op.cred.in_group(inode.gid) {
            inode.mode &= !S_ISGID;
        }
        acl::follow_mode(op, &mut inode);
    }
    set_times(op, &mut inode, change)?;
    inode.ctime = op.ctime;
    op.save(&mut inode);
    Ok(inode)
}

fn set_length(op: &mut Op<'_>, inode: &mut InodeRecord, length: u64, opened: bool) -> Result<(), MetaError> {
    match inode.kind {
        Kind::File => {}
        Kind::Directory => return Err(MetaError::IsDirectory(inode.id)),
        _ => {
            return Err(MetaError::Invalid(format!(
                "cannot set the length of {}: it is not a regular file",
                inode.id
            )));
        }
    }
    if !(holds_write_session(op, inode)? || opened && has_write_session(op, inode)?) {
        op.cred.need(inode, Right::Write)?;
    }
    op.claim.take_data(inode.id);
    op.stop_writers(inode, false)?;
    if length == 0 {
        return replace_data(op, inode);
    }
    if inode.is_small() && length <= inode.length {
        inline::cut(op, inode, length)?;
    } else if length < inode.length {
        preserve::need_writable(op, inode)?;
        sharing::cut(op, inode, length)?;
        op.leave_tail(inode);
    } else {
        op.need_clean_tail(inode)?;
    }
    op.count_bytes(inode, length)?;
    if length > inode.length {
        inline::need_none(inode)?;
        inode.set_holes(true);
        inode.holes.add(std::iter::once(inode.length..length));
    }
    inode.length = length;
    note_truncation(op, inode)
}

/// The file gets new, empty data. Chunks of the old generation are nobody's from the moment that this commits, so no
/// reader can meet half of the cut.
pub(crate) fn replace_data(op: &mut Op<'_>, inode: &mut InodeRecord) -> Result<(), MetaError> {
    preserve::inode(op, inode.id)?;
    // A clone from a snapshot can make pinned data its own, and then take their next generation.
    let was_pinned = preserve::is_pinned(op, inode)?;
    op.discard_data(inode)?;
    let next = inode.generation.0.checked_add(1).map(Generation).filter(|next| *next != CODED);
    (inode.data, inode.generation) = match next {
        Some(next) if !was_pinned && !ids::is_sealed(op.tx, inode.data)? => (inode.data, next),
        _ => {
            assert!(op.spare_data.0 != 0, "a request that empties a file has a spare data id");
            (op.spare_data, Generation(0))
        }
    };
    if let Some(layout) = op.cluster.as_ref().and_then(|cluster| cluster.improve(inode.data, &inode.layout)) {
        inode.layout = layout;
    }
    op.count_bytes(inode, 0)?;
    inode.length = 0;
    inode.set_holes(false);
    note_truncation(op, inode)
}

pub(crate) fn note_truncation(op: &mut Op<'_>, inode: &mut InodeRecord) -> Result<(), MetaError> {
    inode.mtime = op.now;
    inode.ctime = op.now;
    if !op.cred.is_root() {
        inode.mode = without_set_id(inode.kind, inode.mode);
    }
    op.count_truncate(inode)
}

/// ftruncate: whoever has the file open for writing may cut it, whatever its mode says now.
pub(crate) fn holds_write_session(op: &mut Op<'_>, inode: &InodeRecord) -> Result<bool, MetaError> {
    let (client, uid) = (op.client, op.cred.uid);
    Ok(op.write_sessions(inode.id)?.iter().any(|(_, s)| s.client == client && s.uid == uid))
}

/// As [`holds_write_session`], whoever opened it: a program may have given up its rights since.
fn has_write_session(op: &mut Op<'_>, inode: &InodeRecord) -> Result<bool, MetaError> {
    let client = op.client;
    Ok(op.write_sessions(inode.id)?.iter().any(|(_, s)| s.client == client))
}

/// By the mode or by an open session.
pub(crate) fn may_write(op: &mut Op<'_>, inode: &InodeRecord) -> Result<bool, MetaError> {
    Ok(op.cred.has(inode, Right::Write) || holds_write_session(op, inode)?)
}

fn set_owner(op: &mut Op<'_>, inode: &mut InodeRecord, change: &Change) -> Result<(), MetaError> {
    let cred = op.cred;
    if !cred.is_root() {
        let keeps_owner = change.uid.is_none_or(|uid| uid == inode.uid && cred.uid == inode.uid);
        let joins_group =
            change.gid.is_none_or(|gid| cred.uid == inode.uid && (gid == inode.gid || cred.in_group(gid)));
        if !keeps_owner || !joins_group {
            return Err(MetaError::Permission {
                uid: cred.uid,
                wanted: "give a file to another user or group",
            });
        }
    }
    let bytes = inode.counted_bytes();
    op.charge(inode, -1, -bytes)?;
    inode.uid = change.uid.unwrap_or(inode.uid);
    op.charge(inode, 1, bytes)?;
    inode.gid = change.gid.unwrap_or(inode.gid);
    // Linux does so for root as well: the new owner has not asked for it.
    inode.mode = without_set_id(inode.kind, inode.mode);
    if inode.kind == Kind::File {
        op.tx.delete(&keys::xattr(inode.id, b"security.capability"));
    }
    Ok(())
}

/// Files were read. Their versions stay, because their data are the same.
pub(crate) fn accessed(op: &mut Op<'_>, ids: &[u64]) -> Result<(), MetaError> {
    let time = |stamp: Stamp| (stamp.seconds, stamp.nanos);
    for id in ids.iter().copied().map(InodeId).filter(|id| !is_read_only(*id)) {
        // The next read reports the other files again.
        if op.removed_attributes >= MAX_VERSION_WEIGHT {
            break;
        }
        let Some(mut inode) = if_exists(op.stored(id))? else { continue };
        // Many nodes read a data set at once.
        if access::is_due(time(inode.atime), time(inode.mtime), time(inode.ctime), time(op.now))
            && op.reaches(id)?
            && op.data_rights(&inode).0
        {
            inode.atime = op.now;
            op.claim.touch(id);
            preserve::inode(op, id)?;
            op.tx.put(&keys::inode(id), &inode.encode());
        }
    }
    Ok(())
}

fn set_times(op: &mut Op<'_>, inode: &mut InodeRecord, change: &Change) -> Result<(), MetaError> {
    let wanted = [change.atime, change.mtime];
    if wanted == [None, None] {
        return Ok(());
    }
    let all_now = wanted.iter().flatten().all(|when| *when == When::Now);
    if !op.cred.owns(inode) {
        // "touch" is for everybody who may write; other times are for the owner. A length
        // change brings the time along.
        if !all_now {
            return Err(MetaError::Permission {
                uid: op.cred.uid,
                wanted: "set the times of another user's file",
            });
        }
        if change.length.is_none() && !holds_write_session(op, inode)? {
            op.cred.need(inode, Right::Write)?;
        }
    }
    let now = op.now;
    let pick = |when: Option<When>, old: Stamp| match when {
        None => old,
        Some(When::Now) => now,
        Some(When::At(stamp)) => stamp,
    };
    inode.atime = pick(change.atime, inode.atime);
    inode.mtime = pick(change.mtime, inode.mtime);
    Ok(())
}
