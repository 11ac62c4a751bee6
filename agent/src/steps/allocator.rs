//! Allocation of a job's cores and GPUs to its steps. This module does no I/O.
//!
//! Cores are numbered across the job's nodes. A task is placed on its first core, which determines the rank that runs
//! it. One rank can run several tasks.

use super::gpus::{self, Placement};
use scheduler_job::TaskLayout;
use scheduler_job::steps::Want;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The cores held by running steps, and the queue of waiting steps.
#[derive(Debug)]
pub(crate) struct Allocator {
    layout: TaskLayout,
    cores_per_node: u32,
    gpus_per_node: u32,
    /// The ranks that have connected.
    connected: BTreeSet<u32>,
    busy: BTreeSet<u32>,
    /// The first core and the GPUs of each task of a step, and all of the step's cores.
    held: BTreeMap<u64, (Placement, Vec<u32>)>,
    waiting: VecDeque<(u64, Want)>,
}

impl Allocator {
    pub(crate) fn new(layout: TaskLayout, cores_per_node: u32, gpus_per_node: u32) -> Self {
        Self {
            layout,
            cores_per_node: cores_per_node.max(layout.ranks_per_node),
            gpus_per_node,
            connected: BTreeSet::new(),
            busy: BTreeSet::new(),
            held: BTreeMap::new(),
            waiting: VecDeque::new(),
        }
    }

    fn cores_per_rank(&self) -> u32 {
        self.cores_per_node / self.layout.ranks_per_node
    }

    /// The job's cores, without those of ranks that run no task.
    fn cores(&self) -> impl Iterator<Item = u32> {
        (0..self.layout.nodes).flat_map(|node| {
            let unused = (self.layout.ranks_per_node - self.layout.tasks_on(node)) * self.cores_per_rank();
            node * self.cores_per_node..(node + 1) * self.cores_per_node - unused
        })
    }

    fn rank_of(&self, core: u32) -> u32 {
        let (node, index) = (core / self.cores_per_node, core % self.cores_per_node);
        node * self.layout.ranks_per_node + index / self.cores_per_rank() % self.layout.tasks_on(node)
    }

    /// Divides each node's cores among tasks of the step's size. The keys are the tasks' first cores.
    fn divide(&self, cores: impl Iterator<Item = u32>, want: &Want) -> BTreeMap<u32, Vec<u32>> {
        let size = want.cores_per_task.unwrap_or(self.cores_per_rank()).max(1) as usize;
        let cores: Vec<u32> = cores.collect();
        let nodes = cores.chunk_by(|a, b| a / self.cores_per_node == b / self.cores_per_node);
        nodes.flat_map(|node| node.chunks_exact(size)).map(|task| (task[0], task.to_vec())).collect()
    }

    /// Records that a rank has connected.
    pub(crate) fn register(&mut self, rank: u32) {
        self.connected.insert(rank);
    }

    /// Queues a step. Rejects a request that the job can never satisfy.
    pub(crate) fn enqueue(&mut self, step: u64, mut want: Want) -> Result<(), String> {
        let all = |want: &Want| self.divide(self.cores(), want).into_keys().collect::<BTreeSet<u32>>();
        if self.choose(&want, &all(&want)).is_none() {
            want.cores_per_task.get_or_insert(1);
        }
        if self.choose(&want, &all(&want)).is_none() {
            let TaskLayout { nodes, ranks_per_node, tasks } = self.layout;
            return Err(format!(
                "cannot run this step: the job has only {} on {nodes} node{}, {ranks_per_node} per node, with {} CPUs \
                 per node; request fewer tasks or CPUs",
                processes(tasks),
                if nodes == 1 { "" } else { "s" },
                self.cores_per_node
            ));
        }
        if self.place(&want, &all(&want), false).is_none() {
            return Err(format!(
                "cannot run this step: it requests more GPUs than the job's {} per node, or fewer than it has \
                 nodes; adjust its GPUs, tasks or nodes",
                self.gpus_per_node
            ));
        }
        self.waiting.push_back((step, want));
        Ok(())
    }

    /// Removes a step that has ended or stopped waiting.
    pub(crate) fn release(&mut self, step: u64) {
        self.waiting.retain(|(id, _)| *id != step);
        for core in self.held.remove(&step).unwrap_or_default().1 {
            self.busy.remove(&core);
        }
    }

    /// Allocates cores to waiting steps in arrival order. Returns those steps, with the rank of each task.
    pub(crate) fn grant(&mut self) -> Vec<(u64, Placement)> {
        let mut granted = Vec::new();
        // Otherwise the placement would depend on the order in which ranks connect.
        while let Some((step, want)) = self.waiting.front().filter(|_| self.missing_ranks().next().is_none())
        {
            let free =
                self.divide(self.cores().filter(|core| want.overlap || !self.busy.contains(core)), want);
            let Some(placement) = self.place(want, &free.keys().copied().collect(), !want.overlap) else {
                break;
            };
            let step = *step;
            granted.push((
                step,
                (placement.0.iter().map(|core| self.rank_of(*core)).collect(), placement.1.clone()),
            ));
            if !want.overlap {
                let cores: Vec<u32> =
                    placement.0.iter().filter_map(|core| free.get(core)).flatten().copied().collect();
                self.busy.extend(&cores);
                self.held.insert(step, (placement, cores));
            }
            self.waiting.pop_front();
        }
        granted
    }

    fn missing_ranks(&self) -> impl Iterator<Item = u32> {
        let all = if self.connected.len() >= self.layout.tasks as usize { 0 } else { self.layout.nodes };
        let ranks = (0..all * self.layout.ranks_per_node).filter(|rank| self.layout.task_of(*rank).is_some());
        ranks.filter(|rank| !self.connected.contains(rank))
    }

    /// The reason why steps are waiting.
    pub(crate) fn why(&self) -> String {
        let missing: Vec<String> = self.missing_ranks().take(8).map(|rank| rank.to_string()).collect();
        if missing.is_empty() {
            "other steps are using the job's CPUs or GPUs (use --overlap to share them)".into()
        } else {
            format!("some of the job's processes have not started yet, including {}", missing.join(", "))
        }
    }

    /// Selects the tasks' first cores among `free`, and their GPUs. `is_exclusive` avoids the GPUs of running steps.
    fn place(&self, want: &Want, free: &BTreeSet<u32>, is_exclusive: bool) -> Option<Placement> {
        let Some(request) = want.gpus else { return Some((self.choose(want, free)?, Vec::new())) };
        let all = (0..self.gpus_per_node.min(u64::BITS)).fold(0_u64, |mask, gpu| mask | 1 << gpu);
        let mut taken = BTreeMap::<u32, u64>::new();
        for ((cores, masks), _) in self.held.values().filter(|_| is_exclusive) {
            for (core, mask) in cores.iter().zip(masks) {
                *taken.entry(core / self.cores_per_node).or_default() |= mask;
            }
        }
        let free_gpus = |node| all & !taken.get(&node).unwrap_or(&0);
        gpus::place(request, free, self.cores_per_node, free_gpus, |free| self.choose(want, free))
    }

    /// Selects the tasks' first cores among `free`.
    fn choose(&self, want: &Want, free: &BTreeSet<u32>) -> Option<Vec<u32>> {
        let mut nodes: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let is_allowed =
            |node: &u32| (want.only.is_empty() || want.only.contains(node)) && !want.without.contains(node);
        let allowed = || (0..self.layout.nodes).filter(is_allowed);
        let count = u32::try_from(allowed().count()).ok().filter(|count| *count > 0)?;
        for core in free.iter().filter(|core| is_allowed(&(*core / self.cores_per_node))) {
            nodes.entry(core / self.cores_per_node).or_default().push(*core);
        }
        let on = want.nodes.unwrap_or(count);
        let default = |node| want.tasks_per_node.unwrap_or(self.layout.tasks_on(node));
        let tasks = want
            .tasks
            .unwrap_or_else(|| allowed().take(on as usize).map(default).fold(0, u32::saturating_add));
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
    use scheduler_job::steps::StepGpus;

    fn allocator(nodes: u32, ranks_per_node: u32) -> Allocator {
        let mut allocator = Allocator::new(TaskLayout::new(nodes, ranks_per_node, 0), 0, 4);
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
    fn steps_divide_the_cores_of_an_uneven_job() {
        // Three tasks of four cores each.
        let mut allocator = Allocator::new(TaskLayout::new(2, 2, 3), 8, 0);
        (0..3).for_each(|rank| allocator.register(rank));
        let want = |tasks, cores_per_task| Want { tasks, cores_per_task, ..Want::default() };
        assert_eq!(one(&mut allocator, want(None, None)), [0, 1, 2]);
        assert_eq!(one(&mut allocator, want(Some(6), None)), [0, 0, 0, 2, 2, 2], "one core each");
        assert!(allocator.enqueue(0, want(Some(2), Some(8))).unwrap_err().contains("8 CPUs per node"));
        for (step, cores) in [(1, 8), (2, 2), (3, 2), (4, 1)] {
            allocator.enqueue(step, want(Some(1), Some(cores))).unwrap();
        }
        assert_eq!(granted_ranks(&mut allocator), [(1, vec![0]), (2, vec![2]), (3, vec![2])]);
    }

    #[test]
    fn a_step_waits_for_ranks_to_connect() {
        let mut allocator = Allocator::new(TaskLayout::new(2, 1, 0), 0, 0);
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
        assert_eq!(masks(Some(StepGpus::Total(3))), Some(vec![0b11, 0b11, 0b1, 0b1]));
        assert_eq!(masks(Some(StepGpus::TasksPerGpu(1))), Some(vec![0b1, 0b10, 0b1, 0b10]));
        assert_eq!(masks(Some(StepGpus::TasksPerGpu(2))), Some(vec![0b1; 4]));
        assert_eq!((masks(Some(StepGpus::PerTask(3))), masks(Some(StepGpus::Total(9)))), (None, None));
    }
}
