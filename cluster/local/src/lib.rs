//! A complete cluster on one machine, for `ff up`, `ff quickstart`, the end-to-end tests and the benchmarks.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod cluster;
mod home;
mod ports;
mod readiness;
mod shutdown;
mod simulated_node;
pub mod supervise;

pub use cluster::{
    DEFAULT_PORT_BASE, LocalCluster, META_NODES_APART, STOP_GRACE, Shape, either, write_private,
};
pub use ports::Ports;
pub use readiness::{await_agents, leader_process};
pub use shutdown::{Closed, close_jobs, close_scheduler, end_closed_scheduler};
pub use simulated_node::SimulatedNode;
