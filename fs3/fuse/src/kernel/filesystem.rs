//! The interface that a mounted file system implements.

use super::channel::Request;
use super::decode::CopyRange;
use super::flags::{RenameFlags, WriteFlags};
use super::init::KernelConfig;
use super::reply::{
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyGetLk, ReplyIoctl, ReplyLseek, ReplyOpen, ReplySetLk, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use super::types::{Errno, FileHandle, INodeNo, Lock, LockOwner, OpenFlags, TimeOrNow};
use std::ffi::OsStr;
use std::io;
use std::path::Path;

/// FUSE operations. They run on the threads that read requests, so none may block: each replies at
/// once or passes its reply to another thread. Unimplemented operations return ENOSYS, which the
/// kernel remembers for optional ones.
#[allow(clippy::too_many_arguments, reason = "one request's fields")]
#[allow(unused_variables, reason = "the names are the documentation")]
pub(crate) trait Filesystem: Send + Sync + 'static {
    /// Before any other operation.
    fn init(&mut self, config: &mut KernelConfig) -> io::Result<()> {
        Ok(())
    }

    /// The user and group that each caller other than root sees under its own IDs.
    fn fixed_owner(&self) -> Option<(u32, u32)> {
        None
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::ENOSYS);
    }

    /// Called instead of an operation on the entries of a directory alias. The kernel must look the
    /// directory up again.
    fn on_directory_alias(&self, request: &Request, ino: INodeNo, reply: ReplyEmpty) {
        reply.error(Errno::ESTALE);
    }

    /// The kernel drops `nlookup` references to an inode.
    fn forget(&self, request: &Request, ino: INodeNo, nlookup: u64) {}

    fn getattr(&self, request: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        reply.error(Errno::ENOSYS);
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// Sent only on a mount without `default_permissions`. `rights` are the bits of access(2).
    fn access(&self, request: &Request, ino: INodeNo, rights: u8, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        reply.error(Errno::ENOSYS);
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        reply: ReplyEntry,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn link(&self, request: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::ENOSYS);
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// One close(2) of a file. It releases all fcntl(2) locks of `lock_owner` on the file; the
    /// kernel sends no unlock request.
    fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// The last close of an open file. It releases the flock(2) lock of `flock_owner`; the kernel
    /// sends no unlock request.
    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        flock_owner: Option<LockOwner>,
        flush: bool,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn fsync(&self, request: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn opendir(&self, request: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    fn readdir(&self, request: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        reply.error(Errno::ENOSYS);
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn releasedir(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn fsyncdir(&self, request: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        reply.error(Errno::ENOSYS);
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    /// Finds a lock that conflicts with `lock`. Lock requests arrive only if `init` enabled
    /// `FUSE_POSIX_LOCKS` or `FUSE_FLOCK_LOCKS`; otherwise the kernel handles locks locally.
    fn getlk(&self, request: &Request, ino: INodeNo, fh: FileHandle, lock: Lock, reply: ReplyGetLk) {
        reply.error(Errno::ENOSYS);
    }

    /// Takes, converts or releases a lock. With `wait`, the reply may be delayed until the lock is
    /// granted. [`Request::interrupted`] reports a signal, and the reply is then EINTR. The kernel
    /// repeats the request if the handler has `SA_RESTART`.
    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock: Lock,
        wait: bool,
        reply: ReplySetLk,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// ioctl(2). Python's `open()` sends one for every file, to check for a terminal. `fh` is
    /// `None` for a directory.
    fn ioctl(&self, request: &Request, fh: Option<FileHandle>, command: u32, data: &[u8], reply: ReplyIoctl) {
        reply.error(Errno::ENOTTY);
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// Copies a range, or a prefix of it, between open files. After EOPNOTSUPP the kernel falls
    /// back to reads and writes.
    fn copy_file_range(&self, request: &Request, range: CopyRange, reply: ReplyWrite) {
        reply.error(Errno::ENOSYS);
    }
}
