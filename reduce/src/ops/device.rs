//! Collectives on device tensors, pipelined piece by piece as copies from the device complete.
//!
//! Each piece goes through the slots of [`crate::shm::device`]:
//!
//! ```text
//! devices ─copy to host→ every rank's slot ─one pass→ the leader's slot ⇄ other nodes
//!                                                           └─copy to device→ devices
//! ```
//!
//! A node's ranks take turns leading whole pieces, so nothing has to be gathered from several places,
//! and all stages run concurrently. The next operation starts once this one has its last slot.
//!
//! Memory traffic of a node for an all-reduce of S bytes by n ranks: n S written by copies to the host,
//! n S read and S written by the reduction, at most 4 S by the network and 3 S by summing across nodes,
//! and n S read by copies to the devices.
//!
//! If a node's ranks do not form a subtree of the canonical tree, every rank is its own leader, unless
//! [`DeviceSums`] says otherwise.

use super::Context;
use super::between::{Between, PART_BITS};
use super::levels::{Piece, Task, Way};
use crate::ReduceError;
use crate::device::{Device, DeviceCopy, DeviceSums};
use crate::dtype::{DType, ReduceOp};
use crate::kernels::{self, Stage};
use crate::scratch::Lent;
use crate::shm::device::DeviceSlots;
use crate::shm::segment::DEVICE_SLOT_BYTES;
use crate::traffic;
use crate::transfer::Transfer;
use crate::wire::{Event, Wire};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Smaller pieces cost more to schedule than to copy.
const MIN_PIECE_BYTES: usize = 256 << 10;
/// A large tensor is cut into this many pieces if the slots allow it, so that several collectives fit in a device's queue.
const TARGET_PIECES: usize = 128;
/// A leader reduces this much at a time. All other leaders wait for its announcements meanwhile.
const REDUCTION_STEP_BYTES: usize = 64 << 10;

/// Reports the copies that have ended, for a device that cannot do so itself. Returns whether there were any.
pub(crate) type Poll = Box<dyn Fn() -> bool + Send>;

/// A piece in flight between nodes.
struct Running {
    piece: Piece,
    op: Between,
    /// This node's partial result, if it is not in the slot.
    _partial: Lent,
}

/// A collective on device tensors.
pub(crate) struct DeviceOp {
    /// Its buffers are in device memory.
    task: Task,
    device: Arc<dyn Device>,
    /// Set if the caller has enqueued the copies.
    poll: Option<Poll>,
    /// Whether a node's sum is rounded to the element type.
    rounds: bool,
    /// Elements of a piece.
    stride: usize,
    pieces: usize,
    /// The step of the first piece.
    first: u64,
    /// Digest of the operations up to this one.
    history: u64,
    /// The number of pieces that have reached each stage: slot assigned, input staged, reduced or
    /// skipped by this rank, copy to the device requested, and that copy enqueued.
    assigned: usize,
    staged: usize,
    led: usize,
    fetched: usize,
    enqueued: usize,
    /// The reduced elements of the piece that this rank is leading, and their partial results.
    reduced: usize,
    partial: Lent,
    running: Vec<Running>,
    begun: bool,
}

impl DeviceOp {
    pub(crate) fn new(task: Task, device: Arc<dyn Device>, sums: DeviceSums, slot_bytes: usize) -> Self {
        let size = task.dtype.size();
        let max_ranks = task.placement.nodes().iter().map(Vec::len).max().unwrap_or(1);
        // Use enough pieces that every rank of a node leads some.
        let bytes = task.count * size / (2 * max_ranks);
        let stride = bytes.clamp(MIN_PIECE_BYTES, DEVICE_SLOT_BYTES) / size;
        let whole = task.count * if task.way.in_blocks() { task.placement.ranks() } else { 1 };
        let stride = stride.max(whole.div_ceil(TARGET_PIECES)).next_multiple_of(64).min(slot_bytes / size);
        Self {
            pieces: task.pieces(stride),
            rounds: sums == DeviceSums::RoundedPerNode
                && task.dtype == DType::BF16
                && matches!(task.op, ReduceOp::Sum | ReduceOp::Avg),
            task,
            device,
            poll: None,
            stride,
            first: 0,
            history: 0,
            assigned: 0,
            staged: 0,
            led: 0,
            fetched: 0,
            enqueued: 0,
            reduced: 0,
            partial: Lent::default(),
            running: Vec::new(),
            begun: false,
        }
    }

    /// Takes the next steps of the group, in submission order.
    pub(crate) fn assign_steps(&mut self, total: &mut u64) {
        self.first = *total;
        *total += self.pieces as u64;
    }

    /// Makes this collective stream-ordered. Returns the copies that it will request, sorted by piece.
    pub(crate) fn stream(&mut self, poll: Poll) -> Vec<Transfer> {
        self.poll = Some(poll);
        let both = |number| [false, true].map(|up| self.transfer(number, up));
        (0..self.pieces).flat_map(both).flatten().collect()
    }

    /// A piece's copy in one direction, if this rank has one.
    fn transfer(&self, number: usize, up: bool) -> Option<Transfer> {
        let (piece, step) = self.piece(number);
        let (device, owner) = if up {
            self.wants(piece).then(|| (self.task.output(piece), self.local_leader(piece)))?
        } else {
            self.contributes(piece).then(|| (self.task.input(piece).cast_mut(), self.task.rank))?
        };
        Some(Transfer { piece: number, up, device, bytes: self.bytes(piece), owner, step })
    }

    fn request(&self, slots: &DeviceSlots, Transfer { up, device, bytes, owner, step, .. }: Transfer) {
        let place = slots.place_of(owner);
        let (host, ticket) = (slots.bytes(place, step), slots.ticket(place, step, up));
        traffic::count(if up { bytes } else { 0 }, if up { 0 } else { bytes });
        self.device.copy(DeviceCopy { device, host, bytes, up, ticket });
    }

    fn piece(&self, number: usize) -> (Piece, u64) {
        (self.task.piece(number, self.stride), self.first + number as u64)
    }

    fn bytes(&self, piece: Piece) -> usize {
        piece.count * self.task.dtype.size()
    }

    /// Whether this rank's device contributes input to the piece.
    fn contributes(&self, piece: Piece) -> bool {
        self.task.way.reduces() || self.task.root(piece) == Some(self.task.rank)
    }

    /// Whether this rank's device gets the piece's result.
    fn wants(&self, piece: Piece) -> bool {
        let is_root = self.task.root(piece).map(|root| root == self.task.rank);
        match is_root {
            None => true,
            Some(is_root) if self.task.way.reduces() => is_root,
            // The root already has the data, unless its output buffer differs from its input.
            Some(is_root) => !is_root || self.task.output(piece).cast_const() != self.task.input(piece),
        }
    }

    /// The rank of `node` that leads the piece. Its slot receives the result.
    fn leader(&self, piece: Piece, node: &[u32]) -> u32 {
        match self.task.root(piece) {
            Some(root) if !self.task.way.reduces() && node.contains(&root) => root,
            // All ranks sum concurrently. Each round starts one rank later, so that they also share the work of a root.
            _ if self.task.way == Way::ReduceScatter => {
                node[(piece.number + piece.number / node.len() + self.first as usize) % node.len()]
            }
            // Rotate, so that consecutive small operations are not all led by the first rank.
            _ => node[(self.task.turn(piece) + self.first as usize) % node.len()],
        }
    }

    fn node(&self) -> &[u32] {
        self.task.placement.node(self.task.rank)
    }

    fn local_leader(&self, piece: Piece) -> u32 {
        self.leader(piece, self.node())
    }

    pub(super) fn begin(&mut self, cx: &mut Context<'_>) {
        self.begun = true;
        let (sequence, descriptor) = (cx.sequence, cx.descriptor);
        self.history = cx.slots().begin(self.pieces as u64, sequence, &descriptor);
    }

    pub(super) fn event(&mut self, event: Event) {
        let (Event::Sent { part, .. } | Event::Received { part, .. }) = event else { return };
        let running = self.running.iter_mut().find(|r| r.piece.base() >> PART_BITS == part >> PART_BITS);
        running.expect("a piece is over after its last transfer").op.event(event);
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Result<bool, ReduceError> {
        let (before, enqueued) = (self.positions(), self.enqueued);
        let copied = self.poll.as_ref().is_some_and(|poll| poll());
        self.assign_slots(cx.slots());
        self.stage(cx.slots());
        self.lead(cx)?;
        let moved = self.poll_links(cx);
        self.fetch(cx)?;
        if self.enqueued > enqueued {
            cx.slots().check_intact()?;
        }
        Ok(copied || moved || before != self.positions())
    }

    fn positions(&self) -> [usize; 6] {
        [self.assigned, self.staged, self.reduced, self.led, self.fetched, self.enqueued]
    }

    /// Requests copies to the host for all free slots.
    fn assign_slots(&mut self, slots: &DeviceSlots) {
        while self.assigned < self.pieces {
            let (_, step) = self.piece(self.assigned);
            if slots.occupants(step).next().is_some() {
                return;
            }
            if let Some(transfer) = self.transfer(self.assigned, false) {
                self.request(slots, transfer);
            }
            self.assigned += 1;
        }
    }

    /// Announces staged inputs to the other local ranks.
    fn stage(&mut self, slots: &DeviceSlots) {
        let before = self.staged;
        while self.staged < self.assigned {
            let (piece, step) = self.piece(self.staged);
            if self.contributes(piece) && !slots.progress.is_on_host(step) {
                break;
            }
            slots.slot(slots.place, step).stage(step, self.history, self.task.op.factor());
            self.staged += 1;
        }
        if self.staged > before {
            slots.ring();
        }
    }

    /// Leads at most one piece, so that other ranks learn of progress promptly.
    fn lead(&mut self, cx: &mut Context<'_>) -> Result<(), ReduceError> {
        while self.led < self.staged {
            let (piece, step) = self.piece(self.led);
            if self.local_leader(piece) != self.task.rank {
                self.led += 1;
                continue;
            }
            if self.task.way.reduces() {
                let Some(factors) = self.factors(cx, step)? else { return Ok(()) };
                if !self.reduce(cx, piece, step, &factors) {
                    return Ok(());
                }
                cx.slots().check_intact()?;
            }
            let partial = std::mem::take(&mut self.partial);
            self.reduced = 0;
            self.led += 1;
            if self.task.placement.nodes().len() == 1 {
                self.settle(cx.slots(), step);
            } else {
                self.start_exchange(cx, piece, step, partial);
            }
            return Ok(());
        }
        Ok(())
    }

    /// The factors of this node's inputs, once all are staged.
    fn factors(&self, cx: &mut Context<'_>, step: u64) -> Result<Option<Vec<f64>>, ReduceError> {
        let sequence = cx.sequence;
        let slots = cx.slots();
        let of = |&rank: &u32| slots.input_of(slots.place_of(rank), step, self.history, sequence);
        let factors: Vec<Option<f64>> = self.node().iter().map(of).collect::<Result<_, _>>()?;
        Ok(factors.into_iter().collect())
    }

    /// Whether each rank leads itself, so that elements are exchanged without a local reduction.
    fn alone(&self) -> bool {
        self.task.placement.nodes().len() == self.task.placement.ranks()
    }

    /// Reduces more of the node's inputs into this rank's slot, or into `partial` if partial results use a wider type.
    /// Returns whether the piece is complete.
    fn reduce(&mut self, cx: &mut Context<'_>, piece: Piece, step: u64, factors: &[f64]) -> bool {
        let (dtype, op, node) = (self.task.dtype, self.task.op, self.task.placement.node(self.task.rank));
        let stage = match self.task.placement.nodes().len() {
            1 => Stage::whole(dtype, op, node.len()),
            _ if self.alone() => return true,
            _ if self.rounds => Stage::whole(dtype, ReduceOp::Sum, node.len()),
            _ => Stage::leaves(dtype, op),
        };
        let in_place = stage.from == stage.to;
        if in_place && node.len() == 1 && !matches!(op, ReduceOp::PremulSum(_)) {
            return true;
        }
        if !in_place && self.reduced == 0 {
            self.partial = cx.scratch.lend(piece.count * stage.to.size());
        }
        let (start, slots) = (self.reduced, cx.slots());
        let count = (piece.count - start).min(REDUCTION_STEP_BYTES / dtype.size());
        let source = |&rank: &u32| slots.bytes(slots.place_of(rank), step).wrapping_add(start * dtype.size());
        let sources: Vec<*const u8> = node.iter().map(|rank| source(rank).cast_const()).collect();
        let target = if in_place { slots.bytes(slots.place, step) } else { self.partial.as_mut_ptr() };
        let target = target.wrapping_add(start * stage.to.size());
        // SAFETY: every source holds the piece, and its owner does not write it again until this
        // rank has taken the step. The target is either one of the sources, with the same type, or
        // disjoint from them.
        unsafe { kernels::reduce_stage(cx.tier, stage, target, &sources, factors, count) };
        *cx.reduced_bytes += (sources.len() * count * dtype.size()) as u64;
        self.reduced += count;
        self.reduced == piece.count
    }

    /// Starts the exchange of a piece between nodes, from the slot or `partial` into the slot.
    fn start_exchange(&mut self, cx: &mut Context<'_>, piece: Piece, step: u64, mut partial: Lent) {
        let placement = &self.task.placement;
        let members = placement.nodes().iter().map(|node| self.leader(piece, node)).collect();
        let root = self.task.root(piece).map(|root| self.leader(piece, placement.node(root)));
        let slots = cx.slots();
        let slot = slots.bytes(slots.place, step);
        let input = if partial.is_empty() { slot.cast_const() } else { partial.as_mut_ptr().cast_const() };
        let mut op = self.task.between(piece, members, root, (input, self.alone() || self.rounds), slot);
        op.begin(cx);
        self.running.push(Running { piece, op, _partial: partial });
    }

    fn poll_links(&mut self, cx: &mut Context<'_>) -> bool {
        let (mut moved, mut at) = (false, 0);
        while let Some(running) = self.running.get_mut(at) {
            moved |= running.op.poll(cx);
            if running.op.done() {
                let step = self.first + self.running.swap_remove(at).piece.number as u64;
                self.settle(cx.slots(), step);
                moved = true;
            } else {
                at += 1;
            }
        }
        moved
    }

    /// Announces that the result is in this rank's slot.
    fn settle(&self, slots: &DeviceSlots, step: u64) {
        slots.slot(slots.place, step).settled.store(step + 1, Ordering::Release);
        slots.ring();
    }

    /// Requests copies to the device for all available results.
    fn fetch(&mut self, cx: &mut Context<'_>) -> Result<(), ReduceError> {
        let sequence = cx.sequence;
        let slots = cx.slots();
        while self.fetched < self.staged {
            let (piece, step) = self.piece(self.fetched);
            let (leader, transfer) = (self.local_leader(piece), self.transfer(self.fetched, true));
            if slots.fetched < step {
                break;
            }
            if transfer.is_some() || leader == self.task.rank {
                let place = slots.place_of(leader);
                if slots.slot(place, step).settled.load(Ordering::Acquire) <= step {
                    break;
                }
                slots.input_of(place, step, self.history, sequence)?;
            }
            match transfer {
                Some(transfer) => self.request(slots, transfer),
                None => slots.progress.skip(step),
            }
            self.fetched += 1;
            slots.fetched += 1;
        }
        while self.enqueued < self.fetched && slots.progress.is_enqueued(self.first + self.enqueued as u64) {
            self.enqueued += 1;
        }
        Ok(())
    }

    /// Whether any requested copies are outstanding.
    pub(crate) fn awaits_device(&self) -> bool {
        self.staged < self.assigned || self.enqueued < self.fetched
    }

    /// Whether only polling shows the end of its outstanding copies.
    pub(crate) fn needs_polling(&self) -> bool {
        self.poll.is_some() && self.awaits_device()
    }

    /// Whether all pieces have slots, so that the next operation may take some.
    pub(crate) fn has_slots(&self) -> bool {
        self.begun && self.assigned == self.pieces
    }

    pub(super) fn done(&self) -> bool {
        self.begun && self.enqueued == self.pieces && self.running.is_empty()
    }

    pub(super) fn missing(&self, wire: &Wire, slots: Option<&DeviceSlots>, sequence: u64) -> Vec<u32> {
        let Some(slots) = slots else { return Vec::new() };
        let me = self.task.rank;
        if self.led < self.staged {
            let (_, step) = self.piece(self.led);
            let node = self.node().iter().copied();
            let late: Vec<u32> =
                node.filter(|&rank| slots.slot(slots.place_of(rank), step).staged(step).is_none()).collect();
            if !late.is_empty() {
                return late;
            }
        }
        let waiting = wire.waiting_for(sequence);
        if !waiting.is_empty() {
            return waiting;
        }
        if self.fetched < self.staged {
            let leader = self.local_leader(self.piece(self.fetched).0);
            return if leader == me { Vec::new() } else { vec![leader] };
        }
        if self.assigned < self.pieces {
            return slots.occupants(self.piece(self.assigned).1).filter(|&rank| rank != me).collect();
        }
        Vec::new()
    }
}
