//! The mount's services for node agents: evidence of faults, and the last changes of programs that have ended.

use crate::kernel::{Notifier, ProcessLog};
use firefly_types::attempts::AffectedProcesses;
use fs3_client::Fs3;
use std::time::Duration;

/// A call that takes this long counts as waiting for storage.
const MIN_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The limit on a flush at a rank's exit. After it, the job's next attempt needs a fence.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Samples the waiting processes. `ring_users` have requests of unknown age in flight.
pub(crate) fn affected(
    fs: &Fs3,
    kernel: &Notifier,
    ring_users: Vec<u32>,
    delayed: &ProcessLog,
) -> AffectedProcesses {
    let mut threads = kernel.connection().map(|all| all.waiting_threads(MIN_WAIT)).unwrap_or_default();
    if !fs.is_connected() || fs.longest_wait().is_some_and(|wait| wait.duration >= MIN_WAIT) {
        threads.extend(ring_users);
        threads.iter().for_each(|thread| delayed.record(*thread));
    }
    let waiting = ProcessLog::default();
    threads.into_iter().for_each(|thread| waiting.record(thread));
    AffectedProcesses {
        waiting: waiting.recent(),
        delayed: delayed.recent(),
        failed: kernel.failed().recent(),
    }
}

/// Waits for the calls of all programs that have ended by now. A ring stays open until its requests are complete.
pub(crate) async fn drain_late_calls(kernel: Option<&Notifier>, exited_ring_users: impl Fn() -> Vec<u32>) {
    let current =
        || kernel.and_then(Notifier::connection).map(|all| all.possible_late_changes()).unwrap_or_default();
    let calls = current();
    while !calls.is_disjoint(&current()) || !exited_ring_users().is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
