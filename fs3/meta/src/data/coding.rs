//! Erasure-coding workers. One encodes the cold files of directories that have erasure coding on. The other
//! rebuilds the chunks of chains whose target was lost.
//!
//! A file's chunks first become shared data, which is immutable. The file can therefore be read and written
//! during the encoding, however long that takes. At the end, the ranges that still refer to the source data
//! are switched to the encoded data.

use super::FileData;
use super::retention::Retention;
use crate::capacity::space::DiskSpace;
use crate::chunk_store::ChunkRemover;
use crate::clock::stamp;
use crate::cluster::Cluster;
use crate::error::MetaError;
use crate::failures::Failures;
use crate::ids::Ids;
use crate::lease::recalls::SERVER;
use crate::ops::coding::{Job, Next, apply_scheme, begin, discard, finish, is_idle};
use crate::perm::Cred;
use crate::scan::{PAGE, Scan};
use crate::schema::records::decode_coded;
use crate::schema::{InodeRecord, Kind, keys};
use crate::txn::Transactor;
use crate::worker::WorkerStatus;
use firefly_control::{Activity, Report, Status};
use firefly_types::{ByteSize, ChainId, DataId, InodeId, TargetId, lock};
use fs3_chunks::Rebuilt;
use fs3_core::coding::{CODED, Coded, StripeRun};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Interval between passes.
const INTERVAL: Duration = Duration::from_secs(2);

/// Interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Files that are encoded at a time, and chains that are rebuilt at a time. Storage servers do the work.
const MAX_FILES: usize = 8;
const MAX_CHAINS: usize = 32;

/// Runs `jobs`, at most `limit` at a time, and passes each result to `take`.
pub(crate) async fn run_jobs<T>(jobs: Vec<BoxFuture<'_, T>>, limit: usize, mut take: impl FnMut(T)) {
    let mut results = stream::iter(jobs).buffer_unordered(limit);
    while let Some(result) = results.next().await {
        take(result);
    }
}

/// The result of one pass over the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pass {
    /// File ranges that were encoded.
    pub coded: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// Files that are open for writing or were written recently.
    pub waiting: u64,
    /// Files that could not be encoded, and the last error.
    pub failed: u64,
    pub why: String,
}

pub(crate) struct Coder {
    txns: Arc<Transactor>,
    cluster: Arc<Cluster>,
    ids: Arc<Ids>,
    data: Arc<FileData>,
    space: Arc<DiskSpace>,
    /// The disk space for the output of the files that are being encoded.
    reserved_bytes: AtomicU64,
    /// Limits the files that are being encoded. Those that wait for their confirmation do not count.
    slots: Semaphore,
    /// Targets that have been rebuilt, until the manager knows.
    refilled: Mutex<BTreeSet<TargetId>>,
}

impl Coder {
    pub(crate) fn new(
        txns: Arc<Transactor>,
        cluster: Arc<Cluster>,
        ids: Arc<Ids>,
        data: Arc<FileData>,
        space: Arc<DiskSpace>,
    ) -> Self {
        let (reserved_bytes, refilled) = Default::default();
        Self { txns, cluster, ids, data, space, reserved_bytes, slots: Semaphore::new(MAX_FILES), refilled }
    }

    /// Encodes the files that have not been written for `idle`.
    pub(crate) async fn code_files(
        &self,
        chunks: &dyn ChunkRemover,
        idle: Duration,
    ) -> Result<Pass, MetaError> {
        let mut pass = Pass::default();
        let mut scan = Scan::new(keys::all_uncoded());
        while let Some(page) = scan.next_page(self.txns.kv())? {
            let mut jobs = Vec::with_capacity(page.len());
            for (key, _) in &page {
                let id = keys::uncoded_inode(key)?;
                let job = async move {
                    let mut own = Pass::default();
                    let result = self.encode_file(id, chunks, idle, &mut own).await;
                    (id, own, result)
                };
                jobs.push(job.boxed());
            }
            let take = |(id, own, result): (InodeId, Pass, Result<(), MetaError>)| {
                (pass.coded, pass.bytes, pass.waiting) =
                    (pass.coded + own.coded, pass.bytes + own.bytes, pass.waiting + own.waiting);
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot erasure-code {id}; retrying later");
                    (pass.failed, pass.why) = (pass.failed + 1, error.to_string());
                }
            };
            run_jobs(jobs, PAGE, take).await;
        }
        Ok(pass)
    }

    async fn encode_file(
        &self,
        id: InodeId,
        chunks: &dyn ChunkRemover,
        idle: Duration,
        pass: &mut Pass,
    ) -> Result<(), MetaError> {
        let stored = self.txns.kv().begin().get(&keys::inode(id))?;
        let inode = stored.map(|stored| InodeRecord::decode(id, &stored)).transpose()?;
        let clock = self.txns.clock();
        let is_recent = |inode: &InodeRecord| !is_idle(inode, stamp(clock.file_time(clock.tick())), idle);
        if inode.is_some_and(|inode| inode.kind == Kind::File && is_recent(&inode)) {
            pass.waiting += 1;
            return Ok(());
        }
        loop {
            let slot = self.slots.acquire().await.expect("the semaphore is never closed");
            match self.next_step(id, idle).await? {
                Next::Done => return Ok(()),
                Next::Later => {
                    pass.waiting += 1;
                    return Ok(());
                }
                Next::Directory => {
                    let mut after = Vec::new();
                    let root = Cred::root();
                    while let Some(next) =
                        self.txns.internal(&root, |op| apply_scheme(op, id, &after)).await?
                    {
                        after = next;
                    }
                    return Ok(());
                }
                Next::Code(job) => {
                    pass.bytes += self.encode(&job, chunks, slot).await?;
                    pass.coded += 1;
                }
            }
        }
    }

    /// Determines the next step for a file, after resolving conflicting leases, tails and shares.
    async fn next_step(&self, id: InodeId, idle: Duration) -> Result<Next, MetaError> {
        let (root, cluster) = (Cred::root(), self.cluster.layout());
        let _allocating = self.ids.pin();
        let new = [self.ids.for_data(self.txns.kv()).await?, self.ids.for_data(self.txns.kv()).await?];
        let mut claim = self.txns.claim(SERVER);
        loop {
            match self.txns.internal(&root, |op| begin(op, id, idle, &cluster, new)).await {
                Err(MetaError::Tail(id)) => drop(self.data.take_exclusive(id, &mut claim).await?),
                Err(MetaError::Shared(id, need)) => self.data.unshare(id, need, &mut claim).await?,
                next => return next,
            }
        }
    }

    /// Returns the number of bytes encoded.
    async fn encode(
        &self,
        job: &Job,
        chunks: &dyn ChunkRemover,
        slot: SemaphorePermit<'_>,
    ) -> Result<u64, MetaError> {
        let root = Cred::root();
        let (file, coded) = (&job.file, &job.coded);
        let bytes = coded.length() - u64::from(coded.first()) * u64::from(coded.chunk_bytes());
        let needed = bytes.div_ceil(coded.scheme().data().into()) * coded.scheme().width() as u64;
        // The replicas stay until the end, so an encoding that cannot fit would only fill the disks.
        let encoded = match self.reserve_space(needed) {
            Ok(()) => {
                let encoded =
                    chunks.encode(&file.shares, &file.holes, &file.layout, job.data, coded, slot).await;
                self.reserved_bytes.fetch_sub(needed, Relaxed);
                encoded
            }
            Err(error) => Err(error),
        };
        let switched = match encoded {
            Ok(()) => self.txns.internal(&root, |op| finish(op, job)).await,
            Err(error) => Err(MetaError::Unavailable(error)),
        };
        if switched.is_err() {
            // The next attempt encodes under a new id. If the switch was committed after all, this does nothing.
            self.discard(job.data, coded).await?;
        }
        Ok(if switched? { bytes } else { 0 })
    }

    /// Adds `needed` bytes of raw disk space to `reserved_bytes`, if they are free.
    fn reserve_space(&self, needed: u64) -> Result<(), String> {
        let copies = u64::from(self.cluster.layout().copies.max(1));
        let free = self.space.free_bytes().map_or(u64::MAX, |free| free.saturating_mul(copies));
        let reserved = self.reserved_bytes.fetch_add(needed, Relaxed);
        let available = free.saturating_sub(reserved);
        if needed <= available {
            return Ok(());
        }
        self.reserved_bytes.fetch_sub(needed, Relaxed);
        Err(format!(
            "encoding a file needs {} of disk space beside its replicas, and {} are free; delete files or add disks",
            ByteSize(needed),
            ByteSize(available)
        ))
    }

    /// The next page of placement records. `None` at the end. A corrupt one is left out, and fsck names its files.
    fn placements(&self, scan: &mut Scan) -> Result<Option<Vec<(DataId, Coded)>>, MetaError> {
        let decode = |(key, value): &(Vec<u8>, Vec<u8>)| {
            let decoded = keys::coded_data(key).and_then(|data| Ok((data, decode_coded(value)?)));
            decoded.inspect_err(|error| tracing::warn!(%error, "skipping a placement record")).ok()
        };
        Ok(scan.next_page(self.txns.kv())?.map(|page| page.iter().filter_map(decode).collect()))
    }

    async fn discard(&self, data: DataId, coded: &Coded) -> Result<(), MetaError> {
        self.txns.internal(&Cred::root(), |op| discard(op, data, coded)).await
    }

    /// Discards encoded data that no file refers to, because the server stopped during the encoding. Call
    /// this before encoding anything.
    pub(crate) async fn drop_unfinished(&self) -> Result<(), MetaError> {
        let mut scan = Scan::new(keys::all_coded());
        while let Some(page) = self.placements(&mut scan)? {
            for (data, coded) in page {
                // Only a shortcut: the transaction checks again.
                let (from, to) = keys::holders((data, CODED));
                let has_file = !self.txns.kv().begin().snapshot_range(&from, &to, 1)?.is_empty();
                if !has_file {
                    self.discard(data, &coded).await?;
                }
            }
        }
        Ok(())
    }

    /// Rebuilds the missing chunks of all encoded data on a chain. Lost stripes are only counted, because no retry can
    /// rebuild them. A failure is passed to `on_failure` at once, and returned after all other data have had their turn.
    pub(crate) async fn refill(
        &self,
        chunks: &dyn ChunkRemover,
        chain: ChainId,
        on_failure: impl Fn(&MetaError),
    ) -> Result<Rebuilt, MetaError> {
        let (mut total, mut failures) = (Rebuilt::default(), Failures::default());
        let mut scan = Scan::new(keys::all_coded());
        while let Some(page) = self.placements(&mut scan)? {
            let mut jobs = Vec::new();
            for (data, coded) in page.into_iter().filter(|(_, coded)| coded.chains().contains(&chain)) {
                let stripes = coded.stripes();
                jobs.push(self.refill_data(chunks, data, coded, chain, stripes).boxed());
            }
            let take = |done: Result<Rebuilt, MetaError>| {
                let Rebuilt { written, lost } =
                    failures.note(done.inspect_err(&on_failure)).unwrap_or_default();
                total = Rebuilt { written: total.written + written, lost: total.lost + lost };
            };
            run_jobs(jobs, MAX_FILES, take).await;
        }
        failures.finish(total)
    }

    /// Rebuilds the missing or corrupt chunks of a run, unless its data were deleted.
    pub(crate) async fn rebuild_run(
        &self,
        chunks: &dyn ChunkRemover,
        run: StripeRun,
    ) -> Result<Rebuilt, MetaError> {
        let Some(record) = self.txns.kv().begin().get(&keys::coded(run.data))? else {
            return Ok(Rebuilt::default());
        };
        self.refill_data(chunks, run.data, decode_coded(&record)?, run.chain, run.first..run.last + 1).await
    }

    async fn refill_data(
        &self,
        chunks: &dyn ChunkRemover,
        data: DataId,
        coded: Coded,
        chain: ChainId,
        stripes: Range<u32>,
    ) -> Result<Rebuilt, MetaError> {
        let rebuilt = chunks.refill(data, &coded, chain, stripes).await;
        // The last holder may have been deleted meanwhile, with its chunks removed before these were written.
        let exists = self.txns.kv().begin().get(&keys::coded(data))?.is_some();
        if !exists {
            self.discard(data, &coded).await?;
            return Ok(Rebuilt::default());
        }
        rebuilt.map_err(MetaError::Unavailable)
    }

    /// The rebuilt targets, to report to the manager.
    pub(crate) fn refilled(&self) -> Vec<u32> {
        lock(&self.refilled).iter().map(|target| target.0).collect()
    }

    /// Keeps only the rebuilt targets that the manager still lists as incomplete.
    pub(crate) fn forget_refilled(&self, incomplete: &[(ChainId, TargetId)]) {
        lock(&self.refilled).retain(|target| incomplete.iter().any(|(_, listed)| listed == target));
    }

    /// Encodes files as they become cold.
    pub(crate) async fn run(
        &self,
        chunks: &dyn ChunkRemover,
        idle: Duration,
        retention: &Retention,
        report: &Report,
    ) {
        let throttle = format!("{MAX_FILES} files at a time");
        let worker = WorkerStatus::register(report, "coding", throttle, status(&Pass::default()));
        let mut is_recovered = false;
        loop {
            let began = Instant::now();
            let work = async {
                if retention.is_coding_paused() {
                    let (from, to) = keys::all_uncoded();
                    let failed = self.txns.kv().begin().snapshot_range(&from, &to, PAGE)?.len() as u64;
                    return Ok(Pass {
                        failed,
                        why: "the metadata backup is lagging".into(),
                        ..Pass::default()
                    });
                }
                if !is_recovered {
                    self.drop_unfinished().await?;
                    is_recovered = true;
                }
                self.code_files(chunks, idle).await
            };
            let mut pause = INTERVAL;
            match work.await {
                Ok(pass) => {
                    if pass.coded > 0 {
                        tracing::info!(files = pass.coded, bytes = %ByteSize(pass.bytes), "erasure-coded");
                    } else {
                        // Scanning many waiting files is slow, so limit the duty cycle.
                        pause = pause.max(10 * began.elapsed());
                    }
                    if pass.failed > 0 {
                        pause = pause.max(RETRY_INTERVAL);
                    }
                    worker.set(status(&pass));
                }
                Err(error) => tracing::warn!(%error, "the erasure-coding pass failed; retrying later"),
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Rebuilds the erasure-coded targets that the manager lists as incomplete. Calls `on_loss` if one has lost stripes.
    pub(crate) async fn run_rebuilds(&self, chunks: &dyn ChunkRemover, on_loss: impl Fn(), report: &Report) {
        let idle = || Status::idle("no erasure-coded target needs a rebuild");
        let worker =
            WorkerStatus::register(report, "parity", format!("{MAX_CHAINS} targets at a time"), idle());
        let failure = &Mutex::new(None);
        let (mut running, mut attempts) = (FuturesUnordered::new(), Attempts::default());
        loop {
            let mut pending = self.cluster.layout().refilling.clone();
            pending.retain(|(_, target)| !lock(&self.refilled).contains(target));
            for (chain, target) in attempts.start(&pending, Instant::now()) {
                let note = move |error: &MetaError| {
                    *lock(failure) =
                        Some((target, format!("cannot rebuild some chunks of {chain}: {error}")));
                };
                let refill = async move { self.refill(chunks, chain, note).await.inspect_err(note) };
                running.push(refill.map(move |result| (chain, target, result)).boxed());
            }
            lock(failure).take_if(|(target, _)| pending.iter().all(|(_, other)| other != target));
            let total = pending.len() as u64;
            worker.set(match &*lock(failure) {
                _ if total == 0 => idle(),
                Some((_, detail)) => {
                    Status { activity: Activity::Blocked, done: 0, total, detail: String::clone(detail) }
                }
                None => {
                    let detail = format!("rebuilding the lost chunks of {total} chains");
                    Status { activity: Activity::Working, done: 0, total, detail }
                }
            });
            tokio::select! {
                () = tokio::time::sleep(INTERVAL) => {}
                Some((chain, target, result)) = running.next() => {
                    attempts.finish(target, Instant::now());
                    match result {
                        Ok(Rebuilt { written, lost }) => {
                            tracing::info!(%chain, %target, written, lost, "rebuilt the chunks of the target");
                            if lost > 0 {
                                on_loss();
                            }
                            lock(&self.refilled).insert(target);
                        }
                        Err(error) => tracing::warn!(%chain, %error, "cannot rebuild lost chunks; retrying later"),
                    }
                }
            }
        }
    }
}

fn status(pass: &Pass) -> Status {
    let (activity, detail) = match (pass.failed, pass.waiting) {
        (0, 0) => return Status::idle("no files are waiting for erasure coding"),
        (0, n) => (Activity::Working, format!("{n} files will be erasure-coded once they are cold")),
        (n, _) => (Activity::Blocked, format!("{n} files cannot be erasure-coded yet: {}", pass.why)),
    };
    Status { activity, done: 0, total: pass.failed + pass.waiting, detail }
}

/// The rebuilds that are running (`None`), and when the others may be tried again.
#[derive(Default)]
struct Attempts(BTreeMap<TargetId, Option<Instant>>);

impl Attempts {
    /// The rebuilds to start now. Those that were never tried go first, so that failing ones do not hold them up.
    fn start(&mut self, pending: &[(ChainId, TargetId)], now: Instant) -> Vec<(ChainId, TargetId)> {
        self.0.retain(|target, retry| retry.is_none() || pending.iter().any(|(_, other)| other == target));
        let is_due = |(_, target): &(ChainId, TargetId)| {
            self.0.get(target).is_none_or(|retry| retry.is_some_and(|at| at <= now))
        };
        let mut due: Vec<_> = pending.iter().copied().filter(is_due).collect();
        due.sort_by_key(|(_, target)| self.0.get(target).copied());
        due.truncate(MAX_CHAINS - self.0.values().filter(|retry| retry.is_none()).count());
        self.0.extend(due.iter().map(|(_, target)| (*target, None)));
        due
    }

    fn finish(&mut self, target: TargetId, now: Instant) {
        self.0.insert(target, Some(now + RETRY_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_rebuilds_do_not_hold_up_the_others() {
        let pending: Vec<_> = (0..=MAX_CHAINS as u32).map(|n| (ChainId(n), TargetId(n))).collect();
        let (mut attempts, now) = (Attempts::default(), Instant::now());
        assert_eq!(attempts.start(&pending, now), pending[..MAX_CHAINS]);
        assert_eq!(attempts.start(&pending, now), []);
        attempts.finish(TargetId(0), now);
        let later = now + RETRY_INTERVAL;
        assert_eq!(attempts.start(&pending, later), pending[MAX_CHAINS..]);
        attempts.finish(TargetId(1), later);
        assert_eq!(attempts.start(&pending, later), pending[..1]);
    }
}
