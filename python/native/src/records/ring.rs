//! Reads from an fs3 mount through shared-memory rings. A batch needs only a few system calls and no threads.
//!
//! Each batch has a ring to itself, and its samples stay in that ring's memory until the caller has copied them.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use fs3ring::layout::{MAX_DATA_BYTES, MAX_ENTRIES};
use fs3ring::{FileId, Ring};

use crate::data::Memory;
use crate::transfer::{Read, Transfer};

/// One for the current batch, and one for the next.
const MAX_IDLE_RINGS: usize = 2;
const MIN_RING_BYTES: usize = 1 << 20;

/// The idle rings of a data set. Nobody waits for a slot's lock, because a forked child may find it held forever.
pub(super) struct Rings {
    idle: [Mutex<Option<Open>>; MAX_IDLE_RINGS],
    /// Batches of this size or more get no ring. It is 0 on other file systems.
    max_bytes: AtomicUsize,
}

struct Open {
    ring: Ring,
    /// By file index in the data set.
    files: Vec<Option<FileId>>,
}

/// A file range, which follows the previous one in the ring's memory.
pub(super) struct Part<'a> {
    /// The file's index in the data set.
    pub(super) number: usize,
    pub(super) file: &'a File,
    pub(super) offset: u64,
    pub(super) bytes: usize,
}

/// The reads of one batch. Dropping it makes its ring available to the next batch.
pub(super) struct RingBatch {
    rings: Arc<Rings>,
    /// `None` only while it is dropped.
    open: Option<Open>,
    transfer: Transfer,
    bytes: usize,
}

impl Rings {
    pub(super) fn new() -> Arc<Rings> {
        Arc::new(Rings { idle: Default::default(), max_bytes: AtomicUsize::new(MAX_DATA_BYTES as usize) })
    }

    /// Submits the reads of a batch. Returns `None` if there is no ring for it.
    pub(super) fn start(self: &Arc<Self>, parts: &[Part<'_>]) -> Option<RingBatch> {
        let bytes = parts.iter().map(|part| part.bytes).sum();
        let mut open = self.take(parts.first()?.file, bytes)?;
        let (mut reads, mut place) = (Vec::with_capacity(parts.len()), 0);
        for part in parts {
            // It fails if the files are not all on one mount, or if the mount has ended.
            let file = open.file(part).inspect_err(|error| self.limit(0, error)).ok()?;
            reads.push(Read { file, offset: part.offset, bytes: part.bytes, place });
            place += part.bytes;
        }
        // SAFETY: there is no outside memory.
        let mut transfer = unsafe { Transfer::new(reads, None) };
        transfer.submit(&mut open.ring).ok()?;
        Some(RingBatch { rings: self.clone(), open: Some(open), transfer, bytes })
    }

    /// Keeps later batches from repeating a failure. A signal says nothing about them.
    fn limit(&self, bytes: usize, error: &io::Error) {
        if error.kind() != ErrorKind::Interrupted {
            self.max_bytes.fetch_min(bytes, Relaxed);
        }
    }

    fn take(&self, file: &File, bytes: usize) -> Option<Open> {
        if bytes >= self.max_bytes.load(Relaxed) {
            return None;
        }
        // This closes the rings that are too small or were inherited.
        let mut idle = self.idle.iter().filter_map(|slot| slot.try_lock().ok()?.take());
        idle.find(|open| open.ring.is_ours() && open.ring.size() >= bytes).or_else(|| {
            // Batches differ in size, so leave some space.
            let size = (bytes + bytes / 4).clamp(MIN_RING_BYTES, MAX_DATA_BYTES as usize);
            let ring = Ring::open(file, MAX_ENTRIES, size).inspect_err(|error| {
                let is_final = error.kind() == ErrorKind::Unsupported || size == MIN_RING_BYTES;
                self.limit(if is_final { 0 } else { bytes / 2 }, error);
            });
            Some(Open { ring: ring.ok()?, files: Vec::new() })
        })
    }
}

impl Open {
    fn file(&mut self, part: &Part<'_>) -> io::Result<FileId> {
        if let Some(Some(file)) = self.files.get(part.number) {
            return Ok(*file);
        }
        let file = self.ring.add(part.file)?;
        self.files.resize(self.files.len().max(part.number + 1), None);
        self.files[part.number] = Some(file);
        Ok(file)
    }
}

impl RingBatch {
    /// Waits for the reads, and returns their memory. `None`: a read has failed or is short. It fails only after a signal,
    /// and can then be called again.
    pub(super) fn finish(&mut self) -> io::Result<Option<Memory>> {
        let Some(Open { ring, .. }) = &mut self.open else { return Ok(None) };
        if let Err(error) = self.transfer.finish(ring) {
            return if error.kind() == ErrorKind::Interrupted { Err(error) } else { Ok(None) };
        }
        let is_complete =
            self.transfer.failure.is_none() && self.transfer.counts.iter().sum::<usize>() == self.bytes;
        Ok(is_complete.then(|| Memory { at: ring.memory(), bytes: self.bytes }))
    }
}

impl Drop for RingBatch {
    fn drop(&mut self) {
        // Reads still in flight would corrupt the next batch.
        let Some(open) = self.open.take().filter(|open| open.ring.pending() == 0) else { return };
        let mut slots = self.rings.idle.iter().filter_map(|slot| slot.try_lock().ok());
        if let Some(mut slot) = slots.find(|slot| slot.is_none()) {
            *slot = Some(open);
        }
    }
}
