//! The lock server: the lock table behind sequenced requests, which may be reordered or duplicated.
//!
//! A client has a *session* from when it joins until it leaves or expires, and its locks last as
//! long. A server restart ends all sessions. During the following grace period, clients that the
//! previous server had not expired reclaim their locks, and no new locks are granted.

use super::table::Want;
use super::{File, Found, MOST_LOCKS, Owner, Range, Table, Ticket, Verdict};
use firefly_types::ClientId;
use std::collections::HashMap;

/// Limit on a client's requests that are in flight or blocked.
const MAX_CHANNELS: usize = MOST_LOCKS;

/// The id of a request. A channel carries one request at a time, and a retry repeats its sequence
/// number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lane {
    /// Chosen by the client.
    pub channel: u32,
    /// Increases with each request on the channel.
    pub sequence: u64,
}

/// A request that changes the lock table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ask {
    /// Takes a lock.
    Lock {
        want: Want,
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
pub enum Answer {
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
    /// The request is blocked. [`Desk::news`] reports its channel when that ends.
    Waits,
}

/// The reason why a request was not processed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// The session is unknown, so the client must join.
    Stranger,
    /// The client has since sent a newer request on that channel, or joined again.
    Late,
    /// The grace period is not over; retry.
    Recovering,
}

/// The result of a join.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joined {
    /// The session id for the client's requests.
    pub tenure: u64,
    /// The locks of its previous session are still valid, and it must reclaim them now.
    pub keeps: bool,
}

/// The bounds on sessions whose locks can be reclaimed after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Survives {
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
    Waits(Ticket),
    Done(Answer),
}

/// See the [module](self).
pub struct Desk {
    table: Table,
    clients: HashMap<ClientId, Client>,
    waiters: HashMap<Ticket, (ClientId, u32)>,
    /// Lower session ids belong to previous servers.
    started_at: u64,
    is_recovering: bool,
    news: Vec<(ClientId, u32)>,
}

impl Desk {
    /// `started_at` must exceed the session ids of all previous servers. `recovers` starts a grace
    /// period, for clients that may hold locks.
    pub fn new(started_at: u64, recovers: bool) -> Self {
        Self {
            table: Table::default(),
            clients: HashMap::new(),
            waiters: HashMap::new(),
            started_at,
            is_recovering: recovers,
            news: Vec::new(),
        }
    }

    /// Whether the grace period is running.
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Ends the grace period.
    pub fn recovered(&mut self) {
        self.is_recovering = false;
    }

    /// Opens a session with the given id. `number` is the sequence number of the join. `before` is
    /// the session under which the client holds locks, or 0.
    pub fn join(
        &mut self,
        client: ClientId,
        number: u64,
        before: u64,
        tenure: u64,
        survives: Survives,
    ) -> Result<Joined, Refused> {
        if let Some(known) = self.clients.get(&client) {
            if number < known.number {
                return Err(Refused::Late);
            }
            if number == known.number {
                return Ok(known.joined);
            }
        }
        self.gone(client);
        let is_reclaimable =
            before >= survives.since && before > survives.revoked && before < self.started_at;
        let joined = Joined { tenure, keeps: self.is_recovering && before != 0 && is_reclaimable };
        self.clients
            .insert(client, Client { joined, number, may_reclaim: joined.keeps, channels: HashMap::new() });
        Ok(joined)
    }

    /// Reclaims locks from the previous server. False: the client has lost these and all its other
    /// locks. After any other request of the client, a reclaim is a late duplicate.
    pub fn claim(&mut self, client: ClientId, tenure: u64, locks: &[Want]) -> Result<bool, Refused> {
        if !self.client(client, tenure)?.may_reclaim {
            return Err(Refused::Late);
        }
        let all =
            self.is_recovering && locks.iter().all(|want| self.table.lock(*want, false) == Verdict::Granted);
        if !all {
            self.gone(client);
        }
        Ok(all)
    }

    /// Executes a request, or returns its current state if it is a retry.
    pub fn ask(&mut self, client: ClientId, tenure: u64, lane: Lane, ask: Ask) -> Result<Answer, Refused> {
        let is_recovering = self.is_recovering;
        let known = self.client(client, tenure)?;
        let superseded = match known.channels.get(&lane.channel) {
            Some((sequence, state)) if *sequence == lane.sequence => return Ok(state.answer()),
            Some((sequence, _)) if *sequence > lane.sequence => return Err(Refused::Late),
            Some((_, RequestState::Waits(ticket))) => Some(*ticket),
            Some(_) => None,
            None if known.channels.len() >= MAX_CHANNELS => return Ok(Answer::Full),
            None => None,
        };
        if is_recovering && matches!(ask, Ask::Lock { .. }) {
            return Err(Refused::Recovering);
        }
        if let Some(known) = self.clients.get_mut(&client) {
            known.may_reclaim = false;
        }
        if let Some(ticket) = superseded {
            self.waiters.remove(&ticket);
            self.table.cancel(ticket);
        }
        let state = match ask {
            Ask::Lock { want, waits } => match self.table.lock(want, waits) {
                Verdict::Waits(ticket) => {
                    self.waiters.insert(ticket, (client, lane.channel));
                    RequestState::Waits(ticket)
                }
                verdict => RequestState::Done(verdict.into()),
            },
            Ask::Unlock { file, owner, range } => {
                let left = self.table.unlock(file, owner, range);
                RequestState::Done(if left.is_ok() { Answer::Granted } else { Answer::Full })
            }
        };
        self.record(client, lane, state);
        self.collect();
        Ok(state.answer())
    }

    /// Cancels a request and returns its outcome, which may be that the lock was granted.
    pub fn cancel(&mut self, client: ClientId, tenure: u64, lane: Lane) -> Result<Answer, Refused> {
        match self.client(client, tenure)?.channels.get(&lane.channel).copied() {
            Some((sequence, _)) if sequence > lane.sequence => return Err(Refused::Late),
            Some((sequence, RequestState::Done(answer))) if sequence == lane.sequence => return Ok(answer),
            Some((_, RequestState::Waits(ticket))) => {
                self.waiters.remove(&ticket);
                self.table.cancel(ticket);
            }
            _ => {}
        }
        // Record it even if the request has not arrived, so that it is rejected when it does.
        self.record(client, lane, RequestState::Done(Answer::Cancelled));
        self.collect();
        Ok(Answer::Cancelled)
    }

    /// Lets a request that has been blocked for long bypass the queue.
    pub fn hurry(&mut self, client: ClientId, lane: Lane) {
        let state = self.clients.get(&client).and_then(|known| known.channels.get(&lane.channel));
        if let Some((sequence, RequestState::Waits(ticket))) = state
            && *sequence == lane.sequence
        {
            self.table.hurry(*ticket);
            self.collect();
        }
    }

    /// A lock that conflicts with the given one.
    pub fn find(&mut self, client: ClientId, tenure: u64, want: &Want) -> Result<Option<Found>, Refused> {
        self.client(client, tenure)?;
        match self.table.find(want) {
            None if self.is_recovering => Err(Refused::Recovering),
            found => Ok(found),
        }
    }

    /// Ends the session of a client that has left or expired, and releases its locks.
    pub fn gone(&mut self, client: ClientId) {
        let Some(known) = self.clients.remove(&client) else { return };
        for (_, state) in known.channels.into_values() {
            if let RequestState::Waits(ticket) = state {
                self.waiters.remove(&ticket);
            }
        }
        self.table.release_client(client);
        self.collect();
    }

    /// The client's session id, if it has one.
    pub fn tenure(&self, client: ClientId) -> Option<u64> {
        self.clients.get(&client).map(|known| known.joined.tenure)
    }

    /// How many locks the client has.
    pub fn locks_of(&self, client: ClientId) -> usize {
        self.table.locks_of(client)
    }

    /// The channels whose requests were unblocked since the last call.
    pub fn news(&mut self) -> Vec<(ClientId, u32)> {
        std::mem::take(&mut self.news)
    }

    fn client(&self, client: ClientId, tenure: u64) -> Result<&Client, Refused> {
        self.clients.get(&client).filter(|known| known.joined.tenure == tenure).ok_or(Refused::Stranger)
    }

    fn record(&mut self, client: ClientId, lane: Lane, state: RequestState) {
        if let Some(known) = self.clients.get_mut(&client) {
            known.channels.insert(lane.channel, (lane.sequence, state));
        }
    }

    fn collect(&mut self) {
        for (ticket, verdict) in self.table.settled() {
            let Some((client, channel)) = self.waiters.remove(&ticket) else { continue };
            if let Some((_, state)) =
                self.clients.get_mut(&client).and_then(|known| known.channels.get_mut(&channel))
            {
                *state = RequestState::Done(verdict.into());
                self.news.push((client, channel));
            }
        }
    }
}

impl RequestState {
    fn answer(self) -> Answer {
        match self {
            Self::Waits(_) => Answer::Waits,
            Self::Done(answer) => answer,
        }
    }
}

impl From<Verdict> for Answer {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Granted => Self::Granted,
            Verdict::Conflict => Self::Conflict,
            Verdict::Deadlock => Self::Deadlock,
            Verdict::Full => Self::Full,
            Verdict::Waits(_) => Self::Waits,
        }
    }
}
