//! Batched reads as a state machine without I/O. The server runs it on io_uring, and the simulators with blocking calls.
//!
//! Each round lists the disk requests of all unfinished reads. Most batches need one round, because a read fetches a
//! missing leaf together with the blocks that its [hint](super::hints) names. Without a hint, the blocks follow in a
//! second round. After a disk error, a further round reads each block separately to find the unreadable one.
//!
//! The disk writes whole blocks to their final position. The caller takes the requested bytes from there.

use super::BLOCK_BYTES;
use super::buffer::{ALIGN, AlignedBuf, Payload};
use super::cache::LeafKey;
use super::core::{Core, EngineError};
use super::disk::Disk;
use super::format::PagePtr;
use super::leaf::Leaf;
use super::pieces::{Content, LeafUse, Own, Requests, Room};
use super::read::{ReadPlan, block_range};
use firefly_types::costs::{Cost, count};
use firefly_types::lock;
use std::ops::Range;
use std::sync::Arc;

/// One read of a batch.
pub(crate) struct BlockRead<'a> {
    pub(crate) plan: &'a mut ReadPlan,
    /// Bytes of the chunk, within the planned range. An empty range only loads the plan's leaves.
    pub(crate) range: Range<usize>,
    /// The index of its volume among those of the batch.
    pub(crate) volume: usize,
    /// The offset of its first block in the batch's memory.
    position: usize,
    stage: Stage,
    /// A disk request has failed, so each block gets its own.
    is_split: bool,
    pub(crate) error: Option<EngineError>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    NeedsData,
    DataInFlight,
    Done,
}

/// A leaf that a round has read, for the cache of its volume.
pub(super) struct LoadedLeaf {
    pub(super) volume: usize,
    key: LeafKey,
    at: PagePtr,
    leaf: Arc<Leaf>,
}

impl<'a> BlockRead<'a> {
    /// A read whose blocks go to `position`, which is a multiple of the block size.
    pub(crate) fn new(plan: &'a mut ReadPlan, range: Range<usize>, volume: usize, position: usize) -> Self {
        assert!(range.is_empty() || range.end <= plan.meta().length as usize, "a read past the chunk's end");
        Self { plan, range, volume, position, stage: Stage::NeedsData, is_split: false, error: None }
    }

    /// The part of the batch's memory that its whole blocks take.
    pub(crate) fn blocks(&self) -> Range<usize> {
        self.position..self.position + block_range(&self.range).len() * BLOCK_BYTES
    }

    /// The part of the batch's memory with the requested bytes.
    pub(crate) fn bytes(&self) -> Range<usize> {
        let skipped = if self.range.is_empty() { 0 } else { self.range.start % BLOCK_BYTES };
        self.position + skipped..self.position + skipped + self.range.len()
    }

    /// Makes the next batch repeat this read.
    pub(crate) fn restart(&mut self) {
        (self.stage, self.is_split, self.error) = (Stage::NeedsData, false, None);
    }

    pub(super) fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    pub(super) fn has_data_in_flight(&self) -> bool {
        self.stage == Stage::DataInFlight && !self.range.is_empty()
    }

    /// The leaves that the next round fetches, with their positions in the plan.
    fn leaves_to_fetch(&self) -> impl Iterator<Item = (usize, PagePtr)> {
        let is_needed = !self.is_done() && !self.plan.skips_leaves(&self.range);
        self.plan.missing().filter(move |_| is_needed)
    }

    fn fail(&mut self, error: EngineError) {
        self.error.get_or_insert(error);
        self.stage = Stage::Done;
    }

    fn discard_data(&mut self) {
        if self.stage == Stage::DataInFlight {
            self.stage = Stage::NeedsData;
        }
    }
}

/// The uses of leaves in a round with `pages`, grouped by leaf.
fn leaf_uses(reads: &[BlockRead<'_>], pages: &[u8]) -> Vec<LeafUse> {
    let mut uses = Vec::with_capacity(pages.len() / BLOCK_BYTES);
    for (nth, read) in reads.iter().enumerate().take_while(|_| !pages.is_empty()) {
        for (position, at) in read.leaves_to_fetch() {
            uses.push(LeafUse { volume: read.volume, block: at.block, read: nth, position });
        }
    }
    uses.sort_unstable();
    uses
}

/// The most bytes that the next round needs for leaves.
pub(super) fn leaf_bytes(reads: &[BlockRead<'_>]) -> usize {
    reads.iter().map(|read| read.leaves_to_fetch().count() * BLOCK_BYTES).sum()
}

/// Lists the requests of the next round. They point into `destination` and into `pages`, which has [`leaf_bytes`] bytes.
pub(super) fn start_round(
    reads: &mut [BlockRead<'_>],
    destination: &mut impl Room,
    pages: &mut [u8],
) -> Requests {
    let mut requests =
        Requests::new(reads.len() + pages.len() / BLOCK_BYTES, destination.readable().is_some());
    let (start, destination_bytes) = destination.bytes();
    requests.push_leaves(leaf_uses(reads, pages), pages);
    let mut located = Vec::new();
    for (nth, read) in reads.iter_mut().enumerate().filter(|(_, read)| !read.is_done()) {
        if !read.plan.locate(&read.range, &mut located) {
            continue;
        }
        read.stage = Stage::DataInFlight;
        if !located.is_empty() {
            let memory = start.wrapping_add(read.position);
            assert!(
                read.blocks().end <= destination_bytes && memory.addr().is_multiple_of(ALIGN),
                "a read needs aligned memory for whole blocks"
            );
            let first = block_range(&read.range).start;
            requests.push_data((read.volume, nth), &mut located, (first, memory), read.is_split);
        }
    }
    requests
}

/// Takes in the results of a round, and verifies the reads that are complete. Returns the new leaves, sorted by volume.
pub(super) fn finish_round(
    reads: &mut [BlockRead<'_>],
    requests: &Requests,
    destination: &mut impl Room,
    pages: &[u8],
) -> Vec<LoadedLeaf> {
    let mut loaded = Vec::with_capacity(pages.len() / BLOCK_BYTES);
    for ((request, uses), page) in requests.leaves().zip(pages.chunks(BLOCK_BYTES)) {
        for &LeafUse { volume, read, position, .. } in uses {
            let read = &mut reads[read];
            match request.error().map_or_else(|| read.plan.supply(position, page), |error| Err(error.into()))
            {
                Ok((key, reference, leaf)) => {
                    if reference.hint != leaf.hint() && !read.plan.trusts_hints {
                        read.discard_data();
                    }
                    loaded.push(LoadedLeaf { volume, key, at: reference.at, leaf });
                }
                Err(error) => read.fail(error),
            }
        }
    }
    for request in requests.list() {
        let read = &mut reads[request.read];
        match (request.content, request.error()) {
            (Content::Leaf, _) | (_, None) => {}
            (Content::Blocks, Some(_)) => {
                read.is_split = true;
                read.discard_data();
            }
            (Content::Block { index }, Some(_)) => {
                read.fail(EngineError::Corrupt { chunk: read.plan.id, index, block: request.block });
            }
        }
    }
    let mut memory = destination.readable();
    for read in reads.iter_mut().filter(|read| read.stage == Stage::DataInFlight) {
        read.stage = Stage::Done;
        if let Some(memory) = &mut memory {
            read.error = read.plan.complete(&read.range, &mut memory[read.blocks()]).err();
        }
    }
    loaded.sort_unstable_by_key(|leaf| (leaf.volume, leaf.key));
    loaded
}

impl<B: Payload> Core<B> {
    /// Fills `out` from `offset` of the chunk on, with one blocking request after the other.
    pub fn read<D: Disk + ?Sized>(
        &self,
        disk: &D,
        plan: &mut ReadPlan,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), EngineError> {
        self.check_open()?;
        let mut read = BlockRead::new(plan, offset..offset + out.len(), 0, 0);
        let blocks = self.read_blocking(disk, &mut read)?;
        count(Cost::CopiedByte, out.len());
        out.copy_from_slice(&blocks[read.bytes()]);
        Ok(())
    }

    pub(super) fn load_leaves<D: Disk + ?Sized>(
        &self,
        disk: &D,
        plan: &mut ReadPlan,
    ) -> Result<(), EngineError> {
        self.read_blocking(disk, &mut BlockRead::new(plan, 0..0, 0, 0)).map(drop)
    }

    fn read_blocking<D: Disk + ?Sized>(
        &self,
        disk: &D,
        read: &mut BlockRead<'_>,
    ) -> Result<AlignedBuf, EngineError> {
        let mut destination = Own(AlignedBuf::zeroed(read.blocks().end));
        while !read.is_done() {
            let reads = std::slice::from_mut(read);
            let mut pages = AlignedBuf::zeroed(leaf_bytes(reads));
            let requests = start_round(reads, &mut destination, &mut pages);
            for request in requests.list() {
                // SAFETY: the requests point into `destination` and `pages`, which nothing else uses meanwhile.
                request.set_result(unsafe { requests.read_blocking(request, disk) });
            }
            self.cache_leaves(&finish_round(reads, &requests, &mut destination, &pages));
        }
        read.error.take().map_or(Ok(destination.0), Err)
    }

    pub(super) fn cache_leaves(&self, leaves: &[LoadedLeaf]) {
        if leaves.is_empty() {
            return;
        }
        let state = &mut lock(&self.shared).state;
        for LoadedLeaf { key, at, leaf, .. } in leaves {
            state.index.set_hint(*key, *at, leaf.hint());
            state.cache.put(*key, *at, Arc::clone(leaf));
        }
    }
}
