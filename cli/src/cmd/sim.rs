//! `ff sim`: try the scheduler's policies on a cluster in this computer.

use anyhow::{Context as _, Result};
use firefly_console::out::Out;
use firefly_console::table::table;
use firefly_context::{Global, Usage, input};
use firefly_types::{ByteSize, Span};
use indicatif::{ProgressBar, ProgressStyle};
use scheduler_core::{GroupPolicy, Policy};
use scheduler_sim::{Cluster, FaultRate, Load, Mix, Named, Plan, Report, Watch};
use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Simulate scheduling policies on generated or recorded workloads
#[derive(clap::Subcommand, Clone, Debug)]
pub enum SimCommand {
    /// Run a workload under several policies and compare them
    ///
    /// Without --jobs, the workload is generated. Ctrl-C stops the simulation and reports the partial
    /// results.
    Replay(Box<ReplayArgs>),
    /// Generate a workload as CSV
    Gen(GenArgs),
    /// Replay a scheduler's event log and show the decisions that differ
    ReplayLog(ReplayLogArgs),
}

/// A machine room of equal nodes: `1250/2` is 1,250 nodes in two zones.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    nodes: u32,
    zones: u32,
}

impl FromStr for Room {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (nodes, zones) = text.split_once('/').unwrap_or((text, "1"));
        let number = |s: &str| s.parse::<u32>().ok().filter(|n| (1..=100_000).contains(n));
        match (number(nodes), number(zones)) {
            (Some(nodes), Some(zones)) if zones <= nodes => Ok(Self { nodes, zones }),
            _ => Err(format!("invalid cluster size {text:?}: expected NODES or NODES/ZONES, such as 1250/2")),
        }
    }
}

/// `none`, `low`, `nominal`, `high`, or interruptions per 1,000 node-days.
fn fault_rate(text: &str) -> Result<FaultRate, String> {
    match text {
        "none" => Ok(FaultRate(0.0)),
        "low" => Ok(FaultRate::LOW),
        "nominal" => Ok(FaultRate::NOMINAL),
        "high" => Ok(FaultRate::HIGH),
        number => match number.parse::<f64>() {
            Ok(rate) if (0.0..=10_000.0).contains(&rate) => Ok(FaultRate(rate)),
            _ => Err("use none, low, nominal, high, or interruptions per 1,000 node-days".into()),
        },
    }
}

const MAX_DAYS: f64 = 3_650.0;

fn days(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(days) if (0.0..=MAX_DAYS).contains(&days) => Ok(days),
        _ => Err(format!("use a number of days, at most {MAX_DAYS}")),
    }
}

fn duration_in_days(text: &str) -> Result<f64, String> {
    let days = text.parse::<Span>()?.0.as_secs_f64() / 86_400.0;
    if days <= MAX_DAYS { Ok(days) } else { Err(format!("use at most {MAX_DAYS}d")) }
}

fn load(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(load) if load > 0.0 && load <= 10.0 => Ok(load),
        _ => Err("use a number above 0 and up to 10: the ratio of submitted work to cluster capacity".into()),
    }
}

/// What a workload is made of.
#[derive(clap::Args, Clone, Debug)]
pub struct Workload {
    /// Number of identical 8-GPU nodes, and of zones
    #[arg(long, value_name = "NODES[/ZONES]", default_value = "1250/2", conflicts_with = "nodes")]
    cluster: Room,
    /// Read the nodes from a file, one per line
    #[arg(long, value_name = "FILE")]
    nodes: Option<PathBuf>,
    /// Published workload that generated jobs resemble: rsc, acme or philly
    #[arg(long, default_value = "rsc")]
    mix: Mix,
    /// Offered load: the ratio of submitted work to cluster capacity
    #[arg(long, default_value = "1.1", value_parser = load)]
    load: f64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Format of trace files.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trace {
    /// Firefly's CSV format, as written by `ff sim gen`
    Firefly,
    /// Alibaba's openb trace; copies of it are overlaid to reach --load
    Openb,
    /// Jobs exported by Slurm's `sacct --parsable2`; nodes in Firefly's CSV format
    Sacct,
}

/// Options of `ff sim replay`.
#[derive(clap::Args, Clone, Debug)]
pub struct ReplayArgs {
    /// Read the jobs from a file instead of generating them
    #[arg(long, value_name = "FILE")]
    jobs: Option<PathBuf>,
    /// Format of --jobs and --nodes
    #[arg(long, value_enum, default_value = "firefly")]
    trace: Trace,
    /// With --trace sacct, assume that all jobs save checkpoints and can be preempted
    #[arg(long)]
    suspendable: bool,
    #[command(flatten)]
    workload: Workload,
    /// Policies to compare: the presets default, easy (EASY backfill), easy-fair-share and fifo, las (least
    /// attained service), oracle (shortest remaining time), ours (the site's policy)
    #[arg(long, value_delimiter = ',', default_value = "fifo,easy,las,oracle,ours")]
    policies: Vec<Named>,
    /// Scheduling policy file (TOML) with quotas, teams, groups and timings. `ours` also uses its rules
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Spare nodes without a group, reserved for restarting jobs after a fault; other jobs use them until preempted.
    /// The default is 4
    #[arg(long, conflicts_with = "policy")]
    standbys: Option<u32>,
    /// Node failure rate: none, low, nominal, high, or interruptions per 1,000 node-days
    #[arg(long, default_value = "nominal", value_parser = fault_rate)]
    faults: FaultRate,
    /// Simulated time before measurement starts
    #[arg(long, value_name = "TIME", default_value = "2d", value_parser = duration_in_days)]
    warm_up: f64,
    /// Simulated time to measure
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = duration_in_days)]
    window: f64,
    /// Number of policies to simulate in parallel [default: one per core]
    #[arg(long)]
    threads: Option<usize>,
    /// Write the report as one HTML page, with plots
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write each plot as an SVG file to this directory
    #[arg(long, value_name = "DIR")]
    svg: Option<PathBuf>,
}

/// Options of `ff sim gen`.
#[derive(clap::Args, Clone, Debug)]
pub struct GenArgs {
    #[command(flatten)]
    workload: Workload,
    /// Days of job submissions to generate
    #[arg(long, default_value = "9", value_parser = days)]
    days: f64,
    /// Output file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Options of `ff sim replay-log`.
#[derive(clap::Args, Clone, Debug)]
pub struct ReplayLogArgs {
    /// Event log, in JSON Lines format
    log: PathBuf,
    /// Use this policy file (TOML) instead of the recorded policy
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Maximum number of differences to show
    #[arg(long, default_value_t = 20, value_name = "N")]
    limit: usize,
}

fn open(path: &Path) -> Result<(BufReader<File>, String)> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    Ok((BufReader::new(file), path.display().to_string()))
}

/// Several million jobs. The simulator needs many times this in memory.
const MAX_TABLE: ByteSize = ByteSize(512 << 20);

fn read(path: &Path) -> Result<(Vec<u8>, String)> {
    Ok((input::read(path, MAX_TABLE)?, path.display().to_string()))
}

/// A column with a slip in its name would have no effect, so that is said.
fn tell_unused(file: &str, columns: &[String]) {
    if !columns.is_empty() {
        eprintln!("ff: {file}: ignored columns: {}", columns.join(", "));
    }
}

/// A node's configuration, as far as it is about the site's policy.
#[derive(serde::Deserialize)]
struct NodeFile {
    scheduler: Option<SchedulerSection>,
}

#[derive(serde::Deserialize)]
struct SchedulerSection {
    #[serde(default)]
    policy: Policy,
}

/// A policy by itself, or the table `[scheduler.policy]` of a node's configuration.
fn site(path: &Path) -> Result<Policy> {
    let node: NodeFile = input::configuration(path)?;
    let policy = match node.scheduler {
        Some(section) => section.policy,
        None => input::configuration(path)?,
    };
    policy.validate().map_err(|what| Usage(format!("{}: {what}", path.display())))?;
    Ok(policy)
}

impl Workload {
    fn cluster(&self, trace: Trace) -> Result<Cluster> {
        let Some(path) = &self.nodes else {
            return Ok(Cluster::uniform(self.cluster.nodes, self.cluster.zones));
        };
        let (file, name) = read(path)?;
        Ok(match trace {
            Trace::Firefly | Trace::Sacct => {
                tell_unused(&name, &scheduler_sim::unused_in_nodes(&file));
                scheduler_sim::read_nodes(&*file, &name)?
            }
            Trace::Openb => scheduler_sim::read_openb_nodes(&*file, &name)?,
        })
    }
}

impl ReplayArgs {
    fn plan(&self) -> Result<Plan> {
        let w = &self.workload;
        let cluster = w.cluster(self.trace)?;
        let days = self.warm_up + self.window;
        if self.window <= 0.0 {
            return Err(Usage("--window must be greater than 0".into()).into());
        }
        if self.suspendable && self.trace != Trace::Sacct {
            return Err(Usage("--suspendable needs --trace sacct".into()).into());
        }
        let file_name =
            |p: &Path| p.file_name().map_or_else(String::new, |n| n.to_string_lossy().into_owned());
        let (tasks, source) = match (&self.jobs, self.trace) {
            (None, Trace::Openb) => {
                return Err(Usage("--trace openb needs --nodes FILE and --jobs FILE".into()).into());
            }
            (None, Trace::Sacct) => return Err(Usage("--trace sacct needs --jobs FILE".into()).into()),
            (Some(path), Trace::Sacct) => {
                let (file, name) = read(path)?;
                let tasks = scheduler_sim::read_sacct_jobs(&file, &name, &cluster, self.suspendable)?;
                let span = tasks.last().map_or(0, |task| task.submit_s) as f64 / 86_400.0;
                let source = format!("{}, {} jobs over {span:.1} days", file_name(path), tasks.len());
                (tasks, source)
            }
            (None, Trace::Firefly) => {
                let load = Load { offered: w.load, days };
                (
                    scheduler_sim::generate(&cluster, w.mix, load, w.seed),
                    format!("generated, {:?}, load {}", w.mix, w.load),
                )
            }
            (Some(path), Trace::Firefly) => {
                let (file, name) = read(path)?;
                tell_unused(&name, &scheduler_sim::unused_in_jobs(&file));
                (scheduler_sim::read_jobs(&*file, &name)?, file_name(path))
            }
            (Some(path), Trace::Openb) => {
                let (file, name) = read(path)?;
                let tasks = scheduler_sim::read_openb_jobs(&*file, &name, &cluster, w.load, days, w.seed)?;
                (tasks, format!("{}, time-shifted copies overlaid, load {}", file_name(path), w.load))
            }
        };
        let site = match &self.policy {
            Some(path) => site(path)?,
            None => {
                if self.standbys > Some(0) && cluster.machines.iter().all(|node| !node.group.is_empty()) {
                    let message =
                        "cannot use --standbys: all nodes have a group; set its standbys with --policy";
                    return Err(Usage(message.into()).into());
                }
                let group = GroupPolicy { nodes: 0, standbys: self.standbys.unwrap_or(4) };
                Policy { groups: [(String::new(), group)].into(), ..Policy::default() }
            }
        };
        let about = vec![
            ("workload".into(), source),
            ("faults".into(), format!("{} interruptions per 1,000 node-days", self.faults.0)),
            ("seed".into(), w.seed.to_string()),
        ];
        Ok(Plan {
            cluster,
            tasks,
            faults: self.faults,
            site,
            seed: w.seed,
            warm_up_days: self.warm_up,
            window_days: self.window,
            about,
        })
    }
}

/// Runs `ff sim …`.
pub async fn run(command: SimCommand, global: &Global) -> Result<()> {
    match command {
        SimCommand::Replay(args) => {
            let stop = Arc::new(AtomicBool::new(false));
            let flag = stop.clone();
            tokio::spawn(async move {
                if tokio::signal::ctrl_c().await.is_ok() {
                    flag.store(true, Ordering::Relaxed);
                }
                // The second time it is meant.
                if tokio::signal::ctrl_c().await.is_ok() {
                    std::process::exit(130);
                }
            });
            let json = global.json;
            tokio::task::spawn_blocking(move || replay(&args, json, &stop)).await?
        }
        SimCommand::Gen(args) => generate(&args),
        SimCommand::ReplayLog(args) => replay_log(&args, global.json),
    }
}

fn replay(args: &ReplayArgs, json: bool, stop: &AtomicBool) -> Result<()> {
    let mut plan = args.plan()?;
    plan.about.push(("measured jobs".into(), plan.measured_jobs().map_err(Usage)?));
    let hours = ((plan.warm_up_days + plan.window_days) * 24.0).ceil() as u64;
    let bar = ProgressBar::new(hours * args.policies.len() as u64);
    if let Ok(style) =
        ProgressStyle::with_template("  {bar:40} {percent} % of the simulated hours, {eta} left")
    {
        bar.set_style(style);
    }
    let hour = || bar.inc(1);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = args.threads.unwrap_or(cores);
    let report = scheduler_sim::compare(&plan, &args.policies, threads, Watch { hour: &hour, stop })?;
    bar.finish_and_clear();
    let write = |path: &Path, text: &str| {
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    if let Some(path) = &args.html {
        write(path, &scheduler_sim::page(&report))?;
    }
    if let Some(dir) = &args.svg {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        for figure in scheduler_sim::figures(&report) {
            write(&dir.join(format!("{}.svg", figure.name)), &figure.svg)?;
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }
    show(&report);
    if let Some(path) = &args.html {
        println!("report with plots: {}", path.display());
    }
    Ok(())
}

fn show(report: &Report) {
    println!("{}", scheduler_sim::setting(report));
    for (name, value) in &report.about {
        println!("{name}: {value}");
    }
    if let Some(note) = scheduler_sim::partial(report) {
        println!("{note}");
    }
    let mut shown = table(&scheduler_sim::POLICY_HEAD);
    report.policies.iter().for_each(|p| {
        shown.add_row(scheduler_sim::policy_row(p));
    });
    println!("\n{shown}\n");
    let mut shown = table(&scheduler_sim::SIZE_HEAD);
    for (_, row) in scheduler_sim::size_rows(report) {
        shown.add_row(row);
    }
    println!("{shown}");
    for p in &report.policies {
        if let Some(why) = &p.first_refusal {
            println!("{}: {} jobs were rejected; the first: {why}", p.policy.label(), p.jobs.refused);
            break;
        }
    }
}

fn generate(args: &GenArgs) -> Result<()> {
    let cluster = args.workload.cluster(Trace::Firefly)?;
    let load = Load { offered: args.workload.load, days: args.days };
    let tasks = scheduler_sim::generate(&cluster, args.workload.mix, load, args.workload.seed);
    match &args.out {
        Some(path) => {
            let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
            scheduler_sim::write_jobs(&tasks, file)?;
            println!("{} jobs in {}", tasks.len(), path.display());
        }
        None => scheduler_sim::write_jobs(&tasks, BufWriter::new(Out))?,
    }
    Ok(())
}

fn replay_log(args: &ReplayLogArgs, json: bool) -> Result<()> {
    let policy = args.policy.as_deref().map(site).transpose()?;
    let (file, name) = open(&args.log)?;
    let mut out = Out;
    let mut differences = Vec::new();
    let replayed = scheduler_sim::replay_log(file, &name, policy, &mut |difference| {
        if differences.len() < args.limit {
            differences.push(difference.clone());
        }
    })?;
    if json {
        let differences: Vec<_> = differences
            .iter()
            .map(|d| {
                serde_json::json!({"entry": d.entry, "event": d.event, "missing": d.missing, "added": d.added})
            })
            .collect();
        let outcome = |o: &scheduler_core::Outcome| serde_json::json!({"starts": o.starts, "suspensions": o.suspensions, "jobs_started": o.first_start.len()});
        let value = serde_json::json!({
            "entries": replayed.entries,
            "different": replayed.different,
            "torn": replayed.torn,
            "then": outcome(&replayed.then),
            "now": outcome(&replayed.now),
            "mean_first_start_ms": replayed.mean_first_start_ms(),
            "differences": differences,
        });
        writeln!(out, "{}", serde_json::to_string_pretty(&value)?)?;
        return Ok(());
    }
    for d in &differences {
        writeln!(out, "entry {}: {}", d.entry, scheduler_sim::describe_event(&d.event))?;
        for (sign, decisions) in [('-', &d.missing), ('+', &d.added)] {
            for line in scheduler_sim::describe(decisions) {
                writeln!(out, "  {sign} {line}")?;
            }
        }
    }
    let shown = differences.len() as u64;
    if replayed.different > shown {
        writeln!(out, "… and {} more steps", replayed.different - shown)?;
    }
    if replayed.torn {
        writeln!(out, "the last line is incomplete and was skipped")?;
    }
    writeln!(out, "{} of {} steps were decided differently", replayed.different, replayed.entries)?;
    let mut shown = table(&["", "recorded", "replayed"]);
    shown.add_row([
        "attempts started".into(),
        replayed.then.starts.to_string(),
        replayed.now.starts.to_string(),
    ]);
    shown.add_row([
        "preemptions".into(),
        replayed.then.suspensions.to_string(),
        replayed.now.suspensions.to_string(),
    ]);
    if let Some((then, now)) = replayed.mean_first_start_ms() {
        let text = |ms: f64| scheduler_sim::duration(ms / 1_000.0);
        shown.add_row(["mean time to the first start".into(), text(then), text(now)]);
    }
    writeln!(out, "{shown}")?;
    Ok(())
}
