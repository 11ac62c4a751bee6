//! `scancel`.

use super::hosts::Hosts;
use super::jobs::{Filter, Ids, State};
use super::signals;
use anyhow::Result;
use clap::Parser;
use firefly_context::{Global, Usage, sentence};
use firefly_proto::scheduler::{Receivers, SignalJobRequest, StopJobRequest};
use firefly_types::JobId;
use scheduler_client::label;
use scheduler_core::Numbers;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// The maximum number of array indices per request, so that the list stays within the limit of `Numbers`.
const MAX_INDICES_PER_REQUEST: usize = 90;

/// Cancel or signal the jobs that match all filters; without job IDs or --user, only your own
#[derive(Parser, Debug)]
#[command(name = "scancel")]
pub(super) struct Scancel {
    /// Jobs: 12, 12_3 or 12_[0-7]
    jobs: Vec<Ids>,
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
}

pub(super) async fn scancel(args: Scancel, global: &Global) -> Result<ExitCode> {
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
    if args.jobs.is_empty() && !has_filter {
        return Err(Usage("no jobs selected: give job IDs, --me, --user, --name or --state".into()).into());
    }
    let mut scheduler = global.open()?.scheduler().await?;
    let mut selected = Vec::new();
    if has_filter {
        let filter = Filter {
            // Administrators can cancel any job, so a mistake must not select other users' jobs.
            own: args.me || (args.jobs.is_empty() && args.user.is_none()),
            ids: args.jobs,
            users: args.user.into_iter().collect(),
            names: args.name.into_iter().collect(),
            partitions: args.partition.into_iter().collect(),
            states: args.state,
            hosts: args.nodelist,
            ended: false,
        };
        let mut arrays: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        // Cancel the newest first, so that no selected job starts on the nodes that a cancelled one has freed.
        let listed = filter.list(&mut scheduler).await?.into_iter().rev();
        for row in listed.filter(|row| signal.is_none() || row.state() != "PD") {
            match row.job.array_job_id {
                Some(array) => arrays.entry(array).or_default().extend(row.numbers),
                None => selected.push((row.job.job_id, label(&row.job))),
            }
        }
        for (array, numbers) in arrays {
            selected.extend(
                numbers
                    .chunks(MAX_INDICES_PER_REQUEST)
                    .map(|some| (array, named(array, Some(&some.iter().copied().collect())))),
            );
        }
        selected.sort_by_key(|(id, _)| std::cmp::Reverse(*id));
    } else {
        selected.extend(
            args.jobs.iter().flat_map(|ids| &ids.0).map(|(id, numbers)| (*id, named(*id, numbers.as_ref()))),
        );
    }
    let mut code = ExitCode::SUCCESS;
    for (_, job) in selected {
        let done = match signal {
            Some(signal) => {
                let (receivers, key) = (receivers.into(), rand::random());
                scheduler.signal_job(SignalJobRequest { job, signal, receivers, key }).await
            }
            None => scheduler.stop_job(StopJobRequest { job, reason: "cancelled".into() }).await,
        };
        if let Err(status) = done {
            eprintln!("scancel: {:#}", sentence(&status));
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// The name of a job, an array or a part of an array in a request.
fn named(id: u64, numbers: Option<&Numbers>) -> String {
    format!("{}{}", JobId(id), numbers.map(|numbers| format!("[{numbers}]")).unwrap_or_default())
}
