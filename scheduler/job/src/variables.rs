//! The names of the environment variables that both a job's submitter and its agent use.

use std::collections::BTreeMap;

/// The variable that holds the secret with which a job's processes authenticate each other.
pub const JOB_SECRET: &str = "FIREFLY_JOB_SECRET";
/// The variables that may hold credentials for the cluster: the job's secret, its token, and a user token.
pub(crate) const CREDENTIALS: [&str; 3] = [JOB_SECRET, "FIREFLY_JOB_TOKEN", "FIREFLY_TOKEN"];
/// The variable that tells a job the source of the cluster's file system in the mount table.
pub const MOUNT_SOURCE: &str = "FIREFLY_MOUNT_SOURCE";
/// Lists the variables that are secret, separated by commas. Jobs get it too, so that the jobs that they submit keep
/// those variables secret.
pub const SECRET_NAMES: &str = "FIREFLY_SECRET_ENV";
/// Lists the variables that a batch script does not get, because Slurm would not set them or the script sets them.
pub const UNSET_VARIABLES: &str = "FIREFLY_UNSET";
/// The start of the variables that hold a job's named ports.
pub const PORT_PREFIX: &str = "FIREFLY_PORT_";
/// The start of the variables that hold the path of each pinned directory, by its number.
pub const PIN_PREFIX: &str = "FIREFLY_PIN_";
/// The variable that holds the paths of a job's code snapshot and of its original, separated by a colon.
pub const CODE_COPY: &str = "FIREFLY_CODE_COPY";
/// In a restart, the scheduler sets this to the time since which the job's code must be unchanged. The shim adds the
/// other settings of `agent/probe/_firefly_code.py`.
pub const CODE_CHECK: &str = "FIREFLY_CODE_CHECK";
/// Set in the specification of a job whose code snapshot shares a virtual environment with its original.
pub const UV_ENVIRONMENT: &str = "FIREFLY_UV_ENVIRONMENT";
/// The value of [`UV_ENVIRONMENT`] if the only such environment is that of the project in the working directory.
pub const UV_ROOT_ENVIRONMENT: &str = "root";
/// Set in containers.
pub const IN_CONTAINER: &str = "FIREFLY_IN_CONTAINER";
/// The variable that selects the GPUs of a CUDA program. Unset means all, and empty means none.
pub const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The variable that selects the order of the indices in [`VISIBLE_DEVICES`].
pub const DEVICE_ORDER: &str = "CUDA_DEVICE_ORDER";
/// Set in Slurm jobs whose tasks each see only this number of GPUs.
pub const GPUS_PER_TASK: &str = "SLURM_GPUS_PER_TASK";
/// The value of `--gpus-per-node`.
pub const GPUS_PER_NODE: &str = "SLURM_GPUS_PER_NODE";
/// The value of `--cpus-per-task`.
pub const CPUS_PER_TASK: &str = "SLURM_CPUS_PER_TASK";
/// The variables that repeat an option, and are unset without it. The agent derives them from the job's resources
/// only for submitters of 0.5.0, which neither set them nor list them in [`UNSET_VARIABLES`].
pub const REPEATED: [&str; 2] = [GPUS_PER_NODE, CPUS_PER_TASK];
/// The number of tasks. A job's specification has this variable only if its options determine that number.
pub const TASK_COUNT: &str = "SLURM_NTASKS";
/// If this is `none`, the tasks on a node share their GPUs despite [`GPUS_PER_TASK`].
pub const GPU_BIND: &str = "SLURM_GPU_BIND";
/// The variable that lists the NUMA node of each of the job's GPUs, for job steps.
pub const GPU_NUMA_NODES: &str = "FIREFLY_GPU_NUMA_NODES";
/// The variable that holds the hub's `address:port`, for `srun` and hosts.
pub const STEPS: &str = "FIREFLY_STEPS";
/// The variable that holds [`Settings`](crate::steps::Settings), as JSON.
pub const SETTINGS: &str = "FIREFLY_STEP_SETTINGS";
/// The variable that holds the job's host names. Workflow managers unset Slurm's.
pub const HOSTS: &str = "FIREFLY_HOSTS";
/// The variable that holds the values of a task's overridable variables at its start, as JSON.
pub(crate) const DEFAULTS: &str = "FIREFLY_STEP_DEFAULTS";
/// The variable that names the file for a batch script's standard input.
pub const INPUT_FILE: &str = "FIREFLY_INPUT_FILE";
/// The variables that belong to one batch job, and not to the jobs that it submits.
pub const STEP_VARIABLES: [&str; 5] = [STEPS, SETTINGS, HOSTS, DEFAULTS, INPUT_FILE];
/// If this variable is `a`, steps append to their output files.
pub const OPEN_MODE: &str = "SLURM_OPEN_MODE";
/// Set in tasks started by `srun`.
pub(crate) const STEP_ID: &str = "SLURM_STEP_ID";

/// Variables that select the Python installation or the locale of the submitting machine. `LC_*` are added to them.
const HOST_SETTINGS: [&str; 9] = [
    "LANG",
    "LANGUAGE",
    "PYTHONPATH",
    "PYTHONHOME",
    "PYTHONSTARTUP",
    "PYTHONUSERBASE",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "CONDA_DEFAULT_ENV",
];

/// Whether a variable of the submitter enters a container only if an option names it.
pub fn is_host_setting(name: &str) -> bool {
    HOST_SETTINGS.contains(&name) || name.starts_with("LC_")
}

/// This process's environment, without variables that are not UTF-8.
pub fn of_process() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Whether the job in which this process runs is being preempted. A lookup through `FIREFLY_CONTROL` would count as
/// polling, and the job would then get no signal.
pub(crate) fn is_preempted() -> bool {
    let request = |status| std::path::PathBuf::from(status).with_file_name("control/suspend");
    std::env::var_os("FIREFLY_STATUS").is_some_and(|status| request(status).exists())
}
