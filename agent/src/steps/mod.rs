//! Batch scripts and job steps. The script runs once, in rank 0, and its `srun` commands run on the
//! job's ranks.
//!
//! ```text
//! rank 0:   shim -> hub -> script -> srun ---+
//!                    ^                       | one connection per task, relayed by the hub
//! rank r:   shim -> host -> the command <----+
//! ```
//!
//! The shims run the hub and the hosts ([`steps_main`]) as the job's user, in place of the job's
//! command. Each host registers with the hub. `srun` ([`BatchJob::run`]) requests free ranks from the hub
//! and then talks to their hosts. Every connection is authenticated with the job's secret.
//!
//! * When an `srun` exits for any reason, its command is terminated on all ranks.
//! * When the script ends, all hosts exit with code 0, so the script determines the job's result.
//! * A shim's requests to its rank (SIGTERM, the files in `control/`) reach the running commands.

mod allocator;
mod batch_job;
mod client;
mod command;
mod environment;
mod gpus;
mod host;
mod hub;
mod memory;
pub(crate) mod session;
pub mod session_client;
mod ssh;
mod wire;

pub use allocator::Want;
pub use batch_job::BatchJob;
pub use client::{Step, output_name};
pub use gpus::StepGpus;
pub use wire::StepInfo;

use crate::tasks::TaskLayout;
use firefly_types::ClusterSecret;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::time::Duration;

/// The variable that holds the hub's `address:port`, for `srun` and hosts.
pub const STEPS: &str = "FIREFLY_STEPS";
/// The Slurm commands that this program implements.
pub(crate) const COMMANDS: [&str; 10] =
    ["srun", "sbatch", "salloc", "squeue", "scancel", "sinfo", "sacct", "scontrol", "sacctmgr", "sshare"];
/// The first arguments that select other modes of [`steps_main`]. No interpreter is named like this.
pub(crate) const SESSION: &str = "@session";
const CONTAINER: &str = "@container";
const LOGIN: &str = "@login";
/// The variable that tells a session its task's NUMA node and minimum number of CPUs, as `NODE:CPUS`.
const NUMA_BINDING: &str = "FIREFLY_NUMA_BINDING";
/// The variable that holds [`Settings`], as JSON.
pub(crate) const SETTINGS: &str = "FIREFLY_STEP_SETTINGS";
/// The variable that holds the job's host names. Workflow managers unset Slurm's.
pub(crate) const HOSTS: &str = "FIREFLY_HOSTS";
/// The variable that holds the values of a task's overridable variables at its start, as JSON.
const DEFAULTS: &str = "FIREFLY_STEP_DEFAULTS";
/// The variable that names the file for a batch script's standard input.
pub const INPUT_FILE: &str = "FIREFLY_INPUT_FILE";
/// The variables that belong to one batch job, and not to the jobs that it submits.
pub const STEP_VARIABLES: [&str; 5] = [STEPS, SETTINGS, HOSTS, DEFAULTS, INPUT_FILE];
/// If this variable is `a`, steps append to their output files.
pub const OPEN_MODE: &str = "SLURM_OPEN_MODE";
/// The minimum time between SIGTERM and SIGKILL for a step's tasks.
const MIN_GRACE: Duration = Duration::from_secs(10);
/// Set in tasks started by `srun`.
pub(crate) const STEP_ID: &str = "SLURM_STEP_ID";

/// What the shim tells the hub and the hosts. Scripts change `RANK` and Slurm's variables as they like.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) rank: u32,
    pub(crate) layout: TaskLayout,
    pub(crate) cores_per_node: u32,
    pub(crate) grace_ms: u64,
    pub(crate) master_address: String,
    /// The rendezvous variables that the submitter has set.
    pub(crate) exported: Vec<String>,
}

/// A batch job's layout and this rank's position in it, read from the environment.
#[derive(Clone, Debug)]
pub(crate) struct JobContext {
    pub(crate) settings: Settings,
    pub(crate) hub: String,
    pub(crate) secret: ClusterSecret,
    /// The environment set by the launcher.
    pub(crate) own: BTreeMap<String, String>,
}

impl JobContext {
    pub(crate) fn from_env() -> io::Result<Self> {
        let own: BTreeMap<String, String> = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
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
        let secret = ClusterSecret::from_hex(&text("FIREFLY_JOB_SECRET")?)
            .ok_or_else(|| io::Error::other("FIREFLY_JOB_SECRET is not a valid secret"))?;
        Ok(Self { settings, hub: text(STEPS)?, secret, own })
    }

    /// The host name of each of the job's nodes.
    fn hosts(&self) -> Vec<&str> {
        let list = self.own.get(HOSTS).or(self.own.get("SLURM_JOB_NODELIST"));
        list.into_iter().flat_map(|list| list.split(',')).collect()
    }

    /// The time between SIGTERM and SIGKILL for a step's tasks.
    fn grace(&self) -> Duration {
        Duration::from_millis(self.settings.grace_ms).max(MIN_GRACE)
    }

    /// Creates a directory of links to the Slurm commands, and returns a `PATH` that includes it.
    /// The links point to `/proc/PID/exe`, because the binary may be inaccessible to the user or
    /// may have been replaced.
    fn commands(&self) -> Option<String> {
        let dir = environment::commands(self.own.get("FIREFLY_STATUS")?);
        std::fs::create_dir(&dir).ok()?;
        let link = |name: &&str| {
            std::os::unix::fs::symlink(crate::container::command_path(name), format!("{dir}/{name}"))
        };
        COMMANDS.iter().try_for_each(link).ok()?;
        let path = self.own.get("PATH").map(String::as_str).unwrap_or_default();
        Some(format!("{dir}:{path}"))
    }
}

/// Runs the hub with `script`, or a host if `script` is empty, until the job's script ends. Sessions start
/// here too.
pub fn steps_main(script: Vec<OsString>) -> ! {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let code = runtime.block_on(async {
            match script.first().map(|first| first.to_str()) {
                None => host::wait_for_steps(JobContext::from_env()?).await,
                Some(Some(SESSION)) => session::serve().await,
                Some(Some(CONTAINER)) => session_client::run_in_container(&script[1..]).await,
                Some(Some(LOGIN)) => Err(ssh::login(&script[1..])),
                Some(_) => hub::run(JobContext::from_env()?, script).await,
            }
        });
        runtime.shutdown_background();
        code
    };
    match run() {
        Ok(code) => std::process::exit(code),
        Err(e) => {
            firefly_types::eprintln!("firefly: {e}");
            std::process::exit(1)
        }
    }
}
