//! `ff fs bench --cluster`: the course of a run.

use super::jobs::{self, FINISH_TIMEOUT, Jobs};
use super::report::Report;
use anyhow::{Context as _, Result, bail, ensure};
use firefly_console::plural;
use firefly_context::{Context, Global, Usage, routing};
use firefly_control::host_of;
use firefly_doctor::bench::{Benchmark, MAX_PHASE_TIME, Measurements, Worker};
use firefly_types::{ByteSize, Span};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

const DEFAULT_WAIT: Duration = Duration::from_secs(30);

/// The options of a benchmark of the whole cluster.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ClusterArgs {
    /// Compare fs3 on all nodes with the raw disks and links, instead of testing a directory
    #[arg(long)]
    cluster: bool,
    /// With --cluster: the IDs or host names of the compute nodes that act as clients, as in `ff node ls` [default: all]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "dir")]
    nodes: Vec<String>,
    /// With --cluster: the time to wait for busy nodes before starting without them [default: 30s]
    #[arg(long, value_name = "DURATION", conflicts_with = "dir")]
    wait: Option<Span>,
    /// With --cluster: the file for the JSON report [default: ff-bench-DATE-TIME.json]
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    report: Option<PathBuf>,
    /// Serve as a client at this address. The jobs of --cluster run this.
    #[arg(long, hide = true, value_name = "HOST")]
    worker: Option<String>,
}

pub(super) async fn run(
    args: &ClusterArgs,
    size: ByteSize,
    phase_time: Duration,
    global: &Global,
) -> Result<()> {
    if let Some(host) = &args.worker {
        return jobs::serve_as_worker(host, global).await;
    }
    if phase_time > MAX_PHASE_TIME {
        return Err(
            Usage(format!("with --cluster, --seconds is at most {}", MAX_PHASE_TIME.as_secs())).into()
        );
    }
    let directory = args.report.as_deref().and_then(Path::parent).filter(|path| *path != Path::new(""));
    if let Some(directory) = directory.filter(|path| !path.is_dir()) {
        bail!("cannot write the report: {} is no directory; create it first", directory.display());
    }
    if let Some(directory) = args.report.as_deref().filter(|path| path.is_dir()) {
        bail!("cannot write the report: {} is a directory; name a file in it", directory.display());
    }
    let context = global.open()?;
    ensure!(
        !context.has_token && context.secret.grant().is_none(),
        "cannot benchmark the cluster without the cluster secret: run this command as root on a server, or test one \
         mount with `ff fs bench DIR`"
    );
    context.require_file_system()?;
    context.open_network()?;
    // Fails before any job is submitted if the cluster is stopped.
    context.manager_link().await?;

    let (mut jobs, mut own_worker) = (Jobs::new(&context), JoinSet::new());
    let benchmark = Benchmark::new(&context, phase_time, size.0);
    let interruption = crate::signals::termination()?;
    let measured = tokio::select! {
        measured = measure(args, &context, benchmark, &mut jobs, &mut own_worker) => measured,
        () = interruption => Err(anyhow::anyhow!("the benchmark was interrupted, so it has no report")),
    };
    // The sessions are closed now, so each worker frees its file and exits.
    let _ = tokio::join!(jobs.finish(), timeout(FINISH_TIMEOUT, own_worker.join_next()));

    let report = Report::new(&context, measured?, phase_time);
    report.print(global.json)?;
    let file = report.write(args.report.clone())?;
    eprintln!(
        "ff: wrote {}; it has host names, addresses, disk paths, hardware models and the rates, and no secrets",
        file.display()
    );
    match report.failures() {
        0 => Ok(()),
        count => bail!("the results are incomplete: {} failed", plural(count, "measurement")),
    }
}

async fn measure(
    args: &ClusterArgs,
    context: &Context,
    mut benchmark: Benchmark<'_>,
    jobs: &mut Jobs<'_>,
    own_worker: &mut JoinSet<Result<()>>,
) -> Result<Measurements> {
    let mut names = BTreeMap::new();
    if context.cluster.has_scheduler() || !args.nodes.is_empty() {
        let nodes = crate::cmd::hardware_jobs::choose_nodes(context, &args.nodes).await?;
        names.extend(nodes.iter().map(|node| (node.address.clone(), node.host.clone())));
        jobs.start(nodes, args.wait.map_or(DEFAULT_WAIT, |wait| wait.0), &mut benchmark).await?;
    }
    if !benchmark.has_clients() {
        let reasons = [&jobs.failures[..], &jobs.skipped].concat().join("; ");
        ensure!(args.nodes.is_empty(), "cannot benchmark from any of the named nodes: {reasons}");
        jobs.skipped.push("no compute node was available, so this machine was the only client".into());
        let worker = Worker::bind(context.clone(), "127.0.0.1").await.context("cannot start a client")?;
        let own = vec![(firefly_types::procfs::host_name().unwrap_or_default(), worker.address()?)];
        own_worker.spawn(worker.serve(std::future::pending()));
        jobs.failures.extend(benchmark.add_clients(own).await);
    }
    // The free space must be current, so this follows the wait for the nodes.
    let table = routing(&mut context.manager().await?).await?;
    for node in &table.nodes {
        if let Some(location) = node.location.as_ref().filter(|location| !location.host.is_empty()) {
            names.entry(host_of(&node.address).to_owned()).or_insert_with(|| location.host.clone());
        }
    }
    let mut measured = benchmark.run(&table, &names, |phase| eprintln!("ff: measuring {phase}")).await?;
    measured.skipped.append(&mut jobs.skipped);
    measured.failures.append(&mut jobs.failures);
    Ok(measured)
}
