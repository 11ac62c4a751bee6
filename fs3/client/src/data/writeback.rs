//! The write path of an open file: buffered writeback per chunk, and direct writes.

use crate::FsError;
use crate::cancel::cancellable;
use crate::chunkio::Update;
use crate::clock;
use crate::data::state::State;
use crate::delegation::fence::Fenced;
use crate::extents::Extents;
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::sparse::missing::Miss;
use crate::write_buffer::Source;
use firefly_net::Buf;
use firefly_proto::storage::UpdateKind;
use firefly_types::ErrorKind;
use fs3_core::layout::Piece;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;

/// A dirty range of this size is written back immediately.
const WRITE_UNIT: usize = 1 << 20;

/// The storage servers' block size.
const MIN_PIECE_BYTES: u32 = 4096;

/// A direct write to one chunk that is ready to be sent.
struct PieceWrite {
    update: Update,
    payload: Buf,
    truncate_epoch: u64,
}

fn is_full(result: &Result<(), FsError>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NoSpace)
}

impl OpenInode {
    /// Orders a write behind the deferred changes so far. It fails behind a lost one.
    pub(crate) fn order_write(&self, state: &mut State) -> Result<(), FsError> {
        let (delegations, is_new) = (&self.shared.meta.delegations, state.lifecycle.is_pending());
        // Before the fence, which a loss raises first.
        let (journal, finished) = (delegations.journal(), delegations.journal().finished());
        delegations.fence().check_write()?;
        if state.barrier <= finished {
            state.barrier_writers.clear();
        }
        // Otherwise files that are written in parallel could never carry their data in their creates.
        state.barrier = if is_new { journal.end_of_names() } else { journal.end() };
        let writer = (state.barrier > finished).then(Fenced::caller);
        state.barrier_writers.extend(writer.filter(|writer| !state.barrier_writers.contains(writer)));
        Ok(())
    }

    /// Waits until the changes that precede the file's writes are committed. If one is lost, dependent writes are
    /// discarded and the truncation epoch changes.
    pub(crate) async fn pass_barrier(&self) -> Result<(), FsError> {
        let barrier = self.state().barrier;
        self.shared.meta.delegations.flush_to(barrier).await
    }

    /// Adds data to the write buffer. The caller holds the gate and has taken the memory budget.
    pub(crate) fn buffer(self: &Arc<Self>, offset: u64, mut data: Source<'_>) -> Result<(), FsError> {
        let (mut ready, len) = (Vec::new(), data.len());
        {
            let mut state = self.state();
            self.order_write(&mut state).inspect_err(|_| self.shared.budget.give(len))?;
            state.grow(offset, offset + len as u64);
            let (layout, goes_to_chains) = (state.layout.clone(), state.is_on_chains());
            let pieces = match layout.pieces(offset, len as u64) {
                Ok(pieces) => pieces,
                Err(error) => {
                    self.shared.budget.give(len);
                    return Err(error.into());
                }
            };
            let mut grown = 0;
            for piece in pieces {
                let at = (piece.file_offset - offset) as usize;
                let buffer = state.chunks.entry(piece.index).or_default();
                let before = buffer.dirty.bytes();
                let range = at..at + piece.len as usize;
                // The last piece keeps the memory, because a sequential writer's next write continues that piece.
                let part = match &mut data {
                    Source::Owned(memory) if range.end == len => {
                        memory.narrow(range);
                        std::mem::take(&mut data)
                    }
                    data => Source::Borrowed(&data[range]),
                };
                buffer.dirty.insert(piece.chunk_offset, part);
                grown += buffer.dirty.bytes() - before;
                let full = piece.chunk_offset + piece.len == layout.chunk_bytes();
                if buffer.inflight.is_none()
                    && goes_to_chains
                    && (full || buffer.dirty.longest() >= WRITE_UNIT)
                {
                    ready.push(piece.index);
                }
                state.forget_blocks(&piece);
            }
            self.shared.budget.give(len - grown);
            state.mark_modified();
        }
        self.shared.buffers(self);
        for index in ready {
            let inode = self.clone();
            self.shared.runtime.spawn(async move { inode.send_chunk(index, true).await });
        }
        Ok(())
    }

    /// Writes back what is dirty in chunk `index` at the time of the call. Failures are recorded on
    /// the inode.
    pub(crate) async fn flush_chunk(&self, index: u32) {
        self.send_chunk(index, false).await;
    }

    /// With `follow`, it continues while a writer keeps filling the chunk, because no other
    /// writeback would start.
    async fn send_chunk(&self, index: u32, follow: bool) {
        self.wait_for_cancelled_writes().await;
        let mut needed = None;
        loop {
            let changed = self.changed.notified();
            let work = {
                let mut state = self.state();
                if !state.is_on_chains() {
                    return;
                }
                let chunk = state.chunk(index);
                let chain = state.layout.chain_of(index);
                let chunk_bytes = state.layout.chunk_bytes();
                let State { chunks, reads, .. } = &mut *state;
                let Some(buffer) = chunks.get_mut(&index) else { return };
                let needed = *needed.get_or_insert(buffer.started + u64::from(!buffer.dirty.is_empty()));
                if buffer.completed >= needed {
                    return;
                }
                if buffer.inflight.is_some() {
                    None
                } else {
                    buffer.dirty.freeze();
                    let extents = Arc::new(std::mem::take(&mut buffer.dirty));
                    let start = u64::from(index) * u64::from(chunk_bytes);
                    for (at, bytes) in extents.iter() {
                        let from = start + u64::from(at);
                        reads.note_write(from, from + bytes.len() as u64);
                    }
                    buffer.inflight = Some(extents.clone());
                    buffer.started += 1;
                    let template = Update::new(UpdateKind::Write, chunk, chain, chunk_bytes);
                    Some((extents, template, state.truncate_epoch))
                }
            };
            let Some((extents, template, truncate_epoch)) = work else {
                changed.await;
                continue;
            };
            let inode = self.this.upgrade().expect("the caller holds the inode");
            let writeback = Box::pin(async move {
                inode.send(&extents, template, truncate_epoch).await;
                inode.end_writeback(index, extents.bytes())
            });
            if let Some(next) = self.complete_writeback(writeback).await.filter(|_| follow) {
                needed = Some(next);
            }
        }
    }

    /// Frees a chunk's bytes in flight. Returns the number of its next writeback, if that is due.
    fn end_writeback(&self, index: u32, bytes: usize) -> Option<u64> {
        let (mut state, mut next) = (self.state(), None);
        // Invalidate read-ahead before the bytes leave the buffer: see `blocks`.
        state.forget_chunk(index);
        if let Some(buffer) = state.chunks.get_mut(&index) {
            buffer.inflight = None;
            buffer.completed += 1;
            next = (buffer.dirty.longest() >= WRITE_UNIT).then_some(buffer.started + 1);
            if buffer.dirty.is_empty() {
                state.chunks.remove(&index);
            }
        }
        drop(state);
        self.shared.budget.give(bytes);
        self.changed.notify_waiters();
        next
    }

    /// Updates a chunk while the client is active. An expired client must pause, because others may
    /// change the file. The update resumes if the file is unchanged when the client is active
    /// again.
    pub(crate) async fn update(
        &self,
        update: Update,
        payload: Option<Buf>,
        truncate_epoch: u64,
    ) -> Result<(), FsError> {
        let leases = &self.shared.leases;
        self.pass_barrier().await?;
        loop {
            self.shared.wait_active().await?;
            {
                let state = self.state();
                // The file was cloned meanwhile. A clone waits for writes in flight, unless this
                // client had expired.
                let is_shared = state.shares.find(update.chunk.index).is_some();
                if state.truncate_epoch != truncate_epoch || is_shared {
                    drop(state);
                    return Err(self.lost_writes_error());
                }
            }
            tokio::select! {
                // After a pause, a retry must not get ahead of the expiry.
                biased;
                () = leases.expired() => {}
                result = self.shared.io.update(update, payload.clone()) => return result.map(drop),
            }
        }
    }

    /// Writes data to a chunk, unless that would replace lost data with zeros.
    async fn write(&self, mut update: Update, payload: Buf, truncate_epoch: u64) -> Result<(), FsError> {
        let chunk_start = u64::from(update.chunk.index) * u64::from(update.chunk_bytes);
        let offset = chunk_start + u64::from(update.offset);
        update.expected_length = (self.state().required(chunk_start..offset) - chunk_start) as u32;
        match self.store(update, payload, truncate_epoch).await {
            Err(error) if error.kind() == ErrorKind::NotFound && update.expected_length > 0 => {
                return Err(
                    self.data_lost("write", &Miss { chunk: update.chunk, chain: update.chain, offset })
                );
            }
            stored => stored?,
        }
        let mut state = self.state();
        if state.truncate_epoch == truncate_epoch {
            state.note_filled(chunk_start, offset + u64::from(update.length));
        }
        Ok(())
    }

    /// As [`OpenInode::update`], for data. On full disks it waits for the space of files that were just deleted.
    async fn store(&self, update: Update, payload: Buf, truncate_epoch: u64) -> Result<(), FsError> {
        let mut first_refusal = None;
        loop {
            let result = self.store_in_pieces(update, &payload, truncate_epoch).await;
            if !is_full(&result) || !self.wait_for_space(*first_refusal.get_or_insert_with(clock::now)).await
            {
                let Err(error) = result else { return result };
                return Err(
                    Box::pin(self.shared.full_disk.explain(&self.shared.meta.connection, error)).await
                );
            }
        }
    }

    /// One attempt of [`OpenInode::store`]. A full disk still accepts small overwrites. So a
    /// refused write inside the file is retried serially, in ever smaller pieces.
    async fn store_in_pieces(
        &self,
        update: Update,
        payload: &Buf,
        truncate_epoch: u64,
    ) -> Result<(), FsError> {
        let result = self.update(update, Some(payload.clone()), truncate_epoch).await;
        let start = u64::from(update.chunk.index) * u64::from(update.chunk_bytes) + u64::from(update.offset);
        if !is_full(&result) || start >= self.state().attr.length {
            return result;
        }
        let _exclusive = self.shared.overwriting.lock().await;
        let (mut done, mut max_length) = (0, update.length);
        while done < update.length {
            let piece = Update {
                offset: update.offset + done,
                length: max_length.min(update.length - done),
                ..update
            };
            let bytes = payload.slice(done as usize..(done + piece.length) as usize);
            match self.update(piece, Some(bytes), truncate_epoch).await {
                Ok(()) => done += piece.length,
                refused if is_full(&refused) && max_length > MIN_PIECE_BYTES => {
                    max_length = (max_length / 2).max(MIN_PIECE_BYTES)
                }
                failed => return failed,
            }
        }
        Ok(())
    }

    pub(crate) fn lost_writes_error(&self) -> FsError {
        FsError::invalid(
            ErrorKind::Internal,
            format!(
                "unsynced writes to inode {} were lost: another node changed the file while this \
                 client was unreachable",
                self.id
            ),
        )
    }

    async fn send(&self, extents: &Extents, template: Update, truncate_epoch: u64) {
        let io = &self.shared.io;
        let start = u64::from(template.chunk.index) * u64::from(template.chunk_bytes);
        let mut sends: Vec<BoxFuture<'_, _>> = Vec::new();
        for (offset, bytes) in extents.iter() {
            sends.push(Box::pin(async move {
                let payload = match extents.payload(offset) {
                    Some(payload) => payload,
                    None => io.payload(bytes).await,
                };
                let update = Update { offset, length: bytes.len() as u32, ..template };
                let result = self.write(update, payload, truncate_epoch).await;
                let (start, end) =
                    (start + u64::from(offset), start + u64::from(offset) + bytes.len() as u64);
                (start, end, result)
            }));
        }
        for (start, end, result) in all(sends).await {
            match result {
                Ok(_) => {
                    let mut state = self.state();
                    // Otherwise the file was truncated since.
                    if state.truncate_epoch == truncate_epoch {
                        state.stored(end);
                    }
                }
                Err(error) => {
                    self.state().write_failed(start, end);
                    self.record(error);
                }
            }
        }
    }

    /// Writes back all data that are dirty at the time of the call. Returns true if they stay
    /// buffered because they are inline and travel with the attributes. If the file is no longer
    /// inline at that commit, the caller must flush again.
    pub(crate) async fn flush_data(&self) -> bool {
        self.wait_for_cancelled_writes().await;
        let (dirty, length, truncate_epoch) = {
            let state = self.state();
            if !state.is_on_chains() {
                return state.has_unsent() || state.lifecycle.is_pending();
            }
            (state.chunks.keys().copied().collect::<Vec<u32>>(), state.length(), state.truncate_epoch)
        };
        self.flush_chunks(dirty.into_iter()).await;
        let mut state = self.state();
        if state.truncate_epoch == truncate_epoch {
            state.mark_durable(length);
        }
        false
    }

    /// Writes back the dirty data of a range.
    pub(crate) async fn flush_range(&self, offset: u64, len: u64) -> Result<(), FsError> {
        let pieces: Vec<Piece> = self.state().layout.pieces(offset, len)?.collect();
        cancellable(self.flush_chunks(pieces.iter().map(|piece| piece.index))).await
    }

    /// Writes back a range that is about to be read. With several writers, only storage knows which
    /// write came last.
    pub(crate) async fn flush_read(&self, offset: u64, len: usize) -> Result<(), FsError> {
        let (is_dirty, length) = {
            let state = self.state();
            (!state.chunks.is_empty(), state.length())
        };
        let end = offset.saturating_add(len as u64).min(length);
        if !is_dirty || offset >= end {
            return Ok(());
        }
        if self.state().is_on_chains() {
            self.flush_range(offset, end - offset).await
        } else {
            self.flush().await
        }
    }

    async fn flush_chunks(&self, indices: impl Iterator<Item = u32>) {
        let flushes = indices.map(|index| self.flush_chunk(index).boxed()).collect();
        all(flushes).await;
    }

    /// Writes without buffering, for `O_DIRECT` and `O_SYNC`. The caller holds the gate.
    pub(crate) async fn write_through(
        self: &Arc<Self>,
        offset: u64,
        data: &Source<'_>,
    ) -> Result<(), FsError> {
        let pieces: Vec<Piece> = self.state().layout.pieces(offset, data.len() as u64)?.collect();
        let mut sends: Vec<BoxFuture<'_, _>> = Vec::with_capacity(pieces.len());
        for piece in &pieces {
            let send = async move {
                let begun = self.begin_piece(piece, data, (piece.file_offset - offset) as usize).await?;
                let (inode, piece, epoch) = (self.clone(), *piece, begun.truncate_epoch);
                let range = piece.file_offset..piece.file_offset + u64::from(piece.len);
                let write = Box::pin(async move { inode.send_piece(&piece, begun).await });
                self.run_to_completion(range, epoch, write).await
            };
            sends.push(Box::pin(send.map(move |sent| (piece, sent))));
        }
        let mut result = Ok(());
        for (piece, sent) in all(sends).await {
            if let Err(error) = sent {
                self.state().write_failed(piece.file_offset, piece.file_offset + u64::from(piece.len));
                result = Err(error);
            }
        }
        result?;
        self.state().extended(offset, offset + data.len() as u64);
        Ok(())
    }

    pub(crate) async fn write_piece(
        &self,
        piece: &Piece,
        data: &Source<'_>,
        from: usize,
    ) -> Result<(), FsError> {
        self.send_piece(piece, self.begin_piece(piece, data, from).await?).await
    }

    async fn begin_piece(
        &self,
        piece: &Piece,
        data: &Source<'_>,
        from: usize,
    ) -> Result<PieceWrite, FsError> {
        // Before any wait, so that a fence in the meantime voids this write.
        let truncate_epoch = self.state().truncate_epoch;
        // Older buffered bytes of this chunk must not overwrite these later.
        self.flush_chunk(piece.index).await;
        let io = &self.shared.io;
        let range = from..from + piece.len as usize;
        let payload = match data {
            Source::Pooled(data) => data.slice(range),
            data => io.payload(&data[range]).await,
        };
        let mut state = self.state();
        self.order_write(&mut state)?;
        state.forget_blocks(piece);
        state.reads.note_write(piece.file_offset, piece.file_offset + u64::from(piece.len));
        Ok(PieceWrite { update: state.update_of(UpdateKind::Write, piece), payload, truncate_epoch })
    }

    async fn send_piece(&self, piece: &Piece, write: PieceWrite) -> Result<(), FsError> {
        let result = self.write(write.update, write.payload, write.truncate_epoch).await;
        self.state().forget_blocks(piece);
        result
    }
}
