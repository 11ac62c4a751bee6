//! The watchdog: a child of a mount's process that mounts again when that process dies.
//!
//! systemd does not restart mount units, and a machine with a mount need not run any other service.

use crate::mount::{How, MountProcess, mount_processes, mounts};
use anyhow::{Context as _, Result};
use firefly_context::StateDir;
use firefly_types::Backoff;
use rustix::io::Errno;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

/// This process's release, even after an upgrade has replaced the file.
pub(crate) const EXECUTABLE: &str = "/proc/self/exe";

/// A process that dies sooner doubles the delay of the next restart.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(10);
const RESTART_DELAYS: Backoff = Backoff::endless(Duration::from_millis(25), Duration::from_secs(60));
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The mount process's handle on its watchdog, which waits for the end of its standard input.
pub(crate) struct Watchdog {
    command: Command,
    child: Child,
}

impl Watchdog {
    pub(crate) fn start(state: &Path, dir: &Path, how: How) -> Result<Self> {
        let mut command = Command::new(EXECUTABLE);
        command.arg0("ff").arg("--state").arg(state).arg("watchdog").arg(dir);
        command.args(How { replace: false, take_over: false, ..how }.arguments());
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        let child = command.spawn().context("cannot start the mount's watchdog process")?;
        Ok(Self { command, child })
    }

    /// Keeps a watchdog running until `serving` ends.
    pub(crate) async fn guard<T>(mut self, serving: impl Future<Output = T>) -> T {
        // `wait` would close the pipe.
        let mut _pipe = self.child.stdin.take();
        let respawn = async {
            loop {
                let _ = self.child.wait().await;
                tokio::time::sleep(POLL_INTERVAL).await;
                if let Ok(mut child) = self.command.spawn() {
                    (_pipe, self.child) = (child.stdin.take(), child);
                }
            }
        };
        let outcome = tokio::select! { outcome = serving => outcome, never = respawn => never };
        let _ = self.child.kill().await;
        outcome
    }
}

/// Whether `dir` has an fs3 mount without a process. The kernel answers for such a mount at once.
pub(crate) fn is_dead(dir: &Path) -> bool {
    mounts().is_ok_and(|all| all.iter().any(|mount| mount.mountpoint == dir))
        && matches!(rustix::fs::statvfs(dir), Err(Errno::NOTCONN | Errno::CONNABORTED))
}

/// Otherwise `ps` shows a process that was started from [`EXECUTABLE`] as "exe".
pub(crate) fn set_process_name(name: &str) {
    let _ = std::fs::write("/proc/self/comm", name);
}

/// Runs the watchdog. It ends when the dead mount has been replaced or unmounted.
pub fn run_watchdog(state: &Path, dir: &Path, how: How) -> Result<()> {
    set_process_name("fs3-watchdog");
    let started = Instant::now();
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    let earlier = how.restarts.filter(|_| started.elapsed() < MIN_STABLE_UPTIME).unwrap_or(0);
    let (how, died) = (How { restarts: Some(earlier + 1), ..how }, Instant::now());
    let mut delay = RESTART_DELAYS.nth(earlier + 1);
    tracing::warn!("the process of the mount on {} has died; restarting it in {delay:?}", dir.display());
    loop {
        std::thread::sleep(delay.min(POLL_INTERVAL));
        delay = delay.saturating_sub(POLL_INTERVAL);
        if !state.exists() || !is_dead(dir) {
            return Ok(());
        }
        if delay.is_zero() {
            // This removes the dead process's records.
            mount_processes(&StateDir::at(state));
            // The new process logs its own errors.
            if let Ok(mount) = MountProcess::start_as(EXECUTABLE.as_ref(), state, dir, how) {
                mount.leave_running();
                return Ok(());
            }
            // An outage ends, but a revoked key must not fill the log.
            delay = (died.elapsed() / 200).clamp(POLL_INTERVAL, RESTART_DELAYS.most);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_crashes_slow_the_restarts_down() {
        let delays = [1, 7, 12, u32::MAX].map(|restarts| RESTART_DELAYS.nth(restarts).as_millis());
        assert_eq!(delays, [50, 3200, 60_000, 60_000]);
    }
}
