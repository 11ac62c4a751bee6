//! The migration of older cluster formats to the one that all other code knows.
//!
//! | Format | Release | Addition |
//! | --- | --- | --- |
//! | 1 | 0.1.0 | |
//! | 3 | 0.2.0 | Locks, leases, inline data, clones, erasure coding, quotas, the trash and a replicated control plane |
//! | 4 | 0.3.0 | The records that detect lost data, batched changes and access keys |
//! | 5 | 0.4.0 | Snapshots, the machine registry, and one specification for a job array |
//!
//! Each format only adds records, so the migration changes one number in one transaction. That is also all that
//! `ff upgrade finish` did up to 0.5.0. Servers of 0.5.0 therefore follow the change while they run, and a rollback to
//! 0.5.0 stays possible. Older servers must be stopped first.

use crate::{MgmtdError, persist};
use firefly_control::{Link, Manager};
use firefly_net::{CallError, Client, HandshakeError, Identity};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{AdministerRequest, FinishUpgrade, GetRoutingRequest};
use firefly_store::Kv;
use firefly_types::protocol;
use fs3_core::format;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::timeout;

/// A server that has not answered by then counts as stopped. The manager refuses its heartbeats if it is too old.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Raises the format in the manager's store, before the manager serves. It refuses while a server runs that is too old,
/// because the change would stop that server for good.
pub(crate) async fn raise_stored(kv: &dyn Kv, identity: &Identity) -> Result<(), MgmtdError> {
    let mut txn = kv.begin();
    let stored = persist::stored_format(&mut txn, identity.cluster)?;
    let Some(stored) = stored.filter(|stored| format::is_outdated(*stored)) else { return Ok(()) };
    let nodes = persist::load(&mut txn)?.nodes;
    let client = &Client::new(identity.clone());
    let probes = nodes.iter().filter(|(_, node)| !node.address.is_empty()).map(|(id, node)| async move {
        is_too_old(client, &node.address).await.then(|| format!("{id} at {}", node.address))
    });
    if let Some(server) = join_all(probes).await.into_iter().flatten().next() {
        return Err(MgmtdError::Mismatch(format!(
            "cannot raise the cluster format from {stored} to {} unless the whole cluster is stopped: {}",
            format::NEWEST,
            protocol::refusal(server)
        )));
    }
    persist::set_format(&mut txn, format::NEWEST)?;
    txn.commit().await?;
    tracing::info!("raised the cluster format from {stored} to {}", format::NEWEST);
    Ok(())
}

async fn is_too_old(client: &Client, address: &str) -> bool {
    matches!(
        timeout(PROBE_TIMEOUT, client.info(address, PROBE_TIMEOUT)).await,
        Ok(Err(CallError::Refused {
            reason: HandshakeError::Version { server_max: ..protocol::OLDEST, .. },
            ..
        }))
    )
}

/// The reason why a running manager is not known to have the current format.
#[derive(Debug, thiserror::Error)]
pub enum RaiseError {
    /// It has not reported its format.
    #[error("the manager is unreachable")]
    Unreachable,
    /// It has reported an older format, and has not raised it.
    #[error("the cluster has format {0}, and its manager has not raised it: {1}")]
    Refused(u32, String),
}

/// Raises the format under a manager of 0.5.0, which may still lead when the first upgraded server starts. That manager
/// checks by itself that all running servers know the format.
pub async fn raise_running(manager: &Link) -> Result<(), RaiseError> {
    let table = manager.get_routing(GetRoutingRequest::default()).await;
    let reported = table.map_err(|_| RaiseError::Unreachable)?.format_version;
    if !format::is_outdated(reported) {
        return Ok(());
    }
    let request = AdministerRequest { order: Some(Order::FinishUpgrade(FinishUpgrade {})) };
    match timeout(ORDER_TIMEOUT, manager.operator().administer(request)).await {
        Ok(Ok(_)) => {
            tracing::info!("raised the cluster format from {reported} to {}", format::NEWEST);
            Ok(())
        }
        Ok(Err(status)) => Err(RaiseError::Refused(reported, status.message().to_owned())),
        Err(_) => Err(RaiseError::Refused(reported, "it has not responded".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_tests::Bench;
    use crate::{ManagerState, Tables, Write, bootstrap};
    use firefly_store::MemKv;
    use firefly_types::{ClusterId, ClusterSecret, Nanos, NodeId};
    use std::io::{Read, Write as _};
    use std::net::TcpListener;

    fn identity() -> Identity {
        Identity { cluster: ClusterId(1), secret: ClusterSecret::from_bytes([1; 32]), name: "manager".into() }
    }

    async fn load(kv: &MemKv) -> Result<Tables, MgmtdError> {
        let settings = Bench::new().settings;
        persist::load_or_create(kv, ClusterId(1), &settings, || bootstrap::first_tables(&settings)).await
    }

    /// A store with this format, whose node 3 has last answered at `address`.
    async fn store(format: u32, address: &str) -> (MemKv, Tables) {
        let kv = MemKv::new();
        let mut tables = load(&kv).await.unwrap();
        tables.nodes.get_mut(&NodeId(3)).unwrap().address = address.into();
        let state = ManagerState::new(Bench::new().settings, tables.clone(), Nanos(1));
        let mut txn = kv.begin();
        persist::write(&state, &[Write::Node(NodeId(3))], &mut txn).unwrap();
        persist::set_format(&mut txn, format).unwrap();
        txn.commit().await.unwrap();
        tables.routing_version.0 += 1;
        (kv, tables)
    }

    /// Starts a server that refuses one handshake, and speaks the protocol versions 1 to `newest`.
    fn server(newest: u16) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let status: u16 = if newest < protocol::OLDEST { 1 } else { 5 };
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut hello = [0; 64];
            stream.read_exact(&mut hello).unwrap();
            let fields = [status, 1, newest, 0].map(u16::to_le_bytes).concat();
            stream.write_all(&[&hello[..8], &fields, &[0; 32]].concat()).unwrap();
        });
        address
    }

    #[tokio::test]
    async fn each_older_format_is_raised_once_and_nothing_else_changes() {
        for format in [1, 3, 4] {
            let (kv, mut tables) = store(format, &server(protocol::OLDEST)).await;
            assert!(load(&kv).await.is_err(), "only the migration reads format {format}");
            tables.routing_version.0 += 1;
            for _ in 0..2 {
                raise_stored(&kv, &identity()).await.unwrap();
                assert_eq!(load(&kv).await.unwrap(), tables);
            }
        }
    }

    #[tokio::test]
    async fn the_format_stays_while_an_old_server_runs() {
        let (kv, _) = store(4, &server(protocol::OLDEST - 1)).await;
        let error = raise_stored(&kv, &identity()).await.unwrap_err().to_string();
        assert!(error.contains("cluster is stopped") && error.contains("n3 at 127.0.0.1"), "{error}");
        assert_eq!(persist::stored_format(&mut kv.begin(), ClusterId(1)).unwrap(), Some(4));
        // The server has stopped after its one connection.
        raise_stored(&kv, &identity()).await.unwrap();
        load(&kv).await.unwrap();
    }

    #[tokio::test]
    async fn a_newer_format_and_another_cluster_are_left_alone() {
        let (kv, _) = store(format::NEWEST + 1, "").await;
        raise_stored(&kv, &identity()).await.unwrap();
        assert!(load(&kv).await.unwrap_err().to_string().contains("start the newer release"));
        let (kv, _) = store(4, "").await;
        raise_stored(&kv, &Identity { cluster: ClusterId(2), ..identity() }).await.unwrap();
        assert_eq!(persist::stored_format(&mut kv.begin(), ClusterId(1)).unwrap(), Some(4));
    }
}
