//! Room for what a program is going to write, as `fallocate` asks for it.
//!
//! A storage server overwrites what it holds even when its disk is full. So this client keeps room by writing zeros into the
//! holes. A program that asks for room and then writes all of it, as one that saves a checkpoint does, would write everything
//! twice. So while there is plenty of room the zeros wait, as buffered data do: until the file is synced or closed, or the
//! program turns out not to fill it soon.

use crate::inode::{Access, OpenInode};
use crate::parallel::all;
use crate::sending::Source;
use crate::{File, Fs3, FsError};
use firefly_types::{ErrorKind, lock};
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// Zeros wait only where so many times their bytes are free.
const PLENTY: u64 = 16;
/// And only in so many parts of one file.
const MOST_PARTS: usize = 64;

/// Between two looks at how fast a program writes, and how many of those it may need at that speed: five minutes.
const LOOK: Duration = Duration::from_secs(5);
const MOST_LOOKS: u64 = 60;

/// Bytes that are written at a time. Meanwhile nobody else reads or writes the file.
const STEP: u64 = 16 << 20;

/// Parts of a file whose holes are still to get zeros.
#[derive(Default)]
pub(crate) struct Owed {
    /// In order, and apart from each other.
    parts: Mutex<Vec<Range<u64>>>,
    /// Bytes that programs have written since the last look.
    written: AtomicU64,
    /// A task runs [`look`].
    is_looked_after: AtomicBool,
    /// Held by the one task that writes zeros.
    filling: tokio::sync::Mutex<()>,
}

impl Owed {
    /// Returns how many parts there are then.
    fn add(&self, mut new: Range<u64>) -> usize {
        let mut parts = lock(&self.parts);
        parts.retain(|part| {
            let is_apart = part.end < new.start || new.end < part.start;
            if !is_apart {
                new = part.start.min(new.start)..part.end.max(new.end);
            }
            is_apart
        });
        let place = parts.partition_point(|part| part.start < new.start);
        parts.insert(place, new);
        parts.len()
    }

    pub(crate) fn remove(&self, gone: &Range<u64>) {
        let mut parts = lock(&self.parts);
        let rest =
            |part: &Range<u64>| [part.start..part.end.min(gone.start), part.start.max(gone.end)..part.end];
        *parts = parts.iter().flat_map(rest).filter(|part| !part.is_empty()).collect();
    }

    pub(crate) fn wrote(&self, bytes: usize) {
        self.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn first(&self) -> Option<Range<u64>> {
        lock(&self.parts).first().cloned()
    }

    fn covers(&self, range: &Range<u64>) -> bool {
        lock(&self.parts).iter().any(|part| part.start <= range.start && range.end <= part.end)
    }

    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.parts).iter().map(|part| part.end - part.start).sum()
    }
}

/// What lies between `stretches`, which are in order, within `range`.
fn holes(range: &Range<u64>, stretches: &[Range<u64>]) -> Vec<Range<u64>> {
    let (mut holes, mut at) = (Vec::new(), range.start);
    for stretch in stretches.iter().chain([&(range.end..range.end)]) {
        holes.push(at..stretch.start.min(range.end));
        at = at.max(stretch.end);
    }
    holes.retain(|hole| !hole.is_empty());
    holes
}

impl Fs3 {
    /// Keeps room for `len` bytes from `offset` on, and makes the file so long unless `keep_size`. Behind a file's end no room is
    /// kept: that is only refused if it does not fit now. The room is certain when the file has been synced or flushed.
    pub async fn allocate(&self, file: &File, offset: u64, len: u64, keep_size: bool) -> Result<(), FsError> {
        let (id, end) = (file.inode_id(), offset.saturating_add(len));
        let (space, attr) = tokio::try_join!(self.statfs(id), self.getattr(id))?;
        let (beyond, stored) = (end.saturating_sub(attr.length), attr.stored_bytes.unwrap_or(attr.length));
        let missing = beyond.min(len).max(len.saturating_sub(stored));
        // Nothing at all means that the servers have not told yet.
        let free = if space.total_bytes == 0 { u64::MAX } else { space.free_bytes };
        if missing > free {
            let message =
                format!("cannot allocate {missing} bytes: only {free} bytes of disk space are free");
            return Err(FsError::invalid(ErrorKind::NoSpace, message));
        }
        file.extend(if keep_size { 0 } else { end }).await?;
        let (inode, wanted) = (&file.inode, offset..end.min(file.length()));
        if wanted.is_empty() {
            return Ok(());
        }
        if inode.owed.add(wanted) > MOST_PARTS || inode.owed.bytes() > free / PLENTY {
            return inode.write_zeros().await;
        }
        if !inode.owed.is_looked_after.swap(true, Ordering::AcqRel) {
            self.shared.runtime.spawn(look(Arc::downgrade(inode)));
        }
        Ok(())
    }
}

/// As long as the file is open, has the zeros written unless programs fill it soon.
async fn look(inode: Weak<OpenInode>) {
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(inode) = inode.upgrade() else { return };
        let (written, owed) = (inode.owed.written.swap(0, Ordering::Relaxed), inode.owed.bytes());
        if written.saturating_mul(MOST_LOOKS) < owed
            && let Err(error) = inode.write_zeros().await
        {
            inode.record(error);
        }
    }
}

impl OpenInode {
    /// Writes all zeros that wait. After a failure the rest is given up: the program hears of it once.
    pub(crate) async fn write_zeros(&self) -> Result<(), FsError> {
        let _one = self.owed.filling.lock().await;
        let written = self.fill_holes().await;
        if written.is_err() || self.writers.load(Ordering::Acquire) == 0 {
            self.owed.remove(&(0..u64::MAX));
        }
        written
    }

    async fn fill_holes(&self) -> Result<(), FsError> {
        // A program that was killed while it waited for a terabyte of them has closed the file.
        while self.writers.load(Ordering::Acquire) > 0
            && let Some(part) = self.owed.first()
        {
            let hole = self.seek(part.start, false).await?;
            let end = part.end.min(self.state().length());
            let step = hole.filter(|hole| *hole < end).map(|hole| hole..end.min(hole + STEP));
            match step {
                Some(step) if self.fill_alone(&step).await? => self.owed.remove(&(part.start..step.end)),
                Some(_) => {}
                None => self.owed.remove(&part),
            }
        }
        Ok(())
    }

    /// Keeps all other writers off, here and on other nodes: zeros must not land on what they write. False: something has
    /// changed, and nothing was done.
    async fn fill_alone(&self, step: &Range<u64>) -> Result<bool, FsError> {
        let (shared, access) = self.enter(true).await?;
        drop(shared);
        let _alone = self.gate.write().await;
        self.prepare(step.start, step.end).await?;
        if access == Access::Direct {
            return self.held(self.fill_step(step)).await;
        }
        self.flush().await?;
        Ok(self.may_buffer() && self.fill_step(step).await?)
    }

    async fn fill_step(&self, step: &Range<u64>) -> Result<bool, FsError> {
        if !self.owed.covers(step) || !self.state().is_own(step.start, step.end) {
            return Ok(false);
        }
        let (layout, mut pieces) = (self.state().layout().clone(), Vec::new());
        let stripe_bytes = u64::from(layout.chunk_bytes()) * layout.chains().len() as u64;
        let (mut at, end) = (step.start, step.end.min(self.state().length()));
        while at < end {
            let stripes = (end - at).div_ceil(stripe_bytes) as u32 + 1;
            let (known, stretches) = self.stretches(layout.locate(at)?.0, stripes).await?;
            for hole in holes(&(at..known.min(end)), &stretches) {
                pieces.extend(layout.pieces(hole.start, hole.end - hole.start)?);
            }
            at = known;
        }
        let zeros = vec![0; STEP.min(layout.chunk_bytes().into()) as usize];
        let mut sends: Vec<BoxFuture<'_, _>> = Vec::new();
        for piece in &pieces {
            sends.push(Box::pin(self.write_piece(piece, Source::Lent(&zeros), 0)));
        }
        all(sends).await.into_iter().collect::<Result<(), _>>().map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn parts_and_holes_are_the_bytes_that_they_should_be(
            steps in proptest::collection::vec((any::<bool>(), 0..60u64, 1..20u64), 0..12),
            (from, len) in (0..60u64, 0..30u64),
        ) {
            let (owed, mut model) = (Owed::default(), [false; 90]);
            for (adds, at, len) in steps {
                if adds { _ = owed.add(at..at + len) } else { owed.remove(&(at..at + len)) }
                model[at as usize..(at + len) as usize].fill(adds);
            }
            let parts = lock(&owed.parts).clone();
            prop_assert!(parts.windows(2).all(|two| two[0].end < two[1].start));
            let bytes = |ranges: Vec<Range<u64>>| ranges.into_iter().flatten().collect::<Vec<_>>();
            let those = |range: Range<u64>, is| range.filter(|at| model[*at as usize] == is).collect::<Vec<_>>();
            prop_assert_eq!(bytes(holes(&(from..from + len), &parts)), those(from..from + len, false));
            prop_assert_eq!(bytes(parts), those(0..90, true));
        }
    }
}
