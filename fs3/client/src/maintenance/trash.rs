//! The trash: listing, restoring and purging deleted entries.

use crate::cache::changes::Scope;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{
    EmptyTrashReply, EmptyTrashRequest, KeptName, ListTrashReply, ListTrashRequest, RestoreReply,
    RestoreRequest,
};
use firefly_proto::methods::meta as method;
use std::time::Duration;

/// Entries per request, which must fit in a frame header.
const BATCH_SIZE: usize = 128;

/// Timeout of one restore request. The server reports progress on a large tree after half of it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(25);

/// The restorable entries of a directory.
#[derive(Clone, Debug, Default)]
pub struct Trash {
    /// Newest first. A name can appear several times.
    pub names: Vec<KeptName>,
    /// The current retention time. Zero: deletions bypass the trash.
    pub retention: Duration,
}

impl Fs3 {
    /// The deleted entries of a directory that `who` may restore. A non-empty `name` filters them.
    pub async fn list_trash(&self, who: &Credentials, dir: u64, name: &[u8]) -> Result<Trash, FsError> {
        let (mut trash, mut cursor) = (Trash::default(), Vec::new());
        loop {
            let request = |caller| ListTrashRequest {
                caller: Some(caller),
                inode_id: dir,
                cursor: cursor.clone(),
                name: name.to_vec(),
            };
            let reply: ListTrashReply =
                self.shared.meta.ask("listing the trash", method::LIST_TRASH, who, request).await?;
            trash.names.extend(reply.names);
            trash.retention = Duration::from_secs(reply.keep_s.into());
            if reply.next.is_empty() {
                return Ok(trash);
            }
            cursor = reply.next;
        }
    }

    /// Restores an entry of `dir` as `name` in `parent`. A directory is restored with the entries
    /// that were deleted just before it. Fails if the name exists.
    pub async fn restore(
        &self,
        who: &Credentials,
        (dir, removed): (u64, &KeptName),
        (parent, name): (u64, &[u8]),
    ) -> Result<(), FsError> {
        let what = format!("restoring {:?} from the trash", String::from_utf8_lossy(&removed.name));
        loop {
            let request = |caller| RestoreRequest {
                caller: Some(caller),
                inode_id: dir,
                name: removed.name.clone(),
                removed: removed.removed,
                new_parent: parent,
                new_name: name.to_vec(),
            };
            let reply: RestoreReply = self
                .shared
                .meta
                .change_within(RESTORE_TIMEOUT, &what, method::RESTORE, (who, Scope::Unknown), request)
                .await?;
            if reply.done {
                return Ok(());
            }
        }
    }

    /// Permanently deletes trash entries of a directory. Returns how many existed.
    pub async fn empty_trash(&self, who: &Credentials, dir: u64, names: &[KeptName]) -> Result<u64, FsError> {
        let mut purged = 0;
        for batch in names.chunks(BATCH_SIZE) {
            let names = batch.iter().map(|kept| KeptName { inode: None, ..kept.clone() }).collect();
            purged += self.purge(who, dir, names).await?;
        }
        Ok(purged)
    }

    /// Permanently deletes the trash of all directories. Requires root.
    pub async fn empty_whole_trash(&self, who: &Credentials) -> Result<u64, FsError> {
        let mut purged = 0;
        loop {
            match self.purge(who, 0, Vec::new()).await? {
                0 => return Ok(purged),
                batch => purged += batch,
            }
        }
    }

    async fn purge(&self, who: &Credentials, inode_id: u64, names: Vec<KeptName>) -> Result<u64, FsError> {
        let request = |caller| EmptyTrashRequest { caller: Some(caller), inode_id, names: names.clone() };
        let reply: EmptyTrashReply = self
            .shared
            .meta
            .change("emptying the trash", method::EMPTY_TRASH, (who, Scope::Unknown), request)
            .await?;
        Ok(reply.removed)
    }
}
