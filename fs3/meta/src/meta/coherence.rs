//! Requests about a client's grants: polls, acknowledgements of recalls, preallocated ids, reservations and holds.

use super::Meta;
use crate::access::{self, is_restricted};
use crate::caller::Caller;
use crate::door::Caching;
use crate::error::MetaError;
use crate::gate;
use crate::lease::holds::Holder;
use crate::schema::keys;
use firefly_proto::meta as wire;
use firefly_types::key::Permit;
use firefly_types::{ClientId, InodeId};
use prost::Message;

impl Meta {
    /// Handles a cache coherence request.
    pub(super) async fn caching(&self, caller: &Caller, caching: &Caching) -> Result<Vec<u8>, MetaError> {
        gate::pass(&mut self.kv.begin(), caller, false)?;
        self.clients.note_fence(caller.client, self.clock.monotonic(), Some(caller.fence_serial));
        Ok(match caching {
            Caching::Watch(poll) if poll.leaving => {
                self.recaller.leave(caller.client);
                self.reconnects.leave(caller.client);
                self.reservations.release(caller.client);
                // Otherwise the next leader would wait until the client's leases expire.
                self.lease_holders.forget(self.kv(), |client| client == caller.client).await?;
                self.clients.leave(caller.client, caller.epoch).await?;
                wire::WatchReply::default().encode_to_vec()
            }
            Caching::Watch(poll) => {
                let mut reply = self.watch(caller.client, poll).await?;
                if caller.fence_serial > 0 {
                    reply.fence_serial = gate::fence_serial(&mut self.kv.begin(), &keys::newest_fence())?;
                }
                reply.encode_to_vec()
            }
            Caching::Recalled { ids, open } => {
                self.note_brief_opens(caller, open).await?;
                self.readers.opened_under_lease(caller.client, open, self.clock.monotonic());
                self.recaller.recalled(caller.client, ids);
                wire::RecalledReply {}.encode_to_vec()
            }
            Caching::Numbers => {
                let (inode_id, session, count) = self.ids.give(self.kv()).await?;
                let ticket = caller.cred.key.as_ref().map(|key| wire::NumbersTicket {
                    first: inode_id,
                    ticket: key.ticket(Permit::Create(InodeId(inode_id))),
                });
                wire::NumbersReply { count, inode_id, session, ticket }.encode_to_vec()
            }
            Caching::Reserve(request) => {
                self.reservations.reserve(caller.client, request).await?.encode_to_vec()
            }
            Caching::PendingFree => {
                let is_pending = self.space.has_pending_free(self.kv(), self.txns.clock())?;
                wire::PendingFreeReply { is_pending }.encode_to_vec()
            }
            Caching::Hold { inode, serial } => {
                let inode = self.data.hold(*inode, Holder { client: caller.client, serial: *serial }).await?;
                let inode = self.txns.inspect(caller, |op| Ok(op.show(&inode))).await?;
                wire::InodeReply { inode: Some(inode) }.encode_to_vec()
            }
        })
    }

    /// Handles a client's poll: records that it is alive, and returns its recalls.
    async fn watch(
        &self,
        client: ClientId,
        poll: &wire::WatchRequest,
    ) -> Result<wire::WatchReply, MetaError> {
        self.lease_holders.remember(self.kv(), client, || self.recaller.poll(client, poll)).await?;
        self.reconnects.poll(client, self.clock.monotonic());
        self.quotas.end_discounts(client).await;
        let recalls = self.recaller.recalls(client, poll).await;
        // The poll was held, and only the current leader may renew leases.
        self.kv.assured().await?;
        Ok(wire::WatchReply {
            small_bytes: self.inline_budget.file_limit(self.kv()),
            has_quotas: !self.quotas.is_empty(),
            space: self.space.grant(client, poll.is_writing),
            is_store_low: !self.kv.has_plenty(),
            ..recalls
        })
    }

    /// Records files that a client with a restricted key has open without a session.
    pub(super) async fn note_brief_opens(&self, caller: &Caller, ids: &[u64]) -> Result<(), MetaError> {
        if !caller.cred.grant().is_some_and(is_restricted) {
            return Ok(());
        }
        self.txns.inspect(caller, |op| access::note_brief_opens(op, ids)).await
    }
}
