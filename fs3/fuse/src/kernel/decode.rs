//! Decoding of FUSE requests.

use super::flags::{InitFlags, RenameFlags, WriteFlags};
use super::types::{FileHandle, INodeNo, Lock, LockKind, LockOwner, OpenFlags, TimeOrNow, Timestamp};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The values of `enum fuse_opcode` that other modules need before a request is decoded.
pub(super) mod code {
    pub(super) const OPEN: u32 = 14;
    pub(super) const READ: u32 = 15;
    pub(crate) const WRITE: u32 = 16;
    pub(super) const RELEASE: u32 = 18;
    pub(super) const FSYNC: u32 = 20;
    pub(super) const FLUSH: u32 = 25;
    pub(super) const GETLK: u32 = 31;
    pub(super) const SETLK: u32 = 32;
    pub(crate) const SETLKW: u32 = 33;
    pub(super) const FALLOCATE: u32 = 43;
}

/// Bits of `fuse_setattr_in.valid`.
mod set {
    pub(super) const MODE: u32 = 1 << 0;
    pub(super) const UID: u32 = 1 << 1;
    pub(super) const GID: u32 = 1 << 2;
    pub(super) const SIZE: u32 = 1 << 3;
    pub(super) const ATIME: u32 = 1 << 4;
    pub(super) const MTIME: u32 = 1 << 5;
    pub(super) const FH: u32 = 1 << 6;
    pub(super) const ATIME_NOW: u32 = 1 << 7;
    pub(super) const MTIME_NOW: u32 = 1 << 8;
}

const GETATTR_FH: u32 = 1 << 0;
const FSYNC_FDATASYNC: u32 = 1 << 0;
const LK_FLOCK: u32 = 1 << 0;
const READ_LOCKOWNER: u32 = 1 << 1;
const IOCTL_DIR: u32 = 1 << 4;

/// `fuse_in_header`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The request id, which the reply repeats.
    pub(crate) unique: u64,
    pub(crate) node: INodeNo,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The calling thread. 0: none, or one outside this PID namespace.
    pub(crate) pid: u32,
}

/// The arguments of chmod, chown, truncate and utimes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SetAttr {
    pub(crate) mode: Option<u32>,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) size: Option<u64>,
    pub(crate) atime: Option<TimeOrNow>,
    pub(crate) mtime: Option<TimeOrNow>,
    pub(crate) fh: Option<FileHandle>,
}

/// A request for one page of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadDir {
    pub(crate) fh: FileHandle,
    pub(crate) offset: u64,
    pub(crate) size: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Read {
    pub(crate) fh: FileHandle,
    pub(crate) offset: u64,
    pub(crate) size: u32,
    pub(crate) flags: OpenFlags,
    /// False only for a direct read, which names its lock owner.
    pub(crate) fills_page_cache: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Write<D> {
    pub(crate) fh: FileHandle,
    pub(crate) offset: u64,
    pub(crate) write_flags: WriteFlags,
    pub(crate) flags: OpenFlags,
    pub(crate) data: D,
}

impl<D> Write<D> {
    /// The same request with its data in another form.
    pub(crate) fn map<T>(self, convert: impl FnOnce(D) -> T) -> Write<T> {
        let Self { fh, offset, write_flags, flags, data } = self;
        Write { fh, offset, write_flags, flags, data: convert(data) }
    }
}

/// The arguments of copy_file_range(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyRange {
    pub(crate) from: FileHandle,
    pub(crate) offset: u64,
    /// The destination: its inode, handle and offset.
    pub(crate) ino: INodeNo,
    pub(crate) to: FileHandle,
    pub(crate) offset_to: u64,
    pub(crate) length: u64,
    /// The reply has a 64-bit length.
    pub(crate) is_wide: bool,
}

/// Most ioctls are meant for devices, such as the check for a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IoCtl<'a> {
    /// `None` for a directory.
    pub(crate) fh: Option<FileHandle>,
    pub(crate) command: u32,
    pub(crate) data: &'a [u8],
}

/// `fuse_init_in`: the kernel's version and capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Init {
    pub(crate) major: u32,
    pub(crate) minor: u32,
    pub(crate) max_readahead: u32,
    pub(crate) flags: InitFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation<'a> {
    Lookup {
        name: &'a OsStr,
    },
    Forget {
        lookups: u64,
    },
    BatchForget {
        nodes: &'a [u8],
    },
    GetAttr {
        fh: Option<FileHandle>,
    },
    SetAttr(SetAttr),
    ReadLink,
    SymLink {
        name: &'a OsStr,
        target: &'a OsStr,
    },
    MkNod {
        name: &'a OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
    },
    MkDir {
        name: &'a OsStr,
        mode: u32,
        umask: u32,
    },
    Unlink {
        name: &'a OsStr,
    },
    RmDir {
        name: &'a OsStr,
    },
    Rename {
        name: &'a OsStr,
        parent: INodeNo,
        newname: &'a OsStr,
        flags: RenameFlags,
    },
    Link {
        node: INodeNo,
        name: &'a OsStr,
    },
    Open {
        flags: OpenFlags,
    },
    /// An empty name stands for `O_TMPFILE`.
    Create {
        name: &'a OsStr,
        mode: u32,
        umask: u32,
        flags: OpenFlags,
    },
    Read(Read),
    Write(Write<&'a [u8]>),
    /// One close(2). The kernel sends no unlock request for the fcntl(2) locks of `owner` on the file.
    Flush {
        fh: FileHandle,
        owner: LockOwner,
    },
    /// The last close of an open file. The kernel sends no unlock request for its flock(2) lock.
    Release(FileHandle),
    FSync {
        fh: FileHandle,
        datasync: bool,
    },
    OpenDir,
    ReadDir(ReadDir),
    ReadDirPlus(ReadDir),
    ReleaseDir(FileHandle),
    FSyncDir,
    SyncFs,
    StatFs,
    /// Sent only on a mount without `default_permissions`. `rights` are the bits of access(2).
    Access {
        rights: u8,
    },
    SetXAttr {
        name: &'a OsStr,
        value: &'a [u8],
        flags: i32,
    },
    GetXAttr {
        name: &'a OsStr,
        size: u32,
    },
    ListXAttr {
        size: u32,
    },
    RemoveXAttr {
        name: &'a OsStr,
    },
    /// Lock requests arrive only with `FUSE_POSIX_LOCKS` or `FUSE_FLOCK_LOCKS`. Otherwise locks are local.
    GetLk(Lock),
    /// After a signal, the reply is EINTR. The kernel repeats the request if the handler has `SA_RESTART`.
    SetLk {
        fh: FileHandle,
        lock: Lock,
        wait: bool,
    },
    FAllocate {
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
    },
    Lseek {
        fh: FileHandle,
        offset: i64,
        whence: i32,
    },
    /// After EOPNOTSUPP, the kernel falls back to reads and writes.
    CopyFileRange(CopyRange),
    Init(Init),
    Destroy,
    /// A signal reached the thread that waits for request `unique`.
    Interrupt {
        unique: u64,
    },
    /// Python's `open()` sends one for every file, to check for a terminal.
    IoCtl(IoCtl<'a>),
    /// An unsupported operation.
    Other {
        opcode: u32,
    },
}

/// A request that is too short for its opcode, or has an unterminated name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed FUSE request from the kernel")]
pub(crate) struct Malformed;

/// A cursor over the fields of a request.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*taken)
    }

    fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_ne_bytes)
    }

    fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_ne_bytes)
    }

    /// A NUL-terminated name.
    fn name(&mut self) -> Result<&'a OsStr, Malformed> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or(Malformed)?;
        let name = self.bytes(length)?;
        self.bytes(1)?;
        Ok(OsStr::from_bytes(name))
    }

    fn handle(&mut self) -> Result<FileHandle, Malformed> {
        self.u64().map(FileHandle)
    }

    fn owner(&mut self) -> Result<LockOwner, Malformed> {
        self.u64().map(LockOwner)
    }

    fn open_flags(&mut self) -> Result<OpenFlags, Malformed> {
        self.u32().map(|flags| OpenFlags(flags as i32))
    }

    fn set_attr(&mut self) -> Result<SetAttr, Malformed> {
        let valid = self.u32()?;
        self.u32()?;
        let (fh, size, _owner) = (self.handle()?, self.u64()?, self.u64()?);
        let seconds = [self.u64()? as i64, self.u64()? as i64, self.u64()? as i64];
        let nanos = [self.u32()?, self.u32()?, self.u32()?];
        let mode = self.u32()?;
        self.u32()?;
        let (uid, gid) = (self.u32()?, self.u32()?);
        let has = |bit| valid & bit != 0;
        let time = |set, now, at: usize| match () {
            () if has(now) => Some(TimeOrNow::Now),
            () if has(set) => {
                Some(TimeOrNow::SpecificTime(Timestamp { seconds: seconds[at], nanos: nanos[at] }))
            }
            () => None,
        };
        Ok(SetAttr {
            mode: has(set::MODE).then_some(mode),
            uid: has(set::UID).then_some(uid),
            gid: has(set::GID).then_some(gid),
            size: has(set::SIZE).then_some(size),
            atime: time(set::ATIME, set::ATIME_NOW, 0),
            mtime: time(set::MTIME, set::MTIME_NOW, 1),
            fh: has(set::FH).then_some(fh),
        })
    }

    /// File and directory reads have the same layout.
    fn read(&mut self) -> Result<Read, Malformed> {
        let (fh, offset, size) = (self.handle()?, self.u64()?, self.u32()?);
        let (read_flags, _owner, flags) = (self.u32()?, self.owner()?, self.open_flags()?);
        Ok(Read { fh, offset, size, flags, fills_page_cache: read_flags & READ_LOCKOWNER == 0 })
    }

    fn read_dir(&mut self) -> Result<ReadDir, Malformed> {
        self.read().map(|Read { fh, offset, size, .. }| ReadDir { fh, offset, size })
    }

    fn ioctl(&mut self) -> Result<IoCtl<'a>, Malformed> {
        let (fh, flags, command, _argument) = (self.handle()?, self.u32()?, self.u32()?, self.u64()?);
        let (bytes, _out_size) = (self.u32()?, self.u32()?);
        let fh = (flags & IOCTL_DIR == 0).then_some(fh);
        Ok(IoCtl { fh, command, data: self.bytes(bytes as usize)? })
    }

    fn write(&mut self) -> Result<Write<&'a [u8]>, Malformed> {
        let (fh, offset, size) = (self.handle()?, self.u64()?, self.u32()?);
        let write_flags = WriteFlags::from_bits_retain(self.u32()?);
        let (_owner, flags) = (self.owner()?, self.open_flags()?);
        self.u32()?;
        Ok(Write { fh, offset, write_flags, flags, data: self.bytes(size as usize)? })
    }

    fn lock(&mut self) -> Result<(FileHandle, Lock), Malformed> {
        let (fh, owner, start, end) = (self.handle()?, self.owner()?, self.u64()?, self.u64()?);
        let kind = match self.u32()? as i32 {
            libc::F_RDLCK => LockKind::Read,
            libc::F_WRLCK => LockKind::Write,
            libc::F_UNLCK => LockKind::Unlock,
            _ => return Err(Malformed),
        };
        let (pid, lk_flags) = (self.u32()?, self.u32()?);
        Ok((fh, Lock { owner, start, end, kind, pid, flock: lk_flags & LK_FLOCK != 0 }))
    }

    fn init(&mut self) -> Result<Init, Malformed> {
        let (major, minor, max_readahead, flags) = (self.u32()?, self.u32()?, self.u32()?, self.u32()?);
        let flags = InitFlags::from_bits_retain(flags.into());
        // Kernels before 7.36 send nothing more.
        let more = if flags.contains(InitFlags::FUSE_INIT_EXT) { self.u32()? } else { 0 };
        let flags = flags | InitFlags::from_bits_retain(u64::from(more) << 32);
        Ok(Init { major, minor, max_readahead, flags })
    }
}

/// The inodes and lookup counts of a batched forget.
pub(crate) fn forgotten(nodes: &[u8]) -> impl Iterator<Item = (INodeNo, u64)> {
    let mut fields = Fields(nodes);
    std::iter::from_fn(move || Some((INodeNo(fields.u64().ok()?), fields.u64().ok()?)))
}

/// Splits the result of one read(2) into header, opcode and body.
pub(crate) fn header(request: &[u8]) -> Result<(Header, u32, &[u8]), Malformed> {
    let mut fields = Fields(request);
    if fields.u32()? as usize != request.len() {
        return Err(Malformed);
    }
    let opcode = fields.u32()?;
    let (unique, node) = (fields.u64()?, INodeNo(fields.u64()?));
    let (uid, gid, pid) = (fields.u32()?, fields.u32()?, fields.u32()?);
    fields.u32()?;
    Ok((Header { unique, node, uid, gid, pid }, opcode, fields.0))
}

/// Decodes the body of a request.
pub(crate) fn operation(opcode: u32, body: &[u8]) -> Result<Operation<'_>, Malformed> {
    let mut f = Fields(body);
    Ok(match opcode {
        1 => Operation::Lookup { name: f.name()? },
        2 => Operation::Forget { lookups: f.u64()? },
        3 => {
            let flags = f.u32()?;
            f.u32()?;
            let fh = f.handle()?;
            Operation::GetAttr { fh: (flags & GETATTR_FH != 0).then_some(fh) }
        }
        4 => Operation::SetAttr(f.set_attr()?),
        5 => Operation::ReadLink,
        6 => Operation::SymLink { name: f.name()?, target: f.name()? },
        8 => {
            let (mode, rdev, umask) = (f.u32()?, f.u32()?, f.u32()?);
            f.u32()?;
            Operation::MkNod { name: f.name()?, mode, umask, rdev }
        }
        9 => {
            let (mode, umask) = (f.u32()?, f.u32()?);
            Operation::MkDir { name: f.name()?, mode, umask }
        }
        10 => Operation::Unlink { name: f.name()? },
        11 => Operation::RmDir { name: f.name()? },
        12 => {
            let parent = INodeNo(f.u64()?);
            Operation::Rename { name: f.name()?, parent, newname: f.name()?, flags: RenameFlags::empty() }
        }
        13 => Operation::Link { node: INodeNo(f.u64()?), name: f.name()? },
        code::OPEN => Operation::Open { flags: f.open_flags()? },
        code::READ => Operation::Read(f.read()?),
        code::WRITE => Operation::Write(f.write()?),
        17 => Operation::StatFs,
        34 => Operation::Access { rights: (f.u32()? & 0o7) as u8 },
        code::RELEASE => Operation::Release(f.handle()?),
        code::FSYNC => Operation::FSync { fh: f.handle()?, datasync: f.u32()? & FSYNC_FDATASYNC != 0 },
        21 => {
            let (size, flags) = (f.u32()?, f.u32()? as i32);
            Operation::SetXAttr { name: f.name()?, value: f.bytes(size as usize)?, flags }
        }
        22 => {
            let size = f.u32()?;
            f.u32()?;
            Operation::GetXAttr { name: f.name()?, size }
        }
        23 => Operation::ListXAttr { size: f.u32()? },
        24 => Operation::RemoveXAttr { name: f.name()? },
        code::FLUSH => {
            let fh = f.handle()?;
            f.u64()?;
            Operation::Flush { fh, owner: f.owner()? }
        }
        26 => Operation::Init(f.init()?),
        27 => Operation::OpenDir,
        28 => Operation::ReadDir(f.read_dir()?),
        29 => Operation::ReleaseDir(f.handle()?),
        30 => Operation::FSyncDir,
        50 => Operation::SyncFs,
        code::GETLK => Operation::GetLk(f.lock()?.1),
        code::SETLK | code::SETLKW => {
            let (fh, lock) = f.lock()?;
            Operation::SetLk { fh, lock, wait: opcode == code::SETLKW }
        }
        35 => {
            let (flags, mode, umask) = (f.open_flags()?, f.u32()?, f.u32()?);
            f.u32()?;
            Operation::Create { name: f.name()?, mode, umask, flags }
        }
        // `O_TMPFILE`: the kernel sends "/" as the name.
        51 => {
            let (flags, mode, umask) = (f.open_flags()?, f.u32()?, f.u32()?);
            Operation::Create { name: OsStr::new(""), mode, umask, flags }
        }
        36 => Operation::Interrupt { unique: f.u64()? },
        38 => Operation::Destroy,
        39 => Operation::IoCtl(f.ioctl()?),
        42 => {
            let count = f.u32()? as usize;
            f.u32()?;
            Operation::BatchForget { nodes: f.bytes(count.checked_mul(16).ok_or(Malformed)?)? }
        }
        code::FALLOCATE => {
            let (fh, offset, length) = (f.handle()?, f.u64()?, f.u64()?);
            Operation::FAllocate { fh, offset, length, mode: f.u32()? as i32 }
        }
        44 => Operation::ReadDirPlus(f.read_dir()?),
        45 => {
            let (parent, flags) = (INodeNo(f.u64()?), RenameFlags::from_bits_retain(f.u32()?));
            f.u32()?;
            Operation::Rename { name: f.name()?, parent, newname: f.name()?, flags }
        }
        46 => {
            let (fh, offset) = (f.handle()?, f.u64()? as i64);
            Operation::Lseek { fh, offset, whence: f.u32()? as i32 }
        }
        47 | 53 => {
            let (from, offset) = (f.handle()?, f.u64()?);
            let (ino, to) = (INodeNo(f.u64()?), f.handle()?);
            let (offset_to, length, is_wide) = (f.u64()?, f.u64()?, opcode == 53);
            Operation::CopyFileRange(CopyRange { from, offset, ino, to, offset_to, length, is_wide })
        }
        _ => Operation::Other { opcode },
    })
}

#[cfg(test)]
mod tests;
