//! `ff fs snapshot`: read-only snapshots of directory trees.

mod diff;
mod list;
mod names;
mod restore;
mod schedule;
mod versions;

pub(super) use names::optional;

use super::paths::{Arguments, Role, each, resolve_exclusions};
use super::{say, with_fs};
use anyhow::{Context as _, Result, anyhow, bail};
use firefly_context::Global;
use firefly_recovery::backup_client;
use fs3_client::path::join;
use fs3_client::snapshot::{DIRECTORY, is_listing, is_read_only};
use fs3_client::{CreateSnapshotRequest, FsError, InodeKind, UpdateSnapshotRequest};
use fs3_vfs::Vfs;

/// A snapshot, by its directory and name.
#[derive(clap::Args, Clone, Debug)]
pub struct SnapshotName {
    /// The snapshot's directory. If that was deleted, its former path
    dir: String,
    /// Name of the snapshot
    name: String,
}

/// `ff fs snapshot …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum SnapshotCommand {
    /// Take a snapshot of a directory tree
    ///
    /// The snapshot shows the whole tree at one instant, and copies no data. It appears as .snapshots/NAME in
    /// each directory of the tree. Only the directory's owner and root can take one.
    Create {
        /// Root of the directory tree
        dir: String,
        /// Name of the snapshot
        name: String,
        /// Leave out directories: a name at any depth such as 'checkpoint-*', or a path below DIR such as
        /// runs/tmp. Can be repeated
        #[arg(long, value_name = "PATTERN")]
        exclude: Vec<String>,
        /// Protect the snapshot from deletion
        #[arg(long)]
        protect: bool,
    },
    /// List snapshots, with the disk space that deleting each would free
    List {
        /// Only the snapshots that contain this directory, or were taken below it
        dir: Option<String>,
    },
    /// Delete a snapshot
    ///
    /// Its disk space is reclaimed in the background; `ff fs workers` shows the progress.
    Delete {
        #[command(flatten)]
        snapshot: SnapshotName,
        /// Delete it even if a job or a backup uses it
        #[arg(long)]
        force: bool,
    },
    /// Protect a snapshot from deletion
    Protect(SnapshotName),
    /// Allow the deletion of a protected snapshot
    Unprotect(SnapshotName),
    /// List the changes from one snapshot of a directory to another
    ///
    /// Each line starts with A (added), D (deleted), M (modified) or R (renamed). The snapshots can be given in
    /// either order.
    Diff {
        /// The snapshots' directory. If that was deleted, its former path
        dir: String,
        /// Name of the first snapshot
        from: String,
        /// Name of the second snapshot
        to: String,
        /// Also list the contents of added and deleted directories
        #[arg(short = 'r', long)]
        recursive: bool,
    },
    /// List the versions of a file, and the snapshots that have them
    ///
    /// The file and its parent directories need not exist any more.
    Versions {
        /// Path of the file in the live tree
        path: String,
    },
    /// Restore a file or a directory tree from a snapshot
    ///
    /// The result is a clone, so no data are copied. Nothing is overwritten: if PATH exists, the result is named
    /// PATH.restored-NAME.
    Restore {
        /// Path of the file or directory in the live tree
        path: String,
        /// Name of the snapshot
        name: String,
        /// Restore to this path, which must not exist
        #[arg(long, value_name = "PATH")]
        to: Option<String>,
        /// Restore to PATH itself, and keep what is there as PATH.before-restore
        #[arg(long, conflicts_with = "to")]
        in_place: bool,
    },
    /// Manage schedules, which take and delete snapshots automatically
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
}

impl SnapshotCommand {
    pub(super) fn paths(&mut self) -> Arguments<'_> {
        use schedule::ScheduleCommand as Schedule;
        match self {
            Self::List { dir } | Self::Schedule(Schedule::Show { dir }) => each(dir, Role::Read),
            Self::Create { dir, .. } | Self::Diff { dir, .. } | Self::Protect(SnapshotName { dir, .. }) => {
                each([dir], Role::Read)
            }
            Self::Delete { snapshot, .. } | Self::Unprotect(snapshot) => {
                each([&mut snapshot.dir], Role::Change)
            }
            Self::Schedule(Schedule::Set { dir, .. } | Schedule::Remove { dir }) => each([dir], Role::Change),
            Self::Restore { path, in_place: true, .. } => each([path], Role::Replace),
            Self::Restore { path, to, .. } => each([path].into_iter().chain(to), Role::Entry),
            Self::Versions { path } => each([path], Role::Entry),
        }
    }
}

/// Runs `ff fs snapshot …`.
pub(super) async fn run(command: SnapshotCommand, global: &Global) -> Result<()> {
    with_fs(global, "snapshot", async |fs| match command {
        SnapshotCommand::Create { dir, name, mut exclude, protect } => {
            resolve_exclusions(&backup_client(fs), &dir, &mut exclude, global).await?;
            let new = CreateSnapshotRequest { name, exclude, is_protected: protect, ..Default::default() };
            create(fs, &dir, new, global).await.with_context(|| format!("cannot take a snapshot of {dir}"))
        }
        SnapshotCommand::List { dir } => list::run(fs, dir.as_deref(), global).await,
        SnapshotCommand::Delete { snapshot, force } => delete(fs, &snapshot, force, global).await,
        SnapshotCommand::Protect(snapshot) => protect(fs, &snapshot, true, global).await,
        SnapshotCommand::Unprotect(snapshot) => protect(fs, &snapshot, false, global).await,
        SnapshotCommand::Diff { dir, from, to, recursive } => {
            diff::run(fs, &dir, [&from, &to], recursive, global).await
        }
        SnapshotCommand::Schedule(command) => schedule::run(fs, command, global).await,
        SnapshotCommand::Versions { path } => versions::run(fs, &path, global).await,
        SnapshotCommand::Restore { path, name, to, in_place } => {
            let restored = restore::run(fs, (&path, &name), to.as_deref(), in_place, global).await;
            restored.with_context(|| format!("cannot restore {path} from snapshot {name:?}"))
        }
    })
    .await
}

/// The server's own message, which names the operation already.
fn cause(error: FsError) -> anyhow::Error {
    match error {
        FsError::Remote { error, .. } => anyhow!(error.message),
        error => error.into(),
    }
}

async fn create(fs: &Vfs, dir: &str, new: CreateSnapshotRequest, global: &Global) -> Result<()> {
    let (client, who, inode) = (fs.client(), fs.credentials(), fs.inode(dir, true).await?);
    if inode.kind() != InodeKind::Directory {
        bail!("it is not a directory: use `ff fs clone` to keep a copy of one file");
    }
    if is_read_only(inode.inode_id) {
        bail!("it is in a snapshot: give a directory of the live tree");
    }
    let new = CreateSnapshotRequest { inode_id: inode.inode_id, ..new };
    let snapshot = client.create_snapshot(who, &new).await.map_err(cause)?;
    let entry = client.lookup(who, inode.inode_id, DIRECTORY.as_bytes()).await;
    let (listing, name) = (join(dir, DIRECTORY), &snapshot.name);
    say(global, &list::to_json(&snapshot), || match entry {
        Ok(own) if !is_listing(own.inode_id) => {
            format!(
                "took snapshot {name:?}, but the existing {listing} hides it: rename that to browse the snapshot"
            )
        }
        _ => format!("took snapshot {listing}/{name}"),
    })
}

async fn delete(
    fs: &Vfs,
    SnapshotName { dir, name }: &SnapshotName,
    force: bool,
    global: &Global,
) -> Result<()> {
    let id = names::find(fs, dir, name).await?.id;
    let snapshot = fs.client().delete_snapshot(fs.credentials(), id, force).await.map_err(cause)?;
    // The deletion has succeeded, even if this fails.
    let namesakes = names::namesakes(fs, dir, &snapshot).await.unwrap_or_default();
    say(global, &list::to_json(&snapshot), || {
        let mut text =
            format!("deleted snapshot {name:?} of {dir}; its disk space is reclaimed in the background");
        for other in &namesakes {
            text += &format!(
                "\nsnapshot {other} has the same name, and remains: it is of another directory that was at {dir}"
            );
        }
        text
    })
}

async fn protect(
    fs: &Vfs,
    SnapshotName { dir, name }: &SnapshotName,
    is_on: bool,
    global: &Global,
) -> Result<()> {
    let id = names::find(fs, dir, name).await?.id;
    let change = UpdateSnapshotRequest { id, is_protected: Some(is_on), ..Default::default() };
    let snapshot = fs.client().update_snapshot(fs.credentials(), &change).await.map_err(cause)?;
    let state = if is_on { "is protected from deletion" } else { "is no longer protected" };
    say(global, &list::to_json(&snapshot), || format!("snapshot {name:?} of {dir} {state}"))
}
