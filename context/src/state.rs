//! The layout of a state directory: configurations, logs and process records.

use crate::context::{Context, MACHINE_STATE};
use crate::process::{ProcessRecord, start_ticks};
use anyhow::{Context as _, Result};
use serde::Deserialize;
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

/// How a state folder came to lie where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It was made or started here before.
    Here,
    /// Nothing is left of the cluster where it was.
    Moved(PathBuf),
    /// The folder that it was copied from is still there.
    Copied(PathBuf),
}

impl StateDir {
    /// The cluster in the state folder `state`.
    pub fn at(state: &Path) -> Self {
        Self { state: state.to_owned() }
    }

    /// The state folder.
    pub fn state(&self) -> &Path {
        &self.state
    }

    /// Where the roles write their logs.
    pub fn logs(&self) -> PathBuf {
        if self.state == Path::new(MACHINE_STATE) {
            "/var/log/firefly".into()
        } else {
            self.state.join("logs")
        }
    }

    /// Where the records of processes are.
    pub fn records(&self) -> PathBuf {
        if self.state == Path::new(MACHINE_STATE) { "/run/firefly".into() } else { self.state.join("run") }
    }

    /// Where processes say at which address Prometheus can ask them.
    pub fn metrics(&self) -> PathBuf {
        self.records().join("metrics")
    }

    /// The file by which one process says so.
    pub fn metrics_of(&self, name: &str) -> PathBuf {
        metrics_beside(&self.ready_path(name))
    }

    /// Whether a cluster has been laid out here.
    pub fn exists(&self) -> bool {
        self.state.join("cluster.toml").exists()
    }

    pub fn config_path(&self, name: &str) -> PathBuf {
        self.state.join("conf").join(format!("{name}.toml"))
    }

    pub fn record_path(&self, name: &str) -> PathBuf {
        self.records().join(format!("{name}.json"))
    }

    /// The roles laid out here, in the order in which they must start.
    pub fn roles(&self) -> Result<Vec<String>> {
        let rank = |name: &str| {
            ["manager", "meta", "storage", "scheduler", "agent"].iter().position(|p| name.starts_with(p))
        };
        let dir = self.state.join("conf");
        if self.exists() && !dir.exists() {
            // Its servers run elsewhere.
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
            // The records are of the original's processes.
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

    /// Whether a role that does not run should: it was started, and not asked to stop.
    pub fn is_wanted(&self, name: &str) -> bool {
        self.record_path(name).exists() && !self.ready_path(name).with_extension("ended").exists()
    }

    pub fn log_path(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// How a command reaches this cluster.
    pub fn context(&self) -> Result<Context> {
        Context::open(&self.state, false)
    }

    pub fn home_path(&self) -> PathBuf {
        self.state().join("home")
    }

    /// How the folder came here.
    pub fn origin(&self) -> Result<Origin> {
        let home = match fs::read(self.home_path()) {
            Ok(path) => PathBuf::from(OsStr::from_bytes(&path)),
            // Releases before wrote absolute paths instead.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                match self.path_in_configurations()? {
                    Some(home) => home,
                    None => return Ok(Origin::Here),
                }
            }
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", self.home_path().display()));
            }
        };
        let folder = |path: &Path| fs::metadata(path).map(|m| (m.dev(), m.ino())).ok();
        if folder(&home) == folder(self.state()) {
            return Ok(Origin::Here);
        }
        // One that cannot be looked into may well be the original.
        let is_there = home.join("cluster.toml").try_exists().unwrap_or(true);
        let is_another = StateDir::at(&home).context().is_ok_and(|there| {
            self.context().is_ok_and(|here| here.cluster.cluster_id != there.cluster.cluster_id)
        });
        Ok(if is_there && !is_another { Origin::Copied(home) } else { Origin::Moved(home) })
    }

    /// The state folder that the manager's configuration names, if that has an absolute path.
    pub fn path_in_configurations(&self) -> Result<Option<PathBuf>> {
        let path = self.config_path("manager");
        if !path.exists() {
            return Ok(None);
        }
        #[derive(Deserialize)]
        struct Paths {
            secret_file: PathBuf,
        }
        let config: Paths = firefly_types::config::load(&path)?;
        Ok(config.secret_file.parent().filter(|dir| dir.is_absolute()).map(Path::to_owned))
    }
}

/// The file by which a process whose ready file is this one tells Prometheus where to ask.
pub fn metrics_beside(ready: &Path) -> PathBuf {
    ready.with_file_name("metrics").join(ready.file_name().unwrap_or_default()).with_extension("json")
}
