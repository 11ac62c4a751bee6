//! Simulated chunk storage. It models only the guarantees of replication, which [`crate::run`] tests: an
//! update is applied once and is durable when acknowledged, and a read sees all acknowledged updates.

use super::bugs::Bug;
use super::counts::Counts;
use super::network::Network;
use super::time::elapsed;
use firefly_proto::methods::storage as method;
use firefly_proto::storage::*;
use firefly_types::{ChainId, ClientId, DataId, ErrorKind, Generation, WireError, lock};
use fs3_core::coding::{CODED, Coded};
use fs3_core::shares::{Data, Share, Shares, Span};
use fs3_core::sparse::HoleMap;
use fs3_core::target::payload_crc;
use fs3_meta::garbage::ChunkRemover;
use fs3_meta::schema::FileLayout;
use futures::future::BoxFuture;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The chains for replicated data.
pub(super) const CHAINS: [ChainId; 2] = [ChainId(1), ChainId(2)];

/// The chains for erasure-coded data.
pub(super) const GROUP: [ChainId; 3] = [ChainId(3), ChainId(4), ChainId(5)];

/// Chunks in a page of a listing: few, so that files change between two pages.
const LIST_PAGE: usize = 8;

/// Data, generation and index.
type Key = (u64, u32, u32);

#[derive(Default)]
struct Chunk {
    version: u64,
    bytes: Vec<u8>,
    /// Set only for chunks that a client has written.
    chain: u32,
}

/// The latest update in a client's session slot.
struct Slot {
    sequence: u64,
    answer: Result<Vec<u8>, WireError>,
}

#[derive(Default)]
struct State {
    chunks: BTreeMap<Key, Chunk>,
    /// Removed chunks that are still listed, by [`Bug::GhostListing`].
    ghosts: BTreeMap<Key, Chunk>,
    slots: BTreeMap<(u64, u32), Slot>,
    versions: u64,
    /// The terms of the clients that are metadata leaders, and the highest of them.
    leaders: BTreeMap<u64, u32>,
    term: u32,
    /// When each client's session was last revoked.
    revoked: BTreeMap<u64, Duration>,
}

/// All storage servers as one.
pub(super) struct Storage {
    network: Arc<Network>,
    state: Arc<Mutex<State>>,
    counts: Counts,
    bug: Option<Bug>,
}

/// A reply's message and payload.
pub(super) type RawReply = Result<(Vec<u8>, Vec<u8>), WireError>;

fn decode<M: Message + Default>(head: &[u8]) -> Result<M, WireError> {
    M::decode(head).map_err(|error| WireError::new(ErrorKind::InvalidArgument, error.to_string()))
}

fn key(chunk: Option<ChunkKey>) -> Key {
    let chunk = chunk.unwrap_or_default();
    (chunk.data_id, chunk.generation, chunk.index)
}

impl State {
    fn read(&self, request: &ReadRequest, bug: Option<Bug>) -> (ReadReply, Vec<u8>) {
        let zeros = (bug == Some(Bug::ZerosForMissing)).then(|| Chunk {
            version: 1,
            bytes: vec![0; (request.offset + request.length) as usize],
            chain: 0,
        });
        let Some(chunk) = self.chunks.get(&key(request.chunk)).or(zeros.as_ref()) else {
            return Default::default();
        };
        let from = (request.offset as usize).min(chunk.bytes.len());
        let to = (from + request.length as usize).min(chunk.bytes.len());
        let bytes = chunk.bytes[from..to].to_vec();
        let reply = ReadReply {
            version: chunk.version,
            chunk_length: chunk.bytes.len() as u32,
            crc32c: payload_crc(&bytes),
            dirty: false,
        };
        (reply, bytes)
    }

    /// A chunk's bytes. A missing erasure-coded chunk is reconstructed.
    fn chunk(&self, (data, generation): Data, index: u32, coded: Option<&Coded>) -> Option<Vec<u8>> {
        if let Some(chunk) = self.chunks.get(&(data.get(), generation.get(), index)) {
            return Some(chunk.bytes.clone());
        }
        let coded = coded?;
        let (stripe, lost) = coded.find(index);
        let others: Vec<usize> = (0..coded.scheme().width()).filter(|position| *position != lost).collect();
        let stored = |position: &usize| {
            let shard = coded.shard(stripe, *position);
            self.chunks.get(&(data.get(), generation.get(), shard.index)).map(|chunk| chunk.bytes.clone())
        };
        let bytes: Vec<Vec<u8>> =
            others.iter().map(|position| stored(position).unwrap_or_default()).collect();
        Some(sum(coded, stripe, lost, &others, &bytes))
    }

    fn update(&mut self, request: &UpdateRequest, payload: &[u8]) -> Result<UpdateReply, WireError> {
        let key = key(request.chunk);
        let (offset, length) = (request.offset as usize, request.length as usize);
        self.versions += 1;
        let version = self.versions;
        let stored = self.chunks.get(&key).map_or(0, |chunk| chunk.bytes.len() as u32);
        match request.kind() {
            UpdateKind::Write if stored < request.expected_length.min(request.offset) => {
                return Err(WireError::new(ErrorKind::NotFound, "the chunk is shorter than expected"));
            }
            UpdateKind::Remove => {
                self.chunks.remove(&key);
                return Ok(UpdateReply { version, chunk_length: 0 });
            }
            UpdateKind::Truncate | UpdateKind::Punch if !self.chunks.contains_key(&key) => {
                return Ok(UpdateReply { version: 0, chunk_length: 0 });
            }
            _ => {}
        }
        let chunk = self.chunks.entry(key).or_default();
        (chunk.version, chunk.chain) = (version, request.chain_id);
        match request.kind() {
            UpdateKind::Write => {
                let end = offset + payload.len();
                chunk.bytes.resize(chunk.bytes.len().max(end), 0);
                chunk.bytes[offset..end].copy_from_slice(payload);
            }
            UpdateKind::Truncate if stored < request.expected_length => chunk.bytes.truncate(length),
            UpdateKind::Truncate => chunk.bytes.resize(length, 0),
            UpdateKind::Punch => {
                let end = (offset + length).min(chunk.bytes.len());
                chunk.bytes[offset.min(end)..end].fill(0);
            }
            kind => return Err(WireError::new(ErrorKind::Unsupported, format!("{kind:?}"))),
        }
        Ok(UpdateReply { version, chunk_length: chunk.bytes.len() as u32 })
    }

    fn remove_from(&mut self, data: u64, generation: u32, first: u32) -> u64 {
        let before = self.chunks.len();
        self.chunks.retain(|(d, g, index), _| (*d, *g) != (data, generation) || *index < first);
        (before - self.chunks.len()) as u64
    }

    fn cut(&mut self, data: u64, generation: u32, chunk_bytes: u64, length: u64) {
        let (last, keep) = ((length / chunk_bytes) as u32, (length % chunk_bytes) as usize);
        if let Some(chunk) = self.chunks.get_mut(&(data, generation, last)) {
            chunk.bytes.truncate(keep);
        }
        self.remove_from(data, generation, last + u32::from(keep > 0));
    }

    fn last(&self, request: &QueryLastChunkRequest) -> QueryLastChunkReply {
        let of_file = |key: &Key| (key.0, key.1) == (request.data_id, request.generation);
        let chunks: Vec<_> = self.chunks.iter().filter(|(key, _)| of_file(key)).collect();
        let last = chunks.last().map(|(key, chunk)| (key.2, chunk.bytes.len() as u32));
        QueryLastChunkReply {
            exists: last.is_some(),
            index: last.unwrap_or_default().0,
            chunk_length: last.unwrap_or_default().1,
            chunks: chunks.len() as u64,
            bytes: chunks.iter().map(|(_, chunk)| chunk.bytes.len() as u64).sum(),
        }
    }

    /// The allocated ranges. A chunk counts as allocated up to its length.
    fn map(&self, request: &MapRequest) -> MapReply {
        let mut bounds: Vec<u64> = Vec::new();
        for nth in 0..request.count {
            let index = request.from_index + nth * request.stride;
            let Some(chunk) = self.chunks.get(&(request.data_id, request.generation, index)) else {
                continue;
            };
            let begin = u64::from(nth) * u64::from(request.chunk_bytes);
            match bounds.last_mut() {
                _ if chunk.bytes.is_empty() => {}
                Some(end) if *end == begin => *end += chunk.bytes.len() as u64,
                _ => bounds.extend([begin, begin + chunk.bytes.len() as u64]),
            }
        }
        MapReply { bounds, count: request.count }
    }

    /// A page of the chunks on a chain.
    fn list(&self, request: &ListChunksRequest, bug: Option<Bug>) -> ListChunksReply {
        let after = request.after.map(|after| key(Some(after)));
        let is_listed = |(key, chunk): &(&Key, &Chunk)| {
            let is_in_range = Some(**key) > after && request.last_data_id.is_none_or(|last| key.0 <= last);
            chunk.chain == request.chain_id && is_in_range && !(bug == Some(Bug::ShortListing) && key.2 == 1)
        };
        let listed: BTreeMap<_, _> = self.ghosts.iter().chain(&self.chunks).filter(is_listed).collect();
        let page = listed.iter().take(LIST_PAGE).map(|(key, chunk)| StoredChunk {
            data_id: key.0,
            generation: key.1,
            index: key.2,
            length: chunk.bytes.len() as u32,
            version: chunk.version,
            digest: Some(payload_crc(&chunk.bytes)),
            is_corrupt: false,
        });
        ListChunksReply { chunks: page.collect(), is_last: listed.len() <= LIST_PAGE }
    }

    /// Runs an update, unless it is a duplicate.
    fn deduplicate(
        &mut self,
        context: Option<RequestContext>,
        run: impl FnOnce(&mut Self) -> Result<Vec<u8>, WireError>,
    ) -> RawReply {
        let context = context.unwrap_or_default();
        if self.leaders.get(&context.client_id).is_some_and(|term| *term < self.term) {
            return Err(WireError::new(ErrorKind::Stale, "the session has ended"));
        }
        let slot = (context.client_id, context.channel);
        if let Some(last) = self.slots.get(&slot) {
            if context.sequence < last.sequence {
                return Err(WireError::new(ErrorKind::Stale, "a later update has superseded this one"));
            }
            if context.sequence == last.sequence {
                return last.answer.clone().map(|head| (head, Vec::new()));
            }
        }
        let answer = run(self);
        self.slots.insert(slot, Slot { sequence: context.sequence, answer: answer.clone() });
        answer.map(|head| (head, Vec::new()))
    }
}

/// Computes the chunk at `position` of a stripe from other chunks.
fn sum(coded: &Coded, stripe: u32, position: usize, from: &[usize], bytes: &[Vec<u8>]) -> Vec<u8> {
    let mut sum = vec![0; coded.shard(stripe, position).bytes as usize];
    let inputs: Vec<(usize, &[u8])> = from.iter().copied().zip(bytes.iter().map(Vec::as_slice)).collect();
    coded.scheme().compute(&inputs, &[position], &mut [&mut sum]).expect("these are enough");
    sum
}

impl Storage {
    /// Whether the request is an update of a session that was revoked after it was sent.
    pub(super) fn is_revoked(&self, method: u16, head: &[u8], sent: Duration) -> bool {
        let update = (method == method::UPDATE).then(|| decode::<UpdateRequest>(head).ok()).flatten();
        let client = update.and_then(|update| update.context).map(|context| context.client_id);
        client.is_some_and(|client| lock(&self.state).revoked.get(&client).is_some_and(|at| sent < *at))
    }

    pub(super) fn new(network: Arc<Network>, counts: Counts, bug: Option<Bug>) -> Arc<Self> {
        Arc::new(Self { network, state: Arc::default(), counts, bug })
    }

    /// Data id, generation and index of every stored chunk.
    pub(super) fn chunks(&self) -> Vec<Key> {
        lock(&self.state).chunks.keys().copied().collect()
    }

    /// A metadata leader has opened its session. The manager ends those of lower terms, as [`crate::run`] tests for jobs.
    pub(super) fn fence_leaders(&self, client: u64, term: u32) {
        let mut state = lock(&self.state);
        state.leaders.insert(client, term);
        state.term = state.term.max(term);
    }

    /// Handles a request after a random disk delay.
    pub(super) async fn handle(&self, number: u16, head: &[u8], payload: &[u8]) -> RawReply {
        tokio::time::sleep(self.network.delay()).await;
        let mut state = lock(&self.state);
        match number {
            method::READ => {
                let (reply, bytes) = state.read(&decode(head)?, self.bug);
                Ok((reply.encode_to_vec(), bytes))
            }
            method::READ_BATCH => {
                let request: ReadBatchRequest = decode(head)?;
                let (mut results, mut all) = (Vec::new(), Vec::new());
                for read in &request.reads {
                    let (reply, bytes) = state.read(read, self.bug);
                    all.extend(bytes);
                    results.push(ReadResult { reply: Some(reply), ..ReadResult::default() });
                }
                Ok((ReadBatchReply { results }.encode_to_vec(), all))
            }
            // Credit is unlimited. A question about an update makes the client send it again.
            method::ADMIT => {
                let reply = AdmitReply { state: AdmitState::Granted.into(), ..AdmitReply::default() };
                Ok((reply.encode_to_vec(), Vec::new()))
            }
            method::QUERY_LAST_CHUNK => Ok((state.last(&decode(head)?).encode_to_vec(), Vec::new())),
            method::MAP => Ok((state.map(&decode(head)?).encode_to_vec(), Vec::new())),
            method::UPDATE => {
                let mut request: UpdateRequest = decode(head)?;
                if self.bug == Some(Bug::FullHole) && request.kind() == UpdateKind::Punch {
                    request.length = 0;
                }
                if self.bug == Some(Bug::GhostListing) && request.kind() == UpdateKind::Remove {
                    let ghost = state.chunks.remove_entry(&key(request.chunk));
                    state.ghosts.extend(ghost);
                }
                state.deduplicate(request.context, |state| {
                    Ok(state.update(&request, payload)?.encode_to_vec())
                })
            }
            method::REMOVE_RANGE => {
                let request: RemoveRangeRequest = decode(head)?;
                state.deduplicate(request.context, |state| {
                    let removed = state.remove_from(request.data_id, request.generation, request.from_index);
                    Ok(RemoveRangeReply { removed: removed as u32, remaining: false }.encode_to_vec())
                })
            }
            method::REMOVE_FILES => {
                let mut files = decode::<RemoveFilesRequest>(head)?.files;
                files.retain(|file| self.bug != Some(Bug::LeakyRemoval) || file.generation != 1);
                let removed: u64 =
                    files.iter().map(|file| state.remove_from(file.data_id, file.generation, 0)).sum();
                let reply = RemoveFilesReply { removed: removed as u32, ..RemoveFilesReply::default() };
                Ok((reply.encode_to_vec(), Vec::new()))
            }
            method::LIST_CHUNKS => Ok((state.list(&decode(head)?, self.bug).encode_to_vec(), Vec::new())),
            _ => Err(WireError::new(ErrorKind::Unsupported, format!("method {number:#06x}"))),
        }
    }
}

/// Stands in for the metadata server's own storage client, whose requests arrive in order.
impl ChunkRemover for Storage {
    fn fence_client(&self, client: ClientId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            tokio::time::sleep(self.network.delay()).await;
            if self.bug != Some(Bug::UnfencedWriter) {
                lock(&self.state).revoked.insert(client.0, elapsed());
            }
            Ok(())
        })
    }

    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>> {
        Box::pin(async move {
            tokio::time::sleep(self.network.delay()).await;
            Ok(lock(&self.state).remove_from(data.get(), generation.get(), 0))
        })
    }

    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        let (data, generation, chunk_bytes) = (data.get(), generation.get(), u64::from(layout.chunk_bytes));
        Box::pin(async move {
            tokio::time::sleep(self.network.delay()).await;
            if self.bug == Some(Bug::LateCut) {
                let state = self.state.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    lock(&state).cut(data, generation, chunk_bytes, length);
                });
                return Ok(());
            }
            lock(&self.state).cut(data, generation, chunk_bytes, length);
            Ok(())
        })
    }

    fn copy<'a>(
        &'a self,
        from: &'a Share,
        coded: Option<&'a Arc<Coded>>,
        to: Data,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            for index in from.span.0..=from.span.1 {
                tokio::time::sleep(self.network.delay()).await;
                self.counts.add("chunks copied on write");
                let (mut state, key) = (lock(&self.state), |data: Data| (data.0.get(), data.1.get(), index));
                let coded = coded.map(Arc::as_ref);
                let Some(bytes) = state.chunk(from.data, index, coded) else { continue };
                match self.bug {
                    Some(Bug::LostCopy) => continue,
                    Some(Bug::SoleHolder) => drop(state.chunks.remove(&key(from.data))),
                    _ => {}
                }
                state.versions += 1;
                let version = state.versions;
                state.chunks.insert(key(to), Chunk { version, bytes, chain: 0 });
            }
            Ok(())
        })
    }

    /// One chunk of each stripe is lost immediately.
    fn encode<'a>(
        &'a self,
        from: &'a Shares,
        _holes: &'a HoleMap,
        _layout: &'a FileLayout,
        to: DataId,
        coded: &'a Coded,
        _slot: tokio::sync::SemaphorePermit<'a>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let data: Vec<usize> = (0..coded.scheme().data() as usize).collect();
            for stripe in coded.stripes() {
                tokio::time::sleep(self.network.delay()).await;
                self.counts.add("degraded stripes");
                let mut state = lock(&self.state);
                let bytes = |position: &usize| {
                    let shard = coded.shard(stripe, *position);
                    let chunk = from.find(shard.index).and_then(|data| state.chunk(data, shard.index, None));
                    let mut chunk = chunk.unwrap_or_default();
                    chunk.resize(shard.bytes as usize, 0);
                    chunk
                };
                let bytes: Vec<Vec<u8>> = data.iter().map(bytes).collect();
                let lost = (to.get() as usize + stripe as usize) % coded.scheme().width();
                for position in (0..coded.scheme().width()).filter(|position| *position != lost) {
                    let mut bytes = sum(coded, stripe, position, &data, &bytes);
                    if self.bug == Some(Bug::WrongParity) && position >= data.len() {
                        bytes.fill(0x5a);
                    }
                    state.versions += 1;
                    let (version, index) = (state.versions, coded.shard(stripe, position).index);
                    state.chunks.insert((to.get(), CODED.get(), index), Chunk { version, bytes, chain: 0 });
                }
            }
            Ok(())
        })
    }

    fn remove_some<'a>(
        &'a self,
        data: Data,
        span: Span,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            tokio::time::sleep(self.network.delay()).await;
            self.counts.add("unreferenced shared chunks");
            let (data, generation) = (data.0.get(), data.1.get());
            lock(&self.state).chunks.retain(|(d, g, index), _| {
                (*d, *g) != (data, generation) || !(span.0..=span.1).contains(index)
            });
            Ok(())
        })
    }

    fn write<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            tokio::time::sleep(self.network.delay()).await;
            self.counts.add("inline files moved to their chains");
            if self.bug == Some(Bug::LostMove) {
                return Ok(());
            }
            let mut state = lock(&self.state);
            state.versions += 1;
            let version = state.versions;
            for (index, part) in bytes.chunks(layout.chunk_bytes as usize).enumerate() {
                let chunk = Chunk { version, bytes: part.to_vec(), chain: 0 };
                let before = state.chunks.insert((data.get(), generation.get(), index as u32), chunk);
                assert!(before.is_none(), "an inline file already had chunks");
            }
            Ok(())
        })
    }
}
