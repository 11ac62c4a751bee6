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
//! command. Each host registers with the hub. `srun` ([`scheduler_job::steps::BatchJob::run`]) requests free ranks from the hub
//! and then talks to their hosts. Every connection is authenticated and encrypted with the job's secret.
//!
//! * When an `srun` exits for any reason, its command is terminated on all ranks.
//! * When the script ends, all hosts exit with code 0, so the script determines the job's result.
//! * A shim's requests to its rank (SIGTERM, the files in `control/`) reach the running commands.

mod allocator;
mod command;
mod gpus;
mod host;
mod hub;
mod listener;
mod memory;
mod pmix;
mod session;
mod ssh;

use scheduler_job::program::{SLURM_COMMANDS, command_path};
use scheduler_job::steps::pmix::SERVER as PMIX_SERVER;
use scheduler_job::steps::session_client::{self, CONTAINER, SESSION};
use scheduler_job::steps::{JobContext, environment};
use std::ffi::OsString;

/// The first argument that selects the login shell of an SSH session. No interpreter is named like this.
const LOGIN: &str = "@login";
/// The variable that tells a session its task's NUMA node and minimum number of CPUs, as `NODE:CPUS`.
const NUMA_BINDING: &str = "FIREFLY_NUMA_BINDING";

/// Creates a directory of links to the Slurm commands, and returns a `PATH` that includes it.
/// The links point to `/proc/PID/exe`, because the binary may be inaccessible to the user or
/// may have been replaced.
fn link_commands(context: &JobContext) -> Option<String> {
    let dir = environment::commands(context.own.get("FIREFLY_STATUS")?);
    std::fs::create_dir(&dir).ok()?;
    let link = |name: &&str| std::os::unix::fs::symlink(command_path(name), format!("{dir}/{name}"));
    SLURM_COMMANDS.iter().try_for_each(link).ok()?;
    let path = context.own.get("PATH").map(String::as_str).unwrap_or_default();
    Some(format!("{dir}:{path}"))
}

/// Runs the hub with `script`, or a host if `script` is empty, until the job's script ends. Sessions and
/// PMIx servers start here too.
pub fn steps_main(script: Vec<OsString>) -> ! {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let code = runtime.block_on(async {
            match script.first().map(|first| first.to_str()) {
                None => host::wait_for_steps(JobContext::from_env()?).await,
                Some(Some(SESSION)) => session::serve(&script[1..]).await,
                Some(Some(CONTAINER)) => {
                    let ended = session_client::run_in_container(&script[1..]).await?;
                    ended.signal.into_iter().for_each(crate::sys::end_by);
                    Ok(ended.code)
                }
                Some(Some(PMIX_SERVER)) => pmix::serve(),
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
