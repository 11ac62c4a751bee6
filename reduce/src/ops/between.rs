//! One collective among some ranks of the group, over their links, by whichever algorithm the table and
//! the data allow.

use super::Context;
use super::barrier::Barrier;
use super::doubling::Rounds;
use super::exchange::Exchange;
use super::pipeline::Pipeline;
use super::reduce::{Slice, Wanted, WireReduce, slices};
use super::routes::{self, Zones};
use crate::cutoffs::Algorithm;
use crate::kernels::Stage;
use crate::placement::Placement;
use crate::wire::{Event, Wire};
use std::sync::Arc;

/// Marks the parts that carry results.
pub(super) const RESULT: u32 = 1 << 15;
/// Bits of a part number that belong to one collective among members; above them is its number in a
/// collective of two levels.
pub(super) const PART_BITS: u32 = 16;
/// An all-reduce gathers every input everywhere only up to this many bytes in all, and up to one eager
/// message each.
const GATHER_BYTES: usize = 64 << 10;

/// Elements of a chunk of about `bytes`: whole cache lines, and so many that the message's chunks fit
/// their place in part numbers.
pub(super) fn chunk_elements(bytes: usize, size: usize, count: usize) -> usize {
    let line = 64 / size.min(64);
    (bytes / size).max(count.div_ceil(RESULT as usize - 1)).next_multiple_of(line)
}

/// What a collective among members works on.
pub(crate) struct Part {
    /// From the members' inputs to the result. Where nothing is reduced, only its types count.
    pub(crate) last: Stage,
    /// From partial results to a partial result; `None` where partial results cannot travel: they would be
    /// larger than elements, or the inputs carry factors.
    pub(crate) inner: Option<Stage>,
    /// Of this member's input.
    pub(crate) factor: f64,
    /// The ranks that take part, in the order of the tree.
    pub(crate) members: Arc<[u32]>,
    /// Comes before all part numbers.
    pub(crate) base: u32,
    /// This member's contribution, of `last.from`; only read.
    pub(crate) input: *const u8,
    /// The result, of `last.to`, where it is wanted; may be the input's memory if the types are equal.
    pub(crate) output: *mut u8,
    /// Elements.
    pub(crate) count: usize,
    /// Where the ranks are.
    pub(crate) placement: Arc<Placement>,
}

impl Part {
    fn place(&self, rank: u32) -> usize {
        self.members.iter().position(|&member| member == rank).expect("this rank takes part")
    }

    fn zones(&self) -> Zones {
        Zones::new(self.members.iter().map(|&rank| self.placement.zone(rank)))
    }
}

/// See the module.
pub(crate) enum Between {
    Exchange(Exchange),
    Reduce(WireReduce),
    Rounds(Rounds),
    Pipeline(Pipeline),
    Barrier(Barrier),
}

impl Between {
    /// Every member gets the reduction.
    pub(crate) fn all_reduce(part: Part, algorithm: Algorithm, me: u32) -> Self {
        let n = part.members.len();
        let bytes = part.count * part.last.from.size();
        let small = bytes <= crate::wire::EAGER_BYTES && bytes * n <= GATHER_BYTES;
        match algorithm {
            _ if n == 1 => Self::Exchange(Exchange::gather_and_reduce(part, me)),
            Algorithm::Gather if small => Self::Exchange(Exchange::gather_and_reduce(part, me)),
            _ if part.inner.is_none() || part.count == 0 => Self::direct(part, Wanted::ByAll),
            Algorithm::Doubling => Self::Rounds(Rounds::doubling(part)),
            Algorithm::Halving if n.is_power_of_two() => Self::Rounds(Rounds::halving(part)),
            Algorithm::Fold => {
                let me = part.place(me);
                Self::Pipeline(Pipeline::fold(part, me))
            }
            Algorithm::Ring => {
                let routes = routes::ring(&part.zones(), part.place(me));
                Self::Pipeline(Pipeline::new(part, routes))
            }
            Algorithm::Tree => {
                let routes = routes::two_trees(&part.zones(), part.place(me));
                Self::Pipeline(Pipeline::new(part, routes))
            }
            _ => Self::direct(part, Wanted::ByAll),
        }
    }

    /// `root` gets the reduction.
    pub(crate) fn reduce(part: Part, algorithm: Algorithm, root: u32, me: u32) -> Self {
        match algorithm {
            Algorithm::Binomial if part.inner.is_some() && part.count > 0 && part.members.len() > 1 => {
                let (root, me) = (part.place(root), part.place(me));
                Self::Pipeline(Pipeline::fold_to(part, root, me))
            }
            // Of two members one would only get its half back.
            Algorithm::Direct if part.members.len() > 2 => Self::direct(part, Wanted::By(root)),
            _ => {
                let slice = |member: &u32| Slice {
                    input: part.input,
                    output: part.output,
                    count: if *member == root { part.count } else { 0 },
                };
                let slices = part.members.iter().map(slice).collect();
                let Part { last, factor, members, base, .. } = part;
                Self::Reduce(WireReduce::new(last, factor, members, base, slices, Wanted::ByOwner))
            }
        }
    }

    fn direct(part: Part, wanted: Wanted) -> Self {
        let slices = slices(part.last, part.members.len(), part.input, part.output, part.count);
        Self::Reduce(WireReduce::new(part.last, part.factor, part.members, part.base, slices, wanted))
    }

    /// Every member gets `root`'s input.
    pub(crate) fn broadcast(part: Part, algorithm: Algorithm, root: u32, me: u32) -> Self {
        let n = part.members.len();
        let (root, me) = (part.place(root), part.place(me));
        let routes = match algorithm {
            _ if n == 1 => routes::star(n, root, me),
            Algorithm::Binomial => routes::binomial(n, root, me),
            Algorithm::Tree => routes::broadcast_trees(&part.zones(), root, me),
            _ => routes::star(n, root, me),
        };
        Self::Pipeline(Pipeline::new(part, routes))
    }

    /// Nobody goes on before all members are here.
    pub(crate) fn barrier(members: Arc<[u32]>, base: u32) -> Self {
        Self::Barrier(Barrier::new(members, base))
    }

    pub(super) fn begin(&mut self, cx: &mut Context<'_>) {
        match self {
            Self::Exchange(op) => op.begin(cx),
            Self::Reduce(op) => op.begin(cx),
            Self::Rounds(op) => op.begin(cx),
            Self::Pipeline(op) => op.begin(cx),
            Self::Barrier(_) => {}
        }
    }

    pub(super) fn event(&mut self, event: Event) {
        match self {
            Self::Exchange(op) => op.event(event),
            Self::Reduce(op) => op.event(event),
            Self::Rounds(op) => op.event(event),
            Self::Pipeline(op) => op.event(event),
            Self::Barrier(op) => op.event(event),
        }
    }

    /// Does what can be done; whether anything happened.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        match self {
            Self::Exchange(op) => op.poll(cx),
            Self::Reduce(op) => op.poll(cx),
            Self::Rounds(op) => op.poll(cx),
            Self::Pipeline(op) => op.poll(cx),
            Self::Barrier(op) => op.poll(cx),
        }
    }

    pub(super) fn done(&self) -> bool {
        match self {
            Self::Exchange(op) => op.done(),
            Self::Reduce(op) => op.done(),
            Self::Rounds(op) => op.done(),
            Self::Pipeline(op) => op.done(),
            Self::Barrier(op) => op.done(),
        }
    }

    /// Ranks that this one waits for.
    pub(super) fn missing(&self, wire: &Wire, sequence: u64) -> Vec<u32> {
        match self {
            Self::Reduce(op) => op.missing(wire, sequence),
            _ => wire.waiting_for(sequence),
        }
    }
}
