//! What does not fit, as a person wants to see it.

use super::check::{Stuck, Trouble, search};
use super::history::{Call, History, Operation, Time};
use super::steps::{Act, Step};
use std::collections::BTreeSet;
use std::fmt;

/// Most operations that are told.
const MOST_TOLD: usize = 40;

/// An answer that no order explains.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Misfit {
    /// Who was told what cannot be.
    pub operation: Operation,
    /// What would have been right.
    pub instead: Vec<String>,
    /// The answer would fit if this one had not ended before: what the program should have seen.
    pub missed: Option<Operation>,
    /// What was done to the same files and names from then on, or from the beginning, by begin.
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
    // What begins later has no part in it; what ends later may or may not have happened.
    let group: Vec<usize> = group.iter().copied().filter(|nth| steps[*nth].begin <= end).collect();
    for step in steps.iter_mut().filter(|step| step.end > end) {
        step.is_optional = true;
    }
    !matches!(search(&steps, &group), Err(Trouble::Stuck(_)))
}

/// Says why a step does not fit.
pub(super) fn explain(history: &History, steps: &[Step], group: &[usize], stuck: &Stuck) -> Misfit {
    let wrong = steps[stuck.step].operation;
    let operation = &history.operations[wrong];
    let members: BTreeSet<usize> = group.iter().map(|nth| steps[*nth].operation).collect();
    // What had ended before it began and changes something, latest first.
    let mut earlier: Vec<usize> = members
        .iter()
        .copied()
        .filter(|nth| {
            history.operations[*nth].end < operation.begin && changes(&history.operations[*nth].call)
        })
        .collect();
    earlier.sort_by_key(|nth| std::cmp::Reverse(history.operations[*nth].end));
    // The earlier it may have begun, the more fits.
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
    let instead: BTreeSet<String> =
        stuck.states.iter().map(|state| state.instead(&steps[stuck.step].act)).collect();
    Misfit {
        operation: operation.clone(),
        instead: instead.into_iter().collect(),
        missed: missed.cloned(),
        window,
    }
}

fn changes(call: &Call) -> bool {
    !matches!(
        call,
        Call::Read { .. } | Call::Stat { .. } | Call::StatOpen { .. } | Call::List { .. } | Call::Sync { .. }
    )
}

impl fmt::Display for Misfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "no valid order of operations explains this result:\n    {}", self.operation)?;
        for (nth, instead) in self.instead.iter().take(4).enumerate() {
            writeln!(f, "  {} {instead}", if nth == 0 { "expected:" } else { "      or:" })?;
        }
        match &self.missed {
            Some(missed) => {
                writeln!(f, "  it misses this operation, which had already completed:\n    {missed}")?
            }
            None => writeln!(f, "  the result was not valid at any earlier time either")?,
        }
        writeln!(f, "  related operations up to that point:")?;
        let left_out = self.window.len().saturating_sub(MOST_TOLD);
        if left_out > 0 {
            writeln!(f, "    … {left_out} more")?;
        }
        self.window.iter().skip(left_out).try_for_each(|operation| writeln!(f, "    {operation}"))
    }
}
