//! Attributes of files and directories.

use fs3_client::{Inode, InodeKind, SetTime, Time};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;

const NANOS_PER_SECOND: i128 = 1_000_000_000;
const MODE_BITS: u32 = 0o7777;

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A device, FIFO or socket.
    Other,
}

/// Attributes, as of `stat`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metadata {
    /// The type.
    pub kind: FileKind,
    /// The inode number.
    pub inode: u64,
    /// The size in bytes.
    pub size: u64,
    /// The permission bits.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The last change of the contents, in nanoseconds since 1970.
    pub mtime_ns: i128,
    /// The last change of the contents or attributes, in nanoseconds since 1970.
    pub ctime_ns: i128,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirEntry {
    /// The name within the directory.
    pub name: OsString,
    /// Its attributes. A symbolic link is not followed.
    pub metadata: Metadata,
}

fn nanoseconds(seconds: i64, nanos: i64) -> i128 {
    i128::from(seconds) * NANOS_PER_SECOND + i128::from(nanos)
}

pub(crate) fn set_time(ns: i128) -> SetTime {
    let (seconds, nanos) = (ns.div_euclid(NANOS_PER_SECOND), ns.rem_euclid(NANOS_PER_SECOND));
    SetTime::At(Time { seconds: seconds as i64, nanos: nanos as u32 })
}

impl From<&Inode> for Metadata {
    fn from(inode: &Inode) -> Self {
        let time = |time: Option<Time>| time.map_or(0, |time| nanoseconds(time.seconds, time.nanos.into()));
        Self {
            kind: match inode.kind() {
                InodeKind::File => FileKind::File,
                InodeKind::Directory => FileKind::Directory,
                InodeKind::Symlink => FileKind::Symlink,
                _ => FileKind::Other,
            },
            inode: fs3_client::snapshot::visible_inode(inode),
            size: inode.length,
            mode: inode.mode & MODE_BITS,
            uid: inode.uid,
            gid: inode.gid,
            mtime_ns: time(inode.mtime),
            ctime_ns: time(inode.ctime),
        }
    }
}

impl From<std::fs::Metadata> for Metadata {
    fn from(local: std::fs::Metadata) -> Self {
        Self {
            kind: match local.file_type() {
                kind if kind.is_file() => FileKind::File,
                kind if kind.is_dir() => FileKind::Directory,
                kind if kind.is_symlink() => FileKind::Symlink,
                _ => FileKind::Other,
            },
            inode: local.ino(),
            size: local.len(),
            mode: local.mode() & MODE_BITS,
            uid: local.uid(),
            gid: local.gid(),
            mtime_ns: nanoseconds(local.mtime(), local.mtime_nsec()),
            ctime_ns: nanoseconds(local.ctime(), local.ctime_nsec()),
        }
    }
}
