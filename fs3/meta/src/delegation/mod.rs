//! Directory delegations and [staging slots](staging). Both are records in the store, so this module has no state of its own.
//!
//! * Grant: under a delegation, a client acknowledges changes in a directory locally and commits them later, in a [batch].
//!   A staging slot lets it write a new file's data before the create.
//! * Expiry: a delegation is a session on the directory, and ends like any session. If its holder is unresponsive, other
//!   clients delete it before they read or change the directory, and the deferred changes are refused. A slot ends after
//!   [`STAGING_TIMEOUT`](fs3_core::leases::STAGING_TIMEOUT).
//! * Recall: another client's read makes the holder commit, and a change also recalls the delegation. Nothing recalls a slot.
//! * Failover: both are kept. Only each client's [`Standing`] is lost.

pub(crate) mod batch;
pub(crate) mod staging;

use crate::error::{MetaError, if_exists};
use crate::layout::ClusterLayout;
use crate::lease::recalls::{Recaller, Standing};
use crate::op::Op;
use crate::schema::{InodeRecord, Kind, Stamp};
use firefly_proto::meta::{FindUnsharedReply, HoldNamesReply};
use firefly_types::{ClientId, InodeId};
use fs3_core::leases::LEASE;
use fs3_core::snapshots::is_read_only;

/// A transaction ends after removing this many extended attributes, and a later one removes the rest.
pub(crate) const MAX_REMOVED_ATTRIBUTES: usize = 16_384;

/// Grants the client a delegation for the directory.
pub(crate) fn open(
    op: &mut Op<'_>,
    id: InodeId,
    session: u64,
    cluster: &ClusterLayout,
) -> Result<HoldNamesReply, MetaError> {
    let dir = op.directory(id)?;
    if !op.may_hold(&dir) {
        return Err(MetaError::Access { inode: id, uid: op.cred.uid, wanted: "change its entries" });
    }
    op.settle_names(id)?;
    let dir = op.inode(id)?;
    // Other clients must stop caching the directory's times.
    op.claim.touch(id);
    op.open_session(&dir, session, true);
    op.claim.set_standing(Standing::Current);
    let wait_ms = if op.has_others { LEASE.as_millis() as u32 } else { 0 };
    let chunk_bytes = cluster.chunk_bytes_in(&dir.layout);
    Ok(HoldNamesReply {
        inode: Some(dir.to_wire()),
        session,
        wait_ms,
        chunk_bytes,
        ..HoldNamesReply::default()
    })
}

/// Grants delegations for those of the directories that no other client uses. Each comes with a session number.
pub(crate) fn open_unused(
    op: &mut Op<'_>,
    dirs: impl Iterator<Item = (InodeId, u64)>,
    cluster: &ClusterLayout,
) -> Result<Vec<HoldNamesReply>, MetaError> {
    let mut granted = Vec::new();
    for (id, session) in dirs.filter(|(id, _)| !is_read_only(*id)) {
        let client = op.client;
        if op.directory(id).is_ok_and(|dir| op.may_hold(&dir))
            && op.reaches(id)?
            && !op.claim.has_other_holders(id)
            && op.sessions(id)?.iter().all(|(_, session)| session.client == client)
        {
            granted.push(open(op, id, session, cluster)?);
        }
    }
    Ok(granted)
}

/// Marks the directories of a committed grant that no other client has cached names in, or has ever used.
pub(crate) fn mark_unused(reply: &mut HoldNamesReply, recaller: &Recaller, client: ClientId) {
    if let Some(dir) = &reply.inode {
        reply.is_unvisited = recaller.is_unvisited(client, InodeId(dir.inode_id));
        reply.is_private = recaller.is_private(client, dir);
    }
    reply.prefetched.iter_mut().for_each(|reply| mark_unused(reply, recaller, client));
}

/// Fails unless the client still has this delegation of the directory, or any if `session` is 0.
pub(crate) fn need(op: &mut Op<'_>, standing: Standing, dir: InodeId, session: u64) -> Result<(), MetaError> {
    let holder = match session {
        0 => op.sessions(dir)?.pop().map(|(_, session)| session),
        _ => op.session(dir, session)?,
    };
    if holder.is_some_and(|holder| holder.client == op.client) && standing != Standing::Fenced {
        return Ok(());
    }
    // The removal of a directory ends its delegation too.
    op.directory(dir)?;
    Err(refuse(op))
}

/// Finds the inodes that other clients can reach only through their one directory, whose delegation makes the holder commit first.
pub(crate) fn find_unshared(op: &mut Op<'_>, ids: &[u64]) -> Result<FindUnsharedReply, MetaError> {
    let mut reply = FindUnsharedReply::default();
    for id in ids.iter().copied().map(InodeId) {
        let Some(inode) = if_exists(op.stored(id))? else { continue };
        // In this order, because an open file passes from a lease to the brief readers, and then to a session.
        let is_used = op.claim.has_other_holders(id) || op.leaving.has_other_readers(op.client, id);
        if !is_used && !is_shared(op, &inode)? && op.reaches(id)? {
            reply.inode_ids.push(id.0);
        }
    }
    Ok(reply)
}

/// Whether the inode has another hard link, or a session of another client.
fn is_shared(op: &mut Op<'_>, inode: &InodeRecord) -> Result<bool, MetaError> {
    let has_other_names = inode.kind != Kind::Directory && inode.nlink > 1;
    Ok(has_other_names || op.sessions(inode.id)?.iter().any(|(_, session)| session.client != op.client))
}

/// Fails if another client may have used the entry's inode while this one was unresponsive. It can reach a file
/// through a descriptor or another hard link, so the delegation does not show that. Clients of 0.5.0 defer such changes
/// without [`find_unshared`].
pub(crate) fn need_unseen(
    op: &mut Op<'_>,
    standing: Standing,
    (dir, name): (InodeId, &[u8]),
    time: Stamp,
) -> Result<(), MetaError> {
    if standing == Standing::Current {
        return Ok(());
    }
    let Some(entry) = op.entry(dir, name)? else { return Ok(()) };
    let inode = op.inode(entry.inode)?;
    if is_shared(op, &inode)? || inode.ctime > time { Err(refuse(op)) } else { Ok(()) }
}

/// Refuses a deferred change. Later ones depend on it, so they are refused too.
fn refuse(op: &Op<'_>) -> MetaError {
    if op.claim.standing() == Standing::Late {
        op.claim.set_standing(Standing::Fenced);
    }
    MetaError::LateChange
}
