//! What kernel and mount agree on before the first operation.

use super::decode::Init;
use super::encode::Message;
use super::flags::InitFlags;

/// The protocol's version that this module speaks.
const MAJOR: u32 = 7;
const MINOR: u32 = 44;

/// The oldest minor version: from here on the kernel takes every field of the answers.
const OLDEST: u32 = 31;

/// From here on the kernel knows `FUSE_NOTIFY_INC_EPOCH`.
const EPOCHS: u32 = 44;

/// Always wanted where the kernel has it.
const BASIC: InitFlags = InitFlags::FUSE_ASYNC_READ
    .union(InitFlags::FUSE_BIG_WRITES)
    .union(InitFlags::FUSE_MAX_PAGES)
    .union(InitFlags::FUSE_INIT_EXT);

/// What the kernel offers, and what the file system takes of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KernelConfig {
    offered: Init,
    wanted: InitFlags,
    max_write: u32,
    max_readahead: u32,
    max_background: u16,
}

/// What this kernel understands and was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Understood {
    pub(crate) epochs: bool,
    pub(crate) io_uring: bool,
}

impl KernelConfig {
    /// None: the kernel's protocol is another one.
    pub(crate) fn new(offered: Init) -> Option<Self> {
        (offered.major == MAJOR && offered.minor >= OLDEST).then_some(Self {
            offered,
            wanted: BASIC,
            max_write: 128 << 10,
            max_readahead: offered.max_readahead,
            max_background: 16,
        })
    }

    /// Asks for capabilities. The error holds those that this kernel lacks; then none is asked for.
    pub(crate) fn add_capabilities(&mut self, wanted: InitFlags) -> Result<(), InitFlags> {
        let missing = wanted.difference(self.offered.flags);
        if !missing.is_empty() {
            return Err(missing);
        }
        self.wanted |= wanted;
        Ok(())
    }

    /// Longest write, and longest read, in bytes.
    pub(crate) fn set_max_write(&mut self, bytes: u32) {
        self.max_write = bytes;
    }

    /// Bytes of data that a request or an answer has at most.
    pub(crate) fn longest(&self) -> usize {
        self.max_write.max(self.max_readahead) as usize
    }

    /// Read-ahead in bytes; the kernel's own limit holds as well.
    pub(crate) fn set_max_readahead(&mut self, bytes: u32) {
        self.max_readahead = bytes.min(self.offered.max_readahead);
    }

    /// Asynchronous requests on their way at once.
    pub(crate) fn set_max_background(&mut self, requests: u16) {
        self.max_background = requests;
    }

    pub(crate) fn offered(&self) -> Init {
        self.offered
    }

    pub(crate) fn understood(&self) -> Understood {
        let io_uring = self.wanted.contains(InitFlags::FUSE_OVER_IO_URING);
        Understood { epochs: self.offered.minor >= EPOCHS, io_uring }
    }

    /// `fuse_init_out`.
    pub(crate) fn answer(&self, page_bytes: u32) -> Message {
        let flags = (self.wanted & self.offered.flags).bits();
        let pages = self.max_write.max(self.max_readahead).div_ceil(page_bytes);
        let message = Message::new()
            .u32(MAJOR)
            .u32(MINOR)
            .u32(self.max_readahead)
            .u32(flags as u32)
            .u16(self.max_background)
            // From here on the kernel takes the device for congested.
            .u16((u32::from(self.max_background) * 3 / 4) as u16)
            .u32(self.max_write)
            // Times are exact to the nanosecond.
            .u32(1)
            .u16(pages.min(u16::MAX.into()) as u16)
            .u16(0)
            .u32((flags >> 32) as u32);
        (0..7).fold(message, |message, _| message.u32(0))
    }
}
