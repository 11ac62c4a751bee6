//! Reference tracking for shared data, and the release of chunks that a file no longer uses.

use super::coding::{codings, discard};
use super::snapshot::preserve;
use super::{reclaim, restored};
use crate::error::MetaError;
use crate::op::Op;
use crate::scan::PAGE;
use crate::schema::{DroppedRecord, InodeRecord, keys};
use firefly_types::InodeId;
use fs3_core::coding::{Codings, is_coded};
use fs3_core::shares::{Data, Need, Shares, Span, uncovered};
use std::collections::{BTreeMap, BTreeSet};

/// Replaces the file's shares. The caller stores the inode.
///
/// Data that loses its last holder becomes garbage. If other holders remain, a worker determines which chunks
/// they still need.
pub(crate) fn refer(op: &mut Op<'_>, inode: &mut InodeRecord, shares: Shares) -> Result<(), MetaError> {
    preserve::inode(op, inode.id)?;
    let before = std::mem::replace(&mut inode.shares, shares);
    let known = codings(op.tx, &before)?;
    inode.codings = codings(op.tx, &inode.shares)?;
    let data = |shares: &Shares| shares.iter().map(|share| share.data).collect::<BTreeSet<Data>>();
    let (had, has) = (data(&before), data(&inode.shares));
    for new in has.difference(&had) {
        op.tx.put(&keys::holder(*new, inode.id), &[]);
        restored::unmark(op, inode)?;
    }
    for old in had.difference(&has) {
        op.tx.delete(&keys::holder(*old, inode.id));
    }
    let mut dropped: BTreeMap<Data, Vec<Span>> = BTreeMap::new();
    for share in before.lacking_in(&inode.shares) {
        dropped.entry(share.data).or_default().push(share.span);
    }
    release(op, inode, dropped, &known)
}

/// Frees the chunks that a file or a version has stopped referring to, unless others need them. `known` has the placements of
/// the erasure-coded ones.
pub(crate) fn release(
    op: &mut Op<'_>,
    inode: &InodeRecord,
    dropped: BTreeMap<Data, Vec<Span>>,
    known: &Codings,
) -> Result<(), MetaError> {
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
        // Such a record is about as large as a few attributes.
        op.removed_attributes += 4;
    }
    Ok(())
}

/// Whether a file other than `id` shares these data.
pub(crate) fn has_other_holder(op: &mut Op<'_>, data: Data, id: InodeId) -> Result<bool, MetaError> {
    let ((from, to), own) = (keys::holders(data), keys::holder(data, id));
    Ok(op.tx.range(&from, &to, 2)?.iter().any(|(key, _)| *key != own))
}

/// Makes shared data the file's own if no other file refers to them, here or in the backup. The file can then change them
/// without a copy. Returns whether it did. The caller has stopped all writers.
///
/// A file has only one data id of its own. If that has chunks, they become shared data in turn, which `may_swap` allows.
/// Alternating writes would swap each time, so this is for full disks only.
pub(crate) fn take_back(
    op: &mut Op<'_>,
    inode: &mut InodeRecord,
    data: Data,
    may_swap: bool,
    is_in_backup: impl Fn(u64) -> bool,
) -> Result<bool, MetaError> {
    preserve::inode(op, inode.id)?;
    let held: Vec<Span> =
        inode.shares.iter().filter(|share| share.data == data).map(|share| share.span).collect();
    let last = inode.length.div_ceil(inode.layout.chunk_bytes.max(1).into()).saturating_sub(1);
    let own = (inode.data, inode.generation);
    let all = inode.shares.with_all(own, u32::try_from(last).unwrap_or(u32::MAX));
    let has_own = all != inode.shares;
    if held.is_empty() || is_coded(data) || (has_own && !may_swap) || has_other_holder(op, data, inode.id)? {
        return Ok(false);
    }
    let (from, to) = keys::dropped_since(data, 0);
    let dropped = op.tx.range(&from, &to, PAGE)?;
    for (key, value) in &dropped {
        // The garbage worker may be deleting such chunks, also after the file has written them again.
        let is_unneeded = |span: &Span| !uncovered(*span, held.iter().copied()).is_empty();
        if is_in_backup(keys::dropped_at(key)?) || DroppedRecord::decode(value)?.spans.iter().any(is_unneeded)
        {
            return Ok(false);
        }
    }
    let rest = Shares::new(all.iter().filter(|share| share.data != data).copied().collect());
    let Some(rest) = rest.filter(|_| dropped.len() < PAGE) else { return Ok(false) };
    op.tx.delete(&keys::holder(data, inode.id));
    if has_own {
        op.tx.put(&keys::holder(own, inode.id), &[]);
    } else {
        reclaim::condemn(op, own, inode.layout.clone())?;
    }
    (inode.data, inode.generation, inode.shares) = (data.0, data.1, rest);
    op.leave_tail(inode);
    // Tells an encoder that the data it reads may change.
    op.count_truncate(inode)?;
    op.save(inode);
    Ok(true)
}

/// Truncates the shares of a file to a length above 0. A partial last chunk is modified, so it must be
/// unshared first.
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
