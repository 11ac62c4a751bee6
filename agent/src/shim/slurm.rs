//! Slurm's variables, for jobs that were submitted its way.

use crate::files::{Prepare, Start};

/// Names and values.
pub(crate) fn variables(prepare: &Prepare, start: &Start) -> Vec<(&'static str, String)> {
    let (nodes, each) = (prepare.nodes, prepare.local_world_size);
    let cores = prepare.cores / each.max(1);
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
        ("SLURM_NTASKS_PER_NODE", each.to_string()),
        ("SLURM_TASKS_PER_NODE", if nodes > 1 { format!("{each}(x{nodes})") } else { each.to_string() }),
        ("SLURM_PROCID", prepare.rank.to_string()),
        ("SLURM_LOCALID", prepare.local_rank.to_string()),
        ("SLURM_NODEID", prepare.node_rank.to_string()),
        ("SLURM_RESTART_COUNT", prepare.restart_count.to_string()),
        ("SLURM_CPUS_ON_NODE", prepare.cores.max(each).to_string()),
    ];
    if cores > 0 {
        all.push(("SLURM_CPUS_PER_TASK", cores.to_string()));
    }
    if prepare.gpus != 0 {
        all.push(("SLURM_GPUS_ON_NODE", prepare.gpus.count_ones().to_string()));
    }
    if let (Some(array), Some(number)) = (prepare.array, prepare.array_index) {
        all.push(("SLURM_ARRAY_JOB_ID", array.to_string()));
        all.push(("SLURM_ARRAY_TASK_ID", number.to_string()));
        all.push(("SLURM_ARRAY_TASK_COUNT", prepare.array_jobs.to_string()));
    }
    all
}
