//! Reads of inodes with view numbers. They are translated below the operations, which work on snapshots unchanged.

use super::preserve;
use crate::error::MetaError;
use crate::history::{self, Table};
use crate::op::Op;
use crate::ops::clone::Contents;
use crate::ops::inline;
use crate::schema::keys::{self, KeyRange, Versioned};
use crate::schema::{DentryRecord, DirTimes, InodeRecord, Kind, SnapshotRecord};
use firefly_store::Pairs;
use firefly_types::InodeId;
use fs3_core::shares::Need;
use fs3_core::snapshots::{DIRECTORY, View};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The mode of a directory's list of snapshots. Each snapshot has the permissions that the directory had.
const LISTING_MODE: u32 = 0o555;

fn snapshot(table: &Table, slot: u16, id: InodeId) -> Result<&SnapshotRecord, MetaError> {
    table.by_slot(slot).ok_or(MetaError::NoInode(id))
}

impl Op<'_> {
    /// The value of a key of an inode in any view.
    pub(crate) fn read(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, MetaError> {
        let id = keys::inode_number(key)?;
        match View::split(id) {
            (View::Live, _) => Ok(self.tx.get(key)?),
            (View::Listing, dir) => self.read_listing(key, dir),
            (View::Snapshot(slot), live) => {
                let table = self.snapshots()?;
                let snapshot = snapshot(&table, slot, id)?;
                if !self.found_in_snapshots.contains(&id) {
                    // Inodes outside the snapshot have no history, and would show their live state.
                    if !table.containing(self.tx, live)?.iter().any(|other| other.id == snapshot.id) {
                        return Err(MetaError::NoInode(id));
                    }
                    self.found_in_snapshots.insert(id);
                }
                let value = history::value_at(self.tx, &keys::with_inode(key, live), snapshot.id)?;
                value.map_or(Ok(None), |value| self.translate(snapshot, key, value))
            }
        }
    }

    /// The first pairs of a range of one inode's keys in any view. The caller has read the inode.
    pub(crate) fn read_range(&mut self, (from, to): &KeyRange, limit: usize) -> Result<Pairs, MetaError> {
        let Some(id) = keys::versioned(from).map(Versioned::inode) else {
            return Ok(self.tx.range(from, to, limit)?);
        };
        let (slot, live) = match View::split(id) {
            (View::Live, _) => return Ok(self.tx.range(from, to, limit)?),
            (View::Listing, dir) => {
                let entries = self.listing(dir)?.into_iter();
                let pairs = entries.map(|(name, entry)| (keys::dentry(id, name.as_bytes()), entry.encode()));
                return Ok(pairs.filter(|(key, _)| from <= key && key < to).take(limit).collect());
            }
            (View::Snapshot(slot), live) => (slot, live),
        };
        let table = self.snapshots()?;
        let (snapshot, mut found) = (snapshot(&table, slot, id)?, Pairs::new());
        let mut range = (keys::with_inode(from, live), keys::with_inode(to, InodeId(live.0 + 1)));
        while found.len() < limit {
            let page = history::range_at(self.tx, range.clone(), limit - found.len(), snapshot.id)?;
            let Some((last, _)) = page.last() else { break };
            range.0 = keys::after(last);
            for (key, value) in page {
                let key = keys::with_inode(&key, id);
                found.extend(self.translate(snapshot, &key, value)?.map(|value| (key, value)));
            }
        }
        Ok(found)
    }

    /// Gives a directory entry its view number. `None`: it is excluded.
    fn translate(
        &mut self,
        snapshot: &SnapshotRecord,
        key: &[u8],
        value: Vec<u8>,
    ) -> Result<Option<Vec<u8>>, MetaError> {
        let Some(Versioned::Entry(_, name)) = keys::versioned(key) else { return Ok(Some(value)) };
        let entry = DentryRecord::decode(&value)?;
        if entry.kind == Kind::Directory && snapshot.excludes(name, entry.inode) {
            return Ok(None);
        }
        let inode = snapshot.view().of(entry.inode);
        self.found_in_snapshots.insert(inode);
        Ok(Some(DentryRecord { inode, ..entry }.encode()))
    }

    /// Completes an inode that was read from a snapshot.
    pub(crate) fn translate_inode(&mut self, inode: &mut InodeRecord) -> Result<(), MetaError> {
        let (View::Snapshot(slot), live) = View::split(inode.id) else { return Ok(()) };
        let table = self.snapshots()?;
        let snapshot = snapshot(&table, slot, inode.id)?;
        inode.parent = match inode.kind {
            Kind::Directory if live == snapshot.root => View::Listing.of(live),
            Kind::Directory => snapshot.view().of(inode.parent),
            _ => InodeId(0),
        };
        inode.quota = 0;
        Ok(())
    }

    /// The id of the snapshot that an inode is in, after it was read; 0 for other inodes.
    pub(crate) fn snapshot_id(&self, id: InodeId) -> u64 {
        let (View::Snapshot(slot), _) = View::split(id) else { return 0 };
        self.table.as_ref().and_then(|table| table.by_slot(slot)).map_or(0, |snapshot| snapshot.id)
    }

    /// The entries of a live directory's list of snapshots.
    ///
    /// Snapshots of nested directories can have the same name. The innermost keeps it, and the others get a suffix.
    fn listing(&mut self, dir: InodeId) -> Result<BTreeMap<String, DentryRecord>, MetaError> {
        let (table, mut entries) = (self.snapshots()?, BTreeMap::new());
        let mut snapshots = table.containing_key(self.tx, Versioned::Directory(dir))?;
        snapshots.sort_by_key(|snapshot| (snapshot.root != dir, Reverse(snapshot.path.len())));
        for snapshot @ SnapshotRecord { name, slot, .. } in snapshots {
            let name = if entries.contains_key(name) { format!("{name}@{slot}") } else { name.clone() };
            entries.insert(name, DentryRecord { inode: snapshot.view().of(dir), kind: Kind::Directory });
        }
        Ok(entries)
    }

    fn read_listing(&mut self, key: &[u8], dir: InodeId) -> Result<Option<Vec<u8>>, MetaError> {
        let (id, table) = (View::Listing.of(dir), self.snapshots()?);
        let snapshots = table.containing_key(self.tx, Versioned::Directory(dir))?;
        let Some(newest) = snapshots.last() else { return Err(MetaError::NoInode(id)) };
        Ok(match keys::versioned(key) {
            Some(Versioned::Inode(_)) => {
                let InodeRecord { uid, gid, .. } = self.directory(dir)?;
                let inode = self.new_inode(id, Kind::Directory, uid, gid, LISTING_MODE);
                Some(
                    InodeRecord { parent: dir, atime: newest.created, btime: newest.created, ..inode }
                        .encode(),
                )
            }
            Some(Versioned::Directory(_)) if key == keys::dir_links(id) => {
                Some((snapshots.len() as u32).to_be_bytes().to_vec())
            }
            Some(Versioned::Directory(_)) => {
                let version = snapshots.iter().fold(0, |sum: u64, snapshot| sum.wrapping_add(snapshot.id));
                Some(DirTimes { mtime: newest.created, ctime: newest.created, version }.encode())
            }
            Some(Versioned::Entry(_, name)) => {
                self.listing(dir)?.get(String::from_utf8_lossy(name).as_ref()).map(DentryRecord::encode)
            }
            _ => None,
        })
    }
}

/// The list of snapshots, if `name` in `parent` stands for it. The caller has found no such entry.
pub(crate) fn hidden_entry(
    op: &mut Op<'_>,
    parent: InodeId,
    name: &[u8],
) -> Result<Option<InodeId>, MetaError> {
    let is_shown = name == DIRECTORY.as_bytes()
        && View::split(parent).0 == View::Live
        && preserve::is_in_snapshot(op, parent)?;
    Ok(is_shown.then(|| View::Listing.of(parent)))
}

/// The directories that lead to an inode in its snapshot.
pub(crate) fn parents(op: &mut Op<'_>, id: InodeId) -> Result<Vec<InodeId>, MetaError> {
    let (View::Snapshot(slot), live) = View::split(id) else { return Ok(Vec::new()) };
    let table = op.snapshots()?;
    let snapshot = snapshot(&table, slot, id)?;
    Ok(table
        .links_in(op.tx, snapshot, live)?
        .into_iter()
        .map(|(parent, _)| snapshot.view().of(parent))
        .collect())
}

/// The contents of a file in a snapshot, for a clone.
pub(crate) fn contents(op: &mut Op<'_>, file: &InodeRecord) -> Result<Contents, MetaError> {
    let (_, live) = View::split(file.id);
    // The snapshot may still read the live record, whose own data have no holder. The read conflicts with their move.
    op.tx.get(&keys::inode(live))?;
    preserve::inode(op, live)?;
    if let Some(small) = inline::get(op, file)? {
        return Ok(Contents::Small(small));
    }
    if file.shares.next(Need::Clone, 1).is_some() {
        return Err(MetaError::Unsupported(format!("{live} has too many extents to be cloned: copy it")));
    }
    Ok(if file.length == 0 { Contents::Empty } else { Contents::Shared(file.extents()) })
}
