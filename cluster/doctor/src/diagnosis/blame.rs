//! The attribution of failed tests between pairs of machines to as few machines as possible.

use std::collections::{BTreeMap, BTreeSet};

/// A test from one machine to another, by their indices.
pub(super) type Pair = (usize, usize);

/// The failures that one machine explains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Blame {
    pub(super) machine: usize,
    /// Whether it is the target of the tests. Otherwise it ran them.
    pub(super) is_target: bool,
    /// Whether all such tests have failed.
    pub(super) is_total: bool,
    pub(super) pairs: Vec<Pair>,
}

impl Blame {
    /// The machines at the other ends.
    pub(super) fn peers(&self) -> impl Iterator<Item = usize> {
        self.pairs.iter().map(|(from, to)| if self.is_target { *from } else { *to })
    }
}

/// `results` says for each tested pair whether it has failed.
pub(super) fn blame(results: &BTreeMap<Pair, bool>) -> Vec<Blame> {
    let mut candidates = BTreeMap::<(usize, bool), Blame>::new();
    for (&(from, to), &has_failed) in results {
        for (machine, is_target) in [(from, false), (to, true)] {
            let new = || Blame { machine, is_target, is_total: true, pairs: Vec::new() };
            let candidate = candidates.entry((machine, is_target)).or_insert_with(new);
            candidate.is_total &= has_failed;
            candidate.pairs.extend(has_failed.then_some((from, to)));
        }
    }
    let mut candidates: Vec<Blame> = candidates.into_values().collect();
    // If nothing works, every target is at fault, as with a default firewall on each machine.
    if results.values().all(|has_failed| *has_failed) {
        candidates.retain(|candidate| candidate.is_target);
    }
    let mut blamed = Vec::new();
    loop {
        candidates.retain(|candidate| !candidate.pairs.is_empty());
        // One failure is too little evidence against its source. Most firewalls filter incoming connections.
        let rank = |blame: &Blame| {
            let is_convincing = blame.is_total && (blame.is_target || blame.pairs.len() > 1);
            (is_convincing, blame.pairs.len(), blame.is_target, std::cmp::Reverse(blame.machine))
        };
        let Some(best) = candidates.iter().max_by_key(|candidate| rank(candidate)).cloned() else {
            return blamed;
        };
        let explained: BTreeSet<&Pair> = best.pairs.iter().collect();
        candidates.iter_mut().for_each(|candidate| candidate.pairs.retain(|pair| !explained.contains(pair)));
        blamed.push(best);
    }
}
