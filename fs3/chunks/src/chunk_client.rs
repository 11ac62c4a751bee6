//! Chunk I/O without a namespace. The metadata server uses it to delete, copy, write, encode and rebuild data.

use crate::FsError;
use crate::chunkio::{ChunkIo, Update};
use crate::discard::RemovedFiles;
use crate::options::ClientOptions;
use crate::routing::{RoutingCache, open_session};
use crate::stats::{ClientStats, Stats};
use crate::{transport, witness};
use firefly_control::Session;
use firefly_net::Identity;
use firefly_proto::mgmtd::CloseSessionRequest;
use firefly_proto::storage::UpdateKind;
use firefly_types::{ChunkId, DataId, ErrorKind, Generation};
use fs3_core::coding::Coded;
use fs3_core::layout::Layout;
use fs3_core::shares::{Data, Share, Span};
use futures::stream::{FuturesUnordered, StreamExt};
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

/// Runs `updates`, a few at a time. After a failure none is started, but those in flight are awaited: an abandoned update
/// could overtake the caller's retry, and destroy what a client writes after that.
async fn run_all(
    updates: impl Iterator<Item = impl Future<Output = Result<(), FsError>>>,
) -> Result<(), FsError> {
    let (mut updates, mut in_flight, mut result) = (updates, FuturesUnordered::new(), Ok(()));
    loop {
        if result.is_ok() {
            in_flight.extend(updates.by_ref().take(AT_ONCE - in_flight.len()));
        }
        match in_flight.next().await {
            Some(done) => result = result.and(done),
            None => return result,
        }
    }
}

impl ChunkClient {
    /// The job id in [`ClientOptions::attempt`] that is reserved for metadata leaders. Their terms are its attempts.
    pub const LEADER_JOB: u64 = crate::chunkio::LEADER_JOB;

    /// Connects to the cluster whose manager is at `manager` ("http://ip:port" or "ip:port").
    pub async fn connect(manager: &str, identity: Identity) -> Result<Self, FsError> {
        let options = ClientOptions::new(manager, identity);
        Self::connect_through(transport::connect(&options)?, options).await
    }

    /// Connects the metadata leader of `term`. Returns once storage servers refuse the leaders of lower terms.
    pub async fn connect_as_leader(manager: &str, identity: Identity, term: u32) -> Result<Self, FsError> {
        let options =
            ClientOptions { attempt: (term, Self::LEADER_JOB), ..ClientOptions::new(manager, identity) };
        Self::connect_through(transport::connect(&options)?, options).await
    }

    /// Ends another client's session. Returns once storage servers refuse the requests that it has sent so far.
    pub async fn revoke_session(&self, client_id: u64) -> Result<(), FsError> {
        let request = CloseSessionRequest { client_id, session_epoch: 0, revoke: true };
        let revoked = self.session.manager().close_session(request).await;
        revoked.map_err(|error| FsError::Remote { what: format!("revoking client {client_id}"), error })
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
            open_session(net.manager(), &routing, &options.description, options.attempt, stop.clone())
                .await?;
        // With only two storage servers, the metadata leader's probes can tell which of them is faulty.
        witness::spawn(&*net, &routing, &session, options.attempt.1 == Self::LEADER_JOB, &stop);
        let io = ChunkIo::new(&options, net, routing, session.clone(), stats.clone());
        Ok(Self { io, session, stats, _stop: guard })
    }

    /// As [`ChunkIo::read`].
    pub async fn read(&self, wanted: &crate::chunkio::Wanted) -> Result<firefly_net::Buf, FsError> {
        self.io.read(wanted).await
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
        let copies = (from.span.0..=from.span.1).map(|index| {
            let chunk = |(data, generation): Data| ChunkId { data, generation, index };
            let copy = self.copy_chunk(chunk(from.data), coded, chunk(to), layout);
            self.io.unless_down(layout.chain_of(index), copy)
        });
        run_all(copies).await
    }

    /// Removes some chunks that nobody reads or writes again. Safe to repeat.
    pub async fn remove_some(&self, data: Data, span: Span, layout: &Layout) -> Result<(), FsError> {
        let removals = (span.0..=span.1).map(|index| async move {
            let (chain, chunk_bytes) = (layout.chain_of(index), layout.chunk_bytes());
            let chunk = ChunkId { data: data.0, generation: data.1, index };
            let update =
                Update { length: chunk_bytes, ..Update::new(UpdateKind::Remove, chunk, chain, chunk_bytes) };
            match self.io.unless_down(chain, self.io.update(update, None)).await {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            }
        });
        run_all(removals).await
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn a_failure_starts_no_further_update_and_awaits_those_in_flight() {
        let finished = &Cell::new(0);
        let update = |number: usize| async move {
            if number == 2 {
                return Err(FsError::invalid(ErrorKind::NoSpace, "the disk is full"));
            }
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            finished.set(finished.get() + 1);
            Ok(())
        };
        assert_eq!(run_all((0..100).map(update)).await.unwrap_err().kind(), ErrorKind::NoSpace);
        assert_eq!(finished.replace(0), AT_ONCE - 1);
        run_all((3..100).map(update)).await.unwrap();
        assert_eq!(finished.get(), 97);
    }
}
