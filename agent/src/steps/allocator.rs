//! Allocation of a job's ranks and GPUs to its steps. This module does no I/O.

use super::gpus::{self, Placement, StepGpus};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A step's resource request. The default requests all of the job's ranks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// The total number of tasks.
    pub tasks: Option<u32>,
    /// The number of nodes.
    pub nodes: Option<u32>,
    /// The number of tasks on each node.
    pub tasks_per_node: Option<u32>,
    /// The allowed nodes, by index in the job. Empty allows all.
    pub only: Vec<u32>,
    /// The excluded nodes.
    pub without: Vec<u32>,
    /// Whether the step may share ranks with other steps.
    pub overlap: bool,
    /// The requested GPUs. By default, the step sees all of the job's GPUs and reserves none.
    #[serde(default)]
    pub gpus: Option<StepGpus>,
}

/// The ranks held by running steps, and the queue of waiting steps.
#[derive(Debug)]
pub(crate) struct Allocator {
    ranks: u32,
    ranks_per_node: u32,
    /// The ranks that have connected.
    connected: BTreeSet<u32>,
    busy: BTreeSet<u32>,
    gpus_per_node: u32,
    held: BTreeMap<u64, Placement>,
    waiting: VecDeque<(u64, Want)>,
}

impl Allocator {
    pub(crate) fn new(ranks: u32, ranks_per_node: u32, gpus_per_node: u32) -> Self {
        let (connected, busy) = (BTreeSet::new(), BTreeSet::new());
        Self {
            ranks,
            ranks_per_node: ranks_per_node.max(1),
            connected,
            busy,
            gpus_per_node,
            held: BTreeMap::new(),
            waiting: VecDeque::new(),
        }
    }

    /// Records that a rank has connected.
    pub(crate) fn register(&mut self, rank: u32) {
        if rank < self.ranks {
            self.connected.insert(rank);
        }
    }

    /// Queues a step. Rejects a request that the job can never satisfy.
    pub(crate) fn enqueue(&mut self, step: u64, want: Want) -> Result<(), String> {
        let all: BTreeSet<u32> = (0..self.ranks).collect();
        if self.choose(&want, &all).is_none() {
            let nodes = self.ranks / self.ranks_per_node;
            return Err(format!(
                "cannot run this step: the job has only {} on {nodes} node{}, {} per node",
                processes(self.ranks),
                if nodes == 1 { "" } else { "s" },
                self.ranks_per_node
            ));
        }
        if self.place(&want, &all, false).is_none() {
            return Err(format!(
                "cannot run this step: it requests more GPUs than the job's {} per node; request \
                 fewer GPUs or tasks",
                self.gpus_per_node
            ));
        }
        self.waiting.push_back((step, want));
        Ok(())
    }

    /// Removes a step that has ended or stopped waiting.
    pub(crate) fn release(&mut self, step: u64) {
        self.waiting.retain(|(id, _)| *id != step);
        for rank in self.held.remove(&step).unwrap_or_default().0 {
            self.busy.remove(&rank);
        }
    }

    /// Allocates ranks to waiting steps in arrival order, and returns those steps.
    pub(crate) fn grant(&mut self) -> Vec<(u64, Placement)> {
        let mut granted = Vec::new();
        while let Some((step, want)) = self.waiting.front() {
            let free: BTreeSet<u32> = if want.overlap {
                self.connected.clone()
            } else {
                self.connected.difference(&self.busy).copied().collect()
            };
            let Some(placement) = self.place(want, &free, !want.overlap) else { break };
            let step = *step;
            if !want.overlap {
                self.busy.extend(&placement.0);
                self.held.insert(step, placement.clone());
            }
            self.waiting.pop_front();
            granted.push((step, placement));
        }
        granted
    }

    /// The reason why steps are waiting.
    pub(crate) fn why(&self) -> String {
        let missing: Vec<String> =
            (0..self.ranks).filter(|r| !self.connected.contains(r)).take(8).map(|r| r.to_string()).collect();
        if missing.is_empty() {
            "other steps are using the job's processes or GPUs (use --overlap to share them)".into()
        } else {
            format!("some of the job's processes have not started yet, including {}", missing.join(", "))
        }
    }

    /// Selects free ranks and their GPUs. `is_exclusive` avoids the GPUs of running steps.
    fn place(&self, want: &Want, free: &BTreeSet<u32>, is_exclusive: bool) -> Option<Placement> {
        let Some(request) = want.gpus else { return Some((self.choose(want, free)?, Vec::new())) };
        let all = (0..self.gpus_per_node.min(u64::BITS)).fold(0_u64, |mask, gpu| mask | 1 << gpu);
        let mut taken = BTreeMap::<u32, u64>::new();
        for (ranks, masks) in self.held.values().filter(|_| is_exclusive) {
            for (rank, mask) in ranks.iter().zip(masks) {
                *taken.entry(rank / self.ranks_per_node).or_default() |= mask;
            }
        }
        let free_gpus = |node| all & !taken.get(&node).unwrap_or(&0);
        gpus::place(request, free, self.ranks_per_node, free_gpus, |free| self.choose(want, free))
    }

    /// Selects free ranks that satisfy the request.
    fn choose(&self, want: &Want, free: &BTreeSet<u32>) -> Option<Vec<u32>> {
        let mut nodes: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let allowed =
            |node: u32| (want.only.is_empty() || want.only.contains(&node)) && !want.without.contains(&node);
        let count = (0..self.ranks / self.ranks_per_node).filter(|node| allowed(*node)).count();
        let count = u32::try_from(count).ok().filter(|count| *count > 0)?;
        for rank in free {
            if allowed(rank / self.ranks_per_node) {
                nodes.entry(rank / self.ranks_per_node).or_default().push(*rank);
            }
        }
        let on = want.nodes.unwrap_or(count);
        let tasks = want
            .tasks
            .unwrap_or_else(|| on.saturating_mul(want.tasks_per_node.unwrap_or(self.ranks_per_node)));
        if tasks == 0 || on == 0 || on > count {
            return None;
        }
        // A step cannot use more nodes than it has tasks.
        let on = on.min(tasks);
        let spread = want.tasks_per_node.is_none_or(|max| tasks.div_ceil(on) <= max);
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

/// Distributes `tasks` over `on` nodes as evenly as possible.
fn evenly(nodes: &BTreeMap<u32, Vec<u32>>, on: u32, tasks: u32) -> Option<Vec<u32>> {
    let mut by_free_ranks: Vec<&Vec<u32>> = nodes.values().collect();
    by_free_ranks.sort_by_key(|free| std::cmp::Reverse(free.len()));
    let mut ranks = Vec::with_capacity(tasks as usize);
    for node in 0..on {
        let count = tasks / on + u32::from(node < tasks % on);
        ranks.extend(by_free_ranks.get(node as usize)?.get(..count as usize)?);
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

    fn allocator(nodes: u32, ranks_per_node: u32) -> Allocator {
        let mut allocator = Allocator::new(nodes * ranks_per_node, ranks_per_node, 4);
        (0..nodes * ranks_per_node).for_each(|rank| allocator.register(rank));
        allocator
    }

    fn granted_ranks(allocator: &mut Allocator) -> Vec<(u64, Vec<u32>)> {
        allocator.grant().into_iter().map(|(step, (ranks, _))| (step, ranks)).collect()
    }

    fn one(allocator: &mut Allocator, want: Want) -> Vec<u32> {
        allocator.enqueue(99, want).unwrap();
        let granted = granted_ranks(allocator);
        allocator.release(99);
        granted.into_iter().next().map(|(_, ranks)| ranks).unwrap_or_default()
    }

    #[test]
    fn a_step_gets_the_requested_ranks() {
        let mut allocator = allocator(2, 4);
        let want = Want::default();
        assert_eq!(one(&mut allocator, want.clone()), [0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(one(&mut allocator, Want { tasks: Some(1), ..want.clone() }), [0]);
        assert_eq!(
            one(&mut allocator, Want { tasks: Some(3), ..want.clone() }),
            [0, 1, 4],
            "spread over the nodes"
        );
        assert_eq!(one(&mut allocator, Want { nodes: Some(1), ..want.clone() }), [0, 1, 2, 3]);
        assert_eq!(one(&mut allocator, Want { tasks_per_node: Some(1), ..want.clone() }), [0, 4]);
        assert_eq!(one(&mut allocator, Want { tasks: Some(2), nodes: Some(1), ..want.clone() }), [0, 1]);
        let second = Want { only: vec![1], ..want.clone() };
        assert_eq!(one(&mut allocator, second.clone()), [4, 5, 6, 7]);
        assert_eq!(one(&mut allocator, Want { tasks: Some(1), ..second }), [4]);
        assert_eq!(
            one(&mut allocator, Want { without: vec![0], nodes: Some(1), ..want.clone() }),
            [4, 5, 6, 7]
        );
        for too_much in [
            Want { tasks: Some(9), ..want.clone() },
            Want { nodes: Some(3), ..want.clone() },
            Want { tasks: Some(5), nodes: Some(1), ..want.clone() },
            Want { tasks: Some(0), ..want.clone() },
            Want { only: vec![1], without: vec![1], ..want },
        ] {
            assert!(
                allocator.enqueue(1, too_much.clone()).unwrap_err().contains("8 processes on 2 nodes"),
                "{too_much:?}"
            );
        }
    }

    #[test]
    fn steps_start_in_arrival_order() {
        let mut allocator = allocator(2, 1);
        let single = Want { tasks: Some(1), ..Want::default() };
        for step in 0..3 {
            allocator.enqueue(step, single.clone()).unwrap();
        }
        assert_eq!(granted_ranks(&mut allocator), [(0, vec![0]), (1, vec![1])]);
        allocator.enqueue(3, Want::default()).unwrap();
        allocator.enqueue(4, single.clone()).unwrap();
        assert!(granted_ranks(&mut allocator).is_empty());
        assert!(allocator.why().contains("--overlap"));
        allocator.release(0);
        assert_eq!(granted_ranks(&mut allocator), [(2, vec![0])]);
        allocator.release(1);
        assert!(granted_ranks(&mut allocator).is_empty(), "smaller steps do not overtake the large one");
        allocator.release(2);
        assert_eq!(granted_ranks(&mut allocator), [(3, vec![0, 1])]);
        allocator.release(4);
        allocator.enqueue(5, Want { overlap: true, ..single }).unwrap();
        assert_eq!(granted_ranks(&mut allocator), [(5, vec![0])], "an overlapping step shares ranks");
        allocator.release(5);
        assert_eq!(allocator.busy.len(), 2);
    }

    #[test]
    fn a_step_waits_for_ranks_to_connect() {
        let mut allocator = Allocator::new(2, 1, 0);
        allocator.register(0);
        allocator.enqueue(1, Want::default()).unwrap();
        assert!(granted_ranks(&mut allocator).is_empty());
        assert!(allocator.why().ends_with("including 1"), "{}", allocator.why());
        allocator.register(1);
        assert_eq!(granted_ranks(&mut allocator), [(1, vec![0, 1])]);
    }

    #[test]
    fn concurrent_steps_get_separate_gpus() {
        let mut allocator = allocator(1, 8);
        let want = |count| Want { tasks: Some(1), gpus: Some(StepGpus::PerNode(count)), ..Want::default() };
        for (step, count) in [(0, 1), (1, 2), (2, 0), (3, 2)] {
            allocator.enqueue(step, want(count)).unwrap();
        }
        let masks = |allocator: &mut Allocator| -> Vec<u64> {
            allocator.grant().into_iter().flat_map(|(_, (_, masks))| masks).collect()
        };
        assert_eq!(masks(&mut allocator), [0b1, 0b110, 0], "the last step waits for GPUs");
        allocator.release(0);
        assert_eq!(masks(&mut allocator), [0b1001]);
        allocator.enqueue(4, Want { overlap: true, ..want(4) }).unwrap();
        assert_eq!(masks(&mut allocator), [0b1111]);
        assert!(allocator.enqueue(5, want(5)).unwrap_err().contains("more GPUs than the job's 4 per node"));
    }

    #[test]
    fn gpus_are_divided_among_the_tasks_of_a_step() {
        let masks = |gpus| {
            let mut allocator = allocator(2, 2);
            allocator.enqueue(0, Want { gpus, ..Want::default() }).ok()?;
            Some(allocator.grant().remove(0).1.1)
        };
        assert_eq!(masks(None), Some(vec![]));
        assert_eq!(masks(Some(StepGpus::PerTask(2))), Some(vec![0b11, 0b1100, 0b11, 0b1100]));
        assert_eq!(masks(Some(StepGpus::PerTaskShared(1))), Some(vec![0b11; 4]));
        assert_eq!(masks(Some(StepGpus::Total(6))), Some(vec![0b111; 4]));
        assert_eq!((masks(Some(StepGpus::PerTask(3))), masks(Some(StepGpus::Total(9)))), (None, None));
    }
}
