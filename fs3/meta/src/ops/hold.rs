//! New files and removals that a client answers before they are here: a program that removes one file after the other waits
//! for none of them, and one that makes them waits for their data only. The client's session on the directory tells
//! everybody else to have it finish first.

use super::trash;
use crate::error::MetaError;
use crate::layout::ClusterLayout;
use crate::limits::check_number;
use crate::op::Op;
use crate::perm::Right;
use crate::schema::{Kind, SessionRecord, Stamp, keys};
use firefly_proto::meta::{HoldNamesReply, RemoveNamesReply, RemoveNamesRequest};
use firefly_types::InodeId;
use fs3_core::leases::LEASE;

/// A transaction that has removed so many extended attributes ends: the client asks again for the rest.
pub(crate) const MANY_ATTRIBUTES: usize = 16_384;

/// Looks at a request.
pub(crate) fn check(request: &RemoveNamesRequest) -> Result<(), MetaError> {
    check_number("an entry count", request.names.len())?;
    request.names.iter().try_for_each(|name| super::names::check_own(name))
}

/// From now on the client may answer for names in the directory.
pub(crate) fn open(
    op: &mut Op<'_>,
    id: InodeId,
    session: u64,
    cluster: &ClusterLayout,
) -> Result<HoldNamesReply, MetaError> {
    op.directory(id)?;
    op.settle_names(id)?;
    let dir = op.inode(id)?;
    // Nobody else may go on believing when it has changed.
    op.claim.touch(id);
    op.open_session(&dir, session, true);
    let wait_ms = if op.has_others { LEASE.as_millis() as u32 } else { 0 };
    let chunk_bytes = cluster.chunk_bytes_in(&dir.layout);
    Ok(HoldNamesReply { inode: Some(dir.to_wire()), session, wait_ms, chunk_bytes })
}

/// Removes names, in order, until the transaction has enough. Returns how many are done.
pub(crate) fn remove(op: &mut Op<'_>, request: &RemoveNamesRequest) -> Result<RemoveNamesReply, MetaError> {
    let parent = InodeId(request.parent);
    let dir = op.directory(parent)?;
    let session = op.tx.get(&keys::session(parent, request.session))?;
    let session = session.map(|bytes| SessionRecord::decode(&bytes)).transpose()?;
    if session.is_none_or(|session| session.client != op.client) {
        return Err(MetaError::Permission {
            uid: op.cred.uid,
            wanted: "commit deferred deletions: the client's directory delegation has expired",
        });
    }
    op.cred.need(&dir, Right::Execute)?;
    op.cred.need(&dir, Right::Write)?;
    let mut removed = 0;
    for name in &request.names {
        if op.removed_attributes >= MANY_ATTRIBUTES {
            break;
        }
        removed += 1;
        let Some(entry) = op.entry(parent, name)? else { continue };
        if entry.kind == Kind::Directory {
            return Err(MetaError::IsDirectory(entry.inode));
        }
        let mut inode = op.stored(entry.inode)?;
        op.cred.need_sticky(&dir, &inode)?;
        op.remove_entry(parent, name, inode.id);
        trash::keep(op, &dir, name, &inode)?;
        op.drop_link(&mut inode)?;
    }
    let at = request.mtime.map(Stamp::from_wire).transpose()?.unwrap_or(op.now);
    // Clocks differ, and times of a directory do not go back.
    let at = at.max(op.inode(parent)?.mtime);
    op.touch_directory_at(parent, at);
    Ok(RemoveNamesReply { removed })
}
