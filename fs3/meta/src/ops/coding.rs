//! The metadata side of erasure coding: placement records, the queue of files to encode, and the transactions
//! of an encoding.

use super::clone::freeze;
use super::sharing::{has_other_holder, refer};
use super::snapshot::preserve;
use super::{reclaim, restored};
use crate::error::{MetaError, if_exists};
use crate::layout::ClusterLayout;
use crate::op::Op;
use crate::scan::PAGE;
use crate::schema::records::{decode_coded, encode_coded};
use crate::schema::{DentryRecord, FileLayout, InodeRecord, Kind, Stamp, keys};
use firefly_store::Txn;
use firefly_types::{DataId, InodeId};
use fs3_core::coding::{CODED, Coded, Codings, is_coded};
use fs3_core::shares::{Data, Share, Shares, Span};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The placements of the erasure-coded data among `shares`.
pub(crate) fn codings(tx: &Txn, shares: &Shares) -> Result<Codings, MetaError> {
    let coded: BTreeSet<Data> =
        shares.iter().map(|share| share.data).filter(|data| is_coded(*data)).collect();
    let placement = |(data, _): Data| {
        let missing = || MetaError::Corrupt {
            what: "erasure-coded data",
            why: format!("the placement record of {data} is missing"),
        };
        let stored = tx.snapshot_get(&keys::coded(data))?.ok_or_else(missing)?;
        Ok((data, Arc::new(decode_coded(&stored)?)))
    };
    coded.into_iter().map(placement).collect()
}

/// The layout that the garbage worker needs to delete the chunks.
pub(crate) fn layout_of(coded: &Coded) -> FileLayout {
    let chains = coded.chains().iter().map(|chain| chain.get()).collect();
    FileLayout { chunk_bytes: coded.chunk_bytes(), chains, ..FileLayout::default() }
}

/// Queues a file that is being written, so that the worker considers it for encoding later.
pub(crate) fn note(op: &mut Op<'_>, inode: &InodeRecord) {
    if inode.kind == Kind::File && inode.layout.coding.is_some() {
        op.tx.put(&keys::uncoded(inode.id), &[]);
    }
}

/// Queues a file for encoding again once it is the last holder of data, which were skipped while others shared them.
pub(crate) fn note_last_holder(tx: &mut Txn, data: Data) -> Result<(), MetaError> {
    let (from, to) = keys::holders(data);
    if let [(key, _)] = tx.snapshot_range(&from, &to, 2)?.as_slice() {
        let id = keys::holder_inode(key)?;
        let inode =
            tx.snapshot_get(&keys::inode(id))?.map(|stored| InodeRecord::decode(id, &stored)).transpose()?;
        if inode.is_some_and(|inode| inode.layout.coding.is_some()) {
            tx.put(&keys::uncoded(id), &[]);
        }
    }
    Ok(())
}

/// Extents of the file, with those marked as coded that other files or versions hold too. Their replicas would stay, so
/// encoding them would only add to the space in use.
fn skipping_clones(op: &mut Op<'_>, inode: &InodeRecord, extents: &Shares) -> Result<Shares, MetaError> {
    let mut shares: Vec<Share> = extents.iter().copied().collect();
    for share in &mut shares {
        if !is_coded(share.data) && has_other_holder(op, share.data, inode.id)? {
            share.data.1 = CODED;
        }
    }
    Ok(Shares::new(shares).expect("the spans are those of valid shares"))
}

/// An immutable range of a file, and the placement of its encoded form.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) file: InodeRecord,
    pub(crate) span: Span,
    pub(crate) data: DataId,
    pub(crate) coded: Coded,
}

/// The next step for a queued file or directory.
pub(crate) enum Next {
    /// Nothing to do. The entry has left the queue.
    Done,
    /// The file is open for writing or was written recently.
    Later,
    /// The directory's files must be queued.
    Directory,
    Code(Box<Job>),
}

/// Whether the inode has been unchanged for `idle`.
pub(crate) fn is_idle(inode: &InodeRecord, now: Stamp, idle: Duration) -> bool {
    now.in_nanos() - inode.ctime.in_nanos() >= idle.as_nanos() as i128
}

/// Chooses the next range of a file to encode. `new` holds the data ids for later writes to the file and for
/// the encoded data.
pub(crate) fn begin(
    op: &mut Op<'_>,
    id: InodeId,
    idle: Duration,
    cluster: &ClusterLayout,
    new: [DataId; 2],
) -> Result<Next, MetaError> {
    // A concurrent open for writing queues the file again, which conflicts with this read.
    let key = keys::uncoded(id);
    if op.tx.get(&key)?.is_none() {
        return Ok(Next::Done);
    }
    let Some(mut inode) = if_exists(op.inode(id))? else {
        op.tx.delete(&key);
        return Ok(Next::Done);
    };
    if inode.kind == Kind::Directory {
        return Ok(Next::Directory);
    }
    if !op.write_sessions(id)?.is_empty() || !is_idle(&inode, op.now, idle) {
        return Ok(Next::Later);
    }
    let chunk_bytes = u64::from(inode.layout.chunk_bytes.max(1));
    let is_eligible = inode.nlink > 0 && !inode.has_holes() && !inode.is_small();
    let last = inode.length.div_ceil(chunk_bytes).checked_sub(1).filter(|_| is_eligible);
    // Versions can hold the file's own data too. A file with too many extents is copied before it is encoded.
    let extents =
        Shares::new(inode.extents().iter().copied().collect()).unwrap_or_else(|| inode.shares.clone());
    let skipped = skipping_clones(op, &inode, &extents)?;
    let next = inode.layout.coding.zip(last).and_then(|(scheme, last)| {
        let last = u32::try_from(last).unwrap_or(u32::MAX);
        Some((scheme, scheme.next(&skipped, last, cluster.copies)?))
    });
    let Some((scheme, span)) = next else {
        op.tx.delete(&key);
        return Ok(Next::Done);
    };
    let [rest, data] = new;
    let length = inode.length.min((u64::from(span.1) + 1) * chunk_bytes);
    let chains = cluster.coded_chains(scheme, data);
    let coded = Coded::new(scheme, inode.layout.chunk_bytes, span.0, length, chains);
    let coded = coded.ok_or_else(|| no_chains(scheme))?;
    if restored::has_tail(op.tx, &inode)? {
        return Err(MetaError::Tail(id));
    }
    op.is_invisible = true;
    freeze(op, &mut inode, rest)?;
    op.tx.put(&keys::coded(data), &encode_coded(&coded));
    Ok(Next::Code(Box::new(Job { file: inode, span, data, coded })))
}

pub(crate) fn no_chains(scheme: fs3_core::coding::Scheme) -> MetaError {
    MetaError::Invalid(format!(
        "there are no chains for {scheme} yet: create them with `ff fs erasure-coding on`"
    ))
}

/// Switches the file to the encoded data, except for ranges that were overwritten meanwhile. Returns whether
/// the file uses any of it.
pub(crate) fn finish(op: &mut Op<'_>, job: &Job) -> Result<bool, MetaError> {
    let data = (job.data, CODED);
    if op.tx.get(&keys::coded(job.data))?.is_none() {
        // The data were condemned as unfinished. Chunks written since then must go too.
        discard(op, job.data, &job.coded)?;
        return Ok(false);
    }
    let Some(mut inode) = if_exists(op.inode(job.file.id))? else {
        discard(op, job.data, &job.coded)?;
        return Ok(false);
    };
    // The file may have taken its data back and changed them in place, or it may have been cloned.
    let is_replaceable = inode.truncates == job.file.truncates && {
        let skipped = skipping_clones(op, &inode, &inode.shares)?;
        skipped
            .lacking_in(&inode.shares)
            .iter()
            .all(|share| share.span.1 < job.span.0 || job.span.1 < share.span.0)
    };
    let shares = inode.shares.moved(&job.file.shares, job.span, data).filter(|_| is_replaceable);
    let Some(shares) = shares.filter(|shares| shares.iter().any(|share| share.data == data)) else {
        discard(op, job.data, &job.coded)?;
        return Ok(false);
    };
    // Snapshots that read the live record follow the move, so that the replicas are freed.
    op.is_invisible = true;
    preserve::recall_views(op, inode.id)?;
    op.claim.take_data(inode.id);
    op.stop_writers(&mut inode, false)?;
    refer(op, &mut inode, shares)?;
    op.save(&mut inode);
    Ok(true)
}

/// Queues coded data for deletion unless a file refers to them.
pub(crate) fn discard(op: &mut Op<'_>, data: DataId, coded: &Coded) -> Result<(), MetaError> {
    reclaim::condemn(op, (data, CODED), layout_of(coded)).map(drop)
}

/// Applies a directory's coding scheme to one page of its files. Returns the cursor for the next page, or
/// `None` at the end.
pub(crate) fn apply_scheme(op: &mut Op<'_>, id: InodeId, after: &[u8]) -> Result<Option<Vec<u8>>, MetaError> {
    let Some(dir) = if_exists(op.directory(id))? else {
        op.tx.delete(&keys::uncoded(id));
        return Ok(None);
    };
    op.settle_names(id)?;
    op.is_invisible = true;
    let (first, end) = keys::dentries(id);
    let from = if after.is_empty() { first } else { keys::after(after) };
    let page = op.tx.range(&from, &end, PAGE)?;
    for (_, value) in &page {
        let entry = DentryRecord::decode(value)?;
        if entry.kind != Kind::File {
            continue;
        }
        let mut file = op.inode(entry.inode)?;
        if file.layout.coding != dir.layout.coding {
            file.layout.coding = dir.layout.coding;
            op.save(&mut file);
        }
        note(op, &file);
    }
    if let Some((last, _)) = page.last().filter(|_| page.len() == PAGE) {
        return Ok(Some(last.clone()));
    }
    // A concurrent change of the setting queues the directory again, which conflicts with this read.
    op.tx.get(&keys::uncoded(id))?;
    op.tx.delete(&keys::uncoded(id));
    Ok(None)
}
