//! The stored list of clients that may hold leases. After a failover, the new leader asks these clients for
//! their leases, and changes need not wait for any other client.

use crate::error::MetaError;
use crate::scan::{PAGE, Scan};
use crate::schema::keys;
use firefly_store::{Kv, transact};
use firefly_types::{ClientId, lock};
use std::collections::HashSet;
use std::sync::Mutex;
use tokio::sync::RwLock;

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
        let mut scan = Scan::new(keys::presents());
        while let Some(page) = scan.next_page_in(&tx)? {
            for (key, _) in &page {
                known.insert(keys::client_id(key)?);
            }
        }
        Ok(Self { known: Mutex::new(known), removing: RwLock::default() })
    }

    pub(crate) fn known(&self) -> HashSet<ClientId> {
        lock(&self.known).clone()
    }

    /// Adds the client to the stored list, and calls `activate` while it cannot be removed. A known client waits for no
    /// commit.
    pub(crate) async fn remember(
        &self,
        kv: &dyn Kv,
        client: ClientId,
        activate: impl FnOnce(),
    ) -> Result<(), MetaError> {
        if let Some(_known) = Some(lock(&self.known)).filter(|known| known.contains(&client)) {
            activate();
            return Ok(());
        }
        let _guard = self.removing.read().await;
        transact(kv, |tx| {
            tx.put(&keys::present(client), &[]);
            Ok::<_, MetaError>(())
        })
        .await?;
        lock(&self.known).insert(client);
        activate();
        Ok(())
    }

    /// Removes clients from the stored list.
    pub(crate) async fn forget(
        &self,
        kv: &dyn Kv,
        is_gone: impl Fn(ClientId) -> bool,
    ) -> Result<(), MetaError> {
        if !lock(&self.known).iter().any(|client| is_gone(*client)) {
            return Ok(());
        }
        let _guard = self.removing.write().await;
        // First in memory, so that a client that returns meanwhile is stored again.
        let gone: Vec<_> = lock(&self.known).extract_if(|client| is_gone(*client)).take(PAGE).collect();
        transact(kv, |tx| {
            gone.iter().for_each(|client| tx.delete(&keys::present(*client)));
            Ok::<_, MetaError>(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn only_a_new_client_waits_for_the_removal_of_another() {
        let kv = firefly_store::MemKv::new();
        let holders = LeaseHolders::load(&kv).unwrap();
        holders.remember(&kv, ClientId(1), || ()).await.unwrap();
        let _removal = holders.removing.write().await;
        let waits = |id| holders.remember(&kv, ClientId(id), || ()).now_or_never().is_none();
        assert_eq!([1, 2].map(waits), [false, true]);
    }
}
