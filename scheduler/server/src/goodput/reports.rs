//! Goodput as the API returns it: of jobs, of accounts, and the cluster's losses.

use super::{Goodput, shares_of};
use firefly_proto::scheduler as wire;
use scheduler_core::{Attempt, Charge, Job};
use scheduler_diagnosis::goodput::{Entry, Ledger, Part, Split, Totals};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The goodput of several charges. Its parts add up to their slot time and their GPU time.
#[derive(Clone, Copy, Default)]
pub(crate) struct GoodputSum {
    totals: Totals,
    lacks_probe: bool,
}

impl GoodputSum {
    pub(crate) fn add(&mut self, goodput: &Goodput, charge: &Charge<'_>) {
        let (entries, lacks_probe) = match charge.job {
            Some(id) => goodput.jobs.get(&id).map(|job| (job.ledger.entries(), job.ledger.lacks_probe())),
            None => {
                let archived = goodput.archive.get(&(charge.day, charge.user.into(), charge.group.into()));
                archived.map(|archived| (archived.entries.as_slice(), archived.lacks_probe))
            }
        }
        .unwrap_or_default();
        let mut known = Totals::default();
        entries.iter().filter(|entry| entry.day == charge.day).for_each(|entry| known.add(entry));
        // Goodput is not recorded by account or GPU type, so each charge gets its proportion.
        self.totals.slots.merge(&known.slots.completed(charge.total.slot_ms).completed(charge.used.slot_ms));
        self.totals.gpus.merge(&known.gpus.completed(charge.total.gpu_ms).completed(charge.used.gpu_ms));
        self.lacks_probe |= lacks_probe;
    }

    pub(crate) fn of_slots(&self) -> wire::Goodput {
        to_wire(&self.totals.slots, self.lacks_probe)
    }

    pub(crate) fn of_gpus(&self) -> wire::Goodput {
        to_wire(&self.totals.gpus, self.lacks_probe)
    }
}

fn to_wire(split: &Split, lacks_probe: bool) -> wire::Goodput {
    wire::Goodput {
        productive_ms: split.get(Part::Productive),
        startup_ms: split.get(Part::Startup),
        repeated_ms: split.get(Part::Repeated),
        checkpoint_ms: split.get(Part::Checkpoint),
        data_ms: split.get(Part::Data),
        hang_ms: split.get(Part::Hang),
        straggler_ms: split.get(Part::Straggler),
        unknown_ms: split.get(Part::Unknown),
        repeated_steps: None,
        slots: 0,
        lacks_probe,
    }
}

fn slots_of(attempt: &Attempt) -> u32 {
    attempt.seats.iter().map(|seat| seat.amount.slots).fold(0, u32::saturating_add)
}

impl Goodput {
    fn ledger(&self, job: &Job) -> Option<&Ledger> {
        self.jobs.get(&job.id).map(|record| &record.ledger)
    }

    /// The part of a charge's GPU time that was measured as idle.
    pub(crate) fn idle_gpu_ms(&self, charge: &Charge<'_>) -> u64 {
        let idle = match charge.job {
            Some(id) => self.jobs.get(&id).map(|job| &job.idle),
            None => {
                self.archive.get(&(charge.day, charge.user.into(), charge.group.into())).map(|it| &it.idle)
            }
        };
        idle.map_or(0, |idle| idle.of(charge))
    }

    /// Sets the goodput of `summary`, which stands for `jobs` and has the attempts of the first.
    pub(crate) fn annotate(&self, summary: &mut wire::Job, jobs: &[&Job], now: u64) {
        let Some(newest) = jobs.iter().find_map(|job| job.attempt()) else { return };
        let mut sum = GoodputSum::default();
        for job in jobs {
            job.charges(now).for_each(|charge| sum.add(self, &charge));
        }
        let started = jobs.iter().filter(|job| job.attempt().is_some());
        let mut repeated_steps = started.map(|job| self.ledger(job)?.repeated_steps());
        let repeated_steps = repeated_steps.try_fold(0, |sum: u64, steps| Some(sum.saturating_add(steps?)));
        summary.goodput = Some(wire::Goodput { repeated_steps, slots: slots_of(newest), ..sum.of_slots() });
        for (shown, attempt) in summary.attempts.iter_mut().zip(&jobs[0].attempts) {
            shown.goodput = self.of_attempt(jobs[0], attempt, now);
        }
    }

    fn of_attempt(&self, job: &Job, attempt: &Attempt, now: u64) -> Option<wire::Goodput> {
        let known = self.ledger(job).and_then(|ledger| ledger.attempt(attempt.epoch.0));
        let held_ms = |until: u64| until.saturating_sub(attempt.started_unix_ms);
        // A large job keeps the allocation of its newest attempt only.
        let (slots, charged_ms) = if attempt.seats.is_empty() {
            (known?.slots, u64::from(known?.slots) * held_ms(attempt.ended_unix_ms))
        } else {
            let shares = shares_of(attempt).into_iter();
            (slots_of(attempt), shares.map(|it| it.slots * held_ms(it.released_at.unwrap_or(now))).sum())
        };
        let split = known.map(|known| known.slot_ms).unwrap_or_default().completed(charged_ms);
        let goodput = to_wire(&split, known.is_some_and(|known| known.lacks_probe));
        Some(wire::Goodput { repeated_steps: known.and_then(|known| known.repeated_steps), slots, ..goodput })
    }

    /// The losses by cause, user and node, largest first.
    pub(crate) fn losses(&self, request: &wire::LossesRequest) -> Vec<wire::Loss> {
        let kept = self.jobs.values().map(|job| (&job.user, job.ledger.entries()));
        let archived = self.archive.values().map(|archived| (&archived.user, archived.entries.as_slice()));
        let is_wanted = |entry: &&Entry| {
            entry.part.is_loss()
                && entry.slot_ms > 0
                && (request.from_day..=request.until_day).contains(&entry.day)
        };
        let mut sums: BTreeMap<_, (u64, u64)> = BTreeMap::new();
        for (user, entries) in
            kept.chain(archived).filter(|(user, _)| request.user.is_empty() || **user == request.user)
        {
            for entry in entries.iter().filter(is_wanted) {
                let (gpu_ms, slot_ms) = sums.entry((entry.part, user, entry.node)).or_default();
                *gpu_ms += entry.gpu_ms;
                *slot_ms += entry.slot_ms;
            }
        }
        let mut losses = Vec::with_capacity(sums.len());
        for ((part, user, node_id), (gpu_ms, slot_ms)) in sums {
            losses.push(wire::Loss {
                cause: part.name().into(),
                user: user.clone(),
                node_id,
                gpu_ms,
                slot_ms,
            });
        }
        losses.sort_by_key(|loss| Reverse((loss.gpu_ms, loss.slot_ms)));
        losses
    }
}
