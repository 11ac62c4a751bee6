//! What the cluster agrees on: [`Kv`], a transactional key-value store whose every commit is an
//! entry of a raft log. The log has one member or several ([`Store::open_member`]); what follows holds for both.
//!
//! ```text
//! Txn (snapshot, read set, writes) ──commit──▶ queue ──▶ store thread: batch ─▶ raft ─▶ other members
//!     log lane:    one frame + one fdatasync
//!     apply lane:  conflict check ─▶ memory ─▶ replies
//!     tree lane:   every 1,024 writes: from memory into redb, not synced
//!                  every 4 MiB of log: redb synced (checkpoint), then older log segments removed
//! ```
//!
//! [`group`] decides, [`ledger`] keeps; [`driver`] is the thread that moves things between them, the callers and the
//! other members. [`pipeline`] orders the work of the three lanes, which run at the same time.
//!
//! Invariants:
//!
//! * A commit is acknowledged only after its entry is durable and applied; a snapshot taken after
//!   that sees it.
//! * Transactions are serializable, in the order of the log: one commits only if nothing that it
//!   read was written after its snapshot. The verdict is a function of the log alone, so every
//!   replica and every replay comes to the same one.
//! * After a crash the store holds every acknowledged commit, and of the others each entirely or
//!   not at all.
//! * After a failed write or fdatasync nothing is retried: the store stops, and opening it again
//!   finds out what is on the disk.
//! * Damage to acknowledged log data is an error at opening, never silence — except a damaged very
//!   last frame, which looks the same as a torn one.
//! * Only the member that leads answers, and only while no other can lead: its lease rests on heartbeats that a majority
//!   has answered. A member that lags further than the log in memory gets a picture of the data.
//! * Who belongs to the group is durable before it counts: a member that forgot the others could lead without them.

mod backup;
mod data;
mod disk_work;
mod driver;
mod error;
pub mod founding;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod group;
#[cfg(test)]
mod group_sim;
mod health;
mod kv;
mod ledger;
mod log;
pub mod lossy;
mod machine;
#[cfg(test)]
mod machine_sim;
mod mem;
mod members;
mod peers;
mod pipeline;
mod record;
mod retention;
mod room;
mod snapshot;
mod store;
mod txn;
mod view;
mod volatile;
mod window;
mod wire;
mod workers;
mod writes;

pub use backup::{Backup, BackupPlace, BackupStatus, ObjectStore};
pub use error::StoreError;
pub use health::{DiskState, Link, MemberStatus, Probe, Report};
pub use kv::{Kv, attempt, offload, transact};
pub use log::disk::{Disk, DiskFile, RealDisk};
pub use mem::MemKv;
pub use peers::{Membership, Peers};
pub use store::{Store, StoreOptions, StoreStats};
pub use txn::{Pairs, Txn};
pub use wire::sender_address;

/// Longest key, bytes: names are at most 255, so this leaves room for prefixes.
pub const MAX_KEY_BYTES: usize = 4096;
/// Longest value, bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;
/// Most bytes of one transaction in the log: reads and writes together.
pub const MAX_TXN_BYTES: usize = 8 << 20;
/// Most keys read, ranges read and keys written by one transaction.
pub const MAX_TXN_OPS: usize = 65_536;
