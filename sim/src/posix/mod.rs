//! A linearizability checker for POSIX file system histories from any number of nodes.
//!
//! A [`History`] has every operation with its start time, end time and result. [`check`] searches for an
//! order that respects real time and explains every result. If there is none, it reports the first operation
//! that does not fit, and the change that it missed.
//!
//! The checker is independent of fs3. Histories come from the simulator and from programs on real mounts.

mod check;
mod content;
mod history;
mod listings;
mod locks;
mod model;
mod report;
mod steps;

pub use check::{Verdict, check};
pub use history::{Attributes, Call, Errno, Fd, History, OpenFlags, Operation, Reply, Time, Tree};
pub use listings::Lifetimes;
pub use locks::{Hold, overlapping_holds};
pub use report::Mismatch;
