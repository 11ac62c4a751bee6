//! Read-ahead: blocks of a file that were fetched before they were asked for. For a program that reads in order they
//! are up to a megabyte; for one that reads in equal steps, just what it will read.
//!
//! Coherence: a block is forgotten when a write to its range is buffered and again when that write
//! has reached storage. So as long as a block is in the map, every write that it may lack is still
//! in the write buffer, and laying the buffer over the block gives the newest bytes. Like the kernel's pages, blocks stay
//! while the file keeps its version. After any other sign of a change, they stay for at most a second from their request.

use crate::readahead::{ReadAhead, Share};
use firefly_net::Buf;
use fs3_core::layout::Piece;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

/// Largest block, bytes.
pub(crate) const MOST_BLOCK: u32 = 1 << 20;

/// Age at which a block is fetched anew.
const MOST_AGE: Duration = Duration::from_secs(1);

/// The same while the file is unchanged and memory is free. A loader reads at the pace of training.
const MAX_RETAINED_AGE: Duration = Duration::from_secs(60);

pub(crate) type Cell = Arc<Fetch>;

/// The data of a block, once they have arrived.
pub(crate) struct Fetch {
    pub(crate) data: OnceCell<Buf>,
    requested: Instant,
    is_used: AtomicBool,
}

impl Default for Fetch {
    fn default() -> Self {
        Self { data: OnceCell::new(), requested: Instant::now(), is_used: AtomicBool::new(false) }
    }
}

impl Fetch {
    /// The time since the request, for the first reader only.
    pub(crate) fn first_use(&self) -> Option<Duration> {
        (!self.is_used.swap(true, Relaxed)).then(|| self.requested.elapsed())
    }

    /// For a block that is smaller than the others of its stream, so that its latency is not comparable.
    pub(crate) fn ignore_latency(&self) {
        self.is_used.store(true, Relaxed);
    }
}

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
    /// Set until a reader has reached the block.
    share: Option<Arc<Share>>,
    max_age: Duration,
    _permit: OwnedSemaphorePermit,
}

impl Block {
    fn is_fresh(&self) -> bool {
        self.cell.requested.elapsed() < self.max_age
    }
}

/// Size of the blocks for reading in order, of a file with chunks of `chunk_bytes`: a block never straddles chunks.
pub(crate) fn block_bytes(chunk_bytes: u32) -> u32 {
    if chunk_bytes.is_multiple_of(MOST_BLOCK) { MOST_BLOCK } else { chunk_bytes }
}

impl Blocks {
    /// A fresh block within `slot` that has all of `needed`. `is_reached`: a reader is about to use it.
    pub(crate) fn find(
        &mut self,
        slot: &Range<u64>,
        needed: Range<u64>,
        is_reached: bool,
    ) -> Option<(Part, Cell)> {
        let starts = Part { start: slot.start, bytes: 0 }..=Part { start: needed.start, bytes: u32::MAX };
        let mut candidates = self.held.range_mut(starts);
        let (part, held) = candidates
            .find(|(part, held)| (needed.end..=slot.end).contains(&part.end()) && held.is_fresh())?;
        held.share.take_if(|_| is_reached);
        Some((*part, held.cell.clone()))
    }

    /// A new block, or `None` if the budget has no memory for it. A block ahead of its reader has a `share`.
    pub(crate) fn add(
        &mut self,
        block: Part,
        budget: &ReadAhead,
        share: Option<&Arc<Share>>,
    ) -> Option<Cell> {
        self.held.remove(&block);
        let permit = budget.reserve(block.bytes)?;
        let cell = Cell::default();
        self.held.insert(
            block,
            Block { cell: cell.clone(), share: share.cloned(), max_age: MAX_RETAINED_AGE, _permit: permit },
        );
        Some(cell)
    }

    /// Takes the block out that has all of `part`, if there is one.
    pub(crate) fn take(&mut self, part: Part) -> Option<(Part, Cell)> {
        let (found, _) = self.held.range(..=Part { bytes: u32::MAX, ..part }).next_back()?;
        let found = Some(*found).filter(|found| found.end() >= part.end())?;
        self.held.remove(&found).filter(Block::is_fresh).map(|held| (found, held.cell))
    }

    /// Forgets every block that has any of these bytes.
    pub(crate) fn forget(&mut self, range: Range<u64>) {
        if !self.held.is_empty() {
            self.held.retain(|block, _| block.end() <= range.start || range.end <= block.start);
        }
    }

    /// Whether it has this block.
    pub(crate) fn contains(&self, part: Part) -> bool {
        self.held.get(&part).is_some_and(Block::is_fresh)
    }

    /// Drops the blocks within a range that a reader has finished.
    pub(crate) fn release(&mut self, range: Range<u64>) {
        self.held.retain(|block, _| block.start < range.start || range.end < block.end());
    }

    /// Limits the present blocks to a second, because the file may have changed.
    pub(crate) fn end_retention(&mut self) {
        self.held.values_mut().for_each(|block| block.max_age = MOST_AGE);
    }

    /// Drops old blocks. Retained ones claim no share, because an idle reader must not slow the others down.
    pub(crate) fn expire(&mut self, is_memory_short: bool) {
        self.held.retain(|_, block| {
            let is_recent = block.cell.requested.elapsed() < MOST_AGE;
            block.share.take_if(|_| !is_recent);
            is_recent || block.is_fresh() && !is_memory_short
        });
    }

    pub(crate) fn clear(&mut self) {
        self.held.clear();
    }
}
