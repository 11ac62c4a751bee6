//! Batched reads into a program's memory, under late, corrupt, hedged and repeated replies.
//!
//! The invariants: each read completes once, with the file's bytes, and nothing writes to its memory after that.

use super::clock::Clock;
use super::cluster::{CHUNK_BYTES, Cluster, Hardware, Replies, create_file};
use firefly_proto::storage::{ReadReply, ReadRequest};
use firefly_types::lock;
use fs3_client::{File, FileRange, Fs3, FsError, RangeSink};
use fs3_core::target::payload_crc;
use futures::future::join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tokio::time::Instant;

const PROGRAMS: usize = 3;
const BATCHES: usize = 4;

/// Each read has its own chunks, so that a reply belongs to one read.
const READ_SPACING: u64 = 2 * CHUNK_BYTES as u64;

/// Longer than the reads that travel in batches.
const MAX_READ_BYTES: usize = 80 << 10;

/// The file repeats its content after this prime number of bytes.
const PERIOD: usize = 65_521;

/// Longer than the client's timeout.
const MAX_DELAY: Duration = Duration::from_secs(4);

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The transport places replies in the program's memory, and still does so after the client has abandoned the call.
    UnrevokedPlacement,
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

struct Read {
    offset: u64,
    memory: Vec<u8>,
    is_complete: bool,
}

struct State {
    rng: ChaCha8Rng,
    bug: Option<Bug>,
    reads: Vec<Read>,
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

    /// Every write to a program's memory passes here.
    fn write(&mut self, read: usize, at: usize, bytes: &[u8]) {
        self.check(!self.reads[read].is_complete, read, "was written after its completion");
        self.reads[read].memory[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Adds a read, and returns its offset and length.
    fn add_read(&mut self) -> (u64, usize) {
        let len = if self.rng.random_bool(0.1) { MAX_READ_BYTES } else { self.rng.random_range(1..5000) };
        // A third of them span two chunks.
        let before_boundary = self.rng.random_range(1..=3 * len as u64);
        let offset = self.reads.len() as u64 * READ_SPACING + u64::from(CHUNK_BYTES) - before_boundary;
        self.reads.push(Read { offset, memory: vec![0; len], is_complete: false });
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
        if state.rng.random_bool(0.02) {
            state.reach("corrupt replies");
            data[0] ^= 1;
        }
        let read = (offset / READ_SPACING) as usize;
        if state.reads[read].is_complete {
            state.reach("replies after the completion");
        }
        if state.bug == Some(Bug::UnrevokedPlacement) {
            let at = (offset - state.reads[read].offset) as usize;
            state.write(read, at, data);
        }
    }
}

/// The destination of one batch.
struct Sink<'a> {
    state: &'a Mutex<State>,
    first_read: usize,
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
        let Read { offset, memory, is_complete } = &mut state.reads[read];
        let is_correct = result.is_ok_and(|len| memory[..len] == *content(*offset, memory.len()));
        let is_first = !std::mem::replace(is_complete, true);
        state.check(is_first, read, "completed twice");
        state.check(is_correct, read, "completed without the file's bytes");
        self.unflushed += 1;
    }

    fn flush(&mut self) {
        if std::mem::take(&mut self.unflushed) > 0 {
            self.flushes.push(Instant::now());
        }
    }
}

async fn program(fs: &Fs3, file: &File, state: &Mutex<State>) {
    for _ in 0..BATCHES {
        let (first_read, mut ranges) = (lock(state).reads.len(), Vec::new());
        let count = lock(state).rng.random_range(1..24);
        for _ in 0..count {
            let (offset, len) = lock(state).add_read();
            ranges.push(FileRange { file, offset, len });
        }
        let mut sink = Sink { state, first_read, unflushed: 0, flushes: Vec::new() };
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
        let state = Arc::new(Mutex::new(State { rng, bug, reads: Vec::new(), outcome: Outcome::default() }));
        let cluster = Cluster::start(Hardware { servers: 4, ..Hardware::FAST }, clock).await;
        let cluster = cluster.with_replies(state.clone());
        let fs = cluster.connect().await;
        let file = create_file(&fs, "samples", 1 << 40, false).await;
        join_all([(); PROGRAMS].map(|()| program(&fs, &file, &state))).await;
        tokio::time::sleep(2 * MAX_DELAY).await;
        let mut outcome = lock(&state).outcome.clone();
        let counts = [("abandoned calls", cluster.take_traffic().abandoned), ("retries", fs.stats().retries)];
        outcome.reached.extend(counts.into_iter().filter(|(_, count)| *count > 0));
        outcome
    })
}
