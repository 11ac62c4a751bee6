//! The messages and the shared memory layout of a ring. docs/formats.md has the tables.

use std::ops::Range;

/// The version of the memory layout and of all messages.
pub const VERSION: u32 = 1;

/// Limit on requests in flight per ring.
pub const MAX_ENTRIES: u32 = 4096;

/// Limit on the size of the data area.
pub const MAX_DATA_BYTES: u64 = 256 << 20;

/// Limit on the size of one read or write.
pub const MAX_IO_BYTES: u64 = 64 << 20;

/// Submission kind: read from a file into the data area.
pub const READ: u64 = 1;

/// Submission kind: write from the data area to a file. Mounts that support only reads return
/// EOPNOTSUPP.
pub const WRITE: u64 = 2;

/// The two ioctls that a program sends on a file of the mount. Other file systems return ENOTTY.
pub mod ioctls {
    /// Returns the [`Address`](super::Address) of the mount's socket.
    pub const ADDRESS: u32 = code::<64>(2, 0x80);
    /// Registers the file with a ring: [`Admission`](super::Admission).
    pub const ADMIT: u32 = code::<24>(3, 0x81);

    /// The encoding of `_IOR` (2) and `_IOWR` (3) in <asm-generic/ioctl.h>.
    const fn code<const BYTES: u32>(direction: u32, number: u32) -> u32 {
        direction << 30 | BYTES << 16 | 0xf3 << 8 | number
    }
}

/// A fixed-size field of a message.
fn part<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("the length is fixed")
}

/// The name of the abstract Unix socket on which the mount listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address(Vec<u8>);

impl Address {
    /// Limit on the name's length.
    pub const MAX_NAME_BYTES: usize = 56;

    /// None: the name is empty or too long.
    pub fn new(name: &[u8]) -> Option<Self> {
        (1..=Self::MAX_NAME_BYTES).contains(&name.len()).then(|| Self(name.to_vec()))
    }

    /// The name, without the zero that makes it abstract.
    pub fn name(&self) -> &[u8] {
        &self.0
    }

    /// The output of [`ioctls::ADDRESS`].
    pub fn encode(&self) -> [u8; 64] {
        let mut bytes = [0; 64];
        bytes[..4].copy_from_slice(&VERSION.to_le_bytes());
        bytes[4..8].copy_from_slice(&(self.0.len() as u32).to_le_bytes());
        bytes[8..8 + self.0.len()].copy_from_slice(&self.0);
        bytes
    }

    /// `None`: the version is unknown or the name is invalid.
    pub fn decode(bytes: &[u8; 64]) -> Option<Self> {
        let length = u32::from_le_bytes(part(bytes, 4)) as usize;
        (u32::from_le_bytes(part(bytes, 0)) == VERSION && length <= Self::MAX_NAME_BYTES)
            .then(|| Self::new(&bytes[8..8 + length]))
            .flatten()
    }
}

/// An unguessable id of a ring.
pub type Secret = [u8; 16];

/// The registration of a file with a ring: input and output of [`ioctls::ADMIT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admission {
    /// The ring's id.
    pub ring: Secret,
    /// The file's id in submissions; 0 in the input.
    pub file: u64,
}

impl Admission {
    /// The wire format.
    pub fn encode(&self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..16].copy_from_slice(&self.ring);
        bytes[16..].copy_from_slice(&self.file.to_le_bytes());
        bytes
    }

    /// Every byte pattern is valid.
    pub fn decode(bytes: &[u8; 24]) -> Self {
        Self { ring: part(bytes, 0), file: u64::from_le_bytes(part(bytes, 16)) }
    }
}

/// The program's first message on the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Limit on requests in flight: a power of two, at most [`MAX_ENTRIES`].
    pub entries: u32,
    /// Size of the data area: a multiple of 4096, at most [`MAX_DATA_BYTES`].
    pub bytes: u64,
}

const HELLO: [u8; 8] = *b"FS3RING1";

impl Hello {
    /// The wire format.
    pub fn encode(&self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&HELLO);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.entries.to_le_bytes());
        bytes[16..].copy_from_slice(&self.bytes.to_le_bytes());
        bytes
    }

    /// `None`: the magic or the version is wrong.
    pub fn decode(bytes: &[u8; 24]) -> Option<Self> {
        let known = bytes[..8] == HELLO && u32::from_le_bytes(part(bytes, 8)) == VERSION;
        known.then(|| Self {
            entries: u32::from_le_bytes(part(bytes, 12)),
            bytes: u64::from_le_bytes(part(bytes, 16)),
        })
    }
}

/// The mount's reply. If `errno` is 0, it carries a descriptor of the shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Why the ring was refused; 0 on success.
    pub errno: i32,
    /// The ring's id.
    pub ring: Secret,
}

impl Welcome {
    /// The wire format.
    pub fn encode(&self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..4].copy_from_slice(&VERSION.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.errno.to_le_bytes());
        bytes[8..].copy_from_slice(&self.ring);
        bytes
    }

    /// `None`: the version is unknown.
    pub fn decode(bytes: &[u8; 24]) -> Option<Self> {
        let known = u32::from_le_bytes(part(bytes, 0)) == VERSION;
        known.then(|| Self { errno: i32::from_le_bytes(part(bytes, 4)), ring: part(bytes, 8) })
    }
}

/// A read or write request. It takes 64 bytes of the shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Submission {
    /// [`READ`] or [`WRITE`].
    pub kind: u64,
    /// The id that the mount assigned when the file was registered.
    pub file: u64,
    /// Offset in the file.
    pub offset: u64,
    /// Offset in the data area.
    pub buffer_offset: u64,
    /// Bytes, at most [`MAX_IO_BYTES`].
    pub length: u64,
    /// Returned in the completion.
    pub tag: u64,
}

/// The result of a submission. It takes 16 bytes of the shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Completion {
    /// The submission's tag.
    pub tag: u64,
    /// The number of bytes transferred, or a negative errno. A read is short only at the end of the
    /// file.
    pub result: i64,
}

/// The offsets in the shared memory of one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    entries: u32,
    bytes: u64,
}

impl Layout {
    /// u32: the submission count, modulo 2³². Written by the program, like `WAITS`.
    pub const SUBMITTED: usize = 0;
    /// u64: 2³² plus the completion count that the program sleeps for; 0: it is not sleeping.
    pub const WAITS: usize = 64;
    /// u32: the completion count, modulo 2³². Written by the mount, like `SLEEPS`.
    pub const COMPLETED: usize = 128;
    /// u32: 1 if the mount is sleeping and needs a byte on the socket after the next submission.
    pub const SLEEPS: usize = 192;

    const SUBMISSIONS: usize = 4096;
    /// Bytes of a submission.
    pub const SUBMISSION: usize = 64;
    /// Bytes of a completion.
    pub const COMPLETION: usize = 16;

    /// `None`: the sizes are invalid.
    pub fn new(Hello { entries, bytes }: Hello) -> Option<Self> {
        let is_valid = entries.is_power_of_two()
            && entries <= MAX_ENTRIES
            && bytes.is_multiple_of(4096)
            && (4096..=MAX_DATA_BYTES).contains(&bytes);
        is_valid.then_some(Self { entries, bytes })
    }

    /// The number of slots in each of the submission and completion queues.
    pub fn entries(&self) -> u32 {
        self.entries
    }

    /// The offset of the submission with this number.
    pub fn submission(&self, number: u32) -> usize {
        Self::SUBMISSIONS + (number & (self.entries - 1)) as usize * Self::SUBMISSION
    }

    /// The offset of the completion with this number.
    pub fn completion(&self, number: u32) -> usize {
        let first = Self::SUBMISSIONS + self.entries as usize * Self::SUBMISSION;
        first + (number & (self.entries - 1)) as usize * Self::COMPLETION
    }

    /// The range of the data area.
    pub fn data(&self) -> Range<usize> {
        let completions = self.entries as usize * (Self::SUBMISSION + Self::COMPLETION);
        let from = (Self::SUBMISSIONS + completions).next_multiple_of(4096);
        from..from + self.bytes as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn messages_have_the_documented_bytes() {
        assert_eq!((ioctls::ADDRESS, ioctls::ADMIT), (0x8040_f380, 0xc018_f381));
        let address = Address::new(b"fs3").unwrap();
        assert_eq!(address.encode()[..12], [1, 0, 0, 0, 3, 0, 0, 0, b'f', b's', b'3', 0]);
        assert_eq!(Address::decode(&address.encode()), Some(address));
        let ring = *b"0123456789abcdef";
        let admission = Admission { ring, file: 0x0102 };
        assert_eq!(admission.encode(), *b"0123456789abcdef\x02\x01\0\0\0\0\0\0");
        assert_eq!(Admission::decode(&admission.encode()), admission);
        let hello = Hello { entries: 256, bytes: 1 << 20 };
        assert_eq!(hello.encode(), *b"FS3RING1\x01\0\0\0\0\x01\0\0\0\0\x10\0\0\0\0\0");
        assert_eq!(Hello::decode(&hello.encode()), Some(hello));
        let welcome = Welcome { errno: 12, ring };
        assert_eq!(welcome.encode(), *b"\x01\0\0\0\x0c\0\0\x000123456789abcdef");
        assert_eq!(Welcome::decode(&welcome.encode()), Some(welcome));
    }

    #[test]
    fn a_ring_of_256_entries_has_the_documented_layout() {
        let layout = Layout::new(Hello { entries: 256, bytes: 8192 }).unwrap();
        assert_eq!(
            (layout.submission(0), layout.submission(255), layout.submission(256)),
            (4096, 20416, 4096)
        );
        assert_eq!((layout.completion(0), layout.completion(u32::MAX)), (20480, 24560));
        assert_eq!(layout.data(), 24576..32768);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_cause_a_panic(bytes: [u8; 24], right in 0..16usize, rest: [u8; 8]) {
            // With a valid prefix, the decoder gets past the magic.
            let mut hello = bytes;
            hello[..right].copy_from_slice(&Hello { entries: 64, bytes: 4096 }.encode()[..right]);
            if let Some(hello) = Hello::decode(&hello) {
                prop_assert_eq!(Hello::decode(&hello.encode()), Some(hello));
                if let Some(layout) = Layout::new(hello) {
                    for number in [0, 1, bytes[0].into(), u32::MAX] {
                        prop_assert!(layout.submission(number) + Layout::SUBMISSION <= layout.completion(0));
                        prop_assert!(layout.completion(number) + Layout::COMPLETION <= layout.data().start);
                    }
                    prop_assert!(layout.data().len() as u64 <= MAX_DATA_BYTES);
                }
            }
            let _ = (Welcome::decode(&bytes), Admission::decode(&bytes));
            let mut address = [0; 64];
            address[0] = bytes[0] % 2;
            address[4..12].copy_from_slice(&rest);
            address[5..8].fill(bytes[1] % 2);
            let _ = Address::decode(&address);
        }
    }
}
