//! The benchmark of a whole cluster, for `ff fs bench --cluster`.
//!
//! The diagnostics service of each machine measures its disks and links. A [`Worker`] on each compute node is an fs3
//! client. A [`Benchmark`] starts each phase on all of them together, and [`judge`] names the bottleneck.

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
mod verdict;

pub use measurements::{Client, Disk, Flow, Hardware, Links, Machine, Measurements, PerWorkload, Workload};
pub use orders::MAX_PHASE_TIME;
pub use run::Benchmark;
pub use station::Worker;
pub(crate) use station::{Benchmarks, Role};
pub use verdict::{Bottleneck, Comparison, Limit, LinkRates, Resource, Verdict, judge};
