//! Batched access time updates, for mounts with `relatime`.

use crate::cache::changes::Scope;
use crate::metaio::MetaIo;
use crate::{Credentials, clock};
use firefly_proto::meta::{AccessedReply, AccessedRequest, Inode};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use fs3_core::access::is_due;
use std::collections::HashSet;
use std::sync::Mutex;

/// Limit on pending updates. If more files are read within a second, the rest keep their old atime.
const MAX_PENDING: usize = 65_536;

/// Files per request.
const BATCH_SIZE: usize = 1024;

#[derive(Default)]
pub(crate) struct PendingAtimes(Mutex<HashSet<u64>>);

impl PendingAtimes {
    /// Records a read of the file, if its atime is due for an update.
    pub(crate) fn record(&self, attr: &Inode) {
        let [atime, mtime, ctime] =
            [attr.atime, attr.mtime, attr.ctime].map(|time| clock::sort_key(&time.unwrap_or_default()));
        if is_due(atime, mtime, ctime, clock::sort_key(&clock::wall_time())) {
            let mut files = lock(&self.0);
            if files.len() < MAX_PENDING {
                files.insert(attr.inode_id);
            }
        }
    }

    /// Sends all pending updates to the metadata server.
    pub(crate) async fn flush(&self, meta: &MetaIo) {
        let files: Vec<u64> = std::mem::take(&mut *lock(&self.0)).into_iter().collect();
        for batch in files.chunks(BATCH_SIZE) {
            let request = |caller| AccessedRequest { caller: Some(caller), inode_ids: batch.to_vec() };
            let who = (&Credentials::ROOT, Scope::Inodes(batch));
            let reply = meta.change("updating access times", method::ACCESSED, who, request).await;
            if let Err(error) = reply.map(|AccessedReply {}| ()) {
                tracing::warn!(files = batch.len(), %error, "cannot update access times; the files keep their old atime");
            }
        }
    }
}
