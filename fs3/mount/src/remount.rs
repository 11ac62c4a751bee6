//! Starting the process that takes the place of a mount's, and hearing from it how that went.

use crate::mount::{How, mount_command};
use anyhow::{Context as _, Result, anyhow, bail};
use firefly_context::process::{ProcessRecord, start_ticks};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

/// Longer than the new process waits for the cluster and for the old one.
const PATIENCE: Duration = Duration::from_secs(120);

/// Where systemd's groups of processes are: beside those of version 1, or alone.
const GROUPS: [&str; 2] = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"];

/// How the new process has come to serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    /// It is the same mount.
    HandedOver,
    /// A new mount stands in its place, for this reason.
    Anew(String),
}

/// The line that the new process prints: the log is shared with other mounts.
pub(crate) fn tell(outcome: Result<&Way, &anyhow::Error>) {
    let outcome = outcome.map_err(|error| format!("{error:#}"));
    println!("{}", serde_json::json!(outcome));
}

/// Has `ff` serve the mount that `before` serves now. `anew`: without trying a handover.
pub fn replace(ff: &Path, state: &Path, before: &ProcessRecord, anew: bool) -> Result<Way> {
    let how = How { replace: true, take_over: !anew, ..How::of(before)? };
    let (mut command, log) = mount_command(ff, state, Path::new(&before.address), how)?;
    let runs = || start_ticks(before.pid) == Some(before.start_ticks);
    let started =
        command.stdout(Stdio::piped()).spawn().with_context(|| format!("cannot start {}", ff.display()));
    let heard = started.and_then(|mut child| {
        if let Err(error) = join_unit(before.pid, child.id()) {
            tracing::warn!(%error, "cannot move the new mount process into the mount's systemd unit");
        }
        hear(&mut child, &log)
    });
    heard.map_err(|error| match runs() {
        true => anyhow!("cannot remount {}; the previous process still serves it: {error:#}", before.address),
        false => anyhow!("cannot remount {}, and its previous process has exited: {error:#}", before.address),
    })
}

fn hear(child: &mut Child, log: &Path) -> Result<Way> {
    let (mut out, (tell, told)) =
        (BufReader::new(child.stdout.take().context("no pipe")?), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let mut line = String::new();
        tell.send(out.read_line(&mut line).map(|_| line))
    });
    let Ok(line) = told.recv_timeout(PATIENCE) else {
        child.kill()?;
        bail!("the new mount process timed out; see {}", log.display());
    };
    match serde_json::from_str::<Result<Way, String>>(&line?) {
        Ok(Ok(way)) => Ok(way),
        Ok(Err(why)) => {
            child.wait()?;
            bail!(why)
        }
        Err(_) => {
            child.kill()?;
            bail!("the new mount process exited ({}); see {}", child.wait()?, log.display())
        }
    }
}

/// A mount of /etc/fstab belongs to a unit of systemd. In the group of whoever typed the command, its new process would be killed
/// when that person logs out.
fn join_unit(before: i32, new: u32) -> std::io::Result<()> {
    let groups = fs::read_to_string(format!("/proc/{before}/cgroup"))?;
    let Some(unit) = mount_unit(&groups) else { return Ok(()) };
    let lists = GROUPS.map(|root| PathBuf::from(format!("{root}{unit}/cgroup.procs")));
    lists.iter().find(|list| list.exists()).map_or(Ok(()), |list| fs::write(list, new.to_string()))
}

/// Not a service: when its main process ends, systemd kills all others of its group.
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
