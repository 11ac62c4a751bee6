//! Replies to directory listings: their leases, prefetched pages and encoding.
//!
//! Protocol Buffers merges concatenated messages. So an entry is encoded once, and each client's own fields are
//! appended to it.

use super::listing_cache::ListingCache;
use crate::caller::Caller;
use crate::error::MetaError;
use crate::lease::recalls::Recaller;
use crate::limits::MAX_PREFETCH_BYTES;
use crate::op::Op;
use crate::ops::readdir::{self, Page};
use crate::schema::{InodeRecord, Kind};
use firefly_proto::meta::{Entry, Inode, ReadDirReply, ReadDirRequest};
use firefly_types::{InodeId, Nanos};
use fs3_core::leases::Mark;
use prost::Message;

/// Entries of a directory that the client has not asked for yet.
const MAX_PREFETCHED_ENTRIES: u32 = 64;

/// The fields of [`ReadDirReply`] with the same tags, already encoded.
#[derive(Message)]
struct EncodedParts {
    #[prost(bytes = "vec", repeated, tag = "1")]
    entries: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "5")]
    prefetched: Vec<Vec<u8>>,
}

/// One listing request in progress.
pub(crate) struct Listing<'a> {
    pub(crate) cache: &'a ListingCache,
    pub(crate) recaller: &'a Recaller,
    pub(crate) now: Nanos,
    pub(crate) caller: &'a Caller,
    /// Taken before the snapshot.
    pub(crate) since: Mark,
    /// Other clients are active.
    pub(crate) has_others: bool,
    /// Another client holds a delegation for the directory.
    pub(crate) is_delegated: bool,
}

impl Listing<'_> {
    /// The encoded reply. It has the first pages of the directories in `prefetch`, as far as they fit.
    pub(crate) fn reply(
        &self,
        op: &mut Op<'_>,
        request: &ReadDirRequest,
        prefetch: &[u64],
    ) -> Result<Vec<u8>, MetaError> {
        let mut reply = self.page(op, request)?;
        let (mut bytes, mut prefetched) = (reply.len(), Vec::new());
        for &inode_id in prefetch.iter().filter(|_| !self.is_delegated) {
            let (id, client) = (InodeId(inode_id), op.client);
            // Another client's delegation may hide changes, and a guess does not justify a recall.
            if !op.reaches(id)? || op.sessions(id)?.iter().any(|(_, session)| session.client != client) {
                continue;
            }
            let limit = MAX_PREFETCHED_ENTRIES;
            let request = ReadDirRequest { inode_id, limit, with_attributes: true, ..Default::default() };
            // The client gets the error if it does read the directory.
            let Ok(page) = self.page(op, &request) else { continue };
            bytes += page.len();
            if bytes > MAX_PREFETCH_BYTES {
                break;
            }
            prefetched.push(page);
        }
        append(&mut reply, &EncodedParts { entries: Vec::new(), prefetched });
        Ok(reply)
    }

    fn page(&self, op: &mut Op<'_>, request: &ReadDirRequest) -> Result<Vec<u8>, MetaError> {
        let Self { cache, recaller, now, caller, since, has_others, is_delegated } = *self;
        readdir::authorize(op, request)?;
        let uses_cache = has_others && request.with_attributes && !is_delegated;
        if uses_cache
            && let Some((page, read_since)) = cache.get(request, now)
            && let Some(lease) =
                recaller.grant_renewed(caller.client, page.inodes().chain([page.directory.id]), read_since)
        {
            return self.encode(op, &page, |_, _, fields| {
                lease.add_to(fields);
                Ok(())
            });
        }
        let page = readdir::read(op, request)?;
        // An unresponsive client does not count among the others, but keeps its delegations.
        let has_writers = readdir::has_writers(op, &page, has_others)?;
        let reply = self.encode(op, &page, |op, inode, fields| {
            // A file that another client writes gets no lease, so a reader asks for its length.
            let is_written = has_writers && !op.other_writers(inode.id, inode.kind.to_wire())?.is_empty();
            fields.shared = is_written && inode.kind == Kind::File;
            if !is_written && !is_delegated {
                recaller.grant(caller.client, inode.id, since).add_to(fields);
            }
            Ok(())
        })?;
        if uses_cache && !has_writers {
            cache.insert(request, page, since);
        }
        Ok(reply)
    }

    fn encode(
        &self,
        op: &mut Op<'_>,
        page: &Page,
        add_lease: impl Fn(&mut Op<'_>, &InodeRecord, &mut Inode) -> Result<(), MetaError>,
    ) -> Result<Vec<u8>, MetaError> {
        let (mut entries, mut suffix) = (Vec::with_capacity(page.entries.len()), Vec::new());
        for (encoded, inode) in &page.entries {
            suffix.clear();
            if let Some(inode) = inode {
                let mut fields = Inode::default();
                op.add_request_fields(inode, &mut fields);
                add_lease(op, inode, &mut fields)?;
                append(&mut suffix, &Entry { inode: Some(fields), ..Entry::default() });
            }
            entries.push([&encoded[..], &suffix].concat());
        }
        let mut directory = op.show(&page.directory);
        add_lease(op, &page.directory, &mut directory)?;
        let (end, parent, directory) = (page.end, page.directory.parent.0, Some(directory));
        let mut reply = ReadDirReply { end, parent, directory, ..Default::default() }.encode_to_vec();
        append(&mut reply, &EncodedParts { entries, prefetched: Vec::new() });
        Ok(reply)
    }
}

fn append(bytes: &mut Vec<u8>, message: &impl Message) {
    message.encode(bytes).expect("a vector grows as needed");
}
