//! The state of the cluster as its servers report it, for `ff status`, `ff doctor` and the web UI.
//!
//! [`gather`] collects [`Facts`], and [`judge`] draws the conclusions without any I/O.

pub mod backups;
pub mod damage;
mod facts;
mod gather;
mod judge;
pub mod network;
mod next_failure;
#[cfg(test)]
mod tests;

pub use facts::{Facts, Group, ManagerFacts, Membership, Part, Reach};
pub use gather::{gather, recovery};
pub use judge::{Problem, Verdict, judge};
