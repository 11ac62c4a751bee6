//! The agent's life: adopt, connect, serve, connect again.

use crate::checks::{HealthChecker, mounted};
use crate::config::AgentConfig;
use crate::error::AgentError;
use crate::files::mkfifo;
use crate::gpu::Driver;
use crate::rank::Ranks;
use crate::stream::{Host, attach};
use crate::sys;
use firefly_control::Link;
use firefly_types::Backoff;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Between two tries to connect. There is no giving up: an agent without scheduler keeps its ranks.
const RECONNECT: Backoff =
    Backoff { first: Duration::from_millis(50), most: Duration::from_secs(2), total: Duration::MAX };

/// How long registration waits for the GPU count. If it arrives later, the agent registers again.
const FIRST_GPU_QUERY_WAIT: Duration = Duration::from_secs(5);

/// An agent that runs.
#[derive(Debug)]
pub struct Running {
    ended: oneshot::Receiver<()>,
}

impl Running {
    /// Returns when the agent has ended. Its ranks live on.
    pub async fn wait(self) {
        // The main loop drops the sender when it ends, also after a panic.
        let _ = self.ended.await;
    }
}

/// Starts an agent, which adopts what an earlier one left in the state folder. It runs until
/// `stop` fires; that ends no rank.
pub async fn serve(config: AgentConfig, stop: CancellationToken) -> Result<Running, AgentError> {
    let scheduler = Link::open(&config.scheduler, &config.secret)?;
    let mut config = config;
    let shown = config.state_dir.display().to_string();
    config.state_dir = std::path::absolute(&config.state_dir).map_err(AgentError::state(shown.clone()))?;
    let dir = config.state_dir.clone();
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(&dir)
        .map_err(AgentError::state(format!("create {shown}")))?;
    let lock = sys::lock(&dir.join("agent.lock")).map_err(AgentError::state("lock agent.lock"))?;
    let Some(lock) = lock else { return Err(AgentError::Taken(shown)) };
    let wake = dir.join("wake");
    mkfifo(&wake).map_err(AgentError::state("create the wake FIFO"))?;
    // Opened for both ends: without a writer it would be at its end all the time.
    let mut wake = pipe::OpenOptions::new()
        .read_write(true)
        .open_receiver(&wake)
        .map_err(AgentError::state("open the wake FIFO"))?;
    let mut ranks = Ranks::open(&dir, &config)?;
    let host = Host::find_out(&config);
    let pulse = ranks.pulse.clone();
    let (first_query, gpus_queried) = oneshot::channel();
    let interval = Duration::from_millis(config.checks.interval_ms.max(100));
    let driver = Driver::of(&config);
    tokio::spawn(pulse.clone().watch_gpus(driver, interval, first_query, stop.clone()));
    tokio::spawn(HealthChecker::new(&config, pulse.clone()).run(stop.clone()));
    crate::container::keep_images_mounted(&config, stop.clone());
    let main_loop = async move {
        let (_lock, _offers) = (lock, pulse.export());
        // Ranks that run need the scheduler, whatever is mounted.
        if !ranks.any_runs() {
            stop.run_until_cancelled(await_mounts(&config)).await;
        }
        let _ = tokio::time::timeout(FIRST_GPU_QUERY_WAIT, gpus_queried).await;
        let mut tries = 0;
        while !stop.is_cancelled() {
            let mut connected = false;
            let outcome =
                attach(&config, &scheduler, &host, &mut ranks, &mut wake, &stop, &mut connected).await;
            pulse.is_connected.store(false, Ordering::Relaxed);
            if let Err(reason) = outcome {
                // One line per outage, not one per try.
                if connected || tries == 0 {
                    tracing::warn!(node = %config.node_id, scheduler = %config.scheduler, reason, "not connected to the scheduler");
                }
            }
            tries = if connected { 1 } else { tries + 1 };
            let delay = RECONNECT.delay(tries, Duration::ZERO, jitter()).unwrap_or(RECONNECT.most);
            tokio::select! {
                () = stop.cancelled() => {}
                () = tokio::time::sleep(delay) => ranks.refresh(),
            }
        }
        ranks.close();
    };
    // The loop waits for the disk. On a thread of the runtime, it would hold up heartbeats and the process's other roles.
    let (runtime, (sender, ended)) = (tokio::runtime::Handle::current(), oneshot::channel());
    let thread = std::thread::Builder::new().name("agent".into()).spawn(move || {
        runtime.block_on(main_loop);
        drop(sender);
    });
    thread.map_err(AgentError::state("start the main loop"))?;
    Ok(Running { ended })
}

/// After a power cut the scheduler may be back before the file system: each job that came here meanwhile would fail.
async fn await_mounts(config: &AgentConfig) {
    for place in &(config.boot_mounts)(&config.mount_source) {
        let is_there = || mounted(&config.mount_source).contains(place);
        if !is_there() {
            tracing::warn!(
                "this node accepts no jobs until {} is mounted, because /etc/fstab lists it",
                place.display()
            );
        }
        while !is_there() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Spreads the tries of many agents after a restart of the scheduler.
fn jitter() -> f64 {
    let nanos = sys::boottime().subsec_nanos().wrapping_add(std::process::id().wrapping_mul(2_654_435_761));
    f64::from(nanos % 1000) / 1000.0
}
