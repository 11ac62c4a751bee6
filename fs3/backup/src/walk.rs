//! The walk over a snapshot, which yields the entries for the archiver.
//!
//! One thread lists the directories. Tasks fetch the attributes and the small files ahead of the archiver.

use crate::archive::{Archiver, Item, Reader};
use crate::assemble::{Assembled, piece, placeholder, resembles_tree};
use crate::catalog::Failure;
use crate::content::{Client, Content};
use crate::node;
use crate::parts::Share;
use crate::repository::{CHUNK_BYTES, Indexed, Operation};
use crate::throttle::Throttle;
use anyhow::{Context as _, Result, anyhow, ensure};
use firefly_types::lock;
use fs3_client::Inode;
use rustic_core::repofile::Node;
use rustic_core::{DataId, TreeId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsString;
use std::io::{self, Cursor, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::task::JoinHandle;

/// Entries that are fetched ahead of the archiver.
const MAX_PREFETCHED: usize = 128;
/// Larger files are read while they are archived.
const MAX_PREFETCH_BYTES: u64 = 512 << 10;
/// Chunks of a large file that are in flight.
const READ_AHEAD_CHUNKS: usize = 3;
/// With fewer bytes in holes, hashing them is cheaper than a second pass.
const MIN_ASSEMBLED_HOLE_BYTES: u64 = 256 << 20;
/// Holes take space in the list of chunks: 17 MiB per TiB. Without a limit, one `truncate` could exhaust the memory.
const MAX_HOLE_BYTES: u64 = 16 << 40;

/// The results of a walk, besides its entries.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) failures: Mutex<Vec<Failure>>,
    pub(crate) assembled: Mutex<Assembled>,
    pub(crate) directories_listed: AtomicU64,
    pub(crate) files_read: AtomicU64,
    pub(crate) bytes_read: AtomicU64,
}

pub(crate) struct Walk {
    pub(crate) operation: Operation,
    pub(crate) client: Client,
    pub(crate) indexed: Arc<Indexed>,
    /// The directory's path in fs3.
    pub(crate) path: PathBuf,
    /// The paths in the tree that differ from the base, with their ancestors. `None`: they are unknown.
    pub(crate) changed: Option<HashSet<PathBuf>>,
    /// Only the contents of this share of the files are wanted.
    pub(crate) share: Option<Share>,
    pub(crate) throttle: Throttle,
    pub(crate) outcome: Outcome,
}

/// A directory that is being visited.
struct Frame {
    path: PathBuf,
    entries: std::vec::IntoIter<(OsString, Inode)>,
    /// The directory in the base, and in the trees of the parts.
    base: Vec<Node>,
    parts: Vec<Vec<Node>>,
    /// A diff reports a replaced directory as one change, so it says nothing about the entries below.
    is_in_diff: bool,
}

type Items = Box<dyn Iterator<Item = Item> + Send>;

#[expect(clippy::large_enum_variant, reason = "the queue is short")]
enum Pending {
    Ready(Result<Item>),
    Fetching(JoinHandle<Items>),
}

fn find<'a>(nodes: &'a [Node], like: &Node) -> Option<&'a Node> {
    let name = like.name();
    nodes.binary_search_by(|node| node.name().cmp(&name)).ok().map(|at| &nodes[at])
}

impl Walk {
    /// The entries of the directory `top`, which has this name in the tree. `base` and `parts` are top trees.
    pub(crate) fn items(
        self: &Arc<Self>,
        top: (OsString, Inode),
        base: Option<TreeId>,
        parts: Vec<TreeId>,
    ) -> impl Iterator<Item = Result<Item>> + Send + 'static {
        let (sender, receiver) = sync_channel(MAX_PREFETCHED);
        let (walk, runtime) = (self.clone(), self.operation.runtime.clone());
        let mut walker = Some(std::thread::spawn(move || {
            let frame = walk.frame(PathBuf::new(), vec![top], base, parts, walk.changed.is_some())?;
            walk.visit(frame, &sender)
        }));
        let end = std::iter::from_fn(move || {
            let result = walker.take()?.join().unwrap_or_else(|_| Err(anyhow!("the walk panicked")));
            result.err().map(|error| Pending::Ready(Err(error)))
        });
        receiver.into_iter().chain(end).flat_map(move |pending| -> Box<dyn Iterator<Item = _> + Send> {
            match pending {
                Pending::Ready(item) => Box::new(std::iter::once(item)),
                Pending::Fetching(task) => match runtime.block_on(task) {
                    Ok(items) => Box::new(items.map(Ok)),
                    Err(error) => Box::new(std::iter::once(Err(error.into()))),
                },
            }
        })
    }

    fn frame(
        &self,
        path: PathBuf,
        entries: Vec<(OsString, Inode)>,
        base: Option<TreeId>,
        parts: Vec<TreeId>,
        is_in_diff: bool,
    ) -> Result<Frame> {
        let nodes = |id: &TreeId| Ok(Archiver::tree(&self.indexed, id)?.unwrap_or_default());
        let (base, parts) =
            (base.as_ref().map(nodes).transpose()?, parts.iter().map(nodes).collect::<Result<_>>()?);
        Ok(Frame { path, entries: entries.into_iter(), base: base.unwrap_or_default(), parts, is_in_diff })
    }

    fn visit(self: &Arc<Self>, top: Frame, sender: &SyncSender<Pending>) -> Result<()> {
        let send = |pending| sender.send(pending).map_err(|_| anyhow!("the archiver has stopped"));
        // No recursion, because users choose the depth.
        let mut stack = vec![top];
        while let Some(frame) = stack.last_mut() {
            let Some((name, inode)) = frame.entries.next() else {
                stack.pop();
                continue;
            };
            let (parent, path) = (frame.path.clone(), frame.path.join(&name));
            let mut node = node::from_inode(&name, &inode).with_context(|| path.display().to_string())?;
            let old = find(&frame.base, &node);
            let unchanged = old.filter(|old| node::is_same_version(old, &node));
            if !node.is_dir() {
                if self.share.is_some_and(|share| !node.is_file() || !share.has(node.meta.inode)) {
                    continue;
                }
                let in_part = || {
                    let mut versions = frame.parts.iter().filter_map(|nodes| find(nodes, &node));
                    versions.find(|stored| node::is_same_version(stored, &node))
                };
                let has_chunks = |stored: &&Node| {
                    stored.content.iter().flatten().all(|id| self.indexed.get_index_entry(id).is_ok())
                };
                send(match unchanged.or_else(in_part).filter(has_chunks) {
                    Some(stored) => Pending::Ready(Ok(Item::leaf(&parent, stored.clone(), None))),
                    None => Pending::Fetching(
                        self.operation.runtime.spawn(self.clone().fetch(parent, node, inode)),
                    ),
                })?;
                continue;
            }
            let is_in_diff =
                frame.is_in_diff && old.is_some_and(|old| old.is_dir() && old.meta.inode == node.meta.inode);
            let is_untouched =
                is_in_diff && self.changed.as_ref().is_some_and(|changed| !changed.contains(&path));
            let is_stored =
                |old: &&Node| old.subtree.is_some_and(|id| self.indexed.get_index_entry(&id).is_ok());
            if let Some(old) = unchanged.filter(|_| is_untouched).filter(is_stored) {
                send(Pending::Ready(Ok(Item::leaf(&parent, old.clone(), None))))?;
                continue;
            }
            let entries = self.operation.runtime.block_on(self.list(&mut node, &inode));
            let entries = entries.inspect_err(|error| self.fail(&path, error)).unwrap_or_default();
            let parts = frame.parts.iter().filter_map(|nodes| find(nodes, &node)?.subtree).collect();
            let inner = self.frame(path, entries, old.and_then(|old| old.subtree), parts, is_in_diff)?;
            send(Pending::Ready(Ok(Item::directory(&parent, node))))?;
            stack.push(inner);
        }
        Ok(())
    }

    /// Lists a directory, and adds its extended attributes to its node.
    async fn list(&self, node: &mut Node, directory: &Inode) -> Result<Vec<(OsString, Inode)>> {
        self.outcome.directories_listed.fetch_add(1, Ordering::Relaxed);
        let (Client { fs, who }, id) = (&self.client, directory.inode_id);
        let (xattrs, listed) = tokio::join!(self.client.xattrs(id), fs.list_inode(who, id));
        let mut entries = Vec::new();
        for entry in listed? {
            let inode = entry.inode.context("the server lists its entries without their attributes")?;
            entries.push((OsString::from_vec(entry.name), inode));
        }
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        node::add_xattrs(node, xattrs?);
        Ok(entries)
    }

    fn fail(&self, path: &Path, error: &anyhow::Error) {
        let mut in_fs3 = self.path.clone();
        in_fs3.extend(path.components().skip(1));
        lock(&self.outcome.failures).push(Failure::new(&in_fs3, error));
    }

    async fn read(&self, content: &Content, range: Range<u64>) -> Result<Vec<u8>> {
        let bytes = content.data_bytes(range.clone());
        let delay = self.throttle.delay(bytes, Instant::now());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.operation.health.check()?;
        self.outcome.bytes_read.fetch_add(bytes, Ordering::Relaxed);
        content.read(range).await
    }

    /// The items of a new or changed file. One that cannot be read has none.
    async fn fetch(self: Arc<Self>, parent: PathBuf, node: Node, inode: Inode) -> Items {
        let path = parent.join(node.name());
        let items = self.try_fetch(parent, node, inode).await;
        items.inspect_err(|error| self.fail(&path, error)).unwrap_or_else(|_| Box::new(std::iter::empty()))
    }

    async fn try_fetch(self: &Arc<Self>, parent: PathBuf, mut node: Node, inode: Inode) -> Result<Items> {
        let (name, size) = (node.name().into_owned(), node.meta.size);
        let (path, parent) = (parent.join(&name), parent.as_path());
        let leaf = |node, reader| Box::new(std::iter::once(Item::leaf(parent, node, reader))) as Items;
        node::add_xattrs(&mut node, self.client.xattrs(inode.inode_id).await?);
        if size == 0 {
            let reader = node.is_file().then(|| Box::new(io::empty()) as Reader);
            return Ok(leaf(node, reader));
        }
        self.outcome.files_read.fetch_add(1, Ordering::Relaxed);
        let content = Arc::new(Content::open(&self.client, &inode).await?);
        node::add_holes(&mut node, &content.holes);
        let hole_bytes = size - content.data_bytes(0..size);
        ensure!(hole_bytes <= MAX_HOLE_BYTES, "its holes exceed the limit of 16 TiB; shorten the file");
        if size <= MAX_PREFETCH_BYTES {
            let mut bytes = self.read(&content, 0..size).await?;
            if !resembles_tree(&bytes) {
                return Ok(leaf(node, Some(Box::new(Cursor::new(bytes)))));
            }
            if self.share.is_none() {
                let rest = bytes.split_off(1);
                let [(a, first), (b, second)] =
                    [piece(parent, &name, 0, bytes), piece(parent, &name, 1, rest)];
                lock(&self.outcome.assembled).insert(path, Some(Node { content: Some(vec![a, b]), ..node }));
                return Ok(Box::new([placeholder(parent, &name), first, second].into_iter()));
            }
        } else if hole_bytes < MIN_ASSEMBLED_HOLE_BYTES {
            let (in_flight, chunk) = Default::default();
            let reader = FileReader { walk: self.clone(), path, content, requested: 0, in_flight, chunk };
            return Ok(leaf(node, Some(Box::new(reader))));
        } else if self.share.is_none() {
            lock(&self.outcome.assembled).insert(path.clone(), None);
            let (walk, chunks, zeros) = (self.clone(), Vec::new(), HashMap::new());
            let pieces = SparsePieces { walk, path, node: Some(node), content, chunks, zeros };
            return Ok(Box::new(std::iter::once(placeholder(parent, &name)).chain(pieces)));
        }
        // A part leaves assembled files to the final step.
        Ok(Box::new(std::iter::empty()))
    }
}

/// The content of a file, which is requested only from the first read on.
struct FileReader {
    walk: Arc<Walk>,
    path: PathBuf,
    content: Arc<Content>,
    requested: u64,
    in_flight: VecDeque<JoinHandle<Result<Vec<u8>>>>,
    chunk: Cursor<Vec<u8>>,
}

impl FileReader {
    /// Empty at the end of the file.
    fn next_chunk(&mut self) -> Result<Vec<u8>> {
        let (runtime, content) = (&self.walk.operation.runtime, &self.content);
        while self.in_flight.len() < READ_AHEAD_CHUNKS && self.requested < content.size {
            let range = self.requested..content.size.min(self.requested + CHUNK_BYTES);
            let (walk, content) = (self.walk.clone(), content.clone());
            self.requested = range.end;
            self.in_flight.push_back(runtime.spawn(async move { walk.read(&content, range).await }));
        }
        self.in_flight.pop_front().map_or(Ok(Vec::new()), |task| runtime.block_on(task)?)
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let chunk = self.next_chunk().inspect_err(|error| self.walk.fail(&self.path, error));
            self.chunk = Cursor::new(chunk.map_err(io::Error::other)?);
        }
        self.chunk.read(buffer)
    }
}

/// The distinct chunks of a sparse file. After the last one, the file is recorded for the second pass.
struct SparsePieces {
    walk: Arc<Walk>,
    path: PathBuf,
    /// `None` after the end.
    node: Option<Node>,
    content: Arc<Content>,
    chunks: Vec<DataId>,
    /// The chunks of zeros by their length.
    zeros: HashMap<u64, DataId>,
}

impl Iterator for SparsePieces {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        let node = self.node.take()?;
        for start in (self.chunks.len() as u64 * CHUNK_BYTES..self.content.size).step_by(CHUNK_BYTES as usize)
        {
            let range = start..self.content.size.min(start + CHUNK_BYTES);
            let (length, is_hole) = (range.end - start, self.content.data_bytes(range.clone()) == 0);
            if let Some(id) = self.zeros.get(&length).filter(|_| is_hole) {
                self.chunks.push(*id);
                continue;
            }
            let bytes = self.walk.operation.runtime.block_on(self.walk.read(&self.content, range));
            let bytes = bytes.inspect_err(|error| self.walk.fail(&self.path, error)).ok()?;
            let (id, item) = piece(self.path.parent().unwrap_or(&self.path), &node.name(), start, bytes);
            self.zeros.extend(is_hole.then_some((length, id)));
            self.chunks.push(id);
            self.node = Some(node);
            return Some(item);
        }
        let node = Node { content: Some(std::mem::take(&mut self.chunks)), ..node };
        lock(&self.walk.outcome.assembled).insert(self.path.clone(), Some(node));
        None
    }
}
