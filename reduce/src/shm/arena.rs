//! Collectives of one node through staging slots: each rank stages its input where all ranks of
//! the node read it, reduces its share of every step from all inputs in one pass, and collects
//! the others' shares. Steps are pipelined over [`SLOTS`] slots.
//!
//! Three counters per rank say how far it is; they only grow, over all operations:
//!
//! | counter | promise to the others |
//! | --- | --- |
//! | staged  | the slot's input and label are complete; it is in the label |
//! | reduced | the slot's output is complete |
//! | consumed | this rank reads nothing more of that step, on any rank |
//!
//! A slot is written again only when every rank has consumed its previous step.
//!
//! Cost per rank for an all-reduce of S bytes over N ranks: (N-1)/N S copied in, S read and S/N
//! written by the sum (inputs of others from cache), S/N copied to the slot, (N-1)/N S copied out.

use super::device::Node;
use super::ring::Doorbell;
use super::segment::{
    Control, Label, ROOT_SLOT_BYTES, SLOT_BYTES, SLOTS, SMALL_BYTES, Segment, disagreement,
};
use super::writer::Writer;
use crate::ReduceError;
use crate::dtype::{DType, ReduceOp};
use crate::header::Descriptor;
use crate::kernels::{self, Stage, Tier};
use crate::ops::exchange::OwnBlock;
use std::cell::Cell;
use std::ops::Index;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Up to this size (times ranks) every rank reduces everything: one exchange instead of two.
const WHOLE_BYTES: usize = 32 << 10;

/// The slots of all ranks of this node, as one rank sees them.
pub(crate) struct Arena {
    /// This rank's place among the ranks of its node; so are all "ranks" here, except in messages.
    rank: usize,
    /// What the group calls the ranks of this node.
    names: Vec<u32>,
    /// Indexed by place.
    segments: Vec<Arc<Segment>>,
    bells: Vec<Arc<Doorbell>>,
    /// Steps of all operations that this rank has begun.
    begun: Cell<u64>,
    /// Digest of these operations.
    history: u64,
    /// Bells wait until all that can be done at once is done.
    quiet: Cell<bool>,
    /// By place: steps that the rank has consumed, as far as this one has seen.
    consumed: Vec<Cell<u64>>,
    /// Of one reduction, kept for the next.
    lists: Cell<Lists>,
    writer: Writer,
    /// Bytes staged for others, bytes read from others, input bytes reduced.
    pub(crate) counted: Cell<Counted>,
}

/// What a reduction reads, by rank.
#[derive(Default)]
struct Lists {
    factors: Vec<f64>,
    sources: Vec<*const u8>,
}

// SAFETY: the pointers are used only within the call that writes them.
unsafe impl Send for Lists {}

/// For the statistics.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counted {
    pub(crate) staged: u64,
    pub(crate) read: u64,
    pub(crate) reduced: u64,
}

/// What an operation does with the slots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// All-reduce; `whole`: every rank reduces everything.
    AllReduce { whole: bool },
    /// Reduce to a root.
    Reduce { root: usize },
    /// Reduce-scatter of equal blocks.
    ReduceScatter,
    /// All-gather of equal blocks; the output of rank i's block is `outputs[i]`.
    AllGather,
    /// All-to-all of any blocks.
    AllToAll,
    /// Broadcast from a root.
    Broadcast { root: usize },
    /// Nobody goes on before all are here: one step without data.
    Barrier,
}

impl Mode {
    /// The mode for an all-reduce of `bytes` over `ranks`.
    pub(crate) fn all_reduce(bytes: usize, ranks: usize) -> Self {
        Self::AllReduce { whole: bytes * ranks <= WHOLE_BYTES && bytes <= SLOT_BYTES }
    }
}

/// Addresses: one, or one per rank. One needs no memory of its own, which small operations would feel.
pub(crate) enum Places<P> {
    One(P),
    Each(Vec<P>),
}

impl<P> Index<usize> for Places<P> {
    type Output = P;

    fn index(&self, rank: usize) -> &P {
        match self {
            Self::One(place) => place,
            Self::Each(places) => &places[rank],
        }
    }
}

/// One operation under way.
pub(crate) struct ArenaOp {
    pub(crate) mode: Mode,
    pub(crate) dtype: DType,
    pub(crate) op: ReduceOp,
    /// Elements: of the whole (all-reduce, reduce, broadcast) or of one block.
    pub(crate) count: usize,
    /// The input; for reduce-scatter N blocks, entry i for rank i; else one (may be null where the mode
    /// gives this rank nothing to read).
    pub(crate) inputs: Places<*const u8>,
    /// The output; for all-gather N blocks; else one (null where nothing is wanted).
    pub(crate) outputs: Places<*mut u8>,
    /// A root's own block of a broadcast that is not in place.
    pub(crate) own: Option<OwnBlock>,
    /// The blocks of an all-to-all, whose `count` is the longest block known so far.
    pairs: Box<[Pair]>,
    /// What is reduced is one part of a larger tree, and comes out as a partial result.
    pub(crate) part_of_tree: bool,
    /// Digest of the operations up to this one.
    history: u64,
    /// Elements per step.
    stride: usize,
    first: u64,
    steps: u64,
    staged: u64,
    reduced: u64,
    collected: u64,
}

/// Elements from `start`, `len` of them.
#[derive(Clone, Copy)]
struct Range {
    start: usize,
    len: usize,
}

impl Arena {
    /// `names` are the ranks of this node, `rank` this one's place among them; `segments[i]` is that of
    /// the rank at place i, `bells` are the other ranks'.
    pub(crate) fn new(
        rank: usize,
        names: Vec<u32>,
        segments: Vec<Arc<Segment>>,
        bells: Vec<Arc<Doorbell>>,
    ) -> Self {
        let consumed = vec![Cell::new(0); names.len()];
        Self {
            rank,
            names,
            segments,
            bells,
            begun: Cell::new(0),
            history: 0,
            quiet: Cell::new(false),
            consumed,
            lists: Cell::default(),
            writer: Writer::default(),
            counted: Cell::default(),
        }
    }

    pub(crate) fn node(&self) -> Node {
        let (names, segments, bells) = (self.names.clone(), self.segments.clone(), self.bells.clone());
        Node { place: self.rank, names, segments, bells }
    }

    fn control(&self, rank: usize) -> &Control {
        self.segments[rank].control()
    }

    /// What is in `rank`'s slot of `step`.
    fn label(&self, rank: usize, step: u64) -> &Label {
        &self.control(rank).labels[step as usize % SLOTS]
    }

    /// Whether `rank` has consumed `step`. Its counter is looked at only if what is known does not say so.
    fn has_consumed(&self, rank: usize, step: u64) -> bool {
        let known = &self.consumed[rank];
        if known.get() <= step {
            known.set(self.control(rank).consumed.0.load(Ordering::Acquire));
        }
        known.get() > step
    }

    fn ring(&self) {
        if self.quiet.get() {
            return;
        }
        for bell in &self.bells {
            bell.ring();
        }
    }

    pub(crate) fn size(&self) -> usize {
        self.segments.len()
    }

    fn count(&self, staged: usize, read: usize, reduced: usize) {
        let mut counted = self.counted.get();
        counted.staged += staged as u64;
        counted.read += read as u64;
        counted.reduced += reduced as u64;
        self.counted.set(counted);
    }

    fn others(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.size()).filter(|&r| r != self.rank)
    }
}

impl ArenaOp {
    pub(crate) fn new(
        mode: Mode,
        dtype: DType,
        op: ReduceOp,
        count: usize,
        inputs: Places<*const u8>,
        outputs: Places<*mut u8>,
    ) -> Self {
        Self {
            mode,
            dtype,
            op,
            count,
            inputs,
            outputs,
            own: None,
            pairs: Box::default(),
            part_of_tree: false,
            history: 0,
            stride: 0,
            first: 0,
            steps: 0,
            staged: 0,
            reduced: 0,
            collected: 0,
        }
    }

    pub(crate) fn barrier() -> Self {
        let (input, output) = (Places::One(std::ptr::null()), Places::One(std::ptr::null_mut()));
        Self::new(Mode::Barrier, DType::U8, ReduceOp::Sum, 0, input, output)
    }

    /// Elements per step: of the whole, or of one block. A multiple of 64 bytes.
    fn find_stride(&self, ranks: usize) -> usize {
        let bytes = match self.mode {
            Mode::ReduceScatter => (SLOT_BYTES / ranks) & !63,
            Mode::AllToAll => lane_bytes(ranks),
            // Several steps, so that the others copy while the root does.
            Mode::Broadcast { .. } => {
                let some = (self.count * self.dtype.size() / 8).next_multiple_of(64);
                return some.clamp(SLOT_BYTES, ROOT_SLOT_BYTES) / self.dtype.size();
            }
            _ => SLOT_BYTES,
        };
        // The output half holds as many elements as the input half, in the type they come out in.
        bytes / self.dtype.size().max(self.tree_stage(ranks).to.size())
    }

    fn tree_stage(&self, ranks: usize) -> Stage {
        if self.part_of_tree {
            Stage::leaves(self.dtype, self.op)
        } else {
            Stage::whole(self.dtype, self.op, ranks)
        }
    }

    /// Whether blocks of this many ranks fit the slots at all.
    pub(crate) fn fits(ranks: usize) -> bool {
        ranks * 64 <= SLOT_BYTES
    }

    /// `descriptor` and `sequence` are those of the collective that this is, or is a part of.
    pub(crate) fn begin(&mut self, arena: &mut Arena, sequence: u64, descriptor: &Descriptor) {
        if let Some(own) = self.own.take() {
            own.copy();
        }
        self.stride = self.find_stride(arena.size());
        self.steps = if self.mode == Mode::Barrier { 1 } else { self.count.div_ceil(self.stride) as u64 };
        self.first = arena.begun.get();
        arena.begun.set(self.first + self.steps);
        arena.history = descriptor.digest(arena.history, sequence);
        self.history = arena.history;
    }

    pub(crate) fn done(&self) -> bool {
        self.collected == self.steps
    }

    /// Elements of step `i`.
    fn range(&self, i: u64) -> Range {
        let start = i as usize * self.stride;
        Range { start, len: self.stride.min(self.count - start) }
    }

    /// Rank's share of a step's elements. Shares are whole cache lines, except the last.
    fn share(&self, range: Range, rank: usize, ranks: usize) -> Range {
        let line = 64 / self.dtype.size().min(64);
        let lines = range.len.div_ceil(line);
        let (each, more) = (lines / ranks, lines % ranks);
        let from = (rank * each + rank.min(more)) * line;
        let to = from + (each + usize::from(rank < more)) * line;
        let (from, to) = (from.min(range.len), to.min(range.len));
        Range { start: from, len: to - from }
    }

    /// Advances by at most one step in each stage; whether anything happened.
    pub(crate) fn poll(&mut self, arena: &Arena, sequence: u64, tier: Tier) -> Result<bool, ReduceError> {
        let mut moved = false;
        if self.staged < self.steps && self.slot_free(arena) {
            self.stage(arena, tier);
            moved = true;
        }
        if self.reduced < self.staged && self.inputs_ready(arena) {
            self.reduce(arena, sequence, tier)?;
            moved = true;
        }
        if self.collected < self.reduced && self.outputs_ready(arena) {
            self.collect(arena, tier);
            moved = true;
        }
        Ok(moved)
    }

    /// Advances until it is done, or `looks` times; whether it is done. Sleepers are woken only then: to look for
    /// them means to wait until the others have fetched what was written.
    pub(crate) fn run_quietly(
        &mut self,
        arena: &Arena,
        sequence: u64,
        tier: Tier,
        looks: u32,
    ) -> Result<bool, ReduceError> {
        arena.quiet.set(true);
        let mut polled = Ok(false);
        for _ in 0..looks {
            polled = self.poll(arena, sequence, tier);
            if polled.is_err() || self.done() {
                break;
            }
        }
        arena.quiet.set(false);
        arena.ring();
        polled.map(|_| self.done())
    }

    fn slot_free(&self, arena: &Arena) -> bool {
        let step = self.first + self.staged;
        let Some(previous) = step.checked_sub(SLOTS as u64) else { return true };
        arena.others().all(|r| arena.has_consumed(r, previous))
    }

    /// Which ranks' input the next reduction reads.
    fn reads_input_of(&self, arena: &Arena, rank: usize) -> bool {
        match self.mode {
            Mode::Broadcast { root } => rank == root && arena.rank != root,
            _ => true,
        }
    }

    fn inputs_ready(&self, arena: &Arena) -> bool {
        let step = self.first + self.reduced;
        arena.others().all(|r| {
            if !self.reads_input_of(arena, r) {
                return true;
            }
            let staged = arena.label(r, step).is_staged(step);
            if staged && step == self.first && arena.consumed[r].get() < step {
                // It has begun this operation, and so is through with all before.
                arena.consumed[r].set(step);
            }
            staged
        })
    }

    /// Whether a step's inputs lie in the labels.
    fn is_small(&self, range: Range) -> bool {
        let whole =
            matches!(self.mode, Mode::AllReduce { whole: true } | Mode::AllGather | Mode::Broadcast { .. });
        whole && range.len * self.dtype.size() <= SMALL_BYTES
    }

    /// Where `rank` stages its input of `step`.
    fn staging(&self, arena: &Arena, rank: usize, step: u64, range: Range) -> *mut u8 {
        if self.is_small(range) {
            arena.label(rank, step).small()
        } else {
            arena.segments[rank].slot_input(step)
        }
    }

    fn reads_output_of(&self, arena: &Arena, rank: usize) -> bool {
        let _ = rank;
        match self.mode {
            Mode::AllReduce { whole } => !whole,
            Mode::Reduce { root } => arena.rank == root,
            _ => false,
        }
    }

    fn outputs_ready(&self, arena: &Arena) -> bool {
        let step = self.first + self.collected;
        arena.others().all(|r| {
            !self.reads_output_of(arena, r) || arena.control(r).reduced.0.load(Ordering::Acquire) > step
        })
    }

    /// Ranks that this one waits for.
    pub(crate) fn missing(&self, arena: &Arena) -> Vec<u32> {
        let missing = |late: &dyn Fn(usize) -> bool| -> Vec<u32> {
            arena.others().filter(|&r| late(r)).map(|r| arena.names[r]).collect()
        };
        if self.reduced < self.staged {
            let step = self.first + self.reduced;
            let late = missing(&|r| self.reads_input_of(arena, r) && !arena.label(r, step).is_staged(step));
            if !late.is_empty() {
                return late;
            }
        }
        if self.collected < self.reduced {
            let step = self.first + self.collected;
            let late = missing(&|r| {
                self.reads_output_of(arena, r) && arena.control(r).reduced.0.load(Ordering::Acquire) <= step
            });
            if !late.is_empty() {
                return late;
            }
        }
        match (self.first + self.staged).checked_sub(SLOTS as u64) {
            Some(previous) if self.staged < self.steps => missing(&|r| !arena.has_consumed(r, previous)),
            _ => Vec::new(),
        }
    }

    fn stage(&mut self, arena: &Arena, tier: Tier) {
        let step = self.first + self.staged;
        let ranks = arena.size();
        let range = self.range(self.staged);
        let size = self.dtype.size();
        let slot = self.staging(arena, arena.rank, step, range);
        // Copies `range` of `input` to `at` elements into the slot.
        let copy = |input: *const u8, from: usize, at: usize, len: usize| {
            // SAFETY: from + len <= count elements of a submitted operation's input; at + len is at most the
            // slot's size by `stride`, or the label's by `is_small`; every reader has consumed the slot's last step.
            unsafe {
                arena.writer.copy(tier, input.add(from * size), slot.add(at * size), len * size);
            }
            arena.count(len * size, 0, 0);
        };
        match self.mode {
            Mode::AllReduce { whole: true } | Mode::AllGather => {
                copy(self.inputs[0], range.start, 0, range.len);
            }
            Mode::Broadcast { root } => {
                if root == arena.rank {
                    copy(self.inputs[0], range.start, 0, range.len);
                }
            }
            Mode::AllReduce { whole: false } | Mode::Reduce { .. } => {
                // All but the own share, which is reduced straight from the user's memory.
                let own = self.share(range, arena.rank, ranks);
                copy(self.inputs[0], range.start, 0, own.start);
                let after = own.start + own.len;
                copy(self.inputs[0], range.start + after, after, range.len - after);
            }
            Mode::ReduceScatter => {
                for r in arena.others() {
                    copy(self.inputs[r], range.start, r * self.stride, range.len);
                }
            }
            Mode::AllToAll => self.fill_lanes(arena, tier),
            Mode::Barrier => {}
        }
        self.staged += 1;
        arena.label(arena.rank, step).set(step, self.history, self.op.factor());
        arena.ring();
    }

    /// The factor of `rank`'s input, if it has issued the same operations as this rank.
    fn check_label(&self, arena: &Arena, rank: usize, sequence: u64) -> Result<f64, ReduceError> {
        let (history, factor) = arena.label(rank, self.first + self.reduced).get();
        if history == self.history {
            return Ok(factor);
        }
        let of = |place: usize| (arena.names[place], &*arena.segments[place]);
        Err(disagreement(of(arena.rank), of(rank), sequence))
    }

    fn reduce(&mut self, arena: &Arena, sequence: u64, tier: Tier) -> Result<(), ReduceError> {
        let step = self.first + self.reduced;
        let ranks = arena.size();
        let range = self.range(self.reduced);
        let size = self.dtype.size();
        let Lists { mut factors, sources: mut srcs } = arena.lists.take();
        factors.clear();
        for r in 0..ranks {
            let factor = if r == arena.rank {
                self.op.factor()
            } else if self.reads_input_of(arena, r) {
                self.check_label(arena, r, sequence)?
            } else {
                1.0
            };
            factors.push(factor);
        }
        // Where each rank's input of `at` elements into the slot lies; own input at `own`.
        let mut find_sources = |at: usize, own: *const u8| {
            srcs.clear();
            srcs.extend((0..ranks).map(|r| {
                if r == arena.rank {
                    return own;
                }
                // SAFETY: at is inside the slot.
                unsafe { self.staging(arena, r, step, range).add(at * size).cast_const() }
            }));
        };
        // SAFETY: ranges lie inside the user's buffers.
        let user = |ptr: *const u8, at: usize| unsafe { ptr.add(at * size) };
        match self.mode {
            Mode::AllReduce { whole: true } => {
                find_sources(0, user(self.inputs[0], range.start));
                let dst = user(self.outputs[0], range.start).cast_mut();
                // SAFETY: all sources hold range.len elements: slots as staged, own input as
                // submitted; dst is the output, equal to the own input or apart from it.
                unsafe { kernels::reduce(tier, self.dtype, self.op, dst, &srcs, &factors, range.len) };
                arena.count(0, (ranks - 1) * range.len * size, ranks * range.len * size);
            }
            Mode::AllReduce { whole: false } | Mode::Reduce { .. } => {
                let share = self.share(range, arena.rank, ranks);
                find_sources(share.start, user(self.inputs[0], range.start + share.start));
                let slot = arena.segments[arena.rank].slot_output(step);
                let stage = self.tree_stage(ranks);
                let wanted = self.mode == (Mode::AllReduce { whole: false })
                    || self.mode == (Mode::Reduce { root: arena.rank });
                let result_size = stage.to.size();
                // wrapping_add: it is null if the result is not wanted.
                let own = self.outputs[0].wrapping_add((range.start + share.start) * result_size);
                // SAFETY: as above; the last readers of this rank's output slot are done.
                unsafe {
                    kernels::reduce_stage(
                        tier,
                        stage,
                        if wanted { own } else { slot },
                        &srcs,
                        &factors,
                        share.len,
                    )
                };
                if self.mode == (Mode::AllReduce { whole: false }) {
                    // The sum's own stores would first fetch each line of the slot from its readers' caches.
                    // SAFETY: both hold share.len elements of the type that comes out.
                    unsafe { arena.writer.copy(tier, own, slot, share.len * result_size) };
                }
                arena.count(0, (ranks - 1) * share.len * size, ranks * share.len * size);
            }
            Mode::ReduceScatter => {
                let at = arena.rank * self.stride;
                find_sources(at, user(self.inputs[arena.rank], range.start));
                let dst = user(self.outputs[0], range.start).cast_mut();
                // SAFETY: as above.
                unsafe { kernels::reduce(tier, self.dtype, self.op, dst, &srcs, &factors, range.len) };
                arena.count(0, (ranks - 1) * range.len * size, ranks * range.len * size);
            }
            Mode::AllToAll => self.empty_lanes(arena, sequence, tier)?,
            Mode::Barrier => {}
            Mode::AllGather | Mode::Broadcast { .. } => {
                for r in 0..ranks {
                    let dst = match self.mode {
                        Mode::AllGather => self.outputs[r],
                        _ => self.outputs[0],
                    };
                    let own_input = r == arena.rank;
                    if !self.reads_input_of(arena, r) || (own_input && self.mode != Mode::AllGather) {
                        continue;
                    }
                    let src = if own_input {
                        user(self.inputs[0], range.start)
                    } else {
                        self.staging(arena, r, step, range).cast_const()
                    };
                    let dst = user(dst, range.start).cast_mut();
                    if src != dst.cast_const() {
                        // SAFETY: both hold range.len elements; an own block in place is skipped.
                        unsafe { kernels::copy(tier, src, dst, range.len * size, self.streams(arena)) };
                    }
                    if !own_input {
                        arena.count(0, range.len * size, 0);
                    }
                }
            }
        }
        arena.lists.set(Lists { factors, sources: srcs });
        self.reduced += 1;
        arena.control(arena.rank).reduced.0.store(step + 1, Ordering::Release);
        if matches!(self.mode, Mode::AllReduce { whole: false } | Mode::Reduce { .. }) {
            arena.ring();
        }
        Ok(())
    }

    /// Whether results go past the caches.
    fn streams(&self, arena: &Arena) -> bool {
        let blocks = if matches!(self.mode, Mode::AllGather | Mode::AllToAll) { arena.size() } else { 1 };
        blocks * self.count * self.dtype.size() >= kernels::STREAM_BYTES
    }

    fn collect(&mut self, arena: &Arena, tier: Tier) {
        let step = self.first + self.collected;
        let ranks = arena.size();
        let range = self.range(self.collected);
        let size = self.tree_stage(ranks).to.size();
        for r in arena.others() {
            if !self.reads_output_of(arena, r) {
                continue;
            }
            let share = self.share(range, r, ranks);
            // SAFETY: the share lies inside the user's output and inside the slot, whose owner has
            // published it.
            unsafe {
                let dst = self.outputs[0].add((range.start + share.start) * size);
                let src = arena.segments[r].slot_output(step).cast_const();
                kernels::copy(tier, src, dst, share.len * size, self.streams(arena));
            }
            arena.count(0, share.len * size, 0);
        }
        self.collected += 1;
        arena.control(arena.rank).consumed.0.store(step + 1, Ordering::Release);
        arena.ring();
    }
}

/// A lane's header has a cache line to itself, which keeps the pieces aligned.
const LANE_HEADER_BYTES: usize = 64;

/// In the first step. A rank knows only its own blocks, but all ranks must take the same number of steps.
#[derive(Clone, Copy)]
#[repr(C)]
struct LaneHeader {
    /// The length of the block in this lane.
    bytes: usize,
    /// The length of the sender's longest block.
    longest: usize,
}

/// What this rank sends to one rank, and what it receives from it.
pub(crate) struct Pair {
    pub(crate) input: *const u8,
    pub(crate) input_bytes: usize,
    pub(crate) output: *mut u8,
    pub(crate) output_bytes: usize,
}

/// How much of a block one step moves. The lanes share a slot's input and output.
fn lane_bytes(ranks: usize) -> usize {
    SLOT_BYTES.min((ROOT_SLOT_BYTES / (ranks - 1) - LANE_HEADER_BYTES) & !63)
}

/// All-to-all. A rank's slot has one lane for each peer, and a step moves one piece of every block.
impl ArenaOp {
    /// `pairs` is indexed by rank. The two blocks of `rank` itself have the same length.
    pub(crate) fn all_to_all(pairs: Box<[Pair]>, rank: usize) -> Self {
        let Pair { input: from, output: to, input_bytes: len, .. } = pairs[rank];
        let peers = pairs.iter().enumerate().filter(|&(peer, _)| peer != rank);
        // Even empty blocks need the step with the headers.
        let longest = peers.map(|(_, pair)| pair.input_bytes).fold(1, usize::max);
        let (input, output) = (Places::One(std::ptr::null()), Places::One(std::ptr::null_mut()));
        let op = Self::new(Mode::AllToAll, DType::U8, ReduceOp::Sum, longest, input, output);
        Self { pairs, own: Some(OwnBlock { from, to, len }), ..op }
    }

    /// The lane from `sender` to `receiver` in the slot of `step`.
    fn lane(&self, arena: &Arena, sender: usize, receiver: usize, step: u64) -> *mut u8 {
        let index = (receiver + arena.size() - sender - 1) % arena.size();
        arena.segments[sender].slot_input(step).wrapping_add(index * (LANE_HEADER_BYTES + self.stride))
    }

    /// The offset and length of a block's piece in the operation's step `number`.
    fn piece(&self, block_bytes: usize, number: u64) -> (usize, usize) {
        let start = (number as usize * self.stride).min(block_bytes);
        (start, self.stride.min(block_bytes - start))
    }

    fn fill_lanes(&self, arena: &Arena, tier: Tier) {
        for peer in arena.others() {
            let Pair { input, input_bytes, .. } = self.pairs[peer];
            let lane = self.lane(arena, arena.rank, peer, self.first + self.staged);
            let (start, len) = self.piece(input_bytes, self.staged);
            // SAFETY: all lanes fit the slot by `lane_bytes`, and its last readers are done. The piece lies inside the
            // submitted block.
            unsafe {
                if self.staged == 0 {
                    lane.cast::<LaneHeader>().write(LaneHeader { bytes: input_bytes, longest: self.count });
                }
                arena.writer.copy(tier, input.add(start), lane.add(LANE_HEADER_BYTES), len);
            }
            arena.count(len, 0, 0);
        }
    }

    fn empty_lanes(&mut self, arena: &Arena, sequence: u64, tier: Tier) -> Result<(), ReduceError> {
        for peer in arena.others() {
            let Pair { output, output_bytes, .. } = self.pairs[peer];
            let lane = self.lane(arena, peer, arena.rank, self.first + self.reduced);
            if self.reduced == 0 {
                // SAFETY: the peer has staged this step, and any bytes are a valid header.
                let LaneHeader { bytes, longest } = unsafe { lane.cast::<LaneHeader>().read() };
                if bytes != output_bytes {
                    let ranks = [arena.rank, peer].map(|place| arena.names[place]);
                    return Err(ReduceError::block_mismatch(
                        ranks,
                        sequence,
                        bytes as u64,
                        output_bytes as u64,
                    ));
                }
                self.count = self.count.max(longest);
                self.steps = self.count.div_ceil(self.stride) as u64;
                arena.begun.set(self.first + self.steps);
            }
            let (start, len) = self.piece(output_bytes, self.reduced);
            // SAFETY: as in `fill_lanes`.
            unsafe {
                kernels::copy(tier, lane.add(LANE_HEADER_BYTES), output.add(start), len, self.streams(arena))
            };
            arena.count(0, len, 0);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
