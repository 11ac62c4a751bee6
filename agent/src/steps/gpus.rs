//! Allocation of a job's GPUs to its steps. This module does no I/O. A set of GPUs is a bit mask of
//! positions among the job's GPUs on one node.

use crate::gpu::positions;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The GPUs that a step requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepGpus {
    /// Each task gets this number for itself.
    PerTask(u32),
    /// This number for each task, shared by the tasks on a node.
    PerTaskShared(u32),
    /// The tasks on each node share this number.
    PerNode(u32),
    /// This number in total, divided evenly among the step's nodes.
    Total(u32),
}

/// A step's ranks, and the GPUs of each.
pub(super) type Placement = (Vec<u32>, Vec<u64>);

/// Selects ranks and GPUs for a step. `choose` selects ranks among candidates, and `free_gpus`
/// returns the unused GPUs of a node.
pub(super) fn place(
    request: StepGpus,
    free_ranks: &BTreeSet<u32>,
    ranks_per_node: u32,
    free_gpus: impl Fn(u32) -> u64,
    choose: impl Fn(&BTreeSet<u32>) -> Option<Vec<u32>>,
) -> Option<Placement> {
    let by_node = |ranks: &[u32]| {
        let mut nodes = BTreeMap::<u32, Vec<u32>>::new();
        ranks.iter().for_each(|rank| nodes.entry(rank / ranks_per_node).or_default().push(*rank));
        nodes
    };
    let candidates = by_node(&free_ranks.iter().copied().collect::<Vec<_>>());
    let attempt = |per_node: u32, per_task: u32| {
        let usable = candidates.iter().flat_map(|(node, ranks)| {
            let spare = free_gpus(*node).count_ones().checked_sub(per_node);
            let tasks = spare.map_or(0, |spare| spare.checked_div(per_task).unwrap_or(u32::MAX));
            ranks.iter().copied().take(tasks as usize)
        });
        let ranks = choose(&usable.collect())?;
        let nodes = by_node(&ranks);
        let mut masks = Vec::new();
        for (node, tasks) in &nodes {
            let (per_node, per_task) = (per_node as usize, per_task as usize);
            masks.extend((0..tasks.len()).map(|task| {
                let (skip, take) = match request {
                    StepGpus::PerTask(_) => (task * per_task, per_task),
                    _ => (0, per_node + tasks.len() * per_task),
                };
                positions(free_gpus(*node)).skip(skip).take(take).fold(0, |mask, gpu| mask | 1 << gpu)
            }));
        }
        Some(((ranks, masks), nodes.len()))
    };
    let found = match request {
        StepGpus::PerTask(count) | StepGpus::PerTaskShared(count) => attempt(0, count),
        StepGpus::PerNode(count) => attempt(count, 0),
        StepGpus::Total(count) => (0..=count.min(u64::BITS)).find_map(|per_node| {
            attempt(per_node, 0).filter(|(_, nodes)| per_node as usize * nodes >= count as usize)
        }),
    };
    found.map(|(placement, _)| placement)
}
