//! Whether a head accepts and acknowledges a client's write, and what it tells a client that waits for one.

use super::machine::{Target, error};
use super::state::Mutation;
use super::types::{Answer, ChainView, Context, UpdateStatus, is_writable};
use firefly_types::{ChainVersion, ChunkId, ErrorKind, Nanos, WireError};
use std::time::Duration;

/// A target with pending updates makes no progress if it has committed none for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

impl ChainView {
    /// Whether enough replicas serve for writes, without counting one that resyncs.
    pub fn has_quorum(&self) -> bool {
        self.serving.len() >= self.min_write_replicas as usize
    }

    fn is_writable(&self) -> bool {
        let needed = self.min_write_replicas as usize;
        is_writable(self.serving.len(), self.syncing.is_some(), needed, self.write_during_resync)
    }
}

impl<B: Clone> Target<B> {
    /// Whether the chain has enough replicas for a client's update.
    pub(super) fn check_replicas(&self) -> Result<(), WireError> {
        match &self.chain {
            Some(chain) if !chain.is_writable() => Err(error(
                ErrorKind::Unavailable,
                format!(
                    "chain {} has {} serving replicas and writes need {}: wait for one to return",
                    chain.id,
                    chain.serving.len(),
                    chain.min_write_replicas
                ),
            )),
            _ => Ok(()),
        }
    }

    /// As [`Self::admit_change`], for a change that a program waits for. A refusal makes the manager add a replica.
    pub(super) fn admit_write(&mut self, version: ChainVersion, asker: &Context) -> Result<(), WireError> {
        self.admit_change(version, asker).inspect_err(|_| {
            if self.check_replicas().is_err() {
                self.blocked = Some(self.now);
            }
        })
    }

    /// Admits a truncation or a removal. Garbage collection has no channel, and can wait for a replica's return.
    pub(super) fn admit_removal(&mut self, version: ChainVersion, asker: &Context) -> Result<(), WireError> {
        match asker.channel {
            0 => self.admit_change(version, asker),
            _ => self.admit_write(version, asker),
        }
    }

    /// The answer to the retry of an update that is committed; `None` if the update is new.
    pub(super) fn acknowledgement(
        &mut self,
        asker: &Context,
        chunk: ChunkId,
    ) -> Option<Result<Answer, WireError>> {
        let recorded = self.recorded(asker)?;
        // It may have been committed while this target was alone. Then it is on one disk until its chunk is copied.
        let is_replicated = self.chain.as_ref().is_none_or(ChainView::has_quorum)
            || self.options.mutation.is(Mutation::AcknowledgeUncopied)
            || self.fill.as_mut().is_some_and(|fill| fill.expedite(chunk));
        Some(recorded.and_then(|answer| match is_replicated {
            true => Ok(answer),
            false => Err(error(
                ErrorKind::Unavailable,
                format!("chunk {chunk} is not on a second replica yet; retry"),
            )),
        }))
    }

    /// What this head knows about a client's update. Fails as the update itself would.
    pub fn update_status(
        &mut self,
        context: &Context,
        version: ChainVersion,
        chunk: ChunkId,
        now: Nanos,
    ) -> Result<UpdateStatus, WireError> {
        self.now = now.max(self.now);
        self.admit_write(version, context)?;
        if let Some(Answer::Updated(meta)) = self.acknowledgement(context, chunk).transpose()? {
            return Ok(UpdateStatus::Done(meta));
        }
        let is_same = |other: &Context| context.request().is_some() && other.request() == context.request();
        let is_in_progress = self.active.get(&chunk).is_some_and(|active| {
            active.pending.iter().any(|pending| is_same(&pending.context))
                || active.queue.iter().any(|queued| is_same(&queued.update.context))
        });
        Ok(if is_in_progress { UpdateStatus::InProgress } else { UpdateStatus::Unknown })
    }

    /// Whether it is idle or has recently committed an update.
    pub fn is_progressing(&self) -> bool {
        self.offline.is_none() && self.now.since(self.progressed) < PROGRESS_TIMEOUT
    }

    /// Whether writers are waiting for the chain to get another replica.
    pub fn has_blocked_writes(&self) -> bool {
        self.check_replicas().is_err()
            && self.blocked.is_some_and(|at| self.now.since(at) < self.options.full)
    }
}
