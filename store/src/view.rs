//! Raft's view of the log: the entries since the last checkpoints, kept in memory.

use crate::machine::Position;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::Cell;
use std::collections::VecDeque;

#[derive(Default)]
pub(crate) struct View {
    /// The entry before the first one in memory.
    compacted: Position,
    entries: VecDeque<Entry>,
    /// Memory that `entries` take.
    bytes: usize,
    pub(crate) hard_state: HardState,
    /// The members as of the last entry that was handed out to be applied.
    pub(crate) members: ConfState,
    /// The position and membership of the snapshot for members that lag behind these entries.
    pub(crate) offered: Option<(Position, ConfState)>,
    /// Raft has asked for a snapshot and got none.
    needs_snapshot: Cell<bool>,
}

fn size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

impl View {
    pub(crate) fn new(
        compacted: Position,
        entries: VecDeque<Entry>,
        hard_state: HardState,
        members: ConfState,
    ) -> Self {
        let bytes = entries.iter().map(size).sum();
        Self { compacted, entries, bytes, hard_state, members, ..Self::default() }
    }

    /// Memory that the entries take.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.entries.back().map_or(self.compacted.applied, |e| e.index)
    }

    /// Whether a change of the members is under way.
    pub(crate) fn changes_members(&self) -> bool {
        self.entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal)
    }

    pub(crate) fn append(&mut self, entries: &[Entry]) {
        if let Some(first) = entries.first() {
            let keep = first.index.saturating_sub(self.compacted.applied + 1) as usize;
            self.bytes -= self.entries.drain(keep.min(self.entries.len())..).map(|e| size(&e)).sum::<usize>();
            self.bytes += entries.iter().map(size).sum::<usize>();
            self.entries.extend(entries.iter().cloned());
        }
    }

    /// Forgets entries up to this one, unless a member with a snapshot will need them.
    pub(crate) fn compact(&mut self, to: Position) {
        if to.applied <= self.compacted.applied
            || self.offered.as_ref().is_some_and(|(p, _)| p.applied < to.applied)
        {
            return;
        }
        let count = self.entries.partition_point(|e| e.index <= to.applied);
        self.bytes -= self.entries.drain(..count).map(|e| size(&e)).sum::<usize>();
        self.compacted = to;
    }

    /// Replaces the log after a snapshot was installed.
    pub(crate) fn restart(&mut self, at: Position, members: ConfState) {
        self.entries.clear();
        (self.compacted, self.members, self.bytes) = (at, members, 0);
    }

    /// Whether raft has asked for a snapshot since the last call.
    pub(crate) fn take_snapshot_request(&self) -> bool {
        self.needs_snapshot.take()
    }
}

impl Storage for View {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let Some(skip) = low.checked_sub(self.compacted.applied + 1) else {
            return Err(StorageError::Compacted.into());
        };
        // Raft asks for the whole backlog of a lagging member each time, and sends only `max_size` of it.
        let (max_size, mut bytes) = (max_size.into(), 0);
        let wanted =
            self.entries.iter().skip(skip as usize).take((high - low) as usize).take_while(|entry| {
                let fits = max_size.is_none_or(|max_size| bytes <= max_size);
                bytes += entry.data.len() as u64;
                fits
            });
        let mut entries: Vec<Entry> = wanted.cloned().collect();
        raft::util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted.applied {
            return Ok(self.compacted.term);
        }
        let at = index
            .checked_sub(self.compacted.applied + 1)
            .ok_or(raft::Error::Store(StorageError::Compacted))?;
        self.entries.get(at as usize).map(|e| e.term).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.applied + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(View::last_index(self))
    }

    fn snapshot(&self, least: u64, _: u64) -> raft::Result<Snapshot> {
        let Some((at, members)) = self.offered.as_ref().filter(|(at, _)| at.applied >= least) else {
            self.needs_snapshot.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (at.applied, at.term);
        *metadata.mut_conf_state() = members.clone();
        Ok(snapshot)
    }
}
