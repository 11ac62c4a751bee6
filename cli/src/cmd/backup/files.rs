//! The `ff backup` commands that work directly on a repository.

use super::options::{PartArgs, RepositoryArgs};
use crate::cmd::fs::paths::{Role, each, resolve, resolve_exclusions, resolve_paths};
use crate::date::moment;
use anyhow::{Result, bail, ensure};
use firefly_console::plural;
use firefly_console::table::table;
use firefly_context::{Context, Global, Usage};
use firefly_recovery::{Cluster, Selection, describe_cluster};
use firefly_store::BackupPlace;
use firefly_types::ByteSize;
use firefly_types::text::visible;
use fs3_backup::{
    Backup, CheckOptions, Client, Destination, Failure, ForgetOptions, Method, RepairReport, Repository,
    RestoreOptions, RunOptions, RunReport,
};
use fs3_vfs::Vfs;
use serde::Serialize;
use serde_json::json;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// An error message lists this many files or problems. `--json` has more.
const MAX_SHOWN: usize = 20;

#[derive(clap::Args, Clone, Debug)]
pub struct RunArgs {
    /// Directory in the file system
    dir: String,
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Leave out directories: a path below DIR if it has a slash, otherwise a name in which * stands for any text
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Add a label, by which `ff backup forget` can select the backup
    #[arg(long)]
    tag: Vec<String>,
    /// Visit every directory, and upload whatever the repository lacks
    #[arg(long)]
    full: bool,
    /// Read every file again, even if it looks unchanged. Only new data are uploaded
    #[arg(long)]
    reread: bool,
    #[command(flatten)]
    parts: PartArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct RestoreArgs {
    /// Files and directories, by their paths at the time of the backup. Default: all
    paths: Vec<PathBuf>,
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Read more paths from a local file, separated by newlines or NUL bytes
    #[arg(long, value_name = "FILE")]
    paths_from: Option<PathBuf>,
    /// ID of the backup. Default: the newest one that has the first path
    #[arg(long = "backup-id", value_name = "ID")]
    backup: Option<String>,
    /// New path of the one restored file or directory. Default: the original path
    #[arg(long, value_name = "PATH")]
    to: Option<PathBuf>,
    /// Continue an interrupted restore: skip files with the backup's size and modification time
    #[arg(long)]
    resume: bool,
    /// Replace existing files, each when its new version is complete. Requires a path or --to
    #[arg(long)]
    overwrite: bool,
    /// Start although the files may not fit
    #[arg(long)]
    ignore_capacity: bool,
    #[command(flatten)]
    parts: PartArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct CheckArgs {
    /// Sample the newest complete backup that contains this directory
    dir: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
    /// ID of the backup to sample
    #[arg(long = "backup-id", value_name = "ID", conflicts_with = "dir")]
    backup: Option<String>,
    /// Number of files to sample. Each check continues with other files
    #[arg(long, value_name = "FILES", default_value_t = 100)]
    sample: usize,
    /// Also download and verify all data
    #[arg(long)]
    read_data: bool,
    /// Do not compare the sample with the snapshot, so that neither that nor a cluster is needed
    #[arg(long)]
    no_compare: bool,
}

#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("selection").required(true).multiple(true)))]
pub struct ForgetArgs {
    /// IDs of the backups to remove, in place of the rules
    #[arg(group = "selection")]
    #[arg(conflicts_with_all = ["keep_last", "keep_hourly", "keep_daily", "keep_weekly", "keep_monthly"])]
    ids: Vec<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Keep the newest N backups
    #[arg(long, value_name = "N", group = "selection")]
    keep_last: Option<u32>,
    /// Keep the newest backup of each of the last N hours that have one
    #[arg(long, value_name = "N", group = "selection")]
    keep_hourly: Option<u32>,
    /// The same for days, in UTC
    #[arg(long, value_name = "N", group = "selection")]
    keep_daily: Option<u32>,
    /// The same for weeks
    #[arg(long, value_name = "N", group = "selection")]
    keep_weekly: Option<u32>,
    /// The same for months
    #[arg(long, value_name = "N", group = "selection")]
    keep_monthly: Option<u32>,
    /// Consider only the backups of this directory
    #[arg(long, value_name = "DIR")]
    path: Option<PathBuf>,
    /// Consider only the backups with this label
    #[arg(long)]
    tag: Option<String>,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
}

fn say(global: &Global, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
    println!("{}", if global.json { serde_json::to_string_pretty(value)? } else { text() });
    Ok(())
}

/// A path in the file system, with a leading slash and without a trailing one.
pub(super) fn absolute(path: impl AsRef<Path>) -> PathBuf {
    Path::new("/").join(path).components().collect()
}

/// Runs `work` with a client, and ends the session.
async fn with_client<T>(
    global: &Global,
    work: impl AsyncFnOnce(&Client, &Context) -> Result<T>,
) -> Result<T> {
    let (context, fs) = Vfs::connect_command(global, "ff backup").await?;
    let client = firefly_recovery::backup_client(&fs);
    let (result, closed) = (work(&client, &context).await, fs.shutdown().await);
    let value = result?;
    closed?;
    Ok(value)
}

fn indented(lines: impl Iterator<Item = String>) -> String {
    lines.take(MAX_SHOWN).map(|line| format!("\n  {line}")).collect()
}

fn failure_lines(failures: &[Failure]) -> String {
    indented(failures.iter().map(|Failure { path, error }| format!("{}: {error}", path.escape_debug())))
}

fn backup_table(backups: &[Backup]) -> String {
    let has_several_clusters = backups.iter().any(|backup| backup.cluster != backups[0].cluster);
    let columns = if has_several_clusters { 6 } else { 5 };
    let mut table = table(&["ID", "TIME", "DIRECTORY", "STATE", "TAGS", "CLUSTER"][..columns]);
    for backup in backups {
        let state = match backup.failure_count {
            0 => "complete".into(),
            count => format!("incomplete: lacks {}", plural(count, "file")),
        };
        let (time, tags) = (moment(backup.time_ms), backup.tags.join(","));
        let row: [&str; 6] = [backup.short_id(), &time, &backup.path, &state, &tags, &backup.cluster];
        table.add_row(row[..columns].to_vec());
    }
    table.to_string()
}

/// Fails if the repository would be lost with the cluster. The commands also work on a machine without a cluster.
fn check_outside(destination: &Destination, global: &Global) -> Result<()> {
    match (&destination.place, global.open()) {
        (BackupPlace::Folder(dir), Ok(context)) => firefly_recovery::check_outside(&context, dir),
        _ => Ok(()),
    }
}

pub(super) async fn init(repository: &RepositoryArgs, global: &Global) -> Result<()> {
    let destination = repository.destination(global).await?;
    check_outside(&destination, global)?;
    Repository::init(&destination).await?;
    let place = destination.place.to_string();
    say(global, &json!({ "repository": place }), || {
        format!("created a repository in {place}; keep its password outside the cluster")
    })
}

pub(super) async fn run(args: RunArgs, global: &Global) -> Result<()> {
    let RunArgs { dir: mut path, repository, mut exclude, tag: tags, full, reread, parts } = args;
    resolve(each([&mut path], Role::Read), global).await?;
    let (part, destination) = (parts.part()?, repository.destination(global).await?);
    if check_outside(&destination, global).is_err() {
        eprintln!(
            "ff: warning: the repository {} would be lost with the cluster; move it",
            destination.place
        );
    }
    let repository = repository.open_at(&destination).await?;
    let report = with_client(global, async |client, context| {
        resolve_exclusions(client, &path, &mut exclude, global).await?;
        let cluster = context.cluster.cluster_id.clone();
        // A recovery must not prefer a backup that silently lacks files or attributes.
        let mut description = String::new();
        if absolute(&path) == Path::new("/") && exclude.is_empty() && client.who.uid == 0 {
            description = Cluster::with(global, describe_cluster).await.unwrap_or_else(|error| {
                eprintln!("ff: warning: a recovery uses this backup only with --backup-id: {error:#}");
                String::new()
            });
        }
        let options = RunOptions { path, exclude, tags, description, cluster, full, reread };
        match &part {
            Some(part) => repository.run_as_part(client, &options, part).await,
            None => repository.run(client, &options).await.map(Some),
        }
    });
    let Some(report) = report.await? else {
        return say(global, &json!({ "backup": null }), || {
            "this part is uploaded; part 0 finishes the backup".into()
        });
    };
    let RunReport { backup, transfer, method } = &report;
    say(global, &report, || {
        let (files, read) = (plural(transfer.files_read, "file"), ByteSize(transfer.bytes_read));
        let (id, added) = (backup.short_id(), ByteSize(transfer.bytes_added));
        let compared = if *method == Method::Walk { "compared all files, " } else { "" };
        format!("backup {id} of {}: {compared}read {files} ({read}), added {added}", backup.path)
    })?;
    let (count, lines) = (plural(backup.failure_count, "file"), failure_lines(&backup.failures));
    ensure!(
        backup.complete,
        "backup {} is incomplete, because {count} could not be read:{lines}",
        backup.short_id()
    );
    Ok(())
}

pub(super) async fn list(repository: &RepositoryArgs, global: &Global) -> Result<()> {
    let listing = repository.open(global).await?.list().await?;
    say(global, &listing, || backup_table(&listing.backups))?;
    for backup in listing.backups.iter().filter(|backup| backup.is_from_future()) {
        eprintln!(
            "ff: warning: {} has a date in the future; the list is in the right order",
            backup.describe()
        );
    }
    let lines = indented(listing.damaged.iter().cloned());
    ensure!(
        lines.is_empty(),
        "some backups cannot be read; run `ff backup repair-repository` if they are damaged:{lines}"
    );
    Ok(())
}

/// About ten million paths.
const MAX_PATH_LIST: firefly_types::ByteSize = firefly_types::ByteSize(1 << 30);

fn read_paths(file: &Path) -> Result<Vec<PathBuf>> {
    let list = firefly_context::input::read(file, MAX_PATH_LIST)?;
    let separator = if list.contains(&0) { 0 } else { b'\n' };
    let paths = list.split(|byte| *byte == separator).filter(|path| !path.is_empty());
    let paths: Vec<_> = paths.map(|path| OsStr::from_bytes(path).into()).collect();
    // An empty selection would restore everything.
    ensure!(!paths.is_empty(), "{} lists no paths", file.display());
    Ok(paths)
}

pub(super) async fn restore(args: RestoreArgs, global: &Global) -> Result<()> {
    let RestoreArgs {
        mut paths,
        repository,
        paths_from,
        backup,
        mut to,
        resume,
        overwrite,
        ignore_capacity,
        parts,
    } = args;
    paths.extend(paths_from.as_deref().map(read_paths).transpose()?.into_iter().flatten());
    if overwrite && paths.is_empty() && to.is_none() {
        bail!(Usage(
            "--overwrite needs the paths to replace; name the backup's directory to replace all its files"
                .into()
        ));
    }
    let mut arguments = each(&mut paths, if overwrite && to.is_none() { Role::Replace } else { Role::Entry });
    arguments.extend(each(&mut to, if resume || overwrite { Role::Change } else { Role::Entry }));
    resolve_paths(arguments, global).await?;
    let (paths, to) = (paths.iter().map(absolute).collect(), to.map(absolute));
    let options = RestoreOptions {
        paths,
        to,
        resume,
        overwrite,
        part: parts.part()?,
        ignores_capacity: ignore_capacity,
    };
    let (repository, first) = (repository.open(global).await?, options.paths.first().map(PathBuf::as_path));
    let (backup, report) = with_client(global, async |client, context| {
        let cluster = Some(context.cluster.cluster_id.as_str());
        let backup = repository.find(backup.as_deref(), first, cluster).await?;
        let report = repository.restore(client, &backup, &options).await?;
        Ok((backup, report))
    })
    .await?;
    say(global, &report, || {
        let (files, bytes) = (plural(report.files, "file"), ByteSize(report.bytes));
        let destination = match (&options.to, &options.paths[..]) {
            (Some(path), _) | (None, [path]) => path.display().to_string(),
            (None, []) => backup.path.clone(),
            (None, _) => "their original paths".into(),
        };
        let (id, time) = (backup.short_id(), moment(backup.time_ms));
        let mut text = format!("restored {files} ({bytes}) to {destination} from backup {id} of {time}");
        if resume {
            text += &format!("; {} were there already", report.skipped);
        }
        if report.attributes_restored > 0 {
            text += &format!(
                "\nrestored the attributes of {}",
                plural(report.attributes_restored, "existing file")
            );
        }
        for parent in &report.private_parents {
            text += &format!("\ncreated fs3:/{} with mode 0700; use chmod to share it", visible(parent));
        }
        for change in &report.changed_settings {
            text += &format!("\nchanged {}", visible(change));
        }
        text
    })?;
    let omitted =
        backup.exclusions_below(first.filter(|_| options.paths.len() == 1).unwrap_or(backup.path.as_ref()));
    if !omitted.is_empty() {
        eprintln!(
            "ff: warning: this backup omits the directories that match {}",
            visible(&omitted.join(", "))
        );
    }
    report.coding_warning().inspect(|warning| eprintln!("ff: warning: {}", visible(warning)));
    let error = "it exists and differs from the backup; use --overwrite to replace it";
    let kept = report.kept.into_iter().map(|path| Failure { path, error: error.into() });
    let failures: Vec<_> = report.failures.into_iter().chain(kept).collect();
    if !failures.is_empty() {
        bail!("cannot restore {}:{}", plural(failures.len(), "path"), failure_lines(&failures));
    }
    Ok(())
}

pub(super) async fn check(mut args: CheckArgs, global: &Global) -> Result<()> {
    resolve(each(&mut args.dir, Role::Read), global).await?;
    let (repository, dir) = (args.repository.open(global).await?, args.dir.map(absolute));
    let cluster = global.open().ok().map(|context| context.cluster.cluster_id.clone());
    let backup = repository.find(args.backup.as_deref(), dir.as_deref(), cluster.as_deref()).await?;
    let options = CheckOptions { sample: args.sample, read_data: args.read_data };
    let report = match args.no_compare {
        true => repository.check(None, &backup, &options).await?,
        false => {
            with_client(global, async |client, _| repository.check(Some(client), &backup, &options).await)
                .await?
        }
    };
    say(global, &report, || {
        let (id, sampled) = (backup.short_id(), plural(report.sampled, "file"));
        format!("read {sampled} of backup {id}, and compared {} with its snapshot", report.compared)
    })?;
    if let ([problem], true) = (&report.problems[..], report.lacks_snapshot) {
        bail!("{problem}; take a new backup, or check only the repository with --no-compare");
    }
    let (count, lines) =
        (plural(report.problems.len(), "problem"), indented(report.problems.iter().cloned()));
    ensure!(
        lines.is_empty(),
        "the check found {count}; run `ff backup repair-repository --read-data` and a new backup, and then forget the backups that have lost data:{lines}"
    );
    Ok(())
}

pub(super) async fn forget(mut args: ForgetArgs, global: &Global) -> Result<()> {
    resolve_paths(each(&mut args.path, Role::Change), global).await?;
    let (repository, mut ids) = (args.repository.open(global).await?, Vec::new());
    for id in &args.ids {
        ids.push(repository.find(Some(id), None, None).await?.id);
    }
    let options = ForgetOptions {
        keep_last: args.keep_last.unwrap_or(0),
        keep_hourly: args.keep_hourly.unwrap_or(0),
        keep_daily: args.keep_daily.unwrap_or(0),
        keep_weekly: args.keep_weekly.unwrap_or(0),
        keep_monthly: args.keep_monthly.unwrap_or(0),
        path: args.path.map(|path| absolute(path).to_string_lossy().into()),
        cluster: None,
        tag: args.tag,
        ids,
        dry_run: args.dry_run,
    };
    let report = repository.forget(&options).await?;
    if !options.ids.is_empty() && !args.dry_run {
        // The rules never remove the last backup, but an ID can. Without access to the schedule, its runner notices later.
        let _ = Cluster::with(global, async |cluster| {
            firefly_recovery::run(cluster, Selection::Verification, |_, _| ()).await
        })
        .await;
    }
    say(global, &report, || {
        let verb = if args.dry_run { "would remove" } else { "removed" };
        let summary =
            format!("{verb} {}, {} kept", plural(report.removed.len(), "backup"), report.kept.len());
        if report.removed.is_empty() {
            summary
        } else {
            format!("{}\n{summary}", backup_table(&report.removed))
        }
    })
}

pub(super) async fn repair(repository: &RepositoryArgs, read_data: bool, global: &Global) -> Result<()> {
    let report = repository.open(global).await?.repair(read_data).await?;
    let RepairReport { lost, salvaged_blobs, damaged_backups } = &report;
    say(global, &report, || {
        let mut text = match lost.len() {
            0 if read_data => "no object is damaged or missing".into(),
            0 => "the index and the list of backups are intact, and no pack is missing or truncated".into(),
            count => {
                format!("{} damaged or missing:{}", plural(count, "object"), indented(lost.iter().cloned()))
            }
        };
        if *salvaged_blobs > 0 {
            text +=
                &format!("\ncopied {} from damaged packs to new ones", plural(salvaged_blobs, "intact blob"));
        }
        if !damaged_backups.is_empty() {
            text += &format!(
                "\ndata are missing from {}; run `ff backup run` to upload what fs3 still has, and then `ff backup \
                 check`:{}",
                plural(damaged_backups.len(), "backup"),
                indented(damaged_backups.iter().cloned())
            );
        } else if !lost.is_empty() {
            text += "\nno remaining backup lacks data";
        }
        if !read_data {
            text += "\nthe contents of the packs were not verified; add --read-data for that";
        }
        text
    })
}
