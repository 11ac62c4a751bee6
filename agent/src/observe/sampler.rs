//! One sample of a rank's activity, and the state that the next one needs.

use super::missing_probe::MissingProbe;
use super::processes::{self, Stat};
use super::sockets::Traffic;
use super::step_times::StepTimes;
use super::trainers::Trainers;
use super::{Target, failure};
use crate::files::State;
use crate::trace::Clock;
use crate::worker::Worker;
use crate::{spool, state_file, status_pages, sys};
use firefly_proto::scheduler::{self as wire, ProcessState};
use prost::Message;
use scheduler_job::Masker;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

const MAX_BLOCKED: usize = 8;
/// The scheduler disconnects a node that sends an oversized message.
pub(super) const MAX_REPORT_BYTES: usize = 1 << 20;

/// A total that never falls, although the sum over the live processes falls when one ends.
#[derive(Clone, Copy, Default)]
struct Counter {
    total: u64,
    previous: u64,
}

impl Counter {
    fn update(&mut self, values: impl Iterator<Item = u64>) -> u64 {
        let sum = values.fold(0, u64::saturating_add);
        self.total = self.total.saturating_add(sum.saturating_sub(self.previous));
        self.previous = sum;
        self.total
    }
}

/// The CPU time in milliseconds and the bytes of I/O of a process.
type Work = [u64; 2];

/// A process that was stopped or in uninterruptible sleep.
#[derive(Clone, Copy)]
struct Suspect {
    state: char,
    since: Duration,
    io_bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct Sampler {
    /// `None` until it is recovered, if an earlier agent has started the rank.
    pub(super) masker: Option<Masker>,
    trainers: Trainers,
    missing_probe: MissingProbe,
    failure: Option<wire::Failure>,
    suspects: HashMap<u32, Suspect>,
    cpu_ms: u64,
    io_bytes: Counter,
    traffic: Traffic,
    /// The sum of the trainers' steps at the previous sample.
    steps: u64,
    redirected_bytes: Counter,
    /// The bytes that each trainer's main thread has written, and the total that counts as output.
    trainer_writes: (HashMap<u32, u64>, u64),
    collectives: Counter,
}

impl Sampler {
    pub(super) fn new(masker: Option<Masker>) -> Self {
        Self { masker, ..Self::default() }
    }

    pub(super) fn sample(&mut self, worker: &Worker, target: &Target, clock: &Clock) -> wire::RankActivity {
        let Target { key, dir, status } = target;
        let is_final = status.state == State::Exited;
        let processes = if is_final { Vec::new() } else { processes::below(worker, status.shim) };
        if self.masker.is_none() {
            self.masker = target.recover_masker(worker);
        }
        if let Some(trace_dir) = target.trace_dir() {
            self.trainers.update(worker, &trace_dir, &processes);
        }
        let times: StepTimes =
            state_file::read(&dir.join(StepTimes::FILE)).ok().flatten().unwrap_or_default();
        let in_time = || processes.iter().take_while(|_| worker.has_time());
        self.measure_traffic(worker, &processes);
        let work: HashMap<u32, Work> =
            in_time().map(|process| (process.pid, self.work_of(process))).collect();
        let redirected: BTreeMap<u64, u64> = in_time().flat_map(processes::output_positions).collect();
        // A forked process inherits its parent's pages.
        let pages = in_time().flat_map(|process| status_pages::of_process(worker, process.pid));
        let collectives: BTreeMap<_, _> =
            pages.map(|page| ((page.pid, page.group), page.completed)).collect();

        let now = sys::boottime();
        let start = processes::from_ticks(status.process.map_or(0, |process| process.start));
        let uptime_ms = millis(now.saturating_sub(start));
        let at_ms = |time: Duration| millis(time.saturating_sub(start)).max(1).min(uptime_ms);
        let at_ms_of_ns = |ns| if ns == 0 { 0 } else { at_ms(Duration::from_nanos(ns)) };
        let reported = |(step, time)| wire::ReportedStep { step, at_ms: at_ms(time) };
        let totals = with_descendants(&processes, work.clone());
        let trainers = self.trainers.iter().filter_map(|probed| {
            let trainer = probed.report(self.masker.as_ref(), at_ms_of_ns)?;
            let (cpu_ms, io_bytes) = totals.get(&trainer.pid).map(|[cpu, io]| (*cpu, *io)).unzip();
            Some(wire::Trainer { cpu_ms, io_bytes, ..trainer })
        });
        let mut trainers: Vec<_> = trainers.collect();
        if trainers.iter().all(|trainer| trainer.has_exited) {
            let is_wanted = || target.prepare().is_some_and(|prepare| prepare.probe);
            trainers.extend(self.missing_probe.report(worker, &processes, is_wanted));
        } else {
            self.missing_probe = MissingProbe::default();
        }
        let blocked = self.find_blocked(&processes, &work, now);
        let blocked = blocked.into_iter().map(|(pid, state, since)| wire::BlockedProcess {
            pid,
            // Reading the environment of a process that is blocked in the kernel can block too.
            process_rank: self
                .trainers
                .process_rank(pid, &processes)
                .or_else(|| (state == ProcessState::Stopped).then(|| processes::rank_in_environment(pid))?),
            state: state.into(),
            since_at_ms: at_ms(since),
        });
        let blocked: Vec<_> = blocked.collect();
        // The shim's own CPU time is Firefly's, not the job's.
        let shim = Stat::read(status.shim.pid.cast_unsigned()).filter(|shim| shim.start == status.shim.start);
        let cpu_ms =
            work.values().map(|[cpu, _]| cpu).sum::<u64>() + shim.map_or(0, |shim| millis(shim.children_cpu));
        self.cpu_ms = self.cpu_ms.max(if is_final { status.cpu_ms } else { cpu_ms });
        let logged_bytes =
            spool::end(dir).unwrap_or(status.log_end).saturating_add(self.count_writes(&trainers));
        let mut activity = wire::RankActivity {
            waits_for_storage: false,
            job_id: key.job,
            epoch: key.epoch,
            rank: key.rank,
            uptime_ms,
            cpu_ms: self.cpu_ms,
            io_bytes: self.io_bytes.update(work.values().map(|[_, io]| *io)),
            output_bytes: logged_bytes.saturating_add(self.redirected_bytes.update(redirected.into_values())),
            gpu_percent: None,
            idle_gpu_permille: 0,
            state: overall_state(&processes, &blocked).into(),
            blocked,
            trainers,
            collectives: self.collectives.update(collectives.into_values()),
            is_final,
            failure: self.find_failure(worker, target, clock),
            first_reported_step: times.first.map(reported),
            reported_step: times.latest.map(reported),
            reported_checkpoint: times.checkpoint.map(reported),
            step_reports: times.reports,
            reported_checkpoint_ms: millis(times.checkpoint_time),
        };
        shrink(&mut activity);
        activity
    }

    /// A result that a trainer writes to a file is output like a printed one. Logging threads also write during a hang.
    fn count_writes(&mut self, trainers: &[wire::Trainer]) -> u64 {
        let is_waiting = |trainer: &wire::Trainer| {
            trainer.phase() == wire::Phase::Collective
                || trainer.groups.iter().any(|group| group.enqueued > group.completed)
        };
        let working = trainers.iter().filter(|trainer| !trainer.has_exited && !is_waiting(trainer));
        let current =
            working.filter_map(|trainer| Some((trainer.pid, processes::main_thread_writes(trainer.pid)?)));
        let (known, total) = &mut self.trainer_writes;
        for (pid, before) in std::mem::replace(known, current.collect()) {
            *total += known.get(&pid).map_or(0, |now| now.saturating_sub(before));
        }
        *total
    }

    /// The traffic matters only during a pause, so a job that makes steps is spared the cost.
    fn measure_traffic(&mut self, worker: &Worker, processes: &[Stat]) {
        let steps = self.trainers.iter().map(|probed| probed.state.steps).fold(0, u64::wrapping_add);
        if std::mem::replace(&mut self.steps, steps) == steps && !processes.is_empty() {
            self.traffic.update(worker, &Vec::from_iter(processes.iter().map(|process| process.pid)));
        } else {
            self.traffic.pause();
        }
    }

    fn work_of(&self, process: &Stat) -> Work {
        let io_bytes = processes::file_bytes(process).saturating_add(self.traffic.bytes(process.pid));
        [millis(process.own_cpu + process.children_cpu), io_bytes]
    }

    /// The blocked processes with the time since which they are, the stopped ones first.
    fn find_blocked(
        &mut self,
        processes: &[Stat],
        work: &HashMap<u32, Work>,
        now: Duration,
    ) -> Vec<(u32, ProcessState, Duration)> {
        let previous = std::mem::take(&mut self.suspects);
        let mut blocked = Vec::new();
        for process in processes.iter().filter(|process| matches!(process.state, 'T' | 't' | 'D')) {
            let [_, io_bytes] = work.get(&process.pid).copied().unwrap_or_default();
            // A process that reads from a disk is often found in the kernel, but its I/O advances. Its CPU time says
            // nothing, because that includes other threads.
            let known = previous
                .get(&process.pid)
                .filter(|known| known.state == process.state && known.io_bytes == io_bytes);
            let since = known.map_or(now, |known| known.since);
            self.suspects.insert(process.pid, Suspect { state: process.state, since, io_bytes });
            // A debugger, too, may stop a process only for a moment.
            if process.state == 'T' || known.is_some() {
                let state = if process.state == 'D' { ProcessState::InKernel } else { ProcessState::Stopped };
                blocked.push((process.pid, state, since));
            }
        }
        blocked.sort_by_key(|(_, state, since)| (*state != ProcessState::Stopped, *since));
        blocked.truncate(MAX_BLOCKED);
        blocked
    }

    fn find_failure(&mut self, worker: &Worker, target: &Target, clock: &Clock) -> Option<wire::Failure> {
        if let Some(masker) = &self.masker {
            self.failure = failure::of_probe(&self.trainers, masker, self.failure.take());
        }
        let failure = match target.status.state {
            State::Exited => failure::at_exit(worker, &target.dir, &target.status, self.failure.clone()),
            _ => self.failure.clone(),
        }?;
        let (unix_ns, clock_error_ns) = clock.scheduler_time(failure.unix_ns);
        Some(wire::Failure { unix_ns, clock_error_ns, ..failure })
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Adds the work of each process's descendants to its own.
fn with_descendants(processes: &[Stat], mut work: HashMap<u32, Work>) -> HashMap<u32, Work> {
    for process in processes.iter().rev() {
        let [cpu, io] = work.get(&process.pid).copied().unwrap_or_default();
        work.entry(process.parent)
            .and_modify(|sum| *sum = [sum[0].saturating_add(cpu), sum[1].saturating_add(io)]);
    }
    work
}

fn overall_state(processes: &[Stat], blocked: &[wire::BlockedProcess]) -> ProcessState {
    match blocked.first() {
        Some(blocked) => blocked.state(),
        None if processes.is_empty() => ProcessState::Unspecified,
        None if processes.iter().any(|process| process.state == 'R') => ProcessState::Running,
        None => ProcessState::Sleeping,
    }
}

/// Drops the longest lists of the last trainers until the report fits.
fn shrink(activity: &mut wire::RankActivity) {
    let mut excess = activity.encoded_len().saturating_sub(MAX_REPORT_BYTES);
    for trainer in activity.trainers.iter_mut().rev() {
        if excess == 0 {
            return;
        }
        let before = trainer.encoded_len();
        (trainer.groups, trainer.samples) = (Vec::new(), None);
        excess = excess.saturating_sub(before - trainer.encoded_len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_in_the_kernel_is_blocked_only_if_its_io_has_stalled() {
        let (mut sampler, at) = (Sampler::default(), Duration::from_secs);
        let mut blocked = |state, io, seconds| {
            let processes = [Stat { pid: 7, state, ..Stat::default() }];
            sampler.find_blocked(&processes, &[(7, [seconds, io])].into(), at(seconds)).pop()
        };
        assert_eq!([blocked('D', 1, 1), blocked('D', 2, 2)], [None, None]);
        assert_eq!(blocked('D', 2, 3), Some((7, ProcessState::InKernel, at(2))));
        assert_eq!([blocked('R', 2, 4), blocked('t', 2, 5)], [None, None]);
        assert_eq!(blocked('T', 2, 6), Some((7, ProcessState::Stopped, at(6))));
    }

    #[test]
    fn only_the_writes_of_a_main_thread_outside_collectives_are_output() {
        use std::io::{Read, Write};
        use std::process::{Command, Stdio};
        let mut cat = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // This process writes too, but not in its main thread.
        let cases = [
            (cat.id(), wire::Phase::Unspecified),
            (cat.id(), wire::Phase::Collective),
            (std::process::id(), wire::Phase::Unspecified),
        ];
        let counted = cases.map(|(pid, phase)| {
            let (mut sampler, trainers) =
                (Sampler::default(), [wire::Trainer { pid, phase: phase.into(), ..Default::default() }]);
            sampler.count_writes(&trainers);
            // The kernel counts a write only after the reader may have got it.
            for _ in 0..2 {
                let input = cat.stdin.as_mut().unwrap();
                std::thread::scope(|scope| drop(scope.spawn(|| input.write_all(&[0; 32_768]).unwrap())));
                cat.stdout.as_mut().unwrap().read_exact(&mut [0; 32_768]).unwrap();
            }
            sampler.count_writes(&trainers) >= 32_768
        });
        cat.wait().unwrap();
        assert_eq!(counted, [true, false, false]);
    }

    #[test]
    fn a_total_advances_after_a_process_has_ended() {
        let mut counter = Counter::default();
        assert_eq!(
            [&[100, 5][..], &[5], &[7]].map(|values| counter.update(values.iter().copied())),
            [105, 105, 107]
        );
    }

    #[test]
    fn an_oversized_report_keeps_all_trainers() {
        let group = wire::GroupProgress { members: vec![1 << 20; 8_000], ..Default::default() };
        let trainer = wire::Trainer { groups: vec![group], ..Default::default() };
        let mut activity = wire::RankActivity { trainers: vec![trainer; 64], ..Default::default() };
        shrink(&mut activity);
        assert!(activity.encoded_len() <= MAX_REPORT_BYTES && activity.trainers.len() == 64);
        assert_eq!(activity.trainers[0].groups.len(), 1);
    }
}
