//! A non-blocking stream on which a channel's handshake and negotiation are spoken, and what both
//! sides of that have in common.

use super::negotiate::{Frame, Wishes};
use super::{ChannelError, ChannelOptions};
use crate::error::HandshakeError;
use crate::fabric::{Class, Traffic};
use crate::handshake::{Purpose, Terms};
use crate::stream::Stream;
use crate::verbs::ActiveRail;
use crate::verbs::topology::suits;
use firefly_types::{ClusterId, ClusterSecret};
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Instant;

/// Channels belong to a job, which its secret names; they have no cluster id of their own.
const NO_CLUSTER: ClusterId = ClusterId(0);

pub(super) fn terms(secret: &ClusterSecret) -> Terms {
    Terms::new(NO_CLUSTER, secret, Purpose::Channel)
}

/// How a channel's packets are marked.
pub(super) fn class(options: &ChannelOptions) -> Class {
    options.fabric.options().class(Traffic::Collective)
}

/// Options that cannot be followed make no channel.
pub(super) fn check(options: &ChannelOptions) -> Result<(), ChannelError> {
    options.fabric.invalid().map_or(Ok(()), |error| Err(ChannelError::Options(error.clone())))
}

/// Options that every connection of a channel gets.
pub(super) fn configure(stream: &TcpStream, class: Class) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    crate::socket::configure(&socket2::SockRef::from(stream), class)
}

/// Waits for one of `fds` until `deadline`, rounded up so that it does not spin at the end.
pub(super) fn poll(fds: &mut [libc::pollfd], deadline: Instant) -> io::Result<()> {
    let left = deadline.saturating_duration_since(Instant::now());
    let millis = left.as_micros().div_ceil(1000).min(60_000) as libc::c_int;
    // SAFETY: `fds` is a valid array of that many entries.
    let n = unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, millis) };
    if n < 0 {
        let e = io::Error::last_os_error();
        if e.kind() != io::ErrorKind::Interrupted {
            return Err(e);
        }
    }
    Ok(())
}

pub(super) fn pollfd(fd: RawFd, events: libc::c_short) -> libc::pollfd {
    libc::pollfd { fd, events, revents: 0 }
}

/// See the module.
pub(super) struct Talk {
    pub(super) stream: Stream,
    output: Vec<u8>,
    input: Vec<u8>,
}

fn ended(e: &io::Error) -> HandshakeError {
    HandshakeError::Ended(e.to_string())
}

impl Talk {
    pub(super) fn new(stream: TcpStream) -> Talk {
        Talk { stream: Stream::plain(stream), output: Vec::new(), input: Vec::new() }
    }

    /// Queues bytes to be sent.
    pub(super) fn say(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
    }

    /// What to poll for.
    pub(super) fn pollfd(&self) -> libc::pollfd {
        let events = if self.output.is_empty() { libc::POLLIN } else { libc::POLLOUT };
        pollfd(self.stream.socket().as_raw_fd(), events)
    }

    /// Whether all that was said is on its way.
    pub(super) fn flush(&mut self) -> Result<bool, HandshakeError> {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(n) => drop(self.output.drain(..n)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(ended(&e)),
            }
        }
        Ok(true)
    }

    /// The next `wants` bytes, if they are here. Never reads beyond: what follows is the channel's.
    pub(super) fn hear(&mut self, wants: usize) -> Result<Option<Vec<u8>>, HandshakeError> {
        while self.input.len() < wants {
            let mut chunk = vec![0; wants - self.input.len()];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(HandshakeError::Ended("the other side closed".into())),
                Ok(n) => self.input.extend_from_slice(&chunk[..n]),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(ended(&e)),
            }
        }
        Ok(Some(std::mem::take(&mut self.input)))
    }

    /// The next frame of the negotiation, if it is here.
    pub(super) fn hear_frame(&mut self) -> Result<Option<Frame>, ChannelError> {
        let closed = |e: HandshakeError| ChannelError::Closed { reason: e.to_string() };
        if self.input.len() < 2 {
            match self.hear(2).map_err(closed)? {
                Some(prefix) => self.input = prefix,
                None => return Ok(None),
            }
        }
        let len = Frame::body_len([self.input[0], self.input[1]])?;
        match self.hear(2 + len).map_err(closed)? {
            Some(bytes) => Frame::decode(&bytes[2..]).map(Some),
            None => Ok(None),
        }
    }
}

/// What this side has and wants, with the rails that it tells of, for a connection from `local`.
pub(super) fn wishes(options: &ChannelOptions, local: IpAddr) -> (Wishes, Vec<ActiveRail>) {
    let rails = options.fabric.active_rails(local);
    let ports: Vec<_> = rails.iter().map(|r| (r.rail.device.spot(), r.port.speed)).collect();
    let why_none = options.fabric.why_not().unwrap_or_default();
    let wishes = Wishes {
        policy: options.fabric.options().transport,
        sockets: options.sockets.clamp(1, super::MOST_SOCKETS),
        rails: rails.iter().map(ActiveRail::place).collect(),
        suits: suits(&options.near.0, &ports),
        why_none,
    };
    (wishes, rails)
}
