//! `ff backup rehearse`: a recovery into a temporary cluster, beside the running one.

use super::files::absolute;
use super::recover::print_outcome;
use crate::cmd::fs::paths::{Role, each, resolve_paths};
use crate::cmd::up;
use crate::signals::termination;
use anyhow::{Context as _, Result, anyhow, ensure};
use firefly_console::plural;
use firefly_context::Global;
use firefly_local::{LocalCluster, STOP_GRACE, Shape};
use firefly_recovery::{Cluster, FinishOptions, Outcome, RecoverArgs};
use firefly_store::BackupPlace;
use firefly_types::ByteSize;
use serde_json::json;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Instant;

/// Try a recovery in a temporary cluster on this machine, and report what came back
///
/// The real cluster can keep running. The temporary one keeps one replica of each file, runs no job, and writes nothing to
/// the backups. The exit code is 1 if a file is lost, or comes from an older backup.
#[derive(clap::Args, Clone, Debug)]
pub struct RehearseArgs {
    /// Files and directories to restore. Default: all
    paths: Vec<PathBuf>,
    /// The recovery file from `ff backup schedule set`
    #[arg(long, value_name = "FILE")]
    recovery_file: PathBuf,
    /// New local directory for the temporary cluster. It needs space for the restored files
    #[arg(long, value_name = "DIR", default_value = "firefly-rehearsal")]
    dir: PathBuf,
    /// Location of the file backup, such as a copy [default: the one in the recovery file]
    #[arg(long, value_name = "LOCATION")]
    repo: Option<BackupPlace>,
    /// Use this file backup [default: the newest one of all files]
    #[arg(long, value_name = "ID")]
    backup_id: Option<String>,
    /// Location of the control plane's backup, if it has moved
    #[arg(long, value_name = "LOCATION")]
    backup: Option<BackupPlace>,
    /// Do not use the control plane's backup
    #[arg(long)]
    files_only: bool,
    /// Write the complete list of missing and outdated files here
    #[arg(long, value_name = "FILE", default_value = "firefly-rehearsal-report.txt")]
    report: PathBuf,
    /// Start although the files may not fit
    #[arg(long)]
    ignore_capacity: bool,
    /// Leave the temporary cluster running, to inspect its files
    #[arg(long)]
    keep: bool,
}

async fn recover(cluster: &LocalCluster, args: &RehearseArgs) -> Result<Outcome> {
    let RehearseArgs { paths, repo, backup_id, files_only, report, ignore_capacity, .. } = args.clone();
    let source = RecoverArgs { recover: None, repo, backup_id, files_only, is_rehearsal: true };
    // Without agents, no job can start.
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 0, control: 1 };
    up::recovery::create(cluster, &shape, &args.recovery_file, &source, args.backup.as_ref()).await?;
    cluster.start(&std::env::current_exe()?, |_| ())?;
    up::await_serving(cluster).await?;
    let options = FinishOptions {
        report,
        skip_damaged: true,
        ignore_capacity,
        rehearsed: Some(paths.iter().map(absolute).collect()),
    };
    let global = Global { state: Some(cluster.state().into()), json: false };
    Cluster::with(&global, async |cluster| firefly_recovery::finish(cluster, &options).await).await
}

pub(super) async fn rehearse(mut args: RehearseArgs, global: &Global) -> Result<()> {
    resolve_paths(each(&mut args.paths, Role::Read), global).await?;
    let dir = std::path::absolute(&args.dir)?;
    let (shown, interrupted) = (dir.display(), termination()?);
    // The command also works on a machine without a cluster.
    if let Ok(context) = global.open() {
        firefly_recovery::check_outside(&context, &dir).context("cannot rehearse in this --dir")?;
    }
    let created = std::fs::DirBuilder::new().mode(0o700).create(&dir);
    created.with_context(|| format!("cannot create {shown}; choose a new directory with --dir"))?;
    let (cluster, started) = (LocalCluster::at(&dir), Instant::now());
    let outcome = tokio::select! {
        outcome = recover(&cluster, &args) => outcome,
        () = interrupted => Err(anyhow!("the rehearsal was interrupted")),
    };
    let seconds = started.elapsed().as_secs_f64();
    if args.keep && cluster.exists() {
        eprintln!(
            "ff: the cluster in {shown} stays: see `ff --state {shown} fs ls /`, and stop it with `ff --state {shown} down`"
        );
    } else {
        if cluster.exists() {
            cluster.stop(STOP_GRACE, |_| ())?;
        }
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {shown}"))?;
    }
    let outcome = outcome?;
    if global.json {
        let mut report = json!(outcome);
        report["seconds"] = json!(seconds);
        println!("{report:#}");
    } else {
        print_outcome(&outcome, &args.report, "A recovery would release");
        println!("The rehearsal restored {} in {seconds:.0} s.", ByteSize(outcome.restored_bytes));
    }
    let count = outcome.lost.len() + outcome.older.len();
    ensure!(count == 0, "the backup did not supply {}; see {}", plural(count, "path"), args.report.display());
    Ok(())
}
