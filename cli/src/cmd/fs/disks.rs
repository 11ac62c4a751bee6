//! `ff fs disk` and `ff fs replication`.

use super::cluster::{self, NodeCommand, storage_node, table_of};
use super::print;
use super::workers::{order, wait_for};
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::Global;
use firefly_control::disks::{Disk, disks};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{ChainInfo, PublicState, ResumeDisk, RoutingTable, SetReplication};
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
    /// Return a disk to service that was taken out for being slow
    Resume {
        /// Node ID, as shown by `ff fs disk ls`, or a host with one disk
        node: String,
    },
}

/// Runs `ff fs disk …`. Each disk is a storage node, so most commands are those of `ff fs node`.
pub(super) async fn run(command: DiskCommand, global: &Global) -> Result<()> {
    let command = match command {
        DiskCommand::Ls => return list(&disks(&table_of(global).await?), global.json),
        DiskCommand::Resume { node } => {
            return order(
                Order::ResumeDisk(ResumeDisk { node_id: storage_node(&node, global).await? }),
                false,
                global,
            )
            .await;
        }
        DiskCommand::Add { node } => NodeCommand::Add { node: Some(node), local: false },
        DiskCommand::Drain { node, cancel, wait } => NodeCommand::Drain { node, cancel, wait },
        DiskCommand::Remove { node } => NodeCommand::Remove { node },
    };
    cluster::node(command, global).await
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
