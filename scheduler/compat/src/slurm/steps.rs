//! The running steps of jobs, for `squeue --steps` and `scontrol show step`. Only a job knows its steps, so only its
//! owner can list them.

use super::hosts;
use super::jobs::JobRow;
use firefly_context::Context;
use scheduler_client::RemoteJob;

pub(super) struct StepRow {
    /// `12.batch` or `12.0`.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) user: String,
    pub(super) uid: u32,
    pub(super) partition: String,
    pub(super) started_unix_ms: u64,
    pub(super) host_list: String,
    pub(super) nodes: usize,
    pub(super) tasks: usize,
}

/// The steps of the running jobs among `jobs`.
pub(super) async fn running(context: &Context, jobs: &[JobRow]) -> Vec<StepRow> {
    let mut rows = Vec::new();
    for job in jobs.iter().filter(|job| job.state() == "R") {
        let row = |step: &str, name: &str, started_unix_ms, mut hosts: Vec<String>| {
            let tasks = hosts.len();
            hosts.dedup();
            StepRow {
                id: format!("{}.{step}", job.id()),
                name: name.to_owned(),
                user: job.spec.user.clone(),
                uid: job.spec.uid,
                partition: job.partition(),
                started_unix_ms,
                host_list: hosts::list(hosts.iter().map(String::as_str)),
                nodes: hosts.len(),
                tasks,
            }
        };
        if !job.spec.batch {
            let step = row("0", &job.spec.name, job.started_unix_ms(), job.hosts.clone());
            rows.push(StepRow { tasks: job.tasks() as usize, ..step });
            continue;
        }
        if !job.is_later_component() {
            rows.push(row("batch", "batch", job.started_unix_ms(), job.first_host().into_iter().collect()));
        }
        if job.job.redacted {
            continue;
        }
        let list = async {
            anyhow::Ok(RemoteJob::open(context, &job.job.job_id.to_string()).await?.job.steps().await?)
        };
        match list.await {
            Ok(steps) => rows.extend(
                steps.into_iter().map(|s| row(&s.step.to_string(), &s.name, s.started_unix_ms, s.hosts)),
            ),
            Err(error) => eprintln!("ff: the steps of job {} are not listed: {error:#}", job.id()),
        }
    }
    rows
}
