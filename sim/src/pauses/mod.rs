//! The pause workload and its checker: what becomes of a node's deferred changes when it stops responding.
//!
//! In each round, one node changes a small tree and is then suspended. Another node uses the tree meanwhile. The rules
//! for deferred changes say that every result must fit one history: a prefix of the first node's changes, and then all
//! later calls. So the checker keeps one tree for each prefix, and drops those that a result contradicts.
//!
//! The same code runs in the mount simulator and on real mounts.

mod model;
mod round;

pub use model::{Call, File, Node, Reply, Stat};
pub use round::{Cluster, Summary, round};
