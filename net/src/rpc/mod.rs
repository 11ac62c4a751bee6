//! Remote procedure calls whose payloads are received straight into pool buffers.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `client`, `peer`, `lanes` | calls; the connections to one server; which carrier each shall use (pure) |
//! | `connection`, `serving` | one connection, as its client and as its server see it |
//! | `outbox` | what one side still has to say |
//! | `incast` | the bound on replies on their way to one client (its budget is pure) |
//! | `link_speed` | the limits that follow from the speeds of a client's links |
//! | `server`, `carrier`, `near` | accepting; TCP, RDMA or memory of one machine |
//! | `port_balance` | the choice of a server's RDMA port for each connection |
//! | `port_health`, `fallbacks` | the RDMA ports that reach a server (pure); the clients that have none |
//! | `frame`, [`info`] | what travels |
//!
//! * **Small calls never wait behind a payload**: they have a connection of their own (up to 16 KiB, both ways
//!   together); bulk goes to the connection with the fewest bytes in flight. When one dies, calls that the peer cannot
//!   have seen go another way by themselves; the others end as `Disconnected`, since they may have happened.
//! * **A small call costs no change of task** where its handler need not wait: the server polls it once on the task
//!   that reads requests, and sends answers to requests that came together in one write. A service may keep the right
//!   to answer (`Later`) and use it from the thread that first knows the answer.
//! * **Nobody polls a socket before sleeping.** Polling for some tens of microseconds halves a small call where both
//!   ends have an idle core to themselves, and makes it three to four times as long where they share one. Nobody can
//!   tell from within which it is.
//! * **Memory is bounded on both sides.** At most 256 calls of a connection are in flight. Heads over 1 KiB count
//!   against 8 MiB of their connection and 64 MiB of the server, requests' while they are acted on and answers' until
//!   they were written. A peer that reads no answers gets no more made; one that moves nothing for 15 s, or a message
//!   at less than 1 MiB/s beyond that, is given up.

mod carrier;
mod client;
mod connection;
mod fallbacks;
pub(crate) mod frame;
mod incast;
pub mod info;
mod lanes;
mod link_speed;
mod near;
mod outbox;
mod peer;
mod port_balance;
mod port_health;
mod server;
mod serving;
mod shards;

pub use client::{Client, ClientOptions};
pub use frame::{MAX_HEAD, MAX_PAYLOAD};
pub use info::{ConnectionInfo, NetInfo, PeerInfo, RdmaFallback};
pub use server::{Server, ServerOptions, ServerStats};
pub use serving::{Later, Said};
pub use shards::ClientShard;

use crate::buf::{Buf, BufMut};
use crate::error::HandshakeError;
use crate::handshake::Advance;
use crate::landing::{Landing, Place};
use bytes::Bytes;
use firefly_metrics::Calls;
use firefly_types::key::VerifiedKey;
use firefly_types::{ClusterId, ClusterSecret, WireError};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Default time for a handshake; a cluster's round trips are far below it even on a loaded machine.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// Default time after which a peer that moves no byte of a message is given up: its process is
/// stopped or its reader is stuck, and what is queued for it would only age.
const STALL_TIME: Duration = Duration::from_secs(15);

/// A call that moves no more is small: metadata, and reads of a page. It may wait for some of its
/// kind, never for a chunk; and its reply floods nobody.
const SMALL: usize = 16 << 10;

/// Who a process is, and what makes it a member.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// The secret of that cluster's members.
    pub secret: ClusterSecret,
    /// For the other side's logs, such as "storage n3". Cut to 100 bytes.
    pub name: String,
}

/// One call.
#[derive(Debug)]
pub struct Call {
    /// What to do; the service gives the numbers their meaning.
    pub method: u16,
    /// The message, at most [`MAX_HEAD`] bytes.
    pub head: Bytes,
    /// Payload to the server, at most [`MAX_PAYLOAD`] bytes.
    pub send: Option<Buf>,
    /// Where the reply's payload shall land. The server may fill its whole capacity.
    pub recv: Option<BufMut>,
    /// Time from now to the answer, connecting included.
    pub timeout: Duration,
}

impl Call {
    /// Bytes that move, or may.
    fn bytes(&self) -> usize {
        let payload = self.send.as_ref().map_or(0, |b| b.len());
        self.head.len() + payload + self.recv.as_ref().map_or(0, BufMut::capacity)
    }
}

/// The answer to a [`Call`].
#[derive(Debug)]
pub struct Response {
    /// The message.
    pub head: Bytes,
    /// The buffer given as [`Call::recv`], its length set to the bytes received.
    pub data: Option<BufMut>,
}

/// What a server does with calls.
pub trait Service: Send + Sync + 'static {
    /// Largest payload accepted for `method`; 0 refuses payloads. Called before memory is taken.
    fn payload_limit(&self, method: u16) -> usize;

    /// Takes up a call that it answers by `later` itself, from the thread that first knows the answer:
    /// waking a task for it can take longer than all the rest. What it gives back goes to
    /// [`Service::handle`], which is everything by default. The task that reads requests calls this, so
    /// it must not wait or work for long. Calls with much payload in the reply are not offered.
    fn begin(&self, request: Request, later: Later) -> Option<(Request, Later)> {
        Some((request, later))
    }

    /// Whether the connection's [shard](ServerOptions::shards) runs the method. Others run on the runtime of [`Server::run`], so
    /// that they can work for long, and start tasks that outlive the server.
    fn runs_on_shard(&self, _method: u16) -> bool {
        false
    }

    /// Whether holders of access keys may connect. The service must then check [`Request::key`] in every call.
    fn accepts_keys(&self) -> bool {
        false
    }

    /// Where calls are counted, if they are: by the lower byte of their method.
    fn calls(&self) -> Option<&Calls> {
        None
    }

    /// Carries out one call. Runs concurrently with others and to its end even if the caller is
    /// gone by then.
    fn handle<'a>(&'a self, request: Request) -> BoxFuture<'a, Result<Reply, WireError>>;
}

/// A call as its service sees it.
#[derive(Debug)]
pub struct Request {
    /// What to do.
    pub method: u16,
    /// The message.
    pub head: Bytes,
    /// The payload, already received.
    pub payload: Option<BufMut>,
    /// Bytes that the caller's buffer takes: the most that [`Reply::data`] may hold.
    pub reply_capacity: usize,
    /// Name and address of the caller.
    pub peer: String,
    /// The caller's access key. `None` for a member of the cluster.
    pub key: Option<Arc<VerifiedKey>>,
    /// Where the reply's payload shall land, if that is memory of this machine.
    pub(crate) place: Option<Place>,
}

impl Request {
    /// Room for a reply's payload of `len` bytes in the caller's own memory, if this process reaches that.
    /// What the kernel puts there need not be sent: it goes back as [`Reply::data`]. It must be let go
    /// of, and nothing be on its way there, before the call is answered in another way.
    pub fn landing(&self, len: usize) -> Option<Landing> {
        self.place.as_ref()?.land(len)
    }
}

/// What a service answers.
#[derive(Debug, Default)]
pub struct Reply {
    /// The message, at most [`MAX_HEAD`] bytes.
    pub head: Bytes,
    /// Payload for the caller's buffer.
    pub data: Option<Payload>,
}

/// The payload of a reply.
#[derive(Debug)]
pub enum Payload {
    /// To be sent.
    Here(Buf),
    /// The caller has it: it lies where [`Request::landing`] said.
    Landed(Landing),
}

impl Payload {
    /// Bytes.
    pub fn len(&self) -> usize {
        match self {
            Payload::Here(buf) => buf.len(),
            Payload::Landed(landing) => landing.len(),
        }
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<T: Into<Buf>> From<T> for Payload {
    fn from(buf: T) -> Payload {
        Payload::Here(buf.into())
    }
}

impl Reply {
    /// An answer without payload.
    pub fn head(head: impl Into<Bytes>) -> Reply {
        Reply { head: head.into(), data: None }
    }

    /// An answer with payload.
    pub fn with_data(head: impl Into<Bytes>, data: impl Into<Payload>) -> Reply {
        Reply { head: head.into(), data: Some(data.into()) }
    }

    /// Whether so much is still to be sent that its caller may want it later.
    fn floods(&self) -> bool {
        matches!(&self.data, Some(Payload::Here(buf)) if buf.len() > SMALL)
    }
}

/// Counters of one client or server, since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetStats {
    /// Bytes sent, headers included.
    pub bytes_sent: u64,
    /// Bytes received, headers included.
    pub bytes_received: u64,
    /// Payload bytes moved from one place in user space to another, among the bytes received. The
    /// rest of what was received went from the kernel, or by the device, straight to its place.
    pub bytes_copied: u64,
    /// Calls begun (client) or taken up (server).
    pub calls: u64,
    /// Connections made, reconnects included.
    pub connections: u64,
    /// Connections refused by the handshake.
    pub refused: u64,
}

/// A stream's error during the handshake.
fn ended(e: std::io::Error) -> HandshakeError {
    match e.kind() {
        std::io::ErrorKind::UnexpectedEof => HandshakeError::Ended("the other side closed".into()),
        _ => HandshakeError::Ended(e.to_string()),
    }
}

/// Drives one side of a handshake over an async stream. `wants` and `feed` belong to the machine.
async fn drive_handshake<S, M>(
    stream: &mut S,
    machine: &mut M,
    wants: fn(&M) -> usize,
    feed: fn(&mut M, &[u8]) -> Advance,
) -> Result<crate::handshake::Agreed, HandshakeError>
where
    S: AsyncReadExt + AsyncWriteExt + Unpin,
{
    loop {
        let mut message = vec![0; wants(machine)];
        stream.read_exact(&mut message).await.map_err(ended)?;
        let advance = feed(machine, &message);
        let sent = async {
            stream.write_all(&advance.send).await?;
            stream.flush().await
        };
        let sent = sent.await;
        if let Some(done) = advance.done {
            // A refusal that cannot be delivered is still this refusal.
            return match (done, sent) {
                (Ok(_), Err(e)) => Err(ended(e)),
                (done, _) => done,
            };
        }
        sent.map_err(ended)?;
    }
}

#[cfg(test)]
mod bound_tests;
#[cfg(test)]
mod cost_tests;
#[cfg(test)]
mod fallback_tests;
#[cfg(test)]
mod hostile_tests;
#[cfg(test)]
mod incast_tests;
#[cfg(test)]
mod lane_tests;
#[cfg(test)]
mod later_tests;
#[cfg(test)]
mod proxy;
#[cfg(test)]
mod scatter_tests;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod vanish_tests;
