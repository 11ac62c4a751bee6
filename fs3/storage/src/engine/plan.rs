//! From an update to new blocks: what must be read, composed and written, and what the log says.

use super::buffer::{AlignedBuf, Payload};
use super::format::{Change, HOLE, PendingRecord, put_lost, seal};
use super::index::{Entry, Map, blocks_of};
use super::leaf::{BlockPtr, LEAF_BLOCKS, Leaf};
use super::{BLOCK_BYTES, Extent};
use firefly_types::ChunkId;
use fs3_core::target::{Digest, Kind, Update, ZERO_UNIT_CRC, bind, payload_crc, unbind};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Blocks that one request writes at most: the disk works on one while the next is composed.
const REQUEST_BLOCKS: u32 = 256;

/// So many whole blocks cost more to copy and sum again than a disk request for the partial block after them.
const MIN_LENT_BLOCKS: usize = 16;

/// A write that waits for its turn.
#[derive(Debug)]
pub(super) struct WriteOp<B> {
    pub(super) id: u64,
    pub(super) base: u64,
    pub(super) version: u64,
    pub(super) update: Update<B>,
    pub(super) at_once: bool,
}

impl<B: Payload> WriteOp<B> {
    pub(super) fn payload(&self) -> &[u8] {
        self.update.payload.as_ref().map_or(&[], |p| p.as_ref())
    }

    /// Blocks that it writes at most.
    pub(super) fn blocks(&self) -> u32 {
        (self.payload().len() / BLOCK_BYTES) as u32 + 2
    }

    /// Leaves of the committed map that planning it needs.
    pub(super) fn leaves_needed(&self, base: &Entry) -> Range<u32> {
        let all = base.leaves().len() as u32;
        let update = &self.update;
        let (from, len) = match update.kind {
            Kind::Write => (update.offset, self.payload().len() as u32),
            Kind::Punch => (update.offset, update.length),
            Kind::Truncate if update.length >= base.length => return 0..0,
            // Blocks are freed, or a checksum is summed up anew.
            Kind::Truncate | Kind::Replace | Kind::Remove => return 0..all,
        };
        let bytes = LEAF_BLOCKS * BLOCK_BYTES as u32;
        let end = (u64::from(from) + u64::from(len)).div_ceil(u64::from(bytes));
        (from / bytes).min(all)..(end.min(u64::from(all)) as u32)
    }
}

/// The committed version that an update builds on, with the leaves that it needs.
pub(super) struct Base {
    pub(super) entry: Entry,
    pub(super) leaves: BTreeMap<u32, Arc<Leaf>>,
}

impl Base {
    pub(super) fn get(&self, index: u32) -> Option<BlockPtr> {
        match &self.entry.map {
            Map::Block(ptr) => ptr.filter(|_| index == 0),
            _ => self.leaves.get(&(index / LEAF_BLOCKS)).and_then(|leaf| leaf.get(index % LEAF_BLOCKS)),
        }
    }
}

/// One block to be composed anew.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) index: u32,
    /// Content to start from, if any of it stays.
    pub(super) old: Option<BlockPtr>,
    /// Bytes of the block that become zero.
    zero: Range<usize>,
    /// Bytes of the block that the payload gives, and from where in it.
    fill: Range<usize>,
    from: usize,
    /// The checksum of content that is lost on the other replicas. `old` has it, if that is intact.
    lost: Option<u32>,
}

impl Edit {
    /// The new block, from what stays of the old one and from the payload.
    fn compose(&self, block: &mut [u8], old: Option<&AlignedBuf>, payload: &[u8]) {
        if let Some(old) = old {
            block.copy_from_slice(old);
            block[self.zero.clone()].fill(0);
        } else {
            block[..self.fill.start].fill(0);
            block[self.fill.end..].fill(0);
        }
        block[self.fill.clone()].copy_from_slice(&payload[self.from..self.from + self.fill.len()]);
    }
}

/// Where in the payload the new blocks lie as they are to be, one behind the other.
fn in_place(edits: &[Edit]) -> Option<Range<usize>> {
    let from = edits.first()?.from;
    let whole =
        |(i, edit): (usize, &Edit)| edit.fill == (0..BLOCK_BYTES) && edit.from == from + i * BLOCK_BYTES;
    edits.iter().enumerate().all(whole).then(|| from..from + edits.len() * BLOCK_BYTES)
}

/// The payload's own memory for these blocks, or for all but the last, which is partial at the end of most files.
fn lend<B: Payload>(edits: &[Edit], payload: &B) -> Option<AlignedBuf> {
    let without_last = || in_place(edits.split_last()?.1).filter(|_| edits.len() > MIN_LENT_BLOCKS);
    AlignedBuf::lent(payload, in_place(edits).or_else(without_last)?)
}

/// What one update does to the map.
#[derive(Debug)]
pub(super) struct Plan {
    length: u32,
    whole: bool,
    removes: bool,
    pub(super) edits: Vec<Edit>,
    /// Blocks that become holes.
    holes: Vec<u32>,
}

/// Plans an update on top of `base`.
pub(super) fn plan<B: Payload>(base: &Base, op: &WriteOp<B>) -> Plan {
    let update = &op.update;
    let payload = op.payload();
    let had = base.entry.length as usize;
    let mut plan = Plan {
        length: base.entry.length,
        whole: false,
        removes: false,
        edits: Vec::new(),
        holes: Vec::new(),
    };
    let zeroing = |index: u32, zero: Range<usize>| {
        base.get(index).map(|old| Edit { index, old: Some(old), zero, fill: 0..0, from: 0, lost: None })
    };
    match update.kind {
        Kind::Write => {
            let (from, to) = (update.offset as usize, update.offset as usize + payload.len());
            plan.length = plan.length.max(to as u32);
            for index in from / BLOCK_BYTES..to.div_ceil(BLOCK_BYTES) {
                let start = index * BLOCK_BYTES;
                let fill = from.max(start) - start..to.min(start + BLOCK_BYTES) - start;
                // Bytes past the chunk's end are zeros, so only bytes before it need be kept.
                let held = had.saturating_sub(start).min(BLOCK_BYTES);
                let keeps = fill.start > 0 || fill.end < held;
                let index = index as u32;
                let old = if keeps { base.get(index) } else { None };
                let from = start + fill.start - from;
                plan.edits.push(Edit { index, old, zero: 0..0, from, fill, lost: None });
            }
        }
        Kind::Truncate => {
            plan.length = update.length;
            let (index, cut) = (update.length as usize / BLOCK_BYTES, update.length as usize % BLOCK_BYTES);
            if update.length < base.entry.length && cut != 0 {
                plan.edits.extend(zeroing(index as u32, cut..BLOCK_BYTES));
            }
        }
        Kind::Punch => {
            let from = update.offset.min(base.entry.length) as usize;
            let to = (from + update.length as usize).min(had);
            for index in from / BLOCK_BYTES..to.div_ceil(BLOCK_BYTES) {
                let start = index * BLOCK_BYTES;
                let zero = from.max(start) - start..to.min(start + BLOCK_BYTES) - start;
                if zero.start > 0 || start + zero.end < had.min(start + BLOCK_BYTES) {
                    plan.edits.extend(zeroing(index as u32, zero));
                } else if base.get(index as u32).is_some() {
                    plan.holes.push(index as u32);
                }
            }
        }
        Kind::Replace => {
            plan.whole = true;
            plan.length = payload.len() as u32;
            for (index, block) in payload.chunks(BLOCK_BYTES).enumerate() {
                let (fill, from, index) = (0..block.len(), index * BLOCK_BYTES, index as u32);
                let lost = update.payload.as_ref().and_then(|p| p.lost(from));
                if let Some(crc) = lost {
                    // What was here before may be the last copy.
                    let had = |ptr: &BlockPtr| plain_crc(op.update.chunk, index, Some(*ptr)) == crc;
                    let old = base.get(index).filter(had);
                    plan.edits.push(Edit { index, old, zero: 0..0, fill: 0..0, from, lost });
                } else if block.iter().any(|b| *b != 0) {
                    // Holes stay holes on the replica.
                    plan.edits.push(Edit { index, old: None, zero: 0..0, fill, from, lost });
                }
            }
        }
        Kind::Remove => {
            plan.removes = true;
            plan.length = 0;
        }
    }
    plan
}

/// Blocks of the volume for the edits, with their new content, side by side where they can be.
pub(super) struct Composed {
    pub(super) record: PendingRecord,
    /// (first block in the volume, bytes).
    pub(super) writes: Vec<(u32, AlignedBuf)>,
}

impl Plan {
    /// Whether it writes blocks that replace none.
    pub(super) fn adds(&self, base: &Base) -> bool {
        self.edits.iter().any(|edit| base.get(edit.index).is_none())
    }

    /// Whether the old content of a block is wanted only because the others have lost it.
    pub(super) fn is_lost(&self, index: u32) -> bool {
        self.edits.iter().any(|edit| edit.index == index && edit.lost.is_some())
    }

    /// Leaves that change, at most.
    pub(super) fn leaves_changed(&self, base: &Base) -> usize {
        let mut leaves = self.edits.iter().map(|e| e.index / LEAF_BLOCKS).collect::<Vec<_>>();
        leaves.dedup();
        leaves.len() + base.leaves.len() + 1
    }

    /// Where the new blocks should be close to.
    pub(super) fn near(&self, base: &Base) -> Option<u32> {
        let edit = self.edits.first()?;
        let beside = |index: u32| base.get(index).map(|ptr| ptr.block);
        beside(edit.index).or_else(|| beside(edit.index.checked_sub(1)?))
    }

    /// Composes the new blocks into the `taken` ones. `old` gives what was read of old blocks,
    /// `buffer` memory.
    pub(super) fn compose<B: Payload>(
        &self,
        base: &Base,
        op: &WriteOp<B>,
        taken: &[Extent],
        old: &BTreeMap<u32, AlignedBuf>,
        mut buffer: impl FnMut(usize) -> AlignedBuf,
    ) -> Composed {
        let chunk = op.update.chunk;
        let payload = op.payload();
        let units = blocks_of(self.length);
        let mut digest = self.digest_before_edits(chunk, base);
        let mut changes: Vec<Change> = Vec::new();
        for index in &self.holes {
            match changes.last_mut() {
                Some(run) if run.first + run.count == *index => run.count += 1,
                _ => changes.push(Change { first: *index, count: 1, block: HOLE, crcs: Vec::new() }),
            }
        }
        let mut writes = Vec::new();
        let mut edits = &self.edits[..];
        let (mut extents, mut last_block) =
            (taken.iter().flat_map(|extent| extent.pieces(REQUEST_BLOCKS)), None);
        while let Some(mut extent) = last_block.take().or_else(|| extents.next()) {
            // Whole blocks go to the disk from where the network put them.
            let lent =
                op.update.payload.as_ref().and_then(|payload| lend(&edits[..extent.count as usize], payload));
            if lent.as_ref().is_some_and(|lent| lent.len() < extent.count as usize * BLOCK_BYTES) {
                extent.count -= 1;
                last_block = Some(Extent { start: extent.start + extent.count, count: 1 });
            }
            let (part, rest) = edits.split_at(extent.count as usize);
            edits = rest;
            let is_lent = lent.is_some();
            let mut out = lent.unwrap_or_else(|| buffer(extent.count as usize * BLOCK_BYTES));
            let mut difference = Digest::default();
            for (i, edit) in part.iter().enumerate() {
                let range = i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES;
                let seal = seal(chunk, edit.index, op.version);
                let lost = edit.lost.filter(|_| !old.contains_key(&edit.index));
                if lost.is_some() {
                    put_lost(&mut out[range.clone()], &seal);
                } else if !is_lent {
                    edit.compose(&mut out[range.clone()], old.get(&edit.index), payload);
                }
                let known = || op.update.payload.as_ref()?.block_crc(edit.from).filter(|_| is_lent);
                let plain = lost.or_else(known).unwrap_or_else(|| payload_crc(&out[range]));
                let crc = bind(&seal, plain);
                let before = match self.whole {
                    true => *ZERO_UNIT_CRC,
                    false => plain_crc(chunk, edit.index, base.get(edit.index)),
                };
                // A shift to the chunk's end costs more than a block's checksum, so consecutive blocks share one.
                difference.push(before ^ plain);
                if part.get(i + 1).is_none_or(|next| next.index != edit.index + 1) {
                    digest.replace(units - 1 - edit.index, 0, std::mem::take(&mut difference).finish());
                }
                let block = extent.start + i as u32;
                match changes.last_mut() {
                    Some(run)
                        if run.block != HOLE
                            && run.first + run.count == edit.index
                            && run.block + run.count == block =>
                    {
                        run.count += 1;
                        run.crcs.push(crc);
                    }
                    _ => changes.push(Change { first: edit.index, count: 1, block, crcs: vec![crc] }),
                }
            }
            writes.push((extent.start, out));
        }
        changes.sort_by_key(|c| c.first);
        let record = PendingRecord {
            chunk,
            base: op.base,
            version: op.version,
            length: self.length,
            digest: digest.finish(),
            removes: self.removes,
            at_once: op.at_once,
            whole: self.whole,
            context: op.update.context,
            changes,
        };
        Composed { record, writes }
    }

    /// The checksum of the chunk as if the edited blocks stayed as they are.
    fn digest_before_edits(&self, chunk: ChunkId, base: &Base) -> Digest {
        let (had, has) = (blocks_of(base.entry.length), blocks_of(self.length));
        let mut digest = Digest::default();
        if self.whole || self.removes {
            digest.push_zeros(has);
        } else if has < had {
            (0..has).for_each(|i| digest.push(plain_crc(chunk, i, base.get(i))));
        } else {
            digest = Digest::resume(base.entry.digest);
            digest.push_zeros(has - had);
            for index in &self.holes {
                digest.replace(has - 1 - index, plain_crc(chunk, *index, base.get(*index)), *ZERO_UNIT_CRC);
            }
        }
        digest
    }
}

/// CRC-32C of a block's content alone.
pub(super) fn plain_crc(chunk: ChunkId, index: u32, ptr: Option<BlockPtr>) -> u32 {
    ptr.map_or(*ZERO_UNIT_CRC, |ptr| unbind(&seal(chunk, index, ptr.version), ptr.crc))
}

/// Whether a block is what its pointer says.
pub(super) fn is_intact(chunk: ChunkId, index: u32, ptr: BlockPtr, block: &[u8]) -> bool {
    bind(&seal(chunk, index, ptr.version), payload_crc(block)) == ptr.crc
}
