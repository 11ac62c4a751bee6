//! The kernel's side of the FUSE protocol (`include/uapi/linux/fuse.h`): encoding of requests and decoding of
//! replies.

use std::time::Duration;

/// Kinds of requests.
pub(super) mod opcode {
    pub(crate) const LOOKUP: u32 = 1;
    pub(crate) const GETATTR: u32 = 3;
    pub(crate) const SETATTR: u32 = 4;
    pub(crate) const MKDIR: u32 = 9;
    pub(crate) const UNLINK: u32 = 10;
    pub(crate) const RMDIR: u32 = 11;
    pub(crate) const RENAME: u32 = 12;
    pub(crate) const LINK: u32 = 13;
    pub(crate) const OPEN: u32 = 14;
    pub(crate) const READ: u32 = 15;
    pub(crate) const WRITE: u32 = 16;
    pub(crate) const RELEASE: u32 = 18;
    pub(crate) const FSYNC: u32 = 20;
    pub(crate) const FLUSH: u32 = 25;
    pub(crate) const INIT: u32 = 26;
    pub(crate) const OPENDIR: u32 = 27;
    pub(crate) const READDIR: u32 = 28;
    pub(crate) const RELEASEDIR: u32 = 29;
    pub(crate) const SETLK: u32 = 32;
    pub(crate) const SETLKW: u32 = 33;
    pub(crate) const CREATE: u32 = 35;
    pub(crate) const FALLOCATE: u32 = 43;
    pub(crate) const READDIRPLUS: u32 = 44;
}

/// Kinds of notifications.
pub(super) mod notice {
    pub(crate) const INVAL_INODE: i32 = 2;
    pub(crate) const INVAL_ENTRY: i32 = 3;
    pub(crate) const STORE: i32 = 4;
    pub(crate) const INC_EPOCH: i32 = 8;
}

/// A builder for a request's body.
#[derive(Default)]
pub(super) struct Body(Vec<u8>);

impl Body {
    pub(super) fn u32(mut self, value: u32) -> Self {
        self.0.extend(value.to_ne_bytes());
        self
    }

    pub(super) fn u64(mut self, value: u64) -> Self {
        self.0.extend(value.to_ne_bytes());
        self
    }

    pub(super) fn name(self, name: &str) -> Self {
        self.bytes(name.as_bytes()).bytes(b"\0")
    }

    pub(super) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    /// The complete request, with root's credentials.
    pub(super) fn request(self, opcode: u32, unique: u64, node: u64, thread: u32) -> Vec<u8> {
        let head = Body::default().u32(40 + self.0.len() as u32).u32(opcode).u64(unique).u64(node);
        head.u32(0).u32(0).u32(thread).u32(0).bytes(&self.0).0
    }
}

/// A sequential decoder for a reply.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn bytes(&mut self, count: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(count);
        self.0 = rest;
        taken
    }

    pub(super) fn u32(&mut self) -> u32 {
        u32::from_ne_bytes(self.bytes(4).try_into().expect("four bytes"))
    }

    pub(super) fn u64(&mut self) -> u64 {
        u64::from_ne_bytes(self.bytes(8).try_into().expect("eight bytes"))
    }

    fn attributes(&mut self, valid: Duration) -> Attributes {
        let (inode, size, _blocks) = (self.u64(), self.u64(), self.u64());
        let (_atime, mtime, _ctime) = (self.u64(), self.u64(), self.u64());
        let (_atime_nanos, mtime_nanos, _ctime_nanos) = (self.u32(), self.u32(), self.u32());
        let (mode, links) = (self.u32(), self.u32());
        self.bytes(20);
        let is_directory = mode & 0o170_000 == 0o40_000;
        Attributes { inode, shown: inode, size, mtime: (mtime, mtime_nanos), links, is_directory, valid }
    }

    /// `fuse_attr_out`, of the inode that the kernel knows by this number.
    pub(super) fn attr_out(&mut self, node: u64) -> Attributes {
        let valid = Duration::new(self.u64(), self.u32());
        self.u32();
        Attributes { inode: node, ..self.attributes(valid) }
    }

    /// `fuse_entry_out`, and the dentry's timeout.
    pub(super) fn entry_out(&mut self) -> (Attributes, Duration) {
        let (node, _generation) = (self.u64(), self.u64());
        let (entry, attributes) = (self.u64(), self.u64());
        let (entry, attributes) = (Duration::new(entry, self.u32()), Duration::new(attributes, self.u32()));
        (Attributes { inode: node, ..self.attributes(attributes) }, entry)
    }

    /// `fuse_open_out`: the file handle and the open flags.
    pub(super) fn open_out(&mut self) -> (u64, u32) {
        let opened = (self.u64(), self.u32());
        self.u32();
        opened
    }

    /// `fuse_dirent`: the offset of the next entry, and the name.
    pub(super) fn entry(&mut self) -> (u64, String) {
        let (_inode, next) = (self.u64(), self.u64());
        let (length, _kind) = (self.u32() as usize, self.u32());
        let name = String::from_utf8_lossy(self.bytes(length)).into_owned();
        self.bytes(length.next_multiple_of(8) - length);
        (next, name)
    }
}

/// `fuse_attr`, and its timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attributes {
    /// The FUSE node id.
    pub(super) inode: u64,
    /// The inode number that programs see.
    pub(super) shown: u64,
    pub(super) size: u64,
    pub(super) mtime: (u64, u32),
    pub(super) links: u32,
    pub(super) is_directory: bool,
    pub(super) valid: Duration,
}
