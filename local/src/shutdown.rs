//! Job shutdown before a local cluster stops.

use crate::cluster::{LocalCluster, STOP_GRACE};
use anyhow::Result;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{
    CloseReply, CloseRequest, Job, JobSpec, JobState, ListJobsRequest, ListNodesRequest, Maintenance,
    StopJobRequest,
};
use scheduler_client::{is_final, label};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// What the end of a cluster means for its jobs.
#[derive(Default)]
pub struct Closed {
    /// Jobs that ran and could not save.
    pub ended: Vec<Job>,
    /// Jobs that ran, have saved and go on later.
    pub saved: Vec<Job>,
    /// Jobs that wait in the queue, and still do afterwards.
    pub waiting: u32,
}

/// Lets no job start any more and waits until no rank is left, as long as they may take and no longer. Without a
/// scheduler nothing is done.
pub async fn close_jobs(cluster: &LocalCluster, reason: &str) -> Result<Closed> {
    if !cluster.exists() || cluster.running("scheduler").is_none() {
        return Ok(Closed::default());
    }
    let mut scheduler = cluster.context()?.scheduler().await?;
    // On a full disk, too, the cluster has to stop.
    let _ = std::fs::write(closing(cluster), "");
    let request = CloseRequest { reason: reason.to_owned() };
    let reply = match scheduler.close(request).await {
        Ok(reply) => reply.into_inner(),
        // The binary was replaced and the scheduler is still the one before.
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            close_old(&mut scheduler, reason).await?
        }
        Err(status) => return Err(sentence(&status)),
    };
    let started = Instant::now();
    loop {
        let request = ListJobsRequest { brief: true, ..Default::default() };
        let jobs = scheduler.list_jobs(request).await.map_err(|s| sentence(&s))?.into_inner().jobs;
        let left: Vec<_> = jobs.into_iter().filter(holds_nodes).collect();
        let patience = left.iter().filter_map(|job| job.spec.as_ref()).map(patience).max();
        match patience {
            Some(patience) if started.elapsed() <= patience => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Some(_) => {
                let names: Vec<String> = left.iter().map(label).collect();
                eprintln!("ff: {} may still be running: the agents are not responding", names.join(", "));
                break;
            }
            None => break,
        }
    }
    let CloseReply { ended, saved, waiting } = reply;
    Ok(Closed { ended, saved, waiting })
}

/// A scheduler that `ff down` has closed, and has not stopped since it was interrupted, would start no job ever again. This
/// stops it, for `ff up` to start it anew.
pub fn end_closed_scheduler(cluster: &LocalCluster) -> Result<()> {
    if closing(cluster).exists() {
        for name in cluster.roles()?.iter().filter(|name| name.starts_with("scheduler")) {
            cluster.end_role(name, STOP_GRACE)?;
        }
        std::fs::remove_file(closing(cluster))?;
    }
    Ok(())
}

/// The file that says that the scheduler was closed since the last `ff up`.
fn closing(cluster: &LocalCluster) -> std::path::PathBuf {
    cluster.records().join("closing")
}

/// How long a job may take to be gone.
fn patience(spec: &JobSpec) -> Duration {
    let save = if spec.suspendable { u64::from(spec.suspend_grace_ms).max(60_000) } else { 0 };
    Duration::from_millis(save + u64::from(spec.grace_ms)) + STOP_GRACE
}

fn holds_nodes(job: &Job) -> bool {
    use JobState::{Running, Starting, Stopping, Suspending};
    matches!(job.state(), Starting | Running | Stopping | Suspending)
}

/// The same with a scheduler that cannot be closed: its nodes are under maintenance until all is over.
async fn close_old(scheduler: &mut SchedulerClient<Authenticated>, reason: &str) -> Result<CloseReply> {
    let nodes = scheduler.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let window = Maintenance {
        id: 0,
        node_ids: nodes.iter().map(|node| node.node_id).collect(),
        from_unix_ms: now,
        until_unix_ms: now.saturating_add(120_000),
        reason: reason.to_owned(),
    };
    scheduler.maintain(window).await.map_err(|s| sentence(&s))?;
    let request = ListJobsRequest { brief: true, ..Default::default() };
    let jobs = scheduler.list_jobs(request).await.map_err(|s| sentence(&s))?.into_inner().jobs;
    let mut reply = CloseReply::default();
    for job in jobs.into_iter().filter(|job| !is_final(job)) {
        if !holds_nodes(&job) {
            reply.waiting += 1;
        } else if job.state() == JobState::Suspending {
            reply.saved.push(job);
        } else {
            let request = StopJobRequest { job: job.job_id.to_string(), reason: reason.to_owned() };
            scheduler.stop_job(request).await.map_err(|s| sentence(&s))?;
            reply.ended.push(job);
        }
    }
    Ok(reply)
}
