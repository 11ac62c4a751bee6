//! Erasure-coded data: how they are read, also where chunks are lost, and how they are written.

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

/// A chunk that has not come by then is computed from others. Longer than a busy disk takes: that asks for several in place of one.
const PATIENCE: Duration = Duration::from_secs(2);

/// Bytes of each chunk that are coded at a time.
const PIECE: u32 = 1 << 20;

/// Stripes that are written at a time.
const AT_ONCE: usize = 4;

/// What is damaged is written again in such blocks, as servers keep checksums.
const BLOCK: u32 = 4096;

/// Why a chunk does not give what it should hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// It is not there, or its server does not answer.
    Away,
    /// Its bytes fail their checksum on the disk.
    Damaged,
}

/// The same bytes of all chunks of a stripe.
#[derive(Clone, Copy)]
struct Part {
    data: DataId,
    stripe: u32,
    offset: u32,
    length: u32,
}

impl Part {
    /// How many of them a chunk has.
    fn of(&self, shard: &Shard) -> u32 {
        shard.bytes.saturating_sub(self.offset).min(self.length)
    }
}

/// Where the file's coded data lie.
pub(crate) fn codings_of(attr: &Inode, shares: &Shares) -> Result<Codings, FsError> {
    let odd = || FsError::protocol(&format!("inode {}", attr.inode_id), "invalid erasure coding layout");
    let mut codings = Codings::new();
    for coded in &attr.coded {
        let scheme = Scheme::new(coded.data_chunks, coded.parity_chunks).ok_or_else(odd)?;
        let chains = coded.chains.iter().copied().map(ChainId).collect();
        let lies =
            Coded::new(scheme, coded.chunk_bytes, coded.first, coded.length, chains).ok_or_else(odd)?;
        codings.insert(DataId(coded.data_id), Arc::new(lies));
    }
    let is_known = |data| !is_coded(data) || codings.contains_key(&data.0);
    if shares.iter().all(|share| is_known(share.data)) { Ok(codings) } else { Err(odd()) }
}

impl Wanted {
    /// Bytes of a chunk. It lies on `chain`, unless its data are coded.
    pub(crate) fn new(
        chunk: ChunkId,
        chain: ChainId,
        (offset, length): (u32, u32),
        coded: Option<Arc<Coded>>,
    ) -> Self {
        let chain = coded.as_ref().map_or(chain, |coded| shard_of(coded, chunk.index).chain);
        Self { chunk, chain, offset, length, coded }
    }

    /// Whether an answer has all that the chunk must have: of coded data, what is missing was lost.
    pub(crate) fn is_answered(&self, data: &Buf) -> bool {
        let expected = |coded: &Arc<Coded>| {
            shard_of(coded, self.chunk.index).bytes.saturating_sub(self.offset).min(self.length)
        };
        self.coded.as_ref().is_none_or(|coded| data.len() == expected(coded) as usize)
    }
}

fn shard_of(coded: &Coded, index: u32) -> Shard {
    let (stripe, place) = coded.find(index);
    coded.shard(stripe, place)
}

impl ChunkIo {
    /// As [`ChunkIo::read`], of coded data.
    pub(crate) async fn read_coded(&self, wanted: &Wanted, coded: &Coded) -> Result<Buf, FsError> {
        let what = What { verb: "read", chunk: wanted.chunk, chain: wanted.chain };
        let (stripe, place) = coded.find(wanted.chunk.index);
        let part = Part { data: wanted.chunk.data, stripe, offset: wanted.offset, length: wanted.length };
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        loop {
            let version = self.routing().current().version();
            let stored = self.stored(coded, part, place).await;
            if let Err(Loss::Damaged) = stored {
                self.mend(coded, part, place).await;
            }
            let found = match stored {
                Ok(bytes) => Some(bytes),
                Err(_) => self.compute(coded, part, place).await,
            };
            if let Some(bytes) = found {
                retry.done();
                return Ok(bytes);
            }
            retry.again(lost(&what, coded), self.routing().wait_newer(version, MOST_PATIENCE)).await?;
        }
    }

    /// Writes what is damaged of a chunk again.
    async fn mend(&self, coded: &Coded, part: Part, place: usize) {
        let shard = coded.shard(part.stripe, place);
        let offset = part.offset / BLOCK * BLOCK;
        let end = (part.offset + part.of(&shard)).next_multiple_of(BLOCK).min(shard.bytes);
        let part = Part { offset, length: end - offset, ..part };
        if let Some(bytes) = self.compute(coded, part, place).await {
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

    /// What a chunk holds of the part.
    async fn stored(&self, coded: &Coded, part: Part, place: usize) -> Result<Buf, Loss> {
        let shard = coded.shard(part.stripe, place);
        let length = part.of(&shard);
        if length == 0 {
            return Ok(self.empty().await);
        }
        let routing = self.routing().current();
        let (version, replica) = self.replica(&routing, shard.chain, 0).ok_or(Loss::Away)?;
        if self.is_suspect(replica.target) {
            return Err(Loss::Away);
        }
        let chunk = ChunkId { data: part.data, generation: CODED, index: shard.index };
        let wanted = Wanted { chunk, chain: shard.chain, offset: part.offset, length, coded: None };
        let context = Some(self.context((0, 0)));
        let request = ReadRequest { context, ..self.request(&wanted, version, replica) };
        let what = What { verb: "read", chunk, chain: shard.chain };
        let _permit = self.reads.acquire().await.expect("the semaphore is never closed");
        match tokio::time::timeout(PATIENCE, self.read_once(&what, replica, &request)).await {
            Ok(Ok(ReadOutcome::Clean(data))) if data.len() == length as usize => return Ok(data),
            Ok(Ok(_)) => {}
            Ok(Err(error)) if error.kind() == ErrorKind::Corrupt => return Err(Loss::Damaged),
            Ok(Err(error)) => self.failed(replica.target, error.kind()),
            Err(_) => self.failed(replica.target, ErrorKind::Timeout),
        }
        Err(Loss::Away)
    }

    /// The same from other chunks of the stripe. `None`: too many are lost.
    async fn compute(&self, coded: &Coded, part: Part, place: usize) -> Option<Buf> {
        let (scheme, length) = (coded.scheme(), part.of(&coded.shard(part.stripe, place)));
        let part = Part { length, ..part };
        let needed = scheme.data() as usize;
        let mut others = (0..scheme.width()).filter(|other| *other != place);
        let mut found: Vec<(usize, Buf)> = Vec::with_capacity(needed);
        while found.len() < needed {
            let mut asked: Vec<BoxFuture<'_, _>> = Vec::new();
            for other in others.by_ref().take(needed - found.len()) {
                asked.push(Box::pin(async move { (other, self.stored(coded, part, other).await) }));
            }
            if asked.is_empty() {
                return None;
            }
            found
                .extend(all(asked).await.into_iter().filter_map(|(other, bytes)| Some((other, bytes.ok()?))));
        }
        let from: Vec<usize> = found.iter().map(|(other, _)| *other).collect();
        let mut sum = vec![0; length as usize];
        for (factor, (_, bytes)) in scheme.recipe(place, &from)?.into_iter().zip(&found) {
            add(&mut sum, factor, bytes);
        }
        Some(self.payload(&sum).await)
    }

    async fn write_shard(&self, coded: &Coded, part: Part, shard: Shard, bytes: Buf) -> Result<(), FsError> {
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

fn lost(what: &(dyn std::fmt::Display + Sync), coded: &Coded) -> FsError {
    let missing =
        format!("more than {} chunks of its erasure-coded stripe are unavailable", coded.scheme().parity());
    FsError::NoServer { what: what.to_string(), missing }
}

impl ChunkClient {
    /// Writes chunks of a file, which nobody changes, as coded data. Returns when they are durable.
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
        stream::iter(stripes).buffer_unordered(AT_ONCE).try_collect().await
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
        let shards: Vec<Shard> = (0..scheme.width()).map(|place| coded.shard(stripe, place)).collect();
        let (data, parity) = shards.split_at(scheme.data() as usize);
        let every: Vec<usize> = (0..data.len()).collect();
        for offset in (0..data[0].bytes).step_by(PIECE as usize) {
            let part = Part { data: to, stripe, offset, length: PIECE };
            let mut pieces: Vec<Buf> =
                try_join_all(data.iter().map(|shard| self.uncoded(from, holes, layout, part, shard))).await?;
            for (nth, shard) in parity.iter().enumerate() {
                let recipe = scheme.recipe(data.len() + nth, &every).unwrap_or_default();
                let mut sum = vec![0; part.of(shard) as usize];
                recipe.into_iter().zip(&pieces).for_each(|(factor, bytes)| add(&mut sum, factor, bytes));
                pieces.push(io.payload(&sum).await);
            }
            let stored = shards.iter().zip(pieces).filter(|(_, bytes)| !bytes.is_empty());
            try_join_all(stored.map(|(shard, bytes)| io.write_shard(coded, part, *shard, bytes))).await?;
        }
        Ok(())
    }

    /// What a chunk of the file holds of a part.
    async fn uncoded(
        &self,
        from: &Shares,
        holes: &HoleMap,
        layout: &Layout,
        part: Part,
        shard: &Shard,
    ) -> Result<Buf, FsError> {
        let (index, length) = (shard.index, part.of(shard));
        if length == 0 {
            return Ok(self.io.empty().await);
        }
        let odd = || {
            FsError::protocol(&format!("chunk {index}"), "only shared, immutable data can be erasure-coded")
        };
        let (data, generation) = from.find(index).ok_or_else(odd)?;
        let chunk = ChunkId { data, generation, index };
        let wanted = Wanted::new(chunk, layout.chain_of(index), (part.offset, length), None);
        let bytes = self.io.read(&wanted).await?;
        if bytes.len() == length as usize {
            return Ok(bytes);
        }
        let start = u64::from(index) * u64::from(layout.chunk_bytes()) + u64::from(part.offset);
        if holes.required(start..start + u64::from(length)) > start + bytes.len() as u64 {
            // Stripes of zeros would hide the loss for good.
            let message = format!(
                "cannot erasure-code chunk {chunk}: its data are missing on chain {}; run `ff fs fsck` to list the \
                 damaged files",
                wanted.chain
            );
            return Err(FsError::invalid(ErrorKind::Corrupt, message));
        }
        // Zeros at the end of a chunk need not be stored.
        let mut whole = vec![0; length as usize];
        whole[..bytes.len()].copy_from_slice(&bytes);
        Ok(self.io.payload(&whole).await)
    }

    /// Writes again what a chain lacks of coded data, or holds damaged. Returns how many chunks that were. Safe to repeat.
    pub async fn refill(&self, data: DataId, coded: &Coded, chain: ChainId) -> Result<u64, FsError> {
        let places =
            coded.stripes().flat_map(|stripe| (0..coded.scheme().width()).map(move |place| (stripe, place)));
        let lies_there = places.filter(|(stripe, place)| {
            let shard = coded.shard(*stripe, *place);
            shard.chain == chain && shard.bytes > 0
        });
        let written = lies_there.map(|(stripe, place)| self.refill_one(data, coded, stripe, place));
        let written = stream::iter(written).buffer_unordered(AT_ONCE);
        written.try_fold(0, |sum, is_new| async move { Ok(sum + u64::from(is_new)) }).await
    }

    async fn refill_one(
        &self,
        data: DataId,
        coded: &Coded,
        stripe: u32,
        place: usize,
    ) -> Result<bool, FsError> {
        let (shard, mut is_new) = (coded.shard(stripe, place), false);
        for offset in (0..shard.bytes).step_by(PIECE as usize) {
            let part = Part { data, stripe, offset, length: PIECE };
            if self.io.stored(coded, part, place).await.is_ok() {
                continue;
            }
            let what = format!("chunk {} of erasure-coded data {data}", shard.index);
            let bytes = self.io.compute(coded, part, place).await.ok_or_else(|| lost(&what, coded))?;
            self.io.write_shard(coded, part, shard, bytes).await?;
            is_new = true;
        }
        Ok(is_new)
    }
}
