//! Many ranges at a time: few calls, each range with its own result, whatever happens to servers.

use crate::fakes::{CHUNK, Cluster};
use firefly_types::ErrorKind;
use fs3_client::{Credentials, Durability, File, FileRange, Fs3, FsError, OpenMode, ROOT, RangeSink};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

const ME: Credentials = Credentials::ROOT;
const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };
const LENGTH: usize = 6 * CHUNK as usize + 1000;

/// Some files on storage, and what they hold.
async fn data_set(fs: &Arc<Fs3>, rng: &mut StdRng) -> Vec<(File, Vec<u8>)> {
    let mut files = Vec::new();
    for name in ["a", "b", "c"] {
        let (_, file) = fs.create(&ME, ROOT, name.as_bytes(), 0o644, true, WRITE).await.unwrap();
        let mut data = vec![0; LENGTH];
        rng.fill(&mut data[..]);
        file.write_at(0, &data, Durability::Synced).await.unwrap();
        files.push((file, data));
    }
    files
}

/// Ranges of up to 3,000 bytes, some over the border of a chunk, some over the end of the file.
fn samples<'a>(
    files: &'a [(File, Vec<u8>)],
    rng: &mut StdRng,
    count: usize,
) -> Vec<(FileRange<'a>, &'a [u8])> {
    let sample = |_| {
        let (file, data) = &files[rng.random_range(0..files.len())];
        let (offset, len) = (rng.random_range(0..LENGTH + 100), rng.random_range(0..3000));
        let expected = &data[offset.min(LENGTH)..(offset + len).min(LENGTH)];
        (FileRange { file, offset: offset as u64, len }, expected)
    };
    (0..count).map(sample).collect()
}

async fn check(fs: &Fs3, samples: &[(FileRange<'_>, &[u8])]) {
    let ranges: Vec<FileRange<'_>> = samples.iter().map(|(range, _)| *range).collect();
    let results = fs.read_ranges(&ranges).await;
    assert_eq!(results.len(), samples.len());
    for ((FileRange { file, offset, len }, expected), result) in samples.iter().zip(results) {
        let id = file.inode_id();
        assert!(result.unwrap() == *expected, "{len} bytes from {offset} of inode {id}");
    }
}

fn seeded(seed: u64) -> StdRng {
    println!("seed {seed}");
    StdRng::seed_from_u64(seed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundreds_of_samples_take_a_call_to_each_server() {
    let mut rng = seeded(rand::random());
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let mut files = data_set(&fs, &mut rng).await;
    let samples_of_all = samples(&files, &mut rng, 300);
    cluster.storage.state.lock().unwrap().reads_by_target.clear();
    check(&fs, &samples_of_all).await;
    {
        let state = cluster.storage.state.lock().unwrap();
        let reads: u32 = state.reads_by_target.values().sum();
        assert!(state.batches.len() <= 2 && reads >= 250, "{:?} of {reads} reads", state.batches);
        assert_eq!(state.batches.iter().sum::<usize>(), reads as usize, "some went alone");
    }
    // What is written and not sent yet counts, as in any read.
    let news = [7; 5000];
    files[0].0.write_at(1000, &news, Durability::Buffered).await.unwrap();
    files[0].1[1000..6000].copy_from_slice(&news);
    check(&fs, &samples(&files, &mut rng, 300)).await;
    check(&fs, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_sample_finds_a_replica_that_has_it() {
    let mut rng = seeded(rand::random());
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let files = data_set(&fs, &mut rng).await;
    let state = || cluster.storage.state.lock().unwrap();
    // Whichever replica a batch goes to first, one of the two in a row meets the fault.
    let twice = async |rng: &mut StdRng| {
        for _ in 0..2 {
            check(&fs, &samples(&files, rng, 100)).await;
        }
    };
    state().corrupt_targets.insert(11);
    twice(&mut rng).await;
    assert!(fs.stats().checksum_mismatches > 0);
    state().corrupt_targets.clear();
    state().dirty_targets.insert(11);
    twice(&mut rng).await;
    state().dirty_targets.clear();
    state().down_targets.insert(22);
    twice(&mut rng).await;
    state().down_targets.clear();
    cluster.kill(4);
    twice(&mut rng).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_bad_sample_is_an_error_and_the_others_are_not() {
    let mut rng = seeded(rand::random());
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let files = data_set(&fs, &mut rng).await;
    // Chunks of chain 1 are bad everywhere; 0 and 1 lie on different chains.
    cluster.storage.state.lock().unwrap().corrupt_targets.extend([11, 12]);
    let range = |chunk: u64| FileRange { file: &files[0].0, offset: chunk * u64::from(CHUNK), len: 100 };
    let ranges: Vec<_> = (0..6).map(range).collect();
    let results = fs.read_ranges(&ranges).await;
    let bad = results.iter().filter(|r| r.as_ref().is_err_and(|e| e.kind() == ErrorKind::Corrupt)).count();
    let good = results
        .iter()
        .enumerate()
        .filter(|(nth, r)| r.as_ref().is_ok_and(|data| *data == files[0].1[nth * CHUNK as usize..][..100]));
    assert_eq!((bad, good.count()), (3, 3));
    // A file of another client is not this one's to read.
    let other = cluster.connect().await;
    assert_eq!(
        other.read_ranges(&ranges[..1]).await[0].as_ref().unwrap_err().kind(),
        ErrorKind::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_the_last_release_are_asked_one_by_one() {
    let mut rng = seeded(rand::random());
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let files = data_set(&fs, &mut rng).await;
    cluster.storage.state.lock().unwrap().is_disabled = true;
    check(&fs, &samples(&files, &mut rng, 50)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holes_overwrite_what_the_memory_of_the_caller_held() {
    struct Memory(Vec<(Vec<u8>, Option<usize>)>);
    impl RangeSink for Memory {
        fn write(&mut self, range: usize, at: usize, bytes: &[u8]) {
            self.0[range].0[at..at + bytes.len()].copy_from_slice(bytes);
        }

        fn complete(&mut self, range: usize, result: Result<usize, FsError>) {
            assert_eq!(self.0[range].1.replace(result.unwrap()), None);
        }
    }
    let cluster = Cluster::start().await;
    let fs = cluster.connect().await;
    let (_, file) = fs.create(&ME, ROOT, b"sparse", 0o644, true, WRITE).await.unwrap();
    let mut data = vec![0; LENGTH];
    for (at, durability) in [
        (100, Durability::Synced),
        (LENGTH - 50, Durability::Synced),
        (2 * CHUNK as usize, Durability::Buffered),
    ] {
        data[at..at + 50].fill(7);
        file.write_at(at as u64, &[7; 50], durability).await.unwrap();
    }
    let chunk = CHUNK as usize;
    let parts = [(0, 4096), (0, LENGTH + 9), (chunk, 10), (2 * chunk - 9, 99), (2 * chunk, 50), (LENGTH, 10)];
    let ranges = parts.map(|(offset, len)| FileRange { file: &file, offset: offset as u64, len });
    let mut memory = Memory(parts.iter().map(|(_, len)| (vec![0xff; *len], None)).collect());
    fs.read_ranges_into(&ranges, &mut memory).await;
    for ((offset, len), (batched, result)) in parts.into_iter().zip(memory.0) {
        let expected = &data[offset..LENGTH.min(offset + len)];
        assert!(batched[..result.unwrap()] == *expected, "{len} bytes from {offset}");
        for direct in [true, false] {
            let mut single = vec![0xff; len];
            let mut write = |at: usize, bytes: &[u8]| single[at..at + bytes.len()].copy_from_slice(bytes);
            let read = file.read_into(offset as u64, len, direct, &mut write).await.unwrap();
            assert!(single[..read] == *expected, "{len} bytes from {offset}, direct: {direct}");
        }
    }
}
