//! The environment variables that `sbatch`, `salloc` and `srun` read as options. The command line overrides them.
//!
//! The lists are those of Slurm's manual, without the hints that have no effect. An entry is the variable's name
//! after the prefix, followed by `=` and the option's name if that differs.

use super::clusters::CLUSTER;
use super::options::JobOptions;
use super::parsing::parse;
use super::shape::Counts;
use anyhow::Result;
use clap::Parser;
use firefly_context::Usage;
use std::ffi::OsString;

/// Read by all commands, but not for a step.
const JOB: &str = "ACCOUNT BURST_BUFFER=bb CLUSTERS CONSTRAINT CORE_SPEC CPUS_PER_GPU EXCLUSIVE GPU_BIND GPUS \
    GPUS_PER_NODE GPUS_PER_TASK GRES MEM_PER_CPU MEM_PER_GPU MEM_PER_NODE=mem NO_KILL OVERCOMMIT PARTITION QOS \
    RESERVATION SIGNAL SPREAD_JOB THREAD_SPEC THREADS_PER_CORE TIMELIMIT=time USE_MIN_NODES WCKEY";
const SBATCH: &str = "ARRAY_INX=array BATCH CONTAINER DISTRIBUTION ERROR EXPORT GET_USER_ENV IGNORE_PBS INPUT \
    JOB_NAME NO_REQUEUE OPEN_MODE OUTPUT REQUEUE WAIT";
const SALLOC: &str = "CONTAINER IMMEDIATE KILL_CMD=kill-command";
/// Of two names for one option, the later one wins. A step reads its counts with [`inherited`].
const SRUN_JOB: &str = "DEPENDENCY JOB_NAME NNODES=nodes JOB_NUM_NODES=nodes NPROCS=ntasks NTASKS NTASKS_PER_GPU \
    NTASKS_PER_NODE";
const SRUN_STEP: &str = "GRES STEP_GRES=gres TIMELIMIT=time";
const SRUN: &str = "BCAST DISTRIBUTION EPILOG EXPORT_ENV=export HOSTFILE=nodefile IMMEDIATE \
    KILL_BAD_EXIT=kill-on-bad-exit LABELIO=label NTASKS_PER_SOCKET OPEN_MODE OVERLAP PROLOG REMOTE_CWD=chdir \
    RESV_PORTS SEND_LIBS STDERRMODE=error STDINMODE=input STDOUTMODE=output TASK_EPILOG TASK_PROLOG WAIT \
    WORKING_DIR=chdir";

/// Each prefix with a list.
pub(super) type Lists = &'static [(&'static str, &'static str)];
pub(super) const OF_SBATCH: Lists = &[("SLURM_", "CLUSTERS"), ("SBATCH_", JOB), ("SBATCH_", SBATCH)];
pub(super) const OF_SALLOC: Lists = &[("SLURM_", "CLUSTERS"), ("SALLOC_", JOB), ("SALLOC_", SALLOC)];
const OWN_PREFIX: (&str, &str) = ("SRUN_", "CONTAINER CPUS_PER_TASK EXPORT_ENV=export");
pub(super) const OF_SRUN: Lists = &[("SLURM_", JOB), ("SLURM_", SRUN_JOB), ("SLURM_", SRUN), OWN_PREFIX];
pub(super) const OF_STEP: Lists = &[("SLURM_", SRUN_STEP), ("SLURM_", SRUN), OWN_PREFIX];

/// Whether a variable is a setting for the steps of a new job, and not a description of the enclosing job.
pub(super) fn is_step_setting(name: &str) -> bool {
    let is_listed = |name| SRUN.split(' ').any(|entry| entry.split('=').next() == Some(name));
    let is_set_by_jobs = |name| ["EXPORT_ENV", "OPEN_MODE"].contains(&name);
    name == super::mpi::MPI_TYPE
        || name.strip_prefix("SLURM_").is_some_and(|name| is_listed(name) && !is_set_by_jobs(name))
}

/// Reads a variable. If Firefly runs inside a job of a real Slurm, that job's variables are not meant for it.
pub(super) fn variable(name: &str) -> Option<String> {
    let is_foreign = || std::env::var("SLURM_CLUSTER_NAME").is_ok_and(|cluster| cluster != CLUSTER);
    std::env::var(name).ok().filter(|_| !(name.starts_with("SLURM_") && is_foreign()))
}

/// The options that the variables in `lists` set. An error names the variable.
pub(super) fn options<T: Parser>(
    lists: Lists,
    variable: impl Fn(&str) -> Option<String>,
    job_options: fn(&mut T) -> &mut JobOptions,
) -> Result<Vec<String>> {
    let mut options = Vec::new();
    for (prefix, entry) in
        lists.iter().flat_map(|(prefix, list)| list.split(' ').map(move |entry| (prefix, entry)))
    {
        let (suffix, long) = entry.split_once('=').unwrap_or((entry, entry));
        let name = format!("{prefix}{suffix}");
        let Some(value) = variable(&name) else { continue };
        let Some(option) = option(&T::command(), &long.to_ascii_lowercase().replace('_', "-"), &value) else {
            continue;
        };
        let parsed = parse::<T>(["", &option]).map_err(|e| anyhow::anyhow!("{}", e.render()));
        if let Err(error) = parsed.and_then(|mut parsed| job_options(&mut parsed).refuse_unsupported()) {
            let cause = error.to_string();
            return Err(Usage(format!("{name}: {}", cause.trim_start_matches("error: ").trim_end())).into());
        }
        options.push(option);
    }
    Ok(options)
}

/// Parses a command line, with the variables in `lists` as its defaults.
pub(super) fn parse_with<T: Parser>(
    lists: Lists,
    arguments: &[OsString],
    job_options: fn(&mut T) -> &mut JobOptions,
) -> Result<T> {
    let mut own: T = parse(arguments).unwrap_or_else(|e| e.exit());
    let defaults = options(lists, variable, job_options)?.into_iter().map(OsString::from);
    let words = arguments[..1].iter().cloned().chain(defaults).chain(arguments[1..].iter().cloned());
    let mut all: T = parse(words).unwrap_or_else(|e| e.exit());
    job_options(&mut all).memory.override_with(&job_options(&mut own).memory);
    Ok(all)
}

fn option(command: &clap::Command, long: &str, value: &str) -> Option<String> {
    let argument = command.get_arguments().find(|argument| argument.get_long() == Some(long))?;
    let is_flag = !argument.get_action().takes_values();
    let is_on =
        ["", "yes"].contains(&value) || (is_flag && value.parse::<i64>().is_ok_and(|number| number != 0));
    match value {
        _ if is_on && (is_flag || argument.is_require_equals_set()) => Some(format!("--{long}")),
        "0" | "no" if argument.is_require_equals_set() && long != "kill-on-bad-exit" => None,
        _ if is_flag || value.is_empty() => None,
        // Slurm writes only the first letter.
        "a" if long == "open-mode" => Some("--open-mode=append".into()),
        "t" if long == "open-mode" => Some("--open-mode=truncate".into()),
        _ => Some(format!("--{long}={value}")),
    }
}

/// The counts that a step inherits. `default_tasks` is the value of `SLURM_NTASKS` in a job that has not requested a
/// number of tasks, where Slurm would not set it.
pub(super) fn inherited(
    variable: impl Fn(&str) -> Option<String>,
    default_tasks: Option<u32>,
) -> Result<Counts> {
    let number = |suffix: &str| {
        let name = format!("SLURM_{suffix}");
        let Some(text) = variable(&name).filter(|text| !text.is_empty()) else { return Ok(None) };
        // A GPU type may precede the number.
        let count = text.rsplit(':').next().and_then(|count| count.parse::<u32>().ok());
        let count =
            count.ok_or_else(|| Usage(format!("{name}: {text:?} is not a number; correct or unset it")))?;
        Ok::<_, Usage>(Some(count).filter(|count| *count > 0))
    };
    let requested = |tasks: Option<u32>| tasks.filter(|_| tasks != default_tasks);
    Ok(Counts {
        nodes: number("JOB_NUM_NODES")?.or(number("NNODES")?).map(|nodes| (nodes, nodes)),
        tasks: requested(number("NTASKS")?).or(requested(number("NPROCS")?)),
        tasks_per_node: number("NTASKS_PER_NODE")?,
        tasks_per_gpu: number("NTASKS_PER_GPU")?,
        gpus: number("GPUS")?,
        gpus_per_node: number("GPUS_PER_NODE")?,
        gpus_per_task: number("GPUS_PER_TASK")?,
    })
}

#[cfg(test)]
mod tests {
    use super::super::{salloc::Salloc, srun::Srun, submit::Sbatch};
    use super::*;

    fn read(lists: Lists, set: &[(&str, &str)]) -> Result<Vec<String>> {
        let variable =
            |name: &str| set.iter().find(|(other, _)| *other == name).map(|(_, value)| (*value).into());
        options(lists, variable, |args: &mut Srun| &mut args.options)
    }

    #[test]
    fn every_variable_names_an_option() {
        fn check<T: Parser>(lists: Lists) {
            for entry in lists.iter().flat_map(|(_, list)| list.split(' ')) {
                let long = entry.rsplit('=').next().unwrap().to_ascii_lowercase().replace('_', "-");
                assert!(option(&T::command(), &long, "1").is_some(), "{entry}");
            }
        }
        check::<Sbatch>(OF_SBATCH);
        check::<Salloc>(OF_SALLOC);
        check::<Srun>(OF_SRUN);
        check::<Srun>(OF_STEP);
    }

    #[test]
    fn variables_are_read_as_slurm_reads_them() {
        let set = [
            ("SLURM_OVERLAP", ""),
            ("SLURM_LABELIO", "true"),
            ("SLURM_KILL_BAD_EXIT", "1"),
            ("SLURM_QOS", "a"),
        ];
        assert_eq!(read(OF_STEP, &set).unwrap(), ["--kill-on-bad-exit=1", "--overlap"]);
        let set = [("SBATCH_NODES", "2"), ("SBATCH_EXCLUSIVE", "0"), ("SBATCH_TIMELIMIT", "5")];
        assert_eq!(read(OF_SBATCH, &set).unwrap(), ["--time=5"]);
        let error = read(OF_STEP, &[("SLURM_WAIT", "soon")]).unwrap_err();
        assert!(error.to_string().starts_with("SLURM_WAIT: invalid value"), "{error}");
        let error = read(OF_STEP, &[("SLURM_TASK_PROLOG", "setup.sh")]).unwrap_err();
        assert!(
            error.to_string().starts_with("SLURM_TASK_PROLOG: --task-prolog is not supported"),
            "{error}"
        );
    }
}
