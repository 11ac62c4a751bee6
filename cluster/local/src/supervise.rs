//! The supervisor of a local cluster, which restarts failed roles as systemd does on a real node.
//!
//! `ff up` starts it, and `ff down` stops it first. It reads the process records in the state directory, so it also
//! covers roles that other commands started. A role that was stopped with SIGTERM stays down.

use crate::cluster::{LocalCluster, last_lines};
use anyhow::{Context as _, Result};
use firefly_context::process::{ProcessRecord, SUPERVISOR, detached, start_ticks};
use firefly_types::Backoff;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Its maximum bounds how long a role stays down after the cause, such as a full disk, is fixed.
const RESTART_DELAYS: Backoff = Backoff::endless(Duration::from_secs(1), Duration::from_secs(30));
/// The backoff is reset when a role has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// A role's restarts since `ff up`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// The number of restarts.
    pub count: u32,
    /// The cause of the last exit.
    pub reason: String,
    /// The time of the last restart, in seconds since 1970.
    pub unix_seconds: u64,
}

/// The restart backoff of one role.
#[derive(Debug, Default)]
struct RestartTimer {
    running_since: Option<Instant>,
    restarts: u32,
    due: Option<Instant>,
}

impl RestartTimer {
    fn note_running(&mut self, now: Instant) {
        self.due = None;
        if now - *self.running_since.get_or_insert(now) >= STABLE_AFTER {
            self.restarts = 0;
        }
    }

    /// Whether the stopped role is due for a restart.
    fn is_due(&mut self, now: Instant) -> bool {
        self.running_since = None;
        if now < *self.due.get_or_insert(now + RESTART_DELAYS.nth(self.restarts)) {
            return false;
        }
        (self.due, self.restarts) = (None, self.restarts.saturating_add(1));
        true
    }
}

impl LocalCluster {
    fn restarts_path(&self, name: &str) -> PathBuf {
        self.records().join(format!("{name}.restarts"))
    }

    /// A role's restarts since `ff up`.
    pub fn restarts(&self, name: &str) -> Restarts {
        let text = std::fs::read(self.restarts_path(name)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Resets the role's restart count.
    pub(crate) fn forget_restarts(&self, name: &str) {
        let _ = std::fs::remove_file(self.restarts_path(name));
    }

    /// Starts the supervisor, unless it is running.
    pub fn start_supervisor(&self, ff: &Path) -> Result<()> {
        if self.running(SUPERVISOR).is_some() {
            return Ok(());
        }
        let mut command = detached(ff, &self.logs().join("supervisor.log"))?;
        command.arg("--state").arg(self.state()).arg("supervise").current_dir(self.state());
        let child = command.spawn().with_context(|| format!("cannot start {}", ff.display()))?;
        let pid = child.id() as i32;
        self.record(&ProcessRecord {
            name: SUPERVISOR.into(),
            pid,
            start_ticks: start_ticks(pid).unwrap_or(0),
            address: String::new(),
        })
    }
}

/// Runs `ff supervise` until SIGTERM.
pub async fn run(cluster: &LocalCluster) -> Result<()> {
    // Resolve the path now, because an upgrade may replace the file before a role is restarted.
    let ff = std::env::current_exe().context("cannot locate the ff executable")?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut children: HashMap<String, Child> = HashMap::new();
    let mut backoff: HashMap<String, RestartTimer> = HashMap::new();
    loop {
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        for name in cluster.roles()? {
            let now = Instant::now();
            // This also reaps a child that has exited.
            let status = children.get_mut(&name).and_then(|child| child.try_wait().ok().flatten());
            let backoff = backoff.entry(name.clone()).or_default();
            if cluster.running(&name).is_some() {
                backoff.note_running(now);
                continue;
            }
            if !cluster.should_run(&name) || status.is_some_and(|status| status.success()) {
                continue;
            }
            if !backoff.is_due(now) {
                continue;
            }
            let reason = exit_reason(cluster, &name, status);
            tracing::warn!(role = name, reason, "the role exited; restarting it");
            match cluster.spawn_role(&ff, &name) {
                Ok((_, child)) => {
                    children.extend(child.map(|child| (name.clone(), child)));
                    let count = cluster.restarts(&name).count + 1;
                    let restarts =
                        Restarts { count, reason, unix_seconds: firefly_types::clock::unix_ms() / 1000 };
                    // On a full disk the restart goes unrecorded, which must not stop the supervisor.
                    let _ = std::fs::write(cluster.restarts_path(&name), serde_json::to_vec(&restarts)?);
                }
                Err(error) => {
                    tracing::warn!(role = name, error = format!("{error:#}"), "cannot restart the role")
                }
            }
        }
    }
}

/// The role's last error message, or else its exit status.
fn exit_reason(cluster: &LocalCluster, name: &str, status: Option<ExitStatus>) -> String {
    let last = last_lines(&cluster.logs().join(format!("{name}.log")), 1);
    match (last.strip_prefix("ff: "), status) {
        (Some(message), _) => message.to_owned(),
        (None, Some(status)) => status.to_string(),
        (None, None) => "its process was killed or crashed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_delays_grow_and_reset_after_a_stable_run() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut backoff = RestartTimer::default();
        let mut now = 0;
        let mut delays = Vec::new();
        for _ in 0..7 {
            let ended = now;
            while !backoff.is_due(at(now)) {
                now += 1;
            }
            delays.push(now - ended);
            // It runs for a moment.
            backoff.note_running(at(now));
        }
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30]);
        backoff.note_running(at(now + 60));
        assert!(!backoff.is_due(at(now + 70)) && backoff.is_due(at(now + 71)));
    }
}
