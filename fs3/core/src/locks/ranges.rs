//! One owner's locks on one file.

use super::{Mode, Range};
use std::collections::BTreeMap;

/// Disjoint ranges. Adjacent ones with the same mode are merged.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ranges {
    by_first: BTreeMap<u64, (u64, Mode)>,
}

/// The ranges that a lock or unlock removes and adds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Change {
    pub(super) removed: Vec<(Range, Mode)>,
    pub(super) added: Vec<(Range, Mode)>,
}

impl Ranges {
    /// The number of ranges.
    pub fn len(&self) -> usize {
        self.by_first.len()
    }

    /// Whether nothing is held.
    pub fn is_empty(&self) -> bool {
        self.by_first.is_empty()
    }

    /// All ranges, sorted.
    pub fn iter(&self) -> impl Iterator<Item = (Range, Mode)> + '_ {
        self.by_first.iter().map(|(first, (last, mode))| (Range { first: *first, last: *last }, *mode))
    }

    /// The ranges that overlap `range` or are adjacent to it.
    fn touching(&self, range: Range) -> impl Iterator<Item = (Range, Mode)> + '_ {
        let before = self.by_first.range(..range.first).next_back();
        let before = before.filter(|(_, (last, _))| last.saturating_add(1) >= range.first);
        let within = self.by_first.range(range.first..=range.last.saturating_add(1));
        before
            .into_iter()
            .chain(within)
            .map(|(first, (last, mode))| (Range { first: *first, last: *last }, *mode))
    }

    /// Whether another owner's lock on this range would conflict.
    pub(super) fn any_conflict(&self, range: Range, mode: Mode) -> bool {
        self.touching(range).any(|(held, held_mode)| held.overlaps(range) && held_mode.conflicts(mode))
    }

    /// The change that locks `range` in `mode`, or unlocks it.
    pub(super) fn change(&self, range: Range, mode: Option<Mode>) -> Change {
        let mut change = Change::default();
        let mut merged = range;
        for (held, held_mode) in self.touching(range) {
            if Some(held_mode) == mode {
                merged = Range { first: merged.first.min(held.first), last: merged.last.max(held.last) };
                change.removed.push((held, held_mode));
            } else if held.overlaps(range) {
                change.removed.push((held, held_mode));
                if held.first < range.first {
                    change.added.push((Range { first: held.first, last: range.first - 1 }, held_mode));
                }
                if held.last > range.last {
                    change.added.push((Range { first: range.last + 1, last: held.last }, held_mode));
                }
            }
        }
        change.added.extend(mode.map(|mode| (merged, mode)));
        change
    }

    pub(super) fn apply(&mut self, change: &Change) {
        for (range, _) in &change.removed {
            self.by_first.remove(&range.first);
        }
        for (range, mode) in &change.added {
            self.by_first.insert(range.first, (range.last, *mode));
        }
    }

    /// Locks `range` in `mode`, or unlocks it.
    pub fn set(&mut self, range: Range, mode: Option<Mode>) {
        let change = self.change(range, mode);
        self.apply(&change);
    }
}
