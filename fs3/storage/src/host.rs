//! One target at work: carries events into the machine and its actions out, to the disk, the wire
//! and the callers. Decides nothing by itself.

pub(crate) mod reads;

use crate::checked::Checked;
use crate::clock::now;
use crate::corrupt::{CorruptChunks, Versions};
use crate::engine::{BLOCK_BYTES, Disk, Done, Engine, EngineError, ReadPlan, Usage};
use crate::meter::{Meter, Metered, work_bytes};
use crate::wire::{self, Address};
use firefly_net::{Buf, Call, Client, Said};
use firefly_proto::{methods::storage as method, storage as pb};
use firefly_types::{Backoff, ChainId, ChainVersion, ChunkId, ErrorKind, TargetId, WireError, lock};
use fs3_chunks::probes::Prober;
use fs3_core::node;
use fs3_core::target::{
    Action, Answer, Context, Event, Forward, Handle, Meta, Resync, Target, Update, UpdateStatus, WriteError,
};
use prost::Message;
use std::collections::HashMap;
use std::future::Future;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context as Task, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Writes of so many bytes in all are given to the disk by whoever has them.
const SMALL: usize = 32 << 10;

/// The scrub reads a chunk in parts of this size, so that no request of a user waits long behind it.
const SCRUB_READ_BYTES: usize = 1 << 20;

/// Time for an answer from the successor. Longer than a loaded disk takes; a change of the chain
/// usually ends the wait earlier.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(4);
/// The same while the successor says that it makes progress. Sending the payload again would only add to its load.
const MAX_FORWARD_TIME: Duration = Duration::from_secs(25);
/// Time for an answer that needs no disk.
const SMALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the successor to confirm its progress. It allows for lost packets on a saturated link.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);

/// For a block under a write that no replica can repair at the moment: one may just be starting anew.
const REPAIR: Backoff = Backoff {
    first: Duration::from_millis(50),
    most: Duration::from_millis(500),
    total: Duration::from_secs(2),
};

/// What a host needs of its node.
pub(crate) trait Surroundings: Send + Sync + 'static {
    /// Address of the node that holds a target.
    fn address(&self, target: TargetId) -> Option<String>;
    /// To call other nodes with.
    fn client(&self) -> &Client;
    /// Probes the servers that do not answer calls.
    fn prober(&self) -> &Prober;
    /// Measures the disk.
    fn meter(&self) -> &Arc<Meter>;
    /// The manager should hear of this soon.
    fn report(&self);
    /// The machine has said something that the node must know. It is locked meanwhile.
    fn machine_said(&self, event: node::Event);
}

/// A part of a chunk that a client wants to read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    pub(crate) chunk: ChunkId,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    /// The client compares checksums itself.
    pub(crate) verifies: bool,
}

/// Takes the answer to an event, in the thread that knows it.
type Caller = Box<dyn FnOnce(Result<Answer, WireError>) -> Option<Said> + Send>;

pub(crate) struct Host<D> {
    id: TargetId,
    chain: ChainId,
    /// Tells it from earlier hosts of the same target.
    opening: u64,
    engine: Engine<D, Checked>,
    machine: Mutex<Target<Checked>>,
    waiting: Mutex<HashMap<Handle, Caller>>,
    handles: AtomicU64,
    stopped: AtomicBool,
    has_timers: AtomicBool,
    around: Arc<dyn Surroundings>,
    runtime: tokio::runtime::Handle,
    this: OnceLock<Weak<Self>>,
    repaired: AtomicU64,
    pub(crate) corrupt: Arc<Mutex<CorruptChunks>>,
    /// Writes at the disk, by their ids.
    writes: Mutex<HashMap<u64, Metered>>,
    /// Answered forwards, and their microseconds on the network.
    forwards: Mutex<(u64, u64)>,
}

impl<D: Disk + 'static> Host<D> {
    /// Starts the target's disk thread and clock. Must be called within a tokio runtime.
    pub(crate) fn start(
        chain: ChainId,
        opening: u64,
        engine: Engine<D, Checked>,
        machine: Target<Checked>,
        around: Arc<dyn Surroundings>,
    ) -> std::io::Result<(Arc<Self>, std::thread::JoinHandle<()>)> {
        let host = Arc::new(Self {
            id: machine.id(),
            chain,
            opening,
            engine,
            machine: Mutex::new(machine),
            waiting: Mutex::default(),
            handles: AtomicU64::new(1),
            stopped: AtomicBool::new(false),
            has_timers: AtomicBool::new(true),
            around,
            runtime: tokio::runtime::Handle::current(),
            this: OnceLock::new(),
            repaired: AtomicU64::new(0),
            corrupt: Arc::default(),
            writes: Mutex::default(),
            forwards: Mutex::default(),
        });
        let _ = host.this.set(Arc::downgrade(&host));
        let disk = Arc::clone(&host);
        let thread =
            std::thread::Builder::new().name(format!("disk {}", host.id)).spawn(move || disk.run_disk())?;
        tokio::spawn(Self::load_hints(Arc::downgrade(&host)));
        Ok((host, thread))
    }

    /// Ends the disk thread and everybody's waiting. Says how the disk had failed, if it had.
    pub(crate) fn stop(&self) -> Option<String> {
        self.stopped.store(true, Ordering::SeqCst);
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        waiting.into_values().for_each(|caller| drop(caller(Err(self.stopping()))));
        self.engine.stop()
    }

    /// Whether it failed because of what its volume holds, and not because of the disk.
    pub(crate) fn is_damaged(&self) -> bool {
        self.engine.core().is_damaged()
    }

    /// Lets go of the disk though calls that still run hold this host.
    pub(crate) fn release(&self) {
        self.engine.release();
        lock(&self.writes).clear();
    }

    pub(crate) fn id(&self) -> TargetId {
        self.id
    }

    /// Whether it serves, as far as it knows.
    pub(crate) fn serves(&self) -> bool {
        lock(&self.machine).chain().is_some_and(|c| c.serving.contains(&self.id))
    }

    /// The next target of the chain, if updates do not get through to it.
    pub(crate) fn stalled_by(&self) -> Option<TargetId> {
        lock(&self.machine).stalled_by()
    }

    /// Whether its disk had no room for a write a short while ago.
    pub(crate) fn is_full(&self) -> bool {
        lock(&self.machine).is_full()
    }

    pub(crate) fn has_blocked_writes(&self) -> bool {
        lock(&self.machine).has_blocked_writes()
    }

    pub(crate) fn is_progressing(&self) -> bool {
        lock(&self.machine).is_progressing()
    }

    pub(crate) fn forwards(&self) -> (u64, u64) {
        *lock(&self.forwards)
    }

    pub(crate) fn update_status(
        &self,
        context: &Context,
        version: ChainVersion,
        chunk: ChunkId,
    ) -> Result<UpdateStatus, WireError> {
        lock(&self.machine).update_status(context, version, chunk, now())
    }

    pub(crate) fn check_request(&self, context: &Context, version: ChainVersion) -> Result<(), WireError> {
        lock(&self.machine).check_request(context, version, now())
    }

    /// Whether others serve beside it.
    pub(crate) fn is_replicated(&self) -> bool {
        lock(&self.machine).chain().is_some_and(|c| c.serving.len() > 1)
    }

    /// The first committed chunk after this one.
    pub(crate) fn chunk_after(&self, after: Option<ChunkId>) -> Option<ChunkId> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        lock(&self.machine).committed().range((from, Bound::Unbounded)).next().map(|(chunk, _)| *chunk)
    }

    /// The last committed chunk, and the number of all.
    pub(crate) fn last_chunk(&self) -> (Option<ChunkId>, u64) {
        let machine = lock(&self.machine);
        (machine.committed().keys().next_back().copied(), machine.committed().len() as u64)
    }

    pub(crate) fn versions(&self, chunk: ChunkId) -> Versions {
        let machine = lock(&self.machine);
        let chain_version = machine.chain().map_or(ChainVersion(0), |chain| chain.version);
        (machine.committed().get(&chunk).map(|meta| meta.version), chain_version)
    }

    /// Records that the chunk has a corrupt block which no replica could repair.
    pub(crate) fn note_corrupt(&self, chunk: ChunkId) {
        if lock(&self.corrupt).insert(chunk, firefly_types::clock::unix_ns()) {
            tracing::error!(
                target_id = %self.id,
                %chunk,
                "cannot repair a corrupt chunk from a replica; unless parity restores it, `ff fs damage` names its file"
            );
        }
    }

    /// Verifies a chunk, repairs every block that another replica has, and records whether corruption remains. Returns
    /// the chunk's length and the work of the reads, or `None` if the target is out of service.
    pub(crate) async fn verify_chunk(&self, chunk: ChunkId) -> Option<(u64, u64)> {
        let plan = self.engine.plan_read(chunk, false, 0..u32::MAX);
        self.engine.core().check_open().ok()?;
        let Some(mut plan) = plan else {
            lock(&self.corrupt).remove(chunk);
            return Some((0, 0));
        };
        let (length, pool) = (plan.meta().length as usize, self.around.client().pool().clone());
        let (mut offset, mut failed_until, mut work, mut is_intact) = (0, 0, 0, true);
        while offset < length {
            let size = if offset < failed_until { BLOCK_BYTES } else { SCRUB_READ_BYTES };
            let range = offset..length.min(offset + size);
            (offset, work) = (range.end, work + work_bytes(range.len()));
            match self.read_plan(&mut plan, range.clone(), &pool).await {
                Ok(_) => {}
                Err(EngineError::Corrupt { index, .. }) if self.is_replicated() => {
                    if std::mem::take(&mut is_intact) {
                        // The other replicas now verify the block too, so that all of them report the chunk.
                        self.repair(&mut plan, chunk, index, false).await;
                    }
                    if range.len() > BLOCK_BYTES {
                        // Reading this part again by blocks repairs those that are corrupt only here.
                        (offset, failed_until) = (range.start, range.end);
                    }
                }
                Err(_) => {
                    self.engine.core().check_open().ok()?;
                    (offset, is_intact) = (length, false);
                }
            }
        }
        match is_intact {
            true => lock(&self.corrupt).remove(chunk),
            false => self.note_corrupt(chunk),
        }
        Some((length as u64, work))
    }

    /// Verifies the volume's own structures, and rewrites them if they are damaged.
    pub(crate) async fn scrub_metadata(&self) {
        let Some(host) = self.arc() else { return };
        let _ = tokio::task::spawn_blocking(move || host.engine.scrub_metadata()).await;
    }

    fn arc(&self) -> Option<Arc<Self>> {
        self.this.get()?.upgrade()
    }

    fn run_disk(&self) {
        // Answers and messages go out from here.
        let _runtime = self.runtime.enter();
        let mut driver = self.engine.driver();
        while let Some(ended) = self.engine.turn(&mut driver) {
            self.steps(ended.into_iter().filter_map(|done| self.ended(done)));
        }
    }

    fn ended(&self, done: Done<Checked>) -> Option<Event<Checked>> {
        if let Done::Written { id, .. } | Done::Corrupt { id, .. } = &done {
            lock(&self.writes).remove(id);
        }
        match done {
            Done::Written { chunk, id, result } => {
                // A full disk is refused by the thousand, and shows in the tables.
                if let Err(error) = result
                    && error != WriteError::NoSpace
                {
                    let reason = self.engine.failed();
                    tracing::warn!(target_id = %self.id, %chunk, ?error, reason, "a write failed");
                }
                Some(Event::Written { chunk, id, result })
            }
            Done::Flushed { id, ok } => Some(Event::Flushed { id, ok }),
            Done::Corrupt { id, base, version, update, at_once, index } => {
                self.repair_and_write(id, base, version, update, at_once, index);
                None
            }
        }
    }

    /// The block under a write is corrupt: get it from another replica, then write again.
    fn repair_and_write(
        &self,
        id: u64,
        base: u64,
        version: u64,
        update: Update<Checked>,
        at_once: bool,
        index: u32,
    ) {
        let Some(host) = self.arc() else { return };
        self.runtime.spawn(async move {
            let chunk = update.chunk;
            let start = index * BLOCK_BYTES as u32;
            let (started, mut attempt) = (Instant::now(), 0);
            while let Some(mut plan) = host.engine.plan_read(chunk, false, start..start + BLOCK_BYTES as u32)
            {
                if host.repair(&mut plan, chunk, index, true).await {
                    host.engine.queue(id, base, version, update, at_once);
                    return host.engine.begin(false);
                }
                attempt += 1;
                let delay = REPAIR.delay(attempt, started.elapsed(), 1.0);
                match delay.filter(|_| host.is_replicated()) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None => break,
                }
            }
            host.note_corrupt(chunk);
            host.step(Event::Written { chunk, id, result: Err(WriteError::Corrupt(index)) });
        });
    }

    /// One step of the machine, with everything that it asks for.
    pub(crate) fn step(&self, event: Event<Checked>) {
        self.steps([event]);
    }

    /// The same for events that are there together.
    fn steps(&self, events: impl IntoIterator<Item = Event<Checked>>) {
        let (mut messages, mut writes, mut bytes) = (Vec::new(), 0, 0);
        {
            let mut machine = lock(&self.machine);
            for event in events {
                for action in machine.step(event, now()) {
                    if let Action::Write { update, .. } = &action {
                        writes += 1;
                        bytes += update.payload.as_ref().map_or(0, |payload| payload.as_ref().len());
                    }
                    // Before the next step: a read that it grants must find what was committed.
                    messages.extend(self.act(action, machine.gave_way()));
                }
            }
            self.has_timers.store(machine.has_timers(), Ordering::Relaxed);
        }
        // Nobody waits for the machine meanwhile. Answers to one caller leave together at the end.
        let said: Vec<Said> = messages.into_iter().filter_map(|message| self.say(message)).collect();
        drop(said);
        if writes > 0 {
            // Behind the messages, since the next replica has the longer way to its disk.
            self.engine.begin(bytes <= SMALL);
        }
    }

    /// A step whose answer `caller` gets.
    pub(crate) fn tell(
        &self,
        event: impl FnOnce(Handle) -> Event<Checked>,
        caller: impl FnOnce(Result<Answer, WireError>) -> Option<Said> + Send + 'static,
    ) {
        let handle = self.handles.fetch_add(1, Ordering::Relaxed);
        lock(&self.waiting).insert(handle, Box::new(caller));
        if self.stopped.load(Ordering::SeqCst) {
            // Unless `stop` has told it already.
            let caller = lock(&self.waiting).remove(&handle);
            drop(caller.map(|caller| caller(Err(self.stopping()))));
            return;
        }
        self.step(event(handle));
    }

    /// A step whose answer somebody waits for.
    pub(crate) async fn ask(
        &self,
        event: impl FnOnce(Handle) -> Event<Checked>,
    ) -> Result<Answer, WireError> {
        let (send, receive) = oneshot::channel();
        self.tell(event, move |result| {
            let _ = send.send(result);
            None
        });
        receive.await.unwrap_or_else(|_| Err(self.stopping()))
    }

    fn stopping(&self) -> WireError {
        let message = format!("target {} is stopping: try another replica", self.id);
        WireError::new(ErrorKind::Unavailable, message)
    }

    /// Does what must be done before the machine's next step, and gives back what is to be said.
    fn act(&self, action: Action<Checked>, gave_way: bool) -> Option<Action<Checked>> {
        match action {
            Action::Write { id, base, version, update, commit } => {
                let bytes = update.payload.as_ref().map_or(0, |payload| payload.as_ref().len());
                lock(&self.writes).insert(id, self.around.meter().begin(bytes));
                self.engine.queue(id, base, version, update, commit);
            }
            Action::Commit { chunk, version } => {
                self.engine.commit(chunk, version);
            }
            Action::Drop { chunk, version } => {
                self.engine.drop_pending(chunk, version);
            }
            Action::Flush { id, remove, page } => {
                self.engine.flush(id, remove, page);
            }
            Action::Read { id, chunk, pending, fills } => self.read_whole(id, chunk, pending, fills),
            Action::Synced(version) => {
                tracing::info!(target_id = %self.id, %version, "filled");
                self.around.machine_said(node::Event::Synced(self.id, self.opening, version));
            }
            Action::Full => self.around.report(),
            Action::Offline(reason) => {
                // The disk's own words help whoever has to mend it.
                let reason = match self.engine.failed() {
                    Some(why) => format!("{reason}: {why}"),
                    None => reason,
                };
                tracing::error!(target_id = %self.id, reason, "the target is going offline");
                // A failed engine may never report its writes.
                if self.engine.failed().is_some() {
                    lock(&self.writes).clear();
                }
                let (target, opening) = (self.id, self.opening);
                self.around.machine_said(node::Event::Offline {
                    target,
                    opening,
                    reason,
                    is_temporary: gave_way,
                });
            }
            message => return Some(message),
        }
        None
    }

    /// Answers callers and sends messages along the chain.
    fn say(&self, message: Action<Checked>) -> Option<Said> {
        match message {
            Action::Reply { reply, result } => {
                let caller = lock(&self.waiting).remove(&reply);
                return caller.and_then(|caller| caller(result));
            }
            Action::Forward { to, forward, is_sync } => self.send_forward(to, forward, is_sync),
            Action::Token { to, token } => {
                let address = self.to(to);
                let head = wire::token_message(address, &token).encode_to_vec();
                let (chunk, stamp) = (token.chunk, token.stamp);
                self.send(to, method::PREFIX_DURABLE, head, None, SMALL_TIMEOUT, move |host, result| {
                    let delivered = result.is_ok();
                    host.step(Event::TokenAnswer { chunk, stamp, delivered });
                });
            }
            Action::Resolve { to, query, touch } => {
                let address = self.to(to);
                let head = wire::resolve_message(address, &query).encode_to_vec();
                let chunk = query.chunk;
                self.send(to, method::RESOLVE, head, None, SMALL_TIMEOUT, move |host, result| {
                    let reply = result.ok().and_then(|head| wire::decode::<pb::ResolveReply>(&head).ok());
                    if let Some(resolution) = reply.and_then(|r| wire::resolution(&r)) {
                        host.step(Event::ResolveAnswer { chunk, touch, resolution });
                    }
                });
            }
            Action::SyncCompare { id, to, chain_version, page } => {
                let address = self.to(to);
                let head = wire::compare_message(address, self.id, chain_version, &page).encode_to_vec();
                self.send(to, method::SYNC_COMPARE, head, None, FORWARD_TIMEOUT, move |host, result| {
                    let reply = result.and_then(|head| wire::decode::<pb::SyncCompareReply>(&head));
                    host.step(match reply {
                        Ok(pb::SyncCompareReply { differ }) => Event::Compared { id, differ },
                        Err(_) => Event::SyncAnswer { id, accepted: false },
                    });
                });
            }
            Action::SyncRecords { id, to, chain_version, page } => {
                let address = self.to(to);
                let head = wire::page_message(address, self.id, chain_version, &page).encode_to_vec();
                self.send(to, method::SYNC_RECORDS, head, None, FORWARD_TIMEOUT, move |host, result| {
                    host.step(Event::SyncAnswer { id, accepted: result.is_ok() });
                });
            }
            Action::SyncDone { id, to, chain_version } => {
                let address = self.to(to);
                let head = pb::SyncDoneRequest {
                    chain_id: address.chain.0,
                    chain_version: chain_version.0,
                    target_id: to.0,
                    from_target: self.id.0,
                }
                .encode_to_vec();
                self.send(to, method::SYNC_DONE, head, None, FORWARD_TIMEOUT, move |host, result| {
                    host.step(Event::SyncAnswer { id, accepted: result.is_ok() });
                });
            }
            _ => unreachable!("all others were acted on"),
        }
        None
    }

    fn to(&self, target: TargetId) -> Address {
        Address { chain: self.chain, target }
    }

    fn send_forward(&self, to: TargetId, forward: Forward<Checked>, is_sync: bool) {
        let head = wire::forward_message(self.to(to), &forward, is_sync).encode_to_vec();
        let (chunk, stamp) = (forward.update.chunk, forward.stamp);
        let payload = forward.update.payload.map(Checked::into_bytes);
        // A resyncing target that the chain can do without must not hold up its writes.
        let is_dispensable = is_sync && lock(&self.machine).chain().is_some_and(|chain| chain.has_quorum());
        let (timeout, sent) =
            (if is_dispensable { FORWARD_TIMEOUT } else { MAX_FORWARD_TIME }, Instant::now());
        self.send(to, method::FORWARD, head, payload, timeout, move |host, result| {
            let reply = result.and_then(|head| wire::decode::<pb::ForwardReply>(&head));
            if let Ok(pb::ForwardReply { handling_us: handling_us @ 1.., .. }) = reply {
                let mut forwards = lock(&host.forwards);
                *forwards = (
                    forwards.0 + 1,
                    forwards.1 + (sent.elapsed().as_micros() as u64).saturating_sub(handling_us),
                );
            }
            let result =
                reply.map(|r| Meta { version: r.version, length: r.chunk_length, digest: r.chunk_crc32c });
            host.step(Event::ForwardAnswer { chunk, stamp, result });
        });
    }

    /// Calls another target's node; `then` gets the answer, or why there is none.
    fn send(
        &self,
        to: TargetId,
        method: u16,
        head: Vec<u8>,
        send: Option<Buf>,
        timeout: Duration,
        then: impl FnOnce(&Self, Result<Vec<u8>, WireError>) + Send + 'static,
    ) {
        let Some(host) = self.arc() else { return };
        let around = Arc::clone(&self.around);
        let mut calling = Box::pin(async move {
            let Some(peer) = around.address(to) else {
                let message = format!("the address of target {to} is unknown");
                return Err(WireError::new(ErrorKind::Unavailable, message));
            };
            let call = Call { method, head: head.into(), send, recv: None, timeout };
            let answer = tokio::select! {
                biased;
                answer = around.prober().call(&peer, call) => answer,
                () = until_stalled(around.client(), &peer, to), if timeout > FORWARD_TIMEOUT => {
                    around.prober().suspect(&peer);
                    return Err(WireError::new(ErrorKind::Timeout, format!("target {to} makes no progress")));
                }
            };
            answer.map(|r| r.head.to_vec()).map_err(|e| WireError::new(e.kind(), e.to_string()))
        });
        // Begun here, so that the message leaves before a thread has been woken for the answer.
        let _runtime = self.runtime.enter();
        let begun = calling.as_mut().poll(&mut Task::from_waker(Waker::noop()));
        self.runtime.spawn(async move {
            let result = match begun {
                Poll::Ready(result) => result,
                Poll::Pending => calling.await,
            };
            if let Err(error) = &result {
                tracing::debug!(target_id = %host.id, %to, method, %error, "a call along the chain failed");
            }
            then(&host, result);
        });
    }

    /// A whole chunk for the machine. The version is the one of this moment. If it fills another target,
    /// what is lost for good is copied as lost.
    fn read_whole(&self, id: u64, chunk: ChunkId, pending: bool, fills: bool) {
        let Some(host) = self.arc() else { return };
        let plan =
            self.engine.plan_read(chunk, pending, 0..u32::MAX).filter(|_| self.engine.failed().is_none());
        self.runtime.spawn(async move {
            let content = match plan {
                None => None,
                Some(mut plan) => {
                    let meta = plan.meta();
                    let pool = host.around.client().pool().clone();
                    let read = loop {
                        match host.read_plan(&mut plan, 0..meta.length as usize, &pool).await {
                            Err(EngineError::Corrupt { index, .. }) if fills => plan.give_up(index),
                            read => break read,
                        }
                    };
                    match read {
                        Ok(read) => Some((meta, Checked::passed_on(read.bytes, plan.lost()))),
                        Err(error) => {
                            tracing::warn!(target_id = %host.id, %chunk, %error, "cannot copy a chunk now");
                            None
                        }
                    }
                }
            };
            host.step(Event::Content { chunk, id, content });
        });
    }

    /// After a read that failed: `Ok` if it is worth another try. `mended`: the blocks that were put right
    /// for it.
    async fn mend(
        &self,
        plan: &mut ReadPlan,
        error: EngineError,
        mended: &mut Vec<u32>,
    ) -> Result<(), EngineError> {
        match error {
            EngineError::Corrupt { chunk, index, block } => {
                if !lock(&self.corrupt).contains(chunk) {
                    tracing::warn!(target_id = %self.id, %chunk, index, block, "a block fails its checksum");
                }
                if mended.last() == Some(&index) || !self.repair(plan, chunk, index, true).await {
                    self.note_corrupt(chunk);
                    return Err(error);
                }
                mended.push(index);
                Ok(())
            }
            EngineError::CorruptMap { chunk, .. } => {
                // Nothing tells where the chunk's blocks are. Others have it, if there are others:
                // then the target is emptied and filled by them.
                if self.is_replicated() {
                    self.engine.core().end_damaged(&error.to_string());
                    self.step(Event::Failed("its tables are damaged".into()));
                } else {
                    self.note_corrupt(chunk);
                }
                Err(error)
            }
            error => Err(error),
        }
    }

    /// Fetches a block from the other serving replicas until one fits its checksum here.
    /// Without `verifies`, they verify it too, and try to repair it from here. A read must not ask for that, or two
    /// corrupt replicas would ask each other without end.
    async fn repair(&self, plan: &mut ReadPlan, chunk: ChunkId, index: u32, verifies: bool) -> bool {
        let chain = lock(&self.machine).chain().cloned();
        let Some(chain) = chain else { return false };
        let offset = index * BLOCK_BYTES as u32;
        let length = (plan.meta().length.saturating_sub(offset)).min(BLOCK_BYTES as u32);
        for other in chain.serving.iter().filter(|t| **t != self.id) {
            let Some(peer) = self.around.address(*other) else { continue };
            let head = pb::ReadRequest {
                context: Some(pb::RequestContext::default()),
                chain_id: self.chain.0,
                chain_version: chain.version.0,
                target_id: other.0,
                chunk: Some(wire::chunk_key(chunk)),
                offset,
                length,
                // The block's pointer here proves it.
                verifies,
                ticket: 0,
            };
            let client = self.around.client();
            let recv = client.pool().alloc(length as usize).await;
            let call = Call {
                method: method::READ,
                head: head.encode_to_vec().into(),
                send: None,
                recv: Some(recv),
                timeout: FORWARD_TIMEOUT,
            };
            let Ok(response) = client.call(&peer, call).await else { continue };
            let Some(bytes) = response.data else { continue };
            if self.engine.repair(plan, index, &bytes).is_ok() {
                tracing::info!(target_id = %self.id, %chunk, index, from = %other, "repaired a block");
                self.repaired.fetch_add(1, Ordering::Relaxed);
                return true;
            }
        }
        false
    }

    pub(crate) fn unreadable(&self, error: &EngineError) -> WireError {
        let message = format!("target {}: {error}; read from another replica", self.id);
        WireError::new(error.kind(), message)
    }

    /// Chunks of one file from an index on, if such requests may be served now.
    pub(crate) fn list(
        &self,
        context: &Context,
        chain_version: ChainVersion,
        file: ChunkId,
        limit: usize,
    ) -> Result<Vec<(ChunkId, Meta)>, WireError> {
        let mut machine = lock(&self.machine);
        machine.check_request(context, chain_version, now())?;
        Ok(machine.chunks_of(file.data, file.generation, file.index).take(limit).collect())
    }

    /// Chunks of all files behind `after`, up to those of the data `last`.
    pub(crate) fn list_all(
        &self,
        context: &Context,
        chain_version: ChainVersion,
        after: Option<ChunkId>,
        last: firefly_types::DataId,
        limit: usize,
    ) -> Result<Vec<(ChunkId, Meta)>, WireError> {
        let mut machine = lock(&self.machine);
        machine.check_request(context, chain_version, now())?;
        let behind = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let chunks =
            machine.committed().range(behind).take_while(|(chunk, _)| chunk.data <= last).take(limit);
        Ok(chunks.map(|(chunk, meta)| (*chunk, *meta)).collect())
    }

    /// Stretches of a committed chunk that are no holes.
    pub(crate) async fn stored(&self, chunk: ChunkId) -> Result<Vec<Range<u32>>, WireError> {
        let Some(mut plan) = self.engine.plan_read(chunk, false, 0..u32::MAX) else { return Ok(Vec::new()) };
        self.engine.stored(&mut plan).await.map_err(|error| self.unreadable(&error))
    }

    /// (last chunk, number of chunks, bytes) of one file on this target.
    #[allow(clippy::type_complexity, reason = "one caller, right at the wire")]
    pub(crate) fn summary(
        &self,
        context: &Context,
        chain_version: ChainVersion,
        file: ChunkId,
    ) -> Result<(Option<(ChunkId, Meta)>, u64, u64), WireError> {
        let mut machine = lock(&self.machine);
        machine.check_request(context, chain_version, now())?;
        let (mut last, mut chunks, mut bytes) = (None, 0, 0);
        for (chunk, meta) in machine.chunks_of(file.data, file.generation, 0) {
            last = Some((chunk, meta));
            chunks += 1;
            bytes += u64::from(meta.length);
        }
        Ok((last, chunks, bytes))
    }

    /// How it was filled last, or how far that is.
    pub(crate) fn resync(&self) -> Resync {
        lock(&self.machine).resync()
    }

    pub(crate) fn log_position(&self) -> u64 {
        self.engine.core().log_position()
    }

    pub(crate) fn watermarks(&self, limit: usize) -> fs3_core::target::Watermarks {
        lock(&self.machine).watermarks(limit)
    }

    /// `free_bytes` caches the free space by file system, because each query takes five system calls.
    pub(crate) fn usage(&self, free_bytes: &mut HashMap<u64, u64>) -> Usage {
        let disk = self.engine.disk();
        self.engine.usage_with(*free_bytes.entry(disk.id()).or_insert_with(|| disk.free_bytes()))
    }

    /// As [`Target::has_timers`], without the lock.
    pub(crate) fn has_timers(&self) -> bool {
        self.has_timers.load(Ordering::Relaxed)
    }

    /// Blocks put right from other replicas since the start.
    pub(crate) fn repaired(&self) -> u64 {
        self.repaired.load(Ordering::Relaxed)
    }
}

/// Returns when the target does not confirm that it makes progress.
async fn until_stalled(client: &Client, peer: &str, target: TargetId) {
    loop {
        tokio::time::sleep(FORWARD_TIMEOUT).await;
        let head = pb::ProgressRequest { target_id: target.0 }.encode_to_vec().into();
        let call = Call { method: method::PROGRESS, head, send: None, recv: None, timeout: PROGRESS_TIMEOUT };
        let response = Box::pin(client.call(peer, call)).await.ok();
        if !response
            .and_then(|r| wire::decode::<pb::ProgressReply>(&r.head).ok())
            .is_some_and(|r| r.is_progressing)
        {
            return;
        }
    }
}
