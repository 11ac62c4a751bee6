//! Batched reads: many ranges at once, each handed to the caller as it arrives.

use crate::chunkio::Wanted;
use crate::data::torn_reads::ReadGuard;
use crate::inode::{Access, OpenInode};
use crate::parallel::each;
use crate::read::{Assembly, FileRange, Place, Plan};
use crate::shared::Shared;
use crate::sparse::missing::ReadFailure;
use crate::{Fs3, FsError};
use firefly_net::Buf;
use firefly_types::ErrorKind;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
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
        let deferred = read_together(&self.shared, ranges, sink).await;
        // Only now are the gates free. To enter one twice would deadlock with a truncation that waits for it.
        let mut reads: Vec<BoxFuture<'_, _>> = Vec::with_capacity(deferred.len());
        for range in deferred {
            let FileRange { file, offset, len } = ranges[range];
            reads.push(Box::pin(async move { (range, file.read_at(offset, len, true).await) }));
        }
        each(reads, &mut |(range, result)| {
            let result = result.inspect(|data| sink.write(range, 0, data));
            sink.complete(range, result.map(|data| data.len()));
            sink.flush();
        })
        .await;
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

/// Completes the ranges for which one attempt is enough. Returns the others, which must be read separately.
async fn read_together(
    shared: &Arc<Shared>,
    ranges: &[FileRange<'_>],
    sink: &mut dyn RangeSink,
) -> Vec<usize> {
    let expiries = shared.leases.expiries();
    // In one order: two readers that wait for each other's files, each behind a writer, would deadlock.
    let address = |range: &FileRange<'_>| Arc::as_ptr(&range.file.inode) as usize;
    let inodes: BTreeMap<usize, &OpenInode> =
        ranges.iter().map(|range| (address(range), &*range.file.inode)).collect();
    let (mut gates, mut outage) = (BTreeMap::new(), None);
    for (address, inode) in inodes {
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
        gates.insert(address, gate);
    }
    let mut batch = Batch {
        shared,
        expiries,
        sink,
        pending: ranges.iter().map(|_| None).collect(),
        pieces: Vec::with_capacity(ranges.len()),
        deferred: Vec::new(),
    };
    let mut wanted = Vec::with_capacity(ranges.len());
    for (index, range) in ranges.iter().enumerate() {
        match &gates[&address(range)] {
            Ok((_, access)) => batch.begin(index, range, *access, &mut wanted),
            Err(error) => batch.sink.complete(index, Err(error.clone())),
        }
    }
    batch.sink.flush();
    shared.io.read_replies(&wanted, &mut |reply| batch.receive(reply)).await;
    batch.deferred
}

/// A range that waits for storage.
struct Pending<'a> {
    plan: Plan,
    guard: ReadGuard<'a>,
    missing_pieces: usize,
}

struct Batch<'a> {
    shared: &'a Shared,
    /// The client's expiries before the first plan.
    expiries: u64,
    sink: &'a mut dyn RangeSink,
    /// By range. Only a range that has an entry is written, and it loses that before it completes.
    pending: Vec<Option<Pending<'a>>>,
    /// For each chunk read, its range and its index among that range's pieces.
    pieces: Vec<(usize, usize)>,
    deferred: Vec<usize>,
}

impl<'a> Batch<'a> {
    /// False: a file may have been truncated since its plan was made.
    fn is_current(&self) -> bool {
        self.shared.leases.is_active_since(self.expiries)
    }

    /// Plans a range, and adds its chunk reads to `wanted`.
    fn begin(&mut self, index: usize, range: &FileRange<'a>, access: Access, wanted: &mut Vec<Wanted>) {
        let has_other_writers = access == Access::Direct;
        let (plan, guard) = match range.file.plan(range.offset, range.len, true) {
            Ok(Some(planned)) => planned,
            Ok(None) if has_other_writers || !self.is_current() => return self.deferred.push(index),
            Ok(None) => return self.sink.complete(index, Ok(0)),
            Err(error) => return self.sink.complete(index, Err(error)),
        };
        // `read_at` orders this client's buffered writes and its end of the file with those of other writers.
        let is_mixed = has_other_writers && (plan.overlays_storage() || plan.len < range.len);
        if is_mixed || plan.place == Place::Unknown {
            return self.deferred.push(index);
        }
        let missing_pieces = plan.pieces_to_fetch().len();
        wanted.extend(plan.pieces_to_fetch().iter().map(|piece| plan.wanted_piece(piece)));
        self.pieces.extend((0..missing_pieces).map(|piece| (index, piece)));
        let pending = Pending { plan, guard, missing_pieces };
        match missing_pieces {
            0 => self.finish(index, pending, self.is_current()),
            _ => self.pending[index] = Some(pending),
        }
    }

    /// Takes the results of the chunk reads that have arrived together.
    fn receive(&mut self, reply: Vec<(usize, Result<Buf, FsError>)>) {
        let is_current = self.is_current();
        for (read, data) in reply {
            let (index, piece) = self.pieces[read];
            // Another piece of the range has failed.
            let Some(mut pending) = self.pending[index].take() else { continue };
            pending.missing_pieces -= 1;
            match pending.plan.write_piece(piece, data, &mut |at, bytes| self.sink.write(index, at, bytes)) {
                Ok(()) if pending.missing_pieces == 0 => self.finish(index, pending, is_current),
                Ok(()) => self.pending[index] = Some(pending),
                Err(ReadFailure::Miss(..)) => self.deferred.push(index),
                Err(ReadFailure::Error(error)) => self.sink.complete(index, Err(error)),
            }
        }
        self.sink.flush();
    }

    fn finish(&mut self, index: usize, Pending { plan, guard, .. }: Pending<'_>, is_current: bool) {
        if !is_current || guard.may_be_torn() {
            return self.deferred.push(index);
        }
        plan.write_patches(&mut |at, bytes| self.sink.write(index, at, bytes));
        self.sink.complete(index, Ok(plan.len));
    }
}
