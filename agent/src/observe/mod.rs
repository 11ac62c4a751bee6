//! The observation of ranks: their activity, from outside and through the probe, and their stacks.
//!
//! The agent only measures, and the scheduler judges. This file is the main loop's side. Everything that reads a job's
//! files or processes runs on a worker.

pub(crate) mod delivery;
mod failure;
pub mod fuzzing;
mod missing_probe;
mod probe_file;
mod processes;
mod sampler;
mod sockets;
pub(crate) mod stacks;
mod step_times;
mod target;
mod text;
mod traceback;
mod trainers;

pub(crate) use processes::{IoCounters, io_counters};
pub(crate) use step_times::StepTimes;
pub(crate) use target::Target;

use crate::files;
use crate::trace::Clock;
use crate::worker::{Progress, Task};
use firefly_proto::scheduler as wire;
use prost::Message;
use sampler::{MAX_REPORT_BYTES, Sampler};
use scheduler_job::Masker;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// The samples of a round get this time before any is sent, so that one message holds them all.
const COLLECTION_DELAY: Duration = Duration::from_millis(150);
/// The report of a rank's end waits at most this long for its final sample.
const FINAL_SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The schedule of a node's samples. All ranks are sampled together.
pub(crate) struct Rounds {
    started: Instant,
}

/// The work that is due for the running ranks.
#[derive(Clone, Copy)]
pub(crate) enum Turn {
    Start,
    Wait,
    Collect,
}

impl Rounds {
    pub(crate) fn new() -> Self {
        Self { started: Instant::now() }
    }

    pub(crate) fn turn(&mut self) -> Turn {
        match self.started.elapsed() {
            elapsed if elapsed < COLLECTION_DELAY => Turn::Wait,
            elapsed if elapsed < SAMPLE_INTERVAL => Turn::Collect,
            _ => {
                self.started = Instant::now();
                Turn::Start
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Periodic,
    Final,
    Finished,
}

/// The observation of one rank.
pub(crate) struct Observer {
    /// A worker gets a copy, so that a blocked one does not prevent the final sample.
    sampler: Sampler,
    task: Option<Task<(Sampler, wire::RankActivity)>>,
    stage: Stage,
    stack_requests: stacks::Requests,
}

impl Observer {
    /// `masker` is `None` for a rank that an earlier agent has started.
    pub(crate) fn new(masker: Option<Masker>) -> Self {
        let stack_requests = stacks::Requests::default();
        Self { sampler: Sampler::new(masker), task: None, stage: Stage::Periodic, stack_requests }
    }

    /// Whether the final sample has been returned, or has timed out.
    pub(crate) fn is_finished(&self) -> bool {
        self.stage == Stage::Finished
    }

    /// Drops a sample from before a disconnection, because the scheduler would take it for a current one.
    pub(crate) fn discard_sample(&mut self) {
        if self.stage == Stage::Periodic {
            self.take_sample();
        }
    }

    /// The new sample of a running rank. A blocked sample is not repeated.
    pub(crate) fn poll(
        &mut self,
        turn: Turn,
        clock: Clock,
        target: impl FnOnce() -> Target,
    ) -> Option<wire::RankActivity> {
        let sample = if matches!(turn, Turn::Wait) { None } else { self.take_sample() };
        if matches!(turn, Turn::Start) && self.task.is_none() {
            self.start(SAMPLE_INTERVAL, clock, target(), || ());
        }
        sample
    }

    /// The final sample of an ended rank, once.
    pub(crate) fn poll_final(
        &mut self,
        clock: Clock,
        target: impl FnOnce() -> Target,
    ) -> Option<wire::RankActivity> {
        match self.stage {
            Stage::Periodic => {
                let target = target();
                let wake = target.state_dir().join("wake");
                self.start(FINAL_SAMPLE_TIMEOUT, clock, target, move || files::ring(&wake));
                self.stage = Stage::Final;
                None
            }
            Stage::Final => {
                let sample = match self.task.as_ref().map(Task::poll) {
                    Some(Progress::Running) => return None,
                    Some(Progress::Done((_, sample))) => Some(sample),
                    _ => None,
                };
                (self.task, self.stage) = (None, Stage::Finished);
                sample
            }
            Stage::Finished => None,
        }
    }

    /// Reads the stacks of a running rank in the background.
    pub(crate) fn read_stacks(
        &self,
        target: Target,
        order: wire::StacksRank,
        reply: impl FnOnce(wire::RankStacks) + Send + 'static,
    ) {
        self.stack_requests.start(target, self.sampler.masker.clone(), order, reply);
    }

    fn start(
        &mut self,
        timeout: Duration,
        clock: Clock,
        target: Target,
        notify: impl FnOnce() + Send + 'static,
    ) {
        let mut sampler = self.sampler.clone();
        let work = move |worker: &_| {
            let sample = sampler.sample(worker, &target, &clock);
            (sampler, sample)
        };
        self.task = Some(Task::start_notifying(timeout, work, notify));
    }

    fn take_sample(&mut self) -> Option<wire::RankActivity> {
        let done = match self.task.as_ref()?.poll() {
            Progress::Running | Progress::Overdue => return None,
            Progress::Failed => None,
            Progress::Done(done) => Some(done),
        };
        self.task = None;
        let sample;
        (self.sampler, sample) = done?;
        Some(sample)
    }
}

/// Packs samples into messages that the scheduler accepts.
pub(crate) fn messages(samples: Vec<wire::RankActivity>) -> Vec<wire::Activities> {
    let (mut messages, mut bytes) = (Vec::<wire::Activities>::new(), 0);
    for sample in samples {
        bytes += sample.encoded_len();
        match messages.last_mut() {
            Some(message) if bytes <= MAX_REPORT_BYTES => message.ranks.push(sample),
            _ => {
                bytes = sample.encoded_len();
                messages.push(wire::Activities { ranks: vec![sample] });
            }
        }
    }
    messages
}
