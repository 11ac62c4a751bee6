//! The load of one fs3 client.
//!
//! The test file is unlinked before the first write. So the metadata server frees it however this process ends.

use super::hardware::cores;
use super::measurements::Workload;
use crate::status::network;
use anyhow::{Context as _, Result, ensure};
use firefly_context::{Context, routing};
use firefly_net::Buf;
use fs3_client::{ClientOptions, Credentials, Durability, File, FileRange, Fs3, OpenMode, ROOT};
use rand::RngExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{RwLock, Semaphore};

/// The large requests in flight for each core, and their limits.
const REQUESTS_PER_CORE: usize = 4;
const MIN_REQUESTS: usize = 16;
const MAX_REQUESTS: usize = 256;
/// The small reads in a batch. Each core has one batch in flight.
const BATCH_READS: usize = 256;
const MAX_BATCHES: usize = 32;
/// A run starts with this many requests or batches in flight. Each that completes within [`MAX_GROWTH_LATENCY`] adds
/// one. Otherwise a slow link or disk would get a queue that outlasts the phase, and that delays other users.
const INITIAL_DEPTH: usize = 2;
const MAX_GROWTH_LATENCY: Duration = Duration::from_millis(100);

pub(super) struct TestFile {
    client: Arc<Fs3>,
    file: File,
    max_bytes: u64,
    /// Each request holds it shared. A write that began after the close would leave an orphaned chunk.
    is_open: RwLock<bool>,
}

/// Whether this machine reaches a server with RDMA.
pub(super) async fn uses_rdma(context: &Context) -> Result<bool> {
    let table = routing(&mut context.manager().await?).await?;
    let peers =
        network::look(context, &table.nodes).await?.servers.into_iter().flat_map(|server| server.from_here);
    Ok(peers.flat_map(|peer| peer.connections).any(|connection| connection.transport == "rdma"))
}

impl TestFile {
    pub(super) async fn create(context: &Context, max_bytes: u64) -> Result<Self> {
        context.open_network()?;
        let options = ClientOptions::new(context.cluster.manager.clone(), context.identity("ff fs bench")?);
        let client = Fs3::connect(options).await?;
        let (who, name) = (&Credentials::ROOT, format!(".ff-bench-{:016x}", rand::random::<u64>()));
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let created = client.create(who, ROOT, name.as_bytes(), 0o600, true, mode).await;
        let (_, file) = created.context(if context.secret.grant().is_some() {
            "cannot create a test file in / with the node's key, which must let root write there"
        } else {
            "cannot create a test file in /"
        })?;
        let removed = client.unlink(who, ROOT, name.as_bytes(), false).await;
        removed.with_context(|| format!("cannot remove the empty file /{name}"))?;
        // The trash would keep the data for days.
        let kept = client.list_trash(who, ROOT, name.as_bytes()).await?.names;
        client.empty_trash(who, ROOT, &kept).await?;
        Ok(Self { client, file, max_bytes, is_open: RwLock::new(true) })
    }

    /// Runs a workload for `duration`, and returns its rate. Each write is durable when it completes.
    pub(super) async fn run(self: &Arc<Self>, workload: Workload, duration: Duration) -> Result<f64> {
        let size = workload.request_bytes();
        let extent = if workload == Workload::Write { self.max_bytes } else { self.file.length() };
        let blocks = extent / size as u64;
        ensure!(blocks > 0, "the test file is smaller than one request");
        let tasks = match workload {
            Workload::SmallRead => cores().clamp(2, MAX_BATCHES),
            // More writers than blocks would wait for each other.
            _ => (cores() * REQUESTS_PER_CORE).clamp(MIN_REQUESTS, MAX_REQUESTS).min(blocks as usize),
        };
        let mut data = self.client.buffer(size).await;
        rand::rng().fill(&mut data[..]);
        let (data, requests, started) = (data.freeze(), Arc::new(AtomicU64::new(0)), Instant::now());
        let (mut running, depth) = (Vec::new(), Arc::new(Semaphore::new(INITIAL_DEPTH)));
        for _ in 0..tasks {
            let (this, data, requests, depth) = (self.clone(), data.clone(), requests.clone(), depth.clone());
            // The tasks outlive a cancelled run, so that no request is abandoned.
            running.push(tokio::spawn(async move {
                let _permit = depth.acquire().await?;
                while started.elapsed() < duration {
                    let sent = Instant::now();
                    this.step(workload, blocks, &data, &requests).await?;
                    if depth.available_permits() == 0 && sent.elapsed() < MAX_GROWTH_LATENCY {
                        depth.add_permits(1);
                    }
                }
                anyhow::Ok(())
            }));
        }
        for task in running {
            task.await??;
        }
        Ok(requests.load(Ordering::Relaxed) as f64 * size as f64 / started.elapsed().as_secs_f64())
    }

    /// Makes one large request or one batch of small ones, and adds them to `requests`.
    async fn step(&self, workload: Workload, blocks: u64, data: &Buf, requests: &AtomicU64) -> Result<()> {
        let is_open = self.is_open.read().await;
        ensure!(*is_open, "the test file is closed");
        let (file, len) = (&self.file, workload.request_bytes());
        let count = if workload == Workload::SmallRead { BATCH_READS } else { 1 };
        let number = requests.fetch_add(count as u64, Ordering::Relaxed);
        let random_offset = || rand::random_range(0..blocks) * len as u64;
        let bytes = match workload {
            Workload::Write => {
                return Ok(file.write_buf(number % blocks * len as u64, data, Durability::Direct).await?);
            }
            Workload::Read => file.read_at(random_offset(), len, true).await?.len(),
            Workload::SmallRead => {
                let ranges: Vec<_> =
                    (0..count).map(|_| FileRange { file, offset: random_offset(), len }).collect();
                let results = self.client.read_ranges(&ranges).await;
                results.into_iter().map(|result| result.map(|data| data.len())).sum::<Result<usize, _>>()?
            }
        };
        ensure!(bytes == count * len, "a read returned too few bytes");
        Ok(())
    }

    /// Frees the file's disk space now. Otherwise that waits until the client's session has expired.
    pub(super) async fn close(&self) {
        *self.is_open.write().await = false;
        let _ = self.file.close().await;
        let _ = self.client.shutdown().await;
    }
}
