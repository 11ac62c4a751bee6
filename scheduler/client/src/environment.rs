//! The variables that a job inherits from its submitter: all, except those that are valid only where it submits.

use firefly_proto::scheduler::{Container, JobSpec};
use scheduler_job::variables::{self, is_host_setting};

/// The variables that belong to this command or to its enclosing job.
const KEPT_BACK: [&str; 28] = [
    variables::CODE_CHECK,
    variables::IN_CONTAINER,
    variables::MOUNT_SOURCE,
    "FIREFLY_SUBMIT_DIR",
    scheduler_files::COMMIT_VARIABLE,
    // It names GPUs of the submitting machine.
    variables::VISIBLE_DEVICES,
    firefly_context::STATE_VARIABLE,
    firefly_context::TOKEN_VARIABLE,
    firefly_context::SCHEDULER_VARIABLE,
    "FIREFLY_SHADOW",
    firefly_types::trace::DIR_VARIABLE,
    "FIREFLY_LOG",
    "FIREFLY_STATUS",
    "FIREFLY_NODE_ID",
    "FIREFLY_JOB_ID",
    "FIREFLY_EPOCH",
    firefly_types::attempts::ID_VARIABLE,
    "FIREFLY_JOB_SECRET",
    variables::REDUCE_SECRET,
    "FIREFLY_JOB_NAME",
    "FIREFLY_CONTROL",
    "FIREFLY_RESUME_STEP",
    "FIREFLY_RESUME_FROM",
    "FIREFLY_ARRAY_INDEX",
    crate::ALLOCATION,
    variables::UNSET_VARIABLES,
    firefly_control::JOB_TOKEN,
    firefly_control::JOB_SCHEDULER,
];

/// The variables of the submitter's machine, login session or launcher. A final `*` stands for any text.
const LOCAL: &str = "_ HOST HOSTNAME LOGNAME OLDPWD PWD SHLVL USER \
    DBUS_SESSION_BUS_ADDRESS DISPLAY SSH_AGENT_PID SSH_AUTH_SOCK SSH_CLIENT SSH_CONNECTION SSH_TTY STY TMUX \
    TMUX_PANE WAYLAND_DISPLAY XAUTHORITY XDG_RUNTIME_DIR XDG_SESSION_* \
    INVOCATION_ID JOURNAL_STREAM LISTEN_FDS LISTEN_PID NOTIFY_SOCKET MAKEFLAGS MAKELEVEL MFLAGS \
    GPU_DEVICE_ORDINAL HIP_VISIBLE_DEVICES NVIDIA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES \
    NODE_RANK OMPI_COMM_WORLD_* PMI_* PMIX_NAMESPACE PMIX_RANK PMIX_SERVER_* ROLE_NAME ROLE_RANK ROLE_WORLD_SIZE \
    TORCHELASTIC_ERROR_FILE TORCHELASTIC_MAX_RESTARTS TORCHELASTIC_USE_AGENT_STORE";
/// The variables that describe software and files of the host, which a container lacks. So do those of
/// [`is_host_setting`], and all that name one of the [`IMAGE_DIRECTORIES`].
const HOST_SOFTWARE: &str = "PATH LD_LIBRARY_PATH LD_PRELOAD LIBRARY_PATH CPATH BASH_ENV BASH_FUNC_* CONDA_* \
    CUDA_HOME CUDA_PATH CUDA_VERSION CUDNN_PATH TRITON_PTXAS_PATH HOME TMPDIR TMP TEMP \
    SSL_CERT_DIR SSL_CERT_FILE CURL_CA_BUNDLE REQUESTS_CA_BUNDLE";
const IMAGE_DIRECTORIES: [&str; 7] = ["/bin/", "/etc/", "/lib/", "/lib64/", "/opt/", "/sbin/", "/usr/"];
/// These temporary directories exist only during a login session.
const SESSION_DIRECTORIES: [&str; 2] = ["/run/user/", "/tmp/user/"];

/// Whether a variable belongs to this command, or to the job that it runs in, and not to a new job.
pub fn is_own(name: &str) -> bool {
    KEPT_BACK.contains(&name)
        || variables::STEP_VARIABLES.contains(&name)
        || scheduler_core::RESERVED.contains(&name)
        || scheduler_job::network_defaults::is_default(name)
        || name.starts_with(variables::PORT_PREFIX)
        || name.starts_with(variables::ROLE)
        || name.starts_with(variables::PIN_PREFIX)
        || name == firefly_proto::scheduler::Pin::VARIABLE
        || name.starts_with("SLURM_")
        || name == "SLURMD_NODENAME"
}

/// Adds this process's variables to a job. Those that it has already take precedence.
pub fn inherit_environment(spec: &mut JobSpec) {
    let mut env = variables::of_process();
    // The account may have another home directory on the nodes.
    if let Some((_, home)) = firefly_types::account::name_and_home(rustix::process::getuid().as_raw()) {
        env.retain(|name, value| name != "HOME" || *value != home);
    }
    for (name, value) in env {
        if is_inherited(&name, &value, spec.container.as_ref()) {
            spec.env.entry(name).or_insert(value);
        }
    }
}

fn is_inherited(name: &str, value: &str, container: Option<&Container>) -> bool {
    let is_in = |list: &str| {
        list.split(' ')
            .any(|item| item.strip_suffix('*').map_or(item == name, |start| name.starts_with(start)))
    };
    let is_below = |directories: &[&str]| directories.iter().any(|directory| value.starts_with(directory));
    let is_replaced_in = |container: &Container| {
        let mounted = Vec::from_iter(container.mounts.iter().flat_map(|mount| mount.split(':')));
        is_in(HOST_SOFTWARE) || is_host_setting(name) || (is_below(&IMAGE_DIRECTORIES) && !is_below(&mounted))
    };
    let is_session_directory = ["TMPDIR", "TMP", "TEMP"].contains(&name) && is_below(&SESSION_DIRECTORIES);
    let is_valid = !name.is_empty() && !name.contains('=');
    is_valid
        && !(is_own(name) || is_in(LOCAL) || is_session_directory || container.is_some_and(is_replaced_in))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_inherits_all_but_local_variables_and_a_container_no_software_of_the_host() {
        let container = Container { mounts: vec!["/opt/data".into()], ..Container::default() };
        for (variables, expected) in [
            ("SEED=7 WANDB_MODE=offline HF_TOKEN=x DATA=/opt/data/a SSH_KEY_NAME=a", [true, true]),
            ("PATH=/a PYTHONPATH=/a CONDA_EXE=/a JAVA_HOME=/usr/lib/jvm TMPDIR=/scratch", [true, false]),
            (
                "RANK=1 CUDA_VISIBLE_DEVICES=0 FIREFLY_JOB_TOKEN=x FIREFLY_TOKEN=x SLURM_JOB_ID=1",
                [false, false],
            ),
            ("HOSTNAME=a SSH_AUTH_SOCK=/a PMI_RANK=0 TORCHELASTIC_USE_AGENT_STORE=1", [false, false]),
            ("TMPDIR=/tmp/user/1000", [false, false]),
        ] {
            for (name, value) in variables.split(' ').filter_map(|variable| variable.split_once('=')) {
                let inherited =
                    [None, Some(&container)].map(|container| is_inherited(name, value, container));
                assert_eq!(inherited, expected, "{name}");
            }
        }
    }
}
