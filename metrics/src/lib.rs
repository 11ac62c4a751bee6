//! What a process counts and measures, for Prometheus and for people.
//!
//! * [`names`] is the one table of all metrics, of which docs/metrics.md is made. Series grow with nodes and disks, never
//!   with jobs, users or files.
//! * Hot paths add to relaxed atomics ([`Timing`], [`Calls`]) and take no lock. Everything else is looked up when somebody
//!   asks: each part of a process says how ([`offer`]).
//! * [`Standing`] is what `/readyz` tells of a role.
//!
//! The listener is `cli`'s, one for each process.

mod calls;
pub mod names;
mod parts;
mod text;
mod timing;

pub use calls::{Call, Calls};
pub use names::{Kind, Metric};
pub use parts::{Offer, Standing, Told, look, offer, standings, stands};
pub use text::{Format, encode};
pub use timing::{Spread, Timing, WAITS};

/// What a metric says now.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub metric: &'static Metric,
    /// Values of its labels, in their order.
    pub labels: Vec<String>,
    /// How much.
    pub value: Value,
}

/// How much.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// Of a gauge or counter.
    Number(f64),
    /// Of a histogram.
    Spread(Spread),
}

impl Metric {
    /// A value, with one for each label.
    pub fn is(&'static self, labels: &[&str], value: f64) -> Sample {
        self.sample(labels, Value::Number(value))
    }

    /// The same with what was counted, or bytes.
    pub fn counts(&'static self, labels: &[&str], value: u64) -> Sample {
        self.is(labels, value as f64)
    }

    /// What was measured.
    pub fn spreads(&'static self, labels: &[&str], spread: Spread) -> Sample {
        self.sample(labels, Value::Spread(spread))
    }

    fn sample(&'static self, labels: &[&str], value: Value) -> Sample {
        debug_assert_eq!(labels.len(), self.labels.len(), "{}", self.name);
        Sample { metric: self, labels: labels.iter().map(|&label| label.to_owned()).collect(), value }
    }
}
