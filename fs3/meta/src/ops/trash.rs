//! The trash: deleted entries that can be restored.
//!
//! A directory's `fs3.trash` attribute sets the retention period. A deleted file is kept alive by a session,
//! as if a reader had it open. Of a deleted directory only the inode record is removed, so that it cannot be
//! used.
//!
//! Each trash entry is keyed by its former parent. The contents of a deleted directory therefore stay
//! attached to it, whether they were deleted with it or one by one before it (`rm -r`). To restore such a
//! directory, its entries are first relinked while it is still invisible.

use super::{inherit, names};
use crate::delegation::MAX_REMOVED_ATTRIBUTES;
use crate::error::{MetaError, if_exists};
use crate::limits::{MAX_READDIR_BYTES, check_number};
use crate::op::Op;
use crate::perm::Right;
use crate::scan::PAGE;
use crate::schema::{DirTimes, InodeRecord, KeptDirectory, KeptRecord, Kind, SessionRecord, keys};
use firefly_proto::meta as wire;
use firefly_store::Txn;
use firefly_types::{ClientId, Generation, InodeId, Span};
use prost::Message;

/// The reserved client id of the session that keeps a deleted file alive. The session's epoch counts the
/// file's trash entries.
const TRASH: ClientId = ClientId(u64::MAX);
const HOLD: u64 = u64::MAX;

/// Deletions that are at most this far apart belong to one batch, and are restored together.
const MAX_BATCH_GAP: u64 = 60 * SECOND;
const SECOND: u64 = 1_000_000_000;

/// Trash entries scanned per request, including those that the caller may not see.
const MAX_SCANNED_ENTRIES: usize = 4096;

/// The key of a trash entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TrashKey {
    pub(crate) dir: InodeId,
    pub(crate) at: u64,
    pub(crate) name: Vec<u8>,
}

impl TrashKey {
    /// Validates the fields of a request.
    pub(crate) fn from_wire(dir: u64, at: u64, name: Vec<u8>) -> Result<Self, MetaError> {
        names::check_own(&name)?;
        Ok(Self { dir: InodeId(dir), at, name })
    }

    fn key(&self) -> Vec<u8> {
        keys::kept(self.dir, self.at, &self.name)
    }

    fn find(&self, op: &mut Op<'_>) -> Result<KeptRecord, MetaError> {
        let found = op.tx.get(&self.key())?;
        found.map_or_else(
            || Err(MetaError::no_entry(self.dir, &self.name)),
            |bytes| KeptRecord::decode(&bytes),
        )
    }

    fn forget(&self, op: &mut Op<'_>, record: &KeptRecord) {
        op.tx.delete(&self.key());
        op.tx.delete(&keys::kept_until(record.expires, self.dir, self.at, &self.name));
    }
}

/// A validated request to restore a trash entry.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    pub(crate) removed: TrashKey,
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
}

impl Restore {
    /// Validates a request.
    pub(crate) fn from_wire(request: wire::RestoreRequest) -> Result<Self, MetaError> {
        names::check_own(&request.new_name)?;
        let removed = TrashKey::from_wire(request.inode_id, request.removed, request.name)?;
        Ok(Self { removed, parent: InodeId(request.new_parent), name: request.new_name })
    }
}

/// Validates a request to purge trash entries.
pub(crate) fn check_empty(request: wire::EmptyTrashRequest) -> Result<(InodeId, Vec<TrashKey>), MetaError> {
    check_number("an entry count", request.names.len())?;
    let removed = |kept: wire::KeptName| TrashKey::from_wire(request.inode_id, kept.removed, kept.name);
    Ok((InodeId(request.inode_id), request.names.into_iter().map(removed).collect::<Result<_, _>>()?))
}

/// How long the trash settings inside a removed directory ask for it to be kept.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retention {
    keep_s: u32,
    /// The tick at which the last name expires that is in the trash already.
    expires: u64,
}

impl Retention {
    /// Adds one directory: its setting, and the names in its trash, which can only be restored through it.
    pub(crate) fn add(&mut self, tx: &mut Txn, dir: &InodeRecord) -> Result<(), MetaError> {
        self.keep_s = self.keep_s.max(dir.keeps());
        // The newest names. An older one expires later only if the setting was shortened since.
        let (from, to) = keys::all_kept(dir.id);
        for (_, value) in tx.snapshot_range(&from, &to, PAGE)? {
            self.expires = self.expires.max(KeptRecord::decode(&value)?.expires);
        }
        Ok(())
    }
}

/// Puts the entry `name`, which was just removed from `dir`, into the trash if that is enabled. Returns
/// whether it did. A file then survives the loss of its other links, and the caller must not delete a
/// directory's contents.
pub(crate) fn keep(
    op: &mut Op<'_>,
    dir: &InodeRecord,
    name: &[u8],
    inode: &InodeRecord,
) -> Result<bool, MetaError> {
    keep_tree(op, dir, name, inode, Retention::default())
}

/// As [`keep`]. A directory is also kept for its own trash and for those below it (`inside`), even if `dir` has none.
pub(crate) fn keep_tree(
    op: &mut Op<'_>,
    dir: &InodeRecord,
    name: &[u8],
    inode: &InodeRecord,
    mut inside: Retention,
) -> Result<bool, MetaError> {
    let mut keep_s = if dir.keeps() > 0 { Some(dir.keeps()) } else { inherit::effective(op, dir)?.keep_s };
    if inode.kind == Kind::Directory {
        keep_s = keep_s.max(inherit::settle(op, inode)?.keep_s);
        inside.add(op.tx, inode)?;
    }
    let keep_s = keep_s.unwrap_or(0).max(inside.keep_s);
    let expires = op.tick.saturating_add(u64::from(keep_s) * SECOND).max(inside.expires);
    if expires <= op.tick {
        return Ok(false);
    }
    let removed = TrashKey { dir: dir.id, at: op.tick, name: name.to_vec() };
    let mut record = KeptRecord { inode: inode.id, kind: inode.kind, expires, directory: None };
    if inode.kind == Kind::Directory {
        let inode = op.hide_directory(inode)?;
        record.directory = Some(KeptDirectory { since: op.tick, is_whole: false, inode });
    } else {
        let held = op.session(inode.id, HOLD)?;
        let epoch = held.map_or(0, |held| held.epoch) + 1;
        let hold = SessionRecord { client: TRASH, epoch, write: false, uid: 0, truncates: inode.truncates };
        op.tx.put(&keys::session(inode.id, HOLD), &hold.encode());
    }
    op.tx.put(&removed.key(), &record.encode());
    op.tx.put(&keys::kept_until(expires, dir.id, op.tick, name), &[]);
    Ok(true)
}

/// Drops one trash reference to a file.
fn drop_reference(op: &mut Op<'_>, inode: &InodeRecord) -> Result<(), MetaError> {
    let key = keys::session(inode.id, HOLD);
    let Some(held) = op.tx.get(&key)? else { return Ok(()) };
    let mut held = SessionRecord::decode(&held)?;
    held.epoch -= 1;
    if held.epoch > 0 {
        op.tx.put(&key, &held.encode());
        return Ok(());
    }
    op.close_session(inode, TRASH, HOLD).map(drop)
}

/// The current state of the inode that a trash entry refers to.
fn current_inode(op: &mut Op<'_>, record: &KeptRecord) -> Result<InodeRecord, MetaError> {
    let Some(directory) = &record.directory else { return op.stored(record.inode) };
    let mut inode = InodeRecord::decode(record.inode, &directory.inode)?;
    if let Some(times) = op.tx.get(&keys::dir_times(inode.id))? {
        DirTimes { mtime: inode.mtime, ctime: inode.ctime, version: inode.version } =
            DirTimes::decode(&times)?;
    }
    Ok(inode)
}

/// Whether the caller may list, restore and purge a trash entry.
fn may_access(op: &mut Op<'_>, dir: InodeId, inode: &InodeRecord) -> Result<bool, MetaError> {
    Ok(op.cred.owns(inode) || if_exists(op.stored(dir))?.is_some_and(|dir| op.cred.owns(&dir)))
}

fn need_access(op: &mut Op<'_>, removed: &TrashKey, record: &KeptRecord) -> Result<(), MetaError> {
    let inode = current_inode(op, record)?;
    if may_access(op, removed.dir, &inode)? {
        return Ok(());
    }
    Err(MetaError::Permission { uid: op.cred.uid, wanted: "restore or purge another user's trash entry" })
}

/// Lists the trash of a directory.
pub(crate) fn list(
    op: &mut Op<'_>,
    request: &wire::ListTrashRequest,
) -> Result<wire::ListTrashReply, MetaError> {
    let dir = op.directory(InodeId(request.inode_id))?;
    op.cred.need(&dir, Right::Read)?;
    op.cred.need(&dir, Right::Execute)?;
    let (first, end) = keys::all_kept(dir.id);
    let from = if request.cursor.is_empty() { first } else { keys::after(&request.cursor).max(first) };
    let found = if from < end { op.tx.snapshot_range(&from, &end, MAX_SCANNED_ENTRIES)? } else { Vec::new() };
    let is_all = found.len() < MAX_SCANNED_ENTRIES;
    let keep_s = inherit::effective(op, &dir)?.keep_s.unwrap_or(0);
    let mut reply = wire::ListTrashReply { keep_s, ..Default::default() };
    let mut bytes = 0;
    for (key, value) in found {
        let (removed, name) = keys::kept_name(&key)?;
        if request.name.is_empty() || request.name == name {
            let record = KeptRecord::decode(&value)?;
            let inode = current_inode(op, &record)?;
            if may_access(op, dir.id, &inode)? {
                let inode = wire::Inode { layout: None, hole_map: None, ..inode.to_wire() };
                let kept = wire::KeptName {
                    name: name.to_vec(),
                    removed,
                    expires: record.expires,
                    inode: Some(inode),
                };
                bytes += kept.encoded_len() + 8;
                if bytes > MAX_READDIR_BYTES && !reply.names.is_empty() {
                    return Ok(reply);
                }
                reply.names.push(kept);
            }
        }
        reply.next = key;
    }
    if is_all {
        reply.next.clear();
    }
    Ok(reply)
}

/// Progress in relinking the contents of a deleted directory.
pub(crate) enum Gathered {
    /// All entries are relinked.
    All,
    /// More entries may follow this key.
    Some(Vec<u8>),
    /// This subdirectory must be relinked first.
    Needs(TrashKey),
}

/// Relinks one page of the entries that were deleted in the same batch as their directory, starting after the
/// key `after`. A caller who may restore the outermost directory gets all its contents ([`check_restore`]).
pub(crate) fn gather(op: &mut Op<'_>, removed: &TrashKey, after: &[u8]) -> Result<Gathered, MetaError> {
    let mut record = removed.find(op)?;
    let dir = record.inode;
    let Some(directory) = record.directory.as_mut().filter(|directory| !directory.is_whole) else {
        return Ok(Gathered::All);
    };
    let (first, end) = keys::all_kept(dir);
    let from = if after.is_empty() { first } else { keys::after(after) };
    let found = op.tx.range(&from, &end, PAGE)?;
    let mut gathered = if found.len() < PAGE { Gathered::All } else { Gathered::Some(Vec::new()) };
    for (key, value) in found {
        let (at, name) = keys::kept_name(&key)?;
        if directory.since.saturating_sub(at) > MAX_BATCH_GAP {
            gathered = Gathered::All;
            break;
        }
        let inner = TrashKey { dir, at, name: name.to_vec() };
        let kept = KeptRecord::decode(&value)?;
        let mut since = at;
        // If several entries have the same name, the newest wins.
        if op.entry(dir, name)?.is_none() {
            match &kept.directory {
                Some(inside) if !inside.is_whole => {
                    gathered = Gathered::Needs(inner);
                    break;
                }
                Some(inside) => since = inside.since,
                None => {}
            }
            relink(op, &inner, &kept, dir, name)?;
        }
        directory.since = directory.since.min(since);
        if let Gathered::Some(after) = &mut gathered {
            *after = key;
        }
    }
    directory.is_whole = matches!(gathered, Gathered::All);
    op.tx.put(&removed.key(), &record.encode());
    Ok(gathered)
}

/// Links a trash entry as `name` in `parent`.
fn relink(
    op: &mut Op<'_>,
    removed: &TrashKey,
    record: &KeptRecord,
    parent: InodeId,
    name: &[u8],
) -> Result<(), MetaError> {
    removed.forget(op, record);
    if let Some(directory) = &record.directory {
        op.tx.put(&keys::inode(record.inode), &directory.inode);
        op.add_dir_link(parent, 1)?;
    }
    let mut inode = op.inode(record.inode)?;
    // Entries that are relinked into a directory that is still in the trash keep their settings.
    if let Some(to) = if_exists(op.directory(parent))? {
        inherit::enter(op, &mut inode, &to)?;
    }
    if inode.kind == Kind::Directory {
        inode.parent = parent;
        inode.generation = Generation(inode.generation.0.wrapping_add(1));
        op.charge(&inode, 1, 0)?;
    } else {
        inode.nlink += 1;
    }
    inode.ctime = op.now;
    op.put_entry(parent, name, &inode);
    op.save(&mut inode);
    if inode.kind == Kind::Directory { Ok(()) } else { drop_reference(op, &inode) }
}

/// Performs the checks of [`restore`].
pub(crate) fn check_restore(op: &mut Op<'_>, wanted: &Restore) -> Result<KeptRecord, MetaError> {
    let to = op.directory(wanted.parent)?;
    op.cred.need(&to, Right::Execute)?;
    let record = wanted.removed.find(op)?;
    need_access(op, &wanted.removed, &record)?;
    if op.entry(to.id, &wanted.name)?.is_some() {
        return Err(MetaError::exists(to.id, &wanted.name));
    }
    op.cred.need(&to, Right::Write)?;
    if record.directory.is_some() {
        // A caller whose working directory is below a deleted directory could otherwise restore it into
        // itself.
        names::climb(op, to, |_| Ok(()))?;
    }
    Ok(record)
}

/// Restores a trash entry. Returns false if it is a directory whose contents are not fully relinked yet.
pub(crate) fn restore(op: &mut Op<'_>, wanted: &Restore) -> Result<bool, MetaError> {
    op.settle_names(wanted.parent)?;
    let record = check_restore(op, wanted)?;
    if record.directory.as_ref().is_some_and(|directory| !directory.is_whole) {
        return Ok(false);
    }
    if wanted.parent != wanted.removed.dir {
        let quota = op.directory(wanted.parent)?.quota;
        enter_quota(op, &record, quota)?;
    }
    relink(op, &wanted.removed, &record, wanted.parent, &wanted.name)?;
    op.touch_directory(wanted.parent);
    Ok(true)
}

/// Charges a restored inode to the quota of its new parent.
fn enter_quota(op: &mut Op<'_>, record: &KeptRecord, quota: u64) -> Result<(), MetaError> {
    let mut inode = current_inode(op, record)?;
    let others = inode.nlink;
    op.enter_quota(&mut inode, quota, others)?;
    if inode.kind != Kind::Directory {
        op.tx.put(&keys::inode(inode.id), &inode.encode());
    }
    Ok(())
}

/// Permanently deletes a trash entry. Returns false if it no longer exists.
pub(crate) fn purge(op: &mut Op<'_>, removed: &TrashKey) -> Result<bool, MetaError> {
    let record = match removed.find(op) {
        Err(MetaError::NoEntry { .. }) => return Ok(false),
        record => record?,
    };
    need_access(op, removed, &record)?;
    removed.forget(op, &record);
    let inode = current_inode(op, &record)?;
    if inode.kind == Kind::Directory {
        // Its quota charge was already released when it was deleted.
        op.charge(&inode, 1, 0)?;
        op.condemn(&inode)?;
    } else {
        drop_reference(op, &inode)?;
    }
    Ok(true)
}

/// Permanently deletes these trash entries. Returns how many existed.
pub(crate) fn purge_all(op: &mut Op<'_>, names: &[TrashKey]) -> Result<u64, MetaError> {
    names.iter().try_fold(0, |gone, removed| Ok(gone + u64::from(purge(op, removed)?)))
}

/// The result of a purge.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Purged {
    pub(crate) names: u64,
    /// The size of the purged files. The size of a directory's contents is unknown until they are deleted.
    pub(crate) bytes: u64,
}

/// Purges one page of the trash entries in a range of [`keys::all_kept_until`] that expire by `until`, earliest
/// first. Stops early once `bytes` are freed.
pub(crate) fn purge_oldest(
    op: &mut Op<'_>,
    (from, to): &keys::KeyRange,
    until: u64,
    bytes: u64,
) -> Result<Purged, MetaError> {
    op.cred.need_root("empty the trash of all users")?;
    let mut purged = Purged::default();
    for (key, _) in op.tx.range(from, to, PAGE)? {
        let (expires, dir, at, name) = keys::kept_until_name(&key)?;
        if expires > until || purged.bytes >= bytes || op.removed_attributes >= MAX_REMOVED_ATTRIBUTES {
            break;
        }
        let before = op.usage.all.bytes;
        purge(op, &TrashKey { dir, at, name: name.to_vec() })?;
        op.tx.delete(&key);
        purged.names += 1;
        purged.bytes += u64::try_from(before - op.usage.all.bytes).unwrap_or(0);
    }
    Ok(purged)
}

/// One page of the trash entries of a permanently deleted directory.
pub(crate) fn left_in(op: &mut Op<'_>, dir: InodeId) -> Result<Vec<TrashKey>, MetaError> {
    let (from, to) = keys::all_kept(dir);
    let found = op.tx.range(&from, &to, PAGE)?;
    let removed = |(key, _): &(Vec<u8>, Vec<u8>)| {
        let (at, name) = keys::kept_name(key)?;
        Ok(TrashKey { dir, at, name: name.to_vec() })
    };
    found.iter().map(removed).collect()
}

/// The value of `fs3.trash`, such as `7d`, in seconds.
pub(crate) fn parse_keep(value: &[u8]) -> Result<u32, MetaError> {
    let time = std::str::from_utf8(value).ok().and_then(|text| text.trim().parse::<Span>().ok());
    let seconds = time.and_then(|time| u32::try_from(time.0.as_secs()).ok());
    seconds.filter(|seconds| (1..=3650 * 86_400).contains(seconds)).ok_or_else(|| {
        MetaError::Invalid(
            "fs3.trash: expected a duration from 1 s to 3650 days, such as \"12h\" or \"7d\"".into(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_they_are_shown() {
        for (text, seconds) in
            [("7d", 604_800), ("36h", 129_600), ("90s", 90), ("1m", 60), ("3650d", 315_360_000)]
        {
            assert_eq!(parse_keep(text.as_bytes()).unwrap(), seconds);
            assert_eq!(Span::from_secs(seconds.into()).to_string(), text);
        }
        assert_eq!([parse_keep(b"7 d").unwrap(), parse_keep(b"1.5h\n").unwrap()], [604_800, 5_400]);
        for text in ["", "7", "d", "0d", "-1d", "999ms", "7w", "3651d", "99999999999d", "7d7d", "\u{665}d"] {
            assert!(parse_keep(text.as_bytes()).is_err(), "{text:?}");
        }
        assert!(parse_keep(b"\xff").is_err());
    }
}
