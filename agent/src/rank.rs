//! The ranks of this node, as the agent sees them: folders, shims and what was said about them.

use crate::cgroup::{self, RankCgroup};
use crate::check_result::CheckResult;
use crate::checks::HealthReporter;
use crate::config::AgentConfig;
use crate::enforcer::{Confinement, Enforcer};
use crate::error::AgentError;
use crate::features::Feature;
use crate::files::{self, Imports, Phase, Prepare, Said, Start, State, Status, Stop, Suspend, mkfifo};
use crate::gpu::{EXPECTED_VARIABLE, GpuTracker, of_rank, positions};
use crate::key::Key;
use crate::lease::Lease;
use crate::memory_checkpoints::{self, MemoryCheckpoints};
use crate::secrets::Secrets;
use crate::shim::input;
use crate::status::AgentStatus;
use crate::tmp::Tmp;
use crate::trace::{self, Clock};
use crate::worker::{Periodic, Progress, Queue, Task};
use crate::{cleaner, processes, shared_memory, signals, spool, stall, state_file, sys, user};
use firefly_control::{JOB_SCHEDULER, JOB_TOKEN};
use firefly_proto::scheduler as wire;
use firefly_types::{ByteSize, NodeId};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A shim that has not said anything for so long after its start has failed.
const SHIM_START: Duration = Duration::from_secs(20);
/// What a shim gets beyond the rank's grace before the agent ends both.
const SHIM_STOP: Duration = Duration::from_secs(15);
/// A forgotten rank waits so long for the rest of its log to be taken.
const LOG_PATIENCE: Duration = Duration::from_secs(30);
/// It is looked this often what ranks use.
const USED: Duration = Duration::from_secs(10);
/// Input that waits for a rank to read it.
const MOST_INPUT: u64 = 1 << 20;
/// Status pages are looked at this often.
const PAGES: Duration = Duration::from_secs(2);
/// A rank without a shim is reported as ended after this time, even if killing its processes blocks.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const WORKER_TIMEOUT: Duration = Duration::from_secs(60);
/// The files of a rank that must change on a full disk too.
const RESERVED_FILES: [&str; 5] = ["status.json", "said.json", "start.json", "stop.json", "time_left.json"];
/// Jobs of which it is remembered which attempts are over here.
const ENDED_KEPT: usize = 10_000;

/// What there is to tell of a rank.
type News = (Status, Said, Option<wire::Stall>);

/// One rank.
pub(crate) struct Rank {
    pub(crate) key: Key,
    pub(crate) dir: PathBuf,
    /// `None` until the shim has said something.
    pub(crate) status: Option<Status>,
    /// What its user code has said.
    said: Said,
    /// The collective that does not move.
    stall: Option<wire::Stall>,
    /// As last reported on this stream.
    told: Option<News>,
    born: Instant,
    stop_by: Option<Instant>,
    forgotten: Option<Instant>,
    /// Whether the scheduler has said from where it wants the log.
    pub(crate) log_wanted: bool,
    pub(crate) log_sent: u64,
    pub(crate) log_acked: u64,
    /// The scheduler waits to hear that there is room for more input.
    input_owed: bool,
    most_memory_bytes: u64,
    /// The UUIDs or indices of the GPUs whose use is reported for this rank.
    gpus: Vec<String>,
    cell: Option<RankCgroup>,
    batch: bool,
    /// Of the last signal that a person sent it.
    signal_key: u64,
    stall_check: Periodic<Option<wire::Stall>>,
    usage: Periodic<wire::Used>,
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
    fn new(key: Key, dir: PathBuf, status: Option<Status>, prepare: Option<&Prepare>) -> Self {
        Self {
            key,
            dir,
            status,
            said: Said::default(),
            stall: None,
            told: None,
            born: Instant::now(),
            stop_by: None,
            forgotten: None,
            log_wanted: false,
            log_sent: 0,
            log_acked: 0,
            input_owed: false,
            most_memory_bytes: 0,
            gpus: prepare.map_or_else(Vec::new, |p| {
                let own = of_rank(p.gpus, p.local_rank, p.local_world_size);
                let all = positions(p.gpus).zip(p.gpu_ids().unwrap_or_default());
                all.filter(|(position, _)| own >> position & 1 == 1).map(|(_, id)| id).collect()
            }),
            cell: prepare.and_then(|p| p.cell.clone()),
            batch: prepare.is_some_and(|p| p.batch),
            signal_key: 0,
            stall_check: Periodic::new(PAGES),
            usage: Periodic::new(USED),
            forced_end: None,
        }
    }

    fn is_over(&self) -> bool {
        self.status.as_ref().is_some_and(|s| s.state == State::Exited)
    }

    fn report(&self) -> Option<wire::RankReport> {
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
            log_end: status.log_end,
            step: self.said.step,
            saved_step: self.said.saved.as_ref().map(|(step, _)| *step),
            saved_path: self.said.saved.as_ref().map(|(_, path)| path.clone()).unwrap_or_default(),
            suspend: match self.said.suspend {
                Phase::None => String::new(),
                Phase::Received => "received".into(),
                Phase::Saved => "saved".into(),
            },
            leaves: self.said.leaves,
            stall: self.stall.clone().filter(|_| !self.is_over()),
            node_failed: status.interrupted,
            out_of_memory: status.out_of_memory,
            used: (status.most_memory_bytes > 0).then_some(wire::Used {
                cpu_ms: status.cpu_ms,
                memory_bytes: 0,
                most_memory_bytes: status.most_memory_bytes,
                ..Default::default()
            }),
        })
    }

    /// What there is to tell now.
    fn news(&self) -> Option<News> {
        self.status.clone().map(|status| (status, self.said.clone(), self.stall.clone()))
    }

    /// Keeps what the rank is to read, each byte once. Returns whether there was room.
    fn take_input(&self, order: &wire::InputRank) -> io::Result<bool> {
        if let Some(size) = &order.terminal {
            let text = format!("{} {}", size.rows, size.columns);
            state_file::replace(&self.dir.join(input::SIZE), text.as_bytes(), 0o600, false)?;
        }
        let path = self.dir.join(input::DATA);
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let here = file.metadata()?.len();
        let known = usize::try_from(here.saturating_sub(order.offset)).unwrap_or(usize::MAX);
        let new = order.data.get(known..).unwrap_or_default();
        if order.offset > here || (!new.is_empty() && !self.has_room(here)) {
            return Ok(false);
        }
        file.write_all(new)?;
        if order.end {
            let end = (here + new.len() as u64).to_string();
            state_file::replace(&self.dir.join(input::END), end.as_bytes(), 0o600, false)?;
        }
        files::ring(&self.dir.join("ctl"));
        Ok(true)
    }

    /// Whether the program has read enough of its input for more to come.
    fn has_room(&self, here: u64) -> bool {
        let read = fs::read_to_string(self.dir.join(input::READ)).ok().and_then(|n| n.trim().parse().ok());
        here.saturating_sub(read.unwrap_or(0)) < MOST_INPUT
    }

    fn input_taken(&self) -> wire::InputTaken {
        let taken = fs::metadata(self.dir.join(input::DATA)).map_or(0, |m| m.len());
        wire::InputTaken { job_id: self.key.job, epoch: self.key.epoch, rank: self.key.rank, taken }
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

    /// The end of a rank that its shim cannot tell. It is reported even if it cannot be stored.
    fn bury(&mut self, detail: &str) -> io::Result<()> {
        let status = self.status.get_or_insert_default();
        status.state = State::Exited;
        (status.exit_code, status.signal) = (None, None);
        status.detail = detail.into();
        status.log_end = spool::end(&self.dir).unwrap_or(0);
        state_file::write(&self.dir.join("status.json"), status, 0o600)
    }

    /// Reads what the shim has written. Returns whether the rank has ended.
    fn read_status(&mut self) -> bool {
        let read = state_file::read(&self.dir.join("status.json")).and_then(|status: Option<Status>| {
            self.status = status.or(self.status.take());
            // After the status: what is said last is written before the end.
            state_file::read(&self.dir.join("said.json"))
        });
        match read {
            Ok(said) => self.said = said.unwrap_or_default(),
            Err(error) => tracing::warn!(rank = %self.key, %error, "cannot read the rank's status"),
        }
        self.is_over()
    }

    fn refresh(&mut self) -> io::Result<()> {
        if self.is_over() || self.read_status() {
            (self.stall, self.forced_end) = (None, None);
            return Ok(());
        }
        if let Some(end) = &self.forced_end {
            let detail = end.detail;
            return if matches!(end.killing.poll(), Progress::Running) { Ok(()) } else { self.bury(detail) };
        }
        if self.stop_by.is_some_and(|by| Instant::now() > by) {
            // A shim that is blocked in the kernel keeps its lock, so the end does not wait for that.
            self.force_end(None);
        } else if self.status.is_some() || self.born.elapsed() > SHIM_START {
            // A shim takes its lock before its first word: before that, looking at the lock could take it
            // away from it. It may have ended properly just now.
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

    /// Its first process and its shim, while it runs.
    fn processes(&self) -> Option<(sys::Process, sys::Process)> {
        let status = self.status.as_ref().filter(|status| status.state == State::Running)?;
        Some((status.process?, status.shim))
    }
}

/// All ranks of this node.
pub(crate) struct Ranks {
    state_dir: PathBuf,
    node_id: NodeId,
    shim_command: Vec<String>,
    pub(crate) map: BTreeMap<Key, Rank>,
    ended: BTreeMap<u64, u32>,
    shadows: MemoryCheckpoints,
    /// The scheduler's.
    pub(crate) clock: Clock,
    pub(crate) lease: Lease,
    /// The search for what earlier agents have left in shared memory.
    leftovers: Option<Task<Vec<String>>>,
    traces: Queue,
    signals: Queue,
    pub(crate) pulse: Arc<AgentStatus>,
    pub(crate) enforcer: Enforcer,
    pub(crate) checks: HealthReporter,
    pub(crate) tmp: Tmp,
    gpus: GpuTracker,
    numa_binding: bool,
    mount_source: String,
    imports: Imports,
    layer_bytes: Option<u64>,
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
            shim_command: config.shim_command.clone(),
            map: BTreeMap::new(),
            ended,
            shadows: MemoryCheckpoints::new(state_dir),
            clock: Clock::default(),
            lease: Lease::open(state_dir).map_err(AgentError::state("open the lease"))?,
            leftovers: Some(Task::start(WORKER_TIMEOUT, move |worker| {
                shared_memory::leftovers(worker, &dir)
            })),
            traces: queue("traces")?,
            signals: queue("signals")?,
            pulse,
            enforcer,
            checks: HealthReporter::new(config.checks.clone()),
            tmp,
            gpus: GpuTracker::open(state_dir, config),
            numa_binding: config.limits.numa_binding,
            mount_source: config.mount_source.clone(),
            imports: Imports::of(config),
            layer_bytes: config.limits.writable_layer.map(|size| size.0),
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
        cleaner::resume(Path::new(files::OUTSIDE), "");
        ranks.sweep_tmp();
        ranks.enforcer.sweep(|key| ranks.map.contains_key(&key));
        Ok(ranks)
    }

    fn adopt(&mut self, key: Key, dir: PathBuf) -> io::Result<()> {
        let status: Option<Status> = state_file::read(&dir.join("status.json"))?;
        if status.is_none()
            && let Some(_lock) = sys::lock(&dir.join("lock"))?
        {
            // The agent died between making the folder and the shim's first word, and no shim has
            // it; while we hold the lock none can take it. The scheduler will order it again.
            files::remove_rank(&dir);
            return Ok(());
        }
        let is_over = status.as_ref().is_some_and(|s| s.state == State::Exited);
        let prepare: Option<Prepare> = state_file::read(&dir.join("prepare.json"))?;
        if !is_over && prepare.as_ref().is_some_and(|p| !p.boot.is_empty() && p.boot != sys::boot_id()) {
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
        if !self.any_runs() {
            self.lease.remove();
            shared_memory::release(&self.state_dir);
        }
    }

    /// A new stream knows nothing of what was said on the one before.
    pub(crate) fn new_stream(&mut self) {
        self.clock.invalidate();
        self.checks.reset();
        for rank in self.map.values_mut() {
            rank.told = None;
            rank.log_wanted = false;
        }
    }

    /// Looks at every rank. Cheap: a small file and a lock for each.
    pub(crate) fn refresh(&mut self) {
        for rank in self.map.values_mut() {
            if let Err(e) = rank.refresh() {
                tracing::warn!(rank = %rank.key, error = %e, "cannot refresh the rank's status");
            }
        }
        let runs = |rank: &&Rank| rank.status.as_ref().is_some_and(|s| s.state == State::Running);
        self.pulse.ranks.store(self.map.values().filter(runs).count() as u64, Ordering::Relaxed);
        self.sweep();
    }

    pub(crate) fn any_runs(&self) -> bool {
        self.map.values().any(|rank| !rank.is_over())
    }

    /// Updates the GPU inventory, and returns the number and the type of its devices.
    pub(crate) fn refresh_gpus(&mut self) -> (u32, String) {
        self.gpus.refresh(&self.pulse.gpus, &self.pulse.checks, self.any_runs());
        self.pulse.unavailable.set(Feature::GpuIsolation, self.gpus.isolation_obstacle());
        self.gpus.summary()
    }

    /// Everything, for a hello.
    pub(crate) fn inventory(&mut self) -> Vec<wire::RankReport> {
        self.refresh();
        let mut all = Vec::new();
        for rank in self.map.values_mut() {
            rank.told = rank.news();
            all.extend(rank.report());
        }
        all
    }

    /// The newest that has been here, as far as that is remembered; 0: none.
    pub(crate) fn last_job(&self) -> u64 {
        let here = self.map.keys().map(|key| key.job);
        here.chain(self.ended.keys().copied()).max().unwrap_or(0)
    }

    /// What has changed since it was last told.
    pub(crate) fn changes(&mut self) -> Vec<wire::RankReport> {
        self.refresh();
        let mut changed = Vec::new();
        for rank in self.map.values_mut() {
            let news = rank.news();
            if rank.told != news {
                rank.told = news;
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
        if self.ended.get(&key.job).is_some_and(|ended| *ended >= key.epoch) {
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
                Some(failure.report(key, self.node_id, &self.state_dir))
            }
        }
    }

    fn create(&self, key: Key, order: wire::PrepareRank, schedulers: &[String]) -> Result<Rank, CreateError> {
        let gpus = self.gpus.assign(order.gpus, order.part.is_some()).map_err(io::Error::other)?;
        let Confinement { cgroup, process, warnings } =
            self.enforcer.confine(key, &order, &gpus.denied_minors);
        let mut spec = order.spec.unwrap_or_default();
        if spec.validates {
            spec.env.insert(EXPECTED_VARIABLE.into(), self.gpus.expected().to_string());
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
            warning: signals::warning(&spec, order.time_left_ms),
            job: key.job,
            epoch: key.epoch,
            rank: key.rank,
            local_rank: order.local_rank,
            world_size: order.world_size,
            local_world_size: order.local_world_size,
            node_rank: order.node_rank,
            node_id: self.node_id.0,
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
            tmp,
            tasks: spec.tasks,
            exclusive_cores: if spec.exclusive { self.cores } else { 0 },
            secret_names: spec.secret_env,
            container: spec.container,
            mount_source: self.mount_source.clone(),
            imports: self.imports.clone(),
            layer_bytes: self.layer_bytes,
            ports: spec.ports,
            idle_timeout_ms: spec.idle_timeout_ms,
            snapshot: spec.snapshot,
            submitted_unix_ms: order.submitted_unix_ms,
        };
        let root = self.state_dir.join("ranks");
        let (dir, making) = (root.join(key.to_string()), root.join(format!("{key}.new")));
        if making.exists() {
            files::remove_rank(&making);
        }
        files::passage(&making)?;
        state_file::write(&making.join("prepare.json"), &prepare, 0o600)?;
        mkfifo(&making.join("ctl"))?;
        RESERVED_FILES.iter().for_each(|name| state_file::reserve(&making.join(name)));
        if let Err(e) = files::let_in(&making, &dir) {
            // It runs all the same; `firefly.job` tells its user.
            tracing::warn!(
                rank = %key,
                error = %e,
                "cannot create the rank's control directory; it will not receive preemption requests"
            );
        }
        let control = files::of_user(&making).join("control");
        files::passage(&control)?;
        // The shim gives it to the rank's user.
        mkfifo(&control.join("say"))?;
        state_file::reserve(&control.join("suspend"));
        if let Err(e) = memory_checkpoints::create(&self.state_dir, key.job, user::ids(&prepare)) {
            tracing::warn!(rank = %key, error = %e, "cannot create the job's directory in /dev/shm");
        }
        fs::rename(&making, &dir)?;
        fs::File::open(&root)?.sync_all()?;
        // The shim gets the job's secret variables in its environment.
        let invalid_secrets = &[io::ErrorKind::InvalidInput, io::ErrorKind::ArgumentListTooLong];
        self.spawn(&dir, &secrets).map_err(CreateError::of_job_if(invalid_secrets))?;
        Ok(Rank::new(key, dir, None, Some(&prepare)))
    }

    fn spawn(&self, dir: &Path, secrets: &Secrets) -> io::Result<()> {
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join("shim.log"))?;
        let (program, arguments) = match self.shim_command.split_first() {
            Some((program, arguments)) => (PathBuf::from(program), arguments.to_vec()),
            // This very program, also when its file was replaced or removed since it was started.
            None => (PathBuf::from("/proc/self/exe"), vec!["shim".to_owned()]),
        };
        let mut command = tokio::process::Command::new(&program);
        command.arg0("ff").args(arguments).arg("--dir").arg(dir).envs(secrets.for_shim());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // A folder that stays, whatever happens to the agent's own.
        command.current_dir("/").kill_on_drop(false);
        let mut child = command.spawn().map_err(|e| {
            io::Error::new(e.kind(), format!("cannot start the shim {}: {e}", program.display()))
        })?;
        let wake = self.state_dir.join("wake");
        tokio::spawn(async move {
            // As long as we are its parent we reap it; its end is news.
            let _ = child.wait().await;
            files::ring(&wake);
        });
        Ok(())
    }

    pub(crate) fn start(&mut self, order: &wire::StartRank) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        let Some(rank) = self.map.get(&key) else {
            tracing::warn!(rank = %key, "cannot start the rank: it is not on this node");
            return;
        };
        let start = Start {
            master_address: order.master_address.clone(),
            master_port: u16::try_from(order.master_port).unwrap_or(0),
            hosts: order.hosts.clone(),
        };
        let path = rank.dir.join("start.json");
        if !path.exists()
            && let Err(e) = state_file::write(&path, &start, 0o600)
        {
            // The scheduler sees that it does not start and ends the attempt in the end.
            tracing::error!(rank = %key, error = %e, "cannot release the rank's start barrier");
        }
        files::ring(&rank.dir.join("ctl"));
    }

    /// Asks a rank to save and exit. The order may come again after an outage: the first one counts.
    /// `Some`: there is nobody to ask.
    pub(crate) fn suspend(&mut self, order: &wire::SuspendRank) -> Option<wire::RankReport> {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        let Some(rank) = self.map.get(&key) else {
            return Some(never_ran(key, format!("the rank is not on n{}", self.node_id.0)));
        };
        let flag = files::of_user(&rank.dir).join("control").join("suspend");
        if rank.is_over() || flag.exists() {
            return rank.report().filter(|_| rank.is_over());
        }
        let grace_ms = u64::from(order.grace_ms);
        let suspend = Suspend {
            reason: order.reason.clone(),
            grace_ms,
            deadline_unix_ms: sys::unix_ms().saturating_add(grace_ms),
        };
        if let Err(e) = state_file::write(&flag, &suspend, 0o644) {
            // The scheduler ends the attempt when the grace is over.
            tracing::error!(rank = %key, error = %e, "cannot send the preemption request to the rank");
        }
        None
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
            Ok(true) => return Some(rank.input_taken()),
            Ok(false) => rank.input_owed = true,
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

    /// The new measurements of what the running ranks use.
    pub(crate) fn used(&mut self) -> Vec<wire::RankReport> {
        let gpus = &self.pulse.gpus;
        let report = |rank: &mut Rank| {
            let (_, shim) = rank.processes()?;
            let used = rank.usage.poll(move |worker| processes::usage(worker, shim))?;
            rank.most_memory_bytes = rank.most_memory_bytes.max(used.memory_bytes);
            let gpu = gpus.used(&rank.gpus);
            let used = wire::Used {
                most_memory_bytes: rank.most_memory_bytes,
                gpu_percent: gpu.map(|(percent, _)| percent),
                gpu_memory_bytes: gpu.map_or(0, |(_, bytes)| bytes),
                ..used
            };
            let Key { job, epoch, rank } = rank.key;
            Some(wire::RankReport { job_id: job, epoch, rank, used: Some(used), ..Default::default() })
        };
        self.map.values_mut().filter_map(report).collect()
    }

    /// Ranks that have room for more input now.
    pub(crate) fn input_room(&mut self) -> Vec<wire::InputTaken> {
        let mut told = Vec::new();
        for rank in self.map.values_mut().filter(|r| r.input_owed) {
            let taken = rank.input_taken();
            if rank.has_room(taken.taken) {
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
        let grace = Duration::from_millis(order.grace_ms.into());
        let deadline = Instant::now() + grace + SHIM_STOP;
        rank.stop_by = Some(rank.stop_by.map_or(deadline, |earlier| earlier.min(deadline)));
        let stop = Stop { grace_ms: order.grace_ms.into(), cause: order.cause.clone() };
        if let Err(e) = state_file::write(&rank.dir.join("stop.json"), &stop, 0o600) {
            tracing::error!(
                rank = %key,
                error = %e,
                "cannot send the stop request to the shim; it will be killed"
            );
        }
        files::ring(&rank.dir.join("ctl"));
        rank.report().filter(|_| rank.is_over())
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
        for key in &gone {
            let ended = self.ended.entry(key.job).or_default();
            *ended = (*ended).max(key.epoch);
        }
        while self.ended.len() > ENDED_KEPT {
            self.ended.pop_first();
        }
        // First the memory that it is over, then its files. On a full disk they go anyway, which frees space.
        if let Err(e) = state_file::write(&self.state_dir.join("ended.json"), &self.ended, 0o600) {
            tracing::warn!(error = %e, "cannot save the list of ended attempts to ended.json");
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
            if let Some(rank) = self.map.remove(&key) {
                files::remove_rank(&rank.dir);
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

/// Why a rank could not be created.
struct CreateError {
    cause: io::Error,
    /// The job has caused it, so the node must not be cordoned.
    is_of_job: bool,
}

impl From<io::Error> for CreateError {
    fn from(cause: io::Error) -> Self {
        Self { cause, is_of_job: false }
    }
}

impl CreateError {
    fn of_job_if(kinds: &[io::ErrorKind]) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self { is_of_job: kinds.contains(&cause.kind()), cause }
    }

    /// The scheduler charges an exit code to the job, and an end without one to the node.
    fn report(&self, key: Key, node: NodeId, state_dir: &Path) -> wire::RankReport {
        let detail = format!("{node} cannot prepare the rank in {}: {}", state_dir.display(), self.cause);
        wire::RankReport {
            node_failed: !self.is_of_job,
            exit_code: self.is_of_job.then_some(126),
            ..never_ran(key, detail)
        }
    }
}

/// A rank that has never been here.
fn never_ran(key: Key, detail: String) -> wire::RankReport {
    wire::RankReport {
        job_id: key.job,
        epoch: key.epoch,
        rank: key.rank,
        state: "exited".into(),
        detail,
        ..wire::RankReport::default()
    }
}
