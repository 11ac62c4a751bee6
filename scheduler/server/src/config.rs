//! The daemon's configuration.

use crate::health::HealthSource;
use crate::page::Page;
use firefly_proto::scheduler::ClusterInfo;
use firefly_types::ClusterSecret;
use scheduler_core::Policy;
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// How to run a scheduler.
#[derive(Clone, Debug)]
pub struct SchedulerConfig {
    /// Where to serve gRPC; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Folder for state and logs. One daemon per folder.
    pub data_dir: PathBuf,
    /// Membership.
    pub secret: ClusterSecret,
    /// Times, limits, quotas, teams and groups.
    pub policy: Policy,
    /// The configuration file whose table `[scheduler.policy]` is read again on demand.
    pub policy_file: Option<PathBuf>,
    /// Whether a server could start with that file. A table with a mistyped header would otherwise just be missing.
    pub check_file: fn(&Path) -> Result<(), String>,
    /// A file that says in place of that table what it names; it need not exist.
    pub policy_over: Option<PathBuf>,
    /// Bytes of log that are kept of one job, over all its ranks and attempts; the oldest lines
    /// go first. Default 64 MiB: days of ordinary training output, and a thousand chatty jobs
    /// still fit a disk.
    pub log_bytes_per_job: u64,
    /// Bytes of log that are kept of each user's jobs; the log of the one that ended first goes first.
    /// Default 10 GiB.
    pub log_bytes_per_user: u64,
    /// Bytes of the event log, over all its segments; 0: none is kept. Default 1 GiB: a node costs
    /// about 8 MB a day, a job some ten KB for each of its attempts.
    pub event_log_bytes: u64,
    /// Where browsers come in. Default: nowhere.
    pub page: Option<Page>,
    /// The cluster's health, for users and the web UI. Default: unknown.
    pub health: Option<HealthSource>,
    /// Addresses of the fs3 managers whose file system the page shows. Default: none.
    pub files: Option<String>,
    /// What users learn about the cluster when they log in. The scheduler adds what it knows of fs3.
    pub cluster: Option<ClusterInfo>,
}

impl SchedulerConfig {
    /// With defaults for all knobs.
    pub fn new(listen: SocketAddr, data_dir: PathBuf, secret: ClusterSecret) -> Self {
        Self {
            listen,
            data_dir,
            secret,
            policy: Policy::default(),
            policy_file: None,
            check_file: |_| Ok(()),
            policy_over: None,
            log_bytes_per_job: 64 << 20,
            log_bytes_per_user: 10 << 30,
            event_log_bytes: 1 << 30,
            page: None,
            health: None,
            files: None,
            cluster: None,
        }
    }
}

/// What of a node's configuration is read again; the rest is not looked at.
#[derive(Deserialize)]
struct NodeFile {
    scheduler: Option<Section>,
}

#[derive(Deserialize)]
struct Section {
    #[serde(default)]
    policy: Policy,
}

/// The policy in a node's configuration file: its table `[scheduler.policy]`, or the defaults; in place of that what the
/// file `over` names, if there is one. The error names file, line and key, or says which rules contradict each other.
pub(crate) fn load_policy(path: &Path, over: Option<&Path>) -> Result<Policy, String> {
    let file: NodeFile = firefly_types::config::load(path).map_err(|e| e.to_string())?;
    let policy = valid_policy(path, file)?;
    let Some(over) = over.filter(|over| over.exists()) else { return Ok(policy) };
    let text = std::fs::read_to_string(over).map_err(|e| e.to_string());
    let laid = text.and_then(|text| policy_over(&policy, &text));
    laid.map_err(|e| format!("{}: {e}", over.display()))
}

/// The policy in `text`, which is the node configuration at `path`.
pub fn parse_policy(path: &Path, text: &str) -> Result<Policy, String> {
    let file = firefly_types::migrate::configuration(text).map_err(|e| format!("{}: {e}", path.display()))?;
    valid_policy(path, file)
}

fn valid_policy(path: &Path, file: NodeFile) -> Result<Policy, String> {
    let section = file.scheduler.ok_or_else(|| format!("{} has no section [scheduler]", path.display()))?;
    section.policy.validate().map_err(|e| format!("{}: [scheduler.policy]: {e}", path.display()))?;
    Ok(section.policy)
}

/// A policy with what `text`, a table like `[scheduler.policy]`, says in place of its own.
pub fn policy_over(policy: &Policy, text: &str) -> Result<Policy, String> {
    let policy = firefly_types::config::laid_over(policy, text).map_err(|e| e.to_string())?;
    policy.validate()?;
    Ok(policy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_is_read_or_refused_with_the_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("scheduler.toml");
        let load = |text: &str| {
            std::fs::write(&path, text).unwrap();
            load_policy(&path, None)
        };
        let good = "cluster_id = \"x\"\n[scheduler]\nlisten = \"y\"\n[[scheduler.policy.quotas]]\n\
                    user = \"ann\"\nnodes = 4\n[scheduler.policy.teams.vision]\nshares = 2\nusers = { ann = 1 }\n";
        let policy = load(good).unwrap();
        assert_eq!((policy.quotas[0].nodes, policy.teams["vision"].shares), (Some(4), 2));
        assert_eq!(load("[scheduler]\n").unwrap(), Policy::default());
        for (wrong, told) in [
            ("[scheduler.policy]\nquantums = 3\n", "line 2"),
            ("[scheduler.policy]\nquantum_ms = -3\n", "quantum_ms = -3"),
            ("[scheduler.policy]\norder = [\"age\", \"age\"]\n", "twice"),
            ("[scheduler.policy.teams.a]\nshares = 0\n", "team \"a\""),
            ("[storage]\n", "no section [scheduler]"),
        ] {
            let error = load(wrong).unwrap_err();
            assert!(error.contains(told) && error.contains("scheduler.toml"), "{error}");
        }
        std::fs::write(&path, good).unwrap();
        let over = dir.path().join("over.toml");
        let load = |text: &str| {
            std::fs::write(&over, text).unwrap();
            load_policy(&path, Some(&over))
        };
        let policy = load("quantum_ms = 7000\n[teams.vision]\nshares = 3\n").unwrap();
        assert_eq!((policy.quantum_ms, policy.teams["vision"].shares, policy.quotas.len()), (7000, 3, 1));
        let error = load("[teams.vision]\nshares = 0\n").unwrap_err();
        assert!(error.contains("over.toml") && error.contains("vision"), "{error}");
        std::fs::remove_file(&over).unwrap();
        assert_eq!(load_policy(&path, Some(&over)).unwrap().teams["vision"].shares, 2);
    }
}
