//! Reading open files: what comes from the write buffer, from read-ahead and from storage.

use crate::blocks::{Blocks, Cell, Part, block_bytes};
use crate::chunkio::{ChunkIo, Wanted};
use crate::data::read_pattern::{Prediction, SEQUENTIAL_SLACK};
use crate::data::state::Patches;
use crate::data::torn_reads::{MAX_READ_RETRIES, ReadGuard};
use crate::file::File;
use crate::inode::{Access, OpenInode};
use crate::sparse::missing::{Miss, ReadFailure};
use crate::stats::add;
use crate::{Fs3, FsError};
use firefly_net::Buf;
use firefly_types::{ChainId, ChunkId, ErrorKind, lock};
use fs3_core::coding::Codings;
use fs3_core::layout::{Layout, Piece};
use fs3_core::shares::Shares;
use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::sync::Arc;

/// Where a program reads in order so many bytes at a time past its caches, it waits for each: the next ones are fetched meanwhile.
const LARGE: usize = 128 << 10;

/// Reads longer than this are split by callers; a limit against absurd allocations.
const MOST_READ: usize = 64 << 20;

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

impl File {
    /// Reads up to `len` bytes at `offset`; fewer only at the end of the file. `direct`: the program wants no cache
    /// (O_DIRECT), so that only large reads in order are read ahead, as a disk does it.
    pub async fn read_at(&self, offset: u64, len: usize, direct: bool) -> Result<Data, FsError> {
        let leases = &self.inode.shared.leases;
        let (mut torn, mut misses) = (0, 0);
        loop {
            let (expiries, asked) = (leases.expiries(), leases.stamp());
            let (gate, access) = self.inode.enter(false).await?;
            let is_shared = access == Access::Direct;
            if is_shared {
                self.inode.flush_read(offset, len).await?;
            }
            let is_alone = is_shared || misses > 0 || (direct && len < LARGE);
            let (data, is_torn) = match self.plan(offset, len, is_alone)? {
                Some((plan, reading)) if plan.place == Place::Unknown => {
                    drop((reading, gate));
                    self.inode.fetch_small().await?;
                    continue;
                }
                Some((plan, reading)) => {
                    // Another node's bytes may have come on top of what is on its way here.
                    let is_mixed = is_shared && plan.place == Place::Chains && !plan.patches.is_empty();
                    match self.fetch(plan).await {
                        Ok(data) => (data, is_mixed || reading.may_be_torn()),
                        Err(ReadFailure::Error(error)) => return Err(error),
                        Err(ReadFailure::Miss(miss, version)) => {
                            drop((reading, gate));
                            misses += 1;
                            self.inode.after_miss(&miss, version, misses).await?;
                            continue;
                        }
                    }
                }
                None => (Data::Owned(Vec::new()), false),
            };
            // A write here has moved the end since the others told theirs: together they may make one that never was.
            let is_end_mixed = is_shared && data.len() < len && self.inode.state().has_grown_since(asked);
            let is_torn = is_torn || is_end_mixed;
            torn += u32::from(is_torn);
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
        let mut patches = state.patches(&pieces);
        let place = match state.committed_inline() {
            _ if state.is_on_chains() => Place::Chains,
            None => Place::Unknown,
            Some(held) => {
                // What is written lies over it.
                let from = held.len().min(offset as usize);
                patches.insert(0, (0, held[from..held.len().min(end as usize)].to_vec()));
                Place::Inode
            }
        };
        let reading = ReadGuard::begin(&self.inode, &mut state.reads, offset, end);
        let required =
            |piece: &Piece| state.required(piece.file_offset..piece.file_offset + u64::from(piece.len));
        let mut plan = Plan {
            offset,
            len,
            required: pieces.iter().map(required).collect(),
            version: state.attr.version,
            pieces,
            patches,
            data: state.data(),
            shares: state.shares.clone(),
            codings: state.codings.clone(),
            layout: state.layout.clone(),
            blocks: Vec::new(),
            ahead: Vec::new(),
            place,
        };
        if place == Place::Chains && !direct {
            let most = self.inode.shared.options.readahead_per_file as u64;
            match lock(&self.pattern).predict(offset..end, most) {
                Prediction::Unknown => {}
                Prediction::Sequential => self.plan_in_order(&mut plan, &mut state.blocks, length),
                Prediction::Strided(next) => self.plan_steps(&mut plan, &mut state.blocks, length, next)?,
            }
        }
        Ok(Some((plan, reading)))
    }

    fn plan_in_order(&self, plan: &mut Plan, blocks: &mut Blocks, length: u64) {
        let (shared, bytes) = (&self.inode.shared, block_bytes(plan.layout.chunk_bytes()));
        let block = u64::from(bytes);
        let (first, last) = (plan.offset / block, (plan.offset + plan.len as u64 - 1) / block);
        blocks.passed((first * block).saturating_sub(SEQUENTIAL_SLACK));
        // Nothing is read ahead for the first read of a file: most small files are read once.
        let ahead =
            if plan.offset == 0 { 0 } else { (shared.options.readahead_per_file as u64 / block).max(1) };
        for number in first..=(last + ahead).min((length - 1) / block) {
            // A small file takes a small buffer.
            let part = Part { start: number * block, bytes: block.min(length.next_power_of_two()) as u32 };
            match blocks.get(part, &shared.readahead) {
                Some((cell, _)) if number <= last => plan.blocks.push((part, cell)),
                Some((cell, true)) => plan.ahead.push((part, cell)),
                Some(_) => {}
                // No room: those asked for are read directly, those ahead are left out.
                None if number <= last => return plan.blocks.clear(),
                None => return,
            }
        }
    }

    fn plan_steps(
        &self,
        plan: &mut Plan,
        blocks: &mut Blocks,
        length: u64,
        next: Vec<Range<u64>>,
    ) -> Result<(), FsError> {
        let parts = plan.pieces.iter().map(Part::from);
        plan.blocks = parts.map(|part| blocks.take(part).unwrap_or((part, Cell::default()))).collect();
        for range in next.into_iter().filter(|range| range.start < length) {
            for piece in plan.layout.pieces(range.start, range.end.min(length) - range.start)? {
                let part = Part::from(&piece);
                if let Some((cell, true)) = blocks.get(part, &self.inode.shared.readahead) {
                    plan.ahead.push((part, cell));
                }
            }
        }
        Ok(())
    }

    async fn fetch(&self, plan: Plan) -> Result<Data, ReadFailure> {
        if !plan.blocks.is_empty() && !plan.patched_whole() {
            return self.fetch_blocks(plan).await;
        }
        let io = &self.inode.shared.io;
        if let ([piece], true) = (&plan.pieces[..], plan.patches.is_empty()) {
            let data = io.read(&plan.wanted_piece(piece)).await?;
            if data.len() == plan.len {
                return Ok(Data::Shared(data));
            }
            plan.check_hole(plan.offset + data.len() as u64)?;
            let mut out = vec![0; plan.len];
            out[..data.len()].copy_from_slice(&data);
            return Ok(Data::Owned(out));
        }
        let mut gathered = gather(io, vec![plan]).await;
        gathered.pop().expect("one for each plan").map(Data::Owned)
    }

    async fn fetch_blocks(&self, mut plan: Plan) -> Result<Data, ReadFailure> {
        let shared = &self.inode.shared;
        let place = |part: Part| -> Result<Wanted, FsError> {
            let (index, offset) = plan.layout.locate(part.start)?;
            Ok(plan.wanted(index, plan.layout.chain_of(index), (offset, part.bytes)))
        };
        // All but the first in the background: the rest of a long read, and those ahead.
        for (part, cell) in plan.blocks.iter().skip(1).chain(&plan.ahead) {
            if !cell.initialized() {
                let wanted = place(*part)?;
                let (cell, shared) = (cell.clone(), shared.clone());
                shared.runtime.clone().spawn(async move {
                    // A failure is met again, and reported, by the reader who gets there.
                    let _ = cell.get_or_try_init(|| shared.io.read(&wanted)).await;
                });
            }
        }
        let mut out = None;
        for (part, cell) in &plan.blocks {
            let wanted = place(*part)?;
            if cell.initialized() {
                add(&shared.stats.readahead_hits, 1);
            }
            let data = cell.get_or_try_init(|| shared.io.read(&wanted)).await?;
            let start = part.start;
            let from = plan.offset.max(start);
            let to = (plan.offset + plan.len as u64).min(part.end());
            let held_to = to.min(start + data.len() as u64);
            if plan.patches.is_empty() && (to - from) as usize == plan.len && held_to == to {
                return Ok(Data::Shared(data.slice((from - start) as usize..(to - start) as usize)));
            }
            if held_to < to {
                plan.check_hole(held_to.max(from))?;
            }
            let out = out.get_or_insert_with(|| vec![0; plan.len]);
            if held_to > from {
                let at = (from - plan.offset) as usize;
                out[at..at + (held_to - from) as usize]
                    .copy_from_slice(&data[(from - start) as usize..(held_to - start) as usize]);
            }
        }
        let mut out = out.unwrap_or_else(|| vec![0; plan.len]);
        plan.lay_patches(&mut out);
        Ok(Data::Owned(out))
    }
}

impl Fs3 {
    /// Reads many ranges, of one file or of many, each with its own result, in order. Small ones travel
    /// together: who loads hundreds of samples at a time pays for a few calls to each server. They go
    /// past the read-ahead; otherwise each is as [`File::read_at`] would give it.
    pub async fn read_ranges(&self, ranges: &[FileRange<'_>]) -> Vec<Result<Vec<u8>, FsError>> {
        loop {
            let expiries = self.shared.leases.expiries();
            let results = self.read_ranges_once(ranges).await;
            if self.shared.leases.is_active_since(expiries) || results.iter().any(Result::is_err) {
                return results;
            }
        }
    }

    async fn read_ranges_once(&self, ranges: &[FileRange<'_>]) -> Vec<Result<Vec<u8>, FsError>> {
        // In one order: two readers that wait for each other's files, each behind a writer, would do so
        // for ever.
        let inodes: BTreeMap<usize, &OpenInode> = ranges
            .iter()
            .map(|range| (Arc::as_ptr(&range.file.inode) as usize, &*range.file.inode))
            .collect();
        let (mut gates, mut shared) = (Vec::with_capacity(inodes.len()), Vec::new());
        for inode in inodes.values() {
            match inode.enter(false).await {
                Ok((gate, access)) => {
                    gates.push(gate);
                    shared.extend((access == Access::Direct).then_some(inode.id));
                }
                Err(error) => return ranges.iter().map(|_| Err(error.clone())).collect(),
            }
        }
        let (mut results, mut plans, mut places) = (Vec::with_capacity(ranges.len()), Vec::new(), Vec::new());
        let mut readings = Vec::new();
        for FileRange { file, offset, len } in ranges {
            let plan = match Arc::ptr_eq(&file.inode.shared, &self.shared) {
                true => file.plan(*offset, *len, true),
                false => Err(FsError::invalid(
                    ErrorKind::InvalidArgument,
                    "the file handle belongs to another client",
                )),
            };
            results.push(plan.map(|plan| {
                if let Some((plan, reading)) = plan {
                    places.push(results.len());
                    let is_mixed = plan.place == Place::Chains && !plan.patches.is_empty();
                    let is_mixed = is_mixed && shared.contains(&file.inode.id);
                    readings.push((reading, is_mixed || plan.place == Place::Unknown));
                    plans.push(plan);
                }
                Vec::new()
            }));
        }
        let gathered = gather(&self.shared.io, plans).await;
        let mut again = Vec::new();
        for (place, (result, (reading, is_mixed))) in
            places.into_iter().zip(gathered.into_iter().zip(readings))
        {
            let is_miss = matches!(result, Err(ReadFailure::Miss(..)));
            match result {
                Ok(bytes) => results[place] = Ok(bytes),
                Err(ReadFailure::Error(error)) => results[place] = Err(error),
                Err(ReadFailure::Miss(..)) => {}
            }
            if is_miss || is_mixed || reading.may_be_torn() {
                again.push(place);
            }
        }
        drop(gates);
        // Where the same client writes: each as if it had come alone.
        for place in again {
            let FileRange { file, offset, len } = ranges[place];
            results[place] = file.read_at(offset, len, true).await.map(|data| data.to_vec());
        }
        results
    }
}

/// Carries out plans that take nothing from read-ahead: the bytes of each, in order.
async fn gather(io: &ChunkIo, mut plans: Vec<Plan>) -> Vec<Result<Vec<u8>, ReadFailure>> {
    let mut results: Vec<Result<Vec<u8>, ReadFailure>> =
        plans.iter().map(|plan| Ok(vec![0; plan.len])).collect();
    let (mut wanted, mut places) = (Vec::new(), Vec::new());
    let is_elsewhere = |plan: &Plan| plan.place == Place::Chains && !plan.patched_whole();
    for (nth, plan) in plans.iter().enumerate().filter(|(_, plan)| is_elsewhere(plan)) {
        wanted.extend(plan.pieces.iter().map(|piece| plan.wanted_piece(piece)));
        places.extend(plan.pieces.iter().map(|piece| (nth, (piece.file_offset - plan.offset) as usize)));
    }
    io.read_many(&wanted, &mut |which, data| {
        let (nth, at) = places[which];
        let data = data.map_err(ReadFailure::Error).and_then(|data| {
            if data.len() < wanted[which].length as usize {
                plans[nth].check_hole(plans[nth].offset + (at + data.len()) as u64)?;
            }
            Ok(data)
        });
        match (data, &mut results[nth]) {
            (Ok(data), Ok(out)) => out[at..at + data.len()].copy_from_slice(&data),
            (Err(error), result) => *result = Err(error),
            (Ok(_), Err(_)) => {}
        }
    })
    .await;
    for (plan, result) in plans.iter_mut().zip(&mut results) {
        if let Ok(out) = result {
            plan.lay_patches(out);
        }
    }
    results
}

struct Plan {
    offset: u64,
    len: usize,
    pieces: Vec<Piece>,
    /// For each piece, the file offset up to which storage must have it.
    required: Vec<u64>,
    /// Of the inode.
    version: u64,
    patches: Patches,
    data: (u64, u32),
    shares: Arc<Shares>,
    codings: Arc<Codings>,
    layout: Layout,
    /// Of read-ahead: those that hold what is read, or none; and those that are to be fetched for later reads.
    blocks: Vec<(Part, Cell)>,
    ahead: Vec<(Part, Cell)>,
    place: Place,
}

/// Where the data of a file lie.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Chains,
    /// With the inode: the patches are all that there is.
    Inode,
    /// The same, and they are not here.
    Unknown,
}

impl Plan {
    fn wanted(&self, index: u32, chain: ChainId, part: (u32, u32)) -> Wanted {
        let own = || (self.data.0.into(), self.data.1.into());
        let (data, generation) = self.shares.find(index).unwrap_or_else(own);
        Wanted::new(ChunkId { data, generation, index }, chain, part, self.codings.get(&data).cloned())
    }

    fn wanted_piece(&self, piece: &Piece) -> Wanted {
        let Piece { index, chain, chunk_offset, len, .. } = *piece;
        self.wanted(index, chain, (chunk_offset, len))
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

    fn patched_whole(&self) -> bool {
        // Patches of one kind are disjoint and in order; a sum tells a full cover only of one kind,
        // so look for a chain of patches without a gap.
        let mut sorted: Vec<(usize, usize)> =
            self.patches.iter().map(|(at, b)| (*at, at + b.len())).collect();
        sorted.sort_unstable();
        let mut reached = 0;
        for (from, to) in sorted {
            if from > reached {
                return false;
            }
            reached = reached.max(to);
        }
        reached >= self.len
    }

    fn lay_patches(&mut self, out: &mut [u8]) {
        for (at, bytes) in self.patches.drain(..) {
            out[at..at + bytes.len()].copy_from_slice(&bytes);
        }
    }
}
