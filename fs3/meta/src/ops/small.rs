//! Small files: their data lie beside the inode, so that one transaction makes them durable with the file's length, and one
//! answer brings them to who opens it.
//!
//! Such a file is exactly as long as these data, and has nothing on its chains; what a writer that is gone or a move there
//! may have left on them counts as a tail.

use super::sharing;
use crate::error::MetaError;
use crate::limits::MAX_SMALL;
use crate::op::{ANSWERS, Op};
use crate::readers::BRIEF_READERS;
use crate::schema::{InodeRecord, SmallRecord, keys};
use firefly_proto::meta::Small;
use fs3_core::target::payload_crc;

/// Looks at what a writer sends.
pub(crate) fn check(small: Small) -> Result<SmallRecord, MetaError> {
    let Small { data, crc32c } = small;
    if data.is_empty() {
        return Err(MetaError::Invalid("inline data must not be empty".into()));
    }
    if data.len() > MAX_SMALL {
        let (got, most) = (data.len() as u64, MAX_SMALL as u64);
        return Err(MetaError::TooLarge { what: "an inline data size", got, most });
    }
    if payload_crc(&data) != crc32c {
        return Err(MetaError::Unavailable("the inline data was corrupted in transit: send it again".into()));
    }
    Ok(SmallRecord { crc32c, data })
}

/// The file holds these data from now on. Its length is for the caller to change.
pub(crate) fn put(op: &mut Op<'_>, inode: &mut InodeRecord, small: &SmallRecord) -> Result<(), MetaError> {
    let why = if inode.length > 0 && !inode.is_small() {
        "the file already has data in chunks"
    } else if !inode.is_small() && !op.takes_small {
        "the metadata server is not accepting more inline data"
    } else if is_open_elsewhere(op, inode)? {
        "a client without support for inline data has the file open"
    } else if (small.data.len() as u64) < inode.length {
        return Err(MetaError::Invalid(format!("the inline data is shorter than {}", inode.id)));
    } else {
        inode.set_small(true);
        op.tx.put(&keys::small(inode.id), &small.encode());
        return Ok(());
    };
    Err(MetaError::Unsupported(format!("cannot store the data of {} inline: {why}", inode.id)))
}

/// Whether a client has the file open that knows nothing of small ones.
fn is_open_elsewhere(op: &mut Op<'_>, inode: &InodeRecord) -> Result<bool, MetaError> {
    for (key, session) in op.sessions(inode.id)? {
        let is_other = session.client != op.client && session.client != BRIEF_READERS;
        if is_other && keys::session_id(&key)? & ANSWERS == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// What the file holds, if it is small.
pub(crate) fn get(op: &mut Op<'_>, inode: &InodeRecord) -> Result<Option<SmallRecord>, MetaError> {
    if !inode.is_small() {
        return Ok(None);
    }
    let stored = op.tx.get(&keys::small(inode.id))?;
    let stored = stored.ok_or_else(|| MetaError::Corrupt {
        what: "inline data",
        why: format!("the record of {} is missing", inode.id),
    })?;
    SmallRecord::decode(&stored).map(Some)
}

/// The same for who opens it, and can find the file's data. Clients that do not answer recalls are of the release before, or
/// behave so: they look for all of them on the chains.
pub(crate) fn to_open(
    op: &mut Op<'_>,
    inode: &InodeRecord,
    answers: bool,
) -> Result<Option<Small>, MetaError> {
    if !answers {
        need_none(inode)?;
    }
    sharing::need_known(op, inode)?;
    Ok(get(op, inode)?.map(Small::from))
}

/// What comes next cannot be done with a small file.
pub(crate) fn need_none(inode: &InodeRecord) -> Result<(), MetaError> {
    if inode.is_small() { Err(MetaError::Small(inode.id)) } else { Ok(()) }
}

/// The file gets shorter, but not empty.
pub(crate) fn cut(op: &mut Op<'_>, inode: &InodeRecord, length: u64) -> Result<(), MetaError> {
    if let Some(SmallRecord { mut data, .. }) = get(op, inode)? {
        data.truncate(usize::try_from(length).unwrap_or(usize::MAX));
        op.tx.put(&keys::small(inode.id), &SmallRecord::new(data).encode());
    }
    Ok(())
}
