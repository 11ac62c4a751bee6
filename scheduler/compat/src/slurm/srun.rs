//! `srun`: a job of its own, or a step of a batch job.

use super::attached::AttachedJob;
use super::components::{self, refusal};
use super::environment::exported;
use super::inputs::{self, variable};
use super::mpi::{self, MPI_TYPE};
use super::multi_prog;
use super::options::{JobOptions, time_limit_seconds};
use super::parsing::parse;
use super::step_request;
use super::step_target::Target;
use super::submit::{build_spec, test_only};
use anyhow::{Context as _, Result};
use clap::Parser;
use firefly_context::{Context, Global, Usage};
use firefly_proto::scheduler::{Job, JobSpec};
use scheduler_client::{
    ALLOCATION, ClosedOutput, FollowOptions, OutputMode, Raw, attached, follow_to_end, has_input_to_forward,
};
use scheduler_core::{MAX_ROLES, Numbers};
use scheduler_job::TaskLayout;
use scheduler_job::steps::{BatchJob, Step, Want, run_with_files, session_client};
use scheduler_job::variables::{GPUS_PER_TASK, STEPS};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The options that apply to a job but not to a step: their ids and their names.
const JOB_ONLY: [(&str, &str); 18] = [
    ("account", "account"),
    ("begin", "begin"),
    ("comment", "comment"),
    ("dependency", "dependency"),
    ("hold", "hold"),
    ("mail_type", "mail-type"),
    ("mail_user", "mail-user"),
    ("mem_per_gpu", "mem-per-gpu"),
    ("mincpus", "mincpus"),
    ("no_requeue", "no-requeue"),
    ("overcommit", "overcommit"),
    ("partition", "partition"),
    ("preempt_signal", "preempt-signal"),
    ("reservation", "reservation"),
    ("signal", "signal"),
    ("suspendable", "suspendable"),
    ("tmp", "tmp"),
    ("wckey", "wckey"),
];

/// Run a command as a job and follow its output; in a batch script, run it as a job step
///
/// In a script, `srun` returns when all tasks of the step have exited, with the highest exit code. Concurrent steps
/// (`&` and `wait`) get separate CPUs, and wait until enough are free. Outside a script, the job ends with `srun`.
/// `:` starts the options and the command for the next component of a heterogeneous job.
#[derive(Parser, Debug)]
#[command(name = "srun")]
pub(super) struct Srun {
    #[command(flatten)]
    pub(super) options: JobOptions,
    /// Connect task 0 to this terminal
    #[arg(long)]
    pty: bool,
    /// Prefix each output line with the task number
    #[arg(short = 'l', long)]
    label: bool,
    /// Kill all tasks when one exits with a non-zero code; outside a script, that is the default without --wait
    #[arg(short = 'K', long, num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    kill_on_bad_exit: Option<u8>,
    /// `-K1` and `-K0`: clap reads the digit as an option of its own
    #[arg(short = '1', hide = true, requires = "kill_on_bad_exit")]
    one: bool,
    #[arg(short = '0', hide = true, requires = "kill_on_bad_exit")]
    zero: bool,
    /// In a script: allow sharing CPUs with other steps
    #[arg(long)]
    overlap: bool,
    /// Standard input of the tasks: all (that of `srun`), none, or a file
    #[arg(short = 'i', long, value_name = "FILE")]
    input: Option<String>,
    /// Run a step in this running batch job of yours; add --overlap to share CPUs with its other steps
    #[arg(long, value_name = "ID")]
    jobid: Option<String>,
    /// Run the step in these components of a heterogeneous job: 1, 0,2 or 0-2 [default: 0]
    #[arg(long, value_name = "LIST")]
    het_group: Option<Numbers>,
    /// Give up if the job or the step has not started within this time [default: 1]
    #[arg(short = 'I', long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    immediate: Option<u32>,
    /// The command is a file whose lines assign programs to tasks, such as `0 server` and `1-7 worker %t`
    #[arg(long)]
    multi_prog: bool,
    /// For the daemons of mpirun: share CPUs with other steps, and start no PMIx server
    #[arg(long)]
    external_launcher: bool,
    /// End the remaining tasks this long after the first one has exited; 0 means never
    #[arg(short = 'W', long, value_name = "SECONDS")]
    wait: Option<u32>,
    /// The command
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

impl Srun {
    fn mpi_type(&self) -> String {
        let kind = self.options.mpi.clone().or_else(|| variable(MPI_TYPE));
        kind.filter(|_| !self.external_launcher).unwrap_or_default()
    }

    fn uses_pmix(&self) -> Result<bool> {
        mpi::is_pmix(&self.mpi_type())
    }

    fn kills_on_bad_exit(&self) -> Option<bool> {
        self.kill_on_bad_exit.map(|value| value > 0 && !self.zero)
    }

    /// Whether a job needs something that only a step can do.
    fn needs_step(&self) -> Result<bool> {
        let is_bound = self.options.gpus.gpu_bind.as_ref().is_some_and(|binding| binding != "none");
        Ok(self.uses_pmix()?
            || self.wait.is_some()
            || self.kills_on_bad_exit() == Some(false)
            || is_bound
            || self.options.counts(false)?.tasks_per_gpu.is_some())
    }
}

pub(super) async fn srun(arguments: Vec<OsString>, global: &Global) -> Result<ExitCode> {
    let own_job = variable("FIREFLY_JOB_ID");
    let mut lines = components::split(&arguments, |_: &Srun| false);
    components::share_options::<Srun>(&mut lines)?;
    let named = parse::<Srun>(&lines[0]).unwrap_or_else(|e| e.exit()).jobid;
    let named = named.or_else(|| variable(ALLOCATION)).or_else(|| variable("SLURM_JOB_ID"));
    let remote = named.filter(|job| !job.is_empty() && Some(job) != own_job.as_ref());
    let number = |name: &str| variable(name)?.parse::<u32>().ok();
    let task = number("SLURM_PROCID").zip(number("SLURM_NTASKS")).filter(|_| own_job.is_some());
    let is_step = remote.is_some() || variable(STEPS).is_some();
    let lists = if is_step || task.is_some() { inputs::OF_STEP } else { inputs::OF_SRUN };
    let parse = |line: &Vec<_>| inputs::parse_with(lists, line, |args: &mut Srun| &mut args.options);
    let mut all = lines.iter().map(parse).collect::<Result<Vec<_>>>()?;
    if all[0].options.mpi.as_deref() == Some("list") {
        println!("{}", mpi::LIST);
        return Ok(ExitCode::SUCCESS);
    }
    let kills = all.iter().find_map(Srun::kills_on_bad_exit);
    // As in Slurm, a component without a command runs that of the next one.
    let mut next = Vec::new();
    for args in all.iter_mut().rev() {
        if args.command.is_empty() {
            args.command = next;
        }
        next = args.command.clone();
        (args.kill_on_bad_exit, args.zero) = (kills.map(u8::from), false);
        args.options.is_component = lines.len() > 1;
        prepare(args, is_step, task.is_some())?;
    }
    if !is_step && (all.iter().any(|args| args.het_group.is_some()) || (task.is_some() && all.len() > 1)) {
        return Err(refusal("no allocation", "run this srun in `sbatch` or `salloc`"));
    }
    let args = &all[0];
    match args.input.as_deref() {
        None | Some("all") => {}
        Some(task) if task.parse::<u32>().is_ok() => {
            return Err(Usage("--input=TASK is not supported: use all, none or a file".into()).into());
        }
        Some(path) => {
            let path = if path == "none" { "/dev/null" } else { path };
            let file =
                std::fs::File::open(path).with_context(|| format!("cannot read the input file {path}"))?;
            // SAFETY: the call takes only descriptors, and nothing has read standard input yet.
            let result = unsafe { libc::dup2(file.as_raw_fd(), libc::STDIN_FILENO) };
            anyhow::ensure!(result >= 0, "cannot redirect standard input");
        }
    }
    match task {
        _ if is_step => run_step(&all, remote.as_deref(), global).await,
        Some((task, tasks)) => replace_task(args, task, tasks).await,
        None => run_job(&all, &global.open()?).await,
    }
}

/// Checks and completes the options of one component. `is_in_task`: this process belongs to a task of a job.
fn prepare(args: &mut Srun, is_step: bool, is_in_task: bool) -> Result<()> {
    if args.command.is_empty() {
        return Err(Usage("missing command to run: give one after the options".into()).into());
    }
    // A wrong type is a usage error, also without a cluster.
    mpi::check(&args.mpi_type())?;
    let options = &mut args.options;
    options.gpus.prefer_gres();
    options.is_srun = true;
    for pattern in options.output.iter_mut().chain(&mut options.error).filter(|pattern| *pattern == "none") {
        *pattern = "/dev/null".into();
    }
    if is_step || is_in_task {
        if !is_step && (options.time.is_some() || args.wait.is_some()) {
            let message =
                "srun cannot apply --time or --wait in a job without a batch script: submit it with sbatch";
            return Err(Usage(message.into()).into());
        }
        let limits = [
            ("job_name", "job-name"),
            ("pty", "pty"),
            ("mem", "mem"),
            ("mem_per_cpu", "mem-per-cpu"),
            ("cpus_per_task", "cpus-per-task"),
        ];
        // As in Slurm, --cpus-per-gpu applies to a step only through the GPUs of each task.
        let inherited = variable(GPUS_PER_TASK).and_then(|gpus| gpus.parse().ok());
        let counts = options.counts(true)?;
        let gpus_per_task =
            counts.gpus_per_task.or(inherited).filter(|_| is_step && counts.tasks_per_gpu.is_none());
        if let Some((cpus, gpus)) = options.cpus_per_gpu.zip(gpus_per_task) {
            options.cpus_per_task.get_or_insert(cpus.saturating_mul(gpus));
        } else if options.cpus_per_gpu.is_some() {
            options.ignored.hints.push("cpus-per-gpu");
        }
        // The memory of a step in a container is not measured.
        let has_container = options.container(true)?.is_some();
        let is_ignored = |id: &str| !is_step || (has_container && id.starts_with("mem"));
        let unsupported = JOB_ONLY.iter().chain(limits.iter().filter(|(id, _)| is_ignored(id)));
        options
            .ignored
            .hints
            .extend(unsupported.filter(|(id, _)| options.given.contains(id)).map(|(_, name)| *name));
        if options.test_only {
            return Err(
                Usage("--test-only applies to a job, not to a step: use it outside the job".into()).into()
            );
        }
    }
    options.check("srun")?;
    if args.multi_prog {
        args.command = multi_prog::command(&args.command)?;
    }
    Ok(())
}

/// Open MPI would need one PMIx namespace over the components.
fn refuse_pmix(all: &[Srun], components: usize) -> Result<()> {
    if components > 1 && all[0].uses_pmix()? {
        return Err(refusal("--mpi=pmix over several components", "run MPI in one, or use --mpi=none"));
    }
    Ok(())
}

async fn run_step(all: &[Srun], remote: Option<&str>, global: &Global) -> Result<ExitCode> {
    // As in Slurm, tasks are numbered in the order of the components. That order also keeps steps from deadlocking.
    let mut components = BTreeMap::new();
    for (position, args) in all.iter().enumerate() {
        let indices: Vec<_> = match &args.het_group {
            Some(list) => list.iter().take(MAX_ROLES + 1).map(|index| Some(index as usize)).collect(),
            None => vec![(all.len() > 1).then_some(position)],
        };
        if indices.into_iter().any(|index| components.insert(index, args).is_some()) {
            return Err(refusal("two commands for one component", "correct --het-group"));
        }
    }
    refuse_pmix(all, components.len())?;
    let (mut parts, mut relays) = (Vec::new(), Vec::new());
    for (index, args) in components {
        let target = Target::new(remote, index)?;
        let (job, relay) = target.open(global).await?;
        let mut step = step(args, &target)?;
        let lacking = step_request::nodes_without_gpu_type(&args.options, &job, global).await?;
        step.want = step_request::resources(&args.options, &target, &job, &lacking, step.want)?;
        parts.push((job, step));
        relays.push(relay);
    }
    let _raw = all[0].pty.then(Raw::enter);
    let code = BatchJob::run(parts).await.map_err(|e| match e.kind() {
        std::io::ErrorKind::InvalidInput => Usage(e.to_string()).into(),
        _ => anyhow::Error::from(e),
    })?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Submits a job and follows it. The job is cancelled if this process ends first.
async fn run_job(all: &[Srun], context: &Context) -> Result<ExitCode> {
    refuse_pmix(all, all.len())?;
    let args = &all[0];
    let mut spec = attached(build_spec(context, &args.options, args.command.clone(), None).await?, args.pty)?;
    // Only a step can divide GPUs unevenly among the nodes.
    let is_uneven = args.options.counts(false)?.gpus.is_some_and(|gpus| !gpus.is_multiple_of(spec.nodes));
    let needs_step = args.needs_step()? || is_uneven || all.len() > 1;
    if needs_step {
        run_as_step(&mut spec, args)?;
    }
    let mut others = Vec::new();
    for args in &all[1..] {
        if args.options.export != all[0].options.export {
            return Err(refusal("different values of --export", "run this srun in `sbatch` or `salloc`"));
        }
        let mut other = build_spec(context, &args.options, args.command.clone(), Some(&spec.name)).await?;
        run_as_step(&mut other, args)?;
        spec.command.extend([":".to_owned(), format!("--chdir={}", other.working_directory)]);
        spec.command.extend(other.command.drain(1..));
        others.push(other);
    }
    let mut spec = components::join(spec, others)?;
    if args.options.test_only {
        return test_only("srun", context, spec).await;
    }
    let tasks = (args.label && !needs_step)
        .then(|| TaskLayout::new(spec.nodes.max(spec.most_nodes), spec.ranks_per_node, spec.tasks));
    let omits = [!spec.output.is_empty(), !(spec.output.is_empty() && spec.error.is_empty())];
    if omits == [true; 2] {
        spec = OutputMode::File.apply(spec);
    }
    let options = FollowOptions {
        quiet: true,
        tasks,
        omits,
        pty: args.pty,
        ends_with_reader: true,
        ..Default::default()
    };
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let attached = AttachedJob::submit(context, spec.clone()).await?;
    let mut following = std::pin::pin!(follow_to_end(context, attached.id, &spec, options));
    let (reason, code) = tokio::select! {
        job = &mut following => {
            if job.as_ref().is_err_and(|error| error.is::<ClosedOutput>()) {
                // The watchdog cancels the job, unless it has ended.
                return Ok(ExitCode::from(128 + libc::SIGPIPE as u8));
            }
            let job = job?;
            attached.release();
            return Ok(exit_code(job));
        }
        _ = interrupt.recv() => ("its srun was interrupted", 128 + libc::SIGINT),
        _ = terminate.recv() => ("its srun was terminated", 128 + libc::SIGTERM),
        () = attached.has_not_started(args.immediate) => ("it could not start immediately", 1),
    };
    attached.cancel(reason).await?;
    // The job's last output follows, unless the user insists.
    tokio::select! {
        _ = following => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Turns a job into a batch job with one step. The step inherits the job's counts through its variables.
fn run_as_step(spec: &mut JobSpec, args: &Srun) -> Result<()> {
    // By default it ends at the first failure, like any job without a script.
    let kills = args.kills_on_bad_exit().unwrap_or(args.wait.is_none());
    let mut words: Vec<String> =
        vec!["srun".into(), "--export=ALL".into(), format!("--kill-on-bad-exit={}", u8::from(kills))];
    words.extend(args.uses_pmix()?.then(|| "--mpi=pmix".to_owned()));
    words.extend(args.wait.map(|seconds| format!("--wait={seconds}")));
    // This process has already applied the variables for input, output and the directory.
    spec.env.retain(|name, _| !inputs::is_step_setting(name));
    words.extend(args.label.then(|| "--label".to_owned()));
    words.extend(args.pty.then(|| "--pty".to_owned()));
    // Only the step knows the task numbers in file names. The job still writes the step's own messages.
    for (option, pattern) in [("output", &mut spec.output), ("error", &mut spec.error)] {
        words.extend((!pattern.is_empty()).then(|| format!("--{option}={}", std::mem::take(pattern))));
    }
    words.push("--".into());
    words.append(&mut spec.command);
    (spec.command, spec.batch) = (words, true);
    Ok(())
}

/// As in Slurm, a cancellation or a time limit shows as the signal that ended the tasks.
fn exit_code(job: Job) -> ExitCode {
    let mut ranks = job.attempts.last().into_iter().flat_map(|attempt| &attempt.ranks);
    let exit_code = job.exit_code.or_else(|| ranks.find_map(|rank| Some(128 + rank.signal?)));
    scheduler_client::exit_code(&Job { exit_code, ..job })
}

/// The job step for an `srun`, without its nodes, tasks and GPUs.
fn step(args: &Srun, target: &Target) -> Result<Step> {
    let (options, is_remote) = (&args.options, target.is_remote());
    let program = args.command.first().and_then(|program| program.rsplit('/').next()).unwrap_or_default();
    let want = Want {
        name: options.job_name.clone().unwrap_or_else(|| program.to_owned()),
        overlap: args.overlap || args.external_launcher,
        cores_per_task: options.cpus_per_task,
        ..Want::default()
    };
    let mut env = target.job_variables();
    env.extend(exported(&options.export)?);
    env.extend(want.cores_per_task.map(|cores| ("SLURM_CPUS_PER_TASK".to_owned(), cores.to_string())));
    if let Some(path) = variable("PATH").filter(|_| !is_remote) {
        env.entry("PATH".to_owned()).or_insert(path);
    }
    let here = std::env::current_dir().context("cannot read the current directory")?;
    let directory = options.chdir.as_ref().map_or(here.clone(), |dir| here.join(dir));
    let seconds = options.time.as_deref().map(time_limit_seconds).transpose()?;
    let size = || {
        let size = scheduler_client::terminal();
        (size.rows, size.columns)
    };
    let command = match options.container(true)? {
        Some(container) => session_client::in_container(&container, args.command.clone()),
        None => args.command.clone(),
    };
    let cores_per_task = env.get("SLURM_CPUS_PER_TASK").and_then(|cores| cores.parse().ok());
    let memory_limit = memory_limit(options, target, cores_per_task)?.filter(|_| command == args.command);
    Ok(Step {
        command,
        directory: directory.display().to_string(),
        memory_limit,
        env: env.into_iter().collect(),
        want,
        label: args.label,
        kill_on_bad_exit: args.kills_on_bad_exit() == Some(true),
        straggler_timeout: args
            .wait
            .filter(|seconds| *seconds > 0)
            .map(|seconds| Duration::from_secs(seconds.into())),
        start_timeout: args.immediate.map(|seconds| Duration::from_secs(seconds.max(1).into())),
        input: has_input_to_forward(args.pty),
        output: options.output.clone(),
        error: options.error.clone(),
        append: options.open_mode.as_deref() == Some("append"),
        time_limit: seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs),
        terminal: args.pty.then_some(size),
        inherits_job_env: is_remote,
        pmix: args.uses_pmix()?,
    })
}

/// A step's memory limit in bytes for each node and for each task. `--mem=0` means all of the job's memory.
fn memory_limit(
    options: &JobOptions,
    target: &Target,
    cores_per_task: Option<u64>,
) -> Result<Option<(u64, u64)>> {
    let [per_node, per_cpu, _] = options.memory.sizes()?.map(Option::unwrap_or_default);
    let per_task = per_cpu.saturating_mul(cores_per_task.unwrap_or(1));
    if let Some(job) = target.variable("SLURM_MEM_PER_NODE").and_then(|size| size.parse::<u64>().ok())
        && per_node.max(per_task) > job
    {
        let message = format!(
            "cannot run this step: it requests more memory than the job's {job} MiB per node; request less"
        );
        return Err(Usage(message).into());
    }
    Ok((per_node > 0 || per_task > 0)
        .then(|| (per_node.saturating_mul(1 << 20), per_task.saturating_mul(1 << 20))))
}

/// Runs `srun` in a task of a job without a batch script, by replacing this process with the command. Only
/// output files keep this process alive, because they must be masked.
async fn replace_task(args: &Srun, task: u32, job_tasks: u32) -> Result<ExitCode> {
    let tasks = args.options.ntasks.unwrap_or(job_tasks);
    if tasks > job_tasks {
        return Err(Usage(format!("cannot run {tasks} tasks: the job has only {job_tasks}")).into());
    }
    if task >= tasks {
        return Ok(ExitCode::SUCCESS);
    }
    let step = step(args, &Target::default())?;
    if step.pmix && args.options.mpi.is_some() {
        eprintln!(
            "srun: warning: --mpi=pmix is ignored in a job without a script, so MPI will not work: use sbatch"
        );
    }
    let program = args.command.first().context("missing command to run")?;
    let mut command = session_client::command(&step.command);
    command.current_dir(&step.directory);
    let node = variable("SLURM_NODEID").and_then(|n| n.parse().ok()).unwrap_or(0);
    let file = |pattern: &Option<String>| {
        let Some(pattern) = pattern else { return Ok(None) };
        let path = scheduler_job::steps::output_name(pattern, task, node, "");
        step.open(&path).map(Some).with_context(|| format!("cannot write to {}", path.display()))
    };
    let code = match (file(&step.output)?, file(&step.error)?) {
        (None, None) => Err(command.exec()),
        (output, errors) => run_with_files(command, output, errors).await,
    };
    Ok(ExitCode::from(u8::try_from(code.with_context(|| format!("cannot run {program}"))?).unwrap_or(1)))
}
