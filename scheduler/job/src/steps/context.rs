//! The description of a batch job in the environment of its processes.

use crate::tasks::TaskLayout;
use crate::variables::{self, HOSTS, JOB_SECRET, SETTINGS, STEPS};
use firefly_types::ClusterSecret;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The minimum time between SIGTERM and SIGKILL for a step's tasks.
pub const MIN_GRACE: Duration = Duration::from_secs(10);

/// What the shim tells the hub and the hosts. Scripts change `RANK` and Slurm's variables as they like.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    pub rank: u32,
    pub layout: TaskLayout,
    pub cores_per_node: u32,
    pub grace_ms: u64,
    pub master_address: String,
    /// The rendezvous variables that the submitter has set.
    pub exported: Vec<String>,
    /// Whether the job's options determine its number of tasks, which its steps then inherit.
    #[serde(default)]
    pub has_task_count: bool,
    /// Whether the job has `--ntasks-per-node`. Its variable is set in any case.
    #[serde(default)]
    pub has_tasks_per_node: bool,
}

/// A batch job's layout and this rank's position in it, read from the environment.
#[derive(Clone, Debug)]
pub struct JobContext {
    pub settings: Settings,
    pub hub: String,
    pub secret: ClusterSecret,
    /// The environment set by the launcher.
    pub own: BTreeMap<String, String>,
}

impl JobContext {
    /// Fails outside a batch job.
    pub fn from_env() -> io::Result<Self> {
        let own = variables::of_process();
        let text = |name: &str| {
            own.get(name).cloned().ok_or_else(|| {
                io::Error::other(format!("{name} is not set: this command must run inside a batch job"))
            })
        };
        // An upgraded `srun` can run in a job whose shim did not set the variable.
        let settings = own.get(SETTINGS).map(|text| serde_json::from_str(text)).transpose();
        let settings = settings
            .map_err(|e| io::Error::other(format!("{SETTINGS} is damaged: {e}")))?
            .unwrap_or_default();
        let secret = ClusterSecret::from_hex(&text(JOB_SECRET)?)
            .ok_or_else(|| io::Error::other("FIREFLY_JOB_SECRET is not a valid secret"))?;
        Ok(Self { settings, hub: text(STEPS)?, secret, own })
    }

    /// The host name of each of the job's nodes.
    pub fn hosts(&self) -> Vec<&str> {
        let list = self.own.get(HOSTS).or(self.own.get("SLURM_JOB_NODELIST"));
        list.into_iter().flat_map(|list| list.split(',')).collect()
    }

    /// The time between SIGTERM and SIGKILL for a step's tasks.
    pub fn grace(&self) -> Duration {
        Duration::from_millis(self.settings.grace_ms).max(MIN_GRACE)
    }
}
