//! Keys. Numbers are big-endian so that they sort; the first byte `m` keeps the namespace apart
//! from whatever else shares the store, the second says what the key is for.

use super::codec::fixed;
use crate::error::MetaError;
use firefly_proto::meta_compat::SESSION_FLAG;
use firefly_types::{ClientId, DataId, Generation, InodeId};
use fs3_core::shares::Data;

/// Kinds of key. Never reused.
mod tag {
    pub(super) const INODE: u8 = b'I';
    pub(super) const DIR_TIMES: u8 = b'T';
    pub(super) const DIR_LINKS: u8 = b'L';
    pub(super) const DENTRY: u8 = b'D';
    pub(super) const XATTR: u8 = b'X';
    pub(super) const SESSION: u8 = b'S';
    pub(super) const CLIENT_SESSION: u8 = b'K';
    pub(super) const CLIENT: u8 = b'C';
    pub(super) const JOB: u8 = b'J';
    pub(super) const LANE: u8 = b'R';
    pub(super) const USAGE: u8 = b'F';
    pub(super) const GARBAGE: u8 = b'G';
    pub(super) const COUNTER: u8 = b'N';
    pub(super) const TAIL: u8 = b'B';
    pub(super) const LOCKS: u8 = b'W';
    pub(super) const PRESENT: u8 = b'P';
    pub(super) const CONDEMNED: u8 = b'Z';
    pub(super) const QUOTA: u8 = b'Q';
    pub(super) const KEPT: u8 = b'U';
    pub(super) const KEPT_UNTIL: u8 = b'V';
    pub(super) const INHERITED: u8 = b's';
    pub(super) const SMALL: u8 = b'E';
    pub(super) const SMALL_GARBAGE: u8 = b'M';
    pub(super) const HOLDER: u8 = b'H';
    pub(super) const DROPPED: u8 = b'Y';
    pub(super) const CODED: u8 = b'O';
    pub(super) const UNCODED: u8 = b'A';
    pub(super) const CLEANED: u8 = b'a';
    pub(super) const BACKLINK: u8 = b'b';
    pub(super) const LAST_DIRECTORY: u8 = b'l';
    pub(super) const STAGING: u8 = b'g';
    pub(super) const SESSIONLESS_WRITER: u8 = b'w';
    pub(super) const SNAPSHOT: u8 = b'n';
    pub(super) const HISTORY: u8 = b'h';
    pub(super) const CHANGED: u8 = b'c';
    pub(super) const SCHEDULE: u8 = b't';
    pub(super) const FENCE: u8 = b'f';
    pub(super) const DAMAGE: u8 = b'd';
}

/// Half-open range of keys.
pub type KeyRange = (Vec<u8>, Vec<u8>);

fn key(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 + parts.iter().map(|p| p.len()).sum::<usize>());
    key.extend([b'm', tag]);
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// Everything that starts with `prefix`.
fn under(prefix: Vec<u8>) -> KeyRange {
    let mut end = prefix.clone();
    // The first two bytes are letters, so some byte can always be raised.
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    (prefix, end)
}

/// The key right after `key`: where a scan goes on.
pub fn after(key: &[u8]) -> Vec<u8> {
    let mut next = key.to_vec();
    next.push(0);
    next
}

/// An inode.
pub fn inode(id: InodeId) -> Vec<u8> {
    key(tag::INODE, &[&id.0.to_be_bytes()])
}

/// All inodes.
pub fn inodes() -> KeyRange {
    under(key(tag::INODE, &[]))
}

/// The inode in a key of [`inodes`], [`sessions`], [`all_inherited`], [`small_garbages`] or [`schedules`].
pub fn inode_number(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 2, "inode key").map(InodeId)
}

/// Times of a directory's content. Apart from the inode so that creating two names in one
/// directory does not conflict: both write this blindly, neither reads it.
pub fn dir_times(id: InodeId) -> Vec<u8> {
    key(tag::DIR_TIMES, &[&id.0.to_be_bytes()])
}

/// How many directories a directory has in it. Apart from the inode so that making a directory
/// conflicts only with making or removing another one beside it.
pub fn dir_links(id: InodeId) -> Vec<u8> {
    key(tag::DIR_LINKS, &[&id.0.to_be_bytes()])
}

/// A name in a directory.
pub fn dentry(parent: InodeId, name: &[u8]) -> Vec<u8> {
    key(tag::DENTRY, &[&parent.0.to_be_bytes(), name])
}

/// All names in a directory, in byte order.
pub fn dentries(parent: InodeId) -> KeyRange {
    under(dentry(parent, b""))
}

/// The entries of all directories.
pub fn all_dentries() -> KeyRange {
    under(key(tag::DENTRY, &[]))
}

/// The directory in a key of [`all_dentries`] or [`whole_trash`].
pub fn entry_parent(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 2, "directory entry key").map(InodeId)
}

/// The name in a dentry's key.
pub fn dentry_name(key: &[u8]) -> Result<&[u8], MetaError> {
    key.get(10..).filter(|name| !name.is_empty()).ok_or_else(|| short("directory entry key"))
}

/// A client's staging slot.
pub fn staging_slot(data: DataId, client: ClientId) -> Vec<u8> {
    key(tag::STAGING, &[&data.0.to_be_bytes(), &client.0.to_be_bytes()])
}

/// All staging slots, by data id.
pub fn staging_slots() -> KeyRange {
    under(key(tag::STAGING, &[]))
}

/// The data id in a key of [`staging_slots`].
pub fn staging_data(key: &[u8]) -> Result<DataId, MetaError> {
    number(key, 2, "staging slot key").map(DataId)
}

/// An entry of a file, by inode.
pub fn backlink(id: InodeId, parent: InodeId, name: &[u8]) -> Vec<u8> {
    key(tag::BACKLINK, &[&id.0.to_be_bytes(), &parent.0.to_be_bytes(), name])
}

/// All recorded entries of a file.
pub fn backlinks(id: InodeId) -> KeyRange {
    under(key(tag::BACKLINK, &[&id.0.to_be_bytes()]))
}

/// The directory in a key of [`backlinks`].
pub fn backlink_parent(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 10, "backlink key").map(InodeId)
}

/// The name in a key of [`backlinks`].
pub fn backlink_name(key: &[u8]) -> Result<&[u8], MetaError> {
    key.get(18..).ok_or_else(|| short("backlink key"))
}

/// The directory in which a file last lost an entry.
pub fn last_directory(id: InodeId) -> Vec<u8> {
    key(tag::LAST_DIRECTORY, &[&id.0.to_be_bytes()])
}

/// Decodes the value of [`last_directory`].
pub fn last_directory_value(value: &[u8]) -> Result<InodeId, MetaError> {
    number(value, 0, "last directory of a file").map(InodeId)
}

/// An extended attribute.
pub fn xattr(id: InodeId, name: &[u8]) -> Vec<u8> {
    key(tag::XATTR, &[&id.0.to_be_bytes(), name])
}

/// All extended attributes of an inode.
pub fn xattrs(id: InodeId) -> KeyRange {
    under(xattr(id, b""))
}

/// The name in an attribute's key.
pub fn xattr_name(key: &[u8]) -> Result<&[u8], MetaError> {
    key.get(10..).ok_or_else(|| short("attribute key"))
}

/// An open session on a file.
pub fn session(id: InodeId, session: u64) -> Vec<u8> {
    key(tag::SESSION, &[&id.0.to_be_bytes(), &session.to_be_bytes()])
}

/// All open sessions on a file.
pub fn sessions(id: InodeId) -> KeyRange {
    under(key(tag::SESSION, &[&id.0.to_be_bytes()]))
}

/// Set in the number of a session that was opened only for reading. Such sessions sort after the writers' sessions, so
/// that a search for writers neither visits nor conflicts with them.
pub(crate) const READER_FLAG: u64 = 1 << 61;

/// The part of [`sessions`] that has all writers and delegations. Some readers are in it too.
pub(crate) fn write_sessions(id: InodeId) -> KeyRange {
    (sessions(id).0, session(id, SESSION_FLAG | READER_FLAG))
}

/// The session in a key of [`sessions`].
pub fn session_id(key: &[u8]) -> Result<u64, MetaError> {
    number(key, 10, "session key")
}

/// There may be bytes on storage beyond the file's length; the value is the generation of its data, four bytes
/// big-endian.
pub fn tail(id: InodeId) -> Vec<u8> {
    key(tag::TAIL, &[&id.0.to_be_bytes()])
}

/// The file has no tail from before a restore. The value is that restore's first data id, eight bytes big-endian.
pub fn cleaned(id: InodeId) -> Vec<u8> {
    key(tag::CLEANED, &[&id.0.to_be_bytes()])
}

/// All files with such bytes.
pub fn tails() -> KeyRange {
    under(key(tag::TAIL, &[]))
}

/// The file in a key of [`tails`].
pub fn tail_inode(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 2, "tail key").map(InodeId)
}

/// The data of a small file. Apart from the inode, so that who looks at attributes or changes them does not read or write it.
pub fn small(id: InodeId) -> Vec<u8> {
    key(tag::SMALL, &[&id.0.to_be_bytes()])
}

/// The inline data of all files.
pub fn all_small() -> KeyRange {
    under(key(tag::SMALL, &[]))
}

/// A small file is removed, and its data are still to go.
pub fn small_garbage(id: InodeId) -> Vec<u8> {
    key(tag::SMALL_GARBAGE, &[&id.0.to_be_bytes()])
}

/// All such files.
pub fn small_garbages() -> KeyRange {
    under(key(tag::SMALL_GARBAGE, &[]))
}

/// The same session by client; the value is the inode's number, big-endian.
pub fn client_session(client: ClientId, session: u64) -> Vec<u8> {
    key(tag::CLIENT_SESSION, &[&client.0.to_be_bytes(), &session.to_be_bytes()])
}

/// All sessions of a client.
pub fn client_sessions(client: ClientId) -> KeyRange {
    under(key(tag::CLIENT_SESSION, &[&client.0.to_be_bytes()]))
}

/// The sessions of all clients.
pub fn all_client_sessions() -> KeyRange {
    under(key(tag::CLIENT_SESSION, &[]))
}

/// A client writes to the file although its session has expired. The value is the tick of a recent request.
pub fn sessionless_writer(id: InodeId, client: ClientId) -> Vec<u8> {
    key(tag::SESSIONLESS_WRITER, &[&id.0.to_be_bytes(), &client.0.to_be_bytes()])
}

/// All writers without a session.
pub fn sessionless_writers() -> KeyRange {
    under(key(tag::SESSIONLESS_WRITER, &[]))
}

/// The file and the client in a key of [`sessionless_writers`].
pub fn sessionless_writer_parts(key: &[u8]) -> Result<(InodeId, ClientId), MetaError> {
    Ok((InodeId(number(key, 2, "writer key")?), ClientId(number(key, 10, "writer key")?)))
}

/// The session in a key of [`client_sessions`].
pub fn client_session_id(key: &[u8]) -> Result<u64, MetaError> {
    number(key, 10, "client session key")
}

/// Decodes the value of [`client_session`].
pub(crate) fn client_session_inode(value: &[u8]) -> Result<InodeId, MetaError> {
    Ok(InodeId(u64::from_be_bytes(fixed("client session", value)?)))
}

/// What is known of a client.
pub fn client(id: ClientId) -> Vec<u8> {
    key(tag::CLIENT, &[&id.0.to_be_bytes()])
}

/// All clients.
pub fn clients() -> KeyRange {
    under(key(tag::CLIENT, &[]))
}

/// The client in a key of [`clients`].
pub fn client_id(key: &[u8]) -> Result<ClientId, MetaError> {
    number(key, 2, "client key").map(ClientId)
}

/// The newest attempt of a job that was seen; the value is four bytes, big-endian.
pub fn job(id: u64) -> Vec<u8> {
    key(tag::JOB, &[&id.to_be_bytes()])
}

/// The serial number of a job attempt's fence.
pub(crate) fn attempt_fence(attempt: u64) -> Vec<u8> {
    key(tag::FENCE, &[b"a", &attempt.to_be_bytes()])
}

/// The serial number of the newest fence.
pub(crate) fn newest_fence() -> Vec<u8> {
    key(tag::FENCE, &[b"n"])
}

/// The serial number of the newest fence that is enforced.
pub(crate) fn enforced_fence() -> Vec<u8> {
    key(tag::FENCE, &[b"e"])
}

/// The list of damaged files.
pub fn damage() -> Vec<u8> {
    key(tag::DAMAGE, &[])
}

/// The last request executed on one lane of one client, with its reply.
pub fn lane(client: ClientId, channel: u32) -> Vec<u8> {
    key(tag::LANE, &[&client.0.to_be_bytes(), &channel.to_be_bytes()])
}

/// All lanes of a client.
pub fn lanes(client: ClientId) -> KeyRange {
    under(key(tag::LANE, &[&client.0.to_be_bytes()]))
}

/// What the requests of one lane have added to the totals of the file system. One per lane since
/// a lane never has two requests at once: the totals cost no conflict.
pub fn usage(client: ClientId, channel: u32) -> Vec<u8> {
    key(tag::USAGE, &[&client.0.to_be_bytes(), &channel.to_be_bytes()])
}

/// Where workers count, and where the counts of expired clients are folded in.
pub fn usage_base() -> Vec<u8> {
    usage(ClientId(0), 0)
}

/// All counts: their sum is the total.
pub fn usages() -> KeyRange {
    under(key(tag::USAGE, &[]))
}

/// The counts of one client.
pub fn client_usages(client: ClientId) -> KeyRange {
    under(key(tag::USAGE, &[&client.0.to_be_bytes()]))
}

/// Data whose chunks are to be removed.
pub fn garbage(data: DataId, generation: Generation) -> Vec<u8> {
    key(tag::GARBAGE, &[&data.0.to_be_bytes(), &generation.0.to_be_bytes()])
}

/// The whole garbage queue.
pub fn garbages() -> KeyRange {
    under(key(tag::GARBAGE, &[]))
}

/// The data in a key of [`garbages`], of [`holders`] or of [`all_dropped`].
pub fn data_id(key: &[u8]) -> Result<Data, MetaError> {
    const WHAT: &str = "data key";
    let generation = key.get(10..14).and_then(|b| b.try_into().ok()).map(u32::from_be_bytes);
    Ok((DataId(number(key, 2, WHAT)?), Generation(generation.ok_or_else(|| short(WHAT))?)))
}

/// The file refers to chunks of these data, which are nobody's own.
pub fn holder((data, generation): Data, id: InodeId) -> Vec<u8> {
    key(tag::HOLDER, &[&data.0.to_be_bytes(), &generation.0.to_be_bytes(), &id.0.to_be_bytes()])
}

/// A version of the file in a snapshot refers to chunks of these data. It is among the [`holders`].
pub fn version_holder(data: Data, id: InodeId) -> Vec<u8> {
    [&holder(data, id)[..], &[1]].concat()
}

/// All files that refer to chunks of these data.
pub fn holders((data, generation): Data) -> KeyRange {
    under(key(tag::HOLDER, &[&data.0.to_be_bytes(), &generation.0.to_be_bytes()]))
}

/// The file in a key of [`holders`].
pub fn holder_inode(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 14, "holder key").map(InodeId)
}

/// Chunks of shared data to which this file has referred until this tick.
pub fn dropped((data, generation): Data, tick: u64, id: InodeId) -> Vec<u8> {
    let (data, generation) = (data.0.to_be_bytes(), generation.0.to_be_bytes());
    key(tag::DROPPED, &[&data, &generation, &tick.to_be_bytes(), &id.0.to_be_bytes()])
}

/// The chunks of these data that were dropped at `tick` or later.
pub fn dropped_since(data: Data, tick: u64) -> KeyRange {
    (dropped(data, tick, InodeId(0)), after(&dropped(data, u64::MAX, InodeId(u64::MAX))))
}

/// All such chunks.
pub fn all_dropped() -> KeyRange {
    under(key(tag::DROPPED, &[]))
}

/// The tick in a key of [`all_dropped`].
pub fn dropped_at(key: &[u8]) -> Result<u64, MetaError> {
    number(key, 14, "dropped-chunks key")
}

/// Where erasure-coded data lie.
pub fn coded(data: DataId) -> Vec<u8> {
    key(tag::CODED, &[&data.0.to_be_bytes()])
}

/// All such data.
pub fn all_coded() -> KeyRange {
    under(key(tag::CODED, &[]))
}

/// The data in a key of [`all_coded`].
pub fn coded_data(key: &[u8]) -> Result<DataId, MetaError> {
    number(key, 2, "erasure-coded data key").map(DataId)
}

/// There may be something to code in the file, or in files of the directory.
pub fn uncoded(id: InodeId) -> Vec<u8> {
    key(tag::UNCODED, &[&id.0.to_be_bytes()])
}

/// All such files and directories.
pub fn all_uncoded() -> KeyRange {
    under(key(tag::UNCODED, &[]))
}

/// The inode in a key of [`all_uncoded`].
pub fn uncoded_inode(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 2, "erasure-coding queue key").map(InodeId)
}

/// The next unused number of one sort (`inode`, `data`, `session`), eight bytes big-endian.
pub fn counter(name: &str) -> Vec<u8> {
    key(tag::COUNTER, &[name.as_bytes()])
}

/// There may be file locks: those of tenures before this number are not claimed after a restart. The value is
/// eight bytes, big-endian, as that of [`locks_revoked`].
pub fn locks_since() -> Vec<u8> {
    locks_revoked(ClientId(0))
}

/// The client's last tenure whose file locks were given on.
pub fn locks_revoked(client: ClientId) -> Vec<u8> {
    key(tag::LOCKS, &[&client.0.to_be_bytes()])
}

/// Everything that is stored of file locks.
pub fn locks() -> KeyRange {
    under(key(tag::LOCKS, &[]))
}

/// The client may have leases on inodes.
pub fn present(client: ClientId) -> Vec<u8> {
    key(tag::PRESENT, &[&client.0.to_be_bytes()])
}

/// All clients that may.
pub fn presents() -> KeyRange {
    under(key(tag::PRESENT, &[]))
}

/// A directory that is removed, and whose names are still stored.
pub fn condemned(id: InodeId) -> Vec<u8> {
    key(tag::CONDEMNED, &[&id.0.to_be_bytes()])
}

/// All such directories.
pub fn all_condemned() -> KeyRange {
    under(key(tag::CONDEMNED, &[]))
}

/// The directory in a key of [`all_condemned`].
pub fn condemned_inode(key: &[u8]) -> Result<InodeId, MetaError> {
    number(key, 2, "removed-tree key").map(InodeId)
}

/// Settings that the subdirectories of this directory have yet to inherit.
pub fn inherited(dir: InodeId) -> Vec<u8> {
    key(tag::INHERITED, &[&dir.0.to_be_bytes()])
}

/// All directories with such settings.
pub fn all_inherited() -> KeyRange {
    under(key(tag::INHERITED, &[]))
}

/// A quota, by its number.
pub fn quota(number: u64) -> Vec<u8> {
    key(tag::QUOTA, &[&number.to_be_bytes()])
}

/// All quotas.
pub fn quotas() -> KeyRange {
    under(key(tag::QUOTA, &[]))
}

/// The number in a key of [`quotas`].
pub fn quota_number(key: &[u8]) -> Result<u64, MetaError> {
    number(key, 2, "quota key")
}

/// A name that was removed from a directory at this tick, and is kept. The newest comes first.
pub fn kept(dir: InodeId, removed: u64, name: &[u8]) -> Vec<u8> {
    key(tag::KEPT, &[&dir.0.to_be_bytes(), &(!removed).to_be_bytes(), name])
}

/// All kept names of a directory.
pub fn all_kept(dir: InodeId) -> KeyRange {
    under(key(tag::KEPT, &[&dir.0.to_be_bytes()]))
}

/// The kept names of all directories.
pub fn whole_trash() -> KeyRange {
    under(key(tag::KEPT, &[]))
}

/// Tick and name in a key of [`all_kept`].
pub fn kept_name(key: &[u8]) -> Result<(u64, &[u8]), MetaError> {
    let removed = !number(key, 10, "trash entry key")?;
    key.get(18..)
        .filter(|name| !name.is_empty())
        .map(|name| (removed, name))
        .ok_or_else(|| short("trash entry key"))
}

/// The same name by the tick at which it is gone for good.
pub fn kept_until(expires: u64, dir: InodeId, removed: u64, name: &[u8]) -> Vec<u8> {
    let (expires, dir, removed) = (expires.to_be_bytes(), dir.0.to_be_bytes(), removed.to_be_bytes());
    key(tag::KEPT_UNTIL, &[&expires, &dir, &removed, name])
}

/// Kept names of all directories.
pub fn all_kept_until() -> KeyRange {
    under(key(tag::KEPT_UNTIL, &[]))
}

/// End, directory, tick and name in a key of [`all_kept_until`].
pub fn kept_until_name(key: &[u8]) -> Result<(u64, InodeId, u64, &[u8]), MetaError> {
    const WHAT: &str = "trash expiry key";
    let name = key.get(26..).filter(|name| !name.is_empty()).ok_or_else(|| short(WHAT))?;
    Ok((number(key, 2, WHAT)?, InodeId(number(key, 10, WHAT)?), number(key, 18, WHAT)?, name))
}

/// A snapshot.
pub fn snapshot(id: u64) -> Vec<u8> {
    key(tag::SNAPSHOT, &[&id.to_be_bytes()])
}

/// All snapshots, oldest first.
pub fn snapshots() -> KeyRange {
    under(key(tag::SNAPSHOT, &[]))
}

/// A directory's snapshot schedule.
pub fn schedule(dir: InodeId) -> Vec<u8> {
    key(tag::SCHEDULE, &[&dir.0.to_be_bytes()])
}

/// All snapshot schedules.
pub fn schedules() -> KeyRange {
    under(key(tag::SCHEDULE, &[]))
}

/// A key whose former values snapshots keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Versioned<'a> {
    /// An inode's record.
    Inode(InodeId),
    /// A directory's times or link count.
    Directory(InodeId),
    /// An inode's inline data or one of its extended attributes.
    Contents(InodeId),
    /// A directory and a name in it.
    Entry(InodeId, &'a [u8]),
    /// An inode, and the directory and name of its entry.
    Backlink(InodeId, InodeId, &'a [u8]),
}

impl Versioned<'_> {
    /// The first inode in the key.
    pub fn inode(self) -> InodeId {
        let (Self::Inode(id)
        | Self::Directory(id)
        | Self::Contents(id)
        | Self::Entry(id, _)
        | Self::Backlink(id, ..)) = self;
        id
    }
}

/// Classifies a key. `None`: snapshots do not contain it.
pub fn versioned(key: &[u8]) -> Option<Versioned<'_>> {
    let (&[b'm', kind], rest) = key.split_first_chunk()? else { return None };
    let (id, rest) = rest.split_first_chunk().map(|(id, rest)| (InodeId(u64::from_be_bytes(*id)), rest))?;
    Some(match kind {
        tag::INODE => Versioned::Inode(id),
        tag::DIR_TIMES | tag::DIR_LINKS => Versioned::Directory(id),
        tag::SMALL | tag::XATTR => Versioned::Contents(id),
        tag::DENTRY => Versioned::Entry(id, rest),
        tag::BACKLINK => Versioned::Backlink(id, backlink_parent(key).ok()?, backlink_name(key).ok()?),
        _ => return None,
    })
}

/// The same [`versioned`] key or range bound for another inode.
pub fn with_inode(key: &[u8], id: InodeId) -> Vec<u8> {
    [&key[..2], &id.0.to_be_bytes(), key.get(10..).unwrap_or_default()].concat()
}

/// The value that a [`versioned`] key had in this snapshot. Names have no NUL, so these keys sort like the originals.
pub fn history(original: &[u8], snapshot: u64) -> Vec<u8> {
    key(tag::HISTORY, &[&original[1..], &[0], &snapshot.to_be_bytes()])
}

/// The history records of a key from this snapshot on.
pub fn history_since(original: &[u8], snapshot: u64) -> KeyRange {
    (history(original, snapshot), key(tag::HISTORY, &[&original[1..], &[1]]))
}

/// The history records of a range of one inode's keys, which may begin [`after`] a name.
pub fn history_between(from: &[u8], to: &[u8]) -> KeyRange {
    let first = match from.split_last() {
        Some((0, before)) if before.len() > 10 => history_since(before, 0).1,
        _ => key(tag::HISTORY, &[&from[1..]]),
    };
    (first, key(tag::HISTORY, &[&to[1..]]))
}

/// The original key and the snapshot in a key of [`history`].
pub fn history_origin(key: &[u8]) -> Result<(Vec<u8>, u64), MetaError> {
    let end = key.len().checked_sub(9).filter(|end| *end > 2).ok_or_else(|| short("history key"))?;
    Ok(([b"m", &key[2..end]].concat(), number(key, end + 1, "history key")?))
}

/// A key of [`history`], by snapshot.
pub fn changed(snapshot: u64, original: &[u8]) -> Vec<u8> {
    key(tag::CHANGED, &[&snapshot.to_be_bytes(), &original[1..]])
}

/// All keys that have a history record for this snapshot.
pub fn changed_keys(snapshot: u64) -> KeyRange {
    under(key(tag::CHANGED, &[&snapshot.to_be_bytes()]))
}

/// The original key and the snapshot in a key of [`changed`].
pub fn changed_origin(key: &[u8]) -> Result<(Vec<u8>, u64), MetaError> {
    let snapshot = number(key, 2, "history index key")?;
    Ok(([b"m", &key[10..]].concat(), snapshot))
}

fn number(key: &[u8], at: usize, what: &'static str) -> Result<u64, MetaError> {
    key.get(at..at + 8).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes).ok_or_else(|| short(what))
}

fn short(what: &'static str) -> MetaError {
    MetaError::Corrupt { what, why: "it is too short".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_keys() {
        let id = InodeId(0x0102_0304_0506_0708);
        let n = [1, 2, 3, 4, 5, 6, 7, 8];
        let joined = |tag: u8, parts: &[&[u8]]| {
            let mut all = vec![b'm', tag];
            parts.iter().for_each(|p| all.extend_from_slice(p));
            all
        };
        assert_eq!(inode(id), joined(b'I', &[&n]));
        assert_eq!(dir_times(id), joined(b'T', &[&n]));
        assert_eq!(dir_links(id), joined(b'L', &[&n]));
        assert_eq!(dentry(id, b"a\xff"), joined(b'D', &[&n, b"a\xff"]));
        assert_eq!(xattr(id, b"user.x"), joined(b'X', &[&n, b"user.x"]));
        assert_eq!(session(id, 9), joined(b'S', &[&n, &[0, 0, 0, 0, 0, 0, 0, 9]]));
        assert_eq!(client_session(ClientId(id.0), 9), joined(b'K', &[&n, &[0, 0, 0, 0, 0, 0, 0, 9]]));
        assert_eq!(client(ClientId(id.0)), joined(b'C', &[&n]));
        assert_eq!(job(id.0), joined(b'J', &[&n]));
        assert_eq!(lane(ClientId(id.0), 3), joined(b'R', &[&n, &[0, 0, 0, 3]]));
        assert_eq!(usage(ClientId(id.0), 3), joined(b'F', &[&n, &[0, 0, 0, 3]]));
        assert_eq!(garbage(DataId(id.0), Generation(3)), joined(b'G', &[&n, &[0, 0, 0, 3]]));
        assert_eq!(counter("inode"), b"mNinode");
        let (entry, tag) = (dentry(id, b"a"), [0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(snapshot(7), joined(b'n', &[&tag]));
        assert_eq!(history(&entry, 7), joined(b'h', &[b"D", &n, b"a\0", &tag]));
        assert_eq!(changed(7, &entry), joined(b'c', &[&tag, b"D", &n, b"a"]));
        assert_eq!(history_origin(&history(&entry, 7)), Ok((entry.clone(), 7)));
        assert_eq!(changed_origin(&changed(7, &entry)), Ok((entry, 7)));
        assert_eq!(schedule(id), joined(b't', &[&n]));
        assert_eq!(damage(), b"md");
        assert_eq!(backlink(id, InodeId(7), b"a"), joined(b'b', &[&n, &tag, b"a"]));
        assert_eq!(last_directory(id), joined(b'l', &[&n]));
        assert_eq!(tail(id), joined(b'B', &[&n]));
        assert_eq!(cleaned(id), joined(b'a', &[&n]));
        assert_eq!(small(id), joined(b'E', &[&n]));
        let data = (DataId(id.0), Generation(3));
        let nth = |last| [0, 0, 0, 0, 0, 0, 0, last];
        let held = holder(data, InodeId(9));
        assert_eq!(held, joined(b'H', &[&n, &[0, 0, 0, 3], &nth(9)]));
        assert_eq!((data_id(&held), holder_inode(&held)), (Ok(data), Ok(InodeId(9))));
        assert_eq!(version_holder(data, InodeId(9)), [&held[..], &[1]].concat());
        let left = dropped(data, 10, InodeId(9));
        assert_eq!(left, joined(b'Y', &[&n, &[0, 0, 0, 3], &nth(10), &nth(9)]));
        assert_eq!((data_id(&left), dropped_at(&left)), (Ok(data), Ok(10)));
        assert_eq!((coded(data.0), coded_data(&coded(data.0))), (joined(b'O', &[&n]), Ok(data.0)));
        assert_eq!((uncoded(id), uncoded_inode(&uncoded(id))), (joined(b'A', &[&n]), Ok(id)));
        assert_eq!(locks_since(), joined(b'W', &[&[0; 8]]));
        assert_eq!(locks_revoked(ClientId(id.0)), joined(b'W', &[&n]));
        assert_eq!(present(ClientId(id.0)), joined(b'P', &[&n]));
        assert_eq!(condemned(id), joined(b'Z', &[&n]));
        assert_eq!((quota(id.0), quota_number(&quota(id.0))), (joined(b'Q', &[&n]), Ok(id.0)));
        let removed = kept(id, 9, b"a\xff");
        assert_eq!(removed, joined(b'U', &[&n, &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xf6], b"a\xff"]));
        assert_eq!(kept_name(&removed), Ok((9, &b"a\xff"[..])));
        let end = kept_until(10, id, 9, b"a\xff");
        assert_eq!(end, joined(b'V', &[&nth(10), &n, &nth(9), b"a\xff"]));
        assert_eq!(kept_until_name(&end), Ok((10, id, 9, &b"a\xff"[..])));
    }

    #[test]
    fn a_range_holds_its_own_and_nothing_else() {
        let (from, to) = dentries(InodeId(0xff));
        assert!(from.as_slice() <= dentry(InodeId(0xff), b"\xff\xff").as_slice());
        assert!(dentry(InodeId(0xff), b"\xff\xff") < to);
        assert!(to <= dentry(InodeId(0x100), b""));
        let (_, to) = client_sessions(ClientId(u64::MAX));
        assert!(client_session(ClientId(u64::MAX), u64::MAX) < to);
        assert!(to <= vec![b'm', b'L']);
        // What was removed last comes first.
        assert!(kept(InodeId(1), 8, b"a") < kept(InodeId(1), 7, b"a"));
        assert!(kept_name(b"mU12345678").is_err() && kept_until_name(&all_kept_until().0).is_err());
    }
}
