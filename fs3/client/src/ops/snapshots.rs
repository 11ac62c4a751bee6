//! Requests about snapshots. Their files are read like any others, by their view numbers.

use crate::cache::changes::Scope;
use crate::snapshot::{DIRECTORY, is_listing, is_read_only, read_only_error};
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use std::collections::BTreeMap;
use std::time::Duration;

/// The server waits up to 30 s for the writers in the tree to flush.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);

fn reply_snapshot(what: &str, reply: SnapshotReply) -> Result<Snapshot, FsError> {
    reply.snapshot.ok_or_else(|| FsError::protocol(&what, "the reply has no snapshot"))
}

impl Fs3 {
    /// Refuses to remove or rename an entry of a snapshot, or the hidden directory, which the server would not find.
    pub(crate) async fn check_writable_entry(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
    ) -> Result<(), FsError> {
        let is_hidden = name == DIRECTORY.as_bytes()
            && Box::pin(self.lookup(who, parent, name)).await.is_ok_and(|found| is_listing(found.inode_id));
        if is_hidden || is_read_only(parent) { Err(read_only_error()) } else { Ok(()) }
    }

    /// Takes a snapshot. It has everything that any client did in the tree before the call, and nothing after it.
    pub async fn create_snapshot(
        &self,
        who: &Credentials,
        new: &CreateSnapshotRequest,
    ) -> Result<Snapshot, FsError> {
        let (meta, what) = (&self.shared.meta, "taking a snapshot");
        let request = |caller| CreateSnapshotRequest { caller: Some(caller), ..new.clone() };
        let who = (who, Scope::Nothing);
        reply_snapshot(
            what,
            meta.change_within(CREATE_TIMEOUT, what, method::CREATE_SNAPSHOT, who, request).await?,
        )
    }

    /// Changes the protection or the holds of a snapshot.
    pub async fn update_snapshot(
        &self,
        who: &Credentials,
        change: &UpdateSnapshotRequest,
    ) -> Result<Snapshot, FsError> {
        let (meta, what) = (&self.shared.meta, "changing a snapshot");
        let request = |caller| UpdateSnapshotRequest { caller: Some(caller), ..change.clone() };
        reply_snapshot(
            what,
            meta.change(what, method::UPDATE_SNAPSHOT, (who, Scope::Nothing), request).await?,
        )
    }

    /// Deletes a snapshot. With `force`, its holds are ignored. Its space is freed in the background.
    pub async fn delete_snapshot(
        &self,
        who: &Credentials,
        id: u64,
        force: bool,
    ) -> Result<Snapshot, FsError> {
        let (meta, what) = (&self.shared.meta, "deleting a snapshot");
        let request = |caller| DeleteSnapshotRequest { caller: Some(caller), id, force };
        reply_snapshot(
            what,
            meta.change(what, method::DELETE_SNAPSHOT, (who, Scope::Nothing), request).await?,
        )
    }

    /// The snapshots that contain the directory, or all of them, oldest first.
    pub async fn snapshots(
        &self,
        who: &Credentials,
        dir: Option<u64>,
        with_space: bool,
    ) -> Result<Vec<Snapshot>, FsError> {
        let mut all: Vec<Snapshot> = Vec::new();
        loop {
            let (inode_id, after) = (dir.unwrap_or(0), all.last().map_or(0, |snapshot| snapshot.id));
            let request = |caller| ListSnapshotsRequest { caller: Some(caller), inode_id, after, with_space };
            let page: ListSnapshotsReply =
                self.shared.meta.ask("listing snapshots", method::LIST_SNAPSHOTS, who, request).await?;
            all.extend(page.snapshots);
            if page.end {
                return Ok(all);
            }
        }
    }

    /// The differences between two snapshots of one directory, sorted by path. `from` is the id of the older one.
    pub async fn diff_snapshots(
        &self,
        who: &Credentials,
        from: u64,
        to: u64,
    ) -> Result<Vec<Difference>, FsError> {
        let (mut all, mut cursor) = (BTreeMap::new(), Vec::new());
        loop {
            let request =
                |caller| DiffSnapshotsRequest { caller: Some(caller), from, to, cursor: cursor.clone() };
            let page: DiffSnapshotsReply =
                self.shared.meta.ask("comparing snapshots", method::DIFF_SNAPSHOTS, who, request).await?;
            all.extend(page.differences.into_iter().map(|difference| (difference.path.clone(), difference)));
            if page.next.is_empty() {
                return Ok(all.into_values().collect());
            }
            cursor = page.next;
        }
    }
}
