//! `scancel`.

use super::clusters::Clusters;
use super::hosts::{Hosts, items};
use super::jobs::{Filter, Ids, Part, State};
use super::signals;
use anyhow::Result;
use clap::Parser;
use firefly_context::{Context, Global, Usage, sentence};
use firefly_proto::scheduler::{GetJobRequest, Receivers, SignalJobRequest, StopJobRequest};
use firefly_proto::status::from_status;
use firefly_types::{ErrorKind, JobId};
use scheduler_client::{RemoteJob, label};
use scheduler_core::Numbers;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

/// Cancel or signal the jobs that match all filters; without job IDs or --user, only your own
#[derive(Parser, Debug)]
#[command(name = "scancel")]
pub(super) struct Scancel {
    /// Jobs: 12, 12_3 or 12_[0-7]; or steps, which get SIGKILL by default: 12.0
    jobs: Vec<String>,
    /// Jobs of this user
    #[arg(short = 'u', long)]
    user: Option<String>,
    /// Your jobs
    #[arg(long)]
    me: bool,
    /// Jobs of this name
    #[arg(short = 'n', long, visible_alias = "jobname")]
    name: Option<String>,
    /// Jobs in this state: PENDING or RUNNING
    #[arg(short = 't', long, value_delimiter = ',')]
    state: Vec<State>,
    /// Jobs in this partition (node group)
    #[arg(short = 'p', long)]
    partition: Option<String>,
    /// Jobs on these nodes
    #[arg(short = 'w', long)]
    nodelist: Option<Hosts>,
    /// Send this signal to the job steps instead of cancelling the jobs; KILL cancels them
    #[arg(short = 's', long, value_parser = signals::number)]
    signal: Option<u32>,
    /// Signal only the batch script
    #[arg(short = 'b', long)]
    batch: bool,
    /// Signal the batch script and all its child processes
    #[arg(short = 'f', long)]
    full: bool,
    /// Do not report jobs that do not exist or are not running
    #[arg(short = 'Q', long)]
    quiet: bool,
    #[command(flatten)]
    clusters: Clusters,
    /// For `srun`: act only if standard input closes without data
    #[arg(long, hide = true)]
    at_end_of_input: bool,
}

pub(super) async fn scancel(args: Scancel, global: &Global) -> Result<ExitCode> {
    if args.at_end_of_input && std::io::Read::read_exact(&mut std::io::stdin(), &mut [0]).is_ok() {
        return Ok(ExitCode::SUCCESS);
    }
    args.clusters.warn("scancel");
    let (mut jobs, mut steps) = (Vec::<Ids>::new(), Vec::new());
    for item in args.jobs.iter().flat_map(|list| items(list)) {
        let ids = item.parse().map_err(|cause| Usage(format!("invalid job {item:?}: {cause}")))?;
        match item.split_once('.').and_then(|(job, step)| Some((job, step.parse::<u64>().ok()?))) {
            Some(step) => steps.push(step),
            None => jobs.push(ids),
        }
    }
    let signal = args.signal.filter(|signal| signal.cast_signed() != libc::SIGKILL);
    let receivers = match (args.full, args.batch) {
        (true, _) => Receivers::ScriptAndChildren,
        (false, true) => Receivers::Script,
        (false, false) => Receivers::Commands,
    };
    let has_filter = args.me
        || args.user.is_some()
        || args.name.is_some()
        || args.partition.is_some()
        || args.nodelist.is_some()
        || !args.state.is_empty();
    if has_filter && !steps.is_empty() {
        return Err(Usage("a step cannot be combined with a filter: give only its ID".into()).into());
    }
    if jobs.is_empty() && steps.is_empty() && (!args.jobs.is_empty() || !has_filter) {
        return Err(Usage("no jobs selected: give job IDs, --me, --user, --name or --state".into()).into());
    }
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    let mut code = ExitCode::SUCCESS;
    for (job, step) in steps {
        let reply = scheduler.get_job(GetJobRequest { job: job.to_owned() }).await;
        // The command of a job without a script is its only step.
        if step == 0 && reply.is_ok_and(|job| job.get_ref().spec.as_ref().is_some_and(|spec| !spec.batch)) {
            jobs.push(job.parse().map_err(Usage)?);
        } else if let Err(error) = signal_step(&context, job, step, args.signal).await {
            eprintln!("scancel: {error:#}");
            code = ExitCode::FAILURE;
        }
    }
    let mut selected = Vec::new();
    if has_filter {
        let filter = Filter {
            // Administrators can cancel any job, so a mistake must not select other users' jobs.
            own: args.me || (args.jobs.is_empty() && args.user.is_none()),
            ids: jobs,
            users: args.user.into_iter().collect(),
            names: args.name.into_iter().collect(),
            partitions: args.partition.into_iter().collect(),
            states: args.state,
            hosts: args.nodelist,
            ..Filter::default()
        };
        let mut arrays: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        // Cancel the newest first, so that no selected job starts on the nodes that a cancelled one has freed.
        let listed = filter.list(&mut scheduler).await?;
        let ids = BTreeSet::from_iter(listed.iter().map(|row| row.job.job_id));
        for row in listed.into_iter().rev().filter(|row| signal.is_none() || row.state() != "PD") {
            // The request for the first component covers the others.
            if row.component().is_some_and(|(main, offset)| offset > 0 && ids.contains(&main)) {
                continue;
            }
            match row.job.array_job_id {
                Some(array) => arrays.entry(array).or_default().extend(row.numbers),
                None => selected.push((row.job.job_id, label(&row.job))),
            }
        }
        for (array, numbers) in arrays {
            selected.extend(
                index_lists(&numbers).into_iter().map(|some| (array, named(array, &Part::Indices(some)))),
            );
        }
        selected.sort_by_key(|(id, _)| std::cmp::Reverse(*id));
    } else {
        selected.extend(jobs.iter().flat_map(|ids| &ids.0).map(|(id, part)| (*id, named(*id, part))));
    }
    for (id, job) in selected {
        let done = match signal {
            Some(signal) => {
                let request = |job, receivers: Receivers| SignalJobRequest {
                    job,
                    signal,
                    receivers: receivers.into(),
                    key: rand::random(),
                };
                let is_whole = !job.contains('+') && receivers != Receivers::Script;
                let mut done = scheduler.signal_job(request(job, receivers)).await;
                // The steps of the other components get the signal too. Their scripts only wait.
                let main = done.as_ref().ok().map(|reply| reply.get_ref()).filter(|_| is_whole);
                let roles = main.map(|job| job.roles.clone()).unwrap_or_default();
                for role in roles.iter().skip(1).filter(|_| roles[0].job_id == id) {
                    let sent =
                        scheduler.signal_job(request(role.job_id.to_string(), Receivers::Commands)).await;
                    done = done.and(sent);
                }
                done
            }
            None => scheduler.stop_job(StopJobRequest { job, reason: "cancelled".into() }).await,
        };
        let is_absent = |status: &tonic::Status| {
            matches!(from_status(status).kind, ErrorKind::NotFound | ErrorKind::Unsupported)
        };
        if let Some(status) = done.err().filter(|status| !(args.quiet && is_absent(status))) {
            eprintln!("scancel: {:#}", sentence(&status));
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

async fn signal_step(context: &Context, job: &str, step: u64, signal: Option<u32>) -> Result<()> {
    let signal = signal.map_or(libc::SIGKILL, u32::cast_signed);
    let is_running = RemoteJob::open(context, job).await?.job.signal(step, signal).await?;
    anyhow::ensure!(
        is_running,
        "no signal was sent: step {job}.{step} is not running; `squeue --steps` lists the steps"
    );
    Ok(())
}

/// The name of a job, an array or a part of one in a request.
fn named(id: u64, part: &Part) -> String {
    match part {
        Part::Whole => JobId(id).to_string(),
        Part::Indices(numbers) => format!("{}[{numbers}]", JobId(id)),
        Part::Component(offset) => format!("{}+{offset}", JobId(id)),
    }
}

/// Splits array indices into lists that are short enough for a request. Each request visits the whole array.
fn index_lists(indices: &[u32]) -> Vec<Numbers> {
    let all: Numbers = indices.iter().copied().collect();
    if indices.len() < 2 || all.to_string().parse::<Numbers>().is_ok() {
        return vec![all];
    }
    let (first, second) = indices.split_at(indices.len() / 2);
    [index_lists(first), index_lists(second)].concat()
}
