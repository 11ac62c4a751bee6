//! Collectives on two levels: between the nodes goes what one rank of each node, its speaker, sends and
//! receives; within the nodes the slots carry the rest.
//!
//! The message is cut into pieces. Each is reduced to a partial result at the speakers (in the slots),
//! carried between the speakers (over links), and shared from there (in the slots), as far as the
//! collective needs it:
//!
//! | | reduced in the node | between the speakers | shared in the node |
//! | --- | --- | --- | --- |
//! | all-reduce | yes | all-reduce | yes |
//! | reduce, reduce-scatter | yes | reduce to the root, who speaks for its node | |
//! | broadcast, all-gather | | broadcast from the root, who speaks for its node | yes |
//! | barrier | everybody is here | barrier | go on |
//!
//! Steps in the slots have one order on all ranks of a node; so several pieces are between the nodes while
//! the node works on the next. Ranks of a node speak by turns, which divides the work of moving bytes
//! among them. Reductions go this way where [`crate::placement`] finds that it evaluates the canonical
//! tree, or where the group is not deterministic.
//!
//! Where every rank is alone on its node this is a way to have several pieces between the nodes at once.
//!
//! Between the nodes goes what one rank per node would send, whatever the number of ranks on a node; for
//! 16-bit elements up to twice that, because partial results are f32.

use super::Context;
use super::between::{Between, PART_BITS, Part};
use super::exchange::OwnBlock;
use crate::ReduceError;
use crate::cutoffs::Algorithm;
use crate::dtype::{DType, ReduceOp};
use crate::kernels::{self, Stage, partial};
use crate::placement::Placement;
use crate::scratch::Lent;
use crate::shm::arena::{Arena, ArenaOp, Mode, Places};
use crate::wire::{Event, Wire};
use std::sync::Arc;

/// Bytes of a piece: large enough that the exchange between nodes is bound by the link, small enough
/// that the first piece is on the wire soon.
pub(crate) const PIECE_BYTES: usize = 1 << 20;
/// The same where every rank has a block of its own, and as many pieces as nodes are on their way at once.
const BLOCK_PIECE_BYTES: usize = 256 << 10;
/// Pieces of one message that are between the nodes while the next is reduced.
const AHEAD: usize = 4;
/// Their numbers fit above those of the parts of each.
const MOST_PIECES: usize = (1 << (32 - PART_BITS)) - 2;

/// Which collective.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    AllReduce,
    Reduce { root: u32 },
    ReduceScatter,
    Broadcast { root: u32 },
    AllGather,
    Barrier,
}

impl Way {
    pub(crate) fn reduces(self) -> bool {
        matches!(self, Self::AllReduce | Self::Reduce { .. } | Self::ReduceScatter)
    }

    fn shares(self) -> bool {
        matches!(self, Self::AllReduce | Self::Broadcast { .. } | Self::AllGather | Self::Barrier)
    }

    /// Whether the message is one block per rank.
    pub(super) fn in_blocks(self) -> bool {
        matches!(self, Self::ReduceScatter | Self::AllGather)
    }
}

/// What is to be carried out.
pub(crate) struct Task {
    pub(crate) way: Way,
    pub(crate) dtype: DType,
    pub(crate) op: ReduceOp,
    /// Between the speakers.
    pub(crate) algorithm: Algorithm,
    pub(crate) rank: u32,
    pub(crate) placement: Arc<Placement>,
    /// This rank's input: for reduce-scatter one block per rank, else one entry.
    pub(crate) inputs: Vec<*const u8>,
    /// This rank's output: for all-gather one block per rank, else one entry. Null where none is wanted.
    pub(crate) outputs: Vec<*mut u8>,
    /// What of the output is this rank's own input.
    pub(crate) own: Option<OwnBlock>,
    /// Elements, of a block where there are blocks.
    pub(crate) count: usize,
}

/// One part of the message on its way.
#[derive(Clone, Copy)]
pub(super) struct Piece {
    pub(super) number: usize,
    /// Whose block.
    pub(super) block: usize,
    /// Within the block, in elements.
    start: usize,
    pub(super) count: usize,
}

impl Piece {
    /// What comes before the numbers of its parts in messages; 0 is a whole operation's. Few pieces are under way at
    /// once, so numbers may come again.
    pub(super) fn base(self) -> u32 {
        ((self.number % MOST_PIECES + 1) << PART_BITS) as u32
    }
}

impl Task {
    /// Pieces of at most `stride` elements.
    pub(super) fn pieces(&self, stride: usize) -> usize {
        let blocks = if self.way.in_blocks() { self.placement.ranks() } else { 1 };
        blocks * self.count.div_ceil(stride)
    }

    /// Blocks take turns over the nodes, so that each has something on its way.
    pub(super) fn piece(&self, number: usize, stride: usize) -> Piece {
        let (block, start) = if self.way.in_blocks() {
            let turns = self.placement.by_turns();
            (turns[number % turns.len()] as usize, number / turns.len() * stride)
        } else {
            (0, number * stride)
        };
        Piece { number, block, start, count: stride.min(self.count - start) }
    }

    /// Who alone gives a piece, or gets it.
    pub(super) fn root(&self, piece: Piece) -> Option<u32> {
        match self.way {
            Way::Reduce { root } | Way::Broadcast { root } => Some(root),
            Way::ReduceScatter | Way::AllGather => Some(piece.block as u32),
            Way::AllReduce | Way::Barrier => None,
        }
    }

    /// Ranks of a node speak by turns: whose it is, counted on.
    pub(super) fn turn(&self, piece: Piece) -> usize {
        // Neighbouring pieces of blocks have roots on different nodes.
        if self.way.in_blocks() { piece.number / self.placement.nodes().len() } else { piece.number }
    }

    pub(super) fn input(&self, piece: Piece) -> *const u8 {
        let block = if self.way == Way::ReduceScatter { piece.block } else { 0 };
        self.inputs[block].wrapping_add(piece.start * self.dtype.size())
    }

    pub(super) fn output(&self, piece: Piece) -> *mut u8 {
        let block = if self.way == Way::AllGather { piece.block } else { 0 };
        self.outputs[block].wrapping_add(piece.start * self.dtype.size())
    }

    /// A piece's way between `members`, one of each node. `input` has partial results where something is reduced, or, if
    /// `elements`, what the members' ranks have given; `root` is a member.
    pub(super) fn between(
        &self,
        piece: Piece,
        members: Arc<[u32]>,
        root: Option<u32>,
        (input, elements): (*const u8, bool),
        output: *mut u8,
    ) -> Between {
        let &Self { way, dtype, op, algorithm, rank, .. } = self;
        let ranks = self.placement.ranks();
        if way == Way::Barrier {
            return Between::barrier(members, piece.base());
        }
        // Elements travel as partial results only where they are some.
        let travel = !elements || (partial(dtype) == dtype && !matches!(op, ReduceOp::PremulSum(_)));
        // A root that gives has its result, only a root that gets wants one.
        let wanted = root.is_none_or(|root| (root == rank) == way.reduces());
        let part = Part {
            last: if elements { Stage::whole(dtype, op, ranks) } else { Stage::root(dtype, op, ranks) },
            inner: travel.then(|| Stage::inner(dtype, op)),
            factor: if elements { op.factor() } else { 1.0 },
            members,
            base: piece.base(),
            input,
            output: if wanted { output } else { std::ptr::null_mut() },
            count: piece.count,
            placement: self.placement.clone(),
        };
        match root {
            None => Between::all_reduce(part, algorithm, rank),
            Some(root) if way.reduces() => Between::reduce(part, algorithm, root, rank),
            Some(root) => {
                // Elements go as they are.
                let part = Part { last: Stage::whole(dtype, ReduceOp::Sum, 1), inner: None, ..part };
                Between::broadcast(part, algorithm, root, rank)
            }
        }
    }
}

/// A piece between the speakers.
struct Running {
    piece: usize,
    op: Between,
    /// This node's partial result.
    _partial: Lent,
}

/// See the module.
pub(crate) struct TwoLevels {
    task: Task,
    /// Elements of a piece.
    stride: usize,
    pieces: usize,
    ahead: usize,
    /// The next step in the slots: an even number 2 i reduces piece i, and 2 i + 1 shares the piece that is
    /// `ahead` before it.
    next: usize,
    step: Option<(bool, Piece, ArenaOp)>,
    /// The partial result that the step in the slots writes.
    partial: Lent,
    running: Vec<Running>,
    /// By piece: this rank may share it.
    ready: Vec<bool>,
    begun: bool,
}

impl TwoLevels {
    pub(crate) fn new(task: Task) -> Self {
        let (blocks, bytes, ahead) = if task.way.in_blocks() {
            (task.placement.ranks(), BLOCK_PIECE_BYTES, AHEAD.max(2 * task.placement.nodes().len()))
        } else {
            (1, PIECE_BYTES, AHEAD)
        };
        let stride = (bytes / task.dtype.size()).max(task.count.div_ceil(MOST_PIECES / blocks));
        let stride = stride.next_multiple_of(64);
        let pieces = if task.way == Way::Barrier { 1 } else { task.pieces(stride) };
        Self {
            task,
            stride,
            pieces,
            ahead,
            next: 0,
            step: None,
            partial: Lent::default(),
            running: Vec::new(),
            ready: vec![false; pieces],
            begun: false,
        }
    }

    /// Who carries a piece for a node.
    fn speaker(&self, piece: Piece, node: &[u32]) -> u32 {
        match self.task.root(piece) {
            Some(root) if std::ptr::eq(self.task.placement.node(root), node) => root,
            _ => node[self.task.turn(piece) % node.len()],
        }
    }

    fn node(&self) -> &[u32] {
        self.task.placement.node(self.task.rank)
    }

    /// This node's speaker, as its place among the node's ranks, and whether it is this rank.
    fn our_speaker(&self, piece: Piece) -> (usize, bool) {
        let speaker = self.speaker(piece, self.node());
        let place = self.node().iter().position(|&r| r == speaker).expect("a rank of this node");
        (place, speaker == self.task.rank)
    }

    pub(super) fn begin(&mut self, _cx: &mut Context<'_>) {
        self.begun = true;
        if let Some(own) = self.task.own.take() {
            own.copy();
        }
    }

    pub(super) fn event(&mut self, event: Event) {
        let (Event::Sent { part, .. } | Event::Received { part, .. }) = event else { return };
        let piece = (part >> PART_BITS) as usize - 1;
        let running = self.running.iter_mut().find(|r| r.piece == piece);
        running.expect("a piece is over after its last transfer").op.event(event);
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Result<bool, ReduceError> {
        let mut moved = false;
        loop {
            let again = self.poll_slots(cx)? | self.poll_links(cx);
            moved |= again;
            if !again {
                return Ok(moved);
            }
        }
    }

    fn poll_slots(&mut self, cx: &mut Context<'_>) -> Result<bool, ReduceError> {
        let Some((shares, piece, op)) = self.step.as_mut() else { return Ok(self.next_step(cx)) };
        let arena = cx.arena.as_ref().expect("ranks of one node have slots");
        let moved = op.poll(arena, cx.sequence, cx.tier)?;
        if !op.done() {
            return Ok(moved);
        }
        let (shares, piece) = (*shares, *piece);
        self.step = None;
        if !shares && self.our_speaker(piece).1 {
            let partial = std::mem::take(&mut self.partial);
            self.carry(cx, piece, partial);
        }
        Ok(true)
    }

    /// Begins the next step in the slots if it can begin; whether anything happened.
    fn next_step(&mut self, cx: &mut Context<'_>) -> bool {
        if self.next == 2 * (self.pieces + self.ahead) {
            return false;
        }
        let (shares, place) = (self.next % 2 == 1, self.next / 2);
        let alone = self.node().len() == 1;
        let number = if shares { place.checked_sub(self.ahead) } else { Some(place) };
        let Some(piece) = number.filter(|&n| n < self.pieces).map(|n| self.task.piece(n, self.stride)) else {
            self.next += 1;
            return true;
        };
        let (place, speaks) = self.our_speaker(piece);
        if shares {
            if speaks && !self.ready[piece.number] {
                return false;
            }
            self.next += 1;
            if self.task.way.shares() && !alone {
                self.start(cx, true, piece, self.share(piece, place));
            }
            return true;
        }
        // Memory for partial results is bounded, also where nobody waits for the links to share.
        if self.running.len() >= 2 * self.ahead {
            return false;
        }
        self.next += 1;
        match self.task.way {
            Way::Barrier if !alone => self.start(cx, false, piece, ArenaOp::barrier()),
            way if way.reduces() && !alone => {
                let op = self.reduce(cx, piece, place, speaks);
                self.start(cx, false, piece, op);
            }
            way if way.reduces() => self.reduce_alone(cx, piece),
            _ if speaks => self.carry(cx, piece, Lent::default()),
            _ => {}
        }
        true
    }

    fn start(&mut self, cx: &mut Context<'_>, shares: bool, piece: Piece, mut op: ArenaOp) {
        let arena = cx.arena.as_mut().expect("ranks of one node have slots");
        op.begin(arena, cx.sequence, &cx.descriptor);
        self.step = Some((shares, piece, op));
    }

    /// The node's partial result of a piece, at the speaker.
    fn reduce(&mut self, cx: &mut Context<'_>, piece: Piece, speaker: usize, speaks: bool) -> ArenaOp {
        let mut output = std::ptr::null_mut();
        if speaks {
            self.partial = cx.scratch.lend(piece.count * partial(self.task.dtype).size());
            output = self.partial.as_mut_ptr();
        }
        let (mode, input) = (Mode::Reduce { root: speaker }, Places::One(self.task.input(piece)));
        let mut op =
            ArenaOp::new(mode, self.task.dtype, self.task.op, piece.count, input, Places::One(output));
        op.part_of_tree = true;
        op
    }

    /// A rank that is alone on its node has the node's partial result in its input.
    fn reduce_alone(&mut self, cx: &mut Context<'_>, piece: Piece) {
        let stage = Stage::leaves(self.task.dtype, self.task.op);
        if stage.from == stage.to && !matches!(self.task.op, ReduceOp::PremulSum(_)) {
            return self.carry(cx, piece, Lent::default());
        }
        let mut partial = cx.scratch.lend(piece.count * stage.to.size());
        let (input, factors) = (self.task.input(piece), [self.task.op.factor()]);
        // SAFETY: the input holds the piece, the new memory its partial results.
        unsafe {
            kernels::reduce_stage(cx.tier, stage, partial.as_mut_ptr(), &[input], &factors, piece.count);
        }
        self.carry(cx, piece, partial);
    }

    /// A piece's result from the speaker to all ranks of the node.
    fn share(&self, piece: Piece, speaker: usize) -> ArenaOp {
        if self.task.way == Way::Barrier {
            return ArenaOp::barrier();
        }
        let output = self.task.output(piece);
        // The root has it in its input, whatever it gets as output.
        let from =
            if self.task.root(piece) == Some(self.task.rank) { self.task.input(piece) } else { output };
        let (mode, output) = (Mode::Broadcast { root: speaker }, Places::One(output));
        ArenaOp::new(mode, self.task.dtype, ReduceOp::Sum, piece.count, Places::One(from), output)
    }

    /// Begins a piece's way between the nodes. `partial` is empty where the input is the contribution.
    fn carry(&mut self, cx: &mut Context<'_>, piece: Piece, mut partial: Lent) {
        let task = &self.task;
        let members = task.placement.nodes().iter().map(|node| self.speaker(piece, node)).collect();
        let input = if partial.is_empty() { task.input(piece) } else { partial.as_mut_ptr() };
        let root = task.root(piece);
        let mut between = task.between(piece, members, root, (input, false), task.output(piece));
        between.begin(cx);
        self.ready[piece.number] |= !self.task.way.reduces() && root == Some(self.task.rank);
        self.running.push(Running { piece: piece.number, op: between, _partial: partial });
    }

    fn poll_links(&mut self, cx: &mut Context<'_>) -> bool {
        let mut moved = false;
        let ready = &mut self.ready;
        self.running.retain_mut(|running| {
            let (polled, done) = (running.op.poll(cx), running.op.done());
            moved |= polled | done;
            ready[running.piece] |= done;
            !done
        });
        moved
    }

    pub(super) fn done(&self) -> bool {
        self.begun
            && self.next == 2 * (self.pieces + self.ahead)
            && self.step.is_none()
            && self.running.is_empty()
    }

    pub(super) fn missing(&self, wire: &Wire, arena: Option<&Arena>, sequence: u64) -> Vec<u32> {
        if let (Some((_, _, op)), Some(arena)) = (&self.step, arena) {
            let missing = op.missing(arena);
            if !missing.is_empty() {
                return missing;
            }
        }
        wire.waiting_for(sequence)
    }
}
