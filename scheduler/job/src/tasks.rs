//! The tasks of a job, and the variables that describe them to PyTorch.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Selects torchrun's variables in a Slurm job: `all`, `none`, or by default those that mislead no library.
const TORCH_VARIABLES: &str = "FIREFLY_TORCH_ENV";
/// Libraries such as Lightning take this variable as proof that torchrun started the process.
const RUN_ID: &str = "TORCHELASTIC_RUN_ID";
/// The variables that describe a process's place in its group.
pub const RENDEZVOUS_VARIABLES: [&str; 7] =
    ["MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"];

/// Removes the variables of torchrun that a Slurm job does not want. `is_exported` tells which ones the user has set.
pub fn select_torch_variables(env: &mut BTreeMap<String, String>, is_exported: impl Fn(&str) -> bool) {
    // submitit sets the variables itself, and fails if any of them exists.
    let default = if env.contains_key("SUBMITIT_EXECUTOR") { "none" } else { "" };
    let choice = env.get(TORCH_VARIABLES).map_or(default, String::as_str).to_owned();
    if choice == "none" {
        env.retain(|name, _| !RENDEZVOUS_VARIABLES.contains(&name.as_str()) || is_exported(name));
    }
    if let Some(job) = env.get("FIREFLY_JOB_ID").filter(|_| choice == "all") {
        env.insert(RUN_ID.into(), format!("j{job}"));
    } else if !is_exported(RUN_ID) {
        env.remove(RUN_ID);
    }
}

/// How a job's tasks are distributed. Every node has the same number of ranks, but with an uneven task count the last
/// rank of each of the last nodes runs no task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLayout {
    pub nodes: u32,
    pub ranks_per_node: u32,
    pub tasks: u32,
}

impl TaskLayout {
    /// With 0 `tasks`, every rank runs one.
    pub fn new(nodes: u32, ranks_per_node: u32, tasks: u32) -> Self {
        let (nodes, ranks_per_node) = (nodes.max(1), ranks_per_node.max(1));
        Self {
            nodes,
            ranks_per_node,
            tasks: if tasks == 0 { nodes.saturating_mul(ranks_per_node) } else { tasks },
        }
    }

    /// The number of tasks on the node with this index.
    pub fn tasks_on(self, node: u32) -> u32 {
        self.tasks / self.nodes + u32::from(node < self.tasks % self.nodes)
    }

    /// The number of the task that a rank runs, if it runs one.
    pub fn task_of(self, rank: u32) -> Option<u32> {
        let (node, local_rank) = (rank / self.ranks_per_node, rank % self.ranks_per_node);
        let before = node * (self.tasks / self.nodes) + node.min(self.tasks % self.nodes);
        (node < self.nodes && local_rank < self.tasks_on(node)).then_some(before + local_rank)
    }
}

/// Formats a count for each node as Slurm does: `2(x3),1`.
pub fn per_node_list(counts: impl IntoIterator<Item = u32>) -> String {
    let counts: Vec<u32> = counts.into_iter().collect();
    let group = |same: &[u32]| match same {
        [count] => count.to_string(),
        _ => format!("{}(x{})", same[0], same.len()),
    };
    counts.chunk_by(|a, b| a == b).map(group).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_nodes_run_one_task_fewer() {
        let layout = TaskLayout::new(3, 2, 4);
        let tasks: Vec<_> = (0..6).map(|rank| layout.task_of(rank)).collect();
        assert_eq!(tasks, [Some(0), Some(1), Some(2), None, Some(3), None]);
        assert_eq!(per_node_list((0..3).map(|node| layout.tasks_on(node))), "2,1(x2)");
        assert_eq!(TaskLayout::new(3, 2, 0).task_of(5), Some(5));
    }

    #[test]
    fn torch_variables_follow_the_choice_and_exported_ones_stay() {
        let selected = |more: &[(&str, &str)]| {
            let base = [("FIREFLY_JOB_ID", "3"), (RUN_ID, "j3"), ("RANK", "0"), ("MASTER_PORT", "1")];
            let mut env = base.iter().chain(more).map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
            select_torch_variables(&mut env, |name| name == "MASTER_PORT");
            [RUN_ID, "RANK", "MASTER_PORT"].map(|name| env.contains_key(name))
        };
        assert_eq!(selected(&[]), [false, true, true]);
        assert_eq!(selected(&[("SUBMITIT_EXECUTOR", "slurm")]), [false, false, true]);
        assert_eq!(selected(&[("SUBMITIT_EXECUTOR", "slurm"), (TORCH_VARIABLES, "all")]), [true; 3]);
    }
}
