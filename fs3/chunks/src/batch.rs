//! Batched reads: one call to each server for many small reads, and replies that land at their final addresses.
//!
//! A server checks and answers each read as if it had come alone. A read without a good answer is repeated alone, with
//! the retries and hedges of [`ChunkIo::read`].
//!
//! This path takes no lock and allocates nothing for a single read, only for a call or for the whole operation.

use crate::FsError;
use crate::attempt::ReadRound;
use crate::batch_call::{Answer, BatchCall};
use crate::chunkio::{ChunkIo, Ranking, Wanted};
use crate::routing::{Replica, Routing};
use crate::window::cost;
use firefly_net::{Buf, ExternalMemory};
use firefly_types::ChainId;
use fs3_core::target::{MAX_BATCH_BYTES, MAX_BATCH_READS};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{HashMap, VecDeque};

/// Longer reads have their own calls, whose cost is small beside theirs.
const MAX_BATCHED_READ_BYTES: u32 = 64 << 10;

/// A call has at most this payload, plus a block for each read. Its reply comes only after its last read, so larger
/// calls would leave the disk idle while the client verifies. Calls of the smallest reads may be larger, because
/// their cost is mostly that of the call.
const CALL_BYTES: u32 = 1 << 20;
const CALL_BYTES_PER_READ: u32 = 4096;
const _: () = assert!(CALL_BYTES + MAX_BATCH_READS as u32 * CALL_BYTES_PER_READ <= MAX_BATCH_BYTES);

/// An operation may start so many calls whatever the window, so that a few that are retried do not stall the rest.
const MIN_PARALLEL_CALLS: usize = 16;

/// The final addresses of reads. A transport that can reach them receives replies there.
pub struct Placement {
    /// The memory of all reads.
    pub memory: ExternalMemory,
    /// For each read, its start in `memory`.
    pub positions: Vec<usize>,
}

/// The verified bytes of a read. They are fewer than asked for if the chunk ends.
pub enum Received {
    /// In payload memory, which the receiver should free soon.
    Buffer(Buf),
    /// So many are at the read's [`Placement`].
    Placed(usize),
}

/// The receiver of [`ChunkIo::read_replies`].
pub trait ReplySink: Send {
    /// A reply has arrived. Its results follow.
    fn begin_reply(&mut self) {}

    /// Takes the only result of the read with this index. No transport writes to its placement afterwards.
    fn receive(&mut self, read: usize, result: Result<Received, FsError>);

    /// The reply has no more results.
    fn end_reply(&mut self) {}
}

/// The replica that is asked first for a chain.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) chain_version: u64,
    pub(crate) replica: &'a Replica,
    pub(crate) node: u32,
    /// A late call may be given up for another replica.
    pub(crate) has_alternative: bool,
    /// Over RDMA, giving up a placed call can cost the connection. So a disk that was late gets none.
    may_place: bool,
    /// The same number for all routes with one address.
    server: usize,
}

/// The reads of one call, by their indices.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) reads: Vec<usize>,
    pub(crate) bytes: u32,
}

enum Job {
    /// One attempt at one server.
    Call { batch: Batch, may_place: bool },
    /// A read with retries.
    Single(usize),
}

enum Done {
    Call(Batch, Option<Answer>),
    Single(usize, Result<Buf, FsError>),
}

/// Groups reads into calls. Each item has a read's length, and its server's number if that is known. Returns the calls,
/// and the reads without a server.
fn group(reads: impl Iterator<Item = (u32, Option<usize>)>) -> (Vec<Batch>, Vec<usize>) {
    let (mut open, mut full, mut unrouted) = (Vec::<Batch>::new(), Vec::new(), Vec::new());
    for (read, (length, server)) in reads.enumerate() {
        let Some(server) = server else {
            unrouted.push(read);
            continue;
        };
        if length > MAX_BATCHED_READ_BYTES {
            full.push(Batch { reads: vec![read], bytes: length });
            continue;
        }
        open.resize_with(open.len().max(server + 1), Batch::default);
        let batch = &mut open[server];
        let max_bytes = CALL_BYTES + batch.reads.len() as u32 * CALL_BYTES_PER_READ;
        if batch.reads.len() == MAX_BATCH_READS || batch.bytes + length > max_bytes {
            full.push(std::mem::take(batch));
        }
        batch.reads.push(read);
        batch.bytes += length;
    }
    full.extend(open.into_iter().filter(|batch| !batch.reads.is_empty()));
    (full, unrouted)
}

fn first_replica<'a>(
    ranking: &Ranking<'_>,
    routing: &'a Routing,
    chain: ChainId,
    turn: usize,
) -> Option<Route<'a>> {
    let chain = routing.chain(chain)?;
    let place = ReadRound::first(chain.serving.len(), turn, |place| {
        ranking.rank(routing, chain.serving[place].target)
    })?;
    let replica = &chain.serving[place];
    let node = routing.node_of(replica.target);
    Some(Route {
        chain_version: chain.version,
        replica,
        node,
        has_alternative: chain.serving.len() > 1,
        may_place: !ranking.latencies.was_overtaken(node),
        server: 0,
    })
}

/// Adapts a closure to [`ReplySink`], for reads without a placement.
struct Buffers<'a>(&'a mut (dyn FnMut(usize, Result<Buf, FsError>) + Send));

impl ReplySink for Buffers<'_> {
    fn receive(&mut self, read: usize, result: Result<Received, FsError>) {
        let buffer = |received| match received {
            Received::Buffer(buffer) => buffer,
            Received::Placed(_) => unreachable!("these reads have no placement"),
        };
        (self.0)(read, result.map(buffer));
    }
}

impl ChunkIo {
    /// As [`ChunkIo::read`] for each of `wanted`. `land` gets their places and results as they come, and
    /// is to let go of the bytes soon.
    pub async fn read_many(
        &self,
        wanted: &[Wanted],
        land: &mut (dyn FnMut(usize, Result<Buf, FsError>) + Send),
    ) {
        self.read_replies(wanted, None, &mut Buffers(land)).await;
    }

    /// As [`ChunkIo::read_many`], but `sink` gets the results of each call together, and replies may be placed.
    /// Placed bytes that are not verified are replaced with zeros.
    pub async fn read_replies(
        &self,
        wanted: &[Wanted],
        placement: Option<&Placement>,
        sink: &mut dyn ReplySink,
    ) {
        let routing = self.routing().current();
        let routes = self.routes(&routing, wanted);
        let servers = routes.iter().map(|route| route.map(|route| route.server));
        let (batches, unrouted) = group(wanted.iter().map(|wanted| wanted.length).zip(servers));
        let job = |batch: Batch| {
            let may_place = placement.is_some()
                && batch.reads.iter().all(|read| routes[*read].is_some_and(|r| r.may_place));
            match batch.reads[..] {
                // Only `read` can hedge a read of erasure-coded data, by reconstruction.
                [read] if !may_place || wanted[read].coded.is_some() => Job::Single(read),
                _ => Job::Call { batch, may_place },
            }
        };
        let mut jobs: VecDeque<Job> =
            batches.into_iter().map(job).chain(unrouted.into_iter().map(Job::Single)).collect();
        let calls = &BatchCall { io: self, wanted, routes: &routes, placement };
        let (mut running, mut running_bytes) = (FuturesUnordered::new(), 0);
        loop {
            // One window at a time, so that other readers do not queue behind all of a large operation.
            while (running.len() < MIN_PARALLEL_CALLS || running_bytes < self.reads.limit())
                && let Some(job) = jobs.pop_front()
            {
                let bytes = match &job {
                    Job::Call { batch, .. } => cost(batch.bytes.into()),
                    Job::Single(read) => cost(wanted[*read].length.into()),
                };
                running_bytes += bytes;
                running.push(async move {
                    let done = match job {
                        Job::Call { batch, may_place } => {
                            // Boxed, because single reads would carry this large future too.
                            let answer = Box::pin(calls.send(&batch, may_place)).await;
                            Done::Call(batch, answer)
                        }
                        Job::Single(read) => Done::Single(read, self.read(&wanted[read]).await),
                    };
                    (bytes, done)
                });
            }
            let Some((bytes, done)) = running.next().await else { return };
            running_bytes -= bytes;
            sink.begin_reply();
            match done {
                Done::Single(read, result) => sink.receive(read, result.map(Received::Buffer)),
                Done::Call(batch, None) => {
                    batch.reads.into_iter().for_each(|read| jobs.push_front(Job::Single(read)))
                }
                Done::Call(batch, Some(answer)) => {
                    let unverified =
                        calls.deliver(&batch, answer, sink, |read| jobs.push_front(Job::Single(read)));
                    if !unverified.reads.is_empty() {
                        jobs.push_front(Job::Call { batch: unverified, may_place: false });
                    }
                }
            }
            sink.end_reply();
        }
    }

    /// The route of each read. `None`: its chain has no serving replica.
    fn routes<'a>(&self, routing: &'a Routing, wanted: &[Wanted]) -> Vec<Option<Route<'a>>> {
        let turn = self.turn();
        let mut chains: Vec<ChainId> = wanted.iter().map(|wanted| wanted.chain).collect();
        chains.sort_unstable();
        chains.dedup();
        let mut servers = HashMap::with_capacity(chains.len());
        let ranking = self.ranking();
        let mut by_chain: Vec<_> =
            chains.iter().map(|chain| first_replica(&ranking, routing, *chain, turn)).collect();
        drop(ranking);
        for route in by_chain.iter_mut().flatten() {
            let next = servers.len();
            route.server = *servers.entry(route.replica.address.as_str()).or_insert(next);
        }
        wanted.iter().map(|wanted| by_chain[chains.partition_point(|chain| *chain < wanted.chain)]).collect()
    }

    /// Whom to ask first about chunks of a chain, and under which version.
    pub(crate) fn replica<'a>(
        &self,
        routing: &'a Routing,
        chain: ChainId,
        turn: usize,
    ) -> Option<(u64, &'a Replica)> {
        first_replica(&self.ranking(), routing, chain, turn).map(|route| (route.chain_version, route.replica))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_reads_of_one_server_travel_together_up_to_the_limits() {
        let servers = [Some(0), Some(1), None].into_iter().cycle();
        let (batches, unrouted) =
            group([100, 200, 300, 400, 64 << 10, 500, (64 << 10) + 1].into_iter().zip(servers));
        let batch = |reads: &[usize], bytes| Batch { reads: reads.to_vec(), bytes };
        assert_eq!(
            batches,
            [batch(&[6], (64 << 10) + 1), batch(&[0, 3], 500), batch(&[1, 4], 200 + (64 << 10))]
        );
        assert_eq!(unrouted, [2, 5]);

        let sizes = |length, count| -> Vec<usize> {
            group(std::iter::repeat_n((length, Some(0)), count))
                .0
                .iter()
                .map(|batch| batch.reads.len())
                .collect()
        };
        assert_eq!(sizes(4096, 2 * MAX_BATCH_READS + 1), [MAX_BATCH_READS, MAX_BATCH_READS, 1]);
        assert_eq!(sizes(MAX_BATCHED_READ_BYTES, 40), [17, 17, 6]);
    }
}
