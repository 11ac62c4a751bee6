//! A client's session: its number, and the epoch that every request to change data carries.

use crate::manager::Manager;
use crate::routing::patiently;
use firefly_proto::mgmtd::{CloseSessionRequest, OpenSessionReply, OpenSessionRequest, RenewSessionRequest};
use firefly_types::{Backoff, ErrorKind, WireError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Our session with the cluster.
pub struct Session {
    manager: Arc<dyn Manager>,
    /// Number of the client.
    pub client_id: u64,
    /// Attempt epoch and job that it belongs to; zero outside jobs.
    pub attempt: (u32, u64),
    /// The cluster's identity, as its manager says.
    pub cluster_id: String,
    epoch: AtomicU64,
    lease: Duration,
    description: String,
    over: OnceLock<WireError>,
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
    patiently(|| manager.open_session(request.clone())).await
}

impl Session {
    /// Opens one. [`Session::keep`] has to run from then on.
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
        }))
    }

    /// The session of another process of the same cluster, for this one to go on with. Nobody knows when it was renewed last, so
    /// [`Session::keep`] does that soon.
    pub fn of_other(&self, client_id: u64, epoch: u64) -> Arc<Self> {
        Arc::new(Self {
            manager: self.manager.clone(),
            client_id,
            attempt: self.attempt,
            cluster_id: self.cluster_id.clone(),
            epoch: AtomicU64::new(epoch),
            lease: lease(0),
            description: self.description.clone(),
            over: OnceLock::new(),
        })
    }

    /// Who gave it.
    pub fn manager(&self) -> &dyn Manager {
        &*self.manager
    }

    /// The epoch that requests carry now.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Why there will be no further session, if so: somebody else has taken the place of this process.
    pub fn is_over(&self) -> Option<&WireError> {
        self.over.get()
    }

    /// Renews the session until there can be none any more. `ended` waits until servers refuse an epoch of ours.
    pub async fn keep<F: Future<Output = ()>>(&self, ended: impl Fn(u64) -> F) {
        let mut lease = self.lease;
        loop {
            tokio::select! {
                () = tokio::time::sleep(lease / 3) => {}
                // Who was silent for too long is refused by all servers until then.
                () = ended(self.epoch()) => {}
            }
            let request = RenewSessionRequest { client_id: self.client_id, session_epoch: self.epoch() };
            match self.manager.renew_session(request).await {
                Ok(reply) => lease = self::lease(reply.lease_ms),
                // A stale or unknown session is not coming back: open the next epoch of it. That happens every hour, too.
                Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Stale) => {
                    tracing::debug!(%error, "opening the next session epoch");
                    match open(&*self.manager, self.client_id, &self.description, self.attempt).await {
                        Ok(reply) => self.epoch.store(reply.session_epoch, Ordering::Release),
                        Err(error) if error.kind == ErrorKind::PermissionDenied => {
                            tracing::error!(%error, "the manager has revoked the access of this process");
                            let _ = self.over.set(error);
                            return;
                        }
                        Err(error) => tracing::warn!(%error, "cannot open a new session; retrying"),
                    }
                }
                // Any other failure is the manager's absence, which the lease outlasts.
                Err(error) => tracing::debug!(%error, "cannot renew the session; retrying"),
            }
            // Whatever the table says about us, the manager is not asked without a pause.
            tokio::time::sleep(Backoff::CLUSTER.most.min(lease / 3)).await;
        }
    }

    /// Ends it. One that is not closed ends with its lease.
    pub async fn close(&self) {
        let request = CloseSessionRequest { client_id: self.client_id, session_epoch: self.epoch() };
        let mut closed = self.manager.close_session(request).await;
        if closed.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable) {
            // That manager is lost; whoever leads now is asked next.
            closed = self.manager.close_session(request).await;
        }
        if let Err(error) = closed {
            tracing::debug!(%error, "cannot close the session");
        }
    }
}
