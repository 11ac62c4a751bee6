//! The seam between what is said and what carries it: one connected pair of processes.
//!
//! RPC is written once over [`LinkTx`] and [`LinkRx`]. Each carrier moves small messages (a header
//! and a head) in order, and payloads by the means it is good at:
//!
//! | step | TCP | RDMA |
//! | --- | --- | --- |
//! | register memory | nothing | once per pool segment and device, kept with the segment |
//! | send a message | bytes | SEND into a posted receive |
//! | request payload: *pull* | the bytes that follow the request | READ of the caller's described memory |
//! | reply payload: *push* | the bytes within the reply | WRITE into the caller's described memory, before the reply's SEND |
//! | reply payload: *land* | read into the caller's buffer | nothing left to do: the WRITE precedes the SEND |
//! | completion | the socket took or gave the bytes | the completion queue said so |
//!
//! Rules that make one implementation of RPC right on both:
//!
//! * after [`LinkRx::recv`] returned a message with a payload, exactly one of `pull`, `land` and
//!   `skip` follows before the next `recv`, unless `pull_concurrently` has taken the payload over;
//! * a payload's memory ([`Outgoing::payload`], [`Outgoing::window`]) stays owned by the connection
//!   until the answer came or *both* halves were dropped: a remote device may still be reading or
//!   writing it until the queue pair is destroyed. A `local` link goes by the same rules;
//! * an error of either half ends the link.

pub(crate) mod local;
pub(crate) mod tcp;
pub(crate) mod tls;
pub(crate) mod verbs;

use crate::buf::{Buf, BufMut, BufPool, HeadRoom, Heads};
use crate::error::LinkError;
use crate::fabric::Class;
use crate::landing::ClientMemory;
use crate::rpc::frame::{HEADER_BYTES, Header};
use crate::scatter::Scatter;
use bytes::Bytes;
use firefly_types::costs::{Cost, count};
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Bytes that crossed a transport, headers included.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) sent: AtomicU64,
    pub(crate) received: AtomicU64,
    /// Payload bytes moved from one place in user space to another.
    pub(crate) copied: AtomicU64,
    /// What these are part of: a connection's of its client's or server's.
    whole: Option<Arc<Counters>>,
}

impl Counters {
    /// Counters that count to `whole` as well.
    pub(crate) fn part_of(whole: &Arc<Counters>) -> Arc<Counters> {
        Arc::new(Counters { whole: Some(whole.clone()), ..Counters::default() })
    }

    fn add(&self, n: usize, which: fn(&Counters) -> &AtomicU64) {
        which(self).fetch_add(n as u64, Ordering::Relaxed);
        if let Some(whole) = &self.whole {
            which(whole).fetch_add(n as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn add_sent(&self, n: usize) {
        self.add(n, |c| &c.sent);
    }

    pub(crate) fn add_received(&self, n: usize) {
        self.add(n, |c| &c.received);
    }

    pub(crate) fn add_copied(&self, n: usize) {
        count(Cost::CopiedByte, n);
        self.add(n, |c| &c.copied);
    }
}

/// What a carrier is told about a link.
#[derive(Clone)]
pub(crate) struct LinkOptions {
    pub(crate) counters: Arc<Counters>,
    /// A peer that moves no byte of a message that has begun for so long is given up.
    pub(crate) stall: Duration,
    /// What heads of messages that arrive count against.
    pub(crate) heads: Heads,
    /// How packets are marked.
    pub(crate) class: Class,
}

#[cfg(test)]
impl LinkOptions {
    /// Nothing marked, nothing given up within a test.
    pub(crate) fn of_tests() -> LinkOptions {
        LinkOptions {
            counters: Arc::default(),
            stall: Duration::from_secs(120),
            heads: Heads::default(),
            class: Class::default(),
        }
    }
}

/// A described piece of the peer's memory, as a device names it. TCP has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Window {
    pub(crate) address: u64,
    pub(crate) key: u32,
    pub(crate) len: u32,
}

/// Names memory for the peer's device, registering it at first use.
pub(crate) trait Register: Send + Sync {
    /// The window onto all of `buf`, or nothing on a carrier that does not address memory.
    fn window(&self, buf: &mut BufMut) -> Result<Option<Window>, LinkError>;

    /// Registers a request's payload before it is queued, so that a failure does not end the link.
    fn register_payload(&self, _payload: &Buf) -> Result<(), LinkError> {
        Ok(())
    }

    /// The window that spans `scatter`, and its encoded list. `None`: the peer cannot write there.
    fn scatter(&self, _scatter: &Scatter) -> Option<(Window, Bytes)> {
        None
    }

    /// Whether a payload must be copied to the pool before it is sent.
    fn needs_copy(&self, _payload: &Buf) -> bool {
        false
    }

    /// Whether a peer may still reach what was described to it when the link is gone. Then calls
    /// without an answer retire their buffers.
    fn outlives_link(&self) -> bool {
        false
    }
}

/// A message to send.
pub(crate) struct Outgoing {
    pub(crate) header: Header,
    pub(crate) head: Bytes,
    /// Request: bytes to offer for the server's pull. Reply: bytes to push; none though the header has
    /// a length if they are where they belong (`local` only).
    pub(crate) payload: Option<Buf>,
    /// Request: where the reply's payload shall land, as this side's device names it.
    /// Reply: the window that came with the request.
    pub(crate) window: Option<Window>,
    /// The encoded list of the parts of `window` that the payload fills. Empty: it fills the window from its start.
    pub(crate) scatter: Bytes,
    /// Held until the message is on its way (on RDMA: has reached the peer's device); bounds what
    /// is queued.
    pub(crate) permit: Option<Permit>,
}

/// What an answer takes up until it was written.
pub(crate) struct Permit {
    /// One of the calls in flight.
    pub(crate) _call: OwnedSemaphorePermit,
    /// What its head counts for.
    pub(crate) _room: HeadRoom,
}

impl Outgoing {
    /// Bytes of header, head and payload.
    pub(crate) fn bytes(&self) -> usize {
        HEADER_BYTES + self.head.len() + self.payload.as_ref().map_or(0, |p| p.len())
    }
}

/// A message that came. Its payload, if the header says that there is one, has not been moved yet.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) header: Header,
    pub(crate) head: Bytes,
    /// Request: the caller's payload, to be pulled.
    pub(crate) source: Option<Window>,
    /// Request: where the caller wants the reply's payload; goes into the reply's [`Outgoing::window`].
    pub(crate) window: Option<Window>,
    /// Request: its checked scatter list, for the reply's [`Outgoing::scatter`].
    pub(crate) scatter: Bytes,
    /// What `head` counts for while its message is acted on.
    pub(crate) room: HeadRoom,
}

/// The sending half.
pub(crate) trait LinkTx: Send + 'static {
    /// "tcp", "tls", "local" or "rdma".
    const NAME: &'static str;

    /// What names the memory of receive buffers.
    fn register(&self) -> Arc<dyn Register>;

    /// The device, on a carrier that has one.
    fn device(&self) -> Option<String> {
        None
    }

    /// Sends of `batch` what can go without waiting. What is left, the beginning of its first
    /// message possibly excepted, waits for `send`.
    fn try_send(&mut self, _batch: &mut VecDeque<Outgoing>) -> Result<(), LinkError> {
        Ok(())
    }

    /// Sends all of `batch` in order and empties it. A reply's payload is pushed before the reply.
    /// After an error, and when the future is dropped, of what is left in `batch` the peer may have
    /// seen the first message and none of the others.
    fn send(&mut self, batch: &mut VecDeque<Outgoing>) -> impl Future<Output = Result<(), LinkError>> + Send;
}

/// The receiving half.
pub(crate) trait LinkRx: Send + 'static {
    /// Whether the next message is in this process already, so that `recv` and what follows will not
    /// wait for the peer, and answers may wait for the next one's and travel together.
    fn is_ahead(&self) -> bool {
        false
    }

    /// The memory that the client at the other end shares with this process, if it does.
    fn client_memory(&self) -> Option<Arc<ClientMemory>> {
        None
    }

    /// The next message, its header checked. Cancelling it loses the link. Notices a peer whose
    /// host is gone ([`LinkError::Vanished`]) within a few seconds.
    fn recv(&mut self) -> impl Future<Output = Result<Incoming, LinkError>> + Send;

    /// Fetches a request's payload into `into`, whose length is the payload's. Takes the buffer so
    /// that a cancelled pull leaves it with the link, whose device may still be writing.
    fn pull(
        &mut self,
        from: &Incoming,
        into: BufMut,
    ) -> impl Future<Output = Result<BufMut, LinkError>> + Send;

    /// A future that fetches a request's payload into a buffer of `pool`, while later messages are received. None if
    /// payloads are in the message stream. The future returns nothing if the link has ended, and a failure ends it.
    fn pull_concurrently(
        &self,
        _from: &Incoming,
        _pool: &BufPool,
    ) -> Option<BoxFuture<'static, Option<BufMut>>> {
        None
    }

    /// Completes a reply's payload in the buffer that was named for it, whose length is the payload's.
    /// A carrier that copies from a socket fills the buffer's [`Scatter`] instead, if it can.
    fn land(
        &mut self,
        reply: &Incoming,
        into: &mut BufMut,
    ) -> impl Future<Output = Result<(), LinkError>> + Send;

    /// Passes over a payload that nobody wants.
    fn skip(&mut self, from: &Incoming) -> impl Future<Output = Result<(), LinkError>> + Send;
}

#[cfg(test)]
pub(crate) mod contract;
