//! The external programs that do the work of imports and snapshots.

use anyhow::{Result, anyhow};
use std::process::{Output, Stdio};
use std::sync::OnceLock;
use tokio::process::{Child, Command};

/// The user that the tools run as, if it is not this process's.
pub(crate) static UID: OnceLock<u32> = OnceLock::new();

/// A command that is killed if its import is cancelled. Its standard output is captured.
pub(crate) fn tool(name: &str) -> Command {
    let mut command = Command::new(name);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .env("LC_ALL", "C");
    if let Some(uid) = UID.get() {
        command.uid(*uid).gid(*uid).env("HOME", "/nonexistent");
    }
    command
}

fn name(command: &Command) -> String {
    command.as_std().get_program().display().to_string()
}

pub(crate) fn spawn(command: &mut Command) -> Result<Child> {
    command.spawn().map_err(|error| {
        let name = name(command);
        let package = if name.ends_with("squashfs") { "squashfs-tools" } else { &name };
        anyhow!("cannot run {name}: {error}; install the package {package}")
    })
}

/// Waits for a command's child. The error has the last line of its standard error.
pub(crate) async fn finish(command: &Command, child: Child) -> Result<Vec<u8>> {
    let Output { status, stdout, stderr } = child.wait_with_output().await?;
    if status.success() {
        return Ok(stdout);
    }
    let stderr = String::from_utf8_lossy(&stderr);
    // git's last line is only the advice that follows the cause.
    if let Some((_, cause)) = stderr.split_once("fatal: ").filter(|_| name(command) == "git") {
        return Err(anyhow!("git: {}", cause.split_whitespace().collect::<Vec<_>>().join(" ")));
    }
    let line = stderr.lines().rfind(|line| !line.trim().is_empty()).map_or(status.to_string(), str::to_owned);
    // skopeo logs `time="…" level=fatal msg="…"`.
    let message = line.split_once(" msg=").map_or(&*line, |(_, message)| message.trim_matches('"'));
    Err(anyhow!("{}: {}", name(command), message.replace("\\\"", "\"").trim()))
}

/// Runs a command, and returns its standard output.
pub(crate) async fn output(command: &mut Command) -> Result<Vec<u8>> {
    let child = spawn(command)?;
    finish(command, child).await
}
