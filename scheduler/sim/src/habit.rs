//! User behaviour that appears in published cluster traces but not in generated workloads.

use crate::task::Task;
use serde::{Deserialize, Serialize};

/// The interval between one user's bursts, in seconds.
const BURST_S: u64 = 12 * 3_600;

/// How users submit jobs, and what they declare about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Habit {
    /// As generated: all jobs are suspendable, and submissions are spread over the day.
    Saving,
    /// No job can save a checkpoint, so none is preempted.
    Rigid,
    /// Like `Rigid`, without time limits.
    Silent,
    /// Like `Rigid`, with all jobs belonging to one user.
    Anonymous,
    /// Like `Rigid`, with each user submitting in two bursts a day.
    Bursts,
    /// Bursts of suspendable jobs.
    SavingBursts,
}

impl Habit {
    /// All habits.
    pub const ALL: [Habit; 6] =
        [Habit::Saving, Habit::Rigid, Habit::Silent, Habit::Anonymous, Habit::Bursts, Habit::SavingBursts];

    /// The same jobs as users with this habit would submit them.
    pub fn of(self, mut tasks: Vec<Task>) -> Vec<Task> {
        for task in &mut tasks {
            if !matches!(self, Habit::Saving | Habit::SavingBursts) {
                (task.checkpoint_s, task.save_s) = (0, 0);
            }
            if self == Habit::Silent {
                task.limit_s = 0;
            }
            if self == Habit::Anonymous {
                task.user = "somebody".into();
            }
            if matches!(self, Habit::Bursts | Habit::SavingBursts) {
                // Each user has a fixed submission time, which differs between users.
                let name = task.user.bytes().fold(0, |sum, byte| sum * 31 + u64::from(byte));
                let hour = name.wrapping_mul(7_919) % BURST_S;
                task.submit_s = (task.submit_s + hour) / BURST_S * BURST_S + BURST_S - hour;
            }
        }
        tasks.sort_by_key(|t| t.submit_s);
        tasks
    }
}
