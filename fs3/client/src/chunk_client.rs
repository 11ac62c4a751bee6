//! Chunk I/O without a namespace. The metadata server uses it to delete, copy, write, encode and rebuild data.

use crate::FsError;
use crate::chunkio::{ChunkIo, Update, Wanted};
use crate::discard::RemovedFiles;
use crate::options::ClientOptions;
use crate::routing::{RoutingCache, open_session};
use crate::stats::{ClientStats, Stats};
use crate::transport;
use firefly_control::Session;
use firefly_net::Identity;
use firefly_proto::storage::UpdateKind;
use firefly_types::{ChunkId, DataId, ErrorKind, Generation};
use fs3_core::coding::Coded;
use fs3_core::layout::Layout;
use fs3_core::shares::{Data, Share, Span};
use futures::stream::{self, StreamExt, TryStreamExt};
use std::sync::Arc;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Chunks that are copied or removed at one time.
const AT_ONCE: usize = 8;

/// A client of the storage servers only.
pub struct ChunkClient {
    pub(crate) io: ChunkIo,
    session: Arc<Session>,
    stats: Arc<Stats>,
    _stop: DropGuard,
}

impl ChunkClient {
    /// Connects to the cluster whose manager is at `manager` ("http://ip:port" or "ip:port").
    pub async fn connect(manager: &str, identity: Identity) -> Result<Self, FsError> {
        let options = ClientOptions::new(manager, identity);
        Self::connect_through(transport::connect(&options)?, options).await
    }

    /// As [`ChunkClient::connect`], over any transport.
    pub async fn connect_through(
        net: Arc<dyn transport::Transport>,
        options: ClientOptions,
    ) -> Result<Self, FsError> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let stats = Arc::new(Stats::default());
        let routing = RoutingCache::start(net.manager(), stats.clone(), stop.clone()).await?;
        let session =
            open_session(net.manager(), &routing, &options.description, options.attempt, stop).await?;
        let io = ChunkIo::new(&options, net, routing, session.clone(), stats.clone());
        Ok(Self { io, session, stats, _stop: guard })
    }

    /// Removes every chunk of `data_id`'s `generation` with index >= `from_index`, on every chain
    /// of its layout. Safe to repeat. Returns how many chunks it removed. Nobody may write that generation
    /// again: a late copy of a request would remove what was written.
    pub async fn remove_range(
        &self,
        data_id: DataId,
        generation: Generation,
        layout: &Layout,
        from_index: u32,
    ) -> Result<u64, FsError> {
        let behind = layout.chunk_count(layout.max_length());
        self.io.remove_chunks((data_id, generation), layout, from_index.into()..behind, true).await
    }

    /// Removes every chunk of files that nobody writes again, many in one call to each chain. Safe to repeat.
    pub async fn remove_files(&self, files: &[(DataId, Generation, Layout)]) -> RemovedFiles {
        self.io.remove_files(files).await
    }

    /// Removes all bytes of `data`'s `generation` from `from_length` on: the chunk in which that lies ends
    /// there, those behind it are gone. No late copy of a request cuts what is written after this has
    /// returned. Safe to repeat until then.
    pub async fn cut(
        &self,
        data: DataId,
        generation: Generation,
        layout: &Layout,
        from_length: u64,
    ) -> Result<(), FsError> {
        self.io.cut((data, generation), layout, from_length, layout.max_length()).await
    }

    /// Writes the beginning of `data`'s `generation`. Returns when it is durable.
    pub async fn write(
        &self,
        data: DataId,
        generation: Generation,
        layout: &Layout,
        bytes: &[u8],
    ) -> Result<(), FsError> {
        for piece in layout.pieces(0, bytes.len() as u64)? {
            let from = piece.file_offset as usize;
            let update = Update {
                chunk: ChunkId { data, generation, index: piece.index },
                chain: piece.chain,
                kind: UpdateKind::Write,
                offset: piece.chunk_offset,
                length: piece.len,
                chunk_bytes: layout.chunk_bytes(),
                expected_length: 0,
            };
            let payload = self.io.payload(&bytes[from..from + piece.len as usize]).await;
            self.io.update(update, Some(payload)).await?;
        }
        Ok(())
    }

    /// Copies chunks to `to`, with the same numbers and on the chains of `layout`, where they lie, too, unless they are `coded`.
    /// Returns when that is durable. Those that are not there are left out.
    pub async fn copy(
        &self,
        from: &Share,
        coded: Option<&Arc<Coded>>,
        to: Data,
        layout: &Layout,
    ) -> Result<(), FsError> {
        let copies = (from.span.0..=from.span.1).map(|index| async move {
            let chunk = |(data, generation): Data| ChunkId { data, generation, index };
            let (chain, chunk_bytes) = (layout.chain_of(index), layout.chunk_bytes());
            let wanted = Wanted::new(chunk(from.data), chain, (0, chunk_bytes), coded.cloned());
            let bytes = self.io.read(&wanted).await?;
            if bytes.is_empty() {
                return Ok(());
            }
            let write = Update::new(UpdateKind::Write, chunk(to), chain, chunk_bytes);
            let update = Update { length: bytes.len() as u32, ..write };
            self.io.update(update, Some(bytes)).await.map(drop)
        });
        stream::iter(copies).buffer_unordered(AT_ONCE).try_collect().await
    }

    /// Removes some chunks that nobody reads or writes again. Safe to repeat.
    pub async fn remove_some(&self, data: Data, span: Span, layout: &Layout) -> Result<(), FsError> {
        let removals = (span.0..=span.1).map(|index| async move {
            let (chain, chunk_bytes) = (layout.chain_of(index), layout.chunk_bytes());
            let chunk = ChunkId { data: data.0, generation: data.1, index };
            let update =
                Update { length: chunk_bytes, ..Update::new(UpdateKind::Remove, chunk, chain, chunk_bytes) };
            match self.io.update(update, None).await {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            }
        });
        stream::iter(removals).buffer_unordered(AT_ONCE).try_collect().await
    }

    /// Counters since the connection.
    pub fn stats(&self) -> ClientStats {
        self.stats.snapshot(0)
    }

    /// Ends the session.
    pub async fn close(self) {
        self.session.close().await;
    }
}
