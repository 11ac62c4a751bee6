//! The free space of a pool's segments, and the decisions to add and release segments. Pure: it maps no memory.
//!
//! Blocks are cut from the smallest free extent that fits, and freed neighbours merge. So memory that held blocks of
//! one size serves any other size without a new mapping or registration.

use crate::huge_pages::HUGE_PAGE_BYTES;
use std::collections::{BTreeMap, BTreeSet};

const MIN_SEGMENT_BYTES: usize = 128 << 10;
/// A registration pins the whole segment on the caller's thread, which must not take long.
const MAX_SEGMENT_BYTES: usize = 32 << 20;
/// An arena grows by this fraction of its size. It therefore pins little more than its blocks have needed.
const GROWTH_DIVISOR: usize = 8;

/// A set of segments that serve the same requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Arena {
    /// Whether servers on this machine may access its memory.
    pub(super) is_shared: bool,
    pub(super) numa_node: u32,
}

/// A range of a segment. The order of the fields makes the first fitting extent of a set the best one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Extent {
    pub(super) arena: Arena,
    pub(super) len: usize,
    segment: u64,
    pub(super) offset: usize,
}

struct Segment<M> {
    memory: M,
    arena: Arena,
    len: usize,
    /// The lengths of its free extents, by offset.
    free: BTreeMap<usize, usize>,
    blocks: usize,
    /// It serves no more requests, and is released with its last block.
    is_draining: bool,
    /// No block was allocated or freed since the last [`Extents::release_idle`].
    is_idle: bool,
}

/// The segments of one pool. `M` is a segment's memory, which methods return when they release it.
pub(super) struct Extents<M> {
    limit: usize,
    /// RDMA devices pin whole segments, so rounding one up would waste the memory lock limit.
    pub(super) is_pinned: bool,
    bytes: usize,
    segments: BTreeMap<u64, Segment<M>>,
    free: BTreeSet<Extent>,
    next_segment: u64,
}

impl<M> Extents<M> {
    pub(super) fn new(limit: usize) -> Self {
        Extents {
            limit,
            is_pinned: false,
            bytes: 0,
            segments: BTreeMap::new(),
            free: BTreeSet::new(),
            next_segment: 0,
        }
    }

    /// The size of all segments.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory of an allocated extent's segment, and whether that segment is draining.
    pub(super) fn segment(&self, extent: &Extent) -> (&M, bool) {
        let segment = &self.segments[&extent.segment];
        (&segment.memory, segment.is_draining)
    }

    /// Allocates from the free space of `arena`.
    pub(super) fn allocate(&mut self, arena: Arena, len: usize) -> Option<Extent> {
        let smallest = Extent { arena, len, segment: 0, offset: 0 };
        let found = *self.free.range(smallest..).next().filter(|found| found.arena == arena)?;
        self.remove_free(found);
        self.insert_free(Extent { offset: found.offset + len, len: found.len - len, ..found });
        let segment = self.segment_mut(found.segment);
        segment.blocks += 1;
        segment.is_idle = false;
        Some(Extent { len, ..found })
    }

    /// Allocates after [`Extents::allocate`] has failed. `map` makes the memory of a new segment of the given size.
    /// Unused segments go to `released` if the limit demands it.
    ///
    /// The caller keeps the blocks within the limit, but their segments may be too fragmented for this one. Waiting
    /// could deadlock, so the block then gets a segment beyond the limit, which is released with it.
    pub(super) fn grow(
        &mut self,
        arena: Arena,
        len: usize,
        map: impl FnOnce(usize) -> Option<M>,
        released: &mut Vec<M>,
    ) -> Option<Extent> {
        if self.bytes + len > self.limit {
            let arenas: BTreeSet<Arena> = self.segments.values().map(|segment| segment.arena).collect();
            let mut other_nodes = arenas.into_iter().filter(|other| other.is_shared == arena.is_shared);
            if let Some(extent) = other_nodes.find_map(|other| self.allocate(other, len)) {
                return Some(extent);
            }
        }
        let arena_bytes: usize = self.segments.values().filter(|s| s.arena == arena).map(|s| s.len).sum();
        let mut step = (arena_bytes / GROWTH_DIVISOR).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES);
        if step > HUGE_PAGE_BYTES {
            step -= step % HUGE_PAGE_BYTES;
        }
        released.extend(self.release(self.limit.saturating_sub(step.max(len)), |_| true));
        // A whole number of blocks, so that requests of one size can fill the pool to its limit.
        let size = (step.min(self.limit.saturating_sub(self.bytes)) / len).max(1) * len;
        // Far below the limit, whole huge pages matter more. Near it, segments are large and have few small pages.
        let rounded = size.next_multiple_of(HUGE_PAGE_BYTES);
        let may_round = arena.is_shared && !self.is_pinned && self.bytes + rounded <= self.limit / 4;
        let size = if may_round { rounded } else { size };
        let (memory, free) = (map(size)?, BTreeMap::new());
        let id = self.next_segment;
        self.next_segment += 1;
        self.bytes += size;
        let is_draining = self.bytes > self.limit;
        self.segments
            .insert(id, Segment { memory, arena, len: size, free, blocks: 1, is_draining, is_idle: false });
        self.insert_free(Extent { arena, len: size - len, segment: id, offset: len });
        Some(Extent { arena, len, segment: id, offset: 0 })
    }

    /// Frees a block for reuse.
    #[must_use]
    pub(super) fn free(&mut self, mut extent: Extent) -> Option<M> {
        let segment = self.segment_mut(extent.segment);
        segment.blocks -= 1;
        segment.is_idle = false;
        if segment.is_draining {
            return (segment.blocks == 0).then(|| self.remove_segment(extent.segment));
        }
        let neighbour = |(&offset, &len): (&usize, &usize)| Extent { offset, len, ..extent };
        let before = segment.free.range(..extent.offset).next_back().map(neighbour);
        let after = segment.free.get_key_value(&(extent.offset + extent.len)).map(neighbour);
        let before = before.filter(|before| before.offset + before.len == extent.offset);
        for neighbour in [before, after].into_iter().flatten() {
            self.remove_free(neighbour);
            extent.offset = extent.offset.min(neighbour.offset);
            extent.len += neighbour.len;
        }
        self.insert_free(extent);
        None
    }

    /// Frees a block that must never be reused. Its segment could not become whole again, so it starts draining.
    #[must_use]
    pub(super) fn retire(&mut self, extent: Extent) -> Option<M> {
        self.drain(extent.segment);
        self.free(extent)
    }

    /// Releases all segments without blocks.
    pub(super) fn release_unused(&mut self) -> Vec<M> {
        self.release(0, |_| true)
    }

    /// Releases the segments that were unused since the previous call, until at most `target` bytes remain.
    pub(super) fn release_idle(&mut self, target: usize) -> Vec<M> {
        let released = self.release(target, |segment| segment.is_idle);
        self.segments.values_mut().for_each(|segment| segment.is_idle = true);
        released
    }

    /// The newest go first, because they are the largest.
    fn release(&mut self, target: usize, is_eligible: impl Fn(&Segment<M>) -> bool) -> Vec<M> {
        let unused = self.segments.iter().rev().filter(|(_, s)| s.blocks == 0 && is_eligible(s));
        let ids: Vec<u64> = unused.map(|(id, _)| *id).collect();
        ids.into_iter().map_while(|id| (self.bytes > target).then(|| self.remove_segment(id))).collect()
    }

    fn drain(&mut self, id: u64) {
        let segment = self.segment_mut(id);
        segment.is_draining = true;
        let arena = segment.arena;
        for (offset, len) in std::mem::take(&mut segment.free) {
            self.free.remove(&Extent { arena, len, segment: id, offset });
        }
    }

    fn remove_segment(&mut self, id: u64) -> M {
        self.drain(id);
        let segment = self.segments.remove(&id).expect("it was just drained");
        self.bytes -= segment.len;
        segment.memory
    }

    fn segment_mut(&mut self, id: u64) -> &mut Segment<M> {
        self.segments.get_mut(&id).expect("a segment outlives its extents")
    }

    fn insert_free(&mut self, extent: Extent) {
        if extent.len > 0 {
            self.segment_mut(extent.segment).free.insert(extent.offset, extent.len);
            self.free.insert(extent);
        }
    }

    fn remove_free(&mut self, extent: Extent) {
        self.segment_mut(extent.segment).free.remove(&extent.offset);
        self.free.remove(&extent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const KIB: usize = 1 << 10;
    const MIB: usize = 1 << 20;
    const ARENA: Arena = Arena { is_shared: true, numa_node: 0 };

    /// A segment's memory is its size.
    fn take(extents: &mut Extents<usize>, arena: Arena, len: usize) -> Extent {
        extents.allocate(arena, len).or_else(|| extents.grow(arena, len, Some, &mut Vec::new())).unwrap()
    }

    fn burst(extents: &mut Extents<usize>, blocks: usize, len: usize) {
        for extent in (0..blocks).map(|_| take(extents, ARENA, len)).collect::<Vec<_>>() {
            assert_eq!(extents.free(extent), None);
        }
    }

    #[test]
    fn a_pinned_arena_exceeds_its_blocks_by_at_most_an_eighth() {
        let mut extents = Extents { is_pinned: true, ..Extents::new(512 * MIB) };
        for blocks in 1..=512 {
            take(&mut extents, ARENA, MIB);
            assert!(extents.bytes() <= blocks * MIB * 9 / 8);
        }
        assert_eq!((extents.bytes(), extents.segments.len()), (512 * MIB, 51));
    }

    #[test]
    fn an_arena_exceeds_its_blocks_by_at_most_an_eighth_or_a_huge_page() {
        let mut extents = Extents::new(512 * MIB);
        for blocks in 1..=512 {
            take(&mut extents, ARENA, MIB);
            assert!(extents.bytes() <= (blocks * MIB * 9 / 8).next_multiple_of(HUGE_PAGE_BYTES));
        }
        assert_eq!((extents.bytes(), extents.segments.len()), (512 * MIB, 43));
    }

    #[test]
    fn shared_segments_have_whole_huge_pages_unless_the_pool_is_small() {
        for (limit, is_shared, len, segment) in [
            (512 * MIB, true, 20 * KIB, 2 * MIB),
            (512 * MIB, true, 3 * MIB, 4 * MIB),
            (512 * MIB, false, 4 * KIB, 128 * KIB),
            (4 * MIB, true, MIB, MIB),
        ] {
            let mut extents = Extents::new(limit);
            take(&mut extents, Arena { is_shared, ..ARENA }, len);
            assert_eq!(extents.bytes(), segment);
        }
    }

    #[test]
    fn freed_memory_serves_other_sizes() {
        let mut extents = Extents::new(512 * MIB);
        burst(&mut extents, 512, MIB);
        let segments = extents.next_segment;
        burst(&mut extents, 4096, 128 * KIB);
        burst(&mut extents, 64, 4 * MIB);
        assert_eq!(extents.next_segment, segments);
    }

    #[test]
    fn another_numa_node_serves_only_at_the_limit() {
        let (mut extents, remote) = (Extents::new(2 * MIB), Arena { numa_node: 1, ..ARENA });
        burst(&mut extents, 1, MIB);
        assert_eq!([(); 2].map(|()| take(&mut extents, remote, MIB).arena), [remote, ARENA]);
    }

    #[test]
    fn a_segment_beyond_the_limit_is_released_with_its_block() {
        let mut extents = Extents::new(128 * KIB);
        take(&mut extents, ARENA, 4 * KIB);
        let large = take(&mut extents, Arena { is_shared: false, ..ARENA }, 64 * KIB);
        assert_eq!(extents.bytes(), 192 * KIB);
        assert_eq!((extents.free(large), extents.bytes()), (Some(64 * KIB), 128 * KIB));
    }

    #[test]
    fn only_segments_that_were_idle_for_a_whole_interval_are_released() {
        let mut extents = Extents::new(512 * MIB);
        burst(&mut extents, 8, MIB);
        assert!(extents.release_idle(0).is_empty());
        burst(&mut extents, 3, MIB);
        assert_eq!(extents.release_idle(0), [2 * MIB; 2]);
        assert_eq!(extents.release_idle(2 * MIB), [2 * MIB]);
    }

    proptest! {
        /// Blocks never overlap each other or a retired block, and all memory can be released in the end.
        #[test]
        fn blocks_are_disjoint_and_no_memory_leaks(
            steps in prop::collection::vec((0u8..12, 1usize..40, any::<bool>(), 0u32..2, any::<prop::sample::Index>()), 1..200),
        ) {
            let limit = MIB;
            let mut extents = Extents::new(limit);
            let (mut live, mut retired): (Vec<Extent>, Vec<Extent>) = (Vec::new(), Vec::new());
            for (action, pages, is_shared, numa_node, index) in steps {
                let (len, in_use) = (pages * 4 * KIB, live.iter().map(|block| block.len).sum::<usize>());
                match action {
                    0..6 if in_use + len <= limit => {
                        let new = take(&mut extents, Arena { is_shared, numa_node }, len);
                        prop_assert!(new.len == len && new.arena.is_shared == is_shared);
                        prop_assert!(new.offset + len <= *extents.segment(&new).0);
                        for old in live.iter().chain(&retired).filter(|old| old.segment == new.segment) {
                            prop_assert!(old.offset + old.len <= new.offset || new.offset + len <= old.offset);
                        }
                        live.push(new);
                    }
                    0..10 if !live.is_empty() => _ = extents.free(live.swap_remove(index.index(live.len()))),
                    10 if !live.is_empty() => {
                        let block = live.swap_remove(index.index(live.len()));
                        _ = extents.retire(block);
                        retired.push(block);
                    }
                    _ => _ = extents.release_idle(0),
                }
                let reusable = extents.segments.values().filter(|segment| !segment.is_draining);
                prop_assert!(reusable.map(|segment| segment.len).sum::<usize>() <= limit);
            }
            for block in live {
                _ = extents.free(block);
            }
            prop_assert_eq!(extents.free.len(), extents.segments.len(), "free neighbours have merged");
            extents.release_unused();
            prop_assert_eq!((extents.bytes(), extents.free.len()), (0, 0));
        }
    }
}
