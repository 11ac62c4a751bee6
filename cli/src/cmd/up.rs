//! `ff up`: a cluster on this machine.

pub(super) mod recovery;

use anyhow::{Context as _, Result, bail};
use firefly_console::plural;
use firefly_context::process::SUPERVISOR;
use firefly_context::{Global, Origin, routing, sentence};
use firefly_control::ChainHealth;
use firefly_local::{LocalCluster, STOP_GRACE, Shape, SimulatedNode, await_agents};
use firefly_node::members;
use firefly_proto::scheduler::{ListJobsRequest, StopJobRequest};
use firefly_store::BackupPlace;
use scheduler_client::{is_final, web_ui};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// Start a local cluster on this machine
///
/// Each role runs as a background process and listens only on the loopback address. The first call creates
/// the cluster in the state directory. Later calls start the roles that are not running. A role that crashes
/// is restarted automatically; `ff status` shows how often and why.
#[derive(clap::Args, Clone, Debug)]
pub struct UpArgs {
    /// First port to use on 127.0.0.1; 0 picks free ports [default: 7400]
    #[arg(long, value_name = "PORT")]
    pub port_base: Option<u16>,
    /// Number of storage servers [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub storage_servers: Option<u32>,
    /// Replicas of each chunk, each on a different server [default: 2]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=8))]
    pub replication: Option<u32>,
    /// Number of agents; each acts as one compute node [default: 2]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub agents: Option<u32>,
    /// Simulate a node with this name and GPUs; repeat it for each node
    ///
    /// For example: big1,gpus=8,gpu-type=H100,gpu-memory=80GiB,group=train,label=ib
    #[arg(long = "node", value_name = "NAME[,KEY=VALUE]", conflicts_with_all = ["agents", "recover"])]
    pub nodes: Vec<SimulatedNode>,
    /// Members of each control plane role (manager, metadata server, scheduler) [default: 1]
    #[arg(long, value_name = "N", value_parser = ["1", "3", "5"])]
    pub control: Option<String>,
    /// Continuously back up the control plane to a directory or to s3://BUCKET/PREFIX
    ///
    /// S3 credentials come from the environment or ~/.aws. The backup lags by about a second at most. Restore
    /// it with `ff store restore`.
    #[arg(long, value_name = "LOCATION")]
    pub backup: Option<BackupPlace>,
    /// Start a copied state directory as a separate cluster, on other ports. Its unfinished jobs are stopped
    #[arg(long)]
    pub as_copy: bool,
    /// Do a rolling restart of the running roles, for example after upgrading `ff`. Jobs and mounts keep
    /// running
    #[arg(long)]
    pub restart: bool,
    /// Restart the roles with this `ff` binary, for example to roll back an upgrade
    #[arg(long, value_name = "FILE", requires = "restart")]
    pub binary: Option<PathBuf>,
    #[command(flatten)]
    pub recovery: firefly_recovery::RecoverArgs,
}

/// How long `ff up` waits for the data to be served, and for the agents to reach the scheduler.
const SERVING: Duration = Duration::from_secs(15);
/// Between two looks at how far that is.
const LOOK: Duration = Duration::from_millis(50);

/// Runs `ff up`.
pub async fn up(args: &UpArgs, global: &Global) -> Result<()> {
    let cluster = LocalCluster::at(&global.state_dir()?);
    if cluster.exists() {
        if cluster.roles()?.is_empty() {
            bail!(
                "{} describes a cluster whose servers run elsewhere (`ff serve`): choose another state \
                 directory with --state",
                cluster.state().display()
            );
        }
        recovery::check_repeat(&cluster, &args.recovery)?;
        take_home(&cluster, args, global.json).await?;
    } else {
        SimulatedNode::check_names(&args.nodes)?;
        let usual = Shape::default();
        let shape = Shape {
            port_base: args.port_base.unwrap_or(usual.port_base),
            storage_servers: args.storage_servers.unwrap_or(usual.storage_servers),
            replication: args.replication.unwrap_or(usual.replication),
            agents: match args.nodes.len() {
                0 => args.agents.unwrap_or(usual.agents),
                count => count.try_into()?,
            },
            control: args.control.as_deref().map_or(Ok(usual.control), str::parse)?,
        };
        match &args.recovery.recover {
            Some(file) => {
                recovery::create(&cluster, &shape, file, &args.recovery, args.backup.as_ref()).await?
            }
            None => {
                cluster.create(&shape)?;
                cluster.simulate(&args.nodes)?;
            }
        }
    }
    if let Some(place) = &args.backup {
        let place = match place {
            BackupPlace::Folder(folder) => BackupPlace::Folder(std::path::absolute(folder)?),
            bucket => bucket.clone(),
        };
        cluster.set_backup_location(&place)?;
        // Whoever brings roles back gives them the keys of its own environment: this one is newer.
        cluster.end_role(SUPERVISOR, STOP_GRACE)?;
    }
    firefly_local::end_closed_scheduler(&cluster)?;
    if args.restart {
        restart(&cluster, args.binary.as_deref(), global.json).await?;
        if args.binary.is_some() {
            // What watches over them is of this release, and would start them with it.
            return Ok(());
        }
    } else if args.backup.is_some() && !global.json && cluster.running("manager").is_some() {
        println!("  the backup starts after the roles restart: ff up --restart");
    }
    let started = start(&cluster, global.json);
    cluster.start_supervisor(&std::env::current_exe()?)?;
    started?;
    await_serving(&cluster).await?;
    for name in await_agents(&cluster).await {
        eprintln!("ff: {name} has not connected to the scheduler; see {}", cluster.log_path(&name).display());
    }
    if !global.json {
        println!("\nlogs: {}", cluster.logs().display());
        if let Some(address) = web_ui::address(&cluster.context()?).await {
            println!("web UI: {address} (log in with `ff dashboard`)");
        }
        match args.recovery.recover {
            Some(_) => println!("next: ff fs mount DIR, where it was before; ff backup recover"),
            None => println!("next: ff status; ff fs mount DIR; ff run -n 2 -- hostname; ff down"),
        }
    }
    Ok(())
}

/// Waits until the roles that have just started serve the data.
pub(super) async fn await_serving(cluster: &LocalCluster) -> Result<()> {
    members::complete(&cluster.context()?).await?;
    await_data(cluster, |health| health.down == 0).await;
    Ok(())
}

/// Sees to it that a folder that was moved or copied harms nobody when it is started.
async fn take_home(cluster: &LocalCluster, args: &UpArgs, json: bool) -> Result<()> {
    let here = cluster.state().display();
    let origin = cluster.origin()?;
    let new_ports = args.as_copy && matches!(origin, Origin::Copied(_));
    let idle = [
        ("--port-base", args.port_base.is_some() && !new_ports),
        ("--storage-servers", args.storage_servers.is_some()),
        ("--replication", args.replication.is_some()),
        ("--agents", args.agents.is_some()),
        ("--node", !args.nodes.is_empty()),
        ("--control", args.control.is_some()),
    ];
    let idle: Vec<_> = idle.into_iter().filter(|(_, given)| *given).map(|(name, _)| name).collect();
    if !idle.is_empty() {
        eprintln!(
            "ff: ignoring {}: the cluster in {here} already exists and keeps its layout",
            idle.join(", ")
        );
    }
    match origin {
        Origin::Here => cluster.record_location(),
        Origin::Moved(from) => {
            if !json {
                println!("  moved here from {}", from.display());
            }
            cluster.record_location()
        }
        Origin::Copied(from) if args.as_copy => {
            // The usual ports are the original's.
            cluster.separate_from_original(args.port_base.unwrap_or(0))?;
            let ff = std::env::current_exe().context("cannot locate the ff executable")?;
            cluster.start_those(&ff, |name| name == "scheduler", |_| ())?;
            // Before there are nodes that could run them.
            let stopped = order_stop(cluster, "this cluster is a copy").await?;
            if !json {
                println!("  started as a separate cluster; the original in {} is unchanged", from.display());
                if stopped > 0 {
                    println!("  stopped {} in this copy", plural(stopped, "unfinished job"));
                }
            }
            Ok(())
        }
        Origin::Copied(from) => bail!(
            "{here} is a copy of {}, which still exists: run `ff up --as-copy` to start it as a separate \
             cluster. To replace the original instead, move the original away and move this copy to its \
             path",
            from.display()
        ),
    }
}

/// A server answers a moment before the manager lets its data be served; who asks then sees chains that are down. A
/// manager that has started anew also names the addresses that it knew, until the servers have come.
async fn await_data(cluster: &LocalCluster, is_enough: impl Fn(&ChainHealth) -> bool) -> bool {
    let servers: Vec<String> = cluster
        .roles()
        .unwrap_or_default()
        .iter()
        .filter_map(|name| cluster.configuration(name).ok())
        // Of several meta servers the manager knows those that have answered.
        .flat_map(|config| {
            let meta = config.meta.filter(|section| section.member.is_none());
            [meta.map(|section| section.listen), config.storage.map(|section| section.listen)]
        })
        .flatten()
        .map(|address| address.to_string())
        .collect();
    let whole = async {
        loop {
            if let Ok(context) = cluster.context()
                && let Ok(mut manager) = context.manager().await
                && let Ok(table) = routing(&mut manager).await
                && is_enough(&ChainHealth::of(&table))
                && servers.iter().all(|address| table.nodes.iter().any(|node| node.address == *address))
            {
                return;
            }
            tokio::time::sleep(LOOK).await;
        }
    };
    // What is still down then is for `ff status` to tell.
    tokio::time::timeout(SERVING, whole).await.is_ok()
}

/// Starts what runs anew. No server is stopped while another one's copies are incomplete.
async fn restart(cluster: &LocalCluster, binary: Option<&Path>, json: bool) -> Result<()> {
    let ff = match binary {
        Some(file) => file.canonicalize().with_context(|| format!("cannot find {}", file.display()))?,
        None => std::env::current_exe().context("cannot locate the ff executable")?,
    };
    // It would start them with the program that it is.
    cluster.end_role(SUPERVISOR, STOP_GRACE)?;
    let mut decides_at = Instant::now();
    for name in cluster.roles()? {
        if cluster.running(&name).is_none() {
            continue;
        }
        if name.starts_with("storage") {
            // Until then nobody would take the server's place.
            tokio::time::sleep_until(decides_at).await;
        }
        if name.starts_with("storage") && !await_data(cluster, ChainHealth::is_whole).await {
            bail!("cannot restart {name}: other replicas of its data are not serving; see `ff status`");
        }
        cluster.end_role(&name, STOP_GRACE)?;
        cluster.start_role(&ff, &name)?;
        if let Some(manager) = cluster.configuration(&name)?.manager {
            decides_at = Instant::now() + manager.settings.timing.settle();
        }
        if !json {
            println!("  {name:<12} restarted");
        }
    }
    Ok(())
}

/// Starts what does not run, with a line per role.
pub fn start(cluster: &LocalCluster, json: bool) -> Result<()> {
    let ff = std::env::current_exe().context("cannot locate the ff executable")?;
    let mut records = Vec::new();
    cluster.start(&ff, |record| {
        if !json {
            println!("  {:<12} up   pid {:<8} {}", record.name, record.pid, record.address);
        }
        records.push(record.clone());
    })?;
    if json {
        println!("{}", serde_json::to_string_pretty(&records)?);
    }
    Ok(())
}

/// Asks for the end of every job that has not ended; returns how many there are.
async fn order_stop(cluster: &LocalCluster, reason: &str) -> Result<usize> {
    let mut scheduler = cluster.context()?.scheduler().await?;
    let request = ListJobsRequest { brief: true, ..Default::default() };
    let live = firefly_context::list_jobs(&mut scheduler, request, |job| !is_final(job))
        .await
        .map_err(|s| sentence(&s))?;
    for job in &live {
        let request = StopJobRequest { job: job.job_id.to_string(), reason: reason.to_owned() };
        scheduler.stop_job(request).await.map_err(|s| sentence(&s))?;
    }
    Ok(live.len())
}
