//! Orders to the manager, and the workers that carry them out: `ff fs rebalance`, `scrub`, `workers`.

use super::cluster::role_name;
use super::{damage, print};
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, Operator, routing, sentence};
use firefly_control::unix_seconds;
use firefly_doctor::status::backups::describe_age;
use firefly_proto::mgmtd::administer_request::Order;
use firefly_proto::mgmtd::{
    Counter, ListWorkersReply, ListWorkersRequest, PublicState, Rebalance, RoutingTable, Scrub,
    ScrubProgress, ServerReport, WorkerInfo, WorkerState,
};
use firefly_types::{Backoff, ByteSize};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// How often progress is asked for.
const POLL: Duration = Duration::from_millis(250);

/// `ff fs scrub …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ScrubCommand {
    /// Verify all data now at a fixed rate, or change that rate
    ///
    /// Each disk is scrubbed continuously without this command, and yields to users. This pass does not yield. It
    /// continues after restarts.
    Start {
        /// Read rate limit per disk, in bytes per second [default: 64MiB]
        #[arg(long, value_name = "SIZE")]
        rate: Option<ByteSize>,
        /// Wait for completion and show a progress bar. Exits with code 1 if a file cannot be repaired
        #[arg(long)]
        wait: bool,
    },
    /// Stop the pass that was started. The continuous scrub keeps running
    Stop,
    /// Show the progress and findings for each target
    Status,
}

/// Gives an order. Prints what the manager says to it, unless more is to be printed later.
pub(super) async fn order(order: Order, quiet: bool, global: &Global) -> Result<()> {
    let said = global.open()?.administer(order).await?;
    match (global.json, quiet) {
        (true, true) => Ok(()),
        (true, false) => print(&json!({ "message": said })),
        (false, _) => {
            println!("{said}");
            Ok(())
        }
    }
}

async fn all_workers(operator: &mut Operator) -> Result<ListWorkersReply> {
    Ok(operator.list_workers(ListWorkersRequest {}).await.map_err(|s| sentence(&s))?.into_inner())
}

/// The manager's, which carry out orders.
async fn workers(operator: &mut Operator) -> Result<Vec<WorkerInfo>> {
    Ok(all_workers(operator).await?.workers)
}

/// Waits until `done` holds of the routing table, showing the worker's progress meanwhile. A worker
/// that is blocked ends the waiting: nothing would happen before somebody does something.
pub(super) async fn wait_for(
    name: &str,
    global: &Global,
    done: impl Fn(&RoutingTable) -> bool,
) -> Result<()> {
    wait_for_worker(name, global, |table, _| done(table)).await
}

async fn wait_for_worker(
    name: &str,
    global: &Global,
    done: impl Fn(&RoutingTable, Option<&WorkerInfo>) -> bool,
) -> Result<()> {
    let context = global.open()?;
    let (mut manager, mut operator) = (context.manager().await?, context.operator().await?);
    let is_shown = !global.json && std::io::stderr().is_terminal();
    let bar = if is_shown { ProgressBar::new(0) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{prefix} {bar:32} {pos}/{len} {msg}") {
        bar.set_style(style);
    }
    bar.set_prefix(name.to_owned());
    // A worker looks every half second: what it says before that is about the time before the order.
    let (mut blocked, mut answered_at) = (0, Instant::now());
    loop {
        let poll = async { anyhow::Ok((workers(&mut operator).await?, routing(&mut manager).await?)) };
        let (all, table) = match poll.await {
            Ok(found) => found,
            // The work continues under the next leader.
            Err(_) if answered_at.elapsed() < Backoff::CLUSTER.total => {
                tokio::time::sleep(POLL).await;
                continue;
            }
            Err(error) => {
                return Err(error.context(format!("cannot follow the {name}; `ff fs workers` shows it")));
            }
        };
        answered_at = Instant::now();
        let worker = all.into_iter().find(|w| w.name == name);
        if done(&table, worker.as_ref()) {
            bar.finish_and_clear();
            return match worker.filter(|_| global.json) {
                Some(worker) => print(&worker_json(&worker)),
                None => Ok(()),
            };
        }
        if let Some(worker) = worker {
            bar.set_length(worker.total);
            bar.set_position(worker.done);
            bar.set_message(worker.detail.clone());
            blocked = if worker.state() == WorkerState::Blocked { blocked + 1 } else { 0 };
            if blocked > 20 {
                bar.finish_and_clear();
                bail!("{name} is blocked: {}", worker.detail);
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

fn state_name(state: WorkerState) -> &'static str {
    match state {
        WorkerState::Idle => "idle",
        WorkerState::Working => "working",
        WorkerState::Blocked => "blocked",
        WorkerState::Unspecified => "unknown",
    }
}

fn worker_json(w: &WorkerInfo) -> Value {
    json!({
        "worker": w.name, "state": state_name(w.state()), "done": w.done, "total": w.total,
        "detail": w.detail, "throttle": w.throttle,
    })
}

/// Runs `ff fs workers`.
pub(super) async fn list(counters: bool, global: &Global) -> Result<()> {
    let told = all_workers(&mut global.open()?.operator().await?).await?;
    let name = |server: &ServerReport| format!("{} n{}", role_name(server.role()), server.node_id);
    if counters {
        let counted =
            told.servers.iter().flat_map(|server| server.counters.iter().map(|c| (name(server), c)));
        if global.json {
            let counter = |(server, c): (String, &Counter)| json!({ "server": server, "counter": c.name, "value": c.value });
            return print(&counted.map(counter).collect());
        }
        let mut out = table(&["SERVER", "COUNTER", "VALUE"]);
        counted.for_each(|(server, c)| out.add_row([server, c.name.clone(), c.value.to_string()]));
        println!("{out}");
        return Ok(());
    }
    let own = told.workers.iter().map(|w| ("manager".to_owned(), w));
    let others = told.servers.iter().flat_map(|server| server.workers.iter().map(|w| (name(server), w)));
    let workers = own.chain(others);
    if global.json {
        let worker = |(server, w): (String, &WorkerInfo)| {
            let mut worker = worker_json(w);
            worker["server"] = server.into();
            worker
        };
        return print(&workers.map(worker).collect());
    }
    let mut out = table(&["SERVER", "WORKER", "STATE", "DONE", "DETAIL", "THROTTLE"]);
    for (server, w) in workers {
        let done = if w.total > 0 { format!("{} of {}", w.done, w.total) } else { String::new() };
        out.add_row([
            server,
            w.name.clone(),
            state_name(w.state()).to_owned(),
            done,
            w.detail.clone(),
            w.throttle.clone(),
        ]);
    }
    println!("{out}");
    Ok(())
}

/// Runs `ff fs rebalance`.
pub(super) async fn rebalance(stop: bool, wait: bool, global: &Global) -> Result<()> {
    order(Order::Rebalance(Rebalance { stop }), wait, global).await?;
    if !wait {
        return Ok(());
    }
    // What the order began shows as moves, or as a worker at work; both end.
    let is_over = |table: &RoutingTable, worker: Option<&WorkerInfo>| {
        table.chains.iter().all(|c| c.moving.is_none())
            && worker.is_some_and(|w| w.state() == WorkerState::Idle)
    };
    wait_for_worker("rebalance", global, is_over).await
}

/// Runs `ff fs scrub …`.
pub(super) async fn scrub(command: ScrubCommand, global: &Global) -> Result<()> {
    match command {
        ScrubCommand::Start { rate, wait } => {
            let wanted = Scrub { stop: false, rate_bytes: rate.map_or(0, |r| r.0) };
            order(Order::Scrub(wanted), wait, global).await?;
            if wait {
                let over = |table: &RoutingTable| table.scrub.is_some_and(|s| !s.active);
                let quiet = Global { json: false, ..global.clone() };
                wait_for("scrub", &quiet, over).await?;
                return scrub_status(true, global).await;
            }
            Ok(())
        }
        ScrubCommand::Stop => order(Order::Scrub(Scrub { stop: true, rate_bytes: 0 }), false, global).await,
        ScrubCommand::Status => scrub_status(false, global).await,
    }
}

/// `has_waited`: a pass has just ended, so its findings are named, and they decide the exit code.
async fn scrub_status(has_waited: bool, global: &Global) -> Result<()> {
    let damage = if has_waited { Some(damage::fetch(true, global).await?) } else { None };
    let table_now = routing(&mut global.open()?.manager().await?).await?;
    let order = table_now.scrub.unwrap_or_default();
    let serving = |t: &&firefly_proto::mgmtd::TargetInfo| t.state() == PublicState::Serving;
    let of_pass = |t: &firefly_proto::mgmtd::TargetInfo| match t.scrub.unwrap_or_default() {
        ScrubProgress { pass, chunks_bad, completed_unix_s, .. } if order.active && pass != order.pass => {
            ScrubProgress { chunks_bad, completed_unix_s, ..ScrubProgress::default() }
        }
        current => current,
    };
    let targets: Vec<_> = table_now.targets.iter().filter(serving).map(|t| (t, of_pass(t))).collect();
    let repaired: u64 = targets.iter().map(|(_, s)| s.blocks_repaired).sum();
    let bad: u64 = targets.iter().map(|(_, s)| s.chunks_bad).sum();
    if global.json {
        let all: Vec<Value> = targets
            .iter()
            .map(|(t, s)| {
                json!({
                    "target": t.target_id, "node": t.node_id, "done": s.done,
                    "chunks_checked": s.chunks_checked, "chunks_total": s.chunks_total,
                    "bytes_checked": s.bytes_checked, "blocks_repaired": s.blocks_repaired,
                    "chunks_bad": s.chunks_bad, "completed_unix_s": s.completed_unix_s,
                })
            })
            .collect();
        print(&json!({
            "pass": order.pass, "active": order.active, "rate_bytes": order.rate_bytes,
            "blocks_repaired": repaired, "chunks_bad": bad, "targets": all,
            "damage": damage.as_ref().map(firefly_doctor::status::damage::to_json),
        }))?;
    } else {
        let mut out =
            table(&["TARGET", "NODE", "DONE", "CHUNKS", "READ", "REPAIRED", "CORRUPT", "LAST PASS"]);
        for (t, s) in &targets {
            let age = (s.completed_unix_s > 0).then(|| unix_seconds().saturating_sub(s.completed_unix_s));
            out.add_row([
                format!("t{}", t.target_id),
                format!("n{}", t.node_id),
                if s.done { "yes" } else { "no" }.to_owned(),
                format!("{} of {}", s.chunks_checked, s.chunks_total),
                ByteSize(s.bytes_checked).to_string(),
                s.blocks_repaired.to_string(),
                s.chunks_bad.to_string(),
                describe_age(age),
            ]);
        }
        println!("{out}");
        let state = match (order.active, has_waited) {
            (true, _) => {
                format!("pass {} is running at {}/s per disk", order.pass, ByteSize(order.rate_bytes))
            }
            (false, true) => format!("pass {} has ended", order.pass),
            (false, false) => "the scrub runs continuously".to_owned(),
        };
        println!("{state}: {repaired} blocks repaired from replicas, {bad} chunks corrupt");
        damage.iter().for_each(damage::show);
    }
    damage.iter().try_for_each(damage::ensure_intact)
}
