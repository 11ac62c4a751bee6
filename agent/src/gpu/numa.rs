//! Binding of a process to the NUMA node of its GPU. Host buffers for copies to and from the GPU
//! then stay off the link between the sockets.

use std::collections::BTreeSet;
use std::path::Path;

/// The number of NUMA nodes that a memory policy can name here.
const MAX_NODES: usize = 1024;

/// The NUMA node for one of `processes` that all see GPUs on `nodes`. `None` if it is uncertain
/// which GPU the process will use, because a wrong binding is worse than none.
pub(crate) fn node_of(nodes: &[u32], process: usize, processes: usize) -> Option<u32> {
    if nodes.iter().all(|node| Some(node) == nodes.first()) {
        return nodes.first().copied();
    }
    // By convention, each process uses the GPU with its local rank.
    nodes.get(process).copied().filter(|_| processes == nodes.len())
}

/// The CPUs that a job with `cores` needs on each NUMA node of its GPUs.
pub(crate) fn cpus_per_node(nodes: &[u32], cores: u32) -> usize {
    (cores as usize).div_ceil(nodes.iter().collect::<BTreeSet<_>>().len().max(1))
}

/// A CPU affinity and a preferred node for memory, prepared before a fork.
pub(crate) struct Binding {
    /// `None` leaves the affinity unchanged.
    cpus: Option<rustix::thread::CpuSet>,
    node_mask: [libc::c_ulong; MAX_NODES / libc::c_ulong::BITS as usize],
}

impl Binding {
    /// The binding to `node`. It restricts CPUs only if the node has at least `min_cpus`.
    pub(crate) fn new(node: u32, min_cpus: usize) -> Option<Self> {
        Self::read(Path::new("/sys/devices/system/node"), node, min_cpus)
    }

    fn read(sysfs: &Path, node: u32, min_cpus: usize) -> Option<Self> {
        let list = std::fs::read_to_string(sysfs.join(format!("node{node}/cpulist"))).ok()?;
        // The affinity is never widened beyond what the operator has given to the agent.
        let allowed = rustix::thread::sched_getaffinity(None).ok()?;
        let mut cpus = rustix::thread::CpuSet::new();
        parse_cpu_list(&list).filter(|cpu| allowed.is_set(*cpu)).for_each(|cpu| cpus.set(cpu));
        let mut binding =
            Self { cpus: (cpus.count() as usize >= min_cpus.max(1)).then_some(cpus), node_mask: [0; _] };
        *binding.node_mask.get_mut((node / libc::c_ulong::BITS) as usize)? =
            1 << (node % libc::c_ulong::BITS);
        Some(binding)
    }

    /// Binds the calling thread and its future children. Safe between fork and exec. Errors are
    /// ignored, because containers may forbid these calls and the process is correct without them.
    pub(crate) fn apply(&self) {
        if let Some(cpus) = &self.cpus {
            let _ = rustix::thread::sched_setaffinity(None, cpus);
        }
        // A preferred node, unlike a bound one, falls back to other nodes when it is full.
        // SAFETY: the kernel reads `MAX_NODES` bits, one less than the argument, and the mask has them.
        unsafe {
            libc::syscall(
                libc::SYS_set_mempolicy,
                libc::MPOL_PREFERRED,
                self.node_mask.as_ptr(),
                MAX_NODES + 1,
            );
        }
    }
}

/// Parses the kernel's list format, such as `0-31,64-95`.
fn parse_cpu_list(list: &str) -> impl Iterator<Item = usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse::<usize>().ok()?.min(rustix::thread::CpuSet::MAX_CPU - 1))
    };
    list.trim().split(',').filter_map(range).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_bound_only_if_its_gpu_is_certain() {
        let nodes = |gpus: &[u32], processes| {
            (0..processes).map(|process| node_of(gpus, process, processes)).collect::<Vec<_>>()
        };
        assert_eq!(nodes(&[0, 0, 1, 1], 4), [Some(0), Some(0), Some(1), Some(1)]);
        assert_eq!(nodes(&[1, 1], 3), [Some(1); 3]);
        assert_eq!(nodes(&[0, 0, 1, 1], 1), [None], "a launcher starts a process for each GPU");
        assert_eq!(nodes(&[0, 0, 1, 1], 2), [None; 2]);
        assert_eq!(nodes(&[], 1), [None]);
        assert_eq!((cpus_per_node(&[0, 0, 1, 1], 128), cpus_per_node(&[1], 128)), (64, 128));
        assert_eq!(parse_cpu_list("0-2,8\n").collect::<Vec<_>>(), [0, 1, 2, 8]);
        assert_eq!(parse_cpu_list("\n").count(), 0);
    }

    #[test]
    fn a_binding_restricts_cpus_unless_the_job_needs_more() {
        let allowed = rustix::thread::sched_getaffinity(None).unwrap();
        let cpu = (0..rustix::thread::CpuSet::MAX_CPU).rfind(|cpu| allowed.is_set(*cpu)).unwrap();
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir(sysfs.path().join("node0")).unwrap();
        std::fs::write(sysfs.path().join("node0/cpulist"), format!("{cpu}\n")).unwrap();
        let cpus_after = |min_cpus| {
            let binding = Binding::read(sysfs.path(), 0, min_cpus).unwrap();
            let bound = std::thread::spawn(move || {
                binding.apply();
                rustix::thread::sched_getaffinity(None).unwrap()
            });
            bound.join().unwrap()
        };
        assert!(cpus_after(1).count() == 1 && cpus_after(1).is_set(cpu));
        assert_eq!(cpus_after(2).count(), allowed.count());
        assert!(Binding::read(sysfs.path(), 1, 1).is_none());
    }
}
