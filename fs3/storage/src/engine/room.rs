//! Room on the disk: a volume has as much as it needs, and some for the next writes.
//!
//! *More.* Before a group composes new blocks, the disk reserves room for them: within the volume where it was
//! given back before, then behind its end. A disk that has none is full, not broken.
//!
//! *Less.* Between two groups, when somebody has looked at how much is used and found more free than the next writes
//! need ([`Core::usage`]; a server looks with each heartbeat, so nothing is given back and taken again within
//! moments):
//!
//! 1. a checkpoint frees the pages of what was removed, and leaves out the end of the volume if nothing is there;
//! 2. free stretches are punched out of the volume, the last ones first, and its end is cut off. Not before
//!    that checkpoint is durable: opening from an older one looks for blocks there.
//!
//! [`Core::usage`]: super::core::Core::usage

use super::alloc::WORD;
use super::buffer::Payload;
use super::core::{Core, Shared};
use super::disk::{IoKind, is_full};
use super::writer::{Step, Waits, Writer};
use super::{BLOCK_BYTES, Extent};
use firefly_types::lock;
use std::io;
use std::ops::Range;

/// Blocks that are worth the trouble: 1 MiB.
const WORTH: u32 = 256;
/// Free blocks that a checkpoint may need beyond what is counted.
const SPARE_BLOCKS: u32 = 16;

/// Free blocks that only overwrites may take, which give as many back once they are committed: so they go on when the disk is
/// full, and room that `fallocate` has kept can be written. A sixteenth of what is used, 16 MiB at most.
pub(super) fn headroom<B>(shared: &Shared<B>) -> u32 {
    (shared.state.alloc.used() / 16).min(4096)
}

/// Whether so many free blocks are too many. By a good part, so that a volume that has just grown does not shrink.
fn is_excess(free: u32, kept: u32) -> bool {
    free >= kept + kept / 2 + WORTH
}

/// Stretches that are punched at a time, and blocks of each: groups wait for it.
const STRETCHES: usize = 64;
const STRETCH: u32 = 64 << 10;

/// What the disk was asked for.
pub(super) enum RoomAsked {
    /// These blocks, and the fewest that would do.
    More(Extent, u32),
    /// Blocks for a larger log.
    Log(Extent),
    /// To take back what is free; the file has so many blocks then.
    Less(u32),
}

impl<B: Payload> Writer<B> {
    /// Blocks that must stay free so that a checkpoint always succeeds.
    pub(super) fn reserve(&self, shared: &Shared<B>) -> u32 {
        let root: u32 = shared.state.root.iter().map(|e| e.count).sum();
        let log = (self.log.used() / BLOCK_BYTES as u64) as u32;
        shared.state.checkpoint_blocks() + self.group_pages + 2 * root + log + SPARE_BLOCKS
    }

    /// Asks the disk for room if the group needs more than is free: `wanted` blocks, and `pages` of which a
    /// checkpoint writes more.
    pub(super) fn find_room(&mut self, core: &Core<B>, wanted: u64, pages: u64) {
        let mut shared = lock(&core.shared);
        let reserve = u64::from(self.reserve(&shared)) + pages;
        let alloc = &mut shared.state.alloc;
        let have = alloc.blocks();
        if let Some(count) = self.larger_log(core, have) {
            self.step = Step::Growing;
            let extent = Extent { start: have, count };
            return self.ask(IoKind::Reserve(bytes_of(extent)), Waits::Room(RoomAsked::Log(extent)));
        }
        let short = (wanted + reserve).saturating_sub(u64::from(alloc.available()));
        if short == 0 {
            return;
        }
        let short = u32::try_from(short).unwrap_or(u32::MAX);
        let step = core.step(alloc.with_room()).max(short);
        // Within the volume first, behind its end when it has no holes left.
        let extent = alloc.first_away(0, step).unwrap_or_else(|| {
            let end = have.saturating_add(step).min(core.most_blocks()).max(have);
            Extent { start: have, count: end - have }
        });
        if extent.count > 0 {
            self.step = Step::Growing;
            self.ask_for_room(extent, short.min(extent.count));
        } else {
            self.full = true;
        }
    }

    fn ask_for_room(&mut self, extent: Extent, least: u32) {
        self.ask(IoKind::Reserve(bytes_of(extent)), Waits::Room(RoomAsked::More(extent, least)));
    }

    /// Blocks of the next larger log, if a volume of so many should have it: what a checkpoint costs goes
    /// with the volume, and so does the log that must be written before the next one.
    fn larger_log(&self, core: &Core<B>, blocks: u32) -> Option<u32> {
        let most = core.options.log_blocks(core.options.log_bytes);
        let next = (self.log_blocks() * 4).min(most);
        let fits = blocks / 4 >= next && blocks + next <= core.most_blocks();
        (fits && next > self.log_blocks() && self.next_log.is_none() && !self.keeps_log).then_some(next)
    }

    /// The disk has answered.
    pub(super) fn room_changed(&mut self, core: &Core<B>, asked: RoomAsked, result: io::Result<()>) {
        match (asked, result) {
            (RoomAsked::More(extent, _), Ok(())) => lock(&core.shared).state.has_room(extent),
            (RoomAsked::More(extent, least), Err(error)) if is_full(&error) => {
                // The step is for comfort: a disk with less room is used up all the same.
                let is_within = extent.start < lock(&core.shared).state.alloc.blocks();
                let unit = if is_within { WORD } else { 1 };
                let count = (extent.count / 2).max(least).next_multiple_of(unit);
                match count < extent.count {
                    true => self.ask_for_room(Extent { count, ..extent }, least),
                    false => self.full = true,
                }
            }
            (RoomAsked::Log(extent), Ok(())) => {
                let mut shared = lock(&core.shared);
                shared.state.has_room(extent);
                assert!(shared.state.alloc.mark(extent), "nobody has been given new blocks yet");
                self.next_log = Some(extent);
            }
            (RoomAsked::Log(_), Err(error)) if is_full(&error) => self.keeps_log = true,
            (RoomAsked::More(extent, _) | RoomAsked::Log(extent), Err(error)) => {
                core.end(&format!(
                    "cannot allocate disk space for {} blocks of the volume: {error}",
                    extent.count
                ));
            }
            (RoomAsked::Less(blocks), result) => {
                if let Err(error) = result {
                    // No harm: the room is taken, and is used when it is needed.
                    tracing::warn!(target_id = %core.header.target, %error, "cannot return free space to the file system");
                }
                lock(&core.shared).state.file_blocks = blocks;
            }
        }
    }

    /// Free blocks that keep their room: what checkpoints may need, and a step for the next writes or overwrites.
    fn kept_free(&self, core: &Core<B>, shared: &Shared<B>) -> u32 {
        self.reserve(shared) + core.step(shared.state.alloc.used()).max(headroom(shared))
    }

    /// Blocks at the end of the volume that the next checkpoint can do without.
    pub(super) fn free_end(&self, shared: &mut Shared<B>) -> u32 {
        let reserve = self.reserve(shared) + headroom(shared);
        let alloc = &mut shared.state.alloc;
        let spare = alloc.available().saturating_sub(reserve);
        alloc.free_end(spare)
    }

    fn wants_checkpoint(&self, shared: &mut Shared<B>) -> bool {
        let later: u32 = shared.state.later.iter().map(|e| e.count).sum();
        later >= WORTH || self.free_end(shared) >= WORTH
    }

    /// Whether there is something to give back.
    pub(super) fn has_excess(&self, core: &Core<B>, shared: &mut Shared<B>) -> bool {
        let kept = self.kept_free(core, shared);
        let state = &mut shared.state;
        state.file_blocks > state.alloc.blocks()
            || state.unpunched.is_some()
            || state.alloc.is_loose() && is_excess(state.alloc.available(), kept)
            || self.wants_checkpoint(shared)
    }

    /// Begins to give room back if that was asked for. False if there is nothing to do.
    pub(super) fn shrink(&mut self, core: &Core<B>) -> bool {
        let mut shared = lock(&core.shared);
        if self.checkpoint.is_some() || !std::mem::take(&mut shared.shrinks) {
            return false;
        }
        if self.wants_checkpoint(&mut shared) {
            // Its pages would hold on to the end of the volume.
            shared.state.alloc.rewind();
            drop(shared);
            return self.begin_checkpoint(core);
        }
        let kept = self.kept_free(core, &shared);
        let state = &mut shared.state;
        let is_excess = is_excess(state.alloc.available(), kept);
        let mut parts = if is_excess { state.alloc.give_away(kept) } else { Vec::new() };
        while parts.len() < STRETCHES
            && let Some(from) = state.unpunched
        {
            let next = state.alloc.first_away(from, STRETCH);
            state.unpunched = next.map(|extent| extent.start + extent.count);
            parts.extend(next);
        }
        let end = state.alloc.blocks();
        if parts.is_empty() && state.file_blocks <= end {
            return false;
        }
        drop(shared);
        self.step = Step::Shrinking;
        let parts = parts.into_iter().map(bytes_of).collect();
        self.ask(
            IoKind::Shrink(parts, u64::from(end) * BLOCK_BYTES as u64),
            Waits::Room(RoomAsked::Less(end)),
        );
        true
    }
}

/// Where blocks lie in the volume.
pub(super) fn bytes_of(extent: Extent) -> Range<u64> {
    let at = |block: u32| u64::from(block) * BLOCK_BYTES as u64;
    at(extent.start)..at(extent.start) + at(extent.count)
}
