//! `ff status` without the cluster secret: the scheduler checks the cluster, and sends its verdict.

use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, sentence};
use firefly_proto::scheduler::{GetHealthRequest, HealthProblem, ListNodesRequest};
use firefly_types::text::visible;
use serde_json::json;

/// Prints the status, and returns the problems.
pub(crate) async fn show(context: &Context) -> Result<Vec<HealthProblem>> {
    let mut scheduler = match context.scheduler().await {
        Ok(scheduler) => scheduler,
        Err(error) => {
            // The outer message would refer to this command.
            let blocked = firefly_doctor::check_upstream(&context.cluster).await;
            if blocked.is_empty() {
                bail!("cannot get the status from the scheduler: {}", error.root_cause());
            }
            let causes: Vec<_> = blocked.into_iter().map(|finding| finding.problem).collect();
            bail!(
                "the cluster is unreachable: {}; check your network, or ask an administrator to run `ff doctor`",
                causes.join("; ")
            );
        }
    };
    let health = scheduler.get_health(GetHealthRequest {}).await.map_err(|status| sentence(&status));
    let health = health.context("cannot get the status")?.into_inner();
    let nodes = scheduler.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes;
    if context.json {
        let agents = nodes.iter().map(|n| json!({ "node_id": n.node_id, "host": n.host, "state": n.state }));
        let status = json!({
            "healthy": health.problems.is_empty(),
            "problems": health.problems.iter().map(|problem| &problem.text).collect::<Vec<_>>(),
            "next_failure": health.next_failure,
            "agents": agents.collect::<Vec<_>>(),
        });
        println!("{status:#}");
    } else {
        println!(
            "cluster: {}",
            if health.problems.is_empty() { "healthy" } else { "needs an administrator's attention" }
        );
        println!(
            "compute nodes: {} of {} ready",
            nodes.iter().filter(|n| n.state == "ready").count(),
            nodes.len()
        );
        health.next_failure.iter().for_each(|line| println!("next failure: {}", visible(line)));
        health.problems.iter().for_each(|problem| println!("attention: {}", visible(&problem.text)));
    }
    Ok(health.problems)
}
