//! The time for which allocated GPUs were measured as idle.

use firefly_proto::scheduler::RankActivity;
use scheduler_core::{Charge, DAY_MS, Job, MAX_ACCOUNT_PARTS, Usage};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// One sample says nothing about a longer gap, such as an outage of the agent.
const MAX_SAMPLE_MS: u64 = 60_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Entry {
    day: u32,
    account: String,
    gpu_type: String,
    gpu_ms: u64,
}

/// Idle GPU time by day, account and GPU type.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct IdleGpus(Vec<Entry>);

impl IdleGpus {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn days(&self) -> impl Iterator<Item = u32> {
        self.0.iter().map(|entry| entry.day)
    }

    fn position(&self, day: u32, account: &str, gpu_type: &str) -> Option<usize> {
        self.0.iter().position(|it| it.day == day && it.account == account && it.gpu_type == gpu_type)
    }

    fn add(&mut self, day: u32, account: &str, gpu_type: &str, gpu_ms: u64) {
        match self.position(day, account, gpu_type) {
            Some(index) => self.0[index].gpu_ms += gpu_ms,
            None => self.0.push(Entry { day, account: account.into(), gpu_type: gpu_type.into(), gpu_ms }),
        }
    }

    /// Follows a job to another account, as its charges do.
    pub(super) fn charge_to(&mut self, job: &Job) {
        for entry in self.0.iter_mut().filter(|entry| !job.had_account(&entry.account)) {
            job.account().clone_into(&mut entry.account);
        }
    }

    /// Adds one day of a removed job. As in the core, too many account names lose their name.
    pub(super) fn merge(&mut self, job: &Self, day: u32) {
        for Entry { account, gpu_type, gpu_ms, .. } in job.0.iter().filter(|entry| entry.day == day) {
            let has_room =
                self.0.len() < MAX_ACCOUNT_PARTS || self.position(day, account, gpu_type).is_some();
            self.add(day, if has_room { account } else { "" }, gpu_type, *gpu_ms);
        }
    }

    pub(super) fn of(&self, charge: &Charge<'_>) -> u64 {
        let index = self.position(charge.day, charge.account, charge.gpu_type);
        index.map_or(0, |index| self.0[index].gpu_ms.min(charge.used.gpu_ms))
    }
}

/// The uptime of each rank of an attempt at its last sample.
#[derive(Default)]
pub(super) struct IdleMeter(HashMap<u32, u64>);

impl IdleMeter {
    pub(super) fn observe(&mut self, job: &Job, activity: &RankActivity, now: u64, idle: &mut IdleGpus) {
        let (Some(attempt), Some(last)) = (job.attempt(), self.0.insert(activity.rank, activity.uptime_ms))
        else {
            return;
        };
        let ranks = job.spec.ranks_per_node.max(1);
        let index = (activity.rank / ranks) as usize;
        let Some(seat) = attempt.seats.get(index) else { return };
        let held = Usage::of(&seat.amount, false, activity.uptime_ms.saturating_sub(last).min(MAX_SAMPLE_MS));
        let gpu_ms =
            held.gpu_ms * u64::from(activity.idle_gpu_permille.min(1_000)) / 1_000 / u64::from(ranks);
        if gpu_ms > 0 {
            let day = u32::try_from(now / DAY_MS).unwrap_or(u32::MAX);
            idle.add(day, job.account(), attempt.gpu_type(index), gpu_ms);
        }
    }
}
