//! The only entrance to the garbage queue.
//!
//! Data have two kinds of reference. Shared data have holder records, which are checked here. Unshared data have exactly one
//! owner and no index, so that creating a file writes no extra record. The caller is either that owner, which drops its
//! reference in the same transaction, or has proof from a [census](crate::maintenance) that there is no owner.

use crate::error::MetaError;
use crate::op::Op;
use crate::schema::{FileLayout, GarbageRecord, keys};
use fs3_core::coding::is_coded;
use fs3_core::shares::Data;

/// Whether a file shares these data. A concurrent new holder is a conflict.
pub(crate) fn has_holder(op: &mut Op<'_>, data: Data) -> Result<bool, MetaError> {
    let (from, to) = keys::holders(data);
    Ok(!op.tx.range(&from, &to, 1)?.is_empty())
}

/// Queues the data for deletion unless a file shares them. Returns whether they were queued.
///
/// `layout` names the chains that may have chunks of them.
pub(crate) fn condemn(op: &mut Op<'_>, data: Data, layout: FileLayout) -> Result<bool, MetaError> {
    if has_holder(op, data)? {
        return Ok(false);
    }
    if is_coded(data) {
        op.tx.delete(&keys::coded(data.0));
    }
    let record = GarbageRecord { since: op.began, layout };
    op.tx.put(&keys::garbage(data.0, data.1), &record.encode());
    op.made_garbage = true;
    Ok(true)
}
