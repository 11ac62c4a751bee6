//! The scheduler's client library: job specifications, submission, log streaming and job status.

// For the one large `json!` object that describes a job.
#![recursion_limit = "256"]
// The standard macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate firefly_console;

mod attach;
mod binding;
mod change;
mod credentials;
mod environment;
mod follow;
mod given;
pub mod goodput;
mod input;
pub mod nodes;
mod pins;
mod relay;
mod signal;
mod spec;
mod status;
mod submit;
mod values;
pub mod web_ui;

pub use change::{next_change, wait_until};
pub use environment::{inherit_environment, is_own};
pub use firefly_types::clock::unix_ms as now_ms;
pub use follow::{ClosedOutput, Printer, follow};
pub use given::Given;
pub use input::{has_input_to_forward, has_own_input, terminal};
pub use nodes::Nodes;
pub use pins::{repeated_pin, requested_pin};
pub use relay::{ALLOCATION, RemoteJob, enter};
pub use scheduler_files::{NEW_SNAPSHOT, image_name};
pub use scheduler_job::{OutputMode, Raw};
pub use signal::{preempt_signal, signal_number};
pub use spec::{FaultArgs, SpecArgs, plain, priority, priority_name};
pub use status::{incident_json, is_final, label, ran, state_name, state_word, to_json, why};
pub use submit::{
    FollowOptions, attached, check, exit_code, follow_to_end, resubmit, submit, submit_and_follow,
};
pub use values::{Array, Gpus, Predecessor};
