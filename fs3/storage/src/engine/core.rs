//! The engine as a value: operations and disk completions in, disk requests and results out.

use super::alloc::PAGE_BLOCKS;
use super::buffer::Payload;
use super::cache::{CacheBudget, LeafCache};
use super::disk::{Completion, Disk, Io, is_full};
use super::format::{FormatError, Header, LogRecord};
use super::index::DIRTY;
use super::plan::WriteOp;
use super::read::ReadPlan;
use super::state::State;
use super::writer::Writer;
use super::{BLOCK_BYTES, Extent};
use firefly_types::bugs::Injected;
use firefly_types::{ChunkId, ErrorKind, lock};
use fs3_core::target::{RecordPage, Update, WriteError};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Chunks that one log record removes at most: bounds the leaves that must be in memory for it.
const REMOVE_STEP: usize = 64;
/// Blocks by which a small volume grows: 1 MiB. An emptied volume keeps up to 2.5 steps, and a disk can have 100.
const LEAST_STEP: u32 = 256;

/// Why the engine could not do something.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The disk said no. The target is lost until it is opened again.
    #[error("disk error: {0}")]
    Io(#[from] io::Error),
    /// A block is not what its pointer says. Another replica has it.
    #[error("block {index} of chunk {chunk} (block {block} of the volume) fails its checksum")]
    Corrupt {
        /// Which chunk.
        chunk: ChunkId,
        /// Which block of the chunk.
        index: u32,
        /// Which block of the volume.
        block: u32,
    },
    /// A part of a chunk's map is not what its pointer says: nothing tells where the blocks are.
    #[error("the map of chunk {chunk} fails its checksum (leaf {leaf}, block {block} of the volume)")]
    CorruptMap {
        /// Which chunk.
        chunk: ChunkId,
        /// Which part of its map: 1 MiB of the chunk each.
        leaf: u32,
        /// Which block of the volume.
        block: u32,
    },
    /// What lies on the volume is not what it should be.
    #[error("the target's volume cannot be used: {0}")]
    Format(#[from] FormatError),
    /// The volume belongs to something else.
    #[error("the volume belongs to {found}, not to {wanted}: check the configuration")]
    Foreign {
        /// What the superblock says.
        found: String,
        /// What was asked for.
        wanted: String,
    },
    /// The disk's sectors are larger than when the volume was made.
    #[error(
        "the volume was created on a disk with {made}-byte sectors and is now on one with {found}-byte \
         sectors, so a torn write could destroy acknowledged data; copy it to a disk with the original \
         sector size, or remove the directory to resync the target from its chain"
    )]
    Sector {
        /// When it was made, bytes.
        made: u32,
        /// Now, bytes.
        found: u32,
    },
    /// An earlier write or flush failed.
    #[error("the target is out of service: {0}")]
    Failed(String),
}

impl EngineError {
    /// Whether what lies on the volume is ours and cannot be used any more: to a target that the
    /// chain can fill again it is worth nothing.
    pub fn is_worthless(&self) -> bool {
        match self {
            Self::Corrupt { .. } | Self::CorruptMap { .. } | Self::Sector { .. } => true,
            Self::Format(error) => !matches!(error, FormatError::TooNew { .. }),
            Self::Io(_) | Self::Foreign { .. } | Self::Failed(_) => false,
        }
    }

    /// Whether more room on the disk would help.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io(error) if is_full(error))
    }

    /// What a caller can do about it.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Corrupt { .. } | Self::CorruptMap { .. } | Self::Format(FormatError::Damaged(_)) => {
                ErrorKind::Corrupt
            }
            Self::Format(_) | Self::Sector { .. } => ErrorKind::Unsupported,
            Self::Foreign { .. } => ErrorKind::InvalidArgument,
            Self::Io(_) | Self::Failed(_) => ErrorKind::Unavailable,
        }
    }
}

/// Planted bugs, so that tests can prove that they would see them. Never set in a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plant {
    /// A block's checksum stands beside the block instead of in its parent, so what a lost or
    /// misdirected write left behind vouches for itself.
    ChecksumBesideBlock,
    /// A group is acknowledged without a flush.
    SkipSync,
    /// The last frame of the log is believed without a look at its data.
    BelieveTail,
    /// A damaged frame ends the log even if there are later ones.
    IgnoreLaterFrames,
    /// Pages of the last checkpoint are reused before the next one is durable.
    ReusePages,
    /// Blocks are reused before the record that frees them is durable.
    ReuseUnrecorded,
    /// Blocks are reused while reads that began before hold them.
    ReuseUnderReads,
    /// The superblock is written without waiting for the pages that it leads to.
    SuperblockFirst,
    /// Log space is reused before the checkpoint that frees it is durable.
    ForgetLogEarly,
    /// A checkpoint stores blocks as used that nothing leads to.
    LeakLeaving,
    /// Location hints are off by one block, and reads do not compare them with the leaf.
    WrongHints,
}

/// Sizes.
#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// Most bytes of the volume. Default: no limit but the disk's.
    pub capacity_bytes: u64,
    /// The volume grows by a quarter, and by this at most: few, large extents of the file system, and not
    /// much more than it needs.
    pub grow_bytes: u64,
    /// The log of a large volume. A checkpoint begins when half of it is used, so this bounds recovery to a
    /// few seconds; the larger, the more updates share a page of a checkpoint.
    pub log_bytes: u64,
    /// The log of a new volume: eight times the largest frame, that of a chunk of 64 MiB, and more. It moves to
    /// a larger place when that is a quarter of the volume.
    pub first_log_bytes: u64,
    /// Memory for leaves of block maps. A leaf is about 1 KiB for a MiB that was written at once, and
    /// up to 5 KiB for one overwritten at random. A checkpoint begins when half of it has changed.
    /// The targets of a server share a larger cache for unchanged leaves.
    pub cache_bytes: usize,
    /// Payload that one group takes at most: bounds the latency that its flush adds.
    pub group_bytes: usize,
    /// For negative controls.
    pub plant: Injected<Plant>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            capacity_bytes: u64::MAX,
            grow_bytes: 256 << 20,
            log_bytes: 32 << 20,
            first_log_bytes: 4 << 20,
            cache_bytes: 64 << 20,
            group_bytes: 32 << 20,
            plant: Injected::NONE,
        }
    }
}

impl EngineOptions {
    /// Blocks of a log of so many bytes. A small volume is not given to its log.
    pub(super) fn log_blocks(&self, bytes: u64) -> u32 {
        let bytes = bytes.min(self.capacity_bytes / 8);
        u32::try_from((bytes / BLOCK_BYTES as u64).max(4)).unwrap_or(u32::MAX >> 8)
    }
}

/// Room.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Bytes in blocks that hold something: data, maps, tables; not the log.
    pub used_bytes: u64,
    /// Bytes that blocks could hold.
    pub capacity_bytes: u64,
    /// A power cut empties the disk.
    pub is_volatile: bool,
    /// Bytes that the disk has for this volume and others.
    pub disk_free_bytes: u64,
    /// Which disk, see [`Disk::id`].
    pub disk_id: u64,
}

/// The end of something that was submitted.
#[derive(Debug)]
pub enum Done<B> {
    /// A write is durable, or had no effect.
    Written {
        /// Which chunk.
        chunk: ChunkId,
        /// As submitted.
        id: u64,
        /// The chunk's next state.
        result: Result<fs3_core::target::Meta, WriteError>,
    },
    /// A block that the write builds on is corrupt: repair it and submit the write again.
    Corrupt {
        /// As submitted.
        id: u64,
        /// As submitted.
        base: u64,
        /// As submitted.
        version: u64,
        /// As submitted.
        update: Update<B>,
        /// As submitted.
        at_once: bool,
        /// Which block of the chunk.
        index: u32,
    },
    /// A flush is durable, or the disk failed.
    Flushed {
        /// As submitted.
        id: u64,
        /// Durable.
        ok: bool,
    },
}

/// What waits for a group.
pub(super) enum Op<B> {
    Write(WriteOp<B>),
    /// Took effect in memory already; the blocks are free once the record is durable.
    Record(LogRecord, Vec<Extent>),
    Remove(Vec<ChunkId>),
    Flush {
        id: u64,
        page: RecordPage,
    },
    /// The last one.
    Close,
}

/// Whose requests the disk has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outstanding {
    Group,
    GroupAndCheckpoint,
    Checkpoint,
}

pub(super) struct Shared<B> {
    pub(super) state: State,
    pub(super) queue: VecDeque<Op<B>>,
    pub(super) failed: Option<String>,
    /// It failed because of what lies on the volume, not because of the disk.
    pub(super) damaged: bool,
    /// More is free than is needed: the next pause between groups is for giving it back.
    pub(super) shrinks: bool,
    /// Free blocks on the disk at the last usage check.
    pub(super) disk_free: u32,
    /// See [`Core::log_position`].
    pub(super) log_position: u64,
}

impl<B> Shared<B> {
    pub(super) fn new(state: State) -> Self {
        Self {
            state,
            queue: VecDeque::new(),
            failed: None,
            damaged: false,
            shrinks: false,
            disk_free: u32::MAX,
            log_position: 1,
        }
    }
}

/// The chunks of one target, without a disk: whoever drives it carries out what [`Core::poll`]
/// returns, in any order, and says so with [`Core::complete`].
pub struct Core<B> {
    pub(super) header: Header,
    pub(super) options: EngineOptions,
    /// What readers and submitters see; held for moments.
    pub(super) shared: Mutex<Shared<B>>,
    /// The group and the checkpoint that run; held by the one who drives.
    pub(super) writer: Mutex<Writer<B>>,
}

impl<B: Payload> Core<B> {
    /// Queues a write for the next group.
    pub fn write(&self, id: u64, base: u64, version: u64, update: Update<B>, at_once: bool) {
        lock(&self.shared).queue.push_back(Op::Write(WriteOp { id, base, version, update, at_once }));
    }

    /// The pending version is what readers get from now on; the record follows with the next group.
    pub fn commit(&self, chunk: ChunkId, version: u64) {
        let mut shared = lock(&self.shared);
        let freed = shared.state.commit(chunk, version);
        self.queue_record(&mut shared, LogRecord::Commit { chunk, version }, freed);
    }

    /// The pending version is forgotten; the record follows with the next group.
    pub fn drop_pending(&self, chunk: ChunkId, version: u64) {
        let mut shared = lock(&self.shared);
        let freed = shared.state.drop_pending(chunk, version);
        self.queue_record(&mut shared, LogRecord::Drop { chunk, version }, freed);
    }

    fn queue_record(&self, shared: &mut Shared<B>, record: LogRecord, mut freed: Vec<Extent>) {
        if self.options.plant.is(Plant::ReuseUnrecorded) {
            shared.state.alloc.retire(std::mem::take(&mut freed));
        }
        shared.queue.push_back(Op::Record(record, freed));
    }

    /// Queues removals and records for the next groups.
    pub fn flush(&self, id: u64, remove: Vec<ChunkId>, page: RecordPage) {
        let mut shared = lock(&self.shared);
        for part in remove.chunks(REMOVE_STEP) {
            shared.queue.push_back(Op::Remove(part.to_vec()));
        }
        shared.queue.push_back(Op::Flush { id, page });
    }

    /// Whether something waits for the disk.
    pub fn has_work(&self) -> bool {
        let queued = {
            let shared = lock(&self.shared);
            !shared.queue.is_empty() && shared.failed.is_none()
        };
        queued || lock(&self.writer).is_busy()
    }

    /// Whether somebody waits for what is queued: records of commits alone are no reason to hurry.
    pub fn is_urgent(&self) -> bool {
        let shared = lock(&self.shared);
        shared.queue.iter().any(|op| !matches!(op, Op::Record(..)))
    }

    /// What the disk should do now. Group and checkpoint go on as completions come in. With
    /// `eager`, records that nobody waits for begin a group too.
    pub fn poll(&self, eager: bool) -> Vec<Io> {
        lock(&self.writer).poll(self, eager)
    }

    /// Takes in what the disk did.
    pub fn complete(&self, completion: Completion) {
        lock(&self.writer).complete(self, completion);
    }

    /// Whose requests the disk has.
    pub(super) fn outstanding(&self) -> Outstanding {
        lock(&self.writer).outstanding()
    }

    /// What has ended since this was asked last.
    pub fn take_done(&self) -> Vec<Done<B>> {
        lock(&self.writer).take_done()
    }

    /// Drives the engine until nothing is left to do, each request at once and in order.
    pub fn run<D: Disk + ?Sized>(&self, disk: &D) -> Vec<Done<B>> {
        self.run_in_order(disk, |_| 0)
    }

    /// As [`Core::run`], but `choose(n)` says which of n requests the disk carries out next.
    pub fn run_in_order<D: Disk + ?Sized>(
        &self,
        disk: &D,
        mut choose: impl FnMut(usize) -> usize,
    ) -> Vec<Done<B>> {
        let mut waiting = VecDeque::new();
        loop {
            waiting.extend(self.poll(true));
            let next = if waiting.is_empty() { None } else { waiting.remove(choose(waiting.len())) };
            match next {
                Some(io) => self.complete(io.perform(disk)),
                None => return self.take_done(),
            }
        }
    }

    /// Takes hold of a part of a chunk's committed or pending version for reading.
    pub fn plan_read(&self, id: ChunkId, pending: bool, range: Range<u32>) -> Option<ReadPlan> {
        self.planner().plan(id, pending, range)
    }

    /// Makes the leaf cache draw on a budget that other targets share, instead of [`EngineOptions::cache_bytes`].
    pub(crate) fn share_cache(&self, budget: Arc<CacheBudget>) {
        lock(&self.shared).state.cache = LeafCache::new(budget);
    }

    /// Evicts leaves if other targets need their share of the budget.
    pub(crate) fn trim_cache(&self) {
        lock(&self.shared).state.cache.trim();
    }

    /// Whether blocks vouch for themselves: a planted bug.
    pub(super) fn believes(&self) -> bool {
        self.options.plant.is(Plant::ChecksumBesideBlock)
    }

    /// Small requests of groups use this memory.
    pub(super) fn use_arena(&self, arena: Arc<super::buffer::Arena>) {
        lock(&self.writer).spare.arena = Some(arena);
    }

    pub(super) fn free_spare_buffers(&self) {
        lock(&self.writer).spare.clear();
    }

    /// Room used and left on `disk`. Free room that is not needed goes back to the disk after this.
    pub fn usage<D: Disk + ?Sized>(&self, disk: &D) -> Usage {
        self.usage_with(disk, disk.free_bytes())
    }

    /// As [`Self::usage`], given the disk's free bytes.
    pub(super) fn usage_with<D: Disk + ?Sized>(&self, disk: &D, free: u64) -> Usage {
        let writer = lock(&self.writer);
        let log = writer.log_blocks() + writer.next_log.map_or(0, |next| next.count);
        let mut shared = lock(&self.shared);
        let block = BLOCK_BYTES as u64;
        // What was removed last is free once nobody reads it any more: no write may come to notice.
        shared.state.alloc.reclaim();
        shared.disk_free = u32::try_from(free / block).unwrap_or(u32::MAX);
        shared.shrinks = shared.failed.is_none() && writer.has_excess(self, &mut shared);
        // New data cannot use the blocks that are kept for checkpoints and overwrites, so `df` must not show them as free.
        let kept = u64::from(writer.reserve(&shared)) + u64::from(super::space::headroom(&shared));
        let alloc = &shared.state.alloc;
        let used_bytes = u64::from(alloc.used().saturating_sub(log + 2)) * block;
        Usage {
            used_bytes,
            capacity_bytes: (u64::from(alloc.with_room()) * block)
                .saturating_add(free)
                .min(self.options.capacity_bytes)
                .min(u64::from(DIRTY) * block)
                .saturating_sub((u64::from(log + 2) + kept) * block)
                .max(used_bytes),
            is_volatile: disk.is_volatile(),
            disk_free_bytes: free,
            disk_id: disk.id(),
        }
    }

    /// The number after that of the last durable log frame, not counting the frame that this opening wrote. It never
    /// decreases unless the volume loses writes.
    pub fn log_position(&self) -> u64 {
        lock(&self.shared).log_position
    }

    /// Whether the next pause between groups is for giving room back.
    pub fn shrinks(&self) -> bool {
        lock(&self.shared).shrinks
    }

    /// Blocks by which a volume with so many grows, on a disk with `disk_free` free blocks.
    pub(super) fn step(&self, blocks: u32, disk_free: u32) -> u32 {
        let most = u32::try_from(self.options.grow_bytes / BLOCK_BYTES as u64).unwrap_or(u32::MAX);
        (blocks / 4).clamp(most.min(LEAST_STEP), most).min(super::space::max_step(disk_free))
    }

    /// Asks for a last record behind everything, so that the log's end is not taken for a torn one.
    pub fn close(&self) {
        lock(&self.shared).queue.push_back(Op::Close);
    }

    /// Nothing is written or read from now on, for this reason unless there is one already.
    pub fn end(&self, reason: &str) {
        lock(&self.shared).failed.get_or_insert_with(|| reason.to_owned());
    }

    /// As [`Core::end`], because the volume's own tables are damaged.
    pub fn end_damaged(&self, reason: &str) {
        lock(&self.shared).damaged = true;
        self.end(reason);
    }

    /// Whether what lies on the volume is at fault for a failure, and not the disk.
    pub fn is_damaged(&self) -> bool {
        lock(&self.shared).damaged
    }

    /// Why nothing works any more, if so.
    pub fn failed(&self) -> Option<String> {
        lock(&self.shared).failed.clone()
    }

    /// Number of committed chunks.
    pub fn chunks(&self) -> usize {
        lock(&self.shared).state.index.chunks()
    }

    /// Blocks that the volume may have.
    pub(super) fn most_blocks(&self) -> u32 {
        let most = self.options.capacity_bytes / BLOCK_BYTES as u64;
        // Whole pages of the bitmap below the reserved numbers.
        u32::try_from(most).unwrap_or(u32::MAX).min(DIRTY / PAGE_BLOCKS * PAGE_BLOCKS)
    }
}
