//! The driver of goodput accounting: a ledger for each training job, and an archive of removed jobs.

mod idle;
mod reports;
#[cfg(test)]
mod tests;

pub(crate) use reports::GoodputSum;

use self::idle::{IdleGpus, IdleMeter};
use firefly_metrics::{Sample, names};
use firefly_proto::scheduler as wire;
use firefly_types::JobId;
use scheduler_core::{Attempt, Core, EndCause, Job, RankState, Stage, counted};
use scheduler_diagnosis::goodput::{AttemptEnd, Entries, Ledger, Part, Resumption, Share, Totals};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The ledgers of running attempts share one commit in this interval.
const MIN_SAVE_INTERVAL_MS: u64 = 10_000;
const MAX_SAVE_INTERVAL_MS: u64 = 300_000;
/// Unsaved time becomes unknown at a failover. Between the two bounds, it is this fraction of the attempt.
const UNSAVED_DIVISOR: u64 = 100;

/// The owner is repeated here, because the core has forgotten a job when it announces its removal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct JobGoodput {
    pub(crate) job: JobId,
    user: String,
    group: String,
    ledger: Ledger,
    #[serde(default, skip_serializing_if = "IdleGpus::is_empty")]
    idle: IdleGpus,
}

/// The known time of the removed jobs of one user, node group and day.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ArchivedGoodput {
    pub(crate) day: u32,
    pub(crate) user: String,
    pub(crate) group: String,
    entries: Entries,
    lacks_probe: bool,
    #[serde(default, skip_serializing_if = "IdleGpus::is_empty")]
    idle: IdleGpus,
}

/// A change for the journal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum GoodputUpdate {
    Job(Box<JobGoodput>),
    RemoveJob(JobId),
    Archive(ArchivedGoodput),
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct StoredGoodput {
    pub(crate) jobs: Vec<JobGoodput>,
    pub(crate) archive: Vec<ArchivedGoodput>,
}

#[derive(Default)]
pub(crate) struct Goodput {
    /// A finished job without known time has no entry.
    jobs: HashMap<JobId, Box<JobGoodput>>,
    archive: BTreeMap<(u32, String, String), ArchivedGoodput>,
    /// The time from which each changed ledger is due for saving.
    unsaved: HashMap<JobId, u64>,
    idle_meters: HashMap<JobId, IdleMeter>,
    last_save: u64,
    updates: Vec<GoodputUpdate>,
    /// Since this scheduler became the leader.
    totals: Totals,
    /// The highest `totals` of GPUs and slots. Late costs reduce productive time, but a counter must not fall.
    counters: [[u64; 2]; Part::ALL.len()],
}

impl Goodput {
    /// Also catches up with a recovery (`take_over`), which ends attempts without touching these records.
    pub(crate) fn restore(stored: StoredGoodput, core: &Core) -> Self {
        let key = |it: &ArchivedGoodput| (it.day, it.user.clone(), it.group.clone());
        let mut goodput = Self {
            jobs: stored.jobs.into_iter().map(|record| (record.job, Box::new(record))).collect(),
            archive: stored.archive.into_iter().map(|record| (key(&record), record)).collect(),
            ..Self::default()
        };
        let removed: Vec<JobId> = goodput.jobs.keys().copied().filter(|id| core.job(*id).is_none()).collect();
        removed.into_iter().for_each(|id| goodput.job_removed(id));
        core.jobs().for_each(|job| goodput.follow_attempts(job, &[], false));
        goodput.totals = Totals::default();
        goodput
    }

    pub(crate) fn job_changed(&mut self, job: &Job, incidents: &[wire::Incident]) {
        self.follow_attempts(job, incidents, true);
    }

    /// `is_new`: an attempt without a ledger has just been placed.
    fn follow_attempts(&mut self, job: &Job, incidents: &[wire::Incident], is_new: bool) {
        let is_running = job.attempt().is_some_and(|attempt| attempt.stage != Stage::Ended);
        if !is_running && !self.jobs.contains_key(&job.id) {
            return;
        }
        let record = self.jobs.entry(job.id).or_insert_with(|| {
            let (user, group) = (job.spec.user.clone(), job.spec.group.clone());
            Box::new(JobGoodput {
                job: job.id,
                user,
                group,
                ledger: Ledger::default(),
                idle: IdleGpus::default(),
            })
        });
        record.idle.charge_to(job);
        let (epoch, ledger) = (record.ledger.epoch(), &mut record.ledger);
        let current = job.attempts.iter().find(|attempt| attempt.epoch.0 == epoch);
        let has_ended = ledger.is_running() && current.is_none_or(|attempt| attempt.stage == Stage::Ended);
        if has_ended {
            let (end, shares) =
                current.map(|attempt| (end_of(attempt), shares_of(attempt))).unwrap_or_default();
            ledger.end_attempt(end, incidents, shares, &mut self.totals);
            self.unsaved.remove(&job.id);
            self.idle_meters.remove(&job.id);
        }
        for attempt in job.attempts.iter().filter(|attempt| attempt.epoch.0 > epoch) {
            if attempt.stage == Stage::Ended {
                ledger.skip_attempt(attempt.epoch.0, end_of(attempt));
            } else {
                ledger.begin_attempt(attempt.epoch.0, attempt.started_unix_ms, shares_of(attempt), is_new);
            }
        }
        if job.state.is_final() && !is_running && ledger.entries().is_empty() && record.idle.is_empty() {
            self.job_removed(job.id);
        } else if has_ended {
            self.updates.push(GoodputUpdate::Job(record.clone()));
        }
    }

    /// Moves a job's known time to the archive, as the core does with its charges.
    pub(crate) fn job_removed(&mut self, id: JobId) {
        let Some(record) = self.jobs.remove(&id) else { return };
        self.unsaved.remove(&id);
        self.updates.push(GoodputUpdate::RemoveJob(id));
        self.idle_meters.remove(&id);
        let entries = record.ledger.entries();
        for day in BTreeSet::from_iter(entries.iter().map(|entry| entry.day).chain(record.idle.days())) {
            let (user, group) = (record.user.clone(), record.group.clone());
            let archived = self.archive.entry((day, user.clone(), group.clone()));
            let archived = archived.or_insert(ArchivedGoodput { day, user, group, ..Default::default() });
            entries.iter().filter(|entry| entry.day == day).for_each(|entry| archived.entries.add(entry));
            archived.idle.merge(&record.idle, day);
            archived.lacks_probe |= record.ledger.lacks_probe();
            self.updates.push(GoodputUpdate::Archive(archived.clone()));
        }
    }

    /// Takes a report of a rank in the job's newest attempt. Returns a line for the job's log.
    pub(crate) fn observe(
        &mut self,
        job: &Job,
        activity: &wire::RankActivity,
        incidents: &[wire::Incident],
        now: u64,
    ) -> Option<String> {
        let (attempt, JobGoodput { ledger, idle, .. }) = (job.attempt()?, &mut **self.jobs.get_mut(&job.id)?);
        if ledger.is_running() && activity.gpu_percent.is_some() {
            self.idle_meters.entry(job.id).or_default().observe(job, activity, now, idle);
        }
        let resumption = ledger.observe(activity, incidents, || shares_of(attempt), now, &mut self.totals);
        if ledger.is_running() && !(ledger.entries().is_empty() && idle.is_empty()) {
            let interval =
                (now.saturating_sub(attempt.started_unix_ms) / UNSAVED_DIVISOR).min(MAX_SAVE_INTERVAL_MS);
            self.unsaved.entry(job.id).or_insert(now + interval.saturating_sub(MIN_SAVE_INTERVAL_MS));
        }
        resumption.map(|resumption| resumption_line(attempt.epoch.0, resumption))
    }

    /// The changes that belong into the next commit.
    pub(crate) fn take_updates(&mut self, now: u64) -> Vec<GoodputUpdate> {
        for (part, [gpu_ms, slot_ms]) in Part::ALL.into_iter().zip(&mut self.counters) {
            *gpu_ms = self.totals.gpus.get(part).max(*gpu_ms);
            *slot_ms = self.totals.slots.get(part).max(*slot_ms);
        }
        if now.abs_diff(self.last_save) >= MIN_SAVE_INTERVAL_MS {
            self.last_save = now;
            let due = self.unsaved.extract_if(|_, due| *due <= now);
            self.updates
                .extend(due.filter_map(|(id, _)| self.jobs.get(&id).cloned()).map(GoodputUpdate::Job));
        }
        std::mem::take(&mut self.updates)
    }

    pub(crate) fn samples(&self) -> impl Iterator<Item = Sample> {
        Part::ALL.into_iter().zip(self.counters).flat_map(|(part, [gpu_ms, slot_ms])| {
            let sample = |(resource, ms)| names::GOODPUT.is(&[resource, part.name()], ms as f64 / 1e3);
            [("gpu", gpu_ms), ("slot", slot_ms)].map(sample)
        })
    }
}

/// One share for all nodes with the same release time, so that a large job's ledger stays small.
fn shares_of(attempt: &Attempt) -> Vec<Share> {
    let mut shares = BTreeMap::new();
    for seat in &attempt.seats {
        let released_at = Some(seat.returned_unix_ms).filter(|time| *time > 0);
        let share = shares.entry(released_at).or_insert(Share { slots: 0, gpus: 0, released_at });
        share.slots += u64::from(seat.amount.slots);
        share.gpus += u64::from(seat.amount.gpus);
    }
    shares.into_values().collect()
}

fn end_of(attempt: &Attempt) -> AttemptEnd {
    let has_run = attempt.running_unix_ms > 0;
    let lost = attempt.ranks.iter().find(|slot| matches!(slot.state, RankState::Lost | RankState::Fenced));
    let failed =
        attempt.ranks.iter().find(|slot| matches!(&slot.state, RankState::Exited(exit) if exit.node_failed));
    AttemptEnd {
        at: attempt.ended_unix_ms,
        run_ms: if has_run { attempt.ended_unix_ms.saturating_sub(attempt.running_unix_ms) } else { 0 },
        reported_step: attempt.step,
        is_hang: attempt.cause == Some(EndCause::Hang),
        failed_node: lost.or(failed).map(|slot| slot.node.0),
    }
}

fn resumption_line(epoch: u32, Resumption { step, repeated_steps, is_lower_bound }: Resumption) -> String {
    let Some(step) = step else {
        return format!(
            "attempt {epoch} resumed at an unknown step, so the number of repeated steps is unknown"
        );
    };
    let start = if step == 0 { "from the beginning".into() } else { format!("after step {step}") };
    let repeats = match (repeated_steps, is_lower_bound) {
        (0, false) => "repeats no steps".into(),
        (0, true) => "may repeat steps that were not observed".into(),
        (steps, false) => format!("repeats {}", counted(steps, "step")),
        (steps, true) => format!("repeats at least {}", counted(steps, "step")),
    };
    format!("attempt {epoch} resumed {start}, and {repeats}")
}
