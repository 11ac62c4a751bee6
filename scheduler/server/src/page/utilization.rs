//! The measured GPU, CPU and memory use of a job or a node.

use super::views::run_time;
use crate::actor::View;
use scheduler_core::{Job, Node, RankSlot, RankState, Stage};
use serde::Serialize;

/// The total of some ranks. Agents sample running ranks every ten seconds.
#[derive(Debug, Default, Serialize)]
pub(super) struct Utilization {
    /// Whether the attempt has ended. `cores` is then its mean, and `memory` the sum of the ranks' peaks.
    ended: bool,
    cores: Option<f64>,
    memory: u64,
    /// The mean over the ranks that have GPUs.
    gpu_percent: Option<f64>,
    gpu_memory: u64,
    #[serde(skip)]
    gpu_ranks: u32,
}

impl Utilization {
    /// The use of the latest attempt. `None` if nothing has been measured.
    pub(super) fn of_job(job: &Job, view: View<'_>) -> Option<Self> {
        let attempt = job.attempt()?;
        let mut total = Self { ended: attempt.stage == Stage::Ended, ..Self::default() };
        let ms =
            run_time([(attempt.running_unix_ms, attempt.ended_unix_ms)].into_iter(), None, view.now.unix_ms)
                .max(1);
        for slot in &attempt.ranks {
            match &slot.state {
                RankState::Exited(exit) if total.ended => {
                    *total.cores.get_or_insert(0.0) += exit.cpu_ms as f64 / ms as f64;
                    total.memory = total.memory.saturating_add(exit.most_memory_bytes);
                }
                _ => total.add_running(job, slot, view),
            }
        }
        (total.memory > 0).then_some(total)
    }

    /// The use of the ranks that run on a node. `None` if nothing has been measured.
    pub(super) fn of_node(node: &Node, view: View<'_>) -> Option<Self> {
        let mut total = Self::default();
        for job in node.jobs().filter_map(|id| view.core.job(id)) {
            let ranks = job.attempt().into_iter().flat_map(|attempt| &attempt.ranks);
            ranks
                .filter(|slot| slot.node == node.record.id)
                .for_each(|slot| total.add_running(job, slot, view));
        }
        (total.memory > 0).then_some(total)
    }

    fn add_running(&mut self, job: &Job, slot: &RankSlot, view: View<'_>) {
        let (epoch, rank) = (job.epoch().0, slot.rank.0);
        let used = view.uses.of(job.id, epoch, rank).filter(|_| slot.state == RankState::Running);
        let Some(used) = used else { return };
        if let Some(cores) = view.uses.cores(job.id, epoch, rank) {
            *self.cores.get_or_insert(0.0) += cores;
        }
        self.memory = self.memory.saturating_add(used.memory_bytes);
        let Some(percent) = used.gpu_percent else { return };
        self.gpu_ranks += 1;
        let mean = self.gpu_percent.get_or_insert(0.0);
        *mean += (f64::from(percent) - *mean) / f64::from(self.gpu_ranks);
        // Ranks that share a GPU each report all of its memory.
        let (ranks, gpus) = (job.spec.ranks_per_node, job.spec.gpus_per_node);
        let sharing = if gpus > 0 { ranks.div_ceil(gpus).max(1) } else { 1 };
        self.gpu_memory = self.gpu_memory.saturating_add(used.gpu_memory_bytes / u64::from(sharing));
    }
}
