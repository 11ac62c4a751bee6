//! The times of the steps and checkpoints that a program reports itself. The shim records them for the agent.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A step's number, and the time since boot at which the shim has read it.
type TimedStep = (u64, Duration);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StepTimes {
    pub(super) first: Option<TimedStep>,
    pub(super) latest: Option<TimedStep>,
    pub(super) checkpoint: Option<TimedStep>,
    /// A program may report only some of its steps.
    pub(super) reports: u64,
    /// The total time between a step and the checkpoint of that step.
    pub(super) checkpoint_time: Duration,
}

impl StepTimes {
    /// Its name in the rank's directory.
    pub(crate) const FILE: &str = "step_times.json";

    /// Records a line `step N`. As for the scheduler, only a higher step counts.
    pub(crate) fn step(&mut self, step: u64, now: Duration) {
        if self.latest.is_none_or(|(latest, _)| step > latest) {
            self.first.get_or_insert((step, now));
            self.latest = Some((step, now));
            self.reports += 1;
        }
    }

    /// Records a line `saved N`.
    pub(crate) fn saved(&mut self, step: u64, now: Duration) {
        let is_repeated = self.checkpoint.is_some_and(|(saved, _)| saved == step);
        match self.latest {
            Some((latest, at)) if latest == step && !is_repeated => {
                self.checkpoint_time += now.saturating_sub(at)
            }
            _ => self.step(step, now),
        }
        self.checkpoint = Some((step, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_checkpoint_that_follows_its_step_has_a_duration() {
        let (mut times, at) = (StepTimes::default(), Duration::from_secs);
        times.step(10, at(1));
        times.step(20, at(2));
        times.saved(20, at(5));
        times.saved(20, at(6));
        times.step(30, at(7));
        times.saved(25, at(9));
        assert_eq!((times.first, times.latest), (Some((10, at(1))), Some((30, at(7)))));
        assert_eq!((times.reports, times.checkpoint, times.checkpoint_time), (3, Some((25, at(9))), at(3)));
    }
}
