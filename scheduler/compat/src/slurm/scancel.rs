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

/// Numbers of an array in one request: their list must stay within what `Numbers` reads.
const AT_ONCE: usize = 90;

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
    let narrowed = args.me
        || args.user.is_some()
        || args.name.is_some()
        || args.partition.is_some()
        || args.nodelist.is_some()
        || !args.state.is_empty();
    if args.jobs.is_empty() && !narrowed {
        return Err(Usage("no jobs selected: give job IDs, --me, --user, --name or --state".into()).into());
    }
    let mut scheduler = global.open()?.scheduler().await?;
    let mut wanted = Vec::new();
    if narrowed {
        let filter = Filter {
            // Members may end anybody's jobs, and a slip must not.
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
        // The last first, so that none starts in the place of one that has just been ended.
        let listed = filter.list(&mut scheduler).await?.into_iter().rev();
        for shown in listed.filter(|shown| signal.is_none() || shown.state() != "PD") {
            match shown.job.array_job_id {
                Some(array) => arrays.entry(array).or_default().extend(shown.numbers),
                None => wanted.push((shown.job.job_id, label(&shown.job))),
            }
        }
        for (array, numbers) in arrays {
            wanted.extend(
                numbers
                    .chunks(AT_ONCE)
                    .map(|some| (array, named(array, Some(&some.iter().copied().collect())))),
            );
        }
        wanted.sort_by_key(|(id, _)| std::cmp::Reverse(*id));
    } else {
        wanted.extend(
            args.jobs.iter().flat_map(|ids| &ids.0).map(|(id, numbers)| (*id, named(*id, numbers.as_ref()))),
        );
    }
    let mut code = ExitCode::SUCCESS;
    for (_, job) in wanted {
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

/// As requests name a job, an array, or some jobs of it.
fn named(id: u64, numbers: Option<&Numbers>) -> String {
    format!("{}{}", JobId(id), numbers.map(|numbers| format!("[{numbers}]")).unwrap_or_default())
}
