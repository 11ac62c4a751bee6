//! The client side of job steps and sessions, and the protocol that it speaks with a job's ranks.
//!
//! The agent runs the other side: the hub in rank 0, a host in every rank, and the sessions.

mod batch_job;
mod client;
mod context;
pub mod environment;
pub mod handshake;
mod local;
pub mod pmix;
pub mod records;
mod relay;
mod request;
pub mod session_client;
pub mod wire;

pub use batch_job::BatchJob;
pub use client::{NAME_VARIABLES, Step, cancellation_notice, output_name};
pub use context::{JobContext, MIN_GRACE, Settings};
pub use local::run_with_files;
pub use request::{StepGpus, Want};
pub use wire::StepInfo;
