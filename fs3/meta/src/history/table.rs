//! The table of snapshots, and which of them contain an inode.
//!
//! A snapshot contains its root, and every inode that an entry of a contained directory led to. The entries of such a
//! directory have history, and so have their backlinks. So the answer follows from a walk upwards, whatever was renamed
//! or linked since, and no tree has to be marked or scanned.

use super::{committed, links, records};
use crate::error::MetaError;
use crate::ids::{read_counter, write_counter};
use crate::schema::keys::{self, Versioned};
use crate::schema::{DentryRecord, HistoryRecord, Kind, SnapshotRecord};
use firefly_store::Txn;
use firefly_types::{InodeId, lock};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

/// The counter of the table's changes. It exists once every new entry gets a backlink.
const VERSION: &str = "snapshot table";

/// The cache of directories is emptied at this size, counted in directories plus their snapshots.
const MAX_CACHE_WEIGHT: usize = 1 << 21;

/// Positions in [`Table::snapshots`], ascending.
type Members = Arc<[usize]>;

/// The snapshots that exist. Their holds and protection may be outdated.
#[derive(Default)]
pub(crate) struct Table {
    version: Option<u64>,
    /// Oldest first.
    snapshots: Vec<SnapshotRecord>,
    by_root: HashMap<InodeId, Vec<usize>>,
    by_slot: HashMap<u16, usize>,
    /// The snapshots that contain each directory, and the weight of all.
    directories: Mutex<(HashMap<InodeId, Members>, usize)>,
}

/// The newest table that a transaction has read.
#[derive(Default)]
pub(crate) struct TableCache(Mutex<Arc<Table>>);

impl TableCache {
    /// The table as `tx` sees it. The transaction will conflict with a change of it.
    pub(crate) fn get(&self, tx: &mut Txn) -> Result<Arc<Table>, MetaError> {
        let (version, known) = (read_counter(tx, VERSION)?, lock(&self.0).clone());
        if known.version == version {
            return Ok(known);
        }
        let mut snapshots = Table::stored(tx)?;
        snapshots.retain(|snapshot| !snapshot.is_deleted);
        let (table, mut cached) = (Arc::new(Table { version, ..Table::new(snapshots) }), lock(&self.0));
        if cached.version < version {
            *cached = table.clone();
        }
        Ok(table)
    }
}

impl Table {
    /// A table of these snapshots, oldest first.
    pub(crate) fn new(snapshots: Vec<SnapshotRecord>) -> Self {
        let mut table = Self::default();
        for (at, snapshot) in snapshots.iter().enumerate() {
            table.by_root.entry(snapshot.root).or_default().push(at);
            table.by_slot.insert(snapshot.slot, at);
        }
        Self { snapshots, ..table }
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

    /// Whether every new entry gets a backlink.
    pub(crate) fn links_all_entries(&self) -> bool {
        self.version.is_some()
    }

    pub(crate) fn snapshots(&self) -> &[SnapshotRecord] {
        &self.snapshots
    }

    pub(crate) fn by_slot(&self, slot: u16) -> Option<&SnapshotRecord> {
        self.by_slot.get(&slot).map(|at| &self.snapshots[*at])
    }

    pub(crate) fn by_id(&self, id: u64) -> Option<&SnapshotRecord> {
        self.position(id).map(|at| &self.snapshots[at])
    }

    fn position(&self, id: u64) -> Option<usize> {
        self.snapshots.binary_search_by_key(&id, |snapshot| snapshot.id).ok()
    }

    /// The snapshots that contain an inode, oldest first.
    pub(crate) fn containing(&self, tx: &Txn, id: InodeId) -> Result<Vec<&SnapshotRecord>, MetaError> {
        self.containing_key(tx, Versioned::Inode(id))
    }

    /// The snapshots that need the history of a key, oldest first.
    pub(crate) fn containing_key(
        &self,
        tx: &Txn,
        key: Versioned<'_>,
    ) -> Result<Vec<&SnapshotRecord>, MetaError> {
        let members = match key {
            _ if self.snapshots.is_empty() => return Ok(Vec::new()),
            Versioned::Directory(id) | Versioned::Entry(id, _) => self.of_directory(tx, id)?.to_vec(),
            Versioned::Inode(id) | Versioned::Contents(id) => self.of_inode(tx, id)?,
            Versioned::Backlink(id, parent, name) => {
                self.with_entry(tx, &self.of_directory(tx, parent)?, (parent, name), id)?
            }
        };
        Ok(members.into_iter().map(|at| &self.snapshots[at]).collect())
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
        lock(&self.directories).0.get(&id).cloned()
    }

    fn of_inode(&self, tx: &Txn, id: InodeId) -> Result<Vec<usize>, MetaError> {
        if let Some(members) = self.cached(id) {
            return Ok(members.to_vec());
        }
        let mut members = self.by_root.get(&id).cloned().unwrap_or_default();
        for (parent, name) in links(tx, id)? {
            members.extend(self.with_entry(tx, &self.of_directory(tx, parent)?, (parent, &name), id)?);
        }
        members.sort_unstable();
        members.dedup();
        Ok(members)
    }

    /// Each of two directories may have been below the other. So the walk follows the snapshots in which it is at an
    /// ancestor, and visits a directory once for each.
    fn of_directory(&self, tx: &Txn, id: InodeId) -> Result<Members, MetaError> {
        if let Some(members) = self.cached(id) {
            return Ok(members);
        }
        let (mut members, mut visited) = (BTreeSet::new(), HashMap::<InodeId, Vec<bool>>::new());
        let mut pending = vec![(id, Vec::from_iter(0..self.snapshots.len()))];
        while let Some((dir, mut candidates)) = pending.pop() {
            let seen = visited.entry(dir).or_insert_with(|| vec![false; self.snapshots.len()]);
            candidates.retain(|at| !std::mem::replace(&mut seen[*at], true));
            if candidates.is_empty() {
                continue;
            }
            if let Some(known) = self.cached(dir) {
                members.extend(known.iter().filter(|at| candidates.binary_search(at).is_ok()));
                continue;
            }
            members.extend(candidates.extract_if(.., |at| self.snapshots[*at].root == dir));
            for (parent, name) in links(tx, dir)? {
                pending.push((parent, self.with_entry(tx, &candidates, (parent, &name), dir)?));
            }
        }
        let members: Members = members.into_iter().collect();
        let (directories, weight) = &mut *lock(&self.directories);
        if *weight > MAX_CACHE_WEIGHT {
            (*directories, *weight) = Default::default();
        }
        *weight += 8 + members.len();
        directories.insert(id, members.clone());
        Ok(members)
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
            let snapshot = &self.snapshots[*at];
            let (_, entry) = states[states.partition_point(|(tag, _)| *tag < snapshot.id)];
            entry.is_some_and(|entry| {
                entry.inode == id && !(entry.kind == Kind::Directory && snapshot.excludes(name, id))
            })
        };
        Ok(candidates.iter().copied().filter(has_entry).collect())
    }
}
