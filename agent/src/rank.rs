//! The ranks of this node, as the agent sees them: folders, shims and what was said about them.

mod creation;
mod gpu_shares;
mod orders;
mod state;

use crate::cgroup;
use crate::check_result::CheckResult;
use crate::checks::HealthReporter;
use crate::config::AgentConfig;
use crate::enforcer::{Confinement, Enforcer};
use crate::error::AgentError;
use crate::features::Feature;
use crate::files::{self, Imports, Prepare, State, Status};
use crate::gpu::{Driver, EXPECTED_VARIABLE, GpuSummary, GpuTracker};
use crate::key::Key;
use crate::lease::Lease;
use crate::memory_checkpoints::MemoryCheckpoints;
use crate::observe::{self, Observer, Rounds, Target, stacks};
use crate::secrets::Secrets;
use crate::status::AgentStatus;
use crate::tmp::Tmp;
use crate::trace::{self, Clock};
use crate::worker::{Progress, Queue, Task};
use crate::{cleaner, fencing, processes, shared_memory, signals, spool, state_file, sys};
use creation::{CreateError, never_ran};
use firefly_control::{JOB_SCHEDULER, JOB_TOKEN};
use firefly_proto::scheduler as wire;
use firefly_types::{ByteSize, NodeId, lock};
use gpu_shares::GpuShares;
use state::Rank;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A forgotten rank waits so long for the rest of its log to be taken.
const LOG_PATIENCE: Duration = Duration::from_secs(30);
const WORKER_TIMEOUT: Duration = Duration::from_secs(60);
/// The next agent completes the removals that take longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Jobs of which it is remembered which attempts are over here.
const ENDED_KEPT: usize = 10_000;

/// All ranks of this node.
pub(crate) struct Ranks {
    state_dir: PathBuf,
    node_id: NodeId,
    address: String,
    trusted_networks: Vec<String>,
    shim_command: Vec<String>,
    pub(crate) map: BTreeMap<Key, Rank>,
    /// The newest attempt of each job that has ended here.
    ended: Arc<Mutex<BTreeMap<u64, u32>>>,
    shadows: MemoryCheckpoints,
    /// The scheduler's.
    pub(crate) clock: Clock,
    pub(crate) lease: Lease,
    /// The scheduler has sent the stream's remaining orders after this time since boot.
    pub(crate) ordered_after: Duration,
    /// The search for what earlier agents have left in shared memory.
    leftovers: Option<Task<Vec<String>>>,
    rounds: Rounds,
    traces: Queue,
    /// Saves `ended`, and then removes the directories of those ranks.
    removals: Queue,
    signals: Queue,
    pub(crate) pulse: Arc<AgentStatus>,
    pub(crate) enforcer: Enforcer,
    pub(crate) checks: HealthReporter,
    pub(crate) tmp: Tmp,
    gpus: GpuTracker,
    gpu_shares: GpuShares,
    numa_binding: bool,
    mount_source: String,
    shared_dir: Option<PathBuf>,
    imports: Imports,
    layer_bytes: Option<u64>,
    /// Whether the health check `disk` is enabled.
    checks_disk: bool,
    cores: u32,
}

impl Ranks {
    /// Adopts what earlier agents left in `state_dir`.
    pub(crate) fn open(state_dir: &Path, config: &AgentConfig) -> Result<Self, AgentError> {
        let root = state_dir.join("ranks");
        // Ranks of other users must reach their status folders through it.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o711)
            .create(&root)
            .map_err(AgentError::state(format!("create {}", root.display())))?;
        let ended = state_file::read(&state_dir.join("ended.json"))
            .map_err(AgentError::state("read ended.json"))?
            .unwrap_or_default();
        let pulse = Arc::<AgentStatus>::default();
        let (tmp, missing) = Tmp::open(state_dir, &config.limits, &pulse.unavailable);
        if let Some(reason) = missing {
            pulse.checks.set("tmp", CheckResult::warning(reason), sys::unix_ms());
        }
        let enforcer = Enforcer::open(state_dir, &config.limits, pulse.clone());
        let dir = state_dir.to_owned();
        let queue = |name| Queue::start(name, WORKER_TIMEOUT).map_err(AgentError::state("start a worker"));
        let mut ranks = Self {
            state_dir: state_dir.to_owned(),
            node_id: config.node_id,
            address: config.address.clone(),
            trusted_networks: config.trusted_networks.clone(),
            shim_command: config.shim_command.clone(),
            map: BTreeMap::new(),
            ended: Arc::new(Mutex::new(ended)),
            shadows: MemoryCheckpoints::new(state_dir),
            clock: Clock::default(),
            lease: Lease::open(state_dir).map_err(AgentError::state("open the lease"))?,
            ordered_after: Duration::ZERO,
            leftovers: Some(Task::start(WORKER_TIMEOUT, move |worker| {
                shared_memory::leftovers(worker, &dir)
            })),
            rounds: Rounds::new(),
            traces: queue("traces")?,
            removals: queue("removals")?,
            signals: queue("signals")?,
            pulse,
            enforcer,
            checks: HealthReporter::new(config.checks.clone()),
            tmp,
            gpus: GpuTracker::open(state_dir, config),
            gpu_shares: GpuShares::new(Driver::of(config)),
            numa_binding: config.limits.numa_binding,
            mount_source: config.mount_source.clone(),
            shared_dir: config.shared_dir.clone(),
            imports: Imports::of(config),
            layer_bytes: config.limits.writable_layer.map(|size| size.0),
            checks_disk: !config.checks.disabled.iter().any(|name| name == "disk"),
            cores: cgroup::cores(),
        };
        let entries = fs::read_dir(&root).map_err(AgentError::state(format!("list {}", root.display())))?;
        for entry in entries {
            let entry = entry.map_err(AgentError::state("list ranks"))?;
            let dir = entry.path();
            match entry.file_name().to_str().and_then(Key::parse) {
                Some(key) => ranks.adopt(key, dir).map_err(AgentError::state(format!("adopt {key}")))?,
                // Half made or half removed.
                None => files::remove_rank(&dir),
            }
        }
        cleaner::resume(Path::new(files::OUTSIDE));
        ranks.sweep_tmp();
        ranks.enforcer.sweep(|key| ranks.map.contains_key(&key));
        Ok(ranks)
    }

    fn adopt(&mut self, key: Key, dir: PathBuf) -> io::Result<()> {
        let status: Option<Status> = read_unless_torn(&dir.join("status.json"))?;
        if status.is_none()
            && let Some(_lock) = sys::lock(&dir.join("lock"))?
        {
            // The agent died between making the folder and the shim's first word, and no shim has
            // it; while we hold the lock none can take it. The scheduler will order it again.
            files::remove_rank(&dir);
            return Ok(());
        }
        let is_over = status.as_ref().is_some_and(|s| s.state == State::Exited);
        let prepare: Option<Prepare> = read_unless_torn(&dir.join("prepare.json"))?;
        let is_of_earlier_boot = match &prepare {
            Some(prepare) => !prepare.boot.is_empty() && prepare.boot != sys::boot_id(),
            None => sys::lock(&dir.join("lock"))?.is_some(),
        };
        if !is_over && is_of_earlier_boot {
            // It went down with the machine. A rank that the node does not know is the node's fault, not the job's.
            tracing::info!(rank = %key, "the rank was lost in a reboot");
            files::remove_rank(&dir);
            return Ok(());
        }
        tracing::info!(rank = %key, "adopted");
        self.shadows.attempt_started(key.job);
        self.map.insert(key, Rank::new(key, dir, status, prepare.as_ref()));
        Ok(())
    }

    /// Removes the agent's files outside its state directory, unless ranks need them.
    pub(crate) fn close(self) {
        self.removals.flush(CLOSE_TIMEOUT);
        if !self.any_runs() {
            self.lease.remove();
            shared_memory::release(&self.state_dir);
        }
    }

    /// A new stream knows nothing of what was said on the one before.
    pub(crate) fn new_stream(&mut self) {
        self.clock.invalidate();
        self.ordered_after = sys::boottime();
        self.checks.reset();
        for rank in self.map.values_mut() {
            rank.reported = None;
            rank.log_wanted = false;
            rank.observer.discard_sample();
        }
    }

    /// Looks at every rank. Cheap: a small file and a lock for each.
    pub(crate) fn refresh(&mut self) {
        for rank in self.map.values_mut() {
            if let Err(e) = rank.refresh() {
                tracing::warn!(rank = %rank.key, error = %e, "cannot refresh the rank's status");
            }
        }
        self.gpu_shares.poll(&mut self.map);
        let runs = |rank: &&Rank| rank.status.as_ref().is_some_and(|s| s.state == State::Running);
        self.pulse.ranks.store(self.map.values().filter(runs).count() as u64, Ordering::Relaxed);
        self.pulse.has_blocked_rank.store(self.map.values().any(Rank::is_blocked), Ordering::Relaxed);
        self.sweep();
    }

    pub(crate) fn any_runs(&self) -> bool {
        self.map.values().any(|rank| !rank.is_over())
    }

    /// Updates the GPU inventory, and returns the number and the type of its devices.
    pub(crate) fn refresh_gpus(&mut self) -> GpuSummary {
        self.gpus.refresh(&self.pulse.gpus, &self.pulse.checks, self.any_runs());
        self.pulse.unavailable.set(Feature::GpuIsolation, self.gpus.isolation_obstacle());
        self.gpus.summary()
    }

    /// Everything, for a hello.
    pub(crate) fn inventory(&mut self) -> Vec<wire::RankReport> {
        self.refresh();
        let mut all = Vec::new();
        for rank in self.map.values_mut() {
            rank.reported = rank.current();
            all.extend(rank.report());
        }
        all
    }

    /// The newest that has been here, as far as that is remembered; 0: none.
    pub(crate) fn last_job(&self) -> u64 {
        let here = self.map.keys().map(|key| key.job);
        here.chain(lock(&self.ended).keys().copied()).max().unwrap_or(0)
    }

    /// What has changed since it was last told.
    pub(crate) fn changes(&mut self) -> Vec<wire::RankReport> {
        let mut changed = Vec::new();
        for rank in self.map.values_mut().filter(|rank| !rank.awaits_final_sample()) {
            let news = rank.current();
            if rank.reported != news {
                rank.reported = news;
                changed.extend(rank.report());
            }
        }
        changed
    }

    /// Makes a rank. `Some`: it is refused, or already there.
    pub(crate) fn prepare(
        &mut self,
        order: wire::PrepareRank,
        schedulers: &[String],
    ) -> Option<wire::RankReport> {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        if let Some(rank) = self.map.get(&key) {
            return rank.report();
        }
        if lock(&self.ended).get(&key.job).is_some_and(|ended| *ended >= key.epoch) {
            return Some(never_ran(
                key,
                format!("attempt {} has already ended on n{}", key.epoch, self.node_id.0),
            ));
        }
        // At most one attempt has effects: the last line of defence, on the node itself.
        let other =
            self.map.values().find(|r| r.key.job == key.job && r.key.epoch != key.epoch && !r.is_over());
        if let Some(other) = other {
            return Some(never_ran(
                key,
                format!("attempt {} of the job is still running on n{}", other.key.epoch, self.node_id.0),
            ));
        }
        // A failure report would count against the job or the node. The scheduler moves the job when the agent stops.
        if crate::shutdown::is_in_progress() {
            tracing::info!(rank = %key, "the rank is not started, because the machine is shutting down");
            return None;
        }
        match self.create(key, order, schedulers) {
            Ok(mut rank) => {
                self.shadows.attempt_started(key.job);
                rank.log_wanted = true;
                self.map.insert(key, rank);
                None
            }
            Err(failure) => {
                files::remove_rank(&self.state_dir.join("ranks").join(format!("{key}.new")));
                files::remove_rank(&self.state_dir.join("ranks").join(key.to_string()));
                self.sweep_tmp();
                let mut report = failure.report(key, self.node_id, &self.state_dir);
                if failure.is_full_disk() && self.checks_disk {
                    // Unlike a cordon, the check ends by itself once there is space.
                    self.pulse.checks.set("disk", CheckResult::critical(&report.detail), sys::unix_ms());
                    report.node_failed = false;
                }
                Some(report)
            }
        }
    }

    fn create(&self, key: Key, order: wire::PrepareRank, schedulers: &[String]) -> Result<Rank, CreateError> {
        let gpus = self.gpus.assign(order.gpus, order.part.is_some()).map_err(io::Error::other)?;
        let Confinement { cgroup, has_gpu_filter, process, warnings } =
            self.enforcer.confine(key, &order, &gpus.denied_minors);
        let mut spec = order.spec.unwrap_or_default();
        if spec.validates {
            spec.env.insert(EXPECTED_VARIABLE.into(), self.gpus.expected_by_validation().to_string());
        }
        let mut secrets = Secrets::take(&mut spec);
        if !order.job_token.is_empty() {
            secrets.0.insert(JOB_TOKEN.into(), order.job_token);
            spec.env.insert(JOB_SCHEDULER.into(), schedulers.join(","));
            spec.env.insert(scheduler_job::variables::MOUNT_SOURCE.into(), self.mount_source.clone());
        }
        let tmp = self.tmp.make(&key.attempt(), ByteSize(spec.tmp_per_node_bytes));
        // Jobs that ask for less can still run here.
        let tmp = tmp.map_err(CreateError::of_job_if(&[io::ErrorKind::StorageFull]))?;
        let prepare = Prepare {
            version: files::VERSION,
            output_mode: scheduler_job::OutputMode::of(&spec),
            warning: signals::warning(&spec, order.time_left_ms),
            preempt_signal: spec.preempt_signal,
            job: key.job,
            epoch: key.epoch,
            rank: key.rank,
            local_rank: order.local_rank,
            world_size: order.world_size,
            local_world_size: order.local_world_size,
            node_rank: order.node_rank,
            node_id: self.node_id.0,
            address: self.address.clone(),
            trusted_networks: self.trusted_networks.clone(),
            nodes: spec.nodes,
            restart_count: order.restart_count,
            max_restarts: spec.max_restarts,
            name: spec.name,
            command: spec.command,
            env: spec.env.into_iter().collect(),
            working_directory: spec.working_directory,
            user: spec.user,
            uid: spec.uid,
            gid: spec.gid,
            grace_ms: spec.grace_ms.into(),
            orphan_lease_ms: order.orphan_lease_ms,
            job_secret: order.job_secret,
            gpus: order.gpus,
            cuda_indices: gpus
                .devices
                .as_ref()
                .and_then(|own| self.gpus.cuda_indices(&self.pulse.gpus, own, has_gpu_filter)),
            gpu_share_bytes: gpus.share_bytes(spec.gpu_share),
            devices: gpus.devices,
            numa_cores: self.numa_binding.then(|| order.part.map_or_else(cgroup::cores, |part| part.cores)),
            saved_step: order.saved_step,
            saved_path: order.saved_path,
            array_index: order.array_index,
            array: order.array_job_id,
            output: spec.output,
            error: spec.error,
            umask: spec.umask,
            input: order.input,
            slurm: spec.slurm,
            group: spec.group,
            cores: spec.cores_per_node,
            array_jobs: spec.array,
            array_numbers: spec.array_numbers,
            memory_bytes: spec.memory_per_node_bytes,
            batch: spec.batch,
            append: spec.append,
            boot: sys::boot_id(),
            terminal: spec.terminal.filter(|_| key.rank == 0).map(|t| (t.rows, t.columns)),
            cell: cgroup,
            process_limits: process,
            warnings,
            tmp: tmp.mount_point,
            tmp_image: tmp.file,
            tasks: spec.tasks,
            exclusive_cores: if spec.exclusive { self.cores } else { 0 },
            secret_names: spec.secret_env,
            container: spec.container,
            mount_source: self.mount_source.clone(),
            shared_dir: self.shared_dir.clone(),
            imports: self.imports.clone(),
            layer_bytes: self.layer_bytes,
            ports: spec.ports,
            earlier_ports: order.earlier_ports.iter().filter_map(|port| u16::try_from(*port).ok()).collect(),
            idle_timeout_ms: spec.idle_timeout_ms,
            snapshot: spec.snapshot,
            pins: spec.pins,
            submitted_unix_ms: order.submitted_unix_ms,
            ordered_after: self.ordered_after,
            probe: order.probe,
            required_mounts: lock(&self.pulse.required_mounts).clone(),
        };
        let dir = creation::create_dir(&self.state_dir, key, &prepare)?;
        fencing::mark(&prepare, &dir)?;
        // The shim gets the job's secret variables in its environment.
        let invalid_secrets = &[io::ErrorKind::InvalidInput, io::ErrorKind::ArgumentListTooLong];
        creation::spawn_shim(&self.state_dir, &self.shim_command, &dir, &secrets)
            .map_err(CreateError::of_job_if(invalid_secrets))?;
        let mut rank = Rank::new(key, dir, None, Some(&prepare));
        rank.observer = Observer::new(Some(secrets.masker(&prepare)));
        Ok(rank)
    }

    pub(crate) fn start(&mut self, order: &wire::StartRank) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        let Some(rank) = self.map.get(&key) else {
            tracing::warn!(rank = %key, "cannot start the rank: it is not on this node");
            return;
        };
        rank.start(order);
    }

    /// Asks a rank to save and exit. The order may come again after an outage: the first one counts.
    /// `Some`: there is nobody to ask.
    pub(crate) fn suspend(&mut self, order: &wire::SuspendRank) -> Option<wire::RankReport> {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        let Some(rank) = self.map.get(&key) else {
            return Some(never_ran(key, format!("the rank is not on n{}", self.node_id.0)));
        };
        rank.suspend(order);
        rank.end_report()
    }

    pub(crate) fn set_time_left(&self, order: &wire::SetTimeLeft) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        if let Some(rank) = self.map.get(&key).filter(|rank| !rank.is_over())
            && let Err(e) = state_file::write(&rank.dir.join("time_left.json"), &order.time_left_ms, 0o600)
        {
            tracing::error!(rank = %key, error = %e, "cannot pass the new time limit to the shim");
        }
    }

    pub(crate) fn signal(&mut self, order: wire::SignalRank) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        if let Some(rank) = self.map.get_mut(&key).filter(|rank| !rank.is_over())
            && let Some(first) = rank.status.as_ref().and_then(|status| status.process)
            && (order.key == 0 || order.key != rank.signal_key)
        {
            rank.signal_key = order.key;
            let is_batch = rank.batch;
            if !self.signals.push(move |worker| processes::signal(worker, first, is_batch, &order)) {
                tracing::warn!(rank = %key, "cannot signal the rank: too many signals are waiting");
            }
        }
    }

    /// Keeps input for a rank. `Some`: so much of it is here now; else that is told once there is room.
    pub(crate) fn input(&mut self, order: &wire::InputRank) -> Option<wire::InputTaken> {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        let rank = self.map.get_mut(&key)?;
        match rank.take_input(order) {
            // The scheduler sends the next chunk at the acknowledgement, and would have to repeat one that does not fit.
            Ok(true) if order.end || rank.accepts_input(rank.input_taken().taken) => {
                return Some(rank.input_taken());
            }
            Ok(_) => rank.input_owed = true,
            // The scheduler sends it again.
            Err(e) => tracing::warn!(rank = %key, error = %e, "cannot store the rank's input"),
        }
        None
    }

    /// The control directory of a running rank.
    pub(crate) fn control_dir(&self, order: &wire::OpenTunnel) -> Option<PathBuf> {
        let rank = self.map.get(&Key { job: order.job_id, epoch: order.epoch, rank: order.rank })?;
        (!rank.is_over()).then(|| files::of_user(&rank.dir).join("control"))
    }

    /// Reads a rank's trace in the background. The request is dropped if too many are waiting.
    pub(crate) fn trace(&self, order: wire::TraceRank, reply: impl FnOnce(wire::RankTrace) + Send + 'static) {
        let (state_dir, clock) = (self.state_dir.clone(), self.clock);
        self.traces.push(move |worker| reply(trace::report(worker, &state_dir, &order, &clock)));
    }

    /// Reads a rank's stacks in the background.
    pub(crate) fn stacks(
        &self,
        order: wire::StacksRank,
        reply: impl FnOnce(wire::RankStacks) + Send + 'static,
    ) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        match self.map.get(&key).and_then(|rank| Some((rank, rank.status.clone()?))) {
            Some((rank, status)) if status.state == State::Running => {
                rank.observer.read_stacks(Target { key, dir: rank.dir.clone(), status }, order, reply);
            }
            _ => reply(stacks::refusal(&order, "it is not running")),
        }
    }

    /// The new samples of the ranks' activity.
    pub(crate) fn activities(&mut self) -> Vec<wire::Activities> {
        let turn = self.rounds.turn();
        let samples =
            self.map.values_mut().filter_map(|rank| rank.take_activity(turn, self.clock, &self.pulse));
        observe::messages(samples.collect())
    }

    /// The new measurements of what the running ranks use.
    pub(crate) fn used(&mut self) -> Vec<wire::RankReport> {
        self.map.values_mut().filter_map(|rank| rank.take_usage(&self.pulse.gpus)).collect()
    }

    /// Ranks that have room for more input now.
    pub(crate) fn input_room(&mut self) -> Vec<wire::InputTaken> {
        let mut told = Vec::new();
        for rank in self.map.values_mut().filter(|r| r.input_owed) {
            let taken = rank.input_taken();
            if rank.accepts_input(taken.taken) {
                rank.input_owed = false;
                told.push(taken);
            }
        }
        told
    }

    /// `Some`: there is nothing to stop.
    pub(crate) fn stop(&mut self, order: &wire::StopRank) -> Option<wire::RankReport> {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        let Some(rank) = self.map.get_mut(&key) else {
            return Some(never_ran(key, format!("the rank is not on n{}", self.node_id.0)));
        };
        rank.stop(order);
        rank.end_report()
    }

    pub(crate) fn forget(&mut self, order: &wire::ForgetRank) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        if let Some(rank) = self.map.get_mut(&key).filter(|r| r.is_over()) {
            rank.forgotten.get_or_insert_with(Instant::now);
        }
        if !self.map.values().any(|rank| rank.key.job == key.job && !rank.is_over()) {
            self.shadows.attempt_ended(key.job, order.job_over);
        }
        self.sweep();
    }

    pub(crate) fn log_ack(&mut self, ack: &wire::LogAck) {
        let key = Key { job: ack.job_id, epoch: ack.epoch, rank: ack.rank };
        let Some(rank) = self.map.get_mut(&key) else { return };
        rank.log_acked = rank.log_acked.max(ack.offset);
        if !rank.log_wanted {
            rank.log_wanted = true;
            rank.log_sent = ack.offset;
        }
        if let Err(e) = spool::trim(&rank.dir, rank.log_acked) {
            tracing::warn!(rank = %key, error = %e, "cannot trim the log");
        }
    }

    /// Removes ranks that the scheduler has recorded and whose log it has.
    fn sweep(&mut self) {
        self.sweep_shared_memory();
        let gone: Vec<Key> = self
            .map
            .values()
            .filter(|r| {
                r.forgotten.is_some_and(|since| {
                    let end = r.status.as_ref().map_or(0, |s| s.log_end);
                    r.log_acked >= end || since.elapsed() > LOG_PATIENCE
                })
            })
            .map(|r| r.key)
            .collect();
        if gone.is_empty() {
            return;
        }
        let mut all_ended = lock(&self.ended);
        for key in &gone {
            let ended = all_ended.entry(key.job).or_default();
            *ended = (*ended).max(key.epoch);
        }
        while all_ended.len() > ENDED_KEPT {
            all_ended.pop_first();
        }
        drop(all_ended);
        let dirs: Vec<PathBuf> = gone.iter().filter_map(|key| Some(self.map.remove(key)?.dir)).collect();
        let (path, ended) = (self.state_dir.join("ended.json"), self.ended.clone());
        let is_queued = self.removals.push(move |_| {
            let ended = lock(&ended).clone();
            // First the memory that it is over, then its files. On a full disk they go anyway, which frees space.
            if let Err(e) = state_file::write_durably(&path, &ended, 0o600) {
                tracing::warn!(error = %e, "cannot save the list of ended attempts to ended.json");
            }
            dirs.iter().for_each(|dir| files::remove_rank(dir));
        });
        if !is_queued {
            tracing::warn!(
                "cannot remove ended ranks: the disk does not respond; the next agent removes them"
            );
        }
        for key in gone {
            let (state_dir, clock) = (self.state_dir.clone(), self.clock);
            let is_queued = self.traces.push(move |worker| {
                if let Err(e) = trace::save(worker, &state_dir, key, &clock) {
                    tracing::warn!(rank = %key, error = %e, "cannot save the rank's trace");
                }
            });
            if !is_queued {
                shared_memory::discard(&self.state_dir, &key.to_string());
            }
        }
        self.sweep_tmp();
    }

    fn sweep_shared_memory(&mut self) {
        if let Some(Progress::Done(names)) = self.leftovers.as_ref().map(Task::poll) {
            self.leftovers = None;
            trace::sweep(&self.state_dir, &names, |key| self.map.contains_key(&key));
            self.shadows.adopt(&names, |job| self.map.keys().any(|key| key.job == job));
        }
        self.shadows.sweep();
        if self.map.is_empty() {
            shared_memory::release(&self.state_dir);
        }
    }

    fn sweep_tmp(&self) {
        let is_known = |attempt: &str| self.map.keys().any(|key| key.attempt() == attempt);
        self.tmp.sweep(is_known);
        crate::container::sweep(&self.state_dir, is_known);
    }
}

/// A rank's files are not synced, so a power cut can leave them empty or incomplete.
fn read_unless_torn<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match state_file::read(path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => read,
    }
}
