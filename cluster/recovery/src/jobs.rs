//! The release of the lost cluster's jobs.

use crate::cluster::Cluster;
use crate::schedule::Origin;
use anyhow::Result;
use firefly_context::{list_jobs, sentence};
use firefly_proto::scheduler::{GetJobRequest, HoldJobRequest, Job, JobSpec, JobState, ListJobsRequest};
use scheduler_client::{is_final, label};
use scheduler_job::store::Digest;
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

/// The start of every reason for which a recovery holds a job.
const HOLD_PREFIX: &str = "recovery: ";
pub(crate) const HOLD_REASON: &str = "recovery: it waits until `ff backup recover` has restored the files";

/// The jobs of the lost cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct JobReport {
    /// Jobs that continue, each with the step of its checkpoint if it has reported one.
    pub released: Vec<(String, Option<u64>)>,
    /// Jobs that stay held, each with the cause.
    pub held: Vec<(String, String)>,
    /// Jobs that ended after the file backup, so their last output is missing.
    pub ended: Vec<String>,
}

/// The cause for which a job must not continue by itself, as far as its record tells. `ended` has the jobs and arrays that
/// ended after the file backup.
fn recorded_obstacle(job: &Job, spec: &JobSpec, backup_ms: u64, ended: &BTreeSet<u64>) -> Option<String> {
    if let Some(pin) = spec.pins.first() {
        Some(format!("its pinned snapshot of {} is gone", pin.path))
    } else if job.submitted_unix_ms > backup_ms {
        Some("it was submitted after the file backup, so its files may be missing or outdated".into())
    } else if let Some(dependency) = spec.after.iter().find(|dependency| ended.contains(&dependency.job_id)) {
        Some(format!("it depends on j{}, which ended after the file backup", dependency.job_id))
    } else if !spec.only_nodes.is_empty() {
        Some("it names nodes of the lost cluster".into())
    } else {
        None
    }
}

/// The first of a job's files that is missing.
async fn missing_file(cluster: &Cluster, job: &Job, spec: &JobSpec) -> Result<Option<String>> {
    let is_missing = |path: &Path| path.is_absolute() && path.try_exists().is_ok_and(|exists| !exists);
    let is_missing_in_store = async |path: &Path| {
        let in_shared_dir = |dir: &Path| dir.join(path.strip_prefix("/").unwrap_or(path)).exists();
        match cluster.fs.metadata(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(!cluster.context.cluster.shared_dir.as_deref().is_some_and(in_shared_dir))
            }
            found => found.map(|_| false),
        }
    };
    if let Some(container) = &spec.container
        && let Some(digest) = Digest::parse(&container.digest)
        && is_missing_in_store(&digest.path("json")).await?
    {
        return Ok(Some(format!("its image {} is not in the backup", container.image)));
    }
    if !spec.snapshot.is_empty() && is_missing_in_store(Path::new(&spec.snapshot)).await? {
        return Ok(Some("its code snapshot is not in the backup".into()));
    }
    // A code snapshot replaces the working directory, and a container has its own paths.
    let paths = [
        ("working directory", &spec.working_directory, spec.snapshot.is_empty()),
        ("checkpoint", &job.saved_path, spec.container.is_none()),
    ];
    let missing = paths.into_iter().find(|(_, path, applies)| *applies && is_missing(Path::new(path)));
    Ok(missing
        .map(|(what, path, _)| format!("its {what} {path} does not exist on the machine of the recovery")))
}

/// Releases the jobs that the recovery holds, unless something of theirs is missing. A rehearsal only lists them.
pub(crate) async fn release(cluster: &Cluster, origin: &Origin) -> Result<JobReport> {
    let mut report = JobReport::default();
    if !cluster.context.cluster.has_scheduler() {
        return Ok(report);
    }
    let mut scheduler = cluster.context.scheduler().await?;
    let has_ended =
        |job: &Job| (origin.backup_ms..origin.started_ms).contains(&job.ended_unix_ms) && job.epoch > 0;
    let is_affected =
        |job: &Job| job.submitted_unix_ms < origin.started_ms && (!is_final(job) || has_ended(job));
    let request = ListJobsRequest { all: true, ..Default::default() };
    let jobs = list_jobs(&mut scheduler, request, is_affected).await.map_err(|s| sentence(&s))?;
    let is_part = |job: &Job| job.spec.as_ref().is_some_and(|spec| spec.name == crate::parts::JOB_NAME);
    let (ended, unfinished): (Vec<Job>, Vec<Job>) =
        jobs.into_iter().filter(|job| !is_part(job)).partition(is_final);
    report.ended = ended.iter().map(label).collect();
    let ended: BTreeSet<u64> =
        ended.iter().flat_map(|job| [job.job_id].into_iter().chain(job.array_job_id)).collect();
    for job in unfinished.iter().filter(|job| job.state() == JobState::Held) {
        let (spec, name) = (job.spec.clone().unwrap_or_default(), label(job));
        let obstacle = missing_file(cluster, job, &spec).await?;
        match (obstacle.or_else(|| recorded_obstacle(job, &spec, origin.backup_ms, &ended)), &job.reason) {
            (Some(cause), reason) => {
                if reason.starts_with(HOLD_PREFIX) {
                    let request =
                        HoldJobRequest { job: name.clone(), reason: format!("{HOLD_PREFIX}{cause}") };
                    scheduler.hold_job(request).await.map_err(|s| sentence(&s))?;
                }
                report.held.push((name, cause));
            }
            (None, reason) if reason.starts_with(HOLD_PREFIX) => {
                if !origin.is_rehearsal {
                    scheduler
                        .resume_job(GetJobRequest { job: name.clone() })
                        .await
                        .map_err(|s| sentence(&s))?;
                }
                report.released.push((name, Some(job.saved_step).filter(|step| *step > 0)));
            }
            (None, _) => {}
        }
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::{Dependency, Pin};

    #[test]
    fn a_job_stays_held_if_its_inputs_are_newer_than_the_backup_or_gone() {
        let obstacle = |submitted_unix_ms, spec: JobSpec| {
            recorded_obstacle(&Job { submitted_unix_ms, ..Job::default() }, &spec, 100, &[7].into())
        };
        let after = |job_id| JobSpec {
            after: vec![Dependency { job_id, ..Default::default() }],
            ..Default::default()
        };
        assert_eq!(obstacle(99, after(6)), None);
        assert!(obstacle(101, after(6)).unwrap().contains("submitted after"));
        assert!(obstacle(99, after(7)).unwrap().contains("j7"));
        assert!(obstacle(99, JobSpec { only_nodes: vec!["n1".into()], ..after(6) }).is_some());
        assert!(obstacle(99, JobSpec { pins: vec![Pin::default()], ..after(6) }).is_some());
        assert!(HOLD_REASON.starts_with(HOLD_PREFIX));
    }
}
