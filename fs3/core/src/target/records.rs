//! Exactly-once records and the epochs seen: what makes retries and old sessions harmless.
//!
//! They end with their sessions. The manager numbers all sessions in order and lets none grow older than an
//! hour ([`SESSION_EPOCH_FOR`]), and a client gives a request up after less. So what belongs to sessions older
//! than all that was new half a day ago is forgotten, and requests of such sessions are refused from then on.

use super::types::Context;
use firefly_types::{AttemptEpoch, ClientId, ErrorKind, JobId, SessionEpoch, WireError};
use std::collections::BTreeMap;
use std::time::Duration;

/// For how long a client goes by one session epoch: then the manager gives it the next one.
pub const SESSION_EPOCH_FOR: Duration = Duration::from_hours(1);

/// No client has this id: its session is the oldest of which requests are admitted. So the limit is stored and
/// travels like everything else.
const NOBODY: ClientId = ClientId(0);

/// What the last update on one (client, channel) led to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record {
    /// Its sequence number.
    pub sequence: u64,
    /// The version that it created.
    pub version: u64,
    /// The chunk's length after it.
    pub length: u32,
}

/// Sessions that have ended, as the manager's newest routing table has it. Unlike [`Records`], which learn of
/// a newer session from its requests, this also stops who has been replaced by somebody else.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EndedSessions {
    /// No session before this one goes on.
    pub before: SessionEpoch,
    /// Clients with later sessions that have ended, and the last of these.
    pub later: BTreeMap<ClientId, SessionEpoch>,
}

impl EndedSessions {
    /// As numbers of the manager's table.
    pub fn new(before: u64, later: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let later = later.into_iter().map(|(client, epoch)| (ClientId(client), SessionEpoch(epoch)));
        Self { before: SessionEpoch(before), later: later.collect() }
    }

    /// Whether the client's session has ended.
    pub fn contains(&self, client: ClientId, epoch: SessionEpoch) -> bool {
        client != NOBODY
            && (epoch < self.before || self.later.get(&client).is_some_and(|ended| epoch <= *ended))
    }
}

/// A part of the table, as it travels to a target that is being filled and as it is stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecordPage {
    /// (client, channel) → last update.
    pub channels: Vec<(ClientId, u32, Record)>,
    /// Newest session epoch seen of each client.
    pub sessions: Vec<(ClientId, SessionEpoch)>,
    /// Newest attempt epoch seen of each job.
    pub attempts: Vec<(JobId, AttemptEpoch)>,
    /// No removed chunk had a higher version: new chunks start above it.
    pub version_floor: u64,
}

/// The table. Ordered maps, so that a simulation replays.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Records {
    channels: BTreeMap<(ClientId, u32), Record>,
    sessions: BTreeMap<ClientId, SessionEpoch>,
    /// With a session that is not older than the last of the job that was seen.
    attempts: BTreeMap<JobId, (AttemptEpoch, SessionEpoch)>,
    newest: SessionEpoch,
}

impl Records {
    /// The newest session of all that were seen.
    pub fn newest(&self) -> SessionEpoch {
        self.newest
    }

    /// Requests of older sessions are refused, and nothing is remembered of them.
    pub fn oldest(&self) -> SessionEpoch {
        self.sessions.get(&NOBODY).copied().unwrap_or_default()
    }

    /// A page that says: forget all sessions before this one.
    pub fn forget_before(oldest: SessionEpoch) -> RecordPage {
        RecordPage { sessions: vec![(NOBODY, oldest)], ..RecordPage::default() }
    }

    fn see(&mut self, client: ClientId, epoch: SessionEpoch) {
        let seen = self.sessions.entry(client).or_default();
        *seen = epoch.max(*seen);
        self.newest = epoch.max(self.newest);
        if client == NOBODY {
            let oldest = *seen;
            self.sessions.retain(|_, epoch| *epoch >= oldest);
            self.channels.retain(|(client, _), _| self.sessions.contains_key(client));
            self.attempts.retain(|_, (_, session)| *session >= oldest);
        }
    }

    fn see_attempt(&mut self, job: JobId, attempt: AttemptEpoch) {
        let seen = self.attempts.entry(job).or_default();
        *seen = (attempt.max(seen.0), self.newest);
    }

    /// Refuses a request of an older session or job attempt than was seen, and remembers newer ones.
    pub fn admit(&mut self, context: &Context) -> Result<(), WireError> {
        let (client, epoch) = (context.client, context.session_epoch);
        if client != NOBODY {
            let stale = |what| {
                let text = format!("session {epoch} of client {client} {what}: open a new session");
                Err(WireError::new(ErrorKind::Stale, text))
            };
            if let Some(seen) = self.sessions.get(&client).filter(|seen| epoch < **seen) {
                return stale(format!("was replaced by {seen}"));
            }
            if epoch < self.oldest() {
                return stale(format!("is older than {}, the oldest session on record", self.oldest()));
            }
        }
        if let Some((seen, _)) = self.attempts.get(&context.job).filter(|(seen, _)| context.attempt < *seen) {
            return Err(WireError::new(
                ErrorKind::Stale,
                format!(
                    "attempt {} of job {} was replaced by {seen}; this process must exit",
                    context.attempt, context.job
                ),
            ));
        }
        self.observe(context);
        Ok(())
    }

    /// Remembers epochs without judging: what a predecessor forwards has been admitted by the head.
    pub fn observe(&mut self, context: &Context) {
        if context.client != NOBODY {
            self.see(context.client, context.session_epoch);
        }
        if context.job.0 != 0 {
            self.see_attempt(context.job, context.attempt);
        }
    }

    /// The record of the request's lane.
    pub fn get(&self, context: &Context) -> Option<Record> {
        self.channels.get(&(context.client, context.channel)).copied()
    }

    /// Each channel, with its client's newest session and the sequence number of its last update.
    pub(super) fn sequences(&self) -> impl Iterator<Item = ((ClientId, u32), SessionEpoch, u64)> + '_ {
        self.channels.iter().map(|(channel, record)| {
            (*channel, self.sessions.get(&channel.0).copied().unwrap_or_default(), record.sequence)
        })
    }

    /// Notes that the request took effect. Never goes back: a client that gave up on one request
    /// may have moved on before it took effect.
    pub fn commit(&mut self, context: &Context, version: u64, length: u32) {
        self.observe(context);
        if context.client == NOBODY {
            return;
        }
        let record = Record { sequence: context.sequence, version, length };
        self.merge_channel(context.client, context.channel, record);
    }

    fn merge_channel(&mut self, client: ClientId, channel: u32, record: Record) {
        let slot = self.channels.entry((client, channel)).or_insert(record);
        if record.sequence >= slot.sequence {
            *slot = record;
        }
    }

    /// Takes over a page; newer entries win.
    pub fn merge(&mut self, page: &RecordPage) {
        for (client, epoch) in &page.sessions {
            self.see(*client, *epoch);
        }
        for (client, channel, record) in &page.channels {
            self.merge_channel(*client, *channel, *record);
        }
        for (job, attempt) in &page.attempts {
            self.see_attempt(*job, *attempt);
        }
    }

    /// Everything, in pages of at most `limit` entries; at least one page. They are to be merged in this
    /// order, in which sessions come first: a channel without its session would be forgotten.
    pub fn pages(&self, limit: usize, version_floor: u64) -> Vec<RecordPage> {
        let mut pages = vec![RecordPage { version_floor, ..RecordPage::default() }];
        let mut room = limit;
        let mut slot = |pages: &mut Vec<RecordPage>| {
            if room == 0 {
                pages.push(RecordPage { version_floor, ..RecordPage::default() });
                room = limit;
            }
            room -= 1;
            pages.len() - 1
        };
        for (client, epoch) in &self.sessions {
            let i = slot(&mut pages);
            pages[i].sessions.push((*client, *epoch));
        }
        for ((client, channel), record) in &self.channels {
            let i = slot(&mut pages);
            pages[i].channels.push((*client, *channel, *record));
        }
        for (job, (attempt, _)) in &self.attempts {
            let i = slot(&mut pages);
            pages[i].attempts.push((*job, *attempt));
        }
        pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_carry_everything_and_old_entries_lose() {
        let mut records = Records::default();
        for n in 1..=5 {
            records.commit(&context(n, n), n, 0);
        }
        let pages = records.pages(4, 9);
        assert_eq!(pages.len(), 4);
        let mut copy = Records::default();
        for page in &pages {
            copy.merge(page);
        }
        assert_eq!(copy.pages(4, 9), pages);
        let old = Record { sequence: 1, version: 1, length: 0 };
        copy.merge(&RecordPage { channels: vec![(ClientId(5), 0, old)], ..RecordPage::default() });
        assert_eq!(copy.pages(4, 9), pages);
    }

    /// Client `n` of job `n`, in this session.
    fn context(n: u64, session: u64) -> Context {
        Context {
            client: ClientId(n),
            session_epoch: SessionEpoch(session),
            channel: 0,
            sequence: n,
            attempt: AttemptEpoch(1),
            job: JobId(n),
        }
    }

    #[test]
    fn what_is_forgotten_is_refused_too() {
        let mut records = Records::default();
        for n in 1..=5 {
            records.admit(&context(n, n)).unwrap();
            records.commit(&context(n, n), n, 0);
        }
        // Client 1 goes on under a new session; its job's entry is as new as that.
        records.commit(&context(1, 6), 7, 0);
        records.merge(&Records::forget_before(SessionEpoch(4)));
        for copy in 0..2 {
            let page = records.pages(usize::MAX, 0).swap_remove(0);
            let clients: Vec<u64> = page.sessions.iter().map(|(c, _)| c.0).collect();
            assert_eq!(clients, [0, 1, 4, 5], "copy {copy}");
            assert_eq!(page.channels.iter().map(|(c, ..)| c.0).collect::<Vec<_>>(), [1, 4, 5]);
            assert!([1, 4, 5].iter().all(|job| page.attempts.contains(&(JobId(*job), AttemptEpoch(1)))));
            assert_eq!(records.get(&context(2, 2)), None);
            for n in [2, 3] {
                let error = records.admit(&context(n, n)).unwrap_err();
                assert_eq!(error.kind, ErrorKind::Stale, "{error}");
            }
            // Somebody who was forgotten, and goes on.
            records.clone().admit(&context(2, 7)).unwrap();
            // A target that is filled, or opened again, goes on from here: page after page.
            let mut next = Records::default();
            records.pages(1, 0).iter().for_each(|page| next.merge(page));
            records = next;
        }
    }
}
