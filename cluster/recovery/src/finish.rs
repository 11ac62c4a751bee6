//! The second step of a recovery, `ff backup recover`: files, the list of losses, jobs and the schedule.

use crate::cluster::Cluster;
use crate::control_plane::{MAX_CONTROL_PLANE_LAG_MS, RoleBackup, close};
use crate::jobs::{self, JobReport};
use crate::losses::{self, Losses};
use crate::manifest::{Choice, select};
use crate::schedule::{Access, Origin};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_console::plural;
use firefly_context::routing;
use firefly_types::text::visible;
use fs3_backup::{Backup, Failure, Repository, RestoreOptions};
use serde::Serialize;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The result of a recovery.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// The ID and the time of the file backup.
    pub backup: String,
    pub backup_unix_ms: u64,
    /// The files that this command restored. `None` if an earlier one had restored all.
    pub restored_files: Option<u64>,
    /// The files that an earlier attempt had restored.
    pub skipped_files: u64,
    /// The paths that the backup has, but that this command could not restore.
    pub lost: Vec<Failure>,
    /// Files that existed with other contents, and were not replaced.
    pub kept: Vec<String>,
    /// `None` if they are unknown, or were reported earlier.
    pub losses: Option<Losses>,
    pub jobs: JobReport,
    /// Other losses.
    pub notes: Vec<String>,
}

/// Restores the files, writes the list of losses to `report`, and releases the jobs and the schedule. After the files are
/// restored, a repetition only examines the held jobs again.
pub async fn finish(cluster: &Cluster, report: &Path, skips_damaged: bool) -> Result<Outcome> {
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
        let repository = Repository::open(&schedule.access.destination(None)).await?;
        let (backup, manifest) =
            select(&repository, &cluster.context.secret, Choice::Id(&origin.backup)).await?;
        let options = RestoreOptions { resume: true, ..RestoreOptions::default() };
        let restored = repository.restore(&cluster.client(), &backup, &options).await;
        let restored = restored.context("the recovery is not finished; repeat this command to continue")?;
        for failure in &restored.failures {
            writeln!(file, "lost\t{}\t{}", visible(&failure.path), visible(&failure.error))?;
        }
        for path in &restored.kept {
            writeln!(file, "kept\t{}", visible(path))?;
        }
        file.flush()?;
        if let Some(first) = restored.failures.first() {
            let (count, report) = (plural(restored.failures.len(), "path"), report.display());
            let what = format!(
                "cannot restore {count}, such as {}: {} ({report} lists them)",
                first.path, first.error
            );
            if !skips_damaged {
                bail!("{what}. Fix the cause and repeat this command, or give them up with --skip-damaged");
            }
            // A repetition of the command still reports the loss.
            origin.notes.push(format!("the recovery could not restore {count}"));
        }
        (outcome.restored_files, outcome.skipped_files) = (Some(restored.files), restored.skipped);
        (outcome.lost, outcome.kept) = (restored.failures, restored.kept);
        match list_losses(&origin, &schedule.access, &repository, &backup, file).await {
            Ok(losses) => outcome.losses = Some(losses),
            Err(error) => {
                outcome.notes.push(format!("the changes after the file backup are unknown: {error:#}"))
            }
        }
        let replication = routing(&mut cluster.context.manager().await?).await?.replication;
        if replication < manifest.replication {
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
        cluster.store(&schedule).await?;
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
    access: &Access,
    repository: &Repository,
    backup: &Backup,
    mut report: BufWriter<File>,
) -> Result<Losses> {
    let location = origin.control_plane.as_ref().context("there is no backup of the metadata")?;
    let metadata = RoleBackup::find(location, "meta", access).await?;
    let unix_ms = metadata.unix_ms();
    ensure!(unix_ms + MAX_CONTROL_PLANE_LAG_MS >= backup.time_ms, "the backup of the metadata is older");
    let (scratch, browser) = (tempfile::tempdir()?, repository.browse(backup).await?);
    let store = metadata.open(scratch.path()).await?;
    let compared = store.clone();
    let compare = move || {
        let losses = losses::compare(&*compared, &browser, &mut report)?;
        report.into_inner()?.sync_all()?;
        anyhow::Ok(Losses { unix_ms, ..losses })
    };
    let losses = tokio::task::spawn_blocking(compare).await?;
    close(store).await?;
    losses
}
