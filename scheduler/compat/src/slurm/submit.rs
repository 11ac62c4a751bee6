//! `sbatch` and `srun`.

use super::options::JobOptions;
use super::script::Script;
use super::{all_nodes, parse};
use anyhow::{Context as _, Result};
use clap::Parser;
use firefly_agent::{STEPS, Step, Want};
use firefly_context::{Context, Global, Usage, sentence};
use firefly_proto::scheduler::{Dependency, JobSpec, ListJobsRequest};
use scheduler_client::{
    Array, FollowOptions, has_input_to_forward, is_final, is_own, next_change, plain, submit,
    submit_and_follow,
};
use std::collections::HashMap;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

/// Submit a batch script
///
/// Options on the command line override the script's `#SBATCH` lines. The script runs once, on the job's first node.
/// `srun` in the script runs a command on all of the job's tasks, or on as many as it requests.
#[derive(Parser, Debug)]
#[command(name = "sbatch")]
pub(super) struct Sbatch {
    #[command(flatten)]
    pub(super) options: JobOptions,
    /// Submit a job array with these indices: 0-99, 0-99:4, 1,3,7; with %M, at most M run at a time
    #[arg(short = 'a', long)]
    array: Option<String>,
    /// Wait for the job to finish, and exit with its exit code
    #[arg(short = 'W', long)]
    wait: bool,
    /// Print only the job ID
    #[arg(long)]
    parsable: bool,
    /// Run this shell command instead of a script
    #[arg(long, conflicts_with = "script")]
    wrap: Option<String>,
    /// The script and its arguments [default: standard input]
    #[arg(trailing_var_arg = true)]
    script: Vec<String>,
}

/// Run a command as a job and follow its output; in a batch script, run it as a job step
///
/// In a script, `srun` returns when all tasks of the step have exited, with the highest exit code. Concurrent steps
/// (`&` and `wait`) get separate tasks, and wait until enough are free.
#[derive(Parser, Debug)]
#[command(name = "srun")]
pub(super) struct Srun {
    #[command(flatten)]
    options: JobOptions,
    /// Connect task 0 to this terminal
    #[arg(long)]
    pty: bool,
    /// Prefix each output line with the task number
    #[arg(short = 'l', long)]
    label: bool,
    /// In a script: kill all tasks when one exits with a non-zero code, not only when a signal kills one
    #[arg(short = 'K', long, num_args = 0..=1, require_equals = true, default_missing_value = "1", default_value_t = 0)]
    kill_on_bad_exit: u8,
    /// `-K1` and `-K0`: clap reads the digit as an option of its own
    #[arg(short = '1', hide = true, requires = "kill_on_bad_exit")]
    one: bool,
    #[arg(short = '0', hide = true, requires = "kill_on_bad_exit")]
    zero: bool,
    /// In a script: allow sharing tasks with other steps
    #[arg(long)]
    overlap: bool,
    /// In a script: the ID of the script's own job, which is the default
    #[arg(long, hide = true)]
    jobid: Option<String>,
    /// Ignored
    #[arg(short = 'W', long, hide = true)]
    wait: Option<String>,
    /// The command
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<String>,
}

pub(super) async fn sbatch(arguments: Vec<OsString>, global: &Global) -> Result<ExitCode> {
    let args: Sbatch = parse(&arguments).unwrap_or_else(|e| e.exit());
    let batch = match (&args.wrap, args.script.split_first()) {
        (Some(line), _) => {
            let command = vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()];
            BatchScript { name: "wrap".into(), command, args: Box::new(args) }
        }
        (None, Some((path, rest))) => BatchScript::read(path, rest, &arguments[1..])?,
        (None, None) if std::io::stdin().is_terminal() => {
            return Err(Usage(
                "missing batch script: name a file, use --wrap, or pipe the script to standard input".into(),
            )
            .into());
        }
        (None, None) => {
            let line = [&arguments[1..], &["/dev/stdin".into()]].concat();
            BatchScript { name: "sbatch".into(), ..BatchScript::read("/dev/stdin", &[], &line)? }
        }
    };
    batch.args.options.ignored.warn("sbatch");
    let context = global.open()?;
    let mut spec = batch.spec(&context).await?;
    let args = batch.args;
    if spec.output.is_empty() {
        let name = if args.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
        spec.output = format!("{}/{name}", spec.working_directory.replace('%', "%%"));
    }
    let id = submit(&context, spec).await?;
    println!("{}{}", if args.parsable { "" } else { "Submitted batch job " }, id.0);
    if !args.wait {
        return Ok(ExitCode::SUCCESS);
    }
    let mut scheduler = context.scheduler().await?;
    let mut known_version = 0;
    loop {
        let job = next_change(&mut scheduler, id.to_string(), known_version).await?;
        if is_final(&job) {
            return Ok(scheduler_client::exit_code(&job));
        }
        known_version = job.version;
    }
}

/// A batch script with the options in it.
pub struct BatchScript {
    /// The default job name.
    name: String,
    command: Vec<String>,
    args: Box<Sbatch>,
}

impl BatchScript {
    /// `line` is the command line of `sbatch`, which ends with the script. Its options are parsed last, so they win.
    fn read(path: &str, arguments: &[String], line: &[OsString]) -> Result<Self> {
        let Script { options: directives, command } = Script::read(&PathBuf::from(path), arguments)?;
        let own = ["sbatch".to_owned()].into_iter().chain(directives).map(OsString::from);
        let invalid = |what: &str| Usage(format!("{path}: in its #SBATCH lines: {}", what.trim_end()));
        let args: Sbatch =
            parse(own.chain(line.iter().cloned())).map_err(|e| invalid(&e.render().to_string()))?;
        // Everything after such a word would be treated as the script's arguments.
        if let Some(word) = args.script.first().filter(|_| args.script.len() > arguments.len() + 1) {
            return Err(
                invalid(&format!("{word:?} is not an option; a value with spaces needs quotes")).into()
            );
        }
        Ok(Self { name: path.rsplit('/').next().unwrap_or(path).to_owned(), command, args: Box::new(args) })
    }

    /// Parses the command's first word as a batch script, if it has `#SBATCH` lines.
    pub fn find(command: &[String]) -> Result<Option<Self>> {
        let Some((path, arguments)) = command.split_first() else { return Ok(None) };
        if !super::script::is_for_slurm(&PathBuf::from(path)) {
            return Ok(None);
        }
        let line: Vec<OsString> = command.iter().map(OsString::from).collect();
        let found = Self::read(path, arguments, &line)?;
        found.args.options.ignored.warn("ff");
        Ok(Some(found))
    }

    /// Builds the job specification.
    pub async fn spec(&self, context: &Context) -> Result<JobSpec> {
        let mut spec =
            build_spec(context, &self.args.options, self.command.clone(), Some(&self.name)).await?;
        spec.batch = true;
        if let Some(text) = &self.args.array {
            array(text).map_err(Usage)?.apply(&mut spec);
            spec.array_parallel = spec.array_parallel.min(spec.array);
        }
        Ok(spec)
    }
}

/// In Slurm, a bare number is one index, not a count.
pub(super) fn array(text: &str) -> Result<Array, String> {
    let (numbers, limit) =
        text.split_once('%').map_or((text, String::new()), |(n, limit)| (n, format!("%{limit}")));
    let last = if numbers.parse::<u32>().is_ok() { format!("-{numbers}") } else { String::new() };
    format!("{numbers}{last}{limit}").parse()
}

pub(super) async fn srun(mut args: Srun, global: &Global) -> Result<ExitCode> {
    if args.jobid.is_some() && args.jobid != std::env::var("SLURM_JOB_ID").ok() {
        return Err(Usage("--jobid: only a job's own batch script can start steps in it".into()).into());
    }
    args.options.ignored.0.extend(args.wait.as_ref().map(|_| "wait"));
    let is_in_script = std::env::var_os(STEPS).is_some();
    args.options.ignored.0.extend(args.options.signal.filter(|_| is_in_script).map(|_| "signal"));
    args.options.ignored.warn("srun");
    if is_in_script {
        let step = in_script(&args)?;
        let code = firefly_agent::run_step(step).await.map_err(|e| match e.kind() {
            std::io::ErrorKind::InvalidInput => Usage(e.to_string()).into(),
            _ => anyhow::Error::from(e),
        })?;
        return Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)));
    }
    let number = |name: &str| std::env::var(name).ok().and_then(|n| n.parse::<u32>().ok());
    if let (Some(rank), Some(ranks), Some(_)) = (number("RANK"), number("WORLD_SIZE"), number("SLURM_JOB_ID"))
    {
        return step(&args, rank, ranks);
    }
    let context = global.open()?;
    let spec = build_spec(&context, &args.options, args.command, None).await?;
    let follow_options = FollowOptions { json: false, quiet: true, prefix: args.label, pty: args.pty };
    submit_and_follow(&context, spec, follow_options).await
}

/// The job step for an `srun` in a batch script.
fn in_script(args: &Srun) -> Result<Step> {
    let hosts = std::env::var("SLURM_JOB_NODELIST").unwrap_or_default();
    let numbers = |names: &[String]| {
        let mut all = Vec::new();
        for name in names {
            let known =
                (0..).zip(hosts.split(',')).filter(|(_, host)| *host == name.as_str()).map(|(n, _)| n);
            let before = all.len();
            all.extend(known);
            if all.len() == before {
                return Err(Usage(format!("node {name} is not allocated to this job, which has {hosts}")));
            }
        }
        Ok(all)
    };
    let options = &args.options;
    let want = Want {
        tasks: options.ntasks,
        nodes: options.nodes()?,
        tasks_per_node: options.ntasks_per_node,
        only: numbers(&options.nodelist.0)?,
        without: numbers(&options.exclude.0)?,
        overlap: args.overlap,
        gpus: options.gpus.for_step(|name| std::env::var(name).ok())?,
    };
    // The job's own variables are always passed on.
    let mut env: HashMap<String, String> = std::env::vars().filter(|(name, _)| is_own(name)).collect();
    env.extend(environment(&options.export)?);
    if let Ok(path) = std::env::var("PATH") {
        env.entry("PATH".to_owned()).or_insert(path);
    }
    let here = std::env::current_dir().context("cannot read the current directory")?;
    let directory = options.chdir.as_ref().map_or(here.clone(), |dir| here.join(dir));
    Ok(Step {
        command: args.command.clone(),
        directory: directory.display().to_string(),
        env: env.into_iter().collect(),
        want,
        label: args.label,
        kill_on_bad_exit: args.kill_on_bad_exit > 0 && !args.zero,
        input: has_input_to_forward(false),
        output: options.output.clone(),
        error: options.error.clone(),
    })
}

/// Runs `srun` inside a rank, by replacing this process with the command.
fn step(args: &Srun, rank: u32, ranks: u32) -> Result<ExitCode> {
    let tasks = args.options.ntasks.unwrap_or(ranks);
    if tasks > ranks {
        return Err(Usage(format!("cannot run {tasks} tasks: the job has only {ranks}")).into());
    }
    if rank >= tasks {
        return Ok(ExitCode::SUCCESS);
    }
    let (program, arguments) = args.command.split_first().context("missing command to run")?;
    let mut command = std::process::Command::new(program);
    if let Some(dir) = &args.options.chdir {
        command.current_dir(dir);
    }
    let node = std::env::var("SLURM_NODEID").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    let file = |pattern: &Option<String>| {
        let Some(pattern) = pattern else { return Ok(None) };
        let path = firefly_agent::output_name(pattern, rank, node, "");
        let file =
            std::fs::File::create(&path).with_context(|| format!("cannot write to {}", path.display()))?;
        Ok::<_, anyhow::Error>(Some(file))
    };
    if let Some(output) = file(&args.options.output)? {
        command.stderr(output.try_clone()?).stdout(output);
    }
    if let Some(errors) = file(&args.options.error)? {
        command.stderr(errors);
    }
    Err(command.args(arguments).exec()).with_context(|| format!("cannot run {program}"))
}

/// `name` is the default job name. Without it, the default is the program's name.
async fn build_spec(
    context: &Context,
    options: &JobOptions,
    command: Vec<String>,
    name: Option<&str>,
) -> Result<JobSpec> {
    let mut spec = plain(command, options.chdir.as_ref().map(PathBuf::from))?;
    spec.name = name.map_or(spec.name, str::to_owned);
    spec.env = environment(&options.export)?;
    let mut scheduler = context.scheduler().await?;
    options.apply(&mut spec, &all_nodes(&mut scheduler).await?)?;
    if options.is_singleton() {
        let request =
            ListJobsRequest { all: false, user: spec.user.clone(), arrays: true, brief: true, own: true };
        let own = scheduler.list_jobs(request).await.map_err(|s| sentence(&s))?.into_inner().jobs;
        let before =
            own.iter().filter(|job| !is_final(job) && job.spec.as_ref().is_some_and(|s| s.name == spec.name));
        spec.after.extend(before.map(|job| Dependency {
            job_id: job.job_id,
            any_end: true,
            failure: false,
            job: String::new(),
        }));
    }
    Ok(spec)
}

/// The variables that `--export` selects. As in Slurm, the default is all of them, except those of an enclosing job.
fn environment(export: &str) -> Result<HashMap<String, String>> {
    let mut env = HashMap::new();
    for item in export.split(',').filter(|item| !item.is_empty()) {
        match item.split_once('=') {
            Some((name, value)) => drop(env.insert(name.to_owned(), value.to_owned())),
            None if item == "ALL" => {
                let all = std::env::vars_os()
                    .filter_map(|(n, v)| Some((n.into_string().ok()?, v.into_string().ok()?)));
                env.extend(all.filter(|(name, _)| !is_own(name)));
            }
            None if item == "NONE" || item == "NIL" => {}
            None => {
                let value = std::env::var(item)
                    .map_err(|_| Usage(format!("--export: the variable {item} is not set")))?;
                env.insert(item.to_owned(), value);
            }
        }
    }
    Ok(env)
}
