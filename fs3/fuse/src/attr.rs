//! fs3's inodes as the kernel wants them, and the kernel's times as fs3 wants them.

use crate::kernel::{Errno, FileAttr, FileType, Generation, INodeNo, Timestamp};
use firefly_types::ErrorKind;
use fs3_client::{FsError, Inode, InodeKind, Time};
use std::time::Duration;

/// Preferred size of reads and writes that programs see in `st_blksize`: large enough that `cp`
/// and Python move chunks quickly, small enough not to waste memory on tiny files.
const BLOCK_BYTES: u32 = 128 << 10;

pub(crate) fn kind(kind: InodeKind) -> FileType {
    match kind {
        InodeKind::Directory => FileType::Directory,
        InodeKind::Symlink => FileType::Symlink,
        InodeKind::Fifo => FileType::NamedPipe,
        InodeKind::Socket => FileType::Socket,
        InodeKind::CharDevice => FileType::CharDevice,
        InodeKind::BlockDevice => FileType::BlockDevice,
        InodeKind::File | InodeKind::Unspecified => FileType::RegularFile,
    }
}

/// The kind of inode that the type bits of a mode name.
pub(crate) fn kind_of_mode(mode: u32) -> Option<InodeKind> {
    Some(match mode & libc::S_IFMT {
        libc::S_IFREG | 0 => InodeKind::File,
        libc::S_IFIFO => InodeKind::Fifo,
        libc::S_IFSOCK => InodeKind::Socket,
        libc::S_IFCHR => InodeKind::CharDevice,
        libc::S_IFBLK => InodeKind::BlockDevice,
        _ => return None,
    })
}

fn kernel_time(time: Option<&Time>) -> Timestamp {
    time.map_or_else(Timestamp::default, |time| Timestamp { seconds: time.seconds, nanos: time.nanos })
}

pub(crate) fn wire_time(time: Timestamp) -> Time {
    Time { seconds: time.seconds, nanos: time.nanos }
}

/// How long the kernel may believe the attributes: not at all if they do not say what the file takes.
pub(crate) fn attr_ttl(inode: &Inode, most: Duration) -> Duration {
    if inode.has_holes && inode.stored_bytes.is_none() { Duration::ZERO } else { most }
}

pub(crate) fn attr(inode: &Inode) -> FileAttr {
    FileAttr {
        ino: INodeNo(fs3_client::snapshot::visible_inode(inode)),
        size: match inode.kind() {
            InodeKind::Symlink => fs3_client::symlink_target(inode).len() as u64,
            _ => inode.length,
        },
        blocks: inode.stored_bytes.unwrap_or(inode.length).div_ceil(512),
        atime: kernel_time(inode.atime.as_ref()),
        mtime: kernel_time(inode.mtime.as_ref()),
        ctime: kernel_time(inode.ctime.as_ref()),
        kind: kind(inode.kind()),
        perm: (inode.mode & 0o7777) as u16,
        nlink: inode.nlink,
        uid: inode.uid,
        gid: inode.gid,
        rdev: inode.rdev,
        blksize: BLOCK_BYTES,
    }
}

/// Which life of an inode it is. A directory that was removed and came back is another one for the kernel, which lets nobody make
/// anything in one that it has seen removed.
pub(crate) fn generation(inode: &Inode) -> Generation {
    Generation(if inode.kind() == InodeKind::Directory { inode.generation.into() } else { 0 })
}

/// What a program sees. A cluster that stayed away until the retries ended is an I/O error: EAGAIN
/// and the like would mean something else to a program.
pub(crate) fn errno(error: &FsError) -> Errno {
    let kind = error.kind();
    match (error, kind) {
        (_, ErrorKind::Timeout) => Errno::ETIMEDOUT,
        (FsError::GaveUp { .. } | FsError::NoServer { .. }, _)
        | (_, ErrorKind::Unavailable | ErrorKind::Disconnected | ErrorKind::Conflict) => Errno::EIO,
        _ => Errno::from_i32(kind.errno()),
    }
}

/// As [`errno`], of an operation on an inode or directory that the kernel has named. Where it is gone, the kernel looks
/// its name up again and goes on with what is there now.
pub(crate) fn inode_errno(error: &FsError) -> Errno {
    if error.kind() == ErrorKind::NotFound { Errno::ESTALE } else { errno(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_cluster_is_an_io_error() {
        let gone = FsError::NoServer { what: "x".into(), missing: "y".into() };
        assert_eq!(errno(&gone).code(), libc::EIO);
        let full = FsError::Invalid { kind: ErrorKind::NoSpace, message: String::new() };
        assert_eq!(errno(&full).code(), libc::ENOSPC);
    }
}
