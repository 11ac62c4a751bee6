//! Bulk work that the metadata server hands to storage servers.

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
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// A server starts the write of a copy within this time after the request, or never.
pub const COPY_DEADLINE: Duration = Duration::from_secs(4);

/// Stripes of one file that are in progress at a time, on different servers.
const MAX_STRIPES: usize = 16;

/// Longer than the retries of a server that cannot read or write a chunk.
const STRIPE_TIMEOUT: Duration = Duration::from_secs(120);

/// A rebuild gives up on a file after this many failures in a row, because its servers are then probably down.
const MAX_REBUILD_FAILURES: usize = 2 * MAX_STRIPES;

/// Managers before 0.6.0 do not send their rollback window. This is the one of their default timing.
const DEFAULT_ROLLBACK_WINDOW: Duration = Duration::from_secs(3);

/// The result of a rebuild, in chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rebuilt {
    /// They were missing or corrupt, and are complete now.
    pub written: u64,
    /// Too few chunks of their stripes are intact.
    pub lost: u64,
}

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

/// One task for each chunk that these chains have of these stripes, with its chain.
fn rebuild_tasks(
    coded: &Coded,
    stripes: Range<u32>,
    chains: Vec<ChainId>,
) -> impl Iterator<Item = (ChainId, StripeRequest)> + Send {
    let width = coded.scheme().width();
    let places = stripes.flat_map(move |stripe| (0..width).map(move |position| (stripe, position)));
    places.filter_map(move |(stripe, position)| {
        let shard = coded.shard(stripe, position);
        let task = StripeRequest { stripe, rebuild: Some(position as u32), ..Default::default() };
        (shard.bytes > 0 && chains.contains(&shard.chain)).then_some((shard.chain, task))
    })
}

/// The chains that differ between two results of [`ChunkClient::chain_versions`].
fn changed_chains(coded: &Coded, old: &[Option<u64>], new: &[Option<u64>]) -> Vec<ChainId> {
    let chains = coded.chains().iter().zip(old.iter().zip(new));
    chains.filter(|(_, (old, new))| old != new).map(|(chain, _)| *chain).collect()
}

/// Runs tasks, and returns the first error. After `max_failures` in a row, no further one is started. Those in flight are
/// awaited, so that the caller's cleanup comes after their writes.
async fn run_tasks<T>(
    mut tasks: impl Iterator<Item = impl Future<Output = Result<T, FsError>>>,
    max_failures: usize,
) -> Result<(), FsError> {
    let (mut in_flight, mut failures, mut result) = (FuturesUnordered::new(), 0, Ok(()));
    loop {
        if failures < max_failures {
            in_flight.extend(tasks.by_ref().take(MAX_STRIPES - in_flight.len()));
        }
        match in_flight.next().await {
            None => return result,
            Some(Ok(_)) if failures < max_failures => failures = 0,
            Some(done) => (failures, result) = (failures + 1, result.and(done.map(drop))),
        }
    }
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
            .is_some_and(|replica| routing.runs_tasks(replica.target))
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
            let task = StripeRequest { stripe, sources, ..Default::default() };
            Ok::<_, FsError>((coded.shard(stripe, 0).chain, task))
        };
        let tasks =
            coded.stripes().map(task).map(|task| async move { self.delegate(to, coded, task?).await });
        run_tasks(tasks, 1).await
    }

    /// The versions of the chains of erasure-coded data. Take them before [`Self::encode`], for [`Self::confirm`].
    pub fn chain_versions(&self, coded: &Coded) -> Vec<Option<u64>> {
        let routing = self.io.routing().current();
        coded.chains().iter().map(|id| routing.chain(*id).map(|chain| chain.version)).collect()
    }

    /// Waits until the manager would detect a rollback of newly encoded chunks. They have no replica that would reveal it.
    /// If a chain has changed since `versions`, its disk may have lost some already, so all its chunks are verified.
    pub async fn confirm(
        &self,
        data: DataId,
        coded: &Coded,
        mut versions: Vec<Option<u64>>,
    ) -> Result<(), FsError> {
        let (all, groups) = (coded.stripes(), coded.chains().len() / coded.scheme().width());
        let one_per_group = all.start..all.end.min(all.start + groups as u32);
        let verify = |stripes: Range<u32>, chains: Vec<ChainId>| {
            run_tasks(
                rebuild_tasks(coded, stripes, chains).map(move |task| self.delegate(data, coded, task)),
                1,
            )
        };
        loop {
            let window = match self.io.routing().current().table().rollback_window_ms {
                0 => DEFAULT_ROLLBACK_WINDOW,
                ms => Duration::from_millis(ms.into()),
            };
            tokio::time::sleep(window).await;
            // This shows that each target still serves, and brings the routing table up to date.
            verify(one_per_group.clone(), coded.chains().to_vec()).await?;
            let current = self.chain_versions(coded);
            let changed = changed_chains(coded, &versions, &current);
            if changed.is_empty() {
                return Ok(());
            }
            versions = current;
            verify(all.clone(), changed).await?;
        }
    }

    /// Rebuilds the missing or corrupt chunks that one chain has of these stripes. Idempotent. A stripe that is lost or
    /// unavailable does not stop the others.
    pub async fn rebuild(
        &self,
        data: DataId,
        coded: &Coded,
        chain: ChainId,
        stripes: Range<u32>,
    ) -> Result<Rebuilt, FsError> {
        let (written, lost) = (&AtomicUsize::new(0), &AtomicUsize::new(0));
        let tasks = rebuild_tasks(coded, stripes, vec![chain]).map(|task| async move {
            match self.delegate(data, coded, task).await {
                Ok(has_written) => Ok(written.fetch_add(has_written.into(), Relaxed)),
                Err(error) if error.kind() == ErrorKind::Corrupt => Ok(lost.fetch_add(1, Relaxed)),
                Err(error) => Err(error),
            }
        });
        run_tasks(tasks, MAX_REBUILD_FAILURES).await?;
        Ok(Rebuilt { written: written.load(Relaxed) as u64, lost: lost.load(Relaxed) as u64 })
    }

    /// Runs a task on the server of its chain. Returns whether it has written anything.
    async fn delegate(
        &self,
        data: DataId,
        coded: &Coded,
        (chain, task): (ChainId, StripeRequest),
    ) -> Result<bool, FsError> {
        let task = StripeRequest { data_id: data.get(), coded: Some(coded_message(coded)), ..task };
        if self.runs_tasks(chain, <[_]>::last) {
            let what = format!("erasure coding of stripe {} of data {}", task.stripe, task.data_id);
            let request = |chain_version, target: TargetId| {
                let context = Some(self.io.context((0, 0)));
                StripeRequest { context, chain_version, target_id: target.get(), ..task.clone() }
                    .encode_to_vec()
            };
            let reply =
                self.io.ask_tail_within(&what, chain, (method::STRIPE, STRIPE_TIMEOUT), request).await?;
            return Ok(decode::<StripeReply>(&what, &reply)?.has_written);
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn failed_stripes_stop_the_others_only_if_many_fail_in_a_row() {
        let run = async |fails: fn(usize) -> bool, max_failures| {
            let started = &Cell::new(0);
            let task = |number| async move {
                started.set(started.get() + 1);
                if fails(number) { Err(invalid("a test")) } else { Ok(()) }
            };
            assert!(run_tasks((0..1000).map(task), max_failures).await.is_err());
            started.get()
        };
        assert_eq!(run(|number| number % 2 == 0, MAX_REBUILD_FAILURES).await, 1000);
        assert!(run(|_| true, MAX_REBUILD_FAILURES).await < MAX_REBUILD_FAILURES + MAX_STRIPES);
        assert_eq!(run(|number| number == 0, 1).await, MAX_STRIPES);
    }

    #[test]
    fn only_the_chunks_of_changed_chains_are_verified() {
        let chains = [3, 4, 5].map(ChainId).into();
        let coded = Coded::new(Scheme::new(2, 1).unwrap(), 1 << 16, 0, 20 << 16, chains).unwrap();
        let changed = changed_chains(&coded, &[Some(1); 3], &[Some(1), Some(2), Some(1)]);
        let verified: Vec<_> =
            rebuild_tasks(&coded, coded.stripes(), changed).map(|(chain, _)| chain).collect();
        assert_eq!(verified, [ChainId(4); 10]);
    }
}
