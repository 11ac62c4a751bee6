//! `ff fs trash`: retention and restoration of deleted files.

use super::looking::kind_name;
use super::paths::{Arguments, Role, each};
use super::tree::{Dir, describe_changes, set_xattr, walk};
use super::{print, say, with_fs};
use crate::date::moment;
use anyhow::{Context as _, Result, bail};
use firefly_console::plural;
use firefly_console::table::table;
use firefly_context::Global;
use firefly_proto::meta::KeptName;
use firefly_types::{ByteSize, ErrorKind, Span};
use fs3_client::path::join;
use fs3_client::{FsError, InodeKind};
use fs3_vfs::Vfs;
use futures::future::BoxFuture;
use serde_json::json;
use std::time::Duration;

/// The extended attribute that holds a directory's retention period.
const RETENTION_XATTR: &[u8] = b"fs3.trash";

/// `ff fs trash …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum TrashCommand {
    /// Enable the trash for a directory tree
    ///
    /// Deleted files can be restored until their retention period ends. New subdirectories inherit the
    /// setting.
    On {
        /// Root of the directory tree
        path: String,
        /// Retention period
        #[arg(long, value_name = "TIME", default_value = "7d")]
        keep: Span,
    },
    /// Disable the trash for a directory tree
    ///
    /// Files that are already in the trash can be restored until they expire.
    Off {
        /// Root of the directory tree
        path: String,
    },
    /// List deleted files in a directory tree
    ///
    /// Users see their own files, and files deleted from their directories. Root sees all files.
    Ls {
        /// Root of the directory tree
        #[arg(default_value = "/")]
        path: String,
    },
    /// Restore deleted files and directories
    ///
    /// A directory is restored with the contents that were deleted together with it.
    Restore {
        /// Deleted paths to restore; with -r, existing directories
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
        /// Restore everything deleted from these directory trees, except where the name is in use again
        #[arg(short = 'r', long)]
        recursive: bool,
        /// Restore to a different path
        #[arg(long, value_name = "PATH", conflicts_with = "recursive")]
        to: Option<String>,
        /// Restore the version deleted at this time, as shown by `ff fs trash ls` [default: the latest]
        #[arg(long, value_name = "TIME", conflicts_with = "recursive")]
        removed: Option<String>,
    },
    /// Permanently delete the trash of a directory tree
    ///
    /// Only affects files that you are allowed to restore.
    Empty {
        /// Root of the directory tree
        path: String,
    },
}

impl TrashCommand {
    pub(super) fn paths(&mut self) -> Arguments<'_> {
        match self {
            Self::On { path, .. } | Self::Off { path } | Self::Empty { path } => each([path], Role::Change),
            Self::Ls { path } => each([path], Role::Read),
            Self::Restore { paths, recursive: true, .. } => each(paths, Role::Read),
            Self::Restore { paths, to, .. } => each(paths.iter_mut().chain(to), Role::Entry),
        }
    }
}

/// Runs `ff fs trash …`.
pub(super) async fn run(command: TrashCommand, global: &Global) -> Result<()> {
    with_fs(global, "trash", async |fs| {
        match command {
            TrashCommand::On { path, keep } => set_retention(fs, &path, Some(keep.0), global).await?,
            TrashCommand::Off { path } => set_retention(fs, &path, None, global).await?,
            TrashCommand::Ls { path } => list(fs, &path, global).await?,
            TrashCommand::Restore { paths, recursive: true, .. } => {
                let mut restored = 0;
                for path in &paths {
                    restored += restore_all(fs, path).await?;
                }
                say(global, &json!({ "restored": restored }), || {
                    format!("restored {}", plural(restored, "entry"))
                })?;
            }
            TrashCommand::Restore { paths, to, removed, .. } => {
                if to.is_some() && paths.len() > 1 {
                    bail!("--to takes a single PATH: restore the paths one at a time");
                }
                for path in &paths {
                    restore(fs, path, to.as_deref().unwrap_or(path), removed.as_deref()).await?;
                }
                say(global, &json!({ "restored": paths.len() }), || match &to {
                    Some(to) => format!("restored to {to}"),
                    None => format!("restored {}", paths.join(", ")),
                })?;
            }
            TrashCommand::Empty { path } => empty(fs, &path, global).await?,
        }
        Ok(())
    })
    .await
}

async fn set_retention(fs: &Vfs, path: &str, keep: Option<Duration>, global: &Global) -> Result<()> {
    let value = keep.map(|keep| format!("{}s", keep.as_secs()));
    let (directories, denied) = set_xattr(fs, path, RETENTION_XATTR, value.as_deref()).await?;
    let output = json!({ "directories": directories, "others": denied, "keep_s": keep.map_or(0, |keep| keep.as_secs()) });
    say(global, &output, || {
        let outcome = match keep {
            Some(keep) => format!("can be restored for {}", Span::from_secs(keep.as_secs())),
            None => "are removed immediately".into(),
        };
        format!("files deleted from {path} {outcome} ({})", describe_changes(directories, denied))
    })
}

fn time(nanos: u64) -> String {
    moment(nanos / 1_000_000)
}

async fn list(fs: &Vfs, path: &str, global: &Global) -> Result<()> {
    let (client, who) = (fs.client(), fs.credentials());
    let visit =
        |dir: Dir| -> BoxFuture<'_, _> { Box::pin(async move { client.list_trash(who, dir.id, b"").await }) };
    let (found, _) = walk(fs, path, visit).await?;
    let is_enabled = found.iter().any(|(_, _, trash)| !trash.retention.is_zero());
    let mut kept: Vec<(String, KeptName)> = Vec::new();
    for (dir, _, trash) in found {
        let path = |kept: &KeptName| join(&dir, &String::from_utf8_lossy(&kept.name));
        kept.extend(trash.names.into_iter().map(|kept| (path(&kept), kept)));
    }
    kept.sort_by(|(a, x), (b, y)| y.removed.cmp(&x.removed).then_with(|| a.cmp(b)));
    if global.json {
        let entry = |(path, kept): &(String, KeptName)| {
            let inode = kept.inode.clone().unwrap_or_default();
            json!({
                "path": path, "kind": kind_name(inode.kind()), "uid": inode.uid, "gid": inode.gid,
                "length": inode.length, "removed": time(kept.removed), "expires": time(kept.expires),
            })
        };
        return print(&kept.iter().map(entry).collect());
    }
    if kept.is_empty() {
        match is_enabled {
            true => println!("the trash of {path} is empty"),
            false => println!("the trash is disabled for {path}; enable it with `ff fs trash on DIR`"),
        }
        return Ok(());
    }
    let mut out = table(&["REMOVED", "KEPT UNTIL", "UID", "SIZE", "PATH"]);
    for (path, kept) in kept {
        let inode = kept.inode.unwrap_or_default();
        let is_dir = inode.kind() == InodeKind::Directory;
        out.add_row([
            time(kept.removed),
            time(kept.expires),
            inode.uid.to_string(),
            if is_dir { "-".into() } else { ByteSize(inode.length).to_string() },
            if is_dir { path + "/" } else { path },
        ]);
    }
    println!("{out}");
    Ok(())
}

async fn restore(fs: &Vfs, path: &str, to: &str, removed: Option<&str>) -> Result<()> {
    let (client, who) = (fs.client(), fs.credentials());
    let (dir, name) = match fs.locate(path.as_ref()).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("{path}: {error}: if the parent directory was deleted too, restore it first");
        }
        found => found.with_context(|| path.to_owned())?,
    };
    let trash = client.list_trash(who, dir, name).await?;
    let is_selected = |kept: &&KeptName| removed.is_none_or(|at| time(kept.removed).starts_with(at));
    let Some(kept) = trash.names.iter().find(is_selected) else {
        if removed.is_some() && !trash.names.is_empty() {
            let times: Vec<String> = trash.names.iter().map(|kept| time(kept.removed)).collect();
            bail!("no version of {path} matches --removed: it was deleted at {}", times.join(", "));
        }
        if fs.inode(path, false).await.is_ok_and(|inode| inode.kind() == InodeKind::Directory) {
            bail!("{path} exists: use -r to restore the files deleted from it");
        }
        bail!("{path} is not in the trash: see `ff fs trash ls`");
    };
    let (parent, name) = fs.locate(to.as_ref()).await.with_context(|| to.to_owned())?;
    match client.restore(who, (dir, kept), (parent, name)).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!("cannot restore {to}: it already exists; choose another name with --to PATH")
        }
        restored => Ok(restored.with_context(|| path.to_owned())?),
    }
}

/// Restores everything that was deleted from a directory tree. Returns the number of entries.
async fn restore_all(fs: &Vfs, path: &str) -> Result<u64> {
    let (client, who) = (fs.client(), fs.credentials());
    let visit = |dir: Dir| -> BoxFuture<'_, Result<u64, FsError>> {
        Box::pin(async move {
            let mut restored = 0;
            for kept in client.list_trash(who, dir.id, b"").await?.names {
                match client.restore(who, (dir.id, &kept), (dir.id, &kept.name)).await {
                    // A newer file has the name.
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                    done => {
                        done?;
                        restored += 1;
                    }
                }
            }
            Ok(restored)
        })
    };
    let (done, _) = walk(fs, path, visit).await?;
    Ok(done.iter().map(|(_, _, restored)| restored).sum())
}

async fn empty(fs: &Vfs, path: &str, global: &Global) -> Result<()> {
    let (client, who) = (fs.client(), fs.credentials());
    let deleted = if who.uid == 0 && path == "/" {
        client.empty_whole_trash(who).await?
    } else {
        let purge = |dir: Dir| -> BoxFuture<'_, Result<u64, FsError>> {
            Box::pin(async move {
                let names = client.list_trash(who, dir.id, b"").await?.names;
                client.empty_trash(who, dir.id, &names).await
            })
        };
        let (done, _) = walk(fs, path, purge).await?;
        done.iter().map(|(_, _, deleted)| deleted).sum()
    };
    say(global, &json!({ "removed": deleted }), || {
        format!(
            "permanently deleted {}; the disk space is reclaimed within a minute",
            plural(deleted, "entry")
        )
    })
}
