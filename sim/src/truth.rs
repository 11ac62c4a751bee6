//! What has happened, as an observer sees it who looks into every replica, and what may not be.

use crate::content::{Effect, Tags, chain_of};
use firefly_types::{ChainId, ChunkId, ClientId, RequestId, SessionEpoch, TargetId};
use fs3_core::target::Context;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A promise was broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: &'static str,
    pub detail: String,
    /// Where, if it is about a chunk.
    pub chunk: Option<ChunkId>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

#[derive(Default)]
struct History {
    /// Each version that was committed anywhere: its content, `None` if it removed the chunk.
    versions: BTreeMap<u64, Option<Tags>>,
    /// Those that were committed first where damage hid their content.
    hidden: BTreeMap<u64, Option<RequestId>>,
    /// Highest version that an answered operation has shown, at each moment: an operation that
    /// begins later must not see less.
    shown: u64,
    /// Highest version whose update was acknowledged.
    acknowledged: u64,
    /// Updates may have been lost for a reason that `disk_life` lists. Then replicas only have to agree at rest.
    is_waived: bool,
    /// What the first replica held at rest.
    at_rest: Option<Option<(u64, Tags)>>,
}

/// What a client asks for once, however often it sends it.
#[derive(Clone, Copy)]
struct Operation {
    chunk: ChunkId,
    effect: Effect,
    /// The version that it made, or 0 if it was answered as having changed nothing. From then on it may
    /// have no effect.
    done: Option<u64>,
}

/// The observer.
#[derive(Default)]
pub(crate) struct Truth {
    chunks: BTreeMap<ChunkId, History>,
    operations: Vec<Operation>,
    /// Versions that requests made of nothing without changing that. Until they are answered so, they may be
    /// carried out anew, by a replica that has not heard of it.
    idle: BTreeSet<(RequestId, u64)>,
    /// The operation that a request stands for.
    requests: BTreeMap<RequestId, usize>,
    /// Requests that remove ranges, by what the updates say that they consist of.
    ranges: BTreeMap<(SessionEpoch, u32, u64), RequestId>,
    tags: BTreeMap<u64, RequestId>,
    /// The newest session of each client that an update of a chain was made in.
    sessions: BTreeMap<(ChainId, ClientId), SessionEpoch>,
    /// The last session of each client whose place another has taken.
    ended: BTreeMap<ClientId, SessionEpoch>,
    /// The session of each request that has arrived, and whether it did so before the session had ended and
    /// an update of a newer one had been made.
    arrived: BTreeMap<RequestId, (SessionEpoch, bool)>,
    pub(crate) violation: Option<Violation>,
    pub(crate) commits: u64,
}

impl Truth {
    pub(crate) fn fail(&mut self, rule: &'static str, chunk: Option<ChunkId>, detail: String) {
        if self.violation.is_none() {
            self.violation = Some(Violation { rule, detail, chunk });
        }
    }

    /// Something contradicts the chunk's history.
    fn contradict(&mut self, rule: &'static str, chunk: Option<ChunkId>, detail: String) {
        if !chunk.and_then(|chunk| self.chunks.get(&chunk)).is_some_and(|history| history.is_waived) {
            self.fail(rule, chunk, detail);
        }
    }

    /// Stops checking the chunk's history.
    pub(crate) fn waive(&mut self, chunk: ChunkId) {
        self.chunks.entry(chunk).or_default().is_waived = true;
    }

    /// Stops checking the chunk's history if it ends with an update that was not acknowledged.
    pub(crate) fn waive_if_unacknowledged(&mut self, chunk: ChunkId) {
        let history = self.chunks.entry(chunk).or_default();
        history.is_waived |=
            history.versions.keys().next_back().is_some_and(|last| *last > history.acknowledged);
    }

    /// A client is going to ask for this.
    pub(crate) fn begun(&mut self, request: RequestId, chunk: ChunkId, effect: Effect) {
        self.requests.insert(request, self.operations.len());
        if let Effect::Write { tag, .. } = effect {
            self.tags.insert(tag, request);
        }
        self.operations.push(Operation { chunk, effect, done: None });
    }

    /// A client is going to ask for the removal of this chunk and all behind it.
    pub(crate) fn begun_range(&mut self, context: &Context, from: ChunkId) {
        if let Some(request) = context.request() {
            self.ranges.insert((context.session_epoch, context.channel, context.sequence), request);
            self.begun(request, from, Effect::RemoveRange);
        }
    }

    /// The request that an update belongs to.
    pub(crate) fn asker(&self, context: &Context) -> Option<RequestId> {
        let number = (context.session_epoch, context.channel, context.sequence);
        context.request().or_else(|| self.ranges.get(&number).copied())
    }

    /// The removal of a range that this request was a part of is done: from now on it may have no effect.
    pub(crate) fn is_over(&mut self, request: RequestId) {
        if let Some(operation) = self.operation(request) {
            operation.done = Some(0);
        }
    }

    /// The client is gone, and another goes on in its place: from now on no request has an effect that comes
    /// from this session.
    pub(crate) fn ended(&mut self, client: ClientId, session: SessionEpoch) {
        self.ended.insert(client, session);
    }

    /// Whether somebody else has taken the place of the client.
    pub(crate) fn has_ended(&self, context: &Context) -> bool {
        self.ended.get(&context.client).is_some_and(|ended| context.session_epoch <= *ended)
    }

    /// An update has reached a target: whether its session goes on and no update of a newer one has been made.
    pub(crate) fn arrived(&mut self, chunk: ChunkId, context: &Context) -> bool {
        let Some(request) = context.request() else { return true };
        let newest = self.sessions.get(&(chain_of(chunk), context.client));
        let in_time =
            newest.is_none_or(|newest| *newest <= context.session_epoch) && !self.has_ended(context);
        self.arrived.entry(request).or_insert((context.session_epoch, false)).1 |= in_time;
        in_time
    }

    /// An update has been made: it must not have come after one of a newer session.
    fn made(&mut self, chunk: ChunkId, request: RequestId) {
        let Some((session, in_time)) = self.arrived.get(&request).copied() else { return };
        let newest = self.sessions.entry((chain_of(chunk), request.client)).or_default();
        *newest = session.max(*newest);
        if !in_time {
            let newest = *newest;
            let detail = format!("{request:?} of session {session} came too late; the newest is {newest}");
            self.contradict("a replaced session changes nothing", Some(chunk), detail);
        }
    }

    /// The request that writes this tag.
    pub(crate) fn writer_of(&self, tag: u64) -> Option<RequestId> {
        self.tags.get(&tag).copied()
    }

    /// A client asks for the same thing under another number.
    pub(crate) fn renumbered(&mut self, old: RequestId, new: RequestId) {
        if let Some(operation) = self.requests.get(&old) {
            self.requests.insert(new, *operation);
        }
    }

    fn operation(&mut self, request: RequestId) -> Option<&mut Operation> {
        self.requests.get(&request).map(|at| &mut self.operations[*at])
    }

    /// Whether the request has taken effect, or was answered as having none.
    pub(crate) fn is_done(&self, request: RequestId) -> bool {
        self.requests.get(&request).is_some_and(|at| self.operations[*at].done.is_some())
    }

    /// A replica committed a version, made by this request if it knows: every replica must ever say
    /// the same about it.
    pub(crate) fn committed(
        &mut self,
        who: TargetId,
        chunk: ChunkId,
        version: u64,
        content: Option<Tags>,
        by: Option<RequestId>,
    ) {
        self.commits += 1;
        let history = self.chunks.entry(chunk).or_default();
        if let Some(known) = history.versions.get(&version) {
            if *known != content {
                let detail = format!(
                    "{who} commits {chunk} version {version} as {content:x?}, it was {known:x?} before"
                );
                self.contradict("a committed version never changes or vanishes", Some(chunk), detail);
            }
            return;
        }
        let before = history.versions.range(..version).next_back().and_then(|(_, c)| c.clone());
        let is_newest = history.versions.range(version..).next().is_none();
        history.versions.insert(version, content.clone());
        // Not every write says whose it is: a copy may be the first that can be looked at.
        let by = by.or(history.hidden.get(&version).copied().flatten());
        let Some((request, operation)) = by.and_then(|r| Some((r, *self.operation(r)?))) else { return };
        let Operation { chunk: on, effect, done, .. } = operation;
        self.made(chunk, request);
        let is_range = effect == Effect::RemoveRange;
        let is_there = on == chunk || (is_range && on.data == chunk.data && on.index < chunk.index);
        if done.is_some() || !is_there {
            let detail = format!("{effect:x?} on {on} made version {done:?}, and now {version} of {chunk}");
            return self.contradict("a request takes effect at most once", Some(chunk), detail);
        }
        if is_newest && effect.apply(before.as_ref()) != content {
            let detail = format!(
                "{who} commits {chunk} version {version} as {content:x?}, which {effect:x?} does not make of \
                 {before:x?}"
            );
            return self.contradict(
                "a version results from applying its update to the previous one",
                Some(chunk),
                detail,
            );
        }
        if is_range {
            // It may remove the same chunk again until all is done.
        } else if before.is_none() && content.is_none() {
            self.idle.insert((request, version));
        } else if let Some(operation) = self.operation(request) {
            operation.done = Some(version);
        }
    }

    /// A replica committed a version that cannot be looked at, because its disk is damaged.
    pub(crate) fn committed_unseen(&mut self, chunk: ChunkId, version: u64, by: Option<RequestId>) {
        let known = self.chunks.entry(chunk).or_default().hidden.entry(version).or_default();
        *known = known.or(by);
    }

    fn is_hidden(&self, chunk: ChunkId, version: u64) -> bool {
        let history = self.chunks.get(&chunk);
        history.is_some_and(|h| h.hidden.contains_key(&version) && !h.versions.contains_key(&version))
    }

    /// Whether nothing of the chunk from this version on is known.
    pub(crate) fn is_after_all(&self, chunk: ChunkId, version: u64) -> bool {
        self.chunks.get(&chunk).is_none_or(|h| h.versions.range(version..).next().is_none())
    }

    /// Highest version that an operation beginning now must see.
    pub(crate) fn shown(&self, chunk: ChunkId) -> u64 {
        self.chunks.get(&chunk).map_or(0, |h| h.shown)
    }

    /// A client's update, begun when `shown` held, was answered.
    pub(crate) fn updated(&mut self, chunk: ChunkId, shown: u64, version: u64, request: RequestId) {
        let is_idle = version == 0 || self.idle.contains(&(request, version));
        let Some(operation) = self.operation(request) else { return };
        if is_idle {
            operation.done.get_or_insert(version);
        }
        let Operation { effect, done: at, .. } = *operation;
        if version == 0 {
            // Without effect, because the chunk did not exist.
            return self.seen(chunk, shown, 0, "an update");
        }
        if version <= shown {
            let detail = format!("{effect:x?} on {chunk} got version {version} after {shown} was seen");
            return self.contradict("operations on a chunk are linearizable", Some(chunk), detail);
        }
        if at != Some(version) && !self.is_hidden(chunk, version) {
            let detail =
                format!("{effect:x?} on {chunk} was acknowledged as version {version}, it is {at:?}");
            return self.contradict("an acknowledged update is in its version", Some(chunk), detail);
        }
        let history = self.chunks.entry(chunk).or_default();
        history.shown = history.shown.max(version);
        history.acknowledged = history.acknowledged.max(version);
    }

    /// A client has read slots from `first` on; the read began when `shown` held.
    pub(crate) fn read(
        &mut self,
        chunk: ChunkId,
        shown: u64,
        version: u64,
        first: usize,
        most: usize,
        tags: &Tags,
    ) {
        if version > 0 && !self.is_hidden(chunk, version) {
            let known = self.chunks.get(&chunk).and_then(|h| h.versions.get(&version));
            let part = known.map(|c| c.iter().flatten().skip(first).take(most).copied().collect::<Tags>());
            if part.as_ref() != Some(tags) {
                let detail = format!("{chunk} version {version} was read as {tags:x?}, it is {known:x?}");
                self.contradict("a read returns a committed version", Some(chunk), detail);
            }
        }
        self.seen(chunk, shown, version, "a read");
    }

    /// As [`Truth::read`], where the reader does not learn the version.
    pub(crate) fn read_any_version(
        &mut self,
        chunk: ChunkId,
        shown: u64,
        first: usize,
        most: usize,
        tags: &Tags,
    ) {
        let history = self.chunks.entry(chunk).or_default();
        let matches = |content: &Option<Tags>| content.iter().flatten().skip(first).take(most).eq(tags);
        let is_possible = (shown == 0 && tags.is_empty())
            || history.versions.range(shown..).any(|(_, content)| matches(content))
            || history.hidden.range(shown..).any(|(version, _)| !history.versions.contains_key(version));
        if !is_possible {
            let detail = format!("{chunk} was read as {tags:x?}, which no version from {shown} on has");
            self.contradict("a read returns a committed version", Some(chunk), detail);
        }
    }

    pub(crate) fn seen(&mut self, chunk: ChunkId, shown: u64, version: u64, what: &str) {
        let history = self.chunks.entry(chunk).or_default();
        let fine = match version {
            // Absent: never written, or removed by what was seen or something later.
            0 => shown == 0 || history.versions.range(shown..).any(|(_, c)| c.is_none()),
            _ => version >= shown,
        };
        if fine {
            history.shown = history.shown.max(version);
        } else {
            let detail = format!("{what} of {chunk} saw version {version} after {shown} was seen");
            self.contradict("operations on a chunk are linearizable", Some(chunk), detail);
        }
    }

    /// At rest: what a serving replica holds must be the end of the history.
    pub(crate) fn at_rest(&mut self, who: TargetId, chunk: ChunkId, held: Option<(u64, Tags)>) {
        let first = self.chunks.entry(chunk).or_default().at_rest.get_or_insert_with(|| held.clone());
        if *first != held {
            let detail = format!("{who} holds {chunk} as {held:x?}, another replica as {first:x?}");
            return self.fail("converged replicas are identical and complete", Some(chunk), detail);
        }
        let last = self.chunks.get(&chunk).and_then(|h| h.versions.iter().next_back());
        let expected = last.and_then(|(version, content)| Some((*version, content.clone()?)));
        if held != expected {
            let detail = format!("{who} holds {chunk} as {held:x?}, the history ends with {last:x?}");
            self.contradict("converged replicas are identical and complete", Some(chunk), detail);
        }
    }

    /// A number that differs for different histories.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut sum = 0u64;
        for (chunk, history) in &self.chunks {
            for (version, content) in &history.versions {
                let tags = content.iter().flatten().fold(1u64, |a, t| a.wrapping_mul(31).wrapping_add(*t));
                sum = sum.wrapping_mul(1_000_003).wrapping_add(tags ^ version ^ u64::from(chunk.index));
            }
        }
        sum
    }
}
