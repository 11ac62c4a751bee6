//! The blocks of read-ahead that a read uses, starts and releases.
//!
//! A file is divided into aligned *slots*, each within one chunk. A block is the part of a slot that the handle has not
//! read yet.

use super::read_pattern::ReadPattern;
use super::read_runs::SEQUENTIAL_SLACK;
use crate::blocks::{Blocks, Cell, Part};
use crate::readahead::{ReadAhead, Share};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

/// A stream releases blocks up to this distance. Those beyond may be ahead of another reader.
const MAX_RELEASE_DISTANCE: u64 = 16 << 20;

/// A read, in the slots of its file.
pub(crate) struct Window {
    pub(crate) read: Range<u64>,
    pub(crate) slot_bytes: u64,
    pub(crate) file_length: u64,
}

#[derive(Default)]
pub(crate) struct PlannedBlocks {
    /// They hold all of the read, in order. Without any, the read goes directly to storage.
    pub(crate) used: Vec<(Part, Cell)>,
    /// New blocks for later reads.
    pub(crate) ahead: Vec<(Part, Cell)>,
}

fn intersection(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

impl Window {
    fn slot_numbers(&self) -> RangeInclusive<u64> {
        self.read.start / self.slot_bytes..=(self.read.end - 1) / self.slot_bytes
    }

    /// A small file has a small slot, and so takes a small buffer.
    fn slot(&self, number: u64) -> Range<u64> {
        let start = number * self.slot_bytes;
        start..start + self.slot_bytes.min(self.file_length.next_power_of_two())
    }

    /// The blocks that were read ahead for another thread, if they hold all of the read.
    pub(crate) fn prefetched(&self, blocks: &mut Blocks) -> PlannedBlocks {
        let slots = self.slot_numbers().map(|number| self.slot(number));
        let used = slots.map(|slot| blocks.find(&slot, intersection(&slot, &self.read), true));
        PlannedBlocks { used: used.collect::<Option<_>>().unwrap_or_default(), ahead: Vec::new() }
    }

    /// The bytes that the stream is expected to read, including this read.
    fn expected(&self, pattern: &ReadPattern, depth: u64) -> Range<u64> {
        let ((first, last), runs) = (self.slot_numbers().into_inner(), &pattern.runs);
        let depth = (depth / runs.streams()).min(pattern.max_ahead());
        // Nothing is read ahead for the first read of a file: most small files are read once.
        let ahead = if self.read.start == 0 { 0 } else { (depth / self.slot_bytes).max(1) };
        let (first, last) =
            if runs.is_descending() { (first.saturating_sub(ahead), last) } else { (first, last + ahead) };
        let last = last.min((self.file_length - 1) / self.slot_bytes);
        let slots = self.slot(first).start..self.slot(last).end;
        pattern.expected_range().map_or(slots.clone(), |run| intersection(&slots, &run))
    }

    /// Plans the read of a stream, which `pattern` has recorded. The streams of the handle share `depth` bytes.
    pub(crate) fn sequential(
        &self,
        pattern: &ReadPattern,
        blocks: &mut Blocks,
        (memory, share): (&ReadAhead, &Arc<Share>),
        depth: u64,
    ) -> PlannedBlocks {
        self.release_passed(pattern, blocks);
        let (expected, mut planned) = (self.expected(pattern, depth), PlannedBlocks::default());
        let (own, all) =
            (self.slot_numbers(), expected.start / self.slot_bytes..=(expected.end - 1) / self.slot_bytes);
        // The nearest first, in case the memory ends.
        let others = (own.end() + 1..=*all.end()).chain((*all.start()..*own.start()).rev());
        for number in own.clone().chain(others) {
            let (slot, is_own) = (self.slot(number), own.contains(&number));
            let in_file = intersection(&slot, &(0..self.file_length));
            let unread = pattern.history.unread(intersection(&in_file, &expected));
            let needed = if is_own { Some(intersection(&slot, &self.read)) } else { unread.clone() };
            let Some(needed) = needed else { continue };
            if let Some(block) = blocks.find(&slot, needed.clone(), is_own) {
                planned.used.extend(is_own.then_some(block));
                continue;
            }
            let unread = unread.unwrap_or(needed.clone());
            let (start, end) = (needed.start.min(unread.start), needed.end.max(unread.end));
            // The last block of a file keeps the size of its slot, so that buffers have few sizes.
            let end = if end == self.file_length { slot.end } else { end };
            let part = Part { start, bytes: (end - start) as u32 };
            let Some(cell) = blocks.add(part, memory, (!is_own).then_some(share)) else {
                if is_own {
                    planned.used.clear();
                }
                break;
            };
            if (start..end) != slot {
                cell.ignore_latency();
            }
            if is_own { &mut planned.used } else { &mut planned.ahead }.push((part, cell));
        }
        // No later read would release the last blocks of a run that has met bytes read before, or has its usual length.
        if pattern.has_filled_gap() || pattern.expected_range() == Some(pattern.runs.current()) {
            self.release(pattern.contiguous.clone(), blocks);
        }
        planned
    }

    fn release_passed(&self, pattern: &ReadPattern, blocks: &mut Blocks) {
        let (run, (first, last)) = (pattern.runs.current(), self.slot_numbers().into_inner());
        let passed = match pattern.runs.is_descending() {
            true => self.slot(last).end + SEQUENTIAL_SLACK..run.end,
            false => run.start..self.slot(first).start.saturating_sub(SEQUENTIAL_SLACK),
        };
        self.release(passed, blocks);
    }

    fn release(&self, range: Range<u64>, blocks: &mut Blocks) {
        let distance = MAX_RELEASE_DISTANCE + self.slot_bytes;
        blocks.release(intersection(
            &range,
            &(self.read.start.saturating_sub(distance)..self.read.end + distance),
        ));
    }
}

#[cfg(test)]
mod tests;
