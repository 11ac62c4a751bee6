//! The requests of the lease protocol: polls, reclaims and acknowledgements.

use super::Leases;
use crate::cache::MetaCache;
use crate::connection::{Connection, MAX_ACKNOWLEDGED};
use crate::{Credentials, FsError, clock};
use firefly_proto::meta::{Recall, WatchReply, WatchRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{Nanos, lock};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Timeout of a poll, which the server holds for a second. After a lost poll there is time for
/// another before the client expires.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Inodes per reclaim message. A message holds 64 KiB, and an inode number takes up to ten bytes.
const RECLAIM_BATCH_SIZE: usize = 4096;

/// Also returns when the last attempt was sent. After an outage, a renewal from the first one would be over already.
pub(crate) async fn poll(
    connection: &Connection,
    request: WatchRequest,
) -> Result<(Nanos, WatchReply), FsError> {
    let sent = Mutex::default();
    let request = |caller| {
        *lock(&sent) = clock::now();
        WatchRequest { caller: Some(caller), ..request.clone() }
    };
    let what = "polling the metadata server";
    let reply = connection.ask_as(&Credentials::ROOT, POLL_TIMEOUT, what, method::WATCH, request).await?;
    Ok((*lock(&sent), reply))
}

impl Leases {
    /// Reports the leases of the previous leader to the new one.
    pub(crate) async fn reclaim(&self, connection: &Connection, instance: u64) -> Result<(), FsError> {
        for held in self.all_held().chunks(RECLAIM_BATCH_SIZE) {
            let request = WatchRequest { instance, held: held.to_vec(), more: true, ..Default::default() };
            // The next poll detects another failover.
            poll(connection, request).await?;
        }
        Ok(())
    }

    /// Tells the server to stop waiting for this client.
    pub(crate) async fn leave(&self, connection: &Connection) {
        let leaving = poll(connection, WatchRequest { leaving: true, ..Default::default() });
        if !matches!(tokio::time::timeout(POLL_TIMEOUT, leaving).await, Ok(Ok(_))) {
            tracing::debug!("cannot notify the metadata server of this client's shutdown");
        }
    }
}

/// Recalls that were handled and not acknowledged yet.
#[derive(Default)]
pub(crate) struct PendingAcks {
    /// The id of each, and its inode.
    ids: Mutex<Vec<(u64, u64)>>,
    more: Notify,
}

impl PendingAcks {
    pub(crate) fn add(&self, recall: &Recall) {
        lock(&self.ids).push((recall.id, recall.inode_id));
        self.more.notify_one();
    }

    /// Sends the acknowledgements in batches until `stop`.
    pub(crate) async fn send(&self, connection: &Connection, cache: &MetaCache, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = self.more.notified() => {}
                () = stop.cancelled() => return,
            }
            let handled = std::mem::take(&mut *lock(&self.ids));
            for batch in handled.chunks(MAX_ACKNOWLEDGED) {
                let (ids, mut open): (Vec<u64>, Vec<u64>) = batch.iter().copied().unzip();
                open.retain(|inode| cache.is_open(*inode));
                if let Err(error) = connection.acknowledge(&ids, &open).await {
                    tracing::warn!(%error, "cannot acknowledge lease recalls to the metadata server");
                }
            }
        }
    }
}
