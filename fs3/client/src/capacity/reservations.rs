//! Quota reservations of this client.
//!
//! A buffered write or a deferred create succeeds before it reaches the metadata server. So it
//! takes its quota from a reservation first, and EDQUOT comes from `write` or `open`. One
//! reservation serves all files with the same directory quota and owner. The server recalls
//! reservations before it refuses a request.

use crate::data::state::State;
use crate::delegation::deferred::PendingCreate;
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::shared::Shared;
use crate::{Credentials, FsError};
use firefly_proto::meta::{QuotaRecall, Reservation, ReserveReply, ReserveRequest, RoomReply, RoomRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, lock};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// Grants that one write asks for at most. Each can be lost to a recall or to another writer of this client.
const MAX_GRANTS: u32 = 1000;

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
    fn for_bytes(state: &State) -> Self {
        Self { quota_id: state.attr.quota_id, uid: state.attr.uid, resource: Resource::Bytes }
    }

    fn is_in(self, recall: &QuotaRecall) -> bool {
        *recall == QuotaRecall::default()
            || recall.quota_ids.contains(&self.quota_id)
            || recall.uids.contains(&self.uid)
    }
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
    files: BTreeMap<u64, Weak<OpenInode>>,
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

    fn add_file(&mut self, file: &Arc<OpenInode>) {
        self.files.insert(file.id, Arc::downgrade(file));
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
#[derive(Default)]
pub(crate) struct Reservations {
    /// The server has quotas and grants reservations. If not, creates take no lock and send no request.
    has_quotas: AtomicBool,
    pools: Mutex<BTreeMap<Scope, Pool>>,
}

impl Reservations {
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
    pub(crate) fn end_create(&self, pending_create: &PendingCreate) {
        if let Some(scope) = pending_create.reserved {
            self.with(scope, |pool| pool.creates -= 1);
        }
    }

    fn revoke(&self, recall: &QuotaRecall) -> Vec<Scope> {
        let mut pools = lock(&self.pools);
        let recalled = pools.iter_mut().filter(|(scope, _)| scope.is_in(recall));
        recalled
            .map(|(scope, pool)| {
                pool.revoke();
                *scope
            })
            .collect()
    }

    /// The total taken, and the files that took from it, at one moment.
    fn users(&self, scope: Scope) -> (u64, Vec<Arc<OpenInode>>) {
        self.with(scope, |pool| {
            (pool.taken - pool.creates, pool.files.values().filter_map(Weak::upgrade).collect())
        })
    }

    /// The reservation as it is reported: all that was taken and is no longer pending counts as returned.
    fn report(&self, scope: Scope) -> Reservation {
        let (taken, files) = self.users(scope);
        let pending = files.iter().map(|file| {
            let state = file.state();
            state.reserved_length.saturating_sub(state.attr.length)
        });
        let returned = pending.fold(taken, u64::saturating_sub);
        let (granted, returned) = self.with(scope, |pool| {
            pool.returned = pool.returned.max(returned);
            (pool.granted, pool.returned)
        });
        let Scope { quota_id, uid, resource } = scope;
        Reservation { quota_id, uid, files: resource == Resource::Files, granted, returned }
    }
}

impl Shared {
    /// Takes quota for a deferred create, and returns the reservation that it came from, if one was needed. `None`: nothing is
    /// reserved, so the server must create the file.
    pub(crate) fn reserve_create(self: &Arc<Self>, scope: Scope) -> Option<Option<Scope>> {
        if !self.reservations.has_quotas() {
            return Some(None);
        }
        self.reservations.with(scope, |pool| {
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
        !self.reservations.has_quotas()
            || self.reservations.with(scope, |pool| {
                if !pool.is_unlimited && pool.granted == 0 {
                    self.refill(scope, pool);
                }
                pool.is_unlimited
            })
    }

    fn refill(self: &Arc<Self>, scope: Scope, pool: &mut Pool) {
        if !std::mem::replace(&mut pool.is_refilling, true) {
            let shared = self.clone();
            self.runtime.spawn(async move {
                if let Err(error) = shared.request_quota(scope, 1, false).await {
                    tracing::debug!(?scope, %error, "no quota reserved for deferred creates");
                }
                shared.reservations.with(scope, |pool| pool.is_refilling = false);
            });
        }
    }

    /// Reports a reservation, and asks for it to cover `amount` more. `required`: a program waits for it.
    async fn request_quota(&self, scope: Scope, amount: u64, required: bool) -> Result<(), FsError> {
        // Abandon the remainder: the request must not rely on quota that a recall may take before
        // it is granted.
        let (wanted, recalls) = self.reservations.with(scope, |pool| {
            pool.taken = pool.granted;
            (pool.granted.saturating_add(amount), pool.recalls)
        });
        let reservation = Some(self.reservations.report(scope));
        let request = |caller| ReserveRequest { caller: Some(caller), reservation, wanted, required };
        let reply: ReserveReply =
            self.meta.ask("reserving quota", method::RESERVE, &Credentials::ROOT, request).await?;
        self.reservations.with(scope, |pool| {
            pool.merge(&reply);
            pool.is_unlimited |= reply.unlimited && pool.recalls == recalls;
        });
        Ok(())
    }

    /// Commits all that changes the usage of the recalled quotas, and returns the reservations on them.
    pub(crate) async fn handle_quota_recall(&self, recall: &QuotaRecall) {
        let scopes = self.reservations.revoke(recall);
        if let Err(error) = self.meta.flush_deferred().await {
            tracing::warn!(%error, "cannot commit deferred changes for a quota recall");
        }
        self.meta.deferred_closes.flush().await;
        let files: Vec<_> = scopes.iter().flat_map(|scope| self.reservations.users(*scope).1).collect();
        let dirty = files.iter().filter(|file| file.has_dirty());
        let flushes: Vec<BoxFuture<'_, _>> = dirty.map(|file| Box::pin(file.flush()) as _).collect();
        for error in all(flushes).await.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "cannot flush a file for a quota recall; its quota stays reserved");
        }
        self.return_reservations(recall).await;
    }

    /// Returns all reserved quota that no pending write or create needs.
    pub(crate) async fn return_reservations(&self, recall: &QuotaRecall) {
        let scopes = self.reservations.revoke(recall);
        let returns: Vec<BoxFuture<'_, _>> =
            scopes.into_iter().map(|scope| Box::pin(self.return_quota(scope)) as _).collect();
        for error in all(returns).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot return reserved quota; the server recalls it when it is needed");
        }
    }

    async fn return_quota(&self, scope: Scope) -> Result<(), FsError> {
        let revoke = |pool: &mut Pool| {
            pool.revoke();
            pool.granted
        };
        let known = self.reservations.with(scope, revoke);
        self.request_quota(scope, 0, false).await?;
        // The reply may show a grant that was lost, or is still in flight.
        if self.reservations.with(scope, revoke) > known {
            self.request_quota(scope, 0, false).await?;
        }
        Ok(())
    }

    /// Returns all reservations after a server restart or a client expiry, because the server may
    /// have granted them to others.
    pub(crate) fn reset_reservations(self: &Arc<Self>) {
        let (shared, all_quotas) = (self.clone(), QuotaRecall::default());
        if !self.reservations.revoke(&all_quotas).is_empty() {
            self.runtime.spawn(async move { shared.return_reservations(&all_quotas).await });
        }
    }
}

impl OpenInode {
    /// Takes quota for a write that ends at `end`. False: the reservation is too small.
    pub(crate) fn try_reserve(self: &Arc<Self>, end: u64) -> bool {
        let mut state = self.state();
        let missing = end.saturating_sub(state.length_limit());
        if missing == 0 {
            return true;
        }
        self.shared.reservations.with(Scope::for_bytes(&state), |pool| {
            if pool.is_unlimited {
                return true;
            }
            let fits = pool.take(missing);
            if fits {
                state.reserved_length = end;
                pool.add_file(self);
            }
            fits
        })
    }

    /// Takes quota for a write that ends at `end`, or fails with EDQUOT.
    pub(crate) async fn reserve(self: &Arc<Self>, end: u64) -> Result<(), FsError> {
        for _ in 0..MAX_GRANTS {
            if self.try_reserve(end) {
                return Ok(());
            }
            let (scope, covered) = {
                let state = self.state();
                (Scope::for_bytes(&state), state.length_limit())
            };
            match self.shared.request_quota(scope, end.saturating_sub(covered), true).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    return self.request_length_limit(end).await;
                }
                Err(error) if error.kind() == ErrorKind::QuotaExceeded && !self.is_unborn() => {
                    // Another node may have extended the file, or moved it to another quota.
                    self.learn(&self.shared.fetch_attr(self.id, false).await?);
                    let state = self.state();
                    if state.length_limit() <= covered && Scope::for_bytes(&state) == scope {
                        return Err(error);
                    }
                }
                other => other?,
            }
        }
        let message =
            format!("cannot reserve quota for inode {}: other writers took every grant; try again", self.id);
        Err(FsError::invalid(ErrorKind::Unavailable, message))
    }

    /// Asks a server of 0.2.0, which grants no reservations, how long the file may become.
    async fn request_length_limit(&self, end: u64) -> Result<(), FsError> {
        self.be_born().await?;
        let request = |caller| RoomRequest { caller: Some(caller), inode_id: self.id, length: end };
        let meta = &self.shared.meta;
        let reply: RoomReply =
            meta.ask("checking a quota", method::ROOM, &Credentials::ROOT, request).await?;
        self.state().reserved_length = reply.length;
        if end <= reply.length {
            return Ok(());
        }
        let message = format!("cannot extend inode {}: quota exceeded", self.id);
        Err(FsError::invalid(ErrorKind::QuotaExceeded, message))
    }
}
