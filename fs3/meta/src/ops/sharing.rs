//! Which files refer to shared data, and what becomes of chunks that one of them has done with.

use super::coding::{codings, discard};
use super::reclaim;
use crate::error::MetaError;
use crate::op::Op;
use crate::schema::{DroppedRecord, InodeRecord, keys};
use fs3_core::coding::is_coded;
use fs3_core::shares::{Data, Need, Shares, Span};
use std::collections::{BTreeMap, BTreeSet};

/// From now on these chunks of the file are shared, and no others. Whoever calls stores the inode.
///
/// With the last file that refers to some data these are garbage. Where others remain, a worker looks which chunks they need.
pub(crate) fn refer(op: &mut Op<'_>, inode: &mut InodeRecord, shares: Shares) -> Result<(), MetaError> {
    let before = std::mem::replace(&mut inode.shares, shares);
    let known = codings(op.tx, &before)?;
    inode.codings = codings(op.tx, &inode.shares)?;
    let data = |shares: &Shares| shares.iter().map(|share| share.data).collect::<BTreeSet<Data>>();
    let (had, has) = (data(&before), data(&inode.shares));
    for new in has.difference(&had) {
        op.tx.put(&keys::holder(*new, inode.id), &[]);
    }
    for old in had.difference(&has) {
        op.tx.delete(&keys::holder(*old, inode.id));
    }
    let mut dropped: BTreeMap<Data, Vec<Span>> = BTreeMap::new();
    for share in before.lacking_in(&inode.shares) {
        dropped.entry(share.data).or_default().push(share.span);
    }
    for (data, spans) in dropped {
        if let Some(coded) = known.get(&data.0).filter(|_| is_coded(data)) {
            // Parity covers whole stripes, so coded data are only deleted as a whole.
            discard(op, data.0, coded)?;
            continue;
        }
        if !reclaim::condemn(op, data, inode.layout.clone())? {
            let record = DroppedRecord { layout: inode.layout.clone(), spans };
            op.tx.put(&keys::dropped(data, op.tick, inode.id), &record.encode());
        }
        op.made_garbage = true;
        // Such a record is as large as a few of them.
        op.removed_attributes += 4;
    }
    Ok(())
}

/// A client that does not know shared data would find holes in their place.
pub(crate) fn need_known(op: &Op<'_>, inode: &InodeRecord) -> Result<(), MetaError> {
    if inode.shares.is_empty() || op.knows_shares {
        return Ok(());
    }
    let why = "shares data with a clone, which this client is too old for: mount the file system anew";
    Err(MetaError::Unsupported(format!("{} {why}", inode.id)))
}

/// The file gets shorter, but not empty. The chunk in which it ends is cut, so it must be the file's own.
pub(crate) fn cut(op: &mut Op<'_>, inode: &mut InodeRecord, length: u64) -> Result<(), MetaError> {
    let chunk_bytes = u64::from(inode.layout.chunk_bytes.max(1));
    if let Ok(last) = u32::try_from(length / chunk_bytes)
        && !length.is_multiple_of(chunk_bytes)
        && inode.shares.touches((last, last))
    {
        return Err(MetaError::Shared(inode.id, Need::Copies((last, last))));
    }
    match u32::try_from(length.div_ceil(chunk_bytes)) {
        Ok(behind) => refer(op, inode, inode.shares.without((behind, u32::MAX))),
        Err(_) => Ok(()),
    }
}
