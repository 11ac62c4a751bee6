//! Clients that may have leases on inodes, as the store remembers them. A server that takes over asks these what its
//! predecessor let them believe, and a change need not wait for anybody else.

use crate::error::MetaError;
use crate::meta::Meta;
use crate::op::PAGE;
use crate::schema::keys;
use firefly_proto::meta as wire;
use firefly_store::{Kv, transact};
use firefly_types::{ClientId, lock};
use std::collections::HashSet;
use std::sync::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard};

/// What the store says.
pub(crate) struct Present {
    known: Mutex<HashSet<ClientId>>,
    /// Held for writing by who removes clients from the list: no client begins to have leases meanwhile.
    removing: RwLock<()>,
}

impl Present {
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
    /// Has the store remember the client, which may get leases as long as the guard is held or it is present.
    async fn remember(&self, client: ClientId) -> Result<RwLockReadGuard<'_, ()>, MetaError> {
        let guard = self.present.removing.read().await;
        if !lock(&self.present.known).contains(&client) {
            transact(self.kv.as_ref(), |tx| {
                tx.put(&keys::present(client), &[]);
                Ok::<_, MetaError>(())
            })
            .await?;
            lock(&self.present.known).insert(client);
        }
        Ok(guard)
    }

    /// A client's poll: says that it is there, and returns what it is asked to do.
    pub(crate) async fn watch(
        &self,
        client: ClientId,
        poll: &wire::WatchRequest,
    ) -> Result<wire::WatchReply, MetaError> {
        let remembered = self.remember(client).await?;
        self.presence.poll(client, poll);
        drop(remembered);
        let recalls = self.presence.recalls(client, poll).await;
        Ok(wire::WatchReply {
            small_bytes: self.small_bytes(),
            has_quotas: !self.quotas.is_empty(),
            space: self.space.grant(client, poll.is_writing),
            is_store_low: !self.kv.has_plenty(),
            ..recalls
        })
    }

    /// Has the store forget clients that have no leases any more.
    pub(crate) async fn forget_absent(&self) -> Result<(), MetaError> {
        self.drop_reservations_of_silent_clients();
        self.forget(|client| self.presence.is_absent(client)).await
    }

    /// Has the store forget clients.
    pub(crate) async fn forget(&self, is_gone: impl Fn(ClientId) -> bool) -> Result<(), MetaError> {
        let all = |known: &HashSet<ClientId>| -> Vec<ClientId> {
            known.iter().copied().filter(|client| is_gone(*client)).take(PAGE).collect()
        };
        if all(&lock(&self.present.known)).is_empty() {
            return Ok(());
        }
        let _alone = self.present.removing.write().await;
        let gone = all(&lock(&self.present.known));
        transact(self.kv.as_ref(), |tx| {
            gone.iter().for_each(|client| tx.delete(&keys::present(*client)));
            Ok::<_, MetaError>(())
        })
        .await?;
        lock(&self.present.known).retain(|client| !gone.contains(client));
        Ok(())
    }
}
