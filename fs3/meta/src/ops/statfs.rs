//! Totals of the file system: the sum of what each lane has added.

use crate::error::{MetaError, if_exists};
use crate::history::SnapshotSpace;
use crate::op::Op;
use crate::ops::quota;
use crate::schema::{Tally, keys};
use firefly_proto::meta::StatFsReply;
use firefly_types::InodeId;

/// The totals, and the quota for which this inode counts, if one is named.
pub(crate) fn statfs(op: &mut Op<'_>, id: InodeId, space: &SnapshotSpace) -> Result<StatFsReply, MetaError> {
    let number = if_exists(op.stored(id))?.map_or(0, |inode| inode.quota);
    let quota = op.quotas.get(number).map(|(record, used)| quota::to_wire(number, &record, used, space));
    let mut total = Tally::default();
    for (_, value) in op.all(keys::usages())? {
        total.add(&Tally::decode(&value)?);
    }
    let positive = |n: i64| u64::try_from(n).unwrap_or(0);
    let (inodes, logical_bytes) = (positive(total.all.inodes), positive(total.all.bytes));
    Ok(StatFsReply { inodes, logical_bytes, quota, snapshot_bytes: space.total })
}
