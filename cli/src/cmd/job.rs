//! `ff job`: submit, watch and stop jobs.

mod acct;
mod enter;
pub(crate) mod file;
mod goodput;
mod losses;
mod nccl_routes;
mod progress;
mod results;
mod show;
mod stacks;
mod steer;
mod top;
mod trace;
mod wait;

use super::run;
use anyhow::{Context as _, Result, bail};
use firefly_context::{Authenticated, Context, Global, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{
    GetJobRequest, Job, JobSpec, ListNodesRequest, LogsRequest, PolicyRequest, UpdateJobRequest, WhyReply,
};
use firefly_types::{JobId, NodeId, Span};
use scheduler_client::{Nodes, Printer, SpecArgs, label, state_word, to_json, why};
pub use show::duration;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use steer::Wish;

/// Manage jobs. JOB is an ID (`j3` or `3`) or a name, which selects the newest job with that name. An array has the ID
/// of its first job: `j12` is the whole array, and `j12[3]` or `j12[0-7]` are jobs in it.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum JobCommand {
    /// Submit a job, print its ID and return
    Submit {
        /// The job's specification
        #[command(flatten)]
        spec: Box<SpecArgs>,
        /// Submit a job file, such as one written by `ff job describe`; options and a command override it
        #[arg(short = 'f', long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Command to run, without a shell. All following arguments belong to it
        #[arg(trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// List active jobs, and jobs that finished within the last hour
    Ls {
        /// Include all retained finished jobs
        #[arg(short = 'a', long)]
        all: bool,
        /// Only jobs of this user
        #[arg(short = 'u', long, default_value = "", hide_default_value = true)]
        user: String,
    },
    /// Show a job's state, attempts and ranks
    Status {
        /// Job ID or name
        job: String,
    },
    /// Print a job's output from all attempts
    Logs {
        /// Job ID or name
        job: String,
        /// Keep printing output until the job finishes
        #[arg(short = 'f', long)]
        follow: bool,
        /// Only lines of this rank
        #[arg(long, value_name = "RANK")]
        rank: Option<u32>,
        /// Print only the last LINES lines; for an array, of each job
        #[arg(short = 't', long, value_name = "LINES", default_value_t = 0, hide_default_value = true)]
        tail: u32,
    },
    /// Compare the arguments and the last and best logged values of jobs, such as those of a sweep
    Results {
        #[command(flatten)]
        args: results::ResultsArgs,
    },
    /// Export a job's timeline for https://ui.perfetto.dev: scheduling, steps, collectives, reads, checkpoints
    ///
    /// The trace has each rank's last 8192 events of each kind. Nodes retain them for a while after the job finishes.
    Trace {
        /// What to write
        #[command(flatten)]
        args: trace::TraceArgs,
    },
    /// Print the Python and native stacks of a job's processes
    ///
    /// Threads with equal stacks are grouped, and the smallest groups come first, so the rank that the others wait for
    /// stands out. `>` marks your own code. Only the job's owner can read its stacks.
    Stacks {
        /// Which stacks to print
        #[command(flatten)]
        args: stacks::StacksArgs,
    },
    /// Explain why a job is pending, hangs or has finished, and what would let it start
    Why {
        /// Job ID or name
        job: String,
    },
    /// Wait until jobs have finished, and exit with the exit code of the first one that failed
    ///
    /// Exit code: 0 if all succeeded, 124 after --timeout, and otherwise as for `ff run`.
    Wait(wait::WaitArgs),
    Exec(enter::ExecArgs),
    Forward(enter::ForwardArgs),
    Ssh(enter::SshArgs),
    /// Stop jobs: send SIGTERM to every rank, and SIGKILL after the job's grace period
    Stop {
        /// Job IDs or names
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Reason to record with the job
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Wait until the jobs have stopped
        #[arg(short = 'w', long)]
        wait: bool,
    },
    /// Ask running jobs to save a checkpoint, release their nodes and wait for `ff job resume`
    ///
    /// A job must have been submitted with --suspendable. It is stopped when its time to save runs out. When resumed,
    /// it continues from its last checkpoint.
    Suspend {
        /// Job IDs or names
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Reason to record with the job
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Wait until the jobs have released their nodes
        #[arg(short = 'w', long)]
        wait: bool,
    },
    /// Prevent jobs from starting or restarting; running attempts continue
    Hold {
        /// Job IDs or names
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Reason to record with the job
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Return held and suspended jobs to the queue
    Resume {
        /// Job IDs or names
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
    },
    /// Run jobs again under the same ID, with their whole time limit
    ///
    /// A running job is stopped first. Its log and its checkpoint are kept.
    Requeue {
        /// Job IDs or names
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Hold the jobs until `ff job resume`
        #[arg(long)]
        hold: bool,
    },
    /// Change the time limit or the name of a pending or running job
    Update {
        /// Job ID or name
        job: String,
        /// New maximum run time, including the time already used: 90s, 30m, 12h, 7d; 0 for no limit
        #[arg(short = 't', long, value_name = "TIME", required_unless_present = "name")]
        time_limit: Option<Span>,
        /// New name
        #[arg(long)]
        name: Option<String>,
    },
    /// Change a job's priority, or its order among its owner's jobs
    Priority {
        /// Job ID or name
        job: String,
        /// New priority, a name or a number; see `ff run --help`
        #[arg(allow_negative_numbers = true, value_parser = scheduler_client::priority, required_unless_present = "rank")]
        priority: Option<i32>,
        /// New rank among the owner's jobs of the same priority. Lower starts first, and new jobs have 0
        #[arg(long, allow_negative_numbers = true, value_name = "N")]
        rank: Option<i32>,
    },
    /// Show the resource usage and training speed of running jobs
    ///
    /// Shows CPU, memory and GPU usage per rank, which nodes report every 10 seconds, and the state of its processes.
    /// For PyTorch programs it adds the step, the step time and the share of it spent waiting for data. Refreshes
    /// until Ctrl-C, or prints once if the output is not a terminal.
    Top {
        /// Job ID or name [default: all running jobs, one line each]
        job: Option<String>,
    },
    /// Report usage and cost by user, account, GPU type, group, job or day
    ///
    /// Usage is counted in whole UTC days. Running jobs count up to now. Jobs that are no longer retained still count
    /// for their user, group and day.
    Acct {
        /// What to add up
        #[command(flatten)]
        args: acct::AcctArgs,
    },
    /// Report the largest losses of allocated time by cause, node and user (goodput)
    ///
    /// The causes are start-up, repeated steps, checkpoints, waiting for data, hangs and stragglers. The user role sees
    /// only its own losses.
    Losses {
        #[command(flatten)]
        args: losses::LossesArgs,
    },
    /// Resubmit a job as a new job with the same specification, and print its ID
    ///
    /// Options, and a command after `--`, override the specification. A job with a code snapshot gets a new copy of
    /// the same code, without the first run's results. An output file with a fixed name is appended to.
    Rerun {
        /// Job ID or name
        job: String,
        #[command(flatten)]
        spec: Box<SpecArgs>,
        /// Command to run instead of the original one
        #[arg(last = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Show, check or reload the scheduling policy
    ///
    /// The policy is the [scheduler.policy] table of the scheduler's configuration: queue order, preemption, quotas,
    /// teams, node groups and timeouts. An invalid policy is rejected, and the current one stays in effect.
    Policy {
        /// Reload the policy from the configuration file; running jobs continue
        #[arg(long)]
        reload: bool,
        /// Validate the policy in this configuration file and show the location of any error; needs no cluster
        #[arg(long, value_name = "FILE", conflicts_with = "reload")]
        check: Option<PathBuf>,
    },
    /// Print a job so that it can be submitted again: `ff job describe j3 > job.toml`, then
    /// `ff job submit -f job.toml`
    Describe {
        /// Job ID or name
        job: String,
    },
}

/// Runs `ff job …`.
pub async fn run(mut command: JobCommand, global: &Global) -> Result<ExitCode> {
    // What is wrong with the call itself is said before looking for a cluster.
    let submitted = match &mut command {
        JobCommand::Submit { spec, file, command } => Some(file::to_submit(spec, file.as_ref(), command)?),
        JobCommand::Policy { check: Some(path), .. } => {
            return check_policy(path, global.json).map(|()| ExitCode::SUCCESS);
        }
        _ => None,
    };
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    let done = match command {
        JobCommand::Exec(args) => return enter::exec(&context, args).await,
        JobCommand::Forward(args) => enter::forward(&context, args).await,
        JobCommand::Ssh(args) => enter::ssh(&context, args, global).await,
        JobCommand::Wait(args) => return wait::run(&mut scheduler, args, global.json).await,
        JobCommand::Requeue { jobs, hold } => {
            steer::all(&mut scheduler, jobs, &Wish::Requeue { hold }, global.json).await
        }
        JobCommand::Update { job, time_limit, name } => {
            let time_limit_ms = time_limit.map(Span::millis);
            let update = UpdateJobRequest { time_limit_ms, name, ..UpdateJobRequest::default() };
            steer::all(&mut scheduler, vec![job], &Wish::Update(Box::new(update)), global.json).await
        }
        JobCommand::Submit { spec, .. } => {
            let wanted = submitted.context("the job to submit has no specification")?;
            let spec = wanted.into_spec(&spec, &context).await?;
            run::submit_detached(&context, spec, global.json).await
        }
        JobCommand::Ls { all, user } => show::list(&mut scheduler, all, user, global.json).await,
        JobCommand::Status { job } => {
            let job = get(&mut scheduler, &job).await?;
            if global.json {
                println!("{}", to_json(&job));
            } else {
                show::print_status(&job);
                let traces = results::status_traces(&mut scheduler, &job).await.unwrap_or_default();
                print!("{}", results::summary(&job, &traces).unwrap_or_default());
                print!("{}", nccl_routes::summary(&job, &traces).unwrap_or_default());
            }
            Ok(())
        }
        JobCommand::Logs { job, follow, rank, tail } => {
            logs(&context, &mut scheduler, LogsRequest { job, follow, rank, tail }, global.json).await
        }
        JobCommand::Top { job } => top::top(&mut scheduler, job, global.json).await,
        JobCommand::Stacks { args } => stacks::run(&mut scheduler, args, global.json).await,
        JobCommand::Results { args } => results::run(&mut scheduler, args, global.json).await,
        JobCommand::Trace { args } => trace::run(&mut scheduler, args, global.json).await,
        JobCommand::Why { job } => {
            let reply = why(&mut scheduler, &job).await?;
            if global.json {
                println!("{}", why_json(&job, &reply));
            } else {
                for line in reply.lines {
                    println!("{}", firefly_types::text::visible(&line));
                }
            }
            Ok(())
        }
        JobCommand::Stop { jobs, reason, wait } => {
            steer::all(&mut scheduler, jobs, &Wish::Stop { reason, wait }, global.json).await
        }
        JobCommand::Suspend { jobs, reason, wait } => {
            steer::all(&mut scheduler, jobs, &Wish::Suspend { reason, wait }, global.json).await
        }
        JobCommand::Hold { jobs, reason } => {
            steer::all(&mut scheduler, jobs, &Wish::Hold { reason }, global.json).await
        }
        JobCommand::Resume { jobs } => steer::all(&mut scheduler, jobs, &Wish::Resume, global.json).await,
        JobCommand::Priority { job, priority, rank } => {
            steer::all(&mut scheduler, vec![job], &Wish::Reorder { priority, rank }, global.json).await
        }
        JobCommand::Acct { args } => acct::print(&mut scheduler, args, global.json).await,
        JobCommand::Losses { args } => losses::print(&mut scheduler, args, global.json).await,
        JobCommand::Rerun { job, mut spec, command } => {
            let roles = with_roles(get(&mut scheduler, &job).await?, &mut scheduler).await?;
            let mut roles = roles.into_iter().filter_map(scheduler_server::once_more);
            let mut original =
                roles.next().context("the scheduler did not return the job's specification")?;
            original.roles = roles.map(|role| spec.over(role)).collect::<Result<_>>()?;
            if !command.is_empty() {
                original.command = command;
            }
            // The earlier snapshot is that of another directory.
            spec.snapshot |= spec.workdir.is_some() && !spec.no_snapshot && !original.snapshot.is_empty();
            let repeated = |pin| scheduler_client::repeated_pin(pin, !spec.after.is_empty());
            original.pins = original.pins.into_iter().map(repeated).collect();
            let snapshot = if spec.workdir.is_none() { original.snapshot.clone() } else { String::new() };
            let spec = scheduler_client::OutputMode::File.apply(spec.over(original)?);
            let id = scheduler_client::resubmit(&context, spec, &snapshot).await?;
            run::announce(id, global.json)
        }
        JobCommand::Policy { reload, .. } => policy(&mut scheduler, reload, global.json).await,
        JobCommand::Describe { job } => {
            let job = get(&mut scheduler, &job).await?;
            let mut roles =
                with_roles(job.clone(), &mut scheduler).await?.into_iter().filter_map(|role| role.spec);
            let main = roles.next().unwrap_or_default();
            let file = file::JobFile::from(JobSpec { roles: roles.collect(), ..main });
            if global.json {
                println!("{}", serde_json::to_string_pretty(&file)?);
            } else {
                println!("# {} ({})", label(&job), state_word(&job));
                print!("{}", toml::to_string(&file)?);
            }
            Ok(())
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn why_json(job: &str, reply: &WhyReply) -> serde_json::Value {
    let change = reply.change.clone().unwrap_or_default();
    serde_json::json!({
        "job": job,
        "why": reply.lines,
        "binding": reply.binding,
        "change": {
            "kind": change.kind,
            "jobs": change.jobs.iter().map(|j| JobId(*j).to_string()).collect::<Vec<_>>(),
            "nodes": change.nodes.iter().map(|n| NodeId(*n).to_string()).collect::<Vec<_>>(),
            "more_nodes": change.more_nodes,
            "user": change.user,
        },
        "latest_ms": reply.latest_ms,
        "incidents": reply.incidents.iter().map(scheduler_client::incident_json).collect::<Vec<_>>(),
    })
}

fn check_policy(path: &Path, json: bool) -> Result<()> {
    let text = firefly_context::input::read_toml(path)?;
    let policy = scheduler_server::parse_policy(path, &text).map_err(anyhow::Error::msg)?;
    // A file for the simulator has only the policy.
    if text.parse::<toml::Table>()?.contains_key("cluster_id") {
        firefly_node::NodeConfig::load(path)?;
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&policy.resolved())?);
    } else {
        println!("{}: the policy is valid", path.display());
    }
    Ok(())
}

async fn policy(scheduler: &mut SchedulerClient<Authenticated>, reload: bool, json: bool) -> Result<()> {
    let reply = scheduler.policy(PolicyRequest { reload }).await.map_err(|s| sentence(&s))?.into_inner();
    let policy: scheduler_server::Policy =
        firefly_types::migrate::policy(&mut serde_json::Deserializer::from_str(&reply.policy))
            .context("cannot parse the scheduler's policy: use the same release of ff as the scheduler")?;
    if reload {
        let nodes =
            scheduler.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes;
        for name in policy.unknown_gpu_types(&Vec::from_iter(nodes.iter().map(|node| &*node.gpu_type))) {
            eprintln!(
                "warning: no node has the GPU type {name:?} of a quota or price: compare it with `ff node ls`"
            );
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&policy)?);
        return Ok(());
    }
    match (reload, reply.file.as_str()) {
        (true, file) => println!("# reloaded from {file}"),
        (false, "") => println!("# current policy"),
        (false, file) => println!("# current policy; `ff job policy --reload` reloads it from {file}"),
    }
    print!("{}", toml::to_string(&policy)?);
    Ok(())
}

async fn get(scheduler: &mut SchedulerClient<Authenticated>, job: &str) -> Result<Job> {
    let reply = scheduler.get_job(GetJobRequest { job: job.to_owned() }).await;
    Ok(reply.map_err(|s| sentence(&s))?.into_inner())
}

/// All roles of a job, starting with the main one. A job without roles is the only one.
async fn with_roles(job: Job, scheduler: &mut SchedulerClient<Authenticated>) -> Result<Vec<Job>> {
    let mut roles = Vec::new();
    for role in &job.roles {
        roles.push(get(scheduler, &JobId(role.job_id).to_string()).await?);
    }
    Ok(if roles.is_empty() { vec![job] } else { roles })
}

async fn logs(
    context: &Context,
    scheduler: &mut SchedulerClient<Authenticated>,
    mut request: LogsRequest,
    json: bool,
) -> Result<()> {
    let job = get(scheduler, &request.job).await?;
    let id = label(&job);
    // By id from here on: a newer job of the name must not take its place.
    let spec = job.spec.unwrap_or_default();
    let is_one_role = !spec.role.is_empty() && (request.job.contains('+') || request.rank.is_some());
    request.job = if is_one_role { format!("{id}+{}", spec.role) } else { id.clone() };
    let ranks = Nodes::of(&spec).max().saturating_mul(spec.ranks_per_node);
    let has_roles = !is_one_role && job.roles.first().is_some_and(|main| main.job_id == job.job_id);
    if request.rank.is_some_and(|r| r >= ranks) {
        bail!("invalid --rank: {id} has ranks 0 to {}", ranks.saturating_sub(1));
    }
    let printer = Printer::new(json, (ranks > 1 || has_roles) && !spec.batch && request.rank.is_none());
    tokio::select! {
        result = scheduler_client::follow(context, request, &printer) => result,
        // Following is all that ends.
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}
