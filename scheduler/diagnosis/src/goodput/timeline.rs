//! The time axis of an attempt. Each millisecond has one label, so nothing can count twice.

use super::Part;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Bounds the memory of a running attempt. A cost that finds no step time is taken from later steps.
const MAX_STEP_INTERVALS: usize = 256;

/// A part, and the node that caused it.
pub(super) type Label = (Part, Option<u32>);

pub(super) const UNKNOWN: Label = (Part::Unknown, None);

/// A new label for an interval of Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Change {
    pub(super) from: u64,
    pub(super) until: u64,
    pub(super) old: Label,
    pub(super) new: Label,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Timeline {
    /// The end of the time that has been labelled, skipped or opened.
    cursor: u64,
    /// The intervals before the cursor that wait for a label, oldest first.
    #[serde(skip)]
    open: VecDeque<(u64, u64)>,
    /// The latest step time. Costs that are reported late are taken from it.
    #[serde(skip)]
    steps: VecDeque<(u64, u64, Label)>,
    #[serde(skip)]
    pub(super) changes: Vec<Change>,
}

impl Timeline {
    pub(super) fn starting_at(cursor: u64) -> Self {
        Self { cursor, ..Self::default() }
    }

    pub(super) fn cursor(&self) -> u64 {
        self.cursor
    }

    pub(super) fn open_until(&mut self, until: u64) {
        if until > self.cursor {
            self.open.push_back((self.cursor, until));
            self.cursor = until;
        }
    }

    pub(super) fn open_ms(&self) -> u64 {
        self.open.iter().map(|(from, until)| until - from).sum()
    }

    /// Leaves the time before `until` unknown.
    pub(super) fn skip_until(&mut self, until: u64) {
        self.cursor = self.cursor.max(until);
        self.open.clear();
        self.steps.clear();
    }

    /// Labels the part of an interval that is after the cursor. The time before it stays open.
    pub(super) fn label_interval(&mut self, from: u64, until: u64, new: Label) {
        let from = from.max(self.cursor);
        if until > from {
            self.open_until(from);
            self.changes.push(Change { from, until, old: UNKNOWN, new });
            self.cursor = until;
        }
    }

    /// Labels up to `ms` of the open time. Returns the amount that found none.
    pub(super) fn label_open(&mut self, mut ms: u64, new: Label) -> u64 {
        while ms > 0
            && let Some((from, end)) = self.open.pop_front()
        {
            let until = end.min(from.saturating_add(ms));
            ms -= until - from;
            self.changes.push(Change { from, until, old: UNKNOWN, new });
            if until < end {
                self.open.push_front((until, end));
            }
        }
        ms
    }

    /// As [`Self::label_open`], for time that [`Self::relabel_steps`] can take later.
    pub(super) fn label_steps(&mut self, ms: u64, new: Label) {
        let first = self.changes.len();
        self.label_open(ms, new);
        for change in &self.changes[first..] {
            match self.steps.back_mut() {
                Some((_, until, label)) if (*until, *label) == (change.from, new) => *until = change.until,
                _ => self.steps.push_back((change.from, change.until, new)),
            }
        }
        self.steps.drain(..self.steps.len().saturating_sub(MAX_STEP_INTERVALS));
    }

    /// Relabels up to `ms` of the latest step time. Returns the amount that found none.
    pub(super) fn relabel_steps(&mut self, mut ms: u64, new: Label) -> u64 {
        while ms > 0
            && let Some((start, until, old)) = self.steps.pop_back()
        {
            let from = start.max(until.saturating_sub(ms));
            ms -= until - from;
            self.changes.push(Change { from, until, old, new });
            if from > start {
                self.steps.push_back((start, from, old));
            }
        }
        ms
    }
}
