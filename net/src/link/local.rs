//! Links between processes of one machine: messages over a Unix socket, large payloads through the
//! client's payload memory (`shared`), which its server reads and writes by offset. So a payload is
//! copied once, by the kernel, instead of into a socket and out of it, and without a TCP stack. A reply's
//! payload need not be copied at all: a service may have its disk fill the client's memory (`landing`).
//!
//! It follows the rules of RDMA (`link`): requests name where their payload lies and where the reply's
//! shall land; the server fetches the one before it handles the request and writes the other before it
//! sends the reply. One thing differs: nothing takes the descriptor away from a server whose link has
//! ended. Therefore memory that was described to it and not answered is retired
//! ([`Register::outlives_link`]).
//!
//! Each message with a payload says after its header where that lies (8 bytes, little-endian: an offset
//! of the file, or all ones if the payload follows the head), each request with room for a reply where
//! it shall land.
//!
//! Durable writes are copied out of the client's memory before anything is done with them: what a client changed
//! between checksum and disk would look like a broken disk, and the next replica needs the bytes, too. Small calls
//! other than reads stay on TCP, since they have no payload to share.
//! Who holds the cluster's secret on a machine can already read and
//! write all data, so sharing payload memory with a server gives away nothing.

use super::tcp::{self, ReadHalf, TcpRx, TcpTx, WriteHalf};
use super::{LinkOptions, Outgoing, Register, Window};
use crate::buf::{Buf, BufMut};
use crate::error::LinkError;
use crate::landing::ClientMemory;
use crate::rpc::frame::{FrameKind, Header};
use crate::unix_socket::{Reader, UnixSocket, Writer};
use firefly_types::costs::{Cost, count};
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::fs::SealFlags;
use std::io::{self, IoSlice};
use std::sync::Arc;

/// The transport's name in status reports.
pub(crate) const NAME: &str = "local";
/// Payloads up to this length travel with their message: that costs less than another system call.
const INLINE: usize = 16 << 10;
/// Bytes of places in one message at most.
pub(super) const MOST_PLACES: usize = 16;
/// The payload follows the head; there is no room for a reply.
const NOWHERE: u64 = u64::MAX;

/// What a link refers to beside its stream.
#[derive(Clone)]
pub(super) enum Memory {
    /// Nothing: all bytes are in the stream.
    None,
    /// This process's: the peer is a server and has it.
    Ours,
    /// The client's.
    Theirs(Arc<ClientMemory>),
}

impl Memory {
    /// Bytes to read ahead at a time. Where long payloads are beside the stream all that comes is small
    /// messages, so that more costs no copy.
    pub(super) fn prefetch(&self) -> usize {
        if matches!(self, Memory::None) { tcp::PREFETCH } else { 8 * tcp::PREFETCH }
    }

    /// Bytes of places that a message may have.
    pub(super) fn most_places(&self) -> usize {
        if matches!(self, Memory::None) { 0 } else { MOST_PLACES }
    }

    /// Bytes of places that follow the header of a message.
    pub(super) fn places(&self, header: &Header) -> usize {
        match self {
            Memory::None => 0,
            _ => 8 * (usize::from(header.payload_len > 0) + usize::from(has_room(header))),
        }
    }

    /// Whether a payload travels beside the stream.
    pub(super) fn is_beside(&self, message: &Outgoing) -> bool {
        self.place(message) != NOWHERE
    }

    fn place(&self, message: &Outgoing) -> u64 {
        match (self, &message.payload) {
            (Memory::None, _) => NOWHERE,
            (_, Some(payload)) if payload.len() <= INLINE => NOWHERE,
            (Memory::Ours, payload) => payload.as_ref().and_then(Buf::place).unwrap_or(NOWHERE),
            // Without one here it has landed there already.
            (Memory::Theirs(_), _) => message.window.map_or(NOWHERE, |window| window.address),
        }
    }

    /// The places of a message.
    pub(super) fn encode(&self, message: &Outgoing) -> ([u8; MOST_PLACES], usize) {
        let (mut out, mut at) = ([0; MOST_PLACES], 0);
        let mut put = |place: u64| {
            out[at..at + 8].copy_from_slice(&place.to_le_bytes());
            at += 8;
        };
        if !matches!(self, Memory::None) {
            if message.header.payload_len > 0 {
                put(self.place(message));
            }
            if has_room(&message.header) {
                put(message.window.map_or(NOWHERE, |window| window.address));
            }
        }
        (out, at)
    }

    /// Where the payload lies and where the reply's shall land, out of as many bytes as
    /// [`Memory::places`] says.
    pub(super) fn decode(&self, header: &Header, bytes: &[u8]) -> (Option<Window>, Option<Window>) {
        let mut places = bytes.as_chunks::<8>().0.iter().map(|place| u64::from_le_bytes(*place));
        let mut window = |is_there: bool, len: u32| {
            let address = if is_there { places.next()? } else { NOWHERE };
            (address != NOWHERE).then_some(Window { address, key: 0, len })
        };
        let payload = window(header.payload_len > 0, header.payload_len);
        (payload, window(has_room(header), header.aux))
    }

    /// Writes a reply's payload to where its caller wants it.
    pub(super) fn push(&self, message: &Outgoing) -> Result<usize, LinkError> {
        let (Memory::Theirs(memory), Some(window)) = (self, message.window) else { return Ok(0) };
        let Some(payload) = &message.payload else { return Ok(message.header.payload_len as usize) };
        if !self.is_beside(message) {
            return Ok(0);
        }
        let mut done = 0;
        while done < payload.len() {
            match rustix::io::pwrite(
                &memory.file,
                &payload[done..],
                window.address.saturating_add(done as u64),
            ) {
                Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                Ok(n) => done += n,
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(io::Error::from(error).into()),
            }
        }
        count(Cost::CopiedByte, done);
        Ok(done)
    }

    /// Fetches a request's payload.
    pub(super) fn pull(&self, from: Window, into: &mut [u8]) -> Result<(), LinkError> {
        let Memory::Theirs(memory) = self else {
            return Err(LinkError::Protocol("the server referred to its own memory".into()));
        };
        let mut done = 0;
        while done < into.len() {
            match rustix::io::pread(&memory.file, &mut into[done..], from.address.saturating_add(done as u64))
            {
                Ok(0) => {
                    return Err(LinkError::Protocol(
                        "a payload is outside the client's shared memory".into(),
                    ));
                }
                Ok(n) => done += n,
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(io::Error::from(error).into()),
            }
        }
        count(Cost::CopiedByte, done);
        Ok(())
    }

    /// Names the memory of receive buffers.
    pub(super) fn register(&self) -> Arc<dyn Register> {
        match self {
            Memory::Ours => Arc::new(Offsets),
            _ => Arc::new(tcp::Unaddressed),
        }
    }
}

fn has_room(header: &Header) -> bool {
    header.kind == FrameKind::Request && header.aux > 0
}

struct Offsets;

impl Register for Offsets {
    fn window(&self, buf: &mut BufMut) -> Result<Option<Window>, LinkError> {
        let len = u32::try_from(buf.capacity()).unwrap_or(u32::MAX);
        Ok(buf.place().map(|address| Window { address, key: 0, len }))
    }

    // The server reaches only the pool, and a long payload costs more in the socket.
    fn needs_copy(&self, payload: &Buf) -> bool {
        payload.is_external() && payload.len() > INLINE
    }

    fn outlives_link(&self) -> bool {
        true
    }
}

/// Whether a descriptor is memory as this side shares it: reading and writing it waits for nothing but
/// memory, whatever its owner does.
pub(crate) fn is_memory(file: &OwnedFd) -> bool {
    rustix::fs::fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
}

/// Both halves of a link.
pub(crate) type Halves = (TcpTx<Writer>, TcpRx<Reader>);

/// The halves of a link of a client, whose server has its memory.
pub(crate) fn client(stream: UnixSocket, options: LinkOptions) -> Halves {
    let (read, write) = stream.into_split();
    tcp::link(read, write, Memory::Ours, options)
}

/// The halves of a link of a server, which has its client's memory.
pub(crate) fn server(stream: UnixSocket, memory: OwnedFd, options: LinkOptions) -> Halves {
    let (read, write) = stream.into_split();
    tcp::link(read, write, Memory::Theirs(Arc::new(ClientMemory::new(memory))), options)
}

impl ReadHalf for Reader {
    fn socket(&self) -> Option<BorrowedFd<'_>> {
        // The end of the peer closes the stream, and no cable can be pulled.
        None
    }
}

impl WriteHalf for Writer {
    const NAME: &'static str = NAME;

    fn try_write_vectored(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.socket.try_write(pieces)
    }
}

#[cfg(test)]
#[path = "local_tests.rs"]
mod tests;
