//! Which entries may be deleted or renamed without a request.
//!
//! Such a change alters the inode's link count and change time. Another node that has the file open, or finds it by another
//! hard link, does not use the directory, so nothing would make this client commit first. The server is therefore asked
//! beforehand, for many entries at once. Its answer holds until another node reads the directory.

use super::Delegations;
use super::directories::{Directories, Held};
use crate::cache::Slot;
use crate::cache::changes::Edit;
use firefly_proto::meta::{FindUnsharedReply, FindUnsharedRequest};
use firefly_proto::methods::meta as method;

/// The server's limit for one request.
const MAX_INODES: usize = 1024;

/// The limit in a directory that another node has read, because its next read ends the answer.
const MAX_OBSERVED_INODES: usize = 32;

/// Whether other nodes can reach the inode only through the directory that `edit` changes.
pub(super) fn is_unshared(dirs: &Directories, edit: &Edit<'_>, held: Held, id: u64) -> bool {
    let dir = edit.dir.inode_id;
    let is_new = edit.private_to(id) == Some((dir, held.session)) && !dirs.is_observed(dir);
    is_new
        || edit.sharing(id).is_some_and(|known| known.is_unshared && known.at >= dirs.alone_since(dir, held))
}

impl Delegations {
    /// Asks about the entry and those after it, unless the answer is known.
    pub(super) async fn check_entry(&self, dir: u64, name: &[u8]) {
        let Slot::Entry(id, _) = self.cache.entry(dir, name) else { return };
        let ids = self.unchecked(dir, name, MAX_INODES);
        if ids.first() == Some(&id) {
            self.check(ids).await;
        }
    }

    /// Asks about the cached entries of directories that a recursive delete is about to empty.
    pub(super) async fn check_directories(&self, dirs: &[u64]) {
        let mut ids = Vec::new();
        for dir in dirs {
            ids.extend(self.unchecked(*dir, &[], MAX_INODES - ids.len()));
        }
        if !ids.is_empty() {
            self.check(ids).await;
        }
    }

    /// Those of the `limit` entries from `name` on that a new answer could make removable.
    fn unchecked(&self, dir: u64, name: &[u8], limit: usize) -> Vec<u64> {
        let dirs = &mut *self.lock();
        let limit = if dirs.is_observed(dir) { limit.min(MAX_OBSERVED_INODES) } else { limit };
        let since = self.held(dirs, dir).map(|held| dirs.alone_since(dir, held));
        since.map_or(Vec::new(), |since| self.cache.unchecked_entries((dir, name), limit, since))
    }

    async fn check(&self, ids: Vec<u64>) {
        let stamp = self.cache.stamp();
        let request = |caller| FindUnsharedRequest { caller: Some(caller), inode_ids: ids.clone() };
        let reply = self.connection.ask("finding unshared files", method::FIND_UNSHARED, request).await;
        // Without an answer, the server makes these changes itself.
        let FindUnsharedReply { inode_ids } = reply.unwrap_or_default();
        self.cache.insert_sharing(&ids, &inode_ids.into_iter().collect(), stamp);
    }
}
