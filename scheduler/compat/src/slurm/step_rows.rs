//! The rows of a job's steps in `sacct`.

use super::hosts;
use super::jobs::{JobRow, code_and_signal};
use super::times::{date_or_unknown, full_span};
use firefly_proto::scheduler::StepRecord;
use scheduler_job::steps::records::MAX_RECORDS;

/// The columns in which a step repeats its job. Those that are neither here nor in [`Step::cell`] stay empty.
const SHARED: [&str; 2] = ["Account", "Cluster"];
/// The use of resources is known only for a whole job, and its first step shows it.
const USAGE: [&str; 2] = ["MaxRSS", "TotalCPU"];

pub(super) struct Step<'a> {
    job: &'a JobRow,
    /// `batch`, or the step's number.
    id: String,
    record: StepRecord,
    /// The script, or the only step of a job without one. It shares the job's result.
    is_whole_job: bool,
}

/// The steps of a job that Slurm's commands have submitted, once it has started.
pub(super) fn of(job: &JobRow) -> Vec<Step<'_>> {
    if !job.spec.slurm || job.hosts.is_empty() {
        return Vec::new();
    }
    let whole = |id: &str, name: &str, tasks, cores: u64, nodes: u32| {
        let record = StepRecord {
            name: name.into(),
            started_unix_ms: job.started_unix_ms(),
            tasks,
            cores: u32::try_from(cores).unwrap_or(u32::MAX),
            node_ranges: vec![0, nodes.saturating_sub(1)],
            ..StepRecord::default()
        };
        Step { job, id: id.into(), record, is_whole_job: true }
    };
    if !job.spec.batch {
        return vec![whole("0", &job.spec.name, job.tasks(), job.requested_cores(), job.nodes())];
    }
    if job.steps().len() == MAX_RECORDS {
        eprintln!(
            "sacct: job {} keeps only {MAX_RECORDS} steps: those that failed, and the latest",
            job.id()
        );
    }
    // The jobs of `salloc` and `srun` have neither.
    let has_script =
        (job.label("script").is_some() || !job.spec.output.is_empty()) && !job.is_later_component();
    let script = has_script.then(|| whole("batch", "batch", 1, job.cores_per_node().into(), 1));
    let step = |record: &StepRecord| Step {
        job,
        id: record.step.to_string(),
        record: record.clone(),
        is_whole_job: false,
    };
    script.into_iter().chain(job.steps().iter().map(step)).collect()
}

impl Step<'_> {
    /// The text in a column. `of_job` gives the text of the job's own row.
    pub(super) fn cell(&self, column: &str, of_job: impl FnOnce() -> String) -> String {
        let Self { job, record, .. } = self;
        let ended_unix_ms =
            if record.ended_unix_ms > 0 { record.ended_unix_ms } else { job.job.ended_unix_ms };
        let seconds = match self.is_whole_job {
            true => job.seconds(),
            false => ended_unix_ms.saturating_sub(record.started_unix_ms) / 1_000,
        };
        let cpu_seconds = seconds.saturating_mul(record.cores.into());
        let (code, signal) = code_and_signal(record.exit_code.unwrap_or(128 + libc::SIGTERM));
        match column {
            "JobID" | "JobIDRaw" => format!("{}.{}", of_job(), self.id),
            "JobName" => record.name.clone(),
            "State" if self.is_whole_job && job.state() == "TO" => "CANCELLED".into(),
            "State" | "ExitCode" if self.is_whole_job => of_job(),
            "State" if signal != 0 => "CANCELLED".into(),
            "State" => if code == 0 { "COMPLETED" } else { "FAILED" }.into(),
            "ExitCode" => format!("{code}:{signal}"),
            "Submit" | "Start" => date_or_unknown(record.started_unix_ms),
            "End" => date_or_unknown(ended_unix_ms),
            "Elapsed" => full_span(seconds),
            "ElapsedRaw" => seconds.to_string(),
            "CPUTime" => full_span(cpu_seconds),
            "CPUTimeRAW" => cpu_seconds.to_string(),
            "NTasks" => record.tasks.to_string(),
            "AllocCPUS" | "NCPUS" | "ReqCPUS" => record.cores.to_string(),
            "NNodes" | "AllocNodes" => self.hosts().count().to_string(),
            "NodeList" => hosts::list(self.hosts()),
            "AllocTRES" => format!("cpu={},node={}", record.cores, self.hosts().count()),
            _ if SHARED.contains(&column) || (self.is_whole_job && USAGE.contains(&column)) => of_job(),
            _ => String::new(),
        }
    }

    fn hosts(&self) -> impl Iterator<Item = &str> {
        let run = |[first, last]: &[u32; 2]| self.job.hosts.get(*first as usize..=*last as usize);
        self.record.node_ranges.as_chunks().0.iter().filter_map(run).flatten().map(String::as_str)
    }
}
