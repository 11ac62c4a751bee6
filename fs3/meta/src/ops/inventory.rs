//! Read-only listings of the whole namespace for the file system check: files, names and references to data.
//!
//! Each page is one state of the store. Two pages are not, so the client verifies whatever it concludes from several.
//!
//! The versions of files in snapshots are listed only on request. A client asks for them with a view number as the cursor.

use super::snapshot::schedule::live_path;
use super::{coding, inline};
use crate::error::{MetaError, if_exists};
use crate::history;
use crate::limits::MAX_DEPTH;
use crate::op::{Op, ROOT};
use crate::schema::{DentryRecord, HistoryRecord, InodeRecord, KeptRecord, Kind, SessionRecord, keys};
use firefly_proto::meta as wire;
use firefly_types::{DataId, Generation, InodeId};
use fs3_core::coding::is_coded;
use fs3_core::snapshots::{DIRECTORY, View, is_read_only};
use prost::Message;
use std::collections::BTreeSet;

/// Records in one page. The server's thread is busy with a page for a few milliseconds.
const MAX_RECORDS: usize = 2048;

/// Inodes in one page of versions. Each takes several reads.
const MAX_VERSIONED_INODES: usize = 256;

/// A page of files ends after so many encoded bytes, so that it fits in the head of a frame.
const MAX_REPLY_BYTES: usize = 256 << 10;

/// A page of files ends after so many bytes of inline data were read.
const MAX_INLINE_BYTES: u64 = 4 << 20;

/// The operation, for a permission error.
const CHECK: &str = "check the file system";

/// The size of a page of files.
#[derive(Default)]
struct PageSize {
    reply_bytes: usize,
    inline_bytes: u64,
}

impl PageSize {
    fn add(&mut self, file: &wire::ListedFile, check_inline: bool) {
        self.reply_bytes += file.encoded_len();
        let inline = file.inode.as_ref().filter(|inode| check_inline && inode.is_small);
        self.inline_bytes += inline.map_or(0, |inode| inode.length);
    }

    fn is_full(&self) -> bool {
        self.reply_bytes > MAX_REPLY_BYTES || self.inline_bytes > MAX_INLINE_BYTES
    }
}

/// One page of regular files.
pub(crate) fn files(
    op: &mut Op<'_>,
    request: &wire::ListFilesRequest,
) -> Result<wire::ListFilesReply, MetaError> {
    op.cred.need_root(CHECK)?;
    if is_read_only(InodeId(request.after)) {
        return if request.limit == 1 { one_version(op, request) } else { versions(op, request) };
    }
    let limit = if request.limit == 0 { MAX_RECORDS } else { MAX_RECORDS.min(request.limit as usize) };
    let from = keys::after(&keys::inode(InodeId(request.after)));
    let page = op.tx.snapshot_range(&from, &keys::inodes().1, limit)?;
    let mut reply = wire::ListFilesReply::default();
    let (Some((first, _)), Some((last, _))) = (page.first(), page.last()) else { return Ok(reply) };
    let (first, last) = (keys::inode_number(first)?, keys::inode_number(last)?);
    let (written, tails) = (written(op, first, last)?, tails(op, first, last)?);
    let mut size = PageSize::default();
    for (key, value) in &page {
        if size.is_full() {
            return Ok(reply);
        }
        let id = keys::inode_number(key)?;
        (reply.next, reply.inodes) = (id.0, reply.inodes + 1);
        if let Some(file) = listed(op, id, value, request.check_inline)? {
            let (has_writer, has_tail) = (written.contains(&id), tails.contains(&id));
            size.add(&file, request.check_inline);
            reply.files.push(wire::ListedFile { has_writer, has_tail, ..file });
        }
    }
    if page.len() < limit {
        reply.next = 0;
    }
    Ok(reply)
}

/// One page of the versions of files, by live inode and then by age. Each has its view number in the newest snapshot that
/// reads it, and in a temporary one only if no other does, because damage there needs no action. In this order, the
/// deletion of a snapshot moves no version of another snapshot behind the cursor.
fn versions(op: &mut Op<'_>, request: &wire::ListFilesRequest) -> Result<wire::ListFilesReply, MetaError> {
    let (table, (view, mut id)) = (op.snapshots()?, View::split(InodeId(request.after)));
    let mut listed_through = match view {
        View::Snapshot(slot) => table.by_slot(slot).map_or(0, |snapshot| snapshot.id),
        View::Live | View::Listing => u64::MAX,
    };
    let (mut reply, mut size) = (wire::ListFilesReply::default(), PageSize::default());
    loop {
        for (_, HistoryRecord(value), readers) in table.history(op.tx, &keys::inode(id))? {
            let readers = readers.iter().filter_map(|id| table.by_id(*id));
            let reader = readers.max_by_key(|snapshot| (!snapshot.is_temporary, snapshot.id));
            let (Some(value), Some(snapshot)) = (value, reader.filter(|reader| reader.id > listed_through))
            else {
                continue;
            };
            let number = snapshot.view().of(id);
            if let Some(file) = listed(op, number, &value, request.check_inline)? {
                size.add(&file, request.check_inline);
                reply.files.push(file);
            }
            if size.is_full() {
                return Ok(wire::ListFilesReply { next: number.0, ..reply });
            }
        }
        reply.inodes += 1;
        if reply.inodes as usize == MAX_VERSIONED_INODES {
            return Ok(wire::ListFilesReply { next: View::Listing.of(id).0, ..reply });
        }
        let Some(next) = history::next_inode(op.tx, keys::inode, id)? else { return Ok(reply) };
        (id, listed_through) = (next, 0);
    }
}

/// The file whose view number follows the cursor, if its snapshot still exists.
fn one_version(op: &mut Op<'_>, request: &wire::ListFilesRequest) -> Result<wire::ListFilesReply, MetaError> {
    let id = InodeId(request.after.saturating_add(1));
    let file = match if_exists(op.read(&keys::inode(id)))?.flatten() {
        Some(value) => listed(op, id, &value, request.check_inline)?,
        None => None,
    };
    Ok(wire::ListFilesReply { files: file.into_iter().collect(), ..Default::default() })
}

/// An inode's record as it is listed. `None`: it is no regular file.
fn listed(
    op: &mut Op<'_>,
    id: InodeId,
    value: &[u8],
    check_inline: bool,
) -> Result<Option<wire::ListedFile>, MetaError> {
    let (inode, checked) = match InodeRecord::decode(id, value) {
        Ok(inode) if inode.kind != Kind::File => return Ok(None),
        Ok(mut inode) => {
            let checked = complete(op, &mut inode, check_inline);
            (wire::Inode { atime: None, mtime: None, ctime: None, btime: None, ..inode.to_wire() }, checked)
        }
        Err(error) => (wire::Inode { inode_id: id.0, ..wire::Inode::default() }, Err(error)),
    };
    let damage = match checked {
        Ok(()) => String::new(),
        // One damaged record must not hide the state of all other files.
        Err(error @ MetaError::Corrupt { .. }) => error.to_string(),
        Err(error) => return Err(error),
    };
    Ok(Some(wire::ListedFile { inode: Some(inode), damage, ..Default::default() }))
}

/// Adds the placement of erasure-coded data, and verifies inline data if that is wanted.
fn complete(op: &mut Op<'_>, inode: &mut InodeRecord, check_inline: bool) -> Result<(), MetaError> {
    inode.codings = coding::codings(op.tx, &inode.shares)?;
    let inline = if check_inline { inline::get(op, inode)? } else { None };
    match inline.map(|inline| inline.data.len() as u64) {
        Some(stored) if stored != inode.length => {
            let why = format!("{stored} bytes are stored for a length of {}", inode.length);
            Err(MetaError::Corrupt { what: "inline data", why })
        }
        _ => Ok(()),
    }
}

/// The files from `first` to `last` that are open for writing.
fn written(op: &mut Op<'_>, first: InodeId, last: InodeId) -> Result<BTreeSet<InodeId>, MetaError> {
    let mut written = BTreeSet::new();
    for (key, value) in op.all((keys::sessions(first).0, keys::sessions(last).1))? {
        if SessionRecord::decode(&value)?.write {
            written.insert(keys::inode_number(&key)?);
        }
    }
    Ok(written)
}

/// The files from `first` to `last` that may have bytes past their length.
fn tails(op: &mut Op<'_>, first: InodeId, last: InodeId) -> Result<BTreeSet<InodeId>, MetaError> {
    let found = op.all((keys::tail(first), keys::after(&keys::tail(last))))?;
    found.iter().map(|(key, _)| keys::tail_inode(key)).collect()
}

/// One path of an inode in a snapshot, without the leading slash. `None`: the snapshot is deleted.
fn path_in_snapshot(op: &mut Op<'_>, id: InodeId) -> Result<Option<Vec<u8>>, MetaError> {
    let (table, (View::Snapshot(slot), mut at)) = (op.snapshots()?, View::split(id)) else { return Ok(None) };
    let (Some(snapshot), mut parts) = (table.by_slot(slot), Vec::new()) else { return Ok(None) };
    while at != snapshot.root {
        let link = table.links_in(op.tx, snapshot, at)?.into_iter().next();
        let Some((parent, name)) = link.filter(|_| parts.len() < MAX_DEPTH) else { return Ok(None) };
        parts.push(name);
        at = parent;
    }
    parts.extend([snapshot.name.as_str().into(), DIRECTORY.into()]);
    let root = live_path(op, at).ok().flatten().unwrap_or_else(|| snapshot.path.clone());
    parts.extend(root.strip_prefix(b"/").filter(|root| !root.is_empty()).map(<[u8]>::to_vec));
    parts.reverse();
    Ok(Some(parts.join(&b'/')))
}

/// One page of names. The trash follows the directory entries because its keys sort after theirs.
///
/// A cursor that is a view number, big-endian, asks for that inode alone. Its whole path is then one name in the root.
pub(crate) fn names(op: &mut Op<'_>, cursor: &[u8]) -> Result<wire::ListNamesReply, MetaError> {
    op.cred.need_root(CHECK)?;
    let number = <[u8; 8]>::try_from(cursor).map(|bytes| InodeId(u64::from_be_bytes(bytes)));
    if let Some(id) = number.ok().filter(|id| is_read_only(*id)) {
        let name = |name| wire::ListedName { parent: ROOT.0, name, inode_id: id.0, ..Default::default() };
        let names = path_in_snapshot(op, id)?.map(name).into_iter().collect();
        return Ok(wire::ListNamesReply { names, next: Vec::new() });
    }
    let trash = keys::whole_trash();
    let is_in_trash = cursor >= trash.0.as_slice();
    let (first, end) = if is_in_trash { trash.clone() } else { keys::all_dentries() };
    let from = keys::after(cursor).max(first);
    let page = if from < end { op.tx.snapshot_range(&from, &end, MAX_RECORDS)? } else { Vec::new() };
    let mut names = Vec::with_capacity(page.len());
    for (key, value) in &page {
        let (name, inode, kind) = if is_in_trash {
            let kept = KeptRecord::decode(value)?;
            (keys::kept_name(key)?.1, kept.inode, kept.kind)
        } else {
            let entry = DentryRecord::decode(value)?;
            (keys::dentry_name(key)?, entry.inode, entry.kind)
        };
        names.push(wire::ListedName {
            parent: keys::entry_parent(key)?.0,
            name: name.to_vec(),
            inode_id: inode.0,
            is_directory: kind == Kind::Directory,
            is_in_trash,
        });
    }
    let next = match page.last() {
        Some((last, _)) if page.len() == MAX_RECORDS => last.clone(),
        _ if is_in_trash => Vec::new(),
        _ => trash.0,
    };
    Ok(wire::ListNamesReply { names, next })
}

/// Those of the data that are shared, being erasure-coded or queued for deletion.
pub(crate) fn referenced(
    op: &mut Op<'_>,
    candidates: &[wire::DataGeneration],
) -> Result<wire::FindReferencedReply, MetaError> {
    op.cred.need_root(CHECK)?;
    let mut reply = wire::FindReferencedReply::default();
    for candidate in candidates {
        let data = (DataId(candidate.data_id), Generation(candidate.generation));
        let (from, to) = keys::holders(data);
        if op.tx.snapshot_get(&keys::garbage(data.0, data.1))?.is_some()
            || !op.tx.snapshot_range(&from, &to, 1)?.is_empty()
            || (is_coded(data) && op.tx.snapshot_get(&keys::coded(data.0))?.is_some())
        {
            reply.data.push(*candidate);
        }
    }
    Ok(reply)
}
