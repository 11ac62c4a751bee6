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
use firefly_store::transact;
use firefly_types::key::VerifiedKey;
use firefly_types::{ClientId, Nanos};
use prost::Message;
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
            // Clients start at 1. The time keeps the numbers growing after a restore from a backup.
            let next = (fence_serial(tx, &keys::newest_fence())?.max(1) + 1).max(self.txns.clock().tick());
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

    /// Accepts any session epoch, because a client asks before it uses a new one.
    pub(crate) fn check(&self, key: Option<&Arc<VerifiedKey>>, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        let wire::CheckAttemptsRequest { caller, attempts } = decode(head)?;
        let caller = Caller::from_wire(caller, key)?;
        // Before the reads, so that a concurrent fence either is in the reply or finds this client.
        self.clients.note_fence(caller.client, self.txns.clock().monotonic(), Some(caller.fence_serial));
        let tx = &mut self.txns.kv().begin();
        let mut reply = wire::CheckAttemptsReply {
            fenced: Vec::new(),
            fence_serial: fence_serial(tx, &keys::newest_fence())?,
            is_cut_off: is_cut_off(tx, &caller)?,
        };
        for attempt in attempts {
            if fence_serial(tx, &keys::attempt_fence(attempt))? > caller.fence_serial {
                reply.fenced.push(attempt);
            }
        }
        Ok(reply.encode_to_vec())
    }
}
