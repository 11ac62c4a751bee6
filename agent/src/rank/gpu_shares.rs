//! Enforcement of the memory limits of jobs that share a GPU. The driver has no such limit, so the agent measures.

use super::state::Rank;
use crate::gpu::Driver;
use crate::key::Key;
use crate::worker::{Periodic, Worker};
use crate::{files, processes, state_file};
use firefly_types::ByteSize;
use std::collections::BTreeMap;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct GpuShares {
    driver: Driver,
    /// The GPU memory of each rank.
    used: Periodic<BTreeMap<Key, u64>>,
}

impl GpuShares {
    pub(super) fn new(driver: Driver) -> Self {
        Self { driver, used: Periodic::new(INTERVAL) }
    }

    /// Measures the ranks that share a GPU, and stops those of a job that uses too much.
    pub(super) fn poll(&mut self, ranks: &mut BTreeMap<Key, Rank>) {
        let sharing = ranks.values().filter(|rank| rank.gpu_share_bytes > 0);
        let shims = Vec::from_iter(sharing.filter_map(|rank| Some((rank.key, rank.processes()?.1))));
        if shims.is_empty() {
            return;
        }
        let driver = self.driver.clone();
        let measure = move |worker: &Worker| {
            let memory = driver.process_memory();
            shims.into_iter().map(|(key, shim)| (key, processes::total(worker, shim, &memory))).collect()
        };
        let Some(used) = self.used.poll(measure) else { return };
        for (key, rank) in ranks.iter_mut().filter(|(key, _)| used.contains_key(key)) {
            rank.gpu_memory_bytes = Some(used[key]);
            let Some(reason) = excess(&used, *key, rank.gpu_share_bytes) else { continue };
            if let Err(e) = state_file::write(&rank.dir.join(files::VIOLATION), &reason, 0o600) {
                tracing::error!(rank = %key, error = %e, "cannot stop a rank that exceeds its GPU share");
            }
            files::ring(&rank.dir.join("ctl"));
        }
    }
}

/// The reason for stopping a rank, if the ranks of its job together use more than `limit`.
fn excess(used: &BTreeMap<Key, u64>, rank: Key, limit: u64) -> Option<String> {
    let total: u64 = used.iter().filter(|(key, _)| key.job == rank.job).map(|(_, bytes)| bytes).sum();
    (total > limit).then(|| {
        format!(
            "the job was stopped because it used {} of GPU memory, and its share of the GPU is {}; raise --gpus",
            ByteSize(total),
            ByteSize(limit)
        )
    })
}
