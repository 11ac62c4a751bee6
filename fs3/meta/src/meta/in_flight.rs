//! The changes that are running. A retry waits for its original, and then finds the recorded reply.

use crate::caller::Caller;
use crate::error::MetaError;
use firefly_types::{ClientId, lock};
use std::collections::hash_map::{Entry, HashMap};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::oneshot;

/// Abandoned retries must not use up the calls of a connection, which polls need too.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

const SHARDS: usize = 32;

/// The client, channel and sequence number.
type RequestId = (ClientId, u32, u64);

/// Dropping a sender wakes its retry.
type Shard = Mutex<HashMap<RequestId, Vec<oneshot::Sender<()>>>>;

#[derive(Default)]
pub(super) struct InFlight([Shard; SHARDS]);

/// The right to run a request.
pub(super) struct Turn<'a>(&'a Shard, RequestId);

impl InFlight {
    /// Waits until no other copy of the caller's request runs.
    pub(super) async fn enter(&self, caller: &Caller) -> Result<Turn<'_>, MetaError> {
        let id = (caller.client, caller.channel, caller.sequence);
        let shard = &self.0[(caller.client.0 ^ u64::from(caller.channel)) as usize % SHARDS];
        loop {
            let ended = match lock(shard).entry(id) {
                Entry::Vacant(entry) => {
                    entry.insert(Vec::new());
                    return Ok(Turn(shard, id));
                }
                Entry::Occupied(entry) => {
                    let (sender, ended) = oneshot::channel();
                    entry.into_mut().push(sender);
                    ended
                }
            };
            if tokio::time::timeout(JOIN_TIMEOUT, ended).await.is_err() {
                return Err(MetaError::Unavailable("the request is still running: try again".into()));
            }
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        lock(self.0).remove(&self.1);
    }
}
