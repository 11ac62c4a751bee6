//! Clients: one operation at a time each, led by the decisions of `fs3_client`, repeated under the
//! same number until it is answered or given up.

use crate::bugs::Bug;
use crate::content::{CHUNKS, Effect, SLOT_BYTES, SLOTS, bytes_of, chain_of, chunk, tags_of};
use crate::manager::Reader;
use crate::network::{Body, Caller, End, Part, Said};
use crate::world::{Happens, World};
use firefly_types::{
    AttemptEpoch, Backoff, ChainId, ChainVersion, ChunkId, ClientId, ErrorKind, JobId, Nanos, RequestId,
    SessionEpoch, TargetId, WireError,
};
use fs3_client::attempt::{self, Next, ReadRound, repeats_update};
use fs3_core::chain::PublicState;
use fs3_core::target::{Answer, Context, Event, Kind, Meta, Update, payload_crc};
use fs3_mgmtd::{Fence, Reply, Tables};
use fs3_storage::engine::BLOCK_BYTES;
use rand::RngExt;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The clients' policy, as much faster as this world's leases are shorter.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_micros(500),
    most: Duration::from_millis(25),
    total: Duration::from_secs(120),
};
/// A target that failed is asked last for so long.
const SUSPECT_FOR: Duration = Duration::from_millis(150);
/// Of a sample that nobody has asked for yet.
pub(crate) const NEVER: u64 = u64::MAX;

#[derive(Clone, Debug)]
enum Operation {
    /// Slots from the first on, so many at most.
    Read(usize, usize),
    /// The same of several chunks, in one message.
    ReadMany(Vec<Sample>),
    Update(Effect),
    /// All chunks of the chain from one on: these, with what had been shown of each when it began. And the
    /// number of the first request for it.
    RemoveRange(Vec<(ChunkId, u64)>, u64),
}

/// A read that may travel with others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) chunk: ChunkId,
    pub(crate) slot: usize,
    pub(crate) slots: usize,
    /// What had been shown of the chunk when it was sent.
    pub(crate) shown: u64,
}

/// What is under way.
struct Current {
    chunk: ChunkId,
    operation: Operation,
    began: Nanos,
    /// What had been shown of the chunk when it began; for reads, when the attempt began.
    shown: u64,
    attempt: u64,
    failures: u32,
    /// A read's way over the replicas, and the table that it goes by.
    round: Option<(ReadRound, Rc<Tables>)>,
    asked: Option<TargetId>,
    /// The target that sent damaged blocks, and verifies them itself now.
    damaged: Option<TargetId>,
    /// The first head that was asked.
    first_head: Option<TargetId>,
    waits: bool,
}

pub(crate) struct Client {
    id: usize,
    session: Option<(ClientId, SessionEpoch)>,
    session_since: Nanos,
    /// Who it was before it lost its session.
    before: Option<ClientId>,
    /// Which attempt at its job it is.
    job_attempt: u32,
    /// Sessions of earlier attempts, until nothing of theirs may happen any more.
    earlier: Vec<(ClientId, SessionEpoch)>,
    /// A session that begins when its fence is in force.
    opened: Option<(ClientId, SessionEpoch, Fence)>,
    pub(crate) table: Rc<Tables>,
    current: Option<Current>,
    /// Reads of a batch that were not answered well, to be repeated alone.
    alone: Vec<Sample>,
    channel: u32,
    sequence: u64,
    attempts: u64,
    turn: usize,
    suspects: BTreeMap<TargetId, Nanos>,
    pub(crate) finished: u64,
}

impl Client {
    pub(crate) fn new(id: usize) -> Self {
        Self {
            id,
            session: None,
            session_since: Nanos::ZERO,
            before: None,
            job_attempt: 1,
            earlier: Vec::new(),
            opened: None,
            table: Rc::default(),
            current: None,
            alone: Vec::new(),
            channel: 1,
            sequence: 0,
            attempts: 0,
            turn: id,
            suspects: BTreeMap::new(),
            finished: 0,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.current.is_none()
    }

    /// For people, when the world does not come to rest.
    pub(crate) fn describe(&self) -> String {
        let current = self.current.as_ref();
        let show = |c: &Current| format!("{:?} of {} ({} failures)", c.operation, c.chunk, c.failures);
        current.map_or("idle".into(), show)
    }

    /// Each is a process of a job of its own.
    fn job(&self) -> JobId {
        JobId(self.id as u64 + 1)
    }

    fn context(&self) -> Context {
        let (client, session_epoch) = self.session.unwrap_or_default();
        Context {
            client,
            session_epoch,
            channel: self.channel,
            sequence: self.sequence,
            attempt: AttemptEpoch(self.job_attempt),
            job: self.job(),
        }
    }

    /// The next request's number, as a tag that no other has.
    fn next_tag(&mut self) -> u64 {
        self.sequence += 1;
        ((self.id as u64 + 1) << 40) + (u64::from(self.channel) << 24) + self.sequence
    }

    fn update(&self, chunk: ChunkId, effect: Effect) -> Update<crate::content::Bytes> {
        let bytes = |n: usize| (n * SLOT_BYTES) as u32;
        let (kind, offset, length, payload) = match effect {
            Effect::Write { slot, slots, tag } => {
                (Kind::Write, bytes(slot), bytes(slots), Some(bytes_of(tag, slots)))
            }
            Effect::Punch { slot } => (Kind::Punch, bytes(slot), bytes(1), None),
            Effect::Truncate { slots } => (Kind::Truncate, 0, bytes(slots), None),
            Effect::Remove | Effect::RemoveRange => (Kind::Remove, 0, 0, None),
        };
        let crc = payload.as_ref().map_or(0, |p| payload_crc(p.as_ref()));
        Update {
            context: self.context(),
            chunk,
            kind,
            offset,
            length,
            crc,
            chunk_bytes: bytes(SLOTS),
            expected_length: 0,
            payload,
        }
    }

    /// An update as it is sent, and whom to.
    fn request(&self, chunk: ChunkId, effect: Effect) -> (Body, Option<TargetId>) {
        let (chain_version, serving) = chain(&self.table, chain_of(chunk));
        let update = self.update(chunk, effect);
        let step = move |reply| match effect {
            Effect::RemoveRange => {
                Event::RemoveRange { reply, chain_version, context: update.context, from: chunk }
            }
            _ => Event::Update { reply, chain_version, update: update.clone() },
        };
        (Body::Step(Rc::new(step)), serving.first().copied())
    }
}

/// Bytes to be read for these slots: where the first block has them all, the block as a whole, which
/// servers do not verify.
pub(crate) fn asked_for(slot: usize, slots: usize) -> Range<u32> {
    let (from, to) = ((slot * SLOT_BYTES) as u32, ((slot + slots) * SLOT_BYTES) as u32);
    if to <= BLOCK_BYTES as u32 { 0..BLOCK_BYTES as u32 } else { from..to }
}

/// Where the slots lie in an answer of so many bytes.
pub(crate) fn wanted(slot: usize, slots: usize, length: usize) -> Range<usize> {
    let begin = asked_for(slot, slots).start as usize;
    let within = |slot: usize| (slot * SLOT_BYTES - begin).min(length);
    within(slot)..within(slot + slots)
}

/// Whether a target failed a short while ago.
fn is_suspect(suspects: &BTreeMap<TargetId, Nanos>, target: TargetId, now: Nanos) -> bool {
    suspects.get(&target).is_some_and(|since| now.since(*since) < SUSPECT_FOR)
}

/// Version and serving targets of a chain, head first.
fn chain(table: &Tables, id: ChainId) -> (ChainVersion, Vec<TargetId>) {
    let Some(entry) = table.chains.get(&id) else { return Default::default() };
    (entry.chain.version, entry.chain.in_state(PublicState::Serving).collect())
}

impl World {
    pub(crate) fn act(&mut self, client: usize) {
        if self.renumbers_session(client) || self.clients[client].session.is_none() {
            return self.open_session(client);
        }
        if self.is_calm || !self.clients[client].is_idle() {
            return;
        }
        let sample = match self.clients[client].alone.pop() {
            Some(sample) => sample,
            None if self.rng.random_bool(0.05) => return self.read_together(client),
            None => self.sample(),
        };
        let Sample { chunk, slot, slots, .. } = sample;
        let repeats = sample.shown != NEVER;
        let kind = if repeats { 0 } else { self.rng.random_range(0..100) };
        if kind >= 97 {
            return self.remove_range(client, chunk);
        }
        let me = &mut self.clients[client];
        let tag = me.next_tag();
        let operation = match kind {
            0..40 => Operation::Read(slot, slots),
            40..78 => Operation::Update(Effect::Write { slot, slots, tag }),
            78..84 => Operation::Update(Effect::Punch { slot }),
            84..94 => Operation::Update(Effect::Truncate { slots: slot + 1 }),
            _ => Operation::Update(Effect::Remove),
        };
        if let (Operation::Update(effect), Some(request)) = (&operation, me.context().request()) {
            self.truth.begun(request, chunk, *effect);
        }
        self.begin(client, chunk, operation);
        self.attempt(client);
    }

    fn begin(&mut self, client: usize, chunk: ChunkId, operation: Operation) {
        self.clients[client].current = Some(Current {
            chunk,
            operation,
            began: self.now,
            shown: self.truth.shown(chunk),
            attempt: 0,
            failures: 0,
            round: None,
            asked: None,
            damaged: None,
            first_head: None,
            waits: false,
        });
    }

    /// As `ChunkIo::cut`, behind the chunk in which the file ends.
    fn remove_range(&mut self, client: usize, from: ChunkId) {
        let range = (from.index..CHUNKS).map(|index| ChunkId { index, ..from });
        let shown = range.map(|chunk| (chunk, self.truth.shown(chunk))).collect();
        let first = self.clients[client].sequence + 1;
        self.begin(client, from, Operation::RemoveRange(shown, first));
        self.remove_more(client, from);
    }

    /// The next request of it.
    fn remove_more(&mut self, client: usize, from: ChunkId) {
        let me = &mut self.clients[client];
        me.next_tag();
        let context = me.context();
        self.truth.begun_range(&context, from);
        self.attempt(client);
    }

    /// Some slots of some chunk.
    pub(crate) fn sample(&mut self) -> Sample {
        let chains = self.manager.settings.storage_nodes.len() as u32;
        let rng = &mut self.rng;
        let (on, slot) = (ChainId(rng.random_range(1..=chains)), rng.random_range(0..SLOTS));
        let chunk = chunk(on, rng.random_range(0..CHUNKS));
        Sample { chunk, slot, slots: rng.random_range(1..=SLOTS - slot), shown: NEVER }
    }

    /// As `ChunkIo::read_many`: one message to a server with all that it serves; the rest goes alone.
    fn read_together(&mut self, client: usize) {
        let count = self.rng.random_range(2..12);
        let mut samples: Vec<Sample> = (0..count).map(|_| self.sample()).collect();
        samples.iter_mut().for_each(|sample| sample.shown = self.truth.shown(sample.chunk));
        let now = self.now;
        let patience = self.micros(30_000, 250_000);
        let me = &mut self.clients[client];
        (me.attempts, me.turn) = (me.attempts + 1, me.turn + 1);
        let mut server = None;
        let (mut reads, mut together) = (Vec::new(), Vec::new());
        for sample in samples {
            let (version, serving) = chain(&me.table, chain_of(sample.chunk));
            let round =
                ReadRound::new(serving.len(), me.turn, |place| is_suspect(&me.suspects, serving[place], now));
            let target = match round.next() {
                Next::Ask(place) => Some(serving[place]),
                Next::Wait | Next::GiveUp => None,
            };
            match target.and_then(|target| Some((target, Self::owner(&me.table, target)?))) {
                Some((target, node)) if *server.get_or_insert(node) == node => {
                    let range = asked_for(sample.slot, sample.slots);
                    reads.push(Part { target, version, chunk: sample.chunk, range });
                    together.push(sample);
                }
                _ => me.alone.push(sample),
            }
        }
        let (Some(node), Some(first)) = (server, reads.first()) else { return self.finish(client) };
        let (to, chunk, attempt) = (first.target, first.chunk, me.attempts);
        let body = Body::ReadMany { context: Context { channel: 0, sequence: 0, ..me.context() }, reads };
        self.trace(Some(chunk), || format!("client {client} to node {node}: {body:x?}"));
        self.begin(client, chunk, Operation::ReadMany(together));
        if let Some(current) = &mut self.clients[client].current {
            current.attempt = attempt;
        }
        self.request(End::Clients, Caller::Client { client, attempt }, to, node, &body);
        self.at(patience, Happens::AttemptTimeout { client, attempt });
    }

    fn answered_together(&mut self, client: usize, samples: Vec<Sample>, result: Result<Said, WireError>) {
        let bug = self.options.bug;
        let results = match result {
            Ok(Said::Many(results)) => {
                self.reach("batched reads");
                results
            }
            Err(error) => vec![Err(error); samples.len()],
            Ok(other) => {
                let detail = format!("{} reads got {other:?}", samples.len());
                return self.truth.fail("a valid operation does not fail permanently", None, detail);
            }
        };
        for (sample, result) in samples.into_iter().zip(results) {
            match result {
                Ok(Said::Content { meta, bytes, crc, dirty })
                    if payload_crc(bytes.as_ref()) == crc && (!dirty || bug == Some(Bug::TrustBatches)) =>
                {
                    self.clients[client].finished += 1;
                    self.check_read(&sample, meta, &bytes);
                }
                _ => {
                    self.reach("batched reads retried individually");
                    self.clients[client].alone.push(sample);
                }
            }
        }
        self.finish(client);
    }

    /// What was read must be what was there at some moment since it was asked for.
    fn check_read(&mut self, sample: &Sample, meta: Option<Meta>, bytes: &crate::content::Bytes) {
        let Sample { chunk, slot, slots, shown } = *sample;
        match tags_of(&bytes.as_ref()[wanted(slot, slots, bytes.as_ref().len())]) {
            Ok(tags) => {
                let version = meta.map_or(0, |m| m.version);
                self.truth.read(chunk, shown, version, slot, slots, &tags);
            }
            Err(why) => self.truth.fail("a read returns what was written", Some(chunk), why),
        }
    }

    /// Whether it is time for the next epoch of an idle client's session, as the manager would have it.
    fn renumbers_session(&mut self, client: usize) -> bool {
        let me = &mut self.clients[client];
        let is_old = self.now.since(me.session_since) >= self.target_options.sessions / 4;
        if is_old
            && me.is_idle()
            && let Some((id, _)) = me.session.take()
        {
            me.before = Some(id);
            return true;
        }
        false
    }

    fn open_session(&mut self, client: usize) {
        let me = &mut self.clients[client];
        let (before, job) = (me.before, Some((me.job(), AttemptEpoch(me.job_attempt))));
        let opened = me.opened.take();
        if let (Some((id, epoch, fence)), Some(is_in_force)) = (opened, self.is_in_force(opened)) {
            let me = &mut self.clients[client];
            if is_in_force {
                (me.session, me.session_since) = (Some((id, epoch)), self.now);
                me.earlier.drain(..).for_each(|(client, epoch)| self.truth.ended(client, epoch));
                self.ask_for_table(Reader::Client(client));
            } else {
                me.opened = Some((id, epoch, fence));
                self.reach("sessions that wait for servers to acknowledge them");
            }
        } else {
            let event = fs3_mgmtd::Event::OpenSession { client: before, description: String::new(), job };
            match self.decide(event) {
                Some(Ok(Reply::Session { client: id, epoch, fence: Some(fence) })) => {
                    self.clients[client].opened = Some((id, epoch, fence));
                    return self.open_session(client);
                }
                _ => self.reach("sessions that had to wait"),
            }
        }
        let delay = self.micros(500, 5000);
        self.at(delay, Happens::Act { client });
    }

    /// `None` if the manager that opened the session is not there any more: nobody answers then.
    fn is_in_force(&self, opened: Option<(ClientId, SessionEpoch, Fence)>) -> Option<bool> {
        let (client, epoch, fence) = opened?;
        let state = self.manager.state.as_ref()?;
        let is_open = state.session(client).is_some_and(|session| session.epoch == epoch);
        is_open.then(|| state.is_in_force(fence, self.manager.clock(self.now)))
    }

    pub(crate) fn client_reads(&mut self, client: usize, table: &Rc<Tables>) {
        let me = &mut self.clients[client];
        if table.routing_version <= me.table.routing_version {
            return;
        }
        me.table = Rc::clone(table);
        if let Some(current) = me.current.as_ref().filter(|c| c.waits) {
            // A storm of routing changes must not become a storm of requests.
            let attempt = current.attempt;
            self.at(BACKOFF.first, Happens::Again { client, attempt });
        }
    }

    /// Asks whoever is next.
    fn attempt(&mut self, client: usize) {
        let now = self.now;
        let patience = self.micros(30_000, 250_000);
        let me = &mut self.clients[client];
        me.attempts += 1;
        let attempt = me.attempts;
        let Some(mut current) = me.current.take() else { return };
        (current.attempt, current.waits) = (attempt, false);
        let (body, to, table) = match &current.operation {
            Operation::Read(slot, slots) => {
                let (round, table) = current.round.get_or_insert_with(|| {
                    me.turn += 1;
                    let (_, serving) = chain(&me.table, chain_of(current.chunk));
                    let suspects = &me.suspects;
                    let is_suspect = |place: usize| is_suspect(suspects, serving[place], now);
                    (ReadRound::new(serving.len(), me.turn, is_suspect), Rc::clone(&me.table))
                });
                let (version, serving) = chain(table, chain_of(current.chunk));
                let Range { start: offset, end } = asked_for(*slot, *slots);
                let context = Context { channel: 0, sequence: 0, ..me.context() };
                let to = match (current.damaged, round.next()) {
                    (Some(target), _) => Some(target),
                    (None, Next::Ask(place)) => Some(serving[place]),
                    _ => None,
                };
                let (chunk, length, verifies) = (current.chunk, end - offset, current.damaged.is_none());
                let body = Body::Read { context, version, chunk, offset, length, verifies };
                current.shown = self.truth.shown(current.chunk);
                (body, to, Rc::clone(table))
            }
            Operation::ReadMany(_) => unreachable!("it is requested once"),
            Operation::Update(effect) => {
                let (body, head) = me.request(current.chunk, *effect);
                (body, head, Rc::clone(&me.table))
            }
            Operation::RemoveRange(..) => {
                let (body, head) = me.request(current.chunk, Effect::RemoveRange);
                (body, head, Rc::clone(&me.table))
            }
        };
        current.asked = to;
        current.first_head = current.first_head.or(to);
        let chunk = current.chunk;
        me.current = Some(current);
        let Some((to, node)) = to.and_then(|to| Some((to, Self::owner(&table, to)?))) else {
            return self.wait(client);
        };
        self.trace(Some(chunk), || format!("client {client} to {to}: {body:x?}"));
        self.request(End::Clients, Caller::Client { client, attempt }, to, node, &body);
        self.at(patience, Happens::AttemptTimeout { client, attempt });
    }

    /// Nobody can answer now: waits as the policy says, or for a newer table.
    fn wait(&mut self, client: usize) {
        let jitter = self.rng.random::<f64>();
        let gives_up = !self.is_calm && self.rng.random_bool(0.02);
        let now = self.now;
        let Some(current) = &mut self.clients[client].current else { return };
        current.failures += 1;
        (current.waits, current.round) = (true, None);
        let (attempt, elapsed) = (current.attempt, now.since(current.began));
        // Before its session can have been forgotten.
        let total = BACKOFF.total.min(self.target_options.sessions / 2);
        match (Backoff { total, ..BACKOFF }).delay(current.failures, elapsed, jitter).filter(|_| !gives_up) {
            Some(delay) => self.at(delay, Happens::Again { client, attempt }),
            None => self.give_up(client),
        }
    }

    pub(crate) fn again(&mut self, client: usize, attempt: u64) {
        let current = self.clients[client].current.as_ref();
        if !current.is_some_and(|c| c.attempt == attempt && c.waits) {
            return;
        }
        if self.options.bug == Some(Bug::RenumberRetries) {
            let me = &mut self.clients[client];
            let old = me.context().request();
            me.sequence += 1;
            if let (Some(old), Some(new)) = (old, me.context().request()) {
                self.truth.renumbered(old, new);
            }
        }
        self.attempt(client);
    }

    /// It was silent for longer than its session's lease, and goes on under the next epoch: no request of
    /// the old one that is still on its way may be carried out after one of the new. Or its job has started
    /// anew elsewhere, and no such request may be carried out from then on.
    pub(crate) fn lose_session(&mut self, client: usize) -> bool {
        let is_restart = self.rng.random_bool(0.5);
        let Some((id, epoch)) = self.clients[client].session else { return false };
        self.leave_behind(client);
        let me = &mut self.clients[client];
        me.session = None;
        if is_restart {
            (me.before, me.job_attempt) = (None, me.job_attempt + 1);
            me.earlier.push((id, epoch));
            self.reach("jobs restarted");
        } else {
            me.before = Some(id);
            self.reach("sessions replaced");
        }
        if !self.clients[client].is_idle() {
            self.give_up(client);
        }
        true
    }

    /// What it wrote last is still on its way, or it was only stopped and writes once more when it is resumed.
    fn leave_behind(&mut self, client: usize) {
        let Sample { chunk, slot, slots, .. } = self.sample();
        let me = &mut self.clients[client];
        let effect = Effect::Write { slot, slots, tag: me.next_tag() };
        if let Some(request) = me.context().request() {
            self.truth.begun(request, chunk, effect);
        }
        let (body, head) = me.request(chunk, effect);
        let Some((to, node)) = head.and_then(|to| Some((to, Self::owner(&me.table, to)?))) else { return };
        let from = Caller::Client { client, attempt: 0 };
        let (incarnation, delay) = (self.nodes[node].incarnation, self.micros(500, 100_000));
        self.at(delay, Happens::Request { to, node, incarnation, from, body });
    }

    /// What it asked for may happen yet, so its channel rests.
    fn give_up(&mut self, client: usize) {
        self.reach("operations abandoned");
        let me = &mut self.clients[client];
        (me.channel, me.sequence) = (me.channel + 1, 0);
        self.finish(client);
    }

    fn finish(&mut self, client: usize) {
        self.clients[client].current = None;
        let delay = self.micros(20, 2000);
        self.at(delay, Happens::Act { client });
    }

    pub(crate) fn attempt_timeout(&mut self, client: usize, attempt: u64) {
        let late = WireError::new(ErrorKind::Timeout, "timed out");
        self.client_answered(client, attempt, Err(late));
    }

    pub(crate) fn client_answered(&mut self, client: usize, attempt: u64, result: Result<Said, WireError>) {
        let bug = self.options.bug;
        let me = &mut self.clients[client];
        let Some(current) = me.current.as_mut().filter(|c| c.attempt == attempt && !c.waits) else { return };
        let (chunk, shown, asked) = (current.chunk, current.shown, current.asked);
        let is_repeated = current.first_head != asked;
        let operation = current.operation.clone();
        self.trace(Some(chunk), || format!("client {client} receives {result:x?}"));
        let me = &mut self.clients[client];
        match (operation, result) {
            (Operation::ReadMany(samples), result) => return self.answered_together(client, samples, result),
            (Operation::Update(_), Ok(Said::Answer(Answer::Updated(meta)))) => {
                if let Some(request) = me.context().request() {
                    self.truth.updated(chunk, shown, meta.version, request);
                }
                if is_repeated {
                    self.reach("updates retried at another head");
                }
                // Only records know no checksum.
                if meta.length > 0 && meta.digest == 0 {
                    self.reach("retried updates answered from the deduplication record");
                }
            }
            (Operation::RemoveRange(shown, first), Ok(Said::Answer(Answer::Removed { remaining, .. }))) => {
                let newest = me.context().request();
                if is_repeated {
                    self.reach("range removals retried at another head");
                }
                if remaining {
                    self.reach("range removals in several steps");
                    return self.remove_more(client, chunk);
                }
                for (chunk, shown) in shown {
                    self.truth.seen(chunk, shown, 0, "the removal of a range");
                }
                let requests = newest.into_iter().flat_map(|newest| {
                    (first..=newest.sequence).map(move |sequence| RequestId { sequence, ..newest })
                });
                requests.for_each(|request| self.truth.is_over(request));
            }
            (Operation::Read(..), Ok(Said::Content { bytes, crc, dirty: false, .. }))
                if payload_crc(bytes.as_ref()) != crc && bug != Some(Bug::TrustBlocks) =>
            {
                // As `ChunkIo::read_once`: the replica is told to look for itself, once.
                let Some(current) = &mut me.current else { return };
                if std::mem::replace(&mut current.damaged, asked) == asked {
                    return self.read_failed(client, attempt::Answer::Failed(ErrorKind::Corrupt));
                }
                self.reach("damaged blocks found by clients");
                return self.attempt(client);
            }
            (Operation::Read(slot, slots), Ok(Said::Content { meta, bytes, dirty: false, .. })) => {
                self.check_read(&Sample { chunk, slot, slots, shown }, meta, &bytes);
            }
            (Operation::Read(..), Ok(Said::Content { dirty: true, .. })) => {
                return self.read_failed(client, attempt::Answer::Dirty);
            }
            (Operation::Read(..), Err(error)) => {
                return self.read_failed(client, attempt::Answer::Failed(error.kind));
            }
            (Operation::Update(_) | Operation::RemoveRange(..), Err(error)) if repeats_update(error.kind) => {
                if error.message.contains("late duplicate") {
                    let detail = error.to_string();
                    self.truth.fail("an operation in flight is not rejected as stale", Some(chunk), detail);
                }
                return self.wait(client);
            }
            // Full disks are an answer.
            (Operation::Update(_), Err(error)) if error.kind == ErrorKind::NoSpace => {
                self.reach("updates rejected for lack of space");
                self.check_refused_for_room(chunk);
            }
            (operation, result) => {
                let detail = format!("{operation:?} got {result:?}");
                self.truth.fail("a valid operation does not fail permanently", Some(chunk), detail);
            }
        }
        self.clients[client].finished += 1;
        self.finish(client);
    }

    fn read_failed(&mut self, client: usize, answer: attempt::Answer) {
        let now = self.now;
        let me = &mut self.clients[client];
        let Some(current) = &mut me.current else { return };
        current.damaged = None;
        let Some((round, table)) = &mut current.round else { return };
        let has_news = me.table.routing_version > table.routing_version;
        let next = round.answered(answer, has_news);
        match (answer, current.asked) {
            (attempt::Answer::Failed(kind), Some(target)) if kind != ErrorKind::Stale => {
                me.suspects.insert(target, now);
            }
            _ => {}
        }
        // By an older table there may seem to be fewer replicas than there are.
        let is_newest = table.routing_version == self.manager.published.routing_version;
        let corrupt = is_newest && round.is_corrupt_everywhere() && current.failures > 0;
        let chunk = current.chunk;
        match next {
            Next::Ask(_) => self.attempt(client),
            Next::Wait if corrupt => {
                self.truth.fail(
                    "some replica has every block",
                    Some(chunk),
                    "all replicas report corruption".into(),
                );
            }
            Next::Wait => self.wait(client),
            Next::GiveUp => {
                let detail = format!("a read got {answer:?}");
                self.truth.fail("a valid operation does not fail permanently", Some(chunk), detail);
            }
        }
    }
}
