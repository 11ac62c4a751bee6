//! The basic types of requests and replies.

/// Number of an inode. The root directory's is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct INodeNo(pub(crate) u64);

/// Marks an alias. Real inode numbers never reach this bit or the six below it, which distinguish
/// the aliases of one inode.
const ALIAS_BIT: u64 = 1 << 62;
const ALIAS_INDEX_SHIFT: u32 = 56;

impl INodeNo {
    /// Marks the node IDs of snapshots. They use all other bits, and have no aliases.
    pub(crate) const SNAPSHOT_BIT: u64 = 1 << 63;

    pub(crate) fn is_in_snapshot(self) -> bool {
        self.0 & Self::SNAPSHOT_BIT != 0
    }

    /// An alias: a number that the kernel treats as a different inode. Different values of `which`
    /// give different aliases.
    pub(crate) fn alias(self, which: u8) -> Self {
        Self(self.0 | ALIAS_BIT | u64::from(which % 64) << ALIAS_INDEX_SHIFT)
    }

    /// The real inode number, if this is an alias.
    pub(crate) fn unalias(self) -> Option<Self> {
        (self.0 & ALIAS_BIT != 0 && !self.is_in_snapshot())
            .then_some(Self(self.0 & ((1 << ALIAS_INDEX_SHIFT) - 1)))
    }
}

/// The file system's id of an open file or directory, which the kernel passes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FileHandle(pub(crate) u64);

/// Distinguishes successive inodes with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Generation(pub(crate) u64);

/// A lock owner: a process for fcntl(2), an open file for flock(2). Unique within one mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LockOwner(pub(crate) u64);

/// Flags of open(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenFlags(pub(crate) i32);

/// An error number for the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Errno(i32);

impl Errno {
    pub(crate) const EBADF: Self = Self(libc::EBADF);
    pub(crate) const EINTR: Self = Self(libc::EINTR);
    pub(crate) const EINVAL: Self = Self(libc::EINVAL);
    pub(crate) const EIO: Self = Self(libc::EIO);
    pub(crate) const EISDIR: Self = Self(libc::EISDIR);
    pub(crate) const ENFILE: Self = Self(libc::ENFILE);
    pub(crate) const ENOENT: Self = Self(libc::ENOENT);
    pub(crate) const ENODATA: Self = Self(libc::ENODATA);
    pub(crate) const ENOSYS: Self = Self(libc::ENOSYS);
    pub(crate) const ENOTTY: Self = Self(libc::ENOTTY);
    pub(crate) const ENXIO: Self = Self(libc::ENXIO);
    pub(crate) const EPROTO: Self = Self(libc::EPROTO);
    pub(crate) const EOPNOTSUPP: Self = Self(libc::EOPNOTSUPP);
    pub(crate) const ERANGE: Self = Self(libc::ERANGE);
    pub(crate) const EROFS: Self = Self(libc::EROFS);
    pub(crate) const ESTALE: Self = Self(libc::ESTALE);
    pub(crate) const ETIMEDOUT: Self = Self(libc::ETIMEDOUT);

    /// The kernel accepts errors from 1 to 511; anything else becomes EIO.
    pub(crate) fn from_i32(code: i32) -> Self {
        if (1..512).contains(&code) { Self(code) } else { Self::EIO }
    }

    pub(crate) fn code(self) -> i32 {
        self.0
    }

    /// Whether the error is a failure of the file system, unlike a normal result such as ENOENT or
    /// ENOSPC.
    pub(crate) fn is_fault(self) -> bool {
        matches!(self, Self::EIO | Self::ETIMEDOUT)
    }
}

/// Kind of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileType {
    RegularFile,
    Directory,
    Symlink,
    NamedPipe,
    Socket,
    CharDevice,
    BlockDevice,
}

impl FileType {
    /// The type bits of a mode.
    pub(crate) fn mode(self) -> u32 {
        match self {
            FileType::RegularFile => libc::S_IFREG,
            FileType::Directory => libc::S_IFDIR,
            FileType::Symlink => libc::S_IFLNK,
            FileType::NamedPipe => libc::S_IFIFO,
            FileType::Socket => libc::S_IFSOCK,
            FileType::CharDevice => libc::S_IFCHR,
            FileType::BlockDevice => libc::S_IFBLK,
        }
    }
}

/// A time as in timespec(3type). Before 1970 the seconds are negative, and the nanoseconds still
/// count forward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timestamp {
    pub(crate) seconds: i64,
    pub(crate) nanos: u32,
}

/// A time that a program sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeOrNow {
    SpecificTime(Timestamp),
    Now,
}

/// The attributes that stat(2) returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileAttr {
    pub(crate) ino: INodeNo,
    pub(crate) size: u64,
    /// In units of 512 bytes.
    pub(crate) blocks: u64,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) kind: FileType,
    pub(crate) perm: u16,
    pub(crate) nlink: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) rdev: u32,
    pub(crate) blksize: u32,
}

/// The operation on a locked range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockKind {
    Read,
    Write,
    Unlock,
}

/// A lock that a program requests, queries or releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lock {
    pub(crate) owner: LockOwner,
    /// First byte.
    pub(crate) start: u64,
    /// Last byte; `i64::MAX` stands for the end of the file at any size.
    pub(crate) end: u64,
    pub(crate) kind: LockKind,
    /// The process that `F_GETLK` reports as the holder. 0 for an unlock.
    pub(crate) pid: u32,
    /// A flock(2) lock: it covers the whole file and is independent of fcntl(2) locks.
    pub(crate) flock: bool,
}
