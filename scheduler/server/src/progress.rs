//! The latest training progress of running ranks, for `ff job top`.

use firefly_proto::scheduler::{RankActivity, RankProgress, Trainer};
use firefly_types::JobId;
use std::collections::HashMap;

#[derive(Default)]
pub(crate) struct LiveProgress(HashMap<JobId, (u32, HashMap<u32, RankProgress>)>);

impl LiveProgress {
    /// `activity` must be of the job's newest attempt.
    pub(crate) fn observe(&mut self, activity: &RankActivity) {
        let (epoch, ranks) = self.0.entry(JobId(activity.job_id)).or_default();
        if std::mem::replace(epoch, activity.epoch) != activity.epoch {
            ranks.clear();
        }
        update(ranks.entry(activity.rank).or_default(), activity);
    }

    pub(crate) fn of(&self, job: JobId, epoch: u32, rank: u32) -> Option<RankProgress> {
        self.0.get(&job).filter(|(of, _)| *of == epoch)?.1.get(&rank).cloned()
    }

    pub(crate) fn remove(&mut self, job: JobId) {
        self.0.remove(&job);
    }
}

/// A rank with several trainers is as far as the last of them. A report without steps keeps the previous means.
fn update(progress: &mut RankProgress, activity: &RankActivity) {
    let has_live = activity.trainers.iter().any(|trainer| !trainer.has_exited);
    let trainers = || activity.trainers.iter().filter(|trainer| trainer.has_exited != has_live);
    let step = |trainer: &Trainer| trainer.resumed_step.unwrap_or(0).saturating_add(trainer.steps);
    let last = trainers().filter(|trainer| trainer.steps > 0).min_by_key(|trainer| step(trainer));
    progress.state = activity.state;
    progress.step = last.map(step).or(progress.step);
    progress.idle_ms = last.map_or(0, |trainer| activity.uptime_ms.saturating_sub(trainer.last_step_at_ms));
    progress.phase = last.or(trainers().next()).filter(|_| has_live).map_or(0, |trainer| trainer.phase);
    progress.probe_error = trainers().map(|trainer| &trainer.error).max().cloned().unwrap_or_default();
    let samples = || trainers().filter_map(|trainer| trainer.samples.as_ref());
    if let Some(step_us) = samples().filter_map(|samples| mean(&samples.total_us)).max() {
        progress.step_us = step_us;
        progress.data_us = samples().filter_map(|samples| mean(&samples.data_us)).max();
    }
}

fn mean(values: &[u64]) -> Option<u64> {
    values.iter().copied().fold(0, u64::saturating_add).checked_div(values.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::StepSamples;

    #[test]
    fn a_rank_shows_its_slowest_live_trainer() {
        let trainer = |steps, total_us: &[u64], has_exited| Trainer {
            steps,
            resumed_step: Some(100),
            last_step_at_ms: 4_000,
            samples: Some(StepSamples {
                total_us: total_us.into(),
                data_us: total_us.iter().map(|us| us / 10).collect(),
                ..Default::default()
            }),
            has_exited,
            ..Trainer::default()
        };
        let mut live = LiveProgress::default();
        let mut report = |epoch, trainers| {
            live.observe(&RankActivity {
                job_id: 1,
                epoch,
                uptime_ms: 5_000,
                trainers,
                ..Default::default()
            });
            let progress = live.of(JobId(1), epoch, 0).unwrap();
            (progress.step, progress.step_us, progress.data_us, progress.idle_ms)
        };
        let trainers =
            vec![trainer(8, &[100], false), trainer(7, &[100, 300], false), trainer(1, &[900], true)];
        assert_eq!(report(1, trainers), (Some(107), 200, Some(20), 1_000));
        assert_eq!(report(1, vec![trainer(7, &[], false)]), (Some(107), 200, Some(20), 1_000));
        assert_eq!(report(2, vec![]), (None, 0, None, 0));
    }
}
