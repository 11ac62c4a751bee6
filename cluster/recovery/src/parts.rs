//! The distribution of a backup over several nodes. Each further part is an ordinary job. The runner itself reads
//! whatever they leave undone, so a backup does not depend on free nodes or on the scheduler.

use crate::cluster::Cluster;
use anyhow::{Context as _, Result};
use firefly_context::{Context, list_jobs};
use firefly_proto::scheduler::{Job, JobSpec, JobState, ListJobsRequest, ListNodesRequest, StopJobRequest};
use firefly_types::{NodeId, procfs};
use fs3_backup::{Plan, Repository};
use scheduler_client::{is_final, plain, submit};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// A secret variable, because the plan may name files.
const PLAN_VARIABLE: &str = "FIREFLY_BACKUP_PLAN";
pub(crate) const JOB_NAME: &str = "ff-backup";
const JOB_MEMORY_BYTES: u64 = 2 << 30;
/// A job that has not started by then, nor by the end of the runner's own part, is stopped.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The runner waits for the jobs this long, plus a multiple of the time of its own part.
const MIN_WAIT: Duration = Duration::from_secs(600);
const WAIT_FACTOR: u32 = 3;
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The unfinished jobs of this runner and of earlier ones.
async fn jobs(context: &Context) -> Result<Vec<Job>> {
    let uid = rustix::process::geteuid().as_raw();
    let is_part = |spec: &JobSpec| spec.name == JOB_NAME && spec.uid == uid;
    let request = ListJobsRequest { brief: true, ..Default::default() };
    let mut jobs = list_jobs(&mut context.scheduler().await?, request, |job| !is_final(job)).await?;
    jobs.retain(|job| job.spec.as_ref().is_some_and(is_part));
    Ok(jobs)
}

async fn stop(context: &Context) -> Result<()> {
    for job in jobs(context).await? {
        let reason = "the backup continues without this job".into();
        context.scheduler().await?.stop_job(StopJobRequest { job: job.job_id.to_string(), reason }).await?;
    }
    Ok(())
}

async fn start(context: &Context, plan: &Plan, parts: u32) -> Result<()> {
    stop(context).await?;
    let mut nodes = context.scheduler().await?.list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
    let host = procfs::host_name().unwrap_or_default();
    nodes.retain(|node| node.state == "ready");
    nodes.sort_by_key(|node| (node.host == host, node.slots_used));
    let program = std::env::current_exe()?.display().to_string();
    for (part, node) in (1..parts).zip(nodes) {
        let command =
            [program.trim_end_matches(" (deleted)"), "backup", "schedule", "part", &part.to_string()];
        let spec = JobSpec {
            name: JOB_NAME.into(),
            env: [(PLAN_VARIABLE.to_owned(), serde_json::to_string(plan)?)].into(),
            secret_env: vec![PLAN_VARIABLE.into()],
            group: node.group,
            only_nodes: vec![NodeId(node.node_id).to_string()],
            memory_per_node_bytes: JOB_MEMORY_BYTES.min(node.memory_bytes / 2),
            no_requeue: true,
            ..plain(command.map(str::to_owned).into(), Some("/".into()))?
        };
        submit(context, spec).await?;
    }
    Ok(())
}

/// Fails softly, because the runner can do all parts itself.
async fn attempt<T>(request: impl Future<Output = Result<T>>) -> Option<T> {
    let outcome = timeout(SCHEDULER_TIMEOUT, request).await.context("timed out").flatten();
    outcome.inspect_err(|error| tracing::warn!("cannot use other nodes for the backup: {error:#}")).ok()
}

/// Stops the jobs of a backup that was cancelled.
pub(crate) async fn cancel(context: &Context) {
    if context.cluster.has_scheduler() {
        attempt(stop(context)).await;
    }
}

/// Runs the first part here and the others in jobs, as far as that is possible.
pub(crate) async fn distribute(
    cluster: &Cluster,
    repository: &Repository,
    plan: &Plan,
    parts: u32,
) -> Result<()> {
    let context = &cluster.context;
    attempt(start(context, plan, parts)).await;
    let started = Instant::now();
    let own = repository.run_part(&cluster.client(), plan, 0).await;
    let deadline = Instant::now() + MIN_WAIT + WAIT_FACTOR * started.elapsed();
    let is_working = |job: &Job| {
        matches!(job.state(), JobState::Starting | JobState::Running) || started.elapsed() < START_TIMEOUT
    };
    while own.is_ok()
        && Instant::now() < deadline
        && attempt(jobs(context)).await.is_some_and(|jobs| jobs.iter().any(is_working))
    {
        sleep(POLL_INTERVAL).await;
    }
    attempt(stop(context)).await;
    own.map(drop)
}

/// The work of one of those jobs.
pub async fn run_part(cluster: &Cluster, part: u32) -> Result<()> {
    let plan = std::env::var(PLAN_VARIABLE).context("only a scheduled backup can start this command")?;
    let repository = Repository::open(&cluster.schedule().await?.part_destination()).await?;
    repository.run_part(&cluster.client(), &serde_json::from_str(&plan)?, part).await.map(drop)
}
