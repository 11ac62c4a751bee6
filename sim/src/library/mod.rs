//! The shipped chunk client ([`ChunkIo`]) in the world, beside the modelled clients and on the same chunks.
//!
//! Its routing, retries, hedged and batched reads, and exactly-once lanes meet the real storage nodes and manager under
//! all faults. It runs on a runtime with a paused clock, in turns with the world.

mod bridge;
mod mailbox;

use crate::bugs::Bug;
use crate::client::{NEVER, Sample, asked_for, wanted};
use crate::content::{CHUNKS, Effect, SLOT_BYTES, SLOTS, bytes_of, chain_of, tags_of};
use crate::world::World;
use bridge::Bridge;
use firefly_net::{Buf, Identity};
use firefly_proto::storage::UpdateKind;
use firefly_types::{ChunkId, ClusterId, ClusterSecret, ErrorKind, Nanos, RequestId};
use fs3_chunks::chunkio::{ChunkIo, Update, Wanted};
use fs3_chunks::routing::{RoutingCache, open_session};
use fs3_chunks::transport::Transport;
use fs3_chunks::{ClientOptions, FsError};
use fs3_core::layout::Layout;
use fs3_core::target::Context;
use futures::FutureExt;
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The resolution of the runtime's timers.
const TURN: Duration = Duration::from_millis(1);
const MAX_IN_FLIGHT: usize = 4;
/// The tags of the modelled clients are lower.
const FIRST_TAG: u64 = 1 << 50;

/// The results of reads, by their position.
type Reads = Vec<(usize, Result<Buf, FsError>)>;

enum Operation {
    Read { samples: Vec<Sample>, task: JoinHandle<Reads> },
    Change(Change),
}

struct Change {
    chunk: ChunkId,
    effect: Effect,
    /// What had been shown of each affected chunk at the start.
    shown: Vec<(ChunkId, u64)>,
    /// The numbers under which it was sent.
    requests: Vec<RequestId>,
    /// Returns the version that it made.
    task: JoinHandle<Result<u64, FsError>>,
}

/// Runs the world to its end, with the shipped client in it.
pub(crate) async fn run(world: &mut World) {
    let (mut bridge, stop) = (Bridge::new(), CancellationToken::new());
    let verify_reads = world.options.bug != Some(Bug::UnverifiedLibrary);
    let mut connecting = tokio::spawn(connect(Arc::new(bridge.mailbox.clone()), verify_reads, stop.clone()));
    let (mut io, mut in_flight, mut tag) = (None, Vec::new(), FIRST_TAG);
    let started = tokio::time::Instant::now();
    for turn in 1.. {
        if !world.run_until(Nanos::ZERO.after(TURN * turn)) {
            return;
        }
        for (context, chunk) in bridge.exchange(world) {
            note_request(world, &mut in_flight, &context, chunk);
        }
        tokio::time::sleep_until(started + TURN * turn).await;
        in_flight.retain_mut(|operation| !check_if_finished(world, operation));
        if io.is_none() {
            io = (&mut connecting).now_or_never().map(|io| io.expect("the client does not panic"));
        }
        if let Some(io) = io.as_ref().filter(|_| !world.is_calm && in_flight.len() < MAX_IN_FLIGHT) {
            tag += 1;
            let next = begin(world, io, &in_flight, tag);
            in_flight.push(next);
        }
        world.is_library_busy = !in_flight.is_empty();
    }
}

async fn connect(net: Arc<dyn Transport>, verify_reads: bool, stop: CancellationToken) -> Arc<ChunkIo> {
    let identity = Identity {
        cluster: ClusterId(1),
        secret: ClusterSecret::from_bytes([7; 32]),
        name: "library".into(),
    };
    // As much shorter as this world's leases are.
    let (call_timeout, update_timeout) = (Duration::from_millis(100), Duration::from_millis(150));
    let options = ClientOptions {
        call_timeout,
        update_timeout,
        verify_reads,
        ..ClientOptions::new("manager", identity)
    };
    let (stats, returns) = (Arc::default(), "the manager returns in time");
    let routing = RoutingCache::start(net.manager(), Arc::clone(&stats), stop.clone()).await.expect(returns);
    let session = open_session(net.manager(), &routing, "library", (0, 0), stop).await.expect(returns);
    Arc::new(ChunkIo::new(&options, net, routing, session, stats))
}

fn begin(world: &mut World, io: &Arc<ChunkIo>, in_flight: &[Operation], tag: u64) -> Operation {
    let Sample { chunk, slot, slots, .. } = world.sample();
    // One change per chain at a time, so that its requests can be told apart.
    let is_changing =
        in_flight.iter().any(|other| matches!(other, Operation::Change(c) if c.chunk.data == chunk.data));
    let effect = match world.rng.random_range(if is_changing { 0..45 } else { 0..100 }) {
        0..35 => return begin_reads(world, io, 1),
        35..45 => return begin_reads(world, io, 8),
        45..80 => Effect::Write { slot, slots, tag },
        80..85 => Effect::Punch { slot },
        85..92 => Effect::Truncate { slots: slot + 1 },
        92..96 => Effect::Remove,
        _ => Effect::RemoveRange,
    };
    let last = if effect == Effect::RemoveRange { CHUNKS - 1 } else { chunk.index };
    let affected = (chunk.index..=last).map(|index| ChunkId { index, ..chunk });
    let shown = affected.map(|chunk| (chunk, world.truth.shown(chunk))).collect();
    let task = tokio::spawn(change(io.clone(), chunk, effect));
    Operation::Change(Change { chunk, effect, shown, requests: Vec::new(), task })
}

fn begin_reads(world: &mut World, io: &Arc<ChunkIo>, count: usize) -> Operation {
    let mut samples: Vec<Sample> = (0..count).map(|_| world.sample()).collect();
    samples.iter_mut().for_each(|sample| sample.shown = world.truth.shown(sample.chunk));
    let part = |&Sample { chunk, slot, slots, .. }| {
        let range = asked_for(slot, slots);
        Wanted::new(chunk, chain_of(chunk), (range.start, range.end - range.start), None)
    };
    let (io, parts): (_, Vec<Wanted>) = (io.clone(), samples.iter().map(part).collect());
    let task = tokio::spawn(async move {
        let mut results = Reads::new();
        io.read_many(&parts, &mut |nth, result| results.push((nth, result))).await;
        results
    });
    Operation::Read { samples, task }
}

async fn change(io: Arc<ChunkIo>, chunk: ChunkId, effect: Effect) -> Result<u64, FsError> {
    let bytes = |slots: usize| (slots * SLOT_BYTES) as u32;
    let (kind, offset, length, payload) = match effect {
        Effect::Write { slot, slots, tag } => (
            UpdateKind::Write,
            bytes(slot),
            bytes(slots),
            Some(io.payload(bytes_of(tag, slots).as_ref()).await),
        ),
        Effect::Punch { slot } => (UpdateKind::Punch, bytes(slot), bytes(1), None),
        Effect::Truncate { slots } => (UpdateKind::Truncate, 0, bytes(slots), None),
        Effect::Remove => (UpdateKind::Remove, 0, 0, None),
        Effect::RemoveRange => {
            let layout = Layout::new(1 << 20, vec![chain_of(chunk)])?;
            let (from, end) = (u64::from(chunk.index) << 20, u64::from(CHUNKS) << 20);
            // It fails while its chain is down, and the metadata server's client then repeats it.
            loop {
                match io.cut((chunk.data, chunk.generation), &layout, from, end).await {
                    Err(error) if error.kind().is_retryable() && !matches!(error, FsError::GaveUp { .. }) => {
                        tokio::time::sleep(10 * TURN).await;
                    }
                    result => return result.map(|()| 0),
                }
            }
        }
    };
    let update = Update { offset, length, ..Update::new(kind, chunk, chain_of(chunk), bytes(SLOTS)) };
    Ok(io.update(update, payload).await?.version)
}

/// Tells the observer which operation a request stands for.
fn note_request(world: &mut World, in_flight: &mut [Operation], context: &Context, chunk: ChunkId) {
    let request = context.request().expect("changes are numbered");
    let change = in_flight.iter_mut().find_map(|operation| match operation {
        Operation::Change(change) if change.chunk == chunk => Some(change),
        _ => None,
    });
    let Some(change) = change else { return };
    if change.requests.contains(&request) {
        return world.reach("library: changes sent again");
    }
    match (change.effect, change.requests.first()) {
        (Effect::RemoveRange, _) => world.truth.begun_range(context, chunk),
        (_, Some(first)) => world.truth.renumbered(*first, request),
        (effect, None) => world.truth.begun(request, chunk, effect),
    }
    change.requests.push(request);
}

fn check_if_finished(world: &mut World, operation: &mut Operation) -> bool {
    match operation {
        Operation::Read { samples, task } => {
            let Some(results) = task.now_or_never() else { return false };
            for (nth, result) in results.expect("the client does not panic") {
                check_read(world, std::mem::replace(&mut samples[nth].shown, NEVER), &samples[nth], result);
            }
            assert!(samples.iter().all(|sample| sample.shown == NEVER), "every read has a result");
        }
        Operation::Change(change) => {
            let Some(result) = (&mut change.task).now_or_never() else { return false };
            check_change(world, change, result.expect("the client does not panic"));
        }
    }
    true
}

fn check_read(world: &mut World, shown: u64, sample: &Sample, result: Result<Buf, FsError>) {
    let Sample { chunk, slot, slots, .. } = *sample;
    match result.map(|bytes| tags_of(&bytes[wanted(slot, slots, bytes.len())])) {
        Ok(Ok(tags)) => world.truth.read_any_version(chunk, shown, slot, slots, &tags),
        Ok(Err(why)) => world.truth.fail("a read returns what was written", Some(chunk), why),
        Err(error) => return failed(world, chunk, &error),
    }
    world.reach("library: reads");
}

fn check_change(world: &mut World, change: &Change, result: Result<u64, FsError>) {
    match (result, change.effect) {
        (Ok(_), Effect::RemoveRange) => {
            for (chunk, shown) in &change.shown {
                world.truth.seen(*chunk, *shown, 0, "the removal of a range");
            }
            change.requests.iter().for_each(|request| world.truth.is_over(*request));
            world.reach("library: range removals");
        }
        (Ok(version), _) => {
            world.truth.updated(change.chunk, change.shown[0].1, version, change.requests[0]);
            world.reach("library: updates");
        }
        (Err(error), _) if error.kind() == ErrorKind::NoSpace => world.reach("library: full disks"),
        (Err(error), _) => failed(world, change.chunk, &error),
    }
}

fn failed(world: &mut World, chunk: ChunkId, error: &FsError) {
    world.truth.fail(
        "a valid operation does not fail permanently",
        Some(chunk),
        format!("the library: {error}"),
    );
}
