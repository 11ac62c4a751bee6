//! What the engine holds in memory, counted by the allocator.

use firefly_types::{ChunkId, ClusterId, DataId, Generation, TargetId};
use fs3_core::target::{Context, Kind, Update};
use fs3_storage::engine::{Core, Disk, EngineOptions, Header};
use std::alloc::{GlobalAlloc, Layout, System};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);
static MOST: AtomicUsize = AtomicUsize::new(0);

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

/// Chunks of two blocks: each has a page of its own, of which it fills some twenty bytes.
#[test]
fn many_small_chunks_do_not_take_a_page_of_memory_each() {
    const CHUNKS: u32 = 300_000;
    let header = Header { cluster: ClusterId(1), target: TargetId(1) };
    let disk = Nowhere::default();
    let (core, _) = Core::<&'static [u8]>::open(&disk, header, EngineOptions::default()).unwrap();
    let payload: &'static [u8] = &[7; 8192];
    for index in 0..CHUNKS {
        let update = Update {
            context: Context::default(),
            chunk: ChunkId { data: DataId(1), generation: Generation(0), index },
            kind: Kind::Write,
            offset: 0,
            length: payload.len() as u32,
            crc: 0,
            chunk_bytes: 8192,
            expected_length: 0,
            payload: Some(payload),
        };
        core.write(u64::from(index), 0, 1, update, true);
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
