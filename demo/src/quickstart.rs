//! `ff quickstart`: the whole stack on this machine, seen working and seen failing.
//!
//! The run is a script of steps over one event loop: follow the job's log, and at marks in the log
//! do the next fault. Whatever ends it (success, error, Ctrl-C) goes through one clean-up.

mod leader;
mod resize;

use crate::digits;
use crate::native_train::{CHECKPOINT_PREFIX, RESULT_PREFIX, TrainResult};
use crate::probe::Probe;
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::{Authenticated, Context, Global, routing, sentence};
use firefly_control::ChainHealth;
use firefly_local::{DEFAULT_PORT_BASE, LocalCluster, Shape};
use firefly_node::members::complete;
use firefly_proto::mgmtd::manager_client::ManagerClient;
use firefly_proto::mgmtd::{GetRoutingRequest, PublicState, RoutingTable};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{
    GetJobRequest, Job, JobSpec, JobState, LogChunk, LogsRequest, StopJobRequest,
};
use fs3_mount::MountProcess;
use scheduler_client::web_ui;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Ranks of the training job, one on each of the two agents.
const RANKS: u32 = 2;
/// The rank that is ended in mid-run: not rank 0, whose log the person is reading.
const VICTIM_RANK: u32 = 1;
/// The storage server that is ended in mid-run.
const VICTIM_SERVER: u32 = 4;
/// Accuracy below which the run has failed its purpose.
const ACCURACY_WANTED: f64 = 0.95;
/// The time between two lines of progress where the output is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Run a demo of the whole stack on this machine, with injected failures
///
/// Starts a cluster (3 managers, 3 metadata servers, 3 schedulers, 3 storage servers with 2 replicas, 2 agents), mounts
/// its file system and copies a data set of handwritten digits to it. Then it submits a two-rank training job that
/// reads through the mount and sums its gradients with Firefly's collectives. A second job has to wait, and the
/// scheduler explains why.
///
/// During training, one rank, one storage server and the metadata leader are killed with SIGKILL. With PyTorch, another
/// run stops on two ranks, resumes on one, and gives a result that is bitwise identical to an uninterrupted run. The
/// demo ends with a summary table. Ctrl-C cleans up at any time.
#[derive(clap::Args, Clone, Debug)]
pub struct QuickstartArgs {
    /// Train a small built-in model instead of PyTorch's: needs no Python
    #[arg(long)]
    pub native: bool,
    /// Leave the cluster and the mount running at the end
    #[arg(long)]
    pub keep: bool,
    /// Do not inject failures
    #[arg(long)]
    pub no_faults: bool,
    /// First port to use on 127.0.0.1; 0 picks free ports
    #[arg(long, default_value_t = DEFAULT_PORT_BASE, value_name = "PORT")]
    pub port_base: u16,
    /// Python with torch and firefly [default: the project's .venv, then python3]
    #[arg(long, value_name = "FILE")]
    pub python: Option<PathBuf>,
    /// scikit-learn's digits.csv.gz, for --native [default: the copy that `make` fetched]
    #[arg(long, value_name = "FILE")]
    pub digits: Option<PathBuf>,
    /// Passes over the training samples [default: enough for about 20 seconds]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub epochs: Option<u32>,
}

/// Runs `ff quickstart`.
pub async fn run(args: &QuickstartArgs, global: &Global) -> Result<()> {
    let state = match &global.state {
        Some(dir) => std::path::absolute(dir)?,
        None => global.state_dir()?.with_file_name("firefly-quickstart"),
    };
    let mut show = Show {
        started: Instant::now(),
        colour: std::io::stdout().is_terminal(),
        last_progress: None,
        progress: None,
    };
    let plan = Plan::check(args, &state)?;
    show.line(&format!(
        "Firefly quickstart{}; state in {}",
        if args.native { " (native)" } else { "" },
        state.display()
    ));

    let mut terminated = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let mut stage = Stage { cluster: LocalCluster::at(&state), mount: None };
    let outcome = tokio::select! {
        outcome = play(args, &plan, &mut stage, &mut show) => outcome,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        _ = terminated.recv() => Err(anyhow::anyhow!("terminated by SIGTERM")),
    };
    match (outcome, args.keep) {
        (Ok(()), true) => {
            show.step("left running");
            show.line(&format!(
                "  try:  ff --state {0} status;  ls {1};  ff --state {0} job ls",
                state.display(),
                stage.mountpoint().display()
            ));
            if let Some(address) = web_ui::address(&stage.cluster.context()?).await {
                let state = state.display();
                show.line(&format!("  web UI: {address}   (log in with: ff --state {state} dashboard)"));
            }
            show.line(&format!("  stop: ff --state {} down", state.display()));
            if let Some(mount) = stage.mount.take() {
                mount.leave_running();
            }
            Ok(())
        }
        (outcome, _) => {
            show.step("cleaning up");
            // Ranks outlive their agents: they are ended first, while somebody can still ask them to.
            let stopped =
                firefly_local::close_jobs(&stage.cluster, "the quickstart is stopping").await.map(|_| ());
            let cleaned = stage.clean_up().and(stopped);
            if outcome.is_ok() {
                show.line(&format!(
                    "  stopped and unmounted; logs stay in {}",
                    stage.cluster.logs().display()
                ));
                show.line("  next:  ff quickstart --keep   leaves it running;   ff up   starts a cluster to work with");
            }
            outcome.and(cleaned)
        }
    }
}

/// What was found out before anything starts.
struct Plan {
    /// The interpreter, unless native.
    python: Option<PathBuf>,
    /// The digits, if native.
    digits: Option<PathBuf>,
    ff: PathBuf,
}

impl Plan {
    /// Refuses, in one clear line, what would only fail later. Starts nothing; removes the remains
    /// of an earlier quickstart, and only of a quickstart.
    fn check(args: &QuickstartArgs, state: &Path) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            bail!(
                "the quickstart mounts a file system and needs root: run it with sudo, or in a container of your own"
            );
        }
        if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/fuse") {
            bail!(
                "cannot open /dev/fuse ({error}): load the module (modprobe fuse), or give the container the \
                 device (--device /dev/fuse)"
            );
        }
        let ff = std::env::current_exe().context("cannot locate the ff executable")?;
        let (python, digits) = if args.native {
            (None, Some(find_digits(args.digits.as_deref(), &ff)?))
        } else {
            (Some(find_python(args.python.as_deref(), &ff)?), None)
        };
        let marker = state.join("quickstart");
        if marker.exists() {
            let cluster = LocalCluster::at(state);
            fs3_mount::unmount_all(&cluster)?;
            cluster.stop(Duration::from_secs(5), |_| ())?;
            std::fs::remove_dir_all(state)
                .with_context(|| format!("cannot remove the earlier quickstart in {}", state.display()))?;
        } else if state.exists() && std::fs::read_dir(state)?.next().is_some() {
            bail!(
                "{} is not empty and does not belong to a quickstart: choose another directory with --state",
                state.display()
            );
        }
        Ok(Self { python, digits, ff })
    }
}

/// What runs, so that one clean-up ends it.
struct Stage {
    cluster: LocalCluster,
    mount: Option<MountProcess>,
}

impl Stage {
    fn mountpoint(&self) -> PathBuf {
        self.cluster.state().join("mnt")
    }

    fn clean_up(&mut self) -> Result<()> {
        if let Some(mount) = self.mount.take() {
            mount.unmount()?;
        }
        if self.cluster.exists() {
            self.cluster.stop(Duration::from_secs(5), |_| ())?;
        }
        Ok(())
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if self.mount.is_some() {
            let _ = self.clean_up();
        }
    }
}

/// What people see.
struct Show {
    started: Instant,
    colour: bool,
    /// When the trainer's progress was last printed as a line of its own.
    last_progress: Option<Instant>,
    /// A terminal shows a progress line, which the next output replaces.
    progress: Option<indicatif::ProgressBar>,
}

impl Show {
    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    fn step(&mut self, text: &str) {
        let at = format!("[{:5.1} s]", self.started.elapsed().as_secs_f64());
        self.line(&format!("{} {}", self.paint("2", &at), self.paint("1;36", text)));
    }

    fn fault(&mut self, text: &str) {
        let at = format!("[{:5.1} s]", self.started.elapsed().as_secs_f64());
        self.line(&format!("{} {}", self.paint("2", &at), self.paint("1;33", text)));
    }

    fn line(&mut self, text: &str) {
        self.progress = None;
        println!("{text}");
    }

    fn log(&mut self, chunk: &LogChunk) {
        let text = String::from_utf8_lossy(&chunk.line);
        let text = text.trim_end();
        let line = format!("  {} {text}", self.paint("2", &format!("rank {} |", chunk.rank)));
        if chunk.is_system {
            self.line(&format!("  {}", self.paint("33", &format!("-- {text}"))));
        } else if text.starts_with("step ") || text.starts_with("epoch ") {
            self.progress(line);
        } else if !text.starts_with(CHECKPOINT_PREFIX) {
            self.line(&line);
        }
    }

    fn progress(&mut self, line: String) {
        if self.colour {
            self.progress.get_or_insert_with(indicatif::ProgressBar::new_spinner).set_message(line);
        } else if self.last_progress.is_none_or(|last| last.elapsed() >= PROGRESS_INTERVAL) {
            self.last_progress = Some(Instant::now());
            self.line(&line);
        }
    }
}

/// Where the script of faults stands.
#[derive(PartialEq, Eq, Debug)]
enum Act {
    AwaitFirstCheckpoint,
    AwaitComeback,
    AwaitCheckpointWithoutServer,
    Done,
}

/// Figures for the closing table.
#[derive(Default)]
struct Figures {
    result: Option<TrainResult>,
    submit_to_running: Option<Duration>,
    longest_read: Duration,
    longest_write: Duration,
    probe_operations: u64,
    fail_over: Option<Duration>,
    healed_in: Option<Duration>,
    restart_reason: String,
    /// How long a new file took when the meta server that led was lost.
    takeover: Option<Duration>,
    /// Of the run that changed its number of ranks, and of the one that did not.
    bits: Option<String>,
}

async fn play(args: &QuickstartArgs, plan: &Plan, stage: &mut Stage, show: &mut Show) -> Result<()> {
    show.step("starting the cluster, one process per role");
    // Of what keeps the cluster's state there are three each, so that one may be lost.
    stage.cluster.create(&Shape { port_base: args.port_base, control: 3, ..Shape::default() })?;
    std::fs::write(
        stage.cluster.state().join("quickstart"),
        "made by `ff quickstart`; removed by its next run\n",
    )?;
    stage.cluster.start(&plan.ff, |r| {
        println!("  {:<12} pid {:<8} {}", r.name, r.pid, r.address);
    })?;
    let context = stage.cluster.context()?;
    complete(&context).await?;
    if let Ok((link, _)) = web_ui::link(&context.scheduler_link().await?).await {
        show.line(&format!("  web UI (single-use login link): {link}"));
    }
    let mut manager = context.manager().await?;
    let routing = wait_whole(&mut manager, Duration::from_secs(60)).await?;
    show.line(&format!(
        "  {} chains with {} replicas each on 3 storage servers, all serving",
        routing.chains.len(),
        routing.replication
    ));

    let mountpoint = stage.mountpoint();
    show.step(&format!("mounting fs3 on {}", mountpoint.display()));
    let how = fs3_mount::How::default().with_watchdog();
    stage.mount = Some(MountProcess::start_as(&plan.ff, stage.cluster.state(), &mountpoint, how)?);

    show.step("copying the data set: 1,797 handwritten digits, as one file each and as one packed array");
    let data = mountpoint.join("digits");
    let checkpoints = mountpoint.join("checkpoints");
    std::fs::create_dir_all(&checkpoints)?;
    put_data(plan, &data, show)?;

    show.step(&format!("submitting a training job of {RANKS} ranks on 2 nodes"));
    let mut scheduler = context.scheduler().await?;
    let mut figures = Figures::default();
    let job_id = submit(args, plan, &context, &data, &checkpoints).await?;
    show_why(show, &context).await?;
    follow(args, plan, stage, show, &context, &mut figures, job_id).await?;
    if let Some(python) = &plan.python {
        let folder = checkpoints.join("resized");
        figures.bits = Some(resize::show_resize(python, &folder, show, &context).await?);
    }

    closing_table(stage, show, &mut scheduler, job_id, figures).await
}

/// Copies the digits onto the mount.
fn put_data(plan: &Plan, data: &Path, show: &mut Show) -> Result<()> {
    let before = Instant::now();
    if let Some(source) = &plan.digits {
        let samples = digits::parse_csv_gz(source)?;
        let bar = progress_bar(samples.len() as u64);
        digits::write(&samples, data, |done| bar.set_position(done as u64))?;
        bar.finish_and_clear();
        show.line(&format!("  {} samples in {:.1} s", samples.len(), before.elapsed().as_secs_f64()));
    } else if let Some(python) = &plan.python {
        let status = Command::new(python)
            .args(["-m", "firefly.examples.prepare_digits", "--out"])
            .arg(data)
            .stdin(Stdio::null())
            .status()
            .with_context(|| format!("cannot run {}", python.display()))?;
        if !status.success() {
            bail!("preparing the digits failed ({status})");
        }
        show.line(&format!("  done in {:.1} s", before.elapsed().as_secs_f64()));
    }
    Ok(())
}

fn progress_bar(length: u64) -> indicatif::ProgressBar {
    // indicatif draws nothing where stderr is no terminal.
    let bar = indicatif::ProgressBar::new(length);
    if let Ok(style) = indicatif::ProgressStyle::with_template("  {bar:40} {pos}/{len} files  {per_sec}") {
        bar.set_style(style);
    }
    bar
}

fn text(path: &Path) -> Result<String> {
    path.to_str().map(str::to_owned).context("the path of the state directory is not valid UTF-8")
}

async fn submit(
    args: &QuickstartArgs,
    plan: &Plan,
    context: &Context,
    data: &Path,
    checkpoints: &Path,
) -> Result<u64> {
    let mut command = match &plan.python {
        Some(python) => vec![text(python)?, "-m".into(), "firefly.examples.digits_ddp".into()],
        None => vec![text(&plan.ff)?, "native-train".into()],
    };
    command.extend(["--data".into(), text(data)?, "--checkpoint".into(), text(checkpoints)?]);
    if let Some(epochs) = args.epochs {
        command.extend(["--epochs".into(), epochs.to_string()]);
    }
    let spec = JobSpec {
        name: "digits".into(),
        command,
        // Two ranks share two cores: more threads each would only get in each other's way.
        env: [
            ("OMP_NUM_THREADS".to_owned(), "1".to_owned()),
            ("PYTHONUNBUFFERED".to_owned(), "1".to_owned()),
        ]
        .into(),
        working_directory: "/".into(),
        nodes: RANKS,
        ranks_per_node: 1,
        max_restarts: 3,
        user: "root".into(),
        grace_ms: 5_000,
        ..JobSpec::default()
    };
    Ok(scheduler_client::submit(context, spec).await?.0)
}

/// Submits a job for which there is no room, and shows how the scheduler explains that.
async fn show_why(show: &mut Show, context: &Context) -> Result<()> {
    let spec = JobSpec {
        name: "evaluation".into(),
        command: vec!["true".into()],
        exclusive: true,
        nodes: RANKS,
        ranks_per_node: 1,
        ..JobSpec::default()
    };
    let waits = scheduler_client::submit(context, spec).await?;
    let mut scheduler = context.scheduler().await?;
    let why = scheduler_client::why(&mut scheduler, &waits.to_string()).await?;
    show.step(&format!("a second job needs both nodes to itself;  ff job why {waits}  says:"));
    for line in &why.lines {
        show.line(&format!("  {line}"));
    }
    // It would start in the moment in which the first one restarts.
    let reason = "the quickstart no longer needs it".to_owned();
    let request = StopJobRequest { job: waits.to_string(), reason };
    scheduler.stop_job(request).await.map_err(|s| sentence(&s))?;
    Ok(())
}

/// Follows the job to its end and does the faults on the way.
async fn follow(
    args: &QuickstartArgs,
    plan: &Plan,
    stage: &Stage,
    show: &mut Show,
    context: &Context,
    figures: &mut Figures,
    job_id: u64,
) -> Result<()> {
    let mut scheduler = context.scheduler().await?;
    let mut manager = context.manager().await?;
    let routing = routing(&mut manager).await?;
    let probe = Probe::start(
        &stage.mountpoint().join(".probe"),
        routing.stripe_chains.len().max(1),
        u64::from(routing.chunk_bytes),
    )?;
    let mut act = if args.no_faults { Act::Done } else { Act::AwaitFirstCheckpoint };
    let mut healing: Option<tokio::task::JoinHandle<Result<Duration>>> = None;
    let mut server_killed_at = None;
    let mut logs = scheduler
        .clone()
        .logs(LogsRequest { job: job_id.to_string(), follow: true, rank: None, tail: 0 })
        .await
        .map_err(|s| sentence(&s))?
        .into_inner();

    while let Some(chunk) = logs.message().await.map_err(|s| sentence(&s))? {
        let text = String::from_utf8_lossy(&chunk.line).trim_end().to_owned();
        if text.starts_with(RESULT_PREFIX) && !chunk.is_system {
            figures.result = Some(serde_json::from_str(&text).context("the job's result line is malformed")?);
            continue;
        }
        show.log(&chunk);
        let is_checkpoint = !chunk.is_system && text.starts_with(CHECKPOINT_PREFIX);
        if !is_checkpoint {
            continue;
        }
        match act {
            Act::AwaitFirstCheckpoint => {
                let job = get_job(&mut scheduler, job_id).await?;
                let pid = kill_rank(&job, VICTIM_RANK)?;
                show.fault(&format!(
                    "SIGKILL to rank {VICTIM_RANK} (pid {pid}): the job must restart automatically"
                ));
                act = Act::AwaitComeback;
            }
            Act::AwaitComeback if chunk.epoch > 1 => {
                let job = get_job(&mut scheduler, job_id).await?;
                figures.restart_reason =
                    job.attempts.first().map(|a| a.end_reason.clone()).unwrap_or_default();
                show.step(&format!(
                    "the job restarted as attempt {}; reason: {}",
                    chunk.epoch, figures.restart_reason
                ));
                probe.reset();
                server_killed_at = Some(Instant::now());
                stage.cluster.kill_role(&format!("storage-{VICTIM_SERVER}"))?;
                show.fault(&format!(
                    "SIGKILL to storage server n{VICTIM_SERVER}: reads and writes must continue"
                ));
                act = Act::AwaitCheckpointWithoutServer;
            }
            Act::AwaitCheckpointWithoutServer => {
                let table = firefly_context::routing(&mut manager).await?;
                if serves(&table, VICTIM_SERVER) {
                    // The manager has not taken it out yet; the next checkpoint will see it.
                    continue;
                }
                figures.fail_over = server_killed_at.map(|at| at.elapsed());
                let seen = probe.seen();
                figures.longest_read = seen.longest_read;
                figures.longest_write = seen.longest_write;
                let health = ChainHealth::of(&table);
                show.step(&format!(
                    "n{VICTIM_SERVER} is offline: {} chains continue with one replica, {} are healthy; \
                     longest pause: read {:.2} s, write {:.2} s",
                    health.degraded,
                    health.whole,
                    seen.longest_read.as_secs_f64(),
                    seen.longest_write.as_secs_f64()
                ));
                show.line("  degraded mode: those chains have one replica until they are resynced; losing that replica");
                show.line("  would lose data (with min_write_replicas = 2 they would refuse writes instead)");
                show.fault(&format!("restarting n{VICTIM_SERVER}: it is resynced from the other replicas"));
                stage.cluster.start_role(&plan.ff, &format!("storage-{VICTIM_SERVER}"))?;
                let mut manager = context.manager().await?;
                healing = Some(tokio::spawn(async move {
                    let started = Instant::now();
                    wait_whole(&mut manager, Duration::from_secs(120)).await?;
                    Ok(started.elapsed())
                }));
                figures.takeover = Some(leader::kill(plan, stage, show, context).await?);
                act = Act::Done;
            }
            _ => {}
        }
    }
    if let Some(healing) = healing {
        let took = healing.await??;
        figures.healed_in = Some(took);
        show.step(&format!(
            "all chains are healthy again, {:.1} s after the server restarted",
            took.as_secs_f64()
        ));
    }
    let seen = probe.stop();
    figures.probe_operations = seen.operations;
    if seen.failures > 0 {
        bail!("{} of the probe's reads and writes failed; the last: {}", seen.failures, seen.last_failure);
    }
    let job = get_job(&mut scheduler, job_id).await?;
    if job.state() != JobState::Succeeded {
        bail!("the job ended as {}: {}", job.state().as_str_name(), job.reason);
    }
    if act != Act::Done {
        bail!("the job finished before all failures were injected (at {act:?}): increase --epochs");
    }
    if let Some(first) = job.attempts.first().filter(|a| a.running_unix_ms >= job.submitted_unix_ms) {
        figures.submit_to_running =
            Some(Duration::from_millis(first.running_unix_ms - job.submitted_unix_ms));
    }
    Ok(())
}

async fn get_job(scheduler: &mut SchedulerClient<Authenticated>, job_id: u64) -> Result<Job> {
    let request = GetJobRequest { job: job_id.to_string() };
    Ok(scheduler.get_job(request).await.map_err(|s| sentence(&s))?.into_inner())
}

/// Ends one rank of the job's present attempt as a crash would. Returns its pid.
fn kill_rank(job: &Job, rank: u32) -> Result<u32> {
    let status = job
        .attempts
        .last()
        .and_then(|attempt| attempt.ranks.iter().find(|r| r.rank == rank))
        .filter(|r| r.pid > 1)
        .with_context(|| format!("the scheduler does not know the pid of rank {rank}"))?;
    // SAFETY: kill takes no pointers; the pid is one that our own agent reported a moment ago.
    if unsafe { libc::kill(status.pid as i32, libc::SIGKILL) } != 0 {
        return Err(std::io::Error::last_os_error())
            .with_context(|| format!("cannot kill rank {rank} (pid {})", status.pid));
    }
    Ok(status.pid)
}

/// Whether any target of `node` serves.
fn serves(table: &RoutingTable, node: u32) -> bool {
    table.targets.iter().any(|t| t.node_id == node && t.state == PublicState::Serving as i32)
}

/// Waits until every chain has all its copies.
async fn wait_whole(manager: &mut ManagerClient<Authenticated>, within: Duration) -> Result<RoutingTable> {
    let started = Instant::now();
    let mut known = 0;
    loop {
        let request = GetRoutingRequest {
            known_version: known,
            wait_ms: if known == 0 { 0 } else { 1_000 },
            ..Default::default()
        };
        let table = manager.get_routing(request).await.map_err(|s| sentence(&s))?.into_inner();
        if ChainHealth::of(&table).is_whole() {
            return Ok(table);
        }
        if started.elapsed() > within {
            let health = ChainHealth::of(&table);
            bail!(
                "{} chains degraded and {} down after {} s: see the logs",
                health.degraded,
                health.down,
                within.as_secs()
            );
        }
        known = table.version;
    }
}

async fn closing_table(
    stage: &Stage,
    show: &mut Show,
    scheduler: &mut SchedulerClient<Authenticated>,
    job_id: u64,
    figures: Figures,
) -> Result<()> {
    let result = figures.result.context("the job ended without its result line")?;
    let job = get_job(scheduler, job_id).await?;
    let io = fs3_mount::stats(&stage.mountpoint())?;
    let mut rows = table(&["what", "value"]);
    rows.add_row([
        "accuracy on held-out digits",
        &format!("{:.2} %  (wanted: at least {:.0} %)", 100.0 * result.accuracy, 100.0 * ACCURACY_WANTED),
    ]);
    rows.add_row(["training steps", &result.steps.to_string()]);
    rows.add_row([
        "restarts",
        &match figures.restart_reason.as_str() {
            "" => job.restarts.to_string(),
            reason => format!("{}  ({reason})", job.restarts),
        },
    ]);
    if figures.fail_over.is_some() {
        rows.add_row([
            "longest pause when a storage server was killed",
            &format!(
                "read {:.2} s, write {:.2} s  ({} probe operations, none failed)",
                figures.longest_read.as_secs_f64(),
                figures.longest_write.as_secs_f64(),
                figures.probe_operations
            ),
        ]);
    }
    if let Some(healed) = figures.healed_in {
        rows.add_row(["resync after its restart", &format!("{:.1} s", healed.as_secs_f64())]);
    }
    if let Some(took) = figures.takeover {
        let took = format!("{:.1} s", took.as_secs_f64());
        rows.add_row(["file creation during metadata failover", &took]);
    }
    if let Some(bits) = &figures.bits {
        rows.add_row([
            "stopped on 2 ranks, resumed on 1",
            &format!("bitwise identical to an uninterrupted run: {bits}"),
        ]);
    }
    let size = |n| firefly_types::ByteSize(n).to_string();
    rows.add_row([
        "through fs3",
        &format!("{} read, {} written", size(io.bytes_read), size(io.bytes_written)),
    ]);
    let bandwidth = if result.allreduce_seconds > 0.0 {
        format!("{:.1} MB/s incl. waiting", result.allreduce_bytes as f64 / result.allreduce_seconds / 1e6)
    } else {
        "-".into()
    };
    rows.add_row([
        "allreduce, rank 0, last attempt",
        &format!(
            "{} calls, {}, {bandwidth}, over {}",
            result.allreduce_calls,
            size(result.allreduce_bytes),
            result.transport
        ),
    ]);
    if let Some(time) = figures.submit_to_running {
        rows.add_row(["submit to running", &format!("{:.0} ms", time.as_secs_f64() * 1e3)]);
    }
    rows.add_row(["total time", &format!("{:.1} s", show.started.elapsed().as_secs_f64())]);
    rows.add_row(["logs", &stage.cluster.logs().display().to_string()]);
    show.step("done");
    show.line(&rows.to_string());
    if result.accuracy < ACCURACY_WANTED {
        bail!("the accuracy is below {:.0} %", 100.0 * ACCURACY_WANTED);
    }
    Ok(())
}

/// The interpreter that has torch and firefly.
fn find_python(given: Option<&Path>, ff: &Path) -> Result<PathBuf> {
    let mut candidates: Vec<PathBuf> = match given {
        Some(path) => vec![std::path::absolute(path)?],
        None => {
            let mut list = Vec::new();
            if let Some(venv) = std::env::var_os("VIRTUAL_ENV") {
                list.push(PathBuf::from(venv).join("bin/python"));
            }
            // A binary in PROJECT/target/PROFILE finds the environment that `make` made.
            list.extend(ff.ancestors().skip(1).take(4).map(|dir| dir.join(".venv/bin/python")));
            list.push(std::path::absolute(".venv/bin/python")?);
            list
        }
    };
    candidates.retain(|c| c.exists());
    for python in &candidates {
        // Not canonicalised: a virtual environment is found by the link's own place.
        let check = Command::new(python)
            .args(["-c", "import torch, firefly, sklearn; print(firefly.__name__)"])
            .stdin(Stdio::null())
            .output();
        match check {
            Ok(output) if output.status.success() => return Ok(python.clone()),
            Ok(output) if given.is_some() || python == candidates.last().unwrap_or(python) => {
                let why = String::from_utf8_lossy(&output.stderr);
                bail!(
                    "{} cannot import torch, firefly and scikit-learn ({}): `make quickstart` installs them, \
                     or use `ff quickstart --native`",
                    python.display(),
                    why.lines().last().unwrap_or("no message")
                );
            }
            _ => {}
        }
    }
    bail!(
        "no Python with torch and firefly was found: run `make quickstart`, name one with --python, or use `ff quickstart --native`"
    )
}

/// The digits for the native variant.
fn find_digits(given: Option<&Path>, ff: &Path) -> Result<PathBuf> {
    if let Some(path) = given {
        if !path.is_file() {
            bail!("{} does not exist", path.display());
        }
        return Ok(std::path::absolute(path)?);
    }
    let near = ff.ancestors().skip(1).take(4).map(|dir| dir.join(".cache/digits.csv.gz"));
    near.chain([std::path::absolute(".cache/digits.csv.gz")?]).find(|p| p.is_file()).context(
        "cannot find the digits data set: run `make digits` to fetch it with pip, or pass scikit-learn's \
         digits.csv.gz with --digits",
    )
}
