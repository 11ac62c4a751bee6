//! Starting the user's command.

use super::control_link::ControlLink;
use super::ear::Ear;
use super::gpus;
use super::meter::IoMeter;
use super::spawn::{self, Failure, Spawned};
use super::streams::Output;
use crate::cgroup::{self, RankCgroup};
use crate::check_result::clean;
use crate::container::{Namespace, PinNamespace};
use crate::files::{self, Prepare, Start};
use crate::gpu::numa::Binding;
use crate::secrets::Secrets;
use crate::{memory_checkpoints, oom, sys, user};
use firefly_proto::scheduler::StepRecord;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use scheduler_job::BatchCommand;
use scheduler_job::steps::{Settings, records};
use scheduler_job::tasks::{RENDEZVOUS_VARIABLES, select_torch_variables};
use scheduler_job::variables::{HOSTS, REPEATED, SECRET_NAMES, SETTINGS, STEPS, TASK_COUNT, UNSET_VARIABLES};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// What the launcher hands over.
pub(super) struct Child {
    pub(super) process: Spawned,
    pub(super) env: BTreeMap<String, String>,
    pub(super) ear: Ear,
    pub(super) control_link: Option<ControlLink>,
    pub(super) meter: Option<IoMeter>,
    pub(super) input: Option<OwnedFd>,
    pub(super) output: Output,
}

/// Largest error file that is read.
const ERROR_FILE_BYTES: u64 = 1 << 20;

/// The rank's environment: a clean base, the job's own variables, then the launcher's, so that the
/// last word on a rank's identity is ours.
/// `dir`: what the rank itself reads and writes.
pub(crate) fn environment(prepare: &Prepare, start: &Start, dir: &Path) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    env.insert(
        "PATH".to_owned(),
        std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".into()),
    );
    for name in ["LANG", "LC_ALL", "TZ"] {
        // An image may lack the node's locale.
        if let Ok(value) = std::env::var(name)
            && (prepare.container.is_none() || name == "TZ")
        {
            env.insert(name.to_owned(), value);
        }
    }
    let uid = if prepare.user.is_empty() { rustix::process::geteuid().as_raw() } else { prepare.uid };
    env.insert("HOME".to_owned(), sys::home_of(uid).unwrap_or_else(|| "/".into()));
    if !prepare.user.is_empty() {
        env.insert("USER".to_owned(), prepare.user.clone());
        env.insert("LOGNAME".to_owned(), prepare.user.clone());
    }
    env.extend(prepare.env.clone());
    let status = dir.join("status");
    let layout = prepare.layout();
    let task = layout.task_of(prepare.rank).unwrap_or(prepare.rank);
    let ours: [(&str, String); 24] = [
        ("RANK", task.to_string()),
        ("LOCAL_RANK", prepare.local_rank.to_string()),
        ("WORLD_SIZE", layout.tasks.to_string()),
        ("LOCAL_WORLD_SIZE", layout.tasks_on(prepare.node_rank).to_string()),
        ("GROUP_RANK", prepare.node_rank.to_string()),
        ("GROUP_WORLD_SIZE", prepare.nodes.to_string()),
        ("ROLE_NAME", "default".to_owned()),
        ("ROLE_RANK", task.to_string()),
        ("ROLE_WORLD_SIZE", layout.tasks.to_string()),
        ("MASTER_ADDR", start.master_address.clone()),
        ("MASTER_PORT", start.master_port.to_string()),
        ("TORCHELASTIC_RESTART_COUNT", prepare.restart_count.to_string()),
        ("TORCHELASTIC_MAX_RESTARTS", prepare.max_restarts.to_string()),
        ("TORCHELASTIC_RUN_ID", format!("j{}", prepare.job)),
        ("TORCHELASTIC_ERROR_FILE", status.join("error.json").display().to_string()),
        ("FIREFLY_NODE_ID", prepare.node_id.to_string()),
        ("FIREFLY_JOB_ID", prepare.job.to_string()),
        ("FIREFLY_JOB_NAME", prepare.name.clone()),
        ("FIREFLY_EPOCH", prepare.epoch.to_string()),
        (firefly_types::attempts::ID_VARIABLE, prepare.attempt_id().to_string()),
        ("FIREFLY_JOB_SECRET", prepare.job_secret.clone()),
        ("FIREFLY_STATUS", status.display().to_string()),
        ("FIREFLY_CONTROL", dir.join("control").display().to_string()),
        ("PYTHONUNBUFFERED", prepare.env.get("PYTHONUNBUFFERED").cloned().unwrap_or_else(|| "1".into())),
    ];
    env.extend(ours.map(|(name, value)| (name.to_owned(), value)));
    env.extend(start.role_variables.clone());
    if prepare.slurm {
        env.extend(
            super::slurm::variables(prepare, start).into_iter().map(|(name, value)| (name.to_owned(), value)),
        );
        let kept = exported(prepare).into_iter().chain(REPEATED.map(str::to_owned));
        env.extend(kept.filter_map(|name| Some((name.clone(), prepare.env.get(&name)?.clone()))));
        select_torch_variables(&mut env, |name| prepare.env.contains_key(name));
        for name in env.remove(UNSET_VARIABLES).unwrap_or_default().split(',') {
            if !prepare.env.contains_key(name) {
                env.remove(name);
            }
        }
    }
    if prepare.batch {
        let settings = Settings {
            rank: prepare.rank,
            layout,
            cores_per_node: prepare.cores_per_node(),
            grace_ms: prepare.grace_ms,
            master_address: start.master_address.clone(),
            exported: exported(prepare),
            has_task_count: prepare.env.contains_key(TASK_COUNT),
            has_tasks_per_node: prepare.env.contains_key("SLURM_NTASKS_PER_NODE"),
        };
        env.insert(HOSTS.to_owned(), start.hosts.join(","));
        env.insert(SETTINGS.to_owned(), serde_json::to_string(&settings).unwrap_or_default());
        // The port before that of the rendezvous: see `port`.
        let (host, port) = (&start.master_address, start.master_port.saturating_sub(1));
        let hub = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        env.insert(STEPS.to_owned(), hub);
    }
    // What an attempt goes on from. Without a checkpoint they are not set, whoever sets them.
    let saved = (prepare.saved_step > 0).then(|| prepare.saved_step.to_string());
    let path = Some(prepare.saved_path.clone()).filter(|path| !path.is_empty());
    let index = prepare.array_index.map(|index| index.to_string());
    for (name, value) in
        [("FIREFLY_RESUME_STEP", saved), ("FIREFLY_RESUME_FROM", path), ("FIREFLY_ARRAY_INDEX", index)]
    {
        env.remove(name);
        env.extend(value.map(|value| (name.to_owned(), value)));
    }
    gpus::set_variables(prepare, &mut env);
    env
}

/// The rendezvous variables that the submitter of a Slurm job has set for all of its tasks.
fn exported(prepare: &Prepare) -> Vec<String> {
    let names = RENDEZVOUS_VARIABLES.into_iter().filter(|name| !name.ends_with("RANK"));
    names.filter(|name| prepare.env.contains_key(*name)).map(str::to_owned).collect()
}

/// Whether all that the rank writes goes to one file: then it gets one pipe for both streams, since nobody could tell from two
/// what was written first.
fn writes_one_file(prepare: &Prepare) -> bool {
    !prepare.output.is_empty() && (prepare.error.is_empty() || prepare.error == prepare.output)
}

/// Starts the command in a session of its own, with pipes for its output.
pub(super) fn spawn(
    prepare: &Prepare,
    secrets: &Secrets,
    start: &Start,
    dir: &Path,
    namespace: Option<&Namespace>,
    pinned: Option<&PinNamespace>,
) -> Result<Child, Failure> {
    let fail = |code, message: String| Failure { code, message };
    let credentials = user::credentials(prepare).map_err(|e| fail(126, e))?;
    let theirs = files::of_user(dir);
    let ear = Ear::open(dir, prepare.rank, credentials.as_ref())
        .map_err(|e| fail(126, format!("cannot open the FIFO for the rank's status reports: {e}")))?;
    if let Some(name) = prepare.secret_names.iter().find(|name| !secrets.0.contains_key(*name)) {
        let message = format!(
            "cannot decrypt the secret variable {name}: the cluster secret has changed; submit the job again"
        );
        return Err(fail(126, message));
    }
    let mut env = environment(prepare, start, &theirs);
    // On a full disk, the rank uses the directory itself.
    let control_link = ControlLink::create(&theirs).ok();
    env.extend(
        control_link.iter().map(|link| ("FIREFLY_CONTROL".to_owned(), link.path.display().to_string())),
    );
    env.extend(secrets.0.clone());
    super::network::set_variables(prepare, &mut env);
    if !prepare.secret_names.is_empty() {
        env.insert(SECRET_NAMES.to_owned(), prepare.secret_names.join(","));
    }
    let state = dir.ancestors().nth(2).unwrap_or(dir);
    // Without shared memory there is nothing to tell of.
    if let Ok(folder) = memory_checkpoints::dir(state, prepare.job) {
        env.insert("FIREFLY_SHADOW".to_owned(), folder.display().to_string());
    }
    let key = dir.file_name().unwrap_or_default().to_string_lossy();
    // Nor is there where the memory is full.
    let meter = IoMeter::open(state, &key, credentials.as_ref()).ok().map(|(folder, meter)| {
        env.insert(firefly_types::trace::DIR_VARIABLE.to_owned(), folder.display().to_string());
        meter
    });
    let directory = &directory(prepare, &env, namespace);
    let (Some(program), arguments) = (prepare.command.first(), prepare.command.get(1..).unwrap_or(&[]))
    else {
        return Err(fail(127, "the command is empty".into()));
    };
    let mut command = if prepare.batch {
        // This very program: the script in rank 0, and what waits for its `srun` in the others.
        let mut command = scheduler_job::program::program(namespace.is_some());
        command.arg("steps");
        if prepare.rank == 0 {
            let script = BatchCommand::from_command(&prepare.command);
            let owner = credentials.as_ref().map(|who| (who.uid, who.gid));
            // The status directory allows programs, unlike its parent in /run. A script may run itself.
            let installed = script.map(|script| script.install(&theirs.join("status"), owner)).transpose();
            let installed =
                installed.map_err(|e| fail(126, format!("cannot write the batch script: {e}")))?;
            command.args(installed.as_ref().unwrap_or(&prepare.command));
        }
        command
    } else {
        let mut command = Command::new(program);
        command.args(arguments);
        command
    };
    let container = namespace.zip(prepare.container.as_ref());
    if let Some((namespace, container)) = container {
        command = namespace.wrap(command, container);
    }
    command.env_clear().envs(scheduler_job::variables::for_process(&env));
    let no_terminal = |e: std::io::Error| fail(126, format!("cannot open a terminal: {e}"));
    let uid = credentials.as_ref().map(|who| who.uid);
    let terminal =
        prepare.terminal.map(|size| sys::open_terminal(size, uid)).transpose().map_err(no_terminal)?;
    let has_terminal = terminal.is_some();
    let no_pipes = |e: std::io::Error| fail(126, format!("cannot create the output pipes: {e}"));
    let (input, output) = if let Some((ours, theirs)) = terminal {
        let theirs = || theirs.try_clone().map(Stdio::from).map_err(no_terminal);
        command.stdin(theirs()?).stdout(theirs()?).stderr(theirs()?);
        (Some(ours.try_clone().map_err(no_terminal)?), Output::Terminal(ours))
    } else {
        connect_pipes(&mut command, prepare).map_err(no_pipes)?
    };
    confine(&mut command, prepare, directory, namespace, pinned).map_err(|e| fail(126, e))?;
    if has_terminal {
        // SAFETY: the function makes one system call.
        unsafe { command.pre_exec(sys::take_terminal) };
    }
    let process = spawn::start(command, |e| {
        let code = if e.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 };
        if let Some((namespace, container)) = container {
            return fail(code, namespace.start_error(program, container, &e));
        }
        if code == 127 && !Path::new(directory).exists() {
            let is_hidden = prepare.tmp.is_some() && Path::new(directory).starts_with("/tmp");
            let cause =
                if is_hidden { "is hidden by the job's private /tmp" } else { "does not exist on this node" };
            return fail(code, format!("the working directory {directory} {cause}"));
        }
        fail(code, format!("cannot run {program:?} in {directory}: {e}"))
    })?;
    Ok(Child { process, env, ear, control_link, meter, input, output })
}

/// Returns the shim's ends of the command's input and output.
fn connect_pipes(command: &mut Command, prepare: &Prepare) -> std::io::Result<(Option<OwnedFd>, Output)> {
    let (reader, input) = prepare.input.then(std::io::pipe).transpose()?.unzip();
    command.stdin(reader.map_or_else(Stdio::null, Stdio::from));
    let (stdout, out) = std::io::pipe()?;
    let (stderr, err) = (!writes_one_file(prepare)).then(std::io::pipe).transpose()?.unzip();
    command.stderr(err.map_or_else(|| out.try_clone(), Ok)?).stdout(out);
    Ok((input.map(Into::into), Output::Pipes(stdout.into(), stderr.map(Into::into))))
}

/// The directory in which a rank's commands start.
pub(super) fn directory(
    prepare: &Prepare,
    env: &BTreeMap<String, String>,
    namespace: Option<&Namespace>,
) -> String {
    match (namespace, prepare.working_directory.as_str()) {
        (Some(namespace), _) => namespace.directory.clone(),
        (None, "") => env.get("HOME").cloned().unwrap_or_else(|| "/".into()),
        (None, directory) => directory.to_owned(),
    }
}

/// Makes a command start as the job's user, within the job's limits, with its pinned data, and in its container.
pub(super) fn confine(
    command: &mut Command,
    prepare: &Prepare,
    directory: &str,
    namespace: Option<&Namespace>,
    pinned: Option<&PinNamespace>,
) -> Result<(), String> {
    pinned.map(|pinned| pinned.enter_before(command)).transpose()?;
    let credentials = user::credentials(prepare)?;
    let place = CString::new(directory).map_err(|_| "the working directory contains a NUL")?;
    let procs_files = prepare.cell.as_ref().map(RankCgroup::procs_files).transpose();
    let procs_files =
        procs_files.map_err(|e| format!("cannot open the job's cgroup: {e}"))?.unwrap_or_default();
    let tmp = prepare.tmp.as_ref().map(|folder| CString::new(folder.as_os_str().as_encoded_bytes()));
    let tmp = tmp.transpose().map_err(|_| "the name of the job's /tmp contains a NUL")?;
    let namespace = namespace.map(|namespace| namespace.file.try_clone()).transpose();
    let namespace = namespace.map_err(|e| format!("cannot enter the container: {e}"))?;
    let files::ProcessLimits { oom_score, max_user_processes, .. } = prepare.process_limits;
    let binding = gpus::numa_node(prepare).and_then(|(node, min_cpus)| Binding::new(node, min_cpus));
    // SAFETY: all make only async-signal-safe system calls, on memory prepared before the fork.
    unsafe {
        command.pre_exec(move || {
            cgroup::enter(&procs_files)?;
            oom::raise_own_score(oom_score);
            if max_user_processes > 0 {
                setrlimit(
                    Resource::Nproc,
                    Rlimit { current: Some(max_user_processes), ..getrlimit(Resource::Nproc) },
                )?;
            }
            binding.iter().for_each(Binding::apply);
            if let Some(namespace) = &namespace {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
            } else if let Some(tmp) = &tmp {
                sys::show_as_tmp(tmp)?;
            }
            sys::become_rank(credentials.as_ref(), &place)
        });
    }
    Ok(())
}

/// What the rank left in its error file (the format of torch's elastic agent), in one line.
pub(crate) fn error_file(dir: &Path) -> Option<String> {
    error_in(&files::of_user(dir).join("status").join("error.json"))
}

pub(crate) fn error_in(path: &Path) -> Option<String> {
    let value: serde_json::Value = serde_json::from_str(&read_rank_file(path)?).ok()?;
    let message = value.get("message")?;
    let message = message.get("message").unwrap_or(message).as_str()?;
    message.lines().next().map(str::to_owned)
}

/// The steps of a batch script, as its hub has recorded them. The job can write that file, so the limits apply again.
pub(super) fn steps(dir: &Path, mask: impl Fn(&str) -> String) -> Vec<StepRecord> {
    let text = read_status_file(dir, files::STEPS_FILE).unwrap_or_default();
    let mut steps = Vec::new();
    for step in serde_json::from_str::<Vec<StepRecord>>(&text).unwrap_or_default() {
        records::add(&mut steps, StepRecord { name: clean(&mask(&step.name)), ..step });
    }
    steps
}

pub(super) fn read_status_file(dir: &Path, name: &str) -> Option<String> {
    read_rank_file(&files::of_user(dir).join("status").join(name))
}

fn read_rank_file(path: &Path) -> Option<String> {
    // The folder belongs to the rank, which can put a link or a FIFO there at any time.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = fs::OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    file.metadata().ok().filter(fs::Metadata::is_file)?;
    let mut text = String::new();
    file.take(ERROR_FILE_BYTES).read_to_string(&mut text).ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_gets_torchruns_environment_and_cannot_be_told_otherwise() {
        let prepare = Prepare {
            job: 3,
            epoch: 2,
            rank: 5,
            local_rank: 1,
            world_size: 8,
            local_world_size: 4,
            node_rank: 1,
            nodes: 2,
            node_id: 7,
            restart_count: 1,
            job_secret: "s".into(),
            env: [
                ("RANK".into(), "99".into()),
                ("MY".into(), "own".into()),
                ("FIREFLY_RESUME_FROM".into(), "/another/job".into()),
            ]
            .into(),
            gpus: 0b1010,
            slurm: true,
            saved_step: 40,
            ..Prepare::default()
        };
        let start = Start {
            master_address: "10.0.0.1".into(),
            master_port: 20_001,
            hosts: vec!["a".into(), "b".into()],
            ..Start::default()
        };
        let env = environment(&prepare, &start, Path::new("/r"));
        for (name, value) in [
            ("RANK", "5"),
            ("LOCAL_RANK", "1"),
            ("WORLD_SIZE", "8"),
            ("LOCAL_WORLD_SIZE", "4"),
            ("GROUP_RANK", "1"),
            ("MASTER_ADDR", "10.0.0.1"),
            ("MASTER_PORT", "20001"),
            ("TORCHELASTIC_RESTART_COUNT", "1"),
            ("FIREFLY_NODE_ID", "7"),
            ("FIREFLY_JOB_ID", "3"),
            ("FIREFLY_EPOCH", "2"),
            ("FIREFLY_JOB_SECRET", "s"),
            ("FIREFLY_STATUS", "/r/status"),
            ("FIREFLY_CONTROL", "/r/control"),
            ("FIREFLY_RESUME_STEP", "40"),
            ("CUDA_VISIBLE_DEVICES", "1,3"),
            ("MY", "own"),
            ("SLURM_PROCID", "5"),
            ("SLURM_JOB_NODELIST", "a,b"),
            ("SLURM_TASKS_PER_NODE", "4(x2)"),
            ("SLURM_GPUS_ON_NODE", "2"),
        ] {
            assert_eq!(env.get(name).map(String::as_str), Some(value), "{name}");
        }
        assert_eq!(env.get("FIREFLY_RESUME_FROM"), None, "no path was told");
        assert_eq!(env.get("TORCHELASTIC_RUN_ID"), None, "it would hide Slurm from Lightning");
        let native = environment(&Prepare { slurm: false, ..prepare }, &start, Path::new("/r"));
        assert_eq!(native["TORCHELASTIC_RUN_ID"], "j3");
    }

    #[test]
    fn the_error_file_of_torch_is_read_and_a_link_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let status = dir.path().join("status");
        fs::create_dir(&status).unwrap();
        assert_eq!(error_file(dir.path()), None);
        let text = r#"{"message": {"message": "ValueError: no\nmore", "extraInfo": {"timestamp": "1"}}}"#;
        fs::write(status.join("error.json"), text).unwrap();
        assert_eq!(error_file(dir.path()).as_deref(), Some("ValueError: no"));
        fs::remove_file(status.join("error.json")).unwrap();
        fs::write(dir.path().join("other"), text).unwrap();
        std::os::unix::fs::symlink("../other", status.join("error.json")).unwrap();
        assert_eq!(error_file(dir.path()), None);
    }
}
