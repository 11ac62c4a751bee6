//! Allocation of a job's GPUs to its steps. This module does no I/O. A set of GPUs is a bit mask of
//! positions among the job's GPUs on one node.

use crate::gpu::{numa, positions};
use scheduler_job::steps::StepGpus;
use scheduler_job::steps::wire::Run;
use scheduler_job::variables::{GPU_NUMA_NODES, VISIBLE_DEVICES};
use std::collections::{BTreeMap, BTreeSet};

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
            let tasks = spare.map_or(0, |spare| match request {
                StepGpus::TasksPerGpu(count) => spare.saturating_mul(count),
                _ => spare.checked_div(per_task).unwrap_or(u32::MAX),
            });
            ranks.iter().copied().take(tasks as usize)
        });
        let ranks = choose(&usable.collect())?;
        let nodes = by_node(&ranks);
        let mut masks = Vec::new();
        for (index, (node, tasks)) in nodes.iter().enumerate() {
            let (per_node, per_task) = (per_node as usize, per_task as usize);
            masks.extend((0..tasks.len()).map(|task| {
                let (skip, take) = match request {
                    StepGpus::PerTask(_) => (task * per_task, per_task),
                    StepGpus::TasksPerGpu(count) => (task / count as usize, 1),
                    StepGpus::Total(count) => {
                        (0, (count as usize).saturating_sub(index).div_ceil(nodes.len()))
                    }
                    _ => (0, per_node + tasks.len() * per_task),
                };
                positions(free_gpus(*node)).skip(skip).take(take).fold(0, |mask, gpu| mask | 1 << gpu)
            }));
        }
        Some(((ranks, masks), nodes.len()))
    };
    let found = match request {
        StepGpus::PerTask(count) | StepGpus::PerTaskShared(count) => attempt(0, count),
        StepGpus::TasksPerGpu(_) => attempt(0, 0),
        StepGpus::PerNode(count) => attempt(count, 0),
        StepGpus::Total(count) => (0..=count.min(u64::BITS)).find_map(|per_node| {
            // Each node needs at least one GPU.
            attempt(per_node, 0)
                .filter(|(_, nodes)| (*nodes..=per_node as usize * nodes).contains(&(count as usize)))
        }),
    };
    found.map(|(placement, _)| placement)
}

/// The job's GPUs on a rank's node, given the rank's environment.
pub(super) fn job_gpus(own: &BTreeMap<String, String>) -> Vec<&str> {
    own.get(VISIBLE_DEVICES).into_iter().flat_map(|list| list.split_terminator(',')).collect()
}

/// Restricts a task's environment to the GPUs that its step has been granted.
pub(super) fn select_gpus(
    run: &Run,
    own: &BTreeMap<String, String>,
    env: &mut BTreeMap<String, String>,
) -> Result<(), String> {
    let Some(mask) = run.step.gpus.get(run.task as usize) else { return Ok(()) };
    let all = job_gpus(own);
    let selected: Option<Vec<&str>> = positions(*mask).map(|position| all.get(position).copied()).collect();
    let selected = selected.ok_or_else(|| {
        format!("cannot assign the step's GPUs: the job has only {} on this node", all.len())
    })?;
    env.insert(VISIBLE_DEVICES.into(), selected.join(","));
    let node = |task: usize| run.step.ranks.get(task).map(|rank| rank / run.step.ranks_per_node.max(1));
    let local = run.step.gpus.iter().enumerate().filter(|(task, _)| node(*task) == node(run.task as usize));
    let on_node = local.fold(0, |union, (_, mask)| union | mask);
    env.insert("SLURM_GPUS_ON_NODE".into(), on_node.count_ones().to_string());
    let indices: Vec<&str> = own.get("SLURM_JOB_GPUS").into_iter().flat_map(|list| list.split(',')).collect();
    let indices: Vec<&str> =
        positions(on_node).filter_map(|position| indices.get(position).copied()).collect();
    env.insert("SLURM_STEP_GPUS".into(), indices.join(","));
    Ok(())
}

/// The NUMA node of a task's GPU, given the task's environment and that of its rank.
pub(super) fn numa_node(env: &BTreeMap<String, String>, own: &BTreeMap<String, String>) -> Option<u32> {
    let known: BTreeMap<&str, &str> =
        job_gpus(own).into_iter().zip(own.get(GPU_NUMA_NODES)?.split(',')).collect();
    let nodes: Vec<u32> =
        job_gpus(env).iter().map(|gpu| known.get(gpu)?.parse().ok()).collect::<Option<_>>()?;
    // If all of the job's GPUs share a node, the shim has already decided on the binding.
    known.values().any(|node| Some(node) != known.values().next()).then_some(())?;
    let number = |name: &str| env.get(name)?.parse().ok();
    numa::node_of(&nodes, number("SLURM_LOCALID")?, number("SLURM_NTASKS_PER_NODE")?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler_job::steps::environment::of_task;
    use scheduler_job::steps::wire::Granted;

    #[test]
    fn a_task_gets_its_granted_gpus_and_their_numa_node() {
        let own = [(VISIBLE_DEVICES, "a,b,c,d"), (GPU_NUMA_NODES, "0,0,1,1")];
        let own = own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let task = |gpus: Vec<u64>| {
            let step = Granted { ranks: vec![0, 1], ranks_per_node: 2, gpus, ..Granted::default() };
            let run = Run { step, task: 1, ..Run::default() };
            let mut env = of_task(&run, &own);
            select_gpus(&run, &own, &mut env)?;
            Ok::<_, String>((env[VISIBLE_DEVICES].clone(), numa_node(&env, &own)))
        };
        assert_eq!(task(vec![]), Ok(("a,b,c,d".into(), None)));
        assert_eq!(task(vec![0b11, 0b1100]), Ok(("c,d".into(), Some(1))));
        assert_eq!(task(vec![0b110, 0b110]), Ok(("b,c".into(), Some(1))));
        assert_eq!(task(vec![0, 0]), Ok((String::new(), None)));
        assert!(task(vec![1, 0b10000]).unwrap_err().contains("only 4"));
    }
}
