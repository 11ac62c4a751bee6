//! The mount's side of the kernel's FUSE protocol (`include/uapi/linux/fuse.h`).
//!
//! Threads of the [`Session`] read requests from /dev/fuse, each from a descriptor of its own, or take them from the
//! kernel's queues of each processor (`uring`).
//! `decode` makes an operation of the bytes, `dispatch` calls the [`Filesystem`], and that answers
//! through a reply, at once or later from any thread.
//!
//! A request whose program is being killed is answered with EINTR while its operation goes on
//! (`channel`, `signals`): the kernel lets no program end before its request is answered.

mod channel;
mod decode;
mod dispatch;
mod encode;
mod filesystem;
mod flags;
mod init;
mod mounting;
mod notify;
mod pause;
mod reply;
mod session;
mod signals;
mod types;
mod uring;
mod waiting;

#[cfg(test)]
mod tests;

pub use channel::Taker;
pub(crate) use channel::{RING_READ, RING_WRITE, Request};
pub(crate) use decode::CopyRange;
pub(crate) use filesystem::Filesystem;
pub(crate) use flags::{FopenFlags, InitFlags, RenameFlags, WriteFlags};
pub(crate) use init::KernelConfig;
pub(crate) use mounting::MountConfig;
pub(crate) use notify::Notifier;
pub(crate) use reply::{
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
pub(crate) use reply::{ReplyGetLk, ReplySetLk};
pub(crate) use session::{Paused, Session, SessionState, Simulated};
pub(crate) use types::{
    Errno, FileAttr, FileHandle, FileType, Generation, INodeNo, LockOwner, OpenFlags, TimeOrNow, Timestamp,
};
pub(crate) use types::{Lock, LockKind};
pub(crate) use uring::try_queues;
