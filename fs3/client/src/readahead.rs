//! The depth of read-ahead, and its division among a client's readers.
//!
//! A stream's depth grows while its reader waits for blocks that met no queue, so it follows the link and the latency.
//! It shrinks to the pace of a slow reader.
//! Each stream is also limited to an equal share of the memory and of the read window.

use crate::options::ClientOptions;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A stream starts at this depth, and goes below it only for lack of a share, or if its reader is slow.
const INITIAL_DEPTH: u64 = 8 << 20;

/// The least share.
const MIN_SHARE: u64 = 1 << 20;

/// A stream also holds the block that it reads and the one before.
const BYTES_BEHIND: u64 = 2 << 20;

/// A limit for small chunks, because each read visits all blocks ahead.
const MAX_BLOCKS_AHEAD: u64 = 256;

/// The depth grows while blocks are used within this many times the stream's lowest latency.
const GROWTH_FACTOR: u32 = 4;

/// The depth shrinks while blocks are used later than this many times the stream's lowest latency.
const SHRINK_FACTOR: u32 = 8;

/// A stream reads ahead no further than its reader gets in this time.
const MAX_LEAD: Duration = Duration::from_secs(1);

/// The read-ahead of one client.
pub(crate) struct ReadAhead {
    free: Arc<Semaphore>,
    max_bytes: u64,
    max_depth: u64,
    /// The number of [`Share`]s.
    streams: Arc<AtomicU64>,
    has_refused_block: AtomicBool,
}

/// A stream's claim to a share. The blocks ahead of its reader own it, so an idle or finished stream has none.
pub(crate) struct Share(Arc<AtomicU64>);

impl Drop for Share {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The read-ahead of one file handle.
pub(crate) struct Stream {
    depth: u64,
    min_latency: Duration,
    share: Weak<Share>,
}

impl ReadAhead {
    pub(crate) fn new(options: &ClientOptions) -> Self {
        Self::with_limits(options.readahead_bytes as u64, options.readahead_per_file as u64)
    }

    pub(crate) fn with_limits(max_bytes: u64, max_depth: u64) -> Self {
        Self {
            free: Arc::new(Semaphore::new(max_bytes as usize)),
            max_bytes,
            max_depth,
            streams: Arc::default(),
            has_refused_block: AtomicBool::new(false),
        }
    }

    #[cfg(test)]
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.max_bytes - self.free.available_permits() as u64
    }

    /// Memory for a block, if it is free.
    pub(crate) fn reserve(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        let permit = self.free.clone().try_acquire_many_owned(bytes);
        permit.inspect_err(|_| self.has_refused_block.store(true, Relaxed)).ok()
    }

    /// Whether a block has found no memory since the last call.
    pub(crate) fn take_shortage(&self) -> bool {
        self.has_refused_block.swap(false, Relaxed)
    }

    /// How far a stream may read ahead, in bytes. `window` is the size of the client's read window.
    pub(crate) fn depth(&self, stream: &Stream, window: u64) -> u64 {
        let streams = (self.streams.load(Relaxed) + u64::from(stream.share.strong_count() == 0)).max(1);
        // One share stays free, so that a new stream can claim it.
        let of_memory = (self.max_bytes / (streams + 1)).saturating_sub(BYTES_BEHIND);
        // On a slow link, more would only delay the other readers.
        let of_window = 2 * window / streams;
        stream.depth.min(of_memory).min(of_window).max(MIN_SHARE).min(self.max_depth)
    }

    /// The stream's claim, for its new blocks.
    pub(crate) fn share(&self, stream: &mut Stream) -> Arc<Share> {
        stream.share.upgrade().unwrap_or_else(|| {
            self.streams.fetch_add(1, Relaxed);
            let share = Arc::new(Share(self.streams.clone()));
            stream.share = Arc::downgrade(&share);
            share
        })
    }
}

impl Default for Stream {
    fn default() -> Self {
        Self { depth: INITIAL_DEPTH, min_latency: Duration::MAX, share: Weak::new() }
    }
}

impl Stream {
    /// The reader has got a block of `bytes`, at `age` after its request.
    pub(crate) fn block_used(&mut self, bytes: u64, age: Duration, has_waited: bool) {
        self.min_latency = self.min_latency.min(age);
        let floor = if has_waited { INITIAL_DEPTH } else { self.depth.min(INITIAL_DEPTH) };
        if has_waited && age < self.min_latency * GROWTH_FACTOR {
            self.depth = (self.depth + bytes).min(MAX_BLOCKS_AHEAD * bytes);
        } else if age > self.min_latency * SHRINK_FACTOR {
            self.depth = self.depth.saturating_sub(bytes);
        }
        self.depth = self.depth.max(floor);
        if !has_waited && age > MAX_LEAD {
            self.depth /= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn readahead() -> ReadAhead {
        ReadAhead::with_limits(256 * MIB, 64 * MIB)
    }

    #[test]
    fn the_depth_grows_only_while_the_reader_waits_and_no_queue_forms() {
        let (readahead, mut stream) = (readahead(), Stream::default());
        let mut depth_after = |blocks, millis, has_waited| {
            (0..blocks).for_each(|_| stream.block_used(MIB, Duration::from_millis(millis), has_waited));
            readahead.depth(&stream, 128 * MIB) / MIB
        };
        assert_eq!(depth_after(10, 1, false), 8);
        assert_eq!(depth_after(10, 1, true), 18);
        assert_eq!(depth_after(10, 5, true), 18);
        assert_eq!(depth_after(100, 50, false), 8);
        assert_eq!(depth_after(100, 1, true), 64);
        assert_eq!(depth_after(10, 2000, false), 1);
        assert_eq!(depth_after(10, 500, false), 1);
        assert_eq!(depth_after(1, 1, true), 8);
    }

    #[test]
    fn streams_with_blocks_ahead_divide_the_memory_and_the_window() {
        let readahead = readahead();
        let mut streams: Vec<_> = (0..63).map(|_| Stream::default()).collect();
        let mut shares: Vec<_> = streams.iter_mut().map(|stream| readahead.share(stream)).collect();
        assert_eq!(readahead.depth(&streams[0], 128 * MIB), 2 * MIB);
        assert_eq!(readahead.depth(&streams[0], 4 * MIB), MIN_SHARE);
        shares.truncate(2);
        assert_eq!(readahead.depth(&streams[0], 128 * MIB), INITIAL_DEPTH);
        assert_eq!(readahead.depth(&streams[0], 4 * MIB), 4 * MIB);
    }
}
