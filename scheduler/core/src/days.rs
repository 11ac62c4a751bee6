//! A job's usage by day.

use crate::amount::Usage;
use crate::time::DAY_MS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What was held on each day. Days are counted from 1970, in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Days(pub(crate) BTreeMap<u32, Usage>);

impl Days {
    /// Charges for something that was held from one time to another, in milliseconds since 1970;
    /// `used` says what so many milliseconds of it are.
    pub(crate) fn charge(&mut self, mut from: u64, until: u64, used: impl Fn(u64) -> Usage) {
        while from < until {
            let day = from / DAY_MS;
            let end = until.min((day + 1) * DAY_MS);
            self.0.entry(u32::try_from(day).unwrap_or(u32::MAX)).or_default().add(&used(end - from));
            from = end;
        }
    }

    /// By day.
    pub fn iter(&self) -> impl Iterator<Item = (u32, Usage)> {
        self.0.iter().map(|(day, used)| (*day, *used))
    }

    /// All days together.
    pub fn total(&self) -> Usage {
        self.0.values().fold(Usage::default(), |mut sum, used| {
            sum.add(used);
            sum
        })
    }
}
