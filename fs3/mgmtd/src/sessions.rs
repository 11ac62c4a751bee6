//! Client sessions: who may use the file system, under which epoch, until when.

use firefly_types::key::{KeyGrant, client_serial};
use firefly_types::{AttemptEpoch, ClientId, ErrorKind, JobId, Nanos, SessionEpoch, WireError};
use fs3_core::target::{EndedSessions, SESSION_EPOCH_FOR};
use std::collections::BTreeMap;
use std::time::Duration;

/// Sessions at most: bounds memory; a mount or a process with the library needs one.
pub const MAX_SESSIONS: usize = 65_536;
/// One access key must not use up all sessions.
const MAX_KEY_SESSIONS: usize = MAX_SESSIONS / 4;

/// What is durable of a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    /// Servers refuse requests of the client under an older one.
    pub epoch: SessionEpoch,
    /// For people.
    pub description: String,
    /// The job whose process the client is.
    pub job: Option<(JobId, AttemptEpoch)>,
}

#[derive(Debug)]
struct Live {
    session: Session,
    since: Nanos,
    until: Nanos,
}

/// All sessions, and when they end.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    lease: Duration,
    live: BTreeMap<ClientId, Live>,
    /// Those that others may take the place of. As published, with the next table.
    ended: EndedSessions,
    /// The next new client's id.
    pub next_client: u64,
    /// The next session's epoch, over all clients.
    pub next_epoch: u64,
}

impl Sessions {
    /// Restores sessions; each gets a full lease from `now`, since nobody knows when they were
    /// renewed last.
    pub(crate) fn restore(
        lease: Duration,
        stored: BTreeMap<ClientId, Session>,
        ended: EndedSessions,
        next_client: u64,
        next_epoch: u64,
        now: Nanos,
    ) -> Self {
        let until = now.after(lease);
        // Nor when they began: any time within the hour, another one at each start, so that they neither go on
        // for ever nor are all replaced at once.
        let hour = SESSION_EPOCH_FOR.as_nanos() as u64;
        let age = |client: ClientId| (client.0 ^ next_epoch).wrapping_mul(0x9e37_79b9_7f4a_7c15) % hour;
        let live = |(client, session)| {
            (client, Live { session, since: Nanos(now.0.saturating_sub(age(client))), until })
        };
        let live = stored.into_iter().map(live).collect();
        let mut sessions = Self { lease, live, ended, next_client, next_epoch };
        sessions.ended.before = sessions.oldest();
        sessions
    }

    pub(crate) fn durable(&self) -> BTreeMap<ClientId, Session> {
        self.live.iter().map(|(client, live)| (*client, live.session.clone())).collect()
    }

    /// Sessions whose requests servers refuse.
    pub(crate) fn ended(&self) -> &EndedSessions {
        &self.ended
    }

    /// To be called for each table that is published. Gives the clients of which nothing more need be said
    /// than that all sessions before the oldest are over.
    pub(crate) fn publish(&mut self) -> Vec<ClientId> {
        let before = self.oldest();
        self.ended.before = before;
        let ended = std::mem::take(&mut self.ended.later).into_iter();
        let (later, settled): (BTreeMap<_, _>, BTreeMap<_, _>) =
            ended.partition(|(_, epoch)| *epoch >= before);
        self.ended.later = later;
        settled.into_keys().collect()
    }

    /// The oldest session that goes on, or the next one. Never goes back: epochs only grow.
    fn oldest(&self) -> SessionEpoch {
        self.live.values().map(|live| live.session.epoch).min().unwrap_or(SessionEpoch(self.next_epoch))
    }

    /// Takes a session away from its client.
    pub(crate) fn end(&mut self, client: ClientId) -> Option<Session> {
        let session = self.live.remove(&client)?.session;
        self.ended.later.insert(client, session.epoch);
        Some(session)
    }

    /// Ends the sessions of these clients, and returns them.
    pub(crate) fn end_all(&mut self, matches: impl Fn(ClientId) -> bool) -> Vec<ClientId> {
        let clients: Vec<ClientId> = self.live.keys().copied().filter(|client| matches(*client)).collect();
        clients.into_iter().filter(|client| self.end(*client).is_some()).collect()
    }

    pub(crate) fn get(&self, client: ClientId) -> Option<&Session> {
        self.live.get(&client).map(|live| &live.session)
    }

    /// Opens a session. Returns the client, its epoch, and the clients whose sessions ended by it:
    /// processes of older attempts of the same job.
    pub(crate) fn open(
        &mut self,
        client: Option<ClientId>,
        description: String,
        job: Option<(JobId, AttemptEpoch)>,
        key: Option<&KeyGrant>,
        now: Nanos,
    ) -> Result<(ClientId, SessionEpoch, Vec<ClientId>), WireError> {
        if let Some(client) = client
            && client_serial(client) >= self.next_client
        {
            return Err(WireError::new(
                ErrorKind::InvalidArgument,
                format!("this manager never issued {client}; request a new id with client_id 0"),
            ));
        }
        let mut ended = Vec::new();
        if let Some((job, attempt)) = job {
            for (&other, live) in &self.live {
                match live.session.job {
                    Some((j, a)) if j == job && a > attempt => {
                        return Err(WireError::new(
                            ErrorKind::PermissionDenied,
                            format!("attempt {attempt} of {job} has ended: attempt {a} has started"),
                        ));
                    }
                    Some((j, a)) if j == job && a < attempt => ended.push(other),
                    _ => {}
                }
            }
        }
        let is_new = client.is_none_or(|c| !self.live.contains_key(&c));
        if is_new && self.live.len() - ended.len() >= MAX_SESSIONS {
            return Err(WireError::new(
                ErrorKind::Unavailable,
                format!("the limit of {MAX_SESSIONS} client sessions is reached; unmount some clients"),
            ));
        }
        if let Some(key) = key
            && is_new
            && self.live.range(key.client(0)..=key.client(self.next_client)).count() >= MAX_KEY_SESSIONS
        {
            let message =
                format!("key {} has {MAX_KEY_SESSIONS} clients, which is the limit; stop some", key.id);
            return Err(WireError::new(ErrorKind::Unavailable, message));
        }
        for client in &ended {
            self.end(*client);
        }
        let client = client.unwrap_or_else(|| {
            self.next_client += 1;
            key.map_or(ClientId(self.next_client - 1), |key| key.client(self.next_client - 1))
        });
        let epoch = SessionEpoch(self.next_epoch);
        self.next_epoch += 1;
        let session = Session { epoch, description, job };
        self.live.insert(client, Live { session, since: now, until: now.after(self.lease) });
        ended.retain(|c| *c != client);
        Ok((client, epoch, ended))
    }

    /// A session that has lasted for its time is not renewed, and goes on as the client's next one: servers
    /// forget those that are older.
    pub(crate) fn renew(
        &mut self,
        client: ClientId,
        epoch: SessionEpoch,
        now: Nanos,
    ) -> Result<(), WireError> {
        match self.live.get_mut(&client) {
            Some(live) if live.session.epoch == epoch && now.since(live.since) < SESSION_EPOCH_FOR => {
                live.until = now.after(self.lease);
                Ok(())
            }
            _ => Err(WireError::new(
                ErrorKind::Stale,
                format!("session {epoch} of {client} has ended; open a new one"),
            )),
        }
    }

    /// Whether a session ended by this. Closing one that has ended is no error: the answer to the
    /// first try may have been lost.
    pub(crate) fn close(&mut self, client: ClientId, epoch: SessionEpoch) -> bool {
        let is_it = self.live.get(&client).is_some_and(|live| live.session.epoch == epoch);
        if is_it {
            self.live.remove(&client);
        }
        is_it
    }

    /// Ends what has run out.
    pub(crate) fn expire(&mut self, now: Nanos) -> Vec<(ClientId, Session)> {
        let over: Vec<ClientId> =
            self.live.iter().filter(|(_, live)| live.until < now).map(|(client, _)| *client).collect();
        over.into_iter().filter_map(|c| Some((c, self.end(c)?))).collect()
    }

    /// Moves all ends back.
    pub(crate) fn grant_grace(&mut self, by: Duration) {
        for live in self.live.values_mut() {
            live.until = live.until.after(by);
        }
    }
}
