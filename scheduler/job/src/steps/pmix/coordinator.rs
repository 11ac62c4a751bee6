//! The part of PMIx that spans nodes: barriers, requests for data, and failures. This module does no I/O.

use super::protocol::{Node, Order, Report};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// `PMIX_ERR_NOT_FOUND`.
const NOT_FOUND: i32 = -46;

/// The reason to end a step, whose other tasks would wait forever.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::steps) struct Failure {
    pub(in crate::steps) cause: String,
    /// The step's exit code. 0 leaves it to the tasks.
    pub(in crate::steps) code: i32,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Orders for these nodes, all with the same data.
    Send(Vec<(usize, Order)>, Vec<u8>),
    Fail(Failure),
}

/// The request numbers and data with which a node has entered barriers, the oldest first.
type Arrivals = VecDeque<(u64, Vec<u8>)>;

pub(super) struct Coordinator {
    pub(super) nodes: Vec<Node>,
    node_of_task: BTreeMap<u32, usize>,
    /// The open barriers, by their participants and by node.
    fences: BTreeMap<Vec<u32>, BTreeMap<usize, Arrivals>>,
    /// A step whose programs do not use MPI must not fail when one of them exits.
    uses_mpi: bool,
    unfinished: Option<Failure>,
}

impl Coordinator {
    pub(super) fn new(nodes: Vec<Node>) -> Self {
        let tasks =
            nodes.iter().enumerate().flat_map(|(at, node)| node.tasks.iter().map(move |task| (*task, at)));
        Self {
            node_of_task: tasks.collect(),
            nodes,
            fences: BTreeMap::new(),
            uses_mpi: false,
            unfinished: None,
        }
    }

    pub(super) fn node_of(&self, task: u32) -> Option<usize> {
        self.node_of_task.get(&task).copied()
    }

    pub(super) fn handle(&mut self, from: usize, report: Report, data: Vec<u8>) -> Option<Action> {
        let send = |node, order, data| Some(Action::Send(vec![(node, order)], data));
        let process = |task| format!("process {task} on {}", self.nodes[from].name);
        match report {
            Report::Ready { .. } | Report::NotInstalled { .. } => return None,
            Report::Fence { request, tasks } => return self.enter_fence(from, request, tasks, data),
            Report::Fetch { request, task } => {
                return match self.node_of(task) {
                    Some(owner) => send(owner, Order::Serve { node: from, request, task }, data),
                    None => send(from, Order::Reply { request, status: NOT_FOUND }, data),
                };
            }
            Report::Served { node, request, status } => {
                return send(node, Order::Reply { request, status }, data);
            }
            Report::Aborted { task, code } => {
                let cause = format!("{} aborted with code {code}", process(task));
                return Some(Action::Fail(Failure { cause, code: code & 0xff }));
            }
            Report::Connected => self.uses_mpi = true,
            Report::Unfinished { task, was_connected } => {
                let call = if was_connected { "MPI_Finalize" } else { "MPI_Init" };
                let cause = format!("{} exited without calling {call}", process(task));
                self.unfinished.get_or_insert(Failure { cause, code: 0 });
            }
        }
        self.unfinished.take_if(|_| self.uses_mpi).map(Action::Fail)
    }

    fn enter_fence(&mut self, from: usize, request: u64, tasks: Vec<u32>, data: Vec<u8>) -> Option<Action> {
        let nodes = match tasks.is_empty() {
            true => self.nodes.len(),
            false => tasks.iter().filter_map(|task| self.node_of(*task)).collect::<BTreeSet<_>>().len(),
        };
        let arrived = self.fences.entry(tasks).or_default();
        arrived.entry(from).or_default().push_back((request, data));
        if arrived.len() < nodes {
            return None;
        }
        let (mut orders, mut all_data) = (Vec::new(), Vec::new());
        arrived.retain(|node, arrivals| {
            if let Some((request, data)) = arrivals.pop_front() {
                orders.push((*node, Order::Reply { request, status: 0 }));
                all_data.extend(data);
            }
            !arrivals.is_empty()
        });
        self.fences.retain(|_, arrived| !arrived.is_empty());
        Some(Action::Send(orders, all_data))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coordinator() -> Coordinator {
        let node = |(name, tasks): (&str, &[u32])| Node {
            name: name.into(),
            shares_host: false,
            tasks: tasks.into(),
        };
        Coordinator::new([("a", &[0, 1][..]), ("b", &[2]), ("c", &[3])].map(node).into())
    }

    #[test]
    fn a_fence_waits_for_the_nodes_of_its_tasks_and_keeps_its_order() {
        let mut coordinator = coordinator();
        let mut enter = |node, request, tasks: &[u32], data: &str| {
            coordinator.handle(node, Report::Fence { request, tasks: tasks.into() }, data.into())
        };
        let done = |requests: &[(usize, u64)], data: &str| {
            let orders = requests.iter().map(|&(node, request)| (node, Order::Reply { request, status: 0 }));
            Some(Action::Send(orders.collect(), data.into()))
        };
        assert_eq!([enter(1, 1, &[], "b"), enter(1, 2, &[], "B"), enter(0, 1, &[], "a")], [None, None, None]);
        assert_eq!(enter(0, 2, &[0, 1, 3], "x"), None);
        assert_eq!(enter(2, 1, &[0, 1, 3], "y"), done(&[(0, 2), (2, 1)], "xy"));
        assert_eq!(enter(2, 2, &[], "c"), done(&[(0, 1), (1, 1), (2, 2)], "abc"));
        assert_eq!(enter(2, 3, &[], "C"), None);
        assert_eq!(enter(0, 3, &[], "A"), done(&[(0, 3), (1, 2), (2, 3)], "ABC"));
        assert!(coordinator.fences.is_empty());
    }

    #[test]
    fn an_early_exit_fails_only_a_step_that_uses_mpi() {
        let mut coordinator = coordinator();
        assert_eq!(
            coordinator.handle(1, Report::Unfinished { task: 2, was_connected: false }, Vec::new()),
            None
        );
        let failure = Failure { cause: "process 2 on b exited without calling MPI_Init".into(), code: 0 };
        assert_eq!(coordinator.handle(0, Report::Connected, Vec::new()), Some(Action::Fail(failure)));
    }
}
