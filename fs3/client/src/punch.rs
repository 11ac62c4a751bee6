//! Punching holes: zeroing a range of a file on storage.

use crate::chunkio::Update;
use crate::inode::OpenInode;
use crate::missing::to_wire;
use crate::parallel::all;
use crate::state::now;
use crate::{Credentials, FsError};
use firefly_proto::meta::{InodeReply, SyncRequest};
use firefly_proto::methods::meta as method;
use firefly_proto::storage::UpdateKind;
use firefly_types::ErrorKind;
use futures::future::BoxFuture;
use std::ops::Range;

/// Chunks of a hole whose requests are made at a time: a terabyte has a million.
const PUNCHED_AT_ONCE: usize = 1024;

impl OpenInode {
    /// Zeros a range on storage. The caller holds the gate exclusively and has flushed.
    ///
    /// `is_only_writer`: whole chunks are removed. Beside other writers they are emptied and keep their length, since a
    /// write that races with a removal would leave the hole map vouching for a chunk that is gone.
    pub(crate) async fn punch(&self, offset: u64, len: u64, is_only_writer: bool) -> Result<(), FsError> {
        self.owed.remove(&(offset..offset.saturating_add(len)));
        let (layout, end) = {
            let state = self.state();
            let (length, chunk_bytes) = (state.length(), state.layout.chunk_bytes());
            if offset >= length {
                return Ok(());
            }
            // To the end of the last chunk: another node may be making the file longer, and its write is zeroed as a whole or
            // not at all.
            let most = length.next_multiple_of(chunk_bytes.into()).min(state.layout.max_length());
            (state.layout.clone(), offset.saturating_add(len).min(most))
        };
        let chunk_bytes = layout.chunk_bytes();
        let whole = offset.next_multiple_of(chunk_bytes.into())..end - end % u64::from(chunk_bytes);
        let lapses = self.shared.leases.lapses();
        let removes = is_only_writer && !whole.is_empty();
        if removes {
            self.record_hole(whole).await?;
        }
        let mut pieces = layout.pieces(offset, end - offset)?.peekable();
        while pieces.peek().is_some() {
            let mut sends: Vec<BoxFuture<'_, _>> = Vec::new();
            for piece in pieces.by_ref().take(PUNCHED_AT_ONCE) {
                let (chunk, era) = {
                    let state = self.state();
                    (state.chunk(piece.index), state.era)
                };
                let update = Update {
                    offset: piece.chunk_offset,
                    length: piece.len,
                    ..Update::new(UpdateKind::Punch, chunk, piece.chain, chunk_bytes)
                };
                sends.push(match removes && piece.len == chunk_bytes {
                    true => Box::pin(self.remove_chunk(update, era, lapses)),
                    false => Box::pin(self.update(update, None, era)),
                });
            }
            for result in all(sends).await {
                match result {
                    // Nothing there is as good as zeros.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    other => other?,
                }
            }
        }
        let mut state = self.state();
        state.blocks.clear();
        state.touched();
        Ok(())
    }

    /// Adds a hole to the file's map. This comes first, so that a crash never leaves a removed chunk outside the holes.
    async fn record_hole(&self, hole: Range<u64>) -> Result<(), FsError> {
        self.flush().await?;
        let _one = self.publishing.lock().await;
        let truncate_version = Some(self.state().attr.truncate_version);
        let punched = to_wire(&std::iter::once(hole).collect());
        let request = |caller| SyncRequest {
            caller: Some(caller),
            inode_id: self.id,
            mtime: Some(now()),
            truncate_version,
            made_holes: true,
            filled: Some(Default::default()),
            punched: Some(punched.clone()),
            ..SyncRequest::default()
        };
        let what = "recording a hole";
        let reply: InodeReply =
            self.shared.meta.change(what, method::SYNC, &Credentials::ROOT, request).await?;
        self.learn(&reply.inode.ok_or_else(|| FsError::protocol(&what, "the reply has no inode"))?);
        self.state().filled.truncate(0);
        Ok(())
    }

    /// Removes the chunk of `punch`. If the session has expired since `lapses`, there may be other writers: it is emptied.
    async fn remove_chunk(&self, punch: Update, era: u64, lapses: u64) -> Result<(), FsError> {
        let leases = &self.shared.leases;
        if leases.has_stayed(lapses) {
            let removal = Update { kind: UpdateKind::Remove, ..punch };
            tokio::select! {
                result = self.shared.io.update(removal, None) => return result.map(drop),
                () = leases.lapsed() => {}
            }
        }
        self.update(punch, None, era).await
    }
}
