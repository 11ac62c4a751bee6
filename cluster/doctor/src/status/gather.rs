//! The requests to the servers. All have timeouts, and independent ones run at the same time.

use super::facts::{Facts, Group, ManagerFacts, Part, Reach};
use super::{backups, network};
use anyhow::{Context as _, Result};
use firefly_context::{Context, routing, sentence};
use firefly_control::Link;
use firefly_proto::cluster::registry_client::RegistryClient;
use firefly_proto::cluster::{ListRequest, MachineState};
use firefly_proto::meta::DamageReply;
use firefly_proto::methods::meta::DAMAGE;
use firefly_proto::mgmtd::{GetRecoveryRequest, ListWorkersRequest, NodeRole, RecoveryReport};
use firefly_proto::scheduler::{ListNodesRequest, Node};
use futures::future::join_all;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The longest wait for a role, which includes an election.
const ROLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The registry waits up to 3 s for the scheduler.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a connection to a server that seems to be down.
const REACH_TIMEOUT: Duration = Duration::from_millis(1500);

/// Collects the facts. `groups` asks the control plane's members.
pub async fn gather(context: &Context, groups: impl Future<Output = Vec<Group>>) -> Facts {
    let cluster = &context.cluster;
    let mut facts = Facts::configured(cluster);
    let of_manager = async {
        let (link, manager) = ask(cluster.has_manager(), context.manager_link(), manager_facts).await;
        let servers =
            manager.up().filter(|_| facts.has_file_system).map(|manager| &manager.routing.nodes[..]);
        let network = async {
            let Some(servers) = servers else { return Part::Absent };
            network::look(context, servers)
                .await
                .map_or_else(|error| Part::Down(format!("{error:#}")), Part::Up)
        };
        let servers = servers.unwrap_or_default();
        let down = servers.iter().filter(|server| !server.alive && server.role() == NodeRole::Storage);
        let down = down.map(|server| &server.address);
        let (network, own, meta, damage, registry, reach) = tokio::join!(
            network,
            backups::query_role("manager", link.as_ref()),
            backups::query_meta(context, servers),
            backups::call_meta(context, servers, DAMAGE),
            registry(link.as_ref()),
            reach(down.chain(facts.manager_addresses.iter().filter(|_| link.is_none())))
        );
        let addresses = present_addresses(&facts.manager_addresses, link.as_ref()).await;
        let (meta, files) = meta.unzip();
        let files = match files {
            Some(files) => files.map_or(Part::Absent, Part::Up),
            None if facts.has_file_system => Part::Down("the metadata server does not respond".into()),
            None => Part::Absent,
        };
        let damage = damage.and_then(|head| DamageReply::decode(head).ok());
        (manager, addresses, network, ([own, meta], files, damage), reach, registry)
    };
    let of_scheduler = async {
        let (link, nodes) = ask(cluster.has_scheduler(), context.scheduler_link(), compute_nodes).await;
        let down = facts.scheduler_addresses.iter().filter(|_| link.is_none());
        let (backup, reach) = tokio::join!(backups::query_role("scheduler", link.as_ref()), reach(down));
        (nodes, present_addresses(&facts.scheduler_addresses, link.as_ref()).await, backup, reach)
    };
    let (of_manager, of_scheduler, groups) = tokio::join!(of_manager, of_scheduler, groups);
    let (backups, backup, reach, registry);
    (facts.scheduler, facts.scheduler_addresses, backup, reach) = of_scheduler;
    (
        facts.manager,
        facts.manager_addresses,
        facts.network,
        (backups, facts.file_backup, facts.damage),
        facts.reach,
        registry,
    ) = of_manager;
    facts.is_registry_unknown = cluster.has_manager() && registry.is_none();
    facts.registry = registry.unwrap_or_default();
    for (role, backup) in backups.into_iter().chain([backup]).flatten() {
        match backup {
            Some(backup) => facts.backups.push(backup),
            None => facts.roles_without_backup.push(role),
        }
    }
    facts.reach.extend(reach);
    Facts { groups, ..facts }
}

/// The `configured` addresses, or the new address of a single server whose machine has moved.
async fn present_addresses(configured: &[String], link: Option<&Link>) -> Vec<String> {
    let known = link.map(Link::addresses).filter(|known| configured.len() == 1 && known.len() > 1);
    let reached = reach(known.iter().flatten()).await;
    let open = reached.into_iter().find(|(_, reach)| *reach == Reach::Open);
    open.map_or_else(|| configured.to_vec(), |(address, _)| vec![address])
}

/// Connects to a role and sends `request`. The link is returned only with a reply.
async fn ask<T, F: Future<Output = Result<T>>>(
    is_present: bool,
    link: impl Future<Output = Result<Link>>,
    request: impl FnOnce(Link) -> F,
) -> (Option<Link>, Part<T>) {
    if !is_present {
        return (None, Part::Absent);
    }
    let attempt = async {
        let link = link.await?;
        anyhow::Ok((request(link.clone()).await?, link))
    };
    match timeout(ROLE_TIMEOUT, attempt).await.ok().context("timed out").and_then(|result| result) {
        Ok((reply, link)) => (Some(link), Part::Up(reply)),
        // The outer messages refer to `ff status`.
        Err(error) => (None, Part::Down(error.root_cause().to_string())),
    }
}

async fn manager_facts(link: Link) -> Result<ManagerFacts> {
    let routing = routing(&mut link.manager()).await?;
    let workers = link.operator().list_workers(ListWorkersRequest {}).await.map_err(|s| sentence(&s))?;
    Ok(ManagerFacts { routing, workers: workers.into_inner(), recovery: recovery(&link).await? })
}

/// The problems of disks and chains that need an operator.
pub async fn recovery(manager: &Link) -> Result<RecoveryReport> {
    Ok(manager.operator().get_recovery(GetRecoveryRequest {}).await.map_err(|s| sentence(&s))?.into_inner())
}

async fn compute_nodes(link: Link) -> Result<Vec<Node>> {
    Ok(link.scheduler().list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes)
}

/// The machines' names by address. Empty for a cluster that was not made with `ff cluster`, and `None` without a reply.
async fn registry(manager: Option<&Link>) -> Option<BTreeMap<String, String>> {
    let mut client = RegistryClient::new(manager?.authenticated());
    let machines =
        timeout(REGISTRY_TIMEOUT, client.list(ListRequest {})).await.ok()?.ok()?.into_inner().machines;
    let present = machines.into_iter().filter(|machine| machine.state() != MachineState::Replaced);
    Some(present.map(|machine| (machine.address, machine.name)).collect())
}

async fn reach(addresses: impl Iterator<Item = &String>) -> BTreeMap<String, Reach> {
    let addresses: BTreeSet<String> = addresses.filter(|address| !address.is_empty()).cloned().collect();
    let attempt = async |address: String| {
        let reach = match timeout(REACH_TIMEOUT, TcpStream::connect(&address)).await {
            Ok(Ok(_)) => Reach::Open,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Reach::Refused,
            _ => Reach::Silent,
        };
        (address, reach)
    };
    join_all(addresses.into_iter().map(attempt)).await.into_iter().collect()
}
