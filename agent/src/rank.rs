//! The ranks of this node, as the agent sees them: folders, shims and what was said about them.

use crate::cgroup::{self, JobCgroups, RankCgroup};
use crate::check_result::CheckResult;
use crate::checks::HealthReporter;
use crate::config::AgentConfig;
use crate::error::AgentError;
use crate::files::{self, Imports, Phase, Prepare, Said, Start, State, Status, Stop, Suspend};
use crate::gpu::{EXPECTED_VARIABLE, GpuTracker, of_rank, positions};
use crate::key::Key;
use crate::memory_checkpoints::MemoryCheckpoints;
use crate::secrets::Secrets;
use crate::shim::{input, io_counters};
use crate::status::AgentStatus;
use crate::tmp::Tmp;
use crate::trace::{self, Clock};
use crate::{cleaner, signals, spool, stall, state_file, sys};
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
            stall: self.stall.clone(),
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

    /// Kills its processes without its shim.
    fn kill(&self) {
        sys::kill_marked(&format!("FIREFLY_STATUS={}", files::of_user(&self.dir).join("status").display()));
        if let Some(cell) = &self.cell {
            cell.kill();
        }
    }

    /// The end of a rank that its shim cannot tell: the shim is gone.
    fn bury(&mut self, detail: &str) -> io::Result<()> {
        self.kill();
        self.cell.iter().for_each(RankCgroup::remove);
        let mut status = self.status.clone().unwrap_or_default();
        status.state = State::Exited;
        (status.exit_code, status.signal) = (None, None);
        status.detail = detail.into();
        status.log_end = spool::end(&self.dir).unwrap_or(0);
        state_file::write(&self.dir.join("status.json"), &status, 0o600)?;
        self.status = Some(status);
        Ok(())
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
    /// When the status pages were last looked at.
    pages: Option<Instant>,
    /// When it was last looked what the ranks use.
    used_at: Option<Instant>,
    pub(crate) pulse: Arc<AgentStatus>,
    /// `None`: jobs are not held to their part of the node.
    groups: Option<JobCgroups>,
    pub(crate) checks: HealthReporter,
    pub(crate) tmp: Tmp,
    gpus: GpuTracker,
    numa_binding: bool,
    mount_source: String,
    imports: Imports,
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
        let (tmp, missing) = Tmp::open(state_dir, &config.limits);
        if let Some(reason) = missing {
            pulse.checks.set("tmp", CheckResult::warning(reason), sys::unix_ms());
        }
        let groups = config.limits.cgroups.then(|| JobCgroups::open(state_dir, &config.limits)).transpose();
        let groups = groups.unwrap_or_else(|reason| {
            let told = format!("job resource limits are not enforced: {reason}");
            tracing::warn!("{told}");
            pulse.checks.set("cgroups", CheckResult::warning(told), sys::unix_ms());
            None
        });
        let mut ranks = Self {
            state_dir: state_dir.to_owned(),
            node_id: config.node_id,
            shim_command: config.shim_command.clone(),
            map: BTreeMap::new(),
            ended,
            shadows: MemoryCheckpoints::open(state_dir),
            clock: Clock::default(),
            pages: None,
            used_at: None,
            pulse,
            groups,
            checks: HealthReporter::new(config.checks.clone()),
            tmp,
            gpus: GpuTracker::open(state_dir, config),
            numa_binding: config.limits.numa_binding,
            mount_source: config.mount_source.clone(),
            imports: Imports::of(config),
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
        trace::sweep(state_dir, |key| ranks.map.contains_key(&key));
        ranks.sweep_tmp();
        if let Some(groups) = &ranks.groups {
            let key = |job: &str, rank: &str| Key::parse(&format!("{job}.{rank}"));
            groups.sweep(|job, rank| key(job, rank).is_some_and(|key| ranks.map.contains_key(&key)));
        }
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
        let pages = self.pages.is_none_or(|at| at.elapsed() >= PAGES);
        for rank in self.map.values_mut() {
            if let Err(e) = refresh(rank) {
                tracing::warn!(rank = %rank.key, error = %e, "cannot refresh the rank's status");
            }
            let running = rank.status.as_ref().filter(|s| s.state == State::Running);
            match running.and_then(|s| Some((s.process?, s.shim))) {
                Some((process, shim)) if pages => rank.stall = stall::look(process, shim, rank.stall.take()),
                Some(_) => {}
                None => rank.stall = None,
            }
        }
        if pages {
            self.pages = Some(Instant::now());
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
            Err(e) => {
                let report = never_ran(
                    key,
                    format!(
                        "n{} cannot prepare the rank in {}: {e}",
                        self.node_id.0,
                        self.state_dir.display()
                    ),
                );
                Some(wire::RankReport { node_failed: true, ..report })
            }
        }
    }

    fn create(&self, key: Key, order: wire::PrepareRank, schedulers: &[String]) -> io::Result<Rank> {
        let gpus = self.gpus.assign(order.gpus, order.part.is_some()).map_err(io::Error::other)?;
        let held = self.groups.as_ref().map(|groups| groups.create_for_rank(key, &order)).transpose();
        let mut cell = held.unwrap_or_else(|e| {
            tracing::warn!(
                rank = %key,
                error = %e,
                "cannot create the rank's cgroups; its resource limits are not enforced"
            );
            None
        });
        if let (Some(groups), Some(cell), false) = (&self.groups, &mut cell, gpus.denied_minors.is_empty()) {
            let result = match groups.deny_gpus(cell, key, &gpus.denied_minors) {
                Ok(()) => CheckResult::ok(),
                Err(e) => CheckResult::warning(format!(
                    "jobs can open other jobs' GPUs: cannot set device rules: {e}"
                )),
            };
            self.pulse.checks.set("gpu-isolation", result, sys::unix_ms());
        }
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
        let tmp = self.tmp.make(&key.attempt(), ByteSize(spec.tmp_per_node_bytes))?;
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
            cell,
            tmp,
            tasks: spec.tasks,
            exclusive_cores: if spec.exclusive { self.cores } else { 0 },
            secret_names: spec.secret_env,
            container: spec.container,
            mount_source: self.mount_source.clone(),
            imports: self.imports.clone(),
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
        if let Err(e) =
            files::let_in(&making, &dir, prepare.uid, prepare.tmp.is_some() && dir.starts_with("/tmp"))
        {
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
        fs::rename(&making, &dir)?;
        fs::File::open(&root)?.sync_all()?;
        self.spawn(&dir, &secrets)?;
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

    pub(crate) fn signal(&mut self, order: &wire::SignalRank) {
        let key = Key { job: order.job_id, epoch: order.epoch, rank: order.rank };
        if let Some(rank) = self.map.get_mut(&key).filter(|rank| !rank.is_over())
            && let Some(first) = rank.status.as_ref().and_then(|status| status.process)
            && (order.key == 0 || order.key != rank.signal_key)
        {
            rank.signal_key = order.key;
            signals::send(first, rank.batch, order.signal, order.receivers());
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

    /// What a rank did.
    pub(crate) fn trace(&self, order: &wire::TraceRank) -> wire::RankTrace {
        trace::report(&self.state_dir, order, &self.clock)
    }

    /// What the ranks that run use, if that is due.
    pub(crate) fn used(&mut self) -> Vec<wire::RankReport> {
        if self.used_at.is_some_and(|at| at.elapsed() < USED) {
            return Vec::new();
        }
        self.used_at = Some(Instant::now());
        let running =
            self.map.values_mut().filter(|r| r.status.as_ref().is_some_and(|s| s.state == State::Running));
        let gpus = &self.pulse.gpus;
        let report = |rank: &mut Rank| {
            let shim = u32::try_from(rank.status.as_ref()?.shim.pid).ok()?;
            let processes = sys::descendants(shim);
            let (cpu_ms, memory_bytes) = sys::used_below(shim, &processes);
            rank.most_memory_bytes = rank.most_memory_bytes.max(memory_bytes);
            let [read_bytes, written_bytes] =
                io_counters(processes).fold([0, 0], |[read, written], (_, [r, w])| [read + r, written + w]);
            let gpu = gpus.used(&rank.gpus);
            let used = wire::Used {
                cpu_ms,
                memory_bytes,
                most_memory_bytes: rank.most_memory_bytes,
                gpu_percent: gpu.map(|(percent, _)| percent),
                gpu_memory_bytes: gpu.map_or(0, |(_, bytes)| bytes),
                seen_unix_ms: sys::unix_ms(),
                read_bytes,
                written_bytes,
            };
            let Key { job, epoch, rank } = rank.key;
            Some(wire::RankReport { job_id: job, epoch, rank, used: Some(used), ..Default::default() })
        };
        running.filter_map(report).collect()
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
        rank.stop_by = Some(Instant::now() + grace + SHIM_STOP);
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
        self.shadows.sweep();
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
        // First the memory that it is over, then its files.
        if let Err(e) = state_file::write(&self.state_dir.join("ended.json"), &self.ended, 0o600) {
            tracing::warn!(error = %e, "cannot save the list of ended attempts to ended.json");
            return;
        }
        for key in gone {
            if let Err(e) = trace::save(&self.state_dir, key, &self.clock) {
                tracing::warn!(rank = %key, error = %e, "cannot save the rank's trace");
            }
            if let Some(rank) = self.map.remove(&key) {
                files::remove_rank(&rank.dir);
            }
        }
        self.sweep_tmp();
    }

    fn sweep_tmp(&self) {
        let is_known = |attempt: &str| self.map.keys().any(|key| key.attempt() == attempt);
        self.tmp.sweep(is_known);
        crate::container::sweep(&self.state_dir, is_known);
    }
}

fn refresh(rank: &mut Rank) -> io::Result<()> {
    if rank.is_over() {
        return Ok(());
    }
    let path = rank.dir.join("status.json");
    if let Some(status) = state_file::read::<Status>(&path)? {
        rank.status = Some(status);
    }
    // After the status: what is said last is written before the end.
    if let Some(said) = state_file::read::<Said>(&rank.dir.join("said.json"))? {
        rank.said = said;
    }
    if rank.is_over() {
        return Ok(());
    }
    if rank.stop_by.is_some_and(|by| Instant::now() > by) {
        // The shim does not do its work: it was stopped, or the rank cannot die.
        if let Some(status) = &rank.status {
            rank.kill();
            sys::signal(status.shim, Signal::KILL);
        }
    }
    // A shim takes its lock before its first word: before that, looking at the lock could take it
    // away from it.
    if (rank.status.is_some() || rank.born.elapsed() > SHIM_START)
        && let Some(_lock) = sys::lock(&rank.dir.join("lock"))?
    {
        // It may have ended properly just now.
        if let Some(status) = state_file::read::<Status>(&path)?.filter(|s| s.state == State::Exited) {
            rank.status = Some(status);
            return Ok(());
        }
        let detail = match rank.status {
            Some(_) => "its shim was killed",
            None => "its shim did not start (see shim.log in the rank's directory on the node)",
        };
        rank.bury(detail)?;
    }
    Ok(())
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

/// Makes a fifo, unless it exists.
pub(crate) fn mkfifo(path: &Path) -> io::Result<()> {
    let mode = rustix::fs::Mode::from_raw_mode(0o600);
    match rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, mode, 0) {
        Err(e) if e != rustix::io::Errno::EXIST => Err(e.into()),
        _ => Ok(()),
    }
}
