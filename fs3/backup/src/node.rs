//! The conversion between fs3's inodes and the nodes of restic's trees.
//!
//! What restic has no field for is an extended attribute in the namespace `fs3.`. Linux has no such namespace, and restic
//! skips attributes that the file system does not support.

use anyhow::{Context as _, Result, bail};
use fs3_client::{Inode, InodeKind, Time, symlink_target};
use fs3_core::snapshots::View;
use rustic_core::DataId;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use serde_json::json;
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;

/// The holes of a file, as a JSON list of `[start, end]`. A long list continues in further attributes of the same name.
const HOLES: &str = "fs3.holes";
/// These always fit in 64 KiB. Linux rejects a larger value before it looks at the name, so restic's restore would fail.
const MAX_HOLES_PER_XATTR: usize = 1024;
/// The size and the mode of a file that is stored as a directory of its extents, as a JSON list.
const SPLIT: &str = "fs3.split";
/// The prefix of an attribute whose name is not UTF-8. The name's bytes follow as a JSON list.
const RAW_NAME: &str = "fs3.raw.";
/// The state of scheduled backups belongs to one cluster.
const EXCLUDED_PREFIX: &[u8] = b"trusted.firefly.backup.";

/// Set-user-ID, set-group-ID and sticky: the bit in POSIX and in Go's `FileMode`, which restic stores.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
const DIRECTORY_BIT: u32 = 1 << 31;
pub(crate) const SOCKET_BIT: u32 = 1 << 24;
/// The years 2 to 9998. restic cannot parse a tree with a year outside 0 to 9999.
const SECONDS: Range<i64> = -62_104_060_800..253_370_764_800;

pub(crate) type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;
pub(crate) type Holes = Vec<Range<u64>>;

pub(crate) fn to_timestamp(time: Option<Time>) -> Timestamp {
    let Time { seconds, nanos } = time.unwrap_or_default();
    Timestamp::new(seconds.clamp(SECONDS.start, SECONDS.end), nanos as i32).unwrap_or_default()
}

pub(crate) fn to_time(timestamp: Option<Timestamp>) -> Time {
    let nanos = timestamp.unwrap_or_default().as_nanosecond();
    Time { seconds: nanos.div_euclid(1_000_000_000) as i64, nanos: nanos.rem_euclid(1_000_000_000) as u32 }
}

/// The inode's number outside of snapshots. It is the same in every backup.
pub(crate) fn live_number(inode: u64) -> u64 {
    View::split(firefly_types::InodeId(inode)).1.0
}

/// The node of an inode, without its extended attributes and content.
pub(crate) fn from_inode(name: &OsStr, inode: &Inode) -> Result<Node> {
    let device = inode.rdev.into();
    let (node_type, type_bits) = match inode.kind() {
        InodeKind::File => (NodeType::File, 0),
        InodeKind::Directory => (NodeType::Dir, DIRECTORY_BIT),
        InodeKind::Symlink => {
            (NodeType::from_link(OsStr::from_bytes(symlink_target(inode)).as_ref()), 1 << 27)
        }
        InodeKind::BlockDevice => (NodeType::Dev { device }, 1 << 26),
        InodeKind::CharDevice => (NodeType::Chardev { device }, 1 << 26 | 1 << 21),
        InodeKind::Fifo => (NodeType::Fifo, 1 << 25),
        InodeKind::Socket => (NodeType::Socket, SOCKET_BIT),
        InodeKind::Unspecified => bail!("its file type is unknown; upgrade this program"),
    };
    let special = SPECIAL_BITS.iter().filter(|(posix, _)| inode.mode & posix != 0).map(|(_, go)| go);
    let meta = Metadata {
        mode: Some(type_bits | special.sum::<u32>() | inode.mode & 0o777),
        mtime: Some(to_timestamp(inode.mtime)),
        atime: Some(to_timestamp(inode.atime)),
        ctime: Some(to_timestamp(inode.ctime)),
        uid: Some(inode.uid),
        gid: Some(inode.gid),
        inode: live_number(inode.inode_id),
        // restic has no field for it, and only requires the same device for the links of a file.
        device_id: inode.truncate_version,
        size: if node_type == NodeType::File { inode.length } else { 0 },
        links: if node_type == NodeType::Dir { 0 } else { inode.nlink.into() },
        ..Metadata::default()
    };
    Ok(Node::new_node(name, node_type, meta))
}

pub(crate) fn kind(node: &Node) -> InodeKind {
    match node.node_type {
        NodeType::File => InodeKind::File,
        NodeType::Dir => InodeKind::Directory,
        NodeType::Symlink { .. } => InodeKind::Symlink,
        NodeType::Dev { .. } => InodeKind::BlockDevice,
        NodeType::Chardev { .. } => InodeKind::CharDevice,
        NodeType::Fifo => InodeKind::Fifo,
        NodeType::Socket => InodeKind::Socket,
    }
}

/// The POSIX permission bits.
pub(crate) fn mode(node: &Node) -> u32 {
    let mode = node.meta.mode.unwrap_or_default();
    SPECIAL_BITS.iter().filter(|(_, go)| mode & go != 0).map(|(posix, _)| posix).sum::<u32>() | mode & 0o777
}

/// Whether two nodes are the same version of one inode. Every change of data or extended attributes sets the change time,
/// or counts as a truncation.
pub(crate) fn is_same_version(a: &Node, b: &Node) -> bool {
    let version = |Node { meta, .. }: &Node| {
        (
            meta.inode,
            meta.device_id,
            meta.size,
            meta.mtime,
            meta.ctime,
            meta.mode,
            meta.uid,
            meta.gid,
            meta.links,
        )
    };
    a.node_type == b.node_type && version(a) == version(b)
}

/// `nodes` are sorted by name.
pub(crate) fn find<'a>(nodes: &'a [Node], name: &OsStr) -> Option<&'a Node> {
    nodes.binary_search_by(|node| (*node.name()).cmp(name)).ok().map(|at| &nodes[at])
}

/// The node of one extent of a split file. Its name is its offset.
pub(crate) fn extent(file: &Node, range: &Range<u64>, chunks: Vec<DataId>) -> Node {
    let Metadata { uid, gid, mtime, atime, .. } = file.meta;
    let meta = Metadata {
        mode: Some(0o600),
        size: range.end - range.start,
        uid,
        gid,
        mtime,
        atime,
        ..Metadata::default()
    };
    Node {
        content: Some(chunks),
        ..Node::new_node(format!("{:020}", range.start).as_ref(), NodeType::File, meta)
    }
}

/// Turns a file with a subtree of extents into the directory that the repository has for it.
pub(crate) fn encode_split(mut node: Node) -> Node {
    if node.is_file() && node.subtree.is_some() {
        let original = json!([node.meta.size, node.meta.mode]).to_string();
        push_xattr(&mut node, SPLIT.into(), original.into_bytes());
        (node.node_type, node.meta.size, node.meta.mode) = (NodeType::Dir, 0, Some(DIRECTORY_BIT | 0o700));
    }
    node
}

pub(crate) fn decode_split(node: &mut Node) {
    if let Some((size, mode)) = xattr(node, SPLIT).and_then(|json| serde_json::from_slice(json).ok()) {
        node.meta.extended_attributes.retain(|xattr| xattr.name != SPLIT);
        (node.node_type, node.meta.size, node.meta.mode) = (NodeType::File, size, mode);
    }
}

pub(crate) fn xattr<'a>(node: &'a Node, name: &str) -> Option<&'a [u8]> {
    node.meta.extended_attributes.iter().find(|xattr| xattr.name == name)?.value.as_deref()
}

pub(crate) fn push_xattr(node: &mut Node, name: String, value: Vec<u8>) {
    // The library does not export the type of an attribute, so it has no constructor here.
    let all = &mut node.meta.extended_attributes;
    let at = all.len();
    all.push(serde_json::from_value(json!({ "name": name, "value": null })).expect("a name is enough"));
    all[at].value = Some(value);
}

pub(crate) fn add_xattrs(node: &mut Node, xattrs: Xattrs) {
    for (name, value) in xattrs.into_iter().filter(|(name, _)| !name.starts_with(EXCLUDED_PREFIX)) {
        let name =
            String::from_utf8(name).unwrap_or_else(|raw| format!("{RAW_NAME}{}", json!(raw.as_bytes())));
        push_xattr(node, name, value);
    }
}

/// The extended attributes that the inode had.
pub(crate) fn xattrs(node: &Node) -> Xattrs {
    let stored = node.meta.extended_attributes.iter().filter(|xattr| xattr.name != HOLES);
    stored
        .map(|xattr| {
            let raw = xattr.name.strip_prefix(RAW_NAME).and_then(|list| serde_json::from_str(list).ok());
            (raw.unwrap_or_else(|| xattr.name.clone().into_bytes()), xattr.value.clone().unwrap_or_default())
        })
        .collect()
}

pub(crate) fn add_holes(node: &mut Node, holes: &Holes) {
    for part in holes.chunks(MAX_HOLES_PER_XATTR) {
        let pairs: Vec<_> = part.iter().map(|hole| [hole.start, hole.end]).collect();
        push_xattr(node, HOLES.into(), json!(pairs).to_string().into_bytes());
    }
}

pub(crate) fn holes(node: &Node) -> Result<Holes> {
    let mut holes = Holes::new();
    for part in node.meta.extended_attributes.iter().filter(|xattr| xattr.name == HOLES) {
        let pairs: Vec<[u64; 2]> = serde_json::from_slice(part.value.as_deref().unwrap_or_default())
            .context("the list of its holes is invalid")?;
        holes.extend(pairs.into_iter().map(|[start, end]| start..end));
    }
    Ok(holes)
}

/// The parts of `range` that are in none of the ascending `holes`.
pub(crate) fn data_ranges(range: Range<u64>, holes: &[Range<u64>]) -> Vec<Range<u64>> {
    let (mut ranges, mut at) = (Vec::new(), range.start);
    let first = holes.partition_point(|hole| hole.end <= range.start);
    for hole in holes[first..].iter().take_while(|hole| hole.start < range.end) {
        ranges.extend((at < hole.start).then_some(at..hole.start));
        at = at.max(hole.end);
    }
    ranges.extend((at < range.end).then_some(at..range.end));
    ranges
}

/// The number of bytes in `range` that are not in a hole.
pub(crate) fn data_bytes(range: Range<u64>, holes: &[Range<u64>]) -> u64 {
    data_ranges(range, holes).iter().map(|data| data.end - data.start).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_survive_the_json_of_a_tree() {
        let mtime = Time { seconds: -5, nanos: 7 };
        let atime = Some(Time { seconds: i64::MAX, nanos: 0 });
        let inode = Inode {
            kind: InodeKind::File.into(),
            mode: 0o5640,
            mtime: Some(mtime),
            atime,
            ..Inode::default()
        };
        let (name, sparse) = (OsStr::from_bytes(b"a\xff\"\\\n"), vec![0..5, 9..12]);
        let attributes = vec![(b"user.\xfe".to_vec(), vec![0, 255]), (b"user.empty".to_vec(), Vec::new())];
        let mut node = from_inode(name, &inode).unwrap();
        add_xattrs(&mut node, attributes.clone());
        add_xattrs(&mut node, vec![(b"trusted.firefly.backup.status".to_vec(), vec![1])]);
        add_holes(&mut node, &sparse);
        let node: Node = serde_json::from_value(json!(node)).unwrap();
        assert_eq!((&*node.name(), mode(&node), to_time(node.meta.mtime)), (name, 0o5640, mtime));
        assert_eq!((xattrs(&node), holes(&node).unwrap()), (attributes, sparse));
        assert_eq!(to_time(node.meta.atime).seconds, SECONDS.end);
    }

    #[test]
    fn many_holes_are_listed_in_attributes_that_linux_accepts() {
        let inode = Inode { kind: InodeKind::File.into(), ..Inode::default() };
        let mut node = from_inode("sparse".as_ref(), &inode).unwrap();
        let many: Holes = (0..4000).map(|nth| u64::MAX - 8000 + 2 * nth).map(|at| at..at + 1).collect();
        add_holes(&mut node, &many);
        let node: Node = serde_json::from_value(json!(node)).unwrap();
        let values = node.meta.extended_attributes.iter().filter_map(|xattr| xattr.value.as_ref());
        assert!(values.map(Vec::len).max() <= Some(64 << 10));
        assert_eq!((xattrs(&node), holes(&node).unwrap()), (Xattrs::new(), many));
    }

    #[test]
    fn data_ranges_are_the_complement_of_the_holes() {
        let holes = [0..2, 4..5, 8..20];
        for (start, end) in (0..22).flat_map(|start| (start..22).map(move |end| (start, end))) {
            let expected = (start..end).filter(|at| !holes.iter().any(|hole| hole.contains(at)));
            assert!(data_ranges(start..end, &holes).into_iter().flatten().eq(expected), "{start}..{end}");
        }
    }
}
