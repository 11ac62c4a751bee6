//! Removed names that can be brought back.
//!
//! A directory says for how long (`fs3.trash`). What is removed from it then goes on existing: a file is held as by a reader
//! that has it open, and of a directory only the inode's record goes, so that nobody can use it. Each such name is a key below
//! the directory that it was in, so the content of a removed directory hangs below it as well, whether it was removed with it or
//! name by name before (`rm -r`). When such a directory is to come back, those names are put into it first, while nobody can
//! see it.

use super::hold::MANY_ATTRIBUTES;
use super::{inherit, names};
use crate::error::MetaError;
use crate::limits::{MAX_READDIR_BYTES, check_number};
use crate::op::{Op, PAGE};
use crate::perm::Right;
use crate::schema::{DirTimes, InodeRecord, KeptDirectory, KeptRecord, Kind, SessionRecord, keys};
use firefly_proto::meta as wire;
use firefly_store::Txn;
use firefly_types::{ClientId, Generation, InodeId};
use prost::Message;

/// Whose session keeps a removed file: one for each file, whose epoch counts the kept names. No client has this number.
const TRASH: ClientId = ClientId(u64::MAX);
const HOLD: u64 = u64::MAX;

/// Names that were removed one after the other with no longer pause were removed in one go.
const PAUSE: u64 = 60 * SECOND;
const SECOND: u64 = 1_000_000_000;

/// Kept names that one request looks at, whoever may see them.
const MOST_LOOKED_AT: usize = 4096;

/// A removal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Removed {
    pub(crate) dir: InodeId,
    pub(crate) at: u64,
    pub(crate) name: Vec<u8>,
}

impl Removed {
    /// Looks at what a request says.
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

/// A request to bring something back.
#[derive(Clone, Debug)]
pub(crate) struct Return {
    pub(crate) removed: Removed,
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
}

impl Return {
    /// Looks at a request.
    pub(crate) fn from_wire(request: wire::RestoreRequest) -> Result<Self, MetaError> {
        names::check_own(&request.new_name)?;
        let removed = Removed::from_wire(request.inode_id, request.removed, request.name)?;
        Ok(Self { removed, parent: InodeId(request.new_parent), name: request.new_name })
    }
}

/// Looks at a request to remove kept names for good.
pub(crate) fn check_empty(request: wire::EmptyTrashRequest) -> Result<(InodeId, Vec<Removed>), MetaError> {
    check_number("an entry count", request.names.len())?;
    let removed = |kept: wire::KeptName| Removed::from_wire(request.inode_id, kept.removed, kept.name);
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

/// `name` in `dir` has just ceased to lead to `inode`. If the directory keeps it, a file stays whatever becomes of its other
/// names, and a directory must not be removed any further: true.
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
    let removed = Removed { dir: dir.id, at: op.tick, name: name.to_vec() };
    let mut record = KeptRecord { inode: inode.id, kind: inode.kind, expires, directory: None };
    if inode.kind == Kind::Directory {
        let inode = op.hide_directory(inode)?;
        record.directory = Some(KeptDirectory { since: op.tick, is_whole: false, inode });
    } else {
        let held = op.tx.get(&keys::session(inode.id, HOLD))?;
        let held = held.map(|bytes| SessionRecord::decode(&bytes)).transpose()?;
        let epoch = held.map_or(0, |held| held.epoch) + 1;
        let hold = SessionRecord { client: TRASH, epoch, write: false, uid: 0, truncates: inode.truncates };
        op.tx.put(&keys::session(inode.id, HOLD), &hold.encode());
    }
    op.tx.put(&removed.key(), &record.encode());
    op.tx.put(&keys::kept_until(expires, dir.id, op.tick, name), &[]);
    Ok(true)
}

/// One kept name of a file fewer holds it.
fn let_go(op: &mut Op<'_>, inode: &InodeRecord) -> Result<(), MetaError> {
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

/// What a kept name led to, as it would be now.
fn look(op: &mut Op<'_>, record: &KeptRecord) -> Result<InodeRecord, MetaError> {
    let Some(directory) = &record.directory else { return op.stored(record.inode) };
    let mut inode = InodeRecord::decode(record.inode, &directory.inode)?;
    if let Some(times) = op.tx.get(&keys::dir_times(inode.id))? {
        DirTimes { mtime: inode.mtime, ctime: inode.ctime, version: inode.version } =
            DirTimes::decode(&times)?;
    }
    Ok(inode)
}

/// Whether the caller may see a kept name, bring it back, and remove it for good.
fn is_for(op: &mut Op<'_>, dir: InodeId, inode: &InodeRecord) -> Result<bool, MetaError> {
    if op.cred.owns(inode) {
        return Ok(true);
    }
    match op.stored(dir) {
        Ok(dir) => Ok(op.cred.owns(&dir)),
        Err(MetaError::NoInode(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

fn need_own(op: &mut Op<'_>, removed: &Removed, record: &KeptRecord) -> Result<(), MetaError> {
    let inode = look(op, record)?;
    if is_for(op, removed.dir, &inode)? {
        return Ok(());
    }
    Err(MetaError::Permission { uid: op.cred.uid, wanted: "restore or purge another user's trash entry" })
}

/// Lists kept names of a directory.
pub(crate) fn list(
    op: &mut Op<'_>,
    request: &wire::ListTrashRequest,
) -> Result<wire::ListTrashReply, MetaError> {
    let dir = op.directory(InodeId(request.inode_id))?;
    op.cred.need(&dir, Right::Read)?;
    op.cred.need(&dir, Right::Execute)?;
    let (first, end) = keys::all_kept(dir.id);
    let from = if request.cursor.is_empty() { first } else { keys::after(&request.cursor).max(first) };
    let found = if from < end { op.tx.snapshot_range(&from, &end, MOST_LOOKED_AT)? } else { Vec::new() };
    let is_all = found.len() < MOST_LOOKED_AT;
    let keep_s = inherit::effective(op, &dir)?.keep_s.unwrap_or(0);
    let mut reply = wire::ListTrashReply { keep_s, ..Default::default() };
    let mut bytes = 0;
    for (key, value) in found {
        let (removed, name) = keys::kept_name(&key)?;
        if request.name.is_empty() || request.name == name {
            let record = KeptRecord::decode(&value)?;
            let inode = look(op, &record)?;
            if is_for(op, dir.id, &inode)? {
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

/// How far a removed directory is from being whole.
pub(crate) enum Gathered {
    /// It is.
    All,
    /// There may be more behind this key.
    Some(Vec<u8>),
    /// This directory in it comes first.
    Needs(Removed),
}

/// Puts names back into a removed directory that were removed from it in one go with it; those behind the key `after`. Whoever may
/// have the outermost one back gets all that was in it ([`check_return`]).
pub(crate) fn gather(op: &mut Op<'_>, removed: &Removed, after: &[u8]) -> Result<Gathered, MetaError> {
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
        if directory.since.saturating_sub(at) > PAUSE {
            gathered = Gathered::All;
            break;
        }
        let inner = Removed { dir, at, name: name.to_vec() };
        let kept = KeptRecord::decode(&value)?;
        let mut since = at;
        // Of several with one name the newest counts.
        if op.entry(dir, name)?.is_none() {
            match &kept.directory {
                Some(inside) if !inside.is_whole => {
                    gathered = Gathered::Needs(inner);
                    break;
                }
                Some(inside) => since = inside.since,
                None => {}
            }
            bring_back(op, &inner, &kept, dir, name)?;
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

/// `name` in `parent` leads to what was removed.
fn bring_back(
    op: &mut Op<'_>,
    removed: &Removed,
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
    // Names that are gathered return to a directory that is still in the trash, and keep their settings.
    if let Some(to) = inherit::existing(op, parent)? {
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
    if inode.kind == Kind::Directory { Ok(()) } else { let_go(op, &inode) }
}

/// Refuses what [`restore`] would refuse.
pub(crate) fn check_return(op: &mut Op<'_>, wanted: &Return) -> Result<KeptRecord, MetaError> {
    let to = op.directory(wanted.parent)?;
    op.cred.need(&to, Right::Execute)?;
    let record = wanted.removed.find(op)?;
    need_own(op, &wanted.removed, &record)?;
    if op.entry(to.id, &wanted.name)?.is_some() {
        return Err(MetaError::exists(to.id, &wanted.name));
    }
    op.cred.need(&to, Right::Write)?;
    if record.directory.is_some() {
        // Whoever stands in a directory below one that was removed could have that one put into itself.
        names::climb(op, to, |_| Ok(()))?;
    }
    Ok(record)
}

/// Brings back what was removed, if nothing is missing in it: true.
pub(crate) fn restore(op: &mut Op<'_>, wanted: &Return) -> Result<bool, MetaError> {
    op.settle_names(wanted.parent)?;
    let record = check_return(op, wanted)?;
    if record.directory.as_ref().is_some_and(|directory| !directory.is_whole) {
        return Ok(false);
    }
    if wanted.parent != wanted.removed.dir {
        let quota = op.directory(wanted.parent)?.quota;
        enter_quota(op, &record, quota)?;
    }
    bring_back(op, &wanted.removed, &record, wanted.parent, &wanted.name)?;
    op.touch_directory(wanted.parent);
    Ok(true)
}

/// What comes back counts for the quota of its new place.
fn enter_quota(op: &mut Op<'_>, record: &KeptRecord, quota: u64) -> Result<(), MetaError> {
    let mut inode = look(op, record)?;
    let others = inode.nlink;
    op.enter_quota(&mut inode, quota, others)?;
    if inode.kind != Kind::Directory {
        op.tx.put(&keys::inode(inode.id), &inode.encode());
    }
    Ok(())
}

/// Removes a kept name for good. False: it is gone.
pub(crate) fn purge(op: &mut Op<'_>, removed: &Removed) -> Result<bool, MetaError> {
    let record = match removed.find(op) {
        Err(MetaError::NoEntry { .. }) => return Ok(false),
        record => record?,
    };
    need_own(op, removed, &record)?;
    removed.forget(op, &record);
    let inode = look(op, &record)?;
    if inode.kind == Kind::Directory {
        // Quotas count it no more since it was removed.
        op.charge(&inode, 1, 0)?;
        op.condemn(&inode)?;
    } else {
        let_go(op, &inode)?;
    }
    Ok(true)
}

/// Removes these kept names for good. Returns how many were there.
pub(crate) fn purge_all(op: &mut Op<'_>, names: &[Removed]) -> Result<u64, MetaError> {
    names.iter().try_fold(0, |gone, removed| Ok(gone + u64::from(purge(op, removed)?)))
}

/// What was removed for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Purged {
    pub(crate) names: u64,
    /// What their files take. Of directories with names in them nobody knows it before those are gone.
    pub(crate) bytes: u64,
}

/// Removes some kept names for good that expire by `until`, the first ones first, and no more when that gives `bytes` back.
pub(crate) fn purge_oldest(op: &mut Op<'_>, until: u64, bytes: u64) -> Result<Purged, MetaError> {
    if !op.cred.is_root() {
        return Err(MetaError::Permission { uid: op.cred.uid, wanted: "empty the trash of all users" });
    }
    let (from, to) = keys::all_kept_until();
    let mut purged = Purged::default();
    for (key, _) in op.tx.range(&from, &to, PAGE)? {
        let (expires, dir, at, name) = keys::kept_until_name(&key)?;
        if expires > until || purged.bytes >= bytes || op.removed_attributes >= MANY_ATTRIBUTES {
            break;
        }
        let before = op.usage.all.bytes;
        purge(op, &Removed { dir, at, name: name.to_vec() })?;
        op.tx.delete(&key);
        purged.names += 1;
        purged.bytes += u64::try_from(before - op.usage.all.bytes).unwrap_or(0);
    }
    Ok(purged)
}

/// Some kept names of a directory that is gone for good.
pub(crate) fn left_in(op: &mut Op<'_>, dir: InodeId) -> Result<Vec<Removed>, MetaError> {
    let (from, to) = keys::all_kept(dir);
    let found = op.tx.range(&from, &to, PAGE)?;
    let removed = |(key, _): &(Vec<u8>, Vec<u8>)| {
        let (at, name) = keys::kept_name(key)?;
        Ok(Removed { dir, at, name: name.to_vec() })
    };
    found.iter().map(removed).collect()
}

/// The value of `fs3.trash`, such as `7d`, in seconds.
pub(crate) fn parse_keep(value: &[u8]) -> Result<u32, MetaError> {
    let bad = || {
        MetaError::Invalid(
            "fs3.trash: expected a duration from 1 s to 3650 days, such as \"12h\" or \"7d\"".into(),
        )
    };
    let text = std::str::from_utf8(value).map_err(|_| bad())?.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return Err(bad()),
    };
    let seconds = number.parse::<u32>().ok().and_then(|number| number.checked_mul(unit));
    seconds.filter(|seconds| (1..=3650 * 86_400).contains(seconds)).ok_or_else(bad)
}

/// As [`parse_keep`] reads it.
pub(crate) fn show_keep(seconds: u32) -> String {
    let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')];
    let (unit, letter) =
        units.into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit)).unwrap_or((1, 's'));
    format!("{}{letter}", seconds / unit)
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
            assert_eq!(show_keep(seconds), text);
        }
        for text in
            ["", "7", "d", "0d", "-1d", "7 d", "1.5h", "7w", "3651d", "99999999999d", "7d7d", "\u{665}d"]
        {
            assert!(parse_keep(text.as_bytes()).is_err(), "{text:?}");
        }
        assert!(parse_keep(b"\xff").is_err());
    }
}
