//! What the client does while it is measured.

use crate::raw::{BLOCK, MIB, random_bytes};
use crate::servers::{Cluster, processor_time};
use fs3_client::{Credentials, Durability, File, FileRange, Fs3, OpenMode};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// What a load came to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Figure {
    /// Operations per second.
    pub(crate) rate: f64,
    /// Processor time of client and storage servers for each operation, µs.
    pub(crate) processor: f64,
    /// Median time of one operation, µs.
    pub(crate) median: f64,
    /// Operations.
    pub(crate) count: u64,
}

/// Runs operations `depth` at a time until `more` says no. `operation` gets their numbers.
async fn run<F>(
    cluster: &Cluster,
    depth: usize,
    more: impl Fn(u64) -> bool + Send + Sync + 'static,
    operation: impl Fn(u64) -> F + Send + Sync + 'static,
) -> Figure
where
    F: Future<Output = ()> + Send + 'static,
{
    let used = || cluster.processor_time() + processor_time(std::process::id());
    let (before, begin) = (used(), Instant::now());
    let next = Arc::new(AtomicU64::new(0));
    let work = Arc::new((more, operation));
    let tasks: Vec<_> = (0..depth)
        .map(|_| {
            let (next, work) = (next.clone(), work.clone());
            tokio::spawn(async move {
                let mut times = Vec::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if !work.0(number) {
                        return times;
                    }
                    let begin = Instant::now();
                    work.1(number).await;
                    times.push(begin.elapsed().as_secs_f64() * 1e6);
                }
            })
        })
        .collect();
    let mut times = Vec::new();
    for task in tasks {
        times.extend(task.await.expect("no operation fails"));
    }
    let (elapsed, used) = (begin.elapsed().as_secs_f64(), used() - before);
    let count = times.len();
    let median = if count == 0 { 0.0 } else { *times.select_nth_unstable_by(count / 2, f64::total_cmp).1 };
    Figure {
        rate: count as f64 / elapsed,
        processor: used.as_secs_f64() * 1e6 / count.max(1) as f64,
        median,
        count: count as u64,
    }
}

fn until(seconds: f64) -> impl Fn(u64) -> bool + Send + Sync + 'static {
    let end = Instant::now() + Duration::from_secs_f64(seconds);
    move |_| Instant::now() < end
}

/// A file of `bytes` zeros that were never written, or the one that is there.
pub(crate) async fn open(client: &Fs3, path: &str, bytes: u64) -> (Arc<File>, bool) {
    let who = Credentials::ROOT;
    if let Ok(inode) = client.resolve(&who, path.as_bytes(), true).await
        && inode.length == bytes
    {
        let mode = OpenMode { write: true, read: true, ..OpenMode::default() };
        let (_, file) = client.open(&who, inode.inode_id, mode).await.expect("the file opens");
        // Servers that have just started wait for their leases.
        file.read_at(0, BLOCK, true).await.expect("the file can be read");
        return (Arc::new(file), true);
    }
    let file = client.create_at(&who, path.as_bytes(), 0o644).await.expect("the file can be made");
    file.extend(bytes).await.expect("the file can have this size");
    file.fsync().await.expect("its length can be flushed");
    (Arc::new(file), false)
}

/// Writes the whole file in order, each MiB on storage before its operation ends.
pub(crate) async fn write_through(cluster: &Cluster, client: &Fs3, file: &Arc<File>, depth: usize) -> Figure {
    let mut data = client.buffer(MIB).await;
    data.copy_from_slice(&random_bytes(MIB));
    let (file, data) = (file.clone(), data.freeze());
    let count = file.length() / MIB as u64;
    let write = move |number: u64| {
        let (file, data) = (file.clone(), data.clone());
        async move {
            file.write_buf(number * MIB as u64, &data, Durability::Direct).await.expect("the write succeeds");
        }
    };
    run(cluster, depth, move |number| number < count, write).await
}

/// Overwrites random blocks, each on storage before its operation ends: so many, or for so long.
pub(crate) async fn overwrite(
    cluster: &Cluster,
    file: &Arc<File>,
    depth: usize,
    count: u64,
    seconds: f64,
) -> Figure {
    let (file, data) = (file.clone(), Arc::new(random_bytes(BLOCK)));
    let blocks = file.length() / BLOCK as u64;
    let in_time = until(seconds);
    let write = move |number: u64| {
        let (file, data) = (file.clone(), data.clone());
        async move {
            let at = ChaCha8Rng::seed_from_u64(number).random_range(0..blocks) * BLOCK as u64;
            file.write_at(at, &data, Durability::Direct).await.expect("the write succeeds");
        }
    };
    run(cluster, depth, move |number| number < count && in_time(number), write).await
}

/// Reads the file from its beginning on, again and again, as one reader.
pub(crate) async fn read_in_order(cluster: &Cluster, file: &Arc<File>, seconds: f64) -> Figure {
    let file = file.clone();
    let count = file.length() / MIB as u64;
    let read = move |number: u64| {
        let file = file.clone();
        async move {
            let at = number % count * MIB as u64;
            let data = file.read_at(at, MIB, false).await.expect("the read succeeds");
            assert_eq!(data.len(), MIB);
        }
    };
    run(cluster, 1, until(seconds), read).await
}

/// Reads random blocks, past all caches of the client.
pub(crate) async fn read_at_random(
    cluster: &Cluster,
    file: &Arc<File>,
    depth: usize,
    seconds: f64,
) -> Figure {
    let file = file.clone();
    let blocks = file.length() / BLOCK as u64;
    let read = move |number: u64| {
        let file = file.clone();
        async move {
            let at = ChaCha8Rng::seed_from_u64(number).random_range(0..blocks) * BLOCK as u64;
            let data = file.read_at(at, BLOCK, true).await.expect("the read succeeds");
            assert_eq!(data.len(), BLOCK);
        }
    };
    run(cluster, depth, until(seconds), read).await
}

/// The same, `size` blocks in each call.
pub(crate) async fn read_batches(
    cluster: &Cluster,
    client: &Arc<Fs3>,
    file: &Arc<File>,
    (depth, size): (usize, usize),
    seconds: f64,
) -> Figure {
    let (client, file) = (client.clone(), file.clone());
    let blocks = file.length() / BLOCK as u64;
    let read = move |number: u64| {
        let (client, file) = (client.clone(), file.clone());
        async move {
            let mut random = ChaCha8Rng::seed_from_u64(number);
            let range = |_| FileRange {
                file: &file,
                offset: random.random_range(0..blocks) * BLOCK as u64,
                len: BLOCK,
            };
            let ranges: Vec<_> = (0..size).map(range).collect();
            for data in client.read_ranges(&ranges).await {
                assert_eq!(data.expect("the read succeeds").len(), BLOCK);
            }
        }
    };
    let calls = run(cluster, depth / size, until(seconds), read).await;
    Figure {
        rate: calls.rate * size as f64,
        processor: calls.processor / size as f64,
        count: calls.count * size as u64,
        ..calls
    }
}

/// Reads one block of each of the file's chunks, in a scattered order: each for the first time
/// since the servers started.
pub(crate) async fn read_each_once(
    cluster: &Cluster,
    file: &Arc<File>,
    chunk_bytes: u64,
    depth: usize,
    seconds: f64,
) -> Figure {
    let file = file.clone();
    let chunks = file.length() / chunk_bytes;
    // A prime step visits every chunk once.
    const STEP: u64 = 2_654_435_761;
    let in_time = until(seconds);
    let read = move |number: u64| {
        let file = file.clone();
        async move {
            let chunk = number.wrapping_mul(STEP) % chunks;
            let data = file.read_at(chunk * chunk_bytes, BLOCK, true).await.expect("the read succeeds");
            assert_eq!(data.len(), BLOCK);
        }
    };
    run(cluster, depth, move |number| number < chunks && in_time(number), read).await
}
