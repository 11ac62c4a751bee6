//! Waiting for a job to change, whichever scheduler leads meanwhile.

use anyhow::Result;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Job, WatchJobRequest};
use firefly_types::Backoff;
use std::time::Instant;

/// The job once it is newer than `known_version`.
pub async fn next_change(
    scheduler: &mut SchedulerClient<Authenticated>,
    job: String,
    known_version: u64,
) -> Result<Job> {
    let (mut broke_off, mut tries) = (None, 0);
    loop {
        let request = WatchJobRequest { job: job.clone(), known_version };
        let mut changes = scheduler.watch_job(request).await.map_err(|s| sentence(&s))?.into_inner();
        let opened = Instant::now();
        let why = match changes.message().await {
            Ok(Some(job)) => return Ok(job),
            Ok(None) => anyhow::anyhow!(
                "lost the connection to the scheduler while waiting for {job}; the request stays in effect"
            ),
            Err(status) => sentence(&status),
        };
        // The scheduler was stopped or lost: another one leads, or this one is back soon.
        if opened.elapsed() > Backoff::CLUSTER.most {
            (broke_off, tries) = (None, 0);
        }
        tries += 1;
        let since = *broke_off.get_or_insert_with(Instant::now);
        match Backoff::CLUSTER.delay(tries, since.elapsed(), rand::random()) {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return Err(why),
        }
    }
}
