//! One operation's retries: how long to wait, when to give up, what to count.

use crate::FsError;
use crate::stats::{Stats, add};
use crate::waits::{DEFAULT_TIMEOUT, WaitId};
use firefly_control::Session;
use firefly_types::Backoff;
use std::fmt::Display;
use std::time::Duration;
use tokio::time::Instant;

/// A failover takes no longer than this.
const MAX_FAILOVER: Duration = Duration::from_secs(5);

pub struct Retry<'a> {
    what: &'a (dyn Display + Sync),
    stats: &'a Stats,
    session: &'a Session,
    start: Instant,
    /// The time limit counts from here.
    progressed: Instant,
    attempts: u32,
    max_timeout: Duration,
    wait: Option<WaitId>,
}

impl<'a> Retry<'a> {
    pub fn new(what: &'a (dyn Display + Sync), stats: &'a Stats, session: &'a Session) -> Self {
        let start = Instant::now();
        Self {
            what,
            stats,
            session,
            start,
            progressed: start,
            attempts: 0,
            max_timeout: Duration::MAX,
            wait: None,
        }
    }

    /// Caps the client's timeout for this operation.
    pub fn limit(&mut self, max_timeout: Duration) {
        self.max_timeout = max_timeout;
    }

    /// The server is busy but makes progress, so the time limit begins again.
    pub(crate) fn progressed(&mut self) {
        self.progressed = Instant::now();
    }

    /// Exempts time that was spent in a queue of this client from the time limit.
    pub(crate) fn exempt(&mut self, waited: Duration) {
        self.progressed += waited;
    }

    /// Failed tries so far.
    pub(crate) fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Whether the operation has met an outage, and may wait for it longer than the default timeout.
    pub(crate) fn may_wait_long(&self) -> bool {
        self.start.elapsed() >= MAX_FAILOVER && self.stats.waits.timeout() > DEFAULT_TIMEOUT
    }

    /// Waits for the next try: the policy's delay, or less if `news` (a newer routing table) comes
    /// first. Gives up with the last failure when the policy says so, and at once when this process has been
    /// replaced.
    pub async fn again(&mut self, failure: FsError, news: impl Future<Output = ()>) -> Result<(), FsError> {
        self.attempts += 1;
        add(&self.stats.retries, 1);
        if let Some(error) = self.session.is_over() {
            return Err(FsError::Remote { what: self.what.to_string(), error: error.clone() });
        }
        let elapsed = self.start.elapsed();
        let policy = Backoff { total: self.stats.waits.timeout().min(self.max_timeout), ..Backoff::CLUSTER };
        let Some(delay) = policy.delay(self.attempts, self.progressed.elapsed(), rand::random()) else {
            self.stats.paused(elapsed);
            return Err(FsError::GaveUp {
                what: self.what.to_string(),
                attempts: self.attempts,
                elapsed,
                kind: failure.kind(),
                last: failure.to_string(),
            });
        };
        tracing::debug!(error = %failure, attempt = self.attempts, ?delay, "retrying");
        self.wait = Some(self.stats.waits.record(self.wait, self.start, failure.to_string()));
        tokio::select! {
            biased;
            () = tokio::time::sleep(delay) => {}
            () = news => {
                // A storm of routing changes must not become a storm of requests.
                tokio::time::sleep(Backoff::CLUSTER.first).await;
            }
        }
        Ok(())
    }

    /// The operation ended: its pause counts if there was one.
    pub fn done(&self) {
        if self.attempts > 0 {
            self.stats.paused(self.start.elapsed());
        }
    }
}

impl Drop for Retry<'_> {
    fn drop(&mut self) {
        if let Some(wait) = self.wait {
            self.stats.waits.end(wait);
        }
    }
}
