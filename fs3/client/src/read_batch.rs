//! Batched reads: many ranges at once, each handed to the caller as it arrives.
//!
//! Locks and allocations are per file and per reply, not per range.

use crate::chunkio::Wanted;
use crate::data::state::State;
use crate::data::torn_reads::ReadGuard;
use crate::inode::Access;
use crate::overlay::{Overlay, Place, write_zeros};
use crate::parallel::each;
use crate::read::{Assembly, Data, FileRange, MOST_READ};
use crate::shared::Shared;
use crate::{Fs3, FsError};
use firefly_types::ErrorKind;
use fs3_chunks::batch::{Placement, Received, ReplySink};
use fs3_core::layout::Piece;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::ops::Range;
use std::sync::Arc;

/// The destination of [`Fs3::read_ranges_into`]. A range is named by its index in that call.
///
/// A range's memory belongs to the client until [`RangeSink::complete`], and to the caller from then on: no late,
/// repeated or hedged reply writes to it again. Only the completion makes its content valid. So a caller cannot tell
/// whether the client has copied the bytes or a transport has placed them.
///
/// The methods must not block.
pub trait RangeSink: Send {
    /// Stores `bytes` at position `at` of a range. Parts come in any order, and a later one replaces an earlier one.
    fn write(&mut self, range: usize, at: usize, bytes: &[u8]);

    /// Ends a range, exactly once. The result is the number of valid bytes from its start. The rest of its memory is
    /// unspecified, and all of it after an error.
    fn complete(&mut self, range: usize, result: Result<usize, FsError>);

    /// Follows each group of completions before the client waits again, so that the caller can publish them together.
    fn flush(&mut self) {}

    /// The memory that [`RangeSink::write`] stores to, with the position of each range. With it, RDMA and TCP receive
    /// replies there without that call.
    fn placement(&self) -> Option<Placement> {
        None
    }
}

impl Fs3 {
    /// Reads many ranges, of one file or of many, each with its own result, in order. Small ones travel
    /// together: who loads hundreds of samples at a time pays for a few calls to each server. They go
    /// past the read-ahead; otherwise each is as [`File::read_at`](crate::File::read_at) would give it.
    pub async fn read_ranges(&self, ranges: &[FileRange<'_>]) -> Vec<Result<Vec<u8>, FsError>> {
        let mut sink = VecSink(ranges.iter().map(|range| (Assembly::new(*range), Ok(0))).collect());
        self.read_ranges_into(ranges, &mut sink).await;
        sink.0.into_iter().map(|(assembly, result)| Ok(assembly.finish(result?))).collect()
    }

    /// As [`Fs3::read_ranges`], but without an intermediate copy, and each range completes as soon as its own bytes
    /// have arrived and are verified. Returns when all are complete.
    pub async fn read_ranges_into(&self, ranges: &[FileRange<'_>], sink: &mut dyn RangeSink) {
        let [deferred, stalled] = read_together(&self.shared, ranges, sink).await;
        // Only now are the gates free. To enter one twice would deadlock with a truncation that waits for it.
        let read = |range: usize| -> BoxFuture<'_, _> {
            let FileRange { file, offset, len } = ranges[range];
            Box::pin(async move { (range, file.read_at(offset, len, true).await) })
        };
        let mut complete = |(range, result): (usize, Result<Data, FsError>)| {
            let result = result.inspect(|data| sink.write(range, 0, data));
            sink.complete(range, result.map(|data| data.len()));
            sink.flush();
        };
        let reads = deferred.into_iter().map(read).collect();
        each(reads, &mut complete).await;
        if !stalled.is_empty() {
            // All at once, so that their timeouts do not add up.
            let mut reads: FuturesUnordered<_> = stalled.into_iter().map(read).collect();
            while let Some(result) = reads.next().await {
                complete(result);
            }
        }
    }
}

struct VecSink<'a>(Vec<(Assembly<'a>, Result<usize, FsError>)>);

impl RangeSink for VecSink<'_> {
    fn write(&mut self, range: usize, at: usize, bytes: &[u8]) {
        self.0[range].0.write(at, bytes);
    }

    fn complete(&mut self, range: usize, result: Result<usize, FsError>) {
        self.0[range].1 = result;
    }
}

/// Completes the ranges for which one attempt is enough. Returns the others, which must be read separately: those that
/// need another attempt, and those that wait for an outage.
async fn read_together(
    shared: &Arc<Shared>,
    ranges: &[FileRange<'_>],
    sink: &mut dyn RangeSink,
) -> [Vec<usize>; 2] {
    let expiries = shared.leases.expiries();
    // In one order: two readers that wait for each other's files, each behind a writer, would deadlock.
    let address = |index: &usize| Arc::as_ptr(&ranges[*index].file.inode) as usize;
    let mut order: Vec<usize> = (0..ranges.len()).collect();
    order.sort_unstable_by_key(|index| (address(index), *index));
    let (mut gates, mut outage) = (Vec::new(), None);
    for indices in order.chunk_by(|a, b| address(a) == address(b)) {
        let inode = &ranges[indices[0]].file.inode;
        let gate = match outage.clone() {
            _ if !Arc::ptr_eq(&inode.shared, shared) => {
                Err(FsError::invalid(ErrorKind::InvalidArgument, "the file handle belongs to another client"))
            }
            // Each further file would wait for the metadata server just as long.
            Some(error) => Err(error),
            None => inode.enter(false).await.inspect_err(|error| {
                outage = (!shared.leases.is_active()).then(|| error.clone());
            }),
        };
        gates.push((indices, gate));
    }
    let mut batch = Batch {
        shared,
        ranges,
        expiries,
        is_current: false,
        replies: 0,
        sink,
        files: Vec::with_capacity(gates.len()),
        pending: ranges.iter().map(|_| Pending::default()).collect(),
        pieces: Vec::with_capacity(ranges.len()),
        deferred: Default::default(),
    };
    let mut wanted = Vec::with_capacity(ranges.len());
    for (indices, gate) in &gates {
        match gate {
            Ok((_, access)) => batch.plan_file(indices, *access, &mut wanted),
            Err(error) => indices.iter().for_each(|index| batch.pending[*index].fail(error.clone())),
        }
    }
    batch.begin_reply();
    for index in 0..ranges.len() {
        batch.finish_if_ready(index);
    }
    batch.end_reply();
    let placement = batch.sink.placement().map(|Placement { memory, positions }| Placement {
        memory,
        positions: batch.pieces.iter().map(|piece| positions[piece.range] + piece.at).collect(),
    });
    shared.io.read_replies(&wanted, placement.as_ref(), &mut batch).await;
    batch.deferred
}

/// A file that the batch reads.
struct BatchFile<'a> {
    /// It spans all ranges of the file.
    guard: ReadGuard<'a>,
    /// The guard's writes, as of the reply with this number.
    writes: Vec<Range<u64>>,
    reply: u64,
}

/// The progress of a range.
#[derive(Default)]
struct Pending {
    /// Its index in [`Batch::files`].
    file: usize,
    overlay: Overlay,
    /// The range does not end before this is 0, even after an error: a transport may still write those pieces.
    missing_pieces: usize,
    error: Option<Box<FsError>>,
    /// It must be read separately.
    is_deferred: bool,
    /// The reason is an outage.
    is_stalled: bool,
}

impl Pending {
    fn fail(&mut self, error: FsError) {
        self.error = Some(Box::new(error));
    }
}

/// The part of a range in one chunk.
struct RangePiece {
    range: usize,
    /// Its position in the range.
    at: usize,
    len: usize,
    /// Storage must have so many of its bytes. The rest may be a hole.
    required: usize,
}

struct Batch<'a> {
    shared: &'a Shared,
    ranges: &'a [FileRange<'a>],
    /// The client's expiries before the first plan.
    expiries: u64,
    /// As of the latest reply. False: a file may have been truncated since its plan was made.
    is_current: bool,
    replies: u64,
    sink: &'a mut dyn RangeSink,
    files: Vec<BatchFile<'a>>,
    /// By range.
    pending: Vec<Pending>,
    /// By chunk read.
    pieces: Vec<RangePiece>,
    /// By [`Pending::is_stalled`].
    deferred: [Vec<usize>; 2],
}

impl Batch<'_> {
    /// Plans the ranges of one file from one snapshot, and adds their chunk reads to `wanted`.
    fn plan_file(&mut self, indices: &[usize], access: Access, wanted: &mut Vec<Wanted>) {
        let (ranges, file) = (self.ranges, self.files.len());
        let inode = &ranges[indices[0]].file.inode;
        let mut state = inode.state();
        let (length, mut pieces, mut from, mut to) = (state.length(), Vec::new(), u64::MAX, 0);
        for &index in indices {
            let FileRange { offset, len: asked, .. } = ranges[index];
            let len = (asked.min(MOST_READ) as u64).min(length.saturating_sub(offset));
            let pending = &mut self.pending[index];
            pending.file = file;
            if len == 0 {
                pending.is_deferred = access == Access::Direct;
                continue;
            }
            pieces.clear();
            match state.layout.pieces(offset, len) {
                Ok(of_range) => pieces.extend(of_range),
                Err(error) => {
                    pending.fail(error.into());
                    continue;
                }
            }
            (from, to) = (from.min(offset), to.max(offset + len));
            let overlay = Overlay::new(&state, offset, len as usize, &pieces);
            // `read_at` orders this client's buffered writes and its end of the file with those of other writers.
            let is_mixed = access == Access::Direct && (overlay.overlays_storage() || overlay.len < asked);
            pending.is_deferred = is_mixed || overlay.place == Place::Unknown;
            if !pending.is_deferred && overlay.needs_storage() {
                pending.missing_pieces = pieces.len();
                wanted.extend(pieces.iter().map(|piece| wanted_piece(&state, piece)));
                self.pieces.extend(pieces.iter().map(|&Piece { file_offset: start, len, .. }| RangePiece {
                    range: index,
                    at: (start - offset) as usize,
                    len: len as usize,
                    required: state.required(start..start + u64::from(len)).saturating_sub(start) as usize,
                }));
            }
            pending.overlay = overlay;
        }
        let guard = ReadGuard::begin(inode, &mut state.reads, from, to);
        self.files.push(BatchFile { guard, writes: Vec::new(), reply: 0 });
    }

    /// Whether a write of this client has reached the range on storage, up to the latest reply.
    fn may_be_torn(&mut self, index: usize) -> bool {
        let (pending, start) = (&self.pending[index], self.ranges[index].offset);
        let file = &mut self.files[pending.file];
        if file.reply != self.replies {
            (file.writes, file.reply) = (file.guard.writes(), self.replies);
        }
        file.writes.iter().any(|write| start < write.end && write.start < start + pending.overlay.len as u64)
    }

    fn finish_if_ready(&mut self, index: usize) {
        let pending = &mut self.pending[index];
        if pending.missing_pieces > 0 {
            return;
        }
        if let Some(error) = pending.error.take() {
            return self.sink.complete(index, Err(self.ranges[index].file.inode.report_damage(*error)));
        }
        let is_current = self.is_current && !self.ranges[index].file.inode.may_have_lost_snapshot();
        if pending.is_deferred || !is_current || self.may_be_torn(index) {
            return self.deferred[usize::from(self.pending[index].is_stalled)].push(index);
        }
        let overlay = std::mem::take(&mut self.pending[index].overlay);
        overlay.write(&mut |at, bytes| self.sink.write(index, at, bytes));
        self.sink.complete(index, Ok(overlay.len));
    }
}

fn wanted_piece(state: &State, piece: &Piece) -> Wanted {
    let chunk = state.source(piece.index);
    Wanted::new(chunk, piece.chain, (piece.chunk_offset, piece.len), state.codings.get(&chunk.data).cloned())
        .deferrable()
}

impl ReplySink for Batch<'_> {
    fn begin_reply(&mut self) {
        self.replies += 1;
        self.is_current = self.shared.leases.is_active_since(self.expiries);
    }

    fn receive(&mut self, read: usize, result: Result<Received, FsError>) {
        let RangePiece { range, at, len, required } = self.pieces[read];
        let pending = &mut self.pending[range];
        pending.missing_pieces -= 1;
        let received = result.map(|received| match received {
            Received::Placed(len) => len,
            Received::Buffer(data) => {
                self.sink.write(range, at, &data);
                data.len()
            }
        });
        match received {
            // `read_at` finds out whether data are lost, or the file was truncated or punched meanwhile.
            Ok(received) if received < required => pending.is_deferred = true,
            Ok(received) => {
                write_zeros(at + received..at + len, &mut |at, zeros| self.sink.write(range, at, zeros))
            }
            Err(FsError::NoServer { .. }) => (pending.is_deferred, pending.is_stalled) = (true, true),
            Err(error) => pending.fail(error),
        }
        self.finish_if_ready(range);
    }

    fn end_reply(&mut self) {
        self.sink.flush();
    }
}
