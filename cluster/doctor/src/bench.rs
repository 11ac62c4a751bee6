//! Measurements of hardware and file systems.
//!
//! * [`directory`] has the tests of `ff fs bench DIR` and `ff fs mdtest`, and [`validation`] those of `ff node validate`.
//! * For `ff fs bench --cluster`, the diagnostics service of each machine measures its disks and links. A [`Worker`] on each
//!   compute node is an fs3 client. A [`Benchmark`] starts each phase on all of them together, and [`judge`] names the
//!   bottleneck.
//! * A [`Baseline`] finds the slow ones among disks, links, clients, nodes or pairs of ranks.

pub mod directory;
mod disk;
mod files;
mod hardware;
mod link;
mod measurements;
mod orders;
mod plan;
mod rdma;
mod run;
mod station;
mod statistics;
mod timing;
pub mod validation;
mod verdict;

pub use measurements::{Client, Disk, Flow, Hardware, Links, Machine, Measurements, PerWorkload, Workload};
pub use orders::MAX_PHASE_TIME;
pub use run::Benchmark;
pub use station::Worker;
pub(crate) use station::{Benchmarks, Role};
pub use statistics::Baseline;
pub use timing::Sample;
pub use verdict::{Bottleneck, Comparison, Limit, LinkRates, Resource, Verdict, judge};
