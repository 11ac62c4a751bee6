//! The history of the namespace's keys, from which snapshots are read.
//!
//! Taking a snapshot writes one record. The first later change of a key that the snapshot contains stores the old value in a
//! *history record*, tagged with the newest snapshot that contains the key. So a key's value in snapshot `s` is that of its
//! first record with a tag of `s` or more, or else its live value.
//!
//! These functions read the state from before their transaction's own writes, and cause no conflicts. What a snapshot
//! contains never changes, so the transaction only has to conflict with changes of the [`Table`].

mod table;

pub(crate) use table::{Table, TableCache};

use crate::error::MetaError;
use crate::scan::PAGE;
use crate::schema::keys::{self, KeyRange};
use crate::schema::{HistoryRecord, InodeRecord};
use firefly_store::{Pairs, Txn};
use firefly_types::InodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A mechanism that snapshots need. Tests disable each as a negative control.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotGuard {
    /// The barrier stops the writers of files.
    FileBarrier,
    /// The barrier recalls delegations.
    DelegationBarrier,
    /// The barrier stops writers whose session has expired.
    SessionlessWriters,
    /// A file is frozen before its first write.
    Freeze,
    /// A version holds its data.
    VersionHolder,
    /// A deleted snapshot keeps its contents until no lease or backup refers to it.
    LateRelease,
}

/// The file data that only the history refers to, in bytes before replication and parity.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSpace {
    pub(crate) total: u64,
    /// By snapshot id: the data that no other snapshot refers to. Snapshots that were not counted have no entry.
    pub(crate) exclusive: BTreeMap<u64, u64>,
    /// By quota number.
    pub(crate) quotas: BTreeMap<u64, u64>,
}

/// All committed pairs of a range.
fn committed(tx: &Txn, (mut from, to): KeyRange) -> Result<Pairs, MetaError> {
    let mut all = Vec::new();
    loop {
        let page = tx.committed_range(&from, &to, PAGE)?;
        let next = page.get(PAGE - 1).map(|(last, _)| keys::after(last));
        all.extend(page);
        let Some(next) = next else { return Ok(all) };
        from = next;
    }
}

/// The value of `key` in a snapshot.
pub(crate) fn value_at(tx: &Txn, key: &[u8], snapshot: u64) -> Result<Option<Vec<u8>>, MetaError> {
    let (from, to) = keys::history_since(key, snapshot);
    match tx.committed_range(&from, &to, 1)?.pop() {
        Some((_, record)) => Ok(HistoryRecord::decode(&record)?.0),
        None => Ok(tx.committed_get(key)?),
    }
}

/// The records of `key` with their tags, oldest first.
fn records(tx: &Txn, key: &[u8]) -> Result<Vec<(u64, HistoryRecord)>, MetaError> {
    let decode = |(key, record): &(Vec<u8>, Vec<u8>)| {
        Ok((keys::history_origin(key)?.1, HistoryRecord::decode(record)?))
    };
    committed(tx, keys::history_since(key, 0))?.iter().map(decode).collect()
}

/// The former states of an inode that snapshots keep, with their tags, oldest first.
pub(crate) fn versions(tx: &Txn, id: InodeId) -> Result<Vec<(u64, InodeRecord)>, MetaError> {
    let stored =
        records(tx, &keys::inode(id))?.into_iter().filter_map(|(tag, record)| Some((tag, record.0?)));
    stored.map(|(tag, value)| Ok((tag, InodeRecord::decode(id, &value)?))).collect()
}

/// The first inode after `after` that has a history record for its key. `key_of` is such as [`keys::inode`].
pub(crate) fn next_inode(
    tx: &Txn,
    key_of: fn(InodeId) -> Vec<u8>,
    after: InodeId,
) -> Result<Option<InodeId>, MetaError> {
    let [from, to] = [after, InodeId(u64::MAX)].map(|id| keys::history_since(&key_of(id), 0).1);
    let first = tx.committed_range(&from, &to, 1)?.pop();
    first.map(|(key, _)| keys::inode_number(&keys::history_origin(&key)?.0)).transpose()
}

/// The first `limit` pairs of a range of one inode's entries or attributes in a snapshot.
pub(crate) fn range_at(
    tx: &Txn,
    (mut from, to): KeyRange,
    limit: usize,
    snapshot: u64,
) -> Result<Pairs, MetaError> {
    let mut found = Vec::new();
    while found.len() < limit {
        let live = tx.committed_range(&from, &to, PAGE)?;
        let (first, end) = keys::history_between(&from, &to);
        let mut former = Vec::new();
        for (key, record) in tx.committed_range(&first, &end, PAGE)? {
            former.push((keys::history_origin(&key)?, record));
        }
        // Beyond the end of a full page, the other page alone says nothing.
        let ends = [live.get(PAGE - 1).map(|(key, _)| key), former.get(PAGE - 1).map(|((key, _), _)| key)];
        let last = ends.into_iter().flatten().min().cloned();
        let mut merged: BTreeMap<_, _> = live.into_iter().map(|(key, value)| (key, Some(value))).collect();
        for ((key, _), record) in former.into_iter().rev().filter(|((_, tag), _)| *tag >= snapshot) {
            merged.insert(key, HistoryRecord::decode(&record)?.0);
        }
        if let Some(last) = &last {
            from = keys::after(last);
            merged.split_off(&from);
            // The page may have ended within the records of this key.
            merged.insert(last.clone(), value_at(tx, last, snapshot)?);
        }
        found.extend(merged.into_iter().filter_map(|(key, value)| Some((key, value?))));
        if last.is_none() {
            break;
        }
    }
    found.truncate(limit);
    Ok(found)
}

/// The directories and names that lead to an inode, now or in any snapshot.
pub(crate) fn links(tx: &Txn, id: InodeId) -> Result<BTreeSet<(InodeId, Vec<u8>)>, MetaError> {
    let (from, to) = keys::backlinks(id);
    let link =
        |key: &[u8]| Ok::<_, MetaError>((keys::backlink_parent(key)?, keys::backlink_name(key)?.to_vec()));
    let mut links = BTreeSet::new();
    for (key, _) in committed(tx, keys::history_between(&from, &to))? {
        links.insert(link(&keys::history_origin(&key)?.0)?);
    }
    for (key, _) in committed(tx, (from, to))? {
        links.insert(link(&key)?);
    }
    Ok(links)
}

/// The tag of the first record of `key` from `snapshot` on, with the transaction's own writes.
pub(crate) fn first_tag(tx: &Txn, key: &[u8], snapshot: u64) -> Result<Option<u64>, MetaError> {
    let (from, to) = keys::history_since(key, snapshot);
    tx.snapshot_range(&from, &to, 1)?.pop().map(|(key, _)| Ok(keys::history_origin(&key)?.1)).transpose()
}

/// Stores a history record.
pub(crate) fn put(tx: &mut Txn, key: &[u8], tag: u64, record: &HistoryRecord) {
    tx.put(&keys::history(key, tag), &record.encode());
    tx.put(&keys::changed(tag, key), &[]);
}

/// Removes a history record.
pub(crate) fn delete(tx: &mut Txn, key: &[u8], tag: u64) {
    tx.delete(&keys::history(key, tag));
    tx.delete(&keys::changed(tag, key));
}
