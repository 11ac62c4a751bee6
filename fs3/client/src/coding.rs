//! Erasure-coded data: normal and degraded reads, encoding, and rebuilding.

use crate::FsError;
use crate::chunk_client::ChunkClient;
use crate::chunkio::{ChunkIo, MOST_PATIENCE, ReadOutcome, Update, Wanted, What};
use crate::parallel::all;
use crate::retry::Retry;
use firefly_net::Buf;
use firefly_proto::meta::Inode;
use firefly_proto::storage::{ReadRequest, UpdateKind};
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind};
use fs3_core::coding::{CODED, Coded, Codings, Scheme, Shard, add, is_coded};
use fs3_core::layout::Layout;
use fs3_core::shares::Shares;
use fs3_core::sparse::HoleMap;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use std::sync::Arc;
use std::time::Duration;

/// A chunk that has not arrived by then is reconstructed. It exceeds a busy disk's latency, because
/// a degraded read costs several reads.
const DEGRADED_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Bytes of each chunk that are encoded per step.
const ENCODE_BYTES: u32 = 1 << 20;

/// Stripes that are written concurrently.
const MAX_CONCURRENT_STRIPES: usize = 4;

/// Repairs are aligned to the storage servers' checksum blocks.
const CHECKSUM_BLOCK: u32 = 4096;

/// The reason why a chunk of a stripe cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShardError {
    /// It is missing, or its server does not respond.
    Unavailable,
    /// Its data fail their checksum on disk.
    Corrupt,
}

/// One byte range in every chunk of a stripe.
#[derive(Clone, Copy)]
struct StripeRange {
    data: DataId,
    stripe: u32,
    offset: u32,
    length: u32,
}

impl StripeRange {
    /// The number of bytes that a chunk stores in this range.
    fn length_in(&self, shard: &Shard) -> u32 {
        shard.bytes.saturating_sub(self.offset).min(self.length)
    }
}

/// The placement of the file's erasure-coded data.
pub(crate) fn codings_of(attr: &Inode, shares: &Shares) -> Result<Codings, FsError> {
    let invalid = || FsError::protocol(&format!("inode {}", attr.inode_id), "invalid erasure coding layout");
    let mut codings = Codings::new();
    for coded in &attr.coded {
        let scheme = Scheme::new(coded.data_chunks, coded.parity_chunks).ok_or_else(invalid)?;
        let chains = coded.chains.iter().copied().map(ChainId).collect();
        let placement =
            Coded::new(scheme, coded.chunk_bytes, coded.first, coded.length, chains).ok_or_else(invalid)?;
        codings.insert(DataId(coded.data_id), Arc::new(placement));
    }
    let is_known = |data| !is_coded(data) || codings.contains_key(&data.0);
    if shares.iter().all(|share| is_known(share.data)) { Ok(codings) } else { Err(invalid()) }
}

impl Wanted {
    /// A read of a chunk range. `chain` is ignored for erasure-coded data.
    pub(crate) fn new(
        chunk: ChunkId,
        chain: ChainId,
        (offset, length): (u32, u32),
        coded: Option<Arc<Coded>>,
    ) -> Self {
        let chain = coded.as_ref().map_or(chain, |coded| shard_of(coded, chunk.index).chain);
        Self { chunk, chain, offset, length, coded }
    }

    /// Whether a reply has the expected length. Erasure-coded data have no holes, so a short reply
    /// means data loss.
    pub(crate) fn is_complete(&self, data: &Buf) -> bool {
        let expected = |coded: &Arc<Coded>| {
            shard_of(coded, self.chunk.index).bytes.saturating_sub(self.offset).min(self.length)
        };
        self.coded.as_ref().is_none_or(|coded| data.len() == expected(coded) as usize)
    }
}

fn shard_of(coded: &Coded, index: u32) -> Shard {
    let (stripe, position) = coded.find(index);
    coded.shard(stripe, position)
}

impl ChunkIo {
    /// [`ChunkIo::read`] for erasure-coded data.
    pub(crate) async fn read_coded(&self, wanted: &Wanted, coded: &Coded) -> Result<Buf, FsError> {
        let what = What { verb: "read", chunk: wanted.chunk, chain: wanted.chain };
        let (stripe, position) = coded.find(wanted.chunk.index);
        let part =
            StripeRange { data: wanted.chunk.data, stripe, offset: wanted.offset, length: wanted.length };
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        loop {
            let version = self.routing().current().version();
            let stored = self.read_shard(coded, part, position).await;
            if let Err(ShardError::Corrupt) = stored {
                self.repair(coded, part, position).await;
            }
            let found = match stored {
                Ok(bytes) => Some(bytes),
                Err(_) => self.reconstruct(coded, part, position).await,
            };
            if let Some(bytes) = found {
                retry.done();
                return Ok(bytes);
            }
            retry
                .again(stripe_unavailable(&what, coded), self.routing().wait_newer(version, MOST_PATIENCE))
                .await?;
        }
    }

    /// Reconstructs and rewrites the corrupt blocks of a chunk.
    async fn repair(&self, coded: &Coded, part: StripeRange, position: usize) {
        let shard = coded.shard(part.stripe, position);
        let offset = part.offset / CHECKSUM_BLOCK * CHECKSUM_BLOCK;
        let end = (part.offset + part.length_in(&shard)).next_multiple_of(CHECKSUM_BLOCK).min(shard.bytes);
        let part = StripeRange { offset, length: end - offset, ..part };
        if let Some(bytes) = self.reconstruct(coded, part, position).await {
            match self.write_shard(coded, part, shard, bytes).await {
                Ok(()) => {
                    tracing::info!(data = %part.data, chunk = shard.index, "repaired a corrupt erasure-coded chunk")
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot repair a corrupt erasure-coded chunk; reads reconstruct it from parity")
                }
            }
        }
    }

    /// Reads the range from one chunk of the stripe.
    async fn read_shard(&self, coded: &Coded, part: StripeRange, position: usize) -> Result<Buf, ShardError> {
        let shard = coded.shard(part.stripe, position);
        let length = part.length_in(&shard);
        if length == 0 {
            return Ok(self.empty().await);
        }
        let routing = self.routing().current();
        let (version, replica) = self.replica(&routing, shard.chain, 0).ok_or(ShardError::Unavailable)?;
        if self.is_suspect(replica.target) {
            return Err(ShardError::Unavailable);
        }
        let chunk = ChunkId { data: part.data, generation: CODED, index: shard.index };
        let wanted = Wanted { chunk, chain: shard.chain, offset: part.offset, length, coded: None };
        let context = Some(self.context((0, 0)));
        let request = ReadRequest { context, ..self.request(&wanted, version, replica) };
        let what = What { verb: "read", chunk, chain: shard.chain };
        let _permit = self.reads.acquire().await.expect("the semaphore is never closed");
        match tokio::time::timeout(DEGRADED_READ_TIMEOUT, self.read_once(&what, replica, &request)).await {
            Ok(Ok(ReadOutcome::Clean(data))) if data.len() == length as usize => return Ok(data),
            Ok(Ok(_)) => {}
            Ok(Err(error)) if error.kind() == ErrorKind::Corrupt => return Err(ShardError::Corrupt),
            Ok(Err(error)) => self.failed(replica.target, error.kind()),
            Err(_) => self.failed(replica.target, ErrorKind::Timeout),
        }
        Err(ShardError::Unavailable)
    }

    /// Reconstructs one chunk's range from the rest of the stripe. `None`: too many chunks are
    /// unavailable.
    async fn reconstruct(&self, coded: &Coded, part: StripeRange, position: usize) -> Option<Buf> {
        let (scheme, length) = (coded.scheme(), part.length_in(&coded.shard(part.stripe, position)));
        let part = StripeRange { length, ..part };
        let needed = scheme.data() as usize;
        let mut others = (0..scheme.width()).filter(|other| *other != position);
        let mut found: Vec<(usize, Buf)> = Vec::with_capacity(needed);
        while found.len() < needed {
            let mut reads: Vec<BoxFuture<'_, _>> = Vec::new();
            for other in others.by_ref().take(needed - found.len()) {
                reads.push(Box::pin(async move { (other, self.read_shard(coded, part, other).await) }));
            }
            if reads.is_empty() {
                return None;
            }
            found
                .extend(all(reads).await.into_iter().filter_map(|(other, bytes)| Some((other, bytes.ok()?))));
        }
        let from: Vec<usize> = found.iter().map(|(other, _)| *other).collect();
        let mut sum = vec![0; length as usize];
        for (factor, (_, bytes)) in scheme.coefficients(position, &from)?.into_iter().zip(&found) {
            add(&mut sum, factor, bytes);
        }
        Some(self.payload(&sum).await)
    }

    async fn write_shard(
        &self,
        coded: &Coded,
        part: StripeRange,
        shard: Shard,
        bytes: Buf,
    ) -> Result<(), FsError> {
        let update = Update {
            chunk: ChunkId { data: part.data, generation: CODED, index: shard.index },
            chain: shard.chain,
            kind: UpdateKind::Write,
            offset: part.offset,
            length: bytes.len() as u32,
            chunk_bytes: coded.chunk_bytes(),
            expected_length: 0,
        };
        self.update(update, Some(bytes)).await.map(drop)
    }
}

fn stripe_unavailable(what: &(dyn std::fmt::Display + Sync), coded: &Coded) -> FsError {
    let missing =
        format!("more than {} chunks of its erasure-coded stripe are unavailable", coded.scheme().parity());
    FsError::NoServer { what: what.to_string(), missing }
}

impl ChunkClient {
    /// Encodes a file's immutable chunks as stripes with parity. Returns when they are durable.
    pub async fn encode(
        &self,
        from: &Shares,
        holes: &HoleMap,
        layout: &Layout,
        to: DataId,
        coded: &Coded,
    ) -> Result<(), FsError> {
        let stripes =
            coded.stripes().map(|stripe| self.encode_stripe(from, holes, layout, to, coded, stripe));
        stream::iter(stripes).buffer_unordered(MAX_CONCURRENT_STRIPES).try_collect().await
    }

    async fn encode_stripe(
        &self,
        from: &Shares,
        holes: &HoleMap,
        layout: &Layout,
        to: DataId,
        coded: &Coded,
        stripe: u32,
    ) -> Result<(), FsError> {
        let (scheme, io) = (coded.scheme(), &self.io);
        let shards: Vec<Shard> = (0..scheme.width()).map(|position| coded.shard(stripe, position)).collect();
        let (data, parity) = shards.split_at(scheme.data() as usize);
        let every: Vec<usize> = (0..data.len()).collect();
        for offset in (0..data[0].bytes).step_by(ENCODE_BYTES as usize) {
            let part = StripeRange { data: to, stripe, offset, length: ENCODE_BYTES };
            let mut pieces: Vec<Buf> =
                try_join_all(data.iter().map(|shard| self.read_source(from, holes, layout, part, shard)))
                    .await?;
            for (nth, shard) in parity.iter().enumerate() {
                let coefficients = scheme.coefficients(data.len() + nth, &every).unwrap_or_default();
                let mut sum = vec![0; part.length_in(shard) as usize];
                coefficients
                    .into_iter()
                    .zip(&pieces)
                    .for_each(|(factor, bytes)| add(&mut sum, factor, bytes));
                pieces.push(io.payload(&sum).await);
            }
            let stored = shards.iter().zip(pieces).filter(|(_, bytes)| !bytes.is_empty());
            try_join_all(stored.map(|(shard, bytes)| io.write_shard(coded, part, *shard, bytes))).await?;
        }
        Ok(())
    }

    /// Reads the range from one of the file's replicated chunks.
    async fn read_source(
        &self,
        from: &Shares,
        holes: &HoleMap,
        layout: &Layout,
        part: StripeRange,
        shard: &Shard,
    ) -> Result<Buf, FsError> {
        let (index, length) = (shard.index, part.length_in(shard));
        if length == 0 {
            return Ok(self.io.empty().await);
        }
        let invalid = || {
            FsError::protocol(&format!("chunk {index}"), "only shared, immutable data can be erasure-coded")
        };
        let (data, generation) = from.find(index).ok_or_else(invalid)?;
        let chunk = ChunkId { data, generation, index };
        let wanted = Wanted::new(chunk, layout.chain_of(index), (part.offset, length), None);
        let bytes = self.io.read(&wanted).await?;
        if bytes.len() == length as usize {
            return Ok(bytes);
        }
        let start = u64::from(index) * u64::from(layout.chunk_bytes()) + u64::from(part.offset);
        if holes.required(start..start + u64::from(length)) > start + bytes.len() as u64 {
            // Encoding zeros would hide the loss permanently.
            let message = format!(
                "cannot erasure-code chunk {chunk}: its data are missing on chain {}; run `ff fs fsck` to list the \
                 damaged files",
                wanted.chain
            );
            return Err(FsError::invalid(ErrorKind::Corrupt, message));
        }
        // Trailing zeros of a chunk may be absent on storage.
        let mut whole = vec![0; length as usize];
        whole[..bytes.len()].copy_from_slice(&bytes);
        Ok(self.io.payload(&whole).await)
    }

    /// Rebuilds the missing or corrupt erasure-coded chunks on one chain. Returns their number.
    /// Idempotent.
    pub async fn rebuild(&self, data: DataId, coded: &Coded, chain: ChainId) -> Result<u64, FsError> {
        let positions = coded
            .stripes()
            .flat_map(|stripe| (0..coded.scheme().width()).map(move |position| (stripe, position)));
        let on_chain = positions.filter(|(stripe, position)| {
            let shard = coded.shard(*stripe, *position);
            shard.chain == chain && shard.bytes > 0
        });
        let written = on_chain.map(|(stripe, position)| self.rebuild_shard(data, coded, stripe, position));
        let written = stream::iter(written).buffer_unordered(MAX_CONCURRENT_STRIPES);
        written.try_fold(0, |sum, is_new| async move { Ok(sum + u64::from(is_new)) }).await
    }

    async fn rebuild_shard(
        &self,
        data: DataId,
        coded: &Coded,
        stripe: u32,
        position: usize,
    ) -> Result<bool, FsError> {
        let (shard, mut is_new) = (coded.shard(stripe, position), false);
        for offset in (0..shard.bytes).step_by(ENCODE_BYTES as usize) {
            let part = StripeRange { data, stripe, offset, length: ENCODE_BYTES };
            if self.io.read_shard(coded, part, position).await.is_ok() {
                continue;
            }
            let what = format!("chunk {} of erasure-coded data {data}", shard.index);
            let bytes = self
                .io
                .reconstruct(coded, part, position)
                .await
                .ok_or_else(|| stripe_unavailable(&what, coded))?;
            self.io.write_shard(coded, part, shard, bytes).await?;
            is_new = true;
        }
        Ok(is_new)
    }
}
