//! The jobs in which `ff node validate` and `ff fs bench --cluster` run `ff` on compute nodes.

use anyhow::{Context as _, Result};
use firefly_context::{Context, Usage, sentence};
use firefly_proto::scheduler::{
    GetJobRequest, Job, JobSpec, ListNodesRequest, LogChunk, LogsRequest, Node, StopJobRequest,
};
use firefly_types::{JobId, NodeId};
use futures::TryStreamExt;
use scheduler_client::plain;
use std::path::Path;
use std::time::Duration;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The named nodes, or all connected ones.
pub(super) async fn choose_nodes(context: &Context, names: &[String]) -> Result<Vec<Node>> {
    let reply = context.scheduler().await?.list_nodes(ListNodesRequest {}).await;
    let mut nodes = reply.map_err(|status| sentence(&status))?.into_inner().nodes;
    let requested = &super::node_names::resolve_all(names, &nodes)?[..];
    if let Some(missing) = requested.iter().find(|id| !nodes.iter().any(|node| node.node_id == id.0)) {
        return Err(Usage(format!("no node {missing}: `ff node ls` lists the nodes")).into());
    }
    nodes.retain(|node| match requested {
        [] => node.state != "lost",
        _ => requested.contains(&NodeId(node.node_id)),
    });
    Ok(nodes)
}

/// An exclusive, preemptible job of low priority that runs `ff` with `arguments` on `nodes`, which are of one group.
pub(super) fn spec(name: &str, arguments: &[&str], nodes: &[&Node], time_limit: Duration) -> Result<JobSpec> {
    let program = std::env::current_exe().context("cannot locate the ff executable")?;
    let program = program.to_str().context("the path of the ff executable is not valid UTF-8")?;
    let command = [program].iter().chain(arguments).map(|word| (*word).to_owned()).collect();
    Ok(JobSpec {
        name: name.into(),
        nodes: u32::try_from(nodes.len())?,
        only_nodes: nodes.iter().map(|node| NodeId(node.node_id).to_string()).collect(),
        group: nodes[0].group.clone(),
        priority: 0,
        exclusive: true,
        suspendable: true,
        time_limit_ms: u64::try_from(time_limit.as_millis())?,
        ..plain(command, Some("/".into()))?
    })
}

pub(super) async fn get(context: &Context, ids: &[JobId]) -> Result<Vec<Job>> {
    let (mut scheduler, mut jobs) = (context.scheduler().await?, Vec::new());
    for id in ids {
        let reply = scheduler.get_job(GetJobRequest { job: id.to_string() }).await;
        jobs.push(reply.map_err(|status| sentence(&status))?.into_inner());
    }
    Ok(jobs)
}

/// The lines that the job's ranks have printed so far.
pub(super) async fn output(context: &Context, id: JobId) -> Result<Vec<LogChunk>> {
    let request = LogsRequest { job: id.to_string(), ..LogsRequest::default() };
    let reply = context.scheduler().await?.logs(request).await.map_err(|status| sentence(&status))?;
    let lines: Vec<LogChunk> = reply.into_inner().try_collect().await.map_err(|status| sentence(&status))?;
    Ok(lines.into_iter().filter(|line| !line.is_system).collect())
}

/// A failure is harmless, because these jobs end by themselves.
pub(super) async fn stop(context: &Context, ids: &[JobId], reason: &str) {
    let Ok(mut scheduler) = context.scheduler().await else { return };
    for id in ids {
        let _ = scheduler.stop_job(StopJobRequest { job: id.to_string(), reason: reason.into() }).await;
    }
}

/// Whether this process is a rank of a job that is asked to suspend itself.
pub(super) fn should_suspend() -> bool {
    std::env::var_os("FIREFLY_CONTROL").is_some_and(|dir| Path::new(&dir).join("suspend").exists())
}
