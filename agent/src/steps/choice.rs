//! Which processes of the job a step gets. Pure.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What a step asks for; without any wish, all processes of the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// Processes in all.
    pub tasks: Option<u32>,
    /// On so many nodes.
    pub nodes: Option<u32>,
    /// On each node.
    pub tasks_per_node: Option<u32>,
    /// Only on these nodes of the job, by number; empty: on any.
    pub only: Vec<u32>,
    /// Never on these.
    pub without: Vec<u32>,
    /// Also processes that other steps use.
    pub overlap: bool,
}

/// Who has which processes, and who waits.
#[derive(Debug)]
pub(crate) struct Desk {
    ranks: u32,
    each: u32,
    /// Those that can be given something to do.
    here: BTreeSet<u32>,
    busy: BTreeSet<u32>,
    held: BTreeMap<u64, Vec<u32>>,
    waiting: VecDeque<(u64, Want)>,
}

impl Desk {
    pub(crate) fn new(ranks: u32, each: u32) -> Self {
        let (here, busy) = (BTreeSet::new(), BTreeSet::new());
        Self { ranks, each: each.max(1), here, busy, held: BTreeMap::new(), waiting: VecDeque::new() }
    }

    /// A process of the job has come.
    pub(crate) fn arrive(&mut self, rank: u32) {
        if rank < self.ranks {
            self.here.insert(rank);
        }
    }

    /// Puts a step into the line. Refused is what the job could never give.
    pub(crate) fn ask(&mut self, step: u64, want: Want) -> Result<(), String> {
        let all: BTreeSet<u32> = (0..self.ranks).collect();
        if self.choose(&want, &all).is_none() {
            let nodes = self.ranks / self.each;
            return Err(format!(
                "cannot run this step: the job has only {} on {nodes} node{}, {} per node",
                processes(self.ranks),
                if nodes == 1 { "" } else { "s" },
                self.each
            ));
        }
        self.waiting.push_back((step, want));
        Ok(())
    }

    /// A step has ended, or waits no longer.
    pub(crate) fn leave(&mut self, step: u64) {
        self.waiting.retain(|(id, _)| *id != step);
        for rank in self.held.remove(&step).unwrap_or_default() {
            self.busy.remove(&rank);
        }
    }

    /// Steps that get their processes now, in the order in which they came.
    pub(crate) fn grant(&mut self) -> Vec<(u64, Vec<u32>)> {
        let mut granted = Vec::new();
        while let Some((step, want)) = self.waiting.front() {
            let free: BTreeSet<u32> = if want.overlap {
                self.here.clone()
            } else {
                self.here.difference(&self.busy).copied().collect()
            };
            let Some(ranks) = self.choose(want, &free) else { break };
            let step = *step;
            if !want.overlap {
                self.busy.extend(&ranks);
                self.held.insert(step, ranks.clone());
            }
            self.waiting.pop_front();
            granted.push((step, ranks));
        }
        granted
    }

    /// What a step that waits waits for.
    pub(crate) fn why(&self) -> String {
        let away: Vec<String> =
            (0..self.ranks).filter(|r| !self.here.contains(r)).take(8).map(|r| r.to_string()).collect();
        if away.is_empty() {
            "other steps are using the job's processes (use --overlap to share them)".into()
        } else {
            format!("some of the job's processes have not started yet, including {}", away.join(", "))
        }
    }

    /// Processes among the free ones that are as wanted.
    fn choose(&self, want: &Want, free: &BTreeSet<u32>) -> Option<Vec<u32>> {
        let mut nodes: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let allowed =
            |node: u32| (want.only.is_empty() || want.only.contains(&node)) && !want.without.contains(&node);
        let count = (0..self.ranks / self.each).filter(|node| allowed(*node)).count();
        let count = u32::try_from(count).ok().filter(|count| *count > 0)?;
        for rank in free {
            if allowed(rank / self.each) {
                nodes.entry(rank / self.each).or_default().push(*rank);
            }
        }
        let on = want.nodes.unwrap_or(count);
        let tasks = want.tasks.unwrap_or_else(|| on.saturating_mul(want.tasks_per_node.unwrap_or(self.each)));
        if tasks == 0 || on == 0 || on > count {
            return None;
        }
        // Fewer processes than nodes are on as many nodes.
        let on = on.min(tasks);
        let spread = want.tasks_per_node.is_none_or(|most| tasks.div_ceil(on) <= most);
        if let Some(ranks) = evenly(&nodes, on, tasks).filter(|_| spread) {
            return Some(ranks);
        }
        if want.nodes.is_some() || want.tasks_per_node.is_some() {
            return None;
        }
        let mut any: Vec<u32> = nodes.into_values().flatten().take(tasks as usize).collect();
        any.sort_unstable();
        (any.len() == tasks as usize).then_some(any)
    }
}

/// `tasks` processes on `on` nodes, the same number on each as far as that goes.
fn evenly(nodes: &BTreeMap<u32, Vec<u32>>, on: u32, tasks: u32) -> Option<Vec<u32>> {
    let mut roomy: Vec<&Vec<u32>> = nodes.values().collect();
    roomy.sort_by_key(|free| std::cmp::Reverse(free.len()));
    let mut ranks = Vec::with_capacity(tasks as usize);
    for node in 0..on {
        let here = tasks / on + u32::from(node < tasks % on);
        ranks.extend(roomy.get(node as usize)?.get(..here as usize)?);
    }
    ranks.sort_unstable();
    Some(ranks)
}

/// "1 process", "3 processes".
pub(crate) fn processes(count: u32) -> String {
    format!("{count} process{}", if count == 1 { "" } else { "es" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn desk(nodes: u32, each: u32) -> Desk {
        let mut desk = Desk::new(nodes * each, each);
        (0..nodes * each).for_each(|rank| desk.arrive(rank));
        desk
    }

    fn one(desk: &mut Desk, want: Want) -> Vec<u32> {
        desk.ask(99, want).unwrap();
        let granted = desk.grant();
        desk.leave(99);
        granted.into_iter().next().map(|(_, ranks)| ranks).unwrap_or_default()
    }

    #[test]
    fn a_step_gets_the_processes_that_it_asks_for() {
        let mut desk = desk(2, 4);
        let want = Want::default();
        assert_eq!(one(&mut desk, want.clone()), [0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(one(&mut desk, Want { tasks: Some(1), ..want.clone() }), [0]);
        assert_eq!(
            one(&mut desk, Want { tasks: Some(3), ..want.clone() }),
            [0, 1, 4],
            "spread over the nodes"
        );
        assert_eq!(one(&mut desk, Want { nodes: Some(1), ..want.clone() }), [0, 1, 2, 3]);
        assert_eq!(one(&mut desk, Want { tasks_per_node: Some(1), ..want.clone() }), [0, 4]);
        assert_eq!(one(&mut desk, Want { tasks: Some(2), nodes: Some(1), ..want.clone() }), [0, 1]);
        let second = Want { only: vec![1], ..want.clone() };
        assert_eq!(one(&mut desk, second.clone()), [4, 5, 6, 7]);
        assert_eq!(one(&mut desk, Want { tasks: Some(1), ..second }), [4]);
        assert_eq!(one(&mut desk, Want { without: vec![0], nodes: Some(1), ..want.clone() }), [4, 5, 6, 7]);
        for too_much in [
            Want { tasks: Some(9), ..want.clone() },
            Want { nodes: Some(3), ..want.clone() },
            Want { tasks: Some(5), nodes: Some(1), ..want.clone() },
            Want { tasks: Some(0), ..want.clone() },
            Want { only: vec![1], without: vec![1], ..want },
        ] {
            assert!(
                desk.ask(1, too_much.clone()).unwrap_err().contains("8 processes on 2 nodes"),
                "{too_much:?}"
            );
        }
    }

    #[test]
    fn steps_wait_for_each_other_in_the_order_in_which_they_came() {
        let mut desk = desk(2, 1);
        let single = Want { tasks: Some(1), ..Want::default() };
        for step in 0..3 {
            desk.ask(step, single.clone()).unwrap();
        }
        assert_eq!(desk.grant(), [(0, vec![0]), (1, vec![1])]);
        desk.ask(3, Want::default()).unwrap();
        desk.ask(4, single.clone()).unwrap();
        assert!(desk.grant().is_empty());
        assert!(desk.why().contains("--overlap"));
        desk.leave(0);
        assert_eq!(desk.grant(), [(2, vec![0])]);
        desk.leave(1);
        assert!(desk.grant().is_empty(), "smaller steps do not overtake the large one");
        desk.leave(2);
        assert_eq!(desk.grant(), [(3, vec![0, 1])]);
        desk.leave(4);
        desk.ask(5, Want { overlap: true, ..single }).unwrap();
        assert_eq!(desk.grant(), [(5, vec![0])], "an overlapping step shares ranks");
        desk.leave(5);
        assert_eq!(desk.busy.len(), 2);
    }

    #[test]
    fn nobody_is_counted_on_before_it_has_come() {
        let mut desk = Desk::new(2, 1);
        desk.arrive(0);
        desk.ask(1, Want::default()).unwrap();
        assert!(desk.grant().is_empty());
        assert!(desk.why().ends_with("including 1"), "{}", desk.why());
        desk.arrive(1);
        assert_eq!(desk.grant(), [(1, vec![0, 1])]);
    }
}
