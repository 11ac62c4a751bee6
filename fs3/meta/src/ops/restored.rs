//! Tails of restored files. After a restore, storage may hold bytes beyond the length of any file, written after the
//! backup's moment. They are removed before the file is first written or extended, where they would appear in a hole.
//!
//! The restore only records the first new data id. A file with older data counts as having a tail until it is marked clean.

use crate::error::MetaError;
use crate::ids::restore_boundary;
use crate::op::Op;
use crate::schema::{InodeRecord, keys};
use firefly_store::Txn;
use fs3_core::coding::is_coded;
use fs3_core::shares::Data;

/// The replicated shared data in which the file ends, if it ends within a chunk. A file only shares such a chunk if the data
/// ended there when they became shared, so no holder needs the bytes beyond.
pub(crate) fn shared_end(inode: &InodeRecord) -> Option<Data> {
    let chunk_bytes = u64::from(inode.layout.chunk_bytes.max(1));
    let last = u32::try_from(inode.length / chunk_bytes).ok()?;
    inode.shares.find(last).filter(|data| !is_coded(*data) && !inode.length.is_multiple_of(chunk_bytes))
}

/// Whether the file may have bytes beyond its length that the last restore does not know.
pub(crate) fn has_tail(tx: &mut Txn, inode: &InodeRecord) -> Result<bool, MetaError> {
    let Some(boundary) = restore_boundary(tx)? else { return Ok(false) };
    let is_old = inode.data.0 < boundary || shared_end(inode).is_some_and(|data| data.0.0 < boundary);
    Ok(is_old && tx.get(&keys::cleaned(inode.id))?.is_none_or(|mark| mark != boundary.to_be_bytes()))
}

/// Records that the file's tail is removed.
pub(crate) fn mark_clean(tx: &mut Txn, inode: &InodeRecord) -> Result<(), MetaError> {
    if let Some(boundary) = restore_boundary(tx)?
        && tx.get(&keys::inode(inode.id))?.is_some()
    {
        tx.put(&keys::cleaned(inode.id), &boundary.to_be_bytes());
    }
    Ok(())
}

/// Drops the mark of a file that is deleted or gets other data.
pub(crate) fn unmark(op: &mut Op<'_>, inode: &InodeRecord) -> Result<(), MetaError> {
    if restore_boundary(op.tx)?.is_some() {
        op.tx.delete(&keys::cleaned(inode.id));
    }
    Ok(())
}
