//! The walk over a snapshot, which stores its trees.
//!
//! One thread lists the directories, and starts a task for each changed file. Another collects the nodes in their order.

use crate::blobs::{Blobs, Nodes};
use crate::content::Client;
use crate::node;
use crate::packer::Packer;
use crate::parts::Share;
use crate::record::Failure;
use crate::repository::Operation;
use crate::upload::Uploader;
use anyhow::{Context as _, Result, anyhow};
use fs3_client::Inode;
use rustic_core::TreeId;
use rustic_core::repofile::{BlobType, Node};
use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;

const MAX_FILES_IN_FLIGHT: usize = 128;

pub(crate) struct Walk<'a> {
    pub(crate) operation: &'a Operation,
    pub(crate) client: &'a Client,
    pub(crate) blobs: &'a Blobs,
    pub(crate) packer: &'a Arc<Packer>,
    pub(crate) uploader: &'a Arc<Uploader>,
    /// The directory's path in fs3.
    pub(crate) path: &'a Path,
    /// The paths in the tree that differ from the base, with their ancestors. `None`: they are unknown.
    pub(crate) changed: Option<HashSet<PathBuf>>,
    /// Only the contents of this share of the files are wanted.
    pub(crate) share: Option<Share>,
}

/// The result of a walk.
pub(crate) struct Walked {
    pub(crate) top: Node,
    pub(crate) failures: Vec<Failure>,
    pub(crate) directories_listed: u64,
}

/// A directory that is being visited.
struct Frame {
    path: PathBuf,
    entries: std::vec::IntoIter<(OsString, Inode)>,
    /// The directory in the base, and in the trees of the parts.
    base: Nodes,
    parts: Vec<Nodes>,
    /// A diff reports a replaced directory as one change, so it says nothing about the entries below.
    is_in_diff: bool,
}

enum Step {
    /// A directory whose entries follow, and the failure of its listing.
    Enter(Node, Option<Failure>),
    Leave,
    Unchanged(Node),
    Changed(PathBuf, JoinHandle<Result<Node>>),
}

/// The files with several names, so that each is read once: the number of names visited, and the stored node.
type Links = HashMap<u64, (u64, Arc<OnceCell<Node>>)>;

impl Walk<'_> {
    /// Stores the directory `top`, which has this name in the tree. `base` and `parts` are top trees.
    pub(crate) fn run(
        &self,
        top: (OsString, Inode),
        base: Option<TreeId>,
        parts: Vec<TreeId>,
    ) -> Result<Walked> {
        let (sender, receiver) = sync_channel(MAX_FILES_IN_FLIGHT);
        let frame = self.frame(PathBuf::new(), vec![top], base, parts, self.changed.is_some())?;
        std::thread::scope(|scope| {
            let lister = scope.spawn(move || self.visit(frame, &sender));
            let walked = self.collect(receiver)?;
            lister.join().map_err(|_| anyhow!("the walk panicked"))??;
            walked.context("the walk has ended early")
        })
    }

    fn collect(&self, steps: Receiver<Step>) -> Result<Option<Walked>> {
        let (runtime, mut failures, mut directories_listed) = (&self.operation.runtime, Vec::new(), 0);
        let (mut nodes, mut above) = (Vec::new(), Vec::new());
        for step in steps {
            match step {
                Step::Enter(directory, failure) => {
                    directories_listed += 1;
                    failures.extend(failure);
                    above.push((directory, std::mem::take(&mut nodes)));
                }
                Step::Leave => {
                    let Some((directory, siblings)) = above.pop() else { break };
                    let tree =
                        runtime.block_on(self.packer.add_tree(std::mem::replace(&mut nodes, siblings)))?;
                    nodes.push(Node { subtree: Some(tree), ..directory });
                }
                Step::Unchanged(node) => nodes.push(node::encode_split(node)),
                Step::Changed(path, task) => match runtime.block_on(task)? {
                    Ok(node) => nodes.push(node::encode_split(node)),
                    Err(error) => failures.push(self.failure(&path, &error)),
                },
            }
            self.operation.health.check()?;
        }
        Ok(nodes.pop().map(|top| Walked { top, failures, directories_listed }))
    }

    fn frame(
        &self,
        path: PathBuf,
        entries: Vec<(OsString, Inode)>,
        base: Option<TreeId>,
        parts: Vec<TreeId>,
        is_in_diff: bool,
    ) -> Result<Frame> {
        // After a repair, the index may lack a tree.
        let nodes = |id: Option<TreeId>| match id.filter(|id| self.blobs.has(BlobType::Tree, **id)) {
            None => Ok(Nodes::default()),
            Some(id) => self.blobs.tree(id).map_err(|error| {
                anyhow!(
                    "cannot read an earlier backup: {error}; run `ff backup repair-repository --read-data`"
                )
            }),
        };
        let parts = parts.into_iter().map(Some).map(nodes).collect::<Result<_>>()?;
        Ok(Frame { path, entries: entries.into_iter(), base: nodes(base)?, parts, is_in_diff })
    }

    fn visit(&self, top: Frame, sender: &SyncSender<Step>) -> Result<()> {
        let send = |step| sender.send(step).map_err(|_| anyhow!("the backup has stopped"));
        // No recursion, because users choose the depth.
        let (mut stack, mut links) = (vec![top], Links::new());
        while let Some(frame) = stack.last_mut() {
            let Some((name, inode)) = frame.entries.next() else {
                stack.pop();
                send(Step::Leave)?;
                continue;
            };
            let path = frame.path.join(&name);
            let mut node = node::from_inode(&name, &inode).with_context(|| path.display().to_string())?;
            let old = node::find(&frame.base, &name);
            let is_changed = self.changed.as_ref().is_some_and(|changed| changed.contains(&path));
            let unchanged = old.filter(|old| !is_changed && node::is_same_version(old, &node));
            let in_parts = frame.parts.iter().filter_map(|nodes| node::find(nodes, &name));
            if !node.is_dir() {
                if self.share.is_none_or(|share| node.is_file() && share.has(node.meta.inode)) {
                    let mut versions =
                        unchanged.into_iter().chain(in_parts.filter(|old| node::is_same_version(old, &node)));
                    send(match versions.find(|old| self.blobs.chunks(old).is_ok()) {
                        Some(old) => Step::Unchanged(old.clone()),
                        None => Step::Changed(path, self.upload(node, inode, &mut links)),
                    })?;
                }
                continue;
            }
            let is_in_diff =
                frame.is_in_diff && old.is_some_and(|old| old.is_dir() && old.meta.inode == node.meta.inode);
            let is_stored = |old: &&Node| old.subtree.is_some_and(|id| self.blobs.has(BlobType::Tree, *id));
            if let Some(old) = unchanged.filter(|_| is_in_diff).filter(is_stored) {
                send(Step::Unchanged(old.clone()))?;
                continue;
            }
            let entries = self.operation.runtime.block_on(self.list(&mut node, &inode));
            let failure = entries.as_ref().err().map(|error| self.failure(&path, error));
            let (base, parts) =
                (old.and_then(|old| old.subtree), in_parts.filter_map(|old| old.subtree).collect());
            stack.push(self.frame(path, entries.unwrap_or_default(), base, parts, is_in_diff)?);
            send(Step::Enter(node, failure))?;
        }
        Ok(())
    }

    fn upload(&self, node: Node, inode: Inode, links: &mut Links) -> JoinHandle<Result<Node>> {
        let (visited, stored) = links.remove(&node.meta.inode).unwrap_or_default();
        if visited + 1 < node.meta.links {
            links.insert(node.meta.inode, (visited + 1, stored.clone()));
        }
        let (uploader, name) = (self.uploader.clone(), node.name.clone());
        self.operation.runtime.spawn(async move {
            let node = stored.get_or_try_init(|| uploader.store(node, &inode)).await?;
            Ok(Node { name, ..node.clone() })
        })
    }

    /// Lists a directory, and adds its extended attributes to its node.
    async fn list(&self, node: &mut Node, directory: &Inode) -> Result<Vec<(OsString, Inode)>> {
        let (Client { fs, who }, id) = (self.client, directory.inode_id);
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

    fn failure(&self, path: &Path, error: &anyhow::Error) -> Failure {
        let mut in_fs3 = self.path.to_owned();
        in_fs3.extend(path.components().skip(1));
        Failure::new(&in_fs3, error)
    }
}
