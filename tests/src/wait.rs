//! Polling for observable state.

use std::cell::RefCell;
use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The time limit of [`eventually`]. It detects hangs, and is no measure of speed.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    static LAST_OBSERVED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns `value`, and records it for the failure message of an enclosing [`eventually`].
///
/// The harness does this for every command result, chain health check and `df`.
pub fn observe<T: Debug>(value: T) -> T {
    LAST_OBSERVED.set(Some(format!("{value:?}")));
    value
}

/// Waits until `condition` holds. A timeout fails the test with `what` and the last observed value.
#[track_caller]
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    eventually_within(WAIT_TIMEOUT, what, condition);
}

/// [`eventually`] with another time limit, for conditions that need much CPU time.
#[track_caller]
pub fn eventually_within(timeout: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    LAST_OBSERVED.set(None);
    while !condition() {
        if started.elapsed() >= timeout {
            let last = LAST_OBSERVED.take().map(|last| format!("\nlast observed: {last}"));
            panic!("timed out after {} s waiting for: {what}{}", timeout.as_secs(), last.unwrap_or_default());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until `counter` has grown by `amount`. The time limit applies to each step, so a slow machine passes and a
/// stall fails.
#[track_caller]
pub fn advances(what: &str, counter: &AtomicU64, amount: u64) {
    let mut seen = counter.load(Ordering::Relaxed);
    let goal = seen + amount;
    while seen < goal {
        eventually(what, || observe(counter.load(Ordering::Relaxed)) > seen);
        seen = counter.load(Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "waiting for: the job runs\nlast observed: \"pending\"")]
    fn a_timeout_reports_the_last_observed_value() {
        eventually_within(Duration::ZERO, "the job runs", || observe("pending") == "running");
    }
}
