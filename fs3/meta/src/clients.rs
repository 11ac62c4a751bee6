//! Clients that have ended, or are not heard of any more: their sessions are closed, so that files without a name
//! go, and their exactly-once records are removed.
//!
//! A silent client may only be cut off. So it keeps its delegations, its write sessions on linked files and its
//! exactly-once records until the retention time ends.
//!
//! When a client was last heard of is kept in memory only. After a restart every client counts as
//! heard of just then: it is given up later than it could be, never earlier. And it is not given up while the
//! manager hears it.

use crate::capacity::quotas::Quotas;
use crate::error::{MetaError, if_exists};
use crate::failures::Failures;
use crate::gate::{self, client_record};
use crate::lease::recalls::Recaller;
use crate::op::Op;
use crate::perm::Cred;
use crate::readers::{BRIEF, BRIEF_READERS};
use crate::scan::{PAGE, Scan};
use crate::schema::{ClientRecord, InodeRecord, Kind, LaneRecord, Tally, keys};
use crate::txn::{Effects, Transactor};
use firefly_store::transact;
use firefly_types::{ClientId, Nanos, SessionEpoch, lock};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Sessions closed in one transaction at most: each may take a file's thousands of attributes with
/// it, and a transaction has at most 65,536 keys.
const STEP: usize = 8;

/// The last that was heard of a client.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Heard {
    at: Nanos,
    /// It was that it ends.
    left: bool,
    /// Its `Caller::fence_serial`. `None`: it has not polled this leader.
    fence_serial: Option<u64>,
}

/// The time of each client's last request, and the expiry of its sessions.
pub(crate) struct Clients {
    txns: Arc<Transactor>,
    quotas: Arc<Quotas>,
    recaller: Arc<Recaller>,
    retention: Mutex<Duration>,
    opened: Nanos,
    by_client: Mutex<HashMap<ClientId, Heard>>,
    /// It has every client that has something left to be given up.
    is_whole: AtomicBool,
}

impl Clients {
    /// A server that starts at `now`.
    pub(crate) fn new(
        txns: Arc<Transactor>,
        quotas: Arc<Quotas>,
        recaller: Arc<Recaller>,
        now: Nanos,
    ) -> Self {
        let (retention, by_client, is_whole) = Default::default();
        Self { txns, quotas, recaller, retention, opened: now, by_client, is_whole }
    }

    pub(crate) fn set_retention(&self, retention: Duration) {
        *lock(&self.retention) = retention;
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ClientId, Heard>> {
        self.by_client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The client has been heard of.
    pub(crate) fn note(&self, client: ClientId, now: Nanos) {
        self.note_fence(client, now, None);
    }

    /// As [`Clients::note`], with the newest fence that the client has handled.
    pub(crate) fn note_fence(&self, client: ClientId, at: Nanos, fence_serial: Option<u64>) {
        let mut all = self.lock();
        let heard = all.entry(client).or_insert(Heard { at, left: false, fence_serial });
        *heard = Heard { at, left: false, fence_serial: fence_serial.max(heard.fence_serial) };
    }

    /// The clients that may not have handled a fence, each with the time of its last request.
    pub(crate) async fn behind_fence(&self, serial: u64) -> Result<Vec<(ClientId, Nanos)>, MetaError> {
        if !self.is_whole.load(Ordering::Acquire) {
            self.find_clients().await?;
        }
        let is_behind = |heard: &Heard| heard.fence_serial.is_none_or(|own| (1..serial).contains(&own));
        Ok(self
            .lock()
            .iter()
            .filter(|(_, heard)| is_behind(heard))
            .map(|(id, heard)| (*id, heard.at))
            .collect())
    }

    /// Exempts a revoked client from later fences, until it asks for them before it uses its next session epoch.
    pub(crate) fn note_revoked(&self, client: ClientId, last_request: Nanos) {
        if let Some(heard) = self.lock().get_mut(&client).filter(|heard| heard.at == last_request) {
            heard.fence_serial = Some(0);
        }
    }

    /// Closes the files that a client has left open at its orderly end, as when an unmount overtakes a close.
    /// That cannot wait for the next expiry, because a restarted server would not know of the end.
    pub(crate) async fn leave(&self, client: ClientId, epoch: u64) -> Result<(), MetaError> {
        self.lock()
            .insert(client, Heard { at: self.txns.clock().monotonic(), left: true, fence_serial: Some(0) });
        self.close_sessions(client, epoch, false).await
    }

    /// Unless the client has been heard of since.
    fn forget(&self, client: ClientId, heard: Heard) {
        let mut all = self.lock();
        if all.get(&client) == Some(&heard) {
            all.remove(&client);
        }
    }

    /// Gives up every client that has left, or that was not heard of for `timeout` and whose session has ended
    /// by what the manager says; and finishes what an earlier call had begun. Returns how many clients were given up.
    pub(crate) async fn expire_clients(
        &self,
        timeout: Duration,
        has_ended: impl Fn(ClientId, SessionEpoch) -> bool,
    ) -> Result<usize, MetaError> {
        if !self.is_whole.load(Ordering::Acquire) {
            self.find_clients().await?;
        }
        let (now, mut expired) = (self.txns.clock().monotonic(), 0);
        let (all, mut failures) = (self.lock().clone(), Failures::default());
        for (client, heard) in all {
            tokio::task::consume_budget().await;
            let Some(record) = failures.note(client_record(&mut self.txns.kv().begin(), client)) else {
                continue;
            };
            let alive = record.epoch > record.expired_through;
            let is_silent = now.since(heard.at) >= timeout;
            let is_retained = !heard.left && now.since(heard.at) < *lock(&self.retention);
            if alive && (heard.left || is_silent && has_ended(client, SessionEpoch(record.epoch))) {
                let expiry = async {
                    if !heard.left {
                        tracing::info!(%client, "expiring an unresponsive client");
                        self.advance_times(client).await?;
                    }
                    self.expire(client, record.epoch).await?;
                    self.drain(client, record.epoch, is_retained).await
                };
                if failures.note(expiry.await).is_none() {
                    continue;
                }
                if !is_retained {
                    self.forget(client, heard);
                }
                expired += 1;
            } else if record.drained_through < record.expired_through {
                // In every pass, because other clients may have deleted more of its files.
                if is_silent || !is_retained {
                    failures.note(self.drain(client, record.expired_through, is_retained).await);
                }
            } else if !alive && (heard.left || is_silent) {
                self.forget(client, heard);
            }
        }
        failures.finish(expired)
    }

    /// Finds those that servers before this one have left. Done once: every command that ever changed something has a record,
    /// which stays so that its requests are refused.
    async fn find_clients(&self) -> Result<(), MetaError> {
        let mut scan = Scan::new(keys::clients());
        while let Some(page) = scan.next_page(self.txns.kv())? {
            for (key, value) in &page {
                let record = ClientRecord::decode(value)?;
                if record.drained_through < record.epoch.max(record.expired_through) {
                    let at_start = Heard { at: self.opened, left: false, fence_serial: None };
                    self.lock().entry(keys::client_id(key)?).or_insert(at_start);
                }
            }
            tokio::task::yield_now().await;
        }
        self.is_whole.store(true, Ordering::Release);
        Ok(())
    }

    /// Gives `client` up: requests under `epoch` and older ones are refused from now on.
    async fn expire(&self, client: ClientId, epoch: u64) -> Result<(), MetaError> {
        transact(self.txns.kv(), |tx| {
            let mut record = client_record(tx, client)?;
            record.expired_through = record.expired_through.max(epoch);
            tx.put(&keys::client(client), &record.encode());
            Ok::<_, MetaError>(())
        })
        .await
    }

    /// Advances the times of the files that a silent client has open for writing, unless a fence has done so.
    async fn advance_times(&self, client: ClientId) -> Result<(), MetaError> {
        let mut scan = Scan::new(keys::client_sessions(client));
        while let Some(page) = scan.next_page(self.txns.kv())? {
            for (key, value) in &page {
                let (id, session) = (keys::client_session_inode(value)?, keys::client_session_id(key)?);
                let advance = |op: &mut Op<'_>| {
                    if op.session(id, session)?.is_some_and(|session| session.write)
                        && !self.recaller.is_fenced(client, id)
                        && let Some(mut file) = if_exists(op.stored(id))?
                        && file.has_own_chunks()
                    {
                        // The smallest step, because a later change time would refuse the client's deferred renames.
                        (file.mtime, file.ctime) = (op.now, file.ctime.successor());
                        op.save(&mut file);
                    }
                    Ok(())
                };
                self.txns.internal(&Cred::root(), advance).await?;
            }
        }
        Ok(())
    }

    /// Removes what sessions up to `epoch` have left, in bounded steps.
    async fn drain(&self, client: ClientId, epoch: u64, is_retained: bool) -> Result<(), MetaError> {
        self.close_sessions(client, epoch, is_retained).await?;
        while self.drop_lanes(client, epoch, is_retained).await? {}
        if is_retained {
            return Ok(());
        }
        transact(self.txns.kv(), |tx| {
            let mut record = client_record(tx, client)?;
            record.drained_through = record.drained_through.max(epoch);
            tx.put(&keys::client(client), &record.encode());
            Ok::<_, MetaError>(())
        })
        .await
    }

    /// Closes the sessions up to `epoch`, in bounded steps.
    async fn close_sessions(&self, client: ClientId, epoch: u64, is_retained: bool) -> Result<(), MetaError> {
        let cred = Cred::root();
        let may_return = !self.lock().get(&client).is_some_and(|heard| heard.left);
        let (from, to) = keys::client_sessions(client);
        let mut after = from.clone();
        loop {
            // Sessions of a newer epoch stay, so the scan steps over them.
            let page = self.txns.kv().begin().range(&after, &to, STEP)?;
            let Some((last, _)) = page.last() else {
                self.quotas.end_discounts(client).await;
                return Ok(());
            };
            after = keys::after(last);
            tokio::task::consume_budget().await;
            // Nobody has to be asked: who has the files open still, has sessions of its own.
            let mut frame = self.txns.frame(&cred, client, epoch);
            let _running = self.quotas.begin();
            let mut discounts = self.quotas.lock_discounts().await;
            let (closed, taken, effects) = transact(self.txns.kv(), |tx| {
                let mut op = frame.change(tx, self.txns.clock());
                let mut closed = Vec::new();
                for (key, value) in &page {
                    let session = keys::client_session_id(key)?;
                    let inode = keys::client_session_inode(value)?;
                    let Some(record) = op.session(inode, session)? else { continue };
                    if record.epoch > epoch {
                        continue;
                    }
                    let Some(bytes) = op.tx.get(&keys::inode(inode))? else { continue };
                    let mut inode = InodeRecord::decode(inode, &bytes)?;
                    let is_unfenced_writer = record.write && !self.recaller.is_fenced(client, inode.id);
                    let is_linked = inode.nlink > 0 || inode.kind == Kind::Directory;
                    if is_retained && is_unfenced_writer && is_linked {
                        continue;
                    }
                    // A second fence would void the buffered writes of the file's next writer.
                    if is_unfenced_writer && inode.kind == Kind::File {
                        // It may have written more than it published.
                        op.leave_tail(&inode);
                        inode = op.stored(inode.id)?;
                        // If it returns, it must not commit a length that covers those bytes.
                        if may_return {
                            op.count_truncate(&mut inode)?;
                            op.save(&mut inode);
                        }
                    }
                    op.close_session(&inode, client, session)?;
                    closed.push(inode.id);
                }
                let effects = Effects::complete(op)?;
                Ok::<_, MetaError>((
                    closed,
                    self.txns.charge(tx, &keys::usage_base(), &effects, false)?,
                    effects,
                ))
            })
            .await?;
            taken.commit_discounted(closed.iter().filter_map(|id| discounts.remove(id)));
            drop(discounts);
            self.txns.announce(&effects);
            if !closed.is_empty() {
                tracing::debug!(%client, closed = closed.len(), "closed the sessions of an expired client");
            }
        }
    }

    /// Ends the sessions that kept files without a name for readers who have none of their own.
    pub(crate) async fn end_brief_sessions(&self) -> Result<(), MetaError> {
        // Their epoch is the tick at which they began.
        let begun = self.txns.clock().tick().saturating_sub(BRIEF.as_nanos() as u64);
        self.close_sessions(BRIEF_READERS, begun, false).await
    }

    /// Removes some exactly-once records and folds the lanes' counts into the base; true if there
    /// may be more.
    async fn drop_lanes(&self, client: ClientId, epoch: u64, is_retained: bool) -> Result<bool, MetaError> {
        transact(self.txns.kv(), |tx| {
            let (from, to) = keys::lanes(client);
            let mut removed = 0;
            for (key, value) in tx.range(&from, &to, if is_retained { 0 } else { PAGE })? {
                if LaneRecord::decode(&value)?.epoch > epoch {
                    continue;
                }
                tx.delete(&key);
                removed += 1;
            }
            let (from, to) = keys::client_usages(client);
            let mut folded = Tally::default();
            for (key, value) in tx.range(&from, &to, PAGE)? {
                folded.add(&Tally::decode(&value)?);
                tx.delete(&key);
                removed += 1;
            }
            gate::add_usage(tx, &keys::usage_base(), &folded)?;
            Ok(removed >= PAGE)
        })
        .await
    }
}
