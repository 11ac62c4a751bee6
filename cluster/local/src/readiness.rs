//! Waiting for a local cluster's agents and leaders.

use crate::cluster::{LocalCluster, member_name};
use anyhow::Result;
use firefly_context::Context;
use firefly_node::members::{Members, Role};
use firefly_proto::scheduler::ListNodesRequest;
use std::time::Duration;

/// How long the agents may take to register with the scheduler.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for the agents to register. Until an agent has, the scheduler rejects jobs that name its node. Returns the
/// running agents that did not register in time.
pub async fn await_agents(cluster: &LocalCluster) -> Vec<String> {
    let roles = cluster.roles().unwrap_or_default().into_iter();
    let mut absent: Vec<(u32, String)> =
        roles.filter_map(|name| Some((cluster.configuration(&name).ok()?.agent?.node_id, name))).collect();
    let nodes = async || {
        let mut scheduler = cluster.context()?.scheduler().await?;
        anyhow::Ok(scheduler.list_nodes(ListNodesRequest {}).await?.into_inner().nodes)
    };
    let all_registered = async {
        while !absent.is_empty() {
            let known = nodes().await.unwrap_or_default();
            let is_registered = |id: u32| known.iter().any(|node| node.node_id == id && node.state != "lost");
            absent.retain(|(id, name)| !is_registered(*id) && cluster.running(name).is_some());
            if !absent.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    let _ = tokio::time::timeout(REGISTRATION_TIMEOUT, all_registered).await;
    absent.into_iter().map(|(_, name)| name).collect()
}

/// The name of the process that is the role's leader.
pub async fn leader_process(context: &Context, role: Role) -> Result<String> {
    let (_, known) = Members::new(context, role, None)?.leader().await?;
    Ok(member_name(role.name(), known.own_id as usize - 1))
}
