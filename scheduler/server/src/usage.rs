//! The latest resource usage of running ranks. The usage of finished ranks is in the job's record.

use crate::progress::LiveProgress;
use firefly_proto::scheduler::{RankReport, Used};
use firefly_types::JobId;
use std::collections::HashMap;

#[derive(Default)]
pub(crate) struct LiveUsage {
    jobs: HashMap<JobId, (u32, HashMap<u32, Use>)>,
    pub(crate) progress: LiveProgress,
}

#[derive(Clone, Copy)]
struct Use {
    now: Used,
    flow: IoStats,
    /// Busy cores between the last two samples.
    cores: Option<f64>,
}

/// I/O totals and rates.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct IoStats {
    /// Total bytes of the currently running processes.
    pub(crate) read: u64,
    pub(crate) written: u64,
    /// Bytes per second.
    pub(crate) reads: u64,
    pub(crate) writes: u64,
}

impl IoStats {
    fn between(then: Option<&Used>, now: &Used) -> Self {
        let ms = then.map_or(0, |then| now.seen_unix_ms.saturating_sub(then.seen_unix_ms));
        // Totals fall when a process ends.
        let rate = |of: fn(&Used) -> u64| {
            let more = of(now).saturating_sub(then.map_or(0, of));
            more.saturating_mul(1_000).checked_div(ms).unwrap_or(0)
        };
        let (reads, writes) = (rate(|used| used.read_bytes), rate(|used| used.written_bytes));
        Self { read: now.read_bytes, written: now.written_bytes, reads, writes }
    }

    fn plus(self, other: &Self) -> Self {
        Self {
            read: self.read + other.read,
            written: self.written + other.written,
            reads: self.reads + other.reads,
            writes: self.writes + other.writes,
        }
    }
}

impl LiveUsage {
    pub(crate) fn set(&mut self, report: RankReport) {
        let Some(now) = report.used else { return };
        let known = self.jobs.entry(JobId(report.job_id)).or_default();
        if known.0 < report.epoch {
            *known = (report.epoch, HashMap::new());
        }
        if known.0 == report.epoch {
            let then = known.1.get(&report.rank).map(|last| &last.now);
            let flow = IoStats::between(then, &now);
            let cores = then.filter(|then| then.seen_unix_ms < now.seen_unix_ms).map(|then| {
                now.cpu_ms.saturating_sub(then.cpu_ms) as f64 / (now.seen_unix_ms - then.seen_unix_ms) as f64
            });
            known.1.insert(report.rank, Use { now, flow, cores });
        }
    }

    pub(crate) fn of(&self, job: JobId, epoch: u32, rank: u32) -> Option<Used> {
        Some(self.jobs.get(&job).filter(|(of, _)| *of == epoch)?.1.get(&rank)?.now)
    }

    /// The number of cores that a rank keeps busy. `None` before its second sample.
    pub(crate) fn cores(&self, job: JobId, epoch: u32, rank: u32) -> Option<f64> {
        self.jobs.get(&job).filter(|(of, _)| *of == epoch)?.1.get(&rank)?.cores
    }

    /// The I/O of all ranks of a job.
    pub(crate) fn flow(&self, job: JobId) -> IoStats {
        let ranks = self.jobs.get(&job).into_iter().flat_map(|(_, ranks)| ranks.values());
        ranks.fold(IoStats::default(), |sum, rank| sum.plus(&rank.flow))
    }

    pub(crate) fn remove(&mut self, job: JobId) {
        self.jobs.remove(&job);
        self.progress.remove(job);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_cores_are_measured_between_samples_of_one_attempt() {
        let mut uses = LiveUsage::default();
        let mut see = |epoch, seen_unix_ms, cpu_ms| {
            let used = Some(Used { seen_unix_ms, cpu_ms, ..Used::default() });
            uses.set(RankReport { job_id: 1, epoch, used, ..RankReport::default() });
            uses.cores(JobId(1), epoch, 0)
        };
        assert_eq!([see(1, 1_000, 900), see(1, 3_000, 3_900), see(2, 5_000, 10)], [None, Some(1.5), None]);
    }

    #[test]
    fn io_rates_sum_over_ranks_between_samples() {
        let mut uses = LiveUsage::default();
        let mut see = |rank, seen_unix_ms, read_bytes, written_bytes| {
            let used = Used { seen_unix_ms, read_bytes, written_bytes, ..Used::default() };
            uses.set(RankReport { job_id: 1, epoch: 1, rank, used: Some(used), ..RankReport::default() });
            uses.flow(JobId(1))
        };
        assert_eq!(see(0, 1_000, 500, 0), IoStats { read: 500, ..IoStats::default() });
        assert_eq!(see(0, 3_000, 2_500, 10), IoStats { read: 2_500, written: 10, reads: 1_000, writes: 5 });
        // A second sample in the same millisecond, and a process that has exited.
        assert_eq!(see(1, 3_000, 0, 0).reads, 1_000);
        assert_eq!(see(0, 3_000, 2_600, 10).reads, 0);
        assert_eq!(see(0, 4_000, 100, 10).reads, 0);
    }
}
