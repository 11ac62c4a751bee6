//! The search for a linearization.
//!
//! Events are processed in time order, keeping every order of the running steps that is still possible. A
//! read-only step is applied as soon as it fits, because that excludes no order. A mutating step is applied
//! only when an ending step needs it. Orders that reach the same state are merged.

use super::content::Fit;
use super::history::{History, Time};
use super::model::{Shared, State, Touched};
use super::report::{Mismatch, explain};
use super::steps::{Act, Step, parent, steps};
use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, HashSet};

/// The maximum number of concurrent candidate orders.
const MAX_ORDERS: usize = 100_000;

/// The search budget in tried steps: a base, and an allowance per step of the history.
const MAX_TRIES: (usize, usize) = (100_000, 1_000);

/// The maximum number of concurrent steps.
const MAX_CONCURRENT_STEPS: usize = 128;

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// An order explains every result.
    Fits,
    /// No order does.
    Broken(Box<Mismatch>),
    /// The search exceeded the limit that the text names.
    Undecided(String),
}

/// Searches for an order of all operations that respects real time and explains every result.
pub fn check(history: &History) -> Verdict {
    let steps = steps(history);
    let mut first: Option<(Time, Vec<usize>, Stuck)> = None;
    for group in groups(&steps) {
        match search(&steps, &group) {
            Ok(()) => {}
            Err(SearchError::LimitExceeded(why)) => return Verdict::Undecided(why),
            Err(SearchError::Stuck(stuck)) => {
                let end = steps[stuck.step].end;
                if first.as_ref().is_none_or(|(known, ..)| end < *known) {
                    first = Some((end, group, stuck));
                }
            }
        }
    }
    match first {
        None => Verdict::Fits,
        Some((_, group, stuck)) => Verdict::Broken(Box::new(explain(history, &steps, &group, &stuck))),
    }
}

/// Steps in groups that do not influence each other, each in the order of the history.
fn groups(steps: &[Step]) -> Vec<Vec<usize>> {
    let mut moving: BTreeSet<&str> = BTreeSet::new();
    for step in steps {
        match &step.act {
            Act::MakeDir { path } | Act::RemoveDir { path } => moving.extend([path.as_str()]),
            Act::Rename { from, to } => moving.extend([from.as_str(), to.as_str()]),
            // A file where others expect a directory.
            Act::Open { path, .. } | Act::Link { to: path, .. } | Act::Copy { to: path, .. } => {
                moving.extend([path.as_str()])
            }
            _ => {}
        }
    }
    moving.remove("");
    let directories: HashSet<&str> = steps
        .iter()
        .flat_map(|step| match &step.act {
            Act::Open { path, .. }
            | Act::MakeDir { path }
            | Act::Link { to: path, .. }
            | Act::Copy { to: path, .. } => vec![parent(path)],
            Act::Rename { from, to } => vec![parent(from), parent(to)],
            _ => vec![],
        })
        .collect();
    let is_moving = |path: &str| moving.contains(path) || directories.contains(path);
    // Union-find: a step's group is that of its root.
    let mut above: Vec<usize> = (0..steps.len()).collect();
    fn root(above: &mut [usize], mut at: usize) -> usize {
        while above[at] != at {
            above[at] = above[above[at]];
            at = above[at];
        }
        at
    }
    let mut holders: HashMap<String, usize> = HashMap::new();
    let mut deaths = Vec::new();
    for (nth, step) in steps.iter().enumerate() {
        if step.act == Act::Death {
            deaths.push(nth);
            continue;
        }
        let mut keys = step.act.keys(&is_moving);
        if step.is_next || steps.get(nth + 1).is_some_and(|next| next.is_next) {
            keys.push(format!("//operation {}", step.operation));
        }
        for key in keys {
            let holder = *holders.entry(key).or_insert(nth);
            let (a, b) = (root(&mut above, holder), root(&mut above, nth));
            above[a.max(b)] = a.min(b);
        }
    }
    let mut groups: HashMap<usize, Vec<usize>> = HashMap::new();
    for (nth, step) in steps.iter().enumerate() {
        if step.act != Act::Death {
            groups.entry(root(&mut above, nth)).or_default().push(nth);
        }
    }
    let mut groups: Vec<Vec<usize>> = groups.into_values().collect();
    for group in &mut groups {
        group.extend(&deaths);
        group.sort_unstable();
    }
    groups.sort_unstable();
    groups
}

/// A step that fits nowhere.
pub(super) struct Stuck {
    pub(super) step: usize,
    /// The possible states when the step ends.
    pub(super) states: Vec<Shared<State>>,
}

pub(super) enum SearchError {
    Stuck(Stuck),
    LimitExceeded(String),
}

/// A candidate order: the running steps that it has applied, and the resulting state.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Order {
    done: u128,
    state: Shared<State>,
}

#[derive(Clone, Copy)]
struct Running {
    step: usize,
    slot: usize,
    /// The slot of the step that must precede it.
    after: Option<usize>,
}

struct Search<'a> {
    steps: &'a [Step],
    running: Vec<Running>,
    tries_left: Cell<usize>,
}

impl Search<'_> {
    fn can_begin(&self, order: &Order, one: &Running) -> bool {
        order.done & (1 << one.slot) == 0 && one.after.is_none_or(|before| order.done & (1 << before) != 0)
    }

    /// Applies every read-only step that fits.
    fn apply_reads(&self, order: &mut Order, from: usize) {
        for one in &self.running[from..] {
            if self.can_begin(order, one) && order.state.take(one.step, &self.steps[one.step]) == Fit::Same {
                order.done |= 1 << one.slot;
            }
        }
    }

    /// The slots of the steps that can affect the one at `wanted`, including itself.
    fn related(&self, order: &Order, wanted: u128) -> u128 {
        let open: Vec<(u128, Vec<Touched<'_>>)> = self
            .running
            .iter()
            .filter(|one| order.done & (1 << one.slot) == 0)
            .map(|one| (1 << one.slot, order.state.touched(&self.steps[one.step].act)))
            .collect();
        let mut related = wanted;
        loop {
            let before = related;
            for (slot, touched) in &open {
                let meets = |(other, others): &(u128, Vec<Touched<'_>>)| {
                    related & other != 0
                        && touched.iter().any(|one| *one == Touched::Everything || others.contains(one))
                        || others.contains(&Touched::Everything)
                };
                if related & slot == 0 && open.iter().any(meets) {
                    related |= slot;
                }
            }
            if related == before {
                return related;
            }
        }
    }

    /// Yields each order that follows from one more mutating step in `which`.
    fn extend_by_one(&self, order: &Order, which: u128, mut take: impl FnMut(Order)) {
        let is_candidate = |one: &&Running| which & (1 << one.slot) != 0 && self.can_begin(order, one);
        for one in self.running.iter().filter(is_candidate) {
            self.tries_left.set(self.tries_left.get().saturating_sub(1));
            let Fit::Then(states) = order.state.take(one.step, &self.steps[one.step]) else { continue };
            for state in states {
                let mut next = Order { done: order.done | 1 << one.slot, state: Shared::new(state) };
                self.apply_reads(&mut next, 0);
                take(next);
            }
        }
    }

    /// Collects all extensions of `order` that apply the step at `wanted`.
    fn reach(&self, order: Order, wanted: u128, seen: &mut HashSet<Order>, reached: &mut HashSet<Order>) {
        let mut open = vec![order];
        while let Some(order) = open.pop() {
            if seen.len() > MAX_ORDERS || self.tries_left.get() == 0 {
                return;
            }
            self.extend_by_one(&order, self.related(&order, wanted), |next| {
                if next.done & wanted != 0 {
                    reached.insert(next);
                } else if seen.insert(next.clone()) {
                    open.push(next);
                }
            });
        }
    }
}

/// Looks for an order of the steps of a group.
pub(super) fn search(steps: &[Step], group: &[usize]) -> Result<(), SearchError> {
    // At equal times, starts sort before ends.
    let mut moments: Vec<(Time, bool, usize)> = Vec::with_capacity(2 * group.len());
    for step in group {
        moments.push((steps[*step].begin, false, *step));
        moments.push((steps[*step].end, true, *step));
    }
    moments.sort_unstable();
    let tries_left = Cell::new(MAX_TRIES.0 + MAX_TRIES.1 * group.len());
    let mut search = Search { steps, running: Vec::new(), tries_left };
    let mut orders = HashSet::from([Order { done: 0, state: Shared::new(State::default()) }]);
    for (time, is_end, step) in moments {
        if !is_end {
            let free =
                (0..MAX_CONCURRENT_STEPS).find(|slot| search.running.iter().all(|one| one.slot != *slot));
            let Some(slot) = free else {
                return Err(SearchError::LimitExceeded(format!(
                    "{MAX_CONCURRENT_STEPS} concurrent steps at {:.6} s",
                    time as f64 / 1e9
                )));
            };
            let before = search.running.last().filter(|last| steps[step].is_next && last.step + 1 == step);
            let after = before.map(|last| last.slot);
            search.running.push(Running { step, slot, after });
            let new = search.running.len() - 1;
            orders = orders
                .into_iter()
                .map(|mut order| {
                    search.apply_reads(&mut order, new);
                    order
                })
                .collect();
            continue;
        }
        let Some(at) = search.running.iter().position(|one| one.step == step) else { continue };
        let slot = search.running[at].slot;
        let wanted = 1 << slot;
        let mut next = HashSet::new();
        let mut seen = HashSet::new();
        for order in &orders {
            if order.done & wanted != 0 {
                next.insert(order.clone());
                continue;
            }
            if steps[step].is_optional {
                next.insert(order.clone());
            }
            search.reach(order.clone(), wanted, &mut seen, &mut next);
        }
        if next.len() + seen.len() > MAX_ORDERS {
            return Err(SearchError::LimitExceeded(format!(
                "more than {MAX_ORDERS} orders are possible at {:.6} s",
                time as f64 / 1e9
            )));
        }
        if search.tries_left.get() == 0 {
            return Err(SearchError::LimitExceeded(format!(
                "too many orders were tried by {:.6} s",
                time as f64 / 1e9
            )));
        }
        if next.is_empty() {
            let states: HashSet<Shared<State>> =
                orders.iter().chain(&seen).map(|order| order.state.clone()).collect();
            return Err(SearchError::Stuck(Stuck { step, states: states.into_iter().collect() }));
        }
        search.running.remove(at);
        // Its successors no longer wait for it.
        for one in &mut search.running {
            one.after = one.after.filter(|after| *after != slot);
        }
        orders = next
            .into_iter()
            .map(|mut order| {
                order.done &= !wanted;
                order
            })
            .collect();
    }
    Ok(())
}
