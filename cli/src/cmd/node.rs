//! `ff node`: the compute nodes.

use super::job::duration;
use super::node_names::{resolve, resolve_all};
use super::validate::{self, ValidateArgs};
use anyhow::{Context as _, Result};
use firefly_console::table::table;
use firefly_context::{Authenticated, Global, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{
    CancelMaintenanceRequest, CordonNodeRequest, DeclareNodeOffRequest, ListMaintenanceRequest,
    ListNodesRequest, Maintenance, Node, RemoveNodeRequest,
};
use firefly_types::clock::unix_ms;
use firefly_types::{ByteSize, JobId, NodeId, Span};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

/// How often a node that is being drained is looked at.
const LOOK: Duration = Duration::from_millis(200);
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Compute nodes. NODE is a node ID, such as `n1` or `1`, or a host name.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum NodeCommand {
    #[command(flatten)]
    Steer(Steer),
    /// Test the CPUs, memory, disk and GPUs of nodes, and collectives between them
    ///
    /// Each node is tested for a few seconds by an exclusive job of low priority. A node
    /// that fails is cordoned, and `ff node ls` shows the reason.
    ///
    /// A node that passes is uncordoned if health checks or faults had cordoned it. It stays cordoned if an
    /// operator cordoned it or a health check still fails. Exits with code 1 if any test fails.
    Validate(ValidateArgs),
}

/// What the scheduler is asked about nodes.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum Steer {
    /// List compute nodes with their resources and jobs
    Ls,
    /// Stop scheduling new ranks on a node; running ranks continue
    Cordon {
        /// Node ID or host name
        node: String,
        /// Reason to record
        #[arg(long, default_value = "cordoned by an operator")]
        reason: String,
    },
    /// Resume scheduling on a cordoned or drained node
    Uncordon {
        /// Node ID or host name
        node: String,
    },
    /// Cordon a node and move its suspendable jobs to other nodes
    ///
    /// Other jobs run to completion. `ff node uncordon` returns the node to service.
    Drain {
        /// Node ID or host name
        node: String,
        /// Reason to record
        #[arg(long, default_value = "drained by an operator")]
        reason: String,
        /// Wait until nothing runs on the node
        #[arg(short = 'w', long)]
        wait: bool,
    },
    /// Declare that a lost node is powered off, so that its jobs restart now
    ///
    /// fs3 fences their old attempts first. If the node still runs, those can write elsewhere until it reconnects. It
    /// returns to service when its agent connects.
    Off {
        /// Node ID or host name
        node: String,
    },
    /// Remove a decommissioned node
    ///
    /// Stop its agent first. If the agent connects again, it registers as a new node.
    Remove {
        /// Node ID or host name
        node: String,
    },
    /// Schedule maintenance windows, during which nodes run no jobs
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// Reserve nodes for a team; `ff node maintenance` lists and cancels reservations
    Reserve {
        #[command(flatten)]
        window: Window,
        /// A team of the scheduling policy
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        team: String,
    },
}

/// The nodes and the time of a maintenance window or a reservation.
#[derive(clap::Args, Clone, Debug)]
pub struct Window {
    /// Node IDs or host names
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Delay until the window begins [default: now]
    #[arg(long = "in", value_name = "TIME", default_value = "0", hide_default_value = true)]
    begins_in: Span,
    /// Duration of the window
    #[arg(long = "for", value_name = "TIME")]
    lasts: Span,
}

impl Window {
    fn request(&self, known: &[Node]) -> Result<Maintenance> {
        let from = Duration::from_millis(unix_ms()) + self.begins_in.0;
        Ok(Maintenance {
            node_ids: resolve_all(&self.nodes, known)?.iter().map(|n| n.0).collect(),
            from_unix_ms: millis(from),
            until_unix_ms: millis(from + self.lasts.0),
            ..Maintenance::default()
        })
    }
}

/// Maintenance windows. Jobs that are not suspendable do not start on a node if they could run into its
/// window. When the window begins, suspendable jobs move to other nodes.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum MaintenanceCommand {
    /// List active and upcoming maintenance windows
    Ls,
    /// Schedule a maintenance window
    ///
    /// Jobs that are not suspendable do not start on its nodes if they could run into the window. When it
    /// begins, suspendable jobs move to other nodes.
    ///
    /// Example: `ff node maintenance add n3 n4 --in 12h --for 2h --reason "new switch"`
    Add {
        #[command(flatten)]
        window: Window,
        /// Reason to record
        #[arg(long, default_value = "maintenance")]
        reason: String,
    },
    /// Cancel a maintenance window and return its nodes to service
    Rm {
        /// Window ID, as shown by `ff node maintenance ls`
        #[arg(value_name = "ID")]
        window: u32,
    },
}

/// Runs `ff node …`.
pub async fn run(command: NodeCommand, global: &Global) -> Result<ExitCode> {
    match command {
        NodeCommand::Validate(args) => validate::run(args, global).await,
        NodeCommand::Steer(command) => steer(command, global).await.map(|()| ExitCode::SUCCESS),
    }
}

async fn steer(command: Steer, global: &Global) -> Result<()> {
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    let cordon = |node: NodeId, cordon, reason, drain| CordonNodeRequest {
        node_id: node.0,
        cordon,
        reason,
        drain,
        validated: false,
    };
    let known = scheduler.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes;
    let nodes = match command {
        Steer::Maintenance(command) => {
            return maintenance(command, &known, &mut scheduler, global.json).await;
        }
        Steer::Reserve { window, team } => {
            let request =
                Maintenance { reason: format!("reserved for {team}"), team, ..window.request(&known)? };
            return match scheduler.reserve_nodes(request).await {
                Ok(window) => print_windows(&[window.into_inner()], global.json),
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    anyhow::bail!("cannot reserve nodes: the scheduler is too old; upgrade it")
                }
                Err(status) => Err(sentence(&status)),
            };
        }
        Steer::Ls => known,
        Steer::Off { node } => {
            let request = DeclareNodeOffRequest { node_id: resolve(&node, &known)?.0 };
            let reply = scheduler.declare_node_off(request).await.map_err(|s| sentence(&s))?;
            eprintln!("{node} is declared off; its jobs no longer wait for it");
            reply.into_inner().nodes
        }
        Steer::Cordon { node, reason } => {
            let request = cordon(resolve(&node, &known)?, true, reason, false);
            vec![scheduler.cordon_node(request).await.map_err(|s| sentence(&s))?.into_inner()]
        }
        Steer::Uncordon { node } => {
            let request = cordon(resolve(&node, &known)?, false, String::new(), false);
            vec![scheduler.cordon_node(request).await.map_err(|s| sentence(&s))?.into_inner()]
        }
        Steer::Remove { node } => {
            let request = RemoveNodeRequest { node_id: resolve(&node, &known)?.0 };
            scheduler.remove_node(request).await.map_err(|s| sentence(&s))?.into_inner().nodes
        }
        Steer::Drain { node, reason, wait } => {
            let request = cordon(resolve(&node, &known)?, true, reason, true);
            let mut now = scheduler.cordon_node(request).await.map_err(|s| sentence(&s))?.into_inner();
            while wait && now.slots_used > 0 {
                tokio::time::sleep(LOOK).await;
                let reply = scheduler.list_nodes(ListNodesRequest {}).await;
                let nodes = reply.map_err(|s| sentence(&s))?.into_inner().nodes;
                let found = nodes.into_iter().find(|n| n.node_id == now.node_id);
                now = found.with_context(|| format!("{node} was removed while it was draining"))?;
            }
            vec![now]
        }
    };
    if global.json {
        let nodes: Vec<_> = nodes.iter().map(to_json).collect();
        println!("{}", serde_json::to_string_pretty(&nodes)?);
        return Ok(());
    }
    if nodes.is_empty() {
        println!("no node has joined yet; start an agent with `ff serve` and an [agent] section");
        return Ok(());
    }
    let mut shown = table(&[
        "node", "state", "group", "topology", "host", "slots", "cores", "memory", "gpus", "features", "jobs",
        "reason",
    ]);
    for node in &nodes {
        let jobs: Vec<String> = node.jobs.iter().map(|j| JobId(*j).to_string()).collect();
        shown.add_row([
            NodeId(node.node_id).to_string(),
            node.state.clone(),
            node.group.clone(),
            place(node),
            node.host.clone(),
            format!("{}/{}", node.slots_used, node.slots),
            node.cores.to_string(),
            ByteSize(node.memory_bytes).to_string(),
            format!("{}/{}", node.gpus_used, node.gpus),
            features(node),
            jobs.join(" "),
            reason(node),
        ]);
    }
    println!("{shown}");
    unavailable_features(&nodes).iter().for_each(|line| println!("{line}"));
    for node in nodes.iter().filter(|node| !node.slow_evidence.is_empty()) {
        println!("{} may be slow: {}", NodeId(node.node_id), node.slow_evidence);
    }
    Ok(())
}

/// One line for each cause, so that equal nodes share their lines.
fn unavailable_features(nodes: &[Node]) -> Vec<String> {
    let mut nodes_by_finding = BTreeMap::<String, Vec<String>>::new();
    for node in nodes {
        let mut features_by_cause = BTreeMap::<&str, Vec<&str>>::new();
        for (feature, cause) in BTreeMap::from_iter(&node.unavailable) {
            features_by_cause.entry(cause).or_default().push(feature);
        }
        for (cause, features) in features_by_cause {
            let finding = format!("{}: {cause}", features.join(", "));
            nodes_by_finding.entry(finding).or_default().push(NodeId(node.node_id).to_string());
        }
    }
    let line =
        |(finding, nodes): (String, Vec<String>)| format!("unavailable on {}: {finding}", nodes.join(" "));
    nodes_by_finding.into_iter().map(line).collect()
}

async fn maintenance(
    command: MaintenanceCommand,
    known: &[Node],
    scheduler: &mut SchedulerClient<Authenticated>,
    json: bool,
) -> Result<()> {
    let windows = match command {
        MaintenanceCommand::Ls => {
            let reply = scheduler.list_maintenance(ListMaintenanceRequest {}).await;
            reply.map_err(|s| sentence(&s))?.into_inner().windows
        }
        MaintenanceCommand::Add { window, reason } => {
            let request = Maintenance { reason, ..window.request(known)? };
            vec![scheduler.maintain(request).await.map_err(|s| sentence(&s))?.into_inner()]
        }
        MaintenanceCommand::Rm { window } => {
            let reply = scheduler.cancel_maintenance(CancelMaintenanceRequest { id: window }).await;
            reply.map_err(|s| sentence(&s))?.into_inner().windows
        }
    };
    print_windows(&windows, json)
}

fn print_windows(windows: &[Maintenance], json: bool) -> Result<()> {
    let names = |w: &Maintenance| w.node_ids.iter().map(|n| NodeId(*n).to_string()).collect::<Vec<_>>();
    if json {
        let windows: Vec<_> = windows
            .iter()
            .map(|w| {
                serde_json::json!({
                    "window": w.id, "nodes": names(w), "from_unix_ms": w.from_unix_ms,
                    "until_unix_ms": w.until_unix_ms, "reason": w.reason, "team": w.team,
                })
            })
            .collect();
        println!("{}", serde_json::to_string_pretty(&windows)?);
        return Ok(());
    }
    if windows.is_empty() {
        println!("no maintenance is planned");
        return Ok(());
    }
    let now = unix_ms();
    let mut shown = table(&["window", "nodes", "starts", "duration", "reason"]);
    for w in windows {
        let begins = match w.from_unix_ms.checked_sub(now).filter(|ms| *ms > 0) {
            Some(ms) => format!("in {}", duration(Duration::from_millis(ms))),
            None => "active".into(),
        };
        let lasts = Duration::from_millis(w.until_unix_ms.saturating_sub(w.from_unix_ms));
        // A drained node stays so until a person takes it back.
        let lasts = if lasts > YEAR { "until uncordon".into() } else { duration(lasts) };
        shown.add_row([w.id.to_string(), names(w).join(" "), begins, lasts, w.reason.clone()]);
    }
    println!("{shown}");
    Ok(())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// `zone/spine/leaf`, as far as it is known.
fn place(node: &Node) -> String {
    let levels = [&node.zone, &node.spine, &node.leaf];
    let known = levels.iter().rposition(|l| !l.is_empty()).map_or(0, |i| i + 1);
    levels[..known].iter().map(|l| l.as_str()).collect::<Vec<_>>().join("/")
}

/// What jobs can select the node by.
fn features(node: &Node) -> String {
    let memory = (node.gpu_memory_bytes > 0).then(|| ByteSize(node.gpu_memory_bytes).to_string());
    let all = [node.gpu_type.clone()].into_iter().chain(memory).chain(node.labels.iter().cloned());
    Vec::from_iter(all.filter(|name| !name.is_empty())).join(", ")
}

fn reason(node: &Node) -> String {
    if node.state == "lost" {
        return format!("no heartbeat for {}", duration(Duration::from_millis(node.silent_ms)));
    }
    if !node.reason.is_empty() {
        return node.reason.clone();
    }
    let checks =
        node.checks.iter().map(|check| format!("{} {}: {}", check.name, check.state, check.evidence));
    checks.collect::<Vec<_>>().join("; ")
}

fn to_json(node: &Node) -> serde_json::Value {
    serde_json::json!({
        "node": NodeId(node.node_id).to_string(),
        "node_id": node.node_id,
        "state": node.state,
        "host": node.host,
        "address": node.address,
        "slots": node.slots,
        "slots_used": node.slots_used,
        "cores": node.cores,
        "memory_bytes": node.memory_bytes,
        "tmp_bytes": node.tmp_bytes,
        "gpus": node.gpus,
        "gpus_used": node.gpus_used,
        "gpu_type": node.gpu_type,
        "gpu_memory_bytes": node.gpu_memory_bytes,
        "labels": node.labels,
        "group": node.group,
        "zone": node.zone,
        "spine": node.spine,
        "leaf": node.leaf,
        "jobs": node.jobs,
        "silent_ms": node.silent_ms,
        "reason": node.reason,
        "slow_evidence": node.slow_evidence,
        "unavailable": BTreeMap::from_iter(&node.unavailable),
        "checks": node.checks.iter().map(|check| serde_json::json!({
            "check": check.name,
            "state": check.state,
            "evidence": check.evidence,
            "since_unix_ms": check.since_unix_ms,
        })).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_features_are_grouped_by_cause() {
        let node = |node_id, features: &[(&str, &str)]| Node {
            node_id,
            unavailable: features.iter().map(|(name, cause)| ((*name).into(), (*cause).into())).collect(),
            ..Node::default()
        };
        let limits = [("memory-limit", "no cgroups"), ("cpu-limit", "no cgroups")];
        let nodes = [node(1, &limits), node(2, &[]), node(3, &limits), node(4, &[("containers", "no crun")])];
        assert_eq!(
            unavailable_features(&nodes),
            [
                "unavailable on n4: containers: no crun",
                "unavailable on n1 n3: cpu-limit, memory-limit: no cgroups"
            ]
        );
        assert_eq!(to_json(&nodes[3])["unavailable"], serde_json::json!({ "containers": "no crun" }));
    }
}
