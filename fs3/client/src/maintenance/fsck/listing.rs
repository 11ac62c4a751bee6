//! The chunk lists of all serving replicas, merged in the order of data ids. A target that fails is skipped and recorded.

use super::compare::Batch;
use super::report::{ChunkReplica, UncheckedTarget};
use super::rules::{Coverage, Stored};
use crate::FsError;
use crate::chunkio::{ChunkIo, ReadOutcome, Wanted, What, decode};
use crate::routing::Replica;
use firefly_net::Call;
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{ChunkKey, ListChunksReply, ListChunksRequest, ReadRequest, StoredChunk};
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, Generation, TargetId, lock};
use fs3_core::shares::Data;
use futures::future::BoxFuture;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long a target is retried while the routing table says that it serves. Longer than a failover.
const TARGET_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Chunks in the pages of all targets together, within the bounds of [`PAGE_CHUNKS`].
const BUFFERED_CHUNKS: usize = 1 << 19;
const PAGE_CHUNKS: RangeInclusive<usize> = 64..=1024;

/// The storage servers, as seen by one check.
pub(super) struct Storage<'a> {
    io: &'a ChunkIo,
    pub(super) skipped: Mutex<Skipped>,
}

#[derive(Default)]
pub(super) struct Skipped {
    pub(super) targets: BTreeMap<TargetId, UncheckedTarget>,
    pub(super) chains: BTreeSet<ChainId>,
    /// Addresses that timed out, and the error. They are not asked again, so that a server costs one timeout.
    servers: BTreeMap<String, String>,
}

impl<'a> Storage<'a> {
    pub(super) fn new(io: &'a ChunkIo) -> Self {
        let storage = Self { io, skipped: Mutex::default() };
        for chain in &io.routing().current().table().chains {
            let id = ChainId(chain.chain_id);
            for target in chain.targets.iter().copied().map(TargetId) {
                if let Err(reason) = storage.serving(id, target) {
                    storage.skip(id, target, reason);
                }
            }
        }
        storage
    }

    pub(super) fn all_chains(&self) -> BTreeSet<ChainId> {
        self.io.routing().current().table().chains.iter().map(|chain| ChainId(chain.chain_id)).collect()
    }

    pub(super) fn default_chunk_bytes(&self) -> u32 {
        self.io.routing().current().table().chunk_bytes
    }

    /// The chain's version and the target's address, or why the target is not asked.
    fn serving(&self, chain: ChainId, target: TargetId) -> Result<(u64, Replica), String> {
        let routing = self.io.routing().current();
        let found = routing.chain(chain).and_then(|chain| {
            Some((chain.version, chain.serving.iter().find(|replica| replica.target == target)?.clone()))
        });
        let (version, replica) = found.ok_or("the target is not serving")?;
        let failure = lock(&self.skipped).servers.get(&replica.address).cloned();
        failure.map_or(Ok((version, replica)), Err)
    }

    fn skip(&self, chain: ChainId, target: TargetId, reason: String) {
        let routing = self.io.routing().current();
        let info = routing.table().targets.iter().find(|info| info.target_id == target.get());
        let node_id = info.map_or(0, |info| info.node_id);
        lock(&self.skipped).targets.entry(target).or_insert(UncheckedTarget {
            target,
            chain,
            node_id,
            reason,
        });
    }

    /// One page of a target's chunks, or why the target is skipped.
    async fn page(&self, mut request: ListChunksRequest) -> Result<ListChunksReply, String> {
        let (what, deadline) = ("listing chunks", Instant::now() + TARGET_TIMEOUT);
        loop {
            let table = self.io.routing().current().version();
            let (chain_version, replica) =
                self.serving(ChainId(request.chain_id), TargetId(request.target_id))?;
            (request.context, request.chain_version) = (Some(self.io.context((0, 0))), chain_version);
            let (head, timeout) = (request.encode_to_vec().into(), TARGET_TIMEOUT);
            let call = Call { method: method::LIST_CHUNKS, head, send: None, recv: None, timeout };
            let error = match self.io.net().call(&replica.address, call).await {
                Ok(response) => return decode(&what, &response.head).map_err(|error| error.to_string()),
                Err(error) => FsError::call(&what, error),
            };
            if !error.kind().is_retryable() {
                return Err(error.to_string());
            }
            if Instant::now() >= deadline {
                if !matches!(error, FsError::Remote { .. }) {
                    lock(&self.skipped).servers.insert(replica.address, error.to_string());
                }
                return Err(error.to_string());
            }
            self.io.routing().wait_newer(table, RETRY_PAUSE).await;
        }
    }

    /// All replicas of one data id and generation on these chains.
    pub(super) async fn list(&self, data: Data, chains: BTreeSet<ChainId>) -> (Vec<Stored>, Coverage) {
        let mut listing = Listing::new(self, chains, data.0.get()..=data.0.get());
        // A batch ends between two data ids, so one batch has everything.
        let Some(Batch { mut stored, coverage, .. }) = listing.next().await else {
            return Default::default();
        };
        stored.retain(|replica| replica.data() == data);
        (stored, coverage)
    }

    /// Whether every listed replica answers a read of the chunk without reporting a pending update.
    pub(super) async fn is_idle(&self, chunk: ChunkId, chain: ChainId, coverage: &Coverage) -> bool {
        let (what, wanted) = (What { verb: "read", chunk, chain }, Wanted::new(chunk, chain, (0, 1), None));
        for target in coverage.get(&chain).into_iter().flatten() {
            let Ok((version, replica)) = self.serving(chain, *target) else { return false };
            let context = Some(self.io.context((0, 0)));
            let request = ReadRequest { context, ..self.io.request(&wanted, version, &replica) };
            match self.io.read_once(&what, &replica, &request).await {
                Ok(ReadOutcome::Dirty) => return false,
                Err(error) if error.kind() != ErrorKind::Corrupt => {
                    self.skip(chain, *target, error.to_string());
                    return false;
                }
                _ => {}
            }
        }
        true
    }
}

/// The position in one target's chunk list.
struct Cursor {
    chain: ChainId,
    target: TargetId,
    after: Option<ChunkKey>,
    buffer: VecDeque<Stored>,
    is_finished: bool,
    has_failed: bool,
}

impl Cursor {
    /// The first data id of which the target may have chunks that are not fetched yet.
    fn frontier(&self) -> Option<u64> {
        (!self.is_finished).then(|| self.after.map_or(0, |key| key.data_id))
    }

    async fn fetch(&mut self, storage: &Storage<'_>, last: u64, limit: usize) {
        let (chain, target) = (self.chain, self.target);
        let request = ListChunksRequest {
            chain_id: chain.get(),
            target_id: target.get(),
            after: self.after,
            last_data_id: Some(last),
            limit: limit as u32,
            ..Default::default()
        };
        let reply = match storage.page(request).await {
            Ok(reply) => reply,
            Err(reason) => {
                self.has_failed = true;
                return storage.skip(chain, target, reason);
            }
        };
        self.is_finished = reply.is_last || reply.chunks.last().is_none_or(|chunk| chunk.data_id > last);
        for found in reply.chunks.into_iter().take_while(|chunk| chunk.data_id <= last) {
            let (data_id, generation, index) = (found.data_id, found.generation, found.index);
            self.after = Some(ChunkKey { data_id, generation, index });
            let chunk = ChunkId { data: DataId(data_id), generation: Generation(generation), index };
            let StoredChunk { length, version, digest, is_corrupt, .. } = found;
            let state = ChunkReplica { length, version, digest, is_corrupt };
            self.buffer.push_back(Stored { chunk, chain, target, state });
        }
    }
}

/// The merged chunk lists of some chains, for a range of data ids.
pub(super) struct Listing<'a> {
    storage: &'a Storage<'a>,
    chains: BTreeSet<ChainId>,
    /// Those of `chains` that are not in the routing table.
    unknown_chains: Coverage,
    cursors: Vec<Cursor>,
    /// The data ids that no batch has covered yet; `None` after the last batch.
    rest: Option<(u64, u64)>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(
        storage: &'a Storage<'a>,
        chains: BTreeSet<ChainId>,
        range: RangeInclusive<u64>,
    ) -> Self {
        let routing = storage.io.routing().current();
        let before = range.start().checked_sub(1);
        let after = before.map(|data_id| ChunkKey { data_id, generation: u32::MAX, index: u32::MAX });
        let mut cursors = Vec::new();
        for &chain in &chains {
            for Replica { target, .. } in routing.chain(chain).into_iter().flat_map(|chain| &chain.serving) {
                let (target, buffer) = (*target, VecDeque::new());
                cursors.push(Cursor { chain, target, after, buffer, is_finished: false, has_failed: false });
            }
        }
        let unknown = chains.iter().filter(|chain| routing.chain(**chain).is_none());
        let unknown_chains = unknown.map(|chain| (*chain, Vec::new())).collect();
        Self { storage, chains, unknown_chains, cursors, rest: Some(range.into_inner()) }
    }

    pub(super) async fn next(&mut self) -> Option<Batch> {
        let (first, end) = self.rest?;
        let last = loop {
            self.fetch(first, end).await;
            match self.cursors.iter().filter_map(Cursor::frontier).min() {
                None => break end,
                Some(frontier) if frontier > first => break frontier - 1,
                Some(_) => {}
            }
        };
        self.rest = (last < end).then(|| (last + 1, end));
        let (mut stored, mut coverage) = (Vec::new(), self.unknown_chains.clone());
        for cursor in &mut self.cursors {
            let count = cursor.buffer.partition_point(|replica| replica.chunk.data.get() <= last);
            stored.extend(cursor.buffer.drain(..count));
            coverage.entry(cursor.chain).or_default().push(cursor.target);
        }
        // The stable sort merges the sorted runs of the targets.
        stored.sort();
        lock(&self.storage.skipped).chains.extend(self.chains.iter().filter(|c| !coverage.contains_key(c)));
        Some(Batch { stored, last: DataId(last), coverage })
    }

    /// Fetches a page of each target whose buffer is low or ends within the data id `first`.
    async fn fetch(&mut self, first: u64, last: u64) {
        let storage = self.storage;
        let limit =
            (BUFFERED_CHUNKS / self.cursors.len().max(1)).clamp(*PAGE_CHUNKS.start(), *PAGE_CHUNKS.end());
        let mut work: Vec<BoxFuture<'_, ()>> = Vec::new();
        for cursor in &mut self.cursors {
            if cursor.frontier().is_some_and(|frontier| frontier <= first || cursor.buffer.len() < limit / 2)
            {
                work.push(Box::pin(cursor.fetch(storage, last, limit)));
            }
        }
        crate::parallel::all(work).await;
        self.cursors.retain(|cursor| !cursor.has_failed);
    }
}
