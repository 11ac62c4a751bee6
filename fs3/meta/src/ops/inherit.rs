//! Inheritance of the trash and erasure coding settings by whatever is moved, cloned, linked or restored into a directory.
//!
//! Each directory stores its settings, so that creating and removing files need not look at its ancestors. A moved tree may be
//! too large for one transaction. The move therefore updates only its top and leaves a marker there, which a worker pushes down
//! level by level ([`crate::maintenance::inheritance`]). While markers exist, [`effective`] consults those of the ancestors, so the settings
//! hold for the whole tree from the commit of the move.

use super::coding;
use crate::error::{MetaError, if_exists};
use crate::limits::MAX_DEPTH;
use crate::op::{Op, ROOT};
use crate::scan::PAGE;
use crate::schema::{DentryRecord, InodeRecord, Kind, Settings, keys};
use firefly_types::InodeId;
use fs3_core::snapshots::is_read_only;

fn marker(op: &mut Op<'_>, dir: InodeId) -> Result<Settings, MetaError> {
    op.tx.get(&keys::inherited(dir))?.map_or(Ok(Settings::default()), |bytes| Settings::decode(&bytes))
}

/// The settings that the worker has yet to bring down to `dir`.
fn pending(op: &mut Op<'_>, dir: &InodeRecord) -> Result<Settings, MetaError> {
    let (mut pending, (from, to)) = (Settings::default(), keys::all_inherited());
    // Not a conflict with a concurrent move: this operation then counts as the earlier one.
    if dir.id == ROOT || is_read_only(dir.id) || op.tx.snapshot_range(&from, &to, 1)?.is_empty() {
        return Ok(pending);
    }
    let (mut path, mut next) = (Vec::new(), Some(dir.parent));
    while let Some(at) = next.filter(|_| path.len() < MAX_DEPTH) {
        if let Some(known) = op.pending_settings.get(&at) {
            pending = *known;
            break;
        }
        let above = if_exists(op.directory(at))?;
        path.push((at, above.as_ref().map(Settings::of).unwrap_or_default()));
        next = above.filter(|_| at != ROOT).map(|above| above.parent);
    }
    // The worker does not descend below a directory that has a setting on.
    for (at, own) in path.into_iter().rev() {
        pending = marker(op, at)?.or(pending.except(own));
        op.pending_settings.insert(at, pending);
    }
    Ok(pending.except(Settings::of(dir)))
}

/// The settings that hold in a directory.
pub(crate) fn effective(op: &mut Op<'_>, dir: &InodeRecord) -> Result<Settings, MetaError> {
    Ok(Settings::of(dir).or(pending(op, dir)?))
}

/// The record with the settings that hold, for display. Other inodes than directories are returned as they are.
pub(crate) fn resolved(op: &mut Op<'_>, mut inode: InodeRecord) -> Result<InodeRecord, MetaError> {
    if inode.kind == Kind::Directory {
        effective(op, &inode)?.assign(&mut inode);
    }
    Ok(inode)
}

/// Refuses to change a setting that the worker could overwrite or pass on afterwards. Clients retry.
pub(crate) fn need_settled(op: &mut Op<'_>, dir: &InodeRecord) -> Result<(), MetaError> {
    if pending(op, dir)?.is_empty() && marker(op, dir.id)?.is_empty() {
        return Ok(());
    }
    let why = "it is in a moved tree that is still inheriting settings; try again when `ff fs workers` shows \
               \"inheritance\" as idle";
    Err(MetaError::Unavailable(format!("cannot change the settings of {}: {why}", dir.id)))
}

/// The settings of the directory `dir`, or of its clone, in the directory `to`.
pub(crate) fn settings_in(
    op: &mut Op<'_>,
    dir: &InodeRecord,
    to: &InodeRecord,
) -> Result<Settings, MetaError> {
    let old = if_exists(op.directory(dir.parent))?.map(|parent| effective(op, &parent)).transpose()?;
    Ok(effective(op, dir)?.moved(old.unwrap_or_default(), effective(op, to)?))
}

/// Applies the settings of `to` to an inode that is about to get a name there. The caller saves the inode.
pub(crate) fn enter(op: &mut Op<'_>, inode: &mut InodeRecord, to: &InodeRecord) -> Result<(), MetaError> {
    match inode.kind {
        Kind::Directory => {
            let settings = settings_in(op, inode, to)?;
            turn_on(op, inode, settings)?;
            if op.pending_settings.contains_key(&inode.id) {
                op.pending_settings.clear();
            }
        }
        // A setting that is still pending for `to` reaches its files when it reaches `to`.
        Kind::File if inode.layout.coding != to.layout.coding => {
            inode.layout.coding = to.layout.coding;
            coding::note(op, inode);
        }
        _ => {}
    }
    Ok(())
}

/// Turns on those of `settings` that are off in `dir`, and leaves them for its subtree. Returns whether there were any. The
/// caller stores the record.
fn turn_on(op: &mut Op<'_>, dir: &mut InodeRecord, settings: Settings) -> Result<bool, MetaError> {
    let gained = settings.except(Settings::of(dir));
    if gained.is_empty() {
        return Ok(false);
    }
    Settings::of(dir).or(gained).assign(dir);
    let marker = gained.or(marker(op, dir.id)?);
    op.tx.put(&keys::inherited(dir.id), &marker.encode());
    if gained.coding.is_some() {
        op.tx.put(&keys::uncoded(dir.id), &[]);
    }
    Ok(true)
}

/// As [`turn_on`], for a stored directory. Its times stay and no lease is recalled, because its effective settings are the same.
fn turn_on_stored(op: &mut Op<'_>, id: InodeId, settings: Settings) -> Result<(), MetaError> {
    let mut dir = op.directory(id)?;
    if turn_on(op, &mut dir, settings)? {
        op.tx.put(&keys::inode(id), &dir.encode());
    }
    Ok(())
}

/// Stores the pending settings of a directory that is about to leave the tree. Returns its effective settings.
pub(crate) fn settle(op: &mut Op<'_>, dir: &InodeRecord) -> Result<Settings, MetaError> {
    let pending = pending(op, dir)?;
    if !pending.is_empty() {
        turn_on_stored(op, dir.id, pending)?;
    }
    Ok(Settings::of(dir).or(pending))
}

/// How far the entries of one directory have inherited its marker.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cursor {
    marker: Settings,
    after: Vec<u8>,
}

/// Passes the marker of `dir` on to one page of its entries. `None`: all have it, and the marker is removed.
pub(crate) fn push_down(op: &mut Op<'_>, dir: InodeId, cursor: &Cursor) -> Result<Option<Cursor>, MetaError> {
    let marker = marker(op, dir)?;
    // A stored marker may name a setting that the directory no longer has.
    let turned_off = if_exists(op.directory(dir))?.map(|dir| marker.except(Settings::of(&dir)));
    let settings = marker.except(turned_off.unwrap_or_default());
    let (first, end) = keys::dentries(dir);
    // Another move may have added a setting, which the earlier pages lack.
    let from = if marker == cursor.marker { keys::after(&cursor.after).max(first) } else { first };
    // A directory that arrives meanwhile inherits by itself, so new entries are no reason to repeat the page.
    let page = op.tx.snapshot_range(&from, &end, PAGE)?;
    for (_, value) in &page {
        let entry = DentryRecord::decode(value)?;
        if entry.kind == Kind::Directory {
            turn_on_stored(op, entry.inode, settings)?;
        }
    }
    if let Some((last, _)) = page.last().filter(|_| page.len() == PAGE) {
        return Ok(Some(Cursor { marker, after: last.clone() }));
    }
    op.tx.delete(&keys::inherited(dir));
    Ok(None)
}
