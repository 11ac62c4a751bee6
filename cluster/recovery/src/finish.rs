//! The second step of a recovery, `ff backup recover`: files, the list of losses, jobs and the schedule.

use crate::choice::{Choice, Selected, select};
use crate::cluster::Cluster;
use crate::coding;
use crate::control_plane::{MAX_CONTROL_PLANE_LAG_MS, RoleBackup, close};
use crate::jobs::{self, JobReport};
use crate::losses::{self, Losses};
use crate::schedule::{Access, Origin};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_console::plural;
use firefly_context::routing;
use firefly_types::ClusterSecret;
use firefly_types::text::visible;
use fs3_backup::{Backup, Failure, Older, Recovered, Repository, RestoreOptions};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The options of `ff backup recover`.
#[derive(clap::Args, Clone, Debug)]
pub struct FinishOptions {
    /// Write the complete list of missing and outdated files here
    #[arg(long, value_name = "FILE", default_value = "firefly-recovery-report.txt")]
    pub report: PathBuf,
    /// Finish although some files cannot be restored, and take their versions from older backups
    #[arg(long)]
    pub skip_damaged: bool,
    /// Start although the files may not fit
    #[arg(long)]
    pub ignore_capacity: bool,
    /// In a rehearsal, the paths to restore. Empty: all.
    #[arg(skip)]
    pub rehearsed: Option<Vec<PathBuf>>,
}

/// The result of a recovery.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// The ID and the time of the file backup.
    pub backup: String,
    pub backup_unix_ms: u64,
    /// The files that this command restored. `None` if an earlier one had restored all.
    pub restored_files: Option<u64>,
    /// Their bytes.
    pub restored_bytes: u64,
    /// The files that an earlier attempt had restored.
    pub skipped_files: u64,
    /// The paths that this command could not restore from any backup.
    pub lost: Vec<Failure>,
    /// The paths that come from older backups.
    pub older: Vec<Older>,
    /// Files that existed with other contents, and were not replaced.
    pub kept: Vec<String>,
    /// `None` if they are unknown, or were reported earlier.
    pub losses: Option<Losses>,
    pub jobs: JobReport,
    /// Other losses.
    pub notes: Vec<String>,
}

/// Restores the files, writes the list of losses, and releases the jobs and the schedule. After the files are
/// restored, a repetition only examines the held jobs again.
pub async fn finish(cluster: &Cluster, options: &FinishOptions) -> Result<Outcome> {
    let report = &options.report;
    let refusal = "this cluster was not created by a recovery. On new machines, start with `ff cluster create \
                   --recover FILE` or `ff up --recover FILE`. For files of this cluster, use `ff backup restore`";
    let read = async || {
        let schedule = cluster.unseal(&cluster.state().await?.context(refusal)?)?;
        anyhow::Ok((schedule.origin.clone().context(refusal)?, schedule))
    };
    let mut lock = None;
    if !read().await?.0.has_files {
        lock = cluster.lock(false).await?;
        if lock.is_none() {
            tracing::warn!("waiting for another `ff backup recover`, or for the lock of one that was killed");
            lock = cluster.lock(true).await?;
        }
    }
    let (mut origin, mut schedule) = read().await?;
    ensure!(
        origin.is_rehearsal == options.rehearsed.is_some(),
        "this cluster is a rehearsal, which never runs jobs or takes backups: stop it with `ff down`, and delete it"
    );
    let mut outcome = Outcome {
        backup: origin.backup.clone(),
        backup_unix_ms: origin.backup_ms,
        notes: origin.notes.clone(),
        ..Outcome::default()
    };
    if !origin.has_files {
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(report);
        let file = file.with_context(|| {
            format!("cannot write {}: choose another file with --report", report.display())
        })?;
        let mut file = BufWriter::new(file);
        let repository = Repository::open(&schedule.destination()).await?;
        let Selected { backup, manifest, older: history, .. } =
            select(&repository.list().await?, &cluster.context.secret, Choice::Id(&origin.backup))?;
        let (paths, ignores_capacity) =
            (options.rehearsed.clone().unwrap_or_default(), options.ignore_capacity);
        let selection = RestoreOptions { paths, resume: true, ignores_capacity, ..RestoreOptions::default() };
        let recovered =
            repository.recover(&cluster.client(), &backup, &history, &selection, options.skip_damaged).await;
        let Recovered { report: mut restored, older, lost } = recovered.context(if origin.is_rehearsal {
            "the rehearsal has failed"
        } else {
            "the recovery is not finished; repeat this command to continue"
        })?;
        for failure in &lost {
            writeln!(file, "lost\t{}\t{}", visible(&failure.path), visible(&failure.error))?;
        }
        for Older { path, backup, .. } in &older {
            writeln!(file, "older\t{}\tfrom backup {backup:.8}", visible(path))?;
        }
        // Also after a failure, because encoding frees space for the next attempt.
        if !origin.is_rehearsal {
            restored.uncoded = coding::enable(cluster, restored.uncoded).await;
            outcome.notes.extend(restored.coding_warning());
        }
        // After an interruption, the versions from older backups exist already.
        let older_paths: BTreeSet<&Path> = older.iter().map(|older| older.path.as_ref()).collect();
        let is_older = |path: &Path| path.ancestors().any(|above| older_paths.contains(above));
        outcome.kept = restored.kept.into_iter().filter(|path| !is_older(path.as_ref())).collect();
        for path in &outcome.kept {
            writeln!(file, "kept\t{}", visible(path))?;
        }
        file.flush()?;
        if let Some(Failure { path, error }) = restored.failures.first() {
            bail!(
                "cannot restore {}, such as {path}: {error} ({} lists them). Fix the cause and repeat this command. If \
                 the backup is damaged, --skip-damaged takes older versions",
                plural(restored.failures.len(), "path"),
                report.display()
            );
        }
        // A repetition of the command still reports these.
        for (count, what) in [(lost.len(), "could not restore"), (older.len(), "used older backups for")] {
            origin
                .notes
                .extend((count > 0).then(|| format!("the recovery {what} {}", plural(count, "path"))));
        }
        (outcome.restored_files, outcome.restored_bytes) = (Some(restored.files), restored.bytes);
        if !selection.paths.is_empty() {
            outcome.notes.push("only a rehearsal of all files lists the changes after the backup".into());
        } else {
            let older = older_paths.iter().map(PathBuf::from).collect();
            let credentials = (&schedule.access, &cluster.context.secret);
            match list_losses(&origin, credentials, &repository, (&backup, older), file).await {
                Ok(losses) => outcome.losses = Some(losses),
                Err(error) => {
                    outcome.notes.push(format!("the changes after the file backup are unknown: {error:#}"))
                }
            }
        }
        (outcome.skipped_files, outcome.lost, outcome.older) = (restored.skipped, lost, older);
        let replication = routing(&mut cluster.context.manager().await?).await?.replication;
        if replication < manifest.replication && !origin.is_rehearsal {
            let (lost, now) = (manifest.replication, plural(replication, "replica"));
            outcome
                .notes
                .push(format!("files have {now}, and had {lost}: add machines, and see `ff fs replication`"));
        }
        cluster.fs.client().sync().await?;
        ensure!(
            lock.is_some_and(|lock| !lock.is_lost()),
            "the recovery has lost its lock: repeat this command"
        );
        schedule.origin = Some(Origin { has_files: true, ..origin.clone() });
        if !origin.is_rehearsal {
            cluster.store(&schedule).await?;
        }
    }
    let released = jobs::release(cluster, &origin).await;
    outcome.jobs = released.with_context(|| {
        format!(
            "the files are restored (see {}), but jobs are still held; repeat this command",
            report.display()
        )
    })?;
    Ok(outcome)
}

async fn list_losses(
    origin: &Origin,
    (access, secret): (&Access, &ClusterSecret),
    repository: &Repository,
    (backup, older): (&Backup, BTreeSet<PathBuf>),
    mut report: BufWriter<File>,
) -> Result<Losses> {
    let location = origin.control_plane.as_ref().context("there is no backup of the metadata")?;
    let metadata = RoleBackup::find(location, "meta", access).await?;
    let unix_ms = metadata.unix_ms();
    let is_current = unix_ms + MAX_CONTROL_PLANE_LAG_MS >= backup.time_ms || backup.is_from_future();
    ensure!(is_current, "the backup of the metadata is older");
    let (scratch, browser) = (tempfile::tempdir()?, repository.browse(backup).await?);
    let store = metadata.open(scratch.path(), secret).await?;
    let compared = store.clone();
    let compare = move || {
        let losses = losses::compare(&*compared, &browser, &older, &mut report)?;
        report.into_inner()?.sync_all()?;
        anyhow::Ok(Losses { unix_ms, ..losses })
    };
    let losses = tokio::task::spawn_blocking(compare).await?;
    close(store).await?;
    losses
}
