//! `ff upgrade`: what this cluster's members may store and say while servers of two releases work together.

use anyhow::Result;
use firefly_context::{Global, routing, sentence};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{AdministerRequest, FinishUpgrade, RoutingTable};
use fs3_core::format;
use serde_json::json;

/// A new release of `ff`: until `finish` the release before can take over again, one server after the other
#[derive(clap::Subcommand, Clone, Debug)]
pub enum UpgradeCommand {
    /// Show whether the way back is open, and which servers run the release before
    Status,
    /// Use what the release before does not know. There is no way back from then on
    Finish,
}

/// Whether the release before can take over again.
pub(crate) fn may_go_back(table: &RoutingTable) -> bool {
    table.format_version < format::NEWEST
}

/// Servers that run the release before, for people.
fn old_servers(table: &RoutingTable) -> Vec<String> {
    // A manager of that release does not tell what others know.
    let manager = (table.format_version == 0).then(|| "the manager".to_owned());
    let is_old = |version| version > 0 && version < format::NEWEST;
    let nodes = table.nodes.iter().filter(|node| node.alive && is_old(node.format_version));
    manager.into_iter().chain(nodes.map(|node| format!("n{}", node.node_id))).collect()
}

/// Runs `ff upgrade`.
pub async fn run(command: UpgradeCommand, global: &Global) -> Result<()> {
    let context = global.open()?;
    match command {
        UpgradeCommand::Status => {
            let table = routing(&mut context.manager().await?).await?;
            let (is_open, old) = (may_go_back(&table), old_servers(&table));
            if global.json {
                println!("{}", json!({ "may_go_back": is_open, "old_servers": old }));
            } else if is_open {
                println!("the release before can take over again; `ff upgrade finish` ends that");
                if !old.is_empty() {
                    println!("it still runs: {}", old.join(", "));
                }
            } else {
                println!("finished: the release before does not open this cluster any more");
            }
        }
        UpgradeCommand::Finish => {
            let order = Some(Order::FinishUpgrade(FinishUpgrade {}));
            let answer = context.operator().await?.administer(AdministerRequest { order }).await;
            let message = answer.map_err(|status| sentence(&status))?.into_inner().message;
            if global.json {
                println!("{}", json!({ "message": message }));
            } else {
                println!("{message}");
                println!("mounts that were made before go on as they are until they are mounted anew");
            }
        }
    }
    Ok(())
}
