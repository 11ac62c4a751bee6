//! What one client knows of an open file: attributes as the server told them, written data that waits, read-ahead.

use crate::FsError;
use crate::beside::Reads;
use crate::blocks::Blocks;
use crate::coding::codings_of;
use crate::extents::Extents;
use crate::lease::{self, Asked, Lease};
use crate::missing::{Filled, hole_map};
use crate::names::Birth;
use firefly_proto::meta::{Chunks, Inode, Small, Time};
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, Generation, Nanos};
use fs3_core::coding::Codings;
use fs3_core::layout::{Layout, Piece};
use fs3_core::shares::{Shares, Span};
use fs3_core::sparse::{ByteRanges, HoleMap};
use fs3_core::target::payload_crc;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// Most bytes that are copied before somebody needs them.
const MOST_COPIED: u32 = 16 << 20;

pub(crate) struct State {
    pub(crate) attr: Inode,
    pub(crate) layout: Layout,
    /// Chunks that lie among data which other files have, too. The others are in `attr.data_id`.
    pub(crate) shares: Arc<Shares>,
    /// Where those lie that are erasure-coded.
    pub(crate) codings: Arc<Codings>,
    /// That of `attr`.
    pub(crate) hole_map: HoleMap,
    pub(crate) filled: Filled,
    pub(crate) lease: Lease,
    /// How the meta server is to make the file, as long as it does not know it.
    pub(crate) birth: Option<Arc<Birth>>,
    /// The data of a small file, and of which version they are.
    small: Option<(u64, Arc<[u8]>)>,
    /// What is written goes to the chains, though nothing of it may be published yet.
    pub(crate) goes_to_chains: bool,
    /// Where the bytes end that are on storage, if that is beyond the published length.
    pub(crate) stored_end: Option<u64>,
    /// A length that the file had at a moment of which everything is on storage.
    pub(crate) whole_end: u64,
    /// The first and the last length that a write left a hole behind, or a program made greater without writing: there was
    /// none between that and the next one.
    holes: Option<(u64, u64)>,
    /// Where a write beyond the published length failed. What follows does not count before the program has
    /// written again, which it does only after it was told of the failure.
    pub(crate) lost_from: Option<u64>,
    /// Bytes beyond the published length may stay on storage.
    pub(crate) leaves_tail: bool,
    /// Modification time that the meta server does not know yet.
    pub(crate) dirty_mtime: Option<Time>,
    /// Adds one for each change of the two above: tells whether they changed while published.
    pub(crate) dirty_serial: u64,
    /// How many times this client has set out to publish, and which time was the last one that succeeded.
    pub(crate) publications: (u64, u64),
    /// Adds one whenever the file is cut or replaced: what was on its way before says nothing of its length.
    pub(crate) era: u64,
    pub(crate) chunks: BTreeMap<u32, ChunkBuffer>,
    /// Failures of background writes, counted, so that each handle reports each once.
    pub(crate) error: Option<(u64, FsError)>,
    pub(crate) blocks: Blocks,
    pub(crate) reads: Reads,
    /// When a write last made the file longer than this client knew it.
    pub(crate) grown: Nanos,
    /// The chunk behind those that were copied last, and how many more than necessary those were.
    copied: (u32, u32),
    /// Where a quota limits the file: the length up to which quota is reserved for it.
    pub(crate) room: u64,
}

/// What this client knows of a file and the meta server does not.
#[derive(Clone)]
pub(crate) struct News {
    /// All that a small file holds.
    pub(crate) small: Option<Arc<[u8]>>,
    pub(crate) length: Option<u64>,
    pub(crate) mtime: Option<Time>,
    pub(crate) truncate_version: u64,
    pub(crate) tail: bool,
    pub(crate) filled: ByteRanges,
    /// [`Filled::serial`], if the server has yet to hear of some of `filled`.
    pub(crate) filled_serial: Option<u64>,
    pub(crate) serial: u64,
    pub(crate) era: u64,
}

impl News {
    pub(crate) fn is_nothing(&self) -> bool {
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
pub(crate) struct ChunkBuffer {
    pub(crate) dirty: Extents,
    pub(crate) inflight: Option<Arc<Extents>>,
    pub(crate) started: u64,
    pub(crate) completed: u64,
}

/// Bytes of the write buffer that lie over a read: position in the read, and the bytes.
pub(crate) type Patches = Vec<(usize, Vec<u8>)>;

pub(crate) fn now() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time { seconds: since.as_secs() as i64, nanos: since.subsec_nanos() }
}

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
    pub(crate) fn new(attr: &Inode) -> Result<Self, FsError> {
        let shares = shares_of(attr)?;
        let mut state = Self {
            attr: Inode { small: None, ..attr.clone() },
            layout: layout_of(attr)?,
            codings: codings_of(attr, &shares)?.into(),
            shares: shares.into(),
            hole_map: hole_map(attr),
            filled: Filled::default(),
            lease: Lease::default(),
            birth: None,
            small: None,
            goes_to_chains: false,
            stored_end: None,
            whole_end: 0,
            holes: None,
            lost_from: None,
            leaves_tail: false,
            dirty_mtime: None,
            dirty_serial: 0,
            publications: (0, 0),
            era: 0,
            chunks: BTreeMap::new(),
            error: None,
            blocks: Blocks::default(),
            reads: Reads::default(),
            grown: Nanos::ZERO,
            copied: (0, 0),
            room: 0,
        };
        state.take_small(attr);
        Ok(state)
    }

    /// Whether the file's data may lie with its inode.
    fn may_be_small(&self) -> bool {
        !self.goes_to_chains && (self.attr.length == 0 || self.attr.is_small)
    }

    /// Whether they lie on its chains, or can be sent there. Those of a file that the meta server does not know cannot.
    pub(crate) fn is_on_chains(&self) -> bool {
        self.birth.is_none() && !self.may_be_small()
    }

    /// What the server has of a file that is not on its chains; `None` if that is not known here.
    pub(crate) fn published(&self) -> Option<&[u8]> {
        if !self.attr.is_small {
            return Some(&[]);
        }
        self.small.as_ref().filter(|(version, _)| *version == self.attr.version).map(|(_, data)| &**data)
    }

    /// Takes the data of a small file, if they came along. Damaged ones are asked for again.
    pub(crate) fn take_small(&mut self, attr: &Inode) {
        if let Some(small) = &attr.small
            && attr.version == self.attr.version
            && payload_crc(&small.data) == small.crc32c
        {
            self.small = Some((attr.version, small.data.as_slice().into()));
        }
    }

    /// The server has these data of this version.
    pub(crate) fn has_published(&mut self, version: u64, small: Arc<[u8]>) {
        self.small = Some((version, small));
    }

    /// All that a file holds which is to lie with its inode, if there is something new.
    pub(crate) fn content(&self) -> Option<Arc<[u8]>> {
        if !self.may_be_small() || !self.has_unsent() {
            return None;
        }
        let mut content = self.published()?.to_vec();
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

    /// Whether something written waits here.
    pub(crate) fn has_unsent(&self) -> bool {
        self.chunks.values().any(|buffer| !buffer.dirty.is_empty())
    }

    /// Forgets what waits, and returns how much that was.
    pub(crate) fn drop_unsent(&mut self) -> usize {
        let mut dropped = 0;
        self.chunks.retain(|_, buffer| {
            dropped += buffer.dirty.bytes();
            buffer.dirty = Extents::default();
            buffer.inflight.is_some()
        });
        dropped
    }

    /// Whether a write there leaves a file small that is not on its chains yet. `most`: bytes that it may have.
    pub(crate) fn stays_small(&self, offset: u64, end: u64, most: u64) -> bool {
        self.may_be_small() && offset <= self.length() && end.max(self.length()) <= most
    }

    pub(crate) fn length(&self) -> u64 {
        let buffered = self.end_of_buffer().unwrap_or(0);
        self.attr.length.max(self.stored_end.unwrap_or(0)).max(buffered)
    }

    fn chunks_of(&self, offset: u64, end: u64) -> Option<Span> {
        let index = |at: u64| u32::try_from(at / u64::from(self.layout.chunk_bytes())).unwrap_or(u32::MAX);
        (offset < end).then(|| (index(offset), index(end - 1)))
    }

    /// Whether the file may be written there as it is: nobody shares these chunks.
    pub(crate) fn is_own(&self, offset: u64, end: u64) -> bool {
        self.shares.is_empty() || self.chunks_of(offset, end).is_none_or(|span| !self.shares.touches(span))
    }

    /// Which chunks are to be copied before something is written there; `None`: none. Who writes forwards gets more and more of
    /// them at a time.
    pub(crate) fn shared_at(&mut self, offset: u64, end: u64) -> Option<Chunks> {
        let (first, last) = self.chunks_of(offset, end).filter(|span| self.shares.touches(*span))?;
        let most = MOST_COPIED / self.layout.chunk_bytes();
        let (behind, ahead) = self.copied;
        let ahead = if first > 0 && first == behind { (2 * ahead + 1).min(most) } else { 0 };
        let last = last.saturating_add(ahead);
        self.copied = (last.saturating_add(1), ahead);
        Some(Chunks { first, last, empty: false })
    }

    /// Which chunks need not be copied before all that they hold is removed.
    pub(crate) fn shared_within(&self, offset: u64, end: u64) -> Option<Chunks> {
        let chunk_bytes = u64::from(self.layout.chunk_bytes());
        let from = offset.checked_next_multiple_of(chunk_bytes)?;
        let (first, last) = self.chunks_of(from, end / chunk_bytes * chunk_bytes)?;
        self.shares.touches((first, last)).then_some(Chunks { first, last, empty: true })
    }

    /// How long the file may become without asking.
    pub(crate) fn most_length(&self) -> u64 {
        if self.attr.is_limited { self.room.max(self.attr.length) } else { u64::MAX }
    }

    /// The length that may be published, if it is news.
    pub(crate) fn publishable(&self) -> Option<u64> {
        let (published, stored) = (self.attr.length, self.stored_end?);
        let chunk_bytes = u64::from(self.layout.chunk_bytes());
        let first = u32::try_from(published / chunk_bytes).unwrap_or(u32::MAX);
        let unsent = self.chunks.range(first..).find_map(|(index, buffer)| {
            let start = u64::from(*index) * chunk_bytes;
            let extents = buffer.inflight.as_deref().into_iter().chain([&buffer.dirty]);
            extents
                .flat_map(Extents::iter)
                .filter(|(at, bytes)| start + u64::from(*at) + bytes.len() as u64 > published)
                .map(|(at, _)| start + u64::from(at))
                .min()
        });
        // Who writes forwards has this much; who writes here and there may never have had a file of this length.
        let hole = self.holes.map_or(u64::MAX, |(first, _)| first);
        let forwards = stored.min(unsent.unwrap_or(u64::MAX)).min(hole);
        let length = forwards.max(self.whole_end.min(stored)).min(self.lost_from.unwrap_or(u64::MAX));
        (length > published).then_some(length)
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// As it is written: [`State::shares`] has those that are only read.
    pub(crate) fn chunk(&self, index: u32) -> ChunkId {
        ChunkId { data: DataId(self.attr.data_id), generation: Generation(self.attr.generation), index }
    }

    /// The chunk as it is read: the file's own, or a shared one.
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

    /// Attributes as this client sees them: the server's, with what it does not know yet.
    pub(crate) fn view(&self) -> Inode {
        let mut view = self.attr.clone();
        view.length = self.length();
        if let Some(mtime) = &self.dirty_mtime {
            view.mtime = Some(*mtime);
            let newer = view.ctime.is_none_or(|c| (c.seconds, c.nanos) < (mtime.seconds, mtime.nanos));
            if newer {
                view.ctime = Some(*mtime);
            }
        }
        view
    }

    /// Something is written from `start` to `end`.
    pub(crate) fn grow(&mut self, start: u64, end: u64) {
        let length = self.length();
        if end > length {
            self.grown = lease::now();
        }
        if start > length {
            self.holes = Some((self.holes.map_or(length, |(first, _)| first), length));
        }
    }

    /// All that the file held when it had this length is on storage.
    pub(crate) fn whole(&mut self, length: u64) {
        self.whole_end = self.whole_end.max(length);
        // Of later holes only the last one is known.
        self.holes =
            self.holes.filter(|(_, last)| *last >= length).map(|(first, last)| (first.max(length), last));
    }

    /// Whether the file may have grown here after the question.
    pub(crate) fn has_grown_since(&self, asked: Asked) -> bool {
        self.grown > Nanos::ZERO && asked.is_before(self.grown)
    }

    pub(crate) fn take(&mut self, attr: &Inode) {
        if let (Ok(layout), Ok(shares)) = (layout_of(attr), shares_of(attr))
            && let Ok(codings) = codings_of(attr, &shares)
        {
            // Of a new file nobody knew the data's number before.
            self.goes_to_chains &= self.attr.data_id == 0 || self.data() == (attr.data_id, attr.generation);
            (self.layout, self.shares, self.codings) = (layout, shares.into(), codings.into());
            if attr.truncate_version != self.attr.truncate_version {
                self.filled.truncate(0);
            }
            self.hole_map = hole_map(attr);
            self.attr = Inode { small: None, ..attr.clone() };
            self.take_small(attr);
        }
        self.stored_end = self.stored_end.filter(|end| *end > self.attr.length);
    }

    pub(crate) fn end_of_buffer(&self) -> Option<u64> {
        self.chunks.iter().rev().find_map(|(index, buffer)| {
            let end = buffer.dirty.end().max(buffer.inflight.as_ref().map_or(0, |i| i.end()));
            (end > 0).then(|| u64::from(*index) * u64::from(self.layout.chunk_bytes()) + end)
        })
    }

    /// The file was cut: what is known of its length says nothing any more.
    pub(crate) fn forget_lengths(&mut self) {
        self.stored_end = None;
        self.whole_end = 0;
        self.holes = None;
        self.filled.truncate(0);
        self.room = 0;
        self.era += 1;
    }

    /// After a truncation or a replacement of the data: nothing of the old state counts. Returns how much of a small file was
    /// still here, which had been published whole.
    pub(crate) fn reset(&mut self, attr: &Inode) -> usize {
        let dropped = if self.is_on_chains() { 0 } else { self.drop_unsent() };
        self.forget_lengths();
        self.lost_from = None;
        self.dirty_mtime = None;
        self.dirty_serial += 1;
        self.chunks
            .values_mut()
            .filter_map(|buffer| buffer.inflight.as_mut())
            .for_each(|sent| *sent = Arc::default());
        self.blocks.clear();
        // The answer may have been overtaken by that to a later question.
        if attr.version >= self.attr.version {
            self.take(attr);
        }
        dropped
    }

    /// The program has written to the file.
    pub(crate) fn touched(&mut self) {
        self.lost_from = None;
        self.dirty_mtime = Some(now());
        self.dirty_serial += 1;
    }

    /// Bytes up to `end` are on storage, or count as zeros there.
    pub(crate) fn stored(&mut self, end: u64) {
        if self.lost_from.is_none_or(|lost| end <= lost) && end > self.stored_end.unwrap_or(self.attr.length)
        {
            self.stored_end = Some(end);
            self.grown = lease::now();
            self.dirty_serial += 1;
        }
    }

    /// The file is at least `end` bytes long; what is new of it reads as zeros, but for what was written from `start` on.
    pub(crate) fn extended(&mut self, start: u64, end: u64) {
        self.grow(start, end);
        self.touched();
        self.stored(end);
    }

    /// A write of `start .. end` has failed, and may be on storage in part.
    pub(crate) fn lost(&mut self, start: u64, end: u64) {
        if end > self.attr.length {
            let lost = self.lost_from.unwrap_or(u64::MAX).min(start.max(self.attr.length));
            self.lost_from = Some(lost);
            self.stored_end =
                self.stored_end.map(|stored| stored.min(lost)).filter(|s| *s > self.attr.length);
            self.filled.truncate(lost);
            self.leaves_tail = true;
            self.room = self.room.min(lost);
            // The server cuts the rest before anybody extends the file.
            self.lease = Lease::default();
        }
    }

    /// An explicit modification time replaces the one that writes left. An unpublished length
    /// carries it along, since publishing a length alone would count as a modification.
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

    /// What the write buffer holds of the pieces, older first.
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
        self.birth.is_some()
            || !self.chunks.is_empty()
            || self.stored_end.is_some()
            || self.dirty_mtime.is_some()
            || self.leaves_tail
            || self.filled.is_dirty()
    }
}
