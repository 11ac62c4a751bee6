//! Health checks of machines and of the cluster.
//!
//! * [`status`] gathers and judges what the servers report.
//! * [`check_machine`] checks one machine.
//! * Every `ff serve` runs [`serve`]. A [`Survey`] has these services check their machines and test each other, and
//!   [`diagnose`] finds the faulty machines in the results. None of this needs the control plane.

mod diagnosis;
mod echo;
mod finding;
mod host;
mod machine;
mod probe;
mod protocol;
mod redact;
mod service;
#[cfg(test)]
mod service_tests;
pub mod status;
mod survey;
mod upstream;
mod words;

pub use diagnosis::diagnose;
pub use finding::{Finding, Severity};
pub use host::Host;
pub use machine::{Plan, check_machine, node_findings};
pub use protocol::{PORT, Path, Port, PortKind, Report};
pub use redact::Redactor;
pub use service::{MAX_RUN_TIME, serve};
pub use survey::{Clock, Machine, Silence, Survey};
pub use upstream::check_upstream;
