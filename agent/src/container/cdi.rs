//! The GPU driver's libraries, hooks and variables, from a Container Device Interface (CDI) specification.
//!
//! The edits of single devices are not needed: a container has the host's `/dev`, and the job's cgroup decides which
//! GPUs it can open.

use super::Context;
use scheduler_job::program::is_at_least;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

/// The standard directories. The first has priority.
const DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];
/// With older releases of the NVIDIA Container Toolkit, an image can take over the hooks (CVE-2025-23266).
const MIN_TOOLKIT_VERSION: &str = "1.17.8";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Specification {
    kind: String,
    #[serde(default)]
    container_edits: Edits,
}

/// What every container with a GPU needs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Edits {
    pub(super) env: Vec<String>,
    pub(super) mounts: Vec<Mount>,
    pub(super) hooks: Vec<Hook>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Mount {
    pub(super) host_path: String,
    pub(super) container_path: String,
    #[serde(default)]
    pub(super) options: Vec<String>,
    #[serde(rename = "type")]
    pub(super) kind: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Hook {
    pub(super) hook_name: String,
    pub(super) path: String,
    #[serde(default)]
    pub(super) args: Vec<String>,
    #[serde(default)]
    pub(super) env: Vec<String>,
}

impl Edits {
    /// Fails if the hooks, which run as root, are known to be unsafe on an image that a user has made.
    pub(super) fn check_hooks(&self) -> Result<(), String> {
        let is_toolkit = |path: &&str| path.ends_with("/nvidia-ctk") || path.ends_with("/nvidia-cdi-hook");
        for path in self.hooks.iter().map(|hook| &*hook.path).filter(is_toolkit).collect::<BTreeSet<_>>() {
            let output = Command::new(path).arg("--version").output().context(format_args!("run {path}"))?;
            if !is_at_least(&String::from_utf8_lossy(&output.stdout), MIN_TOOLKIT_VERSION) {
                return Err(format!(
                    "this node's NVIDIA Container Toolkit is not safe for an image that a user has imported: upgrade it \
                     to {MIN_TOOLKIT_VERSION} or newer"
                ));
            }
        }
        Ok(())
    }
}

/// The edits of the node's GPU specification, if it has one.
pub(super) fn gpu_edits() -> Result<Option<Edits>, String> {
    for directory in DIRECTORIES {
        let mut paths: Vec<PathBuf> =
            std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        paths.retain(|path| {
            path.extension().is_some_and(|extension| extension == "json" || extension == "yaml")
        });
        paths.sort();
        for path in paths {
            let operation = format!("read the CDI specification {}", path.display());
            let text = std::fs::read_to_string(&path).context(&operation)?;
            // JSON is YAML too.
            let specification: Specification = serde_saphyr::from_str(&text).context(&operation)?;
            // The `management.nvidia.com` vendor describes the GPU operator's own containers.
            if specification.kind.ends_with("/gpu") && !specification.kind.starts_with("management.") {
                return Ok(Some(specification.container_edits));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_toolkit_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nvidia-cdi-hook").display().to_string();
        let edits: Edits =
            serde_saphyr::from_str(&format!("hooks: [{{hookName: a, path: {path}}}]")).unwrap();
        for (version, is_safe) in [("1.17.7", false), ("1.18.0", true)] {
            // Another process writes it, because a descriptor that other tests' children inherit would keep it busy.
            let script = format!(
                "printf '#!/bin/sh\\necho NVIDIA CDI Hook version {version}' > {path}; chmod +x {path}"
            );
            assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
            assert_eq!(edits.check_hooks().is_ok(), is_safe);
        }
    }
}
