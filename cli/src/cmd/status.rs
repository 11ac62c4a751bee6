//! `ff status`: what runs, whether the data is whole, and by what the servers are reached.

use crate::cmd::fs::recovery;
use crate::cmd::plural::plural;
use crate::cmd::{attention, backups, network};
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::{Context, Global, routing};
use firefly_control::ChainHealth;
use firefly_control::disks::{Redundancy, disks};
use firefly_local::LocalCluster;
use firefly_local::supervise::Restarts;
use firefly_proto::mgmtd::ListWorkersRequest;
use firefly_proto::scheduler::ListNodesRequest;
use std::time::{Duration, Instant};

/// Show the health of the cluster: processes, replicas, network and backups
///
/// For each storage and metadata server, shows the transport from this machine (RDMA or TCP, and why RDMA is
/// unavailable) and the transports of its own connections. Also shows the age of the backup, if one is
/// configured.
///
/// Exits with code 1 if a role is not running, a chain has no serving replica, a disk is rejected, has failed or
/// is slow, or a running server is unreachable.
#[derive(clap::Args, Clone, Debug)]
pub struct StatusArgs {
    /// First wait until all replicas are serving, for example between the steps of a rolling restart
    #[arg(short = 'w', long)]
    wait: bool,
    /// Also exit with code 1 if anything else needs attention, such as a missing replica, a disk that is down or over
    /// 90 % full, replicas on one host, a blocked worker, or a compute node that is not ready
    #[arg(long)]
    check: bool,
}

/// A server that ended has been missed after this time: its lease is over.
const STEADY: Duration = Duration::from_secs(2);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(200);

/// Returns when every chain has been whole for some time.
async fn await_whole(context: &Context) {
    let started = Instant::now();
    let mut whole_since = None;
    let mut has_said = false;
    loop {
        let health =
            async { Ok::<_, anyhow::Error>(ChainHealth::of(&routing(&mut context.manager().await?).await?)) };
        match health.await {
            Ok(health) if health.is_whole() => {
                if whole_since.get_or_insert_with(Instant::now).elapsed() >= STEADY {
                    return;
                }
            }
            other => {
                whole_since = None;
                if !has_said && started.elapsed() > 2 * STEADY {
                    has_said = true;
                    match other {
                        Ok(h) => {
                            eprintln!("ff: waiting for replicas of {}", plural(h.degraded + h.down, "chain"))
                        }
                        Err(error) => eprintln!("ff: {error:#}; retrying"),
                    }
                }
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// A manager that has just started believes for a while that all servers live of which it has ever heard.
async fn await_answers(context: &Context) {
    let all_answer = async || {
        let nodes = routing(&mut context.manager().await?).await?.nodes;
        anyhow::Ok(network::look(context, &nodes).await?.unreachable().is_empty())
    };
    let started = Instant::now();
    while started.elapsed() < 3 * STEADY && !all_answer().await.unwrap_or(false) {
        tokio::time::sleep(LOOK).await;
    }
}

/// Runs `ff status`.
pub async fn run(args: &StatusArgs, global: &Global) -> Result<()> {
    let context = global.open()?;
    context.require_secret()?;
    if args.wait {
        await_whole(&context).await;
        await_answers(&context).await;
    }
    let cluster = LocalCluster::at(&context.state);
    let roles = cluster.roles()?;
    let processes: Vec<_> = roles.iter().map(|name| (name.clone(), cluster.running(name))).collect();

    let routing = match context.manager().await {
        Ok(mut manager) => Ok(firefly_context::routing(&mut manager).await?),
        Err(error) => Err(error),
    };
    let nodes = match context.scheduler().await {
        Ok(mut scheduler) => Ok(scheduler
            .list_nodes(ListNodesRequest {})
            .await
            .map_err(|s| firefly_context::sentence(&s))?
            .into_inner()
            .nodes),
        Err(error) => Err(error),
    };
    let health = routing.as_ref().ok().map(ChainHealth::of);
    let network = match &routing {
        Ok(routing) => Some(network::look(&context, &routing.nodes).await),
        Err(_) => None,
    };

    let recovery = match &routing {
        Ok(_) => Some(recovery::report(&context).await?),
        Err(_) => None,
    };

    let known = routing.as_ref().map_or(&[][..], |routing| &routing.nodes[..]);
    let backups = backups::query_all(&context, known).await;

    let mut problems = Vec::new();
    if let Ok(routing) = &routing {
        let workers = context.operator().await?.list_workers(ListWorkersRequest {}).await;
        problems =
            attention::problems(routing, &workers.map_err(|s| firefly_context::sentence(&s))?.into_inner());
    }
    if recovery.as_ref().is_some_and(|report| !report.unknown_targets.is_empty()) {
        problems.push("servers hold targets that the manager does not know: run `ff fs fsck`".into());
    }
    match nodes.as_ref().map(|nodes| nodes.iter().filter(|node| node.state != "ready").count()) {
        Ok(0) => {}
        Ok(count) => problems.push(format!("{} not ready: see `ff node ls`", plural(count, "compute node"))),
        Err(_) => problems.push("the scheduler does not respond: start it".into()),
    }

    let outdated = cluster.outdated();
    let metrics = |name: &String| firefly_endpoint::discovered_address(&cluster.metrics_of(name));
    if global.json {
        let value = serde_json::json!({
            "cluster_id": context.cluster.cluster_id,
            "processes": processes.iter().map(|(name, record)| serde_json::json!({
                "name": name,
                "running": record.is_some(),
                "pid": record.as_ref().map(|r| r.pid),
                "address": record.as_ref().map(|r| r.address.clone()),
                "restarts": cluster.restarts(name),
                "outdated": outdated.contains(name),
                "metrics": metrics(name),
            })).collect::<Vec<_>>(),
            "chains": health,
            "disks": routing.as_ref().ok().map(disks),
            "redundancy": routing.as_ref().ok().map(Redundancy::of),
            "problems": problems,
            "recovery": recovery.as_ref().map(recovery::to_json),
            "backups": backups,
            "network": network.as_ref().and_then(|n| n.as_ref().ok()),
            "agents": nodes.as_ref().ok().map(|nodes| nodes.iter().map(|n| serde_json::json!({
                "node_id": n.node_id, "host": n.host, "state": n.state,
            })).collect::<Vec<_>>()),
        });
        println!("{}", serde_json::to_string_pretty(&value)?);
    } else {
        let mut shown = table(&["role", "state", "pid", "address"]);
        for (name, record) in &processes {
            match record {
                Some(r) => shown.add_row([name.clone(), "up".into(), r.pid.to_string(), r.address.clone()]),
                None => shown.add_row([name.clone(), "DOWN".into(), String::new(), String::new()]),
            };
        }
        if !processes.is_empty() {
            println!("{shown}");
        }
        for (name, _) in &processes {
            let Restarts { count, reason, unix_seconds } = cluster.restarts(name);
            if count > 0 {
                let times = if count == 1 { "once".into() } else { format!("{count} times") };
                let ago = firefly_control::unix_seconds().saturating_sub(unix_seconds);
                println!("{name} was restarted {times}, most recently {ago} s ago: {reason}");
            }
        }
        if let [first, others @ ..] = outdated.as_slice() {
            let others =
                if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            println!(
                "{first}{others}: running a different binary than this `ff`; switch to this one with \
                 `ff up --restart`"
            );
        }
        match (&health, &routing) {
            (Some(h), Ok(routing)) => println!(
                "chains: {} healthy, {} degraded, {} down (replication {})",
                h.whole, h.degraded, h.down, routing.replication
            ),
            (_, Err(error)) => println!("chains: unknown: {error:#}"),
            _ => {}
        }
        routing.iter().for_each(|routing| println!("{}", attention::summary(routing)));
        recovery.iter().flat_map(recovery::describe).for_each(|line| println!("{line}"));
        match &network {
            Some(Ok(network)) => network.print(),
            Some(Err(error)) => println!("network: {error:#}"),
            None => {}
        }
        match &nodes {
            Ok(nodes) => {
                let ready = nodes.iter().filter(|n| n.state == "ready").count();
                println!("compute nodes: {ready} of {} ready", nodes.len());
            }
            Err(error) => println!("compute nodes: unknown: {error:#}"),
        }
        backups::print(&backups);
        if let Some(address) = roles.iter().find_map(metrics) {
            let folder = cluster.metrics();
            println!(
                "metrics: http://{address}/metrics; all endpoints are listed in {}/*.json",
                folder.display()
            );
        }
        problems.iter().for_each(|problem| println!("attention: {problem}"));
    }
    let broken = processes.iter().any(|(_, record)| record.is_none()) || health.is_none_or(|h| h.down > 0);
    if broken && processes.is_empty() {
        anyhow::bail!("the cluster is unhealthy: `ff fs target ls` shows which replicas are down");
    }
    if broken {
        anyhow::bail!(
            "the cluster is unhealthy: run `ff up` to start the stopped roles; logs are in {}",
            cluster.logs().display()
        );
    }
    if let Some(disk) = recovery.iter().flat_map(|report| &report.refused_disks).next() {
        anyhow::bail!("{}", disk.problem);
    }
    if let Some(fault) = routing.iter().flat_map(attention::faults).next() {
        anyhow::bail!("{fault}");
    }
    if let Some(problem) = problems.first().filter(|_| args.check) {
        anyhow::bail!("the cluster needs attention: {problem}");
    }
    if let Some(network) = network.transpose()?
        && let [first, others @ ..] = network.unreachable().as_slice()
    {
        anyhow::bail!(
            "cannot reach {}{} from this machine: {}",
            first.name,
            if others.is_empty() {
                String::new()
            } else {
                format!(" and {}", plural(others.len(), "other server"))
            },
            first.error.as_deref().unwrap_or_default()
        );
    }
    Ok(())
}
