//! File attributes, as both kinds of storage report them.

use fs3_vfs::FileKind;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// The attributes of a directory entry.
pub(crate) struct Attributes {
    pub(crate) is_dir: bool,
    pub(crate) is_link: bool,
    pub(crate) inode: u64,
    pub(crate) size: u64,
    pub(crate) mtime_ns: i128,
    pub(crate) uid: u32,
}

impl From<fs3_vfs::Metadata> for Attributes {
    fn from(found: fs3_vfs::Metadata) -> Self {
        let fs3_vfs::Metadata { inode, size, mtime_ns, uid, .. } = found;
        let (is_dir, is_link) = (found.kind == FileKind::Directory, found.kind == FileKind::Symlink);
        Self { is_dir, is_link, inode, size, mtime_ns, uid }
    }
}

impl From<Metadata> for Attributes {
    fn from(found: Metadata) -> Self {
        let mtime_ns = i128::from(found.mtime()) * 1_000_000_000 + i128::from(found.mtime_nsec());
        let (is_dir, is_link) = (found.is_dir(), found.is_symlink());
        Self { is_dir, is_link, inode: found.ino(), size: found.size(), mtime_ns, uid: found.uid() }
    }
}
