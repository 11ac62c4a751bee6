//! Dispatch of decoded requests to the file system.

use super::channel::Request;
use super::decode::{IoCtl, Operation, Read, ReadDir, Release, SetAttr, Write, forgotten};
use super::filesystem::Filesystem;
use super::reply::{
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyGetLk, ReplyIoctl, ReplyLseek, ReplyOpen, ReplySetLk, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use super::types::Errno;
use std::path::Path;
use std::sync::Arc;

/// Calls the request's operation. Interrupts and the handshake are handled by the session.
pub(crate) fn dispatch(fs: &Arc<dyn Filesystem>, request: &Request, operation: Operation<'_>) {
    let (ino, own) = (request.header.node, request.header.node.unalias());
    let aliased_directory = match operation {
        Operation::Link { node, .. } => node.unalias().or(own),
        Operation::Rename { parent, .. } => parent.unalias().or(own),
        Operation::Lookup { .. }
        | Operation::SymLink { .. }
        | Operation::MkNod { .. }
        | Operation::MkDir { .. }
        | Operation::Unlink { .. }
        | Operation::RmDir { .. }
        | Operation::Create { .. }
        | Operation::OpenDir { .. } => own,
        _ => None,
    };
    if let Some(directory) = aliased_directory {
        return fs.on_directory_alias(request, directory, ReplyEmpty::to(request));
    }
    // Other operations on an alias act on the real inode, without kernel caching: see
    // `Request::is_alias`.
    let ino = own.unwrap_or(ino);
    match operation {
        Operation::Lookup { name } => fs.lookup(request, ino, name, ReplyEntry::to(request)),
        Operation::Forget { lookups } => fs.forget(request, ino, lookups),
        Operation::BatchForget { nodes } => {
            forgotten(nodes).for_each(|(ino, lookups)| fs.forget(request, ino, lookups));
        }
        Operation::GetAttr { fh } => fs.getattr(request, ino, fh, ReplyAttr::to(request)),
        Operation::SetAttr(SetAttr { mode, uid, gid, size, atime, mtime, fh }) => {
            let (uid, gid) = (uid.map(|uid| request.ids.uid(uid)), gid.map(|gid| request.ids.gid(gid)));
            fs.setattr(request, ino, mode, uid, gid, size, atime, mtime, fh, ReplyAttr::to(request));
        }
        Operation::Access { rights } => fs.access(request, ino, rights, ReplyEmpty::to(request)),
        Operation::ReadLink => fs.readlink(request, ino, ReplyData::to(request)),
        Operation::SymLink { name, target } => {
            fs.symlink(request, ino, name, Path::new(target), ReplyEntry::to(request));
        }
        Operation::MkNod { name, mode, umask, rdev } => {
            fs.mknod(request, ino, name, mode, umask, rdev, ReplyEntry::to(request));
        }
        Operation::MkDir { name, mode, umask } => {
            fs.mkdir(request, ino, name, mode, umask, ReplyEntry::to(request));
        }
        Operation::Unlink { name } => fs.unlink(request, ino, name, ReplyEmpty::to(request)),
        Operation::RmDir { name } => fs.rmdir(request, ino, name, ReplyEmpty::to(request)),
        Operation::Rename { name, parent, newname, flags } => {
            fs.rename(request, ino, name, parent, newname, flags, ReplyEmpty::to(request));
        }
        Operation::Link { node, name } => fs.link(request, node, ino, name, ReplyEntry::to(request)),
        Operation::Open { flags } => {
            fs.open(request, ino, flags, ReplyOpen::to(fs, request, ino, flags, false));
        }
        Operation::Create { name, mode, umask, flags } => {
            let reply = ReplyCreate::to(fs, request, flags);
            fs.create(request, ino, name, mode, umask, flags.0, reply);
        }
        Operation::Read(Read { fh, offset, size, owner, flags }) => {
            fs.read(request, ino, fh, offset, size, flags, owner, ReplyData::to(request));
        }
        Operation::Write(Write { fh, offset, write_flags, owner, flags, data }) => {
            let reply = ReplyWrite::to(request);
            fs.write(request, ino, fh, offset, data, write_flags, flags, owner, reply);
        }
        Operation::Flush { fh, owner } => fs.flush(request, ino, fh, owner, ReplyEmpty::to(request)),
        Operation::Release(Release { fh, flags, flock_owner, flush }) => {
            fs.release(request, ino, fh, flags, flock_owner, flush, ReplyEmpty::to(request));
        }
        Operation::FSync { fh, datasync } => fs.fsync(request, ino, fh, datasync, ReplyEmpty::to(request)),
        Operation::OpenDir { flags } => {
            fs.opendir(request, ino, flags, ReplyOpen::to(fs, request, ino, flags, true));
        }
        Operation::ReadDir(ReadDir { fh, offset, size }) => {
            fs.readdir(request, ino, fh, offset, ReplyDirectory::to(request, size));
        }
        Operation::ReadDirPlus(ReadDir { fh, offset, size }) => {
            fs.readdirplus(request, ino, fh, offset, ReplyDirectoryPlus::to(request, size));
        }
        Operation::ReleaseDir(Release { fh, flags, .. }) => {
            fs.releasedir(request, ino, fh, flags, ReplyEmpty::to(request));
        }
        Operation::FSyncDir { fh, datasync } => {
            fs.fsyncdir(request, ino, fh, datasync, ReplyEmpty::to(request));
        }
        Operation::StatFs => fs.statfs(request, ino, ReplyStatfs::to(request)),
        Operation::SetXAttr { name, value, flags } => {
            fs.setxattr(request, ino, name, value, flags, ReplyEmpty::to(request));
        }
        Operation::GetXAttr { name, size } => {
            fs.getxattr(request, ino, name, size, ReplyXattr::to(request));
        }
        Operation::ListXAttr { size } => fs.listxattr(request, ino, size, ReplyXattr::to(request)),
        Operation::RemoveXAttr { name } => fs.removexattr(request, ino, name, ReplyEmpty::to(request)),
        Operation::GetLk { fh, lock } => fs.getlk(request, ino, fh, lock, ReplyGetLk::to(request)),
        Operation::SetLk { fh, lock, wait } => {
            fs.setlk(request, ino, fh, lock, wait, ReplySetLk::to(request));
        }
        Operation::FAllocate { fh, offset, length, mode } => {
            fs.fallocate(request, ino, fh, offset, length, mode, ReplyEmpty::to(request));
        }
        Operation::Lseek { fh, offset, whence } => {
            fs.lseek(request, ino, fh, offset, whence, ReplyLseek::to(request));
        }
        Operation::CopyFileRange(range) => fs.copy_file_range(request, range, ReplyWrite::to(request)),
        Operation::IoCtl(IoCtl { fh, command, data }) => {
            fs.ioctl(request, fh, command, data, ReplyIoctl::to(request));
        }
        Operation::Other { opcode } => {
            tracing::debug!(opcode, "unsupported FUSE operation");
            ReplyEmpty::to(request).error(Errno::ENOSYS);
        }
        Operation::Destroy => ReplyEmpty::to(request).ok(),
        Operation::Init(_) | Operation::Interrupt { .. } => ReplyEmpty::to(request).error(Errno::EINVAL),
    }
}
