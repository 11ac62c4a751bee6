//! Reply objects. Each is used once; dropping an unused one sends EIO.

use super::channel::{Channel, Request};
use super::encode::{Entries, Message};
use super::filesystem::Filesystem;
use super::flags::FopenFlags;
use super::id_map::IdMap;
use super::types::{Errno, FileAttr, FileHandle, FileType, Generation, INodeNo, Lock};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

/// The right to reply to one request.
struct Responder {
    unique: u64,
    /// `None`: already used.
    channel: Option<Arc<Channel>>,
    /// Applies to the attributes in the reply.
    ids: IdMap,
    caches_entries: bool,
    on_error: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Responder {
    fn to(request: &Request) -> Self {
        Self {
            unique: request.header.unique,
            channel: Some(request.channel.clone()),
            ids: request.ids,
            caches_entries: request.caches_entries,
            on_error: None,
        }
    }

    fn entry(
        &self,
        node: INodeNo,
        generation: u64,
        [attr_ttl, entry_ttl]: [&Duration; 2],
        attr: &FileAttr,
    ) -> Message {
        let entry_ttl = if self.caches_entries { entry_ttl } else { &Duration::ZERO };
        Message::new().entry(node, generation, attr_ttl, entry_ttl, &self.ids.attr(attr))
    }

    /// False: the request is no longer pending.
    fn send(&mut self, message: Message, data: &[u8]) -> bool {
        self.send_parts(message, [data, &[]])
    }

    fn send_parts(&mut self, message: Message, data: [&[u8]; 2]) -> bool {
        self.channel.take().is_some_and(|channel| channel.reply(self.unique, message, data))
    }

    fn error(&mut self, errno: Errno) {
        if let Some(channel) = self.channel.take() {
            self.on_error.take().into_iter().for_each(|report| report());
            channel.fail(self.unique, errno);
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.error(Errno::EIO);
    }
}

macro_rules! replies {
    ($($(#[$about:meta])* $name:ident)*) => {
        $(
            $(#[$about])*
            pub(crate) struct $name(Responder);

            impl $name {
                pub(crate) fn to(request: &Request) -> Self {
                    Self(Responder::to(request))
                }

                pub(crate) fn error(mut self, errno: Errno) {
                    self.0.error(errno);
                }
            }
        )*
    };
}

replies! {
    /// Success or an error.
    ReplyEmpty
    /// File data, or the target of a symbolic link.
    ReplyData
    /// An entry that was found or created.
    ReplyEntry
    /// Attributes of an inode.
    ReplyAttr
    /// The number of bytes written.
    ReplyWrite
    /// File system statistics.
    ReplyStatfs
    /// The value or names of extended attributes, or their size.
    ReplyXattr
    /// A conflicting lock.
    ReplyGetLk
    /// The result of a lock or unlock.
    ReplySetLk
    /// The next data or hole.
    ReplyLseek
    /// The output of ioctl(2).
    ReplyIoctl
}

impl ReplyEmpty {
    pub(crate) fn ok(mut self) {
        self.0.send(Message::new(), &[]);
    }
}

impl ReplyData {
    pub(crate) fn data(mut self, data: &[u8]) {
        self.0.send(Message::new(), data);
    }

    /// As [`ReplyData::data`], for data in two consecutive parts.
    pub(crate) fn parts(mut self, parts: [&[u8]; 2]) {
        self.0.send_parts(Message::new(), parts);
    }
}

impl ReplyEntry {
    pub(crate) fn entry_with_ttls(
        mut self,
        attr_ttl: &Duration,
        entry_ttl: &Duration,
        attr: &FileAttr,
        generation: Generation,
    ) {
        self.0.send(self.0.entry(attr.ino, generation.0, [attr_ttl, entry_ttl], attr), &[]);
    }

    /// Replies with a node ID that differs from the inode number. False: the kernel has not received it.
    pub(crate) fn node(
        mut self,
        node: INodeNo,
        attr_ttl: &Duration,
        entry_ttl: &Duration,
        attr: &FileAttr,
    ) -> bool {
        self.0.send(self.0.entry(node, 0, [attr_ttl, entry_ttl], attr), &[])
    }

    /// Replies with an uncached alias of the inode. See [`INodeNo::alias`] for `which`.
    pub(crate) fn alias(mut self, attr: &FileAttr, which: u8) {
        self.0.send(self.0.entry(attr.ino.alias(which), 0, [&Duration::ZERO; 2], attr), &[]);
    }
}

impl ReplyAttr {
    pub(crate) fn attr(mut self, ttl: &Duration, attr: &FileAttr) {
        self.0.send(Message::new().attributes(ttl, &self.0.ids.attr(attr)), &[]);
    }
}

impl ReplyIoctl {
    pub(crate) fn data(mut self, data: &[u8]) {
        // `fuse_ioctl_out`: the result and three fields for retries.
        self.0.send(Message::new().u64(0).u64(0), data);
    }
}

impl ReplyWrite {
    /// Calls `report` before an error is sent.
    pub(crate) fn on_error(&mut self, report: impl FnOnce() + Send + Sync + 'static) {
        self.0.on_error = Some(Box::new(report));
    }

    pub(crate) fn written(mut self, size: u32) {
        self.0.send(Message::new().u32(size).u32(0), &[]);
    }

    /// The reply to a copy, whose size may exceed 32 bits.
    pub(crate) fn copied(mut self, size: u64) {
        self.0.send(Message::new().u64(size), &[]);
    }
}

impl ReplyStatfs {
    #[allow(clippy::too_many_arguments, reason = "the fields of statvfs(3)")]
    pub(crate) fn statfs(
        mut self,
        blocks: u64,
        bfree: u64,
        bavail: u64,
        files: u64,
        ffree: u64,
        bsize: u32,
        namelen: u32,
        frsize: u32,
    ) {
        let message = Message::new().u64(blocks).u64(bfree).u64(bavail).u64(files).u64(ffree);
        let message = message.u32(bsize).u32(namelen).u32(frsize);
        // Reserved.
        self.0.send((0..7).fold(message, |message, _| message.u32(0)), &[]);
    }
}

impl ReplyXattr {
    /// The reply to a size query.
    pub(crate) fn size(mut self, size: u32) {
        self.0.send(Message::new().u32(size).u32(0), &[]);
    }

    pub(crate) fn data(mut self, data: &[u8]) {
        self.0.send(Message::new(), data);
    }
}

impl ReplyGetLk {
    /// `None`: there is no conflict.
    pub(crate) fn conflict(mut self, lock: Option<&Lock>) {
        self.0.send(Message::new().lock(lock), &[]);
    }
}

impl ReplySetLk {
    /// False: the program was killed or stopped waiting. The caller must then release a granted
    /// lock, because the kernel does not know of it.
    #[must_use]
    pub(crate) fn ok(mut self) -> bool {
        self.0.send(Message::new(), &[])
    }
}

impl ReplyLseek {
    pub(crate) fn offset(mut self, offset: i64) {
        self.0.send(Message::new().u64(offset as u64), &[]);
    }
}

/// A file or directory was opened, and perhaps created.
pub(crate) struct ReplyOpen {
    responder: Responder,
    fs: Arc<dyn Filesystem>,
    is_directory: bool,
}

impl ReplyOpen {
    pub(crate) fn to(fs: Arc<dyn Filesystem>, request: &Request, is_directory: bool) -> Self {
        Self { responder: Responder::to(request), fs, is_directory }
    }

    fn send(mut self, message: Message, fh: FileHandle, flags: FopenFlags) {
        if !self.responder.send(message.opened(fh, flags), &[]) {
            self.fs.abandon(fh, self.is_directory);
        }
    }

    pub(crate) fn opened(self, fh: FileHandle, flags: FopenFlags) {
        self.send(Message::new(), fh, flags);
    }

    /// The reply to [`Operation::Create`](super::Operation::Create).
    pub(crate) fn created(self, ttl: &Duration, attr: &FileAttr, fh: FileHandle, flags: FopenFlags) {
        let entry = self.responder.entry(attr.ino, 0, [ttl; 2], attr);
        self.send(entry, fh, flags);
    }

    pub(crate) fn error(mut self, errno: Errno) {
        self.responder.error(errno);
    }
}

/// Entries of a directory, as many as fit.
pub(crate) struct ReplyDirectory {
    responder: Responder,
    entries: Entries,
}

impl ReplyDirectory {
    /// `size` is the size of the kernel's buffer.
    pub(crate) fn to(request: &Request, size: u32) -> Self {
        Self { responder: Responder::to(request), entries: Entries::new(size) }
    }

    /// `offset` identifies the next entry. True: this entry did not fit.
    pub(crate) fn add(&mut self, ino: INodeNo, offset: u64, kind: FileType, name: &OsStr) -> bool {
        self.entries.add(None, ino, offset, kind, name.as_bytes())
    }

    pub(crate) fn ok(mut self) {
        self.responder.send(Message::new(), self.entries.bytes());
    }

    pub(crate) fn error(mut self, errno: Errno) {
        self.responder.error(errno);
    }
}

/// Entries with their attributes, each of which counts as a lookup.
pub(crate) struct ReplyDirectoryPlus(ReplyDirectory);

impl ReplyDirectoryPlus {
    pub(crate) fn to(request: &Request, size: u32) -> Self {
        Self(ReplyDirectory::to(request, size))
    }

    pub(crate) fn fits(&self, name: &OsStr) -> bool {
        self.0.entries.fits_with_attributes(name.as_bytes())
    }

    /// As [`ReplyDirectory::add`], for an entry that [fits](Self::fits).
    pub(crate) fn add(
        &mut self,
        node: INodeNo,
        offset: u64,
        name: &OsStr,
        ttl: &Duration,
        attr: &FileAttr,
        generation: Generation,
    ) {
        let entry = self.0.responder.entry(node, generation.0, [ttl; 2], attr);
        let is_full = self.0.entries.add(Some(&entry), attr.ino, offset, attr.kind, name.as_bytes());
        debug_assert!(!is_full);
    }

    pub(crate) fn ok(self) {
        self.0.ok();
    }

    pub(crate) fn error(self, errno: Errno) {
        self.0.error(errno);
    }
}
