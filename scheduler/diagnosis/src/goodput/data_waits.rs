//! The time by which waits for data have delayed a job's steps.
//!
//! A rank's wait costs nothing while another rank is still computing. Each rank is idle during its waits for data and
//! for its peers. The least idle rank shows how much shorter the step could be, and the shortest wait for peers is the
//! part of that which communication needs.

use std::collections::BTreeMap;

/// Covers the steps between the reports of different nodes.
const MAX_SAMPLED_STEPS: usize = 512;
/// After this time, a step is counted without the ranks whose samples are missing.
const SAMPLE_TIMEOUT_MS: u64 = 10_000;

/// One step on all ranks. Durations are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    reported_at: u64,
    ranks: u32,
    min_idle: u64,
    min_peer_wait: u64,
    /// The delay that the total contains.
    counted: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DataWaits {
    steps: BTreeMap<u64, Step>,
    /// The first step that may wait for more samples.
    next_step: u64,
    pub(super) total_us: u64,
}

impl DataWaits {
    /// Adds one rank's sample. Without its wait for peers, its whole wait for data counts as a delay.
    pub(super) fn add(&mut self, number: u64, data_us: u64, peer_wait_us: Option<u64>, now: u64) {
        let new =
            Step { reported_at: now, ranks: 0, min_idle: u64::MAX, min_peer_wait: u64::MAX, counted: 0 };
        let is_full = self.steps.len() >= MAX_SAMPLED_STEPS;
        if is_full && self.steps.first_key_value().is_some_and(|(oldest, _)| number < *oldest) {
            return;
        }
        let step = self.steps.entry(number).or_insert(new);
        step.ranks = step.ranks.saturating_add(1);
        match peer_wait_us {
            Some(wait) => {
                step.min_idle = step.min_idle.min(wait.saturating_add(data_us));
                step.min_peer_wait = step.min_peer_wait.min(wait);
            }
            None => step.count(data_us, &mut self.total_us),
        }
        if self.steps.len() > MAX_SAMPLED_STEPS
            && let Some((oldest, mut step)) = self.steps.pop_first()
            && oldest >= self.next_step
        {
            step.count(step.delay(), &mut self.total_us);
        }
    }

    /// Counts the steps that need no more samples.
    pub(super) fn settle(&mut self, world_size: u32, now: u64) {
        for (number, step) in self.steps.range_mut(self.next_step..) {
            if step.ranks < world_size && now.saturating_sub(step.reported_at) < SAMPLE_TIMEOUT_MS {
                return;
            }
            step.count(step.delay(), &mut self.total_us);
            self.next_step = number.saturating_add(1);
        }
    }
}

impl Step {
    fn delay(&self) -> u64 {
        self.min_idle - self.min_peer_wait
    }

    fn count(&mut self, delay: u64, total: &mut u64) {
        *total = total.saturating_add(delay.saturating_sub(self.counted));
        self.counted = self.counted.max(delay);
    }
}
