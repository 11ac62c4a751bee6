//! The shim: one small process per rank, in a session of its own. It holds the rank at the
//! barrier, runs it, keeps its output and records its end. One thread, one poll loop.

mod code;
mod ear;
mod gpus;
mod idle;
pub(crate) mod input;
mod launch;
mod meter;
mod output;
mod output_file;
pub(crate) mod port;
mod sessions;
mod slurm;
mod termination;

use crate::cgroup::RankCgroup;
use crate::container::{self, Namespace, Pending};
use crate::files::{self, Prepare, Start, State, Status, Stop};
use crate::secrets::Secrets;
use crate::spool::{Line, Writer};
use crate::{signals, state_file, sys, user};
use ear::Ear;
use firefly_proto::scheduler::Receivers;
use idle::IdleWatch;
pub(crate) use launch::error_in;
use meter::IoMeter;
pub(crate) use meter::io_counters;
use output::{Pipe, now_lines};
use output_file::OutputFile;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Signal, WaitOptions, wait};
use scheduler_job::variables::PORT_PREFIX;
use sessions::Sessions;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use termination::Termination;

/// How often leases and deadlines are looked at.
const TICK: Duration = Duration::from_millis(250);
/// How long output of descendants is awaited once the rank and they have been killed.
const DRAIN: Duration = Duration::from_millis(500);
/// How long a file of the job's own may take for the last of its output.
const COPY: Duration = Duration::from_secs(10);
/// Exit codes of the shim itself, for its log.
const EXIT_USAGE: i32 = 2;
const EXIT_TAKEN: i32 = 3;

/// Runs a shim until its rank is over. `arguments`: `--dir DIR`, the rank's folder.
/// `--stop-all` stops the machine's shims instead, for `firefly-jobs.service`.
pub fn shim_main(arguments: impl IntoIterator<Item = OsString>) -> ! {
    let mut arguments = arguments.into_iter();
    let dir = match (arguments.next(), arguments.next(), arguments.next()) {
        (Some(flag), Some(dir), None) if flag == "--dir" => PathBuf::from(dir),
        (Some(flag), None, None) if flag == "--container" => container::helper_main(),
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

struct Shim {
    dir: PathBuf,
    state_dir: PathBuf,
    prepare: Prepare,
    status: Status,
    log: Writer,
    signals: OwnedFd,
    control: File,
    stdout: Option<Pipe>,
    stderr: Option<Pipe>,
    /// Files of the job's own for both.
    copies: [Option<OutputFile>; 2],
    /// The rendezvous port of rank 0, and the job's named ports.
    claims: Vec<port::Claim>,
    /// The rank's container, while it is being built and afterwards.
    building: Option<Pending>,
    namespace: Option<Namespace>,
    sessions: Sessions,
    /// The environment with which the command was started.
    env: BTreeMap<String, String>,
    idle: Option<IdleWatch>,
    ear: Option<Ear>,
    meter: Option<IoMeter>,
    feed: Option<input::InputForwarder>,
    /// When the rank must be gone.
    deadline: Option<Instant>,
    /// When it is warned of its job's time limit.
    warn_at: Option<Instant>,
    /// When the command started, and how long it may run, as far as the warning is concerned.
    started: Option<Instant>,
    warning_delay: Option<Duration>,
    stop_detail: Option<String>,
    termination: Termination,
    secrets: Secrets,
    /// This node's name in Slurm's messages.
    host: String,
    born: Duration,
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
            prepare,
            status: Status { shim: sys::identify(pid), ..Status::default() },
            log: Writer::new(dir),
            signals,
            control,
            stdout: None,
            stderr: None,
            copies: [None, None],
            claims: Vec::new(),
            building: None,
            namespace: None,
            sessions: Sessions::open(dir),
            env: BTreeMap::new(),
            idle: None,
            ear: None,
            meter: None,
            feed: None,
            deadline: None,
            warn_at: None,
            started: None,
            warning_delay: None,
            stop_detail: None,
            termination: Termination::default(),
            secrets: Secrets::of_shim(),
            host: String::new(),
            born: sys::boottime(),
            _lock: lock,
        }))
    }

    fn run(&mut self) -> io::Result<()> {
        if self.prepare.rank == 0 {
            let claim = port::claim(self.prepare.job, self.prepare.epoch, self.prepare.batch)?;
            self.status.master_port = claim.port();
            self.claims.push(claim);
        }
        for name in &self.prepare.ports {
            let claim = port::claim(self.prepare.job, self.prepare.epoch, false)?;
            self.prepare
                .env
                .insert(format!("{PORT_PREFIX}{}", name.to_uppercase()), claim.port().to_string());
            self.claims.push(claim);
        }
        if let Err(message) = self.open_copies().and_then(|()| self.prepare_files()) {
            self.fail(126, message);
            return Ok(());
        }
        self.publish()?;
        let mut exit = None;
        loop {
            self.wait()?;
            let mut buffer = [0; 64];
            while self.control.read(&mut buffer).is_ok_and(|n| n > 0) {}
            while let Some(signal) = sys::next_signal(&self.signals) {
                // The machine goes down, or somebody means us: the rank gets its grace.
                if signal != libc::SIGCHLD {
                    self.interrupt(self.prepare.grace_ms, format!("its shim received {}", name(signal)));
                }
            }
            if let Some(stop) = state_file::read::<Stop>(&self.dir.join("stop.json"))? {
                if self.stop_detail.is_none() && self.prepare.rank == 0 {
                    self.write_notice(slurm::stop_notice(&self.prepare, &self.host, &stop.cause));
                }
                self.stop(stop.grace_ms, String::new());
            }
            self.check_lease();
            self.warn();
            self.pump();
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
                if let Err(cause) = self.poll_container() {
                    self.fail(126, format!("cannot start the container: {cause}"));
                    return Ok(());
                }
                if self.building.is_none()
                    && let Some(start) = state_file::read::<Start>(&self.dir.join("start.json"))?
                    && !self.launch(&start)?
                {
                    return Ok(());
                }
            }
            if self.status.state == State::Running {
                self.sessions.serve(&self.prepare, &self.env, self.namespace.as_ref());
                self.check_idle();
            }
            exit = self.reap()?.or(exit);
            if let Some(exit) = exit.filter(|_| !self.waits_for_descendants()) {
                self.kill_all();
                self.drain();
                // Its last words may have come after we last listened.
                self.listen(true);
                let detail = self.stop_detail.take().unwrap_or_default();
                self.finish(Some(exit), detail);
                return Ok(());
            }
            if self.deadline.is_some_and(|d| Instant::now() >= d) {
                self.kill();
            }
        }
    }

    /// Finds the job's snapshot, and begins to build its container.
    fn prepare_files(&mut self) -> Result<(), String> {
        code::use_snapshot(&mut self.prepare)?;
        if let Some(container) = &self.prepare.container {
            let started = Pending::start(&self.dir, container, &self.prepare.working_directory);
            self.building = Some(started.map_err(|cause| format!("cannot start the container: {cause}"))?);
        }
        Ok(())
    }

    fn poll_container(&mut self) -> Result<(), String> {
        let built = self.building.as_mut().and_then(|helper| helper.poll(&mut self.sessions.bases));
        if let Some((namespace, container)) = built.transpose()?.zip(self.prepare.container.as_ref()) {
            namespace.add_variables(&mut self.prepare.env, container, self.prepare.slurm);
            (self.building, self.namespace) = (None, Some(namespace));
        }
        Ok(())
    }

    fn check_idle(&mut self) {
        let Some(idle) = self.idle.as_mut().filter(|idle| idle.is_due(Instant::now())) else { return };
        let shim = std::process::id();
        let (cpu_ms, _) = sys::used_below(shim, &sys::descendants(shim));
        if idle.has_expired(Instant::now(), self.sessions.was_used(), self.log.end(), cpu_ms) {
            self.idle = None;
            let seconds = Duration::from_millis(self.prepare.idle_timeout_ms).as_secs_f64();
            let detail = format!("it was ended after {seconds} s without activity (--idle-timeout)");
            self.log.append(&now_lines(&detail, true));
            self.stop(self.prepare.grace_ms, detail);
        }
    }

    /// Ends a rank whose command cannot be started.
    fn fail(&mut self, code: i32, message: String) {
        self.kill_all();
        self.log.append(&now_lines(&message, true));
        if let Some(file) = &self.copies[1] {
            file.write(format!("{message}\n").as_bytes());
            file.flush(COPY);
        }
        self.status.exit_code = Some(code);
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
        self.pump();
        if let (Some(notice), Some(file)) = (notice.filter(|_| self.started.is_some()), &self.copies[1]) {
            file.write(format!("{notice}\n").as_bytes());
        }
    }

    fn append_output(&mut self, mut lines: Vec<Line>) {
        lines.iter_mut().for_each(|line| self.secrets.mask(&mut line.bytes));
        self.log.append(&lines);
    }

    /// Opens the files that get the output, before any rank writes: the first attempt empties them.
    fn open_copies(&mut self) -> Result<(), String> {
        let Prepare { output, error, epoch, append, .. } = &self.prepare;
        if output.is_empty() && error.is_empty() {
            return Ok(());
        }
        let host = firefly_types::procfs::host_name().unwrap_or_default();
        let who = user::credentials(&self.prepare)?;
        let open = |pattern: &str| {
            let name = output_file::file_name(pattern, &self.prepare, &host);
            OutputFile::open(name, *epoch == 1 && !append, who.clone())
        };
        let both = if output.is_empty() { None } else { Some(open(output)?) };
        let errors = if error.is_empty() || error == output { both.clone() } else { Some(open(error)?) };
        self.copies = [both, errors];
        Ok(())
    }

    fn wait(&self) -> io::Result<()> {
        let mut fds =
            vec![PollFd::new(&self.signals, PollFlags::IN), PollFd::new(&self.control, PollFlags::IN)];
        for pipe in [&self.stdout, &self.stderr].into_iter().flatten().filter(|pipe| pipe.is_ready()) {
            fds.push(PollFd::new(pipe.file(), PollFlags::IN));
        }
        fds.extend(self.ear.iter().map(|ear| PollFd::new(ear.file(), PollFlags::IN)));
        fds.extend(self.building.iter().map(|helper| PollFd::new(&helper.output, PollFlags::IN)));
        if self.status.state == State::Running {
            fds.extend(self.sessions.descriptors().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        }
        let feed = self.feed.as_ref().and_then(input::InputForwarder::blocked);
        fds.extend(feed.map(|program| PollFd::new(program, PollFlags::OUT)));
        let timeout = rustix::event::Timespec { tv_sec: 0, tv_nsec: TICK.subsec_nanos().into() };
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) => Ok(()),
            Err(rustix::io::Errno::INTR) => Ok(()),
            Err(e) => Err(e.into()),
        }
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
        if let Some(warning) = code::change_warning(&self.prepare) {
            self.log.append(&now_lines(&warning, true));
        }
        match launch::spawn(&self.prepare, &self.secrets, start, &self.dir, self.namespace.as_ref()) {
            Ok(child) => {
                self.env = child.env;
                self.idle =
                    IdleWatch::new(Duration::from_millis(self.prepare.idle_timeout_ms), Instant::now());
                self.status.state = State::Running;
                self.status.process = Some(sys::identify(child.pid));
                self.started = Some(Instant::now());
                self.schedule_warning(self.prepare.warning.map(|warning| warning.after_ms));
                (self.ear, self.meter) = (Some(child.ear), child.meter);
                match child.output {
                    Output::Pipes(stdout, stderr) => {
                        let is_single_srun =
                            self.prepare.slurm && !self.prepare.batch && self.prepare.world_size == 1;
                        self.stdout =
                            Some(Pipe::new(stdout, false, self.copies[0].clone())?.exact(is_single_srun));
                        self.stderr = stderr
                            .map(|stderr| Pipe::new(stderr, true, self.copies[1].clone()))
                            .transpose()?;
                    }
                    Output::Terminal(ours) => {
                        self.stdout = Some(Pipe::terminal(ours, self.copies[0].clone())?);
                    }
                }
                let terminal = self.prepare.terminal.is_some();
                self.feed =
                    child.input.map(|fd| input::InputForwarder::new(&self.dir, fd, terminal)).transpose()?;
                self.publish()?;
                Ok(true)
            }
            Err(failure) => {
                self.fail(failure.code, failure.message);
                Ok(false)
            }
        }
    }

    /// Begins to end the rank; a shorter grace than before counts.
    fn stop(&mut self, grace_ms: u64, detail: String) {
        let deadline = Instant::now() + Duration::from_millis(grace_ms);
        if self.stop_detail.is_none() {
            self.stop_detail = Some(detail);
            match self.status.process {
                Some(process) if grace_ms > 0 => self.termination.begin(process.pid),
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
        let now = sys::boottime();
        let text = std::fs::read_to_string(self.state_dir.join("lease")).unwrap_or_default();
        let told = text.trim().parse().map_or(Duration::ZERO, Duration::from_nanos);
        // A later time than now is from before a reboot: it says nothing.
        let told = if told > now { Duration::ZERO } else { told };
        if now.saturating_sub(told.max(self.born)) > lease {
            let detail =
                format!("no contact with the scheduler for {} s (the orphan lease expired)", lease.as_secs());
            self.interrupt(0, detail);
        }
    }

    /// Sets the time from the start to the warning. An unchanged time does not repeat a warning that has been sent.
    fn schedule_warning(&mut self, after_ms: Option<u64>) {
        let delay = after_ms.map(Duration::from_millis);
        if std::mem::replace(&mut self.warning_delay, delay) != delay {
            self.warn_at = self.started.zip(delay).and_then(|(started, delay)| started.checked_add(delay));
        }
    }

    /// By the node's own clock, so that an outage of the scheduler or the agent does not make it late.
    fn warn(&mut self) {
        if let Some(warning) = self.prepare.warning.filter(|_| self.started.is_some())
            && let Ok(Some(left_ms)) = state_file::read::<u64>(&self.dir.join("time_left.json"))
        {
            self.schedule_warning(signals::warning_delay_ms(warning.before_ms, left_ms));
        }
        if self.warn_at.take_if(|at| *at <= Instant::now()).is_some()
            && let (Some(warning), Some(first), None) =
                (self.prepare.warning, self.status.process, &self.stop_detail)
        {
            let receivers = if warning.script { Receivers::Script } else { Receivers::Commands };
            signals::send(first, self.prepare.batch, warning.signal, receivers);
        }
    }

    /// Hears what user code says of its progress. `all`: nothing will be said later.
    fn listen(&mut self, all: bool) {
        let Some(ear) = &mut self.ear else { return };
        for complaint in ear.listen() {
            self.log.append(&now_lines(&complaint, true));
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

    /// Moves output to the log.
    fn pump(&mut self) {
        let mut lines = Vec::new();
        for slot in [&mut self.stdout, &mut self.stderr] {
            if let Some(pipe) = slot
                && !pipe.read(&mut lines)
            {
                *slot = None;
            }
        }
        for complaint in self.copies.iter().flatten().filter_map(OutputFile::take_error) {
            lines.extend(now_lines(&complaint, true));
        }
        if !lines.is_empty() {
            self.append_output(lines);
            files::ring(&self.state_dir.join("wake"));
        }
    }

    /// After the end: what is left in the pipes.
    fn drain(&mut self) {
        let flush =
            |copies: &[Option<OutputFile>; 2]| copies.iter().flatten().for_each(|copy| copy.flush(COPY));
        flush(&self.copies);
        let until = Instant::now() + DRAIN;
        while (self.stdout.is_some() || self.stderr.is_some()) && Instant::now() < until {
            self.pump();
            if self.stdout.is_some() || self.stderr.is_some() {
                let _ = self.wait();
            }
        }
        let mut lines = Vec::new();
        for pipe in [&mut self.stdout, &mut self.stderr].into_iter().flatten() {
            pipe.flush(&mut lines);
        }
        flush(&self.copies);
        for complaint in self.copies.iter().flatten().filter_map(OutputFile::take_error) {
            lines.extend(now_lines(&complaint, true));
        }
        self.append_output(lines);
    }

    /// Collects dead children; the rank's own end is returned.
    fn reap(&self) -> io::Result<Option<(Option<i32>, Option<i32>)>> {
        let main = self.status.process.map_or(0, |p| p.pid);
        let mut ended = None;
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    if pid.as_raw_nonzero().get() == main {
                        ended = Some((status.exit_status(), status.terminating_signal()));
                    }
                }
                Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(ended),
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }

    fn kill(&self) {
        if let Some(process) = self.status.process {
            if let Some(cell) = &self.prepare.cell {
                cell.kill();
            }
            sys::signal_group(process.pid, Signal::KILL);
        }
        // Those that made sessions of their own: direct children now, deeper ones as they fall
        // to us when their parents die.
        for pid in sys::children().into_iter().filter_map(Pid::from_raw) {
            let _ = rustix::process::kill_process(pid, Signal::KILL);
        }
    }

    /// Kills every descendant: each that dies hands its children to us, until there are none.
    fn kill_all(&self) {
        let until = Instant::now() + Duration::from_secs(5);
        loop {
            self.kill();
            let _ = self.reap();
            let is_empty =
                sys::children().is_empty() && self.prepare.cell.as_ref().is_none_or(RankCgroup::kill);
            if is_empty || Instant::now() > until {
                return;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn publish(&mut self) -> io::Result<()> {
        self.status.log_end = self.log.end();
        state_file::write(&self.dir.join("status.json"), &self.status, 0o600)?;
        files::ring(&self.state_dir.join("wake"));
        Ok(())
    }

    fn finish(&mut self, exit: Option<(Option<i32>, Option<i32>)>, mut detail: String) {
        let was_stopped = self.deadline.is_some();
        if let Some((code, signal)) = exit {
            (self.status.exit_code, self.status.signal) = (code, signal);
        }
        let starved = self.prepare.cell.as_ref().and_then(RankCgroup::out_of_memory);
        if let Some(reason) = &starved {
            // Also where the program has gone on without what the kernel ended.
            self.log.append(&now_lines(reason, true));
            self.write_notice(slurm::out_of_memory_notice(&self.prepare, reason));
            self.copies[1].iter().for_each(|file| file.flush(COPY));
        }
        self.status.out_of_memory = starved.is_some();
        self.prepare.cell.iter().for_each(RankCgroup::remove);
        self.status.state = State::Exited;
        (self.status.cpu_ms, self.status.most_memory_bytes) = sys::used_by_children();
        // Mounts and the network go before the shim gets its SIGTERM, and a rank that needs them fails first.
        let has_failed = exit.is_some_and(|exit| exit != (Some(0), None));
        if has_failed && !was_stopped && sys::is_shutting_down() {
            self.status.interrupted = true;
            detail = "its machine was being shut down".into();
        }
        let starved = starved.filter(|_| exit != Some((Some(0), None)));
        self.status.detail = match starved.or_else(|| launch::error_file(&self.dir)) {
            Some(error) if detail.is_empty() => error,
            _ => detail,
        };
        let mut masked = std::mem::take(&mut self.status.detail).into_bytes();
        self.secrets.mask(&mut masked);
        self.status.detail = String::from_utf8_lossy(&masked).into_owned();
        // Full disk: the end must be told all the same, so try for a while. If it stays in vain the
        // agent finds the lock free and says so itself.
        for _ in 0..50 {
            match self.publish() {
                Ok(()) => return,
                Err(e) => firefly_types::eprintln!("cannot record the rank's exit status: {e}"),
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn name(signal: i32) -> &'static str {
    match signal {
        libc::SIGTERM => "SIGTERM",
        libc::SIGINT => "SIGINT",
        libc::SIGHUP => "SIGHUP",
        _ => "a signal",
    }
}

/// What the launcher hands over.
pub(crate) struct Child {
    pid: i32,
    env: BTreeMap<String, String>,
    ear: Ear,
    meter: Option<IoMeter>,
    input: Option<OwnedFd>,
    output: Output,
}

/// Where the rank writes.
pub(crate) enum Output {
    /// The second is for standard error, unless that goes the same way.
    Pipes(OwnedFd, Option<OwnedFd>),
    Terminal(OwnedFd),
}
