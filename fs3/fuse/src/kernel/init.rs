//! The `FUSE_INIT` negotiation.

use super::decode::Init;
use super::encode::Message;
use super::flags::InitFlags;

/// The protocol version that this module implements.
const MAJOR: u32 = 7;
const MINOR: u32 = 44;

/// The oldest supported minor version. It accepts all fields of the replies.
const MIN_MINOR: u32 = 31;

/// The first minor version with `FUSE_NOTIFY_INC_EPOCH`.
const EPOCH_MINOR: u32 = 44;

/// Always requested if the kernel offers them.
const BASIC: InitFlags = InitFlags::FUSE_ASYNC_READ
    .union(InitFlags::FUSE_BIG_WRITES)
    .union(InitFlags::FUSE_MAX_PAGES)
    .union(InitFlags::FUSE_INIT_EXT);

/// The kernel's offer and the file system's choices.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KernelConfig {
    offered: Init,
    wanted: InitFlags,
    max_write: u32,
    max_readahead: u32,
    max_background: u16,
}

/// The optional features that are in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KernelFeatures {
    pub(crate) epochs: bool,
}

impl KernelConfig {
    /// `None`: the kernel's protocol version is unsupported.
    pub(crate) fn new(offered: Init) -> Option<Self> {
        (offered.major == MAJOR && offered.minor >= MIN_MINOR).then_some(Self {
            offered,
            wanted: BASIC,
            max_write: 128 << 10,
            max_readahead: offered.max_readahead,
            max_background: 16,
        })
    }

    /// Requests capabilities. If the kernel lacks any, none is requested and the error lists the
    /// missing ones.
    pub(crate) fn add_capabilities(&mut self, wanted: InitFlags) -> Result<(), InitFlags> {
        let missing = wanted.difference(self.offered.flags);
        if !missing.is_empty() {
            return Err(missing);
        }
        self.wanted |= wanted;
        Ok(())
    }

    /// Sets the maximum size of a write and of a read.
    pub(crate) fn set_max_write(&mut self, bytes: u32) {
        self.max_write = bytes;
    }

    /// The maximum data size of a request or reply.
    pub(crate) fn max_payload(&self) -> usize {
        self.max_write.max(self.max_readahead) as usize
    }

    /// Read-ahead in bytes; the kernel's own limit holds as well.
    pub(crate) fn set_max_readahead(&mut self, bytes: u32) {
        self.max_readahead = bytes.min(self.offered.max_readahead);
    }

    /// Sets the limit on asynchronous requests in flight.
    pub(crate) fn set_max_background(&mut self, requests: u16) {
        self.max_background = requests;
    }

    pub(crate) fn offered(&self) -> Init {
        self.offered
    }

    pub(crate) fn features(&self) -> KernelFeatures {
        KernelFeatures { epochs: self.offered.minor >= EPOCH_MINOR }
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
            // The congestion threshold.
            .u16((u32::from(self.max_background) * 3 / 4) as u16)
            .u32(self.max_write)
            // Timestamp granularity in nanoseconds.
            .u32(1)
            .u16(pages.min(u16::MAX.into()) as u16)
            .u16(0)
            .u32((flags >> 32) as u32);
        (0..7).fold(message, |message, _| message.u32(0))
    }
}
