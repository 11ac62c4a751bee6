//! Copy-on-write for snapshots: old values go to the history, and old data stay referenced.
//!
//! A file's former state is a *version*. It holds its data like a clone, through one holder record for all versions of the
//! file. If those are the live file's own data, the file gets a holder record for them too, which *pins* them. Pinned data
//! must not change in place, so the file is frozen before it is opened for writing or shortened.

use crate::error::MetaError;
use crate::history::{self, SnapshotGuard};
use crate::op::Op;
use crate::ops::{coding, sharing};
use crate::schema::keys::{self, Versioned};
use crate::schema::{HistoryRecord, InodeRecord, Kind, SnapshotRecord};
use firefly_types::InodeId;
use fs3_core::shares::{Data, Span};
use fs3_core::snapshots::is_read_only;
use std::collections::BTreeMap;

/// A history record of this size counts like one removed attribute against the size of a transaction.
const BYTES_PER_ATTRIBUTE: usize = 128;

/// Stores the old values of all keys that the transaction has written, where a snapshot needs them. It is the last step of
/// every transaction on the namespace.
pub(crate) fn written_keys(op: &mut Op<'_>) -> Result<(), MetaError> {
    let is_versioned = |key: &&[u8]| keys::versioned(key).is_some();
    if !op.tx.written_keys().any(|key| is_versioned(&key)) || op.snapshots()?.preserves_nothing() {
        return Ok(());
    }
    let written: Vec<Vec<u8>> = op.tx.written_keys().filter(is_versioned).map(<[u8]>::to_vec).collect();
    for key in written {
        let new = op.tx.snapshot_get(&key)?;
        match keys::versioned(&key) {
            Some(versioned) if is_read_only(versioned.inode()) => return Err(MetaError::ReadOnly),
            // Readers check each backlink against its entry, so a new one misleads nobody.
            Some(Versioned::Backlink(..)) if new.is_some() => {}
            Some(Versioned::Inode(id)) => inode(op, id)?,
            Some(versioned) => other_key(op, &key, versioned, new)?,
            None => {}
        }
    }
    Ok(())
}

fn other_key(
    op: &mut Op<'_>,
    key: &[u8],
    versioned: Versioned<'_>,
    new: Option<Vec<u8>>,
) -> Result<(), MetaError> {
    let table = op.snapshots()?;
    let Some(newest) = table.newest_preserving(op.tx, versioned, u64::MAX)? else { return Ok(()) };
    match history::first_tag(op.tx, key, newest)? {
        None => {
            let old = op.tx.committed_get(key)?;
            if old != new {
                history::put(op.tx, key, newest, &HistoryRecord(old));
            }
        }
        // Otherwise each temporary file would leave a record.
        Some(tag) if matches!(versioned, Versioned::Entry(..)) && new.is_none() => {
            if history::value_at(op.tx, key, tag)?.is_none()
                && history::first_tag(op.tx, key, tag + 1)?.is_none()
            {
                history::delete(op.tx, key, tag);
            }
        }
        Some(_) => {}
    }
    Ok(())
}

/// The newest snapshot that still reads the inode's live record.
fn dependent_snapshot(op: &mut Op<'_>, id: InodeId) -> Result<Option<u64>, MetaError> {
    let table = op.snapshots()?;
    let Some(newest) = table.newest_preserving(op.tx, Versioned::Inode(id), u64::MAX)? else {
        return Ok(None);
    };
    Ok(history::first_tag(op.tx, &keys::inode(id), newest)?.is_none().then_some(newest))
}

/// Stores the inode's state from before this transaction, if a snapshot needs it. Call it before the file drops a reference
/// to data.
pub(crate) fn inode(op: &mut Op<'_>, id: InodeId) -> Result<(), MetaError> {
    if op.is_invisible || op.snapshots()?.preserves_nothing() {
        return Ok(());
    }
    let key = keys::inode(id);
    let Some(stored) = op.tx.committed_get(&key)? else { return Ok(()) };
    let Some(tag) = dependent_snapshot(op, id)? else { return Ok(()) };
    let version = InodeRecord::decode(id, &stored)?;
    for data in references(&version).into_keys() {
        if !op.tables.is_disabled(SnapshotGuard::VersionHolder) {
            op.tx.put(&keys::version_holder(data, id), &[]);
        }
        if data == own_data(&version) {
            op.tx.put(&keys::holder(data, id), &[]);
        }
        op.removed_attributes += 1;
    }
    op.removed_attributes += stored.len() / BYTES_PER_ATTRIBUTE;
    history::put(op.tx, &key, tag, &HistoryRecord(Some(stored)));
    Ok(())
}

fn own_data(inode: &InodeRecord) -> Data {
    (inode.data, inode.generation)
}

/// The chunks that a file's contents are in, by data.
pub(crate) fn references(inode: &InodeRecord) -> BTreeMap<Data, Vec<Span>> {
    let mut references = BTreeMap::<Data, Vec<Span>>::new();
    for share in inode.extents().iter() {
        references.entry(share.data).or_default().push(share.span);
    }
    references
}

/// Whether versions or their clones have referred to the file's own data.
pub(crate) fn is_pinned(op: &mut Op<'_>, inode: &InodeRecord) -> Result<bool, MetaError> {
    Ok(op.tx.get(&keys::holder(own_data(inode), inode.id))?.is_some())
}

/// Fails if the file must be frozen before its chunks change.
pub(crate) fn need_writable(op: &mut Op<'_>, inode: &InodeRecord) -> Result<(), MetaError> {
    if inode.has_own_chunks()
        && !op.tables.is_disabled(SnapshotGuard::Freeze)
        && (is_pinned(op, inode)? || dependent_snapshot(op, inode.id)?.is_some())
    {
        return Err(MetaError::InSnapshot(inode.id));
    }
    Ok(())
}

/// Whether a snapshot contains the inode.
pub(crate) fn is_in_snapshot(op: &mut Op<'_>, id: InodeId) -> Result<bool, MetaError> {
    Ok(!op.snapshots()?.containing(op.tx, id)?.is_empty())
}

/// Recalls the file from the readers of snapshots, because its data move.
pub(crate) fn recall_views(op: &mut Op<'_>, id: InodeId) -> Result<(), MetaError> {
    let table = op.snapshots()?;
    table.containing(op.tx, id)?.iter().for_each(|snapshot| op.claim.touch(snapshot.view().of(id)));
    Ok(())
}

/// Hands a history record of a deleted snapshot to the next older snapshot that needs it, or removes it.
pub(crate) fn release(op: &mut Op<'_>, deleted: &SnapshotRecord, key: &[u8]) -> Result<(), MetaError> {
    let (table, stored) = (op.snapshots()?, op.tx.get(&keys::history(key, deleted.id))?);
    history::delete(op.tx, key, deleted.id);
    let (Some(stored), Some(versioned)) = (stored, keys::versioned(key)) else { return Ok(()) };
    let record = HistoryRecord::decode(&stored)?;
    op.removed_attributes += stored.len() / BYTES_PER_ATTRIBUTE;
    if let Some(older) = table.newest_preserving(op.tx, versioned, deleted.id)?
        && history::first_tag(op.tx, key, older)?.is_none_or(|tag| tag > deleted.id)
    {
        history::put(op.tx, key, older, &record);
    } else if let (Versioned::Inode(id), Some(value)) = (versioned, record.0) {
        release_data(op, &InodeRecord::decode(id, &value)?)?;
    }
    Ok(())
}

/// Drops the references of a version whose record was removed.
fn release_data(op: &mut Op<'_>, version: &InodeRecord) -> Result<(), MetaError> {
    if version.kind != Kind::File {
        return Ok(());
    }
    let dropped = references(version);
    let mut unused: Vec<Data> = dropped.keys().copied().collect();
    // This read conflicts with a new version, which could need the holder record.
    for (_, stored) in op.all(keys::history_since(&keys::inode(version.id), 0))? {
        let Some(value) = HistoryRecord::decode(&stored)?.0 else { continue };
        let other = references(&InodeRecord::decode(version.id, &value)?);
        unused.retain(|data| !other.contains_key(data));
    }
    unused.into_iter().for_each(|data| op.tx.delete(&keys::version_holder(data, version.id)));
    let codings = coding::codings(op.tx, &version.shares)?;
    sharing::release(op, version, dropped, &codings)
}
