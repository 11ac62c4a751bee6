//! The differences between two snapshots of a directory.
//!
//! A key that changed between them has a history record whose tag is from the older one up to the newer one, exclusive.
//! So the time depends on the number of changes in that interval, and not on the size of the tree.

use crate::error::MetaError;
use crate::history::{self, Table};
use crate::limits::MAX_READDIR_BYTES;
use crate::op::Op;
use crate::perm::Right;
use crate::schema::keys::{self, Versioned};
use crate::schema::{DentryRecord, InodeRecord, Kind, SnapshotRecord};
use bytes::Bytes;
use firefly_proto::meta as wire;
use firefly_types::InodeId;
use std::collections::{BTreeSet, HashMap};

/// History records that one request examines.
const MAX_RECORDS: usize = 2048;

/// A page ends after this size. One more inode can add the paths of all its hard links.
const MAX_REPLY_BYTES: usize = 2 * MAX_READDIR_BYTES;

/// One of the two snapshots.
struct Side<'a> {
    table: &'a Table,
    snapshot: &'a SnapshotRecord,
    /// The paths of directories, with a slash after each name. `None`: it is not in the snapshot, or the caller may not
    /// list it.
    paths: HashMap<InodeId, Option<Bytes>>,
}

impl Side<'_> {
    fn directory_path(&mut self, op: &mut Op<'_>, dir: InodeId) -> Result<Option<Bytes>, MetaError> {
        let (mut below, mut at) = (Vec::new(), dir);
        let mut path = loop {
            if let Some(known) = self.paths.get(&at) {
                break known.clone();
            }
            if at == self.snapshot.root {
                below.push((at, Vec::new()));
                break Some(Bytes::new());
            }
            let Some((parent, name)) = self.table.links_in(op.tx, self.snapshot, at)?.pop() else {
                break None;
            };
            below.push((std::mem::replace(&mut at, parent), [&name[..], b"/"].concat()));
        };
        // All these paths share one buffer, because a copy for each would be quadratic in the depth.
        let names = below.iter().rev().map(|(_, name)| &name[..]);
        let deepest = Bytes::from(Vec::from_iter(path.as_deref().into_iter().chain(names)).concat());
        for (id, name) in below.into_iter().rev() {
            if path.is_some() {
                let inode = op.stored(self.snapshot.view().of(id))?;
                let may_list = op.cred.has(&inode, Right::Read) && op.cred.has(&inode, Right::Execute);
                path = path.filter(|_| may_list).map(|path| deepest.slice(..path.len() + name.len()));
            }
            self.paths.insert(id, path.clone());
        }
        let is_reached = path.is_some() && op.reaches(self.snapshot.view().of(dir))?;
        Ok(path.filter(|_| is_reached))
    }

    fn inode_paths(&mut self, op: &mut Op<'_>, id: InodeId) -> Result<BTreeSet<Vec<u8>>, MetaError> {
        if id == self.snapshot.root {
            return Ok(self.directory_path(op, id)?.into_iter().map(Vec::from).collect());
        }
        let mut paths = BTreeSet::new();
        for (parent, name) in self.table.links_in(op.tx, self.snapshot, id)? {
            paths.extend(self.directory_path(op, parent)?.map(|dir| [&dir[..], &name[..]].concat()));
        }
        Ok(paths)
    }

    fn entry(&self, op: &mut Op<'_>, dir: InodeId, name: &[u8]) -> Result<Option<DentryRecord>, MetaError> {
        let stored = history::value_at(op.tx, &keys::dentry(dir, name), self.snapshot.id)?;
        let entry = stored.map(|bytes| DentryRecord::decode(&bytes)).transpose()?;
        Ok(entry.filter(|entry| entry.kind != Kind::Directory || !self.snapshot.excludes(name, entry.inode)))
    }
}

fn difference(path: Vec<u8>, old: Option<DentryRecord>, new: Option<DentryRecord>) -> wire::Difference {
    let parts = |entry: Option<DentryRecord>| {
        entry.map_or((0, 0), |entry| (entry.inode.0, entry.kind.to_wire().into()))
    };
    let ((old_inode, old_kind), (new_inode, new_kind)) = (parts(old), parts(new));
    wire::Difference { path, old_inode, new_inode, old_kind, new_kind }
}

/// Every change of data or of extended attributes also sets the change time. In stored versions, a writer's crash
/// may show only in the count of truncations.
fn is_modified(old: &InodeRecord, new: &InodeRecord) -> bool {
    let visible = |inode: &InodeRecord| {
        (inode.ctime, inode.mtime, inode.length, inode.mode, inode.uid, inode.gid, inode.nlink, inode.keeps())
    };
    visible(old) != visible(new)
        || old.truncates != new.truncates
        || (old.kind == Kind::Directory && old.layout != new.layout)
}

struct Comparison<'a> {
    old: Side<'a>,
    new: Side<'a>,
    found: Vec<wire::Difference>,
}

impl Comparison<'_> {
    fn entry(&mut self, op: &mut Op<'_>, dir: InodeId, name: &[u8]) -> Result<(), MetaError> {
        let Some(path) = self.old.directory_path(op, dir)? else { return Ok(()) };
        // A directory that has another path now is below an entry that differs.
        if self.new.directory_path(op, dir)?.as_ref() == Some(&path) {
            let (old, new) = (self.old.entry(op, dir, name)?, self.new.entry(op, dir, name)?);
            self.found.extend((old != new).then(|| difference([&path[..], name].concat(), old, new)));
        }
        Ok(())
    }

    fn inode(&mut self, op: &mut Op<'_>, id: InodeId) -> Result<(), MetaError> {
        let paths = &self.old.inode_paths(op, id)? & &self.new.inode_paths(op, id)?;
        if paths.is_empty() {
            return Ok(());
        }
        let (old, new) =
            (op.inode(self.old.snapshot.view().of(id))?, op.inode(self.new.snapshot.view().of(id))?);
        if is_modified(&old, &new) {
            let entry = Some(DentryRecord { inode: id, kind: old.kind });
            self.found.extend(paths.into_iter().map(|path| difference(path, entry, entry)));
        }
        Ok(())
    }

    /// Directories that only one of the snapshots excludes by path differ without any change.
    fn exclusions(&mut self, op: &mut Op<'_>) -> Result<(), MetaError> {
        let [old, new] =
            [&self.old, &self.new].map(|side| BTreeSet::from_iter(side.snapshot.excluded.clone()));
        for id in &old ^ &new {
            for (dir, name) in history::links(op.tx, id)? {
                self.entry(op, dir, &name)?;
            }
        }
        Ok(())
    }
}

/// One page of the differences.
pub(crate) fn page(
    op: &mut Op<'_>,
    request: &wire::DiffSnapshotsRequest,
) -> Result<wire::DiffSnapshotsReply, MetaError> {
    let table = op.snapshots()?;
    let side = |id| {
        let snapshot = table.by_id(id).ok_or(MetaError::NoSnapshot(id))?;
        Ok::<_, MetaError>(Side { table: &table, snapshot, paths: HashMap::new() })
    };
    let mut comparison = Comparison { old: side(request.from)?, new: side(request.to)?, found: Vec::new() };
    let (old, new) = (comparison.old.snapshot, comparison.new.snapshot);
    let patterns = |snapshot: &SnapshotRecord| BTreeSet::from_iter(snapshot.name_patterns().cloned());
    let obstacles = [
        (old.root != new.root, "they are of different directories"),
        (old.id > new.id, "the older one must be given first"),
        (patterns(old) != patterns(new), "they exclude different names"),
    ];
    if let Some((_, why)) = obstacles.iter().find(|(applies, _)| *applies) {
        return Err(MetaError::Invalid(format!("cannot compare the snapshots: {why}")));
    }
    if request.cursor.is_empty() {
        comparison.exclusions(op)?;
    }
    // From the newest tag down, because the deletion of a snapshot moves records to older tags between two pages.
    let (mut tag, mut from) = match &request.cursor[..] {
        [] => (new.id, None),
        cursor => (keys::changed_origin(cursor)?.1, Some(keys::after(cursor))),
    };
    let mut tags: Vec<u64> = Table::stored(op.tx)?.iter().map(|snapshot| snapshot.id).collect();
    tags.retain(|other| (old.id..tag.min(new.id)).contains(other));
    let (mut records, mut bytes) = (0, 0);
    loop {
        let (first, end) = keys::changed_keys(tag);
        let page =
            from.map_or(Ok(Vec::new()), |from| op.tx.snapshot_range(&from.max(first), &end, MAX_RECORDS))?;
        for (position, _) in page {
            let known = comparison.found.len();
            match keys::versioned(&keys::changed_origin(&position)?.0) {
                Some(Versioned::Entry(dir, name)) => comparison.entry(op, dir, name)?,
                Some(Versioned::Inode(id) | Versioned::Directory(id)) => comparison.inode(op, id)?,
                _ => {}
            }
            records += 1;
            bytes += comparison.found[known..].iter().map(|one| one.path.len() + 32).sum::<usize>();
            if records == MAX_RECORDS || bytes > MAX_REPLY_BYTES {
                return Ok(wire::DiffSnapshotsReply { differences: comparison.found, next: position });
            }
        }
        let Some(older) = tags.pop() else { break };
        (tag, from) = (older, Some(Vec::new()));
    }
    Ok(wire::DiffSnapshotsReply { differences: comparison.found, next: Vec::new() })
}
