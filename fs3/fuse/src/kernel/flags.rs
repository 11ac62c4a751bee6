//! Protocol flags, named as in `fuse.h`.

use bitflags::bitflags;

bitflags! {
    /// Capabilities that are negotiated in `FUSE_INIT`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct InitFlags: u64 {
        const FUSE_ASYNC_READ = 1 << 0;
        /// The kernel forwards fcntl(2) locks.
        const FUSE_POSIX_LOCKS = 1 << 1;
        const FUSE_ATOMIC_O_TRUNC = 1 << 3;
        const FUSE_BIG_WRITES = 1 << 5;
        /// The kernel passes the umask instead of applying it.
        const FUSE_DONT_MASK = 1 << 6;
        /// The kernel forwards flock(2) locks.
        const FUSE_FLOCK_LOCKS = 1 << 10;
        const FUSE_AUTO_INVAL_DATA = 1 << 12;
        const FUSE_DO_READDIRPLUS = 1 << 13;
        const FUSE_READDIRPLUS_AUTO = 1 << 14;
        const FUSE_ASYNC_DIO = 1 << 15;
        const FUSE_PARALLEL_DIROPS = 1 << 18;
        /// The kernel enforces POSIX ACLs.
        const FUSE_POSIX_ACL = 1 << 20;
        const FUSE_MAX_PAGES = 1 << 22;
        const FUSE_CACHE_SYMLINKS = 1 << 23;
        const FUSE_HANDLE_KILLPRIV_V2 = 1 << 28;
        /// The flags from bit 32 on are valid.
        const FUSE_INIT_EXT = 1 << 30;
        const FUSE_HAS_EXPIRE_ONLY = 1 << 35;
        const FUSE_DIRECT_IO_ALLOW_MMAP = 1 << 36;
        /// The kernel forwards sync(2) and syncfs(2). New in FUSE 7.47.
        const FUSE_HAS_SYNCFS = 1 << 44;
    }

    /// The kernel's caching mode for an open file.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct FopenFlags: u32 {
        const FOPEN_DIRECT_IO = 1 << 0;
        const FOPEN_KEEP_CACHE = 1 << 1;
        const FOPEN_PARALLEL_DIRECT_WRITES = 1 << 6;
    }

    /// Flags of a write request.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct WriteFlags: u32 {
        /// From the page cache: the handle is any that was open for writing.
        const FUSE_WRITE_CACHE = 1 << 0;
        const FUSE_WRITE_KILL_SUIDGID = 1 << 2;
    }

    /// Flags of renameat2(2).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct RenameFlags: u32 {
        const NOREPLACE = libc::RENAME_NOREPLACE;
        const EXCHANGE = libc::RENAME_EXCHANGE;
        const WHITEOUT = libc::RENAME_WHITEOUT;
    }
}
