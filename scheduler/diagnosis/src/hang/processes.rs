//! The processes that can hang: the trainers of a job, or its ranks if it has none.

use crate::bugs::{Bug, has_bug};
use crate::ranks::{Activity, Meter, Rank, Trainer, live};
use firefly_proto::scheduler::{BlockedProcess, GroupProgress, Phase, ProcessState};

#[derive(Clone, Copy, Debug)]
pub(super) struct Process<'a> {
    /// The rank of the job in which it runs.
    pub(super) job_rank: u32,
    pub(super) rank: &'a Rank,
    pub(super) trainer: Option<&'a Trainer>,
}

/// The observed trainers. A rank without one stands for itself, unless the trainers are complete without it.
pub(super) fn all(ranks: &[Rank]) -> Vec<Process<'_>> {
    let mut processes = Vec::new();
    for (job_rank, rank) in live(ranks) {
        let count = processes.len();
        let trainers = rank.trainers.iter().filter(|trainer| trainer.is_observed());
        processes.extend(trainers.map(|trainer| Process { job_rank, rank, trainer: Some(trainer) }));
        if processes.len() == count {
            processes.push(Process { job_rank, rank, trainer: None });
        }
    }
    let world_size = processes.iter().filter_map(|p| p.trainer).map(|t| t.status.world_size as usize).max();
    let known = ranks.iter().map(|rank| rank.trainers.len()).sum::<usize>();
    if world_size.is_some_and(|size| known >= size) {
        processes.retain(|process| {
            process.trainer.is_some() || process.rank.trainers.iter().any(|t| !t.status.has_exited)
        });
    }
    processes
}

/// The activity of the job outside `processes`, by rank.
pub(super) fn helpers(ranks: &[Rank], processes: &[Process<'_>]) -> Vec<(u32, Activity)> {
    let is_covered = |number: &u32| {
        let position = processes.binary_search_by_key(number, |process| process.job_rank);
        position.is_ok_and(|position| processes[position].trainer.is_none()) || has_bug(Bug::HelpersIgnored)
    };
    // A helper may end with its result, before a trainer reports that it has continued.
    let others = (0..).zip(ranks).filter(|(number, rank)| rank.stall.is_none() && !is_covered(number));
    others.map(|(number, rank)| (number, rank.helpers)).collect()
}

impl<'a> Process<'a> {
    /// The rank in the program. A trainer that is alone and outside a process group has the rank of the job.
    pub(super) fn number(&self) -> u32 {
        self.trainer
            .filter(|t| t.status.world_size > 1 || !self.is_alone())
            .map_or(self.job_rank, |t| t.status.process_rank)
    }

    pub(super) fn pid(&self) -> u32 {
        self.trainer.map_or(self.rank.pid, |trainer| trainer.status.pid)
    }

    pub(super) fn steps(&self) -> u64 {
        self.trainer.map_or(0, |trainer| trainer.status.steps)
    }

    pub(super) fn step(&self) -> Option<u64> {
        self.trainer.and_then(Trainer::step).or(self.rank.reported_step.map(|reported| reported.step))
    }

    /// Whether it does something that can take far longer than a step.
    pub(super) fn is_in_long_phase(&self) -> bool {
        matches!(self.phase(), Phase::Checkpoint | Phase::Compilation | Phase::Evaluation | Phase::Restore)
    }

    pub(super) fn phase(&self) -> Phase {
        self.trainer.map_or(Phase::Unspecified, |trainer| trainer.status.phase())
    }

    pub(super) fn progress_at(&self) -> Option<i64> {
        self.trainer.map_or(self.rank.progress_at(), |trainer| trainer.progress_at)
    }

    pub(super) fn groups(&self) -> &'a [GroupProgress] {
        self.trainer.map_or(&[], |trainer| &trainer.status.groups)
    }

    pub(super) fn pending_collective(&self) -> Option<&'a GroupProgress> {
        self.groups().iter().find(|group| group.enqueued > group.completed)
    }

    fn is_alone(&self) -> bool {
        self.rank.trainers.len() <= 1
    }

    /// The process itself, if it is stopped or in the kernel. For a whole rank, any of its processes.
    pub(super) fn blocked(&self) -> Option<&'a BlockedProcess> {
        let own =
            self.rank.blocked.iter().filter(|blocked| self.trainer.is_none() || blocked.pid == self.pid());
        own.max_by_key(|blocked| blocked.state() == ProcessState::Stopped)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.blocked().is_some_and(|blocked| blocked.state() == ProcessState::Stopped)
    }

    /// Whether the probe or ffreduce shows it inside a collective.
    pub(super) fn waits(&self) -> bool {
        let is_stalled = self.rank.stall.as_ref().is_some_and(|stall| {
            let is_whole_job = self.trainer.is_some_and(|trainer| trainer.status.world_size == stall.size);
            self.is_alone() || (is_whole_job && !stall.waiting_for.contains(&self.number()))
        });
        !self.is_stopped()
            && (is_stalled || self.pending_collective().is_some() || self.phase() == Phase::Collective)
    }

    /// The latest use of a CPU or GPU, or output. A rank's totals include the spinning waits of its other trainers.
    pub(super) fn busy_at(&self) -> Option<i64> {
        self.meter().cpu_at.max(self.rank.output_at).max(self.rank.gpu_at.filter(|_| self.is_alone()))
    }

    pub(super) fn io_at(&self) -> Option<i64> {
        self.meter().io.at
    }

    /// It includes the process's descendants.
    pub(super) fn meter(&self) -> &'a Meter {
        self.trainer.and_then(|trainer| trainer.meter.as_ref()).unwrap_or(&self.rank.meter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_of_a_helper_counts_after_its_end() {
        let mut rank = Rank::on(1);
        (rank.has_ended, rank.helpers.steady_at) = (true, Some(7));
        assert_eq!(helpers(&[rank], &[])[0].1.steady_at, Some(7));
    }
}
