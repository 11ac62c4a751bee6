//! The table behind numbered requests: what clients send, in whatever order and however often it comes.
//!
//! A client has a *tenure* from the moment it joins until it leaves or is given up; its locks last as long.
//! After a restart of the server nobody has one. For a time only those join with locks whom the last server
//! did not give up: they claim what they had, and nobody else gets anything meanwhile.

use super::table::Want;
use super::{File, Found, MOST_LOCKS, Owner, Range, Table, Ticket, Verdict};
use firefly_types::ClientId;
use std::collections::HashMap;

/// Requests that one client may have on their way or waiting.
const MOST_LANES: usize = MOST_LOCKS;

/// Which request it is: a channel carries one at a time, and a retry repeats its number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lane {
    /// The client's number for the channel.
    pub channel: u32,
    /// Counts up on the channel.
    pub sequence: u64,
}

/// A request that changes something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ask {
    /// For a lock.
    Lock {
        want: Want,
        /// Until it is free.
        waits: bool,
    },
    /// To give some up.
    Unlock {
        /// Of which file.
        file: File,
        /// Whose.
        owner: Owner,
        /// Which bytes.
        range: Range,
    },
}

/// What came of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// Done.
    Granted,
    /// Somebody else has a lock that conflicts, and the request does not wait.
    Conflict,
    /// Waiting would never end.
    Deadlock,
    /// There are too many locks.
    Full,
    /// The client does not want it any more.
    Cancelled,
    /// It waits: [`Desk::news`] will name its channel.
    Waits,
}

/// Why a request was not looked at.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// The client has no such tenure: it has to join.
    Stranger,
    /// The client has asked for something else on that channel since, or joined anew.
    Late,
    /// Others may still claim what they had: ask again.
    Recovering,
}

/// A client's place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Joined {
    /// Its requests carry this.
    pub tenure: u64,
    /// What it had under its last tenure is still its own: it claims it now.
    pub keeps: bool,
}

/// Which earlier tenures still count after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Survives {
    /// Those since the last server began to give locks on; older ones were not claimed from it.
    pub since: u64,
    /// The last one that was taken away from this client.
    pub revoked: u64,
}

struct Client {
    joined: Joined,
    /// Counts the client's joining.
    number: u64,
    /// It may still claim what it had.
    claims: bool,
    lanes: HashMap<u32, (u64, Standing)>,
}

#[derive(Clone, Copy)]
enum Standing {
    Waits(Ticket),
    Is(Answer),
}

/// See the [module](self).
pub struct Desk {
    table: Table,
    clients: HashMap<ClientId, Client>,
    asked: HashMap<Ticket, (ClientId, u32)>,
    /// Tenures before this are of servers before this one.
    opened: u64,
    is_recovering: bool,
    news: Vec<(ClientId, u32)>,
}

impl Desk {
    /// A server that starts at `opened`, a number that grows from one to the next as tenures do.
    /// `recovers`: there may be clients that had locks.
    pub fn new(opened: u64, recovers: bool) -> Self {
        Self {
            table: Table::default(),
            clients: HashMap::new(),
            asked: HashMap::new(),
            opened,
            is_recovering: recovers,
            news: Vec::new(),
        }
    }

    /// Whether clients still claim what they had.
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// The time for claims is over.
    pub fn recovered(&mut self) {
        self.is_recovering = false;
    }

    /// A client that has no tenure, or lost it, gets `tenure`. `number` counts its joining; `before` is the
    /// tenure under which it has locks, or 0.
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
        let was_kept = before >= survives.since && before > survives.revoked && before < self.opened;
        let joined = Joined { tenure, keeps: self.is_recovering && before != 0 && was_kept };
        self.clients.insert(client, Client { joined, number, claims: joined.keeps, lanes: HashMap::new() });
        Ok(joined)
    }

    /// Takes locks that the client had from the server before this one. False: they are lost, and so is
    /// everything that it has. Once the client has asked for something else, a claim is a late duplicate.
    pub fn claim(&mut self, client: ClientId, tenure: u64, locks: &[Want]) -> Result<bool, Refused> {
        if !self.client(client, tenure)?.claims {
            return Err(Refused::Late);
        }
        let all =
            self.is_recovering && locks.iter().all(|want| self.table.lock(*want, false) == Verdict::Granted);
        if !all {
            self.gone(client);
        }
        Ok(all)
    }

    /// Carries out a request, or says how it stands if it has come before.
    pub fn ask(&mut self, client: ClientId, tenure: u64, lane: Lane, ask: Ask) -> Result<Answer, Refused> {
        let is_recovering = self.is_recovering;
        let known = self.client(client, tenure)?;
        let given_up = match known.lanes.get(&lane.channel) {
            Some((sequence, standing)) if *sequence == lane.sequence => return Ok(standing.answer()),
            Some((sequence, _)) if *sequence > lane.sequence => return Err(Refused::Late),
            Some((_, Standing::Waits(ticket))) => Some(*ticket),
            Some(_) => None,
            None if known.lanes.len() >= MOST_LANES => return Ok(Answer::Full),
            None => None,
        };
        if is_recovering && matches!(ask, Ask::Lock { .. }) {
            return Err(Refused::Recovering);
        }
        if let Some(known) = self.clients.get_mut(&client) {
            known.claims = false;
        }
        if let Some(ticket) = given_up {
            self.asked.remove(&ticket);
            self.table.cancel(ticket);
        }
        let standing = match ask {
            Ask::Lock { want, waits } => match self.table.lock(want, waits) {
                Verdict::Waits(ticket) => {
                    self.asked.insert(ticket, (client, lane.channel));
                    Standing::Waits(ticket)
                }
                verdict => Standing::Is(verdict.into()),
            },
            Ask::Unlock { file, owner, range } => {
                let left = self.table.unlock(file, owner, range);
                Standing::Is(if left.is_ok() { Answer::Granted } else { Answer::Full })
            }
        };
        self.note(client, lane, standing);
        self.collect();
        Ok(standing.answer())
    }

    /// The client does not want the answer any more. Says what came of the request: it may have the lock.
    pub fn cancel(&mut self, client: ClientId, tenure: u64, lane: Lane) -> Result<Answer, Refused> {
        match self.client(client, tenure)?.lanes.get(&lane.channel).copied() {
            Some((sequence, _)) if sequence > lane.sequence => return Err(Refused::Late),
            Some((sequence, Standing::Is(answer))) if sequence == lane.sequence => return Ok(answer),
            Some((_, Standing::Waits(ticket))) => {
                self.asked.remove(&ticket);
                self.table.cancel(ticket);
            }
            _ => {}
        }
        // Also where the request has not come yet: it comes too late.
        self.note(client, lane, Standing::Is(Answer::Cancelled));
        self.collect();
        Ok(Answer::Cancelled)
    }

    /// The request has waited behind others for long enough.
    pub fn hurry(&mut self, client: ClientId, lane: Lane) {
        let standing = self.clients.get(&client).and_then(|known| known.lanes.get(&lane.channel));
        if let Some((sequence, Standing::Waits(ticket))) = standing
            && *sequence == lane.sequence
        {
            self.table.hurry(*ticket);
            self.collect();
        }
    }

    /// The lock that keeps this one from being granted now.
    pub fn find(&mut self, client: ClientId, tenure: u64, want: &Want) -> Result<Option<Found>, Refused> {
        self.client(client, tenure)?;
        match self.table.find(want) {
            None if self.is_recovering => Err(Refused::Recovering),
            found => Ok(found),
        }
    }

    /// The client has ended, or is given up: what it had goes to others.
    pub fn gone(&mut self, client: ClientId) {
        let Some(known) = self.clients.remove(&client) else { return };
        for (_, standing) in known.lanes.into_values() {
            if let Standing::Waits(ticket) = standing {
                self.asked.remove(&ticket);
            }
        }
        self.table.release_client(client);
        self.collect();
    }

    /// The client's tenure, if it has one.
    pub fn tenure(&self, client: ClientId) -> Option<u64> {
        self.clients.get(&client).map(|known| known.joined.tenure)
    }

    /// How many locks the client has.
    pub fn locks_of(&self, client: ClientId) -> usize {
        self.table.locks_of(client)
    }

    /// Channels on which a request does not wait any more, since the last call.
    pub fn news(&mut self) -> Vec<(ClientId, u32)> {
        std::mem::take(&mut self.news)
    }

    fn client(&self, client: ClientId, tenure: u64) -> Result<&Client, Refused> {
        self.clients.get(&client).filter(|known| known.joined.tenure == tenure).ok_or(Refused::Stranger)
    }

    fn note(&mut self, client: ClientId, lane: Lane, standing: Standing) {
        if let Some(known) = self.clients.get_mut(&client) {
            known.lanes.insert(lane.channel, (lane.sequence, standing));
        }
    }

    fn collect(&mut self) {
        for (ticket, verdict) in self.table.settled() {
            let Some((client, channel)) = self.asked.remove(&ticket) else { continue };
            if let Some((_, standing)) =
                self.clients.get_mut(&client).and_then(|known| known.lanes.get_mut(&channel))
            {
                *standing = Standing::Is(verdict.into());
                self.news.push((client, channel));
            }
        }
    }
}

impl Standing {
    fn answer(self) -> Answer {
        match self {
            Self::Waits(_) => Answer::Waits,
            Self::Is(answer) => answer,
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
