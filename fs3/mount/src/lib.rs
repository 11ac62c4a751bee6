//! Management of fs3 mounts: the serving process, handover, unmounting, `mount.fs3` and `/etc/fstab`.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod fencing;
mod fstab;
mod mount;
pub mod mount_helper;
mod owner;
pub mod remount;
mod serve;
pub mod users;
mod watchdog;

pub use firefly_mountinfo::MountEntry;
pub use fstab::{fstab_entries, mounts_at_boot};
pub use mount::{
    How, MountProcess, MountStats, Operation, Unmounted, Waiting, commit, is_mounted, mount_process, mounts,
    place, stats, unmount, unmount_all, unmount_cluster,
};
pub use serve::{serve_mount, start_mount, state_and_program};
pub use watchdog::run_watchdog;
