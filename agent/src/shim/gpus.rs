//! The GPUs that a rank sees, and the NUMA node that it runs on.

use crate::files::Prepare;
use crate::gpu::numa;
use scheduler_job::variables::{DEVICE_ORDER, GPU_BIND, GPU_NUMA_NODES, GPUS_PER_TASK, VISIBLE_DEVICES};
use std::collections::BTreeMap;

/// Sets the variables that name the rank's GPUs, whatever the submitter's were.
pub(super) fn set_variables(prepare: &Prepare, env: &mut BTreeMap<String, String>) {
    let indices = prepare.cuda_indices.as_ref().filter(|indices| !indices.is_empty());
    if indices.is_some() {
        // Steps, NUMA binding and metrics assume this order. With another, the job still sees only its own GPUs.
        env.entry(DEVICE_ORDER.into()).or_insert_with(|| "PCI_BUS_ID".into());
    }
    let indices = indices.map(|indices| indices.iter().map(usize::to_string).collect());
    if let Some(ids) = indices.or_else(|| prepare.gpu_ids()) {
        env.insert(VISIBLE_DEVICES.into(), task_share(prepare, &ids).unwrap_or(&ids).join(","));
    }
    env.remove(GPU_NUMA_NODES);
    if let Some(nodes) = numa_nodes(prepare).filter(|_| prepare.batch) {
        env.insert(GPU_NUMA_NODES.into(), nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
    }
}

/// The NUMA node to bind the rank to, and the number of CPUs that the job needs there.
pub(super) fn numa_node(prepare: &Prepare) -> Option<(u32, usize)> {
    let nodes = numa_nodes(prepare)?;
    let node = match task_share(prepare, &nodes) {
        Some(own) => numa::node_of(own, 0, 1),
        // A batch script may use any of the job's GPUs. Its steps are bound separately.
        None if prepare.batch => numa::node_of(&nodes, 0, 1),
        None => numa::node_of(&nodes, prepare.local_rank as usize, prepare.local_world_size as usize),
    };
    let cores = prepare.numa_cores?.max(prepare.local_world_size);
    Some((node?, numa::cpus_per_node(&nodes, cores)))
}

/// The NUMA node of each of the job's GPUs, if binding is enabled and all are known.
fn numa_nodes(prepare: &Prepare) -> Option<Vec<u32>> {
    let devices = prepare.devices.as_ref().filter(|all| prepare.numa_cores.is_some() && !all.is_empty())?;
    devices.iter().map(|device| device.numa_node).collect()
}

/// The rank's part of the job's GPUs under `srun --gpus-per-task`, outside a batch script.
fn task_share<'a, T>(prepare: &Prepare, all: &'a [T]) -> Option<&'a [T]> {
    let is_bound = prepare.env.get(GPU_BIND).is_none_or(|bind| bind != "none");
    let count = prepare.env.get(GPUS_PER_TASK).filter(|_| prepare.slurm && !prepare.batch && is_bound)?;
    all.chunks_exact(count.parse().ok().filter(|count| *count > 0)?).nth(prepare.local_rank as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::Device;

    /// The second of two ranks, in a job with GPUs on these NUMA nodes.
    fn prepare(nodes: &[u32]) -> Prepare {
        let device = |(id, node): (usize, &u32)| Device {
            id: format!("GPU-{id}"),
            numa_node: Some(*node),
            ..Device::default()
        };
        let devices = Some(nodes.iter().enumerate().map(device).collect());
        Prepare { devices, local_rank: 1, local_world_size: 2, numa_cores: Some(8), ..Prepare::default() }
    }

    fn visible(prepare: &Prepare) -> String {
        let mut env = [(VISIBLE_DEVICES.to_owned(), "7".to_owned())].into();
        set_variables(prepare, &mut env);
        env[VISIBLE_DEVICES].clone()
    }

    #[test]
    fn a_rank_sees_the_gpus_of_its_job_or_task() {
        assert_eq!(visible(&prepare(&[])), "");
        assert_eq!(visible(&Prepare::default()), "7", "a job with whole nodes may select its own");
        let mut job = Prepare { slurm: true, ..prepare(&[0, 0, 1, 1]) };
        assert_eq!((visible(&job), numa_node(&job)), ("GPU-0,GPU-1,GPU-2,GPU-3".into(), None));
        job.env.insert(GPUS_PER_TASK.into(), "2".into());
        assert_eq!((visible(&job), numa_node(&job)), ("GPU-2,GPU-3".into(), Some((1, 4))));
        assert_eq!(visible(&Prepare { cuda_indices: Some(vec![0, 1, 2, 3]), ..job.clone() }), "2,3");
        assert_eq!(visible(&Prepare { batch: true, ..job.clone() }), "GPU-0,GPU-1,GPU-2,GPU-3");
        job.env.insert(GPU_BIND.into(), "none".into());
        assert_eq!(visible(&job), "GPU-0,GPU-1,GPU-2,GPU-3");
    }

    #[test]
    fn a_batch_script_is_bound_only_if_all_gpus_share_a_node() {
        assert_eq!(numa_node(&prepare(&[0, 1])), Some((1, 4)));
        assert_eq!(numa_node(&Prepare { batch: true, ..prepare(&[0, 1]) }), None);
        assert_eq!(numa_node(&Prepare { batch: true, ..prepare(&[1, 1]) }), Some((1, 8)));
        assert_eq!(numa_node(&Prepare { numa_cores: None, ..prepare(&[0, 1]) }), None);
    }
}
