//! Waiting for a job to change, across scheduler failovers.

use anyhow::Result;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Job, WatchJobRequest};
use firefly_types::Backoff;
use std::time::Instant;

/// Returns the job when its version is newer than `known_version`.
pub async fn next_change(
    scheduler: &mut SchedulerClient<Authenticated>,
    job: String,
    known_version: u64,
) -> Result<Job> {
    let (mut outage_start, mut tries) = (None, 0);
    loop {
        let request = WatchJobRequest { job: job.clone(), known_version };
        let mut changes = scheduler.watch_job(request).await.map_err(|s| sentence(&s))?.into_inner();
        let opened = Instant::now();
        let error = match changes.message().await {
            Ok(Some(job)) => return Ok(job),
            Ok(None) => anyhow::anyhow!(
                "lost the connection to the scheduler while waiting for {job}; the request stays in effect"
            ),
            Err(status) => sentence(&status),
        };
        // The scheduler stopped or failed. Retry until it restarts or a follower takes over.
        if opened.elapsed() > Backoff::CLUSTER.most {
            (outage_start, tries) = (None, 0);
        }
        tries += 1;
        let since = *outage_start.get_or_insert_with(Instant::now);
        match Backoff::CLUSTER.delay(tries, since.elapsed(), rand::random()) {
            Some(delay) => tokio::time::sleep(delay).await,
            None => return Err(error),
        }
    }
}

/// Returns the job once it meets the condition.
pub async fn wait_until(
    scheduler: &mut SchedulerClient<Authenticated>,
    name: &str,
    condition: impl Fn(&Job) -> bool,
) -> Result<Job> {
    let mut job = next_change(scheduler, name.to_owned(), 0).await?;
    while !condition(&job) {
        // By id from here on, so that a newer job of the same name cannot take its place.
        job = next_change(scheduler, crate::label(&job), job.version).await?;
    }
    Ok(job)
}
