//! Chunk requests to storage: reads from any serving replica, updates to the head, both retried
//! until the cluster's fail-over is over.

use crate::FsError;
use crate::attempt::{Answer, Next, ReadRound, repeats_update};
use crate::flow::{Attempt, FREE_BYTES};
use crate::lanes::Lanes;
use crate::latency::{Kind, Latencies};
use crate::options::ClientOptions;
use crate::parallel::all;
use crate::retry::Retry;
use crate::routing::{Chain, Replica, Routing, RoutingCache};
use crate::stalls::{Slot, Stalls};
use crate::stats::{Stats, add};
use crate::tickets::Tickets;
use crate::transport::Transport;
use crate::window::{Bounds, Window};
use bytes::Bytes;
use firefly_control::Session;
use firefly_net::{Buf, Call};
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{
    ChunkKey, CopyRequest, ReadReply, ReadRequest, RemoveRangeReply, RemoveRangeRequest, RequestContext,
    UpdateKind, UpdateReply, UpdateRequest,
};
use firefly_types::costs::{Cost, count};
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, Generation, TargetId, WireError, bugs, lock};
use fs3_core::coding::Coded;
use fs3_core::layout::Layout;
use fs3_core::target::payload_crc;
use futures::future::BoxFuture;
use prost::Message;
use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// How long a target that failed is asked last: about one fail-over, so that readers do not pay
/// the time-out of a dead node once per request.
const SUSPECT_FOR: Duration = Duration::from_secs(3);

/// Bound of a wait that another wait bounds already.
pub(crate) const MOST_PATIENCE: Duration = Duration::from_secs(60);

/// The client's window for reads. A new one arrives within the timeout even at 100 Mb/s.
const MIN_READ_WINDOW: u64 = 4 << 20;
const INITIAL_READ_WINDOW: u64 = 16 << 20;

/// The window for updates need not shrink further, because credit protects slow disks and links (see `flow`).
const MIN_UPDATE_WINDOW: u64 = 64 << 20;

/// The job id that is reserved for metadata leaders.
pub(crate) const LEADER_JOB: u64 = u64::MAX;

pub struct ChunkIo {
    net: Arc<dyn Transport>,
    routing: RoutingCache,
    pub session: Arc<Session>,
    pub lanes: Lanes,
    pub(crate) stalls: Stalls,
    pub reads: Arc<Window>,
    pub updates: Arc<Window>,
    /// Memory for degraded reads, in KiB. Each holds several buffers while it waits for another, so together they must
    /// not fill the pool.
    pub(crate) reconstructions: Semaphore,
    pub(crate) latencies: Mutex<Latencies>,
    /// Payload bytes that may still be sent without credit.
    pub free_bytes: Semaphore,
    spread: AtomicUsize,
    pub call_timeout: Duration,
    pub(crate) update_timeout: Duration,
    verify: bool,
    pub stats: Arc<Stats>,
    pub tickets: Tickets,
}

/// What one chunk update does; the payload, if any, is separate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Update {
    pub chunk: ChunkId,
    pub chain: ChainId,
    pub kind: UpdateKind,
    pub offset: u32,
    pub length: u32,
    pub chunk_bytes: u32,
    /// See `UpdateRequest.expected_length`.
    pub expected_length: u32,
}

impl Update {
    /// An update of no bytes at the start of a chunk.
    pub fn new(kind: UpdateKind, chunk: ChunkId, chain: ChainId, chunk_bytes: u32) -> Self {
        Self { chunk, chain, kind, offset: 0, length: 0, chunk_bytes, expected_length: 0 }
    }
}

/// Where the bytes of an update come from.
pub(crate) enum Content {
    /// From this client, if it has any.
    Payload(Option<Buf>),
    /// The head reads them itself.
    Copy(CopyRequest),
}

/// A part of a chunk that is to be read.
#[derive(Clone, Debug)]
pub struct Wanted {
    pub chunk: ChunkId,
    pub chain: ChainId,
    pub offset: u32,
    pub length: u32,
    /// Where its data lie, if they are coded.
    pub coded: Option<Arc<Coded>>,
    /// In an outage, the read fails with [`FsError::NoServer`]. Its caller can then release what it holds before it waits.
    pub is_deferrable: bool,
}

/// What a request is for, in words if they are wanted.
pub struct What {
    pub verb: &'static str,
    pub chunk: ChunkId,
    pub chain: ChainId,
}

impl Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of chunk {} on chain {}", self.verb, self.chunk, self.chain)
    }
}

pub enum ReadOutcome {
    Clean(Buf),
    Dirty,
    /// The bytes are not what their checksum says.
    Damaged,
}

/// The health of the replicas. It holds a lock.
pub(crate) struct Ranking<'a> {
    pub(crate) latencies: MutexGuard<'a, Latencies>,
    now: Instant,
}

impl Ranking<'_> {
    /// Replicas with a lower rank are asked first.
    pub(crate) fn rank(&self, routing: &Routing, target: TargetId) -> impl Ord + use<> {
        let is_suspect =
            self.latencies.suspects.get(&target).is_some_and(|since| self.now - *since < SUSPECT_FOR);
        (is_suspect, self.latencies.rank(routing.node_of(target), self.now))
    }
}

impl ChunkIo {
    pub fn new(
        options: &ClientOptions,
        net: Arc<dyn Transport>,
        routing: RoutingCache,
        session: Arc<Session>,
        stats: Arc<Stats>,
    ) -> Self {
        let max_bytes = max_window(&*net);
        let window = |min_bytes, initial_bytes, max_calls| {
            Window::new(Bounds { min_bytes, initial_bytes, max_bytes, max_calls })
        };
        Self {
            net,
            routing,
            session,
            lanes: Lanes::new(options.update_lanes),
            stalls: Stalls::default(),
            reads: window(MIN_READ_WINDOW, INITIAL_READ_WINDOW, options.reads_in_flight),
            updates: window(MIN_UPDATE_WINDOW, MIN_UPDATE_WINDOW, options.update_lanes),
            reconstructions: Semaphore::new((max_bytes >> 10) as usize),
            latencies: Mutex::default(),
            free_bytes: Semaphore::new(FREE_BYTES),
            // Different clients begin with different replicas.
            spread: AtomicUsize::new(rand::random::<u16>().into()),
            call_timeout: options.call_timeout,
            update_timeout: options.update_timeout,
            verify: !bugs::ENABLED || options.verify_reads,
            stats,
            tickets: Tickets::default(),
        }
    }

    pub fn net(&self) -> &dyn Transport {
        self.net.as_ref()
    }

    pub fn routing(&self) -> &RoutingCache {
        &self.routing
    }

    /// The bytes in memory from which they can be sent.
    pub async fn payload(&self, bytes: &[u8]) -> Buf {
        let mut payload = self.net.pool().alloc(bytes.len()).await;
        count(Cost::CopiedByte, bytes.len());
        payload.copy_from_slice(bytes);
        Buf::from(payload)
    }

    pub fn context(&self, lane: (u32, u64)) -> RequestContext {
        // Only the manager compares the terms of metadata leaders. Targets remember an attempt for hours, so they would refuse
        // a leader whose term is lower after a restore with a wrong clock.
        let is_leader = self.session.attempt.1 == LEADER_JOB;
        let (attempt_epoch, job_id) = if is_leader { (0, 0) } else { self.session.attempt };
        RequestContext {
            client_id: self.session.client_id,
            session_epoch: self.session.epoch(),
            channel: lane.0,
            sequence: lane.1,
            trace_id: rand::random(),
            attempt_epoch,
            job_id,
            ticket: 0,
        }
    }

    /// The context of a request that changes or queries `data`.
    pub fn context_for(&self, data: u64, lane: (u32, u64)) -> RequestContext {
        RequestContext { ticket: self.tickets.strongest(data), ..self.context(lane) }
    }

    fn suspect(&self, target: TargetId) {
        let suspects = &mut lock(&self.latencies).suspects;
        let now = Instant::now();
        suspects.retain(|_, since| now.duration_since(*since) < SUSPECT_FOR);
        suspects.insert(target, now);
    }

    pub(crate) fn is_suspect(&self, target: TargetId) -> bool {
        let suspects = &lock(&self.latencies).suspects;
        suspects.get(&target).is_some_and(|since| since.elapsed() < SUSPECT_FOR)
    }

    /// Takes note of a replica that did not answer. Old versions and damage say nothing about its health.
    pub(crate) fn failed(&self, target: TargetId, kind: ErrorKind) {
        if kind.is_retryable() && kind != ErrorKind::Stale {
            self.suspect(target);
        }
    }

    /// Reads take turns at beginning with another replica.
    pub(crate) fn turn(&self) -> usize {
        self.spread.fetch_add(1, Ordering::Relaxed)
    }

    /// The order in which replicas are asked: the fastest first, and those that failed lately last.
    pub(crate) fn round(&self, routing: &Routing, chain: &Chain, turn: usize) -> ReadRound {
        let ranking = self.ranking();
        ReadRound::new(chain.serving.len(), turn, |place| ranking.rank(routing, chain.serving[place].target))
    }

    pub(crate) fn ranking(&self) -> Ranking<'_> {
        Ranking { latencies: lock(&self.latencies), now: Instant::now() }
    }

    /// Bytes `offset .. offset + length` of a chunk as far as it has any: a shorter answer means
    /// that the chunk ends there, an empty one that it does not exist.
    pub fn read<'a>(&'a self, wanted: &'a Wanted) -> BoxFuture<'a, Result<Buf, FsError>> {
        // Boxed, because each caller's future would otherwise contain and copy both.
        match &wanted.coded {
            Some(coded) => Box::pin(self.read_coded(wanted, coded)),
            None => Box::pin(self.read_replicated(wanted)),
        }
    }

    async fn read_replicated(&self, wanted: &Wanted) -> Result<Buf, FsError> {
        let (chain_id, unknown) = (wanted.chain, Chain::default());
        let what = What { verb: "read", chunk: wanted.chunk, chain: chain_id };
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        loop {
            let routing = self.routing.current();
            let version = routing.version();
            let chain = routing.chain(chain_id).unwrap_or(&unknown);
            let mut round = self.round(&routing, chain, self.turn());
            let mut next = round.next();
            let mut failure = None;
            while let Next::Ask(place) = next {
                let replica = &chain.serving[place];
                let what = &what;
                let ask = |place: usize| async move {
                    let (replica, context) = (&chain.serving[place], Some(self.context((0, 0))));
                    self.read_once(
                        what,
                        replica,
                        &ReadRequest { context, ..self.request(wanted, chain.version, replica) },
                    )
                    .await
                };
                // Only a clean answer of the other replica counts. Anything else is left to the round.
                let hedge = || -> Option<BoxFuture<'_, _>> {
                    let other = ask(round.alternative()?);
                    Some(Box::pin(async {
                        Some(other.await).filter(|outcome| matches!(outcome, Ok(ReadOutcome::Clean(_))))
                    }))
                };
                let (node, queued) = (routing.node_of(replica.target), Instant::now());
                let admission = self.admit_read(node, wanted.length).await;
                // Repeated evictions count, so that reads from a silent disk fail in time.
                if admission.is_some() || retry.attempts() == 0 {
                    retry.exempt(queued.elapsed());
                }
                let outcome = match admission {
                    Some(admission) => {
                        let read = std::pin::pin!(ask(place));
                        self.hedged(node, Kind::of(wanted.length), admission.run(read), hedge).await
                    }
                    None => Err(FsError::Call {
                        what: what.to_string(),
                        kind: ErrorKind::Unavailable,
                        message: format!("{} does not answer in time; see `ff fs disk ls`", replica.address),
                    }),
                };
                let (answer, error) = match outcome {
                    Ok(ReadOutcome::Clean(data)) => {
                        retry.done();
                        return Ok(data);
                    }
                    Ok(ReadOutcome::Dirty) => {
                        let error = FsError::Call {
                            what: what.to_string(),
                            kind: ErrorKind::Unavailable,
                            message: "the chain's tail has an uncommitted update".into(),
                        };
                        (Answer::Dirty, error)
                    }
                    Ok(ReadOutcome::Damaged) => {
                        let message = format!("checksum mismatch in the data from target {}", replica.target);
                        (Answer::Failed(ErrorKind::Corrupt), corrupt(what, message))
                    }
                    Err(error) => (Answer::Failed(error.kind()), error),
                };
                next = round.answered(answer, self.routing.current().version() > version);
                match answer {
                    _ if next == Next::GiveUp => return Err(error),
                    Answer::Failed(ErrorKind::Corrupt) => {
                        tracing::warn!(%error, target_id = %replica.target, "corrupt replica; reading from another one");
                    }
                    Answer::Dirty => {}
                    Answer::Failed(kind) => self.failed(replica.target, kind),
                }
                if matches!(next, Next::Ask(_)) && answer != Answer::Dirty {
                    add(&self.stats.replica_switches, 1);
                }
                failure = Some(error);
            }
            if round.is_corrupt_everywhere() && retry.attempts() > 0 {
                return Err(FsError::Corrupt { what: what.to_string() });
            }
            if wanted.is_deferrable && (chain.serving.is_empty() || retry.may_wait_long()) {
                return Err(self.nobody_serves(&what, chain_id));
            }
            let failure = failure.unwrap_or_else(|| self.nobody_serves(&what, chain_id));
            retry.again(failure, self.routing.wait_newer(version, MOST_PATIENCE)).await?;
        }
    }

    /// The message without its context.
    pub fn request(&self, wanted: &Wanted, chain_version: u64, replica: &Replica) -> ReadRequest {
        self.request_with(wanted, chain_version, replica, self.tickets.read(wanted.chunk.data.get()))
    }

    pub(crate) fn request_with(
        &self,
        wanted: &Wanted,
        chain_version: u64,
        replica: &Replica,
        ticket: u64,
    ) -> ReadRequest {
        ReadRequest {
            context: None,
            chain_id: wanted.chain.get(),
            chain_version,
            target_id: replica.target.get(),
            chunk: Some(key(wanted.chunk)),
            offset: wanted.offset,
            length: wanted.length,
            verifies: self.verify,
            ticket,
        }
    }

    pub(crate) fn nobody_serves(&self, what: &dyn Display, chain: ChainId) -> FsError {
        FsError::NoServer { what: what.to_string(), missing: format!("chain {chain} has no serving target") }
    }

    /// Asks one replica. Its answer is verified here, and only here unless that fails: then the replica
    /// is told to look for itself, and to repair what it finds.
    pub async fn read_once(
        &self,
        what: &What,
        replica: &Replica,
        request: &ReadRequest,
    ) -> Result<ReadOutcome, FsError> {
        match self.ask(what, replica, request).await? {
            ReadOutcome::Damaged if request.verifies => {
                let again = ReadRequest { verifies: false, ..*request };
                self.ask(what, replica, &again).await
            }
            outcome => Ok(outcome),
        }
    }

    async fn ask(
        &self,
        what: &What,
        replica: &Replica,
        request: &ReadRequest,
    ) -> Result<ReadOutcome, FsError> {
        let call = Call {
            method: method::READ,
            head: request.encode_to_vec().into(),
            send: None,
            recv: Some(self.net.pool().alloc(request.length as usize).await),
            timeout: self.call_timeout,
        };
        let response = match self.net.call(&replica.address, call).await {
            Ok(response) => response,
            Err(error) => {
                let error = FsError::call(what, error);
                // A server may say "no such chunk" either way; a hole is not a failure.
                if error.kind() == ErrorKind::NotFound && matches!(error, FsError::Remote { .. }) {
                    return Ok(ReadOutcome::Clean(self.empty().await));
                }
                return Err(error);
            }
        };
        let reply = decode::<ReadReply>(what, &response.head)?;
        let data = match response.data {
            Some(data) => Buf::from(data),
            None => self.empty().await,
        };
        let expected = bytes_of(&reply, request);
        if !reply.dirty && data.len() != expected {
            let message = format!("target {} sent {} bytes, expected {expected}", replica.target, data.len());
            return Err(corrupt(what, message));
        }
        Ok(self.judge(&reply, data))
    }

    /// What an answer of the expected length is worth.
    pub fn judge(&self, reply: &ReadReply, data: Buf) -> ReadOutcome {
        if reply.dirty {
            return ReadOutcome::Dirty;
        }
        if !self.is_intact(reply, &data) {
            add(&self.stats.checksum_mismatches, 1);
            return ReadOutcome::Damaged;
        }
        add(&self.stats.reads, 1);
        add(&self.stats.bytes_read, data.len() as u64);
        ReadOutcome::Clean(data)
    }

    /// Whether `data` has the reply's checksum.
    pub(crate) fn is_intact(&self, reply: &ReadReply, data: &[u8]) -> bool {
        !self.verify || data.is_empty() || payload_crc(data) == reply.crc32c
    }

    pub(crate) async fn empty(&self) -> Buf {
        self.net.pool().alloc(0).await.freeze()
    }

    /// One update, exactly once however often it is sent.
    pub fn update(
        &self,
        update: Update,
        payload: Option<Buf>,
    ) -> BoxFuture<'_, Result<UpdateReply, FsError>> {
        Box::pin(self.change(update, Content::Payload(payload)))
    }

    pub(crate) async fn change(&self, update: Update, content: Content) -> Result<UpdateReply, FsError> {
        let mut payload = match &content {
            Content::Payload(payload) => payload.clone(),
            Content::Copy(_) => None,
        };
        let what = What { verb: name(update.kind), chunk: update.chunk, chain: update.chain };
        let bytes = payload.as_ref().map_or(0, |p| p.len() as u64);
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        let mut slot = self.take_slot(update.chain, bytes, &mut retry).await?;
        let mut crc = payload.as_deref().map_or(0, payload_crc);
        let result = loop {
            let routing = self.routing.current();
            let version = routing.version();
            let head =
                routing.chain(update.chain).and_then(|c| Some((c.version, c.serving.first()?.clone())));
            let error = match head {
                None => self.nobody_serves(&what, update.chain),
                Some((chain_version, head)) => {
                    let request = UpdateRequest {
                        context: Some(self.context_for(update.chunk.data.get(), slot.number())),
                        chain_id: update.chain.get(),
                        chain_version,
                        target_id: head.target.get(),
                        chunk: Some(key(update.chunk)),
                        kind: update.kind.into(),
                        offset: update.offset,
                        length: update.length,
                        crc32c: crc,
                        chunk_bytes: update.chunk_bytes,
                        expected_length: update.expected_length,
                    };
                    let (method, message) = match &content {
                        Content::Payload(_) => (method::UPDATE, request.encode_to_vec()),
                        Content::Copy(task) => (
                            method::COPY,
                            CopyRequest { update: Some(request), ..task.clone() }.encode_to_vec(),
                        ),
                    };
                    let (send, timeout) = (payload.clone(), self.update_timeout);
                    let call = Call { method, head: message.into(), send, recv: None, timeout };
                    let attempt = Attempt { what: &what, address: &head.address, request };
                    // One that has vanished says nothing; that it was replaced is known long before the
                    // time is over.
                    tokio::select! {
                        biased;
                        answer = self.send_update(&attempt, call, &mut retry) => match answer {
                            Ok(reply) => break Ok(reply),
                            Err(error) => error,
                        },
                        () = self.routing.head_replaced(update.chain, head.target) => FsError::NoServer {
                            what: what.to_string(),
                            missing: format!("target {} is no longer the head of the chain", head.target),
                        },
                    }
                }
            };
            // A copy has no payload that could be damaged in transit: its source is corrupt.
            let is_corrupt_source = matches!(content, Content::Copy(_)) && error.kind() == ErrorKind::Corrupt;
            if !repeats_update(error.kind()) || is_corrupt_source {
                break Err(error);
            }
            // A program may have changed its buffer, so that no retry could match the checksum. This does not wait for
            // memory, because the holders of that may be waiting for this lane.
            if error.kind() == ErrorKind::Corrupt
                && let Some(external) = payload.as_mut().filter(|payload| payload.is_external())
                && let Some(mut copy) = self.net.pool().try_alloc(external.len())
            {
                copy.copy_from_slice(external);
                (crc, *external) = (payload_crc(&copy), copy.freeze());
            }
            slot.failed(&error, matches!(content, Content::Copy(_)));
            // If this gives up, so does the lane: nobody knows whether the update happened.
            retry.again(error, self.routing.wait_newer(version, MOST_PATIENCE)).await?;
        };
        retry.done();
        slot.answered(result.is_ok());
        if result.is_ok() {
            add(&self.stats.writes, 1);
            add(&self.stats.bytes_written, bytes);
        }
        result
    }

    /// Removes the bytes of one generation of a file from `length` on. It has none from `end` on.
    pub async fn cut(
        &self,
        data: (DataId, Generation),
        layout: &Layout,
        length: u64,
        end: u64,
    ) -> Result<(), FsError> {
        if length >= end {
            return Ok(());
        }
        self.check_chains("truncating a file", layout.chains())?;
        let (boundary, keep) = layout.locate(length)?;
        if keep > 0 {
            let update = Update {
                chunk: ChunkId { data: data.0, generation: data.1, index: boundary },
                chain: layout.chain_of(boundary),
                kind: UpdateKind::Truncate,
                offset: 0,
                length: keep,
                chunk_bytes: layout.chunk_bytes(),
                expected_length: keep,
            };
            self.unless_down(update.chain, self.update(update, None)).await?;
        }
        let indices = layout.chunk_count(length)..layout.chunk_count(end);
        self.remove_chunks(data, layout, indices, false).await?;
        Ok(())
    }

    /// Removes the chunks of one generation of a file from the first index on. It has none behind the last:
    /// only chains that may hold one of these are asked. Returns how many there were. `is_over`: nobody writes
    /// this generation again, so copies of the requests that come late do no harm, and servers need not
    /// remember them.
    pub(crate) async fn remove_chunks(
        &self,
        (data, generation): (DataId, Generation),
        layout: &Layout,
        indices: Range<u64>,
        is_over: bool,
    ) -> Result<u64, FsError> {
        let Ok(first) = u32::try_from(indices.start) else { return Ok(0) };
        let chains: BTreeSet<ChainId> =
            indices.take(layout.chains().len()).map(|index| layout.chain_of(index as u32)).collect();
        let mut removals: Vec<BoxFuture<'_, _>> = Vec::with_capacity(chains.len());
        for chain in chains {
            let removal = self.remove_range((data.get(), generation.get()), chain, first, is_over);
            removals.push(if is_over {
                Box::pin(removal)
            } else {
                Box::pin(self.unless_down(chain, removal))
            });
        }
        let mut removed = 0;
        for result in all(removals).await {
            removed += result?;
        }
        Ok(removed)
    }

    /// Asks the last replica of a chain, which has committed all that was acknowledged. `request` is given
    /// the chain's version and the target.
    pub async fn ask_tail(
        &self,
        what: &str,
        chain: ChainId,
        method: u16,
        request: impl Fn(u64, TargetId) -> Vec<u8>,
    ) -> Result<Bytes, FsError> {
        self.ask_tail_within(what, chain, (method, self.call_timeout), request).await
    }

    /// As [`Self::ask_tail`], with another timeout for each call.
    pub(crate) async fn ask_tail_within(
        &self,
        what: &str,
        chain: ChainId,
        (method, timeout): (u16, Duration),
        request: impl Fn(u64, TargetId) -> Vec<u8>,
    ) -> Result<Bytes, FsError> {
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        loop {
            let routing = self.routing.current();
            let tail = routing.chain(chain).and_then(|c| Some((c.version, c.serving.last()?.clone())));
            let error = match tail {
                None => self.nobody_serves(&what, chain),
                Some((version, tail)) => {
                    let head = request(version, tail.target).into();
                    let call = Call { method, head, send: None, recv: None, timeout };
                    match self.net.call(&tail.address, call).await {
                        Ok(response) => {
                            retry.done();
                            return Ok(response.head);
                        }
                        Err(error) => FsError::call(&what, error),
                    }
                }
            };
            if !error.kind().is_retryable() {
                return Err(error);
            }
            retry.again(error, self.routing.wait_newer(routing.version(), MOST_PATIENCE)).await?;
        }
    }

    /// Removes all chunks of one file with index >= `from_index` from one chain.
    pub(crate) async fn remove_range(
        &self,
        data: (u64, u32),
        chain: ChainId,
        from_index: u32,
        is_over: bool,
    ) -> Result<u64, FsError> {
        let what = format!("removal of chunks d{}.g{} from {from_index} on chain {chain}", data.0, data.1);
        let mut removed = 0;
        loop {
            let mut retry = Retry::new(&what, &self.stats, &self.session);
            let mut slot = if is_over { None } else { Some(self.take_slot(chain, 0, &mut retry).await?) };
            let number = slot.as_ref().map_or((0, 0), Slot::number);
            let result = loop {
                let routing = self.routing.current();
                let version = routing.version();
                let head = routing.chain(chain).and_then(|c| Some((c.version, c.serving.first()?.clone())));
                let error = match head {
                    None => self.nobody_serves(&what, chain),
                    Some((chain_version, head)) => {
                        let request = RemoveRangeRequest {
                            context: Some(self.context_for(data.0, number)),
                            chain_id: chain.get(),
                            chain_version,
                            target_id: head.target.get(),
                            data_id: data.0,
                            generation: data.1,
                            from_index,
                        };
                        let call = Call {
                            method: method::REMOVE_RANGE,
                            head: request.encode_to_vec().into(),
                            send: None,
                            recv: None,
                            timeout: self.update_timeout,
                        };
                        match self.net.call(&head.address, call).await {
                            Ok(response) => break decode::<RemoveRangeReply>(&what, &response.head),
                            Err(error) => FsError::call(&what, error),
                        }
                    }
                };
                if !error.kind().is_retryable() {
                    break Err(error);
                }
                slot.iter_mut().for_each(|slot| slot.failed(&error, false));
                retry.again(error, self.routing.wait_newer(version, MOST_PATIENCE)).await?;
            };
            retry.done();
            slot.into_iter().for_each(|slot| slot.answered(result.is_ok()));
            let reply = result?;
            removed += u64::from(reply.removed);
            if !reply.remaining {
                return Ok(removed);
            }
        }
    }
}

/// The largest window: a quarter of the payload memory, which reads, updates and read-ahead share.
pub(crate) fn max_window(net: &dyn Transport) -> u64 {
    net.pool().limit() as u64 / 4
}

fn corrupt(what: &What, message: String) -> FsError {
    FsError::Remote { what: what.to_string(), error: WireError::new(ErrorKind::Corrupt, message) }
}

/// Bytes that come with the answer to a read.
fn bytes_of(reply: &ReadReply, request: &ReadRequest) -> usize {
    reply.chunk_length.saturating_sub(request.offset).min(request.length) as usize
}

pub fn key(chunk: ChunkId) -> ChunkKey {
    ChunkKey { data_id: chunk.data.get(), generation: chunk.generation.get(), index: chunk.index }
}

fn name(kind: UpdateKind) -> &'static str {
    match kind {
        UpdateKind::Write => "write",
        UpdateKind::Truncate => "truncation",
        UpdateKind::Remove => "removal",
        UpdateKind::Punch => "punch",
        UpdateKind::Replace | UpdateKind::Unspecified => "update",
    }
}

pub fn decode<M: Message + Default>(what: &dyn Display, head: &Bytes) -> Result<M, FsError> {
    M::decode(head.as_ref()).map_err(|error| FsError::protocol(what, error.to_string()))
}
