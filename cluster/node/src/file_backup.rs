//! The trigger and the metrics of scheduled file backups, on the leader of the metadata servers.
//!
//! The work runs in a child process, so its memory and its faults do not reach the node's roles. It ends with the term.

use firefly_control::unix_seconds;
use firefly_metrics::{Sample, names};
use firefly_recovery_core::{HISTORY_ATTRIBUTE, State, TIMETABLE_ATTRIBUTE, Task};
use firefly_store::Store;
use fs3_meta::offline::root_attribute;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a runner that has left work due, because it could not start or another one was running.
const RESTART_DELAY: Duration = Duration::from_secs(10);

fn state(store: &Weak<Store>) -> Option<State> {
    let store = store.upgrade()?;
    let read = |name| root_attribute(&*store, name).ok();
    State::decode(&read(TIMETABLE_ATTRIBUTE)?, &read(HISTORY_ATTRIBUTE)?)
}

fn samples(state: &State) -> Vec<Sample> {
    let health = state.health(unix_seconds());
    let mut samples = vec![names::FILE_BACKUP_UNHEALTHY.counts(&[], (!health.healthy).into())];
    samples.extend(health.age_s.map(|age| names::FILE_BACKUP_AGE.counts(&[], age)));
    samples.extend(health.check_age_s.map(|age| names::FILE_BACKUP_CHECK_AGE.counts(&[], age)));
    samples
}

/// Starts the runner whenever work is due, until it is dropped. `cluster_dir` has `cluster.toml` and the secret.
pub(crate) async fn trigger(store: Weak<Store>, cluster_dir: PathBuf) -> Infallible {
    let sampled = store.clone();
    let _metrics = firefly_metrics::register_collector(move || {
        std::future::ready(state(&sampled).as_ref().map(samples).unwrap_or_default())
    });
    let is_due = |state: State| {
        let now = unix_seconds();
        state.is_verification_due(now) || Task::ALL.into_iter().any(|task| state.is_due(task, now))
    };
    loop {
        sleep(POLL_INTERVAL).await;
        if state(&store).is_some_and(is_due) {
            if let Err(error) = run(&cluster_dir).await {
                tracing::warn!(%error, "cannot start the scheduled file backup; it is retried");
            }
            if state(&store).is_some_and(is_due) {
                sleep(RESTART_DELAY).await;
            }
        }
    }
}

/// The runner logs and records its own failures.
async fn run(cluster_dir: &Path) -> std::io::Result<()> {
    // The path of the program may be gone after an upgrade.
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.arg0("ff").arg("--state").arg(cluster_dir).args(["backup", "schedule", "run", "--due"]);
    // SAFETY: prctl is a bare system call.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    let mut child = command.stdin(Stdio::null()).kill_on_drop(true).spawn()?;
    if let Some(pid) = child.id() {
        // It must not inherit the node's protection from the OOM killer.
        let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
    }
    child.wait().await.map(drop)
}
