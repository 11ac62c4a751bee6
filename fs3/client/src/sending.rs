//! How what is written to an open file gets to its chains: through the buffer, chunk by chunk, or past it.

use crate::FsError;
use crate::chunkio::Update;
use crate::extents::Extents;
use crate::inode::OpenInode;
use crate::lease;
use crate::missing::Miss;
use crate::parallel::all;
use crate::state::State;
use firefly_net::Buf;
use firefly_proto::storage::UpdateKind;
use firefly_types::ErrorKind;
use fs3_core::layout::Piece;
use futures::future::BoxFuture;
use std::ops::Deref;
use std::sync::Arc;

/// A range of this many bytes is written in the background without waiting for more.
const WRITE_UNIT: usize = 1 << 20;

/// A block of the storage servers.
const LEAST_PIECE: u32 = 4096;

/// What is written past the buffer.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    /// The caller's memory, which may change as soon as the call ends: copied.
    Lent(&'a [u8]),
    /// Payload memory, which nobody changes: sent from where it lies.
    Kept(&'a Buf),
}

impl Source<'_> {
    pub(crate) fn is_kept(&self) -> bool {
        matches!(self, Self::Kept(_))
    }
}

impl Deref for Source<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Lent(bytes) => bytes,
            Self::Kept(buf) => buf,
        }
    }
}

impl OpenInode {
    /// Puts bytes for which the budget was taken into the buffer. The caller holds the gate.
    pub(crate) fn buffer(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<(), FsError> {
        let mut ready = Vec::new();
        {
            let mut state = self.state();
            state.grow(offset, offset + data.len() as u64);
            let (layout, goes_to_chains) = (state.layout.clone(), state.is_on_chains());
            let pieces = match layout.pieces(offset, data.len() as u64) {
                Ok(pieces) => pieces,
                Err(error) => {
                    self.shared.budget.give(data.len());
                    return Err(error.into());
                }
            };
            let mut grown = 0;
            for piece in pieces {
                let at = (piece.file_offset - offset) as usize;
                let buffer = state.chunks.entry(piece.index).or_default();
                let before = buffer.dirty.bytes();
                buffer.dirty.insert(piece.chunk_offset, &data[at..at + piece.len as usize]);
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
            self.shared.budget.give(data.len() - grown);
            state.touched();
        }
        self.shared.buffers(self);
        for index in ready {
            let inode = self.clone();
            self.shared.runtime.spawn(async move { inode.send_chunk(index, true).await });
        }
        Ok(())
    }

    /// Sends what waits for chunk `index` at the time of the call. Failures go to the record.
    pub(crate) async fn flush_chunk(&self, index: u32) {
        self.send_chunk(index, false).await;
    }

    /// `follow`: goes on while a writer keeps filling the chunk, since nobody else would start.
    async fn send_chunk(&self, index: u32, follow: bool) {
        let mut needed = None;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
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
                    let extents = Arc::new(std::mem::take(&mut buffer.dirty));
                    let start = u64::from(index) * u64::from(chunk_bytes);
                    for (at, bytes) in extents.iter() {
                        let from = start + u64::from(at);
                        reads.overtake(from, from + bytes.len() as u64);
                    }
                    buffer.inflight = Some(extents.clone());
                    buffer.started += 1;
                    let template = Update::new(UpdateKind::Write, chunk, chain, chunk_bytes);
                    Some((extents, template, state.era))
                }
            };
            let Some((extents, template, era)) = work else {
                changed.await;
                continue;
            };
            self.send(&extents, template, era).await;
            {
                let mut state = self.state();
                // Before the bytes leave the buffer: see `blocks`.
                state.forget_chunk(index);
                if let Some(buffer) = state.chunks.get_mut(&index) {
                    buffer.inflight = None;
                    buffer.completed += 1;
                    if follow && buffer.dirty.longest() >= WRITE_UNIT {
                        needed = Some(buffer.started + 1);
                    }
                    if buffer.dirty.is_empty() {
                        state.chunks.remove(&index);
                    }
                }
            }
            self.shared.budget.give(extents.bytes());
            self.changed.notify_waiters();
        }
    }

    /// Changes the file's data on storage, as long as the server counts on this client. Whoever falls silent stops: others
    /// may change the file next. If they have not done so by the time that the server hears of us again, we go on.
    pub(crate) async fn update(&self, update: Update, payload: Option<Buf>, era: u64) -> Result<(), FsError> {
        let leases = &self.shared.leases;
        loop {
            leases.present().await?;
            {
                let state = self.state();
                // It was cloned since. That waits for what is on its way, unless this client did not answer.
                let is_shared = state.shares.find(update.chunk.index).is_some();
                if state.era != era || is_shared {
                    drop(state);
                    return Err(self.lost_to_others());
                }
            }
            tokio::select! {
                result = self.shared.io.update(update, payload.clone()) => return result.map(drop),
                () = leases.lapsed() => {}
            }
        }
    }

    /// Writes data to a chunk, unless that would put zeros in the place of data that the chunk has lost.
    async fn write(&self, mut update: Update, payload: Buf, era: u64) -> Result<(), FsError> {
        let chunk_start = u64::from(update.chunk.index) * u64::from(update.chunk_bytes);
        let offset = chunk_start + u64::from(update.offset);
        // Without recalls, this client does not learn of truncations in time.
        if !self.shared.leases.is_old() {
            update.expected_length = (self.state().required(chunk_start..offset) - chunk_start) as u32;
        }
        match self.store(update, payload, era).await {
            Err(error) if error.kind() == ErrorKind::NotFound && update.expected_length > 0 => {
                return Err(
                    self.data_lost("write", &Miss { chunk: update.chunk, chain: update.chain, offset })
                );
            }
            stored => stored?,
        }
        let mut state = self.state();
        if state.era == era {
            state.note_filled(chunk_start, offset + u64::from(update.length));
        }
        Ok(())
    }

    /// As [`OpenInode::update`], for data. On full disks it waits for the space of files that were just deleted.
    async fn store(&self, update: Update, payload: Buf, era: u64) -> Result<(), FsError> {
        let mut first_refusal = None;
        loop {
            let result = self.store_in_pieces(update, &payload, era).await;
            let is_full = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NoSpace);
            if !is_full || !self.shared.wait_for_space(*first_refusal.get_or_insert_with(lease::now)).await {
                return result;
            }
        }
    }

    /// One try of [`OpenInode::store`]. A full disk still takes what replaces other data, but only so much at a time: so
    /// what is refused within the file is sent again alone, in ever smaller pieces.
    async fn store_in_pieces(&self, update: Update, payload: &Buf, era: u64) -> Result<(), FsError> {
        let is_full =
            |result: &Result<(), FsError>| result.as_ref().is_err_and(|e| e.kind() == ErrorKind::NoSpace);
        let result = self.update(update, Some(payload.clone()), era).await;
        let start = u64::from(update.chunk.index) * u64::from(update.chunk_bytes) + u64::from(update.offset);
        if !is_full(&result) || start >= self.state().attr.length {
            return result;
        }
        let _alone = self.shared.overwriting.lock().await;
        let (mut done, mut most) = (0, update.length);
        while done < update.length {
            let piece =
                Update { offset: update.offset + done, length: most.min(update.length - done), ..update };
            let bytes = payload.slice(done as usize..(done + piece.length) as usize);
            match self.update(piece, Some(bytes), era).await {
                Ok(()) => done += piece.length,
                refused if is_full(&refused) && most > LEAST_PIECE => most = (most / 2).max(LEAST_PIECE),
                failed => return failed,
            }
        }
        Ok(())
    }

    pub(crate) fn lost_to_others(&self) -> FsError {
        FsError::invalid(
            ErrorKind::Internal,
            format!(
                "buffered writes to inode {} were lost: another node changed the file while this \
                 client was unreachable",
                self.id
            ),
        )
    }

    async fn send(&self, extents: &Extents, template: Update, era: u64) {
        let io = &self.shared.io;
        let start = u64::from(template.chunk.index) * u64::from(template.chunk_bytes);
        let mut sends: Vec<BoxFuture<'_, _>> = Vec::new();
        for (offset, bytes) in extents.iter() {
            sends.push(Box::pin(async move {
                let payload = io.payload(bytes).await;
                let update = Update { offset, length: bytes.len() as u32, ..template };
                let result = self.write(update, payload, era).await;
                let (start, end) =
                    (start + u64::from(offset), start + u64::from(offset) + bytes.len() as u64);
                (start, end, result)
            }));
        }
        for (start, end, result) in all(sends).await {
            match result {
                Ok(_) => {
                    let mut state = self.state();
                    // Otherwise it was data that somebody has cut since.
                    if state.era == era {
                        state.stored(end);
                    }
                }
                Err(error) => {
                    self.state().lost(start, end);
                    self.record(error);
                }
            }
        }
    }

    /// Sends everything that waits at the time of the call. True: not so, since the file is small, and its data go with its
    /// length. Should it be so no more when that is published, they are to be sent then.
    pub(crate) async fn flush_data(&self) -> bool {
        let (waiting, length, era) = {
            let state = self.state();
            if !state.is_on_chains() {
                return state.has_unsent() || state.birth.is_some();
            }
            (state.chunks.keys().copied().collect::<Vec<u32>>(), state.length(), state.era)
        };
        self.flush_chunks(waiting.into_iter()).await;
        let mut state = self.state();
        if state.era == era {
            state.whole(length);
        }
        false
    }

    /// Sends what waits of a part of the file.
    pub(crate) async fn flush_range(&self, offset: u64, len: u64) -> Result<(), FsError> {
        let pieces: Vec<Piece> = self.state().layout.pieces(offset, len)?.collect();
        self.flush_chunks(pieces.iter().map(|piece| piece.index)).await;
        Ok(())
    }

    /// Sends what waits of a part that is about to be read: others write the file, too, and only storage knows whose
    /// bytes came last.
    pub(crate) async fn flush_read(&self, offset: u64, len: usize) -> Result<(), FsError> {
        let (is_waiting, length) = {
            let state = self.state();
            (!state.chunks.is_empty(), state.length())
        };
        let end = offset.saturating_add(len as u64).min(length);
        if !is_waiting || offset >= end {
            return Ok(());
        }
        if self.state().is_on_chains() {
            self.flush_range(offset, end - offset).await
        } else {
            self.flush().await
        }
    }

    async fn flush_chunks(&self, indices: impl Iterator<Item = u32>) {
        let mut flushes: Vec<BoxFuture<'_, ()>> = Vec::new();
        for index in indices {
            flushes.push(Box::pin(self.flush_chunk(index)));
        }
        all(flushes).await;
    }

    /// Writes past the buffer, for O_DIRECT and O_SYNC. The caller holds the gate.
    pub(crate) async fn write_through(&self, offset: u64, data: Source<'_>) -> Result<(), FsError> {
        let pieces: Vec<Piece> = self.state().layout.pieces(offset, data.len() as u64)?.collect();
        let mut sends: Vec<BoxFuture<'_, _>> = Vec::with_capacity(pieces.len());
        for piece in &pieces {
            sends.push(Box::pin(self.write_piece(piece, data, (piece.file_offset - offset) as usize)));
        }
        let mut result = Ok(());
        for (piece, sent) in pieces.iter().zip(all(sends).await) {
            if let Err(error) = sent {
                self.state().lost(piece.file_offset, piece.file_offset + u64::from(piece.len));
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
        data: Source<'_>,
        from: usize,
    ) -> Result<(), FsError> {
        // Older bytes of this chunk must not land on these later.
        self.flush_chunk(piece.index).await;
        let io = &self.shared.io;
        let range = from..from + piece.len as usize;
        let payload = match data {
            Source::Kept(data) => data.slice(range),
            Source::Lent(data) => io.payload(&data[range]).await,
        };
        let (update, era) = {
            let mut state = self.state();
            state.forget_blocks(piece);
            state.reads.overtake(piece.file_offset, piece.file_offset + u64::from(piece.len));
            let update = Update {
                chunk: state.chunk(piece.index),
                chain: piece.chain,
                kind: UpdateKind::Write,
                offset: piece.chunk_offset,
                length: piece.len,
                chunk_bytes: state.layout.chunk_bytes(),
                expected_length: 0,
            };
            (update, state.era)
        };
        let result = self.write(update, payload, era).await;
        self.state().forget_blocks(piece);
        result
    }
}
