//! Fences of job attempts. `docs/design-scheduler.md` describes the protocol.

use crate::access::need_member;
use crate::caller::Caller;
use crate::clients::Clients;
use crate::door::decode;
use crate::error::MetaError;
use crate::gate::{fence_serial, is_cut_off};
use crate::lease::recalls::Recaller;
use crate::schema::keys;
use crate::txn::Transactor;
use firefly_proto::meta as wire;
use firefly_store::{Txn, transact};
use firefly_types::key::VerifiedKey;
use firefly_types::{ClientId, Nanos};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const MAX_CONCURRENT_REVOCATIONS: usize = 64;

pub(crate) struct Fences<'a> {
    pub(crate) txns: &'a Transactor,
    pub(crate) clients: &'a Clients,
    pub(crate) recaller: &'a Recaller,
}

impl Fences<'_> {
    pub(crate) async fn fence(
        &self,
        key: Option<&Arc<VerifiedKey>>,
        head: &[u8],
    ) -> Result<Vec<u8>, MetaError> {
        let wire::FenceAttemptsRequest { caller, attempts, enforce } = decode(head)?;
        need_member(Caller::from_wire(caller, key)?.cred.grant())?;
        let serial = transact(self.txns.kv(), |tx| {
            let next = self.next_serial(tx)?;
            let mut serial = 0;
            for key in attempts.iter().copied().map(keys::attempt_fence) {
                let known = fence_serial(tx, &key)?;
                if known == 0 {
                    tx.put(&key, &next.to_be_bytes());
                    tx.put(&keys::newest_fence(), &next.to_be_bytes());
                }
                serial = serial.max(if known == 0 { next } else { known });
            }
            if enforce && serial > fence_serial(tx, &keys::enforced_fence())? {
                tx.put(&keys::enforced_fence(), &serial.to_be_bytes());
            }
            Ok::<_, MetaError>(serial)
        })
        .await?;
        let behind = self.clients.behind_fence(serial).await?;
        if enforce {
            for batch in behind.chunks(MAX_CONCURRENT_REVOCATIONS) {
                futures::future::try_join_all(batch.iter().map(|(client, at)| self.revoke(*client, *at)))
                    .await?;
            }
        }
        let polling = behind.iter().filter(|(client, _)| self.recaller.is_polling(*client)).count() as u64;
        Ok(wire::FenceAttemptsReply { polling, silent: behind.len() as u64 - polling }.encode_to_vec())
    }

    /// Returns once no storage server accepts the client's session epoch.
    async fn revoke(&self, client: ClientId, last_request: Nanos) -> Result<(), MetaError> {
        if let Some(chunks) = self.txns.chunk_store() {
            let revoked = chunks.fence_client(client).await;
            revoked.map_err(|error| MetaError::Unavailable(format!("cannot fence {client} yet: {error}")))?;
        }
        self.clients.note_revoked(client, last_request);
        Ok(())
    }

    fn next_serial(&self, tx: &mut Txn) -> Result<u64, MetaError> {
        // Clients start at 1. The time keeps the numbers growing after a restore from a backup.
        Ok((fence_serial(tx, &keys::newest_fence())?.max(1) + 1).max(self.txns.clock().tick()))
    }

    /// Accepts any session epoch, because a client asks before it uses a new one.
    pub(crate) async fn check(
        &self,
        key: Option<&Arc<VerifiedKey>>,
        head: &[u8],
    ) -> Result<Vec<u8>, MetaError> {
        let wire::CheckAttemptsRequest { caller, attempts, unflushed } = decode(head)?;
        let caller = Caller::from_wire(caller, key)?;
        // Before the reads, so that a concurrent fence either is in the reply or finds this client.
        self.clients.note_fence(caller.client, self.txns.clock().monotonic(), Some(caller.fence_serial));
        let answer = |tx: &mut Txn| {
            let is_cut_off = is_cut_off(tx, &caller)?;
            // A fence that is enforced against the client must stay so.
            let partial_serial = if is_cut_off { 0 } else { self.postpone(tx, &caller, &unflushed)? };
            let fence_serial = fence_serial(tx, &keys::newest_fence())?;
            let fenced = unhandled(tx, &caller, &attempts)?.into_keys().collect();
            Ok(wire::CheckAttemptsReply { fenced, fence_serial, is_cut_off, partial_serial }.encode_to_vec())
        };
        match unflushed.is_empty() {
            true => answer(&mut self.txns.kv().begin()),
            false => transact(self.txns.kv(), answer).await,
        }
    }

    /// A client confirms fences in the order of their numbers. So that it can confirm all others, this gives the newest
    /// numbers to those that it cannot confirm yet. Returns the number before theirs, or 0 if there are none.
    fn postpone(&self, tx: &mut Txn, caller: &Caller, attempts: &[u64]) -> Result<u64, MetaError> {
        let fences = unhandled(tx, caller, attempts)?;
        let Some(mut first) = fences.values().copied().min() else { return Ok(0) };
        let serials: BTreeSet<u64> = fences.values().copied().collect();
        if !serials.into_iter().eq(first..=fence_serial(tx, &keys::newest_fence())?) {
            first = self.next_serial(tx)?;
            for (serial, attempt) in (first..).zip(fences.into_keys()) {
                tx.put(&keys::attempt_fence(attempt), &serial.to_be_bytes());
                tx.put(&keys::newest_fence(), &serial.to_be_bytes());
            }
        }
        Ok(first - 1)
    }
}

/// The attempts whose fences the caller has not confirmed, with the fences' serial numbers.
fn unhandled(tx: &mut Txn, caller: &Caller, attempts: &[u64]) -> Result<BTreeMap<u64, u64>, MetaError> {
    let mut fences = BTreeMap::new();
    for attempt in attempts {
        let serial = fence_serial(tx, &keys::attempt_fence(*attempt))?;
        fences.extend((serial > caller.fence_serial).then_some((*attempt, serial)));
    }
    Ok(fences)
}
