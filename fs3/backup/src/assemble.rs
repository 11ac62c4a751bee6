//! Files whose list of chunks is computed here, and not by the archiver.
//!
//! The archiver would hash every byte of a hole, and it accepts a ready list of chunks only from a parent tree. So the first
//! pass stores the distinct chunks of such a file as *pieces*, next to a placeholder. A second pass then replaces those with
//! the file, whose chunks it finds in a parent that exists only in memory.

use crate::archive::{Archived, Archiver, Item};
use crate::backend::{View, hash};
use crate::repository::Operation;
use anyhow::{Context as _, Result};
use rustic_core::repofile::{Metadata, Node, NodeType, Tree};
use rustic_core::{DataId, FileType, Id, TreeId};
use serde_json::json;
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::io::Cursor;
use std::path::{Path, PathBuf};

/// The files by their path in the tree. `None`: the file could not be read.
pub(crate) type Assembled = BTreeMap<PathBuf, Option<Node>>;

/// Whether a file could equal a tree blob, such as that of an empty directory. The library identifies blobs without their
/// type when it packs and prunes, so it would lose one of the two. Such a file is stored in two chunks.
pub(crate) fn resembles_tree(content: &[u8]) -> bool {
    content.starts_with(br#"{"nodes":["#) && content.ends_with(b"]}\n")
}

pub(crate) fn placeholder(parent: &Path, name: &OsStr) -> Item {
    Item::leaf(parent, Node::new_node(name, NodeType::Fifo, Metadata::default()), None)
}

/// A chunk of the file `name`. No real name contains NUL, and this one sorts directly after the file's.
pub(crate) fn piece(parent: &Path, name: &OsStr, offset: u64, bytes: Vec<u8>) -> (DataId, Item) {
    let mut name = name.to_owned();
    name.push(format!("\0{offset:016x}"));
    let node =
        Node::new_node(&name, NodeType::File, Metadata { size: bytes.len() as u64, ..Metadata::default() });
    (hash(&bytes).into(), Item::leaf(parent, node, Some(Box::new(Cursor::new(bytes)))))
}

/// The top tree of a parent that has just these files, and the overlay with its pack and index.
fn parent_in_memory(operation: &Operation, files: &Assembled) -> Result<(TreeId, View)> {
    let mut directories: BTreeMap<&Path, Vec<Node>> = BTreeMap::from([(Path::new(""), Vec::new())]);
    for (path, node) in files {
        directories.entry(path.parent().unwrap_or(path)).or_default().extend(node.clone());
    }
    let (mut pack, mut blobs, mut top) = (Vec::new(), Vec::new(), TreeId::default());
    // A directory sorts after its parent.
    while let Some((path, mut nodes)) = directories.pop_last() {
        // No real tree may equal this one, because the archiver would take it as stored.
        nodes.push(Node::new_node("\0".as_ref(), NodeType::Fifo, Metadata::default()));
        nodes.sort_by(|a, b| a.name().cmp(&b.name()));
        let (json, id) = Tree { nodes }.serialize()?;
        let sealed = operation.repository.seal(&json)?;
        blobs.push(json!({ "id": id, "type": "tree", "offset": pack.len(), "length": sealed.len() }));
        pack.extend_from_slice(&sealed);
        top = id;
        if let Some((parent, name)) = path.parent().zip(path.file_name()) {
            let node = Node { subtree: Some(id), ..Node::new_node(name, NodeType::Dir, Metadata::default()) };
            directories.entry(parent).or_default().push(node);
        }
    }
    let id = Id::random();
    let index = operation
        .repository
        .seal(json!({ "packs": [{ "id": id, "blobs": blobs }] }).to_string().as_bytes())?;
    let overlay = vec![(FileType::Pack, id, pack.into()), (FileType::Index, id, index)];
    Ok((top, View { overlay, ..View::default() }))
}

/// The second pass. It visits only the directories above the files, and does not read from fs3.
pub(crate) fn assemble(operation: &Operation, first: TreeId, mut files: Assembled) -> Result<Archived> {
    let (parent, view) = parent_in_memory(operation, &files)?;
    let archiver = Archiver::new(operation, &[parent, first], view)?;
    let above: HashSet<PathBuf> =
        files.keys().flat_map(|path| path.ancestors().skip(1)).map(Into::into).collect();
    let indexed = archiver.indexed.clone();
    let nodes = move |id: Option<TreeId>| {
        let nodes = Archiver::tree(&indexed, &id.unwrap_or_default())?;
        nodes.map(Vec::into_iter).context("a tree that was just stored is missing from the index")
    };
    let mut stack = vec![(PathBuf::new(), nodes(Some(first))?)];
    archiver.run(std::iter::from_fn(move || {
        loop {
            let (parent, remaining) = stack.last_mut()?;
            let Some(node) = remaining.find(|node| !node.name.contains('\0')) else {
                stack.pop();
                continue;
            };
            let (parent, path) = (parent.clone(), parent.join(node.name()));
            if above.contains(&path) {
                let entered = nodes(node.subtree).map(|nodes| stack.push((path, nodes)));
                return Some(entered.map(|()| Item::directory(&parent, node)));
            }
            if let Some(node) = files.remove(&path).unwrap_or(Some(node)) {
                return Some(Ok(Item::leaf(&parent, node, None)));
            }
        }
    }))
}
