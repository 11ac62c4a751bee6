//! The task that asks fs3 for the fences that the core needs. A new leader repeats the unanswered requests.

use crate::actor::{Handle, View};
use crate::auth::Keys;
use firefly_types::{ErrorKind, attempts};
use fs3_client::{ClientOptions, Fs3, FsError};
use scheduler_core::{Event, Job};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_ATTEMPTS_PER_FENCE: usize = 1024;

/// Runs until the actor ends. `files` is absent on a cluster without fs3.
pub(crate) async fn run(actor: Handle, files: Option<(ClientOptions, Arc<Keys>)>) {
    let due = |view: View<'_>| -> (Vec<_>, Vec<_>) {
        let ids =
            |job: &Job| ((job.id, job.epoch()), attempts::id(job.id.0, job.submitted_unix_ms, job.epoch().0));
        view.core.due_fences().take(MAX_ATTEMPTS_PER_FENCE).map(ids).unzip()
    };
    while let Ok((jobs, attempts)) = actor.query(due).await {
        if jobs.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let result = match files.as_ref().filter(|(_, keys)| !keys.lacks_file_system()) {
            Some((options, _)) => fence(options.clone(), &attempts).await,
            None => Ok(false),
        };
        match result {
            Ok(is_enforced) => {
                for (job, epoch) in jobs {
                    // After a failure, the next query ends the loop.
                    let _ = actor.event(Event::AttemptFenced { job, epoch, is_enforced }, None).await;
                }
            }
            Err(error) => {
                tracing::warn!(%error, jobs = jobs.len(), "cannot fence job attempts, so their jobs wait; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// False: the metadata server has no fences.
async fn fence(options: ClientOptions, attempts: &[u64]) -> Result<bool, FsError> {
    let fs = Fs3::connect(options).await?;
    let result = fs3_client::fencing::fence(&fs, attempts).await;
    // After a failure, the session expires.
    let _ = tokio::time::timeout(RETRY_DELAY, fs.shutdown()).await;
    match result {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
        result => result.map(|()| true),
    }
}
