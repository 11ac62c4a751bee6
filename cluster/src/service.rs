//! The node's service: `firefly@node` under systemd, and otherwise `ff serve` in the background.

use crate::files::{self, DATA_DIR, NODE, config_path};
use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const UNIT: &str = "firefly@node.service";
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The variable with a join token, which the node and its jobs must not inherit.
pub(crate) const TOKEN_VARIABLE: &str = "FIREFLY_JOIN_TOKEN";

/// Whether systemd manages this machine.
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub(crate) fn systemctl(arguments: &[&str]) -> Result<()> {
    let line = format!("systemctl {}", arguments.join(" "));
    let output = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run `{line}`"))?;
    if !output.status.success() {
        bail!("`{line}` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// Fails if systemd could not start the node.
pub(crate) fn check() -> Result<()> {
    if has_systemd() && systemctl(&["cat", UNIT]).is_err() {
        bail!("systemd has no unit firefly@.service: install the package or the archive (docs/install.md)");
    }
    Ok(())
}

fn log_path() -> PathBuf {
    Path::new(DATA_DIR).join("node.log")
}

/// Where to look for the cause if the node does not come up.
pub(crate) fn log_hint() -> String {
    if has_systemd() { "`journalctl -u firefly@node`".to_owned() } else { log_path().display().to_string() }
}

/// The step as a dry run lists it.
pub(crate) fn describe_start() -> String {
    if has_systemd() {
        format!("enable and start {UNIT}")
    } else {
        "start `ff serve` in the background".to_owned()
    }
}

/// The `ff serve` process that runs this machine's configuration, whoever has started it.
pub(crate) fn process() -> Option<Pid> {
    // Containers show processes with the same path, but another file.
    let directory = |root: &Path| {
        let dir = root.join(firefly_node::CONFIG_DIR.trim_start_matches('/'));
        fs::metadata(dir).ok().map(|found| (found.dev(), found.ino()))
    };
    let (ours, config) = (directory(Path::new("/"))?, config_path(NODE));
    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let is_node = line.split_terminator('\0').skip(1).eq(["serve", "--config", config.to_str()?]);
        (is_node && entry.metadata().ok()?.uid() == 0 && directory(&entry.path().join("root"))? == ours)
            .then_some(pid)
    })
}

/// Starts the node unless it runs. With systemd, it also starts at boot.
pub(crate) fn start() -> Result<()> {
    if has_systemd() {
        return systemctl(&["enable", "--now", UNIT]);
    }
    if process().is_some() {
        return Ok(());
    }
    files::create_public_dir(Path::new(DATA_DIR))?;
    let log = File::options().append(true).create(true).mode(0o600).open(log_path());
    let log = log.with_context(|| format!("cannot open {}", log_path().display()))?;
    let mut command = Command::new(std::env::current_exe().context("cannot locate the ff executable")?);
    command.args(["serve", "--config"]).arg(config_path(NODE)).current_dir("/").env_remove(TOKEN_VARIABLE);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // SAFETY: setsid is a bare system call.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
    let mut child = command.spawn().context("cannot start `ff serve`")?;
    // A process has no command line until its start is complete.
    while process().is_none() && child.try_wait()?.is_none() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Fails if the node has exited and nothing restarts it.
pub(crate) fn check_running() -> Result<()> {
    let is_running = || {
        process().is_some() || {
            // It may be executing itself again for a new address.
            std::thread::sleep(10 * POLL_INTERVAL);
            process().is_some()
        }
    };
    if has_systemd() || is_running() {
        return Ok(());
    }
    let log = fs::read_to_string(log_path()).unwrap_or_default();
    bail!("`ff serve` has exited; {} ends with: {}", log_hint(), log.lines().last().unwrap_or_default())
}

/// The commands that start the node, and its mount if it has one, on a machine without systemd.
pub(crate) fn manual_start(mount_point: Option<&Path>) -> String {
    let mount = mount_point.map(|dir| format!(" and `ff fs mount {}`", dir.display()));
    format!("`ff serve --config {}`{}", config_path(NODE).display(), mount.unwrap_or_default())
}

/// When or how a stopped node starts again.
pub fn start_advice() -> String {
    match has_systemd() {
        true => "at the next boot, or with `systemctl start firefly@node remote-fs.target`".to_owned(),
        false => format!("with {}", manual_start(Some("DIR".as_ref()))),
    }
}

/// Makes the node read its configuration again. Jobs and mounts keep running.
pub(crate) fn restart() -> Result<()> {
    if has_systemd() {
        return systemctl(&["try-restart", UNIT]);
    }
    terminate()?;
    start()
}

/// Stops the node for good.
pub(crate) fn stop() -> Result<()> {
    if has_systemd() && systemctl(&["cat", UNIT]).is_ok() {
        systemctl(&["disable", "--now", UNIT])?;
        systemctl(&["stop", "firefly-jobs.service"])?;
    }
    terminate()
}

fn terminate() -> Result<()> {
    let Some(pid) = process() else { return Ok(()) };
    // It may have exited meanwhile.
    let _ = kill_process(pid, Signal::TERM);
    let deadline = Instant::now() + STOP_TIMEOUT;
    while process() == Some(pid) {
        if Instant::now() > deadline {
            bail!("`ff serve` (process {pid}) does not stop: kill it, and repeat this command");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
