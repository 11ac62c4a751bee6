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
//! command. Each host registers with the hub. `srun` ([`run_step`]) requests free ranks from the hub
//! and then talks to their hosts. Every connection is authenticated with the job's secret.
//!
//! * When an `srun` exits for any reason, its command is terminated on all ranks.
//! * When the script ends, all hosts exit with code 0, so the script determines the job's result.
//! * A shim's requests to its rank (SIGTERM, the files in `control/`) reach the running commands.

mod allocator;
mod client;
mod environment;
mod gpus;
mod host;
mod hub;
mod wire;

pub use allocator::Want;
pub use client::{Step, output_name, run_step};
pub use gpus::StepGpus;

use firefly_types::ClusterSecret;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;

/// The variable that holds the hub's `address:port`, for `srun` and hosts.
pub const STEPS: &str = "FIREFLY_STEPS";
/// The Slurm commands that this program implements.
const COMMANDS: [&str; 7] = ["srun", "sbatch", "squeue", "scancel", "sinfo", "sacct", "scontrol"];
/// Set in tasks started by `srun`.
pub(crate) const STEP_ID: &str = "SLURM_STEP_ID";

/// A batch job's layout and this rank's position in it, read from the environment.
#[derive(Clone, Debug)]
pub(crate) struct JobContext {
    pub(crate) rank: u32,
    pub(crate) ranks: u32,
    /// Ranks per node.
    pub(crate) ranks_per_node: u32,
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
        let number = |name: &str| {
            text(name)?.parse::<u32>().map_err(|_| io::Error::other(format!("{name} is not a number")))
        };
        let secret = ClusterSecret::from_hex(&text("FIREFLY_JOB_SECRET")?)
            .ok_or_else(|| io::Error::other("FIREFLY_JOB_SECRET is not a valid secret"))?;
        Ok(Self {
            rank: number("RANK")?,
            ranks: number("WORLD_SIZE")?,
            ranks_per_node: number("LOCAL_WORLD_SIZE")?.max(1),
            hub: text(STEPS)?,
            secret,
            own,
        })
    }

    /// Creates a directory of links to the Slurm commands, and returns a `PATH` that includes it.
    /// The links point to `/proc/PID/exe`, because the binary may be inaccessible to the user or
    /// may have been replaced.
    fn commands(&self) -> Option<String> {
        let dir = environment::commands(self.own.get("FIREFLY_STATUS")?);
        let program = format!("/proc/{}/exe", std::process::id());
        std::fs::create_dir(&dir).ok()?;
        let link = |name: &&str| std::os::unix::fs::symlink(&program, format!("{dir}/{name}"));
        COMMANDS.iter().try_for_each(link).ok()?;
        let path = self.own.get("PATH").map(String::as_str).unwrap_or_default();
        Some(format!("{dir}:{path}"))
    }
}

/// Runs the hub with `script`, or a host if `script` is empty, until the job's script ends.
pub fn steps_main(script: Vec<OsString>) -> ! {
    let run = || {
        let context = JobContext::from_env()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let code = runtime.block_on(async {
            if script.is_empty() {
                host::wait_for_steps(context).await
            } else {
                hub::run(context, script).await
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
