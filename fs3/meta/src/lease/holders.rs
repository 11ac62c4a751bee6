//! The stored list of clients that may hold leases. After a failover, the new leader asks these clients for
//! their leases, and changes need not wait for any other client.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::PAGE;
use crate::schema::keys;
use firefly_proto::meta as wire;
use firefly_store::{Kv, transact};
use firefly_types::{ClientId, lock};
use fs3_core::format;
use std::collections::HashSet;
use std::sync::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard};

/// An in-memory copy of the stored list.
pub(crate) struct LeaseHolders {
    known: Mutex<HashSet<ClientId>>,
    /// Locked for writing while clients are removed from the list, so that no client gets its first lease
    /// meanwhile.
    removing: RwLock<()>,
}

impl LeaseHolders {
    pub(crate) fn load(kv: &dyn Kv) -> Result<Self, MetaError> {
        let (tx, mut known) = (kv.begin(), HashSet::new());
        let (mut from, to) = keys::presents();
        loop {
            let page = tx.snapshot_range(&from, &to, PAGE)?;
            let Some((last, _)) = page.last() else { break };
            from = keys::after(last);
            for (key, _) in &page {
                known.insert(keys::client_id(key)?);
            }
        }
        Ok(Self { known: Mutex::new(known), removing: RwLock::default() })
    }

    pub(crate) fn known(&self) -> HashSet<ClientId> {
        lock(&self.known).clone()
    }
}

impl Meta {
    /// Adds the client to the stored list. It can get leases while the guard is held or while it is live.
    async fn remember(&self, client: ClientId) -> Result<RwLockReadGuard<'_, ()>, MetaError> {
        let guard = self.lease_holders.removing.read().await;
        if !lock(&self.lease_holders.known).contains(&client) {
            transact(self.kv.as_ref(), |tx| {
                tx.put(&keys::present(client), &[]);
                Ok::<_, MetaError>(())
            })
            .await?;
            lock(&self.lease_holders.known).insert(client);
        }
        Ok(guard)
    }

    /// Handles a client's poll: records that it is alive, and returns its recalls.
    pub(crate) async fn watch(
        &self,
        client: ClientId,
        poll: &wire::WatchRequest,
    ) -> Result<wire::WatchReply, MetaError> {
        let remembered = self.remember(client).await?;
        self.recaller.poll(client, poll);
        drop(remembered);
        let recalls = self.recaller.recalls(client, poll).await;
        // The poll was held, and only the current leader may renew leases.
        self.kv.assured().await?;
        Ok(wire::WatchReply {
            has_batches: self.has_format(format::NEWEST),
            small_bytes: self.small_bytes(),
            has_quotas: !self.quotas.is_empty(),
            space: self.space.grant(client, poll.is_writing),
            is_store_low: !self.kv.has_plenty(),
            ..recalls
        })
    }

    /// Removes clients without leases from the stored list.
    pub(crate) async fn forget_absent(&self) -> Result<(), MetaError> {
        self.drop_reservations_of_silent_clients();
        self.forget(|client| self.recaller.is_absent(client)).await
    }

    /// Removes clients from the stored list.
    pub(crate) async fn forget(&self, is_gone: impl Fn(ClientId) -> bool) -> Result<(), MetaError> {
        let all = |known: &HashSet<ClientId>| -> Vec<ClientId> {
            known.iter().copied().filter(|client| is_gone(*client)).take(PAGE).collect()
        };
        if all(&lock(&self.lease_holders.known)).is_empty() {
            return Ok(());
        }
        let _guard = self.lease_holders.removing.write().await;
        let gone = all(&lock(&self.lease_holders.known));
        transact(self.kv.as_ref(), |tx| {
            gone.iter().for_each(|client| tx.delete(&keys::present(*client)));
            Ok::<_, MetaError>(())
        })
        .await?;
        lock(&self.lease_holders.known).retain(|client| !gone.contains(client));
        Ok(())
    }
}
