//! Batched reads: location hints, checksums of partial blocks, disk errors, and the rings of the serving threads.

use super::*;
use crate::engine::buffer::AlignedBuf;
use crate::engine::leaf::Leaf;
use crate::engine::thread_ring::COMPLETION_ENTRIES;
use crate::meter::Meter;
use firefly_types::lock;
use fs3_core::target::payload_crc;
use rand::SeedableRng;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

const MIB: usize = 1 << 20;

fn pattern(index: u32, length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    for (nth, part) in (0u32..).zip(bytes.chunks_mut(512)) {
        part.fill((nth * 7 + index) as u8);
        part[0] = (nth >> 8) as u8 + 1;
    }
    bytes
}

/// Writes chunks of these lengths, and then enough other updates that a checkpoint stores their leaves.
fn fill<D: Disk>(disk: &D, lengths: &[usize]) {
    // A tiny volume that grows would split the chunks.
    disk.reserve(0..(lengths.iter().sum::<usize>() * 9 / 8 + MIB) as u64, false).unwrap();
    let (engine, _) = Core::open(disk, HEADER, SMALL).unwrap();
    for (index, length) in (0..).zip(lengths) {
        engine.write(1, 0, 1, update(chunk(index), Kind::Write, 0, 0, Some(pattern(index, *length))), true);
        written(engine.run(disk)).unwrap();
    }
    let is_stored = || lock(&engine.shared).state.dirty.is_empty();
    for version in (0..).take_while(|_| !is_stored()) {
        engine.write(1, version, version + 1, update(chunk(999), Kind::Write, 0, 0, Some(vec![1])), true);
        written(engine.run(disk)).unwrap();
    }
}

/// A disk whose reads fail at one block, and wait while the gate is locked.
#[derive(Default)]
struct FaultyDisk {
    inner: MemDisk,
    bad_offset: AtomicU64,
    gate: RwLock<()>,
}

impl Disk for FaultyDisk {
    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        drop(self.gate.read());
        let bad = self.bad_offset.load(Ordering::Relaxed);
        if bad > 0 && (offset..offset + buf.len() as u64).contains(&bad) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        self.inner.read(offset, buf)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn reserve(&self, bytes: Range<u64>, must: bool) -> io::Result<()> {
        self.inner.reserve(bytes, must)
    }

    fn free_bytes(&self) -> u64 {
        self.inner.free_bytes()
    }

    fn sector_bytes(&self) -> u32 {
        self.inner.sector_bytes()
    }

    fn is_volatile(&self) -> bool {
        false
    }
}

fn start<D: Disk>(disk: D, lengths: &[usize]) -> crate::engine::Engine<D, Bytes> {
    fill(&disk, lengths);
    crate::engine::Engine::open(disk, HEADER, SMALL, Way::Best).unwrap().0
}

#[tokio::test]
async fn a_cold_read_costs_one_disk_latency_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = start(FileDisk::open(dir.path()).unwrap(), &[MIB, 3 * MIB, 110_000]);
    if !engine.uses_ring() {
        return firefly_types::testing::skip("the kernel refuses io_uring");
    }
    // Each submission waits for the one before, so their number is that of the dependent disk reads.
    let submissions = async |index, range: Range<usize>| {
        let (before, mut out) = (null_disk::system_calls(), vec![0; range.len()]);
        let mut plan = engine.plan_read(chunk(index), false, range.start as u32..range.end as u32).unwrap();
        assert!(plan.missing().next().is_some(), "the read is not cold");
        engine.read(&mut plan, range.start, &mut out).await.unwrap();
        assert!(out == pattern(index, range.end)[range]);
        null_disk::system_calls() - before
    };
    engine.core().share_cache(CacheBudget::new(0));
    assert_eq!(submissions(0, 8192..12_288).await, 2, "without a hint");
    assert_eq!(submissions(0, 40_960..45_056).await, 1, "with the hint from the first read");
    make_cold(engine.core(), &**engine.disk());
    for (index, range) in [(1, 2 * MIB + 4096..2 * MIB + 8192), (1, MIB - 77..MIB + 5000), (2, 0..110_000)] {
        assert_eq!(submissions(index, range).await, 1, "with the hints from the scan");
    }
}

#[tokio::test]
async fn cold_reads_of_a_batch_fetch_each_leaf_once() {
    let engine = start(FaultyDisk::default(), &[MIB, MIB]);
    let (core, disk) = (engine.core(), &**engine.disk());
    make_cold(core, disk);
    let (_, leaf) = engine.plan_read(chunk(1), false, 0..1).unwrap().missing().next().unwrap();
    let range = |nth: usize| nth * 8 * BLOCK_BYTES..(nth * 8 + 1) * BLOCK_BYTES;
    for has_bad_leaf in [false, true] {
        let mut plans: Vec<_> =
            (0..20).map(|nth| engine.plan_read(chunk(nth % 2), false, 0..MIB as u32).unwrap()).collect();
        let read = |(nth, plan)| BlockRead::new(plan, range(nth), 0, nth * BLOCK_BYTES);
        let mut reads: Vec<_> = plans.iter_mut().enumerate().map(read).collect();
        let (before, memory) = (disk.inner.counters().0, Own(AlignedBuf::zeroed(20 * BLOCK_BYTES)));
        let Own(memory) = read_blocks(&[engine.volume(None)], &mut reads, memory).await;
        assert_eq!(disk.inner.counters().0 - before, if has_bad_leaf { 21 } else { 22 });
        for (nth, read) in reads.iter().enumerate() {
            assert_eq!(read.error.is_some(), has_bad_leaf && nth % 2 == 1);
            assert!(read.error.is_some() || memory[read.bytes()] == pattern(nth as u32 % 2, MIB)[range(nth)]);
        }
        disk.bad_offset.store(u64::from(leaf.block) * BLOCK_BYTES as u64, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn reads_that_arrive_together_share_a_submission() {
    let dir = tempfile::tempdir().unwrap();
    let engine = start(FileDisk::open(dir.path()).unwrap(), &[100]);
    if !engine.uses_ring() {
        return firefly_types::testing::skip("the kernel refuses io_uring");
    }
    let read = async |_| {
        let mut plan = engine.plan_read(chunk(0), false, 0..100).unwrap();
        engine.read(&mut plan, 0, &mut [0; 100]).await.unwrap();
    };
    // The first finds the ring idle, and does not wait.
    for (reads, submissions) in [(1, 1), (5, 2), (20, 4)] {
        let before = null_disk::system_calls();
        futures::future::join_all((0..reads).map(read)).await;
        assert_eq!(null_disk::system_calls() - before, submissions);
    }
}

#[test]
fn the_scan_restores_the_hints_of_a_volume_that_has_grown() {
    let disk = MemDisk::default();
    let options = EngineOptions { cache_bytes: 0, ..EngineOptions::default() };
    let (engine, _) = open(&disk, options);
    let lengths: Vec<usize> = [[MIB; 40].as_slice(), &[110_000; 300]].concat();
    for (index, length) in (0..).zip(&lengths) {
        engine.write(1, 0, 1, update(chunk(index), Kind::Write, 0, 0, Some(vec![1; *length])), true);
        if index % 4 == 3 {
            engine.run(&disk);
        }
    }
    drop(engine);
    let (engine, _) = open(&disk, options);
    let located_percent = || {
        let (mut located, mut blocks) = (0, 0);
        for (index, length) in (0..).zip(&lengths) {
            let plan = engine.plan_read(chunk(index), false, 0..u32::MAX).unwrap();
            for offset in (0..*length).step_by(BLOCK_BYTES) {
                located += usize::from(plan.locate(&(offset..offset + 1), &mut Vec::new()));
                blocks += 1;
            }
        }
        100 * located / blocks
    };
    assert_eq!(located_percent(), 0);
    make_cold(&engine, &disk);
    assert_eq!(located_percent(), 100);
}

#[test]
fn a_cold_chunk_that_the_client_verifies_needs_no_leaf() {
    let (disk, lengths) = (MemDisk::default(), [MIB, 110_000]);
    fill(&disk, &lengths);
    let (engine, _) = open(&disk, SMALL);
    make_cold(&engine, &disk);
    for (index, length) in (0..).zip(lengths) {
        let before = disk.counters().0;
        assert!(
            read_as_client(&engine, &disk, chunk(index), 0..length).unwrap() == Some(pattern(index, length))
        );
        assert_eq!(disk.counters().0 - before, 1);
    }
}

#[test]
fn a_wrong_hint_is_noticed_and_replaced() {
    let disk = MemDisk::default();
    fill(&disk, &[MIB]);
    let (engine, _) = open(&disk, SMALL);
    make_cold(&engine, &disk);
    let (_, at) = engine.plan_read(chunk(0), false, 0..1).unwrap().missing().next().unwrap();
    // The first points at other data, and the second beyond the volume.
    for block in [3, 1 << 30] {
        let mut other = Leaf::default();
        other.set(0, block, 1, &[0; 256]);
        lock(&engine.shared).state.index.set_hint((chunk(0), 0), at, other.hint());
        for expected_reads in [3, 2] {
            let before = disk.counters().0;
            let bytes = read_as_client(&engine, &disk, chunk(0), 4096..8192).unwrap();
            assert!(bytes.as_deref() == Some(&pattern(0, 8192)[4096..]));
            assert_eq!(disk.counters().0 - before, expected_reads);
        }
    }
}

#[test]
fn every_damaged_block_is_noticed_by_the_server_or_by_the_client() {
    let (disk, length) = (MemDisk::default(), 5 * BLOCK_BYTES + 100);
    fill(&disk, &[length]);
    let (engine, _) = open(&disk, SMALL);
    make_cold(&engine, &disk);
    let whole = pattern(0, length);
    let first = disk.snapshot().chunks(BLOCK_BYTES).position(|b| b == &whole[..BLOCK_BYTES]).unwrap();
    let bounds = [0, 1, 4095, 4096, 5000, 8192, 16_383, 16_384, 20_480, 20_481, length];
    let ranges = || bounds.iter().flat_map(|a| bounds.iter().map(|b| *a..*b)).filter(|r| !r.is_empty());
    for range in ranges() {
        let bytes = read_as_client(&engine, &disk, chunk(0), range.clone()).unwrap();
        assert!(bytes.as_deref() == Some(&whole[range.clone()]), "{range:?}");
    }
    for block in 0..6 {
        let flip = || disk.edit(|volume| volume[(first + block) * BLOCK_BYTES + 50] ^= 1);
        flip();
        for range in ranges() {
            let is_touched = (range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)).contains(&block);
            let read = read_as_client(&engine, &disk, chunk(0), range.clone());
            assert_eq!(matches!(read, Ok(Some(_))), !is_touched, "block {block}, {range:?}");
        }
        flip();
    }
}

#[test]
fn cold_reads_of_overwritten_chunks_match_the_model() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let disk = MemDisk::default();
    fill(&disk, &[2 * MIB]);
    let (engine, _) = open(&disk, SMALL);
    make_cold(&engine, &disk);
    let mut bytes = pattern(0, 2 * MIB);
    for version in 1..150 {
        let next = random_update(&mut rng, chunk(0));
        if matches!(next.kind, Kind::Truncate | Kind::Replace) {
            apply(&engine, &disk, version, update(chunk(0), Kind::Punch, 0, 0, None)).unwrap();
        } else {
            model(&mut bytes, &next);
            apply(&engine, &disk, version, next).unwrap();
        }
        let start = rng.random_range(0..bytes.len() - 1);
        let range = start..bytes.len().min(start + rng.random_range(1..100_000));
        let read = read_as_client(&engine, &disk, chunk(0), range.clone()).unwrap();
        assert!(read.as_deref() == Some(&bytes[range]), "version {version}");
    }
}

#[test]
fn a_disk_error_names_the_unreadable_block() {
    let disk = FaultyDisk::default();
    fill(&disk, &[MIB]);
    let (engine, _) = Engine::open(&disk, HEADER, SMALL).unwrap();
    make_cold(&engine, &disk);
    let bad = &pattern(0, MIB)[7 * BLOCK_BYTES..8 * BLOCK_BYTES];
    let block = disk.inner.snapshot().chunks(BLOCK_BYTES).position(|b| b == bad).unwrap();
    disk.bad_offset.store((block * BLOCK_BYTES) as u64, Ordering::Relaxed);
    for range in [0..MIB, 5000..50_000] {
        let error = read_as_client(&engine, &disk, chunk(0), range).unwrap_err();
        assert!(matches!(error, EngineError::Corrupt { index: 7, .. }), "{error}");
    }
    assert!(read_as_client(&engine, &disk, chunk(0), 0..7 * BLOCK_BYTES).unwrap().is_some());
}

#[tokio::test]
async fn a_batch_may_be_larger_than_the_queues_of_the_ring() {
    // Reads from tmpfs or the page cache complete during the submission, so the completion queue overflows.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let engine = start(FileDisk::open(dir.path()).unwrap(), &[MIB]);
    let count = COMPLETION_ENTRIES as usize + 700;
    let range = |nth: usize| nth % 256 * BLOCK_BYTES..(nth % 256 + 1) * BLOCK_BYTES;
    engine.stored(&mut engine.plan_read(chunk(0), false, 0..1).unwrap()).await.unwrap();
    for is_null in [false, true] {
        let _null = is_null.then(null_disk::enable);
        let mut plans: Vec<_> =
            (0..count).map(|_| engine.plan_read(chunk(0), false, 0..1).unwrap()).collect();
        plans.iter_mut().for_each(ReadPlan::hand_over);
        let reads = plans.iter_mut().enumerate();
        let mut reads: Vec<_> =
            reads.map(|(n, plan)| BlockRead::new(plan, range(n), 0, n * BLOCK_BYTES)).collect();
        let memory = Own(AlignedBuf::zeroed(count * BLOCK_BYTES));
        let Own(memory) = read_blocks(&[engine.volume(None)], &mut reads, memory).await;
        for read in &reads {
            assert!(read.error.is_none());
            assert_eq!(read.plan.stored_crc(&read.range) == payload_crc(&memory[read.bytes()]), !is_null);
        }
    }
}

/// Memory whose release a test can observe.
struct Watched(AlignedBuf, #[expect(dead_code, reason = "held, not read")] Arc<()>);

impl Deref for Watched {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Watched {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock is the hung disk")]
async fn a_hung_disk_keeps_the_memory_of_a_cancelled_batch_and_only_its_own_meter_busy() {
    let engines = [(); 2].map(|()| start(FaultyDisk::default(), &[100]));
    let meters = [(); 2].map(|()| Arc::<Meter>::default());
    let volumes = [engines[0].volume(Some(&meters[0])), engines[1].volume(Some(&meters[1]))];
    let [mut first, mut second] = engines.each_ref().map(|e| e.plan_read(chunk(0), false, 0..100).unwrap());
    let mut reads =
        [BlockRead::new(&mut first, 0..100, 0, 0), BlockRead::new(&mut second, 0..100, 1, BLOCK_BYTES)];
    let until = async |condition: &dyn Fn() -> bool| {
        while !condition() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    };
    let (hang, watcher) = (engines[0].disk().gate.write().unwrap(), Arc::new(()));
    let memory = Own(Watched(AlignedBuf::zeroed(2 * BLOCK_BYTES), Arc::clone(&watcher)));
    let has_worked = || meters[1].totals().1 > 0;
    tokio::select! {
        _ = read_blocks(&volumes, &mut reads, memory) => panic!("the batch did not wait for the hung disk"),
        () = until(&has_worked) => {}
    }
    assert_eq!(meters[1].totals(), meters[1].totals(), "the healthy disk is still busy");
    assert_eq!((meters[0].totals().1, Arc::strong_count(&watcher)), (0, 2));
    drop(hang);
    until(&|| Arc::strong_count(&watcher) == 1).await;
    assert_eq!(meters[0].totals().1, meters[1].totals().1);
}
