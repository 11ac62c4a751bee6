//! Metrics of jobs and compute nodes. No metric is labelled by job or user.

use crate::actor::View;
use crate::convert::{node_state, state_word};
use firefly_metrics::{Sample, Timing, WAITS, names};
use firefly_types::{JobId, lock};
use scheduler_core::{Amount, Core, Job, JobState, Record};
use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const LIVE: [JobState; 6] = [
    JobState::Pending,
    JobState::Held,
    JobState::Starting,
    JobState::Running,
    JobState::Suspending,
    JobState::Stopping,
];
const FINAL: [JobState; 3] = [JobState::Succeeded, JobState::Failed, JobState::Stopped];

/// Counters since this scheduler became the leader.
#[derive(Debug)]
pub(crate) struct Counts {
    waits: Timing,
    ended: [AtomicU64; 3],
    /// Bytes of job output received from nodes.
    pub(crate) output: AtomicU64,
    /// The last progress seen of each job, because a job's record is written many times.
    known: Mutex<HashMap<JobId, Progress>>,
}

/// A job's progress.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    attempt: u32,
    waited_ms: u64,
    is_over: bool,
}

impl Progress {
    fn of(job: &Job) -> Self {
        let attempt = job.attempt().map_or(0, |attempt| attempt.epoch.0);
        Self { attempt, waited_ms: job.waited_ms, is_over: job.state.is_final() }
    }
}

impl Counts {
    /// Starts from the existing jobs, whose earlier events a previous leader has counted.
    pub(crate) fn new(core: &Core) -> Self {
        let known = core.jobs().map(|job| (job.id, Progress::of(job))).collect();
        Self {
            waits: Timing::new(&WAITS),
            ended: Default::default(),
            output: AtomicU64::new(0),
            known: Mutex::new(known),
        }
    }

    /// Updates the counters from a journal record.
    pub(crate) fn note(&self, record: &Record) {
        match record {
            Record::Job(job) => {
                let now = Progress::of(job);
                let before = lock(&self.known).insert(job.id, now).unwrap_or_default();
                if now.attempt > before.attempt {
                    let waited = now.waited_ms.saturating_sub(before.waited_ms);
                    self.waits.took(Duration::from_millis(waited));
                }
                if now.is_over && !before.is_over {
                    let ended = FINAL.iter().zip(&self.ended).find(|(state, _)| **state == job.state);
                    ended.map(|(_, count)| count.fetch_add(1, Ordering::Relaxed));
                }
            }
            Record::RemoveJob(job) => _ = lock(&self.known).remove(job),
            _ => {}
        }
    }

    fn samples(&self) -> Vec<Sample> {
        let ended = FINAL.iter().zip(&self.ended);
        let ended = ended
            .map(|(state, count)| names::ENDED.counts(&[state_word(*state)], count.load(Ordering::Relaxed)));
        let more = [
            names::JOB_WAITS.histogram(&[], self.waits.snapshot()),
            names::LOGS_CAME.counts(&[], self.output.load(Ordering::Relaxed)),
        ];
        ended.chain(more).collect()
    }
}

/// All current metric samples.
pub(crate) fn samples(view: View<'_>, counts: &Counts) -> Vec<Sample> {
    let mut samples = counts.samples();
    samples.extend(view.goodput.samples());
    samples.extend(view.diagnoses.samples(view.core, view.now));
    let mut jobs = LIVE.map(|state| (state, 0));
    let mut longest = 0;
    for job in view.core.jobs() {
        if let Some((_, count)) = jobs.iter_mut().find(|(state, _)| *state == job.state) {
            *count += 1;
        }
        if job.waiting_unix_ms > 0 && job.state == JobState::Pending {
            longest = longest.max(view.now.unix_ms.saturating_sub(job.waiting_unix_ms));
        }
    }
    samples.extend(jobs.map(|(state, count)| names::JOBS.counts(&[state_word(state)], count)));
    samples.push(names::LONGEST_WAIT.is(&[], longest as f64 / 1e3));

    let mut nodes = BTreeMap::from([("ready", 0), ("lost", 0), ("cordoned", 0)]);
    for node in view.core.nodes() {
        *nodes.entry(node_state(node)).or_default() += 1;
    }
    samples.extend(nodes.iter().map(|(state, count)| names::NODES.counts(&[state], *count)));

    for (group, pool) in view.core.overview() {
        let share = &pool.share;
        let uses: [(&str, &Amount); 6] = [
            ("runs", &share.used),
            ("turns", &share.in_transition),
            ("kept", &share.reserved),
            ("free", &share.free),
            ("aside", &share.cordoned),
            ("lost", &share.lost),
        ];
        for (name, amount) in uses {
            samples.push(names::GPUS.counts(&[&group, name], amount.gpus.into()));
            samples.push(names::SLOTS.counts(&[&group, name], amount.slots.into()));
        }
    }
    samples
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler_core::{Event, JobSpec, Now, Policy};

    #[test]
    fn each_end_is_counted_once() {
        let now = Now { mono: firefly_types::Nanos(1), unix_ms: 1 };
        let mut core = Core::restore(Policy::default(), Vec::new(), now);
        let counts = Counts::new(&core);
        let spec =
            JobSpec { command: vec!["true".into()], nodes: 1, ranks_per_node: 1, ..JobSpec::default() };
        let note = |decisions: Vec<scheduler_core::Decision>| {
            for decision in decisions {
                if let scheduler_core::Decision::Persist(record) = decision {
                    counts.note(&record);
                    counts.note(&record);
                }
            }
        };
        note(core.step(Event::Submit { spec, key: String::new() }, now));
        let job = core.jobs().next().unwrap().id;
        note(core.step(Event::Stop { job, reason: String::new() }, now));
        assert_eq!(core.job(job).unwrap().state, JobState::Stopped);
        let samples = counts.samples();
        assert!(samples.contains(&names::ENDED.counts(&["stopped"], 1)), "{samples:?}");
        assert!(samples.contains(&names::ENDED.counts(&["failed"], 0)), "{samples:?}");
    }
}
