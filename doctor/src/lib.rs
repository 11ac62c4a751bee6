//! Health checks of machines and of the cluster.

mod finding;
mod machine;

pub use finding::{Finding, Severity};
pub use machine::{Plan, check_machine};
