//! Chunk I/O without a namespace: routing, retries, flow control, hedged reads and erasure coding.
//!
//! The metadata server and the storage servers use [`ChunkClient`]. `fs3-client` builds files on [`chunkio::ChunkIo`].
//!
//! * Every update carries an exactly-once number that its retries repeat, so a failover neither repeats nor loses it.
//! * Data with a wrong checksum are never returned. Another replica is asked instead.
//!
//! Layers, lower ones first: [`probes`], [`transport`], [`attempt`], [`lanes`], [`retry`], [`routing`], [`window`] → [`chunkio`] with
//! `admission`, `flow`, `hedge` and `stalls` (one request with its retries) → `batch`, [`coding`], `discard`, [`extent_map`] → `chunk_client`, `tasks`.

mod admission;
pub mod attempt;
pub mod batch;
mod batch_call;
mod chunk_client;
pub mod chunkio;
pub mod coding;
mod discard;
mod error;
pub mod extent_map;
mod flow;
mod hedge;
pub mod lanes;
mod latency;
pub mod options;
pub mod parallel;
mod probe_demand;
pub mod probe_ring;
pub mod probes;
pub mod retry;
pub mod routing;
mod stalls;
pub mod stats;
mod tasks;
pub mod tickets;
pub mod transport;
pub mod waits;
pub mod window;
pub mod witness;

pub use chunk_client::ChunkClient;
pub use discard::RemovedFiles;
pub use error::FsError;
pub use options::ClientOptions;
pub use stats::ClientStats;
pub use tasks::{COPY_DEADLINE, Rebuilt};
