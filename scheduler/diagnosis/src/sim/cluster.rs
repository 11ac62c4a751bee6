//! The simulated processes, their agents, the network and the scheduler's driver.

use crate::{Diagnosis, Now, Output, Record, Settings};
use firefly_proto::scheduler as wire;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::VecDeque;
use wire::{Phase, ProcessRole, ProcessState};

const REPORT_INTERVAL_MS: u64 = 5_000;
const MAX_SAMPLES: usize = 128;
pub(super) const EPOCH_UNIX_MS: u64 = 1_800_000_000_000;
/// The lines of the simulated program.
pub(super) const FAULT_LINE: u32 = 42;
pub(super) const WORKER_LINE: u32 = 17;
pub(super) const COLLECTIVE_LINE: u32 = 60;
const NEXT_COLLECTIVE_LINE: u32 = 70;

/// What a process does for some time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    /// Computes, with batches or forward passes as signs of progress.
    Train,
    /// Computes in changing functions.
    Compute,
    /// Computes in one function.
    Spin,
    /// Waits for a child process that computes.
    RunChild,
    Write,
    /// Receives 10 kB/s.
    Download,
    /// Waits in a collective that moves much data.
    Broadcast,
    /// Stays in one function, and prints a line every 20 s.
    Print,
    Sleep,
    Serve,
    /// Waits in `asyncio.run`.
    Await,
    /// Waits for a queue that a computing child fills.
    WaitForQueue,
    /// Sleeps, while a thread writes a burst every 20 s.
    Log,
    /// Waits in a collective.
    Wait,
    /// Waits in a collective of another group, after it has skipped the one that the others wait in.
    WaitInNext,
    WaitForLoader,
    WaitForFile,
    Kernel,
    Stopped,
    Exited,
}

#[derive(Clone, Debug)]
pub(super) struct Process {
    pub(super) action: Action,
    since_ms: u64,
    cpu_ms: u64,
    io_bytes: u64,
    output_bytes: u64,
    pub(super) trainer: wire::Trainer,
    pub(super) failure: Option<wire::Failure>,
}

/// The kind of job and the reliability of its cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) nodes: u32,
    pub(super) processes_per_node: u32,
    /// One rank per node starts all its processes.
    pub(super) has_launcher: bool,
    /// Waits spin, and keep the GPU busy.
    pub(super) is_nccl: bool,
    pub(super) has_probe: bool,
    pub(super) program: &'static str,
    /// Reports are lost and delayed, nodes are cut off, and the scheduler restarts.
    pub(super) is_unreliable: bool,
    /// The agent of the first node sends no reports.
    pub(super) has_old_agent: bool,
}

pub(super) struct Cluster {
    pub(super) rng: ChaCha8Rng,
    pub(super) setup: Setup,
    pub(super) settings: Settings,
    pub(super) processes: Vec<Process>,
    pub(super) diagnosis: Diagnosis,
    pub(super) ms: u64,
    /// The steps that the program has reported itself, one in each of its first seconds.
    pub(super) reported_steps: u64,
    pub(super) background_bytes_per_ms: u64,
    pub(super) has_storage_outage: bool,
    /// A process beside the first trainer works for one second in each period of this length.
    pub(super) helper_period_ms: Option<u64>,
    helper_ms: u64,
    /// Every output with its time.
    pub(super) outputs: Vec<(u64, Output)>,
    epoch: u32,
    started_ms: u64,
    stored: Vec<u8>,
    /// By node: reports with their arrival times, and the end of its outage.
    in_flight: Vec<VecDeque<(u64, Vec<wire::RankActivity>)>>,
    cut_off_until: Vec<u64>,
}

fn frame(file: &str, line: u32, function: &str) -> wire::Frame {
    let is_library = file.contains('/');
    wire::Frame { function: function.into(), file: file.into(), line, is_native: false, is_library }
}

pub(super) fn pid(process: usize) -> u32 {
    1_000 + process as u32
}

impl Cluster {
    pub(super) fn new(seed: u64, setup: impl FnOnce(&mut ChaCha8Rng) -> Setup) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let setup = setup(&mut rng);
        let mut cluster = Self {
            rng,
            setup,
            settings: Settings::default(),
            processes: Vec::new(),
            diagnosis: Diagnosis::default(),
            reported_steps: 0,
            background_bytes_per_ms: 1,
            has_storage_outage: false,
            helper_period_ms: None,
            helper_ms: 0,
            ms: 0,
            outputs: Vec::new(),
            epoch: 0,
            started_ms: 0,
            stored: Vec::new(),
            in_flight: vec![VecDeque::new(); setup.nodes as usize],
            cut_off_until: vec![0; setup.nodes as usize],
        };
        cluster.start_attempt();
        cluster
    }

    pub(super) fn start_attempt(&mut self) {
        let world_size = self.setup.nodes * self.setup.processes_per_node;
        let process = |process_rank: u32| Process {
            action: Action::Compute,
            since_ms: 0,
            cpu_ms: 0,
            io_bytes: 0,
            output_bytes: 0,
            trainer: wire::Trainer {
                pid: pid(process_rank as usize),
                process_rank,
                world_size,
                resumed_step: Some(0),
                ..Default::default()
            },
            failure: None,
        };
        self.processes = (0..world_size).map(process).collect();
        (self.epoch, self.started_ms) = (self.epoch + 1, self.ms);
        self.watch();
    }

    fn watch(&mut self) {
        let nodes: Vec<u32> =
            (0..self.processes.len()).step_by(self.per_rank()).map(|p| self.node_of(p)).collect();
        self.diagnosis.begin(self.epoch, nodes);
    }

    pub(super) fn now(&self) -> Now {
        Now { mono_ms: self.ms as i64, unix_ms: EPOCH_UNIX_MS + self.ms }
    }

    pub(super) fn uptime_ms(&self) -> u64 {
        self.ms - self.started_ms
    }

    pub(super) fn per_rank(&self) -> usize {
        if self.setup.has_launcher { self.setup.processes_per_node as usize } else { 1 }
    }

    pub(super) fn node_of(&self, process: usize) -> u32 {
        1 + process as u32 / self.setup.processes_per_node
    }

    pub(super) fn incidents(&self) -> &[wire::Incident] {
        &self.diagnosis.record().incidents
    }

    fn is_busy(&self, action: Action) -> bool {
        let spins = self.setup.is_nccl && matches!(action, Action::Wait | Action::WaitInNext);
        spins
            || matches!(
                action,
                Action::Train | Action::Compute | Action::Spin | Action::RunChild | Action::WaitForQueue
            )
    }

    /// Lets time pass, in which each process has one action and phase.
    pub(super) fn run(&mut self, ms: u64, action: impl Fn(usize) -> (Action, Phase)) {
        let uptime_ms = self.uptime_ms();
        for (index, process) in self.processes.iter_mut().enumerate() {
            let (action, phase) = action(index);
            if std::mem::replace(&mut process.action, action) != action {
                process.since_ms = uptime_ms;
            }
            process.trainer.set_phase(phase);
            process.trainer.has_exited = action == Action::Exited;
        }
        let end = self.ms + ms;
        while self.ms < end {
            let slice = (1_000 - self.ms % 1_000).min(end - self.ms);
            self.ms += slice;
            self.helper_ms += slice * u64::from(self.helper_period_ms.is_some_and(|ms| self.ms % ms < 1_000));
            for index in 0..self.processes.len() {
                let (is_busy, uptime_ms) = (self.is_busy(self.processes[index].action), self.uptime_ms());
                let process = &mut self.processes[index];
                // Background threads use a little CPU time and write a little.
                process.cpu_ms += if is_busy { slice } else { slice / 200 };
                process.io_bytes += slice
                    * match process.action {
                        Action::Write | Action::Broadcast => 50_000,
                        Action::Download => 10,
                        Action::Log if self.ms % 20_000 < 1_000 => 5_000,
                        // Metrics are logged in the background.
                        _ => self.background_bytes_per_ms,
                    };
                process.output_bytes +=
                    u64::from(process.action == Action::Print && self.ms.is_multiple_of(20_000));
                if process.action == Action::Train {
                    process.trainer.last_progress_at_ms = uptime_ms;
                }
            }
            if self.ms.is_multiple_of(1_000) {
                self.second();
            }
        }
    }

    fn second(&mut self) {
        let is_unreliable = self.setup.is_unreliable;
        if is_unreliable && self.rng.random_ratio(1, 400) {
            self.diagnosis = Diagnosis::restore(Record::decode(&self.stored[..]).unwrap());
            self.watch();
            self.in_flight.iter_mut().for_each(VecDeque::clear);
        }
        for node in usize::from(self.setup.has_old_agent)..self.in_flight.len() {
            if (self.ms + node as u64 * 2_000).is_multiple_of(REPORT_INTERVAL_MS) {
                let reports = self.reports(node);
                if is_unreliable && self.rng.random_ratio(1, 100) {
                    self.cut_off_until[node] = self.ms + self.rng.random_range(20_000..90_000);
                }
                let is_lost =
                    self.ms < self.cut_off_until[node] || (is_unreliable && self.rng.random_ratio(1, 10));
                let delay = if is_unreliable { self.rng.random_range(0..8_000) } else { 0 };
                self.in_flight[node].extend((!is_lost).then_some((self.ms + delay, reports)));
            }
            let now = self.now();
            while let Some((_, reports)) =
                self.in_flight[node].pop_front_if(|(arrival, _)| *arrival <= self.ms)
            {
                reports.iter().for_each(|report| self.diagnosis.report(report, now));
            }
        }
        let outputs = self.diagnosis.tick(&self.settings, self.now());
        self.apply(outputs);
    }

    pub(super) fn apply(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match &output {
                Output::Store => self.stored = self.diagnosis.record().encode_to_vec(),
                Output::CollectStacks { request, ranks } => {
                    let stacks = ranks.iter().map(|rank| self.stacks(*rank)).collect();
                    self.diagnosis.stacks(*request, stacks);
                }
                _ => {}
            }
            self.outputs.push((self.ms, output));
        }
    }

    fn reports(&mut self, node: usize) -> Vec<wire::RankActivity> {
        let ranks = self.setup.processes_per_node as usize / self.per_rank();
        (node * ranks..(node + 1) * ranks).map(|rank| self.report(rank)).collect()
    }

    pub(super) fn report(&mut self, rank: usize) -> wire::RankActivity {
        let (epoch, uptime_ms) = (self.epoch, self.uptime_ms());
        let mut report = wire::RankActivity { epoch, rank: rank as u32, uptime_ms, ..Default::default() };
        let step = self.reported_steps;
        report.step_reports = step;
        if rank == 0 {
            (report.cpu_ms, report.io_bytes) = (self.helper_ms, self.helper_ms * 2_000);
        }
        report.waits_for_storage = self.has_storage_outage && rank == 0;
        report.reported_step = (step > 0).then_some(wire::ReportedStep { step, at_ms: step * 1_000 });
        for index in rank * self.per_rank()..(rank + 1) * self.per_rank() {
            let gpu_percent = if self.is_busy(self.processes[index].action) { 100 } else { 0 };
            let process = &mut self.processes[index];
            report.gpu_percent = report.gpu_percent.max(self.setup.is_nccl.then_some(gpu_percent));
            report.cpu_ms += process.cpu_ms;
            report.io_bytes += process.io_bytes;
            report.output_bytes += process.output_bytes;
            let failures = report.failure.take().into_iter().chain(process.failure.clone());
            report.failure = failures.min_by_key(|failure| failure.unix_ns);
            if matches!(state(process.action), ProcessState::Stopped | ProcessState::InKernel) {
                report.blocked.push(wire::BlockedProcess {
                    pid: pid(index),
                    process_rank: Some(index as u32),
                    state: state(process.action).into(),
                    since_at_ms: process.since_ms,
                });
            }
            let samples = process.trainer.samples.take().map(newest);
            let is_paused = uptime_ms - process.trainer.last_progress_at_ms > 2_000;
            if self.setup.has_probe {
                report.trainers.push(wire::Trainer {
                    cpu_ms: Some(process.cpu_ms),
                    io_bytes: Some(process.io_bytes),
                    samples,
                    groups: if is_paused { groups(process, self.setup.is_nccl) } else { Vec::new() },
                    ..process.trainer.clone()
                });
            }
        }
        report
    }

    fn stacks(&mut self, rank: u32) -> wire::RankStacks {
        let mut processes = Vec::new();
        for index in rank as usize * self.per_rank()..(rank as usize + 1) * self.per_rank() {
            let action = self.processes[index].action;
            let main = |line| frame("train.py", line, "main");
            let frames = match action {
                Action::Compute => {
                    vec![
                        frame("lib/metrics.py", 1, &format!("f{}", self.rng.random_range(0..1_000))),
                        main(30),
                    ]
                }
                Action::Wait | Action::Broadcast => {
                    vec![frame("torch/distributed_c10d.py", 9, "all_reduce"), main(COLLECTIVE_LINE)]
                }
                Action::WaitInNext => {
                    vec![frame("torch/graph.py", 9, "_engine_run_backward"), main(NEXT_COLLECTIVE_LINE)]
                }
                Action::WaitForLoader => vec![frame("torch/dataloader.py", 9, "_get_data"), main(20)],
                Action::Await => {
                    vec![frame("lib/asyncio/base_events.py", 9, "run_until_complete"), main(FAULT_LINE)]
                }
                _ => vec![main(FAULT_LINE)],
            };
            let thread = wire::ThreadStack {
                state: state(action).into(),
                system_call: match action {
                    Action::Serve | Action::Await => "epoll_wait",
                    Action::RunChild => "wait4",
                    Action::Download => "recvfrom",
                    _ => "futex",
                }
                .into(),
                file: if action == Action::WaitForFile { "/data/shard-7" } else { "" }.into(),
                frames: if self.setup.program == "python" { frames } else { Vec::new() },
                ..Default::default()
            };
            let trainer = wire::ProcessStacks {
                pid: pid(index),
                process_rank: Some(index as u32),
                program: self.setup.program.into(),
                threads: vec![thread],
                ..Default::default()
            };
            // A forked worker has its parent's frames below its own.
            for worker in (1..=2).filter(|_| self.setup.has_probe) {
                let top = match (action, worker) {
                    (Action::WaitForLoader, 1) => frame("train.py", WORKER_LINE, "__getitem__"),
                    _ => frame("lib/queues.py", 9, "get"),
                };
                let frames = vec![top, frame("torch/worker.py", 9, "_worker_loop"), main(20)];
                processes.push(wire::ProcessStacks {
                    pid: pid(index) + 10_000 * worker,
                    parent_pid: pid(index),
                    role: ProcessRole::LoaderWorker.into(),
                    threads: vec![wire::ThreadStack { frames, ..Default::default() }],
                    ..trainer.clone()
                });
            }
            processes.extend((action == Action::WaitForQueue).then(|| wire::ProcessStacks {
                pid: pid(index) + 30_000,
                parent_pid: pid(index),
                threads: vec![wire::ThreadStack {
                    state: ProcessState::Running.into(),
                    ..Default::default()
                }],
                ..Default::default()
            }));
            processes.extend((action != Action::Exited).then_some(trainer));
        }
        wire::RankStacks { rank, processes, ..Default::default() }
    }
}

fn state(action: Action) -> ProcessState {
    match action {
        Action::Stopped => ProcessState::Stopped,
        Action::Kernel => ProcessState::InKernel,
        _ => ProcessState::Sleeping,
    }
}

fn groups(process: &Process, is_nccl: bool) -> Vec<wire::GroupProgress> {
    let action = if process.action == Action::Broadcast { Action::Wait } else { process.action };
    // In some steps, the host waits for the device only after it has started the next collective.
    let runs_ahead = is_nccl && process.action == Action::Wait && process.trainer.steps.is_multiple_of(2);
    let group = |name: &str, waiting: Action, line: u32| wire::GroupProgress {
        name: name.into(),
        enqueued: process.trainer.steps + u64::from(action == waiting || runs_ahead),
        completed: process.trainer.steps,
        operation: "all_reduce".into(),
        location: format!("train.py:{line} in main"),
        ..Default::default()
    };
    match process.action {
        // The probe's thread does not run.
        Action::Stopped | Action::Exited => Vec::new(),
        _ => vec![
            group("1", Action::Wait, COLLECTIVE_LINE),
            group("0", Action::WaitInNext, NEXT_COLLECTIVE_LINE),
        ],
    }
}

fn newest(mut samples: wire::StepSamples) -> wire::StepSamples {
    let dropped = samples.total_us.len().saturating_sub(MAX_SAMPLES);
    samples.first += dropped as u64;
    let wire::StepSamples { total_us, wait_us, data_us, gc_us, other_us, run_queue_us, .. } = &mut samples;
    for list in [total_us, wait_us, data_us, gc_us, other_us, run_queue_us] {
        list.drain(..dropped);
    }
    samples
}
