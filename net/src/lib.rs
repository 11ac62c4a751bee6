//! Bulk transport between the processes of one cluster: remote procedure calls whose payloads are
//! received straight into the caller's or the pool's memory ([`rpc`]), and ordered channels for
//! collectives ([`channel`]).
//!
//! ```text
//!   fs3, scheduler                     reduce
//!   Client / Server (tokio)            Channel (the caller's own progress thread)
//!        └── link: LinkTx + LinkRx          └── non-blocking socket
//!              ├── TCP, TLS           handshake: mutual proof of the cluster's secret,
//!              └── RDMA (verbs)                  one state machine without I/O for both
//!   buf: page-aligned, bounded, registered once
//! ```
//!
//! The seam is the internal trait pair in `link`: register memory, send and receive small messages,
//! pull (RDMA READ; on TCP the bytes that follow the request), push (RDMA WRITE; on TCP the bytes
//! within the reply), completions. RPC is written once over it; `link::contract` and
//! `rpc::tests::rpc_contract` are one test body that runs over both carriers, over verbs in a
//! virtual machine with Soft-RoCE (`tests/rdma-vm`). libibverbs is looked
//! up at run time, and a machine without it uses TCP ([`fabric`]).
//!
//! Invariants kept here:
//!
//! * **A buffer in flight is never freed.** From the moment that a call is on its way, its receive
//!   buffer belongs to the connection, until the answer came or the connection (on RDMA: the queue
//!   pair) was destroyed. Timeouts and dropped futures change nothing about that.
//! * **Nobody is served who has not proven to hold the secret**, and the secret never crosses the
//!   wire. Proofs are bound to both nonces, the roles, the cluster and all that was negotiated.
//! * **Memory is bounded**: per connection by the calls in flight, per process by the pool. Lengths
//!   are checked against limits before memory is taken; a flood becomes waiting at the sender.
//! * **A peer that misbehaves costs its own connection**, with a message that says why, and nothing
//!   else.
//! * **A call that failed with `Timeout` or `Disconnected` may have happened.** RPC never repeats a
//!   call that was sent; exactly-once is the services' affair (`types::RequestId`).
//!
//! A peer is reached by several connections: one for small calls, others for bulk ([`rpc`]). Replies
//! on their way to one client are bounded over all its peers. TCP between machines runs inside TLS,
//! except in `NetOptions::trusted_networks`.
//!
//! What this crate does not do: encryption of RDMA, retries (callers use `types::Backoff`), and naming (callers know
//! addresses from the routing table).

pub mod buf;
pub mod channel;
pub mod descriptors;
pub mod error;
pub mod fabric;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handshake;
mod huge_pages;
mod landing;
mod link;
pub mod rpc;
mod scatter;
mod shared;
mod socket;
mod stream;
mod unix_socket;
mod verbs;

pub use buf::{BUF_ALIGN, Buf, BufMut, BufPool, ExternalMemory};
pub use channel::{
    Channel, ChannelCounters, ChannelError, ChannelListener, ChannelOptions, Common, Completion,
    HEADER_BYTES, Incoming, MOST_SOCKETS, Near, Region, WIRE_HEADER, connect_channel,
};
pub use error::{CallError, HandshakeError, LinkError, WorkError};
pub use fabric::{
    Class, Fabric, FabricError, FabricReport, NetOptions, RailReport, RailWork, Traffic, Transport,
};
pub use landing::Landing;
pub use rpc::{
    Call, Client, ClientOptions, ClientShard, ConnectionInfo, Identity, Later, MAX_HEAD, MAX_PAYLOAD,
    NetInfo, NetStats, Payload, PeerInfo, Reply, Request, Response, Said, Server, ServerOptions, ServerStats,
    Service,
};
pub use scatter::{Exposure, Scatter};
pub use stream::Stream;
pub use unix_socket::UnixSocket;

/// The runtime of a process whose work is to move bytes. A worker for every other core: more of them wake
/// each other for what one of them would have done meanwhile, which took half of the time of small reads, and
/// the other side of each call wants a core, too.
///
/// # Errors
/// The system gives no threads.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    runtime_with(cores().div_ceil(2))
}

/// The runtime of a server that has its machine to itself, with a worker for every core.
///
/// # Errors
/// The system gives no threads.
pub fn dedicated_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    runtime_with(cores())
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get())
}

/// The number of threads that the process can start now, up to `wanted`.
fn available_threads(wanted: usize) -> usize {
    let gate = std::sync::RwLock::new(());
    std::thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, || drop(gate.read())).ok();
        let threads: Vec<_> = (0..wanted).map_while(start).collect();
        drop(closed);
        threads.into_iter().filter_map(|thread| thread.join().ok()).count()
    })
}

/// A runtime with up to `workers` workers.
///
/// # Errors
/// The system gives no threads.
pub fn runtime_with(workers: usize) -> std::io::Result<tokio::runtime::Runtime> {
    // At a limit, tokio lets the workers take all threads, and blocking tasks then wait forever.
    let workers = available_threads(2 * workers) / 2;
    if workers == 0 {
        return Err(std::io::Error::other(
            "cannot start threads: raise the limit on processes (ulimit -u) or on virtual memory (ulimit -v)",
        ));
    }
    tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build()
}
