//! `ff cluster`: the part of creating, joining and leaving a cluster that runs on the machine. The manager's registry
//! (`firefly_registry`) does the rest.
//!
//! Every command checks before it writes, and can be killed and repeated. Files are replaced atomically, each step first
//! looks whether it is done, and the `journal` holds the little that cannot be looked up.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod client;
mod configuration;
mod create;
mod disks;
mod enable;
mod files;
mod invite;
mod join;
mod journal;
mod leave;
#[cfg(test)]
mod migration_tests;
mod mount;
mod options;
mod report;
mod service;
mod setup;

pub use client::list;
pub use create::{CreateArgs, create};
pub use enable::{EnableArgs, enable};
pub use invite::{invite, revoke};
pub use join::{JoinArgs, join};
pub use leave::{LeaveArgs, RemoveArgs, leave, remove};
pub use mount::set_mount_points;
pub use report::Report;
pub use service::start_advice;
pub use setup::complete_members;
