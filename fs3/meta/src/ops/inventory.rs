//! Read-only listings of the whole namespace for the file system check: files, names and references to data.
//!
//! Each page is one snapshot. Two pages are not, so the client verifies whatever it concludes from several.

use super::{coding, inline};
use crate::error::MetaError;
use crate::op::Op;
use crate::schema::{DentryRecord, InodeRecord, KeptRecord, Kind, SessionRecord, keys};
use firefly_proto::meta as wire;
use firefly_types::{DataId, Generation, InodeId};
use fs3_core::coding::is_coded;
use prost::Message;
use std::collections::BTreeSet;

/// Records in one page. The server's thread is busy with a page for a few milliseconds.
const MAX_RECORDS: usize = 2048;

/// A page of files ends after so many encoded bytes, so that it fits in the head of a frame.
const MAX_REPLY_BYTES: usize = 256 << 10;

/// A page of files ends after so many bytes of inline data were read.
const MAX_INLINE_BYTES: u64 = 4 << 20;

/// The operation, for a permission error.
const CHECK: &str = "check the file system";

/// One page of regular files.
pub(crate) fn files(
    op: &mut Op<'_>,
    request: &wire::ListFilesRequest,
) -> Result<wire::ListFilesReply, MetaError> {
    op.cred.need_root(CHECK)?;
    let limit = if request.limit == 0 { MAX_RECORDS } else { MAX_RECORDS.min(request.limit as usize) };
    let from = keys::after(&keys::inode(InodeId(request.after)));
    let page = op.tx.snapshot_range(&from, &keys::inodes().1, limit)?;
    let mut reply = wire::ListFilesReply::default();
    let (Some((first, _)), Some((last, _))) = (page.first(), page.last()) else { return Ok(reply) };
    let (first, last) = (keys::inode_number(first)?, keys::inode_number(last)?);
    let (written, tails) = (written(op, first, last)?, tails(op, first, last)?);
    let (mut reply_bytes, mut inline_bytes) = (0, 0);
    for (key, value) in &page {
        if reply_bytes > MAX_REPLY_BYTES || inline_bytes > MAX_INLINE_BYTES {
            return Ok(reply);
        }
        let id = keys::inode_number(key)?;
        (reply.next, reply.inodes) = (id.0, reply.inodes + 1);
        let (inode, checked) = match InodeRecord::decode(id, value) {
            Ok(inode) if inode.kind != Kind::File => continue,
            Ok(mut inode) => {
                inline_bytes += if request.check_inline && inode.is_small() { inode.length } else { 0 };
                let checked = complete(op, &mut inode, request.check_inline);
                (
                    wire::Inode { atime: None, mtime: None, ctime: None, btime: None, ..inode.to_wire() },
                    checked,
                )
            }
            Err(error) => (wire::Inode { inode_id: id.0, ..wire::Inode::default() }, Err(error)),
        };
        let damage = match checked {
            Ok(()) => String::new(),
            // One damaged record must not hide the state of all other files.
            Err(error @ MetaError::Corrupt { .. }) => error.to_string(),
            Err(error) => return Err(error),
        };
        let (has_writer, has_tail) = (written.contains(&id), tails.contains(&id));
        let file = wire::ListedFile { inode: Some(inode), has_writer, has_tail, damage };
        reply_bytes += file.encoded_len();
        reply.files.push(file);
    }
    if page.len() < limit {
        reply.next = 0;
    }
    Ok(reply)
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

/// One page of names. The trash follows the directory entries because its keys sort after theirs.
pub(crate) fn names(op: &mut Op<'_>, cursor: &[u8]) -> Result<wire::ListNamesReply, MetaError> {
    op.cred.need_root(CHECK)?;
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
