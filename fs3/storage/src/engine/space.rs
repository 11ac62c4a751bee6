//! Disk space management. A volume allocates the space that it needs, plus some for the next writes.
//!
//! *Growing.* Before a group writes new blocks, their space is reserved on the disk: first in holes within
//! the volume, then past its end. A disk without space is full, not broken.
//!
//! *Shrinking.* This happens between two groups, after a usage check ([`Core::usage`]) has found more free
//! space than the next writes need. A server checks with each heartbeat, so space is not released and
//! reallocated within moments.
//!
//! 1. A checkpoint frees the pages of removed chunks, and drops the end of the volume if it is unused.
//! 2. Free extents are punched out of the volume, last first, and its end is truncated. This waits until the
//!    checkpoint is durable, because recovery from an older one reads those blocks.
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

/// The smallest amount worth releasing: 1 MiB.
const MIN_RELEASE_BLOCKS: u32 = 256;
/// Free blocks that a checkpoint may need beyond what is counted.
const SPARE_BLOCKS: u32 = 16;

/// Free blocks that only overwrites may use, since they free as many once they commit. Overwrites therefore
/// continue on a full disk, and space from `fallocate` stays writable. A sixteenth of the used space, at most
/// 16 MiB.
pub(super) fn headroom<B>(shared: &Shared<B>) -> u32 {
    (shared.state.alloc.used() / 16).min(4096)
}

/// The largest growth step. Volumes share their disk, and what one has allocated ahead is lost to the others when the disk
/// fills up.
pub(super) fn max_step(disk_free: u32) -> u32 {
    (disk_free / 32).max(MIN_RELEASE_BLOCKS)
}

/// The largest log, in blocks. Large logs of many volumes would take much of a small disk.
fn max_log(disk_free: u32) -> u32 {
    (disk_free / 256).max(1024)
}

/// Whether there are too many free blocks. The margin keeps a volume that has just grown from shrinking.
fn is_excess(free: u32, kept: u32) -> bool {
    free >= kept + kept / 2 + MIN_RELEASE_BLOCKS
}

/// Limits on the extents punched at a time and on the blocks of each, because groups wait for the punch.
const MAX_PUNCH_EXTENTS: usize = 64;
const MAX_PUNCH_BLOCKS: u32 = 64 << 10;

/// A pending request to the disk.
pub(super) enum SpaceRequest {
    /// Allocate these blocks, or at least this many.
    Grow(Extent, u32),
    /// Allocate blocks for a larger log.
    Log(Extent),
    /// Release free space. The file then has this many blocks.
    Shrink(u32),
}

impl<B: Payload> Writer<B> {
    /// Blocks that must stay free so that a checkpoint always succeeds.
    pub(super) fn reserve(&self, shared: &Shared<B>) -> u32 {
        let root: u32 = shared.state.root.iter().map(|e| e.count).sum();
        let log = (self.log.used() / BLOCK_BYTES as u64) as u32;
        shared.state.checkpoint_blocks() + self.group_pages + 2 * root + log + SPARE_BLOCKS
    }

    /// Allocates disk space if the group needs more than is free: `wanted` blocks, and `pages` more for the
    /// next checkpoint.
    pub(super) fn ensure_space(&mut self, core: &Core<B>, wanted: u64, pages: u64) {
        let mut shared = lock(&core.shared);
        let reserve = u64::from(self.reserve(&shared)) + pages;
        let disk_free = shared.disk_free;
        let alloc = &mut shared.state.alloc;
        let have = alloc.blocks();
        if let Some(count) = self.larger_log(core, have).filter(|count| *count <= max_log(disk_free)) {
            self.step = Step::Growing;
            let extent = Extent { start: have, count };
            return self.ask(IoKind::Reserve(bytes_of(extent)), Waits::Room(SpaceRequest::Log(extent)));
        }
        let short = (wanted + reserve).saturating_sub(u64::from(alloc.available()));
        if short == 0 {
            return;
        }
        let short = u32::try_from(short).unwrap_or(u32::MAX);
        let step = core.step(alloc.with_room(), disk_free).max(short);
        // Fill holes within the volume first, and extend it when there are none.
        let extent = alloc.first_away(0, step).unwrap_or_else(|| {
            let end = have.saturating_add(step).min(core.most_blocks()).max(have);
            Extent { start: have, count: end - have }
        });
        if extent.count > 0 {
            self.step = Step::Growing;
            self.request_space(extent, short.min(extent.count));
        } else {
            self.full = true;
        }
    }

    fn request_space(&mut self, extent: Extent, min_blocks: u32) {
        self.ask(IoKind::Reserve(bytes_of(extent)), Waits::Room(SpaceRequest::Grow(extent, min_blocks)));
    }

    /// The size in blocks of the next larger log, if a volume of this size should have it. The cost of a
    /// checkpoint grows with the volume, so the log between checkpoints grows too.
    fn larger_log(&self, core: &Core<B>, blocks: u32) -> Option<u32> {
        let max_blocks = core.options.log_blocks(core.options.log_bytes);
        let next = (self.log_blocks() * 4).min(max_blocks);
        let fits = blocks / 4 >= next && blocks + next <= core.most_blocks();
        (fits && next > self.log_blocks() && self.next_log.is_none() && !self.keeps_log).then_some(next)
    }

    /// Handles the completion of a request to the disk.
    pub(super) fn space_changed(&mut self, core: &Core<B>, request: SpaceRequest, result: io::Result<()>) {
        match (request, result) {
            (SpaceRequest::Grow(extent, _), Ok(())) => lock(&core.shared).state.has_room(extent),
            (SpaceRequest::Grow(extent, min_blocks), Err(error)) if is_full(&error) => {
                // The growth step is only an optimisation, so retry with less to use up the disk.
                let is_within = extent.start < lock(&core.shared).state.alloc.blocks();
                let unit = if is_within { WORD } else { 1 };
                let count = (extent.count / 2).max(min_blocks).next_multiple_of(unit);
                match count < extent.count {
                    true => self.request_space(Extent { count, ..extent }, min_blocks),
                    false => self.full = true,
                }
            }
            (SpaceRequest::Log(extent), Ok(())) => {
                let mut shared = lock(&core.shared);
                shared.state.has_room(extent);
                assert!(shared.state.alloc.mark(extent), "the new blocks are still unallocated");
                self.next_log = Some(extent);
            }
            (SpaceRequest::Log(_), Err(error)) if is_full(&error) => self.keeps_log = true,
            (SpaceRequest::Grow(extent, _) | SpaceRequest::Log(extent), Err(error)) => {
                core.end(&format!(
                    "cannot allocate disk space for {} blocks of the volume: {error}",
                    extent.count
                ));
            }
            (SpaceRequest::Shrink(blocks), result) => {
                if let Err(error) = result {
                    // Harmless: the space stays allocated and is used when needed.
                    tracing::warn!(target_id = %core.header.target, %error, "cannot return free space to the file system");
                }
                lock(&core.shared).state.file_blocks = blocks;
            }
        }
    }

    /// Free blocks that stay allocated: the checkpoint reserve, and one growth step for the next writes or
    /// overwrites.
    fn kept_free(&self, core: &Core<B>, shared: &Shared<B>) -> u32 {
        self.reserve(shared) + core.step(shared.state.alloc.used(), shared.disk_free).max(headroom(shared))
    }

    /// Blocks at the end of the volume that the next checkpoint can drop.
    pub(super) fn free_end(&self, shared: &mut Shared<B>) -> u32 {
        let reserve = self.reserve(shared) + headroom(shared);
        let alloc = &mut shared.state.alloc;
        let spare = alloc.available().saturating_sub(reserve);
        alloc.free_end(spare)
    }

    fn wants_checkpoint(&self, shared: &mut Shared<B>) -> bool {
        let later: u32 = shared.state.later.iter().map(|e| e.count).sum();
        later >= MIN_RELEASE_BLOCKS || self.free_end(shared) >= MIN_RELEASE_BLOCKS
    }

    /// Whether there is space to release.
    pub(super) fn has_excess(&self, core: &Core<B>, shared: &mut Shared<B>) -> bool {
        let kept = self.kept_free(core, shared);
        let state = &mut shared.state;
        state.file_blocks > state.alloc.blocks()
            || state.unpunched.is_some()
            || state.alloc.is_loose() && is_excess(state.alloc.available(), kept)
            || self.wants_checkpoint(shared)
    }

    /// Starts releasing space if that was requested. Returns false if there is nothing to do.
    pub(super) fn shrink(&mut self, core: &Core<B>) -> bool {
        let mut shared = lock(&core.shared);
        if self.checkpoint.is_some() || !std::mem::take(&mut shared.shrinks) {
            return false;
        }
        if self.wants_checkpoint(&mut shared) {
            // Otherwise the checkpoint's pages would pin the end of the volume.
            shared.state.alloc.rewind();
            drop(shared);
            return self.begin_checkpoint(core);
        }
        let kept = self.kept_free(core, &shared);
        let state = &mut shared.state;
        let is_excess = is_excess(state.alloc.available(), kept);
        let mut parts = if is_excess { state.alloc.give_away(kept) } else { Vec::new() };
        while parts.len() < MAX_PUNCH_EXTENTS
            && let Some(from) = state.unpunched
        {
            let next = state.alloc.first_away(from, MAX_PUNCH_BLOCKS);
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
            Waits::Room(SpaceRequest::Shrink(end)),
        );
        true
    }
}

/// The byte range of an extent in the volume.
pub(super) fn bytes_of(extent: Extent) -> Range<u64> {
    let at = |block: u32| u64::from(block) * BLOCK_BYTES as u64;
    at(extent.start)..at(extent.start) + at(extent.count)
}
