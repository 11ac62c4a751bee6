//! The interface that a mounted file system implements.

use super::channel::Request;
use super::decode::{Operation, Write};
use super::init::KernelConfig;
use super::types::FileHandle;
use fs3_client::WriteBuffer;
use std::io;
use std::sync::Arc;

/// Its methods run on the threads that read requests, so none may block.
pub(crate) trait Filesystem: Send + Sync + 'static {
    /// Before any operation.
    fn init(&self, config: &mut KernelConfig) -> io::Result<()>;

    /// The user and group that each caller other than root sees under its own IDs.
    fn fixed_owner(&self) -> Option<(u32, u32)> {
        None
    }

    /// The only user besides root who may use the mount, if it is private.
    fn only_user(&self) -> Option<u32> {
        None
    }

    /// Replies at once, or passes the reply to another thread. The kernel remembers ENOSYS for optional operations.
    fn handle(self: Arc<Self>, request: &Request, operation: Operation<'_>);

    /// Memory to read the next requests into, if the file system can keep the data of a write in it.
    fn write_buffer(&self) -> Option<WriteBuffer> {
        None
    }

    /// As [`Filesystem::handle`], for a large write that was read into a [write buffer](Filesystem::write_buffer).
    fn write(self: Arc<Self>, request: &Request, write: Write<WriteBuffer>) {
        let Write { fh, offset, write_flags, flags, ref data } = write;
        self.handle(request, Operation::Write(Write { fh, offset, write_flags, flags, data }));
    }

    /// Closes a new handle whose program has died. The kernel never learns of it, so it sends no release.
    fn abandon(self: Arc<Self>, fh: FileHandle, is_directory: bool);
}
