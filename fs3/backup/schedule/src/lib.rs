//! The state of scheduled file backups, and the decisions that follow from it. Times are seconds since 1970.
//!
//! The state is in two extended attributes of the root directory, so it has the metadata's replication, survives a full
//! disk, and cannot be removed with a directory. The administrator's commands write the [`Timetable`], and the runner
//! writes the [`History`]. Health follows from their times alone, so a dead runner cannot look healthy.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

/// The attribute with the [`Timetable`].
pub const TIMETABLE_ATTRIBUTE: &[u8] = b"trusted.firefly.backup.schedule";
/// The attribute with the [`History`].
pub const HISTORY_ATTRIBUTE: &[u8] = b"trusted.firefly.backup.history";

/// The delay after a failure. It doubles with each further one.
const MIN_RETRY_DELAY_S: u64 = 10;
const MAX_RETRY_DELAY_S: u64 = 3600;
/// A task is overdue after two intervals and this time.
const OVERDUE_MARGIN_S: u64 = 60;
/// A time that is further in the future came from a wrong clock.
const MAX_CLOCK_SKEW_S: u64 = 300;
/// Any other use of the repository blocks retention, and so does a killed one for 30 minutes. These attempts take longer.
const MAX_SILENT_RETENTION_ATTEMPTS: u32 = 9;
/// The status stays healthy for at most this long after the repository has lost the last backup.
const VERIFICATION_INTERVAL_S: u64 = 60;
const MAX_ERROR_BYTES: usize = 1000;

/// The two attributes, each empty if it is absent. The metadata server appends this to its `GetBackupReply`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Attributes {
    #[prost(bytes = "vec", tag = "1000")]
    pub timetable: Vec<u8>,
    #[prost(bytes = "vec", tag = "1001")]
    pub history: Vec<u8>,
}

/// The part of a schedule that needs no protection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Timetable {
    /// Changes with the location, so that backups in another location do not count.
    pub generation: u64,
    pub location: String,
    pub interval_s: u64,
    pub check_interval_s: u64,
    /// A recovery has not restored all files yet. A backup of that state must never become the newest one.
    pub is_recovering: bool,
    /// The whole schedule with its credentials, encrypted with the cluster secret.
    pub sealed: String,
}

/// A kind of scheduled work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Backup,
    /// The restore and comparison of a sample.
    Check,
    /// The deletion of old backups.
    Retention,
}

impl Task {
    /// In the order in which they run.
    pub const ALL: [Self; 3] = [Self::Backup, Self::Check, Self::Retention];

    pub fn name(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Check => "check",
            Self::Retention => "retention",
        }
    }
}

/// The attempts at one task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempts {
    /// The start of the last successful attempt. A backup has everything from before this time.
    pub succeeded_s: Option<u64>,
    /// The attempts since then, including one in progress.
    pub unsuccessful: u32,
    /// The start of the last attempt, or its end if it has failed.
    pub latest_s: u64,
    /// The cause of the last failure. Empty after a success.
    pub error: String,
}

impl Attempts {
    /// An attempt counts as failed until it ends, so a runner that is killed repeatedly is delayed and reported too.
    pub fn begin(&mut self, now: u64) {
        if self.unsuccessful > 1 && self.error.is_empty() {
            self.error = "it was interrupted repeatedly".into();
        }
        (self.unsuccessful, self.latest_s) = (self.unsuccessful.saturating_add(1), now);
    }

    pub fn end(&mut self, outcome: Result<(), &str>, now: u64) {
        match outcome {
            Ok(()) => {
                *self = Self { succeeded_s: Some(self.latest_s), latest_s: self.latest_s, ..Self::default() }
            }
            Err(error) => {
                error[..error.floor_char_boundary(MAX_ERROR_BYTES)].clone_into(&mut self.error);
                self.latest_s = now;
            }
        }
    }

    fn age(&self, now: u64) -> Option<u64> {
        elapsed(self.succeeded_s?, now)
    }

    /// A retry is never later than the next regular run would be.
    fn is_retry_due(&self, now: u64, interval_s: u64) -> bool {
        let delay = MIN_RETRY_DELAY_S << self.unsuccessful.saturating_sub(1).min(16);
        let max_delay_s = interval_s.clamp(MIN_RETRY_DELAY_S, MAX_RETRY_DELAY_S);
        elapsed(self.latest_s, now).is_none_or(|elapsed| elapsed >= delay.min(max_delay_s))
    }
}

/// `None` if `time` is in the future.
fn elapsed(time: u64, now: u64) -> Option<u64> {
    (time <= now.saturating_add(MAX_CLOCK_SKEW_S)).then(|| now.saturating_sub(time))
}

/// The results of the scheduled work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// That of the timetable.
    pub generation: u64,
    pub backup: Attempts,
    pub check: Attempts,
    pub retention: Attempts,
    /// The sequence number of the last successful backup. A recovery must find it, or a newer one.
    pub promised: u64,
    /// The time at which that was last verified, and the repository's fingerprint then.
    pub verified_s: u64,
    pub fingerprint: String,
}

impl History {
    pub fn of(&self, task: Task) -> &Attempts {
        match task {
            Task::Backup => &self.backup,
            Task::Check => &self.check,
            Task::Retention => &self.retention,
        }
    }

    pub fn of_mut(&mut self, task: Task) -> &mut Attempts {
        match task {
            Task::Backup => &mut self.backup,
            Task::Check => &mut self.check,
            Task::Retention => &mut self.retention,
        }
    }
}

/// A schedule and its results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub timetable: Timetable,
    pub history: History,
}

/// The health of a schedule, as `ff status --json` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Health {
    pub location: String,
    /// The age of the last complete backup.
    pub age_s: Option<u64>,
    /// The age of the last check that passed.
    pub check_age_s: Option<u64>,
    pub problems: Vec<String>,
    pub healthy: bool,
}

impl State {
    /// Decodes the two attributes, each empty if it is absent. `None`: there is no schedule. A damaged value gives a state
    /// without backups, which is unhealthy.
    pub fn decode(timetable: &[u8], history: &[u8]) -> Option<Self> {
        if timetable.is_empty() {
            return None;
        }
        let timetable: Timetable = serde_json::from_slice(timetable).unwrap_or_default();
        let generation = timetable.generation;
        let history = serde_json::from_slice(history).ok().filter(|it: &History| it.generation == generation);
        Some(Self { timetable, history: history.unwrap_or(History { generation, ..History::default() }) })
    }

    /// Whether the task may run at all.
    pub fn permits(&self, task: Task) -> bool {
        let History { backup, check, .. } = &self.history;
        match task {
            _ if self.timetable.is_recovering => false,
            Task::Backup => true,
            Task::Check => backup.succeeded_s.is_some(),
            // After a failed check, an old backup may be the only intact one.
            Task::Retention => check.succeeded_s.is_some() && check.unsuccessful == 0,
        }
    }

    pub fn is_due(&self, task: Task, now: u64) -> bool {
        let attempts = self.history.of(task);
        let Timetable { interval_s, check_interval_s, .. } = self.timetable;
        let interval_s = if task == Task::Check { check_interval_s } else { interval_s };
        match task {
            _ if !self.permits(task) => false,
            _ if attempts.unsuccessful > 0 => attempts.is_retry_due(now, interval_s),
            Task::Backup | Task::Check => attempts.age(now).is_none_or(|age| age >= interval_s),
            Task::Retention => {
                // A backup may have failed for lack of space.
                let backup = &self.history.backup;
                let ended_s =
                    if backup.error.is_empty() { backup.succeeded_s } else { Some(backup.latest_s) };
                ended_s.is_some_and(|time| elapsed(time, now).is_some())
                    && (attempts.age(now).is_none() || attempts.succeeded_s < ended_s)
            }
        }
    }

    /// Whether the status claims a backup that a recovery can use.
    pub fn promises_backup(&self) -> bool {
        let backup = &self.history.backup;
        !self.timetable.is_recovering && backup.succeeded_s.is_some() && backup.error.is_empty()
    }

    pub fn is_verification_due(&self, now: u64) -> bool {
        self.promises_backup() && now.abs_diff(self.history.verified_s) >= VERIFICATION_INTERVAL_S
    }

    /// Records a verification and the fingerprint. A failure counts as that of a backup, so a new one follows.
    pub fn note_verification(&mut self, outcome: Result<String, String>, now: u64) {
        let History { backup, verified_s, fingerprint, .. } = &mut self.history;
        if let Err(cause) = &outcome {
            backup.begin(now);
            backup.end(Err(&format!("a recovery cannot use it: {cause}")), now);
        }
        (*verified_s, *fingerprint) = (now, outcome.unwrap_or_default());
    }

    pub fn health(&self, now: u64) -> Health {
        let Self { timetable, history } = self;
        let problems: Vec<String> = match timetable.is_recovering {
            true => vec!["the recovery has not restored all files: run `ff backup recover`".into()],
            false => Task::ALL.into_iter().filter_map(|task| self.problem(task, now)).collect(),
        };
        Health {
            location: timetable.location.clone(),
            age_s: history.backup.age(now),
            check_age_s: history.check.age(now),
            healthy: problems.is_empty(),
            problems,
        }
    }

    fn problem(&self, task: Task, now: u64) -> Option<String> {
        let Timetable { interval_s, check_interval_s, .. } = self.timetable;
        let attempts = self.history.of(task);
        let is_overdue = |attempts: &Attempts, interval: u64| {
            attempts
                .age(now)
                .is_none_or(|age| age > interval.saturating_mul(2).saturating_add(OVERDUE_MARGIN_S))
        };
        Some(match (task, &attempts.error) {
            (Task::Backup, error) if !error.is_empty() => format!("the last file backup failed: {error}"),
            (Task::Check, error) if !error.is_empty() => {
                format!("the check of the file backup failed: {error}")
            }
            (Task::Retention, error) if attempts.unsuccessful > MAX_SILENT_RETENTION_ATTEMPTS => {
                format!("the deletion of old file backups failed: {error}")
            }
            (Task::Backup, _) if attempts.succeeded_s.is_none() => "no file backup is complete yet".into(),
            (Task::Backup, _) if is_overdue(attempts, interval_s) => "the file backup is overdue".into(),
            (Task::Check, _) if !self.permits(task) => return None,
            (Task::Check, _) if attempts.succeeded_s.is_none() => {
                "no file backup has been checked yet".into()
            }
            // A check waits for the backup in progress.
            (Task::Check, _) if is_overdue(attempts, check_interval_s.max(interval_s)) => {
                "the check of the file backup is overdue".into()
            }
            _ => return None,
        })
    }
}
