//! Client state of an open file: cached attributes, dirty attributes, the write buffer and
//! read-ahead.

use crate::FsError;
use crate::blocks::Blocks;
use crate::chunkio::Update;
use crate::clock;
use crate::coding::codings_of;
use crate::data::torn_reads::ActiveReads;
use crate::delegation::fence::Fenced;
use crate::delegation::new_file::Lifecycle;
use crate::extents::Extents;
use crate::lease::{Lease, RequestStamp};
use crate::sparse::missing::{Filled, hole_map};
use firefly_proto::meta::{Chunks, Inode, Small, Time};
use firefly_proto::storage::UpdateKind;
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, Generation, Nanos};
use fs3_chunks::tickets::TicketHolder;
use fs3_core::coding::Codings;
use fs3_core::layout::{Layout, Piece};
use fs3_core::shares::{Data, Shares, Span};
use fs3_core::sparse::{ByteRanges, HoleMap};
use fs3_core::target::payload_crc;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Limit on shared data that are copied ahead of a sequential writer.
const MAX_COPY_AHEAD_BYTES: u32 = 16 << 20;

pub(crate) struct State {
    pub(crate) attr: Inode,
    pub(crate) layout: Arc<Layout>,
    /// Chunks that are shared with other files. All others belong to `attr.data_id`.
    pub(crate) shares: Arc<Shares>,
    /// How often shared data have become the file's own. Each time adds one to its truncate version.
    pub(crate) adoptions: u64,
    /// Whether other clients had the file open for writing when this one last asked to write.
    pub(crate) has_other_writers: bool,
    /// The placement of the erasure-coded shares.
    pub(crate) codings: Arc<Codings>,
    /// Decoded from `attr`.
    pub(crate) hole_map: HoleMap,
    pub(crate) filled: Filled,
    pub(crate) lease: Lease,
    pub(crate) tickets: TicketHolder,
    pub(crate) lifecycle: Lifecycle,
    /// The journal's steps before this position must commit before the file's writes, which may depend on them.
    pub(super) barrier: u64,
    /// The sessions whose writes wait for the barrier.
    pub(super) barrier_writers: Vec<Fenced>,
    /// The committed inline data, and their inode version.
    inline_data: Option<(u64, Arc<[u8]>)>,
    /// Writes go to the chains, even if none of them is committed yet.
    pub(crate) goes_to_chains: bool,
    /// The end of the data on storage, if it is past the committed size.
    stored_end: Option<u64>,
    /// A size that the file had at a moment whose writes are all durable.
    durable_length: u64,
    /// The first and the last size from which the file grew by a hole, through a write or an
    /// extension. The file never had a size inside such a hole.
    holes: Option<(u64, u64)>,
    /// Offset of a failed write past the committed size. Later bytes do not count until the program
    /// has seen the error and writes again.
    pub(crate) failed_from: Option<u64>,
    /// Storage may have bytes past the committed size that are not part of the file.
    has_stale_tail: bool,
    /// A modification time that is not committed yet.
    pub(super) dirty_mtime: Option<Time>,
    /// The change time of the last write. It is committed along with `dirty_mtime`.
    write_time: Option<Time>,
    /// Incremented when the dirty attributes change, to detect a change during a commit.
    pub(super) dirty_serial: u64,
    /// The number of commits started, and the number of the last successful one.
    pub(crate) commits: (u64, u64),
    /// Incremented when the file is truncated or replaced. Writes from an earlier epoch do not
    /// affect the size.
    pub(crate) truncate_epoch: u64,
    pub(super) chunks: BTreeMap<u32, ChunkBuffer>,
    /// The last background write error and the error count, so that each handle reports each error
    /// once.
    pub(crate) error: Option<(u64, FsError)>,
    pub(crate) blocks: Blocks,
    pub(crate) reads: ActiveReads,
    /// When a write last extended the file past the size that this client knew.
    grown: Nanos,
    /// The chunk after the last copy-on-write range, and how many chunks were copied ahead.
    copied: (u32, u32),
    /// The size up to which quota is reserved, if a quota limits the file.
    pub(super) reserved_length: u64,
}

/// A snapshot of the file's uncommitted attributes and inline data.
#[derive(Clone)]
pub(crate) struct DirtyAttrs {
    /// The complete inline data.
    pub(crate) small: Option<Arc<[u8]>>,
    pub(crate) length: Option<u64>,
    pub(crate) mtime: Option<Time>,
    /// What `stat` shows. The commit must not change it.
    pub(crate) ctime: Option<Time>,
    pub(crate) truncate_version: u64,
    pub(crate) tail: bool,
    pub(crate) filled: ByteRanges,
    /// [`Filled::serial`], if some of `filled` is not reported yet.
    pub(crate) filled_serial: Option<u64>,
    pub(crate) serial: u64,
    pub(crate) truncate_epoch: u64,
}

impl DirtyAttrs {
    pub(crate) fn is_empty(&self) -> bool {
        self.small.is_none()
            && self.length.is_none()
            && self.mtime.is_none()
            && !self.tail
            && self.filled_serial.is_none()
    }

    pub(crate) fn small(&self) -> Option<Small> {
        self.small.as_ref().map(|data| Small { data: data.to_vec(), crc32c: payload_crc(data) })
    }
}

#[derive(Default)]
pub(super) struct ChunkBuffer {
    pub(crate) dirty: Extents,
    pub(crate) inflight: Option<Arc<Extents>>,
    pub(crate) started: u64,
    pub(crate) completed: u64,
}

/// Buffered writes that overlap a read: the position in the read, and the bytes.
pub(crate) type Patches = Vec<(usize, Vec<u8>)>;

pub(crate) fn layout_of(attr: &Inode) -> Result<Layout, FsError> {
    let layout = attr.layout.as_ref().ok_or_else(|| {
        FsError::invalid(
            ErrorKind::InvalidArgument,
            format!("cannot read or write inode {}: it is not a regular file", attr.inode_id),
        )
    })?;
    Ok(Layout::new(layout.chunk_bytes, layout.chains.iter().copied().map(ChainId).collect())?)
}

pub(crate) fn shares_of(attr: &Inode) -> Result<Shares, FsError> {
    let shares = attr.shares.iter().map(|share| fs3_core::shares::Share {
        span: (share.first, share.last),
        data: (DataId(share.data_id), Generation(share.generation)),
    });
    Shares::new(shares.collect()).ok_or_else(|| {
        FsError::protocol(&format!("inode {}", attr.inode_id), "invalid list of shared extents")
    })
}

impl State {
    pub(crate) fn new(attr: &Inode, mut tickets: TicketHolder) -> Result<Self, FsError> {
        tickets.add(&attr.tickets);
        let shares = shares_of(attr)?;
        let mut state = Self {
            attr: Inode { small: None, ..attr.clone() },
            layout: layout_of(attr)?.into(),
            codings: codings_of(attr, &shares)?.into(),
            shares: shares.into(),
            adoptions: 0,
            has_other_writers: false,
            hole_map: hole_map(attr),
            filled: Filled::default(),
            lease: Lease::default(),
            tickets,
            lifecycle: Lifecycle::Committed,
            barrier: 0,
            barrier_writers: Vec::new(),
            inline_data: None,
            goes_to_chains: false,
            stored_end: None,
            durable_length: 0,
            holes: None,
            failed_from: None,
            has_stale_tail: false,
            dirty_mtime: None,
            write_time: None,
            dirty_serial: 0,
            commits: (0, 0),
            truncate_epoch: 0,
            chunks: BTreeMap::new(),
            error: None,
            blocks: Blocks::default(),
            reads: ActiveReads::default(),
            grown: Nanos::ZERO,
            copied: (0, 0),
            reserved_length: 0,
        };
        state.update_inline(attr);
        Ok(state)
    }

    /// Whether the file's data may be stored inline.
    pub(crate) fn may_be_inline(&self) -> bool {
        !self.goes_to_chains && (self.attr.length == 0 || self.attr.is_small)
    }

    /// Whether the data are on chains or can be sent there. A pending create has no chains yet.
    pub(crate) fn is_on_chains(&self) -> bool {
        !self.lifecycle.is_pending() && !self.may_be_inline()
    }

    /// The committed data of a file that is not on chains. `None`: they are not cached.
    pub(crate) fn committed_inline(&self) -> Option<&[u8]> {
        if !self.attr.is_small {
            return Some(&[]);
        }
        self.inline_data
            .as_ref()
            .filter(|(version, _)| *version == self.attr.version)
            .map(|(_, data)| &**data)
    }

    /// Caches the inline data of a reply, if it has any. Corrupt data are ignored and fetched again
    /// later.
    pub(crate) fn update_inline(&mut self, attr: &Inode) {
        if let Some(small) = &attr.small
            && attr.version == self.attr.version
            && payload_crc(&small.data) == small.crc32c
        {
            self.inline_data = Some((attr.version, small.data.as_slice().into()));
        }
    }

    /// The complete inline data, if they have uncommitted writes.
    fn dirty_inline(&self) -> Option<Arc<[u8]>> {
        if !self.may_be_inline() || !self.has_unsent() {
            return None;
        }
        let mut content = self.committed_inline()?.to_vec();
        content.resize(usize::try_from(self.length()).ok()?, 0);
        for (index, buffer) in &self.chunks {
            let start = *index as usize * self.layout.chunk_bytes() as usize;
            for (at, bytes) in buffer.dirty.iter() {
                let at = start + at as usize;
                content[at..at + bytes.len()].copy_from_slice(bytes);
            }
        }
        Some(content.into())
    }

    /// A snapshot for a commit.
    pub(crate) fn dirty_attrs(&self) -> DirtyAttrs {
        DirtyAttrs {
            small: self.dirty_inline(),
            length: self.committable_length(),
            mtime: self.dirty_mtime,
            ctime: self.ctime(),
            truncate_version: self.attr.truncate_version,
            tail: self.has_stale_tail,
            filled: self.unrecorded(),
            filled_serial: self.filled.is_dirty().then(|| self.filled.serial()),
            serial: self.dirty_serial,
            truncate_epoch: self.truncate_epoch,
        }
    }

    /// Records that the server has committed `sent` and replied with `attr`. Returns the size of the freed buffers.
    pub(crate) fn mark_committed(&mut self, attr: &Inode, sent: &DirtyAttrs) -> usize {
        let is_unchanged = self.dirty_serial == sent.serial;
        let freed = if is_unchanged && sent.small.is_some() { self.drop_unsent() } else { 0 };
        // The time stays dirty along with an uncommitted size, because a size alone would count as a modification.
        if is_unchanged && self.length() <= attr.length {
            self.dirty_mtime = None;
        }
        self.has_stale_tail &= !sent.tail;
        self.filled.acknowledge(sent.filled_serial.unwrap_or(0));
        // This client's own commit changes nothing that read-ahead holds.
        if attr.version >= self.attr.version {
            self.set_attr(attr);
            if let Some(small) = &sent.small {
                self.inline_data = Some((attr.version, small.clone()));
            }
        }
        freed
    }

    /// Whether the server knows all that a reader needs to find the data on the chains.
    pub(crate) fn has_committed_extent(&self) -> bool {
        let is_recorded = !self.has_stale_tail && !self.filled.has_unreported_chunk();
        self.is_on_chains() && self.length() <= self.attr.length && is_recorded
    }

    /// Whether the write buffer has dirty data.
    pub(crate) fn has_unsent(&self) -> bool {
        self.chunks.values().any(|buffer| !buffer.dirty.is_empty())
    }

    /// Whether the file is empty on the server, and has data on their way to the chains. Its time follows with
    /// their length.
    pub(crate) fn awaits_first_write(&self) -> bool {
        self.attr.length == 0 && self.is_on_chains() && !self.chunks.is_empty()
    }

    /// Discards the dirty data and returns their size.
    pub(crate) fn drop_unsent(&mut self) -> usize {
        let mut dropped = 0;
        self.chunks.retain(|_, buffer| {
            dropped += buffer.dirty.bytes();
            buffer.dirty = Extents::default();
            buffer.inflight.is_some()
        });
        dropped
    }

    /// Whether the file can stay inline after this write. `limit` is the size limit for inline
    /// data.
    pub(crate) fn stays_inline(&self, offset: u64, end: u64, limit: u64) -> bool {
        self.may_be_inline() && offset <= self.length() && end.max(self.length()) <= limit
    }

    pub(crate) fn length(&self) -> u64 {
        let buffered = self.end_of_buffer().unwrap_or(0);
        self.attr.length.max(self.stored_end.unwrap_or(0)).max(buffered)
    }

    fn chunks_of(&self, offset: u64, end: u64) -> Option<Span> {
        let index = |at: u64| u32::try_from(at / u64::from(self.layout.chunk_bytes())).unwrap_or(u32::MAX);
        (offset < end).then(|| (index(offset), index(end - 1)))
    }

    /// Whether the range has no shared chunks, so that it can be written in place.
    pub(crate) fn is_own(&self, offset: u64, end: u64) -> bool {
        self.shares.is_empty() || self.chunks_of(offset, end).is_none_or(|span| !self.shares.touches(span))
    }

    /// The shared chunks to copy before a write to the range, if any. The copy-ahead window grows
    /// for a sequential writer.
    pub(crate) fn shared_at(&mut self, offset: u64, end: u64) -> Option<Chunks> {
        let (first, last) = self.chunks_of(offset, end).filter(|span| self.shares.touches(*span))?;
        let limit = MAX_COPY_AHEAD_BYTES / self.layout.chunk_bytes();
        let (next_chunk, ahead) = self.copied;
        let ahead = if first > 0 && first == next_chunk { (2 * ahead + 1).min(limit) } else { 0 };
        let last = last.saturating_add(ahead);
        self.copied = (last.saturating_add(1), ahead);
        Some(Chunks { first, last, empty: false })
    }

    /// The shared chunks that a punch covers entirely, and that therefore need no copy.
    pub(crate) fn shared_within(&self, offset: u64, end: u64) -> Option<Chunks> {
        let chunk_bytes = u64::from(self.layout.chunk_bytes());
        let from = offset.checked_next_multiple_of(chunk_bytes)?;
        let (first, last) = self.chunks_of(from, end / chunk_bytes * chunk_bytes)?;
        self.shares.touches((first, last)).then_some(Chunks { first, last, empty: true })
    }

    /// The size that the file may reach without more quota.
    pub(crate) fn length_limit(&self) -> u64 {
        if self.attr.is_limited { self.reserved_length.max(self.attr.length) } else { u64::MAX }
    }

    /// The size that can be committed now, if it exceeds the committed one.
    pub(crate) fn committable_length(&self) -> Option<u64> {
        let (committed, stored) = (self.attr.length, self.stored_end?);
        let chunk_bytes = u64::from(self.layout.chunk_bytes());
        let first = u32::try_from(committed / chunk_bytes).unwrap_or(u32::MAX);
        let unsent = self.chunks.range(first..).find_map(|(index, buffer)| {
            let start = u64::from(*index) * chunk_bytes;
            let extents = buffer.inflight.as_deref().into_iter().chain([&buffer.dirty]);
            extents
                .flat_map(Extents::iter)
                .filter(|(at, bytes)| start + u64::from(*at) + bytes.len() as u64 > committed)
                .map(|(at, _)| start + u64::from(at))
                .min()
        });
        // This size is safe for a sequential writer. With random writes, the file may never have
        // had it.
        let hole = self.holes.map_or(u64::MAX, |(first, _)| first);
        let sequential = stored.min(unsent.unwrap_or(u64::MAX)).min(hole);
        let length =
            sequential.max(self.durable_length.min(stored)).min(self.failed_from.unwrap_or(u64::MAX));
        (length > committed).then_some(length)
    }

    /// The id of a chunk for writing. Shared chunks ([`State::shares`]) are read-only.
    pub(crate) fn chunk(&self, index: u32) -> ChunkId {
        ChunkId { data: DataId(self.attr.data_id), generation: Generation(self.attr.generation), index }
    }

    /// An update of this piece of the file.
    pub(crate) fn update_of(&self, kind: UpdateKind, piece: &Piece) -> Update {
        let update = Update::new(kind, self.chunk(piece.index), piece.chain, self.layout.chunk_bytes());
        Update { offset: piece.chunk_offset, length: piece.len, ..update }
    }

    /// The id of a chunk for reading: the file's own, or a shared one.
    pub(crate) fn source(&self, index: u32) -> ChunkId {
        self.shares.find(index).map_or(self.chunk(index), |(data, generation)| ChunkId {
            data,
            generation,
            index,
        })
    }

    pub(crate) fn data(&self) -> (u64, u32) {
        (self.attr.data_id, self.attr.generation)
    }

    /// The server's attributes with this client's dirty attributes applied.
    pub(crate) fn view(&self) -> Inode {
        let mtime = self.dirty_mtime.or(self.attr.mtime);
        Inode { length: self.length(), mtime, ctime: self.ctime(), ..self.attr.clone() }
    }

    pub(crate) fn ctime(&self) -> Option<Time> {
        let written = self.dirty_mtime.and(self.write_time);
        // A write corrects a time in the future.
        let is_corrected = |stored: &Time| written.is_some_and(|at| clock::is_far_ahead(stored, &at));
        self.attr
            .ctime
            .filter(|stored| !is_corrected(stored))
            .into_iter()
            .chain(written)
            .max_by_key(clock::sort_key)
    }

    /// The time of a change.
    pub(crate) fn next_ctime(&self) -> Time {
        let offset_ms = firefly_control::manager_clock_offset_ms();
        clock::time_after(self.ctime().unwrap_or_default(), clock::wall_time(), offset_ms)
    }

    /// Records a write from `start` to `end`.
    pub(crate) fn grow(&mut self, start: u64, end: u64) {
        let length = self.length();
        if end > length {
            self.grown = clock::now();
        }
        if start > length {
            self.holes = Some((self.holes.map_or(length, |(first, _)| first), length));
        }
    }

    /// Records that all writes up to the moment when the file had this size are durable.
    pub(crate) fn mark_durable(&mut self, length: u64) {
        self.durable_length = self.durable_length.max(length);
        // Of later holes only the last one is known.
        self.holes =
            self.holes.filter(|(_, last)| *last >= length).map(|(first, last)| (first.max(length), last));
    }

    /// Whether this client may have extended the file after the request was sent.
    pub(crate) fn has_grown_since(&self, sent: RequestStamp) -> bool {
        self.grown > Nanos::ZERO && sent.is_before(self.grown)
    }

    pub(crate) fn set_attr(&mut self, attr: &Inode) {
        if attr.version != self.attr.version {
            self.blocks.end_retention();
        }
        self.tickets.add(&attr.tickets);
        if let (Ok(layout), Ok(shares)) = (layout_of(attr), shares_of(attr))
            && let Ok(codings) = codings_of(attr, &shares)
        {
            // A pending create has no data id yet.
            self.goes_to_chains &= self.attr.data_id == 0 || self.data() == (attr.data_id, attr.generation);
            let is_new_data =
                |(data, generation): Data| (data.0, generation.0) == (attr.data_id, attr.generation);
            let has_other_data = self.data() != (attr.data_id, attr.generation);
            self.adoptions +=
                u64::from(has_other_data && self.shares.iter().any(|share| is_new_data(share.data)));
            (self.layout, self.shares, self.codings) = (layout.into(), shares.into(), codings.into());
            if attr.truncate_version != self.attr.truncate_version {
                self.filled.truncate(0);
            }
            self.hole_map = hole_map(attr);
            self.attr = Inode { small: None, ..attr.clone() };
            self.update_inline(attr);
        }
        self.stored_end = self.stored_end.filter(|end| *end > self.attr.length);
    }

    pub(crate) fn end_of_buffer(&self) -> Option<u64> {
        self.chunks.iter().rev().find_map(|(index, buffer)| {
            let end = buffer.dirty.end().max(buffer.inflight.as_ref().map_or(0, |i| i.end()));
            (end > 0).then(|| u64::from(*index) * u64::from(self.layout.chunk_bytes()) + end)
        })
    }

    /// Drops all size tracking after a truncation.
    pub(crate) fn forget_lengths(&mut self) {
        self.stored_end = None;
        self.durable_length = 0;
        self.holes = None;
        self.filled.truncate(0);
        self.reserved_length = 0;
        self.truncate_epoch += 1;
    }

    /// Resets the state after a truncation or a replacement of the data. Returns the size of the
    /// dropped buffers of an inline file, whose data were already committed.
    pub(crate) fn reset(&mut self, attr: &Inode) -> usize {
        let dropped = if self.is_on_chains() { 0 } else { self.drop_unsent() };
        self.forget_lengths();
        self.failed_from = None;
        self.dirty_mtime = None;
        self.dirty_serial += 1;
        self.chunks
            .values_mut()
            .filter_map(|buffer| buffer.inflight.as_mut())
            .for_each(|sent| *sent = Arc::default());
        self.blocks.clear();
        // The reply to a later request may have arrived first.
        if attr.version >= self.attr.version {
            self.set_attr(attr);
        }
        dropped
    }

    /// Records a write by the program.
    pub(crate) fn mark_modified(&mut self) {
        self.failed_from = None;
        self.write_time = Some(self.next_ctime());
        self.dirty_mtime = self.write_time;
        self.dirty_serial += 1;
    }

    /// Records that the bytes up to `end` are on storage or are holes.
    pub(crate) fn stored(&mut self, end: u64) {
        if self.failed_from.is_none_or(|lost| end <= lost)
            && end > self.stored_end.unwrap_or(self.attr.length)
        {
            self.stored_end = Some(end);
            self.grown = clock::now();
            self.dirty_serial += 1;
        }
    }

    /// Extends the file to at least `end`. The new bytes are zeros, except those written from
    /// `start` on.
    pub(crate) fn extended(&mut self, start: u64, end: u64) {
        self.grow(start, end);
        self.mark_modified();
        self.stored(end);
    }

    /// Records a failed write of `start..end`, which may be partly on storage.
    pub(crate) fn write_failed(&mut self, start: u64, end: u64) {
        if end > self.attr.length {
            let lost = self.failed_from.unwrap_or(u64::MAX).min(start.max(self.attr.length));
            self.failed_from = Some(lost);
            self.stored_end =
                self.stored_end.map(|stored| stored.min(lost)).filter(|s| *s > self.attr.length);
            self.filled.truncate(lost);
            self.has_stale_tail = true;
            self.reserved_length = self.reserved_length.min(lost);
            // Dropping the lease makes the server truncate the stale tail before the file is
            // extended.
            self.lease = Lease::default();
        }
    }

    /// Replaces the mtime of buffered writes with an explicit one. It stays dirty along with an
    /// uncommitted size, because committing a size alone would count as a modification.
    pub(crate) fn mtime_set(&mut self, mtime: Option<Time>) {
        self.dirty_mtime = mtime.filter(|_| self.length() > self.attr.length);
        self.dirty_serial += 1;
    }

    pub(crate) fn forget_blocks(&mut self, piece: &Piece) {
        self.blocks.forget(piece.file_offset..piece.file_offset + u64::from(piece.len));
    }

    pub(crate) fn forget_chunk(&mut self, index: u32) {
        let chunk = u64::from(self.layout.chunk_bytes());
        let start = u64::from(index) * chunk;
        self.blocks.forget(start..start + chunk);
    }

    /// The buffered writes that overlap the pieces, oldest first.
    pub(crate) fn patches(&self, pieces: &[Piece]) -> Patches {
        let mut patches = Patches::new();
        let Some(first) = pieces.first() else { return patches };
        if self.chunks.is_empty() {
            return patches;
        }
        let origin = first.file_offset;
        for piece in pieces {
            let Some(buffer) = self.chunks.get(&piece.index) else { continue };
            for extents in buffer.inflight.as_deref().into_iter().chain([&buffer.dirty]) {
                for (at, bytes) in extents.cut(piece.chunk_offset, piece.len) {
                    let position = (piece.file_offset - origin) as usize + (at - piece.chunk_offset) as usize;
                    patches.push((position, bytes.to_vec()));
                }
            }
        }
        patches
    }

    pub(crate) fn has_dirty(&self) -> bool {
        self.lifecycle.is_pending()
            || !self.chunks.is_empty()
            || self.stored_end.is_some()
            || self.dirty_mtime.is_some()
            || self.has_stale_tail
            || self.filled.is_dirty()
    }
}
