//! Programs of the site's own that look at the node, in the manner of Nagios' plug-ins: the exit code says how it is, the
//! first line of output why.

use super::{Verdict, readings};
use crate::config::CheckSettings;
use crate::pulse::Pulse;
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

/// Who may do least, on every Linux.
const NOBODY: u32 = 65_534;
/// So much of their output is looked at.
const OUTPUT: u64 = 4096;

/// The plug-ins that run.
#[derive(Default)]
pub(crate) struct Plugins {
    /// Each until its process has ended, so that none runs twice at a time.
    running: HashMap<String, JoinHandle<()>>,
}

impl Plugins {
    /// Starts those that do not run.
    pub(crate) fn start(&mut self, settings: &CheckSettings, pulse: &Arc<Pulse>) {
        let Some(folder) = &settings.plugins else { return };
        let programs = programs(folder);
        let (gone, limit) =
            (self.running.extract_if(|name, _| !programs.contains_key(name)), settings.plugin_timeout_ms);
        gone.for_each(|(name, _)| pulse.checks.remove(&name));
        for (name, program) in programs {
            if settings.off.contains(&name) || self.running.get(&name).is_some_and(|task| !task.is_finished())
            {
                continue;
            }
            let lower = !settings.plugins_as_root && rustix::process::geteuid().is_root();
            let (pulse, check) = (pulse.clone(), name.clone());
            let task =
                async move { run(&program, Duration::from_millis(limit), lower, &pulse, &check).await };
            self.running.insert(name, tokio::spawn(task));
        }
    }
}

/// Files in the folder that can be run, by the names of their checks.
fn programs(folder: &Path) -> HashMap<String, PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let program = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok().filter(|name| !name.starts_with('.'))?;
        // Through links, as packages of plug-ins are taken into use.
        let is_program =
            fs::metadata(entry.path()).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0);
        is_program.then(|| (format!("site/{name}"), entry.path()))
    };
    entries.filter_map(program).collect()
}

/// Runs one, and returns when it has ended, however long that takes.
async fn run(program: &Path, limit: Duration, lower: bool, pulse: &Pulse, check: &str) {
    let tell = |verdict| pulse.checks.set(check, verdict, sys::unix_ms());
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.current_dir("/").process_group(0).kill_on_drop(true);
    if lower {
        command.uid(NOBODY).gid(NOBODY);
    }
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(e) => return tell(Verdict::unknown(format!("cannot run the plugin: {e}"))),
    };
    let group = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let output = child.stdout.take();
    let whole = async {
        let said = match output {
            Some(output) => first(output).await,
            None => Vec::new(),
        };
        (said, child.wait().await)
    };
    if let Ok((said, status)) = tokio::time::timeout(limit, whole).await {
        let code = status.ok().and_then(|status| status.code());
        return tell(readings::plugin(code, &String::from_utf8_lossy(&said)));
    }
    tell(Verdict::unknown(format!("the plugin timed out after {} s", limit.as_secs_f32())));
    sys::signal_group(group, Signal::KILL);
    let _ = child.wait().await;
}

/// The beginning of what it writes, once it has written all.
async fn first(mut output: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut said = Vec::new();
    let _ = (&mut output).take(OUTPUT).read_to_end(&mut said).await;
    let _ = tokio::io::copy(&mut output, &mut tokio::io::sink()).await;
    said
}

#[cfg(test)]
mod tests {
    use super::super::State;
    use super::*;

    #[tokio::test]
    async fn a_plug_in_runs_as_nobody_once_at_a_time_and_not_for_ever() {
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
        let (pulse, mut all) = (Arc::<Pulse>::default(), Plugins::default());
        all.start(&settings, &pulse);
        let first = all.running["site/slow"].id();
        all.start(&settings, &pulse);
        assert_eq!(all.running["site/slow"].id(), first, "the plugin is still running");
        for task in all.running.values_mut() {
            task.await.unwrap();
        }
        let said = |name: &str| pulse.checks.all().remove(name).unwrap().verdict;
        let uid = rustix::process::geteuid();
        if uid.is_root() {
            assert_eq!(said("site/who"), Verdict::warning("65534 65534"));
        }
        assert_eq!(said("site/much"), Verdict::critical("1"));
        assert_eq!(said("site/slow").state, State::Unknown);
        assert_eq!(pulse.checks.all().len(), 3);
    }
}
