//! Scheduled file backups, and the recovery from them. `docs/backup-and-restore.md` is the guide.
//!
//! A recovery from total loss creates a *successor*: a new cluster with the lost one's secret. [`Source`] seeds its stores
//! before its first start, and [`finish`] restores its files.
//!
//! Invariants:
//!
//! * The successor has its own cluster ID. So it uses none of the lost cluster's disks, and changes none of its backups.
//! * An inode number of the lost cluster names the same directory in the successor, or nothing.
//! * Until all files are restored, the successor holds the lost cluster's jobs and takes no file backup. A rehearsal
//!   stays in that state.
//! * One runner works at a time, under a lock on the root directory.

mod branches;
mod choice;
mod cluster;
mod coding;
mod control_plane;
mod finish;
mod jobs;
mod losses;
mod manifest;
mod parts;
mod pasted;
mod recovery_file;
mod repair;
mod runner;
mod schedule;
mod sealing;
mod setup;
mod source;

pub use cluster::{Cluster, backup_client};
pub use finish::{FinishOptions, Outcome, finish};
pub use jobs::JobReport;
pub use losses::{Losses, Paths};
pub use manifest::describe_cluster;
pub use parts::run_part;
pub use recovery_file::{open_repository, read_destination, read_secret};
pub use repair::{RepairOptions, Repaired, Verdict, repair};
pub use runner::{Selection, run};
pub use schedule::{Keep, Settings};
pub use setup::{ScheduleArgs, check_outside, set_schedule};
pub use source::{RecoverArgs, Source};
