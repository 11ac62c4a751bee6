//! A command's access to its cluster: the state directory, `cluster.toml`, credentials and gRPC connections.

// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod connect;
mod context;
pub mod etcd;
pub mod input;
pub mod limits;
pub mod login;
pub mod migrate;
pub mod process;
mod state;
mod token;
mod unix_auth;

pub use connect::{Authenticated, Operator, routing, sentence};
pub use context::{
    ClusterDescription, Context, Global, MACHINE_DATA, MACHINE_STATE, SOURCE_PREFIX, STATE_VARIABLE, Usage,
    caller, is_default, open_to_all,
};
pub use firefly_control::{list_jobs, visit_jobs};
pub use state::{Origin, StateDir, metrics_beside};
pub use token::{SCHEDULER_VARIABLE, TOKEN_VARIABLE};
