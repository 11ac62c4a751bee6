//! `salloc`: a batch job that only waits, and a local command whose `srun` starts steps in it.

use super::attached::AttachedJob;
use super::components::{self, WAIT, variable_of};
use super::inputs;
use super::options::JobOptions;
use super::step_target::open_when_ready;
use super::submit::{build_spec, test_only};
use anyhow::{Context as _, Result, bail};
use clap::Parser;
use firefly_context::Global;
use firefly_proto::scheduler::{JobSpec, JobState, Receivers, SignalJobRequest};
use scheduler_client::{ALLOCATION, is_final, nodes, wait_until};
use scheduler_job::TaskLayout;
use scheduler_job::tasks::per_node_list;
use scheduler_job::variables::TASK_COUNT;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const SIGNAL_INTERVAL: Duration = Duration::from_secs(1);

/// Allocate nodes, and run a command on this machine in which `srun` uses them
///
/// The allocation ends with the command. `:` between options starts another component of a heterogeneous job.
#[derive(Parser, Debug)]
#[command(name = "salloc")]
pub(super) struct Salloc {
    #[command(flatten)]
    options: JobOptions,
    /// Give up if the job has not started within this time [default: 1]
    #[arg(short = 'I', long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    immediate: Option<u32>,
    /// Return once the nodes are allocated; use them with `srun --jobid`, and free them with `scancel`
    #[arg(long, conflicts_with = "command")]
    no_shell: bool,
    /// The command [default: $SHELL]
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

pub(super) async fn salloc(arguments: Vec<OsString>, global: &Global) -> Result<ExitCode> {
    let mut lines = components::split(&arguments, |args: &Salloc| !args.command.is_empty());
    components::share_options::<Salloc>(&mut lines)?;
    let mut all = Vec::new();
    for line in &lines {
        let mut args = inputs::parse_with(inputs::OF_SALLOC, line, |args: &mut Salloc| &mut args.options)?;
        args.options.is_component = lines.len() > 1;
        args.options.check("salloc")?;
        all.push(args);
    }
    let command = all.last().map(|args| args.command.clone()).unwrap_or_default();
    let context = global.open()?;
    let name = command.first().and_then(|program| program.rsplit('/').next()).unwrap_or("interactive");
    let mut specs = Vec::new();
    for args in &all {
        let spec = build_spec(&context, &args.options, WAIT.map(str::to_owned).into(), Some(name)).await?;
        // The command would not learn of a restart on other nodes.
        specs.push(JobSpec { batch: true, no_requeue: true, ..spec });
    }
    let (args, spec) = (Salloc { command, ..all.remove(0) }, components::join(specs.remove(0), specs)?);
    if args.options.test_only {
        return test_only("salloc", &context, spec).await;
    }
    let attached = AttachedJob::submit(&context, spec).await?;
    let (id, name) = (attached.id.0, attached.id.to_string());
    let say = |text: &str| {
        if args.options.quiet.is_none() {
            eprintln!("salloc: {text} job allocation {id}");
        }
    };
    say("Pending");
    let mut scheduler = context.scheduler().await?;
    let job = tokio::select! {
        job = wait_until(&mut scheduler, &name, |job| job.state() == JobState::Running || is_final(job)) => job?,
        () = attached.has_not_started(args.immediate) => {
            attached.cancel("it could not start immediately").await?;
            bail!("cannot allocate the nodes immediately: try again later, or leave out --immediate");
        }
    };
    if is_final(&job) {
        bail!("job {id} ended before it could be used: {}", firefly_types::text::visible(&job.reason));
    }
    let remote = open_when_ready(&context, &name).await?;
    let mut of_components = Vec::new();
    for (index, id) in job.roles.iter().map(|role| role.job_id.to_string()).enumerate() {
        let hosts = open_when_ready(&context, &id).await?.job.hosts().join(",");
        let values = [("SLURM_JOB_ID", id), ("SLURM_JOB_NODELIST", hosts)];
        of_components.extend(values.map(|(name, value)| (variable_of(name, index), value)));
    }
    say("Granted");
    if args.no_shell {
        attached.release();
        return Ok(ExitCode::SUCCESS);
    }
    let spec = job.spec.clone().unwrap_or_default();
    let count = nodes::current(&job, &spec);
    let layout = TaskLayout::new(count, spec.ranks_per_node, spec.tasks);
    let shell = [std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".into())];
    let words = if args.command.is_empty() { &shell[..] } else { &args.command };
    let mut command = tokio::process::Command::new(&words[0]);
    command.envs(spec.env.iter().filter(|(name, _)| name.starts_with("SLURM_"))).envs(of_components);
    if spec.env.contains_key(TASK_COUNT) {
        command.envs([TASK_COUNT, "SLURM_NPROCS"].map(|name| (name, layout.tasks.to_string())));
    }
    if let Some(directory) = &args.options.chdir {
        command.current_dir(directory);
    }
    for (names, value) in [
        (&[ALLOCATION, "SLURM_JOB_ID", "SLURM_JOBID"][..], id.to_string()),
        (&["SLURM_JOB_NAME"], spec.name),
        (&["SLURM_JOB_NODELIST", "SLURM_NODELIST"], remote.job.hosts().join(",")),
        (&["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], count.to_string()),
        (&["SLURM_TASKS_PER_NODE"], per_node_list((0..count).map(|node| layout.tasks_on(node)))),
        (&["SLURM_JOB_PARTITION"], super::jobs::partition(&spec.group).to_owned()),
        (&["SLURM_CLUSTER_NAME"], super::clusters::CLUSTER.to_owned()),
    ] {
        command.envs(names.iter().map(|name| (name, &value)));
    }
    // Ctrl-C is meant for the command.
    let _interrupt = signal(SignalKind::interrupt())?;
    let status =
        command.args(&words[1..]).status().await.with_context(|| format!("cannot run {}", words[0]))?;
    say("Relinquishing");
    let receivers = Receivers::Script.into();
    let request =
        SignalJobRequest { job: name.clone(), signal: libc::SIGURG.cast_unsigned(), receivers, key: 0 };
    // The request fails once the job has ended, or if one of its nodes is unreachable.
    while scheduler.signal_job(request.clone()).await.is_ok()
        && tokio::time::timeout(SIGNAL_INTERVAL, wait_until(&mut scheduler, &name, is_final)).await.is_err()
    {
    }
    attached.cancel("its command has ended").await?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}
