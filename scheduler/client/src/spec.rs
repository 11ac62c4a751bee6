//! What a job asks for, as options of `ff run` and `ff job submit`.

use crate::binding::{NORMAL, job_options};
use crate::credentials::is_credential;
use crate::environment::inherit_environment;
use crate::given::Given;
use crate::{Array, Gpus, Nodes, Predecessor};
use anyhow::{Context as _, Result};
use firefly_context::{Usage, caller};
use firefly_proto::scheduler::{Container, JobSpec};
use firefly_types::{ByteSize, JobId, Span};
use scheduler_job::{Mount, nccl, variables};
use std::path::Path;

/// Priorities that have a name, the highest first.
const PRIORITIES: [(&str, i32); 7] = [
    ("extreme", 50),
    ("very-high", 40),
    ("high", 30),
    ("above-normal", 20),
    ("normal", NORMAL),
    ("below-normal", 5),
    ("low", 0),
];

job_options! {
/// What a job asks for; shared by `ff run` and `ff job submit`.
#[derive(clap::Args, Clone, Debug)]
pub struct SpecArgs {
    // First, because the other fields take their options out of the matches.
    #[command(flatten)]
    pub given: Given,

    /// Number of nodes, allocated all at once [default: 1]
    ///
    /// A job shares its nodes unless --exclusive is given. Without --gpus, a multi-node job gets whole GPU nodes.
    ///
    /// A range such as 2:8 makes the job elastic: it waits for 2 nodes and starts on up to 8. It may resume on more or
    /// fewer after a failure or suspension. It grows while running only if it is --suspendable.
    #[arg(short = 'n', long, value_name = "NODES")]
    pub nodes: Option<Nodes> => node_count(),

    /// Processes (ranks) on each node; each takes one of the node's slots [default: 1]
    #[arg(short = 'r', long, value_name = "RANKS", value_parser = clap::value_parser!(u32).range(1..))]
    pub ranks_per_node: Option<u32> => ranks(),

    /// Priority, as a name or a number; higher starts first [default: normal]
    ///
    /// Names: extreme (50), very-high (40), high (30), above-normal (20), normal (10), below-normal (5), low (0).
    /// Suspendable jobs may be preempted by jobs of higher priority. `ff job policy` shows the site's rules.
    #[arg(short = 'p', long, allow_negative_numbers = true, value_parser = priority)]
    pub priority: Option<i32> => priority(priority),

    /// Job name; if several jobs share it, commands select the newest [default: the program's name]
    #[arg(long)]
    pub name: Option<String> => optional(name),

    /// Node group to run on, as listed by `ff node ls`; with commas, the first that has room [default: nodes without a group]
    #[arg(short = 'g', long, value_name = "GROUP", help_heading = "Resources")]
    pub group: Option<String> => optional(group),

    /// GPUs on each node; the job sees only its own [default: 1 with --gpu-type or --gpu-memory, otherwise 0]
    ///
    /// A fraction such as 0.25 shares one GPU with other such jobs. The job is stopped if it uses more than that fraction
    /// of the GPU's memory.
    #[arg(long, value_name = "N", help_heading = "Resources")]
    pub gpus: Option<Gpus> => gpus(),

    /// Run only on nodes with one of these GPU models or MIG profiles, such as a100,h100 or 1g.10gb
    #[arg(long, value_name = "TYPES", help_heading = "Resources")]
    pub gpu_type: Option<String> => gpu_types(hardware),

    /// Run only on GPUs with at least this much memory, for example 40GiB
    #[arg(long, value_name = "SIZE", help_heading = "Resources")]
    pub gpu_memory: Option<ByteSize> => gpu_memory(hardware),

    /// Allow different GPU models on the job's nodes
    #[arg(long, help_heading = "Resources")]
    pub mixed_gpus: bool => mixed_gpus(hardware),

    /// Run only on nodes with these labels or GPU models, for example 'ib&(a100|h100)'
    #[arg(long, value_name = "FEATURES", help_heading = "Resources")]
    pub constraint: Option<scheduler_core::Constraint> => constraint(hardware),

    /// CPU cores on each node
    #[arg(
        long,
        default_value_t = 0,
        hide_default_value = true,
        value_name = "N",
        help_heading = "Resources"
    )]
    pub cores: u32 => plain(cores_per_node),

    /// Memory on each node, for example 64GiB. On a shared node, this is the job's limit
    #[arg(
        long,
        default_value = "0",
        hide_default_value = true,
        value_name = "SIZE",
        help_heading = "Resources"
    )]
    pub memory: ByteSize => bytes(memory_per_node_bytes),

    /// Size of a private /tmp on each node, for example 200GiB; deleted with the job
    ///
    /// The space is reserved on the node's disk when the job starts. Each attempt begins with an empty /tmp. Without
    /// this option, jobs share the node's /tmp, unless the site gives every job a private one.
    #[arg(
        long,
        default_value = "0",
        hide_default_value = true,
        value_name = "SIZE",
        help_heading = "Resources"
    )]
    pub tmp: ByteSize => bytes(tmp_per_node_bytes),

    /// Allocate whole nodes
    #[arg(long, help_heading = "Resources")]
    pub exclusive: bool => plain(exclusive),

    /// Run only on these nodes: IDs or host names, as listed by `ff node ls`
    #[arg(long, value_name = "NODE", value_delimiter = ',', help_heading = "Resources")]
    pub on: Vec<String> => plain(only_nodes),

    /// Exclude these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',', help_heading = "Resources")]
    pub not_on: Vec<String> => plain(without_nodes),

    /// Keep all nodes in one network zone, even if the site allows spanning zones
    #[arg(long, help_heading = "Resources")]
    pub one_zone: bool => plain(one_zone),

    /// Allow preemption: on request, the job saves a checkpoint and exits, and it resumes later
    ///
    /// A suspendable job may also use idle nodes beyond its owner's quota, or nodes reserved for other jobs. It is
    /// preempted when they are needed. TIME (`--suspendable=120s`, `--suspendable=5m`) is how long it may take to save;
    /// the site sets the default. The job receives the request as a signal, through `firefly.job` in Python, or through
    /// the files in $FIREFLY_CONTROL. See docs/jobs.md, "Preemption".
    #[arg(long, visible_alias = "preemptible", value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "0", help_heading = "Scheduling")]
    pub suspendable: Option<Span> => suspendable(),

    /// Signal that asks a preempted job to save, such as TERM or USR1, or `none`
    ///
    /// It goes to the programs that catch it, but not to their launchers and data loader workers. By default, the signal
    /// is TERM, or USR1 if they catch only that, and a job that uses `firefly.job` or $FIREFLY_CONTROL gets none.
    #[arg(long, value_name = "SIGNAL", value_parser = crate::signal::preempt_signal, help_heading = "Scheduling")]
    pub preempt_signal: Option<u32> => signal(preempt_signal),

    /// Maximum run time over all attempts: 90s, 30m, 12h, 7d, 1-12:00:00
    #[arg(
        short = 't',
        long,
        value_name = "TIME",
        allow_negative_numbers = true,
        help_heading = "Scheduling"
    )]
    pub time_limit: Option<Span> => millis(time_limit_ms),

    /// End the attempt as failed after this long without progress; --max-restarts allows a restart
    ///
    /// Steps, batches and completed collectives are progress. In a job that shows none of these, so are CPU or GPU
    /// use, I/O and output.
    #[arg(long, value_name = "TIME", help_heading = "Scheduling")]
    pub progress_timeout: Option<Span> => millis(progress_timeout_ms),

    /// Expected run time; used only by sites that schedule short jobs first
    #[arg(long, value_name = "TIME", help_heading = "Scheduling")]
    pub expect: Option<Span> => millis(expected_ms),

    /// Start after JOB succeeds; with `:end`, after it finishes; with `:fail`, only if it fails. May be repeated
    ///
    /// With `:start` or `:start+10m`, start after it has started. With `:each`, each job of an array waits for the
    /// success of the job with the same index.
    ///
    /// JOB is an ID or a name. An array's ID means the whole array, and `j12[3]` one job in it. If a job that must
    /// succeed does not, this job fails without running.
    #[arg(long, value_name = "JOB[:end|:fail]", help_heading = "Scheduling")]
    pub after: Vec<Predecessor> => after(),

    /// Submit a job array: a number of jobs, or a list of indices such as 0-99:4 or 1,3,7
    ///
    /// Each job finds its index in FIREFLY_ARRAY_INDEX; `100` means 0 to 99. With `%M`, at most M jobs run at a time.
    /// The array has one ID, such as `j12`, and `j12[3]` selects one job in it.
    #[arg(long, value_name = "NUMBERS[%M]", help_heading = "Scheduling")]
    pub array: Option<Array> => array(),

    /// Position among your own jobs of the same priority; lower starts first
    #[arg(
        long,
        default_value_t = 0,
        hide_default_value = true,
        allow_negative_numbers = true,
        value_name = "N",
        help_heading = "Scheduling"
    )]
    pub rank: i32 => plain(user_rank),

    /// Submit the job, but do not start it before `ff job resume`
    #[arg(long, help_heading = "Scheduling")]
    pub hold: bool => plain(hold),

    /// Also write the job's output to this file, created with your permissions on the job's nodes
    ///
    /// Patterns are as in Slurm: %j job ID, %A array ID, %a array index, %x job name, %u user, %t rank, %n node index
    /// in the job, %N host name. `%4j` pads with zeros. A relative path starts at the job's working directory. The file
    /// is truncated when the job first starts, and restarts append to it. Without this option, a detached job
    /// writes ff-ID.out in its working directory, or else in your home directory. Only you can read that file.
    #[arg(short = 'o', long, value_name = "FILE")]
    pub output: Option<String> => optional(output),

    /// Write standard error to this file, with the patterns of --output [default: the --output file]
    #[arg(long, value_name = "FILE")]
    pub error: Option<String> => optional(error),

    /// Environment variable for the job: `NAME=VALUE`, or `NAME` to pass on your value. May be repeated
    ///
    /// A job inherits your environment, except for the variables of this machine, of your login session and of an
    /// enclosing job, such as HOSTNAME, CUDA_VISIBLE_DEVICES and RANK.
    #[arg(short = 'e', long = "env", value_name = "NAME[=VALUE]")]
    pub env: Vec<String>,

    /// Pass on this variable as a secret: it is stored encrypted, never shown, and masked in the job log and in output files. May be repeated
    ///
    /// Variables that look like credentials, such as HF_TOKEN, are always treated in this way. So are those listed in
    /// FIREFLY_SECRET_ENV, separated by commas.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = secret_name)]
    pub secret_env: Vec<String> => appended(secret_env),

    /// Let ffreduce take the program's large NCCL collectives (experimental)
    ///
    /// `auto` does so where the acceptance test measured it faster, and `ffreduce` always. `nccl` only counts the calls.
    /// `verify` runs the first calls on both routes and compares them. See docs/gpus.md.
    #[arg(long, value_name = "ROUTE", value_parser = nccl::ROUTES)]
    pub nccl_route: Option<String> => nccl_route(env),

    /// Send a notification at these events; `end` includes `fail`, and `incident` is a hang, straggler or crash
    ///
    /// Notifications go to the URL in FIREFLY_WEBHOOK, and by mail if the site has a mail command.
    #[arg(long, value_name = "EVENT", value_delimiter = ',', value_parser = scheduler_core::NOTIFY_EVENTS)]
    pub notify: Vec<String> => unique(notify),

    /// Recipient of notifications by mail [default: your user name]
    #[arg(long, value_name = "ADDRESS")]
    pub mail_user: Option<String> => optional(mail_address),

    /// Maximum number of restarts after the job itself fails; node failures do not count
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub max_restarts: u32 => plain(max_restarts),

    /// Time between SIGTERM and SIGKILL when the job is stopped
    #[arg(long, default_value = "10s", value_name = "TIME")]
    pub grace: Span => grace(grace_ms),

    /// Working directory, the same on every node [default: the current directory]
    #[arg(short = 'w', long, value_name = "DIR")]
    pub workdir: Option<std::path::PathBuf> => path(working_directory),

    /// Run in this container image, as listed by `ff image ls`
    ///
    /// The container has the cluster's mounts, /tmp and the working directory. The job gets the image's variables
    /// instead of your PATH, LD_LIBRARY_PATH, locale and Python environment. See docs/containers.md.
    #[arg(long, value_name = "NAME", help_heading = "Environment")]
    pub image: Option<String>,

    /// Pass the command to the image's ENTRYPOINT, as `docker run` does. NVIDIA's images set up CUDA there
    #[arg(long, help_heading = "Environment")]
    pub entrypoint: bool,

    /// Mount a file or directory of the node in the container. May be repeated
    #[arg(long, value_name = "SOURCE[:TARGET[:ro]]", help_heading = "Environment")]
    pub mount: Vec<Mount>,

    /// Run in a code snapshot, a copy of the working directory, so that later edits do not affect the job
    ///
    /// Files that .gitignore excludes are not copied. See docs/code-snapshots.md.
    #[arg(long, overrides_with = "no_snapshot", help_heading = "Environment")]
    pub snapshot: bool,

    /// Run in the working directory itself, even if the site takes code snapshots by default
    #[arg(long, help_heading = "Environment")]
    pub no_snapshot: bool,

    /// Read this directory of fs3 from a snapshot, in every attempt and rerun. May be repeated
    ///
    /// The job sees the snapshot, read-only, at the directory's usual path. DIR is a path on a mount, or an fs3:// URL.
    /// DIR/.snapshots/NAME selects an existing snapshot. See docs/jobs.md.
    #[arg(long, value_name = "DIR", help_heading = "Environment")]
    pub pin: Vec<String> => pins(pins),

    /// Reserve a free port, which the job finds in FIREFLY_PORT_<NAME>, for `ff job forward`. May be repeated
    #[arg(long, value_name = "NAME", help_heading = "Interactive jobs")]
    pub port: Vec<String> => plain(ports),

    /// End the job after this long without a connection, output or CPU use
    #[arg(long, value_name = "TIME", help_heading = "Interactive jobs")]
    pub idle_timeout: Option<Span> => millis(idle_timeout_ms),

    #[command(flatten)]
    pub faults: FaultArgs,
}

/// The responses to faults. The Slurm commands have these options too.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct FaultArgs {
    /// Action after a hang [default: the site's, usually report]
    ///
    /// `restart` saves the stacks and avoids the suspected node. It needs no --max-restarts. See docs/job-faults.md.
    #[arg(long, value_name = "ACTION", value_parser = scheduler_core::HANG_ACTIONS, help_heading = "Faults")]
    on_hang: Option<String> => optional(on_hang),

    /// Time without progress that counts as a hang [default: learnt from the job's steps]
    #[arg(long, value_name = "TIME", help_heading = "Faults")]
    hang_timeout: Option<Span> => nonzero_millis(hang_timeout_ms),

    /// Action when all of the job's GPUs stay idle [default: the site's, usually report]
    #[arg(long, value_name = "ACTION", value_parser = scheduler_core::IDLE_GPU_ACTIONS, help_heading = "Faults")]
    on_idle_gpus: Option<String> => optional(on_idle_gpus),

    /// Time for which the GPUs may be idle [default: the site's, usually 30m]
    #[arg(long, value_name = "TIME", help_heading = "Faults")]
    idle_gpus_timeout: Option<Span> => nonzero_millis(idle_gpus_timeout_ms),

    /// Action after the loss of a node [default: the site's, usually wait]
    ///
    /// `wait` restarts the job once its old ranks must have ended, after about 10 minutes. `fence` restarts it within a
    /// minute. The old ranks can then no longer write to fs3, but may still run. See docs/scheduling.md.
    #[arg(long, value_name = "ACTION", value_parser = scheduler_core::NODE_LOSS_ACTIONS, help_heading = "Faults")]
    on_node_loss: Option<String> => optional(on_node_loss),

    /// Do not restart the job after N consecutive failures at one step [default: the site's limit, usually none]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = "Faults")]
    max_same_step_failures: Option<u32> => optional(max_same_step_failures),

    /// Do not load the probe, which observes the steps of PyTorch programs
    #[arg(long, help_heading = "Faults")]
    no_probe: bool => plain(no_probe),
}
}

impl FaultArgs {
    pub fn apply(&self, spec: &mut JobSpec) {
        self.store_fields(spec, &|_| true);
    }
}

fn secret_name(text: &str) -> Result<String, String> {
    if text.contains('=') {
        return Err(
            "give only the name, and export the value: other users can read a command's arguments".into()
        );
    }
    Ok(text.to_owned())
}

/// A priority by name or number.
pub fn priority(text: &str) -> Result<i32, String> {
    let named = PRIORITIES.iter().find(|(name, _)| *name == text).map(|(_, number)| *number);
    let names: Vec<&str> = PRIORITIES.iter().map(|(name, _)| *name).collect();
    named
        .or_else(|| text.parse().ok())
        .ok_or_else(|| format!("expected a number, or one of {}", names.join(", ")))
}

/// The priority as people say it.
pub fn priority_name(priority: i32) -> String {
    let named = PRIORITIES.iter().find(|(_, number)| *number == priority);
    named.map_or_else(|| priority.to_string(), |(name, _)| (*name).to_owned())
}

impl SpecArgs {
    /// The wire's form; checks what only the caller's side can know.
    pub fn to_spec(&self, command: Vec<String>) -> Result<JobSpec> {
        let mut spec = self.without_container(command)?;
        self.apply_container(&mut spec)?;
        inherit_environment(&mut spec);
        Ok(spec)
    }

    /// Applies `--image`, `--entrypoint` and `--mount`. A file's other options for the container stay.
    fn apply_container(&self, spec: &mut JobSpec) -> Result<()> {
        if let Some(image) = &self.image {
            let rest = spec.container.take().unwrap_or_default();
            spec.container = Some(Container { image: image.clone(), digest: String::new(), ..rest });
        }
        match &mut spec.container {
            Some(container) => {
                container.entrypoint |= self.entrypoint;
                container.mounts.extend(self.mount.iter().map(Mount::to_string));
                if spec.slurm {
                    container.keep_env.extend(self.named_variables()?.into_iter().map(|(name, _)| name));
                }
            }
            None if self.entrypoint => return Err(Usage("--entrypoint requires --image".into()).into()),
            None if !self.mount.is_empty() => return Err(Usage("--mount requires --image".into()).into()),
            None => {}
        }
        Ok(())
    }

    fn without_container(&self, command: Vec<String>) -> Result<JobSpec> {
        self.check(&command)?;
        let env = self.named_variables()?.into_iter().collect();
        let (uid, gid) = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        let mut spec =
            JobSpec { command, env, umask: umask(), uid, gid, user: caller(), ..JobSpec::default() };
        self.store(&mut spec, &|_| true);
        if spec.working_directory.is_empty() {
            spec.working_directory = absolute("")?;
        }
        if self.snapshot {
            spec.snapshot = crate::NEW_SNAPSHOT.into();
        }
        complete(&mut spec)?;
        Ok(spec)
    }

    fn check(&self, command: &[String]) -> Result<(), Usage> {
        let cause = if command.first().is_none_or(String::is_empty) {
            "missing command to run"
        } else if self.grace.millis() > 3_600_000 {
            "--grace must be at most 1h"
        } else if self.suspendable.is_some_and(|time| time.millis() > u64::from(u32::MAX)) {
            "--suspendable: the time is too long"
        } else if self.workdir.as_ref().is_some_and(|dir| dir.to_str().is_none()) {
            NOT_UTF8
        } else {
            return Ok(());
        };
        Err(Usage(cause.into()))
    }

    fn store(&self, spec: &mut JobSpec, is_selected: &dyn Fn(&str) -> bool) {
        self.store_fields(spec, is_selected);
        self.faults.store_fields(spec, is_selected);
    }

    /// Sets the options of a job file in `spec`.
    pub fn apply_as_file(&self, spec: &mut JobSpec) -> Result<()> {
        self.store(spec, &|_| true);
        self.apply_container(spec)?;
        complete(spec)
    }

    /// The options that result in `spec`, by their long names.
    pub fn export(spec: &JobSpec) -> toml::Table {
        let mut options = toml::Table::new();
        Self::export_fields(spec, &mut options);
        FaultArgs::export_fields(spec, &mut options);
        options
    }
}

const NOT_UTF8: &str = "the path of the working directory is not valid UTF-8";

/// The absolute form of a working directory. An empty one is the current directory.
fn absolute(directory: &str) -> Result<String> {
    let path = match directory {
        "" => std::env::current_dir().context("cannot read the current directory: pass --workdir")?,
        _ => std::path::absolute(directory)?,
    };
    Ok(path.into_os_string().into_string().map_err(|_| Usage(NOT_UTF8.into()))?)
}

/// Gives a job its default name and GPU, and makes its paths absolute.
fn complete(spec: &mut JobSpec) -> Result<()> {
    let hardware = scheduler_core::Hardware::from(spec.hardware.clone());
    if spec.gpu_share == 0 && (!hardware.gpu_types.is_empty() || hardware.gpu_memory_bytes > 0) {
        spec.gpus_per_node = spec.gpus_per_node.max(1);
    }
    for path in [&spec.working_directory, &spec.output, &spec.error] {
        firefly_context::input::refuse_url(path.as_ref())?;
    }
    // No shell expands the tilde in a job file, or after `--output=`. Slurm takes it literally.
    if let Some(home) = std::env::var("HOME").ok().filter(|_| !spec.slurm) {
        let pattern = home.replace('%', "%%");
        for (path, home) in
            [(&mut spec.working_directory, &home), (&mut spec.output, &pattern), (&mut spec.error, &pattern)]
        {
            if Path::new(path).starts_with("~") {
                path.replace_range(..1, home);
            }
        }
    }
    spec.name = match spec.name.trim() {
        "" => default_name(&spec.command),
        name => name.to_owned(),
    };
    if !spec.working_directory.is_empty() {
        spec.working_directory = absolute(&spec.working_directory)?;
    }
    for file in [&mut spec.output, &mut spec.error] {
        if !file.is_empty() && Path::new(file).is_relative() {
            // A percent sign in the directory's name is no pattern.
            *file = format!("{}/{file}", absolute(&spec.working_directory)?.replace('%', "%%"));
        }
    }
    Ok(())
}

impl SpecArgs {
    /// The variables that `--env` and `--secret-env` name.
    fn named_variables(&self) -> Result<Vec<(String, String)>, Usage> {
        let variable = |item: &String| match item.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
            None => {
                scheduler_job::variables::value(item).map(|value| (item.clone(), value)).ok_or_else(|| {
                    Usage(if self.secret_env.contains(item) {
                        format!("--secret-env {item}: the variable is not set; export it")
                    } else {
                        format!("--env {item}: the variable is not set; set it, or use --env {item}=VALUE")
                    })
                })
            }
        };
        self.env.iter().chain(&self.secret_env).map(variable).collect()
    }

    /// A batch script's specification, overridden by these options. It gets the environment of `ff run`.
    pub fn over_script(&self, mut script: JobSpec) -> Result<JobSpec> {
        // These variables carry options of the script.
        script.env.retain(|name, _| {
            name.starts_with("SLURM_")
                || [variables::UNSET_VARIABLES, variables::INPUT_FILE].contains(&name.as_str())
        });
        let mut spec = self.over(script)?;
        inherit_environment(&mut spec);
        Ok(spec)
    }

    /// A specification from a file, overridden by the options that were given.
    pub fn over(&self, mut spec: JobSpec) -> Result<JobSpec> {
        self.check(&spec.command)?;
        self.store(&mut spec, &|id| self.given.contains(id));
        if self.snapshot || self.no_snapshot {
            spec.snapshot = if self.snapshot { crate::NEW_SNAPSHOT.into() } else { String::new() };
        }
        self.apply_container(&mut spec)?;
        if self.ranks_per_node.is_some() {
            spec.env.remove(variables::UNSET_VARIABLES);
        }
        // A script's steps would inherit the Slurm options that these options replace.
        for (option, part) in [("gpus", "GPU"), ("cores", "CPUS_PER")] {
            if self.given.contains(option) {
                spec.env.retain(|name, _| !(name.starts_with("SLURM_") && name.contains(part)));
            }
        }
        spec.env.extend(self.named_variables()?);
        complete(&mut spec)?;
        Ok(spec)
    }
}

/// The program's name, or that of the script that it runs; unless it reads like a job id (`j3`), which no name may.
fn default_name(command: &[String]) -> String {
    let base = |path: &str| path.trim_end_matches('/').rsplit('/').next().unwrap_or(path).to_owned();
    let name = base(command.first().map_or("", String::as_str));
    let name = script(&name, command.get(1..).unwrap_or_default()).map_or(name, base);
    if name.parse::<JobId>().is_ok() { format!("run-{name}") } else { name }
}

/// What an interpreter runs, as far as its arguments show it.
fn script<'a>(program: &str, arguments: &'a [String]) -> Option<&'a str> {
    let shell = ["sh", "bash", "zsh", "dash"].contains(&program);
    let launcher = ["torchrun", "accelerate", "deepspeed", "uv", "env", "time"].contains(&program);
    let python = program.starts_with("python");
    let mut arguments = arguments.iter().map(String::as_str);
    if launcher {
        return arguments.find(|a| a.ends_with(".py"));
    }
    while let Some(argument) = arguments.next().filter(|_| python || shell) {
        match argument {
            "-m" if python => return arguments.next(),
            // These have a value.
            "-X" | "-W" if python => drop(arguments.next()),
            "-o" | "-O" if shell => drop(arguments.next()),
            // The program is an argument, as in `-c` and `-lc`.
            a if a.starts_with('-') && !a.starts_with("--") && a.ends_with('c') => return None,
            a if a.starts_with('-') => {}
            a => return Some(a),
        }
    }
    None
}

/// Access that new files of the caller do not give.
fn umask() -> Option<u32> {
    // Asking the system for it would change it for a moment.
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:"))?;
    u32::from_str_radix(umask.trim(), 8).ok()
}

/// A job as it is without any option, in this folder.
pub fn plain(command: Vec<String>, workdir: Option<std::path::PathBuf>) -> Result<JobSpec> {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        spec: SpecArgs,
    }
    let Line { spec } = clap::Parser::parse_from(["ff"]);
    let mut spec = SpecArgs { workdir, ..spec }.to_spec(command)?;
    // Firefly's own jobs need no credentials of other services.
    spec.env.retain(|name, value| name.starts_with("FIREFLY_") || !is_credential(name, value));
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;
    use firefly_proto::scheduler::Dependency;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        spec: SpecArgs,
    }

    fn spec(line: &str) -> Result<JobSpec, String> {
        let parsed =
            Line::try_parse_from(format!("x {line}").split_whitespace()).map_err(|e| e.to_string())?;
        parsed.spec.to_spec(vec!["true".into()]).map_err(|e| e.to_string())
    }

    #[test]
    fn a_job_that_describes_its_gpus_gets_one() {
        let lines = ["--gpu-type h100", "--gpu-memory 1GiB", "--gpu-type h100 --gpus 2", "--constraint h100"];
        assert_eq!(lines.map(|line| spec(line).unwrap().gpus_per_node), [1, 1, 2, 0]);
    }

    #[test]
    fn gpus_are_a_count_or_a_fraction_of_one() {
        let gpus = |text: &str| spec(text).map(|s| (s.gpus_per_node, s.gpu_share, s.is_shared)).ok();
        let given = ["", "--gpus 0", "--gpus 2.0", "--gpus .25 --gpu-type l4"].map(gpus);
        assert_eq!(given, [(0, 0, false), (0, 0, true), (2, 0, false), (0, 250, false)].map(Some));
        assert_eq!(["1.5", "0.0001", "nan", "-1", "1e99"].map(|n| gpus(&format!("--gpus={n}"))), [None; 5]);
    }

    #[test]
    fn every_wish_reaches_the_wire() {
        let got = spec(
            "-n 4 -p high -g a100 --gpus 8 --gpu-type a100,h100 --gpu-memory 1KiB --constraint ib --mixed-gpus --cores 16 --memory 64GiB --tmp 1TiB --exclusive --one-zone \
             --suspendable=2m --time-limit 1.5h --progress-timeout 90s --expect 1h --after j3 --after 4:end --after nightly --array 100%10 \
             --rank -2 --hold --on n1,n2 --not-on n3",
        )
        .unwrap();
        let after = |job_id, any_end, job: &str| Dependency {
            job_id,
            any_end,
            job: job.into(),
            ..Default::default()
        };
        let wanted = JobSpec {
            nodes: 4,
            priority: 30,
            group: "a100".into(),
            gpus_per_node: 8,
            hardware: "a100|h100&gpumem:1024&(ib)&mixed-gpus".into(),
            cores_per_node: 16,
            memory_per_node_bytes: 64 << 30,
            tmp_per_node_bytes: 1 << 40,
            exclusive: true,
            one_zone: true,
            suspendable: true,
            suspend_grace_ms: 120_000,
            time_limit_ms: 5_400_000,
            progress_timeout_ms: 90_000,
            expected_ms: 3_600_000,
            after: vec![after(3, false, "j3"), after(4, true, "4"), after(0, false, "nightly")],
            array: 100,
            array_parallel: 10,
            user_rank: -2,
            hold: true,
            only_nodes: vec!["n1".into(), "n2".into()],
            without_nodes: vec!["n3".into()],
            ..spec("").unwrap()
        };
        assert_eq!(got, wanted);
        let array = |text: &str| {
            spec(&format!("--array {text}")).map(|s| (s.array, s.array_numbers, s.array_parallel))
        };
        assert_eq!(array("0-9:4%2"), Ok((3, "0-8:4".into(), 2)));
        assert_eq!(array("7,1,3"), Ok((3, "1,3,7".into(), 0)));
        assert_eq!(spec("--nodes 2:8").map(|s| (s.nodes, s.most_nodes)), Ok((2, 8)));
        let plain = spec("--suspendable -p -5").unwrap();
        assert_eq!((plain.suspendable, plain.suspend_grace_ms, plain.priority), (true, 0, -5));
        assert_eq!(priority_name(spec("").unwrap().priority), "normal");
    }

    #[test]
    fn what_is_no_wish_is_refused_with_an_example() {
        for (line, told) in [
            ("-p urgent", "very-high"),
            ("--time-limit soon", "30m"),
            ("--time-limit -3", "--time-limit"),
            ("--time-limit 3w", "7d"),
            ("--after j3:start+5", "5m"),
            ("--after :end", "j3:end"),
            ("--after j3:failure", "only `end`"),
            ("--array 0", "100%10"),
            ("--array 5%0", "100%10"),
            ("--array 9-1", "0-99:4"),
            ("--memory lots", "--memory"),
            ("-n 8:2", "2:8"),
            ("-n 0", "at least 1 node"),
        ] {
            let error = spec(line).unwrap_err();
            assert!(error.contains(told), "{line}: {error}");
        }
    }

    #[test]
    fn a_name_never_reads_like_an_id() {
        let name = |line: &str| default_name(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for (line, is) in [
            ("/usr/bin/python3", "python3"),
            ("python -u src/train.py --epochs 3", "train.py"),
            ("python3.12 -X dev train.py data.py", "train.py"),
            ("python tool", "tool"),
            ("python -m torch.distributed.run x", "torch.distributed.run"),
            ("python -c print(1)", "python"),
            ("bash jobs/a.sh x.py", "a.sh"),
            ("sh -c true", "sh"),
            ("torchrun --nproc-per-node 4 t.py", "t.py"),
            ("./j3", "run-j3"),
        ] {
            assert_eq!(name(line), is, "{line}");
        }
        assert_eq!((name("./j12"), name("7")), ("run-j12".into(), "run-7".into()));
    }
}
