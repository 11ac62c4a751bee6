//! Reading metadata: from the cache if possible, otherwise from the server, together with what is likely to be
//! needed next.

use crate::cache::Lookup;
use crate::connection::reply_inode;
use crate::data::torn_reads::MAX_READ_RETRIES;
use crate::lease::{ReplyKind, RequestStamp};
use crate::request::{check_name, is_plain_name, shown};
use crate::snapshot::{DIRECTORY, is_listing, is_read_only};
use crate::sparse::holes::with_disk_usage;
use crate::{Credentials, Fs3, FsError, Page};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use futures::future::BoxFuture;

/// Entries of a page whose request has no limit.
const DEFAULT_PAGE_ENTRIES: usize = 1024;

/// Pages that one lookup fetches: the directory's first, and the one with the name.
const MAX_PREFETCHES: u32 = 2;

impl Fs3 {
    /// The inode that `name` in `parent` leads to.
    pub async fn lookup(&self, who: &Credentials, parent: u64, name: &[u8]) -> Result<Inode, FsError> {
        let found = self.find_entry(who, parent, name).await;
        match &found {
            // Paths lead through a directory whatever its entries are.
            Ok(inode) if inode.kind() == InodeKind::Directory => {}
            Ok(inode) => self.shared.meta.delegations.note_read(inode.inode_id),
            Err(_) => self.shared.meta.delegations.note_read(parent),
        }
        // Afterwards, because the lookup may be what detects a loss.
        self.shared.meta.delegations.fence().report(parent).and(found)
    }

    async fn find_entry(&self, who: &Credentials, parent: u64, name: &[u8]) -> Result<Inode, FsError> {
        check_name(name)?;
        // No listing has the directory of snapshots, so the cache cannot tell that it is absent.
        let may_be_listing = name == DIRECTORY.as_bytes() && !is_read_only(parent);
        if is_plain_name(name)
            && !may_be_listing
            && !is_listing(parent)
            && let Some(found) = self.lookup_cached(who, parent, name).await?
        {
            return Ok(with_disk_usage(&self.shared.io, found).await);
        }
        let (meta, what) = (&self.shared.meta, format!("looking up {:?}", shown(name)));
        for nth in 0.. {
            let (asked, stamp) = (self.asking(), meta.cache.stamp());
            let request = |caller| LookupRequest { caller: Some(caller), parent, name: name.to_vec() };
            let reply: InodeReply = meta.ask(&what, method::LOOKUP, who, request).await?;
            let attr = reply_inode(&what, reply.inode)?;
            meta.cache.insert(&attr, stamp);
            if !self.is_outdated(attr.inode_id, asked) && !self.is_mixed(&attr, asked, nth) {
                return Ok(with_disk_usage(&self.shared.io, self.as_seen(attr)).await);
            }
        }
        unreachable!("the loop retries until it has a reply")
    }

    /// `None`: only the server can answer.
    async fn lookup_cached(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
    ) -> Result<Option<Inode>, FsError> {
        let shared = &self.shared;
        for prefetches in 0.. {
            let asked = self.asking();
            match shared.meta.cache.lookup(who, parent, name) {
                Lookup::Found(attr) => return Ok(self.current(*attr, asked)),
                Lookup::Absent => {
                    let message = format!("{:?}: no such file or directory", shown(name));
                    return Err(FsError::invalid(ErrorKind::NotFound, message));
                }
                Lookup::Entry(id) if shared.meta.cache.has_deferred(id) => return Ok(self.pending_file(id)),
                Lookup::Entry(_) if prefetches > 0 => break,
                Lookup::Miss if prefetches == MAX_PREFETCHES => break,
                Lookup::Entry(_) | Lookup::Miss => {}
            }
            match shared.meta.delegations.prefetch_page(parent, name).await {
                Some(Ok(())) => {}
                Some(Err(error @ FsError::GaveUp { .. })) => return Err(error),
                Some(Err(_)) | None => return Ok(None),
            }
        }
        shared.meta.cache.note_prefetch(parent, None);
        Ok(None)
    }

    /// The attributes of a file whose create is pending.
    fn pending_file(&self, id: u64) -> Option<Inode> {
        let open = self.shared.find(id).filter(|_| self.shared.leases.is_active())?;
        let state = open.state();
        state.lifecycle.is_pending().then(|| state.view())
    }

    /// Cached attributes with this client's writes, unless it has committed some since `asked`.
    fn current(&self, attr: Inode, asked: RequestStamp) -> Option<Inode> {
        let attr = self.as_seen(attr);
        (!self.shared.leases.is_recalled(attr.inode_id, asked)).then_some(attr)
    }

    /// Attributes of an inode.
    pub async fn getattr(&self, id: u64) -> Result<Inode, FsError> {
        let (shared, asked) = (&self.shared, self.asking());
        if let Some(attr) = shared.meta.cache.attributes(id).and_then(|attr| self.current(attr, asked)) {
            return Ok(with_disk_usage(&self.shared.io, attr).await);
        }
        if let Some(attr) = self.pending_file(id) {
            return Ok(attr);
        }
        shared.meta.delegations.flush().await?;
        for nth in 0.. {
            let (asked, attr) = (self.asking(), shared.meta.fetch_attr(id).await?);
            if let Some(open) = shared.find(id) {
                open.told(&attr, asked, ReplyKind::Stat);
            }
            if !self.is_outdated(id, asked) && !self.is_mixed(&attr, asked, nth) {
                return Ok(with_disk_usage(&self.shared.io, self.as_seen(attr)).await);
            }
        }
        unreachable!("the loop retries until it has a reply")
    }

    /// As [`Fs3::getattr`], but it waits for no other client, and so lacks their uncommitted writes.
    pub async fn committed_attributes(&self, id: u64) -> Result<Inode, FsError> {
        let meta = &self.shared.meta;
        let request = GetAttrRequest { inode_id: id, committed_only: true, ..Default::default() };
        let attr = match meta.cache.attributes(id) {
            Some(attr) => attr,
            None => meta.cache.fetch_attr(&meta.connection, request).await?,
        };
        Ok(Inode { shared: attr.shared, ..self.as_seen(attr) })
    }

    /// Whether the reply to a request sent at `asked` may lack writes that this client has committed since, to a file
    /// that it has closed.
    fn is_outdated(&self, id: u64, asked: RequestStamp) -> bool {
        self.shared.find(id).is_none() && self.shared.leases.is_recalled(id, asked)
    }

    /// Whether the file has other writers and has grown here since the request. The combined size may be one that the
    /// file never had. `nth` counts the retries.
    fn is_mixed(&self, attr: &Inode, asked: RequestStamp, nth: u32) -> bool {
        let is_shared = attr.lease_ms == 0;
        let open = if is_shared && nth < MAX_READ_RETRIES { self.shared.find(attr.inode_id) } else { None };
        open.is_some_and(|open| open.state().has_grown_since(asked))
    }

    /// A page of a directory after `cursor`, which is empty for the first.
    pub fn readdir<'a>(
        &'a self,
        who: &'a Credentials,
        id: u64,
        cursor: &'a [u8],
        limit: u32,
        with_attributes: bool,
    ) -> BoxFuture<'a, Result<Page, FsError>> {
        Box::pin(async move {
            let meta = &self.shared.meta;
            let count = if limit == 0 { DEFAULT_PAGE_ENTRIES } else { limit as usize };
            let ReadDirReply { mut entries, end, parent, .. } =
                match meta.cache.page(who, (id, cursor), count, with_attributes) {
                    Some(page) => page,
                    None => {
                        meta.delegations.flush().await?;
                        let cursor = cursor.to_vec();
                        let request = ReadDirRequest {
                            inode_id: id,
                            cursor,
                            limit,
                            with_attributes,
                            ..Default::default()
                        };
                        meta.cache.fetch_page(&meta.connection, who, request).await?
                    }
                };
            meta.delegations.note_read(id);
            meta.delegations.fence().report(id)?;
            for entry in &mut entries {
                entry.inode = entry.inode.take().map(|attr| self.as_seen(attr));
            }
            if entries.is_empty() && !end {
                let what = format!("listing inode {id}");
                return Err(FsError::protocol(&what, "empty directory page before the end of the listing"));
            }
            Ok(Page { entries, end, parent })
        })
    }
}
