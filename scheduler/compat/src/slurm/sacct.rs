//! `sacct`: job accounting in Slurm's format.

use super::clusters::{CLUSTER, Clusters};
use super::hosts::Hosts;
use super::jobs::{Filter, Ids, JobRow, State, size};
use super::times::{self, date_or_unknown, full_span};
use super::{json, step_rows};
use anyhow::Result;
use clap::Parser;
use firefly_context::{Global, Usage};
use firefly_proto::scheduler::Used;
use firefly_types::text::visible;
use std::process::ExitCode;

const DEFAULT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF: &str = "JobID,State,ExitCode";
const LONG: &str =
    "JobID,JobName,Partition,MaxRSS,TotalCPU,NTasks,AllocCPUS,Elapsed,State,ExitCode,ReqMem,AllocTRES%40";

/// Show accounting data for active and retained finished jobs
#[derive(Parser, Debug)]
#[command(name = "sacct", after_help = format!("Columns: {}", all_names()))]
pub(super) struct Sacct {
    /// Only these jobs: 12, 12_3, 12_[0-7]
    #[arg(short = 'j', long)]
    jobs: Vec<Ids>,
    /// Jobs of these users [default: your own; for root, all users]
    #[arg(short = 'u', long, value_delimiter = ',')]
    user: Vec<String>,
    /// Jobs of all users
    #[arg(short = 'a', long)]
    allusers: bool,
    /// Only jobs in these states
    #[arg(short = 's', long, value_delimiter = ',')]
    state: Vec<State>,
    /// Only jobs of these names
    #[arg(long, value_delimiter = ',')]
    name: Vec<String>,
    /// Only jobs of these accounts
    #[arg(short = 'A', long, value_delimiter = ',')]
    accounts: Vec<String>,
    /// Only these partitions (node groups)
    #[arg(short = 'r', long, value_delimiter = ',')]
    partition: Vec<String>,
    /// Only jobs on these nodes
    #[arg(short = 'N', long)]
    nodelist: Option<Hosts>,
    /// Only jobs that had not finished by this time: 2026-12-01, 08:00, now-7days [default: today, unless jobs or
    /// states are given]
    #[arg(short = 'S', long, value_name = "TIME", value_parser = times::past)]
    starttime: Option<u64>,
    /// Only jobs submitted by this time
    #[arg(short = 'E', long, value_name = "TIME", value_parser = times::past)]
    endtime: Option<u64>,
    /// Only jobs, without their steps
    #[arg(short = 'X', long)]
    allocations: bool,
    #[command(flatten)]
    style: TableStyle,
    /// Print JSON in the format of Slurm's data parser v0.0.40
    #[arg(long)]
    json: bool,
    /// No effect: only a job's last run is listed
    #[arg(short = 'D', long, hide = true)]
    duplicates: bool,
    /// No effect: there is one cluster
    #[arg(short = 'L', long, hide = true)]
    allclusters: bool,
    /// No effect: every job of an array has its own line
    #[arg(long, hide = true)]
    array: bool,
    #[command(flatten)]
    clusters: Clusters,
    /// Unit of MaxRSS
    #[arg(long, default_value = "K", value_parser = ["K", "M", "G", "T"])]
    units: String,
    /// Show only job ID, state and exit code
    #[arg(short = 'b', long)]
    brief: bool,
    /// Also show memory usage and times
    #[arg(short = 'l', long)]
    long: bool,
    /// Columns, with widths: JobID,JobName%30,Elapsed
    #[arg(short = 'o', long, env = "SACCT_FORMAT")]
    format: Option<String>,
}

/// The output options of Slurm's accounting commands.
#[derive(clap::Args, Debug)]
pub(super) struct TableStyle {
    /// Do not print the header
    #[arg(short = 'n', long)]
    noheader: bool,
    /// Separate columns with |
    #[arg(short = 'P', long)]
    parsable2: bool,
    /// End every column with |
    #[arg(short = 'p', long)]
    parsable: bool,
    /// Delimiter to use instead of |
    #[arg(long, default_value = "|", hide_default_value = true)]
    delimiter: String,
}

/// A column's title, default width (negative: left-aligned) and text.
type Field = (&'static str, i16, fn(&JobRow, &Sacct) -> String);

const FIELDS: &[Field] = &[
    ("JobID", -12, |s, _| s.id()),
    ("JobIDRaw", -12, |s, _| s.job.job_id.to_string()),
    ("JobName", 10, |s, _| s.spec.name.clone()),
    ("Partition", 10, |s, _| s.partition()),
    ("User", 9, |s, _| s.spec.user.clone()),
    ("State", 10, |s, _| s.long_state()),
    ("ExitCode", 8, |s, _| format!("{}:{}", s.exit().0, s.exit().1)),
    ("DerivedExitCode", 15, |s, _| s.derived_exit_code()),
    ("Reason", 22, |s, _| s.job.reason.clone()),
    ("Submit", 19, |s, _| date_or_unknown(s.job.submitted_unix_ms)),
    ("Start", 19, |s, _| date_or_unknown(s.started_unix_ms())),
    ("End", 19, |s, _| date_or_unknown(s.job.ended_unix_ms)),
    ("Elapsed", 10, |s, _| full_span(s.seconds())),
    ("ElapsedRaw", 10, |s, _| s.seconds().to_string()),
    ("Timelimit", 10, |s, _| s.limit_text()),
    ("NNodes", 8, |s, _| s.nodes().to_string()),
    ("AllocNodes", 10, |s, _| s.nodes().to_string()),
    ("NTasks", 8, |s, _| s.tasks().to_string()),
    ("NodeList", 15, |s, _| if s.hosts.is_empty() { "None assigned".into() } else { s.host_list() }),
    ("AllocCPUS", 10, |s, _| s.cores().to_string()),
    ("NCPUS", 10, |s, _| s.cores().to_string()),
    ("ReqCPUS", 8, |s, _| s.requested_cores().to_string()),
    ("ReqMem", 10, |s, _| size(s.memory_bytes())),
    ("AllocTRES", 10, |s, _| s.resources()),
    ("ReqTRES", 10, |s, _| s.requested_resources()),
    ("CPUTime", 10, |s, _| full_span(s.seconds().saturating_mul(s.cores()))),
    ("TotalCPU", 10, |s, _| full_span(used(s).map(|used| used.cpu_ms).sum::<u64>() / 1_000)),
    ("MaxRSS", 10, |s, args| {
        in_units(used(s).map(|used| used.most_memory_bytes).max().unwrap_or(0), &args.units)
    }),
    ("Priority", 10, |s, _| s.job.priority.to_string()),
    ("WorkDir", 20, |s, _| s.spec.working_directory.clone()),
    ("Account", 10, |s, _| s.label("account").unwrap_or_default()),
    ("QOS", 10, |s, _| s.label("qos").unwrap_or_default()),
    ("Comment", 14, |s, _| s.label("comment").unwrap_or_default()),
    ("WCKey", 10, |s, _| s.label("wckey").unwrap_or_default()),
    ("Cluster", 10, |_, _| CLUSTER.to_owned()),
    ("UID", 6, |s, _| s.spec.uid.to_string()),
    ("GID", 6, |s, _| s.spec.gid.to_string()),
    ("Restarts", 8, |s, _| s.job.restarts.to_string()),
    ("TimelimitRaw", 10, |s, _| {
        s.limit().map_or_else(|| "UNLIMITED".to_owned(), |s| s.div_ceil(60).to_string())
    }),
    ("CPUTimeRAW", 10, |s, _| s.seconds().saturating_mul(s.cores()).to_string()),
    // Common in users' aliases, but always empty in Firefly.
    ("MaxVMSize", 10, |_, _| String::new()),
];

fn all_names() -> String {
    FIELDS.iter().map(|field| field.0).collect::<Vec<_>>().join(", ")
}

fn used(row: &JobRow) -> impl Iterator<Item = &Used> {
    row.job
        .attempts
        .last()
        .into_iter()
        .flat_map(|attempt| &attempt.ranks)
        .filter_map(|rank| rank.used.as_ref())
}

fn in_units(bytes: u64, unit: &str) -> String {
    match "KMGT".find(unit).unwrap_or(0) {
        0 => format!("{}K", bytes >> 10),
        power => format!("{:.2}{unit}", bytes as f64 / (1_u64 << (10 * (power + 1))) as f64),
    }
}

/// The fields that `format` names, with the widths that it gives them.
fn columns(format: &str) -> Result<Vec<Field>, Usage> {
    let column = |item: &str| {
        let (name, width) = item.split_once('%').unwrap_or((item, ""));
        let exact = FIELDS.iter().find(|field| field.0.eq_ignore_ascii_case(name));
        // As in Slurm, a prefix of the name is enough.
        let by_prefix =
            || FIELDS.iter().find(|field| field.0.to_lowercase().starts_with(&name.to_lowercase()));
        let field = exact.or_else(by_prefix).ok_or_else(|| {
            Usage(format!("--format: unknown column {name:?}; available columns: {}", all_names()))
        })?;
        Ok((field.0, width.parse().unwrap_or(field.1).clamp(-1_000, 1_000), field.2))
    };
    format.split(',').filter(|item| !item.is_empty()).map(column).collect()
}

/// Pads or truncates text. As in Slurm, truncated text ends with `+`.
fn fitted(text: &str, width: i16) -> String {
    let (left, width) = (width < 0, usize::from(width.unsigned_abs()));
    match text.chars().count() {
        length if width > 0 && length > width => format!("{text:.0$}+", width - 1),
        _ if left => format!("{text:<width$}"),
        _ => format!("{text:>width$}"),
    }
}

pub(super) async fn sacct(args: Sacct, global: &Global) -> Result<ExitCode> {
    let default_format = if args.brief {
        BRIEF
    } else if args.long {
        LONG
    } else {
        DEFAULT
    };
    let columns = columns(args.format.as_deref().unwrap_or(default_format))?;
    args.clusters.warn("sacct");
    let others = args.allusers
        || !args.user.is_empty()
        || !args.jobs.is_empty()
        || rustix::process::getuid().is_root();
    let filter = Filter {
        merge_waiting: false,
        ids: args.jobs.clone(),
        users: args.user.clone(),
        own: !others,
        names: args.name.clone(),
        partitions: args.partition.clone(),
        states: args.state.clone(),
        hosts: args.nodelist.clone(),
        ended: true,
        expected_starts: false,
    };
    let today = || times::past("today").ok().filter(|_| args.jobs.is_empty() && args.state.is_empty());
    let (from, until) = (args.starttime.or_else(today).unwrap_or(0), args.endtime.unwrap_or(u64::MAX));
    let mut jobs = filter.list(&mut global.open()?.scheduler().await?).await?;
    jobs.retain(|s| {
        s.job.submitted_unix_ms <= until && (s.job.ended_unix_ms == 0 || s.job.ended_unix_ms >= from)
    });
    jobs.retain(|s| {
        args.accounts.is_empty() || s.label("account").is_some_and(|a| args.accounts.contains(&a))
    });

    if args.json {
        json::print("jobs", jobs.iter().map(json::accounted_job));
    } else {
        let titles: Vec<_> = columns.iter().map(|field| (field.0.to_owned(), field.1)).collect();
        print_table(&args.style, &titles, jobs.iter().flat_map(|job| rows(job, &columns, &args)));
    }
    Ok(ExitCode::SUCCESS)
}

/// The row of a job, and those of its steps.
fn rows(job: &JobRow, columns: &[Field], args: &Sacct) -> Vec<Vec<String>> {
    let mut rows = vec![columns.iter().map(|field| field.2(job, args)).collect()];
    for step in if args.allocations { Vec::new() } else { step_rows::of(job) } {
        rows.push(columns.iter().map(|field| step.cell(field.0, || field.2(job, args))).collect());
    }
    rows
}

/// Prints rows under columns, each with a title and a width.
pub(super) fn print_table(
    style: &TableStyle,
    columns: &[(String, i16)],
    rows: impl IntoIterator<Item = Vec<String>>,
) {
    let is_parsable = style.parsable || style.parsable2;
    let print = |cells: Vec<String>| {
        let cells = cells.iter().map(|text| visible(text).into_owned());
        if is_parsable {
            println!(
                "{}",
                cells.chain(style.parsable.then(String::new)).collect::<Vec<_>>().join(&style.delimiter)
            );
        } else {
            println!(
                "{}",
                cells
                    .zip(columns)
                    .map(|(text, (_, width))| fitted(&text, *width))
                    .collect::<Vec<_>>()
                    .join(" ")
            );
        }
    };
    if !style.noheader {
        print(columns.iter().map(|(title, _)| title.clone()).collect());
    }
    if !style.noheader && !is_parsable {
        print(columns.iter().map(|(_, width)| "-".repeat(width.unsigned_abs().into())).collect());
    }
    rows.into_iter().for_each(print);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_match_by_prefix_and_mark_truncation() {
        let found: Vec<_> =
            columns("jobid,JobN%30,exit%-4").unwrap().iter().map(|field| (field.0, field.1)).collect();
        assert_eq!(found, [("JobID", -12), ("JobName", 30), ("ExitCode", -4)]);
        assert!(
            [DEFAULT, BRIEF, LONG].iter().all(|format| columns(format).is_ok()) && columns("Colour").is_err()
        );
        assert_eq!(
            [8, -8, 4, 0].map(|width| fitted("a näme", width)),
            ["  a näme", "a näme  ", "a n+", "a näme"]
        );
        assert_eq!([in_units(3 << 29, "K"), in_units(3 << 29, "G")], ["1572864K", "1.50G"]);
    }
}
