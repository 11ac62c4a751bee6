//! Slurm's environment variables, for jobs submitted through the Slurm commands.

use crate::files::{Prepare, Start};
use crate::gpu::positions;
use scheduler_job::steps::cancellation_notice;
use scheduler_job::tasks::per_node_list;
use scheduler_job::variables::OPEN_MODE;

/// The line that Slurm writes to a job's error file when it ends the job. `cause` is as in `StopRank.cause`.
pub(super) fn stop_notice(prepare: &Prepare, host: &str, cause: &str) -> Option<String> {
    let due_to = match cause {
        "cancellation" => "",
        "time-limit" => " DUE TO TIME LIMIT",
        "requeue" => " DUE TO JOB REQUEUE",
        "preemption" => " DUE TO PREEMPTION",
        "node-failure" => " DUE TO NODE FAILURE",
        _ => return None,
    };
    prepare.slurm.then(|| cancellation_notice(&format!("JOB {}", prepare.job), host, due_to))
}

/// The line for a job's error file after the kernel has killed one of its processes.
pub(super) fn out_of_memory_notice(prepare: &Prepare, reason: &str) -> Option<String> {
    let reason = reason.replace("--memory", "--mem");
    prepare
        .slurm
        .then(|| format!("slurmstepd: error: Detected oom-kill event(s) in job {}: {reason}", prepare.job))
}

/// The variables' names and values.
pub(crate) fn variables(prepare: &Prepare, start: &Start) -> Vec<(&'static str, String)> {
    let (layout, nodes, ranks_per_node) = (prepare.layout(), prepare.nodes, prepare.local_world_size);
    let cores = prepare.cores / ranks_per_node.max(1);
    let tasks_per_node = per_node_list((0..nodes).map(|node| layout.tasks_on(node)));
    let cores_on = |node| match ranks_per_node.saturating_sub(layout.tasks_on(node)) {
        idle if prepare.exclusive_cores == 0 => prepare.cores_per_node() - idle * cores.max(1),
        _ => prepare.cores_per_node(),
    };
    let task = layout.task_of(prepare.rank).unwrap_or(0);
    let submit_dir = prepare.env.get("SLURM_SUBMIT_DIR").unwrap_or(&prepare.working_directory);
    let mut all = vec![
        ("SLURM_JOB_ID", prepare.job.to_string()),
        ("SLURM_JOBID", prepare.job.to_string()),
        ("SLURM_JOB_NAME", prepare.name.clone()),
        ("SLURM_JOB_USER", prepare.user.clone()),
        (
            "SLURM_JOB_PARTITION",
            if prepare.group.is_empty() { "default".into() } else { prepare.group.clone() },
        ),
        ("SLURM_SUBMIT_DIR", submit_dir.clone()),
        ("SLURM_CLUSTER_NAME", "firefly".into()),
        ("SLURM_JOB_UID", prepare.uid.to_string()),
        ("SLURM_JOB_GID", prepare.gid.to_string()),
        ("SLURM_NNODES", nodes.to_string()),
        ("SLURM_JOB_NUM_NODES", nodes.to_string()),
        ("SLURM_JOB_NODELIST", start.hosts.join(",")),
        ("SLURM_NODELIST", start.hosts.join(",")),
        ("SLURM_NTASKS", layout.tasks.to_string()),
        ("SLURM_NPROCS", layout.tasks.to_string()),
        ("SLURM_NTASKS_PER_NODE", ranks_per_node.to_string()),
        ("SLURM_TASKS_PER_NODE", tasks_per_node.clone()),
        ("SLURM_PROCID", task.to_string()),
        ("SLURM_LOCALID", prepare.local_rank.to_string()),
        ("SLURM_NODEID", prepare.node_rank.to_string()),
        ("SLURM_RESTART_COUNT", prepare.restart_count.to_string()),
        ("SLURM_CPUS_ON_NODE", cores_on(prepare.node_rank).to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", per_node_list((0..nodes).map(cores_on))),
        ("SLURM_LAUNCH_NODE_IPADDR", start.master_address.clone()),
    ];
    all.extend(start.hosts.get(prepare.node_rank as usize).map(|host| ("SLURMD_NODENAME", host.clone())));
    // Programs use this variable to detect `srun`. In a batch script, the script's `srun` sets it.
    if !prepare.batch {
        let first = task.saturating_sub(prepare.local_rank);
        let here: Vec<String> =
            (first..first + layout.tasks_on(prepare.node_rank)).map(|task| task.to_string()).collect();
        all.extend([
            ("SLURM_GTIDS", here.join(",")),
            ("SLURM_STEP_NODELIST", start.hosts.join(",")),
            ("SLURM_STEP_ID", "0".into()),
            ("SLURM_STEPID", "0".into()),
            ("SLURM_STEP_NUM_NODES", nodes.to_string()),
            ("SLURM_STEP_NUM_TASKS", layout.tasks.to_string()),
            ("SLURM_STEP_TASKS_PER_NODE", tasks_per_node),
        ]);
    }
    if prepare.append {
        all.push((OPEN_MODE, "a".into()));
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
        let indices: Vec<String> = positions(prepare.gpus).map(|index| index.to_string()).collect();
        all.push((if prepare.batch { "SLURM_JOB_GPUS" } else { "SLURM_STEP_GPUS" }, indices.join(",")));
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
        let step =
            prepare.array_numbers.split_once(':').map(|(_, step)| step).filter(|step| !step.contains(','));
        all.push(("SLURM_ARRAY_TASK_STEP", step.unwrap_or("1").to_owned()));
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
