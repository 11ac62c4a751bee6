//! `ff fs disk`, `ff fs node` and `ff fs replication`. Each disk is a storage node.

use super::cluster::{nodes, number, table_of};
use super::print;
use super::workers::{order, wait_for};
use anyhow::{Context as _, Result};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_control::disks::{Disk, disks};
use firefly_local::LocalCluster;
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{
    AcceptDisk, AddNode, ChainInfo, DrainNode, PublicState, RemoveNode, ResumeDisk, RoutingTable,
    SetReplication,
};
use firefly_types::ByteSize;
use serde_json::json;

/// `ff fs disk …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum DiskCommand {
    /// List disks with their hosts, racks, space and state
    Ls,
    /// Add a disk to the cluster
    ///
    /// First list it under `disks` in its server's configuration; the server needs no restart. Then `ff fs rebalance`
    /// moves data to it.
    Add {
        /// Node ID of the disk, as in the configuration
        node: String,
    },
    #[command(flatten)]
    Removal(RemovalCommand),
    /// Return a disk to service that was taken out for being slow
    Resume {
        /// Node ID, as shown by `ff fs disk ls`, or a host with one disk
        node: String,
    },
}

/// `ff fs node …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// List storage and metadata servers
    Ls,
    /// Add a storage server
    ///
    /// The server holds no data until `ff fs rebalance` moves targets to it. The [storage] section of its
    /// configuration must have the same node ID.
    Add {
        /// Node ID [default: the next free ID]
        node: Option<String>,
        /// Also create the server in the state directory and start it on this machine
        #[arg(long)]
        local: bool,
    },
    #[command(flatten)]
    Removal(RemovalCommand),
    /// Accept the data directory that a storage server offers in place of its recorded disk
    ///
    /// Its targets are resynced from the other replicas before they serve. An empty disk at the old mount
    /// point is accepted without this command.
    AcceptDisk {
        /// Node ID, as shown by `ff fs node ls`, or a host with one disk
        node: String,
    },
}

/// The steps that take a disk out of the cluster.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum RemovalCommand {
    /// Move all data off a disk, and place no new data on it
    Drain {
        /// Node ID, as shown by `ff fs disk ls`, or a host with one disk
        node: String,
        /// Cancel the drain
        #[arg(long)]
        cancel: bool,
        /// Wait for completion and show a progress bar
        #[arg(long, conflicts_with = "cancel")]
        wait: bool,
    },
    /// Remove a drained disk from the cluster
    Remove {
        /// Node ID, as shown by `ff fs disk ls`, or a host with one disk
        node: String,
    },
}

/// Runs `ff fs disk …`.
pub(super) async fn run(command: DiskCommand, global: &Global) -> Result<()> {
    match command {
        DiskCommand::Ls => list(&disks(&table_of(global).await?), global.json),
        DiskCommand::Add { node } => add(Some(node), false, global).await,
        DiskCommand::Removal(command) => remove(command, global).await,
        DiskCommand::Resume { node } => {
            let node_id = resolve(&node, global).await?;
            order(Order::ResumeDisk(ResumeDisk { node_id }), false, global).await
        }
    }
}

/// Runs `ff fs node …`.
pub(super) async fn node(command: NodeCommand, global: &Global) -> Result<()> {
    match command {
        NodeCommand::Ls => nodes(&table_of(global).await?, global.json),
        NodeCommand::Add { node, local } => add(node, local, global).await,
        NodeCommand::Removal(command) => remove(command, global).await,
        NodeCommand::AcceptDisk { node } => {
            let node_id = resolve(&node, global).await?;
            order(Order::AcceptDisk(AcceptDisk { node_id }), false, global).await
        }
    }
}

/// The node ID of a disk that is named by its ID or its host.
async fn resolve(name: &str, global: &Global) -> Result<u32> {
    let disks = disks(&table_of(global).await?);
    let hosts: Vec<_> = disks.iter().map(|disk| (disk.node, disk.host.as_str())).collect();
    Ok(crate::cmd::node_names::resolve_among(name, &hosts, "ff fs disk ls")?.0)
}

async fn add(node: Option<String>, is_local: bool, global: &Global) -> Result<()> {
    let node_id = match node {
        Some(text) => number(&text, 'n')?,
        None => table_of(global).await?.nodes.iter().map(|node| node.node_id).max().unwrap_or(0) + 1,
    };
    order(Order::AddNode(AddNode { node_id }), is_local, global).await?;
    if !is_local {
        return Ok(());
    }
    let cluster = LocalCluster::at(&global.state_dir()?);
    let ff = std::env::current_exe().context("cannot locate the ff executable")?;
    let name = cluster.add_storage(node_id)?;
    let record = cluster.start_role(&ff, &name)?;
    super::say(global, &json!(record), || {
        format!("{name} is listening on {} (pid {})", record.address, record.pid)
    })
}

async fn remove(command: RemovalCommand, global: &Global) -> Result<()> {
    let (RemovalCommand::Drain { node, .. } | RemovalCommand::Remove { node }) = &command;
    let node_id = resolve(node, global).await?;
    match command {
        RemovalCommand::Drain { cancel, wait, .. } => {
            order(Order::DrainNode(DrainNode { node_id, cancel }), wait, global).await?;
            if wait {
                wait_for("drain", global, |table| table.targets.iter().all(|t| t.node_id != node_id)).await?;
            }
        }
        RemovalCommand::Remove { .. } => {
            order(Order::RemoveNode(RemoveNode { node_id }), false, global).await?;
            // `ff up` would otherwise start its server again.
            if let Some(name) = LocalCluster::at(&global.state_dir()?).remove_storage(node_id)?
                && !global.json
            {
                println!("stopped {name} on this machine; `ff up` will not restart it");
            }
        }
    }
    Ok(())
}

fn list(disks: &[Disk], as_json: bool) -> Result<()> {
    if as_json {
        return print(&serde_json::to_value(disks)?);
    }
    let mut out =
        table(&["NODE", "HOST", "RACK", "PATH", "STATE", "TARGETS", "USED", "FREE", "USE%", "NOTE"]);
    for disk in disks {
        let names: Vec<&str> = [&disk.zone, &disk.rack]
            .into_iter()
            .filter(|name| !name.is_empty())
            .map(String::as_str)
            .collect();
        let note = if disk.reason.is_empty() && disk.low_on_space {
            "low on space: new files avoid it"
        } else {
            &disk.reason
        };
        out.add_row([
            format!("n{}", disk.node),
            disk.host.clone(),
            names.join("/"),
            disk.path.clone(),
            disk.state.to_owned(),
            disk.targets.to_string(),
            ByteSize(disk.used_bytes).to_string(),
            disk.free_bytes.map(|free| ByteSize(free).to_string()).unwrap_or_default(),
            disk.fill().map(|fill| format!("{:.0}%", fill * 100.0)).unwrap_or_default(),
            note.to_owned(),
        ]);
    }
    println!("{out}");
    Ok(())
}

/// Runs `ff fs replication`.
pub(super) async fn replication(factor: Option<u32>, wait: bool, global: &Global) -> Result<()> {
    let Some(replication) = factor else {
        let RoutingTable { replication, min_write_replicas, .. } = table_of(global).await?;
        let value = json!({ "replication": replication, "min_write_replicas": min_write_replicas });
        return super::say(global, &value, || {
            format!("replication {replication}; writes need {min_write_replicas}")
        });
    };
    order(Order::SetReplication(SetReplication { replication }), wait, global).await?;
    let is_done = |chain: &ChainInfo| {
        chain.coding.is_some()
            || chain.states().eq(std::iter::repeat_n(PublicState::Serving, replication as usize))
    };
    if wait { wait_for("replicate", global, |table| table.chains.iter().all(is_done)).await } else { Ok(()) }
}
