//! Read-ahead: blocks of a file that were fetched before they were asked for. For a program that reads in order they
//! are whole megabytes; for one that reads in equal steps, just what it will read.
//!
//! Coherence: a block is forgotten when a write to its range is buffered and again when that write
//! has reached storage. So as long as a block is in the map, every write that it may lack is still
//! in the write buffer, and laying the buffer over the block gives the newest bytes. Blocks live a
//! second at most, which bounds what other clients' writes can be missed.

use firefly_net::Buf;
use fs3_core::layout::Piece;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

/// Largest block, bytes.
const MOST_BLOCK: u32 = 1 << 20;

/// Age at which a block is fetched anew.
const MOST_AGE: Duration = Duration::from_secs(1);

/// How far behind a reader blocks of other readers are left alone.
const BEHIND: u64 = 16 * MOST_BLOCK as u64;

pub(crate) type Cell = Arc<OnceCell<Buf>>;

/// Where a block lies in its file: within one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Part {
    pub(crate) start: u64,
    pub(crate) bytes: u32,
}

impl Part {
    pub(crate) fn end(self) -> u64 {
        self.start + u64::from(self.bytes)
    }
}

impl From<&Piece> for Part {
    fn from(piece: &Piece) -> Self {
        Self { start: piece.file_offset, bytes: piece.len }
    }
}

#[derive(Default)]
pub(crate) struct Blocks {
    held: BTreeMap<Part, Block>,
}

struct Block {
    cell: Cell,
    made: Instant,
    _permit: OwnedSemaphorePermit,
}

/// Size of the blocks for reading in order, of a file with chunks of `chunk_bytes`: a block never straddles chunks.
pub(crate) fn block_bytes(chunk_bytes: u32) -> u32 {
    if chunk_bytes.is_multiple_of(MOST_BLOCK) { MOST_BLOCK } else { chunk_bytes }
}

impl Blocks {
    /// The block, and whether it is new, or `None` if the budget has no room for it.
    pub(crate) fn get(&mut self, block: Part, budget: &Arc<Semaphore>) -> Option<(Cell, bool)> {
        if let Some(held) = self.held.get(&block)
            && held.made.elapsed() < MOST_AGE
        {
            return Some((held.cell.clone(), false));
        }
        self.held.remove(&block);
        let permit = budget.clone().try_acquire_many_owned(block.bytes).ok()?;
        let cell = Cell::default();
        self.held.insert(block, Block { cell: cell.clone(), made: Instant::now(), _permit: permit });
        Some((cell, true))
    }

    /// Takes the block out that has all of `part`, if there is one.
    pub(crate) fn take(&mut self, part: Part) -> Option<(Part, Cell)> {
        let (found, _) = self.held.range(..=Part { bytes: u32::MAX, ..part }).next_back()?;
        let found = Some(*found).filter(|found| found.end() >= part.end())?;
        self.held.remove(&found).filter(|held| held.made.elapsed() < MOST_AGE).map(|held| (found, held.cell))
    }

    /// Forgets every block that has any of these bytes.
    pub(crate) fn forget(&mut self, range: Range<u64>) {
        if !self.held.is_empty() {
            self.held.retain(|block, _| block.end() <= range.start || range.end <= block.start);
        }
    }

    /// A sequential reader has passed `offset`.
    pub(crate) fn passed(&mut self, offset: u64) {
        self.held.retain(|held, _| held.end() > offset || held.end() + BEHIND <= offset);
    }

    pub(crate) fn expire(&mut self) {
        self.held.retain(|_, block| block.made.elapsed() < MOST_AGE);
    }

    pub(crate) fn clear(&mut self) {
        self.held.clear();
    }
}
