//! The fs3 storage server: the chunk engine, and the replication service around the machine of
//! `fs3_core::target`.
//!
//! * [`engine`] keeps chunks on one disk: redirect on write, checksums in the map, group commit.
//! * `host` runs one target: machine and engine, a disk thread, the calls along the chain.
//! * `node` has the targets of one disk and follows the routing table. `disks` starts, probes and stops the disks of a
//!   `server`.
//! * `admission` grants clients credit for their updates. `tasks` does bulk work for the metadata server.
//! * `labels` identifies the data directory and the targets in it.
//! * [`serve`] starts it all: the net service, heartbeats, routing.
//!
//! Invariants:
//!
//! * nothing is acknowledged before it is durable on every serving replica (`fs3_core::target`);
//! * nothing is served without a lease, counted from the sending of the heartbeat on
//!   CLOCK_BOOTTIME, and under the chain version that the caller believes in;
//! * a target that the chain went on without serves nothing before its predecessor has compared all
//!   that it holds, and copied what differs; a volume that cannot be opened is given up for that, one
//!   that is somebody else's or of a later release never is.

mod access;
mod admission;
mod batch;
mod checked;
mod clock;
mod corrupt;
mod disks;
pub mod engine;
mod host;
mod labels;
mod listing;
mod manager;
mod map;
mod meter;
mod metrics;
mod migrate;
mod node;
mod planted;
mod removal;
mod scrub;
mod scrub_record;
mod serve;
mod server;
mod service;
mod tasks;
#[doc(hidden)]
pub mod wire;

pub use access::check_ticket;
pub use disks::DiskConfig;
pub use labels::{is_own_entry, read_label};
pub use manager::detect_host;
pub use serve::{Running, ServeError, StorageConfig, serve, serve_disks};
