//! The names of the environment variables that both a job's submitter and its agent use.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// The variable that holds the secret with which a job's processes authenticate each other.
pub const JOB_SECRET: &str = "FIREFLY_JOB_SECRET";
/// The variable that holds the secret with which the jobs of one user form ffreduce groups.
pub const REDUCE_SECRET: &str = "FIREFLY_REDUCE_SECRET";
/// The variables that may hold credentials for the cluster: those secrets, the job's token, and a user token.
pub(crate) const CREDENTIALS: [&str; 4] = [JOB_SECRET, REDUCE_SECRET, "FIREFLY_JOB_TOKEN", "FIREFLY_TOKEN"];
/// The variable that tells a job the source of the cluster's file system in the mount table.
pub const MOUNT_SOURCE: &str = "FIREFLY_MOUNT_SOURCE";
/// Lists the variables that are secret, separated by commas. Jobs get it too, so that the jobs that they submit keep
/// those variables secret.
pub const SECRET_NAMES: &str = "FIREFLY_SECRET_ENV";
/// Lists the variables that a batch script does not get, because Slurm would not set them or the script sets them.
pub const UNSET_VARIABLES: &str = "FIREFLY_UNSET";
/// The start of the variables that hold a job's named ports.
pub const PORT_PREFIX: &str = "FIREFLY_PORT_";
/// The rank's role. It also starts the variables that describe each role.
pub const ROLE: &str = "FIREFLY_ROLE";
/// The names of all roles, starting with the main one.
pub const ROLES: &str = "FIREFLY_ROLES";
/// The start of the variables that hold the path of each pinned directory, by its number.
pub const PIN_PREFIX: &str = "FIREFLY_PIN_";
/// The variable that holds the paths of a job's code snapshot and of its original, separated by a colon.
pub const CODE_COPY: &str = "FIREFLY_CODE_COPY";
/// In a restart, the scheduler sets this to the time since which the job's code must be unchanged, and the checksums of
/// the files that it has used. The shim adds the other settings of `agent/probe/code_check.c`.
pub const CODE_CHECK: &str = "FIREFLY_CODE_CHECK";
/// The limit on those checksums. Beyond it, a Python module counts as edited if its change time is new.
pub const MAX_CODE_DIGESTS: usize = 1_024;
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

/// Variables may hold any bytes, but specifications and messages hold text. So a byte that is not UTF-8 travels as this
/// code point plus its value, which is in a private use area. Such characters themselves are escaped byte by byte.
const ESCAPE_BASE: u32 = 0x10_FF00;

fn escaped_byte(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).checked_sub(ESCAPE_BASE)?).ok().filter(|byte| !byte.is_ascii())
}

fn escape(bytes: &OsStr) -> String {
    let escape = |byte: &u8| char::from_u32(ESCAPE_BASE + u32::from(*byte));
    let mut text = String::new();
    for chunk in bytes.as_bytes().utf8_chunks() {
        for character in chunk.valid().chars() {
            match escaped_byte(character) {
                Some(_) => text.extend(character.to_string().as_bytes().iter().filter_map(escape)),
                None => text.push(character),
            }
        }
        text.extend(chunk.invalid().iter().filter_map(escape));
    }
    text
}

pub(crate) fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match escaped_byte(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    bytes
}

/// This process's environment as text. [`for_process`] restores the bytes.
pub fn of_process() -> BTreeMap<String, String> {
    std::env::vars_os().map(|(name, value)| (escape(&name), escape(&value))).collect()
}

/// One variable of [`of_process`].
pub fn value(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| escape(&value))
}

/// The environment for a new process.
pub fn for_process(env: &BTreeMap<String, String>) -> impl Iterator<Item = (OsString, OsString)> {
    env.iter().map(|(name, value)| (OsString::from_vec(unescape(name)), OsString::from_vec(unescape(value))))
}

/// Whether the job in which this process runs is being preempted. A lookup through `FIREFLY_CONTROL` would count as
/// polling, and the job would then get no signal.
pub(crate) fn is_preempted() -> bool {
    let request = |status| std::path::PathBuf::from(status).with_file_name("control/suspend");
    std::env::var_os("FIREFLY_STATUS").is_some_and(|status| request(status).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_survive_as_text_and_ordinary_text_stays_as_it_is() {
        for bytes in [&b"caf\xe9"[..], b"\xff\xc3", "\u{10ff80}\u{10ff41}".as_bytes(), b"\xf4\x8f\xbe"] {
            assert_eq!(unescape(&escape(OsStr::from_bytes(bytes))), bytes);
        }
        assert_eq!(escape("café".as_ref()), "café");
    }
}
