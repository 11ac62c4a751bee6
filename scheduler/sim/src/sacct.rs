//! A reader for Slurm's accounting records, as exported by `sacct --parsable2`.

use crate::cluster::Cluster;
use crate::table;
use crate::task::{End, Task};
use crate::trace::TraceError;
use jiff::civil::Date;
use serde::Deserialize;
use std::collections::BTreeSet;

/// The checkpoint interval, save time and load time of suspendable jobs, in seconds. `sacct` does
/// not record them.
const CHECKPOINT_S: (u64, u64, u64) = (1_800, 5, 10);
const DAY_S: u64 = 86_400;

/// One row. The fields have `sacct`'s column names in lower case.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Row {
    jobid: String,
    user: String,
    partition: String,
    submit: Option<String>,
    eligible: String,
    elapsed: Option<String>,
    timelimit: String,
    state: String,
    alloctres: String,
}

/// The name of an invalid column, and the problem.
type FieldError = (&'static str, String);

/// Reads the jobs of an export, in order of submission. Job steps and jobs that never ran are
/// skipped. Partitions become node groups, unless `cluster` has no named group. If `suspendable` is
/// set, all jobs save checkpoints and can be preempted.
pub fn read_sacct_jobs(
    bytes: &[u8],
    file: &str,
    cluster: &Cluster,
    suspendable: bool,
) -> Result<Vec<Task>, TraceError> {
    let rows: Vec<Row> = table::rows(bytes, file, |_| Ok(()))?;
    let file_error = |what: &str| TraceError::File { file: file.into(), line: None, what: what.into() };
    if !rows.iter().any(|row| row.submit.is_some() && row.elapsed.is_some() && !row.alloctres.is_empty()) {
        return Err(file_error(
            "cannot import jobs: no row has Submit, Elapsed and AllocTRES; add these columns to \
             `sacct --format`",
        ));
    }
    // The second pass reports invalid fields with their line. A missing column has no line to report.
    let ids: BTreeSet<&str> = rows.iter().map(|row| row.jobid.as_str()).collect();
    table::rows(bytes, file, |row: &Row| match row.jobid.strip_suffix(".0") {
        // A spreadsheet's decimal number looks like a job's first step, which would be skipped.
        Some(job) if !ids.contains(job) => Err((
            "jobid",
            format!(
                "{:?} is a step without a job: write job IDs without decimals, or remove the row",
                row.jobid
            ),
        )),
        _ => row.task().map(drop),
    })?;
    let mut tasks: Vec<Task> = rows.iter().filter_map(|row| row.task().ok().flatten()).collect();
    tasks.sort_by_key(|task| task.submit_s);
    let Some(start_s) = tasks.first().map(|task| task.submit_s) else {
        return Err(file_error("cannot import jobs: none of them ran; export a longer period"));
    };
    let has_groups = cluster.machines.iter().any(|machine| !machine.group.is_empty());
    for task in &mut tasks {
        task.submit_s -= start_s;
        if !has_groups {
            task.group.clear();
        }
        if suspendable {
            (task.checkpoint_s, task.save_s, task.load_s) = CHECKPOINT_S;
        }
    }
    Ok(tasks)
}

impl Row {
    /// The job of this row, with an absolute submission time. `None` if the row is skipped.
    fn task(&self) -> Result<Option<Task>, FieldError> {
        if self.jobid.contains('.') || self.alloctres.is_empty() {
            return Ok(None);
        }
        let invalid = |column, text: &str, expected: &str| (column, format!("{text:?}: expected {expected}"));
        let duration = |column, text: &str| {
            parse_duration(text).ok_or_else(|| invalid(column, text, "a duration as [DAYS-]HH:MM:SS"))
        };
        let time = |column, text: &str| {
            parse_time(text).ok_or_else(|| {
                invalid(column, text, "YYYY-MM-DDTHH:MM:SS; export with SLURM_TIME_FORMAT unset")
            })
        };
        let elapsed_s = duration("elapsed", self.elapsed.as_deref().unwrap_or_default())?;
        if elapsed_s == 0 {
            return Ok(None);
        }
        // A job that was held or had a dependency competed for nodes only once it was eligible.
        let submit_s = match self.eligible.as_str() {
            "" | "Unknown" | "None" => time("submit", self.submit.as_deref().unwrap_or_default())?,
            eligible => time("eligible", eligible)?,
        };
        let limit_s = match self.timelimit.as_str() {
            "" | "UNLIMITED" | "Partition_Limit" | "INVALID" => 0,
            limit => duration("timelimit", limit)?,
        };
        let tres = Tres::parse(&self.alloctres).ok_or_else(|| {
            invalid("alloctres", &self.alloctres, "a list such as cpu=8,gres/gpu=1,mem=64G,node=1")
        })?;
        let per_node = |total: u64| total.div_ceil(tres.nodes);
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        Ok(Some(Task {
            submit_s,
            user: if self.user.is_empty() { "unknown".into() } else { self.user.clone() },
            group: self.partition.clone(),
            nodes: narrow(tres.nodes),
            gpus: narrow(per_node(tres.gpus)),
            cores: narrow(per_node(tres.cpus)),
            memory_mib: per_node(tres.memory_mib),
            // Slurm kills a job slightly after its limit.
            run_s: if limit_s > 0 { elapsed_s.min(limit_s) } else { elapsed_s },
            limit_s,
            end: match self.state.split([' ', '+']).next() {
                Some("CANCELLED") => End::Cancelled,
                Some("FAILED" | "OUT_OF_MEMORY") => End::Failed,
                _ => End::Done,
            },
            ..Task::default()
        }))
    }
}

/// The resources of a whole job: Slurm's trackable resources (TRES).
#[derive(Default)]
struct Tres {
    nodes: u64,
    gpus: u64,
    cpus: u64,
    memory_mib: u64,
}

impl Tres {
    fn parse(text: &str) -> Option<Self> {
        let (mut tres, mut typed_gpus) = (Self::default(), 0_u64);
        for item in text.split(',') {
            match item.split_once('=')? {
                ("node", count) => tres.nodes = parse_quantity(count)?,
                ("cpu", count) => tres.cpus = parse_quantity(count)?,
                ("gres/gpu", count) => tres.gpus = parse_quantity(count)?,
                // Memory without a suffix is in MiB.
                ("mem", size) => {
                    tres.memory_mib =
                        size.parse::<u32>().map(u64::from).ok().or(parse_quantity(size).map(|b| b >> 20))?;
                }
                (name, count) if name.starts_with("gres/gpu:") => {
                    typed_gpus = typed_gpus.saturating_add(parse_quantity(count)?);
                }
                _ => {}
            }
        }
        // A site may track GPUs by type, in total, or both ways.
        tres.gpus = tres.gpus.max(typed_gpus);
        (tres.nodes > 0).then_some(tres)
    }
}

/// Parses a number with an optional binary suffix, such as `62.50G`.
fn parse_quantity(text: &str) -> Option<u64> {
    let suffixed = ['K', 'M', 'G', 'T', 'P']
        .into_iter()
        .zip(1..)
        .find_map(|(suffix, power)| text.strip_suffix(suffix).map(|number| (number, 1024_f64.powi(power))));
    let (number, unit) = suffixed.unwrap_or((text, 1.0));
    let value = number.parse::<f64>().ok()? * unit;
    (0.0..1e18).contains(&value).then(|| value.round() as u64)
}

/// Parses exactly three numbers with a separator between them.
fn parse_triple(text: &str, separator: char) -> Option<[u64; 3]> {
    let parts: Option<Vec<u64>> =
        text.split(separator).map(|p| p.parse::<u16>().ok().map(u64::from)).collect();
    parts?.try_into().ok()
}

/// Parses `[DAYS-]HH:MM:SS` into seconds.
fn parse_duration(text: &str) -> Option<u64> {
    let (days, clock) = text.split_once('-').unwrap_or(("0", text));
    let [hours, minutes, seconds] = parse_triple(clock, ':')?;
    let days = u64::from(days.parse::<u16>().ok()?);
    (minutes < 60 && seconds < 60).then_some(days * DAY_S + hours * 3_600 + minutes * 60 + seconds)
}

/// Parses `YYYY-MM-DDTHH:MM:SS` into seconds since the year 1. Only differences matter, so the time
/// zone is ignored.
fn parse_time(text: &str) -> Option<u64> {
    let (date, clock) = text.split_once(['T', ' '])?;
    let [year, month, day] = parse_triple(date, '-')?;
    let date = Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    let midnight = u64::try_from(date.duration_since(Date::constant(1, 1, 1)).as_secs()).ok()?;
    Some(midnight + parse_duration(clock).filter(|seconds| *seconds < DAY_S)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORT: &str = "\
JobID|User|Partition|Submit|Eligible|Elapsed|Timelimit|State|AllocTRES
7|ann|gpu|2024-02-28T23:59:00|2024-02-28T23:59:00|1-00:00:20|1-00:00:00|TIMEOUT|billing=64,cpu=64,gres/gpu:a100=16,gres/gpu=16,mem=1T,node=2
7.batch|||2024-02-28T23:59:00|2024-02-28T23:59:00|1-00:00:21||CANCELLED|cpu=32,gres/gpu=8,mem=512G,node=1
8_1|bob|gpu|2024-02-29T00:00:00|2024-03-01T00:00:00|00:10:00|UNLIMITED|CANCELLED by 1000|cpu=4,gres/gpu:v100=1,mem=62.50G,node=1
9|bob|cpu|2024-02-29T00:00:00|Unknown|00:00:05|00:30:00|OUT_OF_MEMORY|cpu=1,mem=500M,node=1
10|eve|gpu,cpu|2024-02-29T01:00:00|Unknown|00:00:00|Partition_Limit|PENDING|
";

    fn read(text: &str) -> Result<Vec<Task>, String> {
        read_sacct_jobs(text.as_bytes(), "jobs.txt", &Cluster::uniform(2, 1), false)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn a_job_id_with_decimals_is_not_skipped_as_a_step() {
        let error = read(&EXPORT.replace("\n9|", "\n9.0|")).unwrap_err();
        assert!(error.contains("line 5, column 1 (jobid): \"9.0\" is a step without a job"), "{error}");
        assert_eq!(read(&EXPORT.replace("7.batch", "7.0")), read(EXPORT));
    }

    #[test]
    fn an_export_becomes_jobs_with_resources_per_node() {
        let tasks = read(EXPORT).unwrap();
        let fields =
            |t: &Task| (t.submit_s, t.nodes, t.gpus, t.cores, t.memory_mib, t.run_s, t.limit_s, t.end);
        assert_eq!(
            tasks.iter().map(fields).collect::<Vec<_>>(),
            [
                (0, 2, 8, 32, 512 << 10, DAY_S, DAY_S, End::Done),
                (60, 1, 0, 1, 500, 5, 1_800, End::Failed),
                (DAY_S + 60, 1, 1, 4, 64_000, 600, 0, End::Cancelled),
            ]
        );
        assert!(tasks.iter().all(|task| task.group.is_empty() && task.checkpoint_s == 0));
        // `--parsable` ends each line with a separator.
        assert_eq!(read(&EXPORT.replace('\n', "|\r\n")), Ok(tasks));
    }

    #[test]
    fn partitions_become_groups_if_the_cluster_has_groups() {
        let mut cluster = Cluster::uniform(2, 1);
        cluster.machines[0].group = "gpu".into();
        let tasks = read_sacct_jobs(EXPORT.as_bytes(), "", &cluster, true).unwrap();
        let names: Vec<_> = tasks.iter().map(|t| (t.user.as_str(), t.group.as_str())).collect();
        assert_eq!(names, [("ann", "gpu"), ("bob", "cpu"), ("bob", "gpu")]);
        assert!(tasks.iter().all(|task| task.checkpoint_s > 0));
    }

    #[test]
    fn errors_name_the_line_and_the_column() {
        for (from, to, expected) in [
            ("2024-03-01T", "2023-02-29T", "line 4, column 5 (eligible)"),
            ("cpu|2024-02-29T00:00:00", "cpu|29 Feb 00:00", "line 5, column 4 (submit)"),
            ("00:10:00", "600", "line 4, column 6 (elapsed)"),
            ("00:30:00", "00:99:00", "line 5, column 7 (timelimit)"),
            ("mem=500M", "mem=NaN", "line 5, column 9 (alloctres)"),
            ("node=2", "node=0", "line 2, column 9 (alloctres)"),
            ("AllocTRES", "ReqTRES", "add these columns"),
        ] {
            let error = read(&EXPORT.replace(from, to)).unwrap_err();
            assert!(error.contains(expected), "{to}: {error}");
        }
    }
}
