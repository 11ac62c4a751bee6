//! Quota reservations: granting them to clients, and recalling them before a request is refused.
//!
//! The fast path is conservative. It counts usage plus all reservations, and a write that a client has published counts as
//! both until the client's next report. So a request that does not fit is not refused yet. The server first stops granting,
//! makes the clients flush and return their reservations, and discounts unlinked files. Only then is the usage exact.
//!
//! Reservations are not stored. After a restart, clients report theirs to the new server.

use crate::caller::Caller;
use crate::capacity::ledger::{Account, Resource, Scope, Totals};
use crate::error::MetaError;
use crate::lease::recalls::Liveness;
use crate::meta::{Meta, running};
use crate::op::{Op, PAGE};
use crate::ops::quota;
use crate::perm::Cred;
use crate::readers::BRIEF_READERS;
use crate::schema::{InodeRecord, keys};
use firefly_proto::meta as wire;
use firefly_types::{ClientId, InodeId};
use std::collections::BTreeSet;
use tokio::sync::OwnedMutexGuard;

/// Exclusive access to the reservations of some quotas: nobody else is granted any while this is held.
pub(crate) struct QuotaLocks {
    /// When the request began to wait for the locks.
    arrived: u64,
    quotas: Vec<(Account, OwnedMutexGuard<Option<u64>>)>,
}

impl Meta {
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
        self.drop_reservations_of_silent_clients();
        self.discount_unlinked().await?;
        locks.quotas.iter_mut().for_each(|(_, last)| **last = Some(began));
        Ok(())
    }

    /// An unresponsive client has stopped using its reservations. If it returns, its buffered data is still
    /// accepted.
    pub(crate) fn drop_reservations_of_silent_clients(&self) {
        self.quotas.drop_reservations(|client| self.recaller.liveness(client) == Liveness::Dead);
    }

    /// Makes the usage exact before a client of 0.2.0 is told that its file may not reach `length`.
    ///
    /// A length that is being published counts as usage already, while the stored inode still has the old one. The client's
    /// own publication must finish first, or its bytes would count twice.
    pub(crate) async fn prepare_max_length(
        &self,
        caller: &Caller,
        id: InodeId,
        length: u64,
    ) -> Result<(), MetaError> {
        let (max_length, inode) =
            self.snapshot(|op| Ok((quota::max_length(op, id, length)?, op.stored(id)?)))?;
        if max_length < length && caller.answers {
            self.recaller.flush_writers(&[(caller.client, inode.to_wire())]).await;
            self.reclaim(self.quotas.numbers(inode.quota, inode.uid)).await?;
        }
        Ok(())
    }

    /// Stops counting unlinked files that are kept only because a client opened them a moment ago ([`crate::readers`]).
    ///
    /// This changes memory only. The stored usage includes them until they are removed, as servers of 0.2.0 expect.
    pub(crate) async fn discount_unlinked(&self) -> Result<(), MetaError> {
        if self.quotas.is_empty() {
            return Ok(());
        }
        let mut discounts = self.quotas.discounts.lock().await;
        let mut from = Some(keys::client_sessions(BRIEF_READERS).0);
        while let Some(start) = from {
            from = self.snapshot(|op| {
                let (files, next) = kept_for_readers(op, &start, |id| !discounts.contains_key(&id))?;
                for file in files {
                    op.charge(&file, 1, file.counted_bytes())?;
                    let usage = std::mem::take(&mut op.usage);
                    self.quotas.discount(&usage);
                    discounts.insert(file.id, usage);
                }
                Ok(next)
            })?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Runs a read-only step on one snapshot of the store.
    pub(crate) fn snapshot<T>(
        &self,
        step: impl FnOnce(&mut Op<'_>) -> Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        let (mut tx, cred) = (self.kv.begin(), Cred::root());
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        let mut claim = self.recaller.claim(ClientId(0));
        step(&mut running(&mut tx, (&cred, &self.quotas), (ClientId(0), 0), 0, &mut leaving, &mut claim))
    }
}

/// One page of the unlinked files that only a session for brief readers keeps, and the key where the next page starts.
pub(crate) fn kept_for_readers(
    op: &mut Op<'_>,
    from: &[u8],
    is_wanted: impl Fn(InodeId) -> bool,
) -> Result<(Vec<InodeRecord>, Option<Vec<u8>>), MetaError> {
    let page = op.tx.snapshot_range(from, &keys::client_sessions(BRIEF_READERS).1, PAGE)?;
    let mut files = Vec::new();
    for (_, value) in &page {
        let id = crate::clients::session_inode(value)?;
        if is_wanted(id) && op.sessions(id)?.len() == 1 {
            files.extend(Some(op.stored(id)?).filter(|file| file.nlink == 0));
        }
    }
    Ok((files, page.last().filter(|_| page.len() == PAGE).map(|(key, _)| keys::after(key))))
}
