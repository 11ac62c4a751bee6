//! Maintenance of the GPU inventory: it follows the queries, is saved to disk, and feeds the health
//! check `gpus`.

use super::Gpus;
use super::inventory::{self, Assignment, Device, GpuSummary, Inventory};
use crate::check_result::CheckResults;
use crate::config::AgentConfig;
use crate::{state_file, sys};
use std::path::{Path, PathBuf};

/// The owner of the node's GPU inventory.
pub(crate) struct GpuTracker {
    inventory: Inventory,
    path: PathBuf,
    configured: Option<u32>,
    is_checked: bool,
    is_simulated: bool,
}

impl GpuTracker {
    /// Loads the inventory that an earlier agent has saved since boot.
    pub(crate) fn open(state_dir: &Path, config: &AgentConfig) -> Self {
        let (path, boot) = (state_dir.join("gpus.json"), sys::boot_id());
        let saved = state_file::read::<Inventory>(&path).ok().flatten().filter(|saved| saved.boot == boot);
        Self {
            inventory: saved.unwrap_or(Inventory { boot, ..Inventory::default() }),
            path,
            configured: config.checks.expected_gpus,
            is_checked: !config.checks.disabled.iter().any(|check| check == "gpus"),
            is_simulated: config.simulation.is_some(),
        }
    }

    /// Applies the latest query. `is_busy` means that ranks may hold GPUs.
    pub(crate) fn refresh(&mut self, gpus: &Gpus, checks: &CheckResults, is_busy: bool) {
        let Some((_, survey)) = gpus.latest() else { return };
        let before = self.inventory.clone();
        self.inventory.update(&survey, is_busy);
        if self.inventory != before
            && let Err(e) = state_file::write(&self.path, &self.inventory, 0o600)
        {
            tracing::warn!(error = %e, "cannot save the GPU inventory to gpus.json");
        }
        if self.is_checked {
            checks.set("gpus", inventory::health(&survey, self.expected()), sys::unix_ms());
        }
    }

    /// The number of physical GPUs that the node must have.
    fn expected(&self) -> u32 {
        self.inventory.expected(self.configured)
    }

    /// The number of GPUs that a validation job must find. It asks the real driver.
    pub(crate) fn expected_by_validation(&self) -> u32 {
        if self.is_simulated { 0 } else { self.expected() }
    }

    pub(crate) fn summary(&self) -> GpuSummary {
        self.inventory.summary()
    }

    /// The reason why the device filter cannot separate jobs that have GPUs, if there is one.
    pub(crate) fn isolation_obstacle(&self) -> Option<String> {
        let cause =
            "the GPUs' device numbers are unknown; the agent needs nvidia-smi and /proc/driver/nvidia";
        self.inventory.devices.iter().any(|device| device.minor.is_none()).then(|| cause.into())
    }

    /// See [`inventory::cuda_indices`].
    pub(crate) fn cuda_indices(&self, gpus: &Gpus, own: &[Device], is_filtered: bool) -> Option<Vec<usize>> {
        inventory::cuda_indices(own, &gpus.latest()?.1, self.expected(), is_filtered)
    }

    /// See [`Inventory::assign`].
    pub(crate) fn assign(&self, mask: u64, is_shared: bool) -> Result<Assignment, String> {
        self.inventory.assign(mask, is_shared)
    }
}
