//! `scontrol`: its command line, and the commands that act on jobs.

mod records;
mod show;
mod update;

use super::clusters::Clusters;
use super::hosts::items;
use anyhow::Result;
use clap::Parser;
use firefly_context::{Global, Usage, sentence};
use firefly_proto::scheduler::{GetJobRequest, HoldJobRequest, ListNodesRequest, RequeueJobRequest};
use std::process::ExitCode;

/// Show and change jobs, nodes and partitions
#[derive(Parser, Debug)]
#[command(
    name = "scontrol",
    after_help = "Commands:\n  \
        show job|node|partition|step [NAME], show config, show hostnames [LIST], show hostlist NAMES\n  \
        requeue|requeuehold|hold|release JOBS\n  \
        update JobId=ID [TimeLimit=[+|-]TIME] [JobName=] [Comment=] [Priority=] [Dependency=] [StartTime=] \
        [ArrayTaskThrottle=]\n  \
        update NodeName=LIST State=DRAIN|RESUME [Reason=]\n  \
        write batch_script ID [FILE]\n  \
        ping"
)]
pub(super) struct Scontrol {
    /// Print each record on one line
    #[arg(short = 'o', long)]
    oneliner: bool,
    /// Print jobs or nodes as JSON in the format of Slurm's data parser v0.0.40
    #[arg(long)]
    json: bool,
    /// No effect: all details are shown
    #[arg(short = 'd', long, hide = true, action = clap::ArgAction::Count)]
    details: u8,
    /// No effect: there are no hidden partitions
    #[arg(short = 'a', long, hide = true)]
    all: bool,
    #[command(flatten)]
    clusters: Clusters,
    /// The command and its arguments
    #[arg(required = true)]
    words: Vec<String>,
}

pub(super) async fn scontrol(args: Scontrol, global: &Global) -> Result<ExitCode> {
    args.clusters.warn("scontrol");
    let words: Vec<&str> = args.words.iter().map(String::as_str).collect();
    let Some((command, rest)) = words.split_first() else { return Err(unsupported(&words)) };
    match command.to_ascii_lowercase().as_str() {
        "show" => return show::show(rest, &args, global).await,
        "update" => update::update(rest, global).await?,
        "write" if rest.first() == Some(&"batch_script") => show::batch_script(&rest[1..], global).await?,
        "ping" => {
            let context = global.open()?;
            context.scheduler().await?.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?;
            println!("Slurmctld(primary) at {} is UP", context.cluster.scheduler);
        }
        verb @ ("requeue" | "requeuehold" | "hold" | "uhold" | "release") => {
            return change_jobs(verb, rest, global).await;
        }
        _ => return Err(unsupported(&words)),
    }
    Ok(ExitCode::SUCCESS)
}

fn unsupported(words: &[&str]) -> anyhow::Error {
    Usage(format!("`scontrol {}` is not supported; `scontrol --help` lists the commands", words.join(" ")))
        .into()
}

/// The name of a job in a request. The first job of an array shares the array's id, but means only itself by
/// `$SLURM_JOB_ID`.
fn job_name(id: &str) -> String {
    let variable = |name: &str| std::env::var(name).ok();
    match variable("SLURM_ARRAY_JOB_ID").zip(variable("SLURM_ARRAY_TASK_ID")) {
        Some((array, index)) if variable("SLURM_JOB_ID").as_deref() == Some(id) => format!("{array}_{index}"),
        _ => id.to_owned(),
    }
}

async fn change_jobs(verb: &str, words: &[&str], global: &Global) -> Result<ExitCode> {
    let lists = words.iter().map(|word| match word.split_once('=') {
        Some((key, list)) if ["jobid", "job"].contains(&key.to_ascii_lowercase().as_str()) => list,
        _ => word,
    });
    let jobs: Vec<String> = lists.flat_map(items).map(job_name).collect();
    if jobs.is_empty() {
        return Err(Usage(format!("`scontrol {verb}` needs a job ID")).into());
    }
    let mut scheduler = global.open()?.scheduler().await?;
    if verb.starts_with("requeue") && std::env::var_os("FIREFLY_JOB_ID").is_some() {
        // A job that requeues itself is sent SIGTERM, possibly before this process has read the reply.
        let _ = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    }
    let mut code = ExitCode::SUCCESS;
    for job in jobs {
        let done = match verb {
            "hold" | "uhold" => scheduler.hold_job(HoldJobRequest { job, reason: String::new() }).await,
            "release" => match scheduler.resume_job(GetJobRequest { job: job.clone() }).await {
                // As in Slurm, releasing a job that is not held is no error.
                Err(status) if status.message().ends_with("is not held") => {
                    scheduler.get_job(GetJobRequest { job }).await
                }
                other => other,
            },
            _ => scheduler.requeue_job(RequeueJobRequest { job, hold: verb == "requeuehold" }).await,
        };
        if let Err(status) = done {
            eprintln!("scontrol: {:#}", sentence(&status));
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}
