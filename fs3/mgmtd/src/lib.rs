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
//! Background work (`workers`): healthy chains are rotated to their preferred order, lost targets are rebuilt, and
//! operators' orders are carried out. `planner` chooses the disks, and `moves` replaces one target by another. Chains
//! for erasure-coded data have their own rules (`coding`). Failed and slow disks are taken out of service (`faults`), and
//! so are unreachable servers (`reachability`).
//! A cluster that starts without disks grows by itself (`growth`).

mod adoption;
mod blame;
pub mod bootstrap;
mod capacity;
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
mod faults;
mod full;
mod growth;
mod history;
mod keys;
mod metrics;
pub mod migrate;
mod moves;
#[cfg(test)]
mod ops_tests;
mod orders;
pub mod persist;
mod planner;
mod probe_log;
mod progress;
mod reachability;
#[cfg(test)]
mod reachability_tests;
mod rebalance;
mod recovery;
mod replication;
mod server;
mod sessions;
mod slowness;
mod stalls;
mod state;
#[cfg(test)]
mod state_tests;
mod wire;
mod workers;

pub use capacity::usable_bytes;
pub use coding::Coding;
pub use config::{DEFAULT_REPLICATION, MgmtdConfig, MgmtdSettings, Timing};
pub use disks::DiskEntry;
pub use error::MgmtdError;
pub use event::{
    Decisions, DiskHealth, DiskReport, DiskSpace, Event, Fence, Heartbeat, Location, Order, ProbeReport,
    Reply, Role, ScrubProgress, TargetAge, TargetStatus, UnknownTarget, Write,
};
pub use faults::{Fault, FaultKind};
pub use history::History;
pub use keys::{KeyEntry, KeyRequest, MAX_KEYS};
pub use moves::{Cause, Move};
pub use probe_log::ClientOrigin;
pub use progress::{Progress, Replicas};
pub use recovery::Survivor;
pub use server::{Running, serve, serve_on};
pub use sessions::{MAX_SESSIONS, Session};
pub use state::{ChainEntry, ManagerState, NodeEntry, Plant, Tables, Tasks};
pub use wire::routing_table;

/// Targets in a cluster at most: the first tables are one transaction, and a routing table, reasons
/// included, stays below the 4 MiB that gRPC takes by default.
pub const MAX_TARGETS: u64 = 16_384;

/// The manager plans no more targets than this by itself. The rest are for moves, which need an extra target each.
const MAX_PLANNED_TARGETS: usize = MAX_TARGETS as usize / 4 * 3;
