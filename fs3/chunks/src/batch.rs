//! Many reads at once. Small ones travel together, one call to each server; what is not answered well
//! there is asked for alone, with all that [`ChunkIo::read`] does about failures.
//!
//! They are those that a loader asks for at once, and what one request of a program takes from several chunks. A server checks and
//! answers each read as if it had come alone, and asks its disk for all at once. Large reads go alone, since a batch costs a copy.

use crate::FsError;
use crate::attempt::Next;
use crate::chunkio::{ChunkIo, ReadOutcome, Wanted, bytes_of, decode};
use crate::latency::Kind;
use crate::routing::{Replica, Routing};
use crate::stats::add;
use crate::window::cost;
use firefly_net::{Buf, Call};
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{ReadBatchReply, ReadBatchRequest, ReadRequest};
use firefly_types::{ChainId, ErrorKind, TargetId};
use fs3_core::target::{MAX_BATCH_BYTES, MAX_BATCH_READS};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use std::collections::{HashMap, VecDeque};

/// Longer reads go alone: their bytes come straight from the disk, those of a batch are put together by
/// the server first, which for so many costs as much as a call.
const MOST_SMALL: u32 = 64 << 10;

/// An operation may start so many calls whatever the window, so that a few that are retried do not stall the rest.
const MIN_PARALLEL_CALLS: usize = 16;

/// Reads for one server, by their places.
#[derive(Debug, Default, PartialEq, Eq)]
struct Batch {
    reads: Vec<usize>,
    bytes: u32,
}

/// One call of an operation.
enum Job<'a> {
    Batch(&'a str, Batch),
    Single(usize),
}

/// The results of reads that have arrived together, with their places.
type Reply = Vec<(usize, Result<Buf, FsError>)>;

/// A read that was answered, or is to be repeated alone.
type Answered = (usize, Option<Result<Buf, FsError>>);

/// Puts small reads together that go to one server. `of` says where each goes, if that is known. Gives
/// the batches, and what goes alone.
fn group<A: Eq + std::hash::Hash + Copy>(
    lengths: &[u32],
    of: impl Fn(usize) -> Option<A>,
) -> (Vec<(A, Batch)>, Vec<usize>) {
    let (mut open, mut full, mut alone) = (HashMap::<A, Batch>::new(), Vec::new(), Vec::new());
    for (nth, length) in lengths.iter().enumerate() {
        let Some(address) = of(nth).filter(|_| *length <= MOST_SMALL) else {
            alone.push(nth);
            continue;
        };
        let batch = open.entry(address).or_default();
        if batch.reads.len() == MAX_BATCH_READS || batch.bytes + length > MAX_BATCH_BYTES {
            full.push((address, std::mem::take(batch)));
        }
        batch.reads.push(nth);
        batch.bytes += length;
    }
    full.extend(open);
    full.retain(|(_, batch)| {
        let is_one = batch.reads.len() == 1;
        alone.extend(batch.reads.iter().filter(|_| is_one));
        !is_one
    });
    (full, alone)
}

impl ChunkIo {
    /// As [`ChunkIo::read`] for each of `wanted`. `land` gets their places and results as they come, and
    /// is to let go of the bytes soon.
    pub async fn read_many(
        &self,
        wanted: &[Wanted],
        land: &mut (dyn FnMut(usize, Result<Buf, FsError>) + Send),
    ) {
        self.read_replies(wanted, &mut |reply| reply.into_iter().for_each(|(nth, result)| land(nth, result)))
            .await;
    }

    /// As [`ChunkIo::read_many`], but `land` gets the results of each call together. Each read has exactly one result.
    pub async fn read_replies(&self, wanted: &[Wanted], land: &mut (dyn FnMut(Reply) + Send)) {
        let routing = self.routing().current();
        let (turn, mut replicas) = (self.turn(), HashMap::new());
        for Wanted { chain, .. } in wanted {
            replicas.entry(*chain).or_insert_with(|| self.replica(&routing, *chain, turn));
        }
        let lengths: Vec<u32> = wanted.iter().map(|w| w.length).collect();
        let address = |nth: usize| replicas[&wanted[nth].chain].map(|(_, replica)| replica.address.as_str());
        let (batches, alone) = group(&lengths, address);
        let batches = batches.into_iter().map(|(address, batch)| Job::Batch(address, batch));
        let mut jobs: VecDeque<Job<'_>> = batches.chain(alone.into_iter().map(Job::Single)).collect();
        let (mut running, mut running_bytes) = (FuturesUnordered::<BoxFuture<'_, _>>::new(), 0);
        loop {
            // One window at a time, so that other readers do not queue behind all of a large operation.
            while (running.len() < MIN_PARALLEL_CALLS || running_bytes < self.reads.limit())
                && let Some(job) = jobs.pop_front()
            {
                let bytes = match &job {
                    Job::Batch(_, batch) => cost(batch.bytes.into()),
                    Job::Single(nth) => cost(wanted[*nth].length.into()),
                };
                let replicas = &replicas;
                running_bytes += bytes;
                running.push(Box::pin(async move { (bytes, self.run_job(job, wanted, replicas).await) }));
            }
            let Some((bytes, answered)) = running.next().await else { return };
            running_bytes -= bytes;
            let mut reply = Vec::with_capacity(answered.len());
            for (nth, answer) in answered {
                match answer {
                    Some(result) => reply.push((nth, result)),
                    None => jobs.push_front(Job::Single(nth)),
                }
            }
            land(reply);
        }
    }

    async fn run_job(
        &self,
        job: Job<'_>,
        wanted: &[Wanted],
        replicas: &HashMap<ChainId, Option<(u64, &Replica)>>,
    ) -> Vec<Answered> {
        let (address, batch) = match job {
            Job::Batch(address, batch) => (address, batch),
            Job::Single(nth) => return vec![(nth, Some(self.read(&wanted[nth]).await))],
        };
        let request = |nth: &usize| {
            let (version, replica) = replicas[&wanted[*nth].chain].expect("it is in a batch");
            self.request(&wanted[*nth], version, replica)
        };
        let reads: Vec<ReadRequest> = batch.reads.iter().map(request).collect();
        let answers = self.read_batch(address, batch.bytes, reads).await;
        let answers = batch.reads.into_iter().zip(answers);
        answers.map(|(nth, data)| (nth, data.filter(|data| wanted[nth].is_complete(data)).map(Ok))).collect()
    }

    /// Whom to ask first about chunks of a chain, and under which version.
    pub(crate) fn replica<'a>(
        &self,
        routing: &'a Routing,
        chain: ChainId,
        turn: usize,
    ) -> Option<(u64, &'a Replica)> {
        let chain = routing.chain(chain)?;
        match self.round(routing, chain, turn).next() {
            Next::Ask(place) => Some((chain.version, &chain.serving[place])),
            Next::Wait | Next::GiveUp => None,
        }
    }

    /// Asks one server once. `None` for what it did not answer well.
    async fn read_batch(&self, address: &str, bytes: u32, reads: Vec<ReadRequest>) -> Vec<Option<Buf>> {
        let routing = self.routing().current();
        // The first read's disk stands for the server.
        let node = reads.first().map_or(0, |read| routing.node_of(TargetId(read.target_id)));
        let Some(admission) = self.admit_read(node, bytes).await else { return vec![None; reads.len()] };
        let request = ReadBatchRequest { context: Some(self.context((0, 0))), reads };
        // If the batch is late and other replicas have its chunks, its reads are repeated one by one, on those.
        let has_others = |read: &ReadRequest| {
            routing.chain(ChainId(read.chain_id)).is_some_and(|chain| chain.serving.len() > 1)
        };
        let give_up = || -> Option<BoxFuture<'_, _>> {
            let unanswered = request.reads.iter().all(has_others).then(|| vec![None; request.reads.len()])?;
            Some(Box::pin(std::future::ready(Some(Ok(unanswered)))))
        };
        let read = std::pin::pin!(self.ask_batch(address, bytes, &request));
        match self.hedged(node, Kind::Batch, admission.run(read), give_up).await {
            Ok(answers) => answers,
            Err(error) => {
                tracing::debug!(%error, reads = request.reads.len(), "batched read failed; retrying each read separately");
                add(&self.stats.retries, 1);
                request.reads.iter().for_each(|read| self.failed(TargetId(read.target_id), error.kind()));
                vec![None; request.reads.len()]
            }
        }
    }

    async fn ask_batch(
        &self,
        address: &str,
        bytes: u32,
        request: &ReadBatchRequest,
    ) -> Result<Vec<Option<Buf>>, FsError> {
        let what = format!("{} reads from {address}", request.reads.len());
        let call = Call {
            method: method::READ_BATCH,
            head: request.encode_to_vec().into(),
            send: None,
            recv: Some(self.net().pool().alloc(bytes as usize).await),
            timeout: self.call_timeout,
        };
        let response = self.net().call(address, call).await.map_err(|error| FsError::call(&what, error))?;
        let results = decode::<ReadBatchReply>(&what, &response.head)?.results;
        let data = response.data.map(Buf::from).ok_or_else(|| FsError::protocol(&what, "no data buffer"))?;
        if results.len() != request.reads.len() {
            return Err(FsError::protocol(&what, format!("wrong number of results: {}", results.len())));
        }
        let mut answers = Vec::with_capacity(results.len());
        let mut from = 0;
        for (read, result) in request.reads.iter().zip(results) {
            let Some(reply) = result.reply else {
                let kind = u16::try_from(result.error_kind).map_or(ErrorKind::Internal, ErrorKind::from_code);
                self.failed(TargetId(read.target_id), kind);
                answers.push(None);
                continue;
            };
            let to = from + if reply.dirty { 0 } else { bytes_of(&reply, read) };
            if to > data.len() {
                return Err(FsError::protocol(&what, format!("short reply of {} bytes", data.len())));
            }
            answers.push(match self.judge(&reply, data.slice(from..to)) {
                ReadOutcome::Clean(data) => Some(data),
                ReadOutcome::Dirty | ReadOutcome::Damaged => None,
            });
            from = to;
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_reads_of_one_server_travel_together_up_to_the_limits() {
        let server = |nth: usize| [Some("a"), Some("b"), None][nth % 3];
        let (batches, alone) = group(&[100, 200, 300, 400, 64 << 10, 500, (64 << 10) + 1], server);
        let batch = |reads: &[usize], bytes| Batch { reads: reads.to_vec(), bytes };
        let by_server: HashMap<_, _> = batches.into_iter().collect();
        assert_eq!(
            by_server,
            HashMap::from([("a", batch(&[0, 3], 500)), ("b", batch(&[1, 4], 200 + (64 << 10)))])
        );
        assert_eq!(alone, [2, 5, 6], "nobody serves two of them, and the last is long");

        let (batches, alone) = group(&[1; 2 * MAX_BATCH_READS + 1], |_| Some(()));
        assert_eq!(batches.iter().map(|(_, b)| b.reads.len()).collect::<Vec<_>>(), [MAX_BATCH_READS; 2]);
        assert_eq!(alone, [2 * MAX_BATCH_READS]);
        let (batches, _) = group(&[MOST_SMALL; 100], |_| Some(()));
        let bytes: Vec<u32> = batches.iter().map(|(_, b)| b.bytes).collect();
        assert_eq!(bytes, [MAX_BATCH_BYTES, 36 * MOST_SMALL]);
    }
}
