//! `ff`, the one binary a person types: commands are thin over the rooms below.
//!
//! Exit codes: 0 done, 1 the operation failed, 2 wrong usage. Tables for people, `--json` for
//! programs; errors say what to do next. The library half exists for the end-to-end tests and the
//! benches, which start clusters the way `ff up` does ([`local::LocalCluster`]).

#[macro_use]
pub mod out;

mod claim;
pub mod cmd;
pub mod connect;
pub mod context;
pub mod csi;
pub mod date;
pub mod digits;
pub mod endpoint;
mod fstab;
mod hai;
pub mod home;
pub mod local;
#[cfg(test)]
mod monitoring;
pub mod mount;
pub mod mount_helper;
pub mod native_train;
pub mod person;
pub mod ports;
pub mod probe;
#[cfg(test)]
mod reference;
mod remount;
pub mod serve;
mod site;
pub mod slurm;
pub mod supervise;
mod table;
pub mod users;
mod watch;
