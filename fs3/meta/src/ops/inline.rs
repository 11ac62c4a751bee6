//! Inline data: the contents of a small file, stored next to its inode. One transaction makes the data and
//! the length durable, and the reply to an open contains the data.
//!
//! Such a file is exactly as long as its inline data and has no chunks. Chunks left by a dead writer or an
//! interrupted move count as a tail.

use crate::error::{MetaError, if_exists};
use crate::limits::{MAX_PREFETCH_BYTES, MAX_SMALL, check_limit};
use crate::op::Op;
use crate::perm::Right;
use crate::schema::{InodeRecord, SmallRecord, keys};
use firefly_proto::meta::{InlineData, ReadInlineReply, Small};
use firefly_types::InodeId;
use fs3_core::target::payload_crc;

/// Validates the data from a writer.
pub(crate) fn check(small: Small) -> Result<SmallRecord, MetaError> {
    let Small { data, crc32c } = small;
    if data.is_empty() {
        return Err(MetaError::Invalid("inline data must not be empty".into()));
    }
    check_limit("an inline data size", data.len(), MAX_SMALL)?;
    if payload_crc(&data) != crc32c {
        return Err(MetaError::Unavailable("the inline data was corrupted in transit: send it again".into()));
    }
    Ok(SmallRecord { crc32c, data })
}

/// Stores inline data for the file. The caller updates its length.
pub(crate) fn put(op: &mut Op<'_>, inode: &mut InodeRecord, small: &SmallRecord) -> Result<(), MetaError> {
    let why = if inode.length > 0 && !inode.is_small() {
        "the file already has data in chunks"
    } else if !inode.is_small() && !op.takes_small {
        "the metadata server is not accepting more inline data"
    } else if (small.data.len() as u64) < inode.length {
        return Err(MetaError::Invalid(format!("the inline data is shorter than {}", inode.id)));
    } else {
        inode.set_small(true);
        op.tx.put(&keys::small(inode.id), &small.encode());
        return Ok(());
    };
    Err(MetaError::Unsupported(format!("cannot store the data of {} inline: {why}", inode.id)))
}

/// The file's inline data, if it has any.
pub(crate) fn get(op: &mut Op<'_>, inode: &InodeRecord) -> Result<Option<SmallRecord>, MetaError> {
    if !inode.is_small() {
        return Ok(None);
    }
    let stored = op.read(&keys::small(inode.id))?;
    let stored = stored.ok_or_else(|| MetaError::Corrupt {
        what: "inline data",
        why: format!("the record of {} is missing", inode.id),
    })?;
    SmallRecord::decode(&stored).map(Some)
}

/// The inline data of those files that have any and that the caller may read.
pub(crate) fn read_many(op: &mut Op<'_>, ids: &[u64]) -> Result<ReadInlineReply, MetaError> {
    let (mut files, mut bytes) = (Vec::new(), 0);
    for id in ids {
        let Some(inode) = if_exists(op.stored(InodeId(*id)))? else { continue };
        if op.cred.has(&inode, Right::Read)
            && op.reaches(inode.id)?
            && let Some(small) = get(op, &inode)?
        {
            bytes += small.data.len();
            files.push(InlineData { inode_id: *id, version: inode.version, small: Some(small.into()) });
        }
        if bytes >= MAX_PREFETCH_BYTES {
            break;
        }
    }
    Ok(ReadInlineReply { files })
}

/// The inline data for a reply. An access key that may only write gets the file on chains, where it cannot read.
pub(crate) fn show(op: &mut Op<'_>, inode: &InodeRecord) -> Result<Option<Small>, MetaError> {
    if !inode.is_small() {
        return Ok(None);
    }
    match op.data_rights(inode) {
        (true, _) => Ok(get(op, inode)?.map(Small::from)),
        (false, true) => Err(MetaError::Small(inode.id)),
        (false, false) => Err(MetaError::Access { inode: inode.id, uid: op.cred.uid, wanted: "read it" }),
    }
}

/// Fails if the file has inline data, which the next step cannot handle.
pub(crate) fn need_none(inode: &InodeRecord) -> Result<(), MetaError> {
    if inode.is_small() { Err(MetaError::Small(inode.id)) } else { Ok(()) }
}

/// Truncates inline data to a length above 0.
pub(crate) fn cut(op: &mut Op<'_>, inode: &InodeRecord, length: u64) -> Result<(), MetaError> {
    if let Some(SmallRecord { mut data, .. }) = get(op, inode)? {
        data.truncate(usize::try_from(length).unwrap_or(usize::MAX));
        op.tx.put(&keys::small(inode.id), &SmallRecord::new(data).encode());
    }
    Ok(())
}
