//! Reductions over links: every rank owns one slice, receives the others' contributions to it
//! piece by piece, reduces each piece along the canonical tree in one pass, and sends the result
//! where it is wanted (direct exchange).
//!
//! Cost per rank for an all-reduce of S bytes over N ranks: 2 (N-1)/N S each way, the least that
//! is possible, in two rounds; 2 (N-1) messages per piece. With L ranks per node it sends L times
//! what two levels ([`super::levels`]) send between nodes: the price of a tree that does not depend on
//! placement where a node's ranks are no subtree of it.
//!
//! Of a tree over more leaves than ranks ([`crate::leaves`]) a rank contributes several partial results; each
//! costs as much as one.

use super::Context;
use super::between::{PART_BITS, RESULT, chunk_elements};
use crate::kernels::{self, Stage};
use crate::leaves::Leaves;
use crate::scratch::Lent;
use crate::wire::{Event, Wire};
use std::sync::Arc;

/// Pieces of the own slice under way at once: one is reduced while the next arrive, and more on links that
/// would run dry while this rank waits for a core.
const LEAST_WINDOW: usize = 3;
const MOST_WINDOW: usize = 8;
/// All contributions under way fit in about this much.
const STAGING_BYTES: usize = 8 << 20;
/// Largest piece. The last one's result is sent when everything else is over, so it must not take long.
const PIECE_BYTES: usize = 256 << 10;
/// Smallest, where many ranks share the staging memory.
const LEAST_PIECE_BYTES: usize = 16 << 10;

/// What one rank's slice is to this rank.
#[derive(Clone, Copy)]
pub(crate) struct Slice {
    /// This rank's contribution.
    pub(crate) input: *const u8,
    /// Where the result goes here; null if it is not wanted here.
    pub(crate) output: *mut u8,
    /// Elements.
    pub(crate) count: usize,
}

/// Cuts `count` elements into one slice per member, whole cache lines each except the last. A null output
/// stays null.
pub(super) fn slices(
    stage: Stage,
    members: usize,
    input: *const u8,
    output: *mut u8,
    count: usize,
) -> Vec<Slice> {
    let (from, to) = (stage.from.size(), stage.to.size());
    let line = 64 / from;
    let lines = count.div_ceil(line);
    let at = |i: usize| (lines * i / members * line).min(count);
    let output = |i: usize| if output.is_null() { output } else { output.wrapping_add(at(i) * to) };
    (0..members)
        .map(|i| Slice {
            input: input.wrapping_add(at(i) * from),
            output: output(i),
            count: at(i + 1) - at(i),
        })
        .collect()
}

/// Who wants the results.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// Every rank (all-reduce).
    ByAll,
    /// One rank (reduce).
    By(u32),
    /// Each rank its own slice (reduce-scatter).
    ByOwner,
}

/// See the module.
pub(crate) struct WireReduce {
    stage: Stage,
    /// Of this rank's contribution.
    factor: f64,
    /// The ranks that take part, in the order of the tree; indices below are places in it.
    members: Arc<[u32]>,
    /// Comes before all part numbers.
    base: u32,
    slices: Vec<Slice>,
    /// This rank's partial results after the first, which is in the slices: for each its part of every slice.
    further: Vec<Vec<*const u8>>,
    /// By member, and at the end: the number of contributions of those before it. "Contributions" below are in the
    /// order of the tree.
    firsts: Vec<usize>,
    /// How contributions are combined, if not as one of each member is.
    joins: Option<Vec<u32>>,
    wanted: Wanted,
    /// Elements of a piece.
    piece: usize,
    /// Pieces of the own slice under way at once.
    window: usize,
    staging: *mut u8,
    /// Where staging is, if not in the group's scratch.
    memory: Lent,
    /// Results that only pass through this rank on their way to the root; null if there are none.
    passing: *mut u8,
    me: usize,
    factors: Vec<f64>,
    /// Which contributions to the pieces under way have come, by (piece, contribution) as staging. A small
    /// last piece is sent at once, and overtakes a large one that waits to be asked for.
    contributed: Vec<bool>,
    /// Results that each rank has sent, in pieces.
    results: Vec<usize>,
    next: usize,
    outstanding: usize,
    begun: bool,
}

impl WireReduce {
    /// `slices` are the members', in their order; outputs hold elements of `stage.to`.
    pub(crate) fn new(
        stage: Stage,
        factor: f64,
        members: Arc<[u32]>,
        base: u32,
        slices: Vec<Slice>,
        wanted: Wanted,
    ) -> Self {
        let ranks = slices.len();
        let new = Self {
            stage,
            factor,
            members,
            base,
            slices,
            further: Vec::new(),
            firsts: Vec::new(),
            joins: None,
            wanted,
            window: 0,
            piece: 0,
            staging: std::ptr::null_mut(),
            memory: Lent::default(),
            passing: std::ptr::null_mut(),
            me: 0,
            factors: Vec::new(),
            contributed: Vec::new(),
            results: vec![0; ranks],
            next: 0,
            outstanding: 0,
            begun: false,
        };
        new.contributing((0..=ranks).collect())
    }

    /// Every rank gets the tree over `leaves`; `inputs` are this one's partial results of `count` elements.
    pub(crate) fn of_leaves(
        stage: Stage,
        leaves: Leaves,
        members: Arc<[u32]>,
        inputs: &[*const u8],
        output: *mut u8,
        count: usize,
    ) -> Self {
        let first = inputs.first().copied().unwrap_or(std::ptr::null());
        let cut = |input| slices(stage, members.len(), input, output, count);
        let further =
            inputs.iter().skip(1).map(|&input| cut(input).iter().map(|s| s.input).collect()).collect();
        let mut firsts = vec![0];
        for rank in 0..leaves.ranks {
            firsts.push(firsts[rank as usize] + leaves.subtrees(rank).len());
        }
        let slices = cut(first);
        let all = Self::new(stage, 1.0, members, 0, slices, Wanted::ByAll).contributing(firsts);
        Self { further, joins: Some(leaves.joins()), ..all }
    }

    /// With so many contributions of each member: `firsts`.
    fn contributing(mut self, firsts: Vec<usize>) -> Self {
        let contributions = firsts[self.slices.len()];
        // Depends on the group's size and the type alone: all ranks cut alike.
        let share = STAGING_BYTES / contributions.max(1);
        let piece_bytes = (share / LEAST_WINDOW).clamp(LEAST_PIECE_BYTES, PIECE_BYTES);
        let most = self.slices.iter().map(|s| s.count).max().unwrap_or(0);
        self.window = (share / piece_bytes).clamp(LEAST_WINDOW, MOST_WINDOW);
        self.piece = chunk_elements(piece_bytes, self.stage.from.size(), most);
        self.factors = vec![self.factor; contributions];
        self.contributed = vec![false; self.window * contributions];
        self.firsts = firsts;
        self
    }

    fn pieces(&self, rank: usize) -> usize {
        self.slices[rank].count.div_ceil(self.piece)
    }

    /// Offset and length of a piece of rank's slice, in elements.
    fn range(&self, rank: usize, piece: usize) -> (usize, usize) {
        let start = piece * self.piece;
        (start, self.piece.min(self.slices[rank].count - start))
    }

    /// Bytes between contributions in the staging memory, which holds pieces of the own slice alone.
    fn stride(&self) -> usize {
        (self.piece.min(self.slices[self.me].count) * self.stage.from.size()).next_multiple_of(64)
    }

    fn contributions(&self) -> usize {
        self.firsts[self.slices.len()]
    }

    /// What a message with a contribution to a piece is called; `number` counts those of its sender.
    fn part(&self, number: usize, piece: usize) -> u32 {
        self.base | (number as u32) << PART_BITS | piece as u32
    }

    /// This rank's contributions to `member`'s slice.
    fn inputs(&self, member: usize) -> impl Iterator<Item = *const u8> {
        let further = self.further.iter().map(move |inputs| inputs[member]);
        std::iter::once(self.slices[member].input)
            .chain(further)
            .take(self.firsts[self.me + 1] - self.firsts[self.me])
    }

    /// Staging of a contribution to piece `piece` of the own slice.
    fn place(&self, contribution: usize, piece: usize) -> *mut u8 {
        let index = (piece % self.window) * self.contributions() + contribution;
        // SAFETY: begin() took a stride for each contribution and each piece of the window.
        unsafe { self.staging.add(index * self.stride()) }
    }

    pub(super) fn begin(&mut self, cx: &mut Context<'_>) {
        let ranks = self.slices.len();
        let me = cx.place_in(&self.members);
        self.begun = true;
        self.me = me;
        let (from, to) = (self.stage.from.size(), self.stage.to.size());
        let others = self.contributions() - (self.firsts[me + 1] - self.firsts[me]);
        self.window = cx.wire.window.turns(others * self.piece * from).max(self.window);
        self.contributed.resize(self.window * self.contributions(), false);
        let window = self.window.min(self.pieces(me)) * self.contributions() * self.stride();
        let slice = self.slices[me];
        let passing = if slice.output.is_null() { slice.count * to } else { 0 };
        self.staging = cx.staging(self.base, window + passing, &mut self.memory);
        if passing > 0 {
            // SAFETY: window + passing bytes were taken.
            self.passing = unsafe { self.staging.add(window) };
        }
        for piece in 0..self.pieces(me).min(self.window) {
            self.expect(cx, piece);
        }
        // Results land where they belong; each is sent only after this rank's contribution to it
        // was received, so an in-place all-reduce never overwrites what is still to be sent.
        for rank in (0..ranks).filter(|&r| r != me && !self.slices[r].output.is_null()) {
            for piece in 0..self.pieces(rank) {
                let (start, len) = self.range(rank, piece);
                // SAFETY: inside the slice's output.
                let ptr = unsafe { self.slices[rank].output.add(start * to) };
                let part = self.base | RESULT | piece as u32;
                cx.wire.recv(self.members[rank], cx.sequence, part, cx.descriptor, ptr, len * to);
                self.outstanding += 1;
            }
        }
        let extra = self.factor.to_bits();
        let most = (0..ranks).map(|r| self.pieces(r)).max().unwrap_or(0);
        // Piece by piece over the peers, each rank starting with its successor, so that no rank
        // is everybody's first target.
        for piece in 0..most {
            for rank in (1..ranks).map(|d| (me + d) % ranks) {
                if piece >= self.pieces(rank) {
                    continue;
                }
                let (start, len) = self.range(rank, piece);
                let mut sent = 0;
                for (number, input) in self.inputs(rank).enumerate() {
                    // SAFETY: inside the slice's input.
                    let ptr = unsafe { input.add(start * from) };
                    let part = self.part(number, piece);
                    cx.wire.send(
                        self.members[rank],
                        cx.sequence,
                        part,
                        cx.descriptor,
                        extra,
                        ptr,
                        len * from,
                    );
                    sent += 1;
                }
                self.outstanding += sent;
            }
        }
    }

    /// Posts staging for every rank's contribution to `piece` of the own slice.
    fn expect(&mut self, cx: &mut Context<'_>, piece: usize) {
        let me = self.me;
        let bytes = self.range(me, piece).1 * self.stage.from.size();
        for rank in (0..self.slices.len()).filter(|&r| r != me) {
            for contribution in self.firsts[rank]..self.firsts[rank + 1] {
                let ptr = self.place(contribution, piece);
                let part = self.part(contribution - self.firsts[rank], piece);
                cx.wire.recv(self.members[rank], cx.sequence, part, cx.descriptor, ptr, bytes);
                self.outstanding += 1;
            }
        }
    }

    pub(super) fn event(&mut self, event: Event) {
        match event {
            Event::Sent { .. } => self.outstanding -= 1,
            Event::Received { peer, part, extra, .. } => {
                self.outstanding -= 1;
                let place = self.members.iter().position(|&r| r == peer).expect("only members send");
                if part & RESULT != 0 {
                    self.results[place] += 1;
                } else {
                    let piece = (part & (RESULT - 1)) as usize;
                    let contribution = self.firsts[place] + ((part ^ self.base) >> PART_BITS) as usize;
                    let row = (piece % self.window) * self.contributions();
                    self.contributed[row + contribution] = true;
                    self.factors[contribution] = f64::from_bits(extra);
                }
            }
            Event::P2pSent { .. } | Event::P2pReceived { .. } | Event::Asked { .. } => {}
        }
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        let me = self.me;
        let mut moved = false;
        while self.next < self.pieces(me) && (0..self.slices.len()).all(|r| self.has(r)) {
            self.reduce_piece(cx);
            moved = true;
        }
        moved
    }

    /// Whether a member's contributions to the next piece are there.
    fn has(&self, member: usize) -> bool {
        let row = (self.next % self.window) * self.contributions();
        let its = row + self.firsts[member]..row + self.firsts[member + 1];
        member == self.me || self.contributed[its].iter().all(|&there| there)
    }

    fn reduce_piece(&mut self, cx: &mut Context<'_>) {
        let me = self.me;
        let piece = self.next;
        let (start, len) = self.range(me, piece);
        let (from, to) = (self.stage.from.size(), self.stage.to.size());
        let slice = self.slices[me];
        let mut srcs: Vec<*const u8> =
            (0..self.contributions()).map(|c| self.place(c, piece).cast_const()).collect();
        for (src, input) in srcs[self.firsts[me]..].iter_mut().zip(self.inputs(me)) {
            // SAFETY: inside the slice's input.
            *src = unsafe { input.add(start * from) };
        }
        let dst = if slice.output.is_null() {
            // SAFETY: inside the block that begin() took for a slice without an output.
            unsafe { self.passing.add(start * to) }
        } else {
            // SAFETY: as above.
            unsafe { slice.output.add(start * to) }
        };
        // SAFETY: the sources hold len elements: staging fully received, own input as submitted;
        // dst is staging of its own or the output, equal to an own input or apart from it.
        unsafe {
            match &self.joins {
                None => kernels::reduce_stage(cx.tier, self.stage, dst, &srcs, &self.factors, len),
                Some(joins) => kernels::reduce_joined(cx.tier, self.stage, dst, &srcs, joins, len),
            }
        }
        *cx.reduced_bytes += (srcs.len() * len * from) as u64;
        let part = self.base | RESULT | piece as u32;
        let (sequence, descriptor) = (cx.sequence, cx.descriptor);
        let ranks = self.slices.len();
        match self.wanted {
            Wanted::ByAll => {
                for rank in (1..ranks).map(|d| (me + d) % ranks) {
                    cx.wire.send(self.members[rank], sequence, part, descriptor, 0, dst, len * to);
                    self.outstanding += 1;
                }
            }
            Wanted::By(root) if root != cx.rank => {
                cx.wire.send(root, sequence, part, descriptor, 0, dst, len * to);
                self.outstanding += 1;
            }
            Wanted::By(_) | Wanted::ByOwner => {}
        }
        let (contributions, row) = (self.contributions(), (piece % self.window) * self.contributions());
        self.contributed[row..row + contributions].fill(false);
        self.next += 1;
        if piece + self.window < self.pieces(me) {
            self.expect(cx, piece + self.window);
        }
    }

    pub(super) fn done(&self) -> bool {
        self.begun && self.outstanding == 0 && self.next == self.pieces(self.me)
    }

    pub(super) fn missing(&self, wire: &Wire, sequence: u64) -> Vec<u32> {
        let waiting = wire.waiting_for(sequence);
        // Who has not contributed is to blame; who has not sent a result may itself wait.
        let me = self.me;
        if self.next < self.pieces(me) {
            let blamed: Vec<u32> =
                (0..self.slices.len()).filter(|&r| !self.has(r)).map(|r| self.members[r]).collect();
            if !blamed.is_empty() {
                return blamed;
            }
        }
        waiting
    }
}
