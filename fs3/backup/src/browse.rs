//! Reads of a backup's directories and file contents.
//!
//! The top tree of a backup has one node: the directory that was backed up. So restic restores its attributes too.

use crate::backend::{View, hash};
use crate::catalog::Backup;
use crate::node;
use crate::repository::{Concise as _, Indexed, Operation, Repository};
use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use fs3_client::{InodeKind, Time};
use rustic_core::repofile::{BlobType, Node};
use rustic_core::{DataId, TreeId};
use std::ffi::OsString;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Lookups of many paths read the same few directories again and again.
const MAX_CACHED_TREES: usize = 16;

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
    indexed: Indexed,
    pub(crate) path: PathBuf,
    pub(crate) top: Node,
    trees: Mutex<Vec<(TreeId, Arc<Vec<Node>>)>>,
}

impl Browser {
    pub(crate) fn open(operation: &Operation, backup: &Backup) -> Result<Self> {
        let indexed = operation.indexed(View { caches_blocks: true, ..View::default() })?;
        let tree = indexed.get_tree(&backup.file.tree).concise();
        let top = tree.and_then(|mut tree| tree.nodes.pop().context("it is empty"));
        let top = top.with_context(|| format!("cannot read backup {}", backup.short_id()))?;
        Ok(Self { indexed, path: backup.path.clone().into(), top, trees: Mutex::default() })
    }

    /// Reads a blob. Its authentication tag would not reveal two swapped packs, so its hash is checked too.
    fn blob(&self, kind: BlobType, id: rustic_core::Id) -> Result<Bytes> {
        let bytes = self.indexed.cat_blob(kind, id.to_hex().as_str()).concise().and_then(|bytes| {
            ensure!(hash(&bytes) == id, "its checksum is wrong");
            Ok(bytes)
        });
        bytes.map_err(|error| anyhow!("cannot read blob {id} from the repository: {error}"))
    }

    pub(crate) fn chunk(&self, id: &DataId) -> Result<Bytes> {
        self.blob(BlobType::Data, **id)
    }

    /// The chunks of a file, with their positions.
    pub(crate) fn chunks(&self, file: &Node) -> Result<Vec<(Range<u64>, DataId)>> {
        let (mut chunks, mut end) = (Vec::new(), 0);
        for id in file.content.iter().flatten() {
            let entry =
                self.indexed.get_index_entry(id).map_err(|_| anyhow!("the repository lacks blob {id}"))?;
            let start = end;
            end += u64::from(entry.data_length());
            chunks.push((start..end, *id));
        }
        ensure!(end == file.meta.size, "the backup has {end} of its {} bytes", file.meta.size);
        Ok(chunks)
    }

    /// The entries of a directory, sorted by name. Other files have none.
    pub(crate) fn children(&self, directory: &Node) -> Result<Arc<Vec<Node>>> {
        let Some(id) = directory.subtree else { return Ok(Arc::default()) };
        let mut trees = firefly_types::lock(&self.trees);
        let nodes = match trees.iter().position(|(cached, _)| *cached == id) {
            Some(at) => trees.remove(at).1,
            None => {
                let tree: rustic_core::repofile::Tree =
                    serde_json::from_slice(&self.blob(BlobType::Tree, *id)?)?;
                Arc::new(tree.nodes)
            }
        };
        trees.truncate(MAX_CACHED_TREES);
        trees.insert(0, (id, nodes.clone()));
        Ok(nodes)
    }

    /// The nodes from the backup's directory down to `path`.
    pub(crate) fn lineage(&self, path: &Path) -> Result<Option<Vec<Node>>> {
        let Ok(relative) = path.strip_prefix(&self.path) else { return Ok(None) };
        let mut nodes = vec![self.top.clone()];
        for component in relative.components() {
            let Component::Normal(name) = component else { return Ok(None) };
            let children = self.children(&nodes[nodes.len() - 1])?;
            let Ok(at) = children.binary_search_by(|node| (*node.name()).cmp(name)) else { return Ok(None) };
            nodes.push(children[at].clone());
        }
        Ok(Some(nodes))
    }

    /// `None`: the backup has no such path.
    pub fn stat(&self, path: &Path) -> Result<Option<Entry>> {
        Ok(self.lineage(path)?.and_then(|nodes| nodes.last().map(Entry::from)))
    }

    /// The entries of a directory, sorted by name.
    pub fn entries(&self, path: &Path) -> Result<Vec<Entry>> {
        let directory = self.lineage(path)?.and_then(|mut nodes| nodes.pop()).filter(Node::is_dir);
        let directory =
            directory.with_context(|| format!("the backup has no directory {}", path.display()))?;
        Ok(self.children(&directory)?.iter().map(Entry::from).collect())
    }
}

impl Repository {
    /// Opens a backup for reading. It needs no cluster.
    pub async fn browse(&self, backup: &Backup) -> Result<Browser> {
        let backup = backup.clone();
        self.operate(move |operation| Browser::open(operation, &backup)).await
    }
}
