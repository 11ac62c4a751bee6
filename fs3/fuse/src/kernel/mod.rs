//! The user-space side of the kernel's FUSE protocol (`include/uapi/linux/fuse.h`).
//!
//! The threads of a [`Session`] read requests from /dev/fuse, each from its own descriptor. `decode`
//! parses a request for the [`Filesystem`], which replies at once or later from any thread.
//!
//! The kernel lets no program exit before its request is answered. So the request of a killed
//! program is failed with EINTR while its operation continues to a point where it can be
//! cancelled (`channel`, `signals`).

mod channel;
mod decode;
mod encode;
mod filesystem;
mod flags;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod id_map;
mod init;
mod mounting;
mod notify;
mod pause;
mod pending;
mod process_log;
mod reply;
mod session;
mod signals;
mod types;

#[cfg(test)]
mod tests;

pub use channel::SimulatedKernel;
pub(crate) use channel::{RING_READ, RING_WRITE, Request};
pub(crate) use decode::{CopyRange, IoCtl, Operation, Read, ReadDir, SetAttr, Write, forgotten};
pub(crate) use filesystem::Filesystem;
pub(crate) use flags::{FopenFlags, InitFlags, WriteFlags};
pub(crate) use init::KernelConfig;
pub(crate) use mounting::{MountConfig, MountPoint};
pub(crate) use notify::Notifier;
pub(crate) use process_log::ProcessLog;
pub(crate) use reply::{
    ReplyAttr, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek,
    ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
pub(crate) use reply::{ReplyGetLk, ReplySetLk};
pub(crate) use session::{Paused, Session, SessionState, Simulated};
pub(crate) use types::{
    Errno, FileAttr, FileHandle, FileType, Generation, INodeNo, LockOwner, TimeOrNow, Timestamp,
};
pub(crate) use types::{Lock, LockKind};
