//! `squeue`: the queue in Slurm's columns.

use super::clusters::Clusters;
use super::columns::{Columns, Field, legend};
use super::hosts::Hosts;
use super::jobs::{Filter, Ids, JobRow, State, group_pending, report_unknown_job, size};
use super::steps::{self, StepRow};
use super::times::{date, span};
use super::{dependencies, json};
use anyhow::Result;
use clap::Parser;
use firefly_context::{Global, Usage};
use scheduler_client::Nodes;
use std::process::ExitCode;
use std::time::Duration;

const DEFAULT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";

/// List pending and running jobs
#[derive(Parser, Debug)]
#[command(name = "squeue", disable_help_flag = true, after_help = format!("Columns: {}", legend(FIELDS)))]
pub(super) struct Squeue {
    /// Only jobs of these users
    #[arg(short = 'u', long, value_delimiter = ',')]
    user: Vec<String>,
    /// Only your jobs
    #[arg(long)]
    me: bool,
    /// Only these jobs: 12, 12_3, 12_[0-7]
    #[arg(short = 'j', long)]
    jobs: Vec<Ids>,
    /// Only jobs of these names
    #[arg(short = 'n', long, value_delimiter = ',')]
    name: Vec<String>,
    /// Only jobs in these states, including finished jobs
    #[arg(short = 't', long, value_delimiter = ',')]
    states: Vec<State>,
    /// Only these partitions (node groups)
    #[arg(short = 'p', long, value_delimiter = ',')]
    partition: Vec<String>,
    /// Only jobs on these nodes
    #[arg(short = 'w', long)]
    nodelist: Option<Hosts>,
    /// One line per array job, including pending ones
    #[arg(short = 'r', long)]
    array: bool,
    /// List running job steps instead of jobs
    #[arg(short = 's', long, conflicts_with = "json")]
    steps: bool,
    /// Also show time limits
    #[arg(short = 'l', long)]
    long: bool,
    /// Only pending jobs, with their expected start times; `ff job why` shows what a job is waiting for
    #[arg(long)]
    start: bool,
    /// Do not print the header
    #[arg(short = 'h', long)]
    noheader: bool,
    /// Output format, as % codes with widths: "%.10i %30j %T"
    #[arg(short = 'o', long, env = "SQUEUE_FORMAT")]
    format: Option<String>,
    /// Output format, as column names: JobID:.10,Name:30,State
    #[arg(short = 'O', long = "Format", value_name = "NAMES")]
    by_names: Option<String>,
    /// Format codes of the columns to sort by, with - for descending order: u,-M
    #[arg(short = 'S', long, value_delimiter = ',', allow_hyphen_values = true)]
    sort: Vec<String>,
    /// Repeat the listing at this interval
    #[arg(short = 'i', long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    iterate: Option<u64>,
    /// No effect: there are no hidden partitions
    #[arg(short = 'a', long, hide = true)]
    all: bool,
    /// An unknown job ID is not an error
    #[arg(long, hide = true)]
    only_job_state: bool,
    /// Print JSON in the format of Slurm's data parser v0.0.40
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    clusters: Clusters,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

const FIELDS: &[Field<JobRow>] = &[
    Field::new('i', "JobArrayID", "JOBID", JobRow::id),
    Field::new('A', "JobID", "JOBID", |s| s.job.job_id.to_string()),
    Field::new('F', "ArrayJobID", "ARRAY_JOB_ID", |s| s.job.array_job_id.unwrap_or(s.job.job_id).to_string()),
    Field::new('K', "ArrayTaskID", "ARRAY_TASK_ID", |s| {
        or_not_available(s.job.array_index.map(|_| s.array_numbers()))
    }),
    Field::new('P', "Partition", "PARTITION", JobRow::partition),
    Field::new('j', "Name", "NAME", |s| s.spec.name.clone()),
    Field::new('u', "UserName", "USER", |s| s.spec.user.clone()),
    Field::new('U', "UserID", "UID", |s| s.spec.uid.to_string()),
    Field::new('t', "StateCompact", "ST", |s| s.state().to_owned()),
    Field::new('T', "State", "STATE", JobRow::long_state),
    Field::new('M', "TimeUsed", "TIME", |s| span(s.seconds())),
    Field::new('l', "TimeLimit", "TIME_LIMIT", |s| limited(s.limit())),
    Field::new('L', "TimeLeft", "TIME_LEFT", |s| limited(s.seconds_left())),
    Field::new('V', "SubmitTime", "SUBMIT_TIME", |s| or_not_available(date(s.job.submitted_unix_ms))),
    Field::new('S', "StartTime", "START_TIME", |s| or_not_available(date(s.start_or_forecast_unix_ms()))),
    Field::new('e', "EndTime", "END_TIME", |s| or_not_available(date(s.end_unix_ms()))),
    Field::new('D', "NumNodes", "NODES", node_count),
    Field::new('C', "NumCPUs", "CPUS", |s| s.cores().to_string()),
    Field::new('c', "MinCpus", "MIN_CPUS", |s| s.cores_per_node().to_string()),
    Field::new('m', "MinMemory", "MIN_MEMORY", |s| size(s.spec.memory_per_node_bytes)),
    Field::new('b', "tres-per-node", "TRES_PER_NODE", |s| or_not_available(s.gres())),
    Field::new('N', "NodeList", "NODELIST", JobRow::host_list),
    Field::new('B', "BatchHost", "EXEC_HOST", |s| or_not_available(s.first_host())),
    Field::new('r', "Reason", "REASON", |s| s.reason().to_owned()),
    Field::new('R', "ReasonList", "NODELIST(REASON)", hosts_or_reason),
    Field::new('E', "Dependency", "DEPENDENCY", |s| or_none(dependencies::list(&s.spec))),
    Field::new('Q', "PriorityLong", "PRIORITY", |s| s.job.priority.to_string()),
    Field::new('p', "Priority", "PRIORITY", |s| s.job.priority.to_string()),
    Field::new('Z', "WorkDir", "WORK_DIR", |s| s.spec.working_directory.clone()),
    Field::new('o', "Command", "COMMAND", |s| or_none(s.label("script"))),
    Field::new('a', "Account", "ACCOUNT", |s| or_none(s.label("account"))),
    Field::new('q', "QOS", "QOS", |s| or_none(s.label("qos"))),
    Field::new('k', "Comment", "COMMENT", |s| or_none(s.label("comment"))),
    Field::new('w', "WCKey", "WCKEY", |s| or_none(s.label("wckey"))),
    Field::new('+', "NumTasks", "TASKS", |s| s.tasks().to_string()),
    Field::new('+', "RestartCnt", "RESTART_COUNT", |s| s.job.restarts.to_string()),
    Field::new('+', "tres-alloc", "TRES_ALLOC", JobRow::resources),
    Field::new('+', "StdOut", "STDOUT", |s| s.spec.output.clone()),
    // Common in users' aliases, but always empty in Firefly.
    Field::new('f', "Feature", "FEATURES", features),
    Field::new('Y', "SchedNodes", "SCHEDNODES", |_| NONE.to_owned()),
];

const STEPS: &str = "%.15i %.8j %.9P %.8u %.9M %N";
const STEP_FIELDS: &[Field<StepRow>] = &[
    Field::new('i', "StepID", "STEPID", |s| s.id.clone()),
    Field::new('j', "StepName", "NAME", |s| s.name.clone()),
    Field::new('P', "Partition", "PARTITION", |s| s.partition.clone()),
    Field::new('u', "UserName", "USER", |s| s.user.clone()),
    Field::new('M', "TimeUsed", "TIME", |s| {
        span(scheduler_client::now_ms().saturating_sub(s.started_unix_ms) / 1_000)
    }),
    Field::new('S', "StartTime", "START_TIME", |s| or_not_available(date(s.started_unix_ms))),
    Field::new('N', "Nodes", "NODELIST", |s| s.host_list.clone()),
    Field::new('A', "NumTasks", "TASKS", |s| s.tasks.to_string()),
];

const NONE: &str = "(null)";

fn features(row: &JobRow) -> String {
    let constraint = scheduler_core::Hardware::from(row.spec.hardware.clone()).constraint.to_string();
    if constraint.is_empty() { NONE.into() } else { constraint }
}

fn or_not_available(text: Option<String>) -> String {
    text.unwrap_or_else(|| "N/A".to_owned())
}

fn limited(seconds: Option<u64>) -> String {
    seconds.map_or_else(|| "UNLIMITED".to_owned(), span)
}

/// As in Slurm, a range while the job waits.
fn node_count(row: &JobRow) -> String {
    match row.state() {
        "PD" => Nodes::of(&row.spec).to_string().replace(':', "-"),
        _ => row.nodes().to_string(),
    }
}

fn hosts_or_reason(row: &JobRow) -> String {
    if ["PD", "F", "TO", "OOM"].contains(&row.state()) {
        format!("({})", row.reason())
    } else {
        row.host_list()
    }
}

fn or_none(text: Option<String>) -> String {
    text.unwrap_or_else(|| NONE.to_owned())
}

pub(super) async fn squeue(args: Squeue, global: &Global) -> Result<ExitCode> {
    let default_format = if args.start {
        START
    } else if args.long {
        LONG
    } else {
        DEFAULT
    };
    let (names, codes) = (args.by_names.as_deref(), args.format.as_deref());
    let step_columns =
        args.steps.then(|| Columns::new(names, codes.unwrap_or(STEPS), STEP_FIELDS)).transpose()?;
    let (names, codes) = if args.steps { (None, None) } else { (names, codes) };
    let columns = Columns::new(names, codes.unwrap_or(default_format), FIELDS)?;
    args.clusters.warn("squeue");
    let filter = Filter {
        ids: args.jobs,
        users: args.user,
        own: args.me,
        names: args.name,
        partitions: args.partition,
        hosts: args.nodelist,
        ended: !args.states.is_empty(),
        merge_waiting: !args.array,
        expected_starts: columns.fields().any(|field| field.code == 'S'),
        states: if args.start && args.states.is_empty() { vec![State(Some("PD"))] } else { args.states },
    };
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    loop {
        let jobs = filter.list(&mut scheduler).await?;
        if let [Ids(ids)] = &filter.ids[..]
            && ids.len() == 1
            && jobs.is_empty()
            && !args.only_job_state
        {
            // As in Slurm, so that a loop that waits for the job ends.
            let known = Filter { ids: filter.ids.clone(), ended: true, ..Filter::default() }
                .list(&mut scheduler)
                .await?;
            if known.is_empty() {
                return Ok(report_unknown_job());
            }
        }
        let mut jobs = if args.array { jobs } else { group_pending(jobs) };
        if args.start {
            // As in Slurm, by expected start. The jobs without a time follow in the order in which they start.
            let known = |number: u64| if number == 0 { u64::MAX } else { number };
            jobs.sort_by_key(|row| {
                (known(row.job.expected_start_unix_ms), known(row.job.queue_position.into()))
            });
        }
        sort(&mut jobs, &args.sort)?;
        if let Some(columns) = &step_columns {
            let steps = steps::running(&context, &jobs).await;
            columns.lines(&steps, !args.noheader).iter().for_each(|line| println!("{line}"));
        } else if args.json {
            json::print("jobs", jobs.iter().map(json::queued_job));
        } else {
            if !args.noheader {
                args.clusters.print_heading();
            }
            columns.lines(&jobs, !args.noheader).iter().for_each(|line| println!("{line}"));
        }
        let Some(seconds) = args.iterate else { return Ok(ExitCode::SUCCESS) };
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        println!("");
    }
}

fn sort(jobs: &mut [JobRow], keys: &[String]) -> Result<(), Usage> {
    // Sorting is stable, so the last key goes first.
    for key in keys.iter().rev() {
        let code = key.trim_start_matches(['+', '-']);
        let field = FIELDS.iter().find(|field| code.chars().eq([field.code]));
        let field = field.ok_or_else(|| {
            Usage(format!("invalid --sort={key}: use a column's format code, such as i or -M"))
        })?;
        let value = |row: &JobRow| {
            let number = match field.code {
                'i' => i64::try_from(row.job.job_id).ok(),
                'M' => i64::try_from(row.seconds()).ok(),
                'l' => Some(row.limit().and_then(|s| s.try_into().ok()).unwrap_or(i64::MAX)),
                'L' => Some(row.seconds_left().and_then(|s| s.try_into().ok()).unwrap_or(i64::MAX)),
                'm' => i64::try_from(row.spec.memory_per_node_bytes).ok(),
                'D' => Some(row.nodes().into()),
                _ => (field.text)(row).parse().ok(),
            };
            (number, (field.text)(row))
        };
        if key.starts_with('-') {
            jobs.sort_by_cached_key(|row| std::cmp::Reverse(value(row)));
        } else {
            jobs.sort_by_cached_key(value);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::hosts::Names;
    use super::*;
    use firefly_proto::scheduler::{Job, JobSpec, JobState};

    #[test]
    fn pending_array_jobs_share_a_line_and_numbers_sort_numerically() {
        let job = |job_id: u64, array_index: Option<u32>, state: JobState, nodes| {
            let spec = JobSpec { nodes, array_parallel: 2, time_limit_ms: 90_061_000, ..JobSpec::default() };
            let array_job_id = array_index.map(|_| 10);
            let job = Job { job_id, array_job_id, array_index, state: state.into(), ..Job::default() };
            JobRow::new(job, spec.into(), &Names::default())
        };
        let mut jobs = group_pending(vec![
            job(9, None, JobState::Pending, 12),
            job(10, Some(0), JobState::Running, 3),
            job(11, Some(1), JobState::Pending, 3),
            job(12, Some(2), JobState::Pending, 3),
            job(13, Some(3), JobState::Held, 3),
        ]);
        sort(&mut jobs, &["D".into(), "-i".into()]).unwrap();
        let lines = Columns::by_codes("%i %t %D %l", FIELDS).unwrap().lines(&jobs, false);
        let expected =
            ["10_3 PD 3", "10_[1-2%2] PD 3", "10_0 R 3", "9 PD 12"].map(|line| format!("{line} 1-01:01:01"));
        assert_eq!(lines, expected);
        assert!(sort(&mut jobs, &["size".into()]).is_err());
        assert!([DEFAULT, LONG, START].iter().all(|format| Columns::by_codes(format, FIELDS).is_ok()));
    }
}
