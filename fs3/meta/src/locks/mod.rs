//! The lock service: RPC access to the in-memory table of [`fs3_core::locks`]. A blocked request is a long
//! poll that the client repeats, so no state depends on a connection.
//!
//! * Grant: a POSIX or `flock` lock, within the client's lock session.
//! * Expiry: the session ends when its client is unresponsive for [`SESSION_TIMEOUT`] and another client wants one of its
//!   locks. The client stops using its locks earlier, because it measures from the time at which it sent its last answered
//!   request.
//! * Recall: none.
//! * Failover: the table is lost, and clients have [`GRACE_PERIOD`] to reclaim their locks. Two facts are stored for this: the
//!   time since which locks have been granted (a client that did not reclaim from the previous server has none), and the
//!   clients whose locks were revoked since then. While no client uses locks, nothing is stored and a failover causes no delay.

use crate::caller::Caller;
use crate::clock::Clock;
use crate::door::decode;
use crate::error::MetaError;
use crate::gate;
use crate::lease::reconnects::Reconnects;
use crate::limits::{MAX_REQUEST, check_limit};
use crate::scan::PAGE;
use crate::schema::codec::fixed;
use crate::schema::keys;
use firefly_proto::meta as wire;
use firefly_proto::methods::locks as method;
use firefly_store::{Kv, Txn, transact};
use firefly_types::{ClientId, InodeId, Nanos};
use fs3_core::leases::CLIENT_RETENTION;
use fs3_core::locks::{
    ConflictingLock, Family, File, LockServer, LockSpec, Mode, Operation, Outcome, Owner, Range,
    ReclaimBounds, Rejection, RequestId,
};
use prost::Message;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A client that is unresponsive for this long loses its lock session and its locks at the first conflict.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(4);
/// Grace period after a start, in which clients can reclaim their locks. They notice a restart within a
/// second or two.
pub const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A request that has queued for this long may bypass the queue if the lock is free, because the requests
/// ahead of it may depend on its owner.
const QUEUE_BYPASS_DELAY: Duration = Duration::from_secs(5);
/// Upper limit for a long poll, whatever the client requests.
const MAX_POLL_TIME: Duration = Duration::from_secs(30);
/// Interval between checks for unresponsive clients.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A blocked request.
struct Waiting {
    /// Cancelled when the request is no longer blocked.
    unblocked: CancellationToken,
    since: Nanos,
}

struct State {
    desk: LockServer,
    waiting: HashMap<(ClientId, u32), Waiting>,
    last_seen: HashMap<ClientId, Nanos>,
    /// Silence counts up to here, because only a check discounts this server's own stalls.
    last_check: Nanos,
}

/// The locks of a running server.
pub(crate) struct Locks {
    kv: Arc<dyn Kv>,
    clock: Arc<dyn Clock>,
    reconnects: Arc<Reconnects>,
    state: Mutex<State>,
    /// A number that increases with each start.
    opened: u64,
    /// End of the grace period.
    grace_until: Nanos,
    /// Whether the store records that locks may exist. Held while the stored lock records change.
    stored: tokio::sync::Mutex<bool>,
}

fn number(value: Option<Vec<u8>>) -> Result<Option<u64>, MetaError> {
    value.map(|bytes| fixed("lock record", &bytes).map(u64::from_be_bytes)).transpose()
}

impl State {
    /// Wakes the calls whose requests are no longer blocked.
    fn wake_waiters(&mut self) {
        for request in self.desk.take_unblocked() {
            self.stop_waiting(request);
        }
    }

    fn stop_waiting(&mut self, request: (ClientId, u32)) {
        if let Some(waiting) = self.waiting.remove(&request) {
            waiting.unblocked.cancel();
        }
    }

    fn end_session(&mut self, client: ClientId) {
        self.desk.end_session(client);
        self.last_seen.remove(&client);
        let lost: Vec<_> = self.waiting.keys().filter(|(of, _)| *of == client).copied().collect();
        for request in lost {
            self.stop_waiting(request);
        }
        self.wake_waiters();
    }
}

impl Locks {
    pub(crate) fn open(
        kv: Arc<dyn Kv>,
        clock: Arc<dyn Clock>,
        reconnects: Arc<Reconnects>,
    ) -> Result<Self, MetaError> {
        // No grace period is needed if no client had locks.
        let recovers = number(kv.begin().get(&keys::locks_since())?)?.is_some();
        let (opened, now) = (clock.tick(), clock.monotonic());
        let desk = LockServer::new(opened, recovers);
        let state =
            Mutex::new(State { desk, waiting: HashMap::new(), last_seen: HashMap::new(), last_check: now });
        let stored = tokio::sync::Mutex::new(recovers);
        Ok(Self { kv, clock, reconnects, state, opened, grace_until: now.after(GRACE_PERIOD), stored })
    }

    /// Whether a method belongs to the lock service.
    pub(crate) fn serves(number: u16) -> bool {
        (method::JOIN..=method::LEAVE).contains(&number)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles one request. `authorize` may decode it, so it runs after the size check.
    pub(crate) async fn handle(
        &self,
        number: u16,
        head: &[u8],
        authorize: impl Future<Output = Result<(), MetaError>>,
    ) -> Result<Vec<u8>, MetaError> {
        check_limit("a request size", head.len(), MAX_REQUEST)?;
        authorize.await?;
        Ok(match number {
            method::JOIN => {
                let r: wire::LockJoinRequest = decode(head)?;
                self.join(self.admit(r.caller)?.client, r.number, r.before).await?.encode_to_vec()
            }
            method::CLAIM => {
                let r: wire::LockClaimRequest = decode(head)?;
                let client = self.admit(r.caller)?.client;
                let locks: Vec<LockSpec> =
                    r.locks.iter().map(|lock| want(client, lock)).collect::<Result<_, _>>()?;
                let mut state = self.state();
                let kept = state.desk.reclaim(client, r.tenure, &locks) == Ok(true);
                state.wake_waiters();
                wire::LockClaimReply { kept }.encode_to_vec()
            }
            method::RENEW => {
                let r: wire::LockRenewRequest = decode(head)?;
                let client = self.admit(r.caller)?.client;
                let state = self.state();
                let known =
                    state.desk.session(client) == Some(r.tenure) && state.last_seen.contains_key(&client);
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

    /// Validates the caller. A rejected request does not count as a sign of life, so that client's locks
    /// expire.
    fn admit(&self, caller: Option<wire::Caller>) -> Result<Caller, MetaError> {
        let caller = Caller::from_wire(caller, None)?;
        gate::pass(&mut self.kv.begin(), &caller, false)?;
        let now = self.clock.monotonic();
        if let Some(last_seen) = self.state().last_seen.get_mut(&caller.client) {
            *last_seen = now;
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
            // This precedes the first lock. It invalidates earlier lock sessions, whose revocations are no
            // longer stored.
            let since = self.clock.tick().to_be_bytes();
            self.store(|tx| tx.put(&keys::locks_since(), &since)).await?;
            *stored = true;
        }
        let survives = {
            let mut tx = self.kv.begin();
            let since = self::number(tx.get(&keys::locks_since())?)?.unwrap_or(self.opened);
            ReclaimBounds {
                since,
                revoked: self::number(tx.get(&keys::locks_revoked(client))?)?.unwrap_or(0),
            }
        };
        let mut state = self.state();
        let joined = state.desk.join(client, number, before, self.clock.tick(), survives);
        state.wake_waiters();
        let joined = joined
            .map_err(|_| MetaError::Invalid("this client has already opened a newer lock session".into()))?;
        state.last_seen.insert(client, self.clock.monotonic());
        let lapse_ms = SESSION_TIMEOUT.as_millis() as u32;
        Ok(wire::LockJoinReply { tenure: joined.session, keeps: joined.may_reclaim, lapse_ms })
    }

    async fn lock(&self, caller: &Caller, r: &wire::LockRequest) -> Result<wire::LockAnswer, MetaError> {
        let (client, lane) =
            (caller.client, RequestId { channel: caller.channel, sequence: caller.sequence });
        let lock =
            r.lock.as_ref().ok_or_else(|| MetaError::Invalid("the request contains no lock".into()))?;
        let ask = match lock.mode() {
            wire::LockMode::Unspecified => {
                Operation::Unlock { file: file(lock), owner: owner(client, lock), range: range(lock)? }
            }
            _ => Operation::Lock { spec: want(client, lock)?, waits: r.waits },
        };
        let deadline = PollDeadline::new(r.hold_ms);
        loop {
            self.recover().await?;
            if let (Operation::Lock { spec, .. }, false) = (&ask, r.cancel) {
                self.expire_holders(r.tenure, spec).await?;
            }
            let unblocked = {
                let mut state = self.state();
                let answer = if r.cancel {
                    state.desk.cancel(client, r.tenure, lane)
                } else {
                    state.desk.execute(client, r.tenure, lane, ask)
                };
                state.wake_waiters();
                match answer {
                    Ok(Outcome::Blocked) => {
                        let now = self.clock.monotonic();
                        let unblocked = CancellationToken::new();
                        let waiting = state
                            .waiting
                            .entry((client, lane.channel))
                            .or_insert(Waiting { unblocked, since: now });
                        let unblocked = waiting.unblocked.clone();
                        if now.since(waiting.since) >= QUEUE_BYPASS_DELAY {
                            state.desk.expedite(client, lane);
                            state.wake_waiters();
                        }
                        Some(unblocked)
                    }
                    Err(Rejection::Recovering) => None,
                    Err(Rejection::UnknownSession) => return Ok(wire::LockAnswer::Stranger),
                    Err(Rejection::Stale) => {
                        return Err(MetaError::Invalid(
                            "this request is stale: a later one has arrived".into(),
                        ));
                    }
                    Ok(answer) => {
                        state.stop_waiting((client, lane.channel));
                        return Ok(match answer {
                            Outcome::Granted => wire::LockAnswer::Done,
                            Outcome::Conflict => wire::LockAnswer::Conflict,
                            Outcome::Deadlock => wire::LockAnswer::Deadlock,
                            Outcome::Full => wire::LockAnswer::Full,
                            Outcome::Cancelled | Outcome::Blocked => wire::LockAnswer::Cancelled,
                        });
                    }
                }
            };
            if !deadline.wait(unblocked).await {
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
        let (want, deadline) = (want(client, lock)?, PollDeadline::new(r.hold_ms));
        let answer =
            |answer: wire::LockAnswer| wire::LockFindReply { answer: answer.into(), ..Default::default() };
        loop {
            self.recover().await?;
            self.expire_holders(r.tenure, &want).await?;
            let found = self.state().desk.find(client, r.tenure, &want);
            match found {
                Ok(None) => return Ok(answer(wire::LockAnswer::Done)),
                Ok(Some(found)) => {
                    let client_id = found.owner.client.0;
                    let lock = Some(to_wire(want.file, &found));
                    return Ok(wire::LockFindReply { lock, client_id, ..answer(wire::LockAnswer::Done) });
                }
                Err(Rejection::Recovering) if deadline.wait(None).await => {}
                Err(Rejection::Recovering) => return Ok(answer(wire::LockAnswer::Waits)),
                Err(_) => return Ok(answer(wire::LockAnswer::Stranger)),
            }
        }
    }

    async fn leave(&self, client: ClientId, tenure: u64) -> Result<(), MetaError> {
        {
            let mut state = self.state();
            if state.desk.session(client) == Some(tenure) {
                state.end_session(client);
            }
        }
        self.forget_if_unused().await
    }

    /// Expires the unresponsive clients whose locks conflict with `wanted`.
    async fn expire_holders(&self, tenure: u64, wanted: &LockSpec) -> Result<(), MetaError> {
        loop {
            let holder = {
                let mut state = self.state();
                let Ok(Some(found)) = state.desk.find(wanted.owner.client, tenure, wanted) else {
                    return Ok(());
                };
                let holder = found.owner.client;
                if state
                    .last_seen
                    .get(&holder)
                    .is_some_and(|seen| state.last_check.since(*seen) < SESSION_TIMEOUT)
                    || self.reconnects.protects(holder, wanted.owner.client, self.clock.monotonic())
                {
                    return Ok(());
                }
                // It may return while the revocation is being stored, and must not renew its session then.
                state.last_seen.remove(&holder);
                holder
            };
            self.expire_client(holder).await?;
        }
    }

    /// Releases the locks of an unresponsive client.
    pub(crate) async fn expire_client(&self, client: ClientId) -> Result<(), MetaError> {
        let (tenure, locks) = {
            let state = self.state();
            let Some(tenure) = state.desk.session(client) else { return Ok(()) };
            (tenure, state.desk.locks_of(client))
        };
        if locks > 0 {
            tracing::warn!(%client, locks, "a client is not responding: releasing its file locks");
            // Stored first, so that no later server lets the client reclaim them.
            self.store(|tx| tx.put(&keys::locks_revoked(client), &tenure.to_be_bytes())).await?;
        }
        {
            let mut state = self.state();
            if state.desk.session(client) == Some(tenure) {
                state.end_session(client);
            }
        }
        self.forget_if_unused().await
    }

    /// Deletes the stored records if no client uses locks, so that a restart needs no grace period.
    async fn forget_if_unused(&self) -> Result<(), MetaError> {
        let mut stored = self.stored.lock().await;
        let is_used = {
            let state = self.state();
            !state.last_seen.is_empty() || state.desk.is_recovering()
        };
        if *stored && !is_used {
            let (from, to) = keys::locks();
            loop {
                // The first page holds the marker that locks may exist. Without it, the other records are
                // ignored.
                let page = self.kv.begin().range(&from, &to, PAGE)?;
                if page.is_empty() {
                    break;
                }
                self.store(|tx| page.iter().for_each(|(key, _)| tx.delete(key))).await?;
            }
            *stored = false;
        }
        Ok(())
    }

    /// Ends the grace period if it has expired.
    async fn recover(&self) -> Result<(), MetaError> {
        let is_over = || self.clock.monotonic() >= self.grace_until;
        if !self.state().desk.is_recovering() || !is_over() {
            return Ok(());
        }
        let _guard = self.stored.lock().await;
        if self.state().desk.is_recovering() {
            // From now on, locks that were not reclaimed can be granted to others.
            let since = self.opened.to_be_bytes();
            self.store(|tx| tx.put(&keys::locks_since(), &since)).await?;
            self.state().desk.end_grace_period();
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

    pub(crate) async fn expire_clients(&self, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = stop.cancelled() => return,
            }
            let now = self.clock.monotonic();
            let expired: Vec<ClientId> = {
                let mut state = self.state();
                // A stall of this server must not count against its clients.
                let stalled = now
                    .since(std::mem::replace(&mut state.last_check, now))
                    .saturating_sub(2 * CHECK_INTERVAL);
                state.last_seen.values_mut().for_each(|last_seen| *last_seen = last_seen.after(stalled));
                let timeout =
                    |client| if state.desk.locks_of(client) > 0 { CLIENT_RETENTION } else { SESSION_TIMEOUT };
                let expired =
                    state.last_seen.iter().filter(|(client, seen)| now.since(**seen) >= timeout(**client));
                expired.map(|(client, _)| *client).collect()
            };
            for client in expired {
                if let Err(error) = self.expire_client(client).await {
                    tracing::error!(%error, %client, "cannot release the locks of an unresponsive client");
                }
            }
        }
    }
}

/// The deadline of a long poll.
struct PollDeadline(tokio::time::Instant);

impl PollDeadline {
    fn new(hold_ms: u32) -> Self {
        Self(tokio::time::Instant::now() + Duration::from_millis(hold_ms.into()).min(MAX_POLL_TIME))
    }

    /// Waits until the request should be checked again. Returns false if the deadline has passed.
    async fn wait(&self, unblocked: Option<CancellationToken>) -> bool {
        let wakeup = async {
            match unblocked {
                // The holder may become unresponsive meanwhile.
                Some(unblocked) => _ = tokio::time::timeout(CHECK_INTERVAL, unblocked.cancelled()).await,
                // The grace period is still running.
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        tokio::time::timeout_at(self.0, wakeup).await.is_ok()
    }
}

fn file(lock: &wire::FileLock) -> File {
    File { inode: InodeId(lock.inode_id), family: if lock.whole { Family::Flock } else { Family::Posix } }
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

fn want(client: ClientId, lock: &wire::FileLock) -> Result<LockSpec, MetaError> {
    let mode = match lock.mode() {
        wire::LockMode::Shared => Mode::Shared,
        wire::LockMode::Exclusive => Mode::Exclusive,
        wire::LockMode::Unspecified => {
            return Err(MetaError::Invalid("a lock must be shared or exclusive".into()));
        }
    };
    Ok(LockSpec { file: file(lock), owner: owner(client, lock), pid: lock.pid, range: range(lock)?, mode })
}

fn to_wire(file: File, found: &ConflictingLock) -> wire::FileLock {
    wire::FileLock {
        inode_id: file.inode.0,
        whole: file.family == Family::Flock,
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
