//! Disk space preallocation for `fallocate`.
//!
//! A storage server accepts overwrites even when its disk is full, so the client reserves space by
//! writing zeros into holes. A program that preallocates and then fills a file, such as a
//! checkpoint writer, would write everything twice. So while free space is plentiful, the zeros are
//! deferred until the file is synced or closed, or the program turns out to fill it too slowly.

use crate::FsError;
use crate::cancel::{self, cancellable};
use crate::data::route::Route;
use crate::inode::{Access, OpenInode};
use crate::parallel::all;
use crate::write_buffer::Source;
use firefly_types::{ErrorKind, lock};
use fs3_core::sparse::ByteRanges;
use futures::FutureExt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// Zeros are deferred only if the free space is this many times their size.
const FREE_SPACE_FACTOR: u64 = 16;
/// Limit on deferred ranges per file.
const MAX_PENDING_RANGES: usize = 64;

/// Interval between checks of the write rate. At that rate the program must fill the ranges within
/// [`MAX_CHECKS_TO_FILL`] intervals, which is five minutes.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CHECKS_TO_FILL: u64 = 60;

/// Zeros written per step. A step blocks all other I/O on the file.
const FILL_STEP_BYTES: u64 = 16 << 20;

/// The preallocated ranges of a file whose holes are not zero-filled yet.
#[derive(Default)]
pub(crate) struct PendingZeros {
    ranges: Mutex<ByteRanges>,
    /// Bytes that programs have written since the last check.
    written: AtomicU64,
    /// A task runs [`monitor`].
    is_monitored: AtomicBool,
    /// Held by the one task that writes zeros.
    filling: tokio::sync::Mutex<()>,
}

impl PendingZeros {
    /// Adds a range and returns the number of ranges.
    fn add(&self, range: Range<u64>) -> usize {
        let mut ranges = lock(&self.ranges);
        ranges.insert(range);
        ranges.iter().count()
    }

    pub(crate) fn remove(&self, range: &Range<u64>) {
        lock(&self.ranges).remove(range.clone());
    }

    pub(crate) fn wrote(&self, bytes: usize) {
        self.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn first(&self) -> Option<Range<u64>> {
        lock(&self.ranges).iter().next()
    }

    fn covers(&self, range: &Range<u64>) -> bool {
        lock(&self.ranges).iter().any(|pending| pending.start <= range.start && range.end <= pending.end)
    }

    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.ranges).iter().map(|pending| pending.end - pending.start).sum()
    }
}

/// The gaps in `range` between the sorted `extents`.
pub(super) fn holes(range: &Range<u64>, extents: &[Range<u64>]) -> Vec<Range<u64>> {
    let (mut holes, mut at) = (Vec::new(), range.start);
    for extent in extents.iter().chain([&(range.end..range.end)]) {
        holes.push(at..extent.start.min(range.end));
        at = at.max(extent.end);
    }
    holes.retain(|hole| !hole.is_empty());
    holes
}

fn is_cancelled(result: &Result<(), FsError>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Cancelled)
}

/// Writes the deferred zeros if programs fill the file too slowly. Runs until the file is closed.
async fn monitor(inode: Weak<OpenInode>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(inode) = inode.upgrade() else { return };
        let (written, pending_zeros) =
            (inode.pending_zeros.written.swap(0, Ordering::Relaxed), inode.pending_zeros.bytes());
        if written.saturating_mul(MAX_CHECKS_TO_FILL) < pending_zeros
            && let Err(error) = inode.write_zeros().await
        {
            inode.record(error);
        }
    }
}

impl OpenInode {
    /// Fills the holes of a range with zeros, now or later. `free` is the free disk space.
    pub(crate) async fn preallocate(self: &Arc<Self>, range: Range<u64>, free: u64) -> Result<(), FsError> {
        if range.is_empty() {
            return Ok(());
        }
        let zeros = &self.pending_zeros;
        let earlier: Vec<_> = lock(&zeros.ranges).within(range.clone()).collect();
        if zeros.add(range.clone()) > MAX_PENDING_RANGES || zeros.bytes() > free / FREE_SPACE_FACTOR {
            let written = self.write_zeros().await;
            if is_cancelled(&written) {
                holes(&range, &earlier).iter().for_each(|added| zeros.remove(added));
            }
            return written;
        }
        if !zeros.is_monitored.swap(true, Ordering::AcqRel) {
            self.shared.runtime.spawn(monitor(Arc::downgrade(self)));
        }
        Ok(())
    }

    /// Writes all deferred zeros. A failure drops the rest, so the program sees the error once. After a cancellation,
    /// other programs may still rely on them.
    pub(crate) async fn write_zeros(&self) -> Result<(), FsError> {
        let _one = cancellable(self.pending_zeros.filling.lock()).await?;
        let written = self.fill_holes().await;
        if (written.is_err() && !is_cancelled(&written)) || self.writers.load(Ordering::Acquire) == 0 {
            self.pending_zeros.remove(&(0..u64::MAX));
        }
        written
    }

    async fn fill_holes(&self) -> Result<(), FsError> {
        // Stop when the file is closed, as by a program that was killed during a huge allocation.
        while self.writers.load(Ordering::Acquire) > 0
            && let Some(pending) = self.pending_zeros.first()
        {
            cancel::check()?;
            let hole = self.seek(pending.start, false).await?;
            let end = pending.end.min(self.state().length());
            let step = hole.filter(|hole| *hole < end).map(|hole| hole..end.min(hole + FILL_STEP_BYTES));
            match step {
                Some(step) if self.fill_exclusively(&step).await? => {
                    self.pending_zeros.remove(&(pending.start..step.end))
                }
                Some(_) => {}
                None => self.pending_zeros.remove(&pending),
            }
        }
        Ok(())
    }

    /// Fills one step while excluding all other writers on any node, so that zeros never overwrite
    /// data. False: the file changed, and nothing was written.
    async fn fill_exclusively(&self, step: &Range<u64>) -> Result<bool, FsError> {
        self.wait_for_chains(step.clone(), Route::Direct).await?;
        let (shared, access) = self.enter(true).await?;
        drop(shared);
        let _exclusive = self.lock_exclusively().await?;
        self.prepare(step.start, step.end).await?;
        if access == Access::Direct {
            return self.held(self.fill_step(step)).await;
        }
        self.flush().await?;
        Ok(self.may_buffer() && self.fill_step(step).await?)
    }

    async fn fill_step(&self, step: &Range<u64>) -> Result<bool, FsError> {
        if !self.pending_zeros.covers(step) || !self.state().is_own(step.start, step.end) {
            return Ok(false);
        }
        let (layout, mut pieces) = (self.state().layout.clone(), Vec::new());
        let stripe_bytes = u64::from(layout.chunk_bytes()) * layout.chains().len() as u64;
        let (mut at, end) = (step.start, step.end.min(self.state().length()));
        while at < end {
            let stripes = (end - at).div_ceil(stripe_bytes) as u32 + 1;
            let (known, extents) = self.data_extents(layout.locate(at)?.0, stripes).await?;
            for hole in holes(&(at..known.min(end)), &extents) {
                pieces.extend(layout.pieces(hole.start, hole.end - hole.start)?);
            }
            at = known;
        }
        let zeros = vec![0; FILL_STEP_BYTES.min(layout.chunk_bytes().into()) as usize];
        let zeros = Source::Borrowed(&zeros);
        let sends = pieces.iter().map(|piece| self.write_piece(piece, &zeros, 0).boxed()).collect();
        all(sends).await.into_iter().collect::<Result<(), _>>().map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ranges_and_holes_match_a_bytewise_model(
            steps in proptest::collection::vec((any::<bool>(), 0..60u64, 1..20u64), 0..12),
            (from, len) in (0..60u64, 0..30u64),
        ) {
            let (pending_zeros, mut model) = (PendingZeros::default(), [false; 90]);
            for (adds, at, len) in steps {
                if adds { _ = pending_zeros.add(at..at + len) } else { pending_zeros.remove(&(at..at + len)) }
                model[at as usize..(at + len) as usize].fill(adds);
            }
            let ranges: Vec<_> = lock(&pending_zeros.ranges).iter().collect();
            prop_assert!(ranges.windows(2).all(|two| two[0].end < two[1].start));
            let bytes = |ranges: Vec<Range<u64>>| ranges.into_iter().flatten().collect::<Vec<_>>();
            let offsets = |range: Range<u64>, is| range.filter(|at| model[*at as usize] == is).collect::<Vec<_>>();
            prop_assert_eq!(bytes(holes(&(from..from + len), &ranges)), offsets(from..from + len, false));
            prop_assert_eq!(bytes(ranges), offsets(0..90, true));
        }
    }
}
