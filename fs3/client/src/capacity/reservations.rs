//! Quota reservations of this client.
//!
//! A buffered write or a deferred create succeeds before it reaches the metadata server. So it
//! takes its quota from a reservation first, and EDQUOT comes from `write` or `open`. One
//! reservation serves all files with the same directory quota and owner. The server recalls
//! reservations before it refuses a request.

use crate::FsError;
use crate::connection::Connection;
use crate::parallel::all;
use firefly_proto::meta::{QuotaRecall, Reservation, ReserveReply, ReserveRequest};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use futures::FutureExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// Smallest list of files that is searched for closed ones.
const MIN_FILES_TO_PRUNE: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Resource {
    Bytes,
    Files,
}

/// The inodes that a reservation is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Scope {
    pub(crate) quota_id: u64,
    pub(crate) uid: u32,
    pub(crate) resource: Resource,
}

impl Scope {
    fn is_in(self, recall: &QuotaRecall) -> bool {
        *recall == QuotaRecall::default()
            || recall.quota_ids.contains(&self.quota_id)
            || recall.uids.contains(&self.uid)
    }
}

/// An open file that takes bytes from a reservation.
pub(crate) trait QuotaUser: Send + Sync {
    /// The bytes that it has taken and not committed.
    fn reserved_bytes(&self) -> u64;
}

/// One reservation. `returned <= taken <= granted`, and all three only grow.
#[derive(Default)]
struct Pool {
    granted: u64,
    /// Assigned to files, or abandoned.
    taken: u64,
    returned: u64,
    is_unlimited: bool,
    /// Counts recalls. A reply to a request from before a recall may describe limits that no longer
    /// hold.
    recalls: u64,
    /// A background request for more is in flight.
    is_refilling: bool,
    /// Deferred creates that are not committed.
    creates: u64,
    /// Files that may have taken bytes and not committed them.
    files: BTreeMap<u64, Weak<dyn QuotaUser>>,
    files_after_pruning: usize,
}

impl Pool {
    fn take(&mut self, amount: u64) -> bool {
        let fits = amount <= self.granted - self.taken;
        if fits {
            self.taken += amount;
        }
        fits
    }

    fn add_file(&mut self, id: u64, file: Weak<dyn QuotaUser>) {
        self.files.insert(id, file);
        if self.files.len() >= MIN_FILES_TO_PRUNE.max(2 * self.files_after_pruning) {
            self.files.retain(|_, file| file.strong_count() > 0);
            self.files_after_pruning = self.files.len();
        }
    }

    /// Abandons the quota that no file has taken.
    fn revoke(&mut self) {
        (self.taken, self.is_unlimited) = (self.granted, false);
        self.recalls += 1;
    }

    /// The server's totals are larger after a lost reply, or after this process took a mount over.
    fn merge(&mut self, reply: &ReserveReply) {
        self.granted = self.granted.max(reply.granted);
        self.returned = self.returned.max(reply.returned).min(self.granted);
        self.taken = self.taken.max(self.returned);
    }
}

/// Lock order: a file's state, then `pools`.
pub(crate) struct Reservations {
    connection: Arc<Connection>,
    /// The server has quotas and grants reservations. If not, creates take no lock and send no request.
    has_quotas: AtomicBool,
    pools: Mutex<BTreeMap<Scope, Pool>>,
}

impl Reservations {
    pub(crate) fn new(connection: Arc<Connection>) -> Arc<Self> {
        Arc::new(Self { connection, has_quotas: AtomicBool::new(false), pools: Mutex::default() })
    }

    pub(crate) fn set_has_quotas(&self, has_quotas: bool) {
        self.has_quotas.store(has_quotas, Ordering::Release);
    }

    pub(crate) fn has_quotas(&self) -> bool {
        self.has_quotas.load(Ordering::Acquire)
    }

    fn with<T>(&self, scope: Scope, step: impl FnOnce(&mut Pool) -> T) -> T {
        step(lock(&self.pools).entry(scope).or_default())
    }

    pub(crate) fn may_be_limited(&self, scope: Scope) -> bool {
        self.has_quotas() && !self.with(scope, |pool| pool.is_unlimited)
    }

    /// A deferred create was committed, or has failed for good.
    pub(crate) fn end_create(&self, reserved: Option<Scope>) {
        if let Some(scope) = reserved {
            self.with(scope, |pool| pool.creates -= 1);
        }
    }

    /// Stops using the recalled reservations.
    pub(crate) fn revoke(&self, recall: &QuotaRecall) -> Vec<Scope> {
        let mut pools = lock(&self.pools);
        let recalled = pools.iter_mut().filter(|(scope, _)| scope.is_in(recall));
        recalled
            .map(|(scope, pool)| {
                pool.revoke();
                *scope
            })
            .collect()
    }

    /// The open files that have taken bytes from these reservations.
    pub(crate) fn files(&self, scopes: &[Scope]) -> Vec<u64> {
        let pools = lock(&self.pools);
        let files = scopes.iter().filter_map(|scope| pools.get(scope)).flat_map(|pool| &pool.files);
        files.filter(|(_, file)| file.strong_count() > 0).map(|(id, _)| *id).collect()
    }

    /// The reservation as it is reported: all that was taken and is no longer pending counts as returned.
    fn report(&self, scope: Scope) -> Reservation {
        let (taken, files): (u64, Vec<_>) = self.with(scope, |pool| {
            (pool.taken - pool.creates, pool.files.values().filter_map(Weak::upgrade).collect())
        });
        let pending = files.iter().map(|file| file.reserved_bytes());
        let returned = pending.fold(taken, u64::saturating_sub);
        let (granted, returned) = self.with(scope, |pool| {
            pool.returned = pool.returned.max(returned);
            (pool.granted, pool.returned)
        });
        let Scope { quota_id, uid, resource } = scope;
        Reservation { quota_id, uid, files: resource == Resource::Files, granted, returned }
    }

    /// Takes quota for a write, if the reservation covers it. `register` is called if a quota applies.
    pub(crate) fn take_bytes(
        &self,
        (scope, id): (Scope, u64),
        bytes: u64,
        register: impl FnOnce() -> Weak<dyn QuotaUser>,
    ) -> bool {
        self.with(scope, |pool| {
            pool.is_unlimited || pool.take(bytes).then(|| pool.add_file(id, register())).is_some()
        })
    }

    /// Takes quota for a deferred create, and returns the reservation that it came from, if one was needed. `None`: nothing is
    /// reserved, so the server must create the file.
    pub(crate) fn reserve_create(self: &Arc<Self>, scope: Scope) -> Option<Option<Scope>> {
        if !self.has_quotas() {
            return Some(None);
        }
        self.with(scope, |pool| {
            if pool.is_unlimited {
                return Some(None);
            }
            if pool.take(1) {
                pool.creates += 1;
                return Some(Some(scope));
            }
            self.refill(scope, pool);
            None
        })
    }

    /// Whether no quota is known to apply. If nothing is known, it asks in the background.
    pub(crate) fn is_unlimited(self: &Arc<Self>, scope: Scope) -> bool {
        !self.has_quotas()
            || self.with(scope, |pool| {
                if !pool.is_unlimited && pool.granted == 0 {
                    self.refill(scope, pool);
                }
                pool.is_unlimited
            })
    }

    fn refill(self: &Arc<Self>, scope: Scope, pool: &mut Pool) {
        if !std::mem::replace(&mut pool.is_refilling, true) {
            let this = self.clone();
            self.connection.spawn(async move {
                if let Err(error) = this.request_quota(scope, 1, false).await {
                    tracing::debug!(?scope, %error, "no quota reserved for deferred creates");
                }
                this.with(scope, |pool| pool.is_refilling = false);
            });
        }
    }

    /// Reports a reservation, and asks for it to cover `amount` more. `required`: a program waits for it.
    pub(crate) async fn request_quota(
        &self,
        scope: Scope,
        amount: u64,
        required: bool,
    ) -> Result<(), FsError> {
        // Abandon the remainder: the request must not rely on quota that a recall may take before
        // it is granted.
        let (wanted, recalls) = self.with(scope, |pool| {
            pool.taken = pool.granted;
            (pool.granted.saturating_add(amount), pool.recalls)
        });
        let reservation = Some(self.report(scope));
        let request = |caller| ReserveRequest { caller: Some(caller), reservation, wanted, required };
        let reply: ReserveReply = self.connection.ask("reserving quota", method::RESERVE, request).await?;
        self.with(scope, |pool| {
            pool.merge(&reply);
            pool.is_unlimited |= reply.unlimited && pool.recalls == recalls;
        });
        Ok(())
    }

    /// Returns all reserved quota that no pending write or create needs.
    pub(crate) async fn return_unused(&self, recall: &QuotaRecall) {
        let returns = self.revoke(recall).into_iter().map(|scope| self.return_quota(scope).boxed()).collect();
        for error in all(returns).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot return reserved quota; the server recalls it when it is needed");
        }
    }

    async fn return_quota(&self, scope: Scope) -> Result<(), FsError> {
        let revoke = |pool: &mut Pool| {
            pool.revoke();
            pool.granted
        };
        let known = self.with(scope, revoke);
        self.request_quota(scope, 0, false).await?;
        // The reply may show a grant that was lost, or is still in flight.
        if self.with(scope, revoke) > known {
            self.request_quota(scope, 0, false).await?;
        }
        Ok(())
    }

    /// Returns all reservations after a server restart or a client expiry, because the server may
    /// have granted them to others.
    pub(crate) fn reset(self: &Arc<Self>) {
        let (this, all_quotas) = (self.clone(), QuotaRecall::default());
        if !self.revoke(&all_quotas).is_empty() {
            self.connection.spawn(async move { this.return_unused(&all_quotas).await });
        }
    }
}
