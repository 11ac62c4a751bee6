//! The demo's elastic run, which changes its number of ranks and stays bitwise reproducible.

use super::{Show, get_job, text};
use anyhow::{Result, bail};
use firefly_context::{Authenticated, Context, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{JobSpec, JobState, LogsRequest};
use firefly_types::JobId;
use std::path::Path;

/// The prefix of the checksum in the trainer's output.
const CHECKSUM_PREFIX: &str = "weights and optimizer: ";

/// Trains one epoch on two ranks and the next on one, and compares that with both epochs on one rank. Returns the
/// common checksum.
pub(super) async fn show_resize(
    python: &Path,
    checkpoints: &Path,
    show: &mut Show,
    context: &Context,
) -> Result<String> {
    let mut scheduler = context.scheduler().await?;
    show.step("elastic training: a run stops on two ranks after one epoch, and resumes on one");
    let first = submit(context, python, 2, 1, Some(checkpoints)).await?;
    checksum(&mut scheduler, first).await?;
    let resized = submit(context, python, 1, 2, Some(checkpoints)).await?;
    let uninterrupted = submit(context, python, 1, 2, None).await?;
    let (resized, uninterrupted) =
        (checksum(&mut scheduler, resized).await?, checksum(&mut scheduler, uninterrupted).await?);
    if resized != uninterrupted {
        bail!(
            "the results differ: the resized run has checksum {resized}, the uninterrupted run has {uninterrupted}"
        );
    }
    show.line(&format!(
        "  weights and optimizer state have checksum {uninterrupted}: bitwise identical to an uninterrupted run on \
         one rank"
    ));
    Ok(uninterrupted)
}

async fn submit(
    context: &Context,
    python: &Path,
    nodes: u32,
    epochs: u32,
    checkpoints: Option<&Path>,
) -> Result<JobId> {
    let mut command = vec![text(python)?];
    command
        .extend(["-m", "firefly.examples.digits", "--plan", "reproducible microbatch=16"].map(str::to_owned));
    command.extend(["--epochs".to_owned(), epochs.to_string()]);
    if let Some(dir) = checkpoints {
        command.extend(["--checkpoints".to_owned(), text(dir)?]);
    }
    let spec = JobSpec {
        name: format!("digits-on-{nodes}"),
        command,
        env: [("OMP_NUM_THREADS".to_owned(), "1".to_owned())].into(),
        working_directory: "/".into(),
        nodes,
        ranks_per_node: 1,
        user: "root".into(),
        ..JobSpec::default()
    };
    scheduler_client::submit(context, spec).await
}

/// Waits for the job to finish, and returns the checksum that it printed.
async fn checksum(scheduler: &mut SchedulerClient<Authenticated>, job: JobId) -> Result<String> {
    let request = LogsRequest { job: job.to_string(), follow: true, rank: None, tail: 0 };
    let mut logs = scheduler.logs(request).await.map_err(|s| sentence(&s))?.into_inner();
    let (mut found, mut last) = (None, String::new());
    while let Some(chunk) = logs.message().await.map_err(|s| sentence(&s))? {
        last = String::from_utf8_lossy(&chunk.line).trim_end().to_owned();
        found = last.split_once(CHECKSUM_PREFIX).map(|(_, checksum)| checksum.to_owned()).or(found);
    }
    let state = get_job(scheduler, job.0).await?.state();
    match found {
        Some(checksum) if state == JobState::Succeeded => Ok(checksum),
        _ => bail!("the job {} ended as {}: {last}", job, state.as_str_name()),
    }
}
