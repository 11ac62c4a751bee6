//! Lookups of paths in backups.
//!
//! The last node of a backup's top tree is the directory that was backed up. So restic restores its attributes too.

use crate::blobs::Blobs;
use crate::catalog::{Backup, Listing};
use crate::node;
use crate::repository::{Operation, Repository};
use crate::selection::Scope;
use anyhow::{Context as _, Result, bail};
use fs3_client::{InodeKind, Time};
use rustic_core::repofile::Node;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

/// A file or directory in a backup.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its name.
    pub name: OsString,
    /// Its type.
    pub kind: InodeKind,
    /// The size of a regular file, otherwise 0.
    pub size: u64,
    /// Its permission bits.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its modification time.
    pub mtime: Time,
    /// Its change time.
    pub ctime: Time,
    /// Its inode number in the live tree.
    pub inode: u64,
}

impl From<&Node> for Entry {
    fn from(node: &Node) -> Self {
        let (name, kind, meta) = (node.name().into_owned(), node::kind(node), &node.meta);
        let (mtime, ctime) = (node::to_time(meta.mtime), node::to_time(meta.ctime));
        let (mode, uid, gid) = (node::mode(node), meta.uid.unwrap_or(0), meta.gid.unwrap_or(0));
        Self { name, kind, size: meta.size, mode, uid, gid, mtime, ctime, inode: meta.inode }
    }
}

/// The tree of one backup. Paths are those that the files had in fs3. All calls block.
pub struct Browser {
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) path: PathBuf,
    pub(crate) top: Node,
}

impl Browser {
    pub(crate) fn open(blobs: Arc<Blobs>, backup: &Backup) -> Result<Self> {
        let top = blobs
            .tree(backup.file.tree)
            .and_then(|nodes| nodes.last().filter(|top| top.is_dir()).cloned().context("it is empty"));
        let top = top.with_context(|| format!("cannot read backup {}", backup.short_id()))?;
        Ok(Self { blobs, path: backup.path.clone().into(), top })
    }

    /// The nodes from the backup's directory down to `path`.
    pub(crate) fn lineage(&self, path: &Path) -> Result<Option<Vec<Node>>> {
        let Ok(relative) = path.strip_prefix(&self.path) else { return Ok(None) };
        let mut nodes = vec![self.top.clone()];
        for component in relative.components() {
            let Component::Normal(name) = component else { return Ok(None) };
            let children = self.blobs.children(&nodes[nodes.len() - 1])?;
            let Some(child) = node::find(&children, name) else { return Ok(None) };
            nodes.push(child.clone());
        }
        Ok(Some(nodes))
    }

    pub(crate) fn node(&self, path: &Path) -> Result<Option<Node>> {
        Ok(self.lineage(path)?.and_then(|mut nodes| nodes.pop()))
    }

    /// `None`: the backup has no such path.
    pub fn stat(&self, path: &Path) -> Result<Option<Entry>> {
        Ok(self.node(path)?.as_ref().map(Entry::from))
    }

    /// The entries of a directory, sorted by name.
    pub fn entries(&self, path: &Path) -> Result<Vec<Entry>> {
        let directory = self.node(path)?.filter(Node::is_dir);
        let directory =
            directory.with_context(|| format!("the backup has no directory {}", path.display()))?;
        Ok(self.blobs.children(&directory)?.iter().map(Entry::from).collect())
    }
}

fn find(
    operation: &Operation,
    listing: &Listing,
    path: Option<&Path>,
    cluster: Option<&str>,
) -> Result<Backup> {
    listing.require_intact()?;
    let history = |cluster| match path {
        Some(path) => listing.history(cluster, Scope::Containing(path)),
        None => {
            listing.backups.iter().rev().filter(|it| cluster.is_none_or(|own| it.cluster == own)).collect()
        }
    };
    // After a recovery, a cluster at first has only the backups of its predecessor.
    let (own, all) = (history(cluster), history(None));
    let candidates = if own.is_empty() { &all } else { &own };
    let Some(newest) = candidates.first() else {
        let of = path.map(|path| format!(" that contains {}", path.display())).unwrap_or_default();
        bail!("there is no backup{of}; see `ff backup list`");
    };
    if path.is_none() && candidates.iter().any(|backup| backup.path != newest.path) {
        bail!("the repository has backups of several directories; name a path, or a backup with --backup-id");
    }
    let path = path.unwrap_or(newest.path.as_ref());
    let blobs = std::cell::LazyCell::new(|| Blobs::load(operation));
    // The operation that follows reports an unreadable backup.
    let has = |backup: &&&Backup| {
        let lookup = |blobs: &Arc<Blobs>| Browser::open(blobs.clone(), backup)?.node(path);
        path == Path::new(&backup.path) || !matches!(blobs.as_ref().map(lookup), Ok(Ok(None)))
    };
    let whole = candidates.iter().filter(|backup| !backup.gaps.overlaps(path)).find(has);
    let Some(&chosen) = whole.or_else(|| candidates.iter().find(has)) else {
        let other = all.iter().filter(|backup| Some(backup.cluster.as_str()) != cluster).find(has);
        let other = other.map(|other| {
            format!(" of this cluster; with --backup-id, you can use another cluster's {}", other.describe())
        });
        bail!("{} is not in any backup{}", path.display(), other.unwrap_or_default());
    };
    if let Some(newer) =
        candidates.iter().take_while(|it| it.id != chosen.id).find(|it| it.gaps.overlaps(path))
    {
        tracing::warn!(
            "{} is newer, but incomplete; to use it, add --backup-id {}",
            newer.describe(),
            newer.short_id()
        );
    }
    Ok(chosen.clone())
}

impl Repository {
    /// Opens a backup for reading. It needs no cluster.
    pub async fn browse(&self, backup: &Backup) -> Result<Browser> {
        let backup = backup.clone();
        self.operate(move |operation| Browser::open(Blobs::load(operation)?, &backup)).await
    }

    /// The backup whose ID starts with `id`, or else the newest one that has all of `path`, or else a part of it. Backups
    /// of `cluster` take precedence over those of others.
    pub async fn find(&self, id: Option<&str>, path: Option<&Path>, cluster: Option<&str>) -> Result<Backup> {
        let listing = self.list().await?;
        if let Some(id) = id {
            return listing.with_id(id).cloned();
        }
        let (path, cluster) = (path.map(Path::to_owned), cluster.map(str::to_owned));
        self.operate(move |operation| find(operation, &listing, path.as_deref(), cluster.as_deref())).await
    }
}
