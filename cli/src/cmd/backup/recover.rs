//! `ff backup recover` and `ff backup repair`.

use crate::cmd::fs::{damage, fsck_report};
use crate::date::moment;
use anyhow::{Result, ensure};
use firefly_console::plural;
use firefly_context::Global;
use firefly_recovery::{
    Cluster, FinishOptions, JobReport, Losses, Outcome, RepairOptions, Repaired, Verdict,
};
use firefly_types::text::visible;
use fs3_backup::{Older, Repository};
use serde_json::json;
use std::path::Path;

/// The report file has the other paths.
const MAX_SHOWN: usize = 10;

/// Finish the recovery of a lost cluster: restore all files, list what is missing, and release the jobs
///
/// Run it after `ff cluster create --recover` and the joins of the other machines, or after `ff up --recover` and `ff fs
/// mount`. If it is interrupted, repeat it.
#[derive(clap::Args, Clone, Debug)]
pub struct RecoverArgs {
    #[command(flatten)]
    options: FinishOptions,
}

pub(super) async fn recover(args: &RecoverArgs, cluster: &Cluster, global: &Global) -> Result<()> {
    let outcome = firefly_recovery::finish(cluster, &args.options).await?;
    if global.json {
        println!("{:#}", json!(outcome));
        return Ok(());
    }
    print_outcome(&outcome, &args.options.report, "Released");
    println!(
        "Revocations that the control plane's backup lacked are undone: check `ff token ls`, `ff user ls` and `ff fs key ls`."
    );
    println!("Backups continue on their schedule. Users must log in again, at the new addresses.");
    Ok(())
}

/// `released` is the verb for the jobs that continue.
pub(super) fn print_outcome(outcome: &Outcome, report: &Path, released: &str) {
    let backup = format!("backup {:.8} of {} UTC", outcome.backup, moment(outcome.backup_unix_ms));
    print_lost(outcome, report);
    match outcome.restored_files {
        Some(files) if outcome.skipped_files > 0 => println!(
            "Restored {} from {backup}, in addition to {} from an earlier attempt.",
            plural(files, "file"),
            outcome.skipped_files
        ),
        Some(files) => println!("Restored {} from {backup}.", plural(files, "file")),
        None => println!("The files of {backup} were restored earlier."),
    }
    print_older(outcome, report);
    outcome.losses.iter().for_each(|losses| print_losses(losses, report));
    print_kept(outcome);
    print_jobs(&outcome.jobs, released);
    println!("\nNote: snapshots, the trash and job logs are not in a backup.");
    outcome.notes.iter().for_each(|note| println!("Note: {}.", visible(note)));
}

fn print_older(Outcome { older, .. }: &Outcome, report: &Path) {
    if !older.is_empty() {
        println!(
            "\nOLDER: earlier backups supplied {} ({} lists all):",
            plural(older.len(), "path"),
            report.display()
        );
        for Older { path, backup, backup_unix_ms } in older.iter().take(MAX_SHOWN) {
            println!("  {}: backup {backup:.8} of {} UTC", visible(path), moment(*backup_unix_ms));
        }
    }
}

fn print_lost(Outcome { lost, .. }: &Outcome, report: &Path) {
    if !lost.is_empty() {
        println!(
            "LOST: {} could not be restored ({} lists all):",
            plural(lost.len(), "path"),
            report.display()
        );
        for failure in lost.iter().take(MAX_SHOWN) {
            println!("  {}: {}", visible(&failure.path), visible(&failure.error));
        }
    }
}

fn print_kept(Outcome { kept, backup, .. }: &Outcome) {
    if !kept.is_empty() {
        println!("\nKept {} that had changed in this cluster:", plural(kept.len(), "file"));
        kept.iter().take(MAX_SHOWN).for_each(|path| println!("  {}", visible(path)));
        println!(
            "For the backup's version, run `ff backup restore PATH --backup-id {backup:.8} --to NEW-PATH`."
        );
    }
}

fn print_losses(losses: &Losses, report: &Path) {
    println!(
        "\nChanges after the backup, according to the metadata of {} UTC ({} has all paths):",
        moment(losses.unix_ms),
        report.display()
    );
    for (paths, heading) in [
        (&losses.missing, "missing, because they were created or moved later, or excluded"),
        (&losses.outdated, "outdated, because they were changed later"),
        (&losses.undeleted, "back, although they were deleted or moved later"),
    ] {
        println!("  {} {heading}", paths.count);
        paths.examples.iter().for_each(|path| println!("    {path}"));
    }
}

fn print_jobs(JobReport { released, held, ended }: &JobReport, verb: &str) {
    println!("\n{verb} {}.", plural(released.len(), "job"));
    for (job, step) in released {
        step.iter().for_each(|step| println!("  {job} resumes from step {step}"));
    }
    if !held.is_empty() {
        println!("These jobs stay held. Submit them again, or run `ff job resume JOB`:");
        held.iter().for_each(|(job, cause)| println!("  {job}: {}", visible(cause)));
    }
    if !ended.is_empty() {
        println!(
            "These jobs ended after the file backup, so their last output is missing: {}",
            ended.join(", ")
        );
    }
}

pub(super) async fn repair(
    options: &RepairOptions,
    repository: &Repository,
    cluster: &Cluster,
    global: &Global,
) -> Result<()> {
    let client = cluster.client();
    let report = fsck_report::check(&client.fs, &client.who, global).await?;
    let (backup, files) = firefly_recovery::repair(cluster, repository, &report, options).await?;
    if !options.dry_run && !files.is_empty() {
        damage::note_repair(&client.fs, &client.who).await;
    }
    if global.json {
        let (dry_run, complete) = (options.dry_run, report.is_complete());
        println!(
            "{:#}",
            json!({ "backup": backup.id, "dry_run": dry_run, "complete": complete, "files": files })
        );
    } else {
        let restored = if options.dry_run { "would be restored" } else { "restored" };
        println!(
            "{}; using backup {:.8} of {} UTC",
            plural(files.len(), "damaged file"),
            backup.id,
            moment(backup.time_ms)
        );
        for Repaired { path, verdict, error } in &files {
            let result = match verdict {
                Verdict::Restored => restored.to_owned(),
                Verdict::RestoredOlder => format!("{restored} in an OLDER version"),
                Verdict::Changed => {
                    "changed since the backup; --accept-older restores the older version".into()
                }
                Verdict::NotInBackup => "not in the backup".into(),
                Verdict::NotLive => "skipped, because it is deleted or in a snapshot".into(),
                Verdict::Failed => format!("failed: {}", error.as_deref().unwrap_or_default()),
            };
            println!("{}: {}", visible(path), visible(&result));
        }
    }
    let is_left =
        |file: &&Repaired| matches!(file.verdict, Verdict::Changed | Verdict::NotInBackup | Verdict::Failed);
    let left = files.iter().filter(is_left).count();
    ensure!(
        left == 0,
        "cannot repair {}: see the reasons above, and delete what no backup has",
        plural(left, "file")
    );
    ensure!(
        report.unchecked_chains.is_empty(),
        "cannot examine all files, because {} had no serving replica: see `ff fs fsck` and docs/recovery.md",
        plural(report.unchecked_chains.len(), "chain")
    );
    Ok(())
}
