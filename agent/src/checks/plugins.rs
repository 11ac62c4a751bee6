//! Site health checks in the style of Nagios plugins: the exit code gives the severity, and the
//! first line of output gives the reason.

use super::{CheckResult, readings};
use crate::config::CheckSettings;
use crate::status::AgentStatus;
use crate::sys;
use rustix::process::Signal;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::task::JoinHandle;

/// The uid and gid of `nobody`.
const NOBODY: u32 = 65_534;
/// Output beyond this is discarded.
const MAX_OUTPUT_BYTES: u64 = 4096;

/// The running plugins.
#[derive(Default)]
pub(crate) struct Plugins {
    /// A task lasts until its process exits, so a plugin never runs twice concurrently.
    running: HashMap<String, JoinHandle<()>>,
}

impl Plugins {
    pub(crate) fn are_running(&self) -> bool {
        self.running.values().any(|task| !task.is_finished())
    }

    /// Starts each plugin that is not already running.
    pub(crate) fn start(&mut self, settings: &CheckSettings, agent: &Arc<AgentStatus>) {
        let Some(dir) = &settings.plugins else { return };
        let programs = programs(dir);
        let (gone, limit) =
            (self.running.extract_if(|name, _| !programs.contains_key(name)), settings.plugin_timeout_ms);
        gone.for_each(|(name, _)| agent.checks.remove(&name));
        for (name, program) in programs {
            if settings.disabled.contains(&name)
                || self.running.get(&name).is_some_and(|task| !task.is_finished())
            {
                continue;
            }
            let drop_privileges = !settings.plugins_as_root && rustix::process::geteuid().is_root();
            let (agent, check) = (agent.clone(), name.clone());
            let task = async move {
                run(&program, Duration::from_millis(limit), drop_privileges, &agent, &check).await
            };
            self.running.insert(name, tokio::spawn(task));
        }
    }
}

/// The executable files in `folder`, by check name.
fn programs(dir: &Path) -> HashMap<String, PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let program = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
        // Follow symlinks, because packaged plugins are usually enabled by linking them.
        let is_program =
            fs::metadata(entry.path()).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0);
        is_program.then(|| (format!("site/{name}"), entry.path()))
    };
    entries.filter_map(program).collect()
}

/// Runs one plugin. Returns only once its process has exited, even after a timeout.
async fn run(program: &Path, limit: Duration, drop_privileges: bool, agent: &AgentStatus, check: &str) {
    let report = |result| agent.checks.set(check, result, sys::unix_ms());
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.current_dir("/").process_group(0).kill_on_drop(true);
    if drop_privileges {
        command.uid(NOBODY).gid(NOBODY);
    }
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(e) => return report(CheckResult::unknown(format!("cannot run the plugin: {e}"))),
    };
    let group = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let output = child.stdout.take();
    let finished = async {
        let text = match output {
            Some(output) => first(output).await,
            None => Vec::new(),
        };
        (text, child.wait().await)
    };
    if let Ok((text, status)) = tokio::time::timeout(limit, finished).await {
        let code = status.ok().and_then(|status| status.code());
        return report(readings::plugin(code, &String::from_utf8_lossy(&text)));
    }
    report(CheckResult::unknown(format!("the plugin timed out after {} s", limit.as_secs_f32())));
    sys::signal_group(group, Signal::KILL);
    let _ = child.wait().await;
}

/// Reads `output` to its end and returns the first part.
async fn first(mut output: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut text = Vec::new();
    let _ = (&mut output).take(MAX_OUTPUT_BYTES).read_to_end(&mut text).await;
    let _ = tokio::io::copy(&mut output, &mut tokio::io::sink()).await;
    text
}

#[cfg(test)]
mod tests {
    use super::super::State;
    use super::*;

    #[tokio::test]
    async fn plugins_run_unprivileged_singly_and_with_a_timeout() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let add = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        };
        add("who", "echo $(id -u) $(id -G); exit 1");
        add("slow", "sleep 100");
        add("much", "seq 100000; exit 2");
        fs::write(dir.path().join("README"), "no program").unwrap();
        let plugins = Some(dir.path().to_owned());
        let settings = CheckSettings { plugins, plugin_timeout_ms: 500, ..CheckSettings::default() };
        let (agent, mut all) = (Arc::<AgentStatus>::default(), Plugins::default());
        all.start(&settings, &agent);
        let first = all.running["site/slow"].id();
        all.start(&settings, &agent);
        assert_eq!(all.running["site/slow"].id(), first, "the plugin is still running");
        for task in all.running.values_mut() {
            task.await.unwrap();
        }
        let text = |name: &str| agent.checks.all().remove(name).unwrap().result;
        let uid = rustix::process::geteuid();
        if uid.is_root() {
            assert_eq!(text("site/who"), CheckResult::warning("65534 65534"));
        }
        assert_eq!(text("site/much"), CheckResult::critical("1"));
        assert_eq!(text("site/slow").state, State::Unknown);
        assert_eq!(agent.checks.all().len(), 3);
    }
}
