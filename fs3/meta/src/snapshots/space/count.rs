//! One count of the space of snapshots. It reads the versions in the history, and the other holders of their data.
//!
//! Each step reads a new state of the store, so the result is exact only if nothing changes meanwhile.

use super::references::References;
use crate::error::MetaError;
use crate::history::{self, SnapshotSpace, Table};
use crate::op::Op;
use crate::ops::snapshot::preserve;
use crate::scan::{PAGE, Scan};
use crate::schema::records::decode_coded;
use crate::schema::{HistoryRecord, InodeRecord, Kind, SmallRecord, keys};
use firefly_types::InodeId;
use fs3_core::coding::is_coded;
use fs3_core::shares::{Data, Span};
use fs3_core::sparse::ByteRanges;
use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

/// A step begins no further work after reading this many records.
const MAX_STEP_RECORDS: usize = PAGE;

/// The range of a file's own data, to which it may still add chunks.
const EVERYTHING: Range<u64> = 0..u64::MAX;

pub(super) struct Count {
    space: SnapshotSpace,
    /// The last file whose inline data, and the last whose versions, were read. `None`: all were.
    inline_cursor: Option<InodeId>,
    version_cursor: Option<InodeId>,
    /// The data of the last file that are still to be counted.
    pending: BTreeSet<Data>,
    current: Option<(Data, Scan, References)>,
    /// Counted data that versions of later files refer to.
    counted: HashSet<Data>,
    records: usize,
}

/// The offsets of a span of a file's chunks.
fn offsets(file: &InodeRecord, (first, last): Span) -> Range<u64> {
    let chunk_bytes = u64::from(file.layout.chunk_bytes);
    u64::from(first) * chunk_bytes..(u64::from(last) + 1) * chunk_bytes
}

/// The bytes of `range` that a version has on storage. If its holes are unknown, all bytes of the file count.
fn stored(version: &InodeRecord, range: &Range<u64>) -> ByteRanges {
    let mut stored: ByteRanges = std::iter::once(range.start..range.end.min(version.length)).collect();
    if version.has_holes() && !version.has_unknown_holes {
        version.holes.ranges().within(range.clone()).for_each(|hole| stored.remove(hole));
    }
    stored
}

impl Count {
    pub(super) fn new(table: &Table) -> Self {
        let exclusive = table.snapshots().iter().map(|snapshot| (snapshot.id, 0)).collect();
        Self {
            space: SnapshotSpace { exclusive, ..SnapshotSpace::default() },
            inline_cursor: Some(InodeId(0)),
            version_cursor: Some(InodeId(0)),
            pending: BTreeSet::new(),
            current: None,
            counted: HashSet::new(),
            records: 0,
        }
    }

    /// Continues the count. Returns its result once it is complete.
    pub(super) fn step(&mut self, op: &mut Op<'_>) -> Result<Option<SnapshotSpace>, MetaError> {
        self.records = 0;
        while self.records < MAX_STEP_RECORDS {
            self.records += 1;
            if let Some(after) = self.inline_cursor {
                self.inline_cursor = history::next_inode(op.tx, keys::small, after)?;
                self.inline_cursor.map_or(Ok(()), |id| self.add_inline(op, id))?;
            } else if let Some((data, mut holders, mut references)) = self.current.take() {
                let Some(page) = holders.next_page_in(op.tx)? else {
                    references.add_to(&mut self.space);
                    continue;
                };
                page.iter().try_for_each(|(key, _)| self.add_holder(op, data, key, &mut references))?;
                self.current = Some((data, holders, references));
            } else if let Some(data) = self.pending.pop_first() {
                self.current = Some((data, Scan::new(keys::holders(data)), References::default()));
            } else if let Some(after) = self.version_cursor {
                self.version_cursor = history::next_inode(op.tx, keys::inode, after)?;
                self.version_cursor.map_or(Ok(()), |id| self.queue_data(op, id))?;
            } else {
                return Ok(Some(std::mem::take(&mut self.space)));
            }
        }
        Ok(None)
    }

    fn queue_data(&mut self, op: &Op<'_>, id: InodeId) -> Result<(), MetaError> {
        for (_, version) in history::versions(op.tx, id)? {
            self.records += 1;
            let data = preserve::references(&version).into_keys();
            self.pending.extend(data.filter(|data| !self.counted.contains(data)));
        }
        Ok(())
    }

    /// Each record of inline data is a copy of its own.
    fn add_inline(&mut self, op: &mut Op<'_>, id: InodeId) -> Result<(), MetaError> {
        for (tag, HistoryRecord(value), snapshots) in op.snapshots()?.history(op.tx, &keys::small(id))? {
            self.records += 1;
            let Some(value) = value else { continue };
            let range = 0..SmallRecord::decode(&value)?.data.len() as u64;
            let file = history::value_at(op.tx, &keys::inode(id), tag)?;
            let file = file.map(|stored| InodeRecord::decode(id, &stored)).transpose()?;
            let quotas = file.map_or_else(Vec::new, |file| op.quotas.numbers(file.quota, file.uid));
            let mut references = References::default();
            references.add_version(range.clone(), &std::iter::once(range).collect(), &snapshots, &quotas);
            references.add_to(&mut self.space);
        }
        Ok(())
    }

    fn add_holder(
        &mut self,
        op: &mut Op<'_>,
        data: Data,
        key: &[u8],
        references: &mut References,
    ) -> Result<(), MetaError> {
        let id = keys::holder_inode(key)?;
        self.records += 1;
        // Erasure-coded data are only deleted as a whole.
        let placement = if is_coded(data) { op.tx.snapshot_get(&keys::coded(data.0))? } else { None };
        let whole = placement.map(|stored| decode_coded(&stored)).transpose()?.map(|coded| coded.offsets());
        let spans = |file: &InodeRecord| preserve::references(file).remove(&data).unwrap_or_default();
        if key != keys::version_holder(data, id) {
            let Some(stored) = op.tx.snapshot_get(&keys::inode(id))? else { return Ok(()) };
            let file = InodeRecord::decode(id, &stored)?;
            if whole.is_some() || (file.data, file.generation) == data {
                references.add_live(EVERYTHING);
            }
            spans(&file).into_iter().for_each(|span| references.add_live(offsets(&file, span)));
            return Ok(());
        }
        if Some(id) > self.version_cursor {
            self.counted.insert(data);
        }
        for (_, HistoryRecord(value), snapshots) in op.snapshots()?.history(op.tx, &keys::inode(id))? {
            self.records += 1;
            let version = value.map(|value| InodeRecord::decode(id, &value)).transpose()?;
            let Some(version) = version.filter(|version| version.kind == Kind::File) else { continue };
            let quotas = op.quotas.numbers(version.quota, version.uid);
            for span in spans(&version) {
                let range = offsets(&version, span);
                let (stored, range) = match &whole {
                    Some(whole) => (std::iter::once(whole.clone()).collect(), whole.clone()),
                    None => (stored(&version, &range), range),
                };
                references.add_version(range, &stored, &snapshots, &quotas);
            }
        }
        Ok(())
    }
}
