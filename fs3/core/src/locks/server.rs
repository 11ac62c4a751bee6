//! The lock server: the lock table behind sequenced requests, which may be reordered or duplicated.
//!
//! A client has a *session* from when it joins until it leaves or expires, and its locks last as
//! long. A server restart ends all sessions. During the following grace period, clients that the
//! previous server had not expired reclaim their locks, and no new locks are granted.

use super::table::LockSpec;
use super::{ConflictingLock, File, MAX_LOCKS, Owner, Range, Table, Ticket, Verdict};
use firefly_types::ClientId;
use std::collections::HashMap;

/// Limit on a client's requests that are in flight or blocked.
const MAX_CHANNELS: usize = MAX_LOCKS;

/// The id of a request. A channel carries one request at a time, and a retry repeats its sequence
/// number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestId {
    /// Chosen by the client.
    pub channel: u32,
    /// Increases with each request on the channel.
    pub sequence: u64,
}

/// A request that changes the lock table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Takes a lock.
    Lock {
        spec: LockSpec,
        /// Blocks until the lock is free.
        waits: bool,
    },
    /// Releases a range.
    Unlock {
        /// The file.
        file: File,
        /// The lock owner.
        owner: Owner,
        /// The bytes to release.
        range: Range,
    },
}

/// The result of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The lock was taken or released.
    Granted,
    /// Another owner holds a conflicting lock, and the request does not block.
    Conflict,
    /// Blocking would deadlock.
    Deadlock,
    /// The limit on locks is reached.
    Full,
    /// The client cancelled the request.
    Cancelled,
    /// The request is blocked. [`LockServer::take_unblocked`] reports its channel when that ends.
    Blocked,
}

/// The reason why a request was not processed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejection {
    /// The session is unknown, so the client must join.
    UnknownSession,
    /// The client has since sent a newer request on that channel, or joined again.
    Stale,
    /// The grace period is not over; retry.
    Recovering,
}

/// The result of a join.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joined {
    /// The session id for the client's requests.
    pub session: u64,
    /// The locks of its previous session are still valid, and it must reclaim them now.
    pub may_reclaim: bool,
}

/// The bounds on sessions whose locks can be reclaimed after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReclaimBounds {
    /// The oldest such session. Older ones were not reclaimed before the previous server granted
    /// new locks.
    pub since: u64,
    /// This client's last session that was revoked.
    pub revoked: u64,
}

struct Client {
    joined: Joined,
    /// The sequence number of the client's join.
    number: u64,
    /// The client has sent nothing but reclaims in this session.
    may_reclaim: bool,
    channels: HashMap<u32, (u64, RequestState)>,
}

#[derive(Clone, Copy)]
enum RequestState {
    Blocked(Ticket),
    Done(Outcome),
}

/// See the [module](self).
pub struct LockServer {
    table: Table,
    clients: HashMap<ClientId, Client>,
    waiters: HashMap<Ticket, (ClientId, u32)>,
    /// Lower session ids belong to previous servers.
    started_at: u64,
    is_recovering: bool,
    unblocked: Vec<(ClientId, u32)>,
}

impl LockServer {
    /// `started_at` must exceed the session ids of all previous servers. `recovers` starts a grace
    /// period, for clients that may hold locks.
    pub fn new(started_at: u64, recovers: bool) -> Self {
        Self {
            table: Table::default(),
            clients: HashMap::new(),
            waiters: HashMap::new(),
            started_at,
            is_recovering: recovers,
            unblocked: Vec::new(),
        }
    }

    /// Whether the grace period is running.
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Ends the grace period.
    pub fn end_grace_period(&mut self) {
        self.is_recovering = false;
    }

    /// Opens a session with the given id. `number` is the sequence number of the join. `before` is
    /// the session under which the client holds locks, or 0.
    pub fn join(
        &mut self,
        client: ClientId,
        number: u64,
        before: u64,
        session: u64,
        bounds: ReclaimBounds,
    ) -> Result<Joined, Rejection> {
        if let Some(known) = self.clients.get(&client) {
            if number < known.number {
                return Err(Rejection::Stale);
            }
            if number == known.number {
                return Ok(known.joined);
            }
        }
        self.end_session(client);
        let is_reclaimable = before >= bounds.since && before > bounds.revoked && before < self.started_at;
        let joined = Joined { session, may_reclaim: self.is_recovering && before != 0 && is_reclaimable };
        self.clients.insert(
            client,
            Client { joined, number, may_reclaim: joined.may_reclaim, channels: HashMap::new() },
        );
        Ok(joined)
    }

    /// Reclaims locks from the previous server. False: the client has lost these and all its other
    /// locks. After any other request of the client, a reclaim is a late duplicate.
    pub fn reclaim(&mut self, client: ClientId, session: u64, locks: &[LockSpec]) -> Result<bool, Rejection> {
        if !self.client(client, session)?.may_reclaim {
            return Err(Rejection::Stale);
        }
        let all =
            self.is_recovering && locks.iter().all(|spec| self.table.lock(*spec, false) == Verdict::Granted);
        if !all {
            self.end_session(client);
        }
        Ok(all)
    }

    /// Executes a request, or returns its current state if it is a retry.
    pub fn execute(
        &mut self,
        client: ClientId,
        session: u64,
        request: RequestId,
        operation: Operation,
    ) -> Result<Outcome, Rejection> {
        let is_recovering = self.is_recovering;
        let known = self.client(client, session)?;
        let superseded = match known.channels.get(&request.channel) {
            Some((sequence, state)) if *sequence == request.sequence => return Ok(state.answer()),
            Some((sequence, _)) if *sequence > request.sequence => return Err(Rejection::Stale),
            Some((_, RequestState::Blocked(ticket))) => Some(*ticket),
            Some(_) => None,
            None if known.channels.len() >= MAX_CHANNELS => return Ok(Outcome::Full),
            None => None,
        };
        if is_recovering && matches!(operation, Operation::Lock { .. }) {
            return Err(Rejection::Recovering);
        }
        if let Some(known) = self.clients.get_mut(&client) {
            known.may_reclaim = false;
        }
        if let Some(ticket) = superseded {
            self.waiters.remove(&ticket);
            self.table.cancel(ticket);
        }
        let state = match operation {
            Operation::Lock { spec, waits } => match self.table.lock(spec, waits) {
                Verdict::Blocked(ticket) => {
                    self.waiters.insert(ticket, (client, request.channel));
                    RequestState::Blocked(ticket)
                }
                verdict => RequestState::Done(verdict.into()),
            },
            Operation::Unlock { file, owner, range } => {
                let left = self.table.unlock(file, owner, range);
                RequestState::Done(if left.is_ok() { Outcome::Granted } else { Outcome::Full })
            }
        };
        self.record(client, request, state);
        self.collect();
        Ok(state.answer())
    }

    /// Cancels a request and returns its outcome, which may be that the lock was granted.
    pub fn cancel(
        &mut self,
        client: ClientId,
        session: u64,
        request: RequestId,
    ) -> Result<Outcome, Rejection> {
        match self.client(client, session)?.channels.get(&request.channel).copied() {
            Some((sequence, _)) if sequence > request.sequence => return Err(Rejection::Stale),
            Some((sequence, RequestState::Done(answer))) if sequence == request.sequence => {
                return Ok(answer);
            }
            Some((_, RequestState::Blocked(ticket))) => {
                self.waiters.remove(&ticket);
                self.table.cancel(ticket);
            }
            _ => {}
        }
        // Record it even if the request has not arrived, so that it is rejected when it does.
        self.record(client, request, RequestState::Done(Outcome::Cancelled));
        self.collect();
        Ok(Outcome::Cancelled)
    }

    /// Lets a request that has been blocked for long bypass the queue.
    pub fn expedite(&mut self, client: ClientId, request: RequestId) {
        let state = self.clients.get(&client).and_then(|known| known.channels.get(&request.channel));
        if let Some((sequence, RequestState::Blocked(ticket))) = state
            && *sequence == request.sequence
        {
            self.table.expedite(*ticket);
            self.collect();
        }
    }

    /// A lock that conflicts with the given one.
    pub fn find(
        &mut self,
        client: ClientId,
        session: u64,
        spec: &LockSpec,
    ) -> Result<Option<ConflictingLock>, Rejection> {
        self.client(client, session)?;
        match self.table.find(spec) {
            None if self.is_recovering => Err(Rejection::Recovering),
            found => Ok(found),
        }
    }

    /// Ends the session of a client that has left or expired, and releases its locks.
    pub fn end_session(&mut self, client: ClientId) {
        let Some(known) = self.clients.remove(&client) else { return };
        for (_, state) in known.channels.into_values() {
            if let RequestState::Blocked(ticket) = state {
                self.waiters.remove(&ticket);
            }
        }
        self.table.release_client(client);
        self.collect();
    }

    /// The client's session id, if it has one.
    pub fn session(&self, client: ClientId) -> Option<u64> {
        self.clients.get(&client).map(|known| known.joined.session)
    }

    /// How many locks the client has.
    pub fn locks_of(&self, client: ClientId) -> usize {
        self.table.locks_of(client)
    }

    /// The channels whose requests were unblocked since the last call.
    pub fn take_unblocked(&mut self) -> Vec<(ClientId, u32)> {
        std::mem::take(&mut self.unblocked)
    }

    fn client(&self, client: ClientId, session: u64) -> Result<&Client, Rejection> {
        self.clients
            .get(&client)
            .filter(|known| known.joined.session == session)
            .ok_or(Rejection::UnknownSession)
    }

    fn record(&mut self, client: ClientId, request: RequestId, state: RequestState) {
        if let Some(known) = self.clients.get_mut(&client) {
            known.channels.insert(request.channel, (request.sequence, state));
        }
    }

    fn collect(&mut self) {
        for (ticket, verdict) in self.table.take_unblocked() {
            let Some((client, channel)) = self.waiters.remove(&ticket) else { continue };
            if let Some((_, state)) =
                self.clients.get_mut(&client).and_then(|known| known.channels.get_mut(&channel))
            {
                *state = RequestState::Done(verdict.into());
                self.unblocked.push((client, channel));
            }
        }
    }
}

impl RequestState {
    fn answer(self) -> Outcome {
        match self {
            Self::Blocked(_) => Outcome::Blocked,
            Self::Done(answer) => answer,
        }
    }
}

impl From<Verdict> for Outcome {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Granted => Self::Granted,
            Verdict::Conflict => Self::Conflict,
            Verdict::Deadlock => Self::Deadlock,
            Verdict::Full => Self::Full,
            Verdict::Blocked(_) => Self::Blocked,
        }
    }
}
