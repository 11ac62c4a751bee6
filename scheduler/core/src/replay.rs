//! Replaying a recorded day.
//!
//! A log is what the state was when it began ([`Start`]), and every event since with the decisions
//! that were taken ([`Entry`]). The core has no clock and no randomness: the same log gives the
//! same decisions, and a log replayed under another policy shows what that policy would have done
//! with the same requests and the same faults, up to the point where the world itself would have
//! gone another way: reports of attempts that the other policy never started are then skipped.

use crate::event::{Decision, Event, Order, Record};
use crate::policy::Policy;
use crate::shared_spec::SharedSpec;
use crate::state::Core;
use crate::time::Now;
use firefly_types::JobId;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// The first line of a log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Start {
    /// Version of the log's format.
    pub version: u32,
    pub now: Now,
    /// The site's policy.
    #[serde(deserialize_with = "firefly_types::migrate::policy")]
    pub policy: Policy,
    /// What was durable: what [`Core::restore`] began with.
    #[serde(deserialize_with = "records_with_specs")]
    pub records: Vec<Record>,
}

impl Start {
    /// Omits each specification that the job before has too. Deserialising restores it.
    pub fn omit_repeated_specs(&mut self) {
        omit_repeated(self.records.iter_mut());
    }
}

/// The version that this code writes.
pub const LOG_VERSION: u32 = 1;

/// Every further line. Its decoder is in `migrate`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Entry {
    pub now: Now,
    /// What happened.
    pub event: Event,
    /// What was decided.
    pub decisions: Vec<Decision>,
}

impl Entry {
    /// As [`Start::omit_repeated_specs`].
    pub fn omit_repeated_specs(&mut self) {
        omit_repeated(persisted(&mut self.decisions));
    }
}

fn persisted(decisions: &mut [Decision]) -> impl Iterator<Item = &mut Record> {
    decisions.iter_mut().filter_map(|d| if let Decision::Persist(record) = d { Some(record) } else { None })
}

fn specs<'a>(records: impl Iterator<Item = &'a mut Record>) -> impl Iterator<Item = &'a mut SharedSpec> {
    records.filter_map(|record| if let Record::Job(job) = record { Some(&mut job.spec) } else { None })
}

fn omit_repeated<'a>(records: impl Iterator<Item = &'a mut Record>) {
    let mut previous = SharedSpec::omitted();
    for spec in specs(records) {
        if *spec == previous {
            *spec = SharedSpec::omitted();
        } else {
            previous = spec.clone();
        }
    }
}

fn restore_omitted<'a>(records: impl Iterator<Item = &'a mut Record>) {
    let mut previous = SharedSpec::omitted();
    for spec in specs(records) {
        if spec.is_omitted() {
            *spec = previous;
        }
        previous = spec.clone();
    }
}

fn records_with_specs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Record>, D::Error> {
    let mut records = Vec::deserialize(deserializer)?;
    restore_omitted(records.iter_mut());
    Ok(records)
}

pub(crate) fn decisions_with_specs<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Decision>, D::Error> {
    let mut decisions = Vec::deserialize(deserializer)?;
    restore_omitted(persisted(&mut decisions));
    Ok(decisions)
}

/// A step at which the replay decided otherwise.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// Number of the entry, from 0.
    pub entry: usize,
    /// What happened.
    pub event: Event,
    /// What was decided then and not now.
    pub missing: Vec<Decision>,
    /// What was decided now and not then.
    pub added: Vec<Decision>,
}

/// How a day went for its jobs: when they first started and when they ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Attempts started.
    pub starts: u64,
    /// Attempts asked to give way.
    pub suspensions: u64,
    /// Milliseconds since 1970 of the first start, by job.
    pub first_start: BTreeMap<JobId, u64>,
}

impl Outcome {
    fn see(&mut self, now: Now, decisions: &[Decision]) {
        for decision in decisions {
            if let Decision::Order { order, .. } = decision {
                let first_rank = order.key().rank.0 == 0;
                match order {
                    Order::Prepare { key, .. } if first_rank => {
                        self.starts += 1;
                        self.first_start.entry(key.job).or_insert(now.unix_ms);
                    }
                    Order::Suspend { .. } if first_rank => self.suspensions += 1,
                    _ => {}
                }
            }
        }
    }
}

/// A replay under way.
#[derive(Clone, Debug)]
pub struct Replay {
    core: Core,
    entry: usize,
    /// What happened then.
    pub then: Outcome,
    /// What happens now.
    pub now: Outcome,
}

impl Replay {
    /// Begins with the recorded state, under the recorded policy or another.
    pub fn new(start: Start, policy: Option<Policy>) -> Self {
        let core = Core::restore(policy.unwrap_or(start.policy), start.records, start.now);
        Self { core, entry: 0, then: Outcome::default(), now: Outcome::default() }
    }

    /// The replayed state.
    pub fn core(&self) -> &Core {
        &self.core
    }

    /// Replays one entry.
    pub fn step(&mut self, entry: &Entry) -> Option<Difference> {
        let number = self.entry;
        self.entry += 1;
        self.then.see(entry.now, &entry.decisions);
        let decisions = self.core.step(entry.event.clone(), entry.now);
        self.now.see(entry.now, &decisions);
        if decisions == entry.decisions {
            return None;
        }
        let (decisions, recorded) = (durable(decisions), durable(entry.decisions.clone()));
        if decisions == recorded {
            return None;
        }
        let only = |a: &[Decision], b: &[Decision]| -> Vec<Decision> {
            a.iter().filter(|d| !b.contains(d)).cloned().collect()
        };
        Some(Difference {
            entry: number,
            event: entry.event.clone(),
            missing: only(&recorded, &decisions),
            added: only(&decisions, &recorded),
        })
    }
}

/// Without what a record does not keep (points on the monotonic clock, tallies): a log that was read
/// from a file lacks it.
fn durable(mut decisions: Vec<Decision>) -> Vec<Decision> {
    for decision in &mut decisions {
        let Decision::Persist(Record::Job(job)) = decision else { continue };
        job.not_before = Default::default();
        job.overdue_since = None;
        job.due_since = None;
        (job.steps_late, job.next_step) = Default::default();
        // A restart estimates these again. The decisions that follow from them are still compared.
        (job.waited_ms, job.by_age_ms) = (0, None);
        job.half_cost_ms = None;
        for attempt in &mut job.attempts {
            attempt.since = Default::default();
            attempt.running_since = Default::default();
            attempt.saved_at = Default::default();
            attempt.progress_at = Default::default();
            attempt.tally = Default::default();
            if let Some(suspend) = &mut attempt.suspend {
                suspend.since = Default::default();
            }
        }
    }
    decisions
}
