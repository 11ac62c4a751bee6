//! Bulk work that the metadata server hands to storage servers. With servers before 0.3.0 it does the work itself.

use crate::FsError;
use crate::chunk_client::ChunkClient;
use crate::chunkio::{Content, Update, Wanted, decode, key};
use firefly_net::Buf;
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{
    ChunkKey, CodedLayout, CopyRequest, StripeReply, StripeRequest, StripeSource, UpdateKind,
};
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, Generation, TargetId};
use fs3_core::coding::{Coded, Scheme};
use fs3_core::layout::{Layout, MAX_CHUNK_BYTES};
use fs3_core::shares::Shares;
use fs3_core::sparse::HoleMap;
use futures::stream::{self, StreamExt};
use prost::Message;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// A server starts the write of a copy within this time after the request, or never.
pub const COPY_DEADLINE: Duration = Duration::from_secs(4);

/// Stripes of one file that are in progress at a time, on different servers.
const MAX_STRIPES: usize = 16;

/// Longer than the retries of a server that cannot read or write a chunk.
const STRIPE_TIMEOUT: Duration = Duration::from_secs(120);

/// If a target still serves this long after a write, the manager has stored its log position. It assumes the default timing.
const ROLLBACK_WINDOW: Duration = Duration::from_secs(3);

fn invalid(why: &str) -> FsError {
    FsError::invalid(ErrorKind::InvalidArgument, format!("cannot run the task: {why}"))
}

fn coded_message(coded: &Coded) -> CodedLayout {
    CodedLayout {
        data_chunks: coded.scheme().data(),
        parity_chunks: coded.scheme().parity(),
        chunk_bytes: coded.chunk_bytes(),
        first: coded.first(),
        length: coded.length(),
        chains: coded.chains().iter().map(|chain| chain.get()).collect(),
    }
}

fn parse_coded(message: &CodedLayout) -> Result<Coded, FsError> {
    let chains = message.chains.iter().copied().map(ChainId).collect();
    Scheme::new(message.data_chunks, message.parity_chunks)
        .and_then(|scheme| Coded::new(scheme, message.chunk_bytes, message.first, message.length, chains))
        .ok_or_else(|| invalid("its erasure coding layout is invalid"))
}

pub(crate) fn parse_chunk(key: Option<ChunkKey>) -> Result<ChunkId, FsError> {
    let key = key.ok_or_else(|| invalid("it names no chunk"))?;
    Ok(ChunkId { data: DataId(key.data_id), generation: Generation(key.generation), index: key.index })
}

impl ChunkClient {
    /// Whether the server at this place of the chain runs tasks.
    fn runs_tasks(
        &self,
        chain: ChainId,
        pick: fn(&[crate::routing::Replica]) -> Option<&crate::routing::Replica>,
    ) -> bool {
        let routing = self.io.routing().current();
        routing
            .chain(chain)
            .and_then(|chain| pick(&chain.serving))
            .is_some_and(|replica| routing.is_current(replica.target))
    }

    /// Copies one immutable chunk. A chunk that does not exist is left out.
    pub(crate) async fn copy_chunk(
        &self,
        from: ChunkId,
        coded: Option<&Arc<Coded>>,
        to: ChunkId,
        layout: &Layout,
    ) -> Result<(), FsError> {
        let write = Update::new(UpdateKind::Write, to, layout.chain_of(to.index), layout.chunk_bytes());
        if self.runs_tasks(write.chain, <[_]>::first) {
            let task = CopyRequest {
                update: None,
                source: Some(key(from)),
                coded: coded.map(|coded| coded_message(coded)),
            };
            match self.io.change(write, Content::Copy(task)).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => {}
                Err(error @ FsError::GaveUp { .. }) => {
                    // The last request must not take effect after the caller has moved on.
                    tokio::time::sleep(COPY_DEADLINE).await;
                    return Err(error);
                }
                result => return result.map(drop),
            }
        }
        let bytes =
            self.io.read(&Wanted::new(from, write.chain, (0, write.chunk_bytes), coded.cloned())).await?;
        if bytes.is_empty() {
            return Ok(());
        }
        self.io.update(Update { length: bytes.len() as u32, ..write }, Some(bytes)).await.map(drop)
    }

    /// Reads the source of a copy, on the server that is to write it.
    pub async fn read_for_copy(&self, task: &CopyRequest) -> Result<Buf, FsError> {
        let update = task
            .update
            .filter(|update| update.chunk_bytes <= MAX_CHUNK_BYTES)
            .ok_or_else(|| invalid("its update is invalid"))?;
        let coded = task.coded.as_ref().map(parse_coded).transpose()?.map(Arc::new);
        self.io
            .read(&Wanted::new(
                parse_chunk(task.source)?,
                ChainId(update.chain_id),
                (0, update.chunk_bytes),
                coded,
            ))
            .await
    }

    /// Encodes a file's immutable chunks as stripes with parity. Returns when they are durable.
    pub async fn encode(
        &self,
        from: &Shares,
        holes: &HoleMap,
        layout: &Layout,
        to: DataId,
        coded: &Coded,
    ) -> Result<(), FsError> {
        let source = |index: u32, bytes: u32| {
            let shared = || {
                FsError::protocol(
                    &format!("chunk {index}"),
                    "only shared, immutable data can be erasure-coded",
                )
            };
            let (data, generation) = from.find(index).ok_or_else(shared)?;
            let start = u64::from(index) * u64::from(layout.chunk_bytes());
            Ok(StripeSource {
                chunk: Some(key(ChunkId { data, generation, index })),
                chain_id: layout.chain_of(index).get(),
                required_bytes: (holes.required(start..start + u64::from(bytes)) - start) as u32,
            })
        };
        let task = |stripe: u32| {
            let shards = (0..coded.scheme().data() as usize).map(|position| coded.shard(stripe, position));
            let sources =
                shards.filter(|shard| shard.bytes > 0).map(|shard| source(shard.index, shard.bytes));
            let sources = sources.collect::<Result<_, FsError>>()?;
            Ok((coded.shard(stripe, 0).chain, StripeRequest { stripe, sources, ..Default::default() }))
        };
        self.dispatch(to, coded, coded.stripes().map(task)).await.map(drop)
    }

    /// The versions of the chains of erasure-coded data. Take them before [`Self::encode`], for [`Self::confirm`].
    pub fn chain_versions(&self, coded: &Coded) -> Vec<Option<u64>> {
        let routing = self.io.routing().current();
        coded.chains().iter().map(|id| routing.chain(*id).map(|chain| chain.version)).collect()
    }

    /// Waits until the manager would detect a rollback of newly encoded chunks. They have no replica that would reveal it.
    /// If a chain has changed since `versions`, its disk may have lost some already, so all are verified.
    pub async fn confirm(
        &self,
        data: DataId,
        coded: &Coded,
        mut versions: Vec<Option<u64>>,
    ) -> Result<(), FsError> {
        let (all, groups) = (coded.stripes(), coded.chains().len() / coded.scheme().width());
        let one_per_group = all.start..all.end.min(all.start + groups as u32);
        loop {
            tokio::time::sleep(ROLLBACK_WINDOW).await;
            // This shows that each target still serves, and brings the routing table up to date.
            self.rebuild_stripes(data, coded, one_per_group.clone(), |_| true).await?;
            let current = self.chain_versions(coded);
            if current == versions {
                return Ok(());
            }
            versions = current;
            self.rebuild_stripes(data, coded, all.clone(), |_| true).await?;
        }
    }

    /// Rebuilds the missing or corrupt erasure-coded chunks on one chain. Returns their number. Idempotent.
    pub async fn rebuild(&self, data: DataId, coded: &Coded, chain: ChainId) -> Result<u64, FsError> {
        self.rebuild_stripes(data, coded, coded.stripes(), |other| other == chain).await
    }

    async fn rebuild_stripes(
        &self,
        data: DataId,
        coded: &Coded,
        stripes: Range<u32>,
        is_chosen: impl Fn(ChainId) -> bool,
    ) -> Result<u64, FsError> {
        let task = |(stripe, position): (u32, usize)| {
            let shard = coded.shard(stripe, position);
            let task = StripeRequest { stripe, rebuild: Some(position as u32), ..Default::default() };
            (shard.bytes > 0 && is_chosen(shard.chain)).then_some(Ok((shard.chain, task)))
        };
        let places =
            stripes.flat_map(|stripe| (0..coded.scheme().width()).map(move |position| (stripe, position)));
        self.dispatch(data, coded, places.filter_map(task)).await
    }

    /// Runs each task on the server of its chain, and returns how many have written something. After a failure none is
    /// started, but those in flight are awaited, so that the caller's cleanup comes after their writes.
    async fn dispatch(
        &self,
        data: DataId,
        coded: &Coded,
        tasks: impl Iterator<Item = Result<(ChainId, StripeRequest), FsError>>,
    ) -> Result<u64, FsError> {
        let has_failed = &AtomicBool::new(false);
        let runs = tasks.take_while(|_| !has_failed.load(Relaxed)).map(|task| async move {
            let (chain, task) = task?;
            self.delegate(
                chain,
                StripeRequest { data_id: data.get(), coded: Some(coded_message(coded)), ..task },
            )
            .await
        });
        let (mut results, mut written) = (stream::iter(runs).buffer_unordered(MAX_STRIPES), Ok(0));
        while let Some(result) = results.next().await {
            written = written.and_then(|sum| Ok(sum + u64::from(result?)));
            has_failed.store(written.is_err(), Relaxed);
        }
        written
    }

    async fn delegate(&self, chain: ChainId, task: StripeRequest) -> Result<bool, FsError> {
        if self.runs_tasks(chain, <[_]>::last) {
            let what = format!("erasure coding of stripe {} of data {}", task.stripe, task.data_id);
            let request = |chain_version, target: TargetId| {
                let context = Some(self.io.context((0, 0)));
                StripeRequest { context, chain_version, target_id: target.get(), ..task.clone() }
                    .encode_to_vec()
            };
            match self.io.ask_tail_within(&what, chain, (method::STRIPE, STRIPE_TIMEOUT), request).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => {}
                result => return Ok(decode::<StripeReply>(&what, &result?)?.has_written),
            }
        }
        self.run_stripe(&task).await
    }

    /// Does the work of a task in this process. Returns whether it has written anything.
    pub async fn run_stripe(&self, task: &StripeRequest) -> Result<bool, FsError> {
        let coded =
            parse_coded(task.coded.as_ref().ok_or_else(|| invalid("it has no erasure coding layout"))?)?;
        let (data, stripe) = (DataId(task.data_id), task.stripe);
        if !coded.stripes().contains(&stripe)
            || task.rebuild.is_some_and(|position| position as usize >= coded.scheme().width())
        {
            return Err(invalid("its stripe or position is out of range"));
        }
        match task.rebuild {
            Some(position) => self.rebuild_shard(data, &coded, stripe, position as usize).await,
            None => self.encode_stripe(&task.sources, data, &coded, stripe).await.map(|()| true),
        }
    }
}
