//! Erasure-coded data: normal and degraded reads, encoding, and rebuilding.

use crate::FsError;
use crate::chunk_client::ChunkClient;
use crate::chunkio::{ChunkIo, MOST_PATIENCE, ReadOutcome, Update, Wanted, What, max_window};
use crate::latency::Kind;
use crate::parallel::all;
use crate::retry::Retry;
use crate::tasks::parse_chunk;
use firefly_net::{BUF_ALIGN, Buf};
use firefly_proto::meta::Inode;
use firefly_proto::storage::{ReadRequest, StripeSource, UpdateKind};
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, lock};
use fs3_core::coding::{CODED, Coded, Codings, Scheme, Shard, is_coded};
use fs3_core::shares::Shares;
use futures::future::{BoxFuture, try_join_all};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A chunk that has not arrived by then is reconstructed. It exceeds a busy disk's latency, because
/// a degraded read costs several reads.
const DEGRADED_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The check for a lost stripe reads all its chunks, so most retries skip it.
const ATTEMPTS_PER_LOSS_CHECK: u32 = 8;

/// Bytes of each chunk that are encoded per step.
const ENCODE_BYTES: u32 = 1 << 20;

/// Repairs are aligned to the storage servers' checksum blocks.
const CHECKSUM_BLOCK: u32 = 4096;

/// The reason why a chunk of a stripe cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShardError {
    /// Its server does not respond.
    Unavailable,
    /// Its server does not have it.
    Missing,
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
pub fn codings_of(attr: &Inode, shares: &Shares) -> Result<Codings, FsError> {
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
    pub fn new(
        chunk: ChunkId,
        chain: ChainId,
        (offset, length): (u32, u32),
        coded: Option<Arc<Coded>>,
    ) -> Self {
        let chain = coded.as_ref().map_or(chain, |coded| shard_of(coded, chunk.index).chain);
        Self { chunk, chain, offset, length, coded, is_deferrable: false }
    }

    /// The same read, with [`Wanted::is_deferrable`].
    pub fn deferrable(self) -> Self {
        Self { is_deferrable: true, ..self }
    }

    /// Whether a reply has the expected length. Erasure-coded data have no holes, so a short reply
    /// means data loss.
    pub(crate) fn is_complete(&self, len: usize) -> bool {
        let expected = |coded: &Arc<Coded>| {
            shard_of(coded, self.chunk.index).bytes.saturating_sub(self.offset).min(self.length)
        };
        self.coded.as_ref().is_none_or(|coded| len == expected(coded) as usize)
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
            let stored = self.read_or_reconstruct(coded, part, position).await;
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
            if (retry.attempts() + 1).is_multiple_of(ATTEMPTS_PER_LOSS_CHECK)
                && self.is_lost(coded, part).await
            {
                let message = format!(
                    "{what}: more than {} chunks of its erasure-coded stripe are missing or corrupt; `ff fs damage` \
                     lists the damaged files",
                    coded.scheme().parity()
                );
                return Err(FsError::invalid(ErrorKind::Corrupt, message));
            }
            if wanted.is_deferrable && retry.may_wait_long() {
                return Err(self.nobody_serves(&what, wanted.chain));
            }
            retry
                .again(stripe_unavailable(&what, coded), self.routing().wait_newer(version, MOST_PATIENCE))
                .await?;
        }
    }

    /// Whether the range would stay unreadable even if all servers returned.
    async fn is_lost(&self, coded: &Coded, part: StripeRange) -> bool {
        let mut lost = 0;
        for position in 0..coded.scheme().width() {
            let read = self.read_shard(coded, part, position).await;
            lost += u32::from(matches!(read, Err(ShardError::Missing | ShardError::Corrupt)));
        }
        lost > coded.scheme().parity()
    }

    /// As [`Self::read_shard`], but avoids a slow disk by reconstructing its chunk.
    async fn read_or_reconstruct(
        &self,
        coded: &Coded,
        part: StripeRange,
        position: usize,
    ) -> Result<Buf, ShardError> {
        let routing = self.routing().current();
        let replica = self.replica(&routing, coded.shard(part.stripe, position).chain, 0);
        let node = routing.node_of(replica.ok_or(ShardError::Unavailable)?.1.target);
        let reconstruct = || -> BoxFuture<'_, _> {
            Box::pin(async move { self.reconstruct(coded, part, position).await.map(Ok) })
        };
        let (is_slow, _) = lock(&self.latencies).rank(node, Instant::now());
        if is_slow && let Some(bytes) = reconstruct().await {
            return bytes;
        }
        self.hedged(node, Kind::of(part.length), self.read_shard(coded, part, position), || {
            Some(reconstruct())
        })
        .await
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
        let mut routing;
        let (version, replica, admission) = loop {
            routing = self.routing().current();
            let (version, replica) = self.replica(&routing, shard.chain, 0).ok_or(ShardError::Unavailable)?;
            if self.is_suspect(replica.target) {
                return Err(ShardError::Unavailable);
            }
            if let Some(admission) = self.admit_read(routing.node_of(replica.target), length).await {
                break (version, replica, admission);
            }
        };
        let chunk = ChunkId { data: part.data, generation: CODED, index: shard.index };
        let wanted = Wanted::new(chunk, shard.chain, (part.offset, length), None);
        let context = Some(self.context((0, 0)));
        let request = ReadRequest { context, ..self.request(&wanted, version, replica) };
        let what = What { verb: "read", chunk, chain: shard.chain };
        let read = async {
            let read = tokio::time::timeout(DEGRADED_READ_TIMEOUT, self.read_once(&what, replica, &request));
            read.await.unwrap_or_else(|_| {
                let message = format!("{} does not answer in time", replica.address);
                Err(FsError::Call { what: what.to_string(), kind: ErrorKind::Timeout, message })
            })
        };
        match admission.run(read).await {
            Ok(ReadOutcome::Clean(data)) if data.len() == length as usize => return Ok(data),
            Ok(ReadOutcome::Clean(_)) => return Err(ShardError::Missing),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Corrupt => return Err(ShardError::Corrupt),
            Err(error) => self.failed(replica.target, error.kind()),
        }
        Err(ShardError::Unavailable)
    }

    /// Reconstructs one chunk's range from the rest of the stripe. `None`: too many chunks are
    /// unavailable.
    async fn reconstruct(&self, coded: &Coded, part: StripeRange, position: usize) -> Option<Buf> {
        let (scheme, length) = (coded.scheme(), part.length_in(&coded.shard(part.stripe, position)));
        let part = StripeRange { length, ..part };
        let needed = scheme.data() as usize;
        let bytes = (needed as u64 + 1) * u64::from(length).next_multiple_of(BUF_ALIGN as u64);
        let kib = (bytes.min(max_window(self.net())) >> 10) as u32;
        let _memory = self.reconstructions.acquire_many(kib).await.expect("the semaphore is never closed");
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
        let inputs: Vec<(usize, &[u8])> = found.iter().map(|(other, bytes)| (*other, &bytes[..])).collect();
        let mut sum = self.net().pool().alloc(length as usize).await;
        scheme.compute(&inputs, &[position], &mut [&mut sum[..]])?;
        Some(sum.into())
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
            // A chunk has no holes, so zeros in place of its lost beginning would be read as data.
            expected_length: part.offset,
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
    /// Writes one stripe with its parity, from the replicated chunks `sources`.
    pub(crate) async fn encode_stripe(
        &self,
        sources: &[StripeSource],
        to: DataId,
        coded: &Coded,
        stripe: u32,
    ) -> Result<(), FsError> {
        let (scheme, io) = (coded.scheme(), &self.io);
        let shards: Vec<Shard> = (0..scheme.width()).map(|position| coded.shard(stripe, position)).collect();
        let data = &shards[..scheme.data() as usize];
        let positions: Vec<usize> = (data.len()..shards.len()).collect();
        for offset in (0..data[0].bytes).step_by(ENCODE_BYTES as usize) {
            let part = StripeRange { data: to, stripe, offset, length: ENCODE_BYTES };
            let reads = data
                .iter()
                .enumerate()
                .map(|(nth, shard)| self.read_source(sources.get(nth), offset, part.length_in(shard)));
            let mut pieces: Vec<Buf> = try_join_all(reads).await?;
            let mut parity = Vec::with_capacity(positions.len());
            for _ in &positions {
                parity.push(io.net().pool().alloc(part.length_in(&data[0]) as usize).await);
            }
            let inputs: Vec<(usize, &[u8])> = pieces.iter().map(|bytes| &bytes[..]).enumerate().collect();
            let mut outputs: Vec<&mut [u8]> = parity.iter_mut().map(|bytes| &mut bytes[..]).collect();
            let failure =
                || FsError::invalid(ErrorKind::Internal, format!("cannot compute the parity of {scheme}"));
            scheme.compute(&inputs, &positions, &mut outputs).ok_or_else(failure)?;
            pieces.extend(parity.into_iter().map(Buf::from));
            let stored = shards.iter().zip(pieces).filter(|(_, bytes)| !bytes.is_empty());
            try_join_all(stored.map(|(shard, bytes)| io.write_shard(coded, part, *shard, bytes))).await?;
        }
        Ok(())
    }

    /// Reads a range from one of the file's replicated chunks.
    async fn read_source(
        &self,
        source: Option<&StripeSource>,
        offset: u32,
        length: u32,
    ) -> Result<Buf, FsError> {
        if length == 0 {
            return Ok(self.io.empty().await);
        }
        let source = source.copied().unwrap_or_default();
        let (chunk, chain) = (parse_chunk(source.chunk)?, ChainId(source.chain_id));
        let bytes = self.io.read(&Wanted::new(chunk, chain, (offset, length), None)).await?;
        if bytes.len() == length as usize {
            return Ok(bytes);
        }
        if source.required_bytes > offset + bytes.len() as u32 {
            // Encoding zeros would hide the loss permanently.
            let message = format!(
                "cannot erasure-code chunk {chunk}: its data are missing on chain {chain}; run `ff fs fsck` to list the \
                 damaged files"
            );
            return Err(FsError::invalid(ErrorKind::Corrupt, message));
        }
        // Trailing zeros of a chunk may be absent on storage.
        let mut whole = vec![0; length as usize];
        whole[..bytes.len()].copy_from_slice(&bytes);
        Ok(self.io.payload(&whole).await)
    }

    /// Rewrites what is missing or corrupt in one chunk of a stripe. Returns whether there was any such part.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if a block is lost for good. The other blocks are rebuilt first.
    pub(crate) async fn rebuild_shard(
        &self,
        data: DataId,
        coded: &Coded,
        stripe: u32,
        position: usize,
    ) -> Result<bool, FsError> {
        let (shard, mut is_new, mut has_loss) = (coded.shard(stripe, position), false, false);
        let what = format!("rebuild of chunk {} of erasure-coded data {data}", shard.index);
        let part = |offset, length| StripeRange { data, stripe, offset, length };
        let offsets = (0..shard.bytes).step_by(ENCODE_BYTES as usize).rev();
        // A stack, whose next part has the lowest offset.
        let mut parts: Vec<_> =
            offsets.map(|offset| part(offset, ENCODE_BYTES.min(shard.bytes - offset))).collect();
        while let Some(next) = parts.pop() {
            let Err(own_error) = self.io.read_shard(coded, next, position).await else { continue };
            if has_loss && own_error == ShardError::Missing {
                break;
            }
            if let Some(bytes) = self.io.reconstruct(coded, next, position).await {
                self.io.write_shard(coded, next, shard, bytes).await?;
                is_new = true;
            } else if !self.io.is_lost(coded, next).await {
                return Err(stripe_unavailable(&what, coded));
            } else if next.length > CHECKSUM_BLOCK {
                // The chunks may be corrupt in different blocks, and then each block can still be reconstructed.
                let half = (next.length / 2).next_multiple_of(CHECKSUM_BLOCK);
                parts.extend([part(next.offset + half, next.length - half), part(next.offset, half)]);
            } else {
                has_loss = true;
            }
        }
        if has_loss {
            let message = format!(
                "{what}: more than {} chunks of its stripe are missing or corrupt; `ff fs damage` lists the damaged files",
                coded.scheme().parity()
            );
            return Err(FsError::invalid(ErrorKind::Corrupt, message));
        }
        Ok(is_new)
    }
}
