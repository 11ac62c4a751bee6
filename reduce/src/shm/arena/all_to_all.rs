//! All-to-all through the slots. A rank's slot has one lane for each peer, and a step moves one piece of every block.
//!
//! Blocks may have any lengths, and a rank knows only its own. All ranks must take the same number of steps, so the lanes
//! of the first step carry a [`Header`].

use super::{Arena, ArenaOp, Mode, Places};
use crate::ReduceError;
use crate::dtype::{DType, ReduceOp};
use crate::kernels::{self, Tier};
use crate::ops::exchange::OwnBlock;
use crate::shm::segment::{ROOT_SLOT_BYTES, SLOT_BYTES};

/// The header has a cache line to itself, which keeps the pieces aligned.
const HEADER_BYTES: usize = 64;

#[derive(Clone, Copy)]
#[repr(C)]
struct Header {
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
pub(super) fn piece_bytes(ranks: usize) -> usize {
    SLOT_BYTES.min((ROOT_SLOT_BYTES / (ranks - 1) - HEADER_BYTES) & !63)
}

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
        arena.segments[sender].slot_input(step).wrapping_add(index * (HEADER_BYTES + self.stride))
    }

    /// The offset and length of a block's piece in the operation's step `number`.
    fn piece(&self, block_bytes: usize, number: u64) -> (usize, usize) {
        let start = (number as usize * self.stride).min(block_bytes);
        (start, self.stride.min(block_bytes - start))
    }

    pub(super) fn fill_lanes(&self, arena: &Arena, tier: Tier) {
        for peer in arena.others() {
            let Pair { input, input_bytes, .. } = self.pairs[peer];
            let lane = self.lane(arena, arena.rank, peer, self.first + self.staged);
            let (start, len) = self.piece(input_bytes, self.staged);
            // SAFETY: all lanes fit the slot by `piece_bytes`, and its last readers are done. The piece lies inside the
            // submitted block.
            unsafe {
                if self.staged == 0 {
                    lane.cast::<Header>().write(Header { bytes: input_bytes, longest: self.count });
                }
                arena.writer.copy(tier, input.add(start), lane.add(HEADER_BYTES), len);
            }
            arena.count(len, 0, 0);
        }
    }

    pub(super) fn empty_lanes(
        &mut self,
        arena: &Arena,
        sequence: u64,
        tier: Tier,
    ) -> Result<(), ReduceError> {
        for peer in arena.others() {
            let Pair { output, output_bytes, .. } = self.pairs[peer];
            let lane = self.lane(arena, peer, arena.rank, self.first + self.reduced);
            if self.reduced == 0 {
                // SAFETY: the peer has staged this step, and any bytes are a valid header.
                let Header { bytes, longest } = unsafe { lane.cast::<Header>().read() };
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
                kernels::copy(tier, lane.add(HEADER_BYTES), output.add(start), len, self.streams(arena))
            };
            arena.count(0, len, 0);
        }
        Ok(())
    }
}
