//! The agent's status, shared with the metrics and health endpoints.

use crate::check_result::CheckResults;
use crate::features::Unavailable;
use crate::gpu::{Driver, Gpus};
use crate::mounts::MountState;
use firefly_metrics::{Readiness, Registration, names};
use firefly_types::lock;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// The GPU polling interval while ranks run.
const BUSY_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval on an idle node is longer, because a query may wake the GPUs.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct AgentStatus {
    /// True while the scheduler is reachable.
    pub(crate) is_connected: AtomicBool,
    /// The number of running ranks.
    pub(crate) ranks: AtomicU64,
    /// A rank keeps its resources, because an outage of fs3 keeps its killed processes from exiting.
    pub(crate) has_blocked_rank: AtomicBool,
    pub(crate) gpus: Gpus,
    /// The health check results.
    pub(crate) checks: CheckResults,
    pub(crate) unavailable: Unavailable,
    /// The mount points that jobs need, and that show the root of fs3 if they are mounted.
    pub(crate) required_mounts: Mutex<Vec<PathBuf>>,
    pub(crate) mounts: Mutex<Vec<MountState>>,
    /// The scheduler's latest `RunChecks.request`, and the latest that `checks` answers.
    pub(crate) check_request: AtomicU64,
    pub(crate) answered_check_request: AtomicU64,
    pub(crate) check_requested: Notify,
}

impl AgentStatus {
    /// Whether a descendant of the shim waits for a mount. An unresponsive mount cannot tell, so it counts for all.
    pub(crate) fn waits_for_storage(&self, shim: u32) -> bool {
        lock(&self.mounts).iter().any(|mount| match mount {
            MountState::Serving(affected) => affected.waiting.contains(&shim),
            MountState::Unresponsive => true,
            MountState::Dead | MountState::Unknown => false,
        })
    }

    /// Exports the agent's metrics and health until the returned guards are dropped.
    pub(crate) fn export(self: &Arc<Self>) -> (Registration, Registration) {
        let (for_metrics, for_health) = (self.clone(), self.clone());
        let metrics = firefly_metrics::register_collector(move || {
            let mut samples = for_metrics.gpus.samples();
            samples.extend(for_metrics.checks.samples());
            samples.push(names::RANKS.counts(&[], for_metrics.ranks.load(Relaxed)));
            std::future::ready(samples)
        });
        let health = firefly_metrics::register_readiness("agent", move || {
            match for_health.is_connected.load(Relaxed) {
                true => Readiness::Serves,
                false => Readiness::Waits("the scheduler is unreachable; running ranks continue".into()),
            }
        });
        (metrics, health)
    }

    /// Polls the GPUs at least every `max_interval` until `stop`. Drops `first` after the first result.
    pub(crate) async fn watch_gpus(
        self: Arc<Self>,
        driver: Driver,
        max_interval: Duration,
        first: oneshot::Sender<()>,
        stop: CancellationToken,
    ) {
        let polling = async {
            self.gpus.poll(&driver).await;
            drop(first);
            loop {
                let pause =
                    if self.ranks.load(Relaxed) > 0 { BUSY_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
                tokio::time::sleep(pause.min(max_interval)).await;
                self.gpus.poll(&driver).await;
            }
        };
        tokio::select! { () = stop.cancelled() => {}, () = polling => {} }
    }
}
