//! `ff node validate`: hardware tests on compute nodes, run as preemptible jobs.

mod machine;

use anyhow::{Context as _, Result};
use firefly_console::table::table;
use firefly_context::{Context, Global, Usage, sentence};
use firefly_proto::scheduler::{
    CordonNodeRequest, GetJobRequest, Job, JobSpec, JobState, ListNodesRequest, LogsRequest, Node,
    StopJobRequest,
};
use firefly_types::{JobId, NodeId};
use machine::{Outcome, State, TestOptions};
use scheduler_client::{is_final, plain, submit};
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time limit of a test job. A test that takes longer has hung.
const TEST_TIME_LIMIT: Duration = Duration::from_secs(900);
/// Poll interval for the test jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before the command prints why a job is waiting.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// Exit code of a job that has suspended itself on request.
const EXIT_SUSPENDED: u8 = 85;

/// Arguments of `ff node validate`.
#[derive(clap::Args, Clone, Debug)]
pub struct ValidateArgs {
    /// IDs or host names of the nodes to test [default: all connected nodes]
    nodes: Vec<String>,
    /// Test only this machine. Needs no cluster, and cordons nothing
    // `ff node validate` of 0.5.0 submits jobs with `--here`, and would cordon an upgraded node that refused it.
    #[arg(long, alias = "here", conflicts_with = "nodes")]
    local: bool,
    #[command(flatten)]
    options: TestOptions,
}

/// The results of one node.
struct NodeReport {
    node: NodeId,
    parts: Vec<Outcome>,
    /// The reason if the results are missing or incomplete, else empty.
    missing: String,
}

impl NodeReport {
    fn has(&self, state: State) -> bool {
        self.parts.iter().any(|part| part.state == state)
    }

    /// The failures as text, for the cordon reason.
    fn evidence(&self) -> String {
        let failed = self.parts.iter().filter(|part| part.state == State::Failed);
        failed.map(|part| format!("{}: {}", part.part, part.detail)).collect::<Vec<_>>().join("; ")
    }
}

/// Runs `ff node validate`.
pub async fn run(args: ValidateArgs, global: &Global) -> Result<ExitCode> {
    if args.local {
        return run_locally(&args.options, global.json);
    }
    let context = global.open()?;
    let nodes = choose(&context, &args.nodes).await?;
    let mut jobs = Vec::new();
    for node in &nodes {
        let name = [NodeId(node.node_id).to_string()];
        jobs.push(submit(&context, job(node_command(&args.options)?, &name, &node.group)?).await?);
    }
    let ended = await_all(&context, &jobs).await?;
    let mut reports = Vec::new();
    for (node, job) in nodes.iter().zip(&ended) {
        reports.push(read(&context, NodeId(node.node_id), job).await?);
    }
    mark_slow(&mut reports);
    for report in &reports {
        update_cordon(&context, report).await?;
    }
    let collectives = test_collectives(&context, &nodes, &reports).await?;
    show(&reports, &collectives, global.json)?;
    let is_healthy = reports.iter().all(|report| report.missing.is_empty() && !report.has(State::Failed))
        && collectives.iter().all(|(_, outcome)| outcome.state != State::Failed);
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_locally(options: &TestOptions, json: bool) -> Result<ExitCode> {
    // The job can be preempted between tests.
    let suspend_flag =
        std::env::var_os("FIREFLY_CONTROL").map(|dir| std::path::Path::new(&dir).join("suspend"));
    let Some(parts) = machine::run_tests(options, || suspend_flag.as_ref().is_some_and(|flag| flag.exists()))
    else {
        return Ok(ExitCode::from(EXIT_SUSPENDED));
    };
    if json {
        println!("{}", serde_json::to_string(&parts)?);
    } else {
        let mut shown = table(&["test", "state", "result"]);
        for part in &parts {
            shown.add_row([part.part.as_str(), part.state.label(), part.detail.as_str()]);
        }
        println!("{shown}");
    }
    let is_healthy = parts.iter().all(|part| part.state != State::Failed);
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(crate) async fn choose(context: &Context, names: &[String]) -> Result<Vec<Node>> {
    let reply = context.scheduler().await?.list_nodes(ListNodesRequest {}).await;
    let mut nodes = reply.map_err(|s| sentence(&s))?.into_inner().nodes;
    let requested = &super::node_names::resolve_all(names, &nodes)?[..];
    if let Some(missing) = requested.iter().find(|id| !nodes.iter().any(|node| node.node_id == id.0)) {
        return Err(Usage(format!("no node {missing}: `ff node ls` lists the nodes")).into());
    }
    nodes.retain(|node| match requested {
        [] => node.state != "lost",
        _ => requested.contains(&NodeId(node.node_id)),
    });
    Ok(nodes)
}

/// The command that tests one node.
fn node_command(options: &TestOptions) -> Result<Vec<String>> {
    let dir = options.dir.to_str().context("the --dir path is not valid UTF-8")?;
    let (memory, disk) = (options.memory.to_string(), options.disk.to_string());
    let words = ["--json", "node", "validate", "--local", "--memory", &memory, "--disk", &disk, "--dir", dir];
    let mut command = program(&words)?;
    command.extend(options.gpus.map(|count| format!("--gpus={count}")));
    Ok(command)
}

pub(crate) fn program(arguments: &[&str]) -> Result<Vec<String>> {
    let program = std::env::current_exe().context("cannot locate the ff executable")?;
    let program = program.to_str().context("the path of the ff executable is not valid UTF-8")?;
    Ok([program].iter().chain(arguments).map(|word| (*word).to_owned()).collect())
}

/// An exclusive job on `nodes`, of low priority and preemptible.
pub(crate) fn job(command: Vec<String>, nodes: &[String], group: &str) -> Result<JobSpec> {
    Ok(JobSpec {
        name: "validate".into(),
        nodes: u32::try_from(nodes.len())?,
        only_nodes: nodes.to_vec(),
        group: group.into(),
        priority: 0,
        exclusive: true,
        suspendable: true,
        validates: true,
        time_limit_ms: u64::try_from(TEST_TIME_LIMIT.as_millis())?,
        ..plain(command, Some("/".into()))?
    })
}

/// Waits until all jobs have ended. Ctrl-C stops them.
async fn await_all(context: &Context, jobs: &[JobId]) -> Result<Vec<Job>> {
    let mut scheduler = context.scheduler().await?;
    let (started, mut reported) = (Instant::now(), BTreeSet::new());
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
        for job in all.iter().filter(|job| started.elapsed() > WAIT_NOTICE_DELAY && !job.waits_for.is_empty())
        {
            if reported.insert(job.job_id) {
                let nodes = job.spec.as_ref().map(|spec| spec.only_nodes.join(", ")).unwrap_or_default();
                eprintln!("ff: {} is waiting for {nodes}: {}", job.label, job.waits_for);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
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

/// Parses a job's standard output as JSON.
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

async fn read(context: &Context, node: NodeId, job: &Job) -> Result<NodeReport> {
    let parts: Option<Vec<Outcome>> = result(context, job).await?;
    let missing = if parts.is_some() { String::new() } else { format!("no result: {}", job.reason) };
    Ok(NodeReport { node, parts: parts.unwrap_or_default(), missing })
}

/// Marks results that are less than half as fast as the median.
fn mark_slow(reports: &mut [NodeReport]) {
    let mut speeds: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for part in reports.iter().flat_map(|report| &report.parts).filter(|part| part.speed > 0.0) {
        speeds.entry(part.part.clone()).or_default().push(part.speed);
    }
    for speeds in speeds.values_mut() {
        speeds.sort_by(f64::total_cmp);
    }
    for part in
        reports.iter_mut().flat_map(|report| &mut report.parts).filter(|part| part.state == State::Passed)
    {
        // Two nodes give no meaningful median.
        let Some(speeds) = speeds.get(&part.part).filter(|speeds| speeds.len() > 2) else { continue };
        if part.speed < speeds[speeds.len() / 2] / 2.0 {
            part.state = State::Slow;
            part.detail += ", less than half as fast as most nodes";
        }
    }
}

/// Cordons a node that failed, and uncordons one that passed.
async fn update_cordon(context: &Context, report: &NodeReport) -> Result<()> {
    let has_failed = report.has(State::Failed);
    if !report.missing.is_empty() {
        return Ok(());
    }
    let reason = if has_failed { report.evidence() } else { "validated".into() };
    let request = CordonNodeRequest {
        node_id: report.node.0,
        cordon: has_failed,
        reason,
        drain: false,
        validated: true,
    };
    let node = context.scheduler().await?.cordon_node(request).await.map_err(|s| sentence(&s))?.into_inner();
    match (has_failed, node.state == "cordoned") {
        (false, true) => eprintln!(
            "ff: {} passed but stays cordoned: {}",
            report.node,
            firefly_types::text::visible(&node.reason)
        ),
        (true, false) => eprintln!(
            "ff: {0} failed but was not cordoned, because too many nodes are already cordoned \
             automatically; run `ff node cordon {0}`",
            report.node
        ),
        _ => {}
    }
    Ok(())
}

/// Runs an all-reduce on the healthy nodes of each group. A failure cannot be attributed to one node.
async fn test_collectives(
    context: &Context,
    nodes: &[Node],
    reports: &[NodeReport],
) -> Result<Vec<(Vec<String>, Outcome)>> {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let is_healthy = |report: &&NodeReport| report.missing.is_empty() && !report.has(State::Failed);
    for report in reports.iter().filter(is_healthy) {
        let group =
            nodes.iter().find(|node| node.node_id == report.node.0).map_or("", |node| node.group.as_str());
        groups.entry(group).or_default().push(report.node.to_string());
    }
    let mut outcomes = Vec::new();
    for (group, names) in groups.into_iter().filter(|(_, names)| names.len() > 1) {
        let command =
            program(&["--json", "reduce", "perf", "all_reduce", "-b", "4M", "-e", "4M", "-n", "10"])?;
        let id = submit(context, job(command, &names, group)?).await?;
        let ended = await_all(context, &[id]).await?;
        for job in &ended {
            let output: Option<serde_json::Value> = result(context, job).await?;
            let speed =
                output.and_then(|output| output["results"][0]["average_bus_bandwidth_gb_per_s"].as_f64());
            let (state, detail) = match speed.filter(|_| job.state() == JobState::Succeeded) {
                Some(speed) => (State::Passed, format!("{speed:.2} GB/s")),
                None => (State::Failed, job.reason.clone()),
            };
            let outcome =
                Outcome { part: "collective".into(), state, detail, speed: speed.unwrap_or(0.0) * 1e9 };
            outcomes.push((names.clone(), outcome));
        }
    }
    Ok(outcomes)
}

fn show(reports: &[NodeReport], collectives: &[(Vec<String>, Outcome)], json: bool) -> Result<()> {
    let mut rows: Vec<(Vec<String>, Outcome)> = Vec::new();
    for report in reports {
        let name = vec![report.node.to_string()];
        rows.extend(report.parts.iter().map(|part| (name.clone(), part.clone())));
        if !report.missing.is_empty() {
            rows.push((
                name,
                Outcome {
                    part: "job".into(),
                    state: State::Failed,
                    detail: report.missing.clone(),
                    speed: 0.0,
                },
            ));
        }
    }
    rows.extend_from_slice(collectives);
    if json {
        let rows: Vec<_> = rows.iter().map(|(nodes, outcome)| {
            serde_json::json!({
                "nodes": nodes, "part": outcome.part, "state": outcome.state, "said": outcome.detail, "speed": outcome.speed,
            })
        }).collect();
        println!("{}", serde_json::to_string_pretty(&rows)?);
        return Ok(());
    }
    let mut shown = table(&["nodes", "test", "state", "result"]);
    for (nodes, outcome) in rows {
        shown.add_row([nodes.join(" "), outcome.part, outcome.state.label().into(), outcome.detail]);
    }
    println!("{shown}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: u32, speed: f64) -> NodeReport {
        let part = Outcome { part: "cpu".into(), state: State::Passed, detail: "10".into(), speed };
        NodeReport { node: NodeId(node), parts: vec![part], missing: String::new() }
    }

    #[test]
    fn a_node_is_slow_relative_to_the_median() {
        let mut all = [report(1, 100.0), report(2, 90.0), report(3, 40.0)];
        mark_slow(&mut all);
        assert_eq!(
            all.each_ref().map(|report| report.parts[0].state),
            [State::Passed, State::Passed, State::Slow]
        );
        let mut two = [report(1, 100.0), report(2, 1.0)];
        mark_slow(&mut two);
        assert!(!two[1].has(State::Slow));
        all[0].parts[0].state = State::Failed;
        assert_eq!(all[0].evidence(), "cpu: 10");
    }
}
