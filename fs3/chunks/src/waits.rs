//! A client's deadline for an unavailable cluster, and the calls that are waiting for it.

use firefly_types::{Backoff, lock};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long commands, libraries and servers retry a call.
pub const DEFAULT_TIMEOUT: Duration = Backoff::CLUSTER.total;

/// A shorter wait is an ordinary failover, which is not logged.
const MIN_LOGGED_WAIT: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The call that has waited longest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The time since its first attempt.
    pub duration: Duration,
    /// The operation and its last failure.
    pub reason: String,
}

/// A call's first attempt, and a serial number.
pub(crate) type WaitId = (Instant, u64);

#[derive(Debug, Default)]
pub struct Waits(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    timeout: Option<Duration>,
    reasons: BTreeMap<WaitId, String>,
    serial: u64,
    logged: Option<Instant>,
}

impl Waits {
    pub fn timeout(&self) -> Duration {
        lock(&self.0).timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    pub fn set_timeout(&self, timeout: Duration) {
        lock(&self.0).timeout = Some(timeout);
    }

    pub fn longest(&self) -> Option<Wait> {
        let state = lock(&self.0);
        let ((start, _), reason) = state.reasons.first_key_value()?;
        Some(Wait { duration: start.elapsed(), reason: reason.clone() })
    }

    /// Records a failed attempt. `id` is the result for the call's previous one.
    pub(crate) fn record(&self, id: Option<WaitId>, start: Instant, reason: String) -> WaitId {
        let mut state = lock(&self.0);
        // With the default timeout, the caller soon has an error to report.
        if state.timeout.is_some()
            && start.elapsed() >= MIN_LOGGED_WAIT
            && state.logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL)
        {
            state.logged = Some(Instant::now());
            tracing::warn!(seconds = start.elapsed().as_secs(), "waiting for the cluster: {reason}");
        }
        state.serial += 1;
        let id = id.unwrap_or((start, state.serial));
        state.reasons.insert(id, reason);
        id
    }

    pub(crate) fn end(&self, id: WaitId) {
        let mut state = lock(&self.0);
        state.reasons.remove(&id);
        if state.reasons.is_empty() && state.logged.take().is_some() {
            tracing::info!("no call is waiting for the cluster any more");
        }
    }
}
