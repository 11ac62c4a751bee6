//! A loop that never gives up on its server: waits longer from try to try, and says once that the server is away and
//! once that it is back.

use firefly_types::{Backoff, WireError};
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct Trouble {
    since: Option<Instant>,
    tries: u32,
}

impl Trouble {
    /// It did not work; returns how long to wait.
    pub(crate) fn again(&mut self, wanted: &'static str, error: &WireError) -> Duration {
        if self.tries == 0 {
            tracing::warn!(wanted, %error, "a request to the manager failed; retrying");
            self.since = Some(Instant::now());
        }
        self.tries = self.tries.saturating_add(1);
        Backoff::CLUSTER.delay(self.tries, Duration::ZERO, rand::random()).unwrap_or(Backoff::CLUSTER.most)
    }

    /// It worked.
    pub(crate) fn over(&mut self, wanted: &'static str) {
        if let Some(since) = self.since.take() {
            tracing::info!(wanted, after = ?since.elapsed(), "the manager is responding again");
        }
        self.tries = 0;
    }
}
