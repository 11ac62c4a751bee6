//! Reading open files: what comes from the write buffer, from read-ahead and from storage.

use crate::FsError;
use crate::blocks::{Blocks, Cell, Part, block_bytes};
use crate::chunkio::Wanted;
use crate::data::read_pattern::Prediction;
use crate::data::read_window::{PlannedBlocks, Window};
use crate::data::torn_reads::{MAX_READ_RETRIES, ReadGuard};
use crate::file::File;
use crate::inode::Access;
use crate::overlay::{Overlay, Place, Write, write_zeros};
use crate::readahead::Share;
use crate::sparse::missing::{Miss, ReadFailure};
use crate::stats::add;
use firefly_net::Buf;
use firefly_types::{ChainId, ChunkId, lock};
use fs3_core::coding::Codings;
use fs3_core::layout::{Layout, Piece};
use fs3_core::shares::Shares;
use futures::future::BoxFuture;
use std::ops::{Deref, Range};
use std::sync::Arc;

/// Where a program reads in order so many bytes at a time past its caches, it waits for each: the next ones are fetched meanwhile.
const LARGE: usize = 128 << 10;

/// Reads longer than this are split by callers; a limit against absurd allocations.
pub(crate) const MOST_READ: usize = 64 << 20;

/// A part of an open file.
#[derive(Clone, Copy)]
pub struct FileRange<'a> {
    /// The file, open in the client that is asked.
    pub file: &'a File,
    /// Where the part begins.
    pub offset: u64,
    /// Bytes, 64 MiB at most; fewer are returned only at the end of the file.
    pub len: usize,
}

/// Bytes that a read returned.
pub enum Data {
    /// As they came from storage.
    Shared(Buf),
    /// Assembled from several places.
    Owned(Vec<u8>),
}

impl Deref for Data {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Shared(buf) => buf,
            Self::Owned(bytes) => bytes,
        }
    }
}

/// The bytes of a read, collected from its parts.
pub(crate) struct Assembly<'a> {
    range: FileRange<'a>,
    bytes: Vec<u8>,
}

impl<'a> Assembly<'a> {
    pub(crate) fn new(range: FileRange<'a>) -> Self {
        Self { range, bytes: Vec::new() }
    }

    pub(crate) fn write(&mut self, at: usize, part: &[u8]) {
        let FileRange { file, offset, len } = self.range;
        if self.bytes.capacity() == 0 && part.len() < len {
            let expected = file.length().saturating_sub(offset).min(len.min(MOST_READ) as u64);
            self.bytes.reserve_exact(expected as usize);
        }
        self.bytes.resize(self.bytes.len().max(at), 0);
        let (replaced, appended) = part.split_at(part.len().min(self.bytes.len() - at));
        self.bytes[at..at + replaced.len()].copy_from_slice(replaced);
        self.bytes.extend_from_slice(appended);
    }

    /// `len` is the read's result. An earlier attempt may have written more.
    pub(crate) fn finish(mut self, len: usize) -> Vec<u8> {
        self.bytes.truncate(len);
        self.bytes
    }
}

/// Where the bytes of a finished read are.
enum Fetched {
    /// In one reply. They were not written.
    Shared(Buf),
    /// In two blocks of read-ahead. They were not written.
    Split([Buf; 2]),
    /// So many were written.
    Written(usize),
}

impl File {
    /// Reads up to `len` bytes at `offset`; fewer only at the end of the file. `direct`: the program wants no cache
    /// (O_DIRECT), so that only large reads in order are read ahead, as a disk does it.
    pub fn read_at(&self, offset: u64, len: usize, direct: bool) -> BoxFuture<'_, Result<Data, FsError>> {
        Box::pin(async move {
            let [first, second] = self.read_parts(offset, len, direct).await?;
            Ok(if second.is_empty() { first } else { Data::Owned([&*first, &*second].concat()) })
        })
    }

    /// As [`File::read_at`], in two consecutive parts. That saves the copy of a read that spans two blocks of read-ahead.
    pub async fn read_parts(&self, offset: u64, len: usize, direct: bool) -> Result<[Data; 2], FsError> {
        let mut assembly = Assembly::new(FileRange { file: self, offset, len });
        let fetched = self.read(offset, len, direct, &mut |at, bytes| assembly.write(at, bytes)).await?;
        Ok(match fetched {
            Fetched::Shared(data) => [Data::Shared(data), Data::Owned(Vec::new())],
            Fetched::Split(parts) => parts.map(Data::Shared),
            Fetched::Written(len) => [Data::Owned(assembly.finish(len)), Data::Owned(Vec::new())],
        })
    }

    /// As [`File::read_at`], but without an intermediate copy. `write` is called as
    /// [`RangeSink::write`](crate::RangeSink::write) is. Returns the number of valid bytes.
    pub async fn read_into(
        &self,
        offset: u64,
        len: usize,
        direct: bool,
        write: &mut (dyn FnMut(usize, &[u8]) + Send),
    ) -> Result<usize, FsError> {
        Ok(match self.read(offset, len, direct, write).await? {
            Fetched::Shared(data) => {
                write(0, &data);
                data.len()
            }
            Fetched::Split([first, second]) => {
                write(0, &first);
                write(first.len(), &second);
                first.len() + second.len()
            }
            Fetched::Written(len) => len,
        })
    }

    /// Reads under a hold, whose attributes are current. The caller holds the gate exclusively.
    pub(crate) async fn read_held(&self, offset: u64, len: usize) -> Result<Vec<u8>, FsError> {
        let Some((mut plan, _reading)) = self.plan(offset, len, true)? else { return Ok(Vec::new()) };
        plan.is_deferrable = false;
        let mut assembly = Assembly::new(FileRange { file: self, offset, len });
        match self.fetch(&plan, &mut |at, bytes| assembly.write(at, bytes)).await {
            Ok(Fetched::Shared(data)) => Ok(data.to_vec()),
            Ok(Fetched::Split([first, second])) => Ok([&*first, &*second].concat()),
            Ok(Fetched::Written(len)) => Ok(assembly.finish(len)),
            Err(ReadFailure::Error(error)) => Err(error),
            Err(ReadFailure::Miss(miss, _)) => Err(self.inode.data_lost("read", &miss)),
        }
    }

    async fn read(
        &self,
        offset: u64,
        len: usize,
        direct: bool,
        write: Write<'_>,
    ) -> Result<Fetched, FsError> {
        let leases = &self.inode.shared.leases;
        let (mut torn, mut misses, mut has_waited) = (0, 0, false);
        loop {
            let (expiries, asked) = (leases.expiries(), leases.stamp());
            let (gate, access) = self.inode.enter(false).await?;
            let is_shared = access == Access::Direct;
            if is_shared {
                self.inode.flush_read(offset, len).await?;
            }
            let is_alone = is_shared || misses > 0 || has_waited || (direct && len < LARGE);
            let (data, fetched_len, is_torn) = match self.plan(offset, len, is_alone)? {
                Some((plan, reading)) if plan.overlay.place == Place::Unknown => {
                    drop((reading, gate));
                    self.inode.fetch_small().await?;
                    continue;
                }
                Some((plan, reading)) => {
                    // Another node's bytes may have come on top of what is on its way here.
                    let is_mixed = is_shared && plan.overlay.overlays_storage();
                    match self.fetch(&plan, write).await {
                        Ok(data) => (data, plan.len, is_mixed || reading.may_be_torn()),
                        Err(ReadFailure::Error(FsError::NoServer { .. })) => {
                            let parts = plan.pieces.iter().map(|piece| plan.wanted_piece(piece));
                            let parts = parts.map(|part| Wanted { is_deferrable: false, ..part }).collect();
                            // The plan holds blocks of read-ahead, whose memory other readers need.
                            drop((plan, reading));
                            Box::pin(self.inode.wait_readable(parts, gate)).await?;
                            has_waited = true;
                            continue;
                        }
                        Err(ReadFailure::Error(error)) => return Err(self.inode.report_damage(error)),
                        Err(ReadFailure::Miss(miss, version)) => {
                            drop((reading, gate));
                            misses += 1;
                            self.inode.after_miss(&miss, version, misses).await?;
                            continue;
                        }
                    }
                }
                None => (Fetched::Written(0), 0, false),
            };
            // A write here has moved the end since the others told theirs: together they may make one that never was.
            let is_end_mixed = is_shared && fetched_len < len && self.inode.state().has_grown_since(asked);
            let is_torn = is_torn || is_end_mixed;
            torn += u32::from(is_torn);
            if self.inode.may_have_lost_snapshot() {
                self.inode.settled_attributes(true).await?;
            }
            // Otherwise the file may have been cut since it was decided what to read.
            if leases.is_active_since(expiries) && (!is_torn || torn > MAX_READ_RETRIES) {
                return Ok(data);
            }
        }
    }

    /// What a read will take from where, decided in one moment: which is what makes laying the
    /// buffered bytes over the fetched ones right.
    fn plan(&self, offset: u64, len: usize, direct: bool) -> Result<Option<(Plan, ReadGuard<'_>)>, FsError> {
        let mut state = self.inode.state();
        let length = state.length();
        if offset >= length || len == 0 {
            return Ok(None);
        }
        let len = (len.min(MOST_READ) as u64).min(length - offset) as usize;
        let end = offset + len as u64;
        let pieces: Vec<Piece> = state.layout.pieces(offset, len as u64)?.collect();
        let overlay = Overlay::new(&state, offset, len, &pieces);
        let place = overlay.place;
        let reading = ReadGuard::begin(&self.inode, &mut state.reads, offset, end);
        let required =
            |piece: &Piece| state.required(piece.file_offset..piece.file_offset + u64::from(piece.len));
        let mut plan = Plan {
            offset,
            len,
            required: pieces.iter().map(required).collect(),
            version: state.attr.version,
            pieces,
            overlay,
            data: state.data(),
            shares: state.shares.clone(),
            codings: state.codings.clone(),
            layout: state.layout.clone(),
            blocks: PlannedBlocks::default(),
            is_deferrable: true,
        };
        if place == Place::Chains && !direct {
            let (shared, mut readahead) = (&self.inode.shared, lock(&self.readahead));
            let (pattern, stream) = &mut *readahead;
            let depth = shared.readahead.depth(stream, shared.io.reads.limit());
            let slot_bytes = block_bytes(plan.layout.chunk_bytes()).into();
            let window = Window { read: offset..end, slot_bytes, file_length: length };
            match pattern.predict(offset..end, depth) {
                Prediction::Unknown => plan.blocks = window.prefetched(&mut state.blocks),
                Prediction::Sequential => {
                    let budget = (&shared.readahead, &shared.readahead.share(stream));
                    plan.blocks = window.sequential(pattern, &mut state.blocks, budget, depth);
                }
                Prediction::Strided(next) => {
                    let share = shared.readahead.share(stream);
                    self.plan_steps(&mut plan, &mut state.blocks, length, next, &share)?;
                }
            }
        }
        Ok(Some((plan, reading)))
    }

    fn plan_steps(
        &self,
        plan: &mut Plan,
        blocks: &mut Blocks,
        length: u64,
        next: Vec<Range<u64>>,
        share: &Arc<Share>,
    ) -> Result<(), FsError> {
        let parts = plan.pieces.iter().map(Part::from);
        plan.blocks.used = parts.map(|part| blocks.take(part).unwrap_or((part, Cell::default()))).collect();
        for range in next.into_iter().filter(|range| range.start < length) {
            for piece in plan.layout.pieces(range.start, range.end.min(length) - range.start)? {
                let part = Part::from(&piece);
                if !blocks.contains(part)
                    && let Some(cell) = blocks.add(part, &self.inode.shared.readahead, Some(share))
                {
                    plan.blocks.ahead.push((part, cell));
                }
            }
        }
        Ok(())
    }

    async fn fetch(&self, plan: &Plan, write: Write<'_>) -> Result<Fetched, ReadFailure> {
        let io = &self.inode.shared.io;
        match plan.pieces_to_fetch() {
            [] => {}
            _ if !plan.blocks.used.is_empty() => return self.fetch_blocks(plan, write).await,
            [piece] => match io.read(&plan.wanted_piece(piece)).await? {
                data if data.len() == plan.len && plan.overlay.patches.is_empty() => {
                    return Ok(Fetched::Shared(data));
                }
                data => plan.write_piece(0, Ok(data), write)?,
            },
            pieces => {
                let wanted: Vec<Wanted> = pieces.iter().map(|piece| plan.wanted_piece(piece)).collect();
                let mut result = Ok(());
                io.read_many(&wanted, &mut |nth, data| {
                    if let Err(failure) = plan.write_piece(nth, data, write) {
                        result = Err(failure);
                    }
                })
                .await;
                result?;
            }
        }
        plan.overlay.write(write);
        Ok(Fetched::Written(plan.len))
    }

    async fn fetch_blocks(&self, plan: &Plan, write: Write<'_>) -> Result<Fetched, ReadFailure> {
        let shared = &self.inode.shared;
        let place = |part: Part| -> Result<Wanted, FsError> {
            let (index, offset) = plan.layout.locate(part.start)?;
            Ok(plan.wanted(index, plan.layout.chain_of(index), (offset, part.bytes)))
        };
        // All but the first in the background: the rest of a long read, and those ahead.
        for (part, cell) in plan.blocks.used.iter().skip(1).chain(&plan.blocks.ahead) {
            if !cell.data.initialized() {
                let wanted = place(*part)?;
                let (cell, shared) = (cell.clone(), shared.clone());
                shared.runtime.clone().spawn(async move {
                    // A failure is met again, and reported, by the reader who gets there.
                    let _ = cell.data.get_or_try_init(|| shared.io.read(&wanted)).await;
                });
            }
        }
        let mut first_half: Option<Buf> = None;
        for (part, cell) in &plan.blocks.used {
            let wanted = place(*part)?;
            let is_hit = cell.data.initialized();
            add(&shared.stats.readahead_hits, is_hit.into());
            let data = cell.data.get_or_try_init(|| shared.io.read(&wanted)).await?;
            if let Some(age) = cell.first_use() {
                lock(&self.readahead).1.block_used(part.bytes.into(), age, !is_hit);
            }
            let start = part.start;
            let from = plan.offset.max(start);
            let to = (plan.offset + plan.len as u64).min(part.end());
            let held_to = to.min(start + data.len() as u64);
            if plan.overlay.patches.is_empty() && held_to == to && plan.blocks.used.len() <= 2 {
                let slice = data.slice((from - start) as usize..(to - start) as usize);
                match first_half.take() {
                    Some(first) => return Ok(Fetched::Split([first, slice])),
                    None if slice.len() == plan.len => return Ok(Fetched::Shared(slice)),
                    None if from == plan.offset => {
                        first_half = Some(slice);
                        continue;
                    }
                    None => {}
                }
            }
            if let Some(first) = first_half.take() {
                write(0, &first);
            }
            if held_to < to {
                plan.write_hole(held_to.max(from)..to, write)?;
            }
            if held_to > from {
                write(
                    (from - plan.offset) as usize,
                    &data[(from - start) as usize..(held_to - start) as usize],
                );
            }
        }
        plan.overlay.write(write);
        Ok(Fetched::Written(plan.len))
    }
}

struct Plan {
    offset: u64,
    len: usize,
    pieces: Vec<Piece>,
    /// For each piece, the file offset up to which storage must have it.
    required: Vec<u64>,
    /// Of the inode.
    version: u64,
    overlay: Overlay,
    data: (u64, u32),
    shares: Arc<Shares>,
    codings: Arc<Codings>,
    layout: Arc<Layout>,
    blocks: PlannedBlocks,
    /// See [`Wanted::is_deferrable`].
    is_deferrable: bool,
}

impl Plan {
    fn wanted(&self, index: u32, chain: ChainId, part: (u32, u32)) -> Wanted {
        let own = || (self.data.0.into(), self.data.1.into());
        let (data, generation) = self.shares.find(index).unwrap_or_else(own);
        let wanted =
            Wanted::new(ChunkId { data, generation, index }, chain, part, self.codings.get(&data).cloned());
        Wanted { is_deferrable: self.is_deferrable, ..wanted }
    }

    fn wanted_piece(&self, piece: &Piece) -> Wanted {
        let Piece { index, chain, chunk_offset, len, .. } = *piece;
        self.wanted(index, chain, (chunk_offset, len))
    }

    /// The pieces that must be read from storage: all or none.
    fn pieces_to_fetch(&self) -> &[Piece] {
        if self.overlay.needs_storage() { &self.pieces } else { &[] }
    }

    /// Writes what storage has answered for the `nth` piece.
    fn write_piece(
        &self,
        nth: usize,
        data: Result<Buf, FsError>,
        write: Write<'_>,
    ) -> Result<(), ReadFailure> {
        let (Piece { file_offset, len, .. }, data) = (self.pieces[nth], data?);
        if data.len() < len as usize {
            self.write_hole(file_offset + data.len() as u64..file_offset + u64::from(len), write)?;
        }
        write((file_offset - self.offset) as usize, &data);
        Ok(())
    }

    /// Writes zeros for a range of the file that storage does not have, unless its data are lost.
    fn write_hole(&self, range: Range<u64>, write: Write<'_>) -> Result<(), ReadFailure> {
        self.check_hole(range.start)?;
        write_zeros((range.start - self.offset) as usize..(range.end - self.offset) as usize, write);
        Ok(())
    }

    /// Storage has nothing from `offset` to the end of its chunk: that must be a hole.
    fn check_hole(&self, offset: u64) -> Result<(), ReadFailure> {
        let nth = self.pieces.partition_point(|piece| piece.file_offset <= offset) - 1;
        if self.required[nth] <= offset {
            return Ok(());
        }
        let Wanted { chunk, chain, .. } = self.wanted_piece(&self.pieces[nth]);
        Err(ReadFailure::Miss(Miss { chunk, chain, offset }, self.version))
    }
}
