//! Readable reports of violations.

use super::check::{SearchError, Stuck, search};
use super::history::{Call, History, Operation, Time};
use super::steps::{Act, Step};
use std::collections::BTreeSet;
use std::fmt;

/// The maximum number of operations in a report.
const MAX_REPORTED: usize = 40;

/// A reply that no order explains.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mismatch {
    /// The operation with the wrong result.
    pub operation: Operation,
    /// The results that the model allows.
    pub expected: Vec<String>,
    /// The completed operation whose effect the result does not reflect.
    pub missed: Option<Operation>,
    /// The operations on the same files and names since `missed`, or since the start, ordered by start time.
    pub window: Vec<Operation>,
}

/// Whether the history fits up to the end of an operation if that, and the open of its descriptor, had begun at
/// `begin`.
fn would_fit(steps: &[Step], group: &[usize], operation: usize, begin: Time) -> bool {
    let own = || steps.iter().filter(|step| step.operation == operation);
    let end = own().map(|step| step.end).max().unwrap_or(0);
    let fd = own().find_map(|step| step.act.descriptor());
    let is_its_open = |step: &Step| match &step.act {
        Act::Open { fd: made, how, .. } => Some(*made) == fd && !how.truncate,
        _ => false,
    };
    let mut steps = steps.to_vec();
    for step in steps.iter_mut().filter(|step| step.operation == operation || is_its_open(step)) {
        step.begin = step.begin.min(begin);
    }
    // Operations that begin later are irrelevant. Those that end later may or may not have taken effect.
    let group: Vec<usize> = group.iter().copied().filter(|nth| steps[*nth].begin <= end).collect();
    for step in steps.iter_mut().filter(|step| step.end > end) {
        step.is_optional = true;
    }
    !matches!(search(&steps, &group), Err(SearchError::Stuck(_)))
}

/// Explains why a step does not fit.
pub(super) fn explain(history: &History, steps: &[Step], group: &[usize], stuck: &Stuck) -> Mismatch {
    let wrong = steps[stuck.step].operation;
    let operation = &history.operations[wrong];
    let members: BTreeSet<usize> = group.iter().map(|nth| steps[*nth].operation).collect();
    // Mutations that ended before the operation began, latest first.
    let mut earlier: Vec<usize> = members
        .iter()
        .copied()
        .filter(|nth| {
            history.operations[*nth].end < operation.begin && changes(&history.operations[*nth].call)
        })
        .collect();
    earlier.sort_by_key(|nth| std::cmp::Reverse(history.operations[*nth].end));
    // An earlier start allows more orders, so a binary search works.
    let (mut known_bad, mut known_good) = (0, earlier.len());
    while known_bad < known_good {
        let middle = (known_bad + known_good) / 2;
        if would_fit(steps, group, wrong, history.operations[earlier[middle]].end) {
            known_good = middle;
        } else {
            known_bad = middle + 1;
        }
    }
    let missed = earlier.get(known_good).map(|nth| &history.operations[*nth]);
    let since = missed.map_or(0, |missed| missed.begin);
    let mut window: Vec<Operation> = members
        .iter()
        .map(|nth| &history.operations[*nth])
        .filter(|other| other.end >= since && other.begin <= operation.end)
        .cloned()
        .collect();
    window.sort_by_key(|other| (other.begin, other.end));
    let expected: BTreeSet<String> =
        stuck.states.iter().map(|state| state.expected(&steps[stuck.step].act)).collect();
    Mismatch {
        operation: operation.clone(),
        expected: expected.into_iter().collect(),
        missed: missed.cloned(),
        window,
    }
}

fn changes(call: &Call) -> bool {
    !matches!(
        call,
        Call::Read { .. }
            | Call::Stat { .. }
            | Call::StatOpen { .. }
            | Call::List { .. }
            | Call::Sync { .. }
            | Call::Snapshot
    )
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "no valid order of operations explains this result:\n    {}", self.operation)?;
        for (nth, expected) in self.expected.iter().take(4).enumerate() {
            writeln!(f, "  {} {expected}", if nth == 0 { "expected:" } else { "      or:" })?;
        }
        match &self.missed {
            Some(missed) => {
                writeln!(f, "  it misses this operation, which had already completed:\n    {missed}")?
            }
            None => writeln!(f, "  the result was not valid at any earlier time either")?,
        }
        writeln!(f, "  related operations up to that point:")?;
        let left_out = self.window.len().saturating_sub(MAX_REPORTED);
        if left_out > 0 {
            writeln!(f, "    … {left_out} more")?;
        }
        self.window.iter().skip(left_out).try_for_each(|operation| writeln!(f, "    {operation}"))
    }
}
