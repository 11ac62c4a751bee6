//! Quota reservations: granting them to clients, and recalling them before a request is refused.
//!
//! The fast path is conservative. It counts usage plus all reservations, and a write that a client has published counts as
//! both until the client's next report. So a request that does not fit is not refused yet. The server first stops granting,
//! makes the clients flush and return their reservations, and discounts unlinked files. Only then is the usage exact.

use super::ledger::{Account, Resource, Scope, Totals};
use super::quotas::Quotas;
use super::unlinked::clients_with_sessions;
use crate::clock::Clock;
use crate::error::MetaError;
use crate::lease::recalls::{Liveness, Recaller};
use firefly_proto::meta as wire;
use firefly_store::Kv;
use firefly_types::{ClientId, Nanos, lock};
use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// Programs call `statfs` often, and unresponsive clients can have many files open.
const MIN_STATFS_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Exclusive access to the reservations of some quotas: nobody else is granted any while this is held.
pub(crate) struct QuotaLocks {
    /// When the request began to wait for the locks.
    arrived: u64,
    quotas: Vec<(Account, OwnedMutexGuard<Option<u64>>)>,
}

pub(crate) struct Reservations {
    kv: Arc<dyn Kv>,
    clock: Arc<dyn Clock>,
    quotas: Arc<Quotas>,
    recaller: Arc<Recaller>,
    next_statfs_scan: Mutex<Nanos>,
}

impl Reservations {
    pub(crate) fn new(
        kv: Arc<dyn Kv>,
        clock: Arc<dyn Clock>,
        quotas: Arc<Quotas>,
        recaller: Arc<Recaller>,
    ) -> Self {
        Self { kv, clock, quotas, recaller, next_statfs_scan: Mutex::default() }
    }

    /// Records what a client has returned, and grants what it asks for.
    pub(crate) async fn reserve(
        &self,
        client: ClientId,
        request: &wire::ReserveRequest,
    ) -> Result<wire::ReserveReply, MetaError> {
        let wire::Reservation { quota_id, uid, files, granted, returned } =
            request.reservation.unwrap_or_default();
        let resource = if files { Resource::Files } else { Resource::Bytes };
        let scope = Scope { quota: quota_id, uid, resource };
        let reply = |totals: Totals, unlimited| wire::ReserveReply {
            granted: totals.granted,
            returned: totals.returned,
            unlimited,
        };
        let reported = self.quotas.report(client, scope, Totals { granted, returned });
        // The response to a recall arrives this way, so it must not wait for the locks.
        if request.wanted <= reported.granted {
            return Ok(reply(reported, false));
        }
        let mut locks = self.lock_quotas(self.quotas.numbers(quota_id, uid)).await;
        let totals = match self.quotas.grant(client, scope, request.wanted) {
            Err(MetaError::Quota(_)) if request.required => {
                self.recall_reservations(&mut locks).await?;
                self.quotas.grant(client, scope, request.wanted)?
            }
            other => other?,
        };
        locks.quotas.iter_mut().for_each(|(_, last_recall)| **last_recall = None);
        Ok(reply(totals.unwrap_or(reported), totals.is_none()))
    }

    /// Makes the usage of some quotas exact. It stays so while the result is held.
    pub(crate) async fn reclaim(
        &self,
        numbers: impl IntoIterator<Item = u64>,
    ) -> Result<QuotaLocks, MetaError> {
        let mut locks = self.lock_quotas(numbers).await;
        self.recall_reservations(&mut locks).await?;
        Ok(locks)
    }

    async fn lock_quotas(&self, numbers: impl IntoIterator<Item = u64>) -> QuotaLocks {
        let mut locks = QuotaLocks { arrived: self.clock.tick(), quotas: Vec::new() };
        // Always in the same order, to avoid deadlock.
        for number in numbers.into_iter().collect::<BTreeSet<u64>>() {
            if let Some((account, last_recall)) = self.quotas.recall_state(number) {
                locks.quotas.push((account, last_recall.lock_owned().await));
            }
        }
        locks
    }

    async fn recall_reservations(&self, locks: &mut QuotaLocks) -> Result<(), MetaError> {
        // When a job's ranks all hit a full quota, one recall serves every request that was waiting when it began.
        if locks.quotas.iter().all(|(_, last)| last.is_some_and(|began| began > locks.arrived)) {
            return Ok(());
        }
        let (began, mut recall) = (self.clock.tick(), wire::QuotaRecall::default());
        for (account, _) in &locks.quotas {
            match *account {
                Account::Directory(number) => recall.quota_ids.push(number),
                Account::User(uid) => recall.uids.push(uid),
            }
        }
        if !self.recaller.recall_quotas(recall).await {
            let why = "the quota is nearly used up, and a client is still flushing data that counts against it: \
                 try again";
            return Err(MetaError::Unavailable(why.into()));
        }
        self.expire();
        self.discount_unlinked(false).await?;
        locks.quotas.iter_mut().for_each(|(_, last)| **last = Some(began));
        Ok(())
    }

    /// Stops counting the unlinked files that no running program uses. Those of a dead client stay for a while, because it
    /// may only be cut off. But no user can delete them, and its job needs their quota when it restarts.
    pub(crate) async fn discount_unlinked(&self, is_for_statfs: bool) -> Result<(), MetaError> {
        if self.quotas.is_empty() {
            return Ok(());
        }
        let (now, mut unresponsive) = (self.clock.monotonic(), HashSet::new());
        if !is_for_statfs || now >= *lock(&self.next_statfs_scan) {
            *lock(&self.next_statfs_scan) = now.after(MIN_STATFS_SCAN_INTERVAL);
            unresponsive.extend(clients_with_sessions(self.kv.as_ref())?);
            unresponsive.retain(|client| self.recaller.liveness(*client) == Liveness::Dead);
        }
        self.quotas.discount_unlinked(self.kv.as_ref(), &unresponsive).await
    }

    /// An unresponsive client has stopped using its reservations. If it returns, its buffered data is still
    /// accepted.
    pub(crate) fn expire(&self) {
        self.quotas.drop_reservations(|client| self.recaller.liveness(client) == Liveness::Dead);
    }

    /// Ends the reservations of a client that has shut down.
    pub(crate) fn release(&self, client: ClientId) {
        self.quotas.drop_reservations(|holder| holder == client);
    }
}
