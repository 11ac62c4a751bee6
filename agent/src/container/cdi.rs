//! The GPU driver's libraries, hooks and variables, from a Container Device Interface (CDI) specification.
//!
//! The edits of single devices are not needed: a container has the host's `/dev`, and the job's cgroup decides which
//! GPUs it can open.

use super::Context;
use serde::Deserialize;
use std::path::PathBuf;

/// The standard directories. The first has priority.
const DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];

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
