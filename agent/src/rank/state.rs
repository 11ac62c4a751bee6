//! The state of one rank: its shim's reports, its measurements, and its end if the shim fails.

use crate::cgroup::RankCgroup;
use crate::files::{Phase, Prepare, Said, State, Status};
use crate::gpu::{Gpus, of_rank, positions};
use crate::key::Key;
use crate::observe::{Observer, Target, Turn};
use crate::status::AgentStatus;
use crate::trace::Clock;
use crate::worker::{Periodic, Progress, Task};
use crate::{processes, spool, stall, state_file, sys};
use firefly_proto::scheduler as wire;
use rustix::process::Signal;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

/// The time that a shim gets after the rank's grace period, before the agent kills both.
pub(super) const SHIM_STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// A shim that has neither a status nor its lock after this time has failed.
const SHIM_START_TIMEOUT: Duration = Duration::from_secs(20);
const USAGE_INTERVAL: Duration = Duration::from_secs(10);
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A rank without a shim is reported as ended after this time, even if killing its processes blocks.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of a rank's state that the scheduler gets.
pub(super) type Reported = (Status, Said, Option<wire::Stall>);

/// One rank.
pub(crate) struct Rank {
    pub(crate) key: Key,
    pub(crate) dir: PathBuf,
    /// `None` until the shim has written one.
    pub(crate) status: Option<Status>,
    /// The progress that its program has reported.
    said: Said,
    /// Its oldest stalled collective.
    stall: Option<wire::Stall>,
    /// As last reported on this stream.
    pub(super) reported: Option<Reported>,
    born: Instant,
    pub(super) stop_by: Option<Instant>,
    pub(super) forgotten: Option<Instant>,
    /// Whether the scheduler has sent the position from which it needs the log.
    pub(crate) log_wanted: bool,
    pub(crate) log_sent: u64,
    pub(crate) log_acked: u64,
    /// The scheduler waits for permission to send more input.
    pub(super) input_owed: bool,
    peak_memory_bytes: u64,
    /// The UUIDs or indices of the GPUs whose use is reported for this rank.
    gpus: Vec<String>,
    /// As in [`Prepare`].
    pub(super) gpu_share_bytes: u64,
    /// The GPU memory of its own processes, if it shares a GPU.
    pub(super) gpu_memory_bytes: Option<u64>,
    cell: Option<RankCgroup>,
    pub(super) batch: bool,
    /// The idempotency key of the last signal.
    pub(super) signal_key: u64,
    stall_check: Periodic<Option<wire::Stall>>,
    usage: Periodic<wire::Used>,
    pub(super) observer: Observer,
    forced_end: Option<ForcedEnd>,
}

/// The end of a rank whose shim is gone or stuck.
struct ForcedEnd {
    killing: Task<()>,
    detail: &'static str,
    /// Keeps a late shim from starting.
    _lock: Option<fs::File>,
}

impl Rank {
    pub(super) fn new(key: Key, dir: PathBuf, status: Option<Status>, prepare: Option<&Prepare>) -> Self {
        Self {
            key,
            dir,
            status,
            said: Said::default(),
            stall: None,
            reported: None,
            born: Instant::now(),
            stop_by: None,
            forgotten: None,
            log_wanted: false,
            log_sent: 0,
            log_acked: 0,
            input_owed: false,
            peak_memory_bytes: 0,
            gpus: prepare.map_or_else(Vec::new, |p| {
                let own = of_rank(p.gpus, p.local_rank, p.local_world_size);
                let all = positions(p.gpus).zip(p.gpu_ids().unwrap_or_default());
                all.filter(|(position, _)| own >> position & 1 == 1).map(|(_, id)| id).collect()
            }),
            gpu_share_bytes: prepare.map_or(0, |p| p.gpu_share_bytes),
            gpu_memory_bytes: None,
            cell: prepare.and_then(|p| p.cell.clone()),
            batch: prepare.is_some_and(|p| p.batch),
            signal_key: 0,
            stall_check: Periodic::new(STALL_CHECK_INTERVAL),
            usage: Periodic::new(USAGE_INTERVAL),
            observer: Observer::new(None),
            forced_end: None,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.status.as_ref().is_some_and(|s| s.state == State::Exited)
    }

    /// Whether its shim waits for killed processes that an outage of fs3 keeps from exiting.
    pub(super) fn is_blocked(&self) -> bool {
        self.status.as_ref().is_some_and(|s| s.state == State::Running && !s.detail.is_empty())
    }

    pub(super) fn report(&self) -> Option<wire::RankReport> {
        let status = self.status.as_ref()?;
        let state = match status.state {
            State::Prepared => "prepared",
            State::Running => "running",
            State::Exited => "exited",
        };
        Some(wire::RankReport {
            job_id: self.key.job,
            epoch: self.key.epoch,
            rank: self.key.rank,
            state: state.into(),
            exit_code: status.exit_code,
            signal: status.signal,
            pid: status.process.map_or(0, |p| u32::try_from(p.pid).unwrap_or(0)),
            detail: status.detail.clone(),
            master_port: status.master_port.into(),
            ports: status.ports.iter().map(|port| u32::from(*port)).collect(),
            log_end: status.log_end,
            step: self.said.step,
            saved_step: self.said.saved.as_ref().map(|(step, _)| *step),
            saved_path: self.said.saved.as_ref().map(|(_, path)| path.clone()).unwrap_or_default(),
            suspend: match self.said.suspend {
                Phase::None if status.preempt_signal == 0 && !status.may_have_seen_request => String::new(),
                Phase::None | Phase::Received => "received".into(),
                Phase::Saved => "saved".into(),
            },
            leaves: self.said.leaves,
            preempt_signal: status.preempt_signal,
            uses_control: status.uses_control,
            stall: self.stall.clone().filter(|_| !self.is_over()),
            node_failed: status.interrupted,
            storage_fault: status.storage_fault.clone(),
            network_fault: status.network_fault.clone(),
            has_unsent_writes: status.has_unsent_writes,
            out_of_memory: status.out_of_memory,
            steps: status.steps.clone(),
            code_digests: status.code_digests.clone(),
            used: (status.most_memory_bytes > 0).then_some(wire::Used {
                cpu_ms: status.cpu_ms,
                memory_bytes: 0,
                most_memory_bytes: status.most_memory_bytes,
                ..Default::default()
            }),
        })
    }

    pub(super) fn current(&self) -> Option<Reported> {
        self.status.clone().map(|status| (status, self.said.clone(), self.stall.clone()))
    }

    /// Kills its processes, and its shim if that still holds the lock.
    fn force_end(&mut self, lock: Option<fs::File>) {
        // These two steps need no thread, in case that the machine has run out of process IDs.
        self.status.iter().for_each(|status| sys::signal(status.shim, Signal::KILL));
        self.cell.iter().for_each(|cell| _ = cell.kill());
        let (dir, cell, has_reported) = (self.dir.clone(), self.cell.clone(), self.status.is_some());
        let killing = Task::start(KILL_TIMEOUT, move |worker| {
            if !has_reported {
                processes::kill_shim(worker, &dir);
            }
            cell.iter().for_each(RankCgroup::remove);
            processes::kill_rank(worker, &dir);
        });
        let detail = match has_reported {
            true => "its shim was killed",
            false => "its shim did not start (see shim.log in the rank's directory on the node)",
        };
        self.forced_end = Some(ForcedEnd { killing, detail, _lock: lock });
    }

    /// Records an end that the shim has not. It is reported even if it cannot be stored.
    fn record_end(&mut self, detail: &str) -> io::Result<()> {
        let status = self.status.get_or_insert_default();
        status.state = State::Exited;
        (status.exit_code, status.signal) = (None, None);
        status.detail = detail.into();
        status.has_unsent_writes = true;
        status.log_end = spool::end(&self.dir).unwrap_or(0);
        state_file::write(&self.dir.join("status.json"), status, 0o600)
    }

    /// Reads what the shim has written. Returns whether the rank has ended.
    fn read_status(&mut self) -> bool {
        let read = state_file::read(&self.dir.join("status.json")).and_then(|status: Option<Status>| {
            self.status = status.or(self.status.take());
            // After the status: the last progress is written before the end.
            state_file::read(&self.dir.join("said.json"))
        });
        match read {
            Ok(said) => self.said = said.unwrap_or_default(),
            Err(error) => tracing::warn!(rank = %self.key, %error, "cannot read the rank's status"),
        }
        self.is_over()
    }

    pub(super) fn refresh(&mut self) -> io::Result<()> {
        if self.is_over() || self.read_status() {
            (self.stall, self.forced_end) = (None, None);
            return Ok(());
        }
        if let Some(end) = &self.forced_end {
            let detail = end.detail;
            return if matches!(end.killing.poll(), Progress::Running) {
                Ok(())
            } else {
                self.record_end(detail)
            };
        }
        if self.is_blocked() {
            self.stop_by = self.stop_by.map(|by| by.max(Instant::now() + SHIM_STOP_TIMEOUT));
        }
        if self.stop_by.is_some_and(|by| Instant::now() > by) {
            // A shim that is blocked in the kernel keeps its lock, so the end does not wait for that.
            self.force_end(None);
        } else if self.status.is_some() || self.born.elapsed() > SHIM_START_TIMEOUT {
            // A shim takes its lock before it writes a status. Testing the lock earlier could take it away.
            // The shim may also have ended properly just now.
            if let Some(lock) = sys::lock(&self.dir.join("lock"))?
                && !self.read_status()
            {
                self.force_end(Some(lock));
            }
        }
        if let Some((process, shim)) = self.processes() {
            let known = self.stall.clone();
            if let Some(stall) =
                self.stall_check.poll(move |worker| stall::look(worker, process, shim, known))
            {
                self.stall = stall;
            }
        }
        Ok(())
    }

    /// The new measurement of its resource use, if there is one.
    pub(super) fn take_usage(&mut self, gpus: &Gpus) -> Option<wire::RankReport> {
        let (_, shim) = self.processes()?;
        let used = self.usage.poll(move |worker| processes::usage(worker, shim))?;
        self.peak_memory_bytes = self.peak_memory_bytes.max(used.memory_bytes);
        let gpu = gpus.used(&self.gpus);
        let used = wire::Used {
            most_memory_bytes: self.peak_memory_bytes,
            gpu_percent: gpu.map(|(percent, _)| percent),
            gpu_memory_bytes: self.gpu_memory_bytes.or(gpu.map(|(_, bytes)| bytes)).unwrap_or(0),
            ..used
        };
        let Key { job, epoch, rank } = self.key;
        Some(wire::RankReport { job_id: job, epoch, rank, used: Some(used), ..Default::default() })
    }

    /// The new sample of its activity, if there is one.
    pub(super) fn take_activity(
        &mut self,
        turn: Turn,
        clock: Clock,
        agent: &AgentStatus,
    ) -> Option<wire::RankActivity> {
        let status = self.status.as_ref().filter(|status| status.process.is_some())?;
        let target = || Target { key: self.key, dir: self.dir.clone(), status: status.clone() };
        if status.state == State::Exited {
            return self.observer.poll_final(clock, target);
        }
        let activity = self.observer.poll(turn, clock, target)?;
        Some(wire::RankActivity {
            waits_for_storage: status.has_unsent_writes
                || agent.waits_for_storage(status.shim.pid.cast_unsigned()),
            idle_gpu_permille: agent.gpus.idle_permille(&self.gpus),
            gpu_percent: agent
                .gpus
                .percent_since_start(&self.gpus, Duration::from_millis(activity.uptime_ms)),
            ..activity
        })
    }

    /// Whether its end must not be reported yet. The scheduler needs the final sample to explain it.
    pub(super) fn awaits_final_sample(&self) -> bool {
        let has_run = self.status.as_ref().is_some_and(|status| status.process.is_some());
        self.is_over() && has_run && !self.observer.is_finished()
    }

    /// The report of its end, once that is due.
    pub(super) fn end_report(&self) -> Option<wire::RankReport> {
        self.report().filter(|_| self.is_over() && !self.awaits_final_sample())
    }

    /// Its first process and its shim, while it runs.
    pub(super) fn processes(&self) -> Option<(sys::Process, sys::Process)> {
        let status = self.status.as_ref().filter(|status| status.state == State::Running)?;
        Some((status.process?, status.shim))
    }
}
