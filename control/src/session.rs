//! A client's session: its id, and the epoch that every mutating request carries.

use crate::manager::Manager;
use crate::routing::with_retries;
use firefly_proto::mgmtd::{CloseSessionRequest, OpenSessionReply, OpenSessionRequest, RenewSessionRequest};
use firefly_types::{Backoff, ErrorKind, WireError};
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// A session with the cluster.
pub struct Session {
    manager: Arc<dyn Manager>,
    /// The client id.
    pub client_id: u64,
    /// The attempt epoch and job id; zero outside jobs.
    pub attempt: (u32, u64),
    /// The cluster id, as reported by the manager.
    pub cluster_id: String,
    epoch: AtomicU64,
    lease: Duration,
    description: String,
    over: OnceLock<WireError>,
    /// Completes before requests carry a new epoch. A revocation would be void if old writes were resent at once.
    pub epoch_check: OnceLock<Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>>,
}

fn lease(milliseconds: u32) -> Duration {
    Duration::from_millis(u64::from(milliseconds).max(300))
}

async fn open(
    manager: &dyn Manager,
    client_id: u64,
    description: &str,
    (attempt_epoch, job_id): (u32, u64),
) -> Result<OpenSessionReply, WireError> {
    let description = description.to_owned();
    let request = OpenSessionRequest { client_id, description, attempt_epoch, job_id };
    with_retries(|| manager.open_session(request.clone())).await
}

impl Session {
    /// Opens a session. [`Session::keep`] must run from then on.
    pub async fn open(
        manager: Arc<dyn Manager>,
        description: &str,
        attempt: (u32, u64),
    ) -> Result<Arc<Self>, WireError> {
        let reply = open(&*manager, 0, description, attempt).await?;
        Ok(Arc::new(Self {
            manager,
            client_id: reply.client_id,
            attempt,
            cluster_id: reply.cluster_id,
            epoch: AtomicU64::new(reply.session_epoch),
            lease: lease(reply.lease_ms),
            description: description.to_owned(),
            over: OnceLock::new(),
            epoch_check: OnceLock::new(),
        }))
    }

    /// Takes over the session of another process of the same cluster. The time of its last renewal is
    /// unknown, so [`Session::keep`] renews it soon.
    pub fn take_over(&self, client_id: u64, epoch: u64) -> Arc<Self> {
        Arc::new(Self {
            manager: self.manager.clone(),
            client_id,
            attempt: self.attempt,
            cluster_id: self.cluster_id.clone(),
            epoch: AtomicU64::new(epoch),
            lease: lease(0),
            description: self.description.clone(),
            over: OnceLock::new(),
            epoch_check: OnceLock::new(),
        })
    }

    /// The manager that issued the session.
    pub fn manager(&self) -> &dyn Manager {
        &*self.manager
    }

    /// The epoch that requests carry now.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// The error that has ended the session permanently: another process has replaced this one, or the access key has ended.
    pub fn is_over(&self) -> Option<&WireError> {
        self.over.get()
    }

    /// Ends the session permanently, because a server has refused the access key.
    pub fn revoke(&self, error: WireError) {
        if self.over.set(error.clone()).is_ok() {
            tracing::error!(%error, "the cluster has revoked the access of this process");
        }
    }

    /// Renews the session until it ends permanently. `ended` waits until servers reject the given epoch.
    pub async fn keep<F: Future<Output = ()>>(&self, ended: impl Fn(u64) -> F) {
        let (mut lease, mut is_retry) = (self.lease, false);
        loop {
            tokio::select! {
                // At the usual interval, two timeouts would use up the lease.
                () = tokio::time::sleep(if is_retry { Duration::ZERO } else { lease / 3 }) => {}
                // After an expiry, all servers reject this client until it has a new epoch.
                () = ended(self.epoch()) => {}
            }
            let request = RenewSessionRequest {
                client_id: self.client_id,
                session_epoch: self.epoch(),
                probes: Vec::new(),
            };
            let renewed = self.manager.renew_session(request).await;
            is_retry = renewed.as_ref().is_err_and(|error| error.kind == ErrorKind::Timeout);
            match renewed {
                Ok(reply) => lease = self::lease(reply.lease_ms),
                // A stale or unknown session cannot be renewed, so open its next epoch. This also happens
                // every hour.
                Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Stale) => {
                    tracing::debug!(%error, "opening the next session epoch");
                    match open(&*self.manager, self.client_id, &self.description, self.attempt).await {
                        Ok(reply) => {
                            if let Some(check) = self.epoch_check.get() {
                                check().await;
                            }
                            self.epoch.store(reply.session_epoch, Ordering::Release);
                        }
                        Err(error) if error.kind == ErrorKind::PermissionDenied => return self.revoke(error),
                        Err(error) => tracing::warn!(%error, "cannot open a new session; retrying"),
                    }
                }
                Err(error) if error.kind == ErrorKind::PermissionDenied => return self.revoke(error),
                // Any other failure is a manager outage, which the lease outlasts.
                Err(error) => tracing::debug!(%error, "cannot renew the session; retrying"),
            }
            // Pause in any case, so that a table that keeps rejecting this client causes no busy loop.
            tokio::time::sleep(Backoff::CLUSTER.most.min(lease / 3)).await;
        }
    }

    /// Closes the session. Otherwise it expires with its lease.
    pub async fn close(&self) {
        let request =
            CloseSessionRequest { client_id: self.client_id, session_epoch: self.epoch(), revoke: false };
        let mut closed = self.manager.close_session(request).await;
        if closed.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable) {
            // That manager has failed. The retry goes to the new leader.
            closed = self.manager.close_session(request).await;
        }
        if let Err(error) = closed {
            tracing::debug!(%error, "cannot close the session");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::Answer;
    use firefly_proto::mgmtd::{GetRoutingRequest, RenewSessionReply, RoutingTable};
    use std::future::ready;

    /// Grants a lease of an hour. The first renewal times out, and the second ends the session.
    struct SlowManager(AtomicU64);

    impl Manager for SlowManager {
        fn get_routing(&self, _: GetRoutingRequest) -> Answer<'_, RoutingTable> {
            unreachable!()
        }
        fn open_session(&self, _: OpenSessionRequest) -> Answer<'_, OpenSessionReply> {
            Box::pin(ready(Ok(OpenSessionReply { lease_ms: 3_600_000, ..OpenSessionReply::default() })))
        }
        fn renew_session(&self, _: RenewSessionRequest) -> Answer<'_, RenewSessionReply> {
            let is_first = self.0.fetch_add(1, Ordering::Relaxed) == 0;
            let kind = if is_first { ErrorKind::Timeout } else { ErrorKind::PermissionDenied };
            Box::pin(ready(Err(WireError::new(kind, "scripted"))))
        }
        fn close_session(&self, _: CloseSessionRequest) -> Answer<'_, ()> {
            unreachable!()
        }
    }

    #[tokio::test]
    async fn a_renewal_that_times_out_is_retried_before_the_next_is_due() {
        let session = Session::open(Arc::new(SlowManager(AtomicU64::new(0))), "", (0, 0)).await.unwrap();
        let first_renewal = tokio::sync::Notify::new();
        first_renewal.notify_one();
        let kept = session.keep(|_| first_renewal.notified());
        tokio::time::timeout(Duration::from_secs(60), kept).await.unwrap();
    }
}
