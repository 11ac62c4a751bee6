//! The shim: one small process per rank, in a session of its own. It holds the rank at the
//! barrier, runs it, keeps its output and records its end. One poll loop, which never waits for a path of the
//! job: see `job_paths`, `spawn` and `output_file`.

mod attachment;
mod callers;
mod children;
mod code;
mod control_link;
mod ear;
mod ending;
mod evidence;
mod exit_hold;
mod gpus;
mod idle;
mod inherited;
pub(crate) mod input;
mod job_paths;
mod launch;
mod memory_watch;
mod meter;
mod network;
mod obstacle;
mod output;
mod output_file;
mod path_helper;
mod pins;
pub(crate) mod port;
mod preemption;
mod reader;
mod sessions;
mod slurm;
mod spawn;
mod status_dir;
mod streams;
mod suspension;
mod termination;
mod time_warning;
mod traps;
mod unsent;

use crate::cgroup::RankCgroup;
use crate::container::{self, Namespace, Pending, PendingPins, PinNamespace};
use crate::files::{self, Prepare, Start, State, Status, Stop};
use crate::observe::{delivery, stacks};
use crate::secrets::Secrets;
use crate::{lease, signals, state_file, sys, user};
use callers::Callers;
use children::Exit;
use control_link::ControlLink;
use ear::Ear;
use evidence::Evidence;
use idle::IdleWatch;
use job_paths::{JobPaths, Progress};
pub(crate) use launch::error_in;
use meter::IoMeter;
use preemption::Preemption;
use rustix::event::{PollFd, PollFlags, poll};
use scheduler_job::variables::PORT_PREFIX;
use sessions::Sessions;
use spawn::Spawned;
use status_dir::StatusDir;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use streams::Streams;
use termination::Termination;
use time_warning::TimeWarning;

/// How often leases and deadlines are looked at.
const TICK: Duration = Duration::from_millis(250);
/// The wait for a slow output file after the rank's end. After a stop it is shorter than the agent's wait for the shim.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(40);
const FLUSH_TIMEOUT_AFTER_STOP: Duration = Duration::from_secs(8);
/// The scheduler keeps no more, and the status must fit in its reserved disk space.
const MAX_DETAIL_BYTES: usize = 300;
/// Exit codes of the shim itself, for its log.
const EXIT_USAGE: i32 = 2;
const EXIT_TAKEN: i32 = 3;

/// Runs a shim until its rank is over. `arguments`: `--dir DIR`, the rank's folder.
/// `--stop-all` stops the machine's shims instead, for `firefly-jobs.service`.
pub fn shim_main(arguments: impl IntoIterator<Item = OsString>) -> ! {
    let mut arguments = arguments.into_iter().peekable();
    if arguments.next_if(|flag| flag == "--fence").is_some() {
        crate::fencing::helper_main(arguments);
    }
    let dir = match (arguments.next(), arguments.next(), arguments.next()) {
        (Some(flag), Some(dir), None) if flag == "--dir" => PathBuf::from(dir),
        (Some(flag), None, None) if flag == "--container" => container::helper_main(),
        (Some(flag), None, None) if flag == "--paths" => path_helper::helper_main(),
        (Some(flag), None, None) if flag == "--pins" => container::pin_helper_main(),
        (Some(flag), None, None) if flag == "--stacks" => stacks::helper_main(),
        (Some(flag), None, None) if flag == "--stop-all" => {
            crate::shutdown::stop_ranks();
            std::process::exit(0);
        }
        _ => {
            firefly_types::eprintln!("the shim is an internal command: the agent starts it with --dir DIR");
            std::process::exit(EXIT_USAGE);
        }
    };
    let code = match Shim::open(&dir) {
        Ok(Some(mut shim)) => match shim.run() {
            Ok(()) => 0,
            Err(e) => {
                firefly_types::eprintln!("{e}");
                shim.kill_all();
                shim.finish(None, format!("its shim failed: {e}"));
                1
            }
        },
        Ok(None) => {
            firefly_types::eprintln!("another shim is using {}", dir.display());
            EXIT_TAKEN
        }
        Err(e) => {
            firefly_types::eprintln!("{}: {e}", dir.display());
            1
        }
    };
    std::process::exit(code)
}

/// Waits until a descriptor is ready. The timeout must be less than a second.
fn poll_for(mut fds: Vec<PollFd<'_>>, timeout: Duration) -> io::Result<()> {
    let timeout = rustix::event::Timespec { tv_sec: 0, tv_nsec: timeout.subsec_nanos().into() };
    match poll(&mut fds, Some(&timeout)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

fn no_container(cause: String) -> String {
    format!("cannot start the container: {cause}")
}

struct Shim {
    dir: PathBuf,
    state_dir: PathBuf,
    prepare: Prepare,
    status: Status,
    /// The status as the agent can read it.
    published: Option<Status>,
    streams: Streams,
    status_dir: StatusDir,
    /// The directory of the probe, if the rank is to have one.
    probe: Option<std::io::Result<String>>,
    signals: OwnedFd,
    control: File,
    /// `None` once they are open.
    paths: Option<JobPaths>,
    /// The rank's first process.
    command: Option<Spawned>,
    /// The rendezvous port of rank 0, and the job's named ports.
    claims: Vec<port::Claim>,
    /// The helper that mounts the rank's pinned snapshots.
    pinning: Option<PendingPins>,
    /// When their mounts were last checked.
    pins_checked: Instant,
    code_checked: Instant,
    /// The size of the file of the code's checksums when it was last read.
    code_digest_bytes: u64,
    /// The rank's container, while it is being built and afterwards.
    building: Option<Pending>,
    namespace: Option<Namespace>,
    sessions: Sessions,
    /// The environment with which the command was started.
    env: BTreeMap<String, String>,
    idle: Option<IdleWatch>,
    ear: Option<Ear>,
    control_link: Option<ControlLink>,
    preemption: Preemption,
    callers: Callers,
    meter: Option<IoMeter>,
    feed: Option<input::InputForwarder>,
    /// The inode of the command's standard input, if that is a pipe.
    input_pipe: Option<u64>,
    /// When the rank must be gone.
    deadline: Option<Instant>,
    flush_deadline: Option<Instant>,
    warning: Option<TimeWarning>,
    stop_detail: Option<String>,
    /// The scheduler has ordered the stop, so the exit code no longer decides the job's result.
    has_stop_order: bool,
    has_command_exited: bool,
    /// When the shim last searched for what keeps its killed processes from exiting.
    obstacle_checked: Option<Instant>,
    /// Why a successful command's output is incomplete, and whether that is the cluster's fault.
    output_loss: Option<(String, bool)>,
    termination: Termination,
    evidence: Evidence,
    secrets: Secrets,
    /// This node's name in Slurm's messages.
    host: String,
    /// The latest sign of life of the scheduler, since boot.
    heard: Duration,
    /// Held for life: who holds it is alive.
    _lock: File,
}

impl Shim {
    /// `None`: another shim has the rank.
    fn open(dir: &Path) -> io::Result<Option<Self>> {
        let Some(lock) = sys::lock(&dir.join("lock"))? else { return Ok(None) };
        // Fails only if we lead a group already; the agent starts us so that we do not.
        let _ = rustix::process::setsid();
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let signals = sys::signal_fd(&[libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP])?;
        let prepare: Prepare = state_file::read(&dir.join("prepare.json"))?
            .ok_or_else(|| io::Error::other("prepare.json is missing"))?;
        if let Some(old) = state_file::read::<Status>(&dir.join("status.json"))? {
            // The rank has had a shim before: it is over, whatever it says.
            return Err(io::Error::other(format!(
                "cannot run the rank again: a previous shim left it in state {:?}",
                old.state
            )));
        }
        if let Some(umask) = prepare.umask {
            // For what the rank inherits and for its output files; our own say their modes themselves.
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(umask & 0o777));
        }
        let control =
            OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(dir.join("ctl"))?;
        let state_dir = dir
            .parent()
            .and_then(Path::parent)
            .ok_or_else(|| io::Error::other("--dir is not a rank's directory"))?;
        let pid = i32::try_from(std::process::id()).unwrap_or(0);
        Ok(Some(Self {
            dir: dir.to_owned(),
            state_dir: state_dir.to_owned(),
            streams: Streams::new(dir, &prepare),
            status_dir: StatusDir::of(dir),
            probe: None,
            preemption: Preemption::new(&prepare),
            callers: Callers::default(),
            evidence: Evidence::new(&prepare),
            prepare,
            status: Status { shim: sys::identify(pid), ..Status::default() },
            published: None,
            signals,
            control,
            paths: None,
            command: None,
            claims: Vec::new(),
            pinning: None,
            pins_checked: Instant::now(),
            code_checked: Instant::now(),
            code_digest_bytes: 0,
            building: None,
            namespace: None,
            sessions: Sessions::open(dir),
            env: BTreeMap::new(),
            idle: None,
            ear: None,
            control_link: None,
            meter: None,
            feed: None,
            input_pipe: None,
            deadline: None,
            flush_deadline: None,
            warning: None,
            stop_detail: None,
            has_stop_order: false,
            has_command_exited: false,
            obstacle_checked: None,
            output_loss: None,
            termination: Termination::default(),
            secrets: Secrets::of_shim(),
            host: String::new(),
            heard: sys::boottime(),
            _lock: lock,
        }))
    }

    fn run(&mut self) -> io::Result<()> {
        let mut ports = port::Ports::new(&self.prepare);
        if self.prepare.rank == 0 {
            self.status.master_port = ports.reserve(self.prepare.batch)?;
        }
        for name in &self.prepare.ports {
            let port = ports.reserve(false)?;
            self.prepare.env.insert(format!("{PORT_PREFIX}{}", name.to_uppercase()), port.to_string());
            self.status.ports.push(port);
        }
        self.claims = ports.claims;
        if let Some((mount_point, image)) = self.prepare.tmp.as_ref().zip(self.prepare.tmp_image.as_ref()) {
            crate::tmp::mount_image(image, mount_point)?;
        }
        if let Err(message) = self.begin_preparation() {
            self.fail(126, message);
            return Ok(());
        }
        let (mut exit, mut log_end) = (None, 0);
        loop {
            let mut buffer = [0; 64];
            while self.control.read(&mut buffer).is_ok_and(|n| n > 0) {}
            self.check_stop();
            self.warn();
            self.termination.poll();
            self.streams.pump();
            self.check_layers(false);
            self.pass_input_on();
            self.listen(false);
            self.meter.iter_mut().for_each(IoMeter::sample);
            if self.status.state == State::Prepared {
                if let Some(detail) = self.stop_detail.take() {
                    let detail = if detail.is_empty() { "stopped before it started".into() } else { detail };
                    self.kill_all();
                    self.finish(None, detail);
                    return Ok(());
                }
                match self.prepare_further() {
                    Ok(Progress::Waiting) => {}
                    Ok(Progress::Delayed | Progress::Done) => self.publish()?,
                    Err(message) => {
                        if self.paths.as_ref().is_some_and(|paths| paths.has_timed_out) {
                            self.status.storage_fault = "a file system of the job does not respond".into();
                        }
                        self.fail(126, message);
                        return Ok(());
                    }
                }
                if self.paths.is_none()
                    && self.pinning.is_none()
                    && self.building.is_none()
                    && let Some(start) = state_file::read::<Start>(&self.dir.join("start.json"))?
                    && !self.launch(&start)?
                {
                    return Ok(());
                }
            }
            if self.status.state == State::Running {
                self.check_preemption();
                // A failure must not end a running rank, and the next turn tries again.
                let _ = self.publish();
            }
            self.serve_sessions();
            self.check_idle();
            let reaped = children::reap(self.status.process, |pid, exit| self.callers.note_exit(pid, exit))?;
            exit = reaped.map(|exit| self.callers.reported_exit(exit)).or(exit);
            self.terminate_callers();
            let violation = self.check_pins(exit.is_some()).or_else(|| self.check_code());
            if let Some(message) = violation.or_else(|| self.check_gpu_share()) {
                self.kill_all();
                let deadline = self.flush_deadline();
                self.streams.drain(deadline);
                self.fail(126, message);
                return Ok(());
            }
            if let Some(exit) = exit.filter(|_| !self.waits_for_descendants()) {
                self.status.exit_boot_ns = u64::try_from(sys::boottime().as_nanos()).unwrap_or(0);
                if exit == (Some(0), None) {
                    self.await_filters();
                }
                self.end_descendants();
                self.check_layers(true);
                let exit = self.complete_output(exit);
                let failure =
                    self.command.as_mut().and_then(Spawned::take_failure).map(|failure| failure.message);
                failure.iter().for_each(|message| self.streams.announce(message));
                let detail = self.stop_detail.take().or(failure).unwrap_or_default();
                self.finish(Some(exit), detail);
                return Ok(());
            }
            if self.deadline.is_some_and(|d| Instant::now() >= d) {
                self.kill();
                self.watch_killed();
            }
            if std::mem::replace(&mut log_end, self.streams.log_end()) != log_end {
                files::ring(&self.state_dir.join("wake"));
            }
            self.wait()?;
        }
    }

    /// Acts on signals, a stop order and the end of the lease.
    fn check_stop(&mut self) {
        while let Some(signal) = sys::next_signal(&self.signals) {
            // The machine goes down, or somebody means us: the rank gets its grace.
            if signal != libc::SIGCHLD {
                self.interrupt(self.prepare.grace_ms, format!("its shim received {}", name(signal)));
            }
        }
        if let Ok(Some(stop)) = state_file::read::<Stop>(&self.dir.join("stop.json")) {
            if self.stop_detail.is_none() && self.prepare.rank == 0 {
                self.write_notice(slurm::stop_notice(&self.prepare, &self.host, &stop.cause));
                self.explain_missing_signal(&stop.cause);
            }
            self.has_stop_order = true;
            self.stop(stop.grace_ms, String::new());
        }
        self.check_lease();
    }

    fn begin_preparation(&mut self) -> Result<(), String> {
        let user = user::credentials(&self.prepare)?;
        // The directory of the submitting job's probe must not hide an image's LD_PRELOAD.
        // The environment may have the probe of the submitting job.
        delivery::set_path(&mut self.prepare.env, None);
        // Before the container is built, which copies these mounts.
        code::forget_foreign_snapshot(&mut self.prepare);
        let needs_probe = self.prepare.probe || code::needs_guards(&self.prepare);
        self.probe = needs_probe.then(|| delivery::install(&files::of_user(&self.dir)));
        let created = self.status_dir.create(user.as_ref());
        created.map_err(|cause| format!("cannot create the rank's status directory: {cause}"))?;
        self.streams.set_default_file(&self.prepare, user.clone());
        self.paths = Some(JobPaths::request(&self.prepare, user)?);
        Ok(())
    }

    /// Takes the job's paths as they are opened, and then has its pins mounted and its container built. Returns the state of the paths.
    fn prepare_further(&mut self) -> Result<Progress, String> {
        if let Some(paths) = &mut self.paths {
            let progress = paths.poll(&mut self.prepare, &mut self.streams)?;
            if progress != Progress::Done {
                return Ok(progress);
            }
            self.paths = None;
            match self.prepare.pins.is_empty() {
                true => self.start_container()?,
                false => self.pinning = Some(PendingPins::start(&self.prepare)?),
            }
        }
        if let Some((locations, pinned)) = self.pinning.as_mut().and_then(PendingPins::poll).transpose()? {
            let lines = pins::apply(&mut self.prepare, &locations, pinned.is_some())?;
            if pinned.is_none() {
                self.prepare.warnings.extend(lines);
            } else if self.prepare.rank == 0 {
                lines.iter().for_each(|line| self.streams.log(line));
            }
            (self.pinning, self.sessions.pinned) = (None, pinned);
            self.start_container()?;
        }
        self.poll_container().map_err(no_container)?;
        Ok(Progress::Done)
    }

    fn start_container(&mut self) -> Result<(), String> {
        let Prepare { container: Some(container), working_directory, env, .. } = &self.prepare else {
            return Ok(());
        };
        let started =
            Pending::start(&self.dir, Some(container), working_directory, env, self.sessions.pinned.as_ref());
        self.building = Some(started.map_err(no_container)?);
        Ok(())
    }

    /// The reason for ending the rank, if a pinned path may lead to live data. `is_last`: its command has exited.
    fn check_pins(&mut self, is_last: bool) -> Option<String> {
        if !is_last && self.pins_checked.elapsed() < TICK {
            return None;
        }
        self.pins_checked = Instant::now();
        self.sessions.pinned.as_ref().and_then(PinNamespace::lost_path).map(pins::lost_message)
    }

    fn poll_container(&mut self) -> Result<(), String> {
        let built = self.building.as_mut().and_then(|helper| helper.poll(&mut self.sessions.bases));
        if let Some((namespace, container)) = built.transpose()?.zip(self.prepare.container.as_ref()) {
            namespace.add_variables(&mut self.prepare.env, container, self.prepare.slurm);
            (self.building, self.namespace) = (None, Some(namespace));
        }
        Ok(())
    }

    /// Keeps the containers' writable layers within the node's disk, and reports their warnings.
    fn check_layers(&mut self, is_last: bool) {
        self.sessions.bases.check(is_last).iter().for_each(|warning| self.streams.announce(warning));
    }

    /// The reason for ending the rank, if one of its processes has met edited code.
    fn check_code(&mut self) -> Option<String> {
        if self.status.state != State::Running || self.code_checked.elapsed() < TICK {
            return None;
        }
        self.code_checked = Instant::now();
        self.collect_code_digests();
        let path = launch::read_status_file(&self.dir, code::EDITED_FILE)?;
        Some(code::change_message(&self.prepare, &self.env, path.split_once('\0')?.0))
    }

    /// Takes the checksums of the code that rank 0 has used, if there are new ones.
    fn collect_code_digests(&mut self) {
        if self.prepare.rank == 0
            && let Some(bytes) = self.status_dir.size_of(code::DIGESTS_FILE)
            && std::mem::replace(&mut self.code_digest_bytes, bytes) != bytes
            && let Some(text) = launch::read_status_file(&self.dir, code::DIGESTS_FILE)
        {
            self.status.code_digests = code::merge_digests(&self.prepare, &text);
        }
    }

    /// The reason for ending the rank, if the agent has found its job above its share of a GPU.
    fn check_gpu_share(&self) -> Option<String> {
        let is_watched = self.prepare.gpu_share_bytes > 0;
        is_watched.then(|| state_file::read(&self.dir.join(files::VIOLATION)).ok()?)?
    }

    fn check_idle(&mut self) {
        let Some(idle) = self.idle.as_mut().filter(|idle| idle.is_due(Instant::now())) else { return };
        let shim = std::process::id();
        let (cpu_ms, _) = sys::used_below(shim, &sys::descendants(shim));
        if idle.has_expired(Instant::now(), self.sessions.was_used(), self.streams.log_end(), cpu_ms) {
            self.idle = None;
            let seconds = Duration::from_millis(self.prepare.idle_timeout_ms).as_secs_f64();
            let detail = format!("it was ended after {seconds} s without activity (--idle-timeout)");
            self.streams.log(&detail);
            self.stop(self.prepare.grace_ms, detail);
        }
    }

    /// Ends a rank whose command cannot be started.
    fn fail(&mut self, code: u8, message: String) {
        self.kill_all();
        self.streams.announce(&message);
        self.status.exit_code = Some(code.into());
        self.finish(None, message);
    }

    /// Whether processes that outlive the command still have part of the grace period. A shell dies of SIGTERM at once,
    /// while the program behind it saves a checkpoint.
    fn waits_for_descendants(&mut self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() < deadline) && self.termination.reach_orphans()
    }

    /// Adds a message of Slurm's to the job's error file, where its users and their tools look for it.
    fn write_notice(&mut self, notice: Option<String>) {
        // Earlier output comes first.
        self.streams.pump();
        notice
            .iter()
            .filter(|_| self.command.is_some())
            .for_each(|notice| self.streams.write_to_error_file(notice));
    }

    fn wait(&self) -> io::Result<()> {
        let mut fds =
            vec![PollFd::new(&self.signals, PollFlags::IN), PollFd::new(&self.control, PollFlags::IN)];
        fds.extend(self.streams.descriptors());
        let paths = self.paths.as_ref().and_then(JobPaths::socket);
        fds.extend(paths.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)));
        fds.extend(self.ear.iter().map(|ear| PollFd::new(ear.file(), PollFlags::IN)));
        fds.extend(self.building.iter().map(|helper| PollFd::new(&helper.output, PollFlags::IN)));
        fds.extend(self.pinning.iter().map(|helper| PollFd::new(&helper.output, PollFlags::IN)));
        if self.status.state == State::Running || self.streams.attachment.is_some() {
            fds.extend(self.sessions.descriptors().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        }
        let feed = self.feed.as_ref().and_then(input::InputForwarder::blocked);
        fds.extend(feed.map(|program| PollFd::new(program, PollFlags::OUT)));
        poll_for(fds, TICK)
    }

    /// Opens the barrier. False if the command could not be run.
    fn launch(&mut self, start: &Start) -> io::Result<bool> {
        // From here on the port is the rank's; the claim on its number stays.
        self.claims.iter_mut().for_each(port::Claim::release_socket);
        if self.prepare.layout().task_of(self.prepare.rank).is_none() {
            self.finish(Some((Some(0), None)), String::new());
            return Ok(false);
        }
        self.host = start.hosts.get(self.prepare.node_rank as usize).cloned().unwrap_or_default();
        self.sessions.admit(&self.prepare);
        code::start_guards(&mut self.prepare);
        if self.prepare.local_rank == 0 {
            self.prepare.warnings.iter().for_each(|warning| self.streams.announce(warning));
        }
        self.deliver_probe();
        if let Err(message) = scheduler_job::nccl::preload(&mut self.prepare.env) {
            self.fail(126, message);
            return Ok(false);
        }
        memory_watch::start(&self.prepare, &self.dir);
        let (namespace, pinned) = (self.namespace.as_ref(), self.sessions.pinned.as_ref());
        match launch::spawn(&self.prepare, &self.secrets, start, &self.dir, namespace, pinned) {
            Ok(child) => {
                self.env = child.env;
                code::exempt_sessions(&mut self.env);
                self.idle =
                    IdleWatch::new(Duration::from_millis(self.prepare.idle_timeout_ms), Instant::now());
                self.status.state = State::Running;
                self.status.process = Some(sys::identify(child.process.pid));
                self.command = Some(child.process);
                self.warning = self.prepare.warning.map(TimeWarning::start);
                (self.ear, self.meter) = (Some(child.ear), child.meter);
                self.control_link = child.control_link;
                self.streams.connect(child.output, &self.prepare, &self.env)?;
                let terminal = self.prepare.terminal.is_some();
                self.input_pipe =
                    child.input.as_ref().and_then(|fd| rustix::fs::fstat(fd).ok()).map(|pipe| pipe.st_ino);
                self.feed =
                    child.input.map(|fd| input::InputForwarder::new(&self.dir, fd, terminal)).transpose()?;
                Ok(true)
            }
            Err(failure) => {
                self.fail(failure.code, failure.message);
                Ok(false)
            }
        }
    }

    fn deliver_probe(&mut self) {
        match &self.probe {
            Some(Ok(dir)) => delivery::set_path(&mut self.prepare.env, Some(dir)),
            Some(Err(error)) => self
                .streams
                .log(&format!("ff: warning: cannot install the probe: {error}; the rank runs without it")),
            None => {}
        }
    }

    /// Begins to end the rank; a shorter grace than before counts.
    fn stop(&mut self, grace_ms: u64, detail: String) {
        let deadline = Instant::now() + Duration::from_millis(grace_ms);
        if self.stop_detail.is_none() {
            self.stop_detail = Some(detail);
            match self.status.process {
                // Its process ID may be in use again.
                _ if self.has_command_exited => {}
                Some(process) if grace_ms > 0 => {
                    let scripts = self.watch_wrappers();
                    self.termination.begin(process.pid, self.trace_dir(), scripts);
                }
                _ => self.kill(),
            }
            self.deadline = Some(deadline);
        } else if self.deadline.is_none_or(|d| deadline < d) {
            self.deadline = Some(deadline);
        }
    }

    /// Ends the rank for a reason of the node's. However it exits then, the job has neither failed nor finished.
    fn interrupt(&mut self, grace_ms: u64, detail: String) {
        self.status.interrupted |= self.status.state == State::Running && self.stop_detail.is_none();
        self.stop(grace_ms, detail);
    }

    /// Ends the rank when nobody has heard the scheduler for too long.
    fn check_lease(&mut self) {
        let lease = Duration::from_millis(self.prepare.orphan_lease_ms);
        if lease.is_zero() || self.stop_detail.is_some() {
            return;
        }
        // One failed read must not end the rank.
        self.heard = self.heard.max(lease::last_renewal(&self.state_dir));
        let silence = sys::boottime().saturating_sub(self.heard);
        self.evidence.note_silence(silence);
        if silence > lease {
            let detail =
                format!("no contact with the scheduler for {} s (the orphan lease expired)", lease.as_secs());
            self.interrupt(0, detail);
        }
    }

    fn warn(&mut self) {
        let due = self.warning.as_mut().and_then(|warning| warning.take_due(&self.dir));
        if let (Some((signal, receivers)), Some(first), None) = (due, self.status.process, &self.stop_detail)
        {
            signals::send(first, self.prepare.batch, signal, receivers);
        }
    }

    fn trace_dir(&self) -> Option<PathBuf> {
        self.meter.as_ref().and(self.env.get(firefly_types::trace::DIR_VARIABLE)).map(PathBuf::from)
    }

    /// Hears what user code says of its progress. `all`: nothing will be said later.
    fn listen(&mut self, all: bool) {
        let Some(ear) = &mut self.ear else { return };
        for complaint in ear.listen() {
            self.streams.log(&complaint);
        }
        match ear.forward(all) {
            Ok(true) => files::ring(&self.state_dir.join("wake")),
            Ok(false) => {}
            Err(e) => firefly_types::eprintln!("cannot forward the rank's status reports: {e}"),
        }
    }

    /// Gives the rank what it may read.
    fn pass_input_on(&mut self) {
        match self.feed.as_mut().map(input::InputForwarder::forward) {
            Some(Ok(true)) => files::ring(&self.state_dir.join("wake")),
            Some(Err(e)) => firefly_types::eprintln!("cannot forward the rank's input: {e}"),
            Some(Ok(false)) | None => {}
        }
    }

    fn kill(&self) {
        children::kill(self.status.process, self.prepare.cell.as_ref());
        self.callers.release_exits();
    }

    fn kill_all(&self) {
        self.kill();
        children::kill_all(self.status.process, self.prepare.cell.as_ref());
    }

    /// One deadline covers all waits for the output files after the rank's end.
    fn flush_deadline(&mut self) -> Instant {
        let timeout = if self.deadline.is_some() { FLUSH_TIMEOUT_AFTER_STOP } else { FLUSH_TIMEOUT };
        *self.flush_deadline.get_or_insert_with(|| Instant::now() + timeout)
    }

    /// Writes the status for the agent, if it has changed.
    fn publish(&mut self) -> io::Result<()> {
        if self.published.as_ref() != Some(&self.status) {
            self.status.log_end = self.streams.log_end();
            state_file::write(&self.dir.join("status.json"), &self.status, 0o600)?;
            self.published = Some(self.status.clone());
            files::ring(&self.state_dir.join("wake"));
        }
        Ok(())
    }

    fn finish(&mut self, exit: Option<Exit>, mut detail: String) {
        let was_stopped = self.deadline.is_some();
        if let Some((code, signal)) = exit {
            (self.status.exit_code, self.status.signal) = (code, signal);
        }
        let starved = self.prepare.cell.as_ref().and_then(RankCgroup::out_of_memory);
        if let Some(reason) = &starved {
            // Also where the program has gone on without what the kernel ended.
            self.streams.log(reason);
            self.write_notice(slurm::out_of_memory_notice(&self.prepare, reason));
        }
        let error = launch::error_file(&self.dir);
        self.status.steps = launch::steps(&self.dir, |name| self.streams.mask(name));
        self.collect_code_digests();
        self.probe.iter().flatten().for_each(|dir| delivery::release(dir));
        self.status_dir.release().iter().for_each(|warning| self.streams.announce(warning));
        self.await_reader();
        let deadline = self.flush_deadline();
        self.streams.close_files(deadline);
        // The default file may have taken over from the attached command only now.
        if exit == Some((Some(0), None))
            && let Some(loss) = self.file_loss(deadline)
        {
            self.status.exit_code = self.report_loss(loss).0;
        }
        self.status.out_of_memory = starved.is_some();
        self.prepare.cell.iter().for_each(RankCgroup::remove);
        self.evidence.conclude(&self.prepare, &mut self.status);
        match self.output_loss.take() {
            Some((loss, true)) => {
                (detail, self.status.storage_fault) =
                    ("its command succeeded, but its output is incomplete".into(), loss);
            }
            Some((loss, false)) => detail = loss,
            None => {}
        }
        self.status.state = State::Exited;
        (self.status.cpu_ms, self.status.most_memory_bytes) = sys::used_by_children();
        // Mounts and the network go before the shim gets its SIGTERM, and a rank that needs them fails first.
        let has_failed = exit.is_some_and(|exit| exit != (Some(0), None));
        if has_failed && !was_stopped && sys::is_shutting_down() {
            self.status.interrupted = true;
            detail = "its machine was being shut down".into();
        }
        let starved = starved.filter(|_| exit != Some((Some(0), None)));
        self.status.detail = match starved.or(error) {
            Some(error) if detail.is_empty() => error,
            _ => detail,
        };
        self.status.detail = self.streams.mask(&self.status.detail);
        self.status.detail.truncate(self.status.detail.floor_char_boundary(MAX_DETAIL_BYTES));
        // A full copy-on-write disk refuses even the reserved space, so try for a while. If it stays in vain the
        // agent finds the lock free and says so itself.
        for _ in 0..50 {
            match self.publish() {
                Ok(()) => return self.sync_status(),
                Err(e) => firefly_types::eprintln!("cannot record the rank's exit status: {e}"),
            }
            // These may exceed the reserved disk space.
            (self.status.steps, self.status.code_digests) = Default::default();
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Keeps the exit status for after a power cut, in case that the scheduler cannot be reached now. The agent does
    /// not wait for this, and may already have removed the directory.
    fn sync_status(&self) {
        for name in ["status.json", ".", ".."] {
            let _ = File::open(self.dir.join(name)).and_then(|file| file.sync_all());
        }
    }
}

fn name(signal: i32) -> &'static str {
    signals::name(signal).unwrap_or("a signal")
}
