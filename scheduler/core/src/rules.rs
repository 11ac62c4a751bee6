//! The rules from which a policy is composed. `order`, `preempt` and `preset` implement them.

use serde::{Deserialize, Serialize};

/// Most rules of one order.
pub(crate) const MOST_PIECES: usize = 8;

/// One rule of the queue order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OrderBy {
    /// Jobs that have waited beyond the bound, the longest first.
    Overdue,
    /// Higher priority.
    Priority,
    /// First, jobs that cannot be suspended and have waited for longer than they would if all went by age; who has
    /// been due for longest goes first. Then jobs in their first time slices. Then those that are late, the latest
    /// first: their waits add up to much of what hardly any job of their size would wait by age.
    Due,
    /// Jobs that a fault of a node has ended.
    Recovering,
    /// Fewer time slices used up so far. A job has used up the first after `time_slice_ms` of
    /// running, less if it is large and more if it is small, and each further one after four times as much
    /// as the one before: most jobs are small or short, and need not wait for the few that have most of
    /// the work.
    TimeSlice,
    /// The team, and in it the user, that has used least of its share lately. Usage counts in classes that
    /// double; within one the oldest job goes first.
    FairShare,
    /// The user's own order.
    UserRank,
    /// Earlier submission.
    Age,
    /// Fewer nodes, then fewer ranks.
    Smallest,
    /// Less service (node-time) so far, in classes that double: least attained service.
    Attained,
    /// Less expected time left, as the submission claims (an oracle in simulations).
    Shortest,
}

/// One rule of preemption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Displace {
    /// Whoever runs opportunistically, at once.
    Opportunistic,
    /// Whoever has a lower priority.
    LowerPriority,
    /// An overdue job displaces whoever was not overdue itself.
    Overdue,
    /// A job that is due displaces equals that are not late. One that is late displaces those beyond their first
    /// time slices that are less so ([`OrderBy::Due`](crate::OrderBy)).
    Due,
    /// An equal that has used up more time slices ([`OrderBy::TimeSlice`](crate::OrderBy)), unless that one goes
    /// first by [`OrderBy::Due`](crate::OrderBy).
    TimeSlice,
}

/// A named set of values for `order`, `backfill`, `preemption` and `borrow`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    /// The default rules: time slices, fair share and preemption, for short mean waits.
    Default,
    /// EASY backfill by priority and age, without preemption, like Slurm's `sched/backfill` with
    /// `priority/basic`.
    Easy,
    /// EASY backfill by priority, fair share and age, without preemption.
    EasyFairShare,
    /// Strict order by priority and age, without backfill or preemption.
    Fifo,
}
