//! The order of waiting jobs: small rules, each of which gives a job a number. Lower goes first.

use crate::baseline::{MANY_NODES, size};
use crate::job::Job;
use crate::policy::Policy;
use crate::rules::{MOST_PIECES, OrderBy};
use firefly_types::Nanos;
use std::cmp::Reverse;

/// Time slices that are told apart: beyond the last all jobs have had equally much.
const MOST_SLICES: u32 = 5;

/// After how much running a job of so many nodes has used up each time slice, in milliseconds. The first is
/// `first` node-milliseconds.
pub(crate) fn slice_ends(first: u64, nodes: u32) -> impl Iterator<Item = u64> {
    let nodes = u64::from(nodes.max(1));
    (0..MOST_SLICES).map(move |n| first.max(1).saturating_mul(4_u64.pow(n)).div_ceil(nodes))
}

/// How many of them it has used up. Asked of all that run, so without a division for each.
pub(crate) fn slices(first: u64, nodes: u32, ran_ms: u64) -> u32 {
    let had = ran_ms.saturating_mul(nodes.max(1).into());
    (0..MOST_SLICES).map(|n| u32::from(had >= first.max(1).saturating_mul(4_u64.pow(n)))).sum()
}

/// Where a job stands among its equals by [`OrderBy::Due`]; the least goes first.
///
/// Serving whoever has had least keeps mean waits short, and leaves all of a backlog to a few long jobs. Serving
/// whoever has waited longest keeps the longest wait short, and lets short jobs wait. So the first rule holds while a
/// job is young, and the second once it is not and has waited for long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// It is in its first time slices.
    Young,
    /// It is beyond them, and late by so many steps.
    Late(Reverse<u32>),
    /// It is beyond them, and has not waited for long.
    Patient,
}

impl Urgency {
    /// Of a job of this size that has used up so many time slices. `steps_late` is not asked of a young one.
    pub(crate) fn of(size: usize, used: u32, steps_late: impl FnOnce() -> u32) -> Self {
        // Large gangs have most of the work: with a fourth slice for them, too, little would be left for late jobs.
        let young_for = if size < MANY_NODES { 4 } else { 3 };
        if used < young_for {
            return Urgency::Young;
        }
        match steps_late() {
            0 => Urgency::Patient,
            steps => Urgency::Late(Reverse(steps)),
        }
    }

    /// As a number of the order: above every point in time, by which those go first that cannot be suspended.
    fn number(self) -> i64 {
        match self {
            Urgency::Young => i64::MAX - 1 - i64::from(u32::MAX),
            Urgency::Late(Reverse(steps)) => i64::MAX - i64::from(steps),
            Urgency::Patient => i64::MAX,
        }
    }
}

/// A job's numbers by the rules of an order.
pub(crate) type Key = [i64; MOST_PIECES];

impl OrderBy {
    /// The job's number; `None` for the rule that belongs to users, not jobs.
    pub(crate) fn of(self, job: &Job, slice: u64) -> Option<i64> {
        let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let used = || slices(slice, job.nodes(), job.had_ms());
        Some(match self {
            OrderBy::FairShare => return None,
            OrderBy::Overdue => job.overdue_since.map_or(i64::MAX, |Nanos(n)| signed(n)),
            OrderBy::Due => match job.due_since {
                Some(Nanos(n)) => signed(n),
                None => Urgency::of(size(&job.spec), used(), || job.steps_late).number(),
            },
            OrderBy::Priority => -i64::from(job.priority),
            OrderBy::Recovering => i64::from(!job.recovering),
            OrderBy::TimeSlice => i64::from(used()),
            OrderBy::UserRank => i64::from(job.spec.user_rank),
            OrderBy::Age => signed(job.seniority().0),
            OrderBy::Smallest => (i64::from(job.spec.nodes) << 16) + i64::from(job.spec.ranks_per_node),
            OrderBy::Attained => {
                i64::from(u64::BITS - (job.had_ms().saturating_mul(job.nodes().into()) >> 20).leading_zeros())
            }
            OrderBy::Shortest => signed(job.spec.hint_ms.saturating_sub(job.ran_ms)),
        })
    }
}

/// The numbers before and after the users' rule. Without that rule everything comes before it. `slice`: the
/// job's first time slice, in node-milliseconds.
pub(crate) fn keys(policy: &Policy, slice: u64, job: &Job) -> (Key, Key) {
    let order = &policy.order;
    let (mut head, mut tail) = ([0; MOST_PIECES], [0; MOST_PIECES]);
    let fair = order.iter().position(|piece| *piece == OrderBy::FairShare);
    for (i, piece) in order.iter().take(MOST_PIECES).enumerate() {
        let Some(number) = piece.of(job, slice) else { continue };
        match fair {
            Some(f) if i < f => head[i] = number,
            _ => tail[i] = number,
        }
    }
    (head, tail)
}

/// Whether users take turns by fair share at all.
pub(crate) fn by_user(order: &[OrderBy]) -> bool {
    order.contains(&OrderBy::FairShare)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn young_jobs_go_first_and_then_the_latest() {
        let line = [(0, 3, 9), (MANY_NODES, 3, 9), (0, 5, 2), (0, 4, 1), (0, 4, 0)];
        let line = line.map(|(size, used, steps)| Urgency::of(size, used, || steps));
        assert!(line.is_sorted_by(|a, b| a < b && a.number() < b.number()), "{line:?}");
        assert_eq!(Urgency::of(MANY_NODES, 2, || 9), Urgency::Young);
    }

    proptest! {
        #[test]
        fn slices_are_used_up_at_their_ends(first in 0..10_000_000u64, nodes in 0..2_000u32, ran in 0..1_000_000u64) {
            let ends: Vec<u64> = slice_ends(first, nodes).collect();
            for ran in ends.iter().flat_map(|end| [end.saturating_sub(1), *end]).chain([ran]) {
                let over = ends.iter().filter(|end| ran >= **end).count();
                prop_assert_eq!(slices(first, nodes, ran) as usize, over);
            }
        }
    }
}
