//! The agent's requirements of a machine, checked without an agent and without changing the machine.

use crate::features::Feature;
use crate::{cgroup, container, gpu};
use std::collections::BTreeMap;

pub use gpu::gpu_fault;

/// The features that an agent would lack on this machine, with the causes, as in `ff node ls`. A running agent also
/// reports those that only a trial reveals.
pub fn unavailable_features() -> BTreeMap<String, String> {
    let no_cgroups = cgroup::unsupported_reason();
    let no_containers = container::unsupported_reason();
    let unwritable = no_containers.is_none().then(container::unwritable_reason).flatten();
    let causes = [
        (Feature::MemoryLimit, no_cgroups.clone()),
        (Feature::CpuLimit, no_cgroups.clone()),
        (Feature::ProcessLimit, no_cgroups),
        (Feature::Containers, no_containers),
        (Feature::WritableImages, unwritable),
    ];
    causes.into_iter().filter_map(|(feature, cause)| Some((feature.name().to_owned(), cause?))).collect()
}
