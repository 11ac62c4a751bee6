//! One pass of the library's archiver over a stream of entries.
//!
//! The archiver takes the content of a file from a *parent* tree if that has the same version of the file, and all its
//! chunks are in the index. Otherwise it reads the file. It logs and skips whatever fails, so its counts are verified here.

use crate::backend::View;
use crate::repository::{Concise as _, Indexed, Operation};
use anyhow::{Result, anyhow, ensure};
use firefly_types::lock;
use rustic_core::repofile::{Node, SnapshotFile};
use rustic_core::{BackupOptions, FileType, Id, ReadSource, ReadSourceEntry, RusticResult, TreeId};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub(crate) type Reader = Box<dyn Read + Send>;

/// An entry for the archiver. Entries come depth first, and sorted by name.
pub(crate) struct Item(ReadSourceEntry<Reader>);

impl Item {
    /// A directory whose entries follow.
    pub(crate) fn directory(parent: &Path, node: Node) -> Self {
        Self(ReadSourceEntry { path: parent.join(node.name()), node, open: None })
    }

    /// A file, or a directory that keeps the subtree in its node.
    pub(crate) fn leaf(parent: &Path, node: Node, reader: Option<Reader>) -> Self {
        // The archiver enters a directory only if its path differs from the current one. Otherwise it stores the node as it is.
        let path = if node.is_dir() { parent.to_owned() } else { parent.join(node.name()) };
        Self(ReadSourceEntry { path, node, open: reader })
    }
}

#[derive(Default)]
struct Counts {
    entries: AtomicU64,
    bytes: AtomicU64,
}

/// Takes a file that fails out of the counts. Its reader reports the failure.
struct CountedReader {
    reader: Reader,
    size: u64,
    counts: Arc<Counts>,
}

impl Read for CountedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader.read(buffer).inspect_err(|_| {
            self.counts.entries.fetch_sub(1, Ordering::Relaxed);
            self.counts.bytes.fetch_sub(self.size, Ordering::Relaxed);
        })
    }
}

type Entries = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Reader>>> + Send>;

struct Source(Mutex<Option<Entries>>);

impl ReadSource for Source {
    type Open = Reader;
    type Iter = Entries;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Entries {
        lock(&self.0).take().unwrap_or_else(|| Box::new(std::iter::empty()))
    }
}

/// The result of a pass. No backup refers to its tree yet.
pub(crate) struct Archived {
    pub(crate) tree: TreeId,
    pub(crate) bytes_added: u64,
}

pub(crate) struct Archiver {
    operation: Operation,
    pub(crate) indexed: Arc<Indexed>,
    parents: Vec<String>,
}

impl Archiver {
    /// Loads the index. `view` may add an overlay that has some of the `parents`.
    pub(crate) fn new(operation: &Operation, parents: &[TreeId], mut view: View) -> Result<Self> {
        let mut ids = Vec::new();
        for &tree in parents {
            // The library takes its parents only as backups.
            let file = serde_json::to_vec(&SnapshotFile { tree, ..SnapshotFile::default() })?;
            let id = Id::random();
            view.overlay.push((FileType::Snapshot, id, operation.repository.seal(&file)?));
            ids.push(id.to_hex().as_str().to_owned());
        }
        let indexed = Arc::new(operation.indexed(View { discards_backups: true, ..view })?);
        Ok(Self { operation: operation.clone(), indexed, parents: ids })
    }

    /// The nodes of a tree. `None`: it is not in the index, so a pass would store it again.
    pub(crate) fn tree(indexed: &Indexed, id: &TreeId) -> Result<Option<Vec<Node>>> {
        if indexed.get_index_entry(id).is_err() {
            return Ok(None);
        }
        let tree = indexed.get_tree(id).concise().map_err(|error| {
            anyhow!("cannot read an earlier backup: {error}; run `ff backup repair-repository --read-data`")
        })?;
        Ok(Some(tree.nodes))
    }

    /// Stores the items. An error among them stops the operation.
    pub(crate) fn run(self, items: impl Iterator<Item = Result<Item>> + Send + 'static) -> Result<Archived> {
        let counts = Arc::new(Counts::default());
        let (health, counted) = (self.operation.health.clone(), counts.clone());
        let entries = items.map_while(move |item| {
            let item = health.check().and(item).inspect_err(|error| health.fail(format!("{error:#}")));
            let Item(ReadSourceEntry { path, node, open }) = item.ok()?;
            let (size, counts) = (node.meta.size, counted.clone());
            counts.entries.fetch_add(1, Ordering::Relaxed);
            counts.bytes.fetch_add(size, Ordering::Relaxed);
            let open = open.map(|reader| Box::new(CountedReader { reader, size, counts }) as Reader);
            Some(Ok(ReadSourceEntry { path, node, open }))
        });
        let mut options = BackupOptions::default();
        options.parent_opts.force = self.parents.is_empty();
        options.parent_opts.parents = self.parents;
        // The library has this flag inverted: it compares inode numbers only if it is set.
        options.parent_opts.ignore_inode = true;
        let source = Source(Mutex::new(Some(Box::new(entries.fuse()))));
        let file = self.indexed.archive(&options, &source, SnapshotFile::default(), &[PathBuf::new()]);
        self.operation.health.check()?;
        let file = file.concise()?;
        let summary = file.summary.unwrap_or_default();
        // The top tree is not an entry.
        let stored =
            (summary.total_files_processed + summary.total_dirs_processed - 1, summary.total_bytes_processed);
        let expected = (counts.entries.load(Ordering::Relaxed), counts.bytes.load(Ordering::Relaxed));
        ensure!(
            stored == expected,
            "the archiver stored {stored:?} entries and bytes in place of {expected:?}"
        );
        Ok(Archived { tree: file.tree, bytes_added: summary.data_added_packed })
    }
}
