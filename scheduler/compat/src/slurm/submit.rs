//! `sbatch`, and the job specification that it shares with `srun`.

use super::clusters::CLUSTER;
use super::components::{self, Line};
use super::environment::{exported, unset_in_script};
use super::hosts::{self, Names, all_nodes};
use super::inputs;
use super::jobs::partitions;
use super::options::JobOptions;
use super::parsing::parse;
use super::script::Script;
use super::times::date;
use anyhow::Result;
use clap::Parser;
use firefly_context::{Context, Global, Usage, sentence};
use firefly_proto::scheduler::{Dependency, Job, JobSpec, JobState, ListJobsRequest};
use firefly_types::JobId;
use scheduler_client::{Array, exit_code, is_final, plain, submit, wait_until};
use scheduler_job::variables;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

/// Submit a batch script
///
/// Options on the command line override `SBATCH_` variables, which override the script's `#SBATCH` lines. The script
/// runs once, on the job's first node.
/// `srun` in the script runs a command on all of the job's tasks, or on as many as it requests. `:` between
/// options, or the line `#SBATCH hetjob`, starts another component of a heterogeneous job.
#[derive(Parser, Debug)]
#[command(name = "sbatch")]
pub(super) struct Sbatch {
    #[command(flatten)]
    pub(super) options: JobOptions,
    /// Submit a job array with these indices: 0-99, 0-99:4, 1,3,7; with %M, at most M run at a time
    #[arg(short = 'a', long)]
    array: Option<String>,
    /// Wait for the job to finish, and exit with its exit code; for an array, with the highest
    #[arg(short = 'W', long)]
    wait: bool,
    /// Print only the job ID
    #[arg(long)]
    parsable: bool,
    /// File for the script's standard input
    #[arg(short = 'i', long, value_name = "FILE")]
    input: Option<String>,
    /// Treat `#PBS` and `#BSUB` lines as comments, instead of refusing the script
    #[arg(long)]
    ignore_pbs: bool,
    /// Run this shell command instead of a script
    #[arg(long, conflicts_with = "script")]
    wrap: Option<String>,
    /// The script and its arguments [default: standard input]
    #[arg(trailing_var_arg = true)]
    pub(super) script: Vec<String>,
}

pub(super) async fn sbatch(arguments: Vec<OsString>, global: &Global) -> Result<ExitCode> {
    let line = &components::split(&arguments, |args: &Sbatch| !args.script.is_empty())[..];
    let mut all = Vec::from_iter(line.iter().map(|line| parse::<Sbatch>(line).unwrap_or_else(|e| e.exit())));
    let wrap = all.iter().find_map(|args| args.wrap.clone());
    let script = all.pop().map(|args| args.script).unwrap_or_default();
    let batch = match (wrap, script.split_first()) {
        (Some(command), _) => {
            let script =
                Script::parse(format!("#!/bin/sh\n{command}\n").as_bytes(), "wrap", &[]).map_err(Usage)?;
            BatchScript::new(Script { directives: Vec::new(), ..script }, "wrap", line)?
        }
        (None, Some((path, rest))) => BatchScript::read(path, rest, line)?,
        (None, None) if std::io::stdin().is_terminal() => {
            return Err(Usage(
                "missing batch script: name a file, use --wrap, or pipe the script to standard input".into(),
            )
            .into());
        }
        (None, None) => BatchScript::new(Script::read("/dev/stdin".as_ref(), &[])?, "sbatch", line)?,
    };
    batch.check("sbatch")?;
    let context = global.open()?;
    let mut spec = batch.spec(&context).await?;
    let args = batch.args;
    if spec.output.is_empty() {
        let name = if args.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
        spec.output = format!("{}/{name}", spec.working_directory.replace('%', "%%"));
    }
    if args.options.test_only {
        return test_only("sbatch", &context, spec).await;
    }
    let id = submit(&context, spec).await?;
    let cluster = |prefix: &str| {
        if args.options.clusters.names_this() { format!("{prefix}{CLUSTER}") } else { String::new() }
    };
    if args.parsable {
        println!("{}{}", id.0, cluster(";"));
    } else if args.options.quiet.is_none() {
        println!("Submitted batch job {}{}", id.0, cluster(" on cluster "));
    }
    if args.wait { wait(&context, id).await } else { Ok(ExitCode::SUCCESS) }
}

/// Waits for a job or an array, and returns the highest exit code.
async fn wait(context: &Context, id: JobId) -> Result<ExitCode> {
    let mut scheduler = context.scheduler().await?;
    let job = wait_until(&mut scheduler, &id.to_string(), is_final).await?;
    if job.parts.is_empty() || job.state() == JobState::Succeeded {
        return Ok(report(&job));
    }
    let request =
        ListJobsRequest { all: true, brief: true, job_ids: vec![id.0], ..ListJobsRequest::default() };
    let has_failed = |job: &Job| job.array_job_id == Some(id.0) && job.state() != JobState::Succeeded;
    let members =
        firefly_context::list_jobs(&mut scheduler, request, has_failed).await.map_err(|s| sentence(&s))?;
    Ok(report(members.iter().max_by_key(|job| job.exit_code).unwrap_or(&job)))
}

/// Returns a job's exit code. If its script could not be started, no output file may exist to say why.
fn report(job: &Job) -> ExitCode {
    if job.state() == JobState::Failed && matches!(job.exit_code, None | Some(126 | 127)) {
        eprintln!("sbatch: error: {} failed: {}", job.label, firefly_types::text::visible(&job.reason));
    }
    exit_code(job)
}

pub(super) async fn test_only(tool: &str, context: &Context, spec: JobSpec) -> Result<ExitCode> {
    let cores = u64::from(spec.nodes) * u64::from(spec.cores_per_node.max(spec.ranks_per_node));
    let (nodes, partition) = (scheduler_core::counted(spec.nodes, "node"), partitions(&spec.group));
    let reply = scheduler_client::check(context, spec).await?;
    if let Some(start) = date(reply.expected_start_unix_ms) {
        let names = Names::new(&all_nodes(&mut context.scheduler().await?).await?);
        let names: Vec<String> = reply.expected_node_ids.iter().map(|node| names.of(*node)).collect();
        let (id, nodes) = (reply.job_id, hosts::list(names.iter().map(String::as_str)));
        eprintln!(
            "{tool}: Job {id} to start at {start} using {cores} processors on nodes {nodes} in partition {partition}"
        );
    } else {
        eprintln!(
            "{tool}: Job would be accepted, using {cores} processors on {nodes} in partition {partition}; its start \
             time is unknown"
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// A batch script with the options in it.
pub struct BatchScript {
    /// The script's path, or what stands for it in messages and in the default job name.
    path: String,
    script: Script,
    args: Box<Sbatch>,
    /// The options of the further components of a heterogeneous job.
    others: Vec<JobOptions>,
}

impl BatchScript {
    fn read(path: &str, arguments: &[String], line: &[Line]) -> Result<Self> {
        Self::new(Script::read(&PathBuf::from(path), arguments)?, path, line)
    }

    /// `line` is the command line of `sbatch`, for each component. Its options are parsed last, so they win.
    fn new(script: Script, path: &str, line: &[Line]) -> Result<Self> {
        let name: &[OsString] = &["sbatch".into()];
        let (mut headers, mut words) = (Vec::new(), Line::new());
        for (number, options) in &script.directives {
            if matches!(&options[..], [word] if ["hetjob", "packjob"].contains(&word.to_lowercase().as_str()))
            {
                headers.push(std::mem::take(&mut words));
                continue;
            }
            let invalid = |what: &str| {
                Usage(format!("{path}: line {number}: {}", what.trim_start_matches("error: ").trim_end()))
            };
            let own = parse::<Sbatch>(["sbatch"].into_iter().chain(options.iter().map(String::as_str)));
            // Everything after such a word would be treated as the script's arguments.
            if let Some(word) = own.map_err(|e| invalid(&e.render().to_string()))?.script.first() {
                return Err(
                    invalid(&format!("{word:?} is not an option; a value with spaces needs quotes")).into()
                );
            }
            words.extend(options.iter().map(OsString::from));
        }
        headers.push(words);
        let variables =
            inputs::options(inputs::OF_SBATCH, inputs::variable, |args: &mut Sbatch| &mut args.options)?;
        let variables: Vec<OsString> = variables.into_iter().map(OsString::from).collect();
        let read = |parts: &[&[OsString]]| {
            parse::<Sbatch>(parts.concat()).map_err(|e| Usage(format!("{path}: {}", e.render())))
        };
        // As in Slurm, the last part of the command line also applies to the script's remaining components.
        let own = |index: usize| &line[index.min(line.len() - 1)][1..];
        let words = |index| {
            [name, headers.get(index).map_or(&[][..], Vec::as_slice), &variables, own(index)].concat()
        };
        let mut lines = Vec::from_iter((0..headers.len().max(line.len())).map(words));
        components::share_options::<Sbatch>(&mut lines)?;
        let mut all = Vec::new();
        for (index, words) in lines.iter().enumerate() {
            let mut args = read(&[words])?;
            for source in [&variables, own(index)] {
                args.options.memory.override_with(&read(&[name, source])?.options.memory);
            }
            args.options.is_component = lines.len() > 1;
            all.push(args);
        }
        let script_arguments = all.last().map(|args| args.script.clone()).unwrap_or_default();
        let args = Box::new(Sbatch { script: script_arguments, ..all.remove(0) });
        Ok(Self {
            path: path.to_owned(),
            script,
            args,
            others: all.into_iter().map(|args| args.options).collect(),
        })
    }

    /// Refuses what is not supported, and reports the options and lines that have no effect.
    fn check(&self, tool: &str) -> Result<()> {
        let path = &self.path;
        if let Some(line) =
            self.script.foreign_line().filter(|_| !self.args.ignore_pbs && self.args.wrap.is_none())
        {
            return Err(Usage(format!(
                "{path}: line {line}: #PBS and #BSUB lines are not supported: use #SBATCH lines, or add --ignore-pbs"
            ))
            .into());
        }
        [&self.args.options].into_iter().chain(&self.others).try_for_each(|options| options.check(tool))?;
        self.args.input.iter().try_for_each(|file| firefly_context::input::refuse_url(file.as_ref()))?;
        // Scripts that write other scripts have such lines on purpose, so this is not an error.
        if let Some(first) = self.script.ignored_lines.first() {
            eprintln!(
                "{tool}: {path}: line {first}: ignoring #SBATCH lines that are indented or follow a command"
            );
        }
        Ok(())
    }

    /// Parses the command's first word as a batch script, if it has `#SBATCH` lines.
    pub fn find(command: &[String]) -> Result<Option<Self>> {
        let Some((path, arguments)) = command.split_first() else { return Ok(None) };
        if !super::script::is_for_slurm(&PathBuf::from(path)) {
            return Ok(None);
        }
        let line = ["sbatch"].into_iter().chain(command.iter().map(String::as_str)).map(OsString::from);
        let found = Self::read(path, arguments, &[line.collect()])?;
        if found.args.options.test_only {
            return Err(Usage(format!("{path} has the option --test-only: check it with `sbatch`")).into());
        }
        found.check("ff")?;
        Ok(Some(found))
    }

    /// Builds the job specification.
    pub async fn spec(&self, context: &Context) -> Result<JobSpec> {
        let (options, name) = (&self.args.options, self.path.rsplit('/').next());
        let mut spec = build_spec(context, options, self.script.command.clone(), name).await?;
        spec.batch = true;
        let unset = unset_in_script(&self.script.text, spec.env.contains_key(variables::TASK_COUNT));
        spec.env
            .insert(variables::UNSET_VARIABLES.into(), [&unset[..], &variables::REPEATED].concat().join(","));
        spec.env.extend(self.args.input.clone().map(|file| (variables::INPUT_FILE.into(), file)));
        if let Some(path) = self.args.script.first() {
            spec.labels.insert("script".into(), std::path::absolute(path)?.display().to_string());
        }
        if let Some(text) = &self.args.array {
            array(text).map_err(Usage)?.apply(&mut spec);
            spec.array_parallel = spec.array_parallel.min(spec.array);
        }
        let mut others = Vec::new();
        for options in &self.others {
            others.push(build_spec(context, options, self.script.command.clone(), name).await?);
        }
        components::join(spec, others)
    }
}

/// In Slurm, a bare number is one index, not a count.
pub(super) fn array(text: &str) -> Result<Array, String> {
    let (numbers, limit) =
        text.split_once('%').map_or((text, String::new()), |(n, limit)| (n, format!("%{limit}")));
    let last = if numbers.parse::<u32>().is_ok() { format!("-{numbers}") } else { String::new() };
    format!("{numbers}{last}{limit}").parse()
}

/// `name` is the default job name. Without it, the default is the program's name.
pub(super) async fn build_spec(
    context: &Context,
    options: &JobOptions,
    command: Vec<String>,
    name: Option<&str>,
) -> Result<JobSpec> {
    let mut spec = plain(command, options.chdir.as_ref().map(PathBuf::from))?;
    spec.name = name.map_or(spec.name, str::to_owned);
    spec.env = exported(&options.export)?;
    if let Ok(directory) = std::env::current_dir() {
        spec.env.insert("SLURM_SUBMIT_DIR".into(), directory.display().to_string());
    }
    if let Some(host) = firefly_types::procfs::host_name() {
        spec.env.insert("SLURM_SUBMIT_HOST".into(), host);
    }
    let mut scheduler = context.scheduler().await?;
    options.apply(&mut spec, &all_nodes(&mut scheduler).await?)?;
    spec.env.insert(variables::UNSET_VARIABLES.into(), variables::REPEATED.join(","));
    if options.dependency.singleton {
        let request = ListJobsRequest {
            user: spec.user.clone(),
            arrays: true,
            brief: true,
            own: true,
            ..Default::default()
        };
        let own = firefly_context::list_jobs(&mut scheduler, request, |job| !is_final(job))
            .await
            .map_err(|s| sentence(&s))?;
        let before = own.iter().filter(|job| job.spec.as_ref().is_some_and(|s| s.name == spec.name));
        spec.after.extend(before.map(|job| Dependency {
            job_id: job.job_id,
            any_end: true,
            ..Default::default()
        }));
    }
    Ok(spec)
}
