//! Removed names that can be brought back.

use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{
    EmptyTrashReply, EmptyTrashRequest, KeptName, ListTrashReply, ListTrashRequest, RestoreReply,
    RestoreRequest,
};
use firefly_proto::methods::meta as method;
use std::time::Duration;

/// Names in one request, which has to fit in the head of a frame.
const AT_ONCE: usize = 128;

/// Longest wait for the server to put a large tree together: it says after half of this how far it is.
const PUTS_TOGETHER: Duration = Duration::from_secs(25);

/// What can be brought back into a directory.
#[derive(Clone, Debug, Default)]
pub struct Trash {
    /// Newest first. One name may be there several times.
    pub names: Vec<KeptName>,
    /// For how long what is removed now is kept; zero: it is gone at once.
    pub keeps: Duration,
}

impl Fs3 {
    /// What was removed from a directory and can be brought back by `who`; only `name`, if that is not empty.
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
            trash.keeps = Duration::from_secs(reply.keep_s.into());
            if reply.next.is_empty() {
                return Ok(trash);
            }
            cursor = reply.next;
        }
    }

    /// Has what was removed from `dir` be `name` in `parent`; a directory with what was removed from it right before. Fails if
    /// that name exists.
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
            let reply: RestoreReply =
                self.shared.meta.change_within(PUTS_TOGETHER, &what, method::RESTORE, who, request).await?;
            if reply.done {
                return Ok(());
            }
        }
    }

    /// Removes kept names of a directory for good. Returns how many were there.
    pub async fn empty_trash(&self, who: &Credentials, dir: u64, names: &[KeptName]) -> Result<u64, FsError> {
        let mut gone = 0;
        for some in names.chunks(AT_ONCE) {
            let names = some.iter().map(|kept| KeptName { inode: None, ..kept.clone() }).collect();
            gone += self.purge(who, dir, names).await?;
        }
        Ok(gone)
    }

    /// Removes everything for good that was removed from any directory; for root.
    pub async fn empty_whole_trash(&self, who: &Credentials) -> Result<u64, FsError> {
        let mut gone = 0;
        loop {
            match self.purge(who, 0, Vec::new()).await? {
                0 => return Ok(gone),
                some => gone += some,
            }
        }
    }

    async fn purge(&self, who: &Credentials, inode_id: u64, names: Vec<KeptName>) -> Result<u64, FsError> {
        let request = |caller| EmptyTrashRequest { caller: Some(caller), inode_id, names: names.clone() };
        let reply: EmptyTrashReply =
            self.shared.meta.change("emptying the trash", method::EMPTY_TRASH, who, request).await?;
        Ok(reply.removed)
    }
}
