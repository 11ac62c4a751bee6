//! Registration of a server, and of its leadership, in etcd.

use crate::outage::OutageLog;
use crate::{EtcdError, Site};
use etcd_client::{Client, Compare, CompareOp, PutOptions, Txn, TxnOp};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Seconds after which an unresponsive server's keys expire. This affects only operators and service
/// discovery.
const LEASE_S: i64 = 10;
/// Intervals between lease renewals, and after a failure.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The value of a server's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// `manager`, `meta` or `scheduler`.
    pub role: String,
    /// Its member id; 1 if the role is not replicated.
    pub member: u64,
    /// Its client address, as `host:port`.
    pub address: String,
    /// Its release of `ff`.
    pub release: String,
    /// The result of applying this server's settings from etcd; empty if there are none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub settings: String,
}

/// Keeps `server` registered until `stop` fires. `leads` tracks its leadership, and `settings` the result of
/// applying its settings.
pub async fn announce(
    site: Site,
    mut server: Server,
    mut leads: watch::Receiver<bool>,
    mut settings: watch::Receiver<String>,
    stop: CancellationToken,
) {
    let (mut lease, mut outage) = (None, OutageLog::default());
    loop {
        server.settings = settings.borrow_and_update().clone();
        let is_leader = *leads.borrow_and_update();
        let registered = tokio::select! {
            registered = register(&site, &server, is_leader, &mut lease) => registered,
            () = stop.cancelled() => break,
        };
        let pause = if registered.is_ok() { RENEW_INTERVAL } else { RETRY_INTERVAL };
        outage.note(&server.role, registered.err());
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Ok(()) = leads.changed() => {}
            Ok(()) = settings.changed() => {}
            () = stop.cancelled() => break,
        }
    }
    if let Some(lease) = lease {
        // If the process exits first, the lease expires by itself.
        let _ = site.call(|mut etcd| async move { etcd.lease_revoke(lease).await }).await;
    }
}

/// Renews the lease, which is kept across errors, and repairs the server's keys.
async fn register(
    site: &Site,
    server: &Server,
    leads: bool,
    lease: &mut Option<i64>,
) -> Result<(), EtcdError> {
    let renewed = match *lease {
        Some(id) => renew(site, id).await?.then_some(id),
        None => None,
    };
    let lease_id = match renewed {
        Some(id) => id,
        // There is no lease yet, or etcd has lost it, or it expired while this process was stalled.
        None => site.call(|mut etcd| async move { etcd.lease_grant(LEASE_S, None).await }).await?.id(),
    };
    *lease = Some(lease_id);
    let value = serde_json::to_string(server).map_err(|error| EtcdError::Settings(error.to_string()))?;
    ensure_key(site, &format!("{}{}", site.servers(&server.role), server.member), &value, lease_id).await?;
    let leader = site.leader(&server.role);
    if leads {
        return ensure_key(site, &leader, &value, lease_id).await;
    }
    if get(site, &leader).await?.is_some_and(|(_, of)| of == lease_id) {
        // The new leader may have replaced the key meanwhile.
        let is_ours = Compare::lease(leader.as_str(), CompareOp::Equal, lease_id);
        let resign = Txn::new().when([is_ours]).and_then([TxnOp::delete(leader, None)]);
        site.call(|mut etcd| {
            let resign = resign.clone();
            async move { etcd.txn(resign).await }
        })
        .await?;
    }
    Ok(())
}

/// Returns false if the lease has expired.
async fn renew(site: &Site, lease: i64) -> Result<bool, EtcdError> {
    let renew = |mut etcd: Client| async move {
        match etcd.lease_keep_alive(lease).await {
            Ok(_) => Ok(true),
            Err(etcd_client::Error::LeaseKeepAliveError(_)) => Ok(false),
            Err(error) => Err(error),
        }
    };
    site.call(renew).await
}

/// The value of a key, and its lease.
async fn get(site: &Site, key: &str) -> Result<Option<(Vec<u8>, i64)>, EtcdError> {
    let found = site.call(|mut etcd| async move { etcd.get(key, None).await }).await?;
    Ok(found.kvs().first().map(|kv| (kv.value().to_vec(), kv.lease())))
}

/// Writes a key unless it already has this value and lease. Reading first works even when etcd is out of
/// space.
async fn ensure_key(site: &Site, key: &str, value: &str, lease: i64) -> Result<(), EtcdError> {
    if get(site, key).await?.is_some_and(|stored| stored == (value.into(), lease)) {
        return Ok(());
    }
    let put = |mut etcd: Client| async move {
        etcd.put(key, value, Some(PutOptions::new().with_lease(lease))).await
    };
    site.call(put).await.map(drop)
}
