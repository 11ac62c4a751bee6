//! What travels between the machines, and what the network does to it.

use crate::content::Bytes;
use crate::node::Batch;
use crate::world::{Happens, World};
use firefly_types::{ChainVersion, ChunkId, ErrorKind, Nanos, TargetId, WireError};
use fs3_core::target::{Action, Answer, Context, Event, Handle, Meta};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// Time for an answer along a chain.
const CALL_TIMEOUT: Duration = Duration::from_millis(250);

/// A request to a target.
#[derive(Clone)]
pub(crate) enum Body {
    /// For its machine.
    Step(Rc<dyn Fn(Handle) -> Event<Bytes>>),
    Read {
        context: Context,
        version: ChainVersion,
        chunk: ChunkId,
        offset: u32,
        length: u32,
        /// Whoever asks compares checksums.
        verifies: bool,
    },
    /// Several reads of one node's targets, each answered for itself.
    ReadMany { context: Context, reads: Vec<Part> },
}

impl Body {
    fn has_payload(&self) -> bool {
        let Self::Step(event) = self else { return false };
        match event(0) {
            Event::Update { update, .. } => update.payload.is_some(),
            Event::Forward { forward, .. } => forward.update.payload.is_some(),
            _ => false,
        }
    }
}

/// One of several reads that travel together.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) target: TargetId,
    pub(crate) version: ChainVersion,
    pub(crate) chunk: ChunkId,
    pub(crate) range: Range<u32>,
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Step(event) => write!(f, "{:x?}", event(0)),
            Self::Read { version, chunk, offset, length, .. } => {
                write!(f, "read {chunk} {offset}+{length} at {version}")
            }
            Self::ReadMany { reads, .. } => write!(f, "{reads:?}"),
        }
    }
}

/// An answer.
#[derive(Clone, Debug)]
pub(crate) enum Said {
    Answer(Answer),
    Content {
        meta: Option<Meta>,
        bytes: Bytes,
        /// Their CRC-32C, as the server's map has it.
        crc: u32,
        dirty: bool,
    },
    Many(Vec<Result<Said, WireError>>),
}

/// Who waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Node {
        node: usize,
        incarnation: u64,
        call: u64,
    },
    Client {
        client: usize,
        attempt: u64,
    },
    /// The shipped client.
    Library {
        call: u64,
    },
    /// The node itself, which answers all reads of a batch at once.
    Batch {
        batch: u64,
        place: usize,
    },
}

/// What the answer to a request means to the machine that made it.
pub(crate) type Heard = Box<dyn FnOnce(Result<Answer, WireError>) -> Option<Event<Bytes>>>;

/// A request that a machine makes.
pub(crate) struct Call {
    pub(crate) to: TargetId,
    pub(crate) ask: Rc<dyn Fn(Handle) -> Event<Bytes>>,
    pub(crate) heard: Heard,
}

impl Call {
    fn new(
        to: TargetId,
        ask: impl Fn(Handle) -> Event<Bytes> + 'static,
        heard: impl FnOnce(Result<Answer, WireError>) -> Option<Event<Bytes>> + 'static,
    ) -> Self {
        Self { to, ask: Rc::new(ask), heard: Box::new(heard) }
    }

    /// The message that an action of target `from` sends, or the action back. This is the only place
    /// that knows the machine's messages.
    #[allow(clippy::result_large_err, reason = "a local value is returned as it is")]
    pub(crate) fn of(from: TargetId, action: Action<Bytes>) -> Result<Self, Action<Bytes>> {
        Ok(match action {
            Action::Forward { to, forward, .. } => {
                let (chunk, stamp) = (forward.update.chunk, forward.stamp);
                Self::new(
                    to,
                    move |reply| Event::Forward { reply, forward: forward.clone() },
                    move |result| {
                        let result = result.and_then(|answer| match answer {
                            Answer::Updated(meta) => Ok(meta),
                            _ => Err(WireError::new(ErrorKind::Internal, "not requested")),
                        });
                        Some(Event::ForwardAnswer { chunk, stamp, result })
                    },
                )
            }
            Action::Token { to, token } => {
                let (chunk, stamp) = (token.chunk, token.stamp);
                Self::new(
                    to,
                    move |reply| Event::Token { reply, token },
                    move |result| Some(Event::TokenAnswer { chunk, stamp, delivered: result.is_ok() }),
                )
            }
            Action::Resolve { to, query, touch } => {
                let chunk = query.chunk;
                Self::new(
                    to,
                    move |reply| Event::Resolve { reply, query },
                    move |result| match result {
                        Ok(Answer::Resolved(resolution)) => {
                            Some(Event::ResolveAnswer { chunk, touch, resolution })
                        }
                        _ => None,
                    },
                )
            }
            Action::SyncCompare { id, to, chain_version, page } => Self::new(
                to,
                move |reply| Event::SyncCompare { reply, from, chain_version, page: page.clone() },
                move |result| {
                    Some(match result {
                        Ok(Answer::Differ(differ)) => Event::Compared { id, differ },
                        _ => Event::SyncAnswer { id, accepted: false },
                    })
                },
            ),
            Action::SyncRecords { id, to, chain_version, page } => Self::new(
                to,
                move |reply| Event::SyncRecords { reply, from, chain_version, page: page.clone() },
                move |result| Some(Event::SyncAnswer { id, accepted: result.is_ok() }),
            ),
            Action::SyncDone { id, to, chain_version } => Self::new(
                to,
                move |reply| Event::SyncDone { reply, from, chain_version },
                move |result| Some(Event::SyncAnswer { id, accepted: result.is_ok() }),
            ),
            other => return Err(other),
        })
    }
}

/// An end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum End {
    Node(usize),
    /// All clients are in one place.
    Clients,
    Manager,
}

/// Nothing gets from one end to the other for a while; `None` is everybody but the manager.
pub(crate) struct Cut {
    pub(crate) from: Option<End>,
    pub(crate) to: Option<End>,
    pub(crate) until: Nanos,
}

/// A fault of one server's network that spares its heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PartialKind {
    /// Nobody can connect to the server.
    Address,
    /// The server can connect to nobody.
    OneWay,
    /// Only small messages reach the server or leave it.
    Mtu,
    /// The server cannot connect to this one.
    Pair(usize),
    /// No client can connect to the server.
    Clients,
    /// The probes of one client host do not reach the server.
    OneClient,
}

#[derive(Default)]
pub(crate) struct PartialFaults {
    /// The current fault, its server and its end.
    pub(crate) fault: Option<(PartialKind, usize, Nanos)>,
    /// The first fault has not been checked yet.
    pub(crate) is_first: bool,
    /// The servers that were out during the first fault.
    pub(crate) taken_out: BTreeSet<usize>,
    /// Since when the probes of a sender to a server have been unanswered.
    pub(crate) unanswered: BTreeMap<(String, usize), Nanos>,
    /// Until then, the manager may still act on a failed probe.
    pub(crate) settles_at: Nanos,
}

impl World {
    pub(crate) fn is_cut(&self, from: End, to: End) -> bool {
        let fits = |cut: Option<End>, end: End| cut.map_or(end != End::Manager, |e| e == end);
        self.cuts.iter().any(|c| c.until > self.now && fits(c.from, from) && fits(c.to, to))
    }

    /// Delays of the copies of a message that arrive: none if it is lost.
    pub(crate) fn transit(&mut self, from: End, to: End) -> Vec<Duration> {
        let mut faulty = !self.is_calm;
        let mut slowest = 150_000;
        if from == End::Manager || to == End::Manager {
            // Nobody may be taken for dead while a good copy depends on him, nor by what was sent before.
            faulty &= self.damaged.is_empty();
            slowest = 30_000;
        }
        if self.is_cut(from, to) || (faulty && self.rng.random_bool(0.01)) {
            return Vec::new();
        }
        let has_end = |node| [from, to].contains(&End::Node(node));
        if let Some(delay) = self.slowness.as_ref().and_then(|slow| slow.delay(from == End::Manager, has_end))
        {
            return vec![self.micros(delay.start, delay.end)];
        }
        let copies = if faulty && self.rng.random_bool(0.02) { 2 } else { 1 };
        (0..copies)
            // The second copy of what a client asks often comes when others have gone on.
            .map(|copy| if copy > 0 && from == End::Clients { 0.5 } else { 0.02 })
            .map(|slow| match faulty && self.rng.random_bool(slow) {
                true => self.micros(2000, slowest),
                false => self.micros(40, 600),
            })
            .collect()
    }

    /// Sends a request to the node that holds the target, as `sender` knows it.
    pub(crate) fn request(&mut self, sender: End, from: Caller, to: TargetId, node: usize, body: &Body) {
        if self.drops(sender, node, || body.has_payload()) {
            return;
        }
        let incarnation = self.nodes[node].incarnation;
        for delay in self.transit(sender, End::Node(node)) {
            self.at(delay, Happens::Request { to, node, incarnation, from, body: body.clone() });
        }
    }

    pub(crate) fn respond(&mut self, node: usize, to: Caller, result: Result<Said, WireError>) {
        let end = match to {
            Caller::Node { node, .. } => End::Node(node),
            Caller::Client { .. } | Caller::Library { .. } => End::Clients,
            Caller::Batch { batch, place } => return self.gather(node, batch, place, result),
        };
        if self.drops(end, node, || matches!(result, Ok(Said::Content { .. } | Said::Many(_)))) {
            return;
        }
        for delay in self.transit(End::Node(node), end) {
            self.at(delay, Happens::Response { to, result: result.clone() });
        }
    }

    /// One read of a batch has ended; the last one sends the answer.
    fn gather(&mut self, node: usize, batch: u64, place: usize, result: Result<Said, WireError>) {
        let batches = &mut self.nodes[node].batches;
        let Some(waiting) = batches.get_mut(&batch) else { return };
        waiting.results[place] = Some(result);
        if waiting.results.iter().all(Option::is_some)
            && let Some(Batch { from, results }) = batches.remove(&batch)
        {
            self.respond(node, from, Ok(Said::Many(results.into_iter().flatten().collect())));
        }
    }

    /// A call of a node; its answer goes to `purpose`.
    pub(crate) fn call(&mut self, node: usize, to: TargetId, body: &Body, purpose: crate::node::Purpose) {
        let me = &mut self.nodes[node];
        let call = me.next();
        let incarnation = me.incarnation;
        me.calls.insert(call, purpose);
        let owner = me.table.owners.get(&to).map(|(owner, _)| owner.0 as usize - 1);
        if let Some(owner) = owner {
            let from = Caller::Node { node, incarnation, call };
            self.request(End::Node(node), from, to, owner, body);
        }
        self.at(CALL_TIMEOUT, Happens::CallTimeout { node, incarnation, call });
    }
}
