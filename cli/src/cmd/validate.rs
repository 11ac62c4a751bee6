//! `ff node validate`: hardware tests on compute nodes, run as preemptible jobs.

use super::hardware_jobs::{self, POLL_INTERVAL, should_suspend};
use anyhow::{Context as _, Result, anyhow, bail};
use firefly_console::table::table;
use firefly_context::{Context, Global, sentence};
use firefly_doctor::bench::Baseline;
use firefly_doctor::bench::validation::{self, Outcome, State};
use firefly_proto::scheduler::{CordonNodeRequest, Job, JobSpec, JobState, Node};
use firefly_types::{ByteSize, JobId, NodeId};
use scheduler_client::{is_final, submit};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Time limit of a test job. A test that takes longer has hung.
const TEST_TIME_LIMIT: Duration = Duration::from_secs(900);
/// Delay before the command prints why a job is waiting.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// Exit code of a job that has suspended itself on request.
const EXIT_SUSPENDED: u8 = 85;
/// Two nodes give no meaningful median.
const MEDIAN: Baseline = Baseline { quantile: 0.5, min_count: 3 };

/// Arguments of `ff node validate`.
#[derive(clap::Args, Clone, Debug)]
pub struct ValidateArgs {
    /// IDs or host names of the nodes to test [default: all connected nodes]
    nodes: Vec<String>,
    /// Test only this machine. Needs no cluster, and cordons nothing
    // `ff node validate` of 0.5.0 submits jobs with `--here`, and would cordon an upgraded node that refused it.
    #[arg(long, alias = "here", conflicts_with = "nodes")]
    local: bool,
    /// Amount of memory to test
    #[arg(long, default_value = "1GiB", value_name = "SIZE")]
    memory: ByteSize,
    /// Amount of data to write to the disk and read back
    #[arg(long, default_value = "256MiB", value_name = "SIZE")]
    disk: ByteSize,
    /// Directory on the disk to test
    #[arg(long, default_value_os_t = std::env::temp_dir(), value_name = "DIR")]
    dir: PathBuf,
    /// Number of GPUs that each node must have [default: the number that its agent expects]
    #[arg(long, value_name = "N")]
    gpus: Option<u32>,
}

/// The results of the tests that ran on these nodes together.
struct Report {
    nodes: Vec<String>,
    parts: Vec<Outcome>,
}

impl Report {
    fn new(nodes: &[&Node], parts: Vec<Outcome>) -> Self {
        Self { nodes: nodes.iter().map(|node| NodeId(node.node_id).to_string()).collect(), parts }
    }
}

/// The failures as text, or `None` if there are none.
fn failures(parts: &[Outcome]) -> Option<String> {
    let failed = parts.iter().filter(|part| part.state == State::Failed);
    failed.map(|part| format!("{}: {}", part.part, part.detail)).reduce(|all, next| format!("{all}; {next}"))
}

/// Runs `ff node validate`.
pub async fn run(args: ValidateArgs, global: &Global) -> Result<ExitCode> {
    if args.local {
        return run_locally(&args, global.json);
    }
    let context = global.open()?;
    let nodes = hardware_jobs::choose_nodes(&context, &args.nodes).await?;
    let dir = args.dir.to_str().context("the --dir path is not valid UTF-8")?;
    let (memory, disk) = (args.memory.to_string(), args.disk.to_string());
    let gpus = args.gpus.map(|count| format!("--gpus={count}"));
    let mut arguments =
        vec!["--json", "node", "validate", "--local", "--memory", &memory, "--disk", &disk, "--dir", dir];
    arguments.extend(gpus.as_deref());
    let mut jobs = Vec::new();
    for node in &nodes {
        jobs.push(start(&context, &arguments, &[node]).await?);
    }
    let (mut reports, mut healthy_groups) = (Vec::new(), BTreeMap::<&str, Vec<&Node>>::new());
    for (node, job) in nodes.iter().zip(await_all(&context, &jobs).await?) {
        let parts: Option<Vec<Outcome>> = result(&context, &job).await?;
        // A job without a result says nothing about the hardware.
        if let Some(parts) = &parts {
            update_cordon(&context, NodeId(node.node_id), failures(parts)).await?;
        }
        let parts =
            parts.unwrap_or_else(|| vec![Outcome::new("job", Err(anyhow!("no result: {}", job.reason)))]);
        if failures(&parts).is_none() {
            healthy_groups.entry(&node.group).or_default().push(node);
        }
        reports.push(Report::new(&[node], parts));
    }
    mark_slow(&mut reports);
    for group in healthy_groups.values().filter(|group| group.len() > 1) {
        reports.push(Report::new(group, vec![test_collective(&context, group).await?]));
    }
    show(&reports, global.json)?;
    let is_healthy = reports.iter().all(|report| failures(&report.parts).is_none());
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_locally(args: &ValidateArgs, json: bool) -> Result<ExitCode> {
    let tests: [&dyn Fn() -> Outcome; 4] = [
        &validation::cpu,
        &|| validation::memory(args.memory),
        &|| validation::disk(&args.dir, args.disk),
        &|| validation::gpus(args.gpus),
    ];
    // The job can be preempted between tests.
    let parts: Option<Vec<Outcome>> = tests.iter().map(|test| (!should_suspend()).then(test)).collect();
    let Some(parts) = parts else { return Ok(ExitCode::from(EXIT_SUSPENDED)) };
    if json {
        println!("{}", serde_json::to_string(&parts)?);
    } else {
        let mut shown = table(&["test", "state", "result"]);
        parts.iter().for_each(|part| shown.add_row([&part.part, part.state.label(), &part.detail]));
        println!("{shown}");
    }
    Ok(if failures(&parts).is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn start(context: &Context, arguments: &[&str], nodes: &[&Node]) -> Result<JobId> {
    let spec = hardware_jobs::spec("validate", arguments, nodes, TEST_TIME_LIMIT)?;
    submit(context, JobSpec { validates: true, ..spec }).await
}

/// Waits until all jobs have ended. Ctrl-C stops them.
async fn await_all(context: &Context, jobs: &[JobId]) -> Result<Vec<Job>> {
    let (started, mut reported) = (Instant::now(), BTreeSet::new());
    let mut interruption = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let all = hardware_jobs::get(context, jobs).await?;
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
            _ = &mut interruption => {
                hardware_jobs::stop(context, jobs, "validation was interrupted").await;
                bail!("validation was interrupted; its incomplete results were discarded");
            }
        }
    }
}

/// Parses a job's standard output as JSON.
async fn result<T: serde::de::DeserializeOwned>(context: &Context, job: &Job) -> Result<Option<T>> {
    let lines = hardware_jobs::output(context, JobId(job.job_id)).await?.into_iter();
    let text: Vec<u8> =
        lines.filter(|line| line.epoch == job.epoch && !line.is_stderr).flat_map(|line| line.line).collect();
    Ok(serde_json::from_slice(&text).ok())
}

/// Compares each test's speed across the nodes.
fn mark_slow(reports: &mut [Report]) {
    let mut tests: BTreeMap<String, Vec<&mut Outcome>> = BTreeMap::new();
    for part in reports.iter_mut().flat_map(|report| &mut report.parts).filter(|part| part.speed > 0.0) {
        tests.entry(part.part.clone()).or_default().push(part);
    }
    for mut parts in tests.into_values() {
        for (at, ..) in MEDIAN.slow(parts.iter().map(|part| Some(part.speed))) {
            parts[at].state = State::Slow;
            parts[at].detail += ", less than half as fast as most nodes";
        }
    }
}

/// Cordons a node that has `failures`, and uncordons one that has none.
async fn update_cordon(context: &Context, id: NodeId, failures: Option<String>) -> Result<()> {
    let (has_failed, reason) = (failures.is_some(), failures.unwrap_or_else(|| "validated".into()));
    let request =
        CordonNodeRequest { node_id: id.0, cordon: has_failed, reason, drain: false, validated: true };
    let node = context.scheduler().await?.cordon_node(request).await.map_err(|s| sentence(&s))?.into_inner();
    match (has_failed, node.state == "cordoned") {
        (false, true) => {
            eprintln!("ff: {id} passed but stays cordoned: {}", firefly_types::text::visible(&node.reason))
        }
        (true, false) => eprintln!(
            "ff: {id} failed but was not cordoned, because too many nodes are already cordoned \
             automatically; run `ff node cordon {id}`"
        ),
        _ => {}
    }
    Ok(())
}

/// Runs an all-reduce on `nodes`. A failure cannot be attributed to one of them.
async fn test_collective(context: &Context, nodes: &[&Node]) -> Result<Outcome> {
    let arguments = ["--json", "reduce", "perf", "all_reduce", "-b", "4M", "-e", "4M", "-n", "10"];
    let job = await_all(context, &[start(context, &arguments, nodes).await?]).await?.remove(0);
    let output: Value = result(context, &job).await?.unwrap_or_default();
    let speed = output["results"][0]["average_bus_bandwidth_gb_per_s"].as_f64();
    let speed = speed.filter(|_| job.state() == JobState::Succeeded).context(job.reason);
    Ok(Outcome::new("collective", speed.map(|speed| (format!("{speed:.2} GB/s"), speed * 1e9))))
}

fn show(reports: &[Report], json: bool) -> Result<()> {
    let rows = reports.iter().flat_map(|report| report.parts.iter().map(|part| (&report.nodes, part)));
    if json {
        let rows = rows.map(|(nodes, Outcome { part, state, detail, speed })| {
            json!({ "nodes": nodes, "part": part, "state": state, "said": detail, "speed": speed })
        });
        println!("{}", serde_json::to_string_pretty(&Vec::from_iter(rows))?);
        return Ok(());
    }
    let mut shown = table(&["nodes", "test", "state", "result"]);
    rows.for_each(|(nodes, part)| {
        shown.add_row([&nodes.join(" "), &part.part, part.state.label(), &part.detail])
    });
    println!("{shown}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(speed: f64) -> Report {
        Report::new(&[], vec![Outcome::new("cpu", Ok(("10".into(), speed)))])
    }

    #[test]
    fn a_node_is_slow_relative_to_the_median() {
        let mut all = [100.0, 90.0, 40.0].map(report);
        mark_slow(&mut all);
        assert_eq!(
            all.each_ref().map(|report| report.parts[0].state),
            [State::Passed, State::Passed, State::Slow]
        );
        assert_eq!(failures(&all[2].parts), None);
        let mut two = [100.0, 1.0].map(report);
        mark_slow(&mut two);
        assert_eq!(two[1].parts[0].state, State::Passed);
        all[0].parts[0].state = State::Failed;
        assert_eq!(failures(&all[0].parts).unwrap(), "cpu: 10");
    }
}
