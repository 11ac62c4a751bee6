//! `ff upgrade`: the cluster format. Only a manager of 0.5.0 can report an older one than this release's.

use anyhow::Result;
use firefly_context::{Global, routing, sentence};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{AdministerRequest, FinishUpgrade};
use fs3_core::format::is_outdated;
use serde_json::json;

/// Check and finalise a rolling upgrade
///
/// An upgrade that changes the cluster format must be finalised. The upgrade from 0.5.0 does not change it.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum UpgradeCommand {
    /// Show whether the cluster has the newest format, and which servers cannot read it
    Status,
    /// Raise the cluster to the newest format. Releases that cannot read it no longer start
    Finish,
}

/// Runs `ff upgrade`.
pub async fn run(command: UpgradeCommand, global: &Global) -> Result<()> {
    let context = global.open()?;
    let has_format = context.cluster.has_manager() || context.cluster.cluster_id.is_empty();
    let no_format = "this cluster has no fs3 manager, so there is nothing to finalise";
    let (message, value) = match command {
        UpgradeCommand::Status if has_format => {
            let table = routing(&mut context.manager().await?).await?;
            let old = table.nodes.iter().filter(|node| node.alive && is_outdated(node.format_version));
            let old: Vec<_> = old.map(|node| format!("n{}", node.node_id)).collect();
            let is_pending = is_outdated(table.format_version);
            let message = match (is_pending, old.is_empty()) {
                (false, _) => {
                    "finished: the cluster has the newest format, so there is nothing to finalise".into()
                }
                (true, true) => "the last upgrade is not finalised: run `ff upgrade finish`".into(),
                (true, false) => format!(
                    "the last upgrade is not finalised: upgrade {}, and then run `ff upgrade finish`",
                    old.join(", ")
                ),
            };
            (message, json!({ "may_go_back": is_pending, "old_servers": old }))
        }
        UpgradeCommand::Status => (no_format.into(), json!({ "may_go_back": true, "old_servers": [] })),
        UpgradeCommand::Finish if has_format => {
            let order = Some(Order::FinishUpgrade(FinishUpgrade {}));
            let reply = context.operator().await?.administer(AdministerRequest { order }).await;
            let message = reply.map_err(|status| sentence(&status))?.into_inner().message;
            (message.clone(), json!({ "message": message }))
        }
        UpgradeCommand::Finish => (no_format.into(), json!({ "message": no_format })),
    };
    println!("{}", if global.json { value.to_string() } else { message });
    Ok(())
}
