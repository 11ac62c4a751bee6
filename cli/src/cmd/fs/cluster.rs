//! `ff fs chain`, `target` and `node ls`: the servers, what they hold, and orders about it.

use super::print;
use super::workers::{order, wait_for};
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, Usage, routing};
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{
    AdoptTarget, DrainTarget, LocalState, MoveCause, NodeRole, PublicState, ReplaceTarget, ResyncProgress,
    RoutingTable, TargetInfo,
};
use firefly_types::{ByteSize, NodeId};
use fs3_core::placement::{RecoveryTraffic, recovery_traffic};
use fs3_core::target::is_writable;
use serde_json::{Value, json};

/// `ff fs chain …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ChainCommand {
    /// List chains, and how evenly servers would share the rebuild traffic after a failure
    Ls,
    /// Show a chain and its targets
    Show {
        /// Chain ID, as shown by `ff fs chain ls`
        chain: String,
    },
    /// Restart chains that are down from their best surviving replica
    ///
    /// For chains whose last serving replica is lost for good. Unless the survivor provably has every
    /// acknowledged write, the command lists the files that may be affected and asks for confirmation.
    /// The other replicas are then resynced from the survivor, so writes that it lacks are lost.
    Promote {
        /// Chains to restart [default: all that are down and have a surviving replica]
        chains: Vec<String>,
        /// Promote this target instead of the best survivor of its chain
        #[arg(long, conflicts_with = "chains")]
        target: Option<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// `ff fs target …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum TargetCommand {
    /// List storage targets
    Ls,
    /// Move a target to another server
    ///
    /// The target keeps serving until its replacement is in sync.
    Drain {
        /// Target ID, as shown by `ff fs target ls`
        target: String,
        /// Wait for completion and show a progress bar
        #[arg(long)]
        wait: bool,
    },
    /// Replace a target with a new one on the same server
    ///
    /// Use this if the target's files are damaged, or after replacing its disk.
    Replace {
        /// Target ID, as shown by `ff fs target ls`
        target: String,
        /// Wait for completion and show a progress bar
        #[arg(long)]
        wait: bool,
    },
    /// Add a target that the manager does not know to its chain, which must be down
    ///
    /// For targets that were created after the backup from which the manager was restored. `ff status`
    /// lists them. Afterwards `ff fs chain promote` restarts the chain.
    Adopt {
        /// Target ID, as shown by `ff status`
        target: String,
    },
}

/// A number as tables show it (`t5`) or plain.
pub(super) fn number(text: &str, letter: char) -> Result<u32> {
    let digits = text.strip_prefix(letter).unwrap_or(text);
    digits
        .parse()
        .map_err(|_| Usage(format!("invalid ID {text:?}: expected a number such as 5 or {letter}5")).into())
}

pub(super) async fn table_of(global: &Global) -> Result<RoutingTable> {
    routing(&mut global.open()?.manager().await?).await
}

/// Runs `ff fs chain …`.
pub(super) async fn chain(command: ChainCommand, global: &Global) -> Result<()> {
    match command {
        ChainCommand::Ls => chains(&table_of(global).await?, None, global.json),
        ChainCommand::Show { chain } => {
            let chain = number(&chain, 'c')?;
            show_chain(&table_of(global).await?, chain, global.json)
        }
        ChainCommand::Promote { chains, target, yes } => {
            let chains = chains.iter().map(|chain| number(chain, 'c')).collect::<Result<Vec<_>>>()?;
            let target = target.map(|target| number(&target, 't')).transpose()?;
            super::recovery::promote(&chains, target, yes, global).await
        }
    }
}

/// Runs `ff fs target …`.
pub(super) async fn target(command: TargetCommand, global: &Global) -> Result<()> {
    let (target, wanted, wait) = match command {
        TargetCommand::Ls => return targets(&table_of(global).await?, global.json),
        TargetCommand::Adopt { target } => {
            let target_id = number(&target, 't')?;
            (target_id, Order::AdoptTarget(AdoptTarget { target_id }), false)
        }
        TargetCommand::Drain { target, wait } => {
            let target_id = number(&target, 't')?;
            (target_id, Order::DrainTarget(DrainTarget { target_id }), wait)
        }
        TargetCommand::Replace { target, wait } => {
            let target_id = number(&target, 't')?;
            (target_id, Order::ReplaceTarget(ReplaceTarget { target_id }), wait)
        }
    };
    order(wanted, wait, global).await?;
    if wait {
        wait_for("drain", global, |table| table.targets.iter().all(|t| t.target_id != target)).await?;
    }
    Ok(())
}

fn cause_name(cause: MoveCause) -> &'static str {
    match cause {
        MoveCause::Rebuild => "rebuild",
        MoveCause::Drain => "drain",
        MoveCause::Rebalance => "rebalance",
        MoveCause::Replace => "replace",
        MoveCause::Unspecified => "unknown",
    }
}

pub(super) fn state_name(state: PublicState) -> &'static str {
    match state {
        PublicState::Serving => "serving",
        PublicState::Syncing => "syncing",
        PublicState::Waiting => "waiting",
        PublicState::Lastsrv => "lastsrv",
        PublicState::Offline => "offline",
        PublicState::Unspecified => "unknown",
    }
}

fn local_name(state: LocalState) -> &'static str {
    match state {
        LocalState::UpToDate => "up-to-date",
        LocalState::Online => "online",
        LocalState::Offline => "offline",
        LocalState::Unspecified => "unknown",
    }
}

pub(crate) fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Storage => "storage",
        NodeRole::Meta => "meta",
        NodeRole::Unspecified => "unknown",
    }
}

fn chains(routing: &RoutingTable, only: Option<u32>, as_json: bool) -> Result<()> {
    let wanted = || routing.chains.iter().filter(move |c| only.is_none_or(|id| c.chain_id == id));
    let node_of =
        |target: u32| routing.targets.iter().find(|t| t.target_id == target).map_or(0, |t| t.node_id);
    let members = |chain: &firefly_proto::mgmtd::ChainInfo| -> Vec<(u32, u32, &'static str)> {
        chain
            .targets
            .iter()
            .zip(chain.states())
            .map(|(target, state)| (*target, node_of(*target), state_name(state)))
            .collect()
    };
    if as_json {
        let all: Vec<Value> = wanted()
            .map(|chain| {
                let targets: Vec<Value> = members(chain)
                    .into_iter()
                    .map(|(target, node, state)| json!({ "target": target, "node": node, "state": state }))
                    .collect();
                json!({
                    "chain": chain.chain_id, "version": chain.version, "targets": targets,
                    "preferred": chain.preferred,
                    "coding": chain.coding.map(|coding| json!({
                        "group": coding.group, "data_chunks": coding.data_chunks,
                        "parity_chunks": coding.parity_chunks, "refilling": coding.refilling,
                    })),
                    "moving": chain.moving.map(|m| json!({
                        "from": m.from, "to": m.to, "cause": cause_name(m.cause()),
                    })),
                })
            })
            .collect();
        return match only {
            Some(_) => print(all.first().unwrap_or(&Value::Null)),
            None => {
                let shares = traffic(routing);
                let recovery = json!({ "most_targets": shares.max, "mean_targets": shares.mean });
                print(&json!({ "chains": all, "recovery_per_survivor": recovery }))
            }
        };
    }
    let mut out = table(&["CHAIN", "VERSION", "HEALTH", "TARGETS, HEAD FIRST"]);
    for chain in wanted() {
        let members = members(chain);
        let serving = members.iter().filter(|m| m.2 == "serving").count();
        let is_resyncing = members.iter().any(|m| m.2 == "syncing");
        let health = match serving {
            0 => "down",
            _ if chain.coding.is_some_and(|coding| coding.refilling) => "rebuilding",
            n if n == members.len() && (chain.coding.is_some() || n >= routing.replication as usize) => {
                "healthy"
            }
            n if !is_writable(
                n,
                is_resyncing,
                routing.min_write_replicas as usize,
                routing.write_during_resync,
            ) =>
            {
                "read-only"
            }
            _ => "degraded",
        };
        let mut shown: Vec<String> =
            members.iter().map(|(t, n, state)| format!("t{t}@n{n} {state}")).collect();
        shown.extend(chain.coding.map(|coding| {
            format!("erasure-coded {}+{}, group {}", coding.data_chunks, coding.parity_chunks, coding.group)
        }));
        out.add_row([
            format!("c{}", chain.chain_id),
            chain.version.to_string(),
            health.to_owned(),
            shown.join(", "),
        ]);
    }
    println!("{out}");
    if only.is_none() {
        println!("rebuild traffic after losing one node: {}", traffic(routing));
    }
    Ok(())
}

/// How evenly survivors share the copying, as the chains lie now.
fn traffic(routing: &RoutingTable) -> RecoveryTraffic {
    let node_of =
        |target: &u32| routing.targets.iter().find(|t| t.target_id == *target).map(|t| NodeId(t.node_id));
    let chains: Vec<Vec<NodeId>> =
        routing.chains.iter().map(|c| c.targets.iter().filter_map(node_of).collect()).collect();
    recovery_traffic(&chains)
}

fn show_chain(routing: &RoutingTable, chain: u32, as_json: bool) -> Result<()> {
    let Some(info) = routing.chains.iter().find(|c| c.chain_id == chain) else {
        bail!("there is no chain c{chain}: `ff fs chain ls` lists them");
    };
    if as_json {
        return chains(routing, Some(chain), true);
    }
    chains(routing, Some(chain), false)?;
    let preferred: Vec<String> = info.preferred.iter().map(|t| format!("t{t}")).collect();
    println!("preferred order: {}", preferred.join(", "));
    if let Some(m) = &info.moving {
        println!("t{} is replacing t{} ({})", m.to, m.from, cause_name(m.cause()));
    }
    let members = |t: &&TargetInfo| t.chain_id == chain;
    target_table(routing.targets.iter().filter(members));
    Ok(())
}

fn targets(routing: &RoutingTable, as_json: bool) -> Result<()> {
    if as_json {
        let all: Vec<Value> = routing
            .targets
            .iter()
            .map(|t| {
                json!({
                    "target": t.target_id, "node": t.node_id, "chain": t.chain_id,
                    "state": state_name(t.state()), "local_state": local_name(t.local_state()),
                    "used_bytes": t.used_bytes, "capacity_bytes": t.capacity_bytes,
                    "reason": t.reason, "volatile": t.is_volatile, "retiring": t.retiring,
                    "resync": t.resync.map(|r| json!({
                        "chunks": r.chunks, "kept": r.kept, "kept_bytes": r.kept_bytes,
                        "copied": r.copied, "copied_bytes": r.copied_bytes, "removed": r.removed,
                    })),
                })
            })
            .collect();
        return print(&json!(all));
    }
    target_table(routing.targets.iter());
    Ok(())
}

fn target_table<'a>(targets: impl Iterator<Item = &'a TargetInfo>) {
    let mut out = table(&["TARGET", "NODE", "CHAIN", "STATE", "LOCAL STATE", "USED", "CAPACITY", "NOTE"]);
    for t in targets {
        let remark = match (t.reason.as_str(), t.retiring, t.is_volatile) {
            ("", true, _) => "retiring".to_owned(),
            ("", ..) if t.state() == PublicState::Syncing => filling(&t.resync.unwrap_or_default()),
            ("", false, true) => "volatile: lost on power failure".to_owned(),
            (reason, ..) => reason.to_owned(),
        };
        out.add_row([
            format!("t{}", t.target_id),
            format!("n{}", t.node_id),
            format!("c{}", t.chain_id),
            state_name(t.state()).to_owned(),
            local_name(t.local_state()).to_owned(),
            ByteSize(t.used_bytes).to_string(),
            ByteSize(t.capacity_bytes).to_string(),
            remark,
        ]);
    }
    println!("{out}");
}

/// How far the filling of a target is.
fn filling(r: &ResyncProgress) -> String {
    format!(
        "{} of {} differing chunks copied ({}); {} already in sync ({})",
        r.copied,
        r.chunks - r.kept.min(r.chunks),
        ByteSize(r.copied_bytes),
        r.kept,
        ByteSize(r.kept_bytes)
    )
}

pub(super) fn nodes(routing: &RoutingTable, as_json: bool) -> Result<()> {
    let held = |node: u32| routing.targets.iter().filter(|t| t.node_id == node).count();
    if as_json {
        let all: Vec<Value> = routing
            .nodes
            .iter()
            .map(|n| {
                json!({
                    "node": n.node_id, "role": role_name(n.role()), "address": n.address,
                    "alive": n.alive, "silent_ms": n.silent_ms, "draining": n.draining,
                    "targets": held(n.node_id), "incarnation": n.incarnation,
                })
            })
            .collect();
        return print(&json!(all));
    }
    let mut out = table(&["NODE", "ROLE", "ADDRESS", "STATE", "TARGETS", "LAST HEARTBEAT"]);
    for n in &routing.nodes {
        out.add_row([
            format!("n{}", n.node_id),
            role_name(n.role()).to_owned(),
            n.address.clone(),
            match (n.alive, n.draining) {
                (true, false) => "alive",
                (true, true) => "alive, draining",
                (false, false) => "dead",
                (false, true) => "dead, draining",
            }
            .to_owned(),
            held(n.node_id).to_string(),
            format!("{} ms ago", n.silent_ms),
        ]);
    }
    println!("{out}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_taken_as_tables_show_them() {
        assert_eq!((number("t5", 't').unwrap(), number("5", 't').unwrap()), (5, 5));
        for wrong in ["", "t", "n5", "5t", "-1"] {
            assert!(number(wrong, 't').unwrap_err().to_string().contains("t5"), "{wrong:?}");
        }
    }
}
