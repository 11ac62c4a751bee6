//! Range removal: deleting a file's chunks from an index on, as one exactly-once request.
//!
//! Each chunk is removed by its own update, which leaves no deduplication record. One chunk is
//! removed last, under the request's sequence number. So a replica with that record knows that the
//! removal is complete, and a late duplicate cannot remove data that were written since.

use super::forward::bare;
use super::machine::Target;
use super::state::{Active, Mutation, Waiter};
use super::types::*;
use firefly_types::{ChainVersion, ChunkId, ClientId, WireError};
use std::collections::BTreeSet;

/// A range removal in progress.
pub(super) struct Removal {
    callers: Vec<Handle>,
    context: Context,
    chain_version: ChainVersion,
    from: ChunkId,
    /// The chunk that is removed last. `None` if its update is in flight, or no record is needed.
    last: Option<ChunkId>,
    /// Updates in flight.
    left: usize,
    failure: Option<WireError>,
    answer: Answer,
}

impl<B: Clone> Target<B> {
    pub(super) fn on_remove_range(
        &mut self,
        reply: Handle,
        chain_version: ChainVersion,
        context: Context,
        from: ChunkId,
    ) {
        if let Err(refusal) = self.admit_removal(chain_version, &context) {
            return self.reply(reply, Err(refusal));
        }
        let leaves_record = context.request().is_some()
            && context.channel != 0
            && !self.options.mutation.is(Mutation::RemoveUnrecorded);
        if leaves_record {
            if let Some(known) = self.removed_before(&context, from) {
                return self.reply(reply, known);
            }
            // A retry joins the removal in progress.
            if let Some(same) = self.ranges.values_mut().find(|r| r.context.request() == context.request()) {
                return same.callers.push(reply);
            }
        }
        let mut chunks = self.chunks_from(from, self.options.range + 1);
        let remaining = chunks.len() > self.options.range;
        if remaining {
            chunks.pop_last();
        }
        let answer = Answer::Removed { chunks: chunks.len() as u32, remaining };
        let last = leaves_record.then(|| chunks.pop_first().unwrap_or(from));
        let id = self.next_id();
        let (callers, left) = (vec![reply], chunks.len());
        let removal = Removal { callers, context, chain_version, from, last, left, failure: None, answer };
        self.ranges.insert(id, removal);
        for chunk in chunks {
            let part = bare(chunk, Context { client: ClientId(0), ..context });
            self.remove_chunk(id, chain_version, context, part);
        }
    }

    /// The reply to a duplicate request. Chunks that were written since are kept and reported as
    /// remaining, so the client can send a new request.
    fn removed_before(&self, context: &Context, from: ChunkId) -> Option<Result<Answer, WireError>> {
        let known = self.recorded(context)?;
        let remaining = !self.chunks_from(from, 1).is_empty();
        Some(known.map(|_| Answer::Removed { chunks: 0, remaining }))
    }

    fn remove_chunk(&mut self, id: u64, version: ChainVersion, requester: Context, update: Update<B>) {
        self.enqueue(Waiter::Range(id), version, requester, Update { kind: Kind::Remove, ..update });
    }

    /// The first chunks of a file from this one on, including those that a pending update creates.
    /// Such an update may have been acknowledged under an earlier chain version.
    fn chunks_from(&self, from: ChunkId, limit: usize) -> BTreeSet<ChunkId> {
        let range = from..=ChunkId { index: u32::MAX, ..from };
        let stored = self.committed.range(range.clone()).map(|(chunk, _)| *chunk);
        let pending_chunks =
            self.active.range(range).filter(|(_, a)| a.pending.as_ref().is_some_and(|p| !p.removes));
        let both: BTreeSet<ChunkId> =
            stored.take(limit).chain(pending_chunks.map(|(c, _)| *c).take(limit)).collect();
        both.into_iter().take(limit).collect()
    }

    /// Handles the completion of one update.
    pub(super) fn removed_part(&mut self, id: u64, result: Result<Answer, WireError>) {
        if let Some(removal) = self.ranges.get_mut(&id) {
            removal.left -= 1;
            removal.failure = removal.failure.take().or(result.err());
        }
    }

    /// Whether this attempt has no update in flight, and no earlier attempt is removing its last
    /// chunk. Both last chunks would leave a record.
    fn is_ready(&self, removal: &Removal) -> bool {
        let request = removal.context.request();
        let is_same = |active: &Active<B>| {
            active.pending.as_ref().is_some_and(|pending| pending.context.request() == request)
        };
        removal.left == 0 && (removal.last.is_none() || !self.active.values().any(is_same))
    }

    /// Removes the last chunk of each range whose other chunks are gone, and replies to completed
    /// removals.
    pub(super) fn pump_ranges(&mut self) {
        while let Some(id) = self.ranges.iter().find(|(_, r)| self.is_ready(r)).map(|(id, _)| *id) {
            let Some(mut removal) = self.ranges.remove(&id) else { return };
            let last = removal.last.take().filter(|_| removal.failure.is_none());
            // An earlier attempt may have completed meanwhile: its last chunk was pending when this
            // target started or became the head. This attempt's queued updates then removed
            // nothing.
            let known = last.and_then(|_| self.removed_before(&removal.context, removal.from));
            if let (Some(chunk), None) = (last, &known) {
                let (context, version) = (removal.context, removal.chain_version);
                removal.left = 1;
                self.ranges.insert(id, removal);
                self.remove_chunk(id, version, context, bare(chunk, context));
                continue;
            }
            let result = known.unwrap_or(removal.failure.map_or(Ok(removal.answer), Err));
            for reply in removal.callers {
                self.reply(reply, result.clone());
            }
        }
    }
}
