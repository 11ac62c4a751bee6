//! `ff backup repair`: the restore of the files that fsck reports as damaged.

use crate::cluster::Cluster;
use anyhow::{Context as _, Result, bail};
use firefly_types::InodeId;
use fs3_backup::{Backup, Entry, Repository, RestoreOptions, Scope};
use fs3_client::fsck::Report;
use fs3_client::{Credentials, Inode, InodeKind, ROOT};
use fs3_core::snapshots::is_read_only;
use fs3_vfs::Replace;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The options of `ff backup repair`.
#[derive(clap::Args, Clone, Debug)]
pub struct RepairOptions {
    /// Also replace files that have changed since the backup, with their older versions
    #[arg(long)]
    accept_older: bool,
    /// Use this backup [default: this cluster's newest complete one, of `/` if there is one]
    #[arg(long, value_name = "ID")]
    backup_id: Option<String>,
    /// Only show what would be restored
    #[arg(long)]
    pub dry_run: bool,
}

/// The result for a damaged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The backup has exactly the version that was damaged.
    Restored,
    /// An older version was accepted.
    RestoredOlder,
    /// It has changed since the backup, and stays as it is.
    Changed,
    NotInBackup,
    /// It is in the trash, in a snapshot, or deleted and still open.
    NotLive,
    Failed,
}

/// A damaged file and its result.
#[derive(Clone, Debug, Serialize)]
pub struct Repaired {
    pub path: String,
    pub verdict: Verdict,
    pub error: Option<String>,
}

/// Programs can set a file's mtime back, but not its ctime.
fn judge(live: &Inode, backed_up: Option<&Entry>, accepts_older: bool) -> Verdict {
    let Some(entry) = backed_up.filter(|entry| entry.kind == InodeKind::File) else {
        return Verdict::NotInBackup;
    };
    if (entry.inode, entry.size, Some(entry.ctime)) == (live.inode_id, live.length, live.ctime) {
        Verdict::Restored
    } else if accepts_older {
        Verdict::RestoredOlder
    } else {
        Verdict::Changed
    }
}

/// Restores the damaged files of `report`. Returns the backup that it used, and a result for each of them.
pub async fn repair(
    cluster: &Cluster,
    repository: &Repository,
    report: &Report,
    options: &RepairOptions,
) -> Result<(Backup, Vec<Repaired>)> {
    let (listing, own) = (repository.list().await?, Some(cluster.context.cluster.cluster_id.as_str()));
    let backup = match &options.backup_id {
        Some(id) => listing.with_id(id)?,
        // An incomplete backup probably lacks just the damaged files.
        None => (listing.history(own, Scope::Directory("/")).into_iter())
            .chain(listing.backups.iter().rev().filter(|backup| Some(backup.cluster.as_str()) == own))
            .find(|backup| backup.complete)
            .context(
                "the repository has no complete backup of this cluster: choose another one with --backup-id",
            )?,
    }
    .clone();
    let (mut results, mut live) = (Vec::new(), BTreeMap::new());
    for name in report.damaged_files.iter().filter(|file| file.findings.has_loss()).map(|file| &file.name) {
        match &name.path {
            Some(path) if !name.is_in_trash && !is_read_only(InodeId(name.inode_id)) => {
                live.insert(name.inode_id, path.clone());
            }
            _ => results.push(Repaired { path: name.to_string(), verdict: Verdict::NotLive, error: None }),
        }
    }
    let mut names = all_names(cluster, &live).await?;
    let browser = repository.browse(&backup).await?;
    for (id, path) in live {
        let paths = names.remove(&id).unwrap_or_default();
        let attempt = async {
            let inode = cluster.fs.client().getattr(id).await?;
            let mut versions = Vec::new();
            for path in &paths {
                versions.extend(browser.stat(path)?.map(|entry| (path, entry)));
            }
            let best = versions.iter().min_by_key(|(_, entry)| entry.inode != id);
            let verdict = judge(&inode, best.map(|(_, entry)| entry), options.accept_older);
            if let Some((source, _)) = best
                && matches!(verdict, Verdict::Restored | Verdict::RestoredOlder)
                && !options.dry_run
            {
                replace(cluster, (repository, &backup, source.as_path()), &inode, &paths).await?;
            }
            anyhow::Ok(verdict)
        };
        results.push(match attempt.await {
            Ok(verdict) => Repaired { path, verdict, error: None },
            Err(error) => Repaired { path, verdict: Verdict::Failed, error: Some(format!("{error:#}")) },
        });
    }
    results.sort_by(|one, other| one.path.cmp(&other.path));
    Ok((backup, results))
}

/// All paths of the files. fsck gives only one, and only as UTF-8, so the others take a walk of the whole tree.
async fn all_names(
    cluster: &Cluster,
    reported: &BTreeMap<u64, String>,
) -> Result<BTreeMap<u64, Vec<PathBuf>>> {
    let (mut names, mut sought) = (BTreeMap::new(), BTreeMap::new());
    for (id, path) in reported {
        match cluster.fs.inode(path, false).await {
            Ok(inode) if inode.inode_id == *id && inode.nlink == 1 => names.insert(*id, vec![path.into()]),
            _ => sought.insert(*id, Vec::new()),
        };
    }
    let mut stack = Vec::from_iter((!sought.is_empty()).then(|| (PathBuf::from("/"), ROOT)));
    while let Some((dir, id)) = stack.pop() {
        for entry in cluster.fs.client().list_inode(&Credentials::ROOT, id).await? {
            let path = dir.join(OsStr::from_bytes(&entry.name));
            if entry.kind() == InodeKind::Directory {
                stack.push((path, entry.inode_id));
            } else if let Some(paths) = sought.get_mut(&entry.inode_id) {
                paths.push(path);
            }
        }
    }
    names.append(&mut sought);
    Ok(names)
}

/// Restores a file beside the damaged one, and then renames it over each of its `paths`.
async fn replace(
    cluster: &Cluster,
    (repository, backup, source): (&Repository, &Backup, &Path),
    damaged: &Inode,
    paths: &[PathBuf],
) -> Result<()> {
    let (fs, id) = (&cluster.fs, damaged.inode_id);
    let temporary = |path: &Path| path.with_file_name(format!(".ff-repair-{id}"));
    let remove = async |path: &Path| match fs.remove_file(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let staged = temporary(source);
    let attempt = async {
        remove(&staged).await?;
        let options = RestoreOptions {
            paths: vec![source.into()],
            to: Some(staged.clone()),
            ignores_capacity: true,
            ..Default::default()
        };
        if let Some(failure) = repository.restore(&cluster.client(), backup, &options).await?.failures.first()
        {
            bail!("{}", failure.error);
        }
        let restored = fs.inode(&staged, false).await?.inode_id;
        let mut expected = Some(damaged.ctime);
        for path in paths {
            let link = path.with_file_name(format!(".ff-repair-{id}-link"));
            remove(&link).await?;
            let (dir, name) = fs.locate(&link).await?;
            fs.client().link(&Credentials::ROOT, restored, dir, name).await?;
            // The replacement of the first name changes the ctime.
            let (now, ctime) = (fs.inode(path, false).await?, expected.take());
            if now.inode_id != id || ctime.is_some_and(|ctime| ctime != now.ctime) {
                remove(&link).await?;
                bail!("it has changed during the repair; repeat this command");
            }
            fs.rename(&link, path, Replace::Yes).await?;
        }
        anyhow::Ok(())
    };
    let outcome = attempt.await;
    let removed = remove(&staged).await.with_context(|| format!("cannot remove {}", staged.display()));
    outcome.and(removed)
}
