//! The TCP channel: a non-blocking socket and what is posted on it. Messages follow each other, each
//! with its header in front ([`super::wire`]).

use super::wire::{MAX_LEN, Place, WIRE_HEADER, WireHeader};
use super::{Channel, ChannelCounters, ChannelError, Completion, HEADER_BYTES, Incoming};
use crate::stream::Stream;
use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};

/// Pieces handed to the kernel at once.
const MAX_PIECES: usize = 32;
/// Bytes moved by one `progress` in each direction before it returns, so that a fast peer does not
/// keep the caller from its other channels.
const BURST: usize = 4 << 20;

/// Bytes taken in beyond the payload that was posted: headers, and small payloads behind them, come with one system call,
/// and whether there is more shows without another. Copying them costs less than that call.
const AHEAD: usize = 4 << 10;

/// A posted send. The pointer is the caller's promise (`post_send`).
struct Send {
    token: u64,
    wire: [u8; WIRE_HEADER],
    ptr: *const u8,
    len: usize,
}

/// A posted receive. The pointer is the caller's promise (`post_recv`).
struct Recv {
    token: u64,
    ptr: *mut u8,
    len: usize,
    done: usize,
}

pub(super) struct TcpChannel {
    stream: Stream,
    sends: VecDeque<Send>,
    /// Bytes of the first send that are on their way.
    sent: usize,
    /// What has come and was not asked for yet: [`AHEAD`] bytes, of which `unread` are waiting.
    ahead: Box<[u8]>,
    unread: Range<usize>,
    next: Option<WireHeader>,
    recv: Option<Recv>,
    /// The socket gave less than it was asked for: it has nothing until it is readable.
    empty: bool,
    /// The socket took less than it was given: it takes nothing until it is writable.
    full: bool,
    failed: Option<ChannelError>,
    counters: ChannelCounters,
    /// Where payloads may be.
    places: &'static [Place],
    why_not_rdma: Option<String>,
}

// SAFETY: the raw pointers are only passed to the kernel, under promises made for the time until
// completion and not for a thread.
unsafe impl std::marker::Send for TcpChannel {}

impl TcpChannel {
    /// Takes over a connected, authenticated, non-blocking stream.
    pub(super) fn new(stream: Stream, why_not_rdma: Option<String>) -> TcpChannel {
        TcpChannel {
            stream,
            sends: VecDeque::new(),
            sent: 0,
            ahead: vec![0; AHEAD].into(),
            unread: 0..0,
            next: None,
            recv: None,
            empty: false,
            full: false,
            failed: None,
            counters: ChannelCounters::default(),
            places: &[Place::Follows],
            why_not_rdma,
        }
    }

    /// The same, as the first of several sockets.
    pub(super) fn first_of_several(stream: Stream, why_not_rdma: Option<String>) -> TcpChannel {
        TcpChannel { places: &[Place::Follows, Place::Striped], ..TcpChannel::new(stream, why_not_rdma) }
    }

    fn check(&self) -> Result<(), ChannelError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn fail(&mut self, e: ChannelError) -> ChannelError {
        self.failed.get_or_insert(e).clone()
    }

    /// Queues `wire` and `len` bytes behind it: all of a payload, or its first part.
    pub(super) fn post_wire(
        &mut self,
        token: u64,
        wire: &WireHeader,
        ptr: *const u8,
        len: usize,
    ) -> Result<(), ChannelError> {
        self.check()?;
        if wire.len as u64 > MAX_LEN {
            return Err(ChannelError::Misuse("the message exceeds the maximum length of a channel"));
        }
        self.sends.push_back(Send { token, wire: wire.encode(), ptr, len });
        Ok(())
    }

    /// As [`Channel::peek`], with where the payload is.
    pub(super) fn peek_wire(&mut self) -> Result<Option<WireHeader>, ChannelError> {
        if self.next.is_some() || self.recv.is_some() {
            // While a payload is arriving its successor's header is not there yet; what has
            // arrived stays readable after a failure.
            return Ok(self.next);
        }
        self.check()?;
        self.empty = false;
        let mut none = Vec::new();
        self.pump_in(&mut none)?;
        debug_assert!(none.is_empty(), "nothing was posted");
        Ok(self.next)
    }

    /// Says where the `len` bytes behind the peeked header land.
    pub(super) fn post_landing(&mut self, token: u64, ptr: *mut u8, len: usize) {
        debug_assert!(self.next.is_some() && self.recv.is_none());
        self.next = None;
        self.recv = Some(Recv { token, ptr, len, done: 0 });
    }

    /// Whether a message's header is here and its payload has no place.
    pub(super) fn has_next(&self) -> bool {
        self.next.is_some()
    }

    /// Whether a payload is on its way to its place.
    pub(super) fn is_receiving(&self) -> bool {
        self.recv.is_some()
    }

    /// Receives into `ptr..ptr + len` and then ahead. Returns the bytes received, 0 if none are there.
    fn receive(&mut self, ptr: *mut u8, len: usize) -> Result<usize, ChannelError> {
        self.ahead.copy_within(self.unread.clone(), 0);
        self.unread = 0..self.unread.len();
        let ahead = &mut self.ahead[self.unread.end..];
        let wanted = len + ahead.len();
        // SAFETY: this is the caller's posted memory, which only we access, by the promise of `post_recv`.
        let posted = if len == 0 { &mut [] } else { unsafe { std::slice::from_raw_parts_mut(ptr, len) } };
        let mut pieces = [IoSliceMut::new(posted), IoSliceMut::new(ahead)];
        loop {
            let e = match self.stream.read_vectored(&mut pieces[usize::from(len == 0)..]) {
                Ok(0) => {
                    let reason = "the peer closed it".to_owned();
                    return Err(self.fail(ChannelError::Closed { reason }));
                }
                Ok(got) => {
                    self.empty = got < wanted;
                    self.counters.bytes_received += got as u64;
                    self.counters.operations += 1;
                    self.unread.end += got.saturating_sub(len);
                    return Ok(got);
                }
                Err(e) => e,
            };
            match e.kind() {
                io::ErrorKind::WouldBlock => {
                    self.empty = true;
                    return Ok(0);
                }
                io::ErrorKind::Interrupted => {}
                _ => return Err(self.fail(ChannelError::closed("receiving failed", &e))),
            }
        }
    }

    /// Reads payload and headers as far as they are wanted.
    fn pump_in(&mut self, out: &mut Vec<Completion>) -> Result<(), ChannelError> {
        let mut moved = 0;
        loop {
            if let Some(recv) = &mut self.recv {
                let came = self.unread.len().min(recv.len - recv.done);
                if came > 0 {
                    // SAFETY: `came` bytes lie ahead, and fit into the posted memory behind `done`.
                    unsafe {
                        let from = self.ahead.as_ptr().add(self.unread.start);
                        std::ptr::copy_nonoverlapping(from, recv.ptr.add(recv.done), came);
                    }
                    recv.done += came;
                    self.unread.start += came;
                    self.counters.bytes_copied += came as u64;
                }
            }
            if let Some(recv) = self.recv.take_if(|r| r.done == r.len) {
                out.push(Completion::Received { token: recv.token });
            }
            if self.recv.is_none() {
                if self.next.is_none()
                    && let Some(wire) = self.ahead[self.unread.clone()].first_chunk::<WIRE_HEADER>()
                {
                    let read = WireHeader::decode(wire, self.places);
                    self.unread.start += WIRE_HEADER;
                    self.next = Some(read.map_err(|e| self.fail(e))?);
                }
                // A payload that waits to be posted: nothing more is wanted.
                if self.next.is_some() {
                    return Ok(());
                }
            }
            // Only after completions were reported: a channel with bytes left is not idle, but a completion alone
            // would not bring the caller back.
            if self.empty || moved >= BURST {
                return Ok(());
            }
            let (ptr, len) = match &self.recv {
                // SAFETY: `done` < `len`, within the posted memory.
                Some(r) => (unsafe { r.ptr.add(r.done) }, r.len - r.done),
                None => (std::ptr::null_mut(), 0),
            };
            let got = self.receive(ptr, len)?;
            if got == 0 {
                return Ok(());
            }
            if let Some(recv) = &mut self.recv {
                recv.done += got.min(len);
            }
            moved += got;
        }
    }

    fn pump_out(&mut self, out: &mut Vec<Completion>) -> Result<(), ChannelError> {
        let mut moved = 0;
        while moved < BURST {
            while let Some(first) = self.sends.front() {
                let total = WIRE_HEADER + first.len;
                if self.sent < total {
                    break;
                }
                self.sent -= total;
                out.push(Completion::Sent { token: first.token });
                self.sends.pop_front();
            }
            if self.sends.is_empty() || self.full {
                return Ok(());
            }
            let mut pieces = [IoSlice::new(&[]); MAX_PIECES];
            let mut used = 0;
            let (mut before, mut given) = (self.sent, 0);
            'fill: for send in &self.sends {
                for (ptr, len) in [(send.wire.as_ptr(), WIRE_HEADER), (send.ptr, send.len)] {
                    if before >= len {
                        before -= len;
                        continue;
                    }
                    if used == MAX_PIECES {
                        break 'fill;
                    }
                    // SAFETY: `before` < `len`, within the wire header or the posted memory.
                    pieces[used] =
                        IoSlice::new(unsafe { std::slice::from_raw_parts(ptr.add(before), len - before) });
                    used += 1;
                    given += len - before;
                    before = 0;
                }
            }
            let e = match self.stream.write_vectored(&pieces[..used]) {
                Ok(put) => {
                    self.sent += put;
                    // TLS takes one buffer at a time, however much room the socket has.
                    self.full = put < given && !self.stream.is_encrypted();
                    self.counters.bytes_sent += put as u64;
                    self.counters.operations += 1;
                    moved += put;
                    continue;
                }
                Err(e) => e,
            };
            match e.kind() {
                io::ErrorKind::WouldBlock => {
                    self.full = true;
                    return Ok(());
                }
                io::ErrorKind::Interrupted => {}
                _ => return Err(self.fail(ChannelError::closed("sending failed", &e))),
            }
        }
        Ok(())
    }
}

impl Channel for TcpChannel {
    unsafe fn post_send(
        &mut self,
        token: u64,
        header: &[u8; HEADER_BYTES],
        ptr: *const u8,
        len: usize,
    ) -> Result<(), ChannelError> {
        self.post_wire(token, &WireHeader { place: Place::Follows, len, header: *header }, ptr, len)
    }

    fn peek(&mut self) -> Result<Option<Incoming>, ChannelError> {
        // What has arrived stays readable after a failure.
        if self.next.is_none() && self.recv.is_none() {
            self.check()?;
        }
        Ok(self.next.map(|WireHeader { header, len, .. }| Incoming { header, len }))
    }

    unsafe fn post_recv(&mut self, token: u64, ptr: *mut u8, len: usize) -> Result<(), ChannelError> {
        self.check()?;
        let Some(next) = self.next else {
            return Err(ChannelError::Misuse("post_recv without a peeked message"));
        };
        if next.len != len {
            return Err(ChannelError::Misuse(
                "post_recv with a length other than that of the peeked message",
            ));
        }
        self.post_landing(token, ptr, len);
        Ok(())
    }

    fn progress(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError> {
        (self.empty, self.full) = (false, false);
        self.progress_posted(out)
    }

    fn is_idle(&self) -> bool {
        // A posted payload that has come already, or has no bytes, is to be reported.
        let has_come = self.recv.as_ref().is_some_and(|r| r.done == r.len || !self.unread.is_empty());
        let takes_in = self.next.is_some() || has_come || !self.empty;
        let puts_out = !self.sends.is_empty() && !self.full;
        self.failed.is_none() && !takes_in && !puts_out
    }

    fn progress_posted(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError> {
        self.check()?;
        let before = (out.len(), self.counters.operations);
        // What the peer sent before it died is delivered before the error that its death makes.
        let moved = self.pump_in(out).and_then(|()| self.pump_out(out));
        // A peer may close right after its last message: first the completions, then, by the next
        // call, the end. The descriptor stays readable until then.
        if out.len() == before.0 {
            moved?;
        }
        Ok(before != (out.len(), self.counters.operations))
    }

    fn poll_fds(&self, out: &mut Vec<(RawFd, bool)>) {
        out.push((self.stream.socket().as_raw_fd(), !self.sends.is_empty()));
    }

    fn counters(&self) -> ChannelCounters {
        self.counters
    }

    fn transport(&self) -> &'static str {
        "tcp"
    }

    fn why_not_rdma(&self) -> Option<&str> {
        self.why_not_rdma.as_deref()
    }
}
