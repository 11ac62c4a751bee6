//! Step samples, averaged over blocks of consecutive steps. All times are in microseconds.

use crate::bugs::{Bug, has_bug};
use firefly_proto::scheduler::StepSamples;
use std::collections::VecDeque;

pub(crate) const BLOCK_STEPS: u64 = 10;
/// The number of blocks that wait for the reports of other ranks.
const MAX_PENDING_BLOCKS: usize = 64;
/// A step that is this many times longer than usual contains a hang, or work that the probe cannot name.
const MAX_STEP_RATIO: f64 = 8.0;
/// The probe's value for a time that it could not measure.
const UNKNOWN: u64 = u64::MAX;

/// The parts of a step that a process spends by itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Parts {
    pub(crate) data: f64,
    pub(crate) gc: f64,
    pub(crate) computation: f64,
    /// The times with and without a CPU, which overlap the other parts.
    pub(crate) cpu: f64,
    pub(crate) run_queue: f64,
}

impl Parts {
    pub(crate) fn own(&self) -> f64 {
        self.data + self.gc + self.computation
    }

    /// Computes each part from an accessor of that part.
    pub(crate) fn from_fn(mut part: impl FnMut(fn(&Self) -> f64) -> f64) -> Self {
        Self {
            data: part(|parts| parts.data),
            gc: part(|parts| parts.gc),
            computation: part(|parts| parts.computation),
            cpu: part(|parts| parts.cpu),
            run_queue: part(|parts| parts.run_queue),
        }
    }
}

/// The means of one block.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Block {
    pub(crate) index: u64,
    pub(crate) parts: Parts,
    /// The duration of a step, without checkpoints, evaluation and compilation.
    pub(crate) total: f64,
    /// The variance of the process's own time between steps, as far as each step shows that time.
    pub(crate) variance: f64,
    /// The variance of a computation that only some steps show, scaled to all steps.
    pub(crate) sampling_variance: f64,
    /// Whether the wait for other ranks is known. Without it, computation cannot be told from waiting.
    pub(crate) has_wait: bool,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    parts: Parts,
    total: f64,
    has_wait: bool,
}

/// The blocks of one process that have not been compared yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocks {
    last_step: u64,
    /// The steps of the incomplete block.
    steps: Vec<Step>,
    pub(crate) pending: VecDeque<Block>,
}

impl Blocks {
    pub(crate) fn has_samples(&self) -> bool {
        self.last_step > 0
    }

    pub(crate) fn add(&mut self, samples: &StepSamples) {
        for (position, total) in samples.total_us.iter().enumerate() {
            let step = samples.first.saturating_add(position as u64);
            // The first step includes the start-up. An agent repeats samples after its restart.
            if step <= self.last_step.max(1) {
                continue;
            }
            if (step - 1) / BLOCK_STEPS != self.last_step.saturating_sub(1) / BLOCK_STEPS {
                self.close();
            }
            self.last_step = step;
            let known = |list: &[u64]| list.get(position).filter(|us| **us != UNKNOWN).map(|us| *us as f64);
            let time = |list: &[u64]| known(list).unwrap_or(0.0);
            let total = (*total as f64 - time(&samples.other_us)).max(0.0);
            let wait =
                known(&samples.wait_us).map(|wait| if has_bug(Bug::WaitIsOwnTime) { 0.0 } else { wait });
            // On a GPU, the host's times can overlap with the device's work, and exceed the rank's own time.
            let own = (total - wait.unwrap_or(0.0)).max(0.0);
            let data = time(&samples.data_us).min(own);
            let gc = time(&samples.gc_us).min(own - data);
            let computation = if wait.is_some() { own - data - gc } else { 0.0 };
            let parts = Parts {
                data,
                gc,
                computation,
                cpu: time(&samples.cpu_us),
                run_queue: time(&samples.run_queue_us),
            };
            self.steps.push(Step { parts, total, has_wait: wait.is_some() });
            if step.is_multiple_of(BLOCK_STEPS) {
                self.close();
            }
        }
    }

    fn close(&mut self) {
        let steps = &mut self.steps;
        if steps.len() as u64 * 2 >= BLOCK_STEPS {
            let max_total = MAX_STEP_RATIO * median(steps.iter().map(|step| step.total));
            steps.retain(|step| step.total - step.parts.gc - step.parts.data <= max_total);
            let count = steps.len() as f64;
            let sum = |value: &dyn Fn(&Step) -> f64| steps.iter().map(value).sum::<f64>();
            let mut parts = Parts::from_fn(|part| sum(&|step| part(&step.parts)) / count);
            // On a GPU, only every second or fourth step of a large model is timed.
            let timed = sum(&|step| step.has_wait.into());
            let has_wait = timed >= 2.0 && !(has_bug(Bug::RareTimingsIgnored) && timed * 2.0 <= count);
            parts.computation *= count / timed.max(1.0);
            let computations = steps.iter().filter(|step| step.has_wait).map(|step| step.parts.computation);
            let sampling_variance =
                if timed < count { variance(computations) * count / timed.max(1.0) } else { 0.0 };
            let measured = steps
                .iter()
                .map(|Step { parts, .. }| if timed < count { parts.data + parts.gc } else { parts.own() });
            if self.pending.len() == MAX_PENDING_BLOCKS {
                self.pending.pop_front();
            }
            self.pending.push_back(Block {
                index: (self.last_step - 1) / BLOCK_STEPS,
                parts,
                total: sum(&|step| step.total) / count,
                variance: variance(measured),
                sampling_variance,
                has_wait,
            });
        }
        steps.clear();
    }
}

fn variance(values: impl Iterator<Item = f64> + Clone) -> f64 {
    let count = values.clone().count().max(1) as f64;
    let mean = values.clone().sum::<f64>() / count;
    values.map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0).max(1.0)
}

/// The lower median. 0 if there are no values.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    match values.len() {
        0 => 0.0,
        count => *values.select_nth_unstable_by((count - 1) / 2, f64::total_cmp).1,
    }
}
