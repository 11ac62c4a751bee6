//! Paths of files. An inode does not record its names, so all directory entries are listed.

use super::metadata::Metadata;
use super::report::FileName;
use crate::{FsError, ROOT};
use firefly_proto::meta::ListedName;
use firefly_types::InodeId;
use fs3_core::snapshots::is_read_only;
use std::collections::{BTreeMap, BTreeSet};

/// Directories that are remembered in case a wanted file is below them. With more, each level of a path may take another pass.
const MAX_CACHED_DIRECTORIES: usize = 1 << 18;

/// One path of each of the inodes.
pub(super) async fn find(
    metadata: &Metadata<'_>,
    inodes: &BTreeSet<u64>,
) -> Result<BTreeMap<u64, FileName>, FsError> {
    let mut resolver = Resolver::new(inodes, MAX_CACHED_DIRECTORIES);
    for id in inodes.iter().filter(|id| is_read_only(InodeId(**id))) {
        // The server knows the paths in snapshots.
        metadata.names(&id.to_be_bytes()).await?.names.into_iter().for_each(|name| resolver.offer(name));
    }
    while resolver.needs_pass() {
        let mut cursor = Vec::new();
        loop {
            let page = metadata.names(&cursor).await?;
            page.names.into_iter().for_each(|name| resolver.offer(name));
            if page.next.is_empty() {
                break;
            }
            cursor = page.next;
        }
    }
    Ok(inodes.iter().map(|id| (*id, resolver.name(*id))).collect())
}

/// Builds paths from passes over all names. Pure.
pub(super) struct Resolver {
    /// One entry for each inode.
    entries: BTreeMap<u64, ListedName>,
    /// The files, and the directories that are known to be above them.
    wanted: BTreeSet<u64>,
    /// Inodes that the previous pass looked for.
    sought: BTreeSet<u64>,
    spare_directories: usize,
    /// One pass is repeated without a new inode to look for: a rename may have moved a name behind the cursor.
    has_repeated: bool,
}

impl Resolver {
    pub(super) fn new(inodes: &BTreeSet<u64>, spare_directories: usize) -> Self {
        let (entries, sought) = (BTreeMap::new(), BTreeSet::new());
        Self { entries, wanted: inodes.clone(), sought, spare_directories, has_repeated: false }
    }

    /// Whether all names have to be offered, again or for the first time.
    pub(super) fn needs_pass(&mut self) -> bool {
        let mut pending: Vec<u64> = self.wanted.iter().copied().collect();
        let mut unknown = BTreeSet::new();
        while let Some(id) = pending.pop() {
            match self.entries.get(&id).map(|entry| entry.parent) {
                None => drop(unknown.insert(id)),
                Some(parent) if parent != ROOT && self.wanted.insert(parent) => pending.push(parent),
                Some(_) => {}
            }
        }
        let has_new = !unknown.is_subset(&self.sought);
        self.sought = unknown;
        has_new || (!self.sought.is_empty() && !std::mem::replace(&mut self.has_repeated, true))
    }

    /// The first name of an inode counts, so a name in a directory wins over one in the trash.
    pub(super) fn offer(&mut self, name: ListedName) {
        let is_wanted = self.wanted.contains(&name.inode_id);
        let is_cached = name.is_directory && self.spare_directories > 0;
        if (is_wanted || is_cached) && !self.entries.contains_key(&name.inode_id) {
            self.spare_directories -= usize::from(!is_wanted);
            self.entries.insert(name.inode_id, name);
        }
    }

    pub(super) fn name(&self, inode_id: u64) -> FileName {
        let (mut parts, mut is_in_trash, mut at) = (Vec::new(), false, inode_id);
        while at != ROOT {
            // Entries from before and after a rename can form a cycle.
            let Some(entry) = self.entries.get(&at).filter(|_| parts.len() < self.entries.len()) else {
                return FileName::unresolved(inode_id);
            };
            parts.push(String::from_utf8_lossy(&entry.name));
            (is_in_trash, at) = (is_in_trash || entry.is_in_trash, entry.parent);
        }
        let path = parts.iter().rev().flat_map(|part| ["/", part]).collect();
        FileName { path: Some(path), is_in_trash, inode_id }
    }
}
