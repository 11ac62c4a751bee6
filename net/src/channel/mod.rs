//! Ordered message channels for collectives: driven by the caller's own progress thread, no
//! runtime, no thread of their own.
//!
//! A message is a fixed header, whose meaning is the caller's, and a payload. The receiver sees the
//! header first and then says where the payload lands.
//!
//! | carrier | payload's way | copies in user space |
//! | --- | --- | --- |
//! | TCP, one socket | between the memory of both callers by the kernel | 0; up to 4 KiB at the receiver |
//! | TCP, k sockets | the same, large ones in k parts at once | 0 |
//! | TCP with TLS | through the buffers of rustls | 1 at the sender and 4 at the receiver, which are not counted |
//! | RDMA, both memories in a [`Region`] | one WRITE from one to the other | 0 |
//! | RDMA, one of them in a region | WRITEs between it and the other side's stage or ring | 1 |
//! | RDMA, neither | stage, WRITE, ring | 2: one on each side |
//!
//! Which carrier it is, both sides agree on after they have proven themselves to each other
//! ([`connect_channel`]).

mod accept;
mod connect;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod negotiate;
mod rdma;
mod region;
mod registration_cache;
mod striped;
mod talk;
mod tcp;
mod wire;

pub use accept::ChannelListener;
pub use connect::connect_channel;
pub use rdma::Common;
pub use region::Region;
pub use registration_cache::RegistrationCache;
pub use wire::WIRE_HEADER;

use crate::error::{HandshakeError, LinkError};
use crate::fabric::{Fabric, FabricError};
use crate::verbs::topology::Location;
use std::io;
use std::os::fd::RawFd;
use std::path::Path;

/// Bytes of a message's header.
pub const HEADER_BYTES: usize = 64;

/// Something posted is done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Completion {
    /// The memory of a [`Channel::post_send`] may be changed again. It does not say that the peer
    /// has received it.
    Sent {
        /// As given.
        token: u64,
    },
    /// The memory of a [`Channel::post_recv`] holds the payload.
    Received {
        /// As given.
        token: u64,
    },
}

/// A message whose header has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Incoming {
    /// As the peer gave it.
    pub header: [u8; HEADER_BYTES],
    /// Bytes of the payload.
    pub len: usize,
}

/// Why a channel cannot go on, or could not be made. Once a channel has failed it stays failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ChannelError {
    /// The peer is gone.
    #[error("the channel is closed: {reason}")]
    Closed {
        /// How it ended.
        reason: String,
    },
    /// The peer broke the protocol.
    #[error("the peer violated the channel protocol: {0}")]
    Protocol(String),
    /// An RDMA device could not do its work.
    #[error("{device}: {what}: {reason}")]
    Device {
        /// Which device.
        device: String,
        /// What was tried.
        what: String,
        /// What it said.
        reason: String,
    },
    /// RDMA was demanded and cannot be had.
    #[error(
        "RDMA is required, but {peer} is not reachable over it: {why}; fix the RDMA path, or allow TCP \
         (transport auto)"
    )]
    NoRdma {
        /// Address of the peer.
        peer: String,
        /// Why not.
        why: String,
    },
    /// The options of the network cannot be followed.
    #[error(transparent)]
    Options(FabricError),
    /// The caller broke the channel's rules; nothing was done.
    #[error("misuse of a channel: {0}")]
    Misuse(&'static str),
    /// Not done by the deadline.
    #[error("{0} timed out")]
    Deadline(String),
    /// The peer could not be reached.
    #[error("cannot connect a channel to {peer}: {reason}")]
    Unreachable {
        /// Address dialled.
        peer: String,
        reason: String,
    },
    /// The peer did not prove that it holds the same secret.
    #[error("the peer was refused: {0}")]
    Refused(HandshakeError),
    /// The listening socket failed.
    #[error("cannot accept channels: {0}")]
    Listener(String),
}

impl ChannelError {
    fn closed(what: &str, e: &io::Error) -> ChannelError {
        ChannelError::Closed { reason: format!("{what}: {e}") }
    }

    /// Of a device's error.
    fn device(device: &str, error: LinkError) -> ChannelError {
        match error {
            LinkError::Device { device, what, reason } => {
                ChannelError::Device { device, what: format!("{what} failed"), reason }
            }
            LinkError::Work { device, what, error } => {
                let what = format!("{what} failed");
                ChannelError::Device { device, what, reason: error.to_string() }
            }
            other => ChannelError::Device {
                device: device.to_owned(),
                what: "a work request failed".to_owned(),
                reason: other.to_string(),
            },
        }
    }
}

/// How channels are made. Both sides' options count.
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    /// The transports, and how collective traffic is marked.
    pub fabric: Fabric,
    /// TCP connections for one channel, 1 to [`MOST_SOCKETS`]; the smaller number of both sides is
    /// used. More than one pays where one connection does not fill the path: a switch that spreads
    /// connections over links, or a single core that cannot keep up with the kernel's copying.
    pub sockets: usize,
    /// Where the payloads lie: the ports nearest to that carry them.
    pub near: Near,
    /// Of channels that one thread at a time looks after, which also asks and waits for this. Without it each channel
    /// has a completion queue of its own.
    pub common: Option<Common>,
}

impl ChannelOptions {
    /// With those transports and so many sockets.
    pub fn new(fabric: Fabric, sockets: usize) -> ChannelOptions {
        ChannelOptions { fabric, sockets, near: Near::default(), common: None }
    }

    fn common(&self) -> Common {
        self.common.clone().unwrap_or_else(|| Common::new(1))
    }
}

/// A place in this machine. The default is none: no port is nearer than another.
#[derive(Clone, Debug, Default)]
pub struct Near(pub(crate) Location);

impl Near {
    /// The device at a PCI address, such as "0000:17:00.0".
    pub fn device(address: &str) -> Near {
        // As the kernel writes it; a name with a slash would lead elsewhere.
        let address = address.trim().to_ascii_lowercase();
        let known = |c: char| c.is_ascii_hexdigit() || ":.".contains(c);
        match !address.is_empty() && address.chars().all(known) {
            true => Near(Location::of_device(&Path::new("/sys/bus/pci/devices").join(address))),
            false => Near::default(),
        }
    }

    /// The cores that this thread may run on, if they are all of one NUMA node.
    pub fn cores() -> Near {
        let Ok(allowed) = rustix::thread::sched_getaffinity(None) else { return Near::default() };
        let cores: Vec<usize> = (0..1024).filter(|&core| allowed.is_set(core)).collect();
        Near(Location::of_cores(Path::new("/sys/devices/system/node"), &cores))
    }

    /// Whether the machine has told where it is.
    pub fn is_known(&self) -> bool {
        self.0 != Location::default()
    }
}

/// Most TCP connections of one channel.
pub const MOST_SOCKETS: usize = 16;

impl Default for ChannelOptions {
    fn default() -> ChannelOptions {
        ChannelOptions::new(Fabric::shared(), 1)
    }
}

/// What a channel has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelCounters {
    /// Bytes sent, headers included.
    pub bytes_sent: u64,
    /// Bytes received, headers included.
    pub bytes_received: u64,
    /// Payload bytes copied in user space on their way, in both directions.
    pub bytes_copied: u64,
    /// Requests given to the device, or system calls that moved bytes.
    pub operations: u64,
    /// Completions taken from the device; 0 on TCP.
    pub completions: u64,
    /// Memory registrations that belong to this channel alone; 0 on TCP.
    pub registrations: u64,
}

/// One ordered, reliable, two-way connection between two ranks.
///
/// Sends are reported in the order posted, and so are receives. The next message may show before
/// the receive of the one before is complete; callers that post one receive at a time lose nothing
/// but overlap.
pub trait Channel: Send {
    /// Queues a message. Messages arrive in the order posted.
    ///
    /// # Safety
    /// The memory must be valid for reads and unchanged until `Sent { token }` is reported or the
    /// channel is destroyed.
    unsafe fn post_send(
        &mut self,
        token: u64,
        header: &[u8; HEADER_BYTES],
        ptr: *const u8,
        len: usize,
    ) -> Result<(), ChannelError>;

    /// The next incoming message's header once `progress` has brought it; its payload waits until
    /// [`Channel::post_recv`] says where it lands. Gives the same message until then.
    fn peek(&mut self) -> Result<Option<Incoming>, ChannelError>;

    /// Says where the payload of the peeked message lands. `len` must equal the peeked length.
    ///
    /// # Safety
    /// The memory must be valid for writes and not otherwise accessed until `Received { token }`
    /// is reported or the channel is destroyed.
    unsafe fn post_recv(&mut self, token: u64, ptr: *mut u8, len: usize) -> Result<(), ChannelError>;

    /// Moves bytes without blocking; pushes completions; whether anything moved. An error is
    /// returned by a call that pushed none, so that completions before it are seen first. Call it
    /// after posting, and until it moves nothing before waiting on the descriptors.
    fn progress(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError>;

    /// The same for a caller whose poll has not named this channel's descriptors since `progress` was called last: the
    /// kernel need not be asked again for what it did not have.
    fn progress_posted(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError> {
        self.progress(out)
    }

    /// Whether `progress_posted` can bring nothing before something is posted or a descriptor is ready.
    fn is_idle(&self) -> bool {
        false
    }

    /// By this [`Common::collect`] says that the channel has something. Without it, its own descriptors tell.
    fn number(&self) -> Option<u32> {
        None
    }

    /// Adds the file descriptors to poll for readability, and whether writability matters now.
    fn poll_fds(&self, out: &mut Vec<(RawFd, bool)>);

    /// Adds the file descriptors that a forked child must close: as long as it holds them, the end
    /// of this process does not end the channel for the peer.
    fn fork_fds(&self, out: &mut Vec<RawFd>) {
        let mut fds = Vec::new();
        self.poll_fds(&mut fds);
        out.extend(fds.into_iter().map(|(fd, _)| fd));
    }

    /// What it has done so far.
    fn counters(&self) -> ChannelCounters;

    /// What carries it: "tcp", "rdma".
    fn transport(&self) -> &'static str;

    /// Why it is not carried by RDMA, if it is not.
    fn why_not_rdma(&self) -> Option<&str> {
        None
    }
}

#[cfg(test)]
mod contract;
#[cfg(test)]
mod tests;
