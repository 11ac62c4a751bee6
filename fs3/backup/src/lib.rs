//! Backups of a directory of fs3, in a [restic](https://restic.net) repository.
//!
//! `rustic_core` reads, checks and prunes the repository. This crate writes the backups, connects the library to a backup
//! location, and adds restic's locks, which the library lacks. A restic snapshot is called a *backup* here, and *snapshot*
//! always means one of fs3.
//!
//! Invariants:
//!
//! * A backup with a failure is *incomplete*. It is never the base of a diff, and never displaces a complete one.
//! * Dates never decide which backup of a cluster is the newest.
//! * Nothing is written to or removed from the repository after the operation's lock may have expired.
//!
//! Layers, lower ones first:
//!
//! 1. `throttle`, `parallel`, `text`, `node`, `content`: utilities, the conversion of attributes, and reads from fs3.
//! 2. `backend`, `repository`, `lock`, `blobs`, `packer`: the repository.
//! 3. `limits`, `record`, `catalog`, `selection`, `browse`: its backups.
//! 4. `upload`, `walk`, `parts`, `salvage`: the steps of a run and of a repair.
//! 5. `run`, `restore`, `check`, `forget`, `maintenance`: the operations.

mod backend;
mod blobs;
mod browse;
mod catalog;
mod check;
mod content;
mod forget;
mod limits;
mod lock;
mod maintenance;
mod migrate;
mod node;
mod packer;
mod parallel;
mod parts;
mod record;
mod repository;
mod restore;
mod run;
mod salvage;
mod selection;
mod text;
mod throttle;
mod upload;
mod walk;

pub use browse::{Browser, Entry};
pub use catalog::{Backup, Listing};
pub use check::{CheckOptions, CheckReport};
pub use content::Client;
pub use forget::ForgetReport;
pub use lock::Locked;
pub use maintenance::RepairReport;
pub use parts::Part;
pub use record::Failure;
pub use repository::{Destination, Repository, wait_for_operations};
pub use restore::{Older, Recovered, RestoreOptions, RestoreReport, Size, Uncoded};
pub use run::{Method, Plan, RunOptions, RunReport, Transfer};
pub use selection::{ForgetOptions, Scope};
pub use text::{read_password, read_text};
