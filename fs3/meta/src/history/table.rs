//! The table of snapshots, and which of them contain an inode.
//!
//! A snapshot contains its root, and every inode that an entry of a contained directory led to. The entries of such a
//! directory have history, and so have their backlinks. So the answer follows from a walk upwards, whatever was renamed
//! or linked since, and no tree has to be marked or scanned.

use super::{SnapshotGuard, committed, links, records};
use crate::error::MetaError;
use crate::ids::{read_counter, write_counter};
use crate::schema::keys::{self, Versioned};
use crate::schema::{DentryRecord, HistoryRecord, Kind, SnapshotRecord};
use firefly_store::Txn;
use firefly_types::{InodeId, bugs, lock};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, OnceLock};

/// The counter of the table's changes.
const VERSION: &str = "snapshot table";

/// The cache of members is emptied at this size, counted in inodes plus their snapshots.
const MAX_CACHE_WEIGHT: usize = 1 << 21;

/// Positions in [`Table::preserved`], ascending.
type Members = Arc<[usize]>;

/// The snapshots that exist. Their holds and protection may be outdated.
#[derive(Default)]
pub(crate) struct Table {
    version: Option<u64>,
    /// Oldest first.
    snapshots: Vec<SnapshotRecord>,
    /// The same with the deleted ones that are not released, whose contents must not change yet.
    preserved: Vec<SnapshotRecord>,
    by_root: HashMap<InodeId, Vec<usize>>,
    by_slot: HashMap<u16, usize>,
    /// The snapshots that contain each recently used inode, and the weight of all. One change asks several times.
    members: Mutex<(HashMap<InodeId, Members>, usize)>,
}

/// The newest table that a transaction has read.
#[derive(Default)]
pub(crate) struct TableCache {
    newest: Mutex<Arc<Table>>,
    /// Set only by tests.
    pub(crate) disabled_guard: OnceLock<SnapshotGuard>,
}

impl TableCache {
    pub(crate) fn is_disabled(&self, guard: SnapshotGuard) -> bool {
        bugs::ENABLED && self.disabled_guard.get() == Some(&guard)
    }

    /// The table as `tx` sees it. The transaction will conflict with a change of it.
    pub(crate) fn get(&self, tx: &mut Txn) -> Result<Arc<Table>, MetaError> {
        let (version, known) = (read_counter(tx, VERSION)?, lock(&self.newest).clone());
        if known.version == version {
            return Ok(known);
        }
        let mut snapshots = Table::stored(tx)?;
        let releases_early = self.is_disabled(SnapshotGuard::LateRelease);
        snapshots.retain(|snapshot| !(snapshot.is_released || releases_early && snapshot.is_deleted));
        let (table, mut cached) = (Arc::new(Table { version, ..Table::new(snapshots) }), lock(&self.newest));
        if cached.version < version {
            *cached = table.clone();
        }
        Ok(table)
    }
}

impl Table {
    /// A table of these snapshots, oldest first.
    pub(crate) fn new(preserved: Vec<SnapshotRecord>) -> Self {
        let mut table = Self::default();
        for (at, snapshot) in preserved.iter().enumerate() {
            table.by_root.entry(snapshot.root).or_default().push(at);
            if !snapshot.is_deleted {
                table.by_slot.insert(snapshot.slot, at);
                table.snapshots.push(snapshot.clone());
            }
        }
        Self { preserved, ..table }
    }

    /// The current records of all snapshots, also deleted ones, oldest first.
    pub(crate) fn stored(tx: &Txn) -> Result<Vec<SnapshotRecord>, MetaError> {
        committed(tx, keys::snapshots())?.iter().map(|(_, record)| SnapshotRecord::decode(record)).collect()
    }

    /// Aborts all transactions in flight that have read the table. This one must not read it afterwards.
    pub(crate) fn invalidate(tx: &mut Txn) -> Result<(), MetaError> {
        let version = read_counter(tx, VERSION)?.unwrap_or(0);
        write_counter(tx, VERSION, version + 1);
        Ok(())
    }

    pub(crate) fn snapshots(&self) -> &[SnapshotRecord] {
        &self.snapshots
    }

    /// Whether no key needs a history.
    pub(crate) fn preserves_nothing(&self) -> bool {
        self.preserved.is_empty()
    }

    pub(crate) fn by_slot(&self, slot: u16) -> Option<&SnapshotRecord> {
        self.by_slot.get(&slot).map(|at| &self.preserved[*at])
    }

    pub(crate) fn by_id(&self, id: u64) -> Option<&SnapshotRecord> {
        self.position(id).map(|at| &self.preserved[at]).filter(|snapshot| !snapshot.is_deleted)
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.preserved.binary_search_by_key(&id, |snapshot| snapshot.id).ok()
    }

    /// The snapshots that contain an inode, oldest first.
    pub(crate) fn containing(&self, tx: &Txn, id: InodeId) -> Result<Vec<&SnapshotRecord>, MetaError> {
        self.containing_key(tx, Versioned::Inode(id))
    }

    /// The snapshots that contain a key, oldest first.
    pub(crate) fn containing_key(
        &self,
        tx: &Txn,
        key: Versioned<'_>,
    ) -> Result<Vec<&SnapshotRecord>, MetaError> {
        let preserved = self.of_key(tx, key)?.into_iter().map(|at| &self.preserved[at]);
        Ok(preserved.filter(|snapshot| !snapshot.is_deleted).collect())
    }

    /// The highest id below `end` of a snapshot that needs the history of a key. It may be deleted.
    pub(crate) fn newest_preserving(
        &self,
        tx: &Txn,
        key: Versioned<'_>,
        end: u64,
    ) -> Result<Option<u64>, MetaError> {
        Ok(self.of_key(tx, key)?.into_iter().map(|at| self.preserved[at].id).rfind(|id| *id < end))
    }

    fn of_key(&self, tx: &Txn, key: Versioned<'_>) -> Result<Vec<usize>, MetaError> {
        Ok(match key {
            _ if self.preserved.is_empty() => return Ok(Vec::new()),
            Versioned::Directory(id) | Versioned::Entry(id, _) => self.of_directory(tx, id)?.to_vec(),
            Versioned::Inode(id) | Versioned::Contents(id) => self.of_inode(tx, id)?,
            Versioned::Backlink(id, parent, name) => {
                self.with_entry(tx, &self.of_directory(tx, parent)?, (parent, name), id)?
            }
        })
    }

    /// The history records of a key, oldest first, each with its tag and the ids of the snapshots that read it.
    pub(crate) fn history(
        &self,
        tx: &Txn,
        key: &[u8],
    ) -> Result<Vec<(u64, HistoryRecord, Vec<u64>)>, MetaError> {
        let Some(versioned) = keys::versioned(key) else { return Ok(Vec::new()) };
        let mut ids = self.containing_key(tx, versioned)?.into_iter().map(|snapshot| snapshot.id).peekable();
        let with_readers =
            |(tag, record)| (tag, record, std::iter::from_fn(|| ids.next_if(|id| *id <= tag)).collect());
        Ok(records(tx, key)?.into_iter().map(with_readers).collect())
    }

    /// The directories and names that lead to an inode in a snapshot. Its root has none.
    pub(crate) fn links_in(
        &self,
        tx: &Txn,
        snapshot: &SnapshotRecord,
        id: InodeId,
    ) -> Result<Vec<(InodeId, Vec<u8>)>, MetaError> {
        let (Some(at), mut found) = (self.position(snapshot.id), Vec::new()) else { return Ok(Vec::new()) };
        for (parent, name) in links(tx, id)? {
            if self.of_directory(tx, parent)?.binary_search(&at).is_ok()
                && !self.with_entry(tx, &[at], (parent, &name), id)?.is_empty()
            {
                found.push((parent, name));
            }
        }
        Ok(found)
    }

    fn cached(&self, id: InodeId) -> Option<Members> {
        lock(&self.members).0.get(&id).cloned()
    }

    fn cache(&self, id: InodeId, members: Members) {
        let (cached, weight) = &mut *lock(&self.members);
        if *weight > MAX_CACHE_WEIGHT {
            (*cached, *weight) = Default::default();
        }
        *weight += 8 + members.len();
        cached.insert(id, members);
    }

    fn of_inode(&self, tx: &Txn, id: InodeId) -> Result<Vec<usize>, MetaError> {
        if let Some(members) = self.cached(id) {
            return Ok(members.to_vec());
        }
        let mut members = self.by_root.get(&id).cloned().unwrap_or_default();
        for (parent, name) in links(tx, id)? {
            let mut candidates = self.of_directory(tx, parent)?.to_vec();
            candidates.retain(|at| members.binary_search(at).is_err());
            members.extend(self.with_entry(tx, &candidates, (parent, &name), id)?);
            members.sort_unstable();
        }
        self.cache(id, members.as_slice().into());
        Ok(members)
    }

    fn of_directory(&self, tx: &Txn, id: InodeId) -> Result<Members, MetaError> {
        if let Some(members) = self.cached(id) {
            return Ok(members);
        }
        let (members, path) = self.walk_up(tx, id)?;
        // Callers go on to ancestors and siblings. From the top down, each of these walks ends at a cached parent.
        for dir in path.into_iter().rev().filter(|dir| self.cached(*dir).is_none()) {
            self.walk_up(tx, dir)?;
        }
        Ok(members)
    }

    /// Caches the snapshots that contain a directory. Also returns the uncached directories on the way.
    ///
    /// Each of two directories may have been below the other. So the walk follows the snapshots in which it is at an
    /// ancestor, and visits a directory once for each.
    fn walk_up(&self, tx: &Txn, id: InodeId) -> Result<(Members, Vec<InodeId>), MetaError> {
        let mut path = Vec::new();
        let (mut members, mut visited) = (BTreeSet::new(), HashMap::<InodeId, Vec<bool>>::new());
        let mut pending = vec![(id, Vec::from_iter(0..self.preserved.len()))];
        while let Some((dir, mut candidates)) = pending.pop() {
            let seen = visited.entry(dir).or_insert_with(|| vec![false; self.preserved.len()]);
            candidates.retain(|at| !std::mem::replace(&mut seen[*at], true));
            if candidates.is_empty() {
                continue;
            }
            if let Some(known) = self.cached(dir) {
                members.extend(known.iter().filter(|at| candidates.binary_search(at).is_ok()));
                continue;
            }
            path.push(dir);
            members.extend(candidates.extract_if(.., |at| self.preserved[*at].root == dir));
            for (parent, name) in links(tx, dir)? {
                pending.push((parent, self.with_entry(tx, &candidates, (parent, &name), dir)?));
            }
        }
        let members: Members = members.into_iter().collect();
        self.cache(id, members.clone());
        Ok((members, path))
    }

    /// Those of the snapshots in which the entry leads to `id`, and that do not exclude it.
    fn with_entry(
        &self,
        tx: &Txn,
        candidates: &[usize],
        (parent, name): (InodeId, &[u8]),
        id: InodeId,
    ) -> Result<Vec<usize>, MetaError> {
        if candidates.is_empty() {
            return Ok(Vec::new());
        }
        let (key, mut states) = (keys::dentry(parent, name), Vec::new());
        let live = (u64::MAX, HistoryRecord(tx.committed_get(&key)?));
        for (tag, HistoryRecord(value)) in records(tx, &key)?.into_iter().chain([live]) {
            states.push((tag, value.map(|value| DentryRecord::decode(&value)).transpose()?));
        }
        let has_entry = |at: &usize| {
            let snapshot = &self.preserved[*at];
            let (_, entry) = states[states.partition_point(|(tag, _)| *tag < snapshot.id)];
            entry.is_some_and(|entry| {
                entry.inode == id && !(entry.kind == Kind::Directory && snapshot.excludes(name, id))
            })
        };
        Ok(candidates.iter().copied().filter(has_entry).collect())
    }
}
