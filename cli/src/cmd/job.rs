//! `ff job`: submit, watch and stop jobs.

mod acct;
mod file;
mod show;
mod steer;
mod top;
mod trace;

use super::run;
use anyhow::{Context as _, Result, bail};
use firefly_context::{Authenticated, Context, Global, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{GetJobRequest, Job, LogsRequest, PolicyRequest, WhyReply};
use firefly_types::{JobId, NodeId};
use scheduler_client::{Nodes, Printer, SpecArgs, label, state_word, submit, to_json, why};
pub use show::duration;
use std::path::{Path, PathBuf};
use steer::Wish;

/// Work with jobs. JOB is an id (`j3` or `3`) or a name, which means the newest job of that name. An array has
/// the id of its first job: `j12` is all of it, `j12[3]` or `j12[0-7]` are jobs in it.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum JobCommand {
    /// Submit a job and return; print its id
    Submit {
        /// What the job asks for
        #[command(flatten)]
        spec: Box<SpecArgs>,
        /// Submit what `ff job describe` printed into this file; the other options do not apply
        #[arg(short = 'f', long, value_name = "FILE", conflicts_with_all = ["SpecArgs", "command"])]
        file: Option<PathBuf>,
        /// What to run; no shell is involved. All that follows is its own
        #[arg(trailing_var_arg = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// List jobs that have not ended, or ended within the last hour
    Ls {
        /// All jobs that are kept
        #[arg(short = 'a', long)]
        all: bool,
        /// Only jobs of this user
        #[arg(short = 'u', long, default_value = "", hide_default_value = true)]
        user: String,
    },
    /// Show where a job stands: attempts, ranks, reasons
    Status {
        /// Which job
        job: String,
    },
    /// Print what a job's ranks wrote, over all its attempts
    Logs {
        /// Which job
        job: String,
        /// Go on until the job ends
        #[arg(short = 'f', long)]
        follow: bool,
        /// Only lines of this rank
        #[arg(long, value_name = "RANK")]
        rank: Option<u32>,
        /// Only the last LINES; of an array, the last ones of each job
        #[arg(short = 't', long, value_name = "LINES", default_value_t = 0, hide_default_value = true)]
        tail: u32,
    },
    /// Write a time line of a job for https://ui.perfetto.dev: decisions, steps, collectives, reads, checkpoints
    ///
    /// Of each rank it has the last 8192 events of each kind; nodes remember them for a while after the job has ended.
    Trace {
        /// What to write
        #[command(flatten)]
        args: trace::TraceArgs,
    },
    /// Explain why a job waits and what would let it run, or what ended it
    Why {
        /// Which job
        job: String,
    },
    /// End jobs: SIGTERM to every rank, SIGKILL after the job's grace
    Stop {
        /// Which jobs
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Why, for the record
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Return only when they have ended
        #[arg(short = 'w', long)]
        wait: bool,
    },
    /// Ask a running job to save, give its nodes back and wait for `ff job resume`
    ///
    /// The job must have been submitted with --suspendable. It has the time that it asked for; then it
    /// is ended, and goes on from its last checkpoint when it is resumed.
    Suspend {
        /// Which jobs
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Why, for the record
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
        /// Return only when their nodes are free
        #[arg(short = 'w', long)]
        wait: bool,
    },
    /// Keep jobs from starting, or from starting again; what runs goes on
    Hold {
        /// Which jobs
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
        /// Why, for the record
        #[arg(long, default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Let held and suspended jobs go on when their turn comes
    Resume {
        /// Which jobs
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<String>,
    },
    /// Change a job's priority, or its place among its owner's jobs
    Priority {
        /// Which job
        job: String,
        /// New priority, a name or a number; see `ff run --help`
        #[arg(allow_negative_numbers = true, value_parser = scheduler_client::priority, required_unless_present = "rank")]
        priority: Option<i32>,
        /// New place among the owner's jobs of one priority: lower goes first
        #[arg(long, allow_negative_numbers = true, value_name = "N")]
        rank: Option<i32>,
    },
    /// Watch what the ranks of a running job use, and how fast it goes
    ///
    /// Processors, memory and GPUs of each rank, as their nodes tell every 10 seconds, and steps per second of jobs that
    /// report steps. Until Ctrl-C; once if nobody watches.
    Top {
        /// Which job; else all that run, a line for each
        job: Option<String>,
    },
    /// Add up what jobs held: who used how much, and when
    ///
    /// Whole days in UTC. Jobs that run count as far as they are; those that are no longer kept count
    /// for their user, group and day.
    Acct {
        /// What to add up
        #[command(flatten)]
        args: acct::AcctArgs,
    },
    /// Submit a job once more, as a new job with the same wishes; print its id
    Rerun {
        /// Which job
        job: String,
    },
    /// Show the site's policy; check a new one before it is used, or take it into use
    ///
    /// The policy is the table [scheduler.policy] of the scheduler's configuration: priorities and
    /// their order, quotas, teams, groups of nodes, times. A policy that is refused changes nothing.
    Policy {
        /// Read the configuration again; jobs go on
        #[arg(long)]
        reload: bool,
        /// Say what is wrong with this configuration file, with its place; needs no cluster
        #[arg(long, value_name = "FILE", conflicts_with = "reload")]
        check: Option<PathBuf>,
    },
    /// Print a job so that it can be submitted again: `ff job describe j3 > job.toml`, then
    /// `ff job submit -f job.toml`
    Describe {
        /// Which job
        job: String,
    },
}

/// Runs `ff job …`.
pub async fn run(command: JobCommand, global: &Global) -> Result<()> {
    // What is wrong with the call itself is said before looking for a cluster.
    let submitted = match &command {
        JobCommand::Submit { spec, file, command } => Some(file::to_submit(spec, file.as_ref(), command)?),
        JobCommand::Policy { check: Some(path), .. } => return check_policy(path, global.json),
        _ => None,
    };
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    match command {
        JobCommand::Submit { spec, .. } => {
            let wanted = submitted.context("a submit has a description")?;
            let spec = wanted.into_spec(&spec, &context).await?;
            let id = submit(&context, spec).await?;
            run::announce(&context, id, global.json)
        }
        JobCommand::Ls { all, user } => show::list(&mut scheduler, all, user, global.json).await,
        JobCommand::Status { job } => {
            let job = get(&mut scheduler, &job).await?;
            if global.json {
                println!("{}", to_json(&job));
            } else {
                show::print_status(&job);
            }
            Ok(())
        }
        JobCommand::Logs { job, follow, rank, tail } => {
            logs(&context, &mut scheduler, LogsRequest { job, follow, rank, tail }, global.json).await
        }
        JobCommand::Top { job } => top::top(&mut scheduler, job, global.json).await,
        JobCommand::Trace { args } => trace::run(&mut scheduler, args, global.json).await,
        JobCommand::Why { job } => {
            let reply = why(&mut scheduler, &job).await?;
            if global.json {
                println!("{}", why_json(&job, &reply));
            } else {
                for line in reply.lines {
                    println!("{line}");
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
        JobCommand::Rerun { job } => {
            let spec = scheduler_server::once_more(get(&mut scheduler, &job).await?);
            let id = submit(&context, spec.context("the scheduler sent no description")?).await?;
            run::announce(&context, id, global.json)
        }
        JobCommand::Policy { reload, .. } => policy(&mut scheduler, reload, global.json).await,
        JobCommand::Describe { job } => {
            let job = get(&mut scheduler, &job).await?;
            let file = file::JobFile::from(job.spec.clone().unwrap_or_default());
            if global.json {
                println!("{}", serde_json::to_string_pretty(&file)?);
            } else {
                println!("# {} ({})", label(&job), state_word(&job));
                print!("{}", toml::to_string(&file)?);
            }
            Ok(())
        }
    }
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
    })
}

fn check_policy(path: &Path, json: bool) -> Result<()> {
    let policy = scheduler_server::load_policy(path, None).map_err(anyhow::Error::msg)?;
    if json {
        println!("{}", serde_json::to_string_pretty(&policy)?);
    } else {
        println!("{}: the policy is good", path.display());
    }
    Ok(())
}

async fn policy(scheduler: &mut SchedulerClient<Authenticated>, reload: bool, json: bool) -> Result<()> {
    let reply = scheduler.policy(PolicyRequest { reload }).await.map_err(|s| sentence(&s))?.into_inner();
    let policy: scheduler_server::Policy =
        serde_json::from_str(&reply.policy).context("the scheduler is of another release")?;
    if json {
        println!("{}", serde_json::to_string_pretty(&policy)?);
        return Ok(());
    }
    match (reload, reply.file.as_str()) {
        (true, file) => println!("# read again from {file}"),
        (false, "") => println!("# in force"),
        (false, file) => println!("# in force; {file} is read again by `ff job policy --reload`"),
    }
    print!("{}", toml::to_string(&policy)?);
    Ok(())
}

async fn get(scheduler: &mut SchedulerClient<Authenticated>, job: &str) -> Result<Job> {
    let reply = scheduler.get_job(GetJobRequest { job: job.to_owned() }).await;
    Ok(reply.map_err(|s| sentence(&s))?.into_inner())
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
    request.job.clone_from(&id);
    let spec = job.spec.unwrap_or_default();
    let ranks = Nodes::of(&spec).most().saturating_mul(spec.ranks_per_node);
    if request.rank.is_some_and(|r| r >= ranks) {
        bail!("{id} has ranks 0 to {}", ranks.saturating_sub(1));
    }
    let mut printer = Printer::new(json, ranks > 1 && !spec.batch && request.rank.is_none());
    tokio::select! {
        result = scheduler_client::follow(context, request, &mut printer) => result,
        // Following is all that ends.
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}
