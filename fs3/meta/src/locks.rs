//! File locks: the table of [`fs3_core::locks`] as calls. It lies in memory; a request that waits is a call that is
//! held for a while and then repeated, so nothing hangs on a connection.
//!
//! Of a client that is silent for [`LAPSE`] the locks are given on. Clients stop using theirs before that, since they
//! count from the sending of a request that was answered.
//!
//! After a restart, clients have [`RECOVERY`] to claim what they had. Two things must outlast a restart for that, and
//! stand in the store: since when locks have been given on (who has not claimed its own from the last server has none),
//! and whose were taken away since. While no client uses locks nothing is stored, and no restart costs anybody time.

use crate::caller::Caller;
use crate::clock::Clock;
use crate::error::MetaError;
use crate::gate;
use crate::limits::MAX_REQUEST;
use crate::meta::Meta;
use crate::schema::keys;
use firefly_proto::meta as wire;
use firefly_proto::methods::locks as method;
use firefly_store::{Kv, Txn, transact};
use firefly_types::{ClientId, InodeId, Nanos};
use fs3_core::locks::{
    Answer, Ask, Desk, Family, File, Found, Lane, Mode, Owner, Range, Refused, Survives, Want,
};
use prost::Message;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A client that is silent for so long is given up, and its locks with it.
pub const LAPSE: Duration = Duration::from_secs(4);
/// For so long after a start clients may claim what they had. They notice a restart within a second or two.
pub const RECOVERY: Duration = Duration::from_secs(5);
/// Who has stood behind others for so long takes a lock that is free: its owner may be what the others' turn depends on.
const PATIENCE: Duration = Duration::from_secs(5);
/// Longest time for which a call is held, whatever the client asks for.
const MOST_HELD: Duration = Duration::from_secs(30);
/// Time between two looks for silent clients.
const LOOK: Duration = Duration::from_millis(500);

/// A request that waits.
struct Waiting {
    /// Cancelled when the request does not wait any more.
    over: CancellationToken,
    since: Nanos,
}

struct State {
    desk: Desk,
    waiting: HashMap<(ClientId, u32), Waiting>,
    heard: HashMap<ClientId, Nanos>,
}

/// The locks of a running server.
pub(crate) struct Locks {
    kv: Arc<dyn Kv>,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// A number that grows from one start to the next.
    opened: u64,
    /// Clients may claim what they had until then.
    recovers_until: Nanos,
    /// Held while what the store says about locks changes: whether it says that there are any.
    stored: tokio::sync::Mutex<bool>,
}

fn number(value: Option<Vec<u8>>) -> Result<Option<u64>, MetaError> {
    let Some(bytes) = value else { return Ok(None) };
    let number = bytes.as_slice().try_into().map(u64::from_be_bytes);
    let corrupt = |_| MetaError::Corrupt { what: "lock record", why: format!("{} bytes", bytes.len()) };
    number.map(Some).map_err(corrupt)
}

fn decode<M: Message + Default>(head: &[u8]) -> Result<M, MetaError> {
    M::decode(head).map_err(|error| MetaError::Invalid(format!("cannot decode the request: {error}")))
}

impl State {
    /// Lets the calls go on whose requests do not wait any more.
    fn ring(&mut self) {
        for asked in self.desk.news() {
            self.stop_waiting(asked);
        }
    }

    fn stop_waiting(&mut self, asked: (ClientId, u32)) {
        if let Some(waiting) = self.waiting.remove(&asked) {
            waiting.over.cancel();
        }
    }

    fn give_up(&mut self, client: ClientId) {
        self.desk.gone(client);
        self.heard.remove(&client);
        let lost: Vec<_> = self.waiting.keys().filter(|(of, _)| *of == client).copied().collect();
        for asked in lost {
            self.stop_waiting(asked);
        }
        self.ring();
    }
}

impl Locks {
    pub(crate) fn open(kv: Arc<dyn Kv>, clock: Arc<dyn Clock>) -> Result<Self, MetaError> {
        // Who has no locks is not waited for.
        let recovers = number(kv.begin().get(&keys::locks_since())?)?.is_some();
        let (opened, now) = (clock.tick(), clock.monotonic());
        let desk = Desk::new(opened, recovers);
        let state = Mutex::new(State { desk, waiting: HashMap::new(), heard: HashMap::new() });
        let stored = tokio::sync::Mutex::new(recovers);
        Ok(Self { kv, clock, state, opened, recovers_until: now.after(RECOVERY), stored })
    }

    /// Whether a method is one of these.
    pub(crate) fn serves(number: u16) -> bool {
        (method::JOIN..=method::LEAVE).contains(&number)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries out one request.
    pub(crate) async fn handle(&self, number: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        if head.len() > MAX_REQUEST {
            let (got, most) = (head.len() as u64, MAX_REQUEST as u64);
            return Err(MetaError::TooLarge { what: "a request size", got, most });
        }
        Ok(match number {
            method::JOIN => {
                let r: wire::LockJoinRequest = decode(head)?;
                self.join(self.admit(r.caller)?.client, r.number, r.before).await?.encode_to_vec()
            }
            method::CLAIM => {
                let r: wire::LockClaimRequest = decode(head)?;
                let client = self.admit(r.caller)?.client;
                let locks: Vec<Want> =
                    r.locks.iter().map(|lock| want(client, lock)).collect::<Result<_, _>>()?;
                let mut state = self.state();
                let kept = state.desk.claim(client, r.tenure, &locks) == Ok(true);
                state.ring();
                wire::LockClaimReply { kept }.encode_to_vec()
            }
            method::RENEW => {
                let r: wire::LockRenewRequest = decode(head)?;
                let client = self.admit(r.caller)?.client;
                let known = self.state().desk.tenure(client) == Some(r.tenure);
                wire::LockRenewReply { known }.encode_to_vec()
            }
            method::LOCK => {
                let mut r: wire::LockRequest = decode(head)?;
                let caller = self.admit(r.caller.take())?;
                caller.need_sequence()?;
                wire::LockReply { answer: self.lock(&caller, &r).await?.into() }.encode_to_vec()
            }
            method::FIND => {
                let mut r: wire::LockFindRequest = decode(head)?;
                let client = self.admit(r.caller.take())?.client;
                self.find(client, &r).await?.encode_to_vec()
            }
            method::LEAVE => {
                let r: wire::LockLeaveRequest = decode(head)?;
                self.leave(self.admit(r.caller)?.client, r.tenure).await?;
                wire::LockLeaveReply {}.encode_to_vec()
            }
            _ => return Err(MetaError::Unsupported(format!("the lock service has no method {number:#06x}"))),
        })
    }

    /// Looks at who asks. A client that is refused is not heard of, so that its locks end.
    fn admit(&self, caller: Option<wire::Caller>) -> Result<Caller, MetaError> {
        let caller = Caller::from_wire(caller)?;
        gate::pass(&mut self.kv.begin(), &caller, false)?;
        let now = self.clock.monotonic();
        if let Some(heard) = self.state().heard.get_mut(&caller.client) {
            *heard = now;
        }
        Ok(caller)
    }

    async fn join(
        &self,
        client: ClientId,
        number: u64,
        before: u64,
    ) -> Result<wire::LockJoinReply, MetaError> {
        self.recover().await?;
        let mut stored = self.stored.lock().await;
        if !*stored {
            // Before the first lock. Who had some earlier has lost them, and that is written nowhere any more.
            let since = self.clock.tick().to_be_bytes();
            self.store(|tx| tx.put(&keys::locks_since(), &since)).await?;
            *stored = true;
        }
        let survives = {
            let mut tx = self.kv.begin();
            let since = self::number(tx.get(&keys::locks_since())?)?.unwrap_or(self.opened);
            Survives { since, revoked: self::number(tx.get(&keys::locks_revoked(client))?)?.unwrap_or(0) }
        };
        let mut state = self.state();
        let joined = state.desk.join(client, number, before, self.clock.tick(), survives);
        state.ring();
        let joined = joined
            .map_err(|_| MetaError::Invalid("this client has already opened a newer lock session".into()))?;
        state.heard.insert(client, self.clock.monotonic());
        let lapse_ms = LAPSE.as_millis() as u32;
        Ok(wire::LockJoinReply { tenure: joined.tenure, keeps: joined.keeps, lapse_ms })
    }

    async fn lock(&self, caller: &Caller, r: &wire::LockRequest) -> Result<wire::LockAnswer, MetaError> {
        let (client, lane) = (caller.client, Lane { channel: caller.channel, sequence: caller.sequence });
        let lock =
            r.lock.as_ref().ok_or_else(|| MetaError::Invalid("the request contains no lock".into()))?;
        let ask = match lock.mode() {
            wire::LockMode::Unspecified => {
                Ask::Unlock { file: file(lock), owner: owner(client, lock), range: range(lock)? }
            }
            _ => Ask::Lock { want: want(client, lock)?, waits: r.waits },
        };
        let held = Held::new(r.hold_ms);
        loop {
            self.recover().await?;
            let over = {
                let mut state = self.state();
                let answer = if r.cancel {
                    state.desk.cancel(client, r.tenure, lane)
                } else {
                    state.desk.ask(client, r.tenure, lane, ask)
                };
                state.ring();
                match answer {
                    Ok(Answer::Waits) => {
                        let now = self.clock.monotonic();
                        let over = CancellationToken::new();
                        let waiting = state
                            .waiting
                            .entry((client, lane.channel))
                            .or_insert(Waiting { over, since: now });
                        let over = waiting.over.clone();
                        if now.since(waiting.since) >= PATIENCE {
                            state.desk.hurry(client, lane);
                            state.ring();
                        }
                        Some(over)
                    }
                    Err(Refused::Recovering) => None,
                    Err(Refused::Stranger) => return Ok(wire::LockAnswer::Stranger),
                    Err(Refused::Late) => {
                        return Err(MetaError::Invalid(
                            "this request is stale: a later one has arrived".into(),
                        ));
                    }
                    Ok(answer) => {
                        state.stop_waiting((client, lane.channel));
                        return Ok(match answer {
                            Answer::Granted => wire::LockAnswer::Done,
                            Answer::Conflict => wire::LockAnswer::Conflict,
                            Answer::Deadlock => wire::LockAnswer::Deadlock,
                            Answer::Full => wire::LockAnswer::Full,
                            Answer::Cancelled | Answer::Waits => wire::LockAnswer::Cancelled,
                        });
                    }
                }
            };
            if !held.wait(over).await {
                return Ok(wire::LockAnswer::Waits);
            }
        }
    }

    async fn find(
        &self,
        client: ClientId,
        r: &wire::LockFindRequest,
    ) -> Result<wire::LockFindReply, MetaError> {
        let lock =
            r.lock.as_ref().ok_or_else(|| MetaError::Invalid("the request contains no lock".into()))?;
        let (want, held) = (want(client, lock)?, Held::new(r.hold_ms));
        let answer =
            |answer: wire::LockAnswer| wire::LockFindReply { answer: answer.into(), ..Default::default() };
        loop {
            self.recover().await?;
            let found = self.state().desk.find(client, r.tenure, &want);
            match found {
                Ok(None) => return Ok(answer(wire::LockAnswer::Done)),
                Ok(Some(found)) => {
                    let client_id = found.owner.client.0;
                    let lock = Some(shown(want.file, &found));
                    return Ok(wire::LockFindReply { lock, client_id, ..answer(wire::LockAnswer::Done) });
                }
                Err(Refused::Recovering) if held.wait(None).await => {}
                Err(Refused::Recovering) => return Ok(answer(wire::LockAnswer::Waits)),
                Err(_) => return Ok(answer(wire::LockAnswer::Stranger)),
            }
        }
    }

    async fn leave(&self, client: ClientId, tenure: u64) -> Result<(), MetaError> {
        {
            let mut state = self.state();
            if state.desk.tenure(client) == Some(tenure) {
                state.give_up(client);
            }
        }
        self.forget_if_unused().await
    }

    /// A client does not answer: what it had goes to others.
    async fn client_lapsed(&self, client: ClientId) -> Result<(), MetaError> {
        let (tenure, locks) = {
            let state = self.state();
            let Some(tenure) = state.desk.tenure(client) else { return Ok(()) };
            (tenure, state.desk.locks_of(client))
        };
        if locks > 0 {
            tracing::warn!(%client, locks, "a client is not responding: releasing its file locks");
            // First, so that no later server lets it claim them.
            self.store(|tx| tx.put(&keys::locks_revoked(client), &tenure.to_be_bytes())).await?;
        }
        {
            let mut state = self.state();
            if state.desk.tenure(client) == Some(tenure) {
                state.give_up(client);
            }
        }
        self.forget_if_unused().await
    }

    /// Without clients that use locks, a restart has nothing to wait for.
    async fn forget_if_unused(&self) -> Result<(), MetaError> {
        let mut stored = self.stored.lock().await;
        let is_used = {
            let state = self.state();
            !state.heard.is_empty() || state.desk.is_recovering()
        };
        if *stored && !is_used {
            let (from, to) = keys::locks();
            loop {
                // The first page says that there may be locks: without that, the rest means nothing.
                let page = self.kv.begin().range(&from, &to, crate::op::PAGE)?;
                if page.is_empty() {
                    break;
                }
                self.store(|tx| page.iter().for_each(|(key, _)| tx.delete(key))).await?;
            }
            *stored = false;
        }
        Ok(())
    }

    /// Ends the time for claims when it is over.
    async fn recover(&self) -> Result<(), MetaError> {
        let is_over = || self.clock.monotonic() >= self.recovers_until;
        if !self.state().desk.is_recovering() || !is_over() {
            return Ok(());
        }
        let _alone = self.stored.lock().await;
        if self.state().desk.is_recovering() {
            // From now on others get what was not claimed.
            let since = self.opened.to_be_bytes();
            self.store(|tx| tx.put(&keys::locks_since(), &since)).await?;
            self.state().desk.recovered();
        }
        Ok(())
    }

    async fn store(&self, write: impl Fn(&mut Txn) + Send) -> Result<(), MetaError> {
        transact(self.kv.as_ref(), |tx| {
            write(tx);
            Ok::<_, MetaError>(())
        })
        .await
    }

    async fn give_up_silent(&self, stop: CancellationToken) {
        let mut looked = self.clock.monotonic();
        loop {
            tokio::select! {
                () = tokio::time::sleep(LOOK) => {}
                () = stop.cancelled() => return,
            }
            let now = self.clock.monotonic();
            // While this server stood still it heard nobody: that is no client's silence.
            let stood_still = now.since(looked).saturating_sub(2 * LOOK);
            looked = now;
            let silent: Vec<ClientId> = {
                let mut state = self.state();
                state.heard.values_mut().for_each(|heard| *heard = heard.after(stood_still));
                let silent = state.heard.iter().filter(|(_, heard)| now.since(**heard) >= LAPSE);
                silent.map(|(client, _)| *client).collect()
            };
            for client in silent {
                if let Err(error) = self.client_lapsed(client).await {
                    tracing::error!(%error, %client, "cannot release the locks of an unresponsive client");
                }
            }
        }
    }
}

impl Meta {
    /// Gives the locks of clients that are silent to others, until `stop`.
    pub async fn give_up_silent_locks(&self, stop: CancellationToken) {
        self.locks.give_up_silent(stop).await;
    }

    /// A client does not answer: gives its file locks on.
    pub async fn give_up_locks(&self, client: ClientId) -> Result<(), MetaError> {
        self.locks.client_lapsed(client).await
    }
}

/// For how long a call may still be held.
struct Held(tokio::time::Instant);

impl Held {
    fn new(hold_ms: u32) -> Self {
        Self(tokio::time::Instant::now() + Duration::from_millis(hold_ms.into()).min(MOST_HELD))
    }

    /// Waits until it is worth looking again; false: the call is to be answered now.
    async fn wait(&self, over: Option<CancellationToken>) -> bool {
        let look_again = async {
            match over {
                Some(over) => over.cancelled().await,
                // Clients still claim what they had.
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        tokio::time::timeout_at(self.0, look_again).await.is_ok()
    }
}

fn file(lock: &wire::FileLock) -> File {
    File { inode: InodeId(lock.inode_id), family: if lock.whole { Family::Whole } else { Family::Records } }
}

fn owner(client: ClientId, lock: &wire::FileLock) -> Owner {
    Owner { client, number: lock.owner }
}

fn range(lock: &wire::FileLock) -> Result<Range, MetaError> {
    let range = if lock.whole { Some(Range::ALL) } else { Range::new(lock.first, lock.last) };
    range.ok_or_else(|| {
        let (first, last) = (lock.first, lock.last);
        MetaError::Invalid(format!("invalid lock range from byte {first} to byte {last}"))
    })
}

fn want(client: ClientId, lock: &wire::FileLock) -> Result<Want, MetaError> {
    let mode = match lock.mode() {
        wire::LockMode::Shared => Mode::Shared,
        wire::LockMode::Exclusive => Mode::Exclusive,
        wire::LockMode::Unspecified => {
            return Err(MetaError::Invalid("a lock must be shared or exclusive".into()));
        }
    };
    Ok(Want { file: file(lock), owner: owner(client, lock), pid: lock.pid, range: range(lock)?, mode })
}

fn shown(file: File, found: &Found) -> wire::FileLock {
    wire::FileLock {
        inode_id: file.inode.0,
        whole: file.family == Family::Whole,
        owner: found.owner.number,
        pid: found.pid,
        first: found.range.first,
        last: found.range.last,
        mode: match found.mode {
            Mode::Shared => wire::LockMode::Shared.into(),
            Mode::Exclusive => wire::LockMode::Exclusive.into(),
        },
    }
}
