//! A message cut into chunks that follow [`super::routes`]: broadcasts, all-reduces that associate
//! by position (ring, two trees), and those along the canonical tree (fold). Chunks are on their way at the same time, so
//! every link carries data while others reduce.
//!
//! Contributions land in staging memory, a window of chunks at a time, and are reduced there together
//! with this member's own input; results land in the output at once.

use super::Context;
use super::between::{PART_BITS, Part, RESULT, chunk_elements};
use super::exchange::OwnBlock;
use super::routes::{self, Route};
use crate::kernels::{self, Stage};
use crate::scratch::Lent;
use crate::wire::Event;

/// Largest chunk: some tens of them make a message that is worth a pipeline, and a chunk is on a link of
/// 10 Gbit/s for ten times as long as a round trip takes.
const CHUNK_BYTES: usize = 256 << 10;
/// Smallest: below, the cost of a message counts more than its bytes.
const LEAST_BYTES: usize = 32 << 10;
/// So many chunks of each route are wanted at least, if they are not too small.
const DEPTH: usize = 8;
/// Chunks of each route whose contributions are in flight at least: one is reduced, one sent on, and one
/// arrives. A fast link needs more.
const MIN_WINDOW: usize = 3;

/// Routes along the canonical tree at one time: so many members are at the top of a chunk. Pieces that follow have others.
const FOLD_LANES: usize = 8;

/// See the module.
pub(crate) struct Pipeline {
    part: Part,
    routes: Vec<Route>,
    /// Elements of a chunk, and how many chunks there are.
    chunk: usize,
    chunks: usize,
    /// Chunks of each route whose contributions are in flight at once.
    route_window: usize,
    memory: Lent,
    staging: *mut u8,
    /// By route, and at the end: contributions that those before it get.
    before: Vec<usize>,
    /// This member's place, where contributions are combined one by one, the lower place on the left.
    folds: Option<usize>,
    /// By chunk: contributions that are still to come.
    awaited: Vec<u32>,
    /// By chunk: its place in the staging memory is free again.
    free: Vec<bool>,
    /// Chunks whose contributions have been asked for.
    posted: usize,
    /// Chunks that have all contributions.
    complete: Vec<usize>,
    /// Chunks whose result has come.
    arrived: Vec<usize>,
    outstanding: usize,
    begun: bool,
}

impl Pipeline {
    /// `routes` are this member's. Where nothing is reduced, whoever has the message has it in `input`.
    pub(super) fn new(part: Part, routes: Vec<Route>) -> Self {
        let bytes = part.count * part.last.from.size();
        let chunk = (bytes / (routes.len() * DEPTH)).clamp(LEAST_BYTES, CHUNK_BYTES);
        let chunk = chunk_elements(chunk, part.last.from.size(), part.count);
        let mut before = vec![0];
        for route in &routes {
            before.push(before[before.len() - 1] + route.reduce_from.len());
        }
        Self {
            chunks: part.count.div_ceil(chunk),
            part,
            routes,
            chunk,
            route_window: MIN_WINDOW,
            memory: Lent::default(),
            staging: std::ptr::null_mut(),
            before,
            folds: None,
            awaited: Vec::new(),
            free: Vec::new(),
            posted: 0,
            complete: Vec::new(),
            arrived: Vec::new(),
            outstanding: 0,
            begun: false,
        }
    }

    /// An all-reduce along the canonical tree; `me` is this member's place.
    pub(super) fn fold(part: Part, me: usize) -> Self {
        let n = part.members.len();
        let heights = n.next_power_of_two().trailing_zeros();
        let lanes = FOLD_LANES.min(1 << heights);
        // Neighbouring chunks, also of pieces that are on their way at the same time, have their tops far apart.
        let first = (part.base >> PART_BITS) as usize * lanes;
        let key = |lane: usize| (first + lane).reverse_bits() >> (usize::BITS - heights);
        let routes = (0..lanes).map(|lane| routes::fold(n, key(lane), me)).collect();
        Self { folds: Some(me), ..Self::new(part, routes) }
    }

    /// A reduction along the canonical tree to the member at place `root`. With every root in turn, each member sends and
    /// receives the same number of bytes.
    pub(super) fn fold_to(part: Part, root: usize, me: usize) -> Self {
        let both_ways = routes::fold(part.members.len(), root, me);
        let route = Route { result_from: None, result_to: Vec::new(), ..both_ways };
        Self { folds: Some(me), ..Self::new(part, vec![route]) }
    }

    /// Contributions to one chunk of each route.
    fn contributions(&self) -> usize {
        self.before[self.routes.len()]
    }

    fn inner(&self) -> Stage {
        self.part.inner.expect("chosen only where partial results travel")
    }

    /// First element and length of a chunk.
    fn range(&self, chunk: usize) -> (usize, usize) {
        let start = chunk * self.chunk;
        (start, self.chunk.min(self.part.count - start))
    }

    /// Chunks whose contributions are under way at once.
    fn window(&self) -> usize {
        (self.route_window * self.routes.len()).min(self.chunks)
    }

    /// Where a contribution to a chunk lands.
    fn place(&self, chunk: usize, contribution: usize) -> *mut u8 {
        let stride = (self.chunk * self.part.last.from.size()).next_multiple_of(64);
        let (turn, lane) = (chunk / self.routes.len() % self.route_window, chunk % self.routes.len());
        let index = turn * self.contributions() + self.before[lane] + contribution;
        // SAFETY: begin() took a stride for each contribution to a chunk of the window.
        unsafe { self.staging.add(index * stride) }
    }

    // wrapping_add: one of the two is null where this member has or wants nothing.
    fn input(&self, chunk: usize) -> *const u8 {
        self.part.input.wrapping_add(chunk * self.chunk * self.part.last.from.size())
    }

    fn output(&self, chunk: usize) -> *mut u8 {
        self.part.output.wrapping_add(chunk * self.chunk * self.part.last.to.size())
    }

    pub(super) fn begin(&mut self, cx: &mut Context<'_>) {
        self.begun = true;
        let stride = (self.chunk * self.part.last.from.size()).next_multiple_of(64);
        self.route_window = cx.wire.window.turns(self.contributions() * stride).max(MIN_WINDOW);
        let turns = self.route_window.min(self.chunks.div_ceil(self.routes.len()));
        let bytes = turns * self.contributions() * stride;
        self.staging = cx.staging(self.part.base, bytes, &mut self.memory);
        self.free = vec![false; self.chunks];
        if self.contributions() == 0 && !self.part.output.is_null() && self.routes[0].result_from.is_none() {
            // The root of a broadcast gets its own message, too.
            let len = self.part.count * self.part.last.to.size();
            OwnBlock { from: self.part.input, to: self.part.output, len }.copy();
        }
        let routes = &self.routes;
        self.awaited = (0..self.chunks).map(|k| routes[k % routes.len()].reduce_from.len() as u32).collect();
        // Results land where they belong. Each is made of this member's contribution, too, which has left
        // the input by then: an in-place all-reduce never overwrites what is still to be sent.
        for k in 0..self.chunks {
            let Some(from) = self.routes[k % self.routes.len()].result_from else { continue };
            let bytes = self.range(k).1 * self.part.last.to.size();
            let (peer, part) = (self.part.members[from], self.part.base | RESULT | k as u32);
            cx.wire.recv(peer, cx.sequence, part, cx.descriptor, self.output(k), bytes);
            self.outstanding += 1;
        }
        self.ask(cx);
    }

    /// Posts staging memory for as many chunks as the window allows. Chunks without contributions start
    /// here at once.
    fn ask(&mut self, cx: &mut Context<'_>) {
        while self.posted < self.chunks {
            let k = self.posted;
            if self.contributions() > 0 && k >= self.window() && !self.free[k - self.window()] {
                return;
            }
            self.posted += 1;
            let bytes = self.range(k).1 * self.part.last.from.size();
            let from = self.routes[k % self.routes.len()].reduce_from.clone();
            for (i, &member) in from.iter().enumerate() {
                let (peer, part) = (self.part.members[member], self.part.base | k as u32);
                cx.wire.recv(peer, cx.sequence, part, cx.descriptor, self.place(k, i), bytes);
                self.outstanding += 1;
            }
            if from.is_empty() {
                self.start(cx, k);
            }
        }
    }

    /// A chunk to which nobody contributes here: this member's input begins its way, as a contribution or
    /// as the result.
    fn start(&mut self, cx: &mut Context<'_>, k: usize) {
        self.free[k] = true;
        let route = &self.routes[k % self.routes.len()];
        let bytes = self.range(k).1 * self.part.last.from.size();
        let input = self.input(k);
        if let Some(to) = route.reduce_to {
            let (peer, part) = (self.part.members[to], self.part.base | k as u32);
            cx.wire.send(peer, cx.sequence, part, cx.descriptor, 0, input, bytes);
            self.outstanding += 1;
        } else if route.result_from.is_none() {
            self.give(cx, k, input);
        }
    }

    /// Sends a result to those who get it from this member.
    fn give(&mut self, cx: &mut Context<'_>, k: usize, result: *const u8) {
        let bytes = self.range(k).1 * self.part.last.to.size();
        for &to in &self.routes[k % self.routes.len()].result_to {
            let (peer, part) = (self.part.members[to], self.part.base | RESULT | k as u32);
            cx.wire.send(peer, cx.sequence, part, cx.descriptor, 0, result, bytes);
            self.outstanding += 1;
        }
    }

    pub(super) fn event(&mut self, event: Event) {
        match event {
            Event::Sent { part, .. } => {
                self.outstanding -= 1;
                if part & RESULT == 0 {
                    self.free[(part & (RESULT - 1)) as usize] = true;
                }
            }
            Event::Received { part, .. } => {
                self.outstanding -= 1;
                let k = (part & (RESULT - 1)) as usize;
                if part & RESULT != 0 {
                    self.arrived.push(k);
                } else {
                    self.awaited[k] -= 1;
                    if self.awaited[k] == 0 {
                        self.complete.push(k);
                    }
                }
            }
            Event::P2pSent { .. } | Event::P2pReceived { .. } | Event::Asked { .. } => {}
        }
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        let mut moved = false;
        for k in std::mem::take(&mut self.arrived) {
            self.give(cx, k, self.output(k));
            moved = true;
        }
        for k in std::mem::take(&mut self.complete) {
            self.reduce(cx, k);
            moved = true;
        }
        let posted = self.posted;
        self.ask(cx);
        moved | (self.posted > posted)
    }

    /// Adds this member's input to the contributions, and sends the sum on its way.
    fn reduce(&mut self, cx: &mut Context<'_>, k: usize) {
        let route = &self.routes[k % self.routes.len()];
        let len = self.range(k).1;
        let first = self.place(k, 0);
        let (stage, dst) = match route.reduce_to {
            Some(_) => (self.inner(), first),
            None => (self.part.last, self.output(k)),
        };
        let contributions = route.reduce_from.iter().enumerate();
        let mut contributions = contributions.map(|(i, &from)| (from, self.place(k, i).cast_const()));
        let mut add = |stage: Stage, dst: *mut u8, srcs: &[*const u8]| {
            // SAFETY: the sources hold len elements: the input as submitted, the others fully received. dst is
            // the first contribution, of the same type, or the output, which is the input or apart from it.
            unsafe { kernels::reduce_stage(cx.tier, stage, dst, srcs, &[], len) };
            *cx.reduced_bytes += (srcs.len() * len * stage.from.size()) as u64;
        };
        match self.folds {
            None => {
                let others = contributions.map(|(_, contribution)| contribution);
                add(stage, dst, &std::iter::once(self.input(k)).chain(others).collect::<Vec<_>>());
            }
            Some(me) => {
                let mut own = self.input(k);
                while let Some((from, theirs)) = contributions.next() {
                    let is_last = contributions.len() == 0;
                    let (stage, dst) = if is_last { (stage, dst) } else { (self.inner(), first) };
                    add(stage, dst, &if from < me { [theirs, own] } else { [own, theirs] });
                    own = dst;
                }
            }
        }
        match route.reduce_to {
            Some(to) => {
                let (peer, part) = (self.part.members[to], self.part.base | k as u32);
                let bytes = len * stage.to.size();
                cx.wire.send(peer, cx.sequence, part, cx.descriptor, 0, first, bytes);
                self.outstanding += 1;
            }
            None => {
                self.free[k] = true;
                self.give(cx, k, dst);
            }
        }
    }

    pub(super) fn done(&self) -> bool {
        self.begun
            && self.outstanding == 0
            && self.posted == self.chunks
            && self.arrived.is_empty()
            && self.complete.is_empty()
    }
}
