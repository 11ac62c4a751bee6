//! The fs3 namespace: directories, names, attributes, sessions and extended attributes as
//! serializable transactions on [`firefly_store::Kv`], served over [`firefly_net`].
//!
//! ```text
//! bytes ─▶ door (decode, limits) ─▶ Meta ─▶ gate (epochs, exactly-once) ─▶ ops ─▶ commit ─▶ bytes
//!                                                     one transaction
//! garbage queue ─▶ garbage worker ─▶ chunks        silent clients ─▶ client worker ─▶ sessions
//! ```
//!
//! Invariants:
//!
//! * An operation is one transaction: it has happened entirely and durably when its reply leaves,
//!   or not at all. Its exactly-once record commits with it, so a retry gets the same reply.
//! * A request of an older session epoch or job attempt than one that has had an effect has none.
//! * An inode lives as long as a name points to it, a session has it open, or it was opened for
//!   reading within the last [`BRIEF`]. A file's data goes to the garbage queue in the transaction
//!   that takes its last reference, and only then.
//! * A published length only grows, unless the file is cut; a length that was measured before a
//!   cut is never published after it.
//! * A restart or failover loses leases, holds, quota reservations, space grants, file locks and the list of recent readers.
//!   Clients report their leases and reservations and reclaim their locks. All files count as just opened for reading.
//!
//! Creating names in one directory does not conflict: the directory's times are written blindly
//! beside its inode, its link count is a record of its own, and the totals are counted per lane.
//!
//! Only `migrate` and `schema::migrate` know the records of earlier releases.
//!
//! The modules form layers, and none imports from a higher one:
//!
//! 1. State in memory: `lease`, `capacity`, `readers`, `ids`, `cluster`, `history`.
//! 2. The steps of one transaction: `door`, `op`, `ops`, `access`, `delegation`.
//! 3. The transaction context: `txn`.
//! 4. Work that spans transactions or requests: `cache`, `clients`, `data`, `locks`, `maintenance`, `snapshots`.
//! 5. Composition and dispatch: `meta`, and around it `garbage`, `manager`, `offline`, `service` and `serve`.

mod access;
mod cache;
mod caller;
mod capacity;
mod chunk_store;
mod clients;
pub mod clock;
mod cluster;
mod data;
mod delegation;
mod door;
mod error;
mod failures;
mod fencing;
pub mod garbage;
mod gate;
mod history;
mod ids;
pub mod layout;
mod lease;
pub mod limits;
pub mod locks;
mod maintenance;
mod manager;
mod meta;
mod migrate;
pub mod offline;
mod op;
mod ops;
mod perm;
mod readers;
mod scan;
pub mod schema;
mod serve;
mod service;
mod snapshots;
mod txn;
mod worker;

pub use data::coding::Pass as CodingPass;
pub use error::MetaError;
pub use history::SnapshotGuard;
pub use maintenance::damage::{Inspection, Inspector};
pub use maintenance::skip_numbers;
pub use meta::{Meta, RootOwner};
pub use op::ROOT;
pub use readers::BRIEF;
pub use serve::{MetaConfig, MetaSettings, Running, ServeError, cluster_chunks, serve, serve_on, serve_with};
pub use service::MetaService;
