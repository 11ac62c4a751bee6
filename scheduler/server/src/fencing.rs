//! The task that asks fs3 for the fences that the core needs. A new leader repeats the unanswered requests.

use crate::actor::{Handle, View};
use crate::auth::Keys;
use firefly_types::{AttemptEpoch, JobId, attempts};
use fs3_client::{ClientOptions, Fs3, FsError};
use scheduler_core::{Event, Job};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// New fences change the same key of the metadata store, so simultaneous ones would conflict.
const START_INTERVAL: Duration = Duration::from_millis(5);

/// Runs until the actor ends. `files` is absent on a cluster without fs3. Each fence has its own task, because one can
/// wait for a whole outage.
pub(crate) async fn run(actor: Handle, files: Option<(ClientOptions, Arc<Keys>)>) {
    let due = |view: View<'_>| -> Vec<_> {
        let ids =
            |job: &Job| (job.id, job.epoch(), attempts::id(job.id.0, job.submitted_unix_ms, job.epoch().0));
        view.core.due_fences().map(ids).collect()
    };
    let (mut client, mut tasks, mut running) = (None::<Arc<Fs3>>, JoinSet::new(), BTreeSet::new());
    while let Ok(due) = actor.query(due).await {
        let options = files.as_ref().filter(|(_, keys)| !keys.lacks_file_system());
        if let Some((options, _)) = options.filter(|_| client.is_none() && !due.is_empty()) {
            match Fs3::connect(options.clone()).await {
                Ok(fs) => client = Some(fs),
                Err(error) => {
                    report_failure(&error).await;
                    continue;
                }
            }
        }
        for (job, epoch, attempt) in due {
            if running.insert(attempt) {
                let (actor, client) = (actor.clone(), client.clone());
                tasks.spawn(async move { (attempt, fence(actor, client, (job, epoch), attempt).await) });
                sleep(START_INTERVAL).await;
            }
        }
        sleep(POLL_INTERVAL).await;
        let mut has_failed = false;
        while let Some(Ok((attempt, is_answered))) = tasks.try_join_next() {
            running.remove(&attempt);
            has_failed |= !is_answered;
        }
        // A client that has failed may have lost its session for good.
        if let Some(fs) = client.take_if(|_| running.is_empty() || has_failed).filter(|_| running.is_empty())
        {
            // After a failure, the session expires.
            let _ = timeout(RETRY_DELAY, fs.shutdown()).await;
        }
    }
}

/// Returns whether the core has got its answer.
async fn fence(
    actor: Handle,
    fs: Option<Arc<Fs3>>,
    (job, epoch): (JobId, AttemptEpoch),
    attempt: u64,
) -> bool {
    let is_enforced = match fs {
        None => false,
        Some(fs) => match fs3_client::fencing::fence(&fs, attempt).await {
            Ok(()) => true,
            Err(error) => {
                report_failure(&error).await;
                return false;
            }
        },
    };
    // After a failure, the next query ends the loop.
    let _ = actor.event(Event::AttemptFenced { job, epoch, is_enforced }, None).await;
    true
}

async fn report_failure(error: &FsError) {
    tracing::warn!(%error, "cannot fence a job attempt, so its job waits; retrying");
    sleep(RETRY_DELAY).await;
}
