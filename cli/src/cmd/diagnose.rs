//! `ff doctor`: the checks of every machine and of the paths between them, and the file for a bug report.

use crate::cmd::status_report::Status;
use anyhow::{Context as _, Result, bail};
use firefly_console::plural;
use firefly_context::{Context, Global, MACHINE_DATA, MACHINE_STATE};
use firefly_doctor::status::Facts;
use firefly_doctor::{Finding, Host, MAX_RUN_TIME, Machine, Plan, Severity, Survey, diagnose, node_findings};
use firefly_local::LocalCluster;
use firefly_node::NodeConfig;
use firefly_types::Span;
use serde_json::{Value, json};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Check every machine and the network between them, and name the fix for each problem
///
/// Each machine checks its kernel, cgroups, container tools, GPUs, disk space and mount. It then tests the ports, the
/// MTU, the host name and RDMA of every other machine. Clocks and users' IDs are compared, and the problems of
/// `ff status --check` are included. The checks change nothing, need no ssh, and work without a quorum.
///
/// Without a cluster, or without the cluster secret, only this machine is checked. Exits with code 1 if there is an
/// error; warnings and notes do not count.
#[derive(clap::Args, Clone, Debug)]
pub struct DiagnoseArgs {
    /// Further machines to check, such as those that a control plane without a quorum cannot list
    #[arg(value_name = "HOST")]
    hosts: Vec<String>,
    /// Also write a JSON file for a bug report: versions, configurations, status, results and recent logs, without
    /// secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Time limit of the checks, from 10s to 10m
    #[arg(long, default_value = "45s", value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Duration,
}

/// A shorter limit would expire before a connection to a machine that is off.
const MIN_TIMEOUT: Duration = Duration::from_secs(10);

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = text.parse::<Span>()?.0;
    (MIN_TIMEOUT..=MAX_RUN_TIME).contains(&timeout).then_some(timeout).ok_or("expected 10s to 10m".into())
}

/// The results of all checks.
struct Examination {
    status: Option<Status>,
    machines: Vec<Machine>,
    findings: Vec<Finding>,
}

/// Runs `ff doctor`.
pub async fn run(args: &DiagnoseArgs, global: &Global) -> Result<()> {
    let opened = global.open();
    let state =
        opened.as_ref().map_or_else(|_| state_without_access(global), |context| Ok(context.state.clone()))?;
    let (local, mut findings) = local_host(&state);
    let context =
        opened.as_ref().ok().filter(|context| !context.has_token && context.secret.grant().is_none());
    if context.is_none() && (opened.is_ok() || state.join("cluster.toml").exists()) {
        let why = opened
            .as_ref()
            .map_or_else(|error| format!("{error:#}"), |_| "it lacks the cluster secret".into());
        let fix = "run `ff doctor` as root on a machine that has the secret";
        findings.push(Finding::note(
            "access",
            format!("this command has checked only this machine: {why}"),
            fix,
        ));
    }
    if context.is_none() && !args.hosts.is_empty() {
        bail!("cannot check other machines without the cluster secret: run this command as root on a server");
    }
    let mut examination = examine(args, context, &local).await?;
    if let (Ok(context), None) = (&opened, context) {
        findings.extend(firefly_doctor::check_upstream(&context.cluster).await);
    }
    examination.findings.extend(findings);
    examination.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));

    if global.json {
        println!("{}", serde_json::to_string_pretty(&examination.to_json())?);
    } else {
        examination.print();
    }
    if let Some(file) = &args.bundle {
        let written = write_bundle(file, &examination, &local, opened.as_ref().ok());
        written.with_context(|| format!("cannot write the bundle {}", file.display()))?;
        eprintln!(
            "ff: wrote {}; it has host names, addresses and user names, so read it before you share it",
            file.display()
        );
    }
    match examination.count(Severity::Error) {
        0 => Ok(()),
        errors => bail!("found {}", plural(errors, "error")),
    }
}

/// The directory whose configurations describe this machine, if no cluster can be opened.
fn state_without_access(global: &Global) -> Result<PathBuf> {
    let own = global.state_dir()?;
    Ok(if global.state.is_some() || own.join("cluster.toml").exists() { own } else { MACHINE_STATE.into() })
}

/// This machine according to the configurations in `state`, and the problems of those files.
fn local_host(state: &Path) -> (Host, Vec<Finding>) {
    let local = LocalCluster::at(state);
    let files =
        |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let roles = files(state.join("conf")).filter(|file| file.extension().is_some_and(|end| end == "toml"));
    let (mut hosts, mut findings) = (Vec::new(), Vec::new());
    for file in roles.chain(Some(state.join("node.toml")).filter(|file| std::fs::File::open(file).is_ok())) {
        match NodeConfig::load(&file) {
            Ok(config) => hosts.push(firefly_node::health::host(&config, &file)),
            Err(error) => {
                findings.push(Finding::error("configuration", format!("{error:#}"), "correct the file"))
            }
        }
    }
    let mut host = hosts.into_iter().reduce(Host::merge).unwrap_or_else(|| {
        // A machine without a cluster is checked for every role. One that has only cluster.toml is a client.
        let is_new = !state.join("cluster.toml").exists();
        let data_dirs = Vec::from_iter(is_new.then(|| PathBuf::from(MACHINE_DATA)));
        Host {
            plan: Plan { agent: is_new, disks: data_dirs.clone(), data_dirs, ..Plan::default() },
            ..Host::default()
        }
    });
    // `ff serve` follows a change of address, and nothing mounts a cluster of `ff up` at boot.
    host.plan.address = None;
    host.plan.mount_source.take_if(|_| state.join("conf").exists());
    host.logs.extend(files(local.logs()).chain(
        [Path::new(MACHINE_DATA).join("node.log")].into_iter().filter(|_| state == Path::new(MACHINE_STATE)),
    ));
    (host, findings)
}

async fn examine(args: &DiagnoseArgs, context: Option<&Context>, local: &Host) -> Result<Examination> {
    let (started, collects_files) = (Instant::now(), args.bundle.is_some());
    let (mut status, mut machines) = (None, Vec::new());
    if let Some(context) = context {
        status = timeout_at(started + args.timeout / 2, Status::of(context)).await.ok().transpose()?;
        machines =
            status.as_ref().map_or(&Facts::configured(&context.cluster), |status| &status.facts).machines();
        for host in &args.hosts {
            if machines.iter().all(|machine| machine.host != *host) {
                machines.push(Machine { host: host.clone(), ..Machine::default() });
            }
        }
        // A cluster on loopback has no diagnostics service, so this process examines its machine.
        machines.retain(|machine| !firefly_types::interfaces::is_loopback(&machine.host));
        let survey = Survey {
            secret: &context.secret,
            port: firefly_doctor::PORT,
            deadline: started + args.timeout,
            collects_files,
        };
        machines = survey.run(machines).await;
    }
    let has_roles = !local.configs.is_empty();
    if machines.is_empty() || (has_roles && !machines.iter().any(Machine::is_local)) {
        let report = local.inspect().await;
        let is_own = |machine: &Machine| machine.host.parse().is_ok_and(|ip| report.addresses.contains(&ip));
        let at = machines.iter().position(is_own).unwrap_or_else(|| {
            machines.push(Machine { host: report.host_name.clone(), ..Machine::default() });
            machines.len() - 1
        });
        machines[at].set_report(report);
        if collects_files {
            machines[at].files = local.collect(context.map(|context| &context.secret)).await;
        }
    }
    // A running agent knows more about its features than a check from outside.
    for node in status.iter().flat_map(|status| status.facts.compute_nodes()) {
        let only = (machines.len() == 1).then_some(0);
        let at = machines.iter().position(|machine| machine.host == node.address).or(only);
        if let Some(report) = at.and_then(|at| machines[at].report.as_mut()) {
            report.findings.retain(|finding| finding.check != "features");
            report.findings.extend(node_findings(node, &report.findings));
        }
    }
    // Causes come before their effects, which the status shows.
    let mut findings = diagnose(&machines);
    if context.is_some() {
        findings.extend(cluster_findings(status.as_ref(), &findings, &machines));
    }
    Ok(Examination { status, machines, findings })
}

/// The problems of `ff status --check`.
fn cluster_findings(status: Option<&Status>, causes: &[Finding], machines: &[Machine]) -> Vec<Finding> {
    let Some(Status { facts, verdict, .. }) = status else {
        return vec![Finding::error(
            "status",
            "the servers did not reply in time",
            "`ff doctor --timeout 2m`",
        )];
    };
    let mut findings = firefly_doctor::status_findings(&verdict.problems, causes, machines);
    findings.extend(facts.network.up().into_iter().flat_map(firefly_doctor::plaintext_links));
    if facts.is_partial() {
        let problem = "the control plane cannot list all machines now, so some may not have been checked";
        findings.push(Finding::note("status", problem, "name them: `ff doctor HOST...`"));
    }
    findings
}

impl Examination {
    fn count(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }

    fn to_json(&self) -> Value {
        let machine = |machine: &Machine| {
            json!({
                "host": machine.host,
                "name": machine.name,
                "checked": machine.report.is_some(),
                "version": machine.report.as_ref().map(|report| &report.version),
                "clock_ahead_ms": machine.clock.map(|clock| clock.ahead_ms),
            })
        };
        json!({
            "healthy": self.count(Severity::Error) == 0,
            "findings": self.findings,
            "machines": self.machines.iter().map(machine).collect::<Vec<_>>(),
        })
    }

    fn print(&self) {
        self.findings.iter().for_each(|finding| println!("{finding}"));
        let checked = self.machines.iter().filter(|machine| machine.report.is_some()).count();
        let paths: usize = self.machines.iter().map(|machine| machine.paths.len()).sum();
        println!(
            "checked {checked} of {} and {} between them: {}, {}",
            plural(self.machines.len(), "machine"),
            plural(paths, "path"),
            plural(self.count(Severity::Error), "error"),
            plural(self.count(Severity::Warning), "warning")
        );
    }
}

fn write_bundle(
    file: &Path,
    examination: &Examination,
    local: &Host,
    context: Option<&Context>,
) -> Result<()> {
    let mut bundle = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "created_unix_s": firefly_control::unix_seconds(),
        "cluster": context.map(|context| &context.cluster),
        "findings": examination.findings,
        "status": examination.status.as_ref().map(Status::to_json),
        "machines": examination.machines,
    });
    local.redactor(context.map(|context| &context.secret)).redact_json(&mut bundle);
    let mut output =
        std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(file)?;
    // An existing file keeps its mode otherwise.
    if output.metadata()?.is_file() {
        output.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    }
    Ok(output.write_all(&serde_json::to_vec_pretty(&bundle)?)?)
}
