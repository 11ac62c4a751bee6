//! Batched reads into a program's memory, under late, corrupt, hedged and repeated replies.
//!
//! The invariants: each read completes once, with the file's bytes, and nothing writes to its memory after that. A read
//! fails only if all replicas are corrupt, and then leaves no corrupt byte.
//!
//! Most calls travel over modelled RDMA, whose servers write to the program's memory until their connection ends.

use super::clock::Clock;
use super::cluster::{CHUNK_BYTES, Cluster, Hardware, Replies, create_file};
use firefly_proto::storage::{ReadReply, ReadRequest};
use firefly_types::lock;
use fs3_client::{ExternalMemory, File, FileRange, Fs3, FsError, Placement, RangeSink};
use fs3_core::target::payload_crc;
use futures::future::join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tokio::time::Instant;

const PROGRAMS: usize = 3;
const BATCHES: usize = 4;
const MAX_BATCH_READS: usize = 23;

/// Each read has its own chunks, so that a reply belongs to one read.
const READ_SPACING: u64 = 2 * CHUNK_BYTES as u64;

/// Longer than the reads that travel in batches.
const MAX_READ_BYTES: usize = 80 << 10;

/// The memory of one read. The gap keeps the extents of two reads apart.
const SLOT_BYTES: usize = MAX_READ_BYTES + 1;

/// The program fills a read's memory with this after the completion.
const REUSED: u8 = 0xA5;

/// The file repeats its content after this prime number of bytes.
const PERIOD: usize = 65_521;

/// Longer than the client's timeout.
const MAX_DELAY: Duration = Duration::from_secs(4);

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The transport places replies in the program's memory, and still does so after the client has abandoned the call.
    UnrevokedPlacement,
    /// The transport reports the end of a connection while its WRITEs can still arrive.
    EarlyRelease,
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first broken invariant.
    pub violation: Option<String>,
    /// Counters of notable events.
    pub reached: BTreeMap<&'static str, u64>,
}

fn content(offset: u64, len: usize) -> &'static [u8] {
    static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut period = vec![0; PERIOD];
        ChaCha8Rng::seed_from_u64(0).fill(&mut period[..]);
        period.repeat(2 + MAX_READ_BYTES / PERIOD)
    });
    &BYTES[offset as usize % PERIOD..][..len]
}

#[derive(Clone, Copy)]
struct Read {
    offset: u64,
    len: usize,
    /// All replicas of its first chunk are corrupt.
    is_lost: bool,
    is_complete: bool,
}

struct State {
    rng: ChaCha8Rng,
    bug: Option<Bug>,
    reads: Vec<Read>,
    memory: ExternalMemory,
    outcome: Outcome,
}

impl State {
    fn reach(&mut self, event: &'static str) {
        *self.outcome.reached.entry(event).or_default() += 1;
    }

    fn check(&mut self, holds: bool, read: usize, otherwise: &str) {
        if !holds {
            self.outcome.violation.get_or_insert_with(|| format!("read {read} {otherwise}"));
        }
    }

    fn slot(&self, read: usize) -> Range<usize> {
        read * SLOT_BYTES..read * SLOT_BYTES + self.reads[read].len
    }

    /// The writes of the sink and of the transport pass here. The client's own show in the final content.
    fn write(&mut self, read: usize, at: usize, bytes: &[u8]) {
        self.check(!self.reads[read].is_complete, read, "was written after its completion");
        self.check(at + bytes.len() <= self.reads[read].len, read, "was written beyond its end");
        self.memory.write(self.slot(read).start + at, bytes);
    }

    /// Adds a read, and returns its offset and length.
    fn add_read(&mut self) -> (u64, usize) {
        let len = if self.rng.random_bool(0.1) { MAX_READ_BYTES } else { self.rng.random_range(1..5000) };
        // A third of them span two chunks.
        let before_boundary = self.rng.random_range(1..=3 * len as u64);
        let offset = self.reads.len() as u64 * READ_SPACING + u64::from(CHUNK_BYTES) - before_boundary;
        self.reads.push(Read { offset, len, is_lost: self.rng.random_bool(0.03), is_complete: false });
        (offset, len)
    }
}

impl Replies for Mutex<State> {
    fn delay(&self) -> Duration {
        let rng = &mut lock(self).rng;
        match rng.random_range(0..100) {
            0..70 => Duration::ZERO,
            70..88 => Duration::from_millis(rng.random_range(1..200)),
            _ => MAX_DELAY,
        }
    }

    fn arrive(&self, request: &ReadRequest, reply: &mut ReadReply, data: &mut [u8]) {
        let mut state = lock(self);
        let chunk = u64::from(request.chunk.unwrap_or_default().index);
        let offset = chunk * u64::from(CHUNK_BYTES) + u64::from(request.offset);
        data.copy_from_slice(content(offset, data.len()));
        reply.crc32c = payload_crc(data);
        let read = (offset / READ_SPACING) as usize;
        if state.rng.random_bool(0.02) || (state.reads[read].is_lost && offset == state.reads[read].offset) {
            state.reach("corrupt replies");
            data[0] ^= 1;
        } else if state.rng.random_bool(0.01) {
            state.reach("replies without bytes");
            reply.dirty = true;
        }
        if state.reads[read].is_complete {
            state.reach("replies after the completion");
        }
        if state.bug == Some(Bug::UnrevokedPlacement) {
            let at = (offset - state.reads[read].offset) as usize;
            state.write(read, at, data);
        }
    }

    fn uses_rdma(&self) -> bool {
        lock(self).rng.random_bool(0.7)
    }

    fn place(&self, position: usize, bytes: &[u8]) {
        let mut state = lock(self);
        state.reach("placed replies");
        state.write(position / SLOT_BYTES, position % SLOT_BYTES, bytes);
    }

    fn disconnect(&self) -> bool {
        let mut state = lock(self);
        state.reach("connections ended for a revocation");
        state.bug != Some(Bug::EarlyRelease)
    }
}

/// The destination of one batch.
struct Sink<'a> {
    state: &'a Mutex<State>,
    first_read: usize,
    count: usize,
    unflushed: usize,
    /// When completions were published.
    flushes: Vec<Instant>,
}

impl RangeSink for Sink<'_> {
    fn write(&mut self, range: usize, at: usize, bytes: &[u8]) {
        lock(self.state).write(self.first_read + range, at, bytes);
    }

    fn complete(&mut self, range: usize, result: Result<usize, FsError>) {
        let (mut state, read) = (lock(self.state), self.first_read + range);
        let (Read { offset, len, is_lost, .. }, slot) = (state.reads[read], state.slot(read));
        let (bytes, expected) = (state.memory.bytes(slot.clone()), content(offset, len));
        let is_correct = match result {
            Ok(received) => received == len && bytes == expected,
            Err(_) => {
                is_lost && bytes.iter().zip(expected).all(|(byte, expected)| byte == expected || *byte == 0)
            }
        };
        let is_first = !std::mem::replace(&mut state.reads[read].is_complete, true);
        state.check(is_first, read, "completed twice");
        state.check(is_correct, read, "completed without the file's bytes");
        state.memory.write(slot.start, &vec![REUSED; len]);
        if is_lost {
            state.reach("failed reads");
        }
        self.unflushed += 1;
    }

    fn flush(&mut self) {
        if std::mem::take(&mut self.unflushed) > 0 {
            self.flushes.push(Instant::now());
        }
    }

    fn placement(&self) -> Option<Placement> {
        let state = lock(self.state);
        let positions = (self.first_read..).take(self.count).map(|read| state.slot(read).start).collect();
        Some(Placement { memory: state.memory.clone(), positions })
    }
}

async fn program(fs: &Fs3, file: &File, state: &Mutex<State>) {
    for _ in 0..BATCHES {
        let (first_read, mut ranges) = (lock(state).reads.len(), Vec::new());
        let count = lock(state).rng.random_range(1..=MAX_BATCH_READS);
        for _ in 0..count {
            let (offset, len) = lock(state).add_read();
            ranges.push(FileRange { file, offset, len });
        }
        let mut sink = Sink { state, first_read, count, unflushed: 0, flushes: Vec::new() };
        fs.read_ranges_into(&ranges, &mut sink).await;
        let mut state = lock(state);
        for read in first_read..first_read + count {
            let is_published = state.reads[read].is_complete && sink.unflushed == 0;
            state.check(is_published, read, "was not completed and flushed when the call returned");
        }
        if sink.flushes.first().is_some_and(|first| first.elapsed() > Duration::from_millis(10)) {
            state.reach("completions long before the end of their batch");
        }
    }
}

/// Runs a simulation on this thread.
pub fn run(seed: u64, bug: Option<Bug>) -> Outcome {
    Clock::run(|clock| async move {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let mut bytes = vec![0; PROGRAMS * BATCHES * MAX_BATCH_READS * SLOT_BYTES];
        let address = NonNull::new(bytes.as_mut_ptr()).expect("a vector has an address");
        // SAFETY: the vector owns the bytes, and moving it does not move them.
        let memory = unsafe { ExternalMemory::new(address, bytes.len(), bytes) };
        let state =
            Arc::new(Mutex::new(State { rng, bug, reads: Vec::new(), memory, outcome: Outcome::default() }));
        let cluster = Cluster::start(Hardware { servers: 4, ..Hardware::FAST }, clock).await;
        let cluster = cluster.with_replies(state.clone());
        let fs = cluster.connect().await;
        let file = create_file(&fs, "samples", 1 << 40, false).await;
        join_all([(); PROGRAMS].map(|()| program(&fs, &file, &state))).await;
        tokio::time::sleep(2 * MAX_DELAY).await;
        let mut state = lock(&state);
        for read in 0..state.reads.len() {
            let is_unchanged = *state.memory.bytes(state.slot(read)) == *vec![REUSED; state.reads[read].len];
            state.check(is_unchanged, read, "was written after its completion");
        }
        let mut outcome = state.outcome.clone();
        let counts = [("abandoned calls", cluster.take_traffic().abandoned), ("retries", fs.stats().retries)];
        outcome.reached.extend(counts.into_iter().filter(|(_, count)| *count > 0));
        outcome
    })
}
