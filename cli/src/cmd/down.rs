//! `ff down`: the end of a cluster on this machine, and what becomes of its jobs.

use crate::cmd::job::label;
use crate::cmd::run::is_final;
use crate::connect::{Authenticated, sentence};
use crate::context::Global;
use crate::local::LocalCluster;
use crate::mount::Unmounted;
use crate::users::named;
use anyhow::Result;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{
    CloseReply, CloseRequest, Job, JobSpec, JobState, ListJobsRequest, ListNodesRequest, Maintenance,
    StopJobRequest,
};
use serde_json::json;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How long a role may take to end by itself.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// Stop the cluster on this machine
///
/// Jobs that wait or are held stay in the queue. Those that run are ended, since their ranks would outlive the agents
/// otherwise; what was submitted with --suspendable saves, and goes on after `ff up`. Then this unmounts what `ff fs
/// mount` mounted from this state folder, names the programs that still use it, and stops every role.
/// Data and logs stay; `ff up` brings the cluster back.
#[derive(clap::Args, Clone, Debug)]
pub struct DownArgs {}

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
                eprintln!("ff: {} may still run: their agents do not answer", names.join(", "));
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
pub(super) fn end_closed_scheduler(cluster: &LocalCluster) -> Result<()> {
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

/// Says what becomes of the jobs.
fn tell(jobs: &Closed) {
    let name = |job: &Job| job.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
    for job in &jobs.ended {
        println!("  {} ({}) was ended: it cannot save when asked to", label(job), name(job));
    }
    for job in &jobs.saved {
        println!("  {} ({}) gave way: it goes on after `ff up`", label(job), name(job));
    }
    if jobs.waiting > 0 {
        println!("  {} waiting job(s) stay in the queue", jobs.waiting);
    }
}

/// Runs `ff down`.
pub async fn run(_: &DownArgs, global: &Global) -> Result<()> {
    let cluster = LocalCluster::at(&global.state_dir()?);
    let jobs = close_jobs(&cluster, "the cluster was taken down").await?;
    if !global.json {
        tell(&jobs);
    }
    let unmounted = cluster.unmount_all()?;
    for Unmounted { mountpoint, users } in unmounted.iter().filter(|_| !global.json) {
        println!("  {} unmounted", mountpoint.display());
        if !users.is_empty() {
            println!("    still used by {}: what they open or write there fails now", named(users));
        }
    }
    let mut names = Vec::new();
    cluster.stop(STOP_GRACE, |name| {
        if !global.json {
            println!("  {name:<12} stopped");
        }
        names.push(name.to_owned());
    })?;
    if global.json {
        let in_use: Vec<_> = unmounted.iter().filter(|mount| !mount.users.is_empty()).collect();
        let unmounted: Vec<_> = unmounted.iter().map(|mount| &mount.mountpoint).collect();
        let labels = |jobs: &[Job]| jobs.iter().map(label).collect::<Vec<_>>();
        let of_jobs =
            json!({ "ended": labels(&jobs.ended), "saved": labels(&jobs.saved), "waiting": jobs.waiting });
        let jobs = jobs.ended.len();
        let done = json!({ "jobs": jobs, "of_jobs": of_jobs, "stopped": names, "unmounted": unmounted, "in_use": in_use });
        println!("{done}");
    } else if names.is_empty() {
        println!("nothing was running");
    }
    Ok(())
}
