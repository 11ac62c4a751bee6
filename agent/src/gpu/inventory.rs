//! The devices that the node offers to jobs, and their health. This module does no I/O.
//! The scheduler assigns devices by their position in the inventory. `nvidia-smi` renumbers the
//! GPUs when one disappears, so positions are fixed for as long as any rank runs.

use super::driver::{Gpu, Survey};
use super::positions;
use crate::check_result::CheckResult;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The minors of `/dev/nvidiaN` are below this one. The rest are control devices.
const GPU_MINORS: u32 = 254;

/// A schedulable device: a whole GPU or a MIG instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Device {
    /// The UUID, or the index without `nvidia-smi`.
    pub(crate) id: String,
    /// The model name or the MIG profile. Empty if unknown.
    pub(crate) model: String,
    /// 0 if it is unknown.
    pub(crate) memory_gib: u32,
    /// The part of that which programs can use.
    pub(crate) usable_mib: u32,
    /// The device minor of the physical GPU.
    pub(crate) minor: Option<u32>,
    pub(crate) numa_node: Option<u32>,
}

/// The node's devices. It is saved to disk, so that a restarted agent keeps their positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Inventory {
    pub(crate) boot: String,
    pub(crate) devices: Vec<Device>,
    /// The highest number of physical GPUs since boot.
    pub(crate) max_gpus: u32,
}

/// What the scheduler learns about the node's devices.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GpuSummary {
    pub(crate) count: u32,
    /// Empty unless all devices have the same model.
    pub(crate) model: String,
    /// The memory of the smallest device.
    pub(crate) memory_gib: u32,
}

/// What a job may use on this node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// `None` if the job has the whole node and selects its own devices.
    pub(crate) devices: Option<Vec<Device>>,
    /// The device minors that the job must not open.
    pub(crate) denied_minors: Vec<u32>,
}

impl Assignment {
    /// The memory of a job that has these thousandths of its GPU. 0 if it has whole GPUs, or their memory is unknown.
    pub(crate) fn share_bytes(&self, thousandths: u32) -> u64 {
        let mib = self.devices.iter().flatten().next().map_or(0, |device| device.usable_mib);
        (u64::from(mib) << 20) / 1000 * u64::from(thousandths.min(1000))
    }
}

impl Inventory {
    /// Applies a query's result. While the node `is_busy`, devices are only added.
    pub(crate) fn update(&mut self, survey: &Survey, is_busy: bool) {
        let found: Vec<Device> = match survey {
            Survey::Listed(gpus) => gpus.iter().flat_map(devices).collect(),
            // Indices would duplicate the devices that running jobs hold by UUID.
            Survey::DeviceFiles(_) if is_busy && !self.devices.is_empty() => return,
            Survey::DeviceFiles(count) => {
                (0..*count).map(|index| Device { id: index.to_string(), ..Device::default() }).collect()
            }
            Survey::Failed { .. } => return,
        };
        self.max_gpus = self.max_gpus.max(count(survey));
        if !is_busy {
            self.devices = found;
        } else if self.devices.iter().all(|device| !device.model.is_empty()) {
            let new: Vec<Device> =
                found.into_iter().filter(|new| !self.devices.iter().any(|old| old.id == new.id)).collect();
            self.devices.extend(new);
        }
    }

    pub(crate) fn summary(&self) -> GpuSummary {
        let models: BTreeSet<&str> = self.devices.iter().map(|device| device.model.as_str()).collect();
        let model = models.first().filter(|_| models.len() == 1).copied().unwrap_or_default();
        let memory_gib = self.devices.iter().map(|device| device.memory_gib).min().unwrap_or(0);
        let count = u32::try_from(self.devices.len()).unwrap_or(u32::MAX);
        GpuSummary { count, model: model.to_owned(), memory_gib }
    }

    /// Resolves the positions that the scheduler has assigned to a job.
    pub(crate) fn assign(&self, mask: u64, is_shared: bool) -> Result<Assignment, String> {
        if mask == 0 && !is_shared {
            return Ok(Assignment { devices: None, denied_minors: Vec::new() });
        }
        let device = |position: usize| {
            self.devices.get(position).cloned().ok_or_else(|| {
                format!("the job was assigned GPU {position}, but the node has only {}", self.devices.len())
            })
        };
        let devices = positions(mask).map(device).collect::<Result<Vec<_>, _>>()?;
        // All other minors are denied, so that a GPU that appears later is also covered.
        let own: Option<Vec<u32>> = devices.iter().map(|device| device.minor).collect();
        let denied_minors = match own {
            Some(own) if is_shared && !self.devices.is_empty() => {
                (0..GPU_MINORS).filter(|minor| !own.contains(minor)).collect()
            }
            _ => Vec::new(),
        };
        Ok(Assignment { devices: Some(devices), denied_minors })
    }

    /// The number of physical GPUs that the node must have.
    pub(crate) fn expected(&self, configured: Option<u32>) -> u32 {
        configured.unwrap_or(self.max_gpus)
    }
}

/// The indices by which CUDA finds a job's devices, if an index cannot come to mean another job's GPU.
///
/// CUDA numbers the GPUs that a process can open, and renumbers them when one disappears. So the job must be able to
/// open only its own: it `is_filtered`, or it has all of the `expected` GPUs. MIG instances have no indices.
pub(crate) fn cuda_indices(
    own: &[Device],
    survey: &Survey,
    expected: u32,
    is_filtered: bool,
) -> Option<Vec<usize>> {
    let Survey::Listed(gpus) = survey else { return None };
    let addresses: Vec<&str> = own
        .iter()
        .map(|device| Some(gpus.iter().find(|gpu| gpu.uuid == device.id)?.address.as_str()))
        .collect::<Option<_>>()?;
    let has_all = own.len() == gpus.len() && count(survey) >= expected;
    let index = |address: &&str| addresses.iter().filter(|other| *other < address).count();
    let is_unambiguous = BTreeSet::from_iter(&addresses).len() == addresses.len();
    ((is_filtered || has_all) && is_unambiguous).then(|| addresses.iter().map(index).collect())
}

fn devices(gpu: &Gpu) -> Vec<Device> {
    let device = |id: &str, model: &str, memory_gib: Option<u32>| Device {
        id: id.to_owned(),
        model: model.to_owned(),
        memory_gib: memory_gib.unwrap_or(0),
        usable_mib: memory_gib.unwrap_or(0).saturating_mul(1024).min(gpu.usable_mib().unwrap_or(u32::MAX)),
        minor: gpu.minor,
        numa_node: gpu.numa_node,
    };
    match &gpu.instances {
        Some(instances) => {
            instances.iter().map(|mig| device(&mig.uuid, &mig.profile, mig.memory_gib())).collect()
        }
        None => vec![device(&gpu.uuid, &gpu.name, gpu.memory_gib())],
    }
}

/// The number of physical GPUs that a query has found.
pub(crate) fn count(survey: &Survey) -> u32 {
    match survey {
        Survey::Listed(gpus) => u32::try_from(gpus.len()).unwrap_or(u32::MAX),
        Survey::DeviceFiles(count) => *count,
        Survey::Failed { .. } => 0,
    }
}

/// Checks a query's result against the `expected` number of physical GPUs.
pub(crate) fn health(survey: &Survey, expected: u32) -> CheckResult {
    let found = count(survey);
    match survey {
        Survey::Failed { reason, has_gpus } if *has_gpus || expected > 0 => CheckResult::critical(reason),
        _ if found < expected => CheckResult::critical(format!(
            "found {found} of {expected} GPUs; check `nvidia-smi` and the kernel log"
        )),
        Survey::Listed(gpus) => {
            if let Some(cause) = gpus.iter().find_map(|gpu| gpu.missing_uvm.as_ref()) {
                return CheckResult::critical(format!(
                    "CUDA cannot start, because /dev/nvidia-uvm is missing: {cause}; install nvidia-modprobe and \
                     the kernel module nvidia-uvm"
                ));
            }
            let pending = gpus.iter().filter_map(|gpu| {
                let action = gpu.recovery_action.as_ref()?;
                let evidence = format!("the driver requests recovery of GPU {}: {action}", gpu.index);
                // Other actions, such as the recovery of an IMEX domain, leave the GPU usable.
                let is_fatal =
                    ["reset", "reboot", "drain"].iter().any(|word| action.to_lowercase().contains(word));
                Some(if is_fatal { CheckResult::critical(evidence) } else { CheckResult::warning(evidence) })
            });
            pending.max_by_key(|result| result.state).unwrap_or_default()
        }
        _ => CheckResult::ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check_result::State;
    use crate::gpu::driver::MigInstance;

    fn gpu(number: u32) -> Gpu {
        Gpu { uuid: format!("GPU-{number}"), name: "H100".into(), minor: Some(number), ..Gpu::default() }
    }

    fn listed(numbers: &[u32]) -> Survey {
        Survey::Listed(numbers.iter().copied().map(gpu).collect())
    }

    fn ids(inventory: &Inventory) -> Vec<&str> {
        inventory.devices.iter().map(|device| device.id.as_str()).collect()
    }

    #[test]
    fn positions_are_fixed_while_ranks_run() {
        let mut inventory = Inventory::default();
        inventory.update(&listed(&[1, 2]), false);
        inventory.update(&listed(&[0, 2]), true);
        inventory.update(&Survey::DeviceFiles(5), true);
        inventory.update(&Survey::Failed { reason: String::new(), has_gpus: true }, false);
        assert_eq!(ids(&inventory), ["GPU-1", "GPU-2", "GPU-0"]);
        inventory.update(&listed(&[2]), false);
        assert_eq!((ids(&inventory), inventory.expected(None)), (vec!["GPU-2"], 2));
        assert_eq!(inventory.expected(Some(1)), 1);

        inventory.update(&Survey::DeviceFiles(2), false);
        inventory.update(&listed(&[0, 1]), true);
        assert_eq!(ids(&inventory), ["0", "1"], "no GPU is offered twice");
    }

    #[test]
    fn a_job_on_a_shared_node_is_denied_all_other_gpus() {
        let mut inventory = Inventory::default();
        assert_eq!(
            inventory.assign(0, true).unwrap(),
            Assignment { devices: Some(vec![]), denied_minors: vec![] }
        );
        inventory.update(&listed(&[3, 1, 0]), false);
        let allowed = |mask, is_shared| {
            let denied = inventory.assign(mask, is_shared).unwrap().denied_minors;
            [0, 1, 3, 255].into_iter().filter(|minor| !denied.contains(minor)).collect::<Vec<u32>>()
        };
        assert_eq!(allowed(0b101, true), [0, 3, 255]);
        assert_eq!(allowed(0, true), [255], "the control device stays accessible");
        assert_eq!(allowed(0b111, false), [0, 1, 3, 255]);
        assert_eq!(inventory.assign(0, false).unwrap().devices, None);
        assert!(inventory.assign(0b1000, true).unwrap_err().contains("has only 3"));
        inventory.update(&Survey::DeviceFiles(2), false);
        assert!(inventory.assign(0b10, true).unwrap().denied_minors.is_empty(), "its minor is unknown");
    }

    #[test]
    fn a_job_gets_indices_only_if_they_cannot_reach_another_gpu() {
        let at = |number| Gpu { address: format!("0000:a{number}:00.0"), ..gpu(number) };
        let indices = |own: &[Gpu], present: &[Gpu], is_filtered| {
            let own: Vec<Device> = own.iter().flat_map(devices).collect();
            cuda_indices(&own, &Survey::Listed(present.to_vec()), 3, is_filtered)
        };
        let all = [0, 1, 2].map(at);
        assert_eq!(indices(&all, &all, false), Some(vec![0, 1, 2]));
        assert_eq!(indices(&[at(2), at(1)], &all, true), Some(vec![1, 0]));
        assert_eq!(indices(&all[1..], &all, false), None, "the job can open another GPU");
        assert_eq!(indices(&all[1..], &all[1..], false), None, "the missing GPU may return");
        assert_eq!(indices(&all[..2], &all[1..], true), None, "one of its GPUs has disappeared");
        let instance = MigInstance { uuid: "MIG-a".into(), profile: "3g.40gb".into() };
        let split = [Gpu { instances: Some(vec![instance]), ..at(0) }];
        assert_eq!(indices(&split, &split, true), None);
    }

    #[test]
    fn mig_instances_replace_their_gpu() {
        let instance = |uuid: &str| MigInstance { uuid: uuid.into(), profile: "3g.40gb".into() };
        let split = Gpu { instances: Some(vec![instance("MIG-a"), instance("MIG-b")]), ..gpu(0) };
        let unpartitioned = Gpu { instances: Some(Vec::new()), ..gpu(1) };
        let mut inventory = Inventory::default();
        inventory.update(&Survey::Listed(vec![split.clone(), unpartitioned]), false);
        assert_eq!(
            (ids(&inventory), inventory.summary()),
            (vec!["MIG-a", "MIG-b"], GpuSummary { count: 2, model: "3g.40gb".into(), memory_gib: 40 })
        );
        inventory.update(&Survey::Listed(vec![split, gpu(1)]), false);
        assert_eq!(
            (inventory.summary(), inventory.max_gpus),
            (GpuSummary { count: 3, model: String::new(), memory_gib: 0 }, 2)
        );
    }

    #[test]
    fn missing_and_failed_gpus_are_critical() {
        let failed = |has_gpus| Survey::Failed { reason: "no driver".into(), has_gpus };
        let pending =
            |action: &str| Survey::Listed(vec![Gpu { recovery_action: Some(action.into()), ..gpu(0) }]);
        for (survey, expected, state) in [
            (listed(&[0, 1]), 2, State::Ok),
            (listed(&[0, 1]), 1, State::Ok),
            (listed(&[0]), 2, State::Critical),
            (Survey::DeviceFiles(0), 0, State::Ok),
            (Survey::DeviceFiles(0), 8, State::Critical),
            (failed(false), 0, State::Ok),
            (failed(false), 8, State::Critical),
            (failed(true), 0, State::Critical),
            (pending("Reboot"), 1, State::Critical),
            (pending("Drain P2P"), 1, State::Critical),
            (pending("Recover IMEX Domain"), 1, State::Warning),
        ] {
            assert_eq!(health(&survey, expected).state, state, "{survey:?}, {expected}");
        }
    }
}
