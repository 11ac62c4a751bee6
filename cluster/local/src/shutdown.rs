//! Job shutdown before a cluster stops.

use crate::cluster::{LocalCluster, STOP_GRACE};
use anyhow::Result;
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{CloseReply, CloseRequest, Job, JobSpec, JobState, ListJobsRequest};
use scheduler_client::label;
use std::time::{Duration, Instant};

/// The effect of a cluster's shutdown on its jobs.
#[derive(Default)]
pub struct Closed {
    /// Running jobs that were stopped because they are not suspendable.
    pub ended: Vec<Job>,
    /// Running jobs that were suspended, and resume later.
    pub saved: Vec<Job>,
    /// The number of pending jobs, which stay in the queue.
    pub waiting: u32,
}

/// Prevents new job starts, and waits until all ranks have exited or their grace periods have passed. Does nothing if
/// the scheduler is not running.
pub async fn close_jobs(cluster: &LocalCluster, reason: &str) -> Result<Closed> {
    if !cluster.exists() || cluster.running("scheduler").is_none() {
        return Ok(Closed::default());
    }
    // The cluster must stop even if the disk is full.
    let _ = std::fs::write(closed_marker(cluster), "");
    close_scheduler(&cluster.context()?, CloseRequest { reason: reason.to_owned(), requeue: false }).await
}

/// Like [`close_jobs`], for any cluster. Fails if the scheduler does not respond.
pub async fn close_scheduler(context: &Context, request: CloseRequest) -> Result<Closed> {
    let mut scheduler = context.scheduler().await?;
    let reply = scheduler.close(request).await.map_err(|s| sentence(&s))?.into_inner();
    let started = Instant::now();
    loop {
        let request = ListJobsRequest { brief: true, ..Default::default() };
        let remaining = firefly_context::list_jobs(&mut scheduler, request, holds_nodes)
            .await
            .map_err(|s| sentence(&s))?;
        let stop_timeout = remaining.iter().filter_map(|job| job.spec.as_ref()).map(stop_timeout).max();
        match stop_timeout {
            Some(stop_timeout) if started.elapsed() <= stop_timeout => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Some(_) => {
                let names: Vec<String> = remaining.iter().map(label).collect();
                eprintln!("ff: {} may still be running: the agents are not responding", names.join(", "));
                break;
            }
            None => break,
        }
    }
    let CloseReply { ended, saved, waiting } = reply;
    Ok(Closed { ended, saved, waiting })
}

/// Stops a scheduler that an interrupted `ff down` left closed, so that `ff up` restarts it. It would never start a job
/// again.
pub fn end_closed_scheduler(cluster: &LocalCluster) -> Result<()> {
    if closed_marker(cluster).exists() {
        for name in cluster.roles()?.iter().filter(|name| name.starts_with("scheduler")) {
            cluster.end_role(name, STOP_GRACE)?;
        }
        std::fs::remove_file(closed_marker(cluster))?;
    }
    Ok(())
}

/// The marker file of a scheduler that was closed since the last `ff up`.
fn closed_marker(cluster: &LocalCluster) -> std::path::PathBuf {
    cluster.records().join("closing")
}

/// How long a job may take to stop.
fn stop_timeout(spec: &JobSpec) -> Duration {
    let save = if spec.suspendable { u64::from(spec.suspend_grace_ms).max(60_000) } else { 0 };
    Duration::from_millis(save + u64::from(spec.grace_ms)) + STOP_GRACE
}

fn holds_nodes(job: &Job) -> bool {
    use JobState::{Running, Starting, Stopping, Suspending};
    matches!(job.state(), Starting | Running | Stopping | Suspending)
}
