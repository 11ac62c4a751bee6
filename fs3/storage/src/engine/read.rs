//! Reads: which leaves and blocks are wanted, and what the bytes that came must be.
//!
//! Blocks that lie close together on the volume are fetched with one request even if other blocks lie
//! between them: the allocator keeps a chunk in one place, so a chunk that was overwritten at
//! random costs a few large requests instead of one per block.

use super::BLOCK_BYTES;
use super::alloc::ReadEpoch;
use super::buffer::{AlignedBuf, Payload};
use super::cache::LeafKey;
use super::core::{Core, EngineError, Plant, Shared};
use super::disk::Disk;
use super::format::{PageKind, PagePtr, page_crc};
use super::index::{LeafRef, Map, leaves_of};
use super::leaf::{BlockPtr, LEAF_BLOCKS, Leaf};
use super::plan::{is_intact, plain_crc};
use super::state::LeafAt;
use firefly_types::bugs::Injected;
use firefly_types::crc::remove_zeros;
use firefly_types::{ChunkId, lock};
use fs3_core::target::{Digest, Meta, payload_crc};
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::{Arc, MutexGuard};

/// One version of a part of one chunk, kept from reuse while this lives.
pub struct ReadPlan {
    pub(super) id: ChunkId,
    pub(super) meta: Meta,
    /// A small read has at most two, and so needs no allocation.
    pub(super) leaves: SmallVec<(u32, LeafAt), 2>,
    /// The pointer of a committed chunk of one block, which has no leaf.
    only_block: Option<BlockPtr>,
    believe: bool,
    /// See [`Plant::WrongHints`].
    pub(super) trusts_hints: bool,
    /// The reader verifies.
    handed_over: bool,
    /// Blocks that are read as zeros, because their content is lost.
    lost: Vec<u32>,
    _epoch: Arc<ReadEpoch>,
}

/// The engine's lock, held to plan several reads.
pub(crate) struct Planner<'a, B> {
    shared: MutexGuard<'a, Shared<B>>,
    plant: Injected<Plant>,
    believe: bool,
}

impl<B> Planner<'_, B> {
    /// See [`Core::plan_read`].
    pub(crate) fn plan(&mut self, id: ChunkId, pending: bool, range: Range<u32>) -> Option<ReadPlan> {
        let state = &mut self.shared.state;
        let numbers = |meta: Meta| {
            let (end, bytes) = (range.end.min(meta.length), LEAF_BLOCKS * BLOCK_BYTES as u32);
            let last = if range.start < end { end.div_ceil(bytes).min(leaves_of(meta.length)) } else { 0 };
            range.start / bytes..last
        };
        let (mut leaves, mut only_block) = (SmallVec::new(), None);
        let meta = if pending {
            let meta = state.pending.get(&id)?.meta();
            leaves.extend(numbers(meta).map(|number| (number, state.pending_leaf(id, number))));
            meta
        } else {
            let entry = state.index.get(id)?;
            let meta = entry.meta();
            match entry.map {
                Map::Block(ptr) => only_block = ptr,
                _ => leaves.extend(numbers(meta).map(|n| (n, LeafAt::Page(entry.leaves()[n as usize])))),
            }
            for (number, leaf) in &mut leaves {
                if let LeafAt::Page(reference) = *leaf {
                    *leaf = state.find_leaf((id, *number), reference);
                }
            }
            meta
        };
        let trusts_hints = self.plant.is(Plant::WrongHints);
        for (_, leaf) in leaves.iter_mut().filter(|_| trusts_hints) {
            if let LeafAt::Page(reference) = leaf {
                reference.hint.block += 1;
            }
        }
        let epoch = match self.plant.get() {
            Some(Plant::ReuseUnderReads) => Arc::new(ReadEpoch),
            _ => state.alloc.epoch(),
        };
        Some(ReadPlan {
            id,
            meta,
            leaves,
            only_block,
            believe: self.believe,
            trusts_hints,
            handed_over: false,
            lost: Vec::new(),
            _epoch: epoch,
        })
    }

    pub(crate) fn check_open(&self) -> Result<(), EngineError> {
        self.shared.failed.clone().map_or(Ok(()), |reason| Err(EngineError::Failed(reason)))
    }
}

impl ReadPlan {
    /// The chunk's state at that version.
    pub fn meta(&self) -> Meta {
        self.meta
    }

    /// Leaves that are on disk only, with their positions in the plan.
    pub(super) fn missing(&self) -> impl Iterator<Item = (usize, PagePtr)> {
        self.leaves.iter().enumerate().filter_map(|(position, (_, leaf))| match leaf {
            LeafAt::Page(reference) => Some((position, reference.at)),
            _ => None,
        })
    }

    /// Verifies the page of a missing leaf, and puts the leaf in the place of its reference.
    pub(super) fn supply(
        &mut self,
        position: usize,
        page: &[u8],
    ) -> Result<(LeafKey, LeafRef, Arc<Leaf>), EngineError> {
        let (number, slot) = &mut self.leaves[position];
        let LeafAt::Page(reference) = *slot else { unreachable!("only missing leaves are fetched") };
        let corrupt = EngineError::CorruptMap { chunk: self.id, leaf: *number, block: reference.at.block };
        if page_crc(PageKind::Leaf(self.id, *number), page) != reference.at.crc {
            return Err(corrupt);
        }
        let leaf = Arc::new(Leaf::decode(page).map_err(|_| corrupt)?);
        *slot = LeafAt::Loaded(Arc::clone(&leaf));
        Ok(((self.id, *number), reference, leaf))
    }

    fn leaf_of(&self, index: u32) -> Option<&LeafAt> {
        let position = (index / LEAF_BLOCKS).checked_sub(self.leaves.first()?.0)?;
        Some(&self.leaves.get(position as usize)?.1)
    }

    /// Where a block of the chunk lies; `None` for a hole.
    fn pointer(&self, index: u32) -> Option<BlockPtr> {
        match self.leaf_of(index) {
            Some(LeafAt::Loaded(leaf)) => leaf.get(index % LEAF_BLOCKS),
            Some(LeafAt::Hole) => None,
            Some(LeafAt::Page(_)) => unreachable!("leaves are supplied before blocks are asked for"),
            None => self.only_block.filter(|_| index == 0),
        }
    }

    /// Bytes of the chunk that are no holes, in order. Leaves are there.
    pub(super) fn stored(&self) -> Vec<Range<u32>> {
        let mut stored: Vec<Range<u32>> = self.only_block.iter().map(|_| 0..self.meta.length).collect();
        for (number, leaf) in &self.leaves {
            let LeafAt::Loaded(leaf) = leaf else { continue };
            for blocks in leaf.stretches() {
                let byte = |block: u32| {
                    let at = u64::from(number * LEAF_BLOCKS + block) * BLOCK_BYTES as u64;
                    at.min(u64::from(self.meta.length)) as u32
                };
                match stored.last_mut() {
                    Some(last) if last.end == byte(blocks.start) => last.end = byte(blocks.end),
                    _ => stored.push(byte(blocks.start)..byte(blocks.end)),
                }
            }
        }
        stored
    }

    /// Where a block lies that is to be read.
    fn place(&self, index: u32) -> Option<BlockPtr> {
        self.pointer(index).filter(|_| !self.lost.contains(&index))
    }

    /// Reads zeros in the place of a block that no replica has intact.
    pub fn give_up(&mut self, index: u32) {
        self.lost.push(index);
    }

    /// The blocks that were given up, in order, each with the CRC-32C that its content had.
    pub fn lost(&self) -> Vec<(u32, u32)> {
        let mut lost: Vec<_> =
            self.lost.iter().map(|i| (*i, plain_crc(self.id, *i, self.pointer(*i)))).collect();
        lost.sort_unstable();
        lost
    }

    fn location(&self, index: u32) -> Location {
        match self.leaf_of(index) {
            Some(LeafAt::Page(reference)) if !self.lost.contains(&index) => {
                reference.hint.locate(index % LEAF_BLOCKS).map_or(Location::Unknown, Location::Block)
            }
            Some(LeafAt::Page(_)) => Location::Hole,
            _ => self.place(index).map_or(Location::Hole, |ptr| Location::Block(ptr.block)),
        }
    }

    /// Sets `blocks` to the stored blocks of a byte range, as pairs of a block of the volume and its index in the
    /// chunk. Returns false if a leaf must be read first.
    pub(super) fn locate(&self, range: &Range<usize>, blocks: &mut Vec<(u32, u32)>) -> bool {
        blocks.clear();
        blocks.reserve(block_range(range).len());
        for index in block_range(range) {
            match self.location(index) {
                Location::Block(block) => blocks.push((block, index)),
                Location::Hole => {}
                Location::Unknown => return false,
            }
        }
        true
    }

    /// Leaves the verification of whole blocks to the receiver, who compares the bytes with [`ReadPlan::crc`]. The
    /// partial blocks at the edges of a range are still verified here.
    pub fn hand_over(&mut self) {
        self.handed_over = !self.believe;
    }

    /// Whether the index's digest is the checksum that the receiver compares.
    fn uses_digest(&self, range: &Range<usize>) -> bool {
        self.handed_over && !range.is_empty() && *range == (0..self.meta.length as usize)
    }

    /// Whether a read does without its missing leaves: hints locate all blocks, and the digest covers them.
    pub(super) fn skips_leaves(&self, range: &Range<usize>) -> bool {
        self.uses_digest(range)
            && self.missing().next().is_some()
            && block_range(range).all(|index| matches!(self.location(index), Location::Block(_)))
    }

    /// The blocks that a byte range covers completely. The padding of the chunk's last block does not count.
    fn inner_blocks(&self, range: &Range<usize>) -> Range<u32> {
        let is_tail = range.end == self.meta.length as usize;
        let end = if is_tail { range.end.div_ceil(BLOCK_BYTES) } else { range.end / BLOCK_BYTES };
        range.start.div_ceil(BLOCK_BYTES) as u32..end as u32
    }

    /// Whether the disk alone can deliver a range: the receiver verifies all of it, and no hole is known in it.
    pub(crate) fn needs_no_cpu(&self, range: &Range<usize>) -> bool {
        self.handed_over
            && self.inner_blocks(range) == block_range(range)
            && block_range(range).all(|index| !matches!(self.location(index), Location::Hole))
    }

    /// Fills the holes among the whole blocks of a range, and verifies the blocks that were not handed over.
    pub(super) fn complete(&self, range: &Range<usize>, blocks: &mut [u8]) -> Result<(), EngineError> {
        if self.skips_leaves(range) {
            return Ok(());
        }
        let handed_over = if self.handed_over { self.inner_blocks(range) } else { 0..0 };
        for (index, block) in block_range(range).zip(blocks.as_chunks_mut::<BLOCK_BYTES>().0) {
            match self.place(index) {
                None => block.fill(0),
                Some(_) if self.believe || handed_over.contains(&index) => {}
                Some(ptr) if is_intact(self.id, index, ptr, block) => {}
                Some(ptr) => return Err(self.corrupt(index, ptr)),
            }
        }
        Ok(())
    }

    /// The CRC-32C that the bytes read from `offset` on must have. Only partial blocks are summed; the checksums of
    /// the others come from the map.
    pub fn crc(&self, offset: usize, bytes: &[u8]) -> u32 {
        let range = offset..offset + bytes.len();
        let inner = self.inner_blocks(&range);
        // With the injected bug, blocks vouch for themselves to the client too.
        if inner.is_empty() || self.believe {
            return payload_crc(bytes);
        }
        let start = inner.start as usize * BLOCK_BYTES;
        let end = range.end.min(inner.end as usize * BLOCK_BYTES);
        let head = if start == offset { 0 } else { payload_crc(&bytes[..start - offset]) };
        let crc = self.append_stored(head, &(start..end), self.uses_digest(&range));
        if end == range.end { crc } else { crc32c::crc32c_append(crc, &bytes[end - offset..]) }
    }

    /// [`ReadPlan::crc`] for a range that [needs no CPU](ReadPlan::needs_no_cpu).
    pub(crate) fn stored_crc(&self, range: &Range<usize>) -> u32 {
        self.append_stored(0, range, self.uses_digest(range))
    }

    /// Continues `crc` with the stored checksums of a range without partial blocks.
    fn append_stored(&self, crc: u32, range: &Range<usize>, uses_digest: bool) -> u32 {
        let mut digest = Digest::resume(if uses_digest { self.meta.digest } else { crc });
        if !uses_digest {
            block_range(range).for_each(|index| digest.push(plain_crc(self.id, index, self.pointer(index))));
        }
        remove_zeros(digest.finish(), (range.end.next_multiple_of(BLOCK_BYTES) - range.end) as u64)
    }

    fn corrupt(&self, index: u32, ptr: BlockPtr) -> EngineError {
        EngineError::Corrupt { chunk: self.id, index, block: ptr.block }
    }
}

enum Location {
    Block(u32),
    Hole,
    /// The leaf is not in memory, and its hint does not cover the block.
    Unknown,
}

/// The indices of the blocks that a byte range touches.
pub(super) fn block_range(range: &Range<usize>) -> Range<u32> {
    let end = if range.is_empty() { range.start / BLOCK_BYTES } else { range.end.div_ceil(BLOCK_BYTES) };
    (range.start / BLOCK_BYTES) as u32..end as u32
}

impl<B: Payload> Core<B> {
    pub(crate) fn planner(&self) -> Planner<'_, B> {
        Planner { shared: lock(&self.shared), plant: self.options.plant, believe: self.believes() }
    }

    pub(crate) fn check_open(&self) -> Result<(), EngineError> {
        self.planner().check_open()
    }

    /// Puts a block right with bytes from another replica. They are proven by the pointer, so it
    /// does not matter who sent them; anything else is refused.
    pub fn repair<D: Disk + ?Sized>(
        &self,
        disk: &D,
        plan: &mut ReadPlan,
        index: u32,
        bytes: &[u8],
    ) -> Result<(), EngineError> {
        self.load_leaves(disk, plan)?;
        let nowhere = EngineError::Corrupt { chunk: plan.id, index, block: super::format::HOLE };
        let ptr = plan.pointer(index).ok_or(nowhere)?;
        let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
        let fits = bytes.len().min(BLOCK_BYTES);
        block[..fits].copy_from_slice(&bytes[..fits]);
        if !is_intact(plan.id, index, ptr, &block) {
            return Err(plan.corrupt(index, ptr));
        }
        self.check_open()?;
        // In place: what lies there is worthless, and a torn repair shows as corrupt again.
        Ok(disk.write(u64::from(ptr.block) * BLOCK_BYTES as u64, &block)?)
    }
}
