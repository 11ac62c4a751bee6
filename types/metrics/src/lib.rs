//! The metrics of a process, for Prometheus and for the command line.
//!
//! * [`names`] is the table of all metrics, from which docs/metrics.md is generated. Series grow with nodes
//!   and disks, never with jobs, users or files.
//! * Hot paths update relaxed atomics ([`Timing`], [`Calls`]) and take no lock. Everything else is computed
//!   on each scrape by the collectors that components register ([`register_collector`]).
//! * [`Readiness`] is a role's state in `/readyz`.
//!
//! The HTTP listener is not part of this crate. Each process has one.

mod calls;
pub mod names;
mod registry;
mod text;
mod timing;

pub use calls::{Call, Calls};
pub use names::{Kind, Metric};
pub use registry::{
    PendingSamples, Readiness, Registration, collect, readiness, register_collector, register_readiness,
};
pub use text::{Format, encode};
pub use timing::{Histogram, Timing, WAITS};

/// The current value of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub metric: &'static Metric,
    /// Its label values, in the order of the metric's labels.
    pub labels: Vec<String>,
    /// Its value.
    pub value: Value,
}

/// The value of a sample.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// Of a gauge or counter.
    Number(f64),
    /// Of a histogram.
    Histogram(Histogram),
}

impl Metric {
    /// A sample with one value for each label.
    pub fn is(&'static self, labels: &[&str], value: f64) -> Sample {
        self.sample(labels, Value::Number(value))
    }

    /// A sample of an integer, such as a count or a size.
    pub fn counts(&'static self, labels: &[&str], value: u64) -> Sample {
        self.is(labels, value as f64)
    }

    /// A sample of a histogram.
    pub fn histogram(&'static self, labels: &[&str], histogram: Histogram) -> Sample {
        self.sample(labels, Value::Histogram(histogram))
    }

    fn sample(&'static self, labels: &[&str], value: Value) -> Sample {
        debug_assert_eq!(labels.len(), self.labels.len(), "{}", self.name);
        Sample { metric: self, labels: labels.iter().map(|&label| label.to_owned()).collect(), value }
    }
}
