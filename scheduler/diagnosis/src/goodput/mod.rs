//! Goodput accounting: the split of a job's allocated time into productive steps and losses.
//!
//! A [`Ledger`] records only the known parts. Unknown time is the rest of what accounting charges, so
//! the parts always add up, and a job that was never observed needs no record.

mod costs;
mod data_waits;
mod history;
mod ledger;
mod meter;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod timeline;

pub use ledger::{AttemptTotals, Entries, Entry, Ledger, Share, Totals};
pub use meter::{AttemptEnd, Resumption};

use serde::{Deserialize, Serialize};

/// A use of allocated time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    Productive,
    Startup,
    Repeated,
    Checkpoint,
    Data,
    Hang,
    Straggler,
    Unknown,
}

impl Part {
    /// In the order of a [`Split`].
    pub const ALL: [Self; 8] = [
        Self::Productive,
        Self::Startup,
        Self::Repeated,
        Self::Checkpoint,
        Self::Data,
        Self::Hang,
        Self::Straggler,
        Self::Unknown,
    ];

    /// The name in metrics and in `Loss.cause`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Productive => "productive",
            Self::Startup => "startup",
            Self::Repeated => "repeated",
            Self::Checkpoint => "checkpoint",
            Self::Data => "data",
            Self::Hang => "hang",
            Self::Straggler => "straggler",
            Self::Unknown => "unknown",
        }
    }

    pub fn is_loss(self) -> bool {
        !matches!(self, Self::Productive | Self::Unknown)
    }
}

/// Milliseconds for each [`Part`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split([u64; 8]);

impl Split {
    pub fn get(&self, part: Part) -> u64 {
        self.0[part as usize]
    }

    pub fn add(&mut self, part: Part, ms: u64) {
        self.0[part as usize] = self.get(part).saturating_add(ms);
    }

    fn subtract(&mut self, part: Part, ms: u64) {
        self.0[part as usize] = self.get(part).saturating_sub(ms);
    }

    pub fn merge(&mut self, other: &Self) {
        Part::ALL.into_iter().for_each(|part| self.add(part, other.get(part)));
    }

    pub fn total(&self) -> u64 {
        self.0.into_iter().fold(0, u64::saturating_add)
    }

    /// Makes the parts add up to `charged_ms`: the rest is unknown. They shrink if they exceed it, which
    /// happens when the scheduler's clock is set back.
    #[must_use]
    pub fn completed(mut self, charged_ms: u64) -> Self {
        let known = self.total();
        if known > charged_ms {
            self.0 = self.0.map(|ms| scale(ms, charged_ms, known));
        }
        self.add(Part::Unknown, charged_ms.saturating_sub(self.total()));
        self
    }
}

/// `value * numerator / denominator`, rounded down. 0 if the denominator is 0.
fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(numerator)).checked_div(denominator.into());
    u64::try_from(scaled.unwrap_or(0)).unwrap_or(u64::MAX)
}
