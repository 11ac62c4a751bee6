//! The progress of a job's earlier runs, which decides whether a step is repeated.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    /// The bounds of the highest optimizer step. They differ after a run with an unknown resume point.
    pub(super) min_step: u64,
    pub(super) max_step: u64,
    /// The highest step that the program reported itself. Its unit may differ from the optimizer's.
    pub(super) reported_step: u64,
    /// The time in which earlier runs may have made further steps.
    pub(super) unobserved_ms: u64,
    /// The node that caused the latest restart.
    pub(super) suspect: Option<u32>,
}

/// The first steps of a run: `repeated` ones, and then `uncertain` ones that may be repeated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Replay {
    pub(super) repeated: u64,
    pub(super) uncertain: u64,
}

impl History {
    pub(super) fn has_steps(&self) -> bool {
        self.max_step > 0 || self.reported_step > 0
    }

    pub(super) fn replay_of_reported(&self, resumed_step: u64) -> Replay {
        Replay { repeated: self.reported_step.saturating_sub(resumed_step), uncertain: 0 }
    }

    pub(super) fn replay_of_optimizer(&self, resumed_step: Option<u64>) -> Replay {
        match resumed_step {
            None => Replay { repeated: 0, uncertain: self.max_step },
            // The first run had itself resumed from an unknown step.
            Some(step) if step > self.max_step => {
                Replay { repeated: 0, uncertain: self.max_step.saturating_sub(self.min_step) }
            }
            Some(step) => Replay {
                repeated: self.min_step.saturating_sub(step),
                uncertain: self.max_step.saturating_sub(self.min_step.max(step)),
            },
        }
    }

    pub(super) fn add_optimizer_steps(&mut self, resumed_step: Option<u64>, steps: u64) {
        match resumed_step {
            Some(step) => {
                self.min_step = self.min_step.max(step.saturating_add(steps));
                self.max_step = self.max_step.max(self.min_step);
            }
            None => self.max_step = self.max_step.saturating_add(steps),
        }
    }

    /// Adds an attempt of which only its run time and its highest reported step are known.
    pub(super) fn add_unobserved(&mut self, run_ms: u64, reported_step: u64) {
        self.reported_step = self.reported_step.max(reported_step);
        if reported_step == 0 {
            self.unobserved_ms = self.unobserved_ms.saturating_add(run_ms);
        }
    }
}
