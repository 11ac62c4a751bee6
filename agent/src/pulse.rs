//! How the agent is, for others in its process.

use crate::checks::Board;
use crate::gpu::Gpus;
use firefly_metrics::{Offer, Standing, names};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// GPUs are looked at this often while ranks run.
const BUSY: Duration = Duration::from_secs(10);
/// And while none do: a look may wake them.
const IDLE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Pulse {
    /// The scheduler answers.
    pub(crate) is_connected: AtomicBool,
    /// Ranks that run.
    pub(crate) ranks: AtomicU64,
    pub(crate) gpus: Gpus,
    /// What is wrong with the node.
    pub(crate) checks: Board,
}

impl Pulse {
    /// Tells of the agent as long as this is kept.
    pub(crate) fn offer(self: &Arc<Self>) -> (Offer, Offer) {
        let (told, stands) = (self.clone(), self.clone());
        let tells = firefly_metrics::offer(move || {
            let mut samples = told.gpus.samples();
            samples.extend(told.checks.samples());
            samples.push(names::RANKS.counts(&[], told.ranks.load(Relaxed)));
            std::future::ready(samples)
        });
        let stands = firefly_metrics::stands("agent", move || match stands.is_connected.load(Relaxed) {
            true => Standing::Serves,
            false => Standing::Waits("the scheduler is unreachable; running ranks continue".into()),
        });
        (tells, stands)
    }

    /// Looks at the GPUs until `stop`.
    pub(crate) async fn watch_gpus(self: Arc<Self>, stop: CancellationToken) {
        let looks = async {
            while self.gpus.look(Path::new("nvidia-smi")).await {
                let pause = if self.ranks.load(Relaxed) > 0 { BUSY } else { IDLE };
                tokio::time::sleep(pause).await;
            }
        };
        tokio::select! { () = stop.cancelled() => {}, () = looks => {} }
    }
}
