//! `ff node validate`: looks whether nodes are well, by jobs that give way to others.

mod machine;

use anyhow::{Context as _, Result};
use firefly_console::table::table;
use firefly_context::{Context, Global, Usage, sentence};
use firefly_proto::scheduler::{
    CordonNodeRequest, GetJobRequest, Job, JobSpec, JobState, ListNodesRequest, LogsRequest, Node,
    StopJobRequest,
};
use firefly_types::{JobId, NodeId};
use machine::{Amounts, Outcome, State};
use scheduler_client::{is_final, plain, submit};
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// A look at a node that takes longer has found something that does not answer.
const LIMIT: Duration = Duration::from_secs(900);
/// Jobs are looked at this often.
const LOOK: Duration = Duration::from_millis(200);
/// Whoever waits for longer is told for what.
const PATIENCE: Duration = Duration::from_secs(3);
/// Exit code that says that the program has given way.
const GAVE_WAY: u8 = 85;

/// Which nodes, and how much of them.
#[derive(clap::Args, Clone, Debug)]
pub struct ValidateArgs {
    /// Nodes to test [default: all connected nodes]
    nodes: Vec<NodeId>,
    /// Test only this machine. Needs no cluster, and cordons nothing
    #[arg(long, conflicts_with = "nodes")]
    here: bool,
    #[command(flatten)]
    amounts: Amounts,
}

/// What was found on one node.
struct Found {
    node: NodeId,
    parts: Vec<Outcome>,
    /// Why there is nothing, or not all.
    missing: String,
}

impl Found {
    fn has(&self, state: State) -> bool {
        self.parts.iter().any(|part| part.state == state)
    }

    /// What failed, for whoever wonders why the node gets no work.
    fn evidence(&self) -> String {
        let failed = self.parts.iter().filter(|part| part.state == State::Failed);
        failed.map(|part| format!("{}: {}", part.part, part.said)).collect::<Vec<_>>().join("; ")
    }
}

/// Runs `ff node validate`.
pub async fn run(args: ValidateArgs, global: &Global) -> Result<ExitCode> {
    if args.here {
        return here(&args.amounts, global.json);
    }
    let context = global.open()?;
    let nodes = choose(&context, &args.nodes).await?;
    let mut jobs = Vec::new();
    for node in &nodes {
        let name = [NodeId(node.node_id).to_string()];
        jobs.push(submit(&context, job(look_there(&args.amounts)?, &name, &node.group)?).await?);
    }
    let ended = await_all(&context, &jobs).await?;
    let mut found = Vec::new();
    for (node, job) in nodes.iter().zip(&ended) {
        found.push(read(&context, NodeId(node.node_id), job).await?);
    }
    compare(&mut found);
    for one in &found {
        conclude(&context, one).await?;
    }
    let together = together(&context, &nodes, &found).await?;
    show(&found, &together, global.json)?;
    let is_well = found.iter().all(|one| one.missing.is_empty() && !one.has(State::Failed))
        && together.iter().all(|(_, outcome)| outcome.state != State::Failed);
    Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn here(amounts: &Amounts, json: bool) -> Result<ExitCode> {
    // Between its parts it can give way.
    let asked = std::env::var_os("FIREFLY_CONTROL").map(|dir| std::path::Path::new(&dir).join("suspend"));
    let Some(parts) = machine::look(amounts, || asked.as_ref().is_some_and(|flag| flag.exists())) else {
        return Ok(ExitCode::from(GAVE_WAY));
    };
    if json {
        println!("{}", serde_json::to_string(&parts)?);
    } else {
        let mut shown = table(&["test", "state", "result"]);
        for part in &parts {
            shown.add_row([part.part.as_str(), part.state.word(), part.said.as_str()]);
        }
        println!("{shown}");
    }
    let is_well = parts.iter().all(|part| part.state != State::Failed);
    Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn choose(context: &Context, wanted: &[NodeId]) -> Result<Vec<Node>> {
    let reply = context.scheduler().await?.list_nodes(ListNodesRequest {}).await;
    let mut nodes = reply.map_err(|s| sentence(&s))?.into_inner().nodes;
    if let Some(missing) = wanted.iter().find(|id| !nodes.iter().any(|node| node.node_id == id.0)) {
        return Err(Usage(format!("no node {missing}: `ff node ls` lists the nodes")).into());
    }
    nodes.retain(|node| match wanted {
        [] => node.state != "lost",
        _ => wanted.contains(&NodeId(node.node_id)),
    });
    Ok(nodes)
}

/// This very command, for one machine.
fn look_there(amounts: &Amounts) -> Result<Vec<String>> {
    let dir = amounts.dir.to_str().context("the --dir path is not valid UTF-8")?;
    let (memory, disk) = (amounts.memory.to_string(), amounts.disk.to_string());
    let words = ["--json", "node", "validate", "--here", "--memory", &memory, "--disk", &disk, "--dir", dir];
    program(&words)
}

fn program(arguments: &[&str]) -> Result<Vec<String>> {
    let program = std::env::current_exe().context("cannot locate the ff executable")?;
    let program = program.to_str().context("the path of the ff executable is not valid UTF-8")?;
    Ok([program].iter().chain(arguments).map(|word| (*word).to_owned()).collect())
}

/// A job that has these nodes for itself for a while, and gives way to all others.
fn job(command: Vec<String>, nodes: &[String], group: &str) -> Result<JobSpec> {
    Ok(JobSpec {
        name: "validate".into(),
        nodes: u32::try_from(nodes.len())?,
        only_nodes: nodes.to_vec(),
        group: group.into(),
        priority: 0,
        exclusive: true,
        suspendable: true,
        validates: true,
        time_limit_ms: u64::try_from(LIMIT.as_millis())?,
        ..plain(command, Some("/".into()))?
    })
}

/// Waits until all jobs have ended. Ctrl-C ends them.
async fn await_all(context: &Context, jobs: &[JobId]) -> Result<Vec<Job>> {
    let mut scheduler = context.scheduler().await?;
    let (begun, mut told) = (Instant::now(), BTreeSet::new());
    loop {
        let mut all = Vec::new();
        for id in jobs {
            let job =
                scheduler.get_job(GetJobRequest { job: id.to_string() }).await.map_err(|s| sentence(&s))?;
            all.push(job.into_inner());
        }
        if all.iter().all(is_final) {
            return Ok(all);
        }
        for job in all.iter().filter(|job| begun.elapsed() > PATIENCE && !job.waits_for.is_empty()) {
            if told.insert(job.job_id) {
                let nodes = job.spec.as_ref().map(|spec| spec.only_nodes.join(", ")).unwrap_or_default();
                eprintln!("ff: {} is waiting for {nodes}: {}", job.label, job.waits_for);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            _ = tokio::signal::ctrl_c() => {
                for id in jobs {
                    let request = StopJobRequest { job: id.to_string(), reason: "validation was interrupted".into() };
                    let _ = scheduler.stop_job(request).await;
                }
                anyhow::bail!("validation was interrupted; its incomplete results were discarded");
            }
        }
    }
}

/// The line of JSON that a job has written.
async fn result<T: serde::de::DeserializeOwned>(context: &Context, job: &Job) -> Result<Option<T>> {
    let request = LogsRequest { job: JobId(job.job_id).to_string(), ..LogsRequest::default() };
    let mut lines = context.scheduler().await?.logs(request).await.map_err(|s| sentence(&s))?.into_inner();
    let mut text = Vec::new();
    while let Some(line) = lines.message().await.map_err(|s| sentence(&s))? {
        if line.epoch == job.epoch && !line.is_system && !line.is_stderr {
            text.extend(line.line);
        }
    }
    Ok(serde_json::from_slice(&text).ok())
}

async fn read(context: &Context, node: NodeId, job: &Job) -> Result<Found> {
    let parts: Option<Vec<Outcome>> = result(context, job).await?;
    let missing = if parts.is_some() { String::new() } else { format!("no result: {}", job.reason) };
    Ok(Found { node, parts: parts.unwrap_or_default(), missing })
}

/// Marks what is less than half as fast as on most of the nodes.
fn compare(found: &mut [Found]) {
    let mut speeds: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for part in found.iter().flat_map(|one| &one.parts).filter(|part| part.speed > 0.0) {
        speeds.entry(part.part.clone()).or_default().push(part.speed);
    }
    for speeds in speeds.values_mut() {
        speeds.sort_by(f64::total_cmp);
    }
    for part in found.iter_mut().flat_map(|one| &mut one.parts).filter(|part| part.state == State::Passed) {
        // Of two nodes nobody knows which is as it should be.
        let Some(speeds) = speeds.get(&part.part).filter(|speeds| speeds.len() > 2) else { continue };
        if part.speed < speeds[speeds.len() / 2] / 2.0 {
            part.state = State::Slow;
            part.said += ", less than half as fast as most nodes";
        }
    }
}

/// What failed keeps work away from the node, and what passed lets it come.
async fn conclude(context: &Context, found: &Found) -> Result<()> {
    let has_failed = found.has(State::Failed);
    if !found.missing.is_empty() {
        return Ok(());
    }
    let reason = if has_failed { found.evidence() } else { "validated".into() };
    let request = CordonNodeRequest {
        node_id: found.node.0,
        cordon: has_failed,
        reason,
        drain: false,
        validated: true,
    };
    let node = context.scheduler().await?.cordon_node(request).await.map_err(|s| sentence(&s))?.into_inner();
    match (has_failed, node.state == "cordoned") {
        (false, true) => eprintln!("ff: {} passed but stays cordoned: {}", found.node, node.reason),
        (true, false) => eprintln!(
            "ff: {0} failed but was not cordoned, because too many nodes are already cordoned \
             automatically; run `ff node cordon {0}`",
            found.node
        ),
        _ => {}
    }
    Ok(())
}

/// Has the nodes of each group that are well reduce something together. A failure is nobody's in particular.
async fn together(context: &Context, nodes: &[Node], found: &[Found]) -> Result<Vec<(Vec<String>, Outcome)>> {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let is_well = |one: &&Found| one.missing.is_empty() && !one.has(State::Failed);
    for one in found.iter().filter(is_well) {
        let group =
            nodes.iter().find(|node| node.node_id == one.node.0).map_or("", |node| node.group.as_str());
        groups.entry(group).or_default().push(one.node.to_string());
    }
    let mut outcomes = Vec::new();
    for (group, names) in groups.into_iter().filter(|(_, names)| names.len() > 1) {
        let command =
            program(&["--json", "reduce", "perf", "all_reduce", "-b", "4M", "-e", "4M", "-n", "10"])?;
        let id = submit(context, job(command, &names, group)?).await?;
        let ended = await_all(context, &[id]).await?;
        for job in &ended {
            let told: Option<serde_json::Value> = result(context, job).await?;
            let speed = told.and_then(|told| told["results"][0]["average_bus_bandwidth_gb_per_s"].as_f64());
            let (state, said) = match speed.filter(|_| job.state() == JobState::Succeeded) {
                Some(speed) => (State::Passed, format!("{speed:.2} GB/s")),
                None => (State::Failed, job.reason.clone()),
            };
            let outcome =
                Outcome { part: "collective".into(), state, said, speed: speed.unwrap_or(0.0) * 1e9 };
            outcomes.push((names.clone(), outcome));
        }
    }
    Ok(outcomes)
}

fn show(found: &[Found], together: &[(Vec<String>, Outcome)], json: bool) -> Result<()> {
    let mut rows: Vec<(Vec<String>, Outcome)> = Vec::new();
    for one in found {
        let name = vec![one.node.to_string()];
        rows.extend(one.parts.iter().map(|part| (name.clone(), part.clone())));
        if !one.missing.is_empty() {
            rows.push((
                name,
                Outcome { part: "job".into(), state: State::Failed, said: one.missing.clone(), speed: 0.0 },
            ));
        }
    }
    rows.extend_from_slice(together);
    if json {
        let rows: Vec<_> = rows.iter().map(|(nodes, outcome)| {
            serde_json::json!({
                "nodes": nodes, "part": outcome.part, "state": outcome.state, "said": outcome.said, "speed": outcome.speed,
            })
        }).collect();
        println!("{}", serde_json::to_string_pretty(&rows)?);
        return Ok(());
    }
    let mut shown = table(&["nodes", "test", "state", "result"]);
    for (nodes, outcome) in rows {
        shown.add_row([nodes.join(" "), outcome.part, outcome.state.word().into(), outcome.said]);
    }
    println!("{shown}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(node: u32, speed: f64) -> Found {
        let part = Outcome { part: "cpu".into(), state: State::Passed, said: "10".into(), speed };
        Found { node: NodeId(node), parts: vec![part], missing: String::new() }
    }

    #[test]
    fn a_node_is_slow_beside_several_others() {
        let mut all = [found(1, 100.0), found(2, 90.0), found(3, 40.0)];
        compare(&mut all);
        assert_eq!(all.each_ref().map(|one| one.parts[0].state), [State::Passed, State::Passed, State::Slow]);
        let mut two = [found(1, 100.0), found(2, 1.0)];
        compare(&mut two);
        assert!(!two[1].has(State::Slow));
        all[0].parts[0].state = State::Failed;
        assert_eq!(all[0].evidence(), "cpu: 10");
    }
}
