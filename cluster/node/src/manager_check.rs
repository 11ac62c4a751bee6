//! The check that a server's manager is of the same cluster, and has the cluster format that the server writes.

use anyhow::{Result, bail};
use firefly_control::{Link, Manager};
use firefly_proto::mgmtd::{CloseSessionRequest, OpenSessionRequest};
use firefly_types::{ClusterId, ClusterSecret, ErrorKind};
use fs3_mgmtd::migrate::{RaiseError, raise_running};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct ManagerCheck {
    pub(crate) addresses: String,
    pub(crate) cluster: ClusterId,
    pub(crate) secret: ClusterSecret,
}

impl ManagerCheck {
    /// Returns whether the manager has passed. It waits only for a manager that reports an older format, because servers
    /// may start in any order.
    pub(crate) async fn before_start(&self) -> Result<bool> {
        let mut is_outdated = false;
        loop {
            match self.ask().await? {
                Ok(()) => return Ok(true),
                Err(RaiseError::Unreachable) if !is_outdated => return Ok(false),
                // A new leader also refuses until it has heard from each server, or has declared it dead.
                Err(error) => tracing::warn!("cannot start the server yet: {error}"),
            }
            is_outdated = true;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Checks a manager that was unreachable at the start. An error ends the process, and otherwise this ends with `stop`.
    pub(crate) async fn after_start(self, stop: CancellationToken) -> Result<()> {
        let check = async {
            loop {
                match self.ask().await? {
                    Ok(()) => return std::future::pending().await,
                    Err(RaiseError::Unreachable) => sleep(RETRY_INTERVAL).await,
                    Err(error) => bail!("cannot continue to serve: {error}"),
                }
            }
        };
        stop.run_until_cancelled(check).await.unwrap_or(Ok(()))
    }

    /// A manager of another cluster is an error, because the server's data would be written under the wrong identity.
    async fn ask(&self) -> Result<Result<(), RaiseError>> {
        let Self { addresses, cluster, secret } = self;
        let identify = async {
            let manager = Link::connect(addresses, secret, false).await.ok()?.ok()?;
            let description = "cluster ID check at server startup".to_owned();
            let session =
                manager.open_session(OpenSessionRequest { description, ..Default::default() }).await;
            if let Ok(session) = &session {
                let (client_id, session_epoch) = (session.client_id, session.session_epoch);
                // It expires by itself otherwise.
                let _ = manager
                    .close_session(CloseSessionRequest { client_id, session_epoch, revoke: false })
                    .await;
            }
            Some((manager, session.map(|session| session.cluster_id)))
        };
        match timeout(ANSWER_TIMEOUT, identify).await.ok().flatten() {
            Some((manager, Ok(theirs))) if theirs == cluster.to_string() => Ok(raise_running(&manager).await),
            Some((_, Ok(theirs))) => bail!(
                "`cluster_id` is {cluster}, but the manager at {addresses} belongs to cluster {theirs}: correct \
                 `cluster_id` or `manager` in the configuration"
            ),
            Some((_, Err(error))) if error.kind == ErrorKind::Unsupported => {
                bail!("cannot use the manager: {}", error.message)
            }
            _ => Ok(Err(RaiseError::Unreachable)),
        }
    }
}
