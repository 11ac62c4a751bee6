//! Slurm's environment variables, for jobs submitted through the Slurm commands.

use crate::files::{Prepare, Start};

/// The variables' names and values.
pub(crate) fn variables(prepare: &Prepare, start: &Start) -> Vec<(&'static str, String)> {
    let (nodes, ranks_per_node) = (prepare.nodes, prepare.local_world_size);
    let cores = prepare.cores / ranks_per_node.max(1);
    let on_each = |count: u32| if nodes > 1 { format!("{count}(x{nodes})") } else { count.to_string() };
    let mut all = vec![
        ("SLURM_JOB_ID", prepare.job.to_string()),
        ("SLURM_JOBID", prepare.job.to_string()),
        ("SLURM_JOB_NAME", prepare.name.clone()),
        ("SLURM_JOB_USER", prepare.user.clone()),
        (
            "SLURM_JOB_PARTITION",
            if prepare.group.is_empty() { "default".into() } else { prepare.group.clone() },
        ),
        ("SLURM_SUBMIT_DIR", prepare.working_directory.clone()),
        ("SLURM_NNODES", nodes.to_string()),
        ("SLURM_JOB_NUM_NODES", nodes.to_string()),
        ("SLURM_JOB_NODELIST", start.hosts.join(",")),
        ("SLURM_NODELIST", start.hosts.join(",")),
        ("SLURM_NTASKS", prepare.world_size.to_string()),
        ("SLURM_NPROCS", prepare.world_size.to_string()),
        ("SLURM_NTASKS_PER_NODE", ranks_per_node.to_string()),
        ("SLURM_TASKS_PER_NODE", on_each(ranks_per_node)),
        ("SLURM_PROCID", prepare.rank.to_string()),
        ("SLURM_LOCALID", prepare.local_rank.to_string()),
        ("SLURM_NODEID", prepare.node_rank.to_string()),
        ("SLURM_RESTART_COUNT", prepare.restart_count.to_string()),
        ("SLURM_CPUS_ON_NODE", prepare.cores.max(ranks_per_node).to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", on_each(prepare.cores.max(ranks_per_node))),
        ("SLURM_LAUNCH_NODE_IPADDR", start.master_address.clone()),
    ];
    all.extend(start.hosts.get(prepare.node_rank as usize).map(|host| ("SLURMD_NODENAME", host.clone())));
    // Programs use this variable to detect `srun`. In a batch script, the script's `srun` sets it.
    if !prepare.batch {
        all.push(("SLURM_STEP_NODELIST", start.hosts.join(",")));
    }
    if prepare.memory_bytes > 0 {
        all.push(("SLURM_MEM_PER_NODE", (prepare.memory_bytes >> 20).to_string()));
    }
    if cores > 0 {
        all.push(("SLURM_CPUS_PER_TASK", cores.to_string()));
    }
    if prepare.gpus != 0 {
        let count = prepare.gpus.count_ones().to_string();
        all.extend([("SLURM_GPUS_ON_NODE", count.clone()), ("SLURM_GPUS_PER_NODE", count)]);
    }
    if let (Some(array), Some(number)) = (prepare.array, prepare.array_index) {
        all.push(("SLURM_ARRAY_JOB_ID", array.to_string()));
        all.push(("SLURM_ARRAY_TASK_ID", number.to_string()));
        all.push(("SLURM_ARRAY_TASK_COUNT", prepare.array_jobs.to_string()));
        let ranges = prepare.array_numbers.split(',').filter_map(|part| part.split(':').next());
        let ends = ranges.flat_map(|range| range.split('-')).filter_map(|end| end.parse::<u32>().ok());
        let last = ends.clone().max().unwrap_or(prepare.array_jobs.saturating_sub(1));
        all.push(("SLURM_ARRAY_TASK_MIN", ends.min().unwrap_or(0).to_string()));
        all.push(("SLURM_ARRAY_TASK_MAX", last.to_string()));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn variables_describe_node_resources_and_array_bounds() {
        let prepare = Prepare {
            nodes: 2,
            node_rank: 1,
            local_world_size: 2,
            cores: 8,
            gpus: 0b1100,
            memory_bytes: 4 << 30,
            array: Some(12),
            array_index: Some(7),
            array_numbers: "3-11:4,40".into(),
            ..Prepare::default()
        };
        let start = Start { hosts: vec!["a".into(), "b".into()], ..Start::default() };
        let all: BTreeMap<_, _> = variables(&prepare, &start).into_iter().collect();
        for (name, value) in [
            ("SLURMD_NODENAME", "b"),
            ("SLURM_STEP_NODELIST", "a,b"),
            ("SLURM_JOB_CPUS_PER_NODE", "8(x2)"),
            ("SLURM_GPUS_PER_NODE", "2"),
            ("SLURM_MEM_PER_NODE", "4096"),
            ("SLURM_ARRAY_TASK_MIN", "3"),
            ("SLURM_ARRAY_TASK_MAX", "40"),
        ] {
            assert_eq!(all[name], value, "{name}");
        }
    }
}
