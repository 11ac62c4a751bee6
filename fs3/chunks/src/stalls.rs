//! Stalled chains, and the slots that keep their updates from blocking those of other chains.
//!
//! An update that keeps failing returns its place in the window and among the lanes, and marks its chain as stalled.
//! Further updates of that chain wait without either, until one of the failing updates has ended.

use crate::FsError;
use crate::chunkio::{ChunkIo, MOST_PATIENCE};
use crate::lanes::Lane;
use crate::retry::Retry;
use crate::window::Permit;
use firefly_types::{ChainId, ErrorKind};
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// An update that fails for less time than this has met an ordinary change of its chain.
const MIN_STALL: Duration = Duration::from_secs(2);

/// The stalled chains, each with the channel and the error of the update that failed last.
#[derive(Default)]
pub(crate) struct Stalls(watch::Sender<HashMap<ChainId, (u32, FsError)>>);

impl Stalls {
    fn cause(&self, chain: ChainId) -> Option<FsError> {
        self.0.borrow().get(&chain).map(|(_, error)| error.clone())
    }

    async fn wait_until(&self, condition: impl FnMut(&HashMap<ChainId, (u32, FsError)>) -> bool) {
        // It cannot fail, because `self` is the sender.
        drop(self.0.subscribe().wait_for(condition).await);
    }
}

/// An update's right to be in flight.
pub(crate) struct Slot<'a> {
    lane: Lane<'a>,
    /// `None`: the update has stalled.
    permit: Option<Permit>,
    mark: Mark<'a>,
    began: Instant,
}

/// An update's part in the stall of its chain. It ends when this is dropped.
struct Mark<'a> {
    io: &'a ChunkIo,
    chain: ChainId,
    channel: u32,
    is_set: bool,
    has_succeeded: bool,
}

impl Drop for Mark<'_> {
    fn drop(&mut self) {
        if self.is_set {
            self.io.stalls.0.send_if_modified(|stalls| {
                let is_own = stalls.get(&self.chain).is_some_and(|(channel, _)| *channel == self.channel);
                (is_own || self.has_succeeded) && stalls.remove(&self.chain).is_some()
            });
        }
    }
}

impl Slot<'_> {
    /// The channel and the sequence number of the update.
    pub(crate) fn number(&self) -> (u32, u64) {
        (self.lane.channel(), self.lane.sequence())
    }

    /// Records a failure that will be retried. With `has_source`, the cause may be another chain.
    pub(crate) fn failed(&mut self, error: &FsError, has_source: bool) {
        let Mark { io, chain, channel, .. } = self.mark;
        let lacks_replicas = io.routing().current().lacks_replicas(chain);
        if !lacks_replicas && self.began.elapsed() < MIN_STALL {
            return;
        }
        if self.permit.is_some() && self.lane.park() {
            self.permit = None;
        }
        // Other errors, such as a checksum mismatch, concern only this chunk.
        let is_unavailable = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout);
        if lacks_replicas || (is_unavailable && !has_source) {
            self.mark.is_set = true;
            io.stalls.0.send_if_modified(|stalls| stalls.insert(chain, (channel, error.clone())).is_none());
        }
    }

    /// Records the head's final answer. Without this call, the lane rests.
    pub(crate) fn answered(mut self, is_success: bool) {
        self.lane.answered();
        self.mark.has_succeeded = is_success;
        if let Some(permit) = self.permit.filter(|_| is_success) {
            permit.answered(self.began.elapsed());
        }
    }
}

impl ChunkIo {
    /// Waits until an update of `chain` with a payload of `bytes` may be sent.
    pub(crate) async fn take_slot(
        &self,
        chain: ChainId,
        bytes: u64,
        retry: &mut Retry<'_>,
    ) -> Result<Slot<'_>, FsError> {
        loop {
            while let Some(cause) = self.stalls.cause(chain) {
                let has_ended = self.stalls.wait_until(|stalls| !stalls.contains_key(&chain));
                Box::pin(retry.again(cause, has_ended)).await?;
            }
            let queued = Instant::now();
            let permit = self.updates.acquire(bytes).await.expect("the window for updates never backs off");
            let (lane, began) = (self.lanes.take().await, Instant::now());
            retry.exempt(began - queued);
            if self.stalls.cause(chain).is_none() {
                let mark =
                    Mark { io: self, chain, channel: lane.channel(), is_set: false, has_succeeded: false };
                return Ok(Slot { lane, permit: Some(permit), mark, began });
            }
            lane.answered();
        }
    }

    /// Whether [`ChunkIo::is_stalled`] holds for any chain.
    pub fn has_stalls(&self) -> bool {
        !self.stalls.0.borrow().is_empty() || self.routing().current().has_down_chain()
    }

    /// Whether an update of the chain would wait for an outage.
    ///
    /// A lack of replicas counts only once an update has been refused, because that makes the manager add one.
    pub fn is_stalled(&self, chain: ChainId) -> bool {
        self.stalls.0.borrow().contains_key(&chain) || self.routing().current().is_down(chain)
    }

    /// Waits until an update of a chain for which `is_relevant` holds has stalled.
    pub async fn stalled(&self, is_relevant: impl Fn(ChainId) -> bool) {
        self.stalls.wait_until(|stalls| stalls.keys().copied().any(&is_relevant)).await;
    }

    /// Fails if one of `chains` is stalled.
    pub(crate) fn check_chains(&self, what: &str, chains: &[ChainId]) -> Result<(), FsError> {
        match chains.iter().find(|chain| self.is_stalled(**chain)) {
            Some(chain) => {
                Err(self.stalls.cause(*chain).unwrap_or_else(|| self.nobody_serves(&what, *chain)))
            }
            None => Ok(()),
        }
    }

    /// Runs a `change` of one chain, unless that chain goes down. It is for the metadata server, whose client retries:
    /// requests that waited there would use up the calls of that client's connection.
    ///
    /// A request that is still in flight has no effect later, because the chain's version has changed.
    pub(crate) async fn unless_down<T>(
        &self,
        chain: ChainId,
        change: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        tokio::select! {
            biased;
            () = self.routing().wait_until(|routing| routing.is_down(chain)) => {
                Err(self.nobody_serves(&"changing a file's chunks", chain))
            }
            result = change => result,
        }
    }

    /// Waits, up to the client's timeout, while `needed` returns a stalled chain.
    pub async fn wait_for_chains(
        &self,
        what: &str,
        needed: impl Fn() -> Option<ChainId>,
    ) -> Result<(), FsError> {
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        while let Some(chain) = needed() {
            let cause = self.stalls.cause(chain).unwrap_or_else(|| self.nobody_serves(&what, chain));
            let version = self.routing().current().version();
            retry.again(cause, self.routing().wait_newer(version, MOST_PATIENCE)).await?;
        }
        retry.done();
        Ok(())
    }
}
