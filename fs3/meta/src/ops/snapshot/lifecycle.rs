//! The creation, listing, protection, holds and deletion of snapshots.

use crate::error::{MetaError, if_exists};
use crate::history::{SnapshotSpace, Table};
use crate::ids::{clock_id, read_counter, write_counter};
use crate::limits::{MAX_READDIR_BYTES, MAX_TARGET, check_limit};
use crate::op::{Op, ROOT};
use crate::ops::names;
use crate::perm::Right;
use crate::schema::{HoldRecord, InodeRecord, Kind, SnapshotRecord, keys};
use firefly_proto::meta as wire;
use firefly_types::InodeId;
use fs3_core::snapshots::{self, MAX_INODE, MAX_SLOT};
use prost::Message;
use std::collections::BTreeSet;

/// Half of the slots, so that thousands of snapshots are taken before a slot is reused.
const MAX_SNAPSHOTS: usize = 4096;
const MAX_SNAPSHOTS_PER_USER: usize = 1024;
/// Jobs can take many, and must leave some to schedules and backups.
const MAX_TEMPORARY_SNAPSHOTS: usize = 2048;
const MAX_EXCLUSIONS: usize = 32;
const MAX_EXCLUSION_BYTES: usize = 512;
const MAX_HOLDS: usize = 128;

/// The counters with the id and the slot of the newest snapshot.
const LAST_ID: &str = "snapshot";
const LAST_SLOT: &str = "snapshot slot";

const SECOND: u64 = 1_000_000_000;

/// A validated request for a snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct NewSnapshot {
    pub(crate) root: InodeId,
    pub(crate) name: String,
    pub(crate) exclude: Vec<String>,
    pub(crate) is_protected: bool,
    pub(crate) hold: Option<wire::SnapshotHold>,
    pub(crate) rule: String,
}

impl NewSnapshot {
    pub(crate) fn from_wire(request: wire::CreateSnapshotRequest) -> Result<Self, MetaError> {
        let wire::CreateSnapshotRequest { inode_id, name, exclude, is_protected, hold, .. } = request;
        snapshots::check_name(&name).map_err(MetaError::Invalid)?;
        check_exclusions(&exclude)?;
        hold.as_ref().map_or(Ok(()), check_hold)?;
        if is_protected && hold.is_some() {
            return Err(MetaError::Invalid("a temporary snapshot cannot be protected".into()));
        }
        Ok(Self { root: InodeId(inode_id), name, exclude, is_protected, hold, rule: String::new() })
    }
}

pub(crate) fn check_exclusions(exclude: &[String]) -> Result<(), MetaError> {
    check_limit("an exclusion count", exclude.len(), MAX_EXCLUSIONS)?;
    for item in exclude {
        check_limit("an exclusion length", item.len(), MAX_EXCLUSION_BYTES)?;
        let is_valid = components(item).next().is_some()
            && components(item).all(|name| names::check_own(name).is_ok())
            && !(item.contains('/') && item.contains('*'))
            && !item.starts_with('/');
        if !is_valid {
            let forms = "a directory name such as \"checkpoint-*\", or a relative path without '*' or '..'";
            return Err(MetaError::Invalid(format!("cannot exclude {item:?}: give {forms}")));
        }
    }
    Ok(())
}

pub(crate) fn check_hold(hold: &wire::SnapshotHold) -> Result<(), MetaError> {
    if hold.name.is_empty() || hold.name.len() > snapshots::MAX_NAME || hold.name.contains(char::is_control) {
        return Err(MetaError::Invalid(format!("invalid name {:?} for a hold on a snapshot", hold.name)));
    }
    Ok(())
}

fn components(path: &str) -> impl Iterator<Item = &[u8]> {
    path.split('/').filter(|name| !matches!(*name, "" | ".")).map(str::as_bytes)
}

/// The directory at a relative path, if there is one.
fn resolve(op: &mut Op<'_>, mut dir: InodeId, path: &str) -> Result<Option<InodeId>, MetaError> {
    for name in components(path) {
        let Some(entry) = op.entry(dir, name)?.filter(|entry| entry.kind == Kind::Directory) else {
            return Ok(None);
        };
        dir = entry.inode;
    }
    Ok(Some(dir))
}

/// The absolute path of a live directory. All entries must have backlinks.
pub(crate) fn path_of(op: &mut Op<'_>, dir: InodeRecord) -> Result<Vec<u8>, MetaError> {
    let mut ids = Vec::new();
    names::climb(op, dir, |dir| {
        ids.push(dir.id);
        Ok(())
    })?;
    let mut path = Vec::new();
    for id in ids.into_iter().rev().filter(|id| *id != ROOT) {
        let (from, to) = keys::backlinks(id);
        let (key, _) = op.tx.range(&from, &to, 1)?.pop().ok_or(MetaError::NoInode(id))?;
        path.push(b'/');
        path.extend(keys::backlink_name(&key)?);
    }
    check_limit("a path length", path.len(), MAX_TARGET)?;
    Ok(if path.is_empty() { b"/".to_vec() } else { path })
}

/// Checks the request, and returns the snapshot as it would be now. Its id is above all others, so it reads the live tree.
pub(crate) fn draft(op: &mut Op<'_>, new: &NewSnapshot) -> Result<SnapshotRecord, MetaError> {
    let dir = op.directory(new.root)?;
    if new.hold.is_some() {
        need_readable(op, &dir)?;
    } else {
        op.cred.need_owner(&dir, "take a snapshot of another user's directory")?;
    }
    let table = op.snapshots()?;
    if table.snapshots().iter().any(|other| other.root == new.root && other.name == new.name) {
        return Err(MetaError::SnapshotExists(new.name.clone()));
    }
    let own = table.snapshots().iter().filter(|other| other.uid == op.cred.uid && !op.cred.is_root());
    check_limit("a user's snapshot count", own.count() + 1, MAX_SNAPSHOTS_PER_USER)?;
    if new.hold.is_some() && !op.cred.is_root() {
        let temporary = table.snapshots().iter().filter(|other| other.is_temporary);
        check_limit(
            "a count of snapshots for jobs and backups",
            temporary.count() + 1,
            MAX_TEMPORARY_SNAPSHOTS,
        )?;
    }
    check_limit("a snapshot count", table.snapshots().len() + 1, MAX_SNAPSHOTS)?;
    let mut excluded = Vec::new();
    for path in new.exclude.iter().filter(|item| item.contains('/')) {
        excluded.extend(resolve(op, new.root, path)?);
    }
    Ok(SnapshotRecord {
        id: u64::MAX,
        root: new.root,
        name: new.name.clone(),
        created: op.now,
        uid: op.cred.uid,
        exclude: new.exclude.clone(),
        excluded,
        rule: new.rule.clone(),
        is_temporary: new.hold.is_some(),
        is_protected: new.is_protected,
        holds: new.hold.iter().map(|hold| hold_record(op, hold)).collect(),
        ..SnapshotRecord::default()
    })
}

fn need_readable(op: &Op<'_>, dir: &InodeRecord) -> Result<(), MetaError> {
    op.cred.need(dir, Right::Read)?;
    op.cred.need(dir, Right::Execute)
}

fn hold_record(op: &Op<'_>, hold: &wire::SnapshotHold) -> HoldRecord {
    let expires = match hold.lifetime_s {
        0 => u64::MAX,
        seconds => op.tick.saturating_add(seconds.saturating_mul(SECOND)),
    };
    HoldRecord { name: hold.name.clone(), uid: op.cred.uid, expires }
}

/// Takes the snapshot. The caller has stopped all writers in the tree.
pub(crate) fn create(op: &mut Op<'_>, new: &NewSnapshot) -> Result<SnapshotRecord, MetaError> {
    let mut snapshot = draft(op, new)?;
    if read_counter(op.tx, "inode")?.is_some_and(|next| next >= MAX_INODE) {
        let why = "the inode numbers are too large, because the metadata were restored with a wrong clock";
        return Err(MetaError::Unsupported(format!("cannot take a snapshot: {why}")));
    }
    let dir = op.directory(new.root)?;
    snapshot.path = path_of(op, dir)?;
    // With the clock, a restore of the store does not reuse the ids that it has lost.
    snapshot.id = (read_counter(op.tx, LAST_ID)?.unwrap_or(0) + 1).max(clock_id(op.tick));
    let (table, stored) = (op.snapshots()?, Table::stored(op.tx)?);
    // The deletion of the name's last bearer may not have been acknowledged yet.
    let mut rivals = stored.iter().filter(|other| other.is_deleted).chain(table.containing(op.tx, new.root)?);
    op.hides_snapshot = rivals.any(|other| other.name == new.name);
    let used: BTreeSet<u16> = stored.iter().map(|other| other.slot).collect();
    let last = read_counter(op.tx, LAST_SLOT)?.unwrap_or(0) as u16;
    snapshot.slot =
        (last + 1..=MAX_SLOT).chain(1..=last).find(|slot| !used.contains(slot)).ok_or_else(|| {
            MetaError::Unavailable("too many deleted snapshots are still being removed: try again".into())
        })?;
    write_counter(op.tx, LAST_ID, snapshot.id);
    write_counter(op.tx, LAST_SLOT, snapshot.slot.into());
    op.tx.put(&keys::snapshot(snapshot.id), &snapshot.encode());
    Table::invalidate(op.tx)?;
    Ok(snapshot)
}

/// Whether a listing may show the caller this path of a snapshot or a schedule that belongs to `owner`. The caller must be
/// able to search the directories above it, as far as they still exist. Those above a key's directory do not count.
pub(crate) fn may_see_path(op: &mut Op<'_>, owner: u32, path: &[u8]) -> Result<bool, MetaError> {
    if op.cred.is_root() || op.cred.uid == owner {
        return Ok(true);
    }
    let (top, mut at, mut is_searchable) = (op.cred.grant().map_or(ROOT, |grant| grant.root), ROOT, true);
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        let Some(dir) = if_exists(op.stored(at))?.filter(|dir| dir.kind == Kind::Directory) else { break };
        is_searchable &= op.cred.has(&dir, Right::Execute);
        let Some(entry) = op.entry(at, name)? else { break };
        at = entry.inode;
        is_searchable |= at == top;
    }
    Ok(is_searchable)
}

/// Whether the caller may know of the snapshot.
fn is_visible(op: &mut Op<'_>, snapshot: &SnapshotRecord) -> Result<bool, MetaError> {
    let Some(grant) = op.cred.grant() else { return Ok(true) };
    if if_exists(op.stored(snapshot.root))?.is_some() {
        return op.reaches(snapshot.root);
    }
    // Only the path tells where a removed directory was. Keys for different directories can have the same user.
    let Some(top) = if_exists(op.directory(grant.root))? else { return Ok(false) };
    let is_below = grant.root == ROOT || snapshot.path.starts_with(&[&path_of(op, top)?[..], b"/"].concat());
    Ok(is_below && op.cred.uid == snapshot.uid)
}

/// The current record of a snapshot that exists, without its expired holds.
fn find(op: &mut Op<'_>, id: u64) -> Result<SnapshotRecord, MetaError> {
    let stored = op.tx.get(&keys::snapshot(id))?.map(|bytes| SnapshotRecord::decode(&bytes)).transpose()?;
    let mut snapshot = stored.filter(|snapshot| !snapshot.is_deleted).ok_or(MetaError::NoSnapshot(id))?;
    if !is_visible(op, &snapshot)? {
        return Err(MetaError::NoSnapshot(id));
    }
    snapshot.holds.retain(|hold| hold.expires > op.tick);
    Ok(snapshot)
}

/// A directory's owner may also delete the temporary snapshots that other users take of it, except root's.
fn need_owner(op: &mut Op<'_>, snapshot: &SnapshotRecord) -> Result<(), MetaError> {
    let owns_directory = if_exists(op.stored(snapshot.root))?.is_some_and(|dir| op.cred.owns(&dir));
    if op.cred.is_root()
        || op.cred.uid == snapshot.uid
        || (snapshot.is_temporary && snapshot.uid != 0 && owns_directory)
    {
        return Ok(());
    }
    Err(MetaError::Permission { uid: op.cred.uid, wanted: "change or delete another user's snapshot" })
}

/// Changes the protection or the holds of a snapshot.
pub(crate) fn update(
    op: &mut Op<'_>,
    request: &wire::UpdateSnapshotRequest,
) -> Result<SnapshotRecord, MetaError> {
    let mut snapshot = find(op, request.id)?;
    if let Some(is_protected) = request.is_protected {
        need_owner(op, &snapshot)?;
        if snapshot.is_temporary {
            return Err(MetaError::Invalid(format!(
                "snapshot {:?} is temporary and cannot be protected",
                snapshot.name
            )));
        }
        snapshot.is_protected = is_protected;
    }
    let is_named = |hold: &mut HoldRecord| {
        hold.name == request.release || request.hold.as_ref().is_some_and(|new| new.name == hold.name)
    };
    if snapshot.holds.extract_if(.., is_named).filter(|hold| hold.uid != op.cred.uid).count() > 0 {
        op.cred.need_root("change another user's hold on a snapshot")?;
    }
    if let Some(hold) = &request.hold {
        let root = op.directory(snapshot.view().of(snapshot.root))?;
        need_readable(op, &root)?;
        check_limit("a snapshot's hold count", snapshot.holds.len() + 1, MAX_HOLDS)?;
        snapshot.holds.push(hold_record(op, hold));
    }
    store(op, snapshot)
}

/// Stores a changed record. A temporary snapshot without holds is deleted.
fn store(op: &mut Op<'_>, mut snapshot: SnapshotRecord) -> Result<SnapshotRecord, MetaError> {
    snapshot.is_deleted |= snapshot.is_temporary && snapshot.holds.is_empty();
    op.tx.put(&keys::snapshot(snapshot.id), &snapshot.encode());
    if snapshot.is_deleted {
        op.deleted_snapshot = true;
        Table::invalidate(op.tx)?;
    }
    Ok(snapshot)
}

/// Removes the expired holds of a snapshot.
pub(crate) fn expire_holds(op: &mut Op<'_>, id: u64) -> Result<(), MetaError> {
    match find(op, id) {
        Err(MetaError::NoSnapshot(_)) => Ok(()),
        found => store(op, found?).map(drop),
    }
}

/// Makes the snapshot disappear. A worker frees its space.
pub(crate) fn delete(op: &mut Op<'_>, id: u64, force: bool) -> Result<SnapshotRecord, MetaError> {
    let snapshot = find(op, id)?;
    need_owner(op, &snapshot)?;
    let refuse = |why| Err(MetaError::SnapshotInUse { name: snapshot.name.clone(), why });
    if snapshot.is_protected {
        return refuse("it is protected; run `ff fs snapshot unprotect` first".into());
    }
    if let Some(hold) = snapshot.holds.first().filter(|_| !force) {
        return refuse(format!("{} uses it; wait until that has ended, or use --force", hold.name));
    }
    store(op, SnapshotRecord { is_deleted: true, holds: Vec::new(), ..snapshot })
}

/// As on the wire, at the tick `now`.
pub(crate) fn to_wire(snapshot: SnapshotRecord, now: u64) -> wire::Snapshot {
    let hold = |HoldRecord { name, uid, expires }| {
        let lifetime_s = if expires == u64::MAX { 0 } else { (expires - now).div_ceil(SECOND) };
        wire::SnapshotHold { name, uid, lifetime_s }
    };
    wire::Snapshot {
        id: snapshot.id,
        inode_id: snapshot.root.0,
        root: snapshot.view().of(snapshot.root).0,
        name: snapshot.name,
        path: snapshot.path,
        created: Some(snapshot.created.into()),
        uid: snapshot.uid,
        is_protected: snapshot.is_protected,
        exclude: snapshot.exclude,
        rule: snapshot.rule,
        is_temporary: snapshot.is_temporary,
        holds: snapshot.holds.into_iter().filter(|hold| hold.expires > now).map(hold).collect(),
        is_deleted: snapshot.is_deleted,
        exclusive_bytes: None,
    }
}

/// One page of snapshots, at the tick `now`.
pub(crate) fn list(
    op: &mut Op<'_>,
    request: &wire::ListSnapshotsRequest,
    now: u64,
    space: &SnapshotSpace,
) -> Result<wire::ListSnapshotsReply, MetaError> {
    let (table, dir) = (op.snapshots()?, InodeId(request.inode_id));
    let containing = table.containing(op.tx, dir)?;
    let (mut snapshots, mut bytes) = (Vec::new(), 0);
    for snapshot in Table::stored(op.tx)?.into_iter().filter(|snapshot| snapshot.id > request.after) {
        let is_listed = match request.inode_id {
            0 => is_visible(op, &snapshot)? && may_see_path(op, snapshot.uid, &snapshot.path)?,
            _ => containing.binary_search_by_key(&snapshot.id, |other| other.id).is_ok(),
        };
        if bytes > MAX_READDIR_BYTES {
            return Ok(wire::ListSnapshotsReply { snapshots, end: false });
        }
        if is_listed {
            let is_wanted = request.with_space && !snapshot.is_deleted;
            let exclusive_bytes = space.exclusive.get(&snapshot.id).copied().filter(|_| is_wanted);
            snapshots.push(wire::Snapshot { exclusive_bytes, ..to_wire(snapshot, now) });
            bytes += snapshots.last().map_or(0, Message::encoded_len);
        }
    }
    Ok(wire::ListSnapshotsReply { snapshots, end: true })
}
