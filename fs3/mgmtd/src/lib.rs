//! The fs3 cluster manager: membership, leases, chain tables, client sessions.
//!
//! [`ManagerState`] decides: events and the time go in, decisions come out. [`serve`] is the thin
//! driver around it, with gRPC in front and a `firefly_store` behind.
//!
//! Invariants:
//!
//! * A decision is durable before anybody can see it: routing versions, chain versions, epochs and
//!   client ids never go back, over any restart.
//! * A target that stopped serving cannot serve by an older table. The manager replaces it only
//!   after the lease that it gave has run out (counted from receipt, which is later than the
//!   sending that the server counts from), or when a new start of its process proves the old one
//!   dead; and the server gets no lease again before it acts on the table without it.
//! * A heartbeat of a process that has been replaced is refused for good.
//! * After a restart the manager renews leases at once, but promotes and demotes nothing until every
//!   server has had the time to find it, and until leases given before have run out.
//! * A target whose disk is empty, foreign or rolled back does not serve and is not the source of a resync (`progress`).
//! * When the manager itself was paused, silence in that time proves nothing.
//!
//! What a server must do in return: serve only while its lease runs (a lease of zero extends nothing;
//! a new process gets none before the table has taken it in) and only targets that the table it acts
//! on shows as serving; report all of its targets with every heartbeat; report the end of filling with the chain
//! version that it was made under, and fill again if the chain has changed meanwhile.
//!
//! Writes with few replicas: a chain with fewer serving targets than `min_write_replicas` refuses
//! writes. See [`MgmtdSettings::min_write_replicas`] for what 1 instead of 2 means with two replicas.
//!
//! Background work (`workers`): whole chains are turned back to their preferred order; targets that
//! have been out for `rebuild_after_ms` are rebuilt on other nodes; nodes are drained, targets spread
//! evenly, everything scrubbed when an operator orders it. A target takes another's place by `moves`. Chains for erasure-coded
//! data have rules of their own (`coding`).
//!
//! Not here yet: a second manager.

mod adoption;
pub mod bootstrap;
mod chains;
mod coding;
#[cfg(test)]
mod coding_tests;
mod config;
mod disks;
#[cfg(test)]
mod disks_tests;
mod error;
mod event;
mod full;
mod metrics;
mod moves;
#[cfg(test)]
mod ops_tests;
mod orders;
pub mod persist;
mod progress;
mod recovery;
mod server;
mod sessions;
mod stalls;
mod state;
#[cfg(test)]
mod state_tests;
mod wire;
mod workers;

pub use coding::Coding;
pub use config::{MgmtdConfig, MgmtdSettings, Timing};
pub use disks::DiskEntry;
pub use error::MgmtdError;
pub use event::{
    Decisions, DiskReport, Event, Fence, Heartbeat, Order, Reply, Role, ScrubProgress, TargetAge,
    TargetStatus, UnknownTarget, Write,
};
pub use moves::{Cause, Move};
pub use progress::{Progress, Replicas};
pub use recovery::Survivor;
pub use server::{Running, serve, serve_on};
pub use sessions::{MAX_SESSIONS, Session};
pub use state::{ChainEntry, ManagerState, NodeEntry, Plant, Tables, Tasks};

/// Targets in a cluster at most: the first tables are one transaction, and a routing table, reasons
/// included, stays below the 4 MiB that gRPC takes by default.
pub const MAX_TARGETS: u64 = 16_384;
