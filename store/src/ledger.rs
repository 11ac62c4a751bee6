//! One member's durable state: the log and the state machine.

use crate::StoreError;
use crate::group::{Committed, Save, changes_members};
use crate::log::disk::Disk;
use crate::log::{Recovered, SegmentLog, Segments};
use crate::machine::{Founding, Machine, Outcomes, Position, TreeWrite};
use crate::members::{Members, origin_of, successor_group};
use crate::snapshot::{RaftSnapshot, SnapshotHead};
use crate::txn::Pairs;
use crate::view::View;
use firefly_metrics::Timing;
use firefly_types::lock;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

/// Log bytes after which a store writes a checkpoint while its disk is nearly full.
const SHORT_LOG: u64 = 1 << 20;

/// Each part belongs to one lane of the [`crate::pipeline`], so nobody waits for these locks.
pub(crate) struct Ledger {
    log: Mutex<SegmentLog>,
    machine: Mutex<Machine>,
    checkpoint_bytes: u64,
    torn_bytes: u64,
    /// The snapshot that is being received.
    coming: Mutex<Option<SnapshotHead>>,
    /// An injected bug, for tests.
    #[cfg(test)]
    pub(crate) forgets_members: bool,
}

impl Ledger {
    /// Opens both, or creates them from `new`. Also returns raft's initial state.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        cache_bytes: usize,
        checkpoint_bytes: u64,
        new: Founding,
    ) -> Result<(Self, View), StoreError> {
        let machine = Machine::open(&*disk, cache_bytes, new)?;
        let (log, recovered) = SegmentLog::open(disk, machine.store_id, machine.first_segment)?;
        let torn_bytes = recovered.torn_bytes;
        if torn_bytes > 0 {
            tracing::info!(torn_bytes, "truncated an incomplete, unacknowledged batch at the end of the log");
        }
        if machine.first_segment == 0 {
            // From now on an absent log is noticed.
            machine.checkpoint(log.segments().first_needed_after(0))?;
        }
        let view = view(recovered, &machine)?;
        let ledger = Self {
            log: Mutex::new(log),
            machine: Mutex::new(machine),
            checkpoint_bytes,
            torn_bytes,
            coming: Mutex::default(),
            #[cfg(test)]
            forgets_members: false,
        };
        Ok((ledger, view))
    }

    pub(crate) fn machine(&self) -> MutexGuard<'_, Machine> {
        lock(&self.machine)
    }

    pub(crate) fn syncs(&self) -> Arc<Timing> {
        lock(&self.log).syncs()
    }

    pub(crate) fn torn_bytes(&self) -> u64 {
        self.torn_bytes
    }

    /// Makes all of them durable, with one fdatasync. One that installs a snapshot comes alone; then this returns where the
    /// machine stands, and who the members are.
    pub(crate) fn save(&self, saves: &[Save]) -> Result<Option<(Position, Members)>, StoreError> {
        let mut log = lock(&self.log);
        let installs = saves.first().and_then(|save| save.installs);
        if let Some(position) = installs {
            let head =
                lock(&self.coming).take().filter(|head| head.position == position).ok_or_else(|| {
                    StoreError::Failed(format!(
                        "the snapshot of entry {} has not been received",
                        position.applied
                    ))
                })?;
            let first = log.restart(position.applied)?;
            self.machine().install(head, first)?;
            log.remove_before(first)?;
        }
        log.append(saves)?;
        Ok(installs.map(|position| (position, self.machine().members.clone())))
    }

    /// Brings entries into the machine. Also returns where it is durable now, if that has changed.
    pub(crate) fn apply(&self, entries: &[Committed]) -> Result<(Outcomes, Option<Position>), StoreError> {
        let outcomes = self.machine().apply(entries)?;
        // A member that forgot by a crash who the others are could lead without them.
        let changes_members = changes_members(entries);
        #[cfg(test)]
        let changes_members = changes_members && !self.forgets_members;
        Ok((outcomes, changes_members.then(|| self.checkpoint()).transpose()?))
    }

    pub(crate) fn is_checkpoint_due(&self) -> bool {
        let log = lock(&self.log);
        let bytes = log.segment_bytes();
        // On a disk that is nearly full the log must not take the space that removals need.
        bytes >= self.checkpoint_bytes || bytes >= SHORT_LOG && log.is_short()
    }

    /// Makes the machine durable and deletes the log before it. The order matters: the new
    /// segment exists before the checkpoint names it, and the old ones go after the checkpoint is
    /// durable.
    pub(crate) fn checkpoint(&self) -> Result<Position, StoreError> {
        let segments = self.rotate()?;
        let machine = self.machine();
        let first_segment = segments.first_needed_after(machine.position.applied);
        machine.checkpoint(first_segment)?;
        let position = machine.position;
        drop(machine);
        self.trim(first_segment)?;
        Ok(position)
    }

    /// Starts a log segment.
    pub(crate) fn rotate(&self) -> Result<Segments, StoreError> {
        let mut log = lock(&self.log);
        log.rotate()?;
        Ok(log.segments())
    }

    /// Sets the applied writes apart for the tree. With `segments`, writing them is a checkpoint.
    pub(crate) fn seal(&self, segments: Option<Segments>) -> TreeWrite {
        let machine = self.machine();
        machine.seal(segments.map(|segments| segments.first_needed_after(machine.position.applied)))
    }

    /// Removes the log segments that a durable checkpoint has replaced.
    pub(crate) fn trim(&self, first_segment: u64) -> Result<(), StoreError> {
        lock(&self.log).remove_before(first_segment)
    }

    /// Makes this member the only voter. Returns the others' ids.
    pub(crate) fn keep_only_this(&self) -> Result<Vec<u64>, StoreError> {
        let mut machine = self.machine();
        let (id, before) = (machine.member, &machine.members.state);
        let others =
            before.voters.iter().chain(&before.learners).copied().filter(|other| *other != id).collect();
        // As another group: should the others come back, they are no part of it.
        machine.members = Members::only(successor_group(origin_of(machine.members.group)), id);
        drop(machine);
        self.checkpoint()?;
        Ok(others)
    }

    pub(crate) fn snapshot(&self) -> RaftSnapshot {
        self.machine().picture()
    }

    /// All of another member's snapshot is here.
    pub(crate) fn has(&self, snapshot: Position) -> bool {
        lock(&self.coming).as_ref().is_some_and(|head| head.position == snapshot)
    }

    /// A snapshot is being received.
    pub(crate) fn takes_in(&self) -> bool {
        lock(&self.coming).is_some()
    }

    /// Stores a piece of another member's snapshot; `head` comes with the first one.
    pub(crate) fn stage(&self, head: Option<SnapshotHead>, pairs: &Pairs) -> Result<(), StoreError> {
        let is_first = head.is_some();
        if is_first {
            *lock(&self.coming) = head;
        }
        self.machine().stage(is_first, pairs)
    }
}

fn view(recovered: Recovered, machine: &Machine) -> Result<View, StoreError> {
    let position = machine.position;
    let mut entries: VecDeque<_> = recovered.entries.into();
    while entries.front().is_some_and(|e| e.index <= position.applied) {
        entries.pop_front();
    }
    if let Some(first) = entries.front()
        && first.index != position.applied + 1
    {
        return Err(StoreError::Corrupt(format!(
            "the state machine is at entry {}, but the log continues only at {}",
            position.applied, first.index
        )));
    }
    let mut hard_state = recovered.hard_state;
    hard_state.commit = hard_state.commit.max(position.applied);
    hard_state.term = hard_state.term.max(position.term);
    let (commit, members) = (hard_state.commit, machine.members.state.clone());
    let view = View::new(position, entries, hard_state, members);
    if commit > view.last_index() {
        return Err(StoreError::Corrupt(format!(
            "entries up to {commit} were committed, the log ends at {}",
            view.last_index()
        )));
    }
    Ok(view)
}
