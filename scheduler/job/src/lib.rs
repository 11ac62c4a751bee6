//! The contract between the programs that submit jobs and the node agent that runs them.
//!
//! It covers a job's variables, task layout, batch script and output files, the image store, and the client side of
//! job steps and sessions. Both sides may run different releases, so everything that is sent or stored stays compatible.

mod bind_mount;
mod lines;
mod masking;
mod mounts;
pub mod nccl;
pub mod network_defaults;
mod output_mode;
mod output_names;
pub mod program;
mod script;
pub mod shared_dir;
pub mod snapshot;
pub mod steps;
pub mod store;
pub mod tasks;
mod terminal;
mod tree;
pub mod variables;

pub use bind_mount::Mount;
pub use lines::LineBuffer;
pub use masking::Masker;
pub use mounts::{locate_on_mount, mount_points, trusted_mounts};
pub use output_mode::{DETACHED_NOTICE, INPUT_CUT_NOTICE, OutputMode, default_output_name, is_gap_notice};
pub use output_names::{OutputNames, OutputSource};
pub use script::BatchCommand;
pub use tasks::TaskLayout;
pub use terminal::{Raw, read_input, terminal_size};
pub use tree::{remove_tree, remove_tree_until};
