//! What the engine holds in memory, counted by the allocator.

use firefly_types::{ChunkId, ClusterId, DataId, Generation, TargetId, lock};
use fs3_core::target::{Context, Kind, Update};
use fs3_storage::engine::{Core, Disk, Engine, EngineOptions, Header, Way};
use std::alloc::{GlobalAlloc, Layout, System};
use std::io;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);
static MOST: AtomicUsize = AtomicUsize::new(0);
/// The counts cover the whole process.
static ONE_TEST: Mutex<()> = Mutex::new(());

// SAFETY: everything is the system's allocator's; counting touches none of the memory.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let held = HELD.fetch_add(layout.size(), Ordering::Relaxed) + layout.size();
        MOST.fetch_max(held, Ordering::Relaxed);
        // SAFETY: as the caller promises.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: as the caller promises.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// Takes everything and keeps nothing: what is written first needs no reading.
#[derive(Default)]
struct Nowhere(AtomicU64);

impl Disk for Nowhere {
    fn read(&self, _: u64, buf: &mut [u8]) -> io::Result<()> {
        buf.fill(0);
        Ok(())
    }
    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.load(Ordering::Relaxed))
    }
    fn reserve(&self, bytes: Range<u64>, _: bool) -> io::Result<()> {
        self.0.fetch_max(bytes.end, Ordering::Relaxed);
        Ok(())
    }
    fn free_bytes(&self) -> u64 {
        u64::MAX >> 8
    }
    fn sector_bytes(&self) -> u32 {
        4096
    }
    fn is_volatile(&self) -> bool {
        false
    }
}

fn whole_chunk(index: u32, payload: &[u8]) -> Update<&[u8]> {
    Update {
        context: Context::default(),
        chunk: ChunkId { data: DataId(1), generation: Generation(0), index },
        kind: Kind::Write,
        offset: 0,
        length: payload.len() as u32,
        crc: 0,
        chunk_bytes: payload.len() as u32,
        expected_length: 0,
        payload: Some(payload),
    }
}

#[test]
fn an_idle_target_frees_its_write_buffers() {
    const BYTES: usize = 1 << 20;
    let _alone = lock(&ONE_TEST);
    // An unaligned payload is copied into a buffer.
    let payload: &'static [u8] = &vec![7; BYTES + 1].leak()[1..];
    let header = Header { cluster: ClusterId(1), target: TargetId(1) };
    let (engine, _) =
        Engine::open(Nowhere::default(), header, EngineOptions::default(), Way::Threads).unwrap();
    let mut driver = engine.driver();
    let before = HELD.load(Ordering::Relaxed);
    let has_buffers = || HELD.load(Ordering::Relaxed) > before + BYTES / 2;
    engine.write(0, 0, 1, whole_chunk(0, payload), true);
    engine.turn(&mut driver).unwrap();
    assert!(has_buffers(), "a busy target reuses them");
    std::thread::scope(|scope| {
        scope.spawn(|| while engine.turn(&mut driver).is_some() {});
        let deadline = Instant::now() + Duration::from_secs(30);
        while has_buffers() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        let has_kept = has_buffers();
        assert_eq!((engine.stop(), has_kept), (None, false));
    });
}

/// Chunks of two blocks: each has a page of its own, of which it fills some twenty bytes.
#[test]
fn many_small_chunks_do_not_take_a_page_of_memory_each() {
    const CHUNKS: u32 = 300_000;
    let _alone = lock(&ONE_TEST);
    let header = Header { cluster: ClusterId(1), target: TargetId(1) };
    let disk = Nowhere::default();
    let (core, _) = Core::<&'static [u8]>::open(&disk, header, EngineOptions::default()).unwrap();
    let payload: &'static [u8] = &[7; 8192];
    for index in 0..CHUNKS {
        core.write(u64::from(index), 0, 1, whole_chunk(index, payload), true);
        if index % 256 == 255 {
            core.run(&disk);
        }
    }
    core.run(&disk);
    assert_eq!((core.failed(), core.chunks()), (None, CHUNKS as usize));
    let most = MOST.load(Ordering::Relaxed);
    println!("{} MB at most, {} MB in the end", most / 1_000_000, HELD.load(Ordering::Relaxed) / 1_000_000);
    // Table, the cache's 64 MiB, and what a checkpoint writes.
    assert!(most < 200 << 20, "{most} bytes for {CHUNKS} chunks");
}
