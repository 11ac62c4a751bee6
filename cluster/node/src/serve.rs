//! `ff serve`: runs the roles that a configuration names, on one node of a cluster of any size.

use crate::config::NodeConfig;
use crate::control_role::RoleTask;
use crate::health;
use crate::lost_metadata::MetadataCheck;
use crate::manager_check::ManagerCheck;
use crate::roles::Node;
use crate::stop::Stop;
use crate::{address, identity, restart};
use anyhow::{Context as _, Result, bail};
use firefly_context::etcd;
use firefly_context::process::raise_descriptor_limit;
use firefly_endpoint::Endpoint;
use firefly_net::{Fabric, Identity};
use firefly_types::machine::MachineIdentity;
use firefly_types::{ClusterId, ClusterSecret};
use futures::stream::{FuturesUnordered, StreamExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long a restart waits for the roles to stop. They may be waiting for peers that the old address cannot reach, and
/// every role recovers from a crash.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);

/// Run the roles of one node, as a configuration file describes them
///
/// The file has one section per role: [manager], [meta], [storage], [scheduler] and [agent]. [net] holds the network
/// settings. `deploy/examples` has sample files, and docs/configuration.md describes every key.
///
/// SIGTERM and SIGINT shut the node down cleanly. FIREFLY_LOG sets the log level (default: info).
#[derive(clap::Args, Clone, Debug)]
pub struct ServeArgs {
    /// The node's configuration (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Create this file when all roles are ready. Also writes metrics/NAME.json next to it, for Prometheus service
    /// discovery
    #[arg(long, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
}

impl ServeArgs {
    /// Whether the node is a storage server that has its machine to itself. [`run`] reports an invalid configuration.
    pub fn is_dedicated_storage(&self) -> bool {
        NodeConfig::load(&self.config).is_ok_and(|config| {
            config.storage.is_some_and(|storage| storage.is_dedicated(config.agent.is_some()))
        })
    }
}

/// Runs `ff serve`.
pub async fn run(args: &ServeArgs) -> Result<()> {
    let written = NodeConfig::load(&args.config)?;
    restart::reap_inherited_children();
    raise_descriptor_limit();
    firefly_context::process::protect_from_oom_killer();
    firefly_context::process::release_freed_memory();
    if written.scheduler.is_some() {
        firefly_context::process::limit_heap_slack();
    }
    let stages = Stop::on_signal(written.clone(), args.ready_file.clone())?;
    let (stop, signalled) = (&stages.roles, &stages.requested);
    firefly_control::set_address_cache(written.state_dir().to_owned());
    let accepted = identity::accepted(&written);
    let Some(addresses) = stop.run_until_cancelled(address::at_start(&written)).await else { return Ok(()) };
    let addresses = addresses?;
    let config = for_this_machine(written.clone(), &addresses)?;
    let is_networked = address::is_networked(&config);
    let roles = run_roles(config, args, &stages);
    tokio::pin!(roles);
    let cause = tokio::select! {
        ended = &mut roles => return ended,
        () = address::changed(&written, &addresses), if is_networked => "this machine's address has changed",
        () = accepted, if is_networked => "an operator has accepted this machine",
    };
    tracing::warn!("restarting, because {cause}");
    stop.cancel();
    let _ = tokio::time::timeout(RESTART_TIMEOUT, roles).await;
    if signalled.is_cancelled() {
        return Ok(());
    }
    Err(restart::execute_again()).context("cannot restart")
}

/// The configuration with this machine's present addresses, and without the roles that belong to another machine.
fn for_this_machine(mut config: NodeConfig, addresses: &address::Addresses) -> Result<NodeConfig> {
    addresses.apply(&mut config);
    addresses.keep_storage_host(&mut config);
    let refusal = identity::remove_copied_roles(&mut config, &MachineIdentity::local(), addresses);
    for (former, present) in addresses.moves() {
        eprintln!("ff: this machine no longer has the address {former}, and uses {present} instead");
    }
    match refusal {
        Some(refusal) if config.data_dirs().next().is_none() => bail!("{refusal}"),
        Some(refusal) => eprintln!("ff: {refusal}"),
        None => {}
    }
    Ok(config)
}

/// Starts the roles, and returns when they have ended.
async fn run_roles(config: NodeConfig, args: &ServeArgs, stop: &Arc<Stop>) -> Result<()> {
    let signalled = &stop.requested;
    let metrics = args.ready_file.as_deref().map(firefly_context::metrics_beside);
    let endpoint = Endpoint::open(&config.metrics, metrics).await?;
    let endings = start(config, &std::path::absolute(&args.config)?, stop).await?;
    endpoint.mark_started();
    if let Some(path) = args.ready_file.as_ref().filter(|_| !signalled.is_cancelled()) {
        std::fs::write(path, "").with_context(|| format!("cannot write {}", path.display()))?;
    }
    let mut roles: FuturesUnordered<_> = endings.into_iter().collect();
    while let Some(outcome) = roles.next().await {
        outcome?;
        // A role that ends unasked takes the process down, so that whoever watches it sees it.
        if !signalled.is_cancelled() {
            bail!("a role exited unexpectedly; see the log above");
        }
    }
    endpoint.close();
    tracing::info!("stopped");
    Ok(())
}

/// Starts every role of `config`, which is the content of `file`; returns once each serves.
async fn start(config: NodeConfig, file: &Path, stages: &Arc<Stop>) -> Result<Vec<RoleTask>> {
    let stop = &stages.roles;
    let cluster: ClusterId = config.cluster_id.parse().context("cluster_id is not 32 hexadecimal digits")?;
    let secret = ClusterSecret::load(&config.secret_file)?;
    if let Some(grant) = secret.grant() {
        let file = config.secret_file.display();
        if config.manager.is_some()
            || config.meta.is_some()
            || config.storage.is_some()
            || config.scheduler.is_some()
        {
            bail!(
                "{file} holds an access key, but servers need the cluster secret; only an agent can use a key"
            );
        }
        if let Some(agent) =
            config.agent.as_ref().filter(|agent| grant.node != Some(firefly_types::NodeId(agent.node_id)))
        {
            let id = agent.node_id;
            bail!(
                "the key in {file} is not for node {id}: create one with `ff fs key create NAME --node {id}`"
            );
        }
    }
    if let Some(warning) = firefly_context::open_to_all(&config.secret_file) {
        tracing::warn!("{warning}");
    }
    let site = etcd::open(config.etcd.as_ref(), &config.cluster_id, config.upstream_addresses())?;
    let backups = config.all_backups();
    Fabric::install(config.net.clone()).map_err(anyhow::Error::msg)?;
    let cluster_dir = std::path::absolute(config.secret_file.with_file_name("."))?;
    // Before the roles, whose start may wait for the fault that `ff doctor` is to find.
    let identity = Identity { cluster, secret: secret.clone(), name: "ff doctor".to_owned() };
    health::serve(&config, file, identity, stages.clone().accept_orders(), stop);
    tokio::spawn(crate::description::follow_members(cluster_dir.clone(), secret.clone()));
    crate::unix_auth::start(&cluster_dir, secret.clone()).context("cannot start Unix authentication")?;
    let health = health::for_users(config.clone(), cluster_dir.clone(), secret.clone());
    let has_one_role = config.data_dirs().count() == 1;
    let node = Node {
        health,
        cluster,
        secret,
        cluster_dir,
        shared_dir: config.shared_dir,
        site,
        backups,
        stop: stop.clone(),
    };
    let mut endings: Vec<RoleTask> = Vec::new();
    if let Some(section) = config.manager {
        endings.push(node.manager(section).await?);
    }
    let managers = [
        config.meta.as_ref().map(|section| &section.manager),
        config.storage.as_ref().map(|section| &section.manager),
        config.scheduler.as_ref().and_then(|section| section.manager.as_ref()),
    ];
    if let Some(addresses) = managers.into_iter().flatten().next().cloned() {
        let check = ManagerCheck { addresses, cluster, secret: node.secret.clone() };
        match stop.run_until_cancelled(check.before_start()).await.transpose()? {
            Some(true) => {}
            Some(false) => endings.push(Box::pin(check.after_start(stop.clone()))),
            None => return Ok(endings),
        }
    }
    if let Some(section) = config.meta {
        let (managers, config_file) = (section.manager.clone(), file.to_owned());
        let check = MetadataCheck { managers, config_file, is_only_role: has_one_role };
        endings.push(node.meta(section, config.storage.is_some() || config.agent.is_some(), check).await?);
    }
    if let Some(section) = config.storage {
        endings.push(node.storage(section, file, config.agent.is_some()).await?);
    }
    if let Some(section) = config.scheduler {
        endings.push(node.scheduler(section, file).await?);
    }
    if let Some(section) = config.agent {
        endings.push(node.agent(section, stages.agent.clone()).await?);
    }
    if endings.is_empty() {
        bail!("the configuration names no role: add a section such as [storage]");
    }
    Ok(endings)
}
