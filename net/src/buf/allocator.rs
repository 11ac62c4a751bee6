//! The allocator of a pool: per-thread free lists in front of one arena per NUMA node.
//!
//! Segments stay mapped and registered through swings in load. While the pool is large, a background thread releases
//! those that have become idle.

use super::extents::{Arena, Extent, Extents};
use super::segment::Segment;
use crate::shared;
use firefly_types::lock;
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// With more threads than this, some share a list.
const FREE_LISTS: usize = 64;
const MAX_LIST_BLOCKS: usize = 64;
const MAX_LIST_BYTES: usize = 8 << 20;
/// The memory that an idle pool keeps.
const MAX_IDLE_BYTES: usize = 32 << 20;
/// An idle segment is released after at most three intervals.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// The memory of one buffer.
pub(super) struct Block {
    pub(super) segment: Arc<Segment>,
    extent: Extent,
    /// Its segment is beyond the pool's limit, so no free list may keep it.
    is_excess: bool,
}

impl Block {
    pub(super) fn address(&self) -> *mut u8 {
        self.segment.address().wrapping_add(self.extent.offset)
    }

    pub(super) fn capacity(&self) -> usize {
        self.extent.len
    }

    /// Its offset in the process's shared memory, if it is there.
    pub(super) fn shared_offset(&self) -> Option<u64> {
        Some(self.segment.shared_offset()? + self.extent.offset as u64)
    }
}

/// One thread's free blocks, the newest last. The alignment keeps lists in separate cache lines.
#[derive(Default)]
#[repr(align(128))]
struct FreeList {
    blocks: Vec<Block>,
    bytes: usize,
}

struct Arenas {
    extents: Extents<Arc<Segment>>,
    is_trimming: bool,
}

impl Arenas {
    fn block(&self, extent: Extent) -> Block {
        let (segment, is_excess) = self.extents.segment(&extent);
        Block { segment: segment.clone(), extent, is_excess }
    }
}

/// Released segments are always dropped after the lock of the arenas, because deregistration and unmapping are slow.
pub(super) struct Allocator {
    /// A thread waits for its list only before the pool would grow. It uses the arenas while another thread empties it.
    lists: Box<[Mutex<FreeList>]>,
    arenas: Mutex<Arenas>,
}

impl Allocator {
    pub(super) fn new(limit_bytes: usize) -> Arc<Allocator> {
        let arenas = Mutex::new(Arenas { extents: Extents::new(limit_bytes), is_trimming: false });
        Arc::new(Allocator { lists: (0..FREE_LISTS).map(|_| Mutex::default()).collect(), arenas })
    }

    /// A block of `capacity` bytes, a positive multiple of the page size. None if the system has no memory.
    pub(super) fn allocate(self: &Arc<Self>, capacity: usize) -> Option<Block> {
        let arena = Arena { is_shared: capacity >= shared::LEAST, numa_node: numa_node() };
        if let Ok(mut list) = self.own_list().try_lock()
            && let Some(index) =
                list.blocks.iter().rposition(|b| (b.extent.arena, b.capacity()) == (arena, capacity))
        {
            list.bytes -= capacity;
            return Some(list.blocks.remove(index));
        }
        let block = self.allocate_from_arenas(arena, capacity)?;
        // This can take milliseconds, so the arenas are not locked meanwhile.
        block.segment.prepare(block.extent.offset..block.extent.offset + capacity);
        Some(block)
    }

    fn allocate_from_arenas(self: &Arc<Self>, arena: Arena, capacity: usize) -> Option<Block> {
        let from_arenas = || {
            let mut arenas = lock(&self.arenas);
            arenas.extents.allocate(arena, capacity).map(|extent| arenas.block(extent))
        };
        // Batches vary in size, so this thread's own list often holds the memory, in blocks of other sizes.
        let after_own_flush = || self.flush(self.own_list()).then(from_arenas).flatten();
        if let Some(block) = from_arenas().or_else(after_own_flush) {
            return Some(block);
        }
        // Blocks in the lists of other threads must not make the pool grow.
        self.flush_lists();
        let mut released = Vec::new();
        let mut arenas = lock(&self.arenas);
        let map = |len| Segment::map(len, arena.is_shared).map(Arc::new);
        let extents = &mut arenas.extents;
        let extent = extents
            .allocate(arena, capacity)
            .or_else(|| extents.grow(arena, capacity, map, &mut released))?;
        if extents.bytes() > MAX_IDLE_BYTES && !arenas.is_trimming {
            let allocator = Arc::downgrade(self);
            let thread = std::thread::Builder::new().name("buffer-trim".into());
            // After a failure, the next growth tries again.
            arenas.is_trimming = thread.spawn(move || trim_periodically(&allocator)).is_ok();
        }
        Some(arenas.block(extent))
    }

    pub(super) fn expect_pinning(&self) {
        lock(&self.arenas).extents.is_pinned = true;
    }

    /// Frees a block for reuse.
    pub(super) fn free(&self, block: Block) {
        let is_listable = !block.is_excess
            && block.capacity() <= MAX_LIST_BYTES
            && block.extent.arena.numa_node == numa_node();
        let Some(mut list) = is_listable.then(|| self.own_list().try_lock().ok()).flatten() else {
            return self.return_to_arenas([block]);
        };
        list.bytes += block.capacity();
        list.blocks.push(block);
        if list.blocks.len() > MAX_LIST_BLOCKS || list.bytes > MAX_LIST_BYTES {
            // Half of the bytes at once, so that a thread that only frees rarely locks the arenas.
            let FreeList { blocks, bytes } = &mut *list;
            let (target, mut evicted) = (*bytes / 2, 0);
            while *bytes > target {
                *bytes -= blocks[evicted].capacity();
                evicted += 1;
            }
            self.return_to_arenas(blocks.drain(..evicted));
        }
    }

    /// Frees a block that a peer may still access. Its memory is never allocated again.
    pub(super) fn retire(&self, block: Block) {
        let released = lock(&self.arenas).extents.retire(block.extent);
        drop(released);
    }

    /// Releases all segments without buffers in use. Returns whether there were any.
    pub(super) fn release_unused(&self) -> bool {
        self.flush_lists();
        let released = lock(&self.arenas).extents.release_unused();
        !released.is_empty()
    }

    /// The size of all segments.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        lock(&self.arenas).extents.bytes()
    }

    fn own_list(&self) -> &Mutex<FreeList> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static INDEX: usize = THREADS.fetch_add(1, Ordering::Relaxed) % FREE_LISTS;
        }
        &self.lists[INDEX.with(|index| *index)]
    }

    fn return_to_arenas(&self, blocks: impl IntoIterator<Item = Block>) {
        let mut arenas = lock(&self.arenas);
        let released: Vec<_> =
            blocks.into_iter().filter_map(|block| arenas.extents.free(block.extent)).collect();
        drop(arenas);
        drop(released);
    }

    fn flush_lists(&self) {
        for list in &self.lists {
            self.flush(list);
        }
    }

    /// Returns a list's blocks to the arenas. False: it had none.
    fn flush(&self, list: &Mutex<FreeList>) -> bool {
        // The list stays locked, so that a concurrent flush finds its blocks in the arenas.
        let mut list = lock(list);
        let has_blocks = std::mem::take(&mut list.bytes) > 0;
        if has_blocks {
            self.return_to_arenas(list.blocks.drain(..));
        }
        has_blocks
    }

    /// Releases the segments that were idle since the previous call. Returns whether the pool is still large.
    fn trim(&self) -> bool {
        let mut arenas = lock(&self.arenas);
        let released = arenas.extents.release_idle(MAX_IDLE_BYTES);
        let is_large = arenas.extents.bytes() > MAX_IDLE_BYTES;
        arenas.is_trimming = is_large;
        drop(arenas);
        drop(released);
        self.flush_lists();
        is_large
    }
}

/// It needs a thread, because a pool belongs to no runtime and an idle pool is never called.
fn trim_periodically(allocator: &Weak<Allocator>) {
    loop {
        std::thread::sleep(TRIM_INTERVAL);
        if !allocator.upgrade().is_some_and(|allocator| allocator.trim()) {
            return;
        }
    }
}

/// The NUMA node of the calling thread. It costs a system call only after the thread has moved to another CPU.
fn numa_node() -> u32 {
    thread_local! {
        static LAST: Cell<(u32, u32)> = const { Cell::new((u32::MAX, 0)) };
    }
    let (mut cpu, mut node) = LAST.get();
    // SAFETY: the call has no arguments. If it fails, its -1 matches the initial value, and the node is 0.
    if unsafe { libc::sched_getcpu() } as u32 != cpu {
        // SAFETY: the kernel writes one `u32` to each of the first two pointers, and ignores the third.
        unsafe { libc::syscall(libc::SYS_getcpu, &raw mut cpu, &raw mut node, std::ptr::null_mut::<u8>()) };
        LAST.set((cpu, node));
    }
    node
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BufPool;

    const MIB: usize = 1 << 20;

    #[test]
    fn an_idle_pool_shrinks_after_a_burst() {
        let allocator = Allocator::new(512 * MIB);
        let blocks: Vec<Block> = (0..256).map(|_| allocator.allocate(MIB).unwrap()).collect();
        assert!(lock(&allocator.arenas).is_trimming);
        assert!((0..3).all(|_| allocator.trim()) && allocator.bytes() >= 256 * MIB, "blocks in use stay");
        blocks.into_iter().for_each(|block| allocator.free(block));
        assert!((0..3).any(|_| !allocator.trim()));
        assert!(allocator.bytes() <= MAX_IDLE_BYTES && !lock(&allocator.arenas).is_trimming);
    }

    #[test]
    fn a_small_pool_has_one_small_private_segment_and_no_thread() {
        let allocator = Allocator::new(512 * MIB);
        assert_eq!(allocator.bytes(), 0);
        assert_eq!(allocator.allocate(4096).unwrap().shared_offset(), None);
        assert_eq!((allocator.bytes(), lock(&allocator.arenas).is_trimming), (128 << 10, false));
    }

    #[test]
    #[cfg(debug_assertions)]
    fn a_change_of_size_does_not_lock_the_lists_of_other_threads() {
        let allocator = Allocator::new(512 * MIB);
        allocator.free(allocator.allocate(2 * MIB).unwrap());
        let start = firefly_types::costs::Costs::now();
        allocator.free(allocator.allocate(2 * MIB - 4096).unwrap());
        assert_eq!(firefly_types::costs::Costs::since(start).locks, 4);
    }

    #[test]
    fn the_free_list_of_another_thread_does_not_make_the_pool_grow() {
        let allocator = Allocator::new(MIB);
        let block = allocator.allocate(MIB).unwrap();
        let address = block.address();
        std::thread::scope(|scope| drop(scope.spawn(|| allocator.free(block))));
        assert_eq!(allocator.allocate(MIB).unwrap().address(), address);
    }

    #[test]
    fn threads_that_exchange_buffers_never_share_memory() {
        let (pool, exchange) = (BufPool::new(2 * MIB), Mutex::new(Vec::new()));
        let work = |thread: usize| {
            for round in 0..1000 {
                let pages = [1, 3, 16, 40, 64][(round * 7 + thread) % 5];
                let mut buffer = pool.try_alloc(pages * 4096).unwrap();
                let mark = (round * 4 + thread) as u8;
                buffer.iter_mut().step_by(4096).for_each(|byte| *byte = mark);
                if round % 97 == 0 {
                    buffer.retire();
                }
                let mut exchange = lock(&exchange);
                exchange.push((buffer, mark));
                let oldest = (exchange.len() > 3).then(|| exchange.remove(0));
                drop(exchange);
                if let Some((buffer, mark)) = oldest {
                    assert!(buffer.iter().step_by(4096).all(|byte| *byte == mark));
                }
            }
        };
        std::thread::scope(|scope| (0..4).for_each(|thread| drop(scope.spawn(move || work(thread)))));
        lock(&exchange).clear();
        pool.allocator.release_unused();
        assert_eq!((pool.in_use(), pool.allocator.bytes()), (0, 0));
    }
}
