//! Listing a directory page by page. The cursor is the last name seen, so a page boundary stays
//! where it is whatever comes and goes around it: a name that exists throughout is listed once.

use crate::error::MetaError;
use crate::limits::{MAX_NAME, MAX_PREFETCH_BYTES, MAX_READDIR_BYTES, MAX_READDIR_ENTRIES, check_number};
use crate::op::Op;
use crate::perm::Right;
use crate::schema::{DentryRecord, keys};
use firefly_proto::meta::{Entry, ReadDirReply, ReadDirRequest};
use firefly_types::InodeId;
use prost::Message;

/// Entries of a directory that the client has not asked for yet.
const MAX_PREFETCHED_ENTRIES: u32 = 64;

/// Looks at a request.
pub(crate) fn check(request: &ReadDirRequest) -> Result<(), MetaError> {
    if request.cursor.len() > MAX_NAME {
        return Err(MetaError::Invalid("invalid readdir cursor: use one that a listing returned".into()));
    }
    check_number("a directory count", request.prefetch.len())
}

/// One page: at most `limit` entries (0 means as many as fit) and at most
/// [`MAX_READDIR_BYTES`] encoded. A client that `caches` it gets a larger page, and the directory's inode.
pub(crate) fn read(
    op: &mut Op<'_>,
    request: &ReadDirRequest,
    caches: bool,
) -> Result<ReadDirReply, MetaError> {
    let dir = op.directory(InodeId(request.inode_id))?;
    op.cred.need(&dir, Right::Read)?;
    if request.with_attributes {
        // Attributes of names are what lookup gives, and lookup asks for this.
        op.cred.need(&dir, Right::Execute)?;
    }
    let limit = match request.limit as usize {
        0 => MAX_READDIR_ENTRIES,
        n => n.min(MAX_READDIR_ENTRIES),
    };
    let (start, to) = keys::dentries(dir.id);
    let from =
        if request.cursor.is_empty() { start } else { keys::after(&keys::dentry(dir.id, &request.cursor)) };
    let found = op.tx.range(&from, &to, limit + 1)?;
    let more = found.len() > limit;
    let whole = caches.then(|| op.inode(dir.id)).transpose()?;
    let directory = whole.map(|dir| op.show(&dir));
    let mut reply = ReadDirReply {
        entries: Vec::new(),
        end: !more,
        parent: dir.parent.0,
        directory,
        prefetched: Vec::new(),
    };
    let max_bytes = if caches { MAX_PREFETCH_BYTES } else { MAX_READDIR_BYTES };
    let mut bytes = 0;
    for (key, value) in found.iter().take(limit) {
        let name = keys::dentry_name(key)?;
        let entry = DentryRecord::decode(value)?;
        let inode = request.with_attributes.then(|| op.inode(entry.inode)).transpose()?;
        let inode = inode.map(|inode| op.show(&inode));
        let entry = Entry {
            name: name.to_vec(),
            inode_id: entry.inode.0,
            kind: entry.kind.to_wire() as i32,
            cursor: name.to_vec(),
            inode,
        };
        // The entry, its tag and its length.
        bytes += entry.encoded_len() + 8;
        if bytes > max_bytes && !reply.entries.is_empty() {
            reply.end = false;
            break;
        }
        reply.entries.push(entry);
    }
    Ok(reply)
}

/// Adds the first pages of the directories that the client is likely to read next, until the reply is full.
pub(crate) fn prefetch(op: &mut Op<'_>, dirs: &[u64], reply: &mut ReadDirReply) -> Result<(), MetaError> {
    let mut bytes = reply.encoded_len();
    for &inode_id in dirs {
        let (id, client) = (InodeId(inode_id), op.client);
        // Another client's delegation may hide changes, and a guess does not justify a recall.
        if !op.reaches(id)? || op.sessions(id)?.iter().any(|(_, session)| session.client != client) {
            continue;
        }
        let request = ReadDirRequest {
            inode_id,
            limit: MAX_PREFETCHED_ENTRIES,
            with_attributes: true,
            ..Default::default()
        };
        // The client gets the error if it does read the directory.
        let Ok(page) = read(op, &request, true) else { continue };
        bytes += page.encoded_len();
        if bytes > MAX_PREFETCH_BYTES {
            break;
        }
        reply.prefetched.push(page);
    }
    Ok(())
}

/// Whether any entry of the page may have a session. Entries mostly have adjacent numbers, so one search covers all.
pub(crate) fn may_have_sessions(op: &mut Op<'_>, page: &ReadDirReply) -> Result<bool, MetaError> {
    let ids = page.entries.iter().map(|entry| InodeId(entry.inode_id));
    let Some((first, last)) = ids.clone().min().zip(ids.max()) else { return Ok(false) };
    Ok(!op.tx.range(&keys::sessions(first).0, &keys::sessions(last).1, 1)?.is_empty())
}
