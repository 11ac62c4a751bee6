//! Reading metadata: from the cache if possible, otherwise from the server, together with what is likely to be
//! needed next.

use crate::cache::Lookup;
use crate::data::torn_reads::MAX_READ_RETRIES;
use crate::fs::{Page, check_name, inode, is_plain_name, shown};
use crate::inode::OpenInode;
use crate::lease::{ReplyKind, RequestStamp};
use crate::shared::Shared;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;

/// Entries of a page whose request has no limit.
const DEFAULT_PAGE_ENTRIES: usize = 1024;

/// Pages that one lookup fetches: the directory's first, and the one with the name.
const MAX_PREFETCHES: u32 = 2;

impl Shared {
    async fn fetch_page(
        &self,
        who: &Credentials,
        mut request: ReadDirRequest,
    ) -> Result<ReadDirReply, FsError> {
        if request.with_attributes {
            request.prefetch = self.meta.cache.plan_directories(request.inode_id);
        }
        let (what, stamp) = (format!("listing inode {}", request.inode_id), self.meta.cache.stamp());
        let message = |caller| ReadDirRequest { caller: Some(caller), ..request.clone() };
        let limit = self.options.call_timeout;
        let page: ReadDirReply = self.meta.ask_within(limit, &what, method::READ_DIR, who, message).await?;
        for (other, dir) in
            page.prefetched.iter().filter_map(|other| Some((other, other.directory.as_ref()?)))
        {
            self.meta.cache.insert_page((dir.inode_id, &[]), other, stamp);
        }
        self.meta.cache.insert_page((request.inode_id, &request.cursor), &page, stamp);
        Ok(page)
    }

    /// Caches the entries around a name. `None`: that is not worthwhile.
    pub(crate) async fn prefetch_page(&self, dir: u64, name: &[u8]) -> Option<Result<(), FsError>> {
        let cache = &self.meta.cache;
        let (cursor, limit) = cache.plan_page(dir, name).filter(|_| !self.leases.is_disabled())?;
        if !cache.has_listing(dir)
            && cache.has_deferred(dir)
            && let Err(error) = self.meta.flush_deferred().await
        {
            return Some(Err(error));
        }
        let request =
            ReadDirRequest { inode_id: dir, cursor, limit, with_attributes: true, ..Default::default() };
        let page = self.fetch_page(&Credentials::ROOT, request).await;
        let is_leased = |page: &&ReadDirReply| page.directory.as_ref().is_some_and(|dir| dir.lease_ms > 0);
        let entries = page.as_ref().ok().filter(is_leased).map(|page| page.entries.len());
        cache.note_prefetch(dir, entries);
        page.map(|_| entries.map(drop)).transpose()
    }
}

impl OpenInode {
    /// Gets the file's inline data from the cache, or together with those of the files that follow it. False: they
    /// must be fetched alone.
    pub(crate) async fn prefetch_inline_data(&self) -> Result<bool, FsError> {
        let (meta, attr) = (&self.shared.meta, self.state().attr.clone());
        if meta.cache.inline_data(self.id, attr.version).is_none() {
            let siblings = meta.cache.plan_inline_data(self.id);
            if siblings.is_empty() {
                return Ok(false);
            }
            let inode_ids = [&[self.id], &siblings[..]].concat();
            let request = |caller| ReadInlineRequest { caller: Some(caller), inode_ids: inode_ids.clone() };
            match meta.ask("reading inline data", method::READ_INLINE, &Credentials::ROOT, request).await {
                Ok(reply) => meta.cache.insert_inline_data(reply),
                Err(error @ FsError::GaveUp { .. }) => return Err(error),
                Err(error) => tracing::debug!(inode = self.id, %error, "cannot prefetch inline data"),
            }
        }
        let small = meta.cache.inline_data(self.id, attr.version);
        let mut state = self.state();
        state.update_inline(&Inode { small, ..attr });
        Ok(state.committed_inline().is_some())
    }
}

impl Fs3 {
    /// The inode that `name` in `parent` leads to.
    pub async fn lookup(&self, who: &Credentials, parent: u64, name: &[u8]) -> Result<Inode, FsError> {
        let found = self.find_entry(who, parent, name).await;
        // Afterwards, because the lookup may be what detects a loss.
        self.shared.meta.fence.report(parent).and(found)
    }

    async fn find_entry(&self, who: &Credentials, parent: u64, name: &[u8]) -> Result<Inode, FsError> {
        check_name(name)?;
        if is_plain_name(name)
            && let Some(found) = self.lookup_cached(who, parent, name).await?
        {
            return Ok(self.with_disk_usage(found).await);
        }
        let (meta, what) = (&self.shared.meta, format!("looking up {:?}", shown(name)));
        for nth in 0.. {
            let (asked, stamp) = (self.asking(), meta.cache.stamp());
            let request = |caller| LookupRequest { caller: Some(caller), parent, name: name.to_vec() };
            let reply: InodeReply = meta.ask(&what, method::LOOKUP, who, request).await?;
            let attr = inode(&what, reply.inode)?;
            meta.cache.insert(&attr, stamp);
            if !self.is_outdated(attr.inode_id, asked) && !self.is_mixed(&attr, asked, nth) {
                return Ok(self.with_disk_usage(self.view(attr)).await);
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
            match shared.prefetch_page(parent, name).await {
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
        state.pending_create.is_some().then(|| state.view())
    }

    /// Cached attributes with this client's writes, unless it has committed some since `asked`.
    fn current(&self, attr: Inode, asked: RequestStamp) -> Option<Inode> {
        let attr = self.view(attr);
        (!self.shared.leases.is_recalled(attr.inode_id, asked)).then_some(attr)
    }

    /// Attributes of an inode.
    pub async fn getattr(&self, id: u64) -> Result<Inode, FsError> {
        let (shared, asked) = (&self.shared, self.asking());
        if let Some(attr) = shared.meta.cache.attributes(id).and_then(|attr| self.current(attr, asked)) {
            return Ok(self.with_disk_usage(attr).await);
        }
        if let Some(attr) = self.pending_file(id) {
            return Ok(attr);
        }
        shared.meta.flush_deferred().await?;
        for nth in 0.. {
            let (asked, attr) = (self.asking(), shared.fetch_attr(id, false).await?);
            if let Some(open) = shared.find(id) {
                open.told(&attr, asked, ReplyKind::Stat);
            }
            if !self.is_outdated(id, asked) && !self.is_mixed(&attr, asked, nth) {
                return Ok(self.with_disk_usage(self.view(attr)).await);
            }
        }
        unreachable!("the loop retries until it has a reply")
    }

    /// The answer to a question of that moment may lack what this client had written then: it has published that since,
    /// and closed the file.
    fn is_outdated(&self, id: u64, asked: RequestStamp) -> bool {
        self.shared.find(id).is_none() && self.shared.leases.is_recalled(id, asked)
    }

    /// Others write the file, too, and it has grown here since the question: with that, the answer would show a length
    /// that the file has never had. `nth`: how often that was so.
    fn is_mixed(&self, attr: &Inode, asked: RequestStamp, nth: u32) -> bool {
        let is_shared = attr.lease_ms == 0 && !self.shared.leases.is_disabled();
        let open = if is_shared && nth < MAX_READ_RETRIES { self.shared.find(attr.inode_id) } else { None };
        open.is_some_and(|open| open.state().has_grown_since(asked))
    }

    /// A page of a directory after `cursor`, which is empty for the first.
    pub async fn readdir(
        &self,
        who: &Credentials,
        id: u64,
        cursor: &[u8],
        limit: u32,
        with_attributes: bool,
    ) -> Result<Page, FsError> {
        let meta = &self.shared.meta;
        let count = if limit == 0 { DEFAULT_PAGE_ENTRIES } else { limit as usize };
        let ReadDirReply { mut entries, end, parent, .. } =
            match meta.cache.page(who, (id, cursor), count, with_attributes) {
                Some(page) => page,
                None => {
                    meta.flush_deferred().await?;
                    let cursor = cursor.to_vec();
                    let request =
                        ReadDirRequest { inode_id: id, cursor, limit, with_attributes, ..Default::default() };
                    self.shared.fetch_page(who, request).await?
                }
            };
        meta.fence.report(id)?;
        for entry in &mut entries {
            entry.inode = entry.inode.take().map(|attr| self.view(attr));
        }
        if entries.is_empty() && !end {
            let what = format!("listing inode {id}");
            return Err(FsError::protocol(&what, "empty directory page before the end of the listing"));
        }
        Ok(Page { entries, end, parent })
    }
}
