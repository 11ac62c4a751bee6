//! Verified reads of a repository's trees and chunks.

use crate::backend::{View, hash};
use crate::node;
use crate::repository::{Concise as _, Indexed, Operation};
use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use rustic_core::repofile::{BlobType, Node, Tree};
use rustic_core::{DataId, Id, TreeId};
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Lookups of many paths read the same few directories again and again.
const MAX_CACHED_TREES: usize = 32;

/// The entries of a directory, sorted by name.
pub(crate) type Nodes = Arc<Vec<Node>>;

/// The repository with its index in memory. All reads block.
pub(crate) struct Blobs {
    indexed: Indexed,
    trees: Mutex<Vec<(TreeId, Nodes)>>,
}

impl Blobs {
    pub(crate) fn load(operation: &Operation) -> Result<Arc<Self>> {
        Ok(Arc::new(Self { indexed: operation.indexed(View::default())?, trees: Mutex::default() }))
    }

    pub(crate) fn has(&self, kind: BlobType, id: Id) -> bool {
        match kind {
            BlobType::Tree => self.indexed.get_index_entry(&TreeId::from(id)).is_ok(),
            BlobType::Data => self.indexed.get_index_entry(&DataId::from(id)).is_ok(),
        }
    }

    /// A blob's authentication tag would not reveal two swapped packs, so its hash is checked too.
    pub(crate) fn read(&self, kind: BlobType, id: Id) -> Result<Bytes> {
        let bytes = self.indexed.cat_blob(kind, id.to_hex().as_str()).concise().and_then(|bytes| {
            ensure!(hash(&bytes) == id, "its checksum is wrong");
            Ok(bytes)
        });
        bytes.map_err(|error| anyhow!("cannot read blob {id} from the repository: {error}"))
    }

    pub(crate) fn tree(&self, id: TreeId) -> Result<Nodes> {
        let mut trees = firefly_types::lock(&self.trees);
        let nodes = match trees.iter().position(|(cached, _)| *cached == id) {
            Some(at) => trees.remove(at).1,
            None => {
                let mut tree: Tree = serde_json::from_slice(&self.read(BlobType::Tree, *id)?)?;
                tree.nodes.iter_mut().for_each(node::decode_split);
                Arc::new(tree.nodes)
            }
        };
        trees.truncate(MAX_CACHED_TREES);
        trees.insert(0, (id, nodes.clone()));
        Ok(nodes)
    }

    /// Only a directory has entries.
    pub(crate) fn children(&self, directory: &Node) -> Result<Nodes> {
        directory.subtree.filter(|_| directory.is_dir()).map_or(Ok(Nodes::default()), |id| self.tree(id))
    }

    /// The chunks of a file that have data, with their positions. Fails if the index lacks one.
    pub(crate) fn chunks(&self, file: &Node) -> Result<Vec<(Range<u64>, DataId)>> {
        let (holes, mut chunks) = (node::holes(file)?, Vec::new());
        let mut add = |extent: &Node, offset: u64| {
            let mut end = offset;
            for id in extent.content.iter().flatten() {
                let entry = self
                    .indexed
                    .get_index_entry(id)
                    .map_err(|_| anyhow!("the repository lacks blob {id}"))?;
                let range = end..end + u64::from(entry.data_length());
                end = range.end;
                chunks.extend((!node::data_ranges(range.clone(), &holes).is_empty()).then_some((range, *id)));
            }
            ensure!(
                end - offset == extent.meta.size,
                "the backup has {} of its {} bytes",
                end - offset,
                extent.meta.size
            );
            Ok(())
        };
        match file.subtree {
            None => add(file, 0)?,
            Some(id) => self.tree(id)?.iter().try_for_each(|extent| add(extent, extent.name.parse()?))?,
        }
        // restic can remove an extent from a backup.
        let data = |range| node::data_bytes(range, &holes);
        let stored: u64 = chunks.iter().map(|(range, _)| data(range.clone())).sum();
        ensure!(stored == data(0..file.meta.size), "the backup lacks a part of it");
        Ok(chunks)
    }
}
