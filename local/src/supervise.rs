//! What systemd does on a node, for the cluster of `ff up`: a role that ended by a fault is started again.
//!
//! `ff up` starts one such process, `ff down` ends it first. It looks at the records in the state folder, so
//! it also minds the roles that others started. A role that was asked to stop (SIGTERM) stays down.

use crate::cluster::{LocalCluster, last_lines};
use anyhow::{Context as _, Result};
use firefly_context::process::{ProcessRecord, SUPERVISOR, detached, start_ticks};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::signal::unix::{SignalKind, signal};

/// Between two looks.
const LOOK: Duration = Duration::from_millis(500);
/// Before the first new start; each further one waits twice as long, up to `MOST`.
const FIRST: Duration = Duration::from_secs(1);
/// A disk that has room again is noticed within this.
const MOST: Duration = Duration::from_secs(30);
/// Who ran for so long has got over its fault.
const CALM: Duration = Duration::from_secs(60);

/// How often a role was started again since `ff up`, and why the last time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// New starts.
    pub count: u32,
    /// What ended the role the last time.
    pub reason: String,
    /// When it was started again, seconds since 1970.
    pub unix_seconds: u64,
}

/// When a role is to be started again.
#[derive(Debug, Default)]
struct Patience {
    runs_since: Option<Instant>,
    pause: Option<Duration>,
    due: Option<Instant>,
}

impl Patience {
    fn runs(&mut self, now: Instant) {
        self.due = None;
        if now - *self.runs_since.get_or_insert(now) >= CALM {
            self.pause = None;
        }
    }

    /// Whether the role, which does not run, is to be started now.
    fn is_due(&mut self, now: Instant) -> bool {
        self.runs_since = None;
        let due = *self.due.get_or_insert_with(|| {
            let pause = self.pause.map_or(FIRST, |pause| (pause * 2).min(MOST));
            self.pause = Some(pause);
            now + pause
        });
        if now < due {
            return false;
        }
        self.due = None;
        true
    }
}

impl LocalCluster {
    fn restarts_path(&self, name: &str) -> PathBuf {
        self.records().join(format!("{name}.restarts"))
    }

    /// How often a role was started again since `ff up`.
    pub fn restarts(&self, name: &str) -> Restarts {
        let text = std::fs::read(self.restarts_path(name)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Forgets that.
    pub(crate) fn forget_restarts(&self, name: &str) {
        let _ = std::fs::remove_file(self.restarts_path(name));
    }

    /// Starts the process that watches over the roles, unless there is one.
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
    // Found now: a later release may lie there when a role is started.
    let ff = std::env::current_exe().context("cannot locate the ff executable")?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut children: HashMap<String, Child> = HashMap::new();
    let mut patience: HashMap<String, Patience> = HashMap::new();
    loop {
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            () = tokio::time::sleep(LOOK) => {}
        }
        for name in cluster.roles()? {
            let now = Instant::now();
            // Also takes in what is left of a child that has ended.
            let status = children.get_mut(&name).and_then(|child| child.try_wait().ok().flatten());
            let patience = patience.entry(name.clone()).or_default();
            if cluster.running(&name).is_some() {
                patience.runs(now);
                continue;
            }
            if !cluster.is_wanted(&name) || status.is_some_and(|status| status.success()) {
                continue;
            }
            if !patience.is_due(now) {
                continue;
            }
            let reason = why(cluster, &name, status);
            tracing::warn!(role = name, reason, "the role exited; restarting it");
            match cluster.spawn_role(&ff, &name) {
                Ok((_, child)) => {
                    children.extend(child.map(|child| (name.clone(), child)));
                    let count = cluster.restarts(&name).count + 1;
                    let time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
                    let restarts = Restarts { count, reason, unix_seconds: time };
                    // On a full disk nobody hears of it; the role matters more.
                    let _ = std::fs::write(cluster.restarts_path(&name), serde_json::to_vec(&restarts)?);
                }
                Err(error) => {
                    tracing::warn!(role = name, error = format!("{error:#}"), "cannot restart the role")
                }
            }
        }
    }
}

/// What the role said at its end, or how it ended.
fn why(cluster: &LocalCluster, name: &str, status: Option<ExitStatus>) -> String {
    let last = last_lines(&cluster.logs().join(format!("{name}.log")), 1);
    match (last.strip_prefix("ff: "), status) {
        (Some(said), _) => said.to_owned(),
        (None, Some(status)) => status.to_string(),
        (None, None) => "its process was killed or crashed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_are_short_again_after_a_calm_time() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut patience = Patience::default();
        let mut now = 0;
        let mut pauses = Vec::new();
        for _ in 0..7 {
            let ended = now;
            while !patience.is_due(at(now)) {
                now += 1;
            }
            pauses.push(now - ended);
            // It runs for a moment.
            patience.runs(at(now));
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
        patience.runs(at(now + 60));
        assert!(!patience.is_due(at(now + 70)) && patience.is_due(at(now + 71)));
    }
}
