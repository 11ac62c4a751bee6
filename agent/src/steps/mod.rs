//! Batch scripts: the script runs once, in rank 0, and what it starts with `srun` runs in the job's processes.
//!
//! ```text
//! rank 0:   shim -> hub -> script -> srun ---+
//!                    ^                       | one connection for each process, passed on by the hub
//! rank r:   shim -> host -> the command <----+
//! ```
//!
//! Hub and hosts are this program, run by the shims in place of the job's command, as the job's user ([`steps_main`]).
//! A host offers itself to the hub; `srun` ([`run_step`]) asks the hub for processes, gets those that no other step has,
//! and talks to their hosts. Whoever connects proves that it belongs to the attempt, by the job's secret.
//!
//! * The end of an `srun`, however it comes, ends its command everywhere.
//! * The end of the script ends all hosts, with code 0: what the job comes to is what the script does.
//! * What a shim asks of its rank (SIGTERM, the files in `control/`) reaches what runs there.

mod choice;
mod client;
mod environment;
mod host;
mod hub;
mod wire;

pub use choice::Want;
pub use client::{Step, output_name, run_step};

use firefly_types::ClusterSecret;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;

/// Where the hub listens, for `srun` and hosts: `address:port`.
pub const STEPS: &str = "FIREFLY_STEPS";
/// Names of Slurm's that this program answers to.
const COMMANDS: [&str; 7] = ["srun", "sbatch", "squeue", "scancel", "sinfo", "sacct", "scontrol"];
/// Set in what `srun` has started.
pub(crate) const STEP_ID: &str = "SLURM_STEP_ID";

/// What a process of a batch job knows of itself and the others, from its environment.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) rank: u32,
    pub(crate) ranks: u32,
    /// Processes on each node.
    pub(crate) each: u32,
    pub(crate) hub: String,
    pub(crate) secret: ClusterSecret,
    /// The environment that the launcher gave.
    pub(crate) own: BTreeMap<String, String>,
}

impl Place {
    pub(crate) fn find_out() -> io::Result<Self> {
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
            each: number("LOCAL_WORLD_SIZE")?.max(1),
            hub: text(STEPS)?,
            secret,
            own,
        })
    }

    /// Makes a folder in which the job finds Slurm's commands; returns the path to look for programs. The commands are
    /// this very process's program: its file may lie where the job's user cannot go, or have been replaced.
    fn commands(&self) -> Option<String> {
        let folder = environment::commands(self.own.get("FIREFLY_STATUS")?);
        let program = format!("/proc/{}/exe", std::process::id());
        std::fs::create_dir(&folder).ok()?;
        let link = |name: &&str| std::os::unix::fs::symlink(&program, format!("{folder}/{name}"));
        COMMANDS.iter().try_for_each(link).ok()?;
        let path = self.own.get("PATH").map(String::as_str).unwrap_or_default();
        Some(format!("{folder}:{path}"))
    }
}

/// Runs the hub with the job's script, or a host if there is none, until the script has ended.
pub fn steps_main(script: Vec<OsString>) -> ! {
    let run = || {
        let place = Place::find_out()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let code = runtime.block_on(async {
            if script.is_empty() { host::wait_for_steps(place).await } else { hub::run(place, script).await }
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
