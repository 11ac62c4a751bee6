//! Punching holes: zeroing a range of a file on storage.

use super::fallocate::holes;
use super::holes::MAX_STRIPES;
use crate::chunkio::Update;
use crate::connection::reply_inode;
use crate::data::state::State;
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::sparse::missing::to_wire;
use crate::{FsError, cancel, clock};
use firefly_proto::meta::{InodeReply, SyncRequest};
use firefly_proto::methods::meta as method;
use firefly_proto::storage::UpdateKind;
use firefly_types::ErrorKind;
use fs3_core::sparse::ByteRanges;
use futures::future::BoxFuture;
use std::ops::Range;

/// Bounds the requests in flight: a terabyte has a million chunks.
const MAX_CONCURRENT_PUNCHES: usize = 1024;

/// For fewer chunks, it does not pay to ask the servers which of them exist.
const MIN_GAP_CHUNKS: u64 = 8;

impl State {
    /// The long runs of whole chunks in `range` that may be absent. The hole map alone does not prove that they are.
    fn possible_gaps(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let chunk_bytes = u64::from(self.layout.chunk_bytes());
        let range = range.start..range.end.min(self.length());
        let uncommitted = range.start.max(self.attr.length)..range.end;
        let holes = self.hole_map.ranges().within(range.start..range.end.min(self.attr.length));
        let whole_chunks =
            |hole: Range<u64>| hole.start.next_multiple_of(chunk_bytes)..hole.end - hole.end % chunk_bytes;
        let is_long = |gap: &Range<u64>| gap.end.saturating_sub(gap.start) >= MIN_GAP_CHUNKS * chunk_bytes;
        holes.chain([uncommitted]).map(whole_chunks).filter(is_long).collect()
    }
}

impl OpenInode {
    /// Zeros a range on storage. The caller holds the gate exclusively and has flushed.
    ///
    /// If `is_only_writer`, whole chunks are removed. Otherwise they are emptied and keep their
    /// length, because a write that races with a removal would leave the hole map claiming a chunk
    /// that is gone.
    pub(crate) async fn punch(&self, offset: u64, len: u64, is_only_writer: bool) -> Result<(), FsError> {
        self.pending_zeros.remove(&(offset..offset.saturating_add(len)));
        let (layout, end) = {
            let state = self.state();
            let (length, chunk_bytes) = (state.length(), state.layout.chunk_bytes());
            if offset >= length {
                return Ok(());
            }
            // Extend to the end of the last chunk. Another node may be appending, and its write
            // must be zeroed entirely or not at all.
            let limit = length.next_multiple_of(chunk_bytes.into()).min(state.layout.max_length());
            (state.layout.clone(), offset.saturating_add(len).min(limit))
        };
        let chunk_bytes = layout.chunk_bytes();
        let whole = offset.next_multiple_of(chunk_bytes.into())..end - end % u64::from(chunk_bytes);
        let gaps = self.state().possible_gaps(whole.clone());
        let removes = is_only_writer && !whole.is_empty();
        let removal = removes.then(|| self.shared.leases.expiries());
        if removes {
            self.record_hole(whole).await?;
        }
        let punched = async {
            for range in holes(&(offset..end), &gaps) {
                self.punch_chunks(range, removal).await?;
            }
            for gap in gaps {
                self.punch_stored_chunks(gap, removal).await?;
            }
            Ok(())
        };
        // After a failure, a part of the range may have changed too.
        let punched = punched.await;
        let mut state = self.state();
        state.blocks.clear();
        state.mark_modified();
        punched
    }

    /// As [`OpenInode::punch_chunks`], for those of the whole chunks in `range` that have data.
    async fn punch_stored_chunks(&self, range: Range<u64>, removal: Option<u64>) -> Result<(), FsError> {
        let layout = self.state().layout.clone();
        let chunk_bytes = u64::from(layout.chunk_bytes());
        let (stripe_bytes, mut at) = (chunk_bytes * layout.chains().len() as u64, range.start);
        while at < range.end {
            let stripes = (range.end - at).div_ceil(stripe_bytes).min(MAX_STRIPES.into());
            let (known, extents) = self.data_extents(layout.locate(at)?.0, stripes as u32).await?;
            // The rest was truncated, which happens only if this client has expired.
            let known = if known > at { known.next_multiple_of(chunk_bytes) } else { range.end };
            let chunks = |extent: Range<u64>| {
                extent.start - extent.start % chunk_bytes..extent.end.next_multiple_of(chunk_bytes)
            };
            let stored: ByteRanges = extents.into_iter().map(chunks).collect();
            let stored: Vec<_> = stored.within(at..known.min(range.end)).collect();
            for part in stored {
                self.punch_chunks(part, removal).await?;
            }
            at = known;
        }
        Ok(())
    }

    /// Sends a request for each chunk of `range`. With `removal`, which is the client's expiry count, whole chunks are
    /// removed.
    async fn punch_chunks(&self, range: Range<u64>, removal: Option<u64>) -> Result<(), FsError> {
        let layout = self.state().layout.clone();
        let mut pieces = layout.pieces(range.start, range.end - range.start)?.peekable();
        while pieces.peek().is_some() {
            let mut sends: Vec<BoxFuture<'_, _>> = Vec::new();
            for piece in pieces.by_ref().take(MAX_CONCURRENT_PUNCHES) {
                let state = self.state();
                let (update, truncate_epoch) =
                    (state.update_of(UpdateKind::Punch, &piece), state.truncate_epoch);
                sends.push(Box::pin(async move {
                    cancel::check()?;
                    match removal.filter(|_| update.length == update.chunk_bytes) {
                        Some(expiries) => self.remove_chunk(update, truncate_epoch, expiries).await,
                        None => self.update(update, None, truncate_epoch).await,
                    }
                }));
            }
            for result in all(sends).await {
                match result {
                    // An absent chunk already reads as zeros.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    other => other?,
                }
            }
        }
        Ok(())
    }

    /// Adds a hole to the file's map. This comes first, so that a crash never leaves a removed chunk outside the holes.
    async fn record_hole(&self, hole: Range<u64>) -> Result<(), FsError> {
        self.flush().await?;
        self.pass_barrier().await?;
        self.order_write(&mut self.state())?;
        let _one = self.publishing.lock().await;
        let truncate_version = Some(self.state().attr.truncate_version);
        let punched = to_wire(&std::iter::once(hole).collect());
        let request = |caller| SyncRequest {
            caller: Some(caller),
            inode_id: self.id,
            mtime: Some(clock::wall_time()),
            truncate_version,
            made_holes: true,
            filled: Some(Default::default()),
            punched: Some(punched.clone()),
            ..SyncRequest::default()
        };
        let what = "recording a hole";
        let reply: InodeReply = self.change(what, method::SYNC, request).await?;
        self.learn(&reply_inode(what, reply.inode)?);
        self.state().filled.truncate(0);
        Ok(())
    }

    /// Removes the chunk of `punch`. If the client has expired in the meantime, there may be other
    /// writers, so the chunk is only emptied.
    async fn remove_chunk(&self, punch: Update, truncate_epoch: u64, expiries: u64) -> Result<(), FsError> {
        let leases = &self.shared.leases;
        if leases.is_active_since(expiries) {
            let removal = Update { kind: UpdateKind::Remove, ..punch };
            tokio::select! {
                biased;
                () = leases.expired() => {}
                result = self.shared.io.update(removal, None) => return result.map(drop),
            }
        }
        self.update(punch, None, truncate_epoch).await
    }
}
