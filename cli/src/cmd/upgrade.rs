//! `ff upgrade`: the format version, which limits what servers store and send during a rolling upgrade.

use anyhow::Result;
use firefly_context::{Global, routing, sentence};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{AdministerRequest, FinishUpgrade, RoutingTable};
use fs3_core::format;
use serde_json::json;

/// Check and finalise a rolling upgrade
///
/// Until `ff upgrade finish`, the cluster can be rolled back to the previous release, one server at a time.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum UpgradeCommand {
    /// Show whether a rollback is possible, and which servers run the previous release
    Status,
    /// Finalise the upgrade and enable the new features. A rollback is impossible afterwards
    Finish,
}

/// Whether a rollback to the previous release is possible.
pub(crate) fn is_rollback_possible(table: &RoutingTable) -> bool {
    table.format_version < format::NEWEST
}

/// The names of the servers that run the previous release.
fn old_servers(table: &RoutingTable) -> Vec<String> {
    let is_old = |version| version > 0 && version < format::NEWEST;
    let nodes = table.nodes.iter().filter(|node| node.alive && is_old(node.format_version));
    nodes.map(|node| format!("n{}", node.node_id)).collect()
}

/// Only the manager records a format. Without one, the scheduler stores nothing that the previous release would misread.
fn report_without_manager(command: &UpgradeCommand, json: bool) {
    let message = "this cluster has no fs3 manager, so there is nothing to finalise; its scheduler keeps the formats of 0.3.0";
    match command {
        _ if !json => println!("{message}"),
        UpgradeCommand::Status => println!("{}", json!({ "may_go_back": true, "old_servers": [] })),
        UpgradeCommand::Finish => println!("{}", json!({ "message": message })),
    }
}

/// Runs `ff upgrade`.
pub async fn run(command: UpgradeCommand, global: &Global) -> Result<()> {
    let context = global.open()?;
    if !context.cluster.has_manager() && !context.cluster.cluster_id.is_empty() {
        report_without_manager(&command, global.json);
        return Ok(());
    }
    match command {
        UpgradeCommand::Status => {
            let table = routing(&mut context.manager().await?).await?;
            let (can_roll_back, old) = (is_rollback_possible(&table), old_servers(&table));
            if global.json {
                println!("{}", json!({ "may_go_back": can_roll_back, "old_servers": old }));
            } else if can_roll_back {
                println!(
                    "the upgrade is not finalised, so a rollback is possible; finalise it with \
                     `ff upgrade finish`"
                );
                if !old.is_empty() {
                    println!("still on the previous release: {}", old.join(", "));
                }
            } else {
                println!(
                    "finished: the cluster has the newest format, and releases that lack it cannot start"
                );
            }
        }
        UpgradeCommand::Finish => {
            let order = Some(Order::FinishUpgrade(FinishUpgrade {}));
            let reply = context.operator().await?.administer(AdministerRequest { order }).await;
            let message = reply.map_err(|status| sentence(&status))?.into_inner().message;
            if global.json {
                println!("{}", json!({ "message": message }));
            } else {
                println!("{message}");
                println!(
                    "existing mounts keep their old behaviour until they are replaced: \
                     `ff fs remount --no-handover`"
                );
            }
        }
    }
    Ok(())
}
