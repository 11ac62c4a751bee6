//! The space that a restore needs, and the files that it can clone.

use crate::backend::hash;
use crate::blobs::Blobs;
use crate::node;
use firefly_types::ByteSize;
use fs3_core::coding::CODING_XATTR;
use rustic_core::Id;
use rustic_core::repofile::Node;
use std::collections::HashSet;
use std::fmt;

/// A smaller file is usually stored with its inode, so it is neither counted nor cloned.
const MAX_INLINE_BYTES: u64 = 16 << 10;

/// The space on the data disks that restored files take, before replication. Equal files count once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    /// All files.
    pub bytes: u64,
    /// The part in directories with erasure coding.
    pub coded_bytes: u64,
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", ByteSize(self.bytes))?;
        if self.coded_bytes > 0 {
            write!(
                f,
                " (including {} of erasure-coded files, which are replicated until they are encoded again)",
                ByteSize(self.coded_bytes)
            )?;
        }
        Ok(())
    }
}

/// The same for files with equal contents. `None`: it is never cloned.
pub(super) fn content_id(file: &Node) -> Option<Id> {
    let is_plain = file.meta.size > MAX_INLINE_BYTES && node::holes(file).is_ok_and(|holes| holes.is_empty());
    serde_json::to_vec(file.content.as_ref().filter(|_| is_plain)?).ok().map(|chunks| hash(&chunks))
}

/// The size of the selected trees, and the contents that occur more than once. Each lineage ends with a selected entry.
pub(super) fn survey<'a>(blobs: &Blobs, lineages: impl Iterator<Item = &'a [Node]>) -> (Size, HashSet<Id>) {
    let (mut size, mut contents, mut links, mut copies) =
        (Size::default(), HashSet::new(), HashSet::new(), HashSet::new());
    let has_coding = |node: &Node| node::xattr(node, CODING_XATTR).is_some();
    let mut count = |file: &Node, is_coded: bool| {
        if file.meta.size <= MAX_INLINE_BYTES || file.meta.links > 1 && !links.insert(file.meta.inode) {
            return;
        }
        if let Some(id) = content_id(file).filter(|id| !contents.insert(*id)) {
            copies.insert(id);
            return;
        }
        let bytes = node::data_bytes(0..file.meta.size, &node::holes(file).unwrap_or_default());
        size.bytes += bytes;
        size.coded_bytes += if is_coded { bytes } else { 0 };
    };
    let mut stack: Vec<_> =
        lineages.filter_map(|nodes| Some((nodes.last()?.clone(), nodes.iter().any(has_coding)))).collect();
    while let Some((node, is_coded)) = stack.pop() {
        count(&node, is_coded);
        // The restore itself reports a damaged directory.
        for child in blobs.children(&node).unwrap_or_default().iter() {
            match child.is_dir() {
                true => stack.push((child.clone(), is_coded || has_coding(child))),
                false => count(child, is_coded),
            }
        }
    }
    (size, copies)
}
