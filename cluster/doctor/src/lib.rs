//! Health checks of machines and of the cluster.
//!
//! * [`status`] gathers and judges what the servers report.
//! * [`check_machine`] checks one machine.
//! * Every `ff serve` runs [`serve`]. A [`Survey`] has these services check their machines and test each other, and
//!   [`diagnose`] finds the faulty machines in the results. None of this needs the control plane.
//! * [`bench`] measures hardware and file systems, and judges the results.

pub mod bench;
mod diagnosis;
mod echo;
mod effects;
mod finding;
mod host;
mod machine;
mod plaintext;
mod probe;
mod protocol;
mod redact;
mod service;
#[cfg(test)]
mod service_tests;
mod session;
pub mod status;
pub mod stop;
mod survey;
mod upstream;
mod words;

pub use diagnosis::diagnose;
pub use effects::status_findings;
pub use finding::{Finding, Severity};
pub use host::Host;
pub use machine::{Plan, check_machine, node_findings};
pub use plaintext::plaintext_links;
pub use protocol::{MAX_RUN_TIME, PORT, Path, Port, PortKind, Report};
pub use redact::Redactor;
pub use service::serve;
pub use session::Silence;
pub use survey::{Clock, Machine, Survey};
pub use upstream::check_upstream;
