//! Files that programs have read, for mounts that keep access times.

use crate::metaio::MetaIo;
use crate::{Credentials, FsError, state};
use firefly_proto::meta::{AccessedReply, AccessedRequest, Inode, Time};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use fs3_core::access::is_due;
use std::collections::HashSet;
use std::sync::Mutex;

/// Files whose times wait at most; of more than that within a second, some keep the old one.
const MOST: usize = 65_536;

/// Files in one request.
const AT_ONCE: usize = 1024;

#[derive(Default)]
pub(crate) struct Accesses(Mutex<HashSet<u64>>);

impl Accesses {
    /// The file `attr` is being read.
    pub(crate) fn note(&self, attr: &Inode) {
        let time = |time: Option<Time>| time.map_or((0, 0), |time| (time.seconds, time.nanos));
        if is_due(time(attr.atime), time(attr.mtime), time(attr.ctime), time(Some(state::now()))) {
            let mut files = lock(&self.0);
            if files.len() < MOST {
                files.insert(attr.inode_id);
            }
        }
    }

    /// Tells the meta server of all that were read.
    pub(crate) async fn publish(&self, meta: &MetaIo) {
        let files: Vec<u64> = std::mem::take(&mut *lock(&self.0)).into_iter().collect();
        for some in files.chunks(AT_ONCE) {
            let request = |caller| AccessedRequest { caller: Some(caller), inode_ids: some.to_vec() };
            let told: Result<AccessedReply, FsError> =
                meta.change("updating access times", method::ACCESSED, &Credentials::ROOT, request).await;
            if let Err(error) = told {
                tracing::warn!(files = some.len(), %error, "cannot update access times; the files keep their old atime");
            }
        }
    }
}
