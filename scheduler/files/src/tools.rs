//! The external programs that do the work of imports and snapshots.

use anyhow::{Result, anyhow};
use std::io::IsTerminal;
use std::process::{Output, Stdio};
use std::sync::OnceLock;
use tokio::process::{Child, Command};

/// The user and group ID of the tools, if they do not run as this process's user.
pub(crate) static UID: OnceLock<u32> = OnceLock::new();
/// The offset of the builder's user ID. [`UID`] contains a process ID, and this exceeds all of them.
const BUILDER_UID_OFFSET: u32 = 1 << 22;

/// The roles have different user IDs, so that a layer that subverts a tool cannot supply the published file.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// The tools that parse the image.
    Reader,
    /// mksquashfs.
    Builder,
}

/// The user and group ID of a role's tools, if they differ from this process's.
pub(crate) fn identity(role: Role) -> Option<(u32, u32)> {
    let id = *UID.get()?;
    Some((if matches!(role, Role::Builder) { id + BUILDER_UID_OFFSET } else { id }, id))
}

/// A command that is killed if its import is cancelled. Its standard output is captured.
pub(crate) fn tool(name: &str) -> Command {
    tool_as(Role::Reader, name)
}

pub(crate) fn tool_as(role: Role, name: &str) -> Command {
    let mut command = Command::new(name);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .env("LC_ALL", "C");
    if let Some((uid, gid)) = identity(role) {
        command.uid(uid).gid(gid).env("HOME", "/nonexistent");
    }
    command
}

/// Shows a tool's own progress bars on a terminal.
pub(crate) fn with_progress(command: &mut Command) -> &mut Command {
    if std::io::stderr().is_terminal() { command.stdout(std::io::stderr()) } else { command }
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
