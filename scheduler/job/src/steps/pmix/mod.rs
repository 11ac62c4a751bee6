//! `srun --mpi=pmix`: the wire-up of MPI programs.
//!
//! ```text
//! srun <-- step connection --> host -> PMIx server <-- PMIx --> the step's tasks on that node
//! ```
//!
//! Before the tasks, `srun` starts one server on each node of the step, like a task with the command [`SERVER`]. It
//! exchanges [`protocol`] messages with the servers through their standard input and output.

mod coordinator;
pub mod protocol;
mod servers;

pub(super) use coordinator::Failure;
pub(super) use servers::Servers;

/// The command that runs a PMIx server. No program is named like this.
pub const SERVER: &str = "@pmix";
