//! Measurements of one client's throughput.

use super::clock::Clock;
use super::cluster::{CHUNK_BYTES, Cluster, Hardware, Traffic, create_file};
use fs3_client::{Durability, File, FileRange, Fs3};
use futures::future::join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

const FILE_BYTES: u64 = 1 << 40;

const SUCCEEDS: &str = "the modelled cluster does not fail";

/// What each program does, one request after the other.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Batches of random reads from a file that all programs share.
    Batches {
        /// Reads in a batch.
        reads: usize,
        /// Bytes in a read.
        bytes: usize,
    },
    /// Random direct reads from a file that all programs share.
    RandomReads {
        /// Bytes in a read.
        bytes: usize,
    },
    /// Sequential reads of 1 MiB from its own file.
    Stream,
    /// Sequential buffered writes of 1 MiB to its own file, and a sync at the end.
    Writes,
}

/// The result of a run. It includes the time in which a new client opens its windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measurement {
    /// The bytes that the programs have read or written.
    pub bytes: u64,
    /// Virtual time.
    pub elapsed: Duration,
    /// Streams whose chunks were mostly requested before the program asked for them.
    pub streams_with_readahead: usize,
    /// Calls that the client has repeated after a failure.
    pub retries: u64,
    /// What the storage servers have seen.
    pub traffic: Traffic,
}

impl Measurement {
    /// Bytes per second.
    pub fn rate(&self) -> f64 {
        self.bytes as f64 / self.elapsed.as_secs_f64()
    }
}

/// Runs `programs` on a new client until they have moved `bytes` together.
pub fn measure(hardware: Hardware, programs: u64, load: Load, bytes: u64) -> Measurement {
    Clock::run(|clock| async move {
        let cluster = Cluster::start(hardware, clock).await;
        let fs = cluster.connect().await;
        let mut files = Vec::new();
        for number in 0..if matches!(load, Load::Stream | Load::Writes) { programs } else { 1 } {
            let file = create_file(&fs, &number.to_string(), FILE_BYTES, matches!(load, Load::Writes)).await;
            files.push(Arc::new(file));
        }
        cluster.take_traffic();
        let run = Arc::new(Run { cluster, fs, total: bytes, started: AtomicU64::new(0) });
        let began = Instant::now();
        let tasks = (0..programs).zip(files.iter().cycle());
        let tasks = tasks.map(|(seed, file)| tokio::spawn(run.clone().program(load, file.clone(), seed)));
        let results = join_all(tasks.collect::<Vec<_>>()).await;
        let results = results.into_iter().map(|result| result.expect("the program does not panic"));
        Measurement {
            bytes: run.started.load(Relaxed),
            elapsed: began.elapsed(),
            streams_with_readahead: results.filter(|has_readahead| *has_readahead).count(),
            retries: run.fs.stats().retries,
            traffic: run.cluster.take_traffic(),
        }
    })
}

struct Run {
    cluster: Cluster,
    fs: Arc<Fs3>,
    total: u64,
    started: AtomicU64,
}

impl Run {
    /// Takes a request's bytes from the total, unless that is used up.
    fn take(&self, bytes: usize) -> bool {
        let is_left = self.started.load(Relaxed) < self.total;
        self.started.fetch_add(if is_left { bytes as u64 } else { 0 }, Relaxed);
        is_left
    }

    /// Returns whether the program got read-ahead.
    async fn program(self: Arc<Self>, load: Load, file: Arc<File>, seed: u64) -> bool {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut random_offset = |bytes: usize| rng.random_range(0..FILE_BYTES / bytes as u64) * bytes as u64;
        let (block, data) = (CHUNK_BYTES as usize, file.attributes().data_id);
        let (mut blocks, mut prefetched) = (0, 0);
        match load {
            Load::Batches { reads, bytes } => {
                while self.take(reads * bytes) {
                    let range = |_| FileRange { file: &file, offset: random_offset(bytes), len: bytes };
                    let ranges: Vec<_> = (0..reads).map(range).collect();
                    for result in self.fs.read_ranges(&ranges).await {
                        assert_eq!(result.expect(SUCCEEDS).len(), bytes);
                    }
                }
            }
            Load::RandomReads { bytes } => {
                while self.take(bytes) {
                    let read = file.read_at(random_offset(bytes), bytes, true).await;
                    assert_eq!(read.expect(SUCCEEDS).len(), bytes);
                }
            }
            Load::Stream => {
                while self.take(block) {
                    prefetched += u32::from(self.cluster.is_requested(data, blocks));
                    let read = file.read_at(u64::from(blocks) * block as u64, block, false).await;
                    assert_eq!(read.expect(SUCCEEDS).len(), block);
                    blocks += 1;
                }
            }
            Load::Writes => {
                let zeros = vec![0; block];
                while self.take(block) {
                    let offset = u64::from(blocks) * block as u64;
                    file.write_at(offset, &zeros, Durability::Buffered).await.expect(SUCCEEDS);
                    blocks += 1;
                }
                file.fsync().await.expect(SUCCEEDS);
            }
        }
        2 * prefetched > blocks
    }
}
