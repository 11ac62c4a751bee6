//! The node agent and the per-rank shim.
//!
//! ```text
//! scheduler <== one gRPC stream ==> agent --- files and two fifos ---> shim --> rank
//!               (orders, reports, logs)        (state_dir/ranks/…)    (one each)
//! ```
//!
//! The agent ([`serve`]) carries orders down and reports and log lines up; it can die at any time.
//! Everything a rank needs lives in its shim ([`shim_main`]), a small process in a session of its
//! own: the barrier, the user's command, its output, its end.
//!
//! Invariants:
//!
//! * a scheduler outage or the death of the agent ends no rank; a new agent adopts what runs;
//! * one shim per rank: it holds an exclusive file lock for its life, and who holds the lock is
//!   alive — no process ids are trusted for that;
//! * a rank is ended by its shim when nobody has relayed a sign of life of the scheduler for the
//!   orphan lease, so that a cut-off node cannot run an attempt for ever;
//! * a rank's end is on disk before it is reported, and is kept until the scheduler has it;
//! * an order of an attempt that is over, or older than one seen here, is refused;
//! * user code and scheduler talk through `control/` in the rank's folder: a flag file down, a fifo
//!   that only the rank's user can open up; neither needs the agent to be alive at that moment;
//! * no descendant of a rank outlives its shim in ordinary ends (the shim is their reaper);
//! * a batch script runs once, in rank 0; the other ranks run what its `srun` gives them ([`steps_main`]);
//! * a job's container is only a mount namespace (`container`), so all of the above holds inside it;
//! * the main loop never touches what a job controls: `worker` and `cleaner` do that for the agent, and child
//!   processes for the shim;
//! * heartbeats, the lease, a stop and a rank's exit status need no free disk space;
//! * a job keeps to its part of the node and to its GPUs, where the agent may use the kernel's cgroups.

mod agent;
mod cgroup;
mod check_result;
mod checks;
mod cleaner;
mod config;
mod container;
mod disk_image;
mod enforcer;
mod error;
mod features;
mod fencing;
mod files;
mod gpu;
mod heartbeat;
mod key;
mod lease;
mod logs;
mod memory_checkpoints;
mod mounts;
mod observe;
mod oom;
mod previous_release;
mod processes;
mod rank;
pub mod requirements;
mod secrets;
mod shared_memory;
mod shim;
pub mod shutdown;
mod signalling;
mod signals;
mod spool;
mod stall;
mod state_file;
mod status;
mod status_pages;
mod steps;
mod stream;
mod sys;
mod tmp;
mod trace;
mod tunnel;
mod user;
mod worker;

pub use agent::{Running, serve};
pub use config::{AgentConfig, CheckSettings, JobLimits, Place, Simulation};
pub use error::AgentError;
pub use gpu::validate_gpus;
pub use observe::fuzzing;
pub use shim::shim_main;
pub use steps::steps_main;
