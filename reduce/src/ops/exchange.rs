//! Collectives that only move blocks, all at once and directly: all-gather, gather, scatter,
//! all-to-all; and small all-reduces, which gather every input everywhere and reduce it there.
//!
//! Cost: one message per ordered pair that has a block to move, one round.

use super::Context;
use super::between::Part;
use crate::kernels::{self, Tier};
use crate::scratch::Lent;
use crate::wire::Event;

/// A block and the rank it goes to or comes from.
#[derive(Clone, Copy)]
pub(crate) struct Block {
    pub(crate) peer: u32,
    pub(crate) ptr: *mut u8,
    pub(crate) len: usize,
}

/// A block that stays on this rank.
#[derive(Clone, Copy)]
pub(crate) struct OwnBlock {
    pub(crate) from: *const u8,
    pub(crate) to: *mut u8,
    pub(crate) len: usize,
}

impl OwnBlock {
    pub(crate) fn copy(&self) {
        let Self { from, to, len } = *self;
        match from.addr().abs_diff(to.addr()) {
            0 => {}
            // SAFETY: both hold len bytes by the operation's promise. An overlap is the caller's mistake, which must not
            // be undefined behaviour.
            distance if distance < len => unsafe { std::ptr::copy(from, to, len) },
            // SAFETY: as above, and they do not overlap.
            _ => unsafe { kernels::copy(Tier::best(), from, to, len, len >= kernels::STREAM_BYTES) },
        }
    }
}

/// See the module.
pub(crate) struct Exchange {
    sends: Vec<Block>,
    recvs: Vec<Block>,
    own: Option<OwnBlock>,
    /// Receives go to staging memory, one block per member, and are reduced at the end.
    finish: Option<Part>,
    /// Where staging is, if not in the group's scratch.
    memory: Lent,
    outstanding: usize,
    /// By member.
    factors: Vec<f64>,
    finished: bool,
}

impl Exchange {
    pub(crate) fn new(sends: Vec<Block>, recvs: Vec<Block>, own: Option<OwnBlock>) -> Self {
        Self {
            sends,
            recvs,
            own,
            finish: None,
            memory: Lent::default(),
            outstanding: 0,
            factors: Vec::new(),
            finished: false,
        }
    }

    /// Every member gets all inputs and reduces them.
    pub(super) fn gather_and_reduce(part: Part, me: u32) -> Self {
        let len = part.count * part.last.from.size();
        let others = || part.members.iter().copied().filter(|&r| r != me);
        let sends = others().map(|peer| Block { peer, ptr: part.input.cast_mut(), len }).collect();
        // Their memory is taken when the operation begins.
        let recvs = others().map(|peer| Block { peer, ptr: std::ptr::null_mut(), len }).collect();
        let factors = vec![part.factor; part.members.len()];
        Self { factors, finish: Some(part), ..Self::new(sends, recvs, None) }
    }

    pub(super) fn begin(&mut self, cx: &mut Context<'_>) {
        let (sequence, descriptor) = (cx.sequence, cx.descriptor);
        if let Some(own) = self.own.take() {
            own.copy();
        }
        let (mut base, mut extra) = (0, 0);
        if let Some(part) = &self.finish {
            (base, extra) = (part.base, part.factor.to_bits());
            let stride = (part.count * part.last.from.size()).next_multiple_of(64);
            let staging = cx.staging(base, stride * self.recvs.len(), &mut self.memory);
            for (i, recv) in self.recvs.iter_mut().enumerate() {
                // SAFETY: one stride per receive was taken.
                recv.ptr = unsafe { staging.add(i * stride) };
            }
        }
        self.outstanding = self.sends.len() + self.recvs.len();
        for recv in &self.recvs {
            cx.wire.recv(recv.peer, sequence, base, descriptor, recv.ptr, recv.len);
        }
        for send in &self.sends {
            cx.wire.send(send.peer, sequence, base, descriptor, extra, send.ptr, send.len);
        }
    }

    pub(super) fn event(&mut self, event: Event) {
        match event {
            Event::Sent { .. } => self.outstanding -= 1,
            Event::Received { peer, extra, .. } => {
                self.outstanding -= 1;
                if let Some(part) = &self.finish
                    && let Some(place) = part.members.iter().position(|&r| r == peer)
                {
                    self.factors[place] = f64::from_bits(extra);
                }
            }
            Event::P2pSent { .. } | Event::P2pReceived { .. } | Event::Asked { .. } => {}
        }
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        if self.outstanding > 0 || self.finished {
            return false;
        }
        self.finished = true;
        if let Some(part) = &self.finish {
            // The receives are in the order of the members, without this one.
            let mut received = self.recvs.iter().map(|r| r.ptr.cast_const());
            let of =
                |&rank: &u32| if rank == cx.rank { part.input } else { received.next().expect("one each") };
            let srcs: Vec<*const u8> = part.members.iter().map(of).collect();
            // SAFETY: every source holds count elements: own input and output as submitted (equal
            // or apart), the others in staging memory, fully received.
            unsafe {
                kernels::reduce_stage(cx.tier, part.last, part.output, &srcs, &self.factors, part.count);
            }
            *cx.reduced_bytes += (srcs.len() * part.count * part.last.from.size()) as u64;
        }
        true
    }

    pub(super) fn done(&self) -> bool {
        self.finished
    }
}
