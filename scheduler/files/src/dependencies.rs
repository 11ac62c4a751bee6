//! The dependencies of a job with a code snapshot, whose output a copy taken at submission would lack.
//!
//! The agent copies what a dependency has written into a snapshot of its own. Its writes to the working directory
//! cannot be told from the user's edits, so such a dependency is refused.

use anyhow::{Result, bail};
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{GetJobRequest, JobSpec, JobState};
use firefly_types::JobId;
use std::collections::BTreeSet;
use std::path::Path;

/// The IDs of the snapshots whose output the job is to get when it starts. Fails if it would miss any output.
pub async fn snapshots(context: &Context, spec: &JobSpec) -> Result<Vec<String>> {
    if spec.after.is_empty() {
        return Ok(Vec::new());
    }
    let mut scheduler = context.scheduler().await?;
    let user = if spec.snapshot.is_empty() { String::new() } else { crate::user_of(context).await? };
    let (directory, mut found) = (Path::new(&spec.working_directory), BTreeSet::new());
    for after in &spec.after {
        let name = if after.job.is_empty() { JobId(after.job_id).to_string() } else { after.job.clone() };
        let reply = scheduler.get_job(GetJobRequest { job: name.clone() }).await;
        let job = match reply {
            Ok(job) => job.into_inner(),
            // The submission reports an unknown job, and is retried in an outage.
            Err(_) if spec.snapshot.is_empty() => continue,
            Err(status) => return Err(sentence(&status).context(format!("cannot wait for {name}"))),
        };
        let is_over = matches!(job.state(), JobState::Succeeded | JobState::Failed | JobState::Stopped);
        let Some(other) = job.spec else { continue };
        let theirs = Path::new(&other.working_directory);
        let id = other.snapshot.rsplit_once('/').map(|(_, id)| id);
        let is_related = directory.starts_with(theirs) || theirs.starts_with(directory);
        let cause = match id {
            _ if !is_related || other.working_directory.is_empty() => continue,
            None if is_over || spec.snapshot.is_empty() => continue,
            // A job that waits only for a start expects no output, and one inside the snapshot reads it there.
            Some(id)
                if spec.snapshot.is_empty() && (after.start || directory.iter().any(|name| name == id)) =>
            {
                continue;
            }
            Some(_) if spec.snapshot.is_empty() => bail!(
                "cannot give the job the output of {name}: it writes into its code snapshot, so this job would read \
                 older files in {}; add --snapshot, or set --workdir to a directory outside it",
                theirs.display()
            ),
            None => "it has no code snapshot, and may still change the working directory",
            Some(_) if theirs != directory || other.user != user => {
                "it has the code snapshot of another directory or user"
            }
            Some(_) if !is_over && (after.start || after.corresponding) => {
                "it may still be running when this job starts"
            }
            Some(id) => {
                found.insert(id.to_owned());
                continue;
            }
        };
        bail!(
            "cannot give the job the output of {name}: {cause}; submit both jobs with --no-snapshot, or \
             both with --snapshot from one directory and with a dependency on the end of {name}"
        );
    }
    Ok(Vec::from_iter(found))
}
