//! The garbage worker: removes the chunks of data that nothing refers to.
//!
//! The queue lies in the store and grows in the transactions that drop the references, so what is
//! in it is exactly what may be removed, also after a crash. An entry leaves it only when every
//! chain has confirmed; removing twice is harmless.

use crate::data::retention::Verdict;
use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::PAGE;
use crate::schema::{FileLayout, GarbageRecord, keys};
use firefly_control::{Activity, Report, Status, Worker};
use firefly_net::Identity;
use firefly_store::transact;
use firefly_types::{Backoff, ChainId, ClientId, DataId, ErrorKind, Generation, WireError, lock};
use fs3_chunks::ChunkClient;
use fs3_core::coding::Coded;
use fs3_core::layout::Layout;
use fs3_core::shares::{Data, Share, Shares, Span};
use fs3_core::sparse::HoleMap;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::StreamExt;
use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

/// Files whose chunks are removed at one time: enough to hide round trips, few enough to leave the
/// disks to those who work.
const AT_ONCE: usize = PAGE;

/// Between two such groups, where storage servers take very long.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// As [`AT_ONCE`], where each file takes a call of its own.
const CALLS_AT_ONCE: usize = 8;

/// Small files whose data are removed in one transaction, and before the worker looks at its other work.
const SMALL_AT_ONCE: usize = 64;
const MOST_SMALL: u64 = 16_384;

/// Data that nothing refers to.
#[derive(Clone, Debug)]
pub struct Garbage {
    /// Which data.
    pub data: DataId,
    /// Which generation of it.
    pub generation: Generation,
    /// The chains that may have chunks of it.
    pub layout: FileLayout,
}

/// What came of removing several.
#[derive(Clone, Debug, Default)]
pub struct Removed {
    /// Chunks that are gone.
    pub chunks: u64,
    /// Which ones still have chunks, by their places, and why. For people; one may stand here several times.
    pub left: Vec<(usize, String)>,
}

/// Removes chunks, and does what else the meta server itself does with them.
pub trait ChunkRemover: Send + Sync + 'static {
    /// Sets the leader's term, before any other call.
    fn set_term(&self, _term: u32) {}

    /// Returns once storage servers refuse the requests of earlier leaders. Every other request also waits for that.
    fn fence(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns once storage servers refuse the requests that the client has sent so far.
    fn fence_client(&self, _client: ClientId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Removes all chunks of this generation of `data` on every chain of `layout`, and returns how
    /// many there were. Repeating it is harmless. The error is for people.
    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>>;

    /// As [`ChunkRemover::remove`], of many files.
    fn remove_all<'a>(&'a self, garbage: &'a [Garbage]) -> BoxFuture<'a, Removed> {
        Box::pin(async move {
            let mut removals: Vec<BoxFuture<'_, (usize, Result<u64, String>)>> = Vec::new();
            for (place, Garbage { data, generation, layout }) in garbage.iter().enumerate() {
                let removal = self.remove(*data, *generation, layout);
                removals.push(removal.map(move |removed| (place, removed)).boxed());
            }
            let mut running = futures::stream::iter(removals).buffer_unordered(CALLS_AT_ONCE);
            let mut all = Removed::default();
            while let Some((place, removed)) = running.next().await {
                match removed {
                    Ok(chunks) => all.chunks += chunks,
                    Err(error) => all.left.push((place, error)),
                }
            }
            all
        })
    }

    /// Removes all bytes of this generation of `data` from `length` on. Repeating it is harmless.
    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Copies chunks of one file's data to another's, with the same numbers and on the chains of `layout`, where they lie, too,
    /// unless they are `coded`. Repeating it is harmless as long as nobody writes there.
    fn copy<'a>(
        &'a self,
        _from: &'a Share,
        _coded: Option<&'a Arc<Coded>>,
        _to: Data,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(std::future::ready(Err(WireError::new(
            ErrorKind::Unsupported,
            "this server does not support clones",
        ))))
    }

    /// Removes some chunks of `data`. Repeating it is harmless.
    fn remove_some<'a>(
        &'a self,
        _data: Data,
        _span: Span,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Err("this server does not support clones".into())))
    }

    /// Writes chunks of a file, which nobody changes, as erasure-coded data.
    fn encode<'a>(
        &'a self,
        _from: &'a Shares,
        _holes: &'a HoleMap,
        _layout: &'a FileLayout,
        _to: DataId,
        _coded: &'a Coded,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Err("this server does not support erasure coding".into())))
    }

    /// Writes again what a chain lacks of coded data. Returns how many chunks that were. Repeating it is harmless.
    fn refill<'a>(
        &'a self,
        _data: DataId,
        _coded: &'a Coded,
        _chain: ChainId,
    ) -> BoxFuture<'a, Result<u64, String>> {
        Box::pin(std::future::ready(Err("this server does not support erasure coding".into())))
    }

    /// Writes the beginning of `data`, of which nothing is there.
    fn write<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, Result<(), String>>;
}

/// Removes chunks as any other client would, through `fs3-chunks`.
pub struct ClusterChunks {
    /// The manager's address and who connects to it; `None` if the client was given.
    cluster: Option<(String, Identity)>,
    term: OnceLock<u32>,
    client: OnceCell<ChunkClient>,
}

impl ClusterChunks {
    /// Connects to the cluster of `manager` on first use.
    pub fn new(manager: String, identity: Identity) -> Self {
        Self { cluster: Some((manager, identity)), term: OnceLock::new(), client: OnceCell::new() }
    }

    /// Uses a client that is connected already.
    pub fn with_client(client: ChunkClient) -> Self {
        Self { cluster: None, term: OnceLock::new(), client: client.into() }
    }

    async fn client(&self) -> Result<&ChunkClient, String> {
        let connect = || {
            let (manager, identity) = self.cluster.as_ref().expect("there is a client or an address");
            ChunkClient::connect_as_leader(manager, identity.clone(), self.term.get().copied().unwrap_or(0))
        };
        self.client.get_or_try_init(connect).await.map_err(|e| e.to_string())
    }
}

pub(crate) fn chunk_layout(layout: &FileLayout) -> Result<Layout, String> {
    let chains = layout.chains.iter().copied().map(ChainId).collect();
    Layout::new(layout.chunk_bytes, chains).map_err(|e| e.to_string())
}

impl ChunkRemover for ClusterChunks {
    fn set_term(&self, term: u32) {
        let _ = self.term.set(term);
    }

    fn fence(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.client().await.map(drop) })
    }

    fn fence_client(&self, client: ClientId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(
            async move { self.client().await?.revoke_session(client.0).await.map_err(|e| e.to_string()) },
        )
    }

    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.remove_range(data, generation, &layout, 0).await.map_err(|e| e.to_string())
        })
    }

    fn remove_all<'a>(&'a self, garbage: &'a [Garbage]) -> BoxFuture<'a, Removed> {
        Box::pin(async move {
            let (mut all, mut places, mut files) = (Removed::default(), Vec::new(), Vec::new());
            for (place, one) in garbage.iter().enumerate() {
                match chunk_layout(&one.layout) {
                    Ok(layout) => {
                        places.push(place);
                        files.push((one.data, one.generation, layout));
                    }
                    Err(error) => all.left.push((place, error)),
                }
            }
            match self.client().await {
                Ok(client) => {
                    let removed = client.remove_files(&files).await;
                    all.chunks = removed.chunks;
                    all.left
                        .extend(removed.left.iter().map(|(nth, error)| (places[*nth], error.to_string())));
                }
                Err(error) => all.left.extend(places.iter().map(|place| (*place, error.clone()))),
            }
            all
        })
    }

    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.cut(data, generation, &layout, length).await.map_err(|e| e.to_string())
        })
    }

    fn copy<'a>(
        &'a self,
        from: &'a Share,
        coded: Option<&'a Arc<Coded>>,
        to: Data,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            let unavailable = |why: String| WireError::new(ErrorKind::Unavailable, why);
            let client = self.client().await.map_err(unavailable)?;
            let layout = chunk_layout(layout).map_err(unavailable)?;
            client.copy(from, coded, to, &layout).await.map_err(|e| WireError::new(e.kind(), e.to_string()))
        })
    }

    fn encode<'a>(
        &'a self,
        from: &'a Shares,
        holes: &'a HoleMap,
        layout: &'a FileLayout,
        to: DataId,
        coded: &'a Coded,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.encode(from, holes, &layout, to, coded).await.map_err(|e| e.to_string())
        })
    }

    fn refill<'a>(
        &'a self,
        data: DataId,
        coded: &'a Coded,
        chain: ChainId,
    ) -> BoxFuture<'a, Result<u64, String>> {
        Box::pin(
            async move { self.client().await?.rebuild(data, coded, chain).await.map_err(|e| e.to_string()) },
        )
    }

    fn remove_some<'a>(
        &'a self,
        data: Data,
        span: Span,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.remove_some(data, span, &layout).await.map_err(|e| e.to_string())
        })
    }

    fn write<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.write(data, generation, &layout, bytes).await.map_err(|e| e.to_string())
        })
    }
}

/// What one pass over the queue did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pass {
    /// Entries whose chunks are gone.
    pub removed: u64,
    /// Chunks removed.
    pub chunks: u64,
    /// Entries that are too young to be removed.
    pub young: u64,
    /// Entries that could not be removed; they stay in the queue.
    pub failed: u64,
}

impl Meta {
    /// Goes once through the queue and removes what has lain in it for `min_age`: writers that had
    /// not heard of a truncate need that long to stop making chunks of the old generation. Data that the
    /// backup still refers to stay longer ([`Meta::set_backup_retention`]).
    pub async fn collect_garbage(
        &self,
        chunks: &dyn ChunkRemover,
        min_age: Duration,
    ) -> Result<Pass, MetaError> {
        let mut pass = Pass::default();
        let (cutoffs, mut retained) = (self.cutoffs(min_age), 0);
        let (mut from, to) = keys::garbages();
        loop {
            let page = self.kv.begin().snapshot_range(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else {
                self.retention.retained_data.store(retained, Relaxed);
                return Ok(pass);
            };
            from = keys::after(last);
            let mut due = Vec::with_capacity(page.len());
            for (key, value) in page {
                let record = GarbageRecord::decode(&value)?;
                let verdict = cutoffs.judge(u64::try_from(record.since.in_nanos()).unwrap_or(0));
                match verdict {
                    Verdict::Young => pass.young += 1,
                    Verdict::Retain => retained += 1,
                    Verdict::Release | Verdict::Delete => {
                        self.retention.released.fetch_add((verdict == Verdict::Release).into(), Relaxed);
                        let (data, generation) = keys::data_id(&key)?;
                        due.push(Garbage { data, generation, layout: record.layout });
                    }
                }
            }
            // A lagging backup can make the queue long.
            tokio::task::yield_now().await;
            for group in due.chunks(AT_ONCE) {
                let began = Instant::now();
                let done = self.remove_garbage(chunks, group).await?;
                pass.chunks += done.chunks;
                pass.removed += done.removed;
                pass.failed += done.failed;
                // Half of the time belongs to those who work.
                tokio::time::sleep(began.elapsed().min(LONGEST_PAUSE)).await;
            }
        }
    }

    /// Deletes the chunks of entries of the queue, and then the entries that every chain has confirmed.
    pub(crate) async fn remove_garbage(
        &self,
        chunks: &dyn ChunkRemover,
        group: &[Garbage],
    ) -> Result<Pass, MetaError> {
        let Removed { chunks, left } = chunks.remove_all(group).await;
        if let Some((_, error)) = left.first() {
            tracing::warn!(error, "cannot delete the chunks of deleted files; retrying later");
        }
        let left: HashSet<usize> = left.into_iter().map(|(place, _)| place).collect();
        let gone = group.iter().enumerate().filter(|(place, _)| !left.contains(place));
        let gone: Vec<_> = gone.map(|(_, one)| keys::garbage(one.data, one.generation)).collect();
        self.forget_garbage(&gone).await?;
        Ok(Pass { chunks, removed: gone.len() as u64, failed: left.len() as u64, ..Pass::default() })
    }

    async fn forget_garbage(&self, gone: &[Vec<u8>]) -> Result<(), MetaError> {
        // Read first, so that an entry which came back meanwhile (it cannot: numbers are never
        // reused) would be a conflict and not be lost.
        transact(self.kv.as_ref(), |tx| {
            for key in gone {
                if tx.get(key)?.is_some() {
                    tx.delete(key);
                }
            }
            Ok::<_, MetaError>(())
        })
        .await
    }

    /// Removes the data that removed small files have left in the store. Returns of how many files.
    pub async fn collect_small(&self) -> Result<u64, MetaError> {
        let ((mut from, to), mut removed) = (keys::small_garbages(), 0);
        while removed < MOST_SMALL {
            let (began, mut gone) = (Instant::now(), Vec::new());
            let tx = self.kv.begin();
            for (key, _) in tx.snapshot_range(&from, &to, SMALL_AT_ONCE)? {
                let data = keys::small(keys::inode_number(&key)?);
                // The store's thread then finds them in memory.
                tx.snapshot_get(&data)?;
                // That may have waited for the disk, and so have requests.
                tokio::task::yield_now().await;
                from = keys::after(&key);
                gone.extend([key, data]);
            }
            drop(tx);
            if gone.is_empty() {
                break;
            }
            self.forget_garbage(&gone).await?;
            removed += gone.len() as u64 / 2;
            tokio::time::sleep(began.elapsed().min(LONGEST_PAUSE)).await;
        }
        Ok(removed)
    }

    /// How many entries the queue has, up to `most`.
    pub fn garbage_length(&self, most: usize) -> Result<usize, MetaError> {
        let (from, to) = keys::garbages();
        Ok(self.kv.begin().snapshot_range(&from, &to, most)?.len())
    }
}

/// The worker, as people see it: by its last pass.
struct Collector;

impl Worker<Mutex<Pass>> for Collector {
    fn name(&self) -> &'static str {
        "garbage"
    }

    fn throttle(&self, _: &Mutex<Pass>) -> String {
        format!("{AT_ONCE} files at a time, 50% duty cycle")
    }

    fn status(&self, last: &Mutex<Pass>) -> Status {
        let Pass { young, failed, .. } = *lock(last);
        let (activity, detail) = match (failed, young) {
            (0, 0) => return Status::idle("no deleted file has data left"),
            (0, _) => {
                (Activity::Working, format!("{young} deleted files are waiting for the deletion delay"))
            }
            _ => (
                Activity::Blocked,
                format!("the data of {failed} deleted files stays until their storage servers respond"),
            ),
        };
        Status { activity, done: 0, total: failed + young, detail }
    }
}

/// Goes through the queue whenever something is put into it, and now and then, until `stop`.
pub async fn run(
    meta: Arc<Meta>,
    chunks: Arc<dyn ChunkRemover>,
    min_age: Duration,
    interval: Duration,
    report: Arc<Report>,
    stop: CancellationToken,
) {
    let last = Arc::new(Mutex::new(Pass::default()));
    report.add_worker(Collector, &last);
    let [files, removed] = ["removed files without data", "chunks removed"].map(|name| report.counter(name));
    let (mut failures, mut failing_since) = (0, Instant::now());
    loop {
        meta.drop_idle_census();
        let mut has_more = false;
        let work = async {
            meta.end_brief_sessions().await?;
            meta.expire_staging_slots().await?;
            meta.forget_absent().await?;
            meta.cut_tails().await?;
            meta.remove_dropped(chunks.as_ref(), min_age).await?;
            let pass = meta.collect_garbage(chunks.as_ref(), min_age).await?;
            let small = meta.collect_small().await?;
            has_more = small >= MOST_SMALL;
            Ok::<_, MetaError>(Pass { removed: pass.removed + small, ..pass })
        };
        let pass = tokio::select! {
            pass = work => pass,
            () = stop.cancelled() => return,
        };
        let failed = match pass {
            Ok(pass) => {
                files.add(pass.removed);
                removed.add(pass.chunks);
                *lock(&last) = pass;
                pass.failed > 0
            }
            Err(error) => {
                tracing::error!(%error, "the garbage worker cannot read its queue");
                true
            }
        };
        if failed {
            if failures == 0 {
                failing_since = Instant::now();
            }
            failures += 1;
            let policy =
                Backoff { first: Duration::from_millis(200), most: 4 * interval, total: Duration::MAX };
            let delay = policy.delay(failures, failing_since.elapsed(), 1.0).unwrap_or(4 * interval);
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = stop.cancelled() => return,
            }
            continue;
        }
        failures = 0;
        if has_more {
            continue;
        }
        tokio::select! {
            () = meta.garbage.notified(), if min_age.is_zero() => {}
            () = tokio::time::sleep(interval) => {}
            () = stop.cancelled() => return,
        }
    }
}
