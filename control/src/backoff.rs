//! Backoff for a loop that retries forever. It logs once at the start of an outage and once at its end.

use firefly_types::{Backoff, WireError};
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct OutageBackoff {
    since: Option<Instant>,
    tries: u32,
}

impl OutageBackoff {
    /// Records a failure. Returns the time to wait.
    pub(crate) fn failed(&mut self, wanted: &'static str, error: &WireError) -> Duration {
        if self.tries == 0 {
            tracing::warn!(wanted, %error, "a request to the manager failed; retrying");
            self.since = Some(Instant::now());
        }
        self.tries = self.tries.saturating_add(1);
        Backoff::CLUSTER.delay(self.tries, Duration::ZERO, rand::random()).unwrap_or(Backoff::CLUSTER.most)
    }

    /// Records a success.
    pub(crate) fn succeeded(&mut self, wanted: &'static str) {
        if let Some(since) = self.since.take() {
            tracing::info!(wanted, after = ?since.elapsed(), "the manager is responding again");
        }
        self.tries = 0;
    }
}
