//! Backups of a directory of fs3, in a [restic](https://restic.net) repository.
//!
//! `rustic_core` writes and reads the repository's packs, indexes and snapshots. This crate connects it to fs3's snapshots
//! and to a backup location, and adds restic's locks, which the library lacks. A restic snapshot is called a *backup* here,
//! and *snapshot* always means one of fs3.
//!
//! Invariants:
//!
//! * The library's archiver skips files that fail. It therefore never publishes a backup: [`run`] does, after it has
//!   accounted for every entry.
//! * A backup with a failure is *incomplete*. It is never a default choice or the base of a diff, and retention ignores it.
//! * Nothing is written to or removed from the repository after the operation's lock may have expired.
//!
//! Layers, lower ones first:
//!
//! 1. `throttle`, `node`, `content`: rates, the conversion of attributes, and reads from fs3.
//! 2. `backend`, `repository`, `lock`, `catalog`, `browse`: the repository.
//! 3. `archive`, `walk`, `assemble`, `parts`, `limits`, `salvage`: the steps of a run and of a repair.
//! 4. `run`, `restore`, `check`, `maintenance`: the operations.

mod archive;
mod assemble;
mod backend;
mod browse;
mod catalog;
mod check;
mod content;
mod limits;
mod lock;
mod maintenance;
mod node;
mod parts;
mod repository;
mod restore;
mod run;
mod salvage;
mod throttle;
mod walk;

pub use browse::{Browser, Entry};
pub use catalog::{Backup, Failure, Listing};
pub use check::{CheckOptions, CheckReport};
pub use content::Client;
pub use lock::Locked;
pub use maintenance::{ForgetOptions, ForgetReport, RepairReport};
pub use parts::Part;
pub use repository::{Destination, Repository, wait_for_operations};
pub use restore::{RestoreOptions, RestoreReport};
pub use run::{Method, Plan, RunOptions, RunReport, Transfer};
