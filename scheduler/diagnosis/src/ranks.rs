//! The latest state of an attempt's ranks and their trainers, on the scheduler's monotonic clock.

use crate::bugs::{Bug, has_bug};
use crate::steps::Blocks;
use firefly_proto::scheduler as wire;

/// A lower CPU use comes from timers and heartbeats.
const MIN_CPU_PERCENT: u64 = 3;
/// A lower rate comes from polling and from the logging of metrics.
const MIN_IO_BYTES_PER_MS: u64 = 100;
/// The lowest rate of a slow transfer. Only a stack can tell it from the logging of metrics.
const MIN_SLOW_IO_BYTES_PER_MS: u64 = 2;
const MIN_GPU_PERCENT: u32 = 2;
/// One short burst can appear in two reports.
const MIN_STEADY_REPORTS: u32 = 3;
const MAX_REPORT_INTERVAL_MS: i64 = 12_000;
/// A shorter interval between two reports gives no usable rate.
const MIN_RATE_INTERVAL_MS: u64 = 500;
/// The number of milliseconds in which a node's clock may lose one.
const MIN_MS_PER_DRIFT_MS: i64 = 1_000;
/// The delays of reports differ by this much on a healthy network.
const MAX_JITTER_MS: i64 = 500;
/// Keeps all sums of times within range, whatever a job writes into its status file.
const MAX_TIME_MS: u64 = 1 << 48;

pub(crate) fn millis(ms: u64) -> i64 {
    ms.min(MAX_TIME_MS).cast_signed()
}

/// The times of an activity that may come in short bursts, as that of a monitoring script does.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) at: Option<i64>,
    /// The latest time at which it had lasted for several reports.
    pub(crate) steady_at: Option<i64>,
    reports: u32,
    updated_at: i64,
}

impl Activity {
    fn update(&mut self, is_active: bool, at: i64) {
        self.reports = if is_active { self.reports.saturating_add(1) } else { 0 };
        self.at = self.at.max(is_active.then_some(at));
        // After lost reports, steady activity cannot be told from a burst.
        let has_gap = at - std::mem::replace(&mut self.updated_at, at) > MAX_REPORT_INTERVAL_MS;
        if self.reports >= MIN_STEADY_REPORTS || (has_gap && is_active) || has_bug(Bug::BurstsAreWork) {
            self.steady_at = self.at;
        }
    }
}

/// The times at which a rank or a process last used the CPU and did I/O.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter {
    /// Uptime, CPU time and bytes.
    counters: Option<[u64; 3]>,
    pub(crate) cpu_at: Option<i64>,
    pub(crate) io: Activity,
    pub(crate) slow_io_at: Option<i64>,
}

impl Meter {
    fn update(&mut self, uptime_ms: u64, cpu_ms: u64, io_bytes: u64, at: i64) {
        if let Some([then, cpu_then, io_then]) = self.counters {
            let interval = uptime_ms.saturating_sub(then);
            if interval < MIN_RATE_INTERVAL_MS {
                return;
            }
            // A total falls when a child exits, which is a sign of work too.
            if cpu_ms.abs_diff(cpu_then).saturating_mul(100) / interval >= MIN_CPU_PERCENT {
                self.cpu_at = Some(at);
            }
            let io_rate = io_bytes.saturating_sub(io_then) / interval;
            self.io.update(io_rate >= MIN_IO_BYTES_PER_MS, at);
            if io_rate >= MIN_SLOW_IO_BYTES_PER_MS {
                self.slow_io_at = Some(at);
            }
        }
        self.counters = Some([uptime_ms, cpu_ms, io_bytes]);
    }
}

/// Whether the probe has run in a process. The report of any other has only the reason, and is no observation.
pub(crate) fn has_run(trainer: &wire::Trainer) -> bool {
    trainer.error.is_empty() || trainer.world_size > 0
}

/// A process with a probe.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trainer {
    /// The latest report, without its samples.
    pub(crate) status: wire::Trainer,
    pub(crate) progress_at: Option<i64>,
    /// Absent if the agent does not measure the process by itself.
    pub(crate) meter: Option<Meter>,
    pub(crate) blocks: Blocks,
}

impl Trainer {
    /// Whether its probe still reports. The silence of any other says nothing.
    pub(crate) fn is_observed(&self) -> bool {
        !self.status.has_exited && self.status.error.is_empty()
    }

    /// The step of the whole training, if the process has made one.
    pub(crate) fn step(&self) -> Option<u64> {
        (self.status.steps > 0)
            .then(|| self.status.steps.saturating_add(self.status.resumed_step.unwrap_or(0)))
    }
}

/// One rank of the job, with all its processes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rank {
    pub(crate) node: u32,
    pub(crate) pid: u32,
    pub(crate) has_ended: bool,
    /// The latest report in which it waited for storage.
    pub(crate) storage_wait_at: Option<i64>,
    /// The time of the rank's start.
    origin: i64,
    uptime_ms: u64,
    /// The times of the first and the latest report.
    pub(crate) first_seen: Option<i64>,
    pub(crate) seen: Option<i64>,
    pub(crate) meter: Meter,
    /// The processes that are no trainers and do not descend from one. A trainer may wait for their results.
    helper_meter: Meter,
    pub(crate) helpers: Activity,
    output_bytes: u64,
    pub(crate) output_at: Option<i64>,
    /// Since when the use of its GPUs has been known without a gap.
    pub(crate) gpu_known_since: Option<i64>,
    pub(crate) gpu_at: Option<i64>,
    pub(crate) collectives: u64,
    /// The latest step that the program reported itself.
    pub(crate) reported_step: Option<wire::ReportedStep>,
    pub(crate) step_reports: u64,
    /// The latest progress that the probe or ffreduce saw.
    pub(crate) observed_at: Option<i64>,
    pub(crate) blocked: Vec<wire::BlockedProcess>,
    pub(crate) trainers: Vec<Trainer>,
    pub(crate) stall: Option<wire::Stall>,
}

impl Rank {
    pub(crate) fn on(node: u32) -> Self {
        Self { node, ..Self::default() }
    }

    /// Converts a time of the rank's reports.
    pub(crate) fn time(&self, at_ms: u64) -> i64 {
        self.origin + millis(at_ms.min(self.uptime_ms))
    }

    pub(crate) fn progress_at(&self) -> Option<i64> {
        self.observed_at.max(self.reported_step.map(|step| self.time(step.at_ms)))
    }

    /// The latest use of a CPU or GPU, or output.
    pub(crate) fn busy_at(&self) -> Option<i64> {
        self.meter.cpu_at.max(self.gpu_at).max(self.output_at)
    }

    /// Takes a report that arrived at `now`. Returns false if it is older than the previous one.
    pub(crate) fn update(&mut self, report: &wire::RankActivity, now: i64) -> bool {
        if report.uptime_ms < self.uptime_ms {
            return false;
        }
        // The report with the shortest delay gives the best estimate.
        let (origin, is_first) = (now - millis(report.uptime_ms), self.seen.is_none());
        let drift = millis(report.uptime_ms - self.uptime_ms) / MIN_MS_PER_DRIFT_MS;
        let correction = if is_first { 0 } else { self.origin - origin };
        self.origin = if is_first { origin } else { origin.min(self.origin + drift) };
        if correction > MAX_JITTER_MS {
            // The earlier reports were delayed, so the progress that they showed is older than it seemed.
            let times = self.trainers.iter_mut().map(|t| &mut t.progress_at).chain([&mut self.observed_at]);
            times.flatten().for_each(|at| *at -= correction);
        }
        self.uptime_ms = report.uptime_ms;
        let at = self.time(report.uptime_ms);
        self.seen = Some(at);
        self.first_seen.get_or_insert(at);
        self.meter.update(report.uptime_ms, report.cpu_ms, report.io_bytes, at);
        if std::mem::replace(&mut self.output_bytes, report.output_bytes) != report.output_bytes && !is_first
        {
            self.output_at = Some(at);
        }
        self.gpu_known_since = report.gpu_percent.map(|_| self.gpu_known_since.unwrap_or(at));
        if report.gpu_percent >= Some(MIN_GPU_PERCENT) {
            self.gpu_at = Some(at);
        }
        if report.waits_for_storage && !has_bug(Bug::StorageWaitsIgnored) {
            // The timeouts of hangs and idle GPUs start again after the wait.
            (self.storage_wait_at, self.first_seen) = (Some(at), Some(at));
            self.gpu_known_since = report.gpu_percent.map(|_| at);
        }
        self.reported_step = report.reported_step.or(self.reported_step);
        self.step_reports = report.step_reports;
        self.blocked.clone_from(&report.blocked);
        self.has_ended |= report.is_final;
        let observed_at = self.observed_at;
        self.update_trainers(report, at);
        self.update_helpers(report, at);
        // A count has only the report's time. The probe's exact time is better, because a hang begins there.
        let has_collectives =
            std::mem::replace(&mut self.collectives, report.collectives) < report.collectives;
        if has_collectives && !is_first && self.observed_at == observed_at {
            self.observed_at = Some(at);
        }
        true
    }

    fn update_helpers(&mut self, report: &wire::RankActivity, at: i64) {
        let trainers = || self.trainers.iter().filter(|trainer| trainer.is_observed()).map(|t| &t.status);
        let rest = |total: u64, part: fn(&wire::Trainer) -> Option<u64>| {
            trainers().map(|trainer| part(trainer).unwrap_or(total)).fold(total, u64::saturating_sub)
        };
        let (cpu_ms, io_bytes) = (rest(report.cpu_ms, |t| t.cpu_ms), rest(report.io_bytes, |t| t.io_bytes));
        // Output and GPU use are known only for a whole rank.
        let busy_at = self.busy_at().filter(|_| trainers().next().is_none());
        self.helper_meter.update(report.uptime_ms, cpu_ms, io_bytes, at);
        let is_active = [busy_at, self.helper_meter.cpu_at, self.helper_meter.io.at].contains(&Some(at));
        self.helpers.update(is_active, at);
        // A rank of its own is no monitoring script.
        self.helpers.steady_at = self.helpers.steady_at.max(busy_at);
    }

    fn update_trainers(&mut self, report: &wire::RankActivity, at: i64) {
        for gone in self.trainers.iter_mut().filter(|t| report.trainers.iter().all(|n| n.pid != t.status.pid))
        {
            gone.status.has_exited = true;
        }
        for status in report.trainers.iter().filter(|status| has_run(status)) {
            let index = self.trainers.iter().position(|t| t.status.pid == status.pid).unwrap_or_else(|| {
                // A launcher can restart its workers any number of times.
                self.trainers.retain(|t| report.trainers.iter().any(|new| new.pid == t.status.pid));
                self.trainers.push(Trainer::default());
                self.trainers.len() - 1
            });
            let progress_ms = match has_bug(Bug::OnlyStepsAreProgress) {
                true => status.last_step_at_ms,
                false => status.last_progress_at_ms.max(status.last_step_at_ms),
            };
            let progress_at = (progress_ms > 0).then(|| self.time(progress_ms));
            let trainer = &mut self.trainers[index];
            // An unchanged time is not converted again, because the estimate of the origin moves.
            if (status.last_progress_at_ms, status.last_step_at_ms)
                != (trainer.status.last_progress_at_ms, trainer.status.last_step_at_ms)
            {
                trainer.progress_at = progress_at;
                self.observed_at = self.observed_at.max(progress_at);
            }
            if let Some(cpu_ms) = status.cpu_ms {
                let io_bytes = status.io_bytes.unwrap_or(report.io_bytes);
                trainer.meter.get_or_insert_default().update(report.uptime_ms, cpu_ms, io_bytes, at);
            }
            if let Some(samples) = &status.samples {
                trainer.blocks.add(samples);
            }
            trainer.status = wire::Trainer {
                samples: None,
                groups: status.groups.clone(),
                error: status.error.clone(),
                ..*status
            };
        }
    }
}

/// The ranks that have not ended, with their numbers.
pub(crate) fn live(ranks: &[Rank]) -> impl Iterator<Item = (u32, &Rank)> + Clone {
    (0..).zip(ranks).filter(|(_, rank)| !rank.has_ended)
}

/// The time up to which all live ranks have reported. Nothing is known of later times.
pub(crate) fn horizon(ranks: &[Rank]) -> Option<i64> {
    live(ranks).map(|(_, rank)| rank.seen).min().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collectives_do_not_postpone_the_progress_that_the_probe_has_timed() {
        let mut rank = Rank::on(1);
        let progress =
            [(3_000, 2_900), (6_000, 3_200), (9_000, 3_200)].map(|(uptime_ms, last_progress_at_ms)| {
                let trainers = vec![wire::Trainer { last_progress_at_ms, ..Default::default() }];
                let report =
                    wire::RankActivity { uptime_ms, collectives: uptime_ms, trainers, ..Default::default() };
                rank.update(&report, millis(uptime_ms));
                rank.progress_at()
            });
        assert_eq!(progress, [2_900, 3_200, 9_000].map(Some));
    }
}
