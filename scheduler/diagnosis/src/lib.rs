//! Diagnosis of running jobs from their agents' reports. It has no clock and no I/O.
//!
//! A driver keeps one [`Diagnosis`] for each job. It passes on the reports, calls [`Diagnosis::tick`], and performs
//! the returned [`Output`]s. `docs/job-faults.md` describes the rules.

mod bugs;
mod crash;
pub mod goodput;
mod hang;
mod idle_gpus;
mod job;
mod output;
mod ranks;
mod record;
#[cfg(test)]
mod sim;
mod slow_nodes;
mod stalls;
mod steps;
mod straggler;
mod text;
mod time;

pub use job::{Diagnosis, Outcome};
pub use output::{Output, Settings};
pub use record::Record;
pub use slow_nodes::SlowNodes;
pub use time::Now;
