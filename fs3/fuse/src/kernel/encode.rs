//! Encoding of FUSE replies and notifications.

use super::flags::FopenFlags;
use super::types::{FileAttr, FileHandle, FileType, INodeNo, Lock, LockKind};
use std::time::Duration;

/// Length of `fuse_out_header`.
pub(crate) const HEADER: usize = 16;

/// The longest fixed-size message: the reply to a create.
const MAX_FIXED_BYTES: usize = HEADER + 128 + 16;

/// A fixed-size message with its header, contiguous so that it needs only one buffer.
pub(crate) struct Message {
    bytes: [u8; MAX_FIXED_BYTES],
    length: usize,
}

impl Message {
    pub(crate) fn new() -> Self {
        Self { bytes: [0; MAX_FIXED_BYTES], length: HEADER }
    }

    fn put<const N: usize>(mut self, bytes: [u8; N]) -> Self {
        self.bytes[self.length..self.length + N].copy_from_slice(&bytes);
        self.length += N;
        self
    }

    pub(crate) fn u16(self, value: u16) -> Self {
        self.put(value.to_ne_bytes())
    }

    pub(crate) fn u32(self, value: u32) -> Self {
        self.put(value.to_ne_bytes())
    }

    pub(crate) fn u64(self, value: u64) -> Self {
        self.put(value.to_ne_bytes())
    }

    /// `fuse_attr`.
    fn attr(self, attr: &FileAttr) -> Self {
        self.u64(attr.ino.0)
            .u64(attr.size)
            .u64(attr.blocks)
            .u64(attr.atime.seconds as u64)
            .u64(attr.mtime.seconds as u64)
            .u64(attr.ctime.seconds as u64)
            .u32(attr.atime.nanos)
            .u32(attr.mtime.nanos)
            .u32(attr.ctime.nanos)
            .u32(attr.kind.mode() | u32::from(attr.perm))
            .u32(attr.nlink)
            .u32(attr.uid)
            .u32(attr.gid)
            .u32(attr.rdev)
            .u32(attr.blksize)
            .u32(0)
    }

    /// `fuse_attr_out`.
    pub(crate) fn attributes(self, ttl: &Duration, attr: &FileAttr) -> Self {
        self.u64(ttl.as_secs()).u32(ttl.subsec_nanos()).u32(0).attr(attr)
    }

    /// `fuse_entry_out`.
    pub(crate) fn entry(
        self,
        ino: INodeNo,
        generation: u64,
        attr_ttl: &Duration,
        entry_ttl: &Duration,
        attr: &FileAttr,
    ) -> Self {
        self.u64(ino.0)
            .u64(generation)
            .u64(entry_ttl.as_secs())
            .u64(attr_ttl.as_secs())
            .u32(entry_ttl.subsec_nanos())
            .u32(attr_ttl.subsec_nanos())
            .attr(attr)
    }

    /// `fuse_open_out`.
    pub(crate) fn opened(self, fh: FileHandle, flags: FopenFlags) -> Self {
        self.u64(fh.0).u32(flags.bits()).u32(0)
    }

    /// `fuse_lk_out`. `None`: no conflicting lock.
    pub(crate) fn lock(self, lock: Option<&Lock>) -> Self {
        let Some(lock) = lock else { return self.u64(0).u64(0).u32(libc::F_UNLCK as u32).u32(0) };
        let kind = match lock.kind {
            LockKind::Read => libc::F_RDLCK,
            LockKind::Write => libc::F_WRLCK,
            LockKind::Unlock => libc::F_UNLCK,
        };
        self.u64(lock.start).u64(lock.end).u32(kind as u32).u32(lock.pid)
    }

    /// Fills in the header. `more` is the number of data bytes that follow the message.
    pub(crate) fn finish(mut self, unique: u64, error: i32, more: usize) -> Self {
        self.bytes[..HEADER].copy_from_slice(&header(unique, error, self.length + more));
        self
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    /// The bytes after the header.
    fn body(&self) -> &[u8] {
        &self.bytes[HEADER..self.length]
    }
}

/// `fuse_out_header` of a message of `length` bytes.
fn header(unique: u64, error: i32, length: usize) -> [u8; HEADER] {
    let mut bytes = [0; HEADER];
    bytes[..4].copy_from_slice(&(length as u32).to_ne_bytes());
    bytes[4..8].copy_from_slice(&error.to_ne_bytes());
    bytes[8..].copy_from_slice(&unique.to_ne_bytes());
    bytes
}

/// The directory entries of one reply.
pub(crate) struct Entries {
    bytes: Vec<u8>,
    capacity: usize,
}

impl Entries {
    /// `capacity` is the size of the kernel's buffer.
    pub(crate) fn new(capacity: u32) -> Self {
        // The kernel asks for a page or for its read-ahead.
        Self { bytes: Vec::with_capacity((capacity as usize).min(64 << 10)), capacity: capacity as usize }
    }

    /// The length with one more entry, if that fits.
    fn end_with(&self, attribute_bytes: usize, name: &[u8]) -> Option<usize> {
        let end = self.bytes.len() + (attribute_bytes + 24 + name.len()).next_multiple_of(8);
        (end <= self.capacity).then_some(end)
    }

    pub(crate) fn fits_with_attributes(&self, name: &[u8]) -> bool {
        /// The size of `fuse_entry_out`.
        const ATTRIBUTE_BYTES: usize = 128;
        self.end_with(ATTRIBUTE_BYTES, name).is_some()
    }

    /// Adds a `fuse_dirent`, preceded by the attributes in `before` if given. Returns true if it
    /// does not fit.
    pub(crate) fn add(
        &mut self,
        before: Option<&Message>,
        ino: INodeNo,
        offset: u64,
        kind: FileType,
        name: &[u8],
    ) -> bool {
        let before = before.map_or(&[][..], Message::body);
        let Some(end) = self.end_with(before.len(), name) else { return true };
        self.bytes.extend_from_slice(before);
        self.bytes.extend_from_slice(&ino.0.to_ne_bytes());
        self.bytes.extend_from_slice(&offset.to_ne_bytes());
        self.bytes.extend_from_slice(&(name.len() as u32).to_ne_bytes());
        self.bytes.extend_from_slice(&(kind.mode() >> 12).to_ne_bytes());
        self.bytes.extend_from_slice(name);
        self.bytes.resize(end, 0);
        false
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::types::{LockOwner, Timestamp};

    fn words(bytes: &[u8]) -> Vec<u32> {
        bytes.chunks(4).map(|word| u32::from_ne_bytes(word.try_into().unwrap())).collect()
    }

    fn attr() -> FileAttr {
        let time = |nanos| Timestamp { seconds: -2, nanos };
        FileAttr {
            ino: INodeNo(5),
            size: 700,
            blocks: 2,
            atime: time(1),
            mtime: time(2),
            ctime: time(3),
            kind: FileType::RegularFile,
            perm: 0o640,
            nlink: 1,
            uid: 10,
            gid: 11,
            rdev: 0,
            blksize: 4096,
        }
    }

    const ATTR: [u32; 22] = {
        let (low, high) = (0xffff_fffe, 0xffff_ffff);
        [5, 0, 700, 0, 2, 0, low, high, low, high, low, high, 1, 2, 3, 0o100_640, 1, 10, 11, 0, 4096, 0]
    };

    #[test]
    fn replies_match_the_protocol() {
        let (second, minute) = (Duration::from_millis(1500), Duration::from_secs(60));
        let message = Message::new()
            .entry(attr().ino, 0, &second, &minute, &attr())
            .opened(FileHandle(3), FopenFlags::FOPEN_KEEP_CACHE);
        let (head, entry) = ([160, 0, 6, 0], [5, 0, 0, 0, 60, 0, 1, 0, 0, 500_000_000]);
        assert_eq!(
            words(message.finish(6, 0, 0).bytes()),
            [&head[..], &entry, &ATTR, &[3, 0, 2, 0]].concat()
        );

        let message = Message::new().attributes(&second, &attr());
        assert_eq!(
            words(message.finish(6, 0, 0).bytes()),
            [&[120, 0, 6, 0, 1, 0, 500_000_000, 0][..], &ATTR].concat()
        );

        // An error, and a header whose data are sent separately.
        assert_eq!(words(Message::new().finish(6, -5, 0).bytes()), [16, -5i32 as u32, 6, 0]);
        assert_eq!(words(Message::new().finish(6, 0, 4096).bytes()), [4112, 0, 6, 0]);

        let lock =
            Lock { owner: LockOwner(1), start: 10, end: 19, kind: LockKind::Read, pid: 7, flock: false };
        assert_eq!(words(Message::new().lock(Some(&lock)).body()), [10, 0, 19, 0, 0, 7]);
        assert_eq!(words(Message::new().lock(None).body()), [0, 0, 0, 0, 2, 0]);
    }

    #[test]
    fn entries_are_padded_and_stop_at_the_buffer_size() {
        let mut entries = Entries::new(64);
        assert!(!entries.add(None, INodeNo(5), 3, FileType::Directory, b"abc"));
        assert_eq!(words(entries.bytes()), [5, 0, 3, 0, 3, 4, u32::from_ne_bytes(*b"abc\0"), 0]);
        assert!(!entries.add(None, INodeNo(6), 4, FileType::Symlink, b"12345678"));
        assert_eq!(entries.bytes().len(), 64);
        assert!(entries.add(None, INodeNo(7), 5, FileType::Socket, b""));
        assert_eq!(entries.bytes().len(), 64);
        let mut plus = Entries::new(4096);
        let before = Message::new().entry(attr().ino, 0, &Duration::ZERO, &Duration::ZERO, &attr());
        assert!(!plus.add(Some(&before), INodeNo(5), 1, FileType::RegularFile, b"x"));
        assert_eq!(plus.bytes().len(), 160);
    }
}
