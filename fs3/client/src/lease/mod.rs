//! Inode leases ([`fs3_core::leases`]), and the client's liveness.
//!
//! * **Grants:** the right to cache an inode's attributes, entries and data. The only writer may also buffer writes.
//! * **Expires:** [`LEASE`] after the request was sent, unless polls renew it. Polls also keep the client *active*. If
//!   they fail, the client expires: it stops using its caches and sending data before the server proceeds without it.
//! * **Recalled by:** another client's change, before it commits. This client waits for its I/O in flight, flushes,
//!   invalidates its caches and acknowledges ([`crate::watch`]).
//! * **Failover:** the new leader knows no earlier leases, so the client reclaims those that may still be in use.

pub(crate) mod poll;

use crate::FsError;
use crate::clock::now;
use firefly_proto::meta::{Inode, Name, Recall, WatchReply};
use firefly_types::{Nanos, lock};
use fs3_core::leases::LEASE;
use futures::future::BoxFuture;
use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a recall is remembered. The reply to an older request carries no lease.
const RECALL_RETENTION: Duration = Duration::from_secs(120);

/// A cache on top of this client, such as the kernel's above a mount.
pub trait Cache: Send + Sync + 'static {
    /// Invalidates `inode` and the directory entries `names`. Returns when they are no longer in
    /// use.
    fn invalidate<'a>(&'a self, inode: u64, names: &'a [Name]) -> BoxFuture<'a, ()>;

    /// Stores the changes of `inode` that would undo another client's writes if they came later. Each client makes all
    /// others flush before it writes beside them.
    fn flush(&self, _inode: u64) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Drops the pages of `inode` that programs may change, because another writer has synced.
    fn drop_mapped_pages(&self, _inode: u64) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// The path under which programs know a directory, for messages. It must not call the client.
    fn path(&self, _directory: u64) -> Option<PathBuf> {
        None
    }
}

/// The time at which a request was sent. Its reply carries a lease only if the inode was not
/// recalled since.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestStamp {
    at: Nanos,
    recalls: u64,
}

impl RequestStamp {
    /// The time since the request was sent.
    pub fn elapsed(&self) -> Duration {
        now().since(self.at)
    }
}

#[derive(Default)]
struct RecallLog {
    count: u64,
    /// The recall count at the last failover. Replies to earlier requests carry no lease.
    all: u64,
    /// The newest recall that is no longer in `inodes`.
    forgotten: u64,
    /// The number and time of each inode's newest recall.
    inodes: HashMap<u64, (u64, Nanos)>,
}

impl RecallLog {
    /// Whether the inode was recalled after the request was sent.
    fn is_newer(&self, inode: u64, sent: RequestStamp) -> bool {
        self.all.max(self.forgotten) > sent.recalls
            || self.inodes.get(&inode).is_some_and(|(nth, _)| *nth > sent.recalls)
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
        let recalls = self.view().recalled.count;
        RequestStamp { at: now(), recalls }
    }

    /// Fails all reads and writes from now on, because the server has refused the access key.
    pub(crate) fn revoke(&self, error: FsError) {
        let _ = self.revoked.set(error);
        self.renewed.notify_waiters();
    }

    fn active_until(&self) -> Nanos {
        Nanos(self.active_until.load(Ordering::Acquire))
    }

    /// Whether the server still waits for this client's acknowledgements. Only then may it use
    /// caches and send data.
    pub(crate) fn is_active(&self) -> bool {
        now() < self.active_until()
    }

    /// Waits until the client is active.
    pub(crate) async fn wait_active(&self, timeout: impl Fn() -> Duration) -> Result<(), FsError> {
        let begun = Instant::now();
        loop {
            let renewed = self.renewed.notified();
            if self.is_active() {
                return Ok(());
            }
            if let Some(error) = self.revoked.get() {
                return Err(error.clone());
            }
            if tokio::time::timeout(timeout().saturating_sub(begun.elapsed()), renewed).await.is_err() {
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

    pub(crate) fn count_expiry(&self) {
        self.expiries.fetch_add(1, Ordering::AcqRel);
    }

    /// Whether the client has been active without interruption since the expiry count was `since`.
    pub(crate) fn is_active_since(&self, since: u64) -> bool {
        self.is_active() && self.expiries() == since
    }

    /// Waits until the client expires.
    pub(crate) async fn expired(&self) {
        let expiries = self.expiries();
        while self.is_active_since(expiries) {
            tokio::time::sleep(self.active_until().since(now()).max(Duration::from_millis(1))).await;
        }
    }

    fn valid_until(&self, recalled: &RecallLog, inode: &Inode, sent: RequestStamp) -> Nanos {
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
        self.view().recalled.is_newer(inode, sent)
    }

    /// Whether this client has learned of a new leader after the request was sent.
    pub(crate) fn has_failed_over(&self, sent: RequestStamp) -> bool {
        self.view().recalled.all > sent.recalls
    }

    pub(crate) fn set_cache(&self, cache: Arc<dyn Cache>) {
        // Set once, by the owner of this client.
        let _ = self.cache.set(cache);
    }

    /// As [`Cache::path`].
    pub(crate) fn cached_path(&self, directory: u64) -> Option<PathBuf> {
        self.cache.get()?.path(directory)
    }

    /// Passes a request for a flush on to the cache above this client.
    pub(crate) async fn flush_cache(&self, recall: &Recall) {
        if let Some(cache) = self.cache.get() {
            cache.flush(recall.inode_id).await;
            if recall.has_synced {
                cache.drop_mapped_pages(recall.inode_id).await;
            }
        }
    }

    /// Passes a recall on to the cache above this client.
    pub(crate) async fn invalidate_cache(&self, recall: &Recall) {
        if let Some(cache) = self.cache.get() {
            cache.invalidate(recall.inode_id, &recall.names).await;
        }
    }

    /// Voids the lease on the inode in replies to all earlier requests.
    pub(crate) fn recall(&self, inode: u64) {
        let (mut recalled, now) = (self.recalled.write().unwrap_or_else(PoisonError::into_inner), now());
        recalled.count += 1;
        let nth = recalled.count;
        recalled.inodes.insert(inode, (nth, now));
        if recalled.inodes.len().is_power_of_two() {
            let RecallLog { inodes, forgotten, .. } = &mut *recalled;
            let old = inodes.extract_if(|_, (_, at)| now.since(*at) >= RECALL_RETENTION);
            *forgotten = old.map(|(_, (nth, _))| nth).fold(*forgotten, u64::max);
        }
    }

    /// Handles the reply to a poll that was sent at `sent`.
    pub(crate) fn renew(&self, sent: Nanos, reply: &WatchReply) {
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
    /// Other replies may predate a truncation. All other writers have flushed too ([`Cache::flush`]).
    Settled,
}

impl ReplyKind {
    /// The kind of an open's reply.
    pub(crate) fn of_open(write: bool) -> Self {
        if write { Self::Writable } else { Self::Stat }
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

    /// Whether a recall or the client's expiry has ended it, as opposed to its own time.
    pub(crate) fn is_revoked(&self) -> bool {
        (self.cached, self.direct) == (Nanos::ZERO, Nanos::ZERO)
    }

    pub(crate) fn is_direct(&self) -> bool {
        now() < self.direct
    }
}
