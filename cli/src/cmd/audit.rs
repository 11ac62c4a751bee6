//! `ff audit`: the scheduler's audit log.

use super::node_names::resolve;
use crate::date::moment;
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::{Global, sentence};
use firefly_proto::scheduler::{Act, AuditRequest, ListNodesRequest};

/// Show the audit log of actions on jobs and nodes
///
/// Lists who did what, when and from where, newest first. For a token, the user is the token's owner. For the
/// cluster secret, it is the name that the client reported.
#[derive(clap::Args, Clone, Debug)]
pub struct AuditArgs {
    /// Only show actions on this job or node (`j3`, `n2`), or by this user
    #[arg(default_value = "", hide_default_value = true, value_name = "JOB|NODE|USER")]
    about: String,
    /// Maximum number of entries
    #[arg(short = 'n', long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

/// Runs `ff audit`.
pub async fn run(args: &AuditArgs, global: &Global) -> Result<()> {
    let context = global.open()?;
    let mut scheduler = context.scheduler().await?;
    let request = |about| AuditRequest { about, before: 0, most: args.limit };
    let mut acts =
        scheduler.audit(request(args.about.clone())).await.map_err(|s| sentence(&s))?.into_inner().acts;
    // A user takes precedence over a host of the same name.
    if acts.is_empty() && !args.about.is_empty() && args.about.parse::<u64>().is_err() {
        let nodes =
            scheduler.list_nodes(ListNodesRequest {}).await.map_err(|s| sentence(&s))?.into_inner().nodes;
        if let Ok(node) = resolve(&args.about, &nodes) {
            acts =
                scheduler.audit(request(node.to_string())).await.map_err(|s| sentence(&s))?.into_inner().acts;
        }
    }
    if global.json {
        println!("{}", serde_json::to_string_pretty(&acts.iter().map(to_json).collect::<Vec<_>>())?);
        return Ok(());
    }
    if acts.is_empty() {
        println!("no {}audit entries", if args.about.is_empty() { "" } else { "matching " });
        return Ok(());
    }
    let mut shown =
        table(&["time (UTC)", "user", "credential", "from", "action", "object", "owner", "detail"]);
    for act in &acts {
        shown.add_row([
            moment(act.unix_ms),
            act.user.clone(),
            match act.token {
                0 => "cluster secret".into(),
                u32::MAX => "job token".into(),
                id if id == u32::MAX - 1 => "node key".into(),
                id if id == u32::MAX - 2 => "Unix account".into(),
                id => format!("token {id}"),
            },
            act.from.clone(),
            act.did.clone(),
            act.to.clone(),
            act.owner.clone(),
            act.detail.clone(),
        ]);
    }
    println!("{shown}");
    Ok(())
}

fn to_json(act: &Act) -> serde_json::Value {
    serde_json::json!({
        "number": act.number,
        "unix_ms": act.unix_ms,
        "user": act.user,
        "token": act.token,
        "from": act.from,
        "did": act.did,
        "to": act.to,
        "owner": act.owner,
        "detail": act.detail,
    })
}
