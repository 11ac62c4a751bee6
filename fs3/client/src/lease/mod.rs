//! Client side of inode leases: cache validity and recalls.
//!
//! The metadata server returns each inode with a lease time ([`fs3_core::leases`]). Before another
//! client's change commits, the server recalls the inode. This client then waits for its I/O in
//! flight, flushes, invalidates its caches and acknowledges.
//!
//! Each poll renews the leases in the [cache](crate::cache), and keeps the client *active*. If its polls fail, the client expires: it stops using its
//! caches and sending data before the server proceeds without it. A new leader knows no earlier
//! leases, so the client reclaims them.

use crate::metaio::{MAX_ACKNOWLEDGED, MetaIo};
use crate::shared::Shared;
use crate::{Credentials, FsError, transport};
use firefly_proto::meta::{GetAttrRequest, Inode, InodeReply, Name, Recall, WatchReply, WatchRequest};
use firefly_proto::methods::meta as method;
use firefly_types::clock::boottime;
use firefly_types::{Backoff, ErrorKind, Nanos, lock};
use fs3_core::leases::LEASE;
use futures::future::BoxFuture;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a recall is remembered. No request takes longer.
const RECALL_RETENTION: Duration = Duration::from_secs(120);

/// How long a read or write waits for an expired client to become active. It matches a call with
/// its retries.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of a poll, which the server holds for a second. After a lost poll there is time for
/// another before the client expires.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Inodes per reclaim message. A message holds 64 KiB, and an inode number takes up to ten bytes.
const RECLAIM_BATCH_SIZE: usize = 4096;

/// The lease clock. It advances while the machine is suspended, because leases expire then too.
pub(crate) fn now() -> Nanos {
    if let Some(clock) = transport::clock() {
        return clock();
    }
    static START: OnceLock<(Instant, Nanos)> = OnceLock::new();
    let (start, booted) = *START.get_or_init(|| (Instant::now(), boottime()));
    // The runtime's clock is ahead in tests that advance it.
    Nanos::ZERO.after(start.elapsed().max(boottime().since(booted)))
}

/// A cache on top of this client, such as the kernel's above a mount.
pub trait Cache: Send + Sync + 'static {
    /// Invalidates `inode` and the directory entries `names`. Returns when they are no longer in
    /// use.
    fn invalidate<'a>(&'a self, inode: u64, names: &'a [Name]) -> BoxFuture<'a, ()>;
}

/// The time at which a request was sent. Its reply carries a lease only if the inode was not
/// recalled since.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestStamp {
    at: Nanos,
    recalls: u64,
}

#[derive(Default)]
struct RecallLog {
    count: u64,
    /// The recall count at the last failover. Replies to earlier requests carry no lease.
    all: u64,
    /// The number and time of each inode's newest recall.
    inodes: HashMap<u64, (u64, Nanos)>,
}

impl RecallLog {
    /// Whether the inode was recalled after the request was sent.
    fn is_newer(&self, inode: u64, sent: RequestStamp) -> bool {
        self.all > sent.recalls || self.inodes.get(&inode).is_some_and(|(nth, _)| *nth > sent.recalls)
    }
}

/// Inodes that may be leased, in two rotating generations. No lease outlives both.
#[derive(Default)]
struct LeasedInodes {
    young: HashSet<u64>,
    old: HashSet<u64>,
    rotated_at: Nanos,
}

impl LeasedInodes {
    fn note(&mut self, inode: u64, now: Nanos) {
        if now.since(self.rotated_at) >= LEASE {
            self.old = std::mem::take(&mut self.young);
            self.rotated_at = now;
        }
        self.young.insert(inode);
    }
}

/// Leases of one client.
#[derive(Default)]
pub(crate) struct Leases {
    /// The client is active until this time, in nanoseconds. 0: not yet, or no longer.
    active_until: AtomicU64,
    renewed: Notify,
    /// Set when the server has refused the client's access key. The client never becomes active again.
    revoked: OnceLock<FsError>,
    /// How often the client has expired, so that others may have proceeded without it.
    expiries: AtomicU64,
    /// The size limit for inline data.
    max_inline_bytes: AtomicU32,
    recalled: RwLock<RecallLog>,
    held: Mutex<LeasedInodes>,
    cache: OnceLock<Arc<dyn Cache>>,
    /// Set if the server is, or may be replaced by, one of 0.1.0. That release has no leases, so
    /// cached state never expires.
    is_disabled: OnceLock<()>,
}

impl RequestStamp {
    /// Whether an event at `moment` may have happened after the request was sent.
    pub(crate) fn is_before(self, moment: Nanos) -> bool {
        self.at <= moment
    }
}

impl Leases {
    /// Call it before sending a request.
    pub(crate) fn stamp(&self) -> RequestStamp {
        let recalls = self.recalled.read().unwrap_or_else(PoisonError::into_inner).count;
        RequestStamp { at: now(), recalls }
    }

    pub(crate) fn is_disabled(&self) -> bool {
        self.is_disabled.get().is_some()
    }

    fn active_until(&self) -> Nanos {
        Nanos(self.active_until.load(Ordering::Acquire))
    }

    /// Whether the server still waits for this client's acknowledgements. Only then may it use
    /// caches and send data.
    pub(crate) fn is_active(&self) -> bool {
        self.is_disabled() || now() < self.active_until()
    }

    /// Waits until the client is active.
    pub(crate) async fn wait_active(&self) -> Result<(), FsError> {
        let begun = Instant::now();
        loop {
            let renewed = self.renewed.notified();
            if self.is_active() {
                return Ok(());
            }
            if let Some(error) = self.revoked.get() {
                return Err(error.clone());
            }
            if tokio::time::timeout_at(begun + RENEWAL_TIMEOUT, renewed).await.is_err() {
                return Err(FsError::NoServer {
                    what: "reading or writing a file".into(),
                    missing: "the metadata server does not respond".into(),
                });
            }
        }
    }

    /// The expiry count, for [`Leases::is_active_since`].
    pub(crate) fn expiries(&self) -> u64 {
        self.expiries.load(Ordering::Acquire)
    }

    /// Whether the client has been active without interruption since the expiry count was `since`.
    pub(crate) fn is_active_since(&self, since: u64) -> bool {
        self.is_active() && self.expiries() == since
    }

    /// Waits until the client expires.
    pub(crate) async fn expired(&self) {
        if self.is_disabled() {
            std::future::pending::<()>().await;
        }
        let expiries = self.expiries();
        while self.is_active_since(expiries) {
            tokio::time::sleep(self.active_until().since(now()).max(Duration::from_millis(1))).await;
        }
    }

    fn valid_until(&self, recalled: &RecallLog, inode: &Inode, sent: RequestStamp) -> Nanos {
        if self.is_disabled() {
            return Nanos(u64::MAX);
        }
        if inode.lease_ms == 0 || recalled.is_newer(inode.inode_id, sent) {
            return Nanos::ZERO;
        }
        lock(&self.held).note(inode.inode_id, now());
        sent.at.after(Duration::from_millis(inode.lease_ms.into())).min(self.active_until())
    }

    /// All inodes that may be leased. Replies to requests in flight will carry no lease.
    pub(crate) fn all_held(&self) -> Vec<u64> {
        let mut recalled = self.recalled.write().unwrap_or_else(PoisonError::into_inner);
        recalled.count += 1;
        recalled.all = recalled.count;
        let held = lock(&self.held);
        held.young.union(&held.old).copied().collect()
    }

    /// Adds the inodes that the old process of a handover may have leased.
    pub(crate) fn inherit(&self, inodes: &[u64]) {
        let (mut held, now) = (lock(&self.held), now());
        inodes.iter().for_each(|inode| held.note(*inode, now));
    }

    pub(crate) fn view(&self) -> LeaseView<'_> {
        LeaseView { leases: self, recalled: self.recalled.read().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Whether the inode was recalled after the request was sent.
    pub(crate) fn is_recalled(&self, inode: u64, sent: RequestStamp) -> bool {
        self.recalled.read().unwrap_or_else(PoisonError::into_inner).is_newer(inode, sent)
    }

    pub(crate) fn set_cache(&self, cache: Arc<dyn Cache>) {
        // Set once, by the owner of this client.
        let _ = self.cache.set(cache);
    }

    /// Voids the lease on the inode in replies to all earlier requests.
    pub(crate) fn recall(&self, inode: u64) {
        let (mut recalled, now) = (self.recalled.write().unwrap_or_else(PoisonError::into_inner), now());
        recalled.count += 1;
        let nth = recalled.count;
        recalled.inodes.insert(inode, (nth, now));
        if recalled.inodes.len().is_power_of_two() {
            recalled.inodes.retain(|_, (_, at)| now.since(*at) < RECALL_RETENTION);
        }
    }

    /// Handles the reply to a poll that was sent at `sent`.
    fn renew(&self, sent: Nanos, reply: &WatchReply) {
        self.max_inline_bytes.store(reply.small_bytes, Ordering::Relaxed);
        let until = sent.after(Duration::from_millis(reply.presence_ms.into()));
        self.active_until.store(until.0, Ordering::Release);
        self.renewed.notify_waiters();
    }

    /// The current size limit for inline data.
    pub(crate) fn max_inline_bytes(&self) -> u64 {
        self.max_inline_bytes.load(Ordering::Relaxed).into()
    }
}

/// A view of the leases that holds off recalls while replies are passed to a cache.
pub struct LeaseView<'a> {
    leases: &'a Leases,
    recalled: RwLockReadGuard<'a, RecallLog>,
}

impl LeaseView<'_> {
    /// The lease that results from a reply, given the previous lease `before`.
    pub(crate) fn lease(&self, inode: &Inode, sent: RequestStamp, kind: ReplyKind, before: Lease) -> Lease {
        if self.recalled.is_newer(inode.inode_id, sent) {
            return Lease::default();
        }
        let direct = if kind == ReplyKind::Settled { sent.at.after(DIRECT_WRITE_TTL) } else { Nanos::ZERO };
        let is_clean = kind != ReplyKind::Stat || before.is_writable();
        Lease { cached: self.leases.valid_until(&self.recalled, inode, sent), direct, is_clean }
    }

    /// The remaining lease time of `inode`, which is the reply to the request stamped `sent`.
    pub fn remaining(&self, inode: &Inode, sent: RequestStamp) -> Duration {
        self.leases.valid_until(&self.recalled, inode, sent).since(now())
    }
}

/// Recalls that were handled and not acknowledged yet.
#[derive(Default)]
struct PendingAcks {
    /// The id of each, and its inode.
    ids: Mutex<Vec<(u64, u64)>>,
    more: Notify,
}

impl Shared {
    /// Polls the metadata server once, so that the client is active from the start.
    pub(crate) async fn begin_watching(&self) -> Result<u64, FsError> {
        if !self.options.leases {
            let _ = self.leases.is_disabled.set(());
            return Ok(0);
        }
        let sent = now();
        match poll(&self.meta, WatchRequest::default()).await {
            Ok(reply) => {
                self.apply_limits(&reply);
                self.meta.cache.renew(sent, &reply);
                self.leases.renew(sent, &reply);
                Ok(reply.instance)
            }
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.meta.answers_nothing();
                let _ = self.leases.is_disabled.set(());
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }

    fn apply_limits(&self, reply: &WatchReply) {
        self.reservations.set_has_quotas(reply.has_quotas);
        self.space_grant.renew(reply);
        self.meta.delegations.set_enabled(reply.has_batches);
    }

    /// Tells the server to stop waiting for this client. After a failover, the request goes to the
    /// new leader.
    pub(crate) async fn stop_watching(&self) {
        let leaving = poll(&self.meta, WatchRequest { leaving: true, ..Default::default() });
        if !self.leases.is_disabled()
            && !matches!(tokio::time::timeout(POLL_TIMEOUT, leaving).await, Ok(Ok(_)))
        {
            tracing::debug!("cannot notify the metadata server of this client's shutdown");
        }
    }

    /// Reports the leases of the previous leader to the new one.
    async fn reclaim_leases(&self, instance: u64) -> Result<(), FsError> {
        for held in self.leases.all_held().chunks(RECLAIM_BATCH_SIZE) {
            let held = held.to_vec();
            let request = WatchRequest { instance, held, more: true, ..Default::default() };
            // The next poll detects another failover.
            poll(&self.meta, request).await?;
        }
        Ok(())
    }

    /// Polls for recalls and handles them until `stop`. `instance` identifies the server that
    /// granted the leases.
    pub(crate) async fn watch(shared: Weak<Self>, mut instance: u64, stop: CancellationToken) {
        // Hold no strong reference, so that the client ends with its last user.
        let meta = match shared.upgrade() {
            Some(shared) if !shared.leases.is_disabled() => shared.meta.clone(),
            _ => return,
        };
        let acks = Arc::new(PendingAcks::default());
        tokio::spawn(send_acks(meta.clone(), acks.clone(), stop.clone()));
        let (mut failures, mut received, mut is_writing) = (0, instance, false);
        loop {
            let sent = now();
            let request = WatchRequest { instance, received, is_writing, ..Default::default() };
            let reply = tokio::select! {
                reply = poll(&meta, request) => reply,
                () = stop.cancelled() => return,
            };
            let Some(shared) = shared.upgrade() else { return };
            let reply = match reply {
                Ok(reply) => reply,
                Err(FsError::Remote { error, .. }) if error.kind == ErrorKind::PermissionDenied => {
                    shared.session.revoke(error.clone());
                    let _ =
                        shared.leases.revoked.set(FsError::Remote { what: "accessing a file".into(), error });
                    return shared.leases.renewed.notify_waiters();
                }
                Err(error) => {
                    failures += 1;
                    tracing::debug!(%error, "cannot poll for lease recalls");
                    let delay = Backoff::CLUSTER.delay(failures, Duration::ZERO, rand::random());
                    drop(shared);
                    tokio::time::sleep(delay.unwrap_or(Backoff::CLUSTER.most)).await;
                    continue;
                }
            };
            failures = 0;
            is_writing = shared.space_grant.was_used();
            shared.apply_limits(&reply);
            if !shared.leases.is_active() || reply.instance != instance {
                shared.meta.cache.reset();
                shared.reset_reservations();
            }
            if !shared.leases.is_active() {
                tracing::warn!("the session with the metadata server expired; revalidating all open files");
                if !shared.revalidate_after_expiry().await {
                    continue;
                }
            }
            if reply.instance != instance {
                match shared.reclaim_leases(reply.instance).await {
                    // The new leader numbers its recalls from there.
                    Ok(()) => (instance, received) = (reply.instance, reply.instance),
                    Err(error) => {
                        tracing::debug!(%error, "cannot reclaim leases from the new metadata server")
                    }
                }
            }
            shared.meta.cache.renew(sent, &reply);
            for recall in &reply.recalls {
                received = received.max(recall.id);
                let (shared, acks, recall) = (shared.clone(), acks.clone(), recall.clone());
                tokio::spawn(async move {
                    shared.handle_recall(&recall).await;
                    lock(&acks.ids).push((recall.id, recall.inode_id));
                    acks.more.notify_one();
                });
            }
            shared.leases.renew(sent, &reply);
        }
    }

    async fn handle_recall(self: &Arc<Self>, recall: &Recall) {
        let _awake = self.meta.gate.read().await;
        if let Some(quotas) = &recall.quotas {
            return self.handle_quota_recall(quotas).await;
        }
        if recall.look {
            self.meta.delegations.flush_directory(self, recall.inode_id).await;
            self.meta.deferred_closes.flush_inode(recall.inode_id).await;
            if let Some(open) = self.find(recall.inode_id)
                && let Err(error) = open.flush().await
            {
                tracing::warn!(inode = recall.inode_id, %error, "cannot flush the file for another node that reads it");
            }
            return;
        }
        // Order matters: a concurrent open either sees the recall or is found below.
        self.leases.recall(recall.inode_id);
        self.meta.delegations.recall(self, recall.inode_id).await;
        self.meta.deferred_closes.flush_inode(recall.inode_id).await;
        if let Some(open) = self.find(recall.inode_id) {
            open.stop().await;
        }
        if let Some(cache) = self.leases.cache.get() {
            cache.invalidate(recall.inode_id, &recall.names).await;
        }
    }

    /// Discards buffered writes to files that other clients changed while this one was expired.
    /// False: the check failed and must be repeated.
    async fn revalidate_after_expiry(&self) -> bool {
        self.leases.expiries.fetch_add(1, Ordering::AcqRel);
        for open in self.all_open() {
            self.leases.recall(open.id);
            open.state().lease = Lease::default();
            // A pending create is sent before the next write, and succeeds if the name is still free.
            if open.is_unborn() || !open.has_dirty() {
                continue;
            }
            match self.fetch_attr(open.id, false).await {
                Ok(attr) => open.learn(&attr),
                Err(error) if error.kind() == ErrorKind::NotFound => open.give_up(None),
                Err(error) => {
                    tracing::warn!(inode = open.id, %error, "cannot revalidate a file with buffered writes after the session expired; retrying");
                    return false;
                }
            }
        }
        true
    }

    /// Fetches attributes from the server. `settled`: the caller is about to read or write the
    /// file.
    pub(crate) async fn fetch_attr(&self, inode_id: u64, settled: bool) -> Result<Inode, FsError> {
        self.fetch_attr_with(GetAttrRequest { inode_id, settled, ..GetAttrRequest::default() }).await
    }

    /// [`Shared::fetch_attr`] with further request options.
    pub(crate) async fn fetch_attr_with(&self, wanted: GetAttrRequest) -> Result<Inode, FsError> {
        let inode_id = wanted.inode_id;
        let (what, stamp) = (format!("reading attributes of inode {inode_id}"), self.meta.cache.stamp());
        let reply: InodeReply = self
            .meta
            .ask(&what, method::GET_ATTR, &Credentials::ROOT, |caller| GetAttrRequest {
                caller: Some(caller),
                ..wanted
            })
            .await?;
        let attr = reply.inode.ok_or_else(|| FsError::protocol(&what, "the reply has no inode"))?;
        self.meta.cache.insert(&attr, stamp);
        Ok(attr)
    }
}

async fn poll(meta: &MetaIo, request: WatchRequest) -> Result<WatchReply, FsError> {
    let request = |caller| WatchRequest { caller: Some(caller), ..request.clone() };
    meta.ask_within(POLL_TIMEOUT, "polling for lease recalls", method::WATCH, &Credentials::ROOT, request)
        .await
}

/// Acknowledges handled recalls in batches.
async fn send_acks(meta: Arc<MetaIo>, acks: Arc<PendingAcks>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = acks.more.notified() => {}
            () = stop.cancelled() => return,
        }
        let handled = std::mem::take(&mut *lock(&acks.ids));
        for batch in handled.chunks(MAX_ACKNOWLEDGED) {
            let (ids, mut open): (Vec<u64>, Vec<u64>) = batch.iter().copied().unzip();
            open.retain(|inode| meta.cache.is_open(*inode));
            if let Err(error) = meta.acknowledge(&ids, &open).await {
                tracing::warn!(%error, "cannot acknowledge lease recalls to the metadata server");
            }
        }
    }
}

/// The rights that an open file's handles have without a request.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Lease {
    /// Attributes and data may be cached, and writes buffered, until this time.
    cached: Nanos,
    /// The file has other writers. Writes may go directly to storage until this time.
    direct: Nanos,
    /// Storage has no bytes past the end of the file, and no other client has written since. So the
    /// file may be extended.
    is_clean: bool,
}

/// The guarantees that a reply gives in addition to the attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyKind {
    /// None: the reply to a `stat` or a read-only open.
    Stat,
    /// The server has prepared the file for writing.
    Writable,
    /// As `Writable`, and no truncation was in progress, or the reply would have been recalled.
    /// Other replies may predate a truncation.
    Settled,
}

impl ReplyKind {
    /// The kind of an open's reply. Only a create or truncate rules out a concurrent truncation.
    pub(crate) fn of_open(is_new: bool, write: bool) -> Self {
        match (is_new, write) {
            (true, _) => Self::Settled,
            (false, true) => Self::Writable,
            (false, false) => Self::Stat,
        }
    }
}

/// How long a client writes directly before it checks whether it is the only writer again.
const DIRECT_WRITE_TTL: Duration = Duration::from_secs(1);

impl Lease {
    pub(crate) fn is_cached(&self) -> bool {
        self.cached.0 == u64::MAX || now() < self.cached
    }

    /// Whether writes may be buffered.
    pub(crate) fn is_writable(&self) -> bool {
        self.is_clean && self.is_cached()
    }

    /// The lease of a pending create. No server knows the file, so none can recall it.
    pub(crate) fn unlimited() -> Self {
        Self { cached: Nanos(u64::MAX), direct: Nanos::ZERO, is_clean: true }
    }

    /// Ends an unlimited lease once the create is committed. Only a lease from the server counts
    /// then.
    pub(crate) fn end_unlimited(&mut self) {
        if self.cached.0 == u64::MAX {
            *self = Self::default();
        }
    }

    pub(crate) fn is_direct(&self) -> bool {
        now() < self.direct
    }
}
