//! The verdict of `ff status`, for users and the web UI. They cannot ask the other servers themselves.

use crate::convert::status;
use firefly_proto::scheduler::GetHealthReply;
use firefly_types::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The age at which a verdict is renewed, if somebody asks for it.
pub const HEALTH_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a verdict of at most the given age without waiting, or `None` while the cluster is being checked.
#[derive(Clone)]
pub struct HealthSource(pub Arc<dyn Fn(Duration) -> Option<GetHealthReply> + Send + Sync>);

impl std::fmt::Debug for HealthSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HealthSource")
    }
}

/// Waits for a current verdict. Each check has its own timeout.
pub(crate) async fn current(source: Option<&HealthSource>) -> Result<GetHealthReply, Status> {
    let source =
        source.ok_or_else(|| status(ErrorKind::Unsupported, "this scheduler runs no health checks"))?;
    loop {
        match source.0(HEALTH_REFRESH_INTERVAL) {
            Some(verdict) => return Ok(verdict),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
