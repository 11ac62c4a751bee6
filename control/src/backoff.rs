//! Backoff for a loop that retries forever. It logs the start and the end of an outage, and its latest cause
//! at intervals.

use firefly_types::{Backoff, WireError};
use std::time::{Duration, Instant};

/// The first error of an outage is often not the one that makes it last.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct OutageBackoff {
    since: Option<Instant>,
    last_logged: Option<Instant>,
    tries: u32,
}

impl OutageBackoff {
    /// Records a failure. Returns the time to wait.
    pub(crate) fn failed(&mut self, wanted: &'static str, error: &WireError) -> Duration {
        if self.tries == 0 {
            tracing::warn!(wanted, %error, "a request to the manager failed; retrying");
            self.since = Some(Instant::now());
            self.last_logged = self.since;
        } else if self.last_logged.is_some_and(|last| last.elapsed() >= LOG_INTERVAL) {
            let (seconds, tries) = (self.since.map_or(0, |since| since.elapsed().as_secs()), self.tries);
            tracing::warn!(wanted, %error, seconds, tries, "requests to the manager are still failing; retrying");
            self.last_logged = Some(Instant::now());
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
