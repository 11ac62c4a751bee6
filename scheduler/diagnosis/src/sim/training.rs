//! A simulated training program, with everything that makes a healthy one look stalled or slow.

use super::cluster::{Action, Cluster, Setup};
use firefly_proto::scheduler::Phase;
use rand::RngExt;

/// A process that is 20 % slower.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slowdown {
    pub(super) process: usize,
    pub(super) cause: &'static str,
}

pub(super) struct Training {
    pub(super) cluster: Cluster,
    pub(super) step_ms: f64,
    /// The relative standard deviation of a process's step.
    pub(super) noise: f64,
    /// The work of each process, relative to the largest.
    work: Vec<f64>,
    /// On an overloaded machine, the time for which each process waits for a CPU, relative to its work.
    overload: Vec<f64>,
    pub(super) slowdown: Option<Slowdown>,
    pub(super) steps: u64,
    /// The waits are timed in one of this many steps.
    pub(super) timing_period: u64,
    /// The time that the slowdown has cost.
    pub(super) lost_ms: f64,
    /// The time of pauses since the previous step.
    paused_ms: u64,
}

impl Training {
    pub(super) fn new(seed: u64, is_unreliable: bool) -> Self {
        let mut cluster = Cluster::new(seed, |rng| {
            let nodes = rng.random_range(1..=3);
            Setup {
                nodes,
                processes_per_node: rng.random_range(if nodes == 1 { 2 } else { 1 }..=3),
                has_launcher: rng.random_bool(0.5),
                is_nccl: rng.random_bool(0.5),
                has_probe: true,
                program: "python",
                is_unreliable,
                has_old_agent: false,
            }
        });
        let (step_ms, noise) = (cluster.rng.random_range(150.0..800.0), cluster.rng.random_range(0.0..0.08));
        let work = vec![1.0; cluster.processes.len()];
        let overload = vec![0.0; work.len()];
        Self {
            cluster,
            step_ms,
            noise,
            work,
            overload,
            slowdown: None,
            steps: 0,
            timing_period: 1,
            lost_ms: 0.0,
            paused_ms: 0,
        }
    }

    /// Makes each process a pipeline stage. The stages can have equal parameters, and still unequal work.
    pub(super) fn make_pipeline(&mut self) -> usize {
        let has_equal_parameters = self.cluster.rng.random_bool(0.5);
        for (index, process) in self.cluster.processes.iter_mut().enumerate() {
            process.trainer.is_pipelined = true;
            process.trainer.workload = if has_equal_parameters { 1 } else { index as u64 };
            self.work[index] = self.cluster.rng.random_range(0.3..0.8);
        }
        let largest = self.any_process();
        self.work[largest] = 1.0;
        largest
    }

    /// Makes all processes wait for CPUs, some for twice as long as others.
    pub(super) fn make_overloaded(&mut self) {
        self.overload.fill_with(|| self.cluster.rng.random_range(0.2..0.45));
    }

    pub(super) fn any_process(&mut self) -> usize {
        self.cluster.rng.random_range(0..self.work.len())
    }

    /// One process, or all of them, does something other than training for a random time.
    fn pause(&mut self, seconds: std::ops::Range<u64>, action: Action, phase: Phase) {
        let ms = self.cluster.rng.random_range(seconds) * 1_000;
        let is_for_all = self.cluster.rng.random_bool(0.5);
        self.cluster.run(ms, |p| {
            if is_for_all || p == 0 { (action, phase) } else { (Action::Wait, Phase::Unspecified) }
        });
        self.paused_ms += ms;
    }

    pub(super) fn start(&mut self) {
        self.steps = 0;
        self.pause(5..60, Action::Compute, Phase::Unspecified);
        self.pause(0..120, Action::Sleep, Phase::Unspecified);
        self.pause(0..100, Action::Write, Phase::Restore);
        self.cluster.run(100, |_| (Action::Train, Phase::Unspecified));
        self.pause(0..120, Action::Sleep, Phase::Unspecified);
        self.pause(0..200, Action::Spin, Phase::Compilation);
    }

    /// One long activity between two steps.
    pub(super) fn interlude(&mut self) {
        match self.cluster.rng.random_range(0..12) {
            0 => self.pause(40..400, Action::Train, Phase::Evaluation),
            1 => self.pause(40..400, Action::Write, Phase::Checkpoint),
            2 => self.pause(40..200, Action::Kernel, Phase::Checkpoint),
            3 => self.pause(40..400, Action::Spin, Phase::Compilation),
            // The probe cannot name these: an upload, a metric, a silent wait, transfers, and an evaluation in training mode.
            4 => self.pause(40..400, Action::Write, Phase::Unspecified),
            5 => self.pause(40..400, Action::Compute, Phase::Unspecified),
            6 => self.pause(1..41, Action::Sleep, Phase::Unspecified),
            7 => self.pause(40..400, Action::Download, Phase::Unspecified),
            8 => {
                let ms = self.cluster.rng.random_range(40_000..200_000);
                self.cluster.run(ms, |_| (Action::Broadcast, Phase::Unspecified));
            }
            9 => self.pause(40..400, Action::WaitForQueue, Phase::Unspecified),
            10 => {
                self.cluster.helper_period_ms = Some(1);
                self.pause(40..400, Action::Sleep, Phase::Unspecified);
                self.cluster.helper_period_ms = None;
            }
            _ => self.pause(600..700, Action::Train, Phase::Unspecified),
        }
    }

    pub(super) fn train(&mut self, steps: u64) {
        (0..steps).for_each(|_| self.step());
    }

    /// Data loading, garbage collection, computation and time without a CPU, in milliseconds.
    fn own_time(&mut self, process: usize) -> ([f64; 4], f64) {
        let rng = &mut self.cluster.rng;
        let normal: f64 = (0..3).map(|_| rng.random_range(-1.0..1.0)).sum();
        let base = self.step_ms * self.work[process];
        let gc = if rng.random_ratio(1, 100) { base / 2.0 } else { 0.0 };
        let mut parts = [base * 0.05, gc, base * 0.95 * (1.0 + self.noise * normal).max(0.05), base * 0.01];
        let extra = match self.slowdown.filter(|slow| slow.process == process).map(|slow| slow.cause) {
            Some("data") => [0.2, 0.0, 0.0, 0.0],
            Some("gc") if self.steps.is_multiple_of(5) => [0.0, 1.0, 0.0, 0.0],
            Some("computation") => [0.0, 0.0, 0.2, 0.0],
            Some("node") => [0.0, 0.0, 0.2, 0.2],
            _ => [0.0; 4],
        };
        (0..4).for_each(|part| parts[part] += extra[part] * base);
        (2..4).for_each(|part| parts[part] += self.overload[process] * base);
        (parts, extra[..3].iter().sum::<f64>() * base)
    }

    fn step(&mut self) {
        self.steps += 1;
        let times: Vec<_> = (0..self.work.len()).map(|process| self.own_time(process)).collect();
        let own = |parts: &[f64; 4]| parts[..3].iter().sum::<f64>();
        let total = times.iter().map(|(parts, _)| own(parts)).fold(0.0, f64::max) + self.step_ms * 0.02;
        self.lost_ms += times.iter().map(|(_, extra)| extra).sum::<f64>();
        self.cluster.run(total as u64, |_| (Action::Train, Phase::Unspecified));
        let (uptime_ms, paused_ms) = (self.cluster.uptime_ms(), std::mem::take(&mut self.paused_ms) as f64);
        for (index, (process, (parts, _))) in self.cluster.processes.iter_mut().zip(&times).enumerate() {
            let trainer = &mut process.trainer;
            (trainer.steps, trainer.last_step_at_ms) = (self.steps, uptime_ms);
            let samples = trainer.samples.get_or_insert_default();
            if samples.total_us.is_empty() {
                samples.first = self.steps;
            }
            let us = |ms: f64| (ms * 1e3) as u64;
            // A pause counts as the first process's computation, and as a wait of the others.
            samples.total_us.push(us(total + paused_ms));
            let wait_us = us(total - own(parts) + if index == 0 { 0.0 } else { paused_ms });
            samples.wait_us.push(if self.steps.is_multiple_of(self.timing_period) {
                wait_us
            } else {
                u64::MAX
            });
            samples.data_us.push(us(parts[0]));
            samples.gc_us.push(us(parts[1]));
            samples.other_us.push(0);
            samples.run_queue_us.push(us(parts[3]));
        }
    }
}
