//! Punching holes: zeroing a range of a file on storage.

use crate::chunkio::Update;
use crate::connection::reply_inode;
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::sparse::missing::to_wire;
use crate::{FsError, clock};
use firefly_proto::meta::{InodeReply, SyncRequest};
use firefly_proto::methods::meta as method;
use firefly_proto::storage::UpdateKind;
use firefly_types::ErrorKind;
use futures::future::BoxFuture;
use std::ops::Range;

/// Bounds the requests in flight: a terabyte has a million chunks.
const MAX_CONCURRENT_PUNCHES: usize = 1024;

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
        let expiries = self.shared.leases.expiries();
        let removes = is_only_writer && !whole.is_empty();
        if removes {
            self.record_hole(whole).await?;
        }
        let mut pieces = layout.pieces(offset, end - offset)?.peekable();
        while pieces.peek().is_some() {
            let mut sends: Vec<BoxFuture<'_, _>> = Vec::new();
            for piece in pieces.by_ref().take(MAX_CONCURRENT_PUNCHES) {
                let state = self.state();
                let (update, truncate_epoch) =
                    (state.update_of(UpdateKind::Punch, &piece), state.truncate_epoch);
                sends.push(match removes && piece.len == chunk_bytes {
                    true => Box::pin(self.remove_chunk(update, truncate_epoch, expiries)),
                    false => Box::pin(self.update(update, None, truncate_epoch)),
                });
            }
            for result in all(sends).await {
                match result {
                    // An absent chunk already reads as zeros.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    other => other?,
                }
            }
        }
        let mut state = self.state();
        state.blocks.clear();
        state.mark_modified();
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
