//! The layout of a state directory: configurations, logs and process records.

use crate::context::{Context, MACHINE_STATE};
use crate::migrate;
use crate::process::{ProcessRecord, start_ticks};
use anyhow::{Context as _, Result};
use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A cluster's state directory on this machine.
#[derive(Clone, Debug)]
pub struct StateDir {
    state: PathBuf,
}

/// Whether a state directory was moved or copied to its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The cluster was created or last started here.
    Here,
    /// The cluster no longer exists at its former location.
    Moved(PathBuf),
    /// The original still exists at this location.
    Copied(PathBuf),
}

impl StateDir {
    /// The state directory at `state`, which need not exist.
    pub fn at(state: &Path) -> Self {
        Self { state: state.to_owned() }
    }

    /// The directory's path.
    pub fn state(&self) -> &Path {
        &self.state
    }

    /// The directory of the roles' logs.
    pub fn logs(&self) -> PathBuf {
        if self.state == Path::new(MACHINE_STATE) {
            "/var/log/firefly".into()
        } else {
            self.state.join("logs")
        }
    }

    /// The directory of the process records.
    pub fn records(&self) -> PathBuf {
        if self.state == Path::new(MACHINE_STATE) { "/run/firefly".into() } else { self.state.join("run") }
    }

    /// The directory of the Prometheus discovery files.
    pub fn metrics(&self) -> PathBuf {
        self.records().join("metrics")
    }

    /// The Prometheus discovery file of one process.
    pub fn metrics_of(&self, name: &str) -> PathBuf {
        metrics_beside(&self.ready_path(name))
    }

    /// Whether the directory holds a cluster.
    pub fn exists(&self) -> bool {
        self.state.join("cluster.toml").exists()
    }

    pub fn config_path(&self, name: &str) -> PathBuf {
        self.state.join("conf").join(format!("{name}.toml"))
    }

    pub fn record_path(&self, name: &str) -> PathBuf {
        self.records().join(format!("{name}.json"))
    }

    /// The roles configured here, in start order.
    pub fn roles(&self) -> Result<Vec<String>> {
        let rank = |name: &str| {
            ["manager", "meta", "storage", "scheduler", "agent"].iter().position(|p| name.starts_with(p))
        };
        let dir = self.state.join("conf");
        if self.exists() && !dir.exists() {
            // The cluster's servers run on other machines.
            return Ok(Vec::new());
        }
        let mut names: Vec<String> = fs::read_dir(&dir)
            .map_err(|error| match error.kind() {
                ErrorKind::NotFound => {
                    anyhow::anyhow!("no cluster in {}: start one with `ff up`", self.state.display())
                }
                _ => anyhow::anyhow!("cannot read {}: {error}", dir.display()),
            })?
            .filter_map(|entry| {
                entry.ok()?.file_name().into_string().ok()?.strip_suffix(".toml").map(str::to_owned)
            })
            .filter(|name| rank(name).is_some())
            .collect();
        names.sort_by_key(|name| (rank(name), name.clone()));
        Ok(names)
    }

    /// The record of a role's process, if it was started and still runs.
    pub fn running(&self, name: &str) -> Option<ProcessRecord> {
        if matches!(self.origin(), Ok(Origin::Copied(_))) {
            // The records describe the original's processes.
            return None;
        }
        let text = fs::read(self.record_path(name)).ok()?;
        let record: ProcessRecord = serde_json::from_slice(&text).ok()?;
        (start_ticks(record.pid) == Some(record.start_ticks)).then_some(record)
    }

    pub fn record(&self, record: &ProcessRecord) -> Result<()> {
        let path = self.record_path(&record.name);
        fs::write(&path, serde_json::to_vec_pretty(record)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn ready_path(&self, name: &str) -> PathBuf {
        self.records().join(format!("{name}.ready"))
    }

    /// Whether a role should be running: it was started, and was not asked to stop.
    pub fn should_run(&self, name: &str) -> bool {
        self.record_path(name).exists() && !self.ready_path(name).with_extension("ended").exists()
    }

    pub fn log_path(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// Opens the cluster for a command.
    pub fn context(&self) -> Result<Context> {
        Context::open(&self.state, false)
    }

    pub fn home_path(&self) -> PathBuf {
        self.state().join("home")
    }

    /// Detects whether the directory was moved or copied.
    pub fn origin(&self) -> Result<Origin> {
        let home = match fs::read(self.home_path()) {
            Ok(path) => PathBuf::from(OsStr::from_bytes(&path)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => match migrate::former_home(self)? {
                Some(home) => home,
                None => return Ok(Origin::Here),
            },
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", self.home_path().display()));
            }
        };
        let file_id = |path: &Path| fs::metadata(path).map(|m| (m.dev(), m.ino())).ok();
        if file_id(&home) == file_id(self.state()) {
            return Ok(Origin::Here);
        }
        // An unreadable directory may well be the original.
        let original_exists = home.join("cluster.toml").try_exists().unwrap_or(true);
        let is_other_cluster = StateDir::at(&home).context().is_ok_and(|there| {
            self.context().is_ok_and(|here| here.cluster.cluster_id != there.cluster.cluster_id)
        });
        Ok(if original_exists && !is_other_cluster { Origin::Copied(home) } else { Origin::Moved(home) })
    }
}

/// The Prometheus discovery file of the process whose ready file is `ready`.
pub fn metrics_beside(ready: &Path) -> PathBuf {
    ready.with_file_name("metrics").join(ready.file_name().unwrap_or_default()).with_extension("json")
}
