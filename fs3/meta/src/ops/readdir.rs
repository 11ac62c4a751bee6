//! Listing a directory page by page. The cursor is the last name seen, so a page boundary stays
//! where it is whatever comes and goes around it: a name that exists throughout is listed once.

use crate::error::MetaError;
use crate::limits::{MAX_NAME, MAX_PREFETCH_BYTES, MAX_READDIR_ENTRIES, check_number};
use crate::op::Op;
use crate::perm::Right;
use crate::schema::{DentryRecord, InodeRecord, Kind, keys};
use firefly_proto::meta::{Entry, ReadDirRequest};
use firefly_types::InodeId;
use prost::Message;

/// The most that the framing and a lease add to an encoded entry.
const ENTRY_OVERHEAD: usize = 40;
/// The most that one storage ticket adds.
const TICKET_BYTES: usize = 40;

/// One page of a listing, without the fields that differ between clients.
pub(crate) struct Page {
    pub(crate) directory: InodeRecord,
    /// Each encoded [`Entry`], and its inode if attributes were requested.
    pub(crate) entries: Vec<(Vec<u8>, Option<InodeRecord>)>,
    pub(crate) end: bool,
}

impl Page {
    /// The inodes of the entries.
    pub(crate) fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.entries.iter().filter_map(|(_, inode)| Some(inode.as_ref()?.id))
    }
}

/// Looks at a request.
pub(crate) fn check(request: &ReadDirRequest) -> Result<(), MetaError> {
    if request.cursor.len() > MAX_NAME {
        return Err(MetaError::Invalid("invalid readdir cursor: use one that a listing returned".into()));
    }
    check_number("a directory count", request.prefetch.len())
}

/// Checks that the caller may list the directory.
pub(crate) fn authorize(op: &mut Op<'_>, request: &ReadDirRequest) -> Result<(), MetaError> {
    let dir = op.directory(InodeId(request.inode_id))?;
    op.cred.need(&dir, Right::Read)?;
    if request.with_attributes {
        // Attributes of names are what lookup gives, and lookup asks for this.
        op.cred.need(&dir, Right::Execute)?;
    }
    Ok(())
}

/// One page: at most `limit` entries (0 means as many as fit) and at most
/// [`MAX_PREFETCH_BYTES`] encoded.
pub(crate) fn read(op: &mut Op<'_>, request: &ReadDirRequest) -> Result<Page, MetaError> {
    let dir = op.inode(InodeId(request.inode_id))?;
    let limit = match request.limit as usize {
        0 => MAX_READDIR_ENTRIES,
        n => n.min(MAX_READDIR_ENTRIES),
    };
    let (start, to) = keys::dentries(dir.id);
    let from =
        if request.cursor.is_empty() { start } else { keys::after(&keys::dentry(dir.id, &request.cursor)) };
    let found = op.read_range(&(from, to), limit + 1)?;
    let mut page = Page { directory: dir, entries: Vec::new(), end: found.len() <= limit };
    let mut bytes = 0;
    for (key, value) in found.iter().take(limit) {
        let name = keys::dentry_name(key)?;
        let entry = DentryRecord::decode(value)?;
        let inode = request.with_attributes.then(|| op.inode(entry.inode)).transpose()?;
        let entry = Entry {
            name: name.to_vec(),
            inode_id: entry.inode.0,
            kind: entry.kind.to_wire() as i32,
            cursor: name.to_vec(),
            inode: inode.as_ref().map(InodeRecord::to_wire),
        };
        let encoded = entry.encode_to_vec();
        let tickets = entry.inode.map_or(0, |inode| 1 + inode.shares.len());
        bytes += encoded.len() + ENTRY_OVERHEAD + tickets * TICKET_BYTES;
        if bytes > MAX_PREFETCH_BYTES && !page.entries.is_empty() {
            page.end = false;
            break;
        }
        page.entries.push((encoded, inode));
    }
    Ok(page)
}

/// Whether any entry of the page is delegated or, with `of_files`, open for writing.
pub(crate) fn has_writers(op: &mut Op<'_>, page: &Page, of_files: bool) -> Result<bool, MetaError> {
    let Some((first, last)) = page.inodes().min().zip(page.inodes().max()) else { return Ok(false) };
    // Entries mostly have adjacent numbers, so one search covers all.
    if op.tx.range(&keys::sessions(first).0, &keys::sessions(last).1, 1)?.is_empty() {
        return Ok(false);
    }
    let inodes = page.entries.iter().filter_map(|(_, inode)| inode.as_ref());
    for id in inodes.filter(|inode| of_files || inode.kind == Kind::Directory).map(|inode| inode.id) {
        if !op.write_sessions(id)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
