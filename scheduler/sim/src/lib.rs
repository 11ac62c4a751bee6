//! A cluster in a computer: a discrete-event simulation around the same [`scheduler_core::Core`]
//! that the daemon drives.
//!
//! ```text
//! workload (generator or trace) -----+
//! cluster (nodes in a tree) ---------+--> world --- events ---> Core
//! faults (drawn beforehand) ---------+      ^ ---- decisions ----+
//!                                           +--> books --> report --> table, JSON, HTML
//! ```
//!
//! * **The same world for every policy**: jobs, faults and launch times are drawn before, or belong
//!   to the job, so policies differ in nothing but their decisions.
//! * **Own books**: GPU-time is counted twice, by node and by attempt, and both sums must agree.
//!   Nothing is taken from the core's accounts.
//! * **Determinism**: the same arguments give the same report, byte for byte, but for its `speed`.

mod books;
mod cluster;
mod faults;
mod figure;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod generate;
mod habit;
mod html;
mod log;
mod policies;
mod random;
mod report;
mod run;
mod sacct;
mod table;
mod task;
mod trace;
mod world;

pub use books::{Point, Use};
pub use cluster::{Cluster, Machine};
pub use faults::{FaultRate, Incident, Kind, incidents};
pub use figure::{Figure, duration, figures};
pub use generate::{Load, Mix, generate};
pub use habit::Habit;
pub use html::{POLICY_HEAD, SIZE_HEAD, page, partial, policy_row, setting, size_rows};
pub use log::{LogError, Replayed, describe, describe_event, replay_log};
pub use policies::Named;
pub use report::{Jobs, PolicyReport, Report, SizeReport, Speed, Spread};
pub use run::{Broken, Plan, Watch, compare, simulate};
pub use sacct::read_sacct_jobs;
pub use task::{End, Size, Task};
pub use trace::{
    TraceError, read_jobs, read_nodes, read_openb_jobs, read_openb_nodes, unused_in_jobs, unused_in_nodes,
    write_jobs,
};
