//! Replacement of a mount's process: starting the new process, and reading its result.

use crate::mount::{How, mount_command};
use crate::owner::{SUDO_UID, sudo_user_of};
use anyhow::{Context as _, Result, anyhow, bail};
use firefly_context::process::{ProcessRecord, start_ticks};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

/// Longer than the new process waits for the cluster and for the old process.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Mount points of the cgroup v2 hierarchy, in hybrid and in unified mode.
const CGROUP_ROOTS: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];

/// How the new process took over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Takeover {
    /// The live mount was handed over.
    HandedOver,
    /// A new mount replaced the old one, for this reason.
    // The two processes may run different releases.
    #[serde(rename = "Anew")]
    NewMount(String),
}

/// Reports the result on standard output, because the log is shared with other mounts.
pub(crate) fn report(outcome: Result<&Takeover, &anyhow::Error>) {
    let outcome = outcome.map_err(|error| format!("{error:#}"));
    println!("{}", serde_json::json!(outcome));
}

/// Starts `ff` to take over the mount that `previous` serves. `skip_handover` forces a new mount.
pub fn replace(ff: &Path, state: &Path, previous: &ProcessRecord, skip_handover: bool) -> Result<Takeover> {
    let how = How { replace: true, take_over: !skip_handover, ..How::of(previous)?.with_watchdog() };
    let (mut command, log) = mount_command(ff, state, Path::new(&previous.address), how)?;
    // A private mount stays with its user, whoever replaces it.
    command.env_remove(SUDO_UID).envs(sudo_user_of(previous.pid).map(|uid| (SUDO_UID, uid)));
    let is_running = || start_ticks(previous.pid) == Some(previous.start_ticks);
    let started =
        command.stdout(Stdio::piped()).spawn().with_context(|| format!("cannot start {}", ff.display()));
    let result = started.and_then(|mut child| {
        if let Err(error) = join_unit(previous.pid, child.id()) {
            tracing::warn!(%error, "cannot move the new mount process into the mount's systemd unit");
        }
        read_result(&mut child, &log)
    });
    result.map_err(|error| match is_running() {
        true => {
            anyhow!("cannot remount {}; the previous process still serves it: {error:#}", previous.address)
        }
        false => {
            anyhow!("cannot remount {}, and its previous process has exited: {error:#}", previous.address)
        }
    })
}

fn read_result(child: &mut Child, log: &Path) -> Result<Takeover> {
    let (mut out, (sender, receiver)) =
        (BufReader::new(child.stdout.take().context("no pipe")?), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let mut line = String::new();
        sender.send(out.read_line(&mut line).map(|_| line))
    });
    let Ok(line) = receiver.recv_timeout(STARTUP_TIMEOUT) else {
        child.kill()?;
        bail!("the new mount process timed out; see {}", log.display());
    };
    match serde_json::from_str::<Result<Takeover, String>>(&line?) {
        Ok(Ok(takeover)) => Ok(takeover),
        Ok(Err(reason)) => {
            child.wait()?;
            bail!(reason)
        }
        Err(_) => {
            child.kill()?;
            bail!("the new mount process exited ({}); see {}", child.wait()?, log.display())
        }
    }
}

/// Moves the new process into the systemd unit of a mount from /etc/fstab. In the user's own cgroup, it would be killed
/// at logout.
fn join_unit(previous: i32, new: u32) -> std::io::Result<()> {
    let groups = fs::read_to_string(format!("/proc/{previous}/cgroup"))?;
    let Some(unit) = mount_unit(&groups) else { return Ok(()) };
    let lists = CGROUP_ROOTS.map(|root| PathBuf::from(format!("{root}{unit}/cgroup.procs")));
    lists.iter().find(|list| list.exists()).map_or(Ok(()), |list| fs::write(list, new.to_string()))
}

/// The cgroup of a mount unit. Services are excluded, because systemd kills a service's cgroup when its main process
/// exits.
pub(crate) fn mount_unit(groups: &str) -> Option<&str> {
    groups.lines().find_map(|line| line.strip_prefix("0::")).filter(|group| group.ends_with(".mount"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unit_of_a_mount_is_joined() {
        assert_eq!(mount_unit("1:cpu:/\n0::/system.slice/data.mount\n"), Some("/system.slice/data.mount"));
        assert_eq!(mount_unit("0::/system.slice/data.service\n"), None);
        assert_eq!(mount_unit("0::/user.slice/user-0.slice/session-3.scope\n"), None);
    }
}
