//! Requests that fill the cache.

use super::MetaCache;
use crate::connection::{Connection, reply_inode};
use crate::{Credentials, FsError};
use firefly_proto::meta::{
    GetAttrRequest, Inode, InodeReply, ReadDirReply, ReadDirRequest, ReadInlineRequest,
};
use firefly_proto::methods::meta as method;

impl MetaCache {
    pub(crate) async fn fetch_attr(
        &self,
        connection: &Connection,
        wanted: GetAttrRequest,
    ) -> Result<Inode, FsError> {
        let (what, stamp) = (format!("reading attributes of inode {}", wanted.inode_id), self.stamp());
        let request = |caller| GetAttrRequest { caller: Some(caller), ..wanted };
        let reply: InodeReply = connection.ask(&what, method::GET_ATTR, request).await?;
        reply_inode(&what, reply.inode).inspect(|attr| self.insert(attr, stamp))
    }

    pub(crate) async fn fetch_page(
        &self,
        connection: &Connection,
        who: &Credentials,
        mut request: ReadDirRequest,
    ) -> Result<ReadDirReply, FsError> {
        if request.with_attributes {
            request.prefetch = self.plan_directories(request.inode_id);
        }
        let (what, stamp) = (format!("listing inode {}", request.inode_id), self.stamp());
        let message = |caller| ReadDirRequest { caller: Some(caller), ..request.clone() };
        let page: ReadDirReply =
            connection.ask_as(who, connection.timeout, &what, method::READ_DIR, message).await?;
        for other in &page.prefetched {
            if let Some(dir) = &other.directory {
                self.insert_page((dir.inode_id, &[]), other, stamp);
            }
        }
        self.insert_page((request.inode_id, &request.cursor), &page, stamp);
        Ok(page)
    }

    /// Caches the entries around a name. `flush` commits the deferred changes. `None`: a prefetch is not worthwhile.
    pub(crate) async fn prefetch_page(
        &self,
        connection: &Connection,
        (dir, name): (u64, &[u8]),
        flush: impl Future<Output = Result<(), FsError>>,
    ) -> Option<Result<(), FsError>> {
        let (cursor, limit) = self.plan_page(dir, name)?;
        if !self.has_listing(dir)
            && self.has_deferred(dir)
            && let Err(error) = flush.await
        {
            return Some(Err(error));
        }
        let request =
            ReadDirRequest { inode_id: dir, cursor, limit, with_attributes: true, ..Default::default() };
        let page = self.fetch_page(connection, &Credentials::ROOT, request).await;
        let is_leased = |page: &&ReadDirReply| page.directory.as_ref().is_some_and(|dir| dir.lease_ms > 0);
        let entries = page.as_ref().ok().filter(is_leased).map(|page| page.entries.len());
        self.note_prefetch(dir, entries);
        page.map(|_| entries.map(drop)).transpose()
    }

    /// Fetches the inline data of a file and of those that follow it. False: a prefetch is not worthwhile.
    pub(crate) async fn prefetch_inline_data(
        &self,
        connection: &Connection,
        id: u64,
    ) -> Result<bool, FsError> {
        let siblings = self.plan_inline_data(id);
        if siblings.is_empty() {
            return Ok(false);
        }
        let inode_ids = [&[id], &siblings[..]].concat();
        let request = |caller| ReadInlineRequest { caller: Some(caller), inode_ids: inode_ids.clone() };
        match connection.ask("reading inline data", method::READ_INLINE, request).await {
            Ok(reply) => self.insert_inline_data(reply),
            Err(error @ FsError::GaveUp { .. }) => return Err(error),
            Err(error) => tracing::debug!(inode = id, %error, "cannot prefetch inline data"),
        }
        Ok(true)
    }
}
