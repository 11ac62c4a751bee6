//! The kernel's node IDs for the inodes of snapshots.
//!
//! View numbers cannot serve as node IDs, for two reasons:
//!
//! * `/a/.snapshots/s/b` and `/a/b/.snapshots/s` are one directory. The kernel allows one entry for each directory node,
//!   and would move it to the path that was used last. So each path to a directory gets a node of its own.
//! * A later snapshot reuses the view numbers of a deleted one, which programs may still have open.
//!
//! Files need no record. The node ID of a file is its live inode number with the *index* of its snapshot. The kernel keeps
//! a directory while it has a file in it, so an index stays assigned while its snapshot has a directory node.

use crate::kernel::INodeNo;
use firefly_types::lock;
use fs3_client::snapshot::{MAX_INODE, in_snapshot_of, is_listing, live_inode};
use fs3_client::{Inode, InodeKind};
use std::collections::HashMap;
use std::sync::Mutex;

/// Directory nodes have the index 0, and a serial number in place of the inode number.
const MAX_INDEX: u64 = INodeNo::SNAPSHOT_BIT / MAX_INODE - 1;

/// The inode that a node stands for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Target {
    /// Its view number.
    pub(crate) inode: u64,
    /// 0 for a `.snapshots` directory.
    pub(crate) snapshot_id: u64,
}

/// A directory node. It is also part of the handover state.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct DirectoryNode {
    #[prost(uint64, tag = "1")]
    node: u64,
    /// The parent's node ID.
    #[prost(uint64, tag = "2")]
    parent: u64,
    #[prost(uint64, tag = "3")]
    inode: u64,
    #[prost(uint64, tag = "4")]
    snapshot_id: u64,
    /// The index of its snapshot.
    #[prost(uint64, tag = "5")]
    index: u64,
    /// The kernel's references, which it returns with `FUSE_FORGET`.
    #[prost(uint64, tag = "6")]
    lookups: u64,
}

impl DirectoryNode {
    fn target(&self) -> Target {
        Target { inode: self.inode, snapshot_id: self.snapshot_id }
    }
}

struct Snapshot {
    /// Any inode of it.
    member: Target,
    directories: usize,
    /// A job may have mounted it over a live directory.
    is_pinned: bool,
}

#[derive(Default)]
struct State {
    directories: HashMap<u64, DirectoryNode>,
    /// By the parent's node ID.
    children: HashMap<(u64, Target), u64>,
    /// By index.
    snapshots: HashMap<u64, Snapshot>,
    /// By snapshot id.
    indexes: HashMap<u64, u64>,
    last_index: u64,
    last_serial: u64,
}

impl State {
    fn index(&self, snapshot_id: u64) -> Option<u64> {
        let mut in_turn = (self.last_index + 1..=MAX_INDEX).chain(1..=self.last_index);
        let assigned = self.indexes.get(&snapshot_id).copied();
        assigned.or_else(|| in_turn.find(|index| !self.snapshots.contains_key(index)))
    }

    fn insert(&mut self, dir: DirectoryNode) {
        self.last_serial = self.last_serial.max(dir.node % MAX_INODE);
        self.children.insert((dir.parent, dir.target()), dir.node);
        self.directories.insert(dir.node, dir);
        if self.indexes.insert(dir.snapshot_id, dir.index).is_none() {
            self.last_index = dir.index.min(MAX_INDEX);
        }
        let new = Snapshot { member: dir.target(), directories: 0, is_pinned: false };
        self.snapshots.entry(dir.index).or_insert(new).directories += 1;
    }
}

#[derive(Default)]
pub(crate) struct SnapshotNodes(Mutex<State>);

impl SnapshotNodes {
    /// The node for an entry of the node `parent`. It counts as a lookup. `None`: all indexes are in use.
    pub(crate) fn add(&self, parent: INodeNo, inode: &Inode) -> Option<INodeNo> {
        let (mut state, &Inode { inode_id, snapshot_id, .. }) = (lock(&self.0), inode);
        if inode.kind() != InodeKind::Directory {
            let index = state.indexes.get(&snapshot_id)?;
            return Some(INodeNo(INodeNo::SNAPSHOT_BIT | (index * MAX_INODE) | live_inode(inode_id)));
        }
        if let Some(&node) = state.children.get(&(parent.0, Target { inode: inode_id, snapshot_id })) {
            state.directories.get_mut(&node)?.lookups += 1;
            return Some(INodeNo(node));
        }
        let (node, index) = (INodeNo::SNAPSHOT_BIT | (state.last_serial + 1), state.index(snapshot_id)?);
        state.insert(DirectoryNode {
            node,
            parent: parent.0,
            inode: inode_id,
            snapshot_id,
            index,
            lookups: 1,
        });
        Some(INodeNo(node))
    }

    pub(crate) fn target(&self, node: INodeNo) -> Option<Target> {
        let state = lock(&self.0);
        match (node.0 & !INodeNo::SNAPSHOT_BIT) / MAX_INODE {
            0 => state.directories.get(&node.0).map(DirectoryNode::target),
            index => {
                let member = state.snapshots.get(&index)?.member;
                Some(Target { inode: in_snapshot_of(member.inode, node.0 % MAX_INODE), ..member })
            }
        }
    }

    /// The inode of `..` on the path by which a directory node was reached.
    pub(crate) fn parent_inode(&self, node: INodeNo) -> Option<u64> {
        let state = lock(&self.0);
        let dir = state.directories.get(&node.0)?;
        if is_listing(dir.inode) { Some(dir.parent) } else { Some(state.directories.get(&dir.parent)?.inode) }
    }

    pub(crate) fn forget(&self, node: INodeNo, lookups: u64) {
        let state = &mut *lock(&self.0);
        let Some(dir) = state.directories.get_mut(&node.0) else { return };
        dir.lookups = dir.lookups.saturating_sub(lookups);
        if dir.lookups > 0 {
            return;
        }
        let dir = *dir;
        state.directories.remove(&node.0);
        state.children.remove(&(dir.parent, dir.target()));
        let Some(snapshot) = state.snapshots.get_mut(&dir.index) else { return };
        snapshot.directories -= 1;
        if snapshot.directories == 0 {
            state.snapshots.remove(&dir.index);
            state.indexes.remove(&dir.snapshot_id);
        }
    }

    pub(crate) fn state(&self) -> Vec<DirectoryNode> {
        lock(&self.0).directories.values().copied().collect()
    }

    pub(crate) fn inherit(&self, directories: Vec<DirectoryNode>) {
        let mut state = lock(&self.0);
        directories.into_iter().for_each(|dir| state.insert(dir));
        // The handover state does not say which are.
        state.snapshots.values_mut().for_each(|snapshot| snapshot.is_pinned = true);
    }

    /// Counts a snapshot as pinned until the kernel forgets it.
    pub(crate) fn mark_pinned(&self, snapshot_id: u64) {
        let State { indexes, snapshots, .. } = &mut *lock(&self.0);
        if let Some(snapshot) = indexes.get(&snapshot_id).and_then(|index| snapshots.get_mut(index)) {
            snapshot.is_pinned = true;
        }
    }

    pub(crate) fn has_pinned(&self) -> bool {
        lock(&self.0).snapshots.values().any(|snapshot| snapshot.is_pinned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An inode in the snapshot with slot 1.
    fn inode(snapshot_id: u64, live: u64, kind: InodeKind) -> Inode {
        Inode { inode_id: 1 << 63 | MAX_INODE | live, snapshot_id, kind: kind.into(), ..Inode::default() }
    }

    #[test]
    fn each_path_to_a_directory_has_its_own_node() {
        let (nodes, dir) = (SnapshotNodes::default(), inode(70, 5, InodeKind::Directory));
        let [first, second, again] = [2, 3, 2].map(|parent| nodes.add(INodeNo(parent), &dir).unwrap());
        assert!(first != second && first == again && first.unalias().is_none());
        assert_eq!(nodes.target(first), nodes.target(second));
        let file = inode(70, 6, InodeKind::File);
        assert_eq!(nodes.add(first, &file), nodes.add(second, &file));
        nodes.forget(first, 1);
        assert!(nodes.target(first).is_some());
        nodes.forget(first, 1);
        nodes.forget(second, 1);
        let state = lock(&nodes.0);
        let sizes =
            [state.directories.len(), state.children.len(), state.snapshots.len(), state.indexes.len()];
        assert_eq!(sizes, [0; 4]);
    }

    #[test]
    fn a_reused_view_number_gets_new_nodes_also_after_a_handover() {
        let open = |nodes: &SnapshotNodes, snapshot_id| {
            let dir = nodes.add(INodeNo(2), &inode(snapshot_id, 5, InodeKind::Directory))?;
            Some([dir, nodes.add(dir, &inode(snapshot_id, 6, InodeKind::File))?])
        };
        let (before, nodes) = (SnapshotNodes::default(), SnapshotNodes::default());
        let old = open(&before, 70).unwrap();
        nodes.inherit(before.state());
        for snapshot_id in 100..100 + 2 * MAX_INDEX {
            let new = open(&nodes, snapshot_id).unwrap();
            assert!(new[0] != old[0] && new[1] != old[1] && new[1].unalias().is_none());
            nodes.forget(new[0], 1);
        }
        let expected = Target { inode: inode(70, 6, InodeKind::File).inode_id, snapshot_id: 70 };
        assert_eq!(nodes.target(old[1]), Some(expected));
        assert_eq!((100..).take_while(|id| open(&nodes, *id).is_some()).count() as u64, MAX_INDEX - 1);
    }
}
