//! The schedule of a member's disk work. Pure: jobs and results go in, and tasks come out.
//!
//! Three [`Lane`]s work at the same time, each on one task: the log syncs a batch while the previous batch is applied and
//! older writes go into the tree. These rules order them:
//!
//! * Saves keep their order, and so do applies. Raft commits an entry only after its save, so neither waits for the other.
//! * A checkpoint starts a log segment, seals the applied writes, syncs the tree, and only then removes old segments.
//! * Saves wait while a checkpoint is due and the previous one still runs, or while applies lag. That bounds the log and
//!   the memory, and lets a leader notice that its disk is slow.
//! * Every other job is exclusive: it starts when all earlier work has ended, and no later job starts before its end. So a
//!   membership change is durable before any later vote or entry is.

use crate::disk_work::{Done, Job};
use crate::group::{Committed, Save, changes_members};
use crate::log::Segments;
use crate::machine::{Position, TreeWrite};
use firefly_types::bugs::Injected;
use std::collections::VecDeque;

/// Saves wait while this many batches wait to be applied.
const MAX_QUEUED_APPLIES: usize = 4;

/// A stage of the pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Log,
    Apply,
    Tree,
}

/// A unit of work for [`crate::disk_work::run`].
pub(crate) enum Task {
    /// Makes saves durable.
    Append(Vec<Save>),
    /// Starts a log segment, as the first step of a checkpoint.
    Rotate,
    /// Removes the log segments before this one.
    Trim(u64),
    Apply(Vec<Committed>),
    /// Sets the applied writes apart for the tree. With the log's segments, the tree write is a checkpoint.
    Seal(Option<Segments>),
    WriteTree(Box<TreeWrite>),
    Exclusive(Box<Job>),
}

impl Task {
    pub(crate) fn lane(&self) -> Lane {
        match self {
            Self::Append(_) | Self::Rotate | Self::Trim(_) => Lane::Log,
            Self::Apply(_) | Self::Seal(_) => Lane::Apply,
            Self::WriteTree(_) | Self::Exclusive(_) => Lane::Tree,
        }
    }
}

/// The result of a [`Task`].
pub(crate) enum Finished {
    Appended {
        done: Vec<Done>,
        is_checkpoint_due: bool,
    },
    Rotated(Segments),
    Trimmed,
    Applied {
        done: Vec<Done>,
        is_tree_write_due: bool,
    },
    Sealed(Box<TreeWrite>),
    /// With a checkpoint's position, and the first log segment that it needs.
    TreeWritten(Option<(Position, u64)>),
    Exclusive(Vec<Done>),
}

/// The progress of a checkpoint.
#[derive(Default)]
enum Checkpoint {
    #[default]
    None,
    /// One of its tasks is in flight.
    Running,
    Rotated(Segments),
    /// Log segments before this one are no longer needed.
    Durable(u64),
}

/// Bugs that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PipelineBug {
    /// Log segments are removed while the tree is being synced.
    EarlyTrim,
}

#[derive(Default)]
pub(crate) struct Pipeline {
    /// An exclusive job, and all jobs after it.
    blocked: VecDeque<Job>,
    saves: Vec<Save>,
    applies: VecDeque<Vec<Committed>>,
    sealed: Option<Box<TreeWrite>>,
    checkpoint: Checkpoint,
    is_checkpoint_due: bool,
    is_tree_write_due: bool,
    is_log_busy: bool,
    is_apply_busy: bool,
    /// From the start of a seal to the end of its tree write.
    is_tree_busy: bool,
    is_exclusive: bool,
    pub(crate) bug: Injected<PipelineBug>,
}

impl Pipeline {
    pub(crate) fn push(&mut self, job: Job) {
        self.blocked.push_back(job);
    }

    /// Whether every job has ended. Call it after [`Pipeline::next`] has returned `None`.
    pub(crate) fn is_idle(&self) -> bool {
        !(self.is_log_busy || self.is_apply_busy || self.is_tree_busy || self.is_exclusive)
    }

    /// Whether committed entries are waiting for their result.
    pub(crate) fn is_applying(&self) -> bool {
        self.is_apply_busy || !self.applies.is_empty()
    }

    /// A task that may start now. Its result must be passed to [`Pipeline::finish`].
    pub(crate) fn next(&mut self) -> Option<Task> {
        if self.is_exclusive {
            return None;
        }
        self.admit();
        // The log is last, because the driver may run its task itself and then starts nothing else meanwhile.
        let task = self.sealed.take().map(Task::WriteTree);
        let task = task.or_else(|| self.next_apply()).or_else(|| self.next_log());
        if task.is_some() || !self.is_idle() {
            return task;
        }
        let job = self.blocked.pop_front()?;
        self.is_exclusive = true;
        Some(Task::Exclusive(Box::new(job)))
    }

    /// Moves the jobs before the first exclusive one to their lanes.
    fn admit(&mut self) {
        while let Some(job) = self.blocked.pop_front() {
            match job {
                Job::Save(save) if save.installs.is_none() => self.saves.push(save),
                Job::Apply(entries) if !changes_members(&entries) => self.applies.push_back(entries),
                exclusive => return self.blocked.push_front(exclusive),
            }
        }
    }

    fn next_apply(&mut self) -> Option<Task> {
        if self.is_apply_busy {
            return None;
        }
        let task = self.next_seal().or_else(|| self.applies.pop_front().map(Task::Apply));
        self.is_apply_busy = task.is_some();
        task
    }

    fn next_seal(&mut self) -> Option<Task> {
        if self.is_tree_busy {
            return None;
        }
        let segments = match std::mem::replace(&mut self.checkpoint, Checkpoint::Running) {
            Checkpoint::Rotated(segments) => Some(segments),
            other => {
                self.checkpoint = other;
                None
            }
        };
        self.is_tree_busy = std::mem::take(&mut self.is_tree_write_due) || segments.is_some();
        self.is_tree_busy.then_some(Task::Seal(segments))
    }

    fn next_log(&mut self) -> Option<Task> {
        if self.is_log_busy {
            return None;
        }
        let must_wait = self.is_checkpoint_due || self.applies.len() >= MAX_QUEUED_APPLIES;
        let task = match self.checkpoint {
            Checkpoint::None if self.is_checkpoint_due => {
                (self.checkpoint, self.is_checkpoint_due) = (Checkpoint::Running, false);
                Task::Rotate
            }
            Checkpoint::Durable(first_segment) => {
                self.checkpoint = Checkpoint::Running;
                Task::Trim(first_segment)
            }
            _ if must_wait || self.saves.is_empty() => return None,
            _ => Task::Append(std::mem::take(&mut self.saves)),
        };
        self.is_log_busy = true;
        Some(task)
    }

    /// Takes in the result of a task. Returns what the group has to learn.
    pub(crate) fn finish(&mut self, finished: Finished) -> Vec<Done> {
        match finished {
            Finished::Appended { done, is_checkpoint_due } => {
                (self.is_log_busy, self.is_checkpoint_due) = (false, is_checkpoint_due);
                return done;
            }
            Finished::Rotated(segments) => {
                (self.is_log_busy, self.checkpoint) = (false, Checkpoint::Rotated(segments));
            }
            Finished::Trimmed => (self.is_log_busy, self.checkpoint) = (false, Checkpoint::None),
            Finished::Applied { done, is_tree_write_due } => {
                (self.is_apply_busy, self.is_tree_write_due) = (false, is_tree_write_due);
                return done;
            }
            Finished::Sealed(write) => {
                if self.bug.is(PipelineBug::EarlyTrim)
                    && let Some((_, first)) = write.checkpoint()
                {
                    self.checkpoint = Checkpoint::Durable(first);
                }
                (self.is_apply_busy, self.sealed) = (false, Some(write));
            }
            Finished::TreeWritten(checkpoint) => {
                self.is_tree_busy = false;
                if let Some((position, first_segment)) = checkpoint {
                    self.checkpoint = Checkpoint::Durable(first_segment);
                    return vec![Done::Checkpoint(position)];
                }
            }
            Finished::Exclusive(done) => {
                self.is_exclusive = false;
                return done;
            }
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk_work::run;
    use crate::group::Change;
    use crate::ledger::Ledger;
    use crate::lossy::LossyDisk;
    use crate::members::{FIRST, Members};
    use std::sync::Arc;

    fn save() -> Job {
        let entry = raft::eraftpb::Entry { index: 1, term: 1, data: vec![0; 200], ..Default::default() };
        Job::Save(Save { number: 1, entries: vec![entry], hard_state: None, installs: None })
    }

    fn apply(change: Change) -> Job {
        Job::Apply(vec![Committed { position: Position { applied: 1, term: 1 }, change }])
    }

    /// A pipeline whose every save makes a checkpoint due, with its tasks in flight.
    struct Bench(Pipeline, Ledger, Vec<Task>);

    impl Bench {
        fn new() -> Self {
            let opened =
                Ledger::open(Arc::new(LossyDisk::new()), 1 << 20, 100, crate::store::founding(FIRST));
            Self(Pipeline::default(), opened.unwrap().0, Vec::new())
        }

        /// Adds jobs, and returns the lanes that are at work.
        fn push<const N: usize>(&mut self, jobs: [Job; N]) -> Vec<Lane> {
            jobs.into_iter().for_each(|job| self.0.push(job));
            self.2.extend(std::iter::from_fn(|| self.0.next()));
            self.2.iter().map(Task::lane).collect()
        }

        fn finish(&mut self, lane: Lane) -> Vec<Lane> {
            let at = self.2.iter().position(|task| task.lane() == lane).unwrap();
            self.0.finish(run(&self.1, self.2.remove(at)).unwrap());
            self.push([])
        }
    }

    #[test]
    fn commits_continue_during_a_checkpoint_until_the_next_one_is_due() {
        let mut bench = Bench::new();
        bench.push([save()]);
        // The save, the rotation and the seal.
        for lane in [Lane::Log, Lane::Log, Lane::Apply] {
            bench.finish(lane);
        }
        assert_eq!(bench.push([save(), apply(Change::Nothing)]), [Lane::Tree, Lane::Apply, Lane::Log]);
        bench.finish(Lane::Log);
        bench.finish(Lane::Apply);
        assert_eq!(bench.push([save()]), [Lane::Tree], "the log must not grow without limit");
        assert_eq!(bench.finish(Lane::Tree), [Lane::Log]);
        assert!(matches!(bench.2[0], Task::Trim(_)));
    }

    #[test]
    fn nothing_is_saved_after_a_membership_change_until_that_is_durable() {
        let mut bench = Bench::new();
        let jobs = [apply(Change::Nothing), apply(Change::Members(Members::alone(7))), save()];
        assert_eq!(bench.push(jobs), [Lane::Apply]);
        assert_eq!(bench.finish(Lane::Apply), [Lane::Tree]);
        assert_eq!(bench.finish(Lane::Tree), [Lane::Log]);
    }

    #[test]
    fn saves_wait_for_applies_that_lag() {
        let mut bench = Bench::new();
        bench.push([(); MAX_QUEUED_APPLIES + 1].map(|()| apply(Change::Nothing)));
        assert_eq!(bench.push([save()]), [Lane::Apply]);
        assert_eq!(bench.finish(Lane::Apply), [Lane::Apply, Lane::Log]);
    }
}
