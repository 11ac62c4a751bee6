//! The step hub: rank 0 of a batch job. It runs the script and connects each `srun` to hosts.

use super::allocator::Allocator;
use super::gpus::{Placement, job_gpus};
use super::host;
use crate::files::STEPS_FILE;
use crate::shim::port;
use firefly_proto::scheduler::StepRecord;
use firefly_types::lock;
use scheduler_job::steps::handshake::{self, Stream};
use scheduler_job::steps::wire::{self, Frame, Granted, Message, StepInfo};
use scheduler_job::steps::{JobContext, NAME_VARIABLES, Want, environment, records};
use scheduler_job::variables::{INPUT_FILE, ROLE};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, copy, sink, split};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// An `srun` that waits longer than this is sent the reason.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);
/// How long the hosts of a terminating job have to stop their commands, beyond the grace period. The agents enforce
/// that.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// In a terminating job, a host that has not connected by then is assumed to have exited.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

struct Hub {
    context: Arc<JobContext>,
    state: Mutex<State>,
    /// Incremented when the script ends, and whenever a host or a step finishes.
    changed: watch::Sender<u64>,
}

struct State {
    allocator: Allocator,
    ranks: usize,
    steps: u64,
    /// Notifies each waiting step of its allocation.
    waiting: BTreeMap<u64, oneshot::Sender<Placement>>,
    /// The running steps, and the way to signal each.
    running: BTreeMap<u64, (StepInfo, mpsc::Sender<i32>)>,
    records: Vec<StepRecord>,
    /// The idle hosts, and the `srun` connections that wait for a host.
    hosts: BTreeMap<u32, Stream>,
    waiters: BTreeMap<u32, Vec<oneshot::Sender<Stream>>>,
    /// The source address of each host.
    addresses: BTreeMap<u32, String>,
    /// Whether the script has ended, the hosts notified of that, and the hosts that have finished.
    over: bool,
    notified: BTreeSet<u32>,
    finished: BTreeSet<u32>,
}

impl State {
    /// Whether every host has finished.
    fn all_hosts_finished(&self) -> bool {
        self.finished.len() >= self.ranks
    }

    /// Notifies the steps that can start now.
    fn grant(&mut self) {
        for (step, placement) in self.allocator.grant() {
            if let Some(waiting) = self.waiting.remove(&step) {
                // If the step has disconnected, its connection task releases the ranks.
                let _ = waiting.send(placement);
            }
        }
    }
}

/// The launcher's values of the variables that a script may override.
fn defaults(context: &JobContext) -> BTreeMap<String, String> {
    let is_launchers = |name: &&str| !context.settings.exported.iter().any(|exported| exported == name);
    let value = |name: &str| Some((name.to_owned(), context.own.get(name)?.clone()));
    environment::overridable().filter(is_launchers).filter_map(value).collect()
}

/// Runs the script; returns its exit code.
pub(super) async fn run(context: JobContext, script: Vec<OsString>) -> io::Result<i32> {
    let context = Arc::new(context);
    let listener = listen(&context.hub).await?;
    let gpus = u32::try_from(job_gpus(&context.own).len()).unwrap_or(0);
    let state = State {
        allocator: Allocator::new(context.settings.layout, context.settings.cores_per_node, gpus),
        ranks: context.settings.layout.tasks as usize,
        steps: 0,
        waiting: BTreeMap::new(),
        running: BTreeMap::new(),
        records: Vec::new(),
        hosts: BTreeMap::new(),
        waiters: BTreeMap::new(),
        addresses: BTreeMap::new(),
        over: false,
        notified: BTreeSet::new(),
        finished: BTreeSet::new(),
    };
    let hub =
        Arc::new(Hub { context: context.clone(), state: Mutex::new(state), changed: watch::channel(0).0 });
    tokio::spawn(serve(hub.clone(), listener));
    let end = Arc::new(watch::channel(false).0);
    tokio::spawn(hub.clone().serve_own_rank(end.clone()));
    // The script receives SIGTERM through the shared process group. The hub forwards it to the
    // steps.
    let mut sigterm = signal(SignalKind::terminate())?;
    let (program, arguments) =
        script.split_first().ok_or_else(|| io::Error::other("no batch script was given"))?;
    let path = super::link_commands(&context)
        .unwrap_or_else(|| context.own.get("PATH").cloned().unwrap_or_default());
    let mut command = tokio::process::Command::new(program);
    if let Some(file) = context.own.get(INPUT_FILE) {
        let unreadable =
            |e: io::Error| io::Error::new(e.kind(), format!("cannot read the input file {file}: {e}"));
        command.stdin(std::fs::File::open(file).map_err(unreadable)?);
    }
    command.envs(context.own.contains_key(ROLE).then(|| environment::defaults_variable(&defaults(&context))));
    let mut child = match command.args(arguments).env("PATH", path).spawn() {
        Ok(child) => child,
        Err(e) => {
            firefly_types::eprintln!("firefly: cannot run {}: {e}", program.display());
            return Ok(if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            _ = sigterm.recv() => { end.send_replace(true); }
        }
    };
    let mut is_ended = end.send_replace(true);
    hub.notify_script_ended();
    if !is_ended {
        is_ended = tokio::select! {
            () = hub.until(State::all_hosts_finished) => false,
            _ = sigterm.recv() => true,
        };
    }
    if is_ended && timeout(CONNECT_TIMEOUT, hub.until(State::all_hosts_finished)).await.is_err() {
        let _ = timeout(
            context.grace() + SHUTDOWN_TIMEOUT,
            hub.until(|state| state.finished.len() >= state.notified.len()),
        )
        .await;
    }
    // The last output of the commands is still on its way through this process, and through `srun`.
    let _ = timeout(context.grace(), hub.until(|state| state.running.is_empty())).await;
    Ok(exit_code(status))
}

/// The script's exit code. If a signal killed the script, this process raises the same signal.
fn exit_code(status: ExitStatus) -> i32 {
    if let Some(signal) = status.signal() {
        crate::sys::end_by(signal);
        return 128 + signal;
    }
    status.code().unwrap_or(1)
}

/// Listens on the node's advertised address, or on all addresses if that one is not local.
async fn listen(hub: &str) -> io::Result<TcpListener> {
    match TcpListener::bind(hub).await {
        Err(e) if e.kind() == io::ErrorKind::AddrNotAvailable => {
            let port = hub.rsplit(':').next().unwrap_or_default();
            TcpListener::bind(format!("0.0.0.0:{port}")).await
        }
        other => other,
    }
    .and_then(firefly_types::listen::with_max_backlog)
    .map_err(|e| io::Error::new(e.kind(), format!("cannot listen on {hub} for the job's `srun`: {e}")))
}

async fn serve(hub: Arc<Hub>, listener: TcpListener) {
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            // Too many open files, for example.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let hub = hub.clone();
        tokio::spawn(async move {
            let Ok(mut stream) = handshake::accept(stream, &hub.context.secret).await else { return };
            let Ok(Some(Frame::Message(message))) = wire::read(&mut stream).await else { return };
            match *message {
                Message::Offer(rank) => hub.handle_offer(rank, from.ip().to_string(), stream).await,
                Message::Ask(want) => {
                    let step = {
                        let mut state = lock(&hub.state);
                        state.steps += 1;
                        state.steps - 1
                    };
                    let _ = hub.handle_request(step, want, stream).await;
                    let mut state = lock(&hub.state);
                    state.waiting.remove(&step);
                    state.running.remove(&step);
                    state.allocator.release(step);
                    state.grant();
                    drop(state);
                    hub.changed.send_modify(|n| *n += 1);
                }
                Message::List => hub.send_steps(stream, None).await,
                Message::SignalStep(step, signal) => hub.send_steps(stream, Some((step, signal))).await,
                Message::Take(rank) => {
                    if let Some(host) = hub.host(rank).await {
                        let _ = relay(stream, host).await;
                    }
                }
                _ => {}
            }
        });
    }
}

/// Connects an `srun` with a host, until the `srun` disconnects.
async fn relay(srun: Stream, host: Stream) -> io::Result<()> {
    let ((mut from_srun, mut to_srun), (mut from_host, mut to_host)) = (split(srun), split(host));
    let orders = async {
        // An order that comes after its command's end fails, which must not discard that command's last output.
        let _ = copy(&mut from_srun, &mut to_host).await;
        let _ = to_host.shutdown().await;
        copy(&mut from_srun, &mut sink()).await
    };
    let output = async {
        let _ = copy(&mut from_host, &mut to_srun).await;
        to_srun.shutdown().await
    };
    tokio::try_join!(orders, output).map(drop)
}

impl Hub {
    /// Rank 0 also serves as a host. It ends without its connection, which a change of the node's address breaks.
    async fn serve_own_rank(self: Arc<Self>, end: Arc<watch::Sender<bool>>) {
        let rank = self.context.settings.rank;
        lock(&self.state).notified.insert(rank);
        if let Err(e) = host::serve(self.context.clone(), end, self.until(|state| state.over)).await {
            firefly_types::eprintln!("firefly: {e}");
        }
        self.note_finished(rank);
    }

    fn note_finished(&self, rank: u32) {
        lock(&self.state).finished.insert(rank);
        self.changed.send_modify(|n| *n += 1);
    }

    /// Handles a host that is ready for another command.
    async fn handle_offer(&self, rank: u32, address: String, mut stream: Stream) {
        {
            let mut state = lock(&self.state);
            if !state.over {
                state.addresses.insert(rank, address);
                let mut waiters = state.waiters.remove(&rank).unwrap_or_default();
                let waiter = (!waiters.is_empty()).then(|| waiters.remove(0));
                if !waiters.is_empty() {
                    state.waiters.insert(rank, waiters);
                }
                match waiter {
                    // If the `srun` has exited, the host sees the connection close and reconnects.
                    Some(waiter) => drop(waiter.send(stream)),
                    None => drop(state.hosts.insert(rank, stream)),
                }
                state.allocator.register(rank);
                state.grant();
                return;
            }
            state.notified.insert(rank);
        }
        if rank == self.context.settings.rank {
            return;
        }
        let _ = wire::write(&mut stream, &Message::Over.into()).await;
        // The host closes the connection once its commands have ended.
        let _ = wire::read(&mut stream).await;
        self.note_finished(rank);
    }

    /// Replies with the running steps, after sending one of them a signal.
    async fn send_steps(&self, mut stream: Stream, signal: Option<(u64, i32)>) {
        let (steps, target) = {
            let running = &lock(&self.state).running;
            let target = signal.and_then(|(step, signal)| Some((running.get(&step)?.1.clone(), signal)));
            (running.values().map(|(info, _)| info.clone()).collect(), target)
        };
        if let Some((step, signal)) = target {
            // The step may have just ended.
            let _ = step.send(signal).await;
        }
        let _ = wire::write(&mut stream, &Message::Steps(steps).into()).await;
    }

    /// Waits for an idle connection of the host `rank`.
    async fn host(&self, rank: u32) -> Option<Stream> {
        let waiting = {
            let mut state = lock(&self.state);
            if let Some(host) = state.hosts.remove(&rank) {
                return Some(host);
            }
            if state.over {
                return None;
            }
            let (waiter, waiting) = oneshot::channel();
            state.waiters.entry(rank).or_default().push(waiter);
            waiting
        };
        waiting.await.ok()
    }

    /// Allocates ranks to a step, and waits until the step ends.
    async fn handle_request(&self, step: u64, want: Want, mut stream: Stream) -> io::Result<()> {
        let (sender, mut granted) = oneshot::channel();
        let (name, cores_per_task) = (want.name.clone(), want.cores_per_task);
        let refused = {
            let mut state = lock(&self.state);
            let refused = state.allocator.enqueue(step, want).err();
            if refused.is_none() {
                state.waiting.insert(step, sender);
                state.grant();
            }
            refused
        };
        if let Some(why) = refused {
            return wire::write(&mut stream, &Message::Refused(why).into()).await;
        }
        let mut notified = false;
        let (ranks, gpus) = loop {
            tokio::select! {
                placement = &mut granted => break placement.map_err(io::Error::other)?,
                // `srun` sends nothing more, so this means that it has exited.
                _ = wire::read(&mut stream) => return Ok(()),
                () = tokio::time::sleep(WAIT_NOTICE_DELAY), if !notified => {
                    notified = true;
                    let why = lock(&self.state).allocator.why();
                    wire::write(&mut stream, &Message::Waits(why).into()).await?;
                }
            }
        };
        // The port number stays reserved while the step runs, but the socket is released for its
        // tasks.
        let job = self.context.own.get("FIREFLY_JOB_ID").and_then(|id| id.parse().ok()).unwrap_or(0);
        let mut claim = port::claim(job, u32::try_from(step).unwrap_or(0).wrapping_add(7), false)?;
        claim.release_socket();
        let launcher_env =
            |name: &str| self.context.own.get(name).map(|value| (name.to_owned(), value.clone()));
        let first = ranks.first().copied().unwrap_or(0);
        let settings = &self.context.settings;
        let address = match lock(&self.state).addresses.get(&first) {
            Some(address) if first >= settings.layout.ranks_per_node => address.clone(),
            _ => settings.master_address.clone(),
        };
        let hosts = self.context.hosts();
        let host = |rank: &u32| {
            hosts.get((rank / settings.layout.ranks_per_node) as usize).map(|host| (*host).to_owned())
        };
        let info = StepInfo {
            step,
            name,
            started_unix_ms: crate::sys::unix_ms(),
            hosts: ranks.iter().filter_map(host).collect(),
        };
        self.record_start(&info, &ranks, cores_per_task);
        let (sender, mut signals) = mpsc::channel(8);
        lock(&self.state).running.insert(step, (info, sender));
        let granted = Granted {
            job_env: NAME_VARIABLES.into_iter().filter_map(launcher_env).collect(),
            step,
            ranks,
            gpus,
            ranks_per_node: settings.layout.ranks_per_node,
            address,
            port: claim.port(),
            launcher_env: defaults(&self.context),
            hosts: Vec::new(),
        };
        wire::write(&mut stream, &Message::Granted(granted).into()).await?;
        loop {
            tokio::select! {
                // `srun` sends only the step's result, so this means that it has exited.
                last = wire::read(&mut stream) => {
                    let code = match last {
                        Ok(Some(Frame::Message(ref message))) if let Message::Ended(end) = &**message => Some(end.code),
                        _ => None,
                    };
                    self.record_end(step, code);
                    return Ok(());
                }
                Some(signal) = signals.recv() => wire::write(&mut stream, &Message::Signal(signal).into()).await?,
            }
        }
    }

    fn record_start(&self, info: &StepInfo, ranks: &[u32], cores_per_task: Option<u32>) {
        let settings = &self.context.settings;
        let ranks_per_node = settings.layout.ranks_per_node.max(1);
        let nodes = Vec::from_iter(ranks.iter().map(|rank| rank / ranks_per_node));
        let runs = nodes.chunk_by(|node, next| *next <= node + 1);
        let tasks = u32::try_from(ranks.len()).unwrap_or(u32::MAX);
        let record = StepRecord {
            step: info.step,
            name: info.name.clone(),
            started_unix_ms: info.started_unix_ms,
            tasks,
            cores: tasks
                .saturating_mul(cores_per_task.unwrap_or(settings.cores_per_node / ranks_per_node).max(1)),
            node_ranges: runs.flat_map(|run| [run[0], run[run.len() - 1]]).collect(),
            ..StepRecord::default()
        };
        self.update_records(|state| records::add(&mut state.records, record));
    }

    fn record_end(&self, step: u64, code: Option<i32>) {
        self.update_records(|state| {
            if let Some(record) = state.records.iter_mut().find(|record| record.step == step) {
                record.ended_unix_ms = crate::sys::unix_ms();
                // A step that the end of the script has terminated has not failed.
                record.exit_code = code.filter(|code| !(state.over && *code > 128));
            }
        });
    }

    /// The file is written at each change, because this process may be killed at any time.
    fn update_records(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        let Some(status) = self.context.own.get("FIREFLY_STATUS") else { return };
        let file = std::path::Path::new(status).join(STEPS_FILE);
        if let Err(e) = crate::state_file::write(&file, &state.records, 0o600) {
            firefly_types::eprintln!("firefly: cannot record the job's steps in {}: {e}", file.display());
        }
    }

    /// Notifies every host that the script has ended.
    fn notify_script_ended(self: &Arc<Self>) {
        let hosts = {
            let mut state = lock(&self.state);
            state.over = true;
            state.waiters.clear();
            std::mem::take(&mut state.hosts)
        };
        self.changed.send_modify(|n| *n += 1);
        for (rank, stream) in hosts {
            let hub = self.clone();
            tokio::spawn(async move { hub.handle_offer(rank, String::new(), stream).await });
        }
    }

    async fn until(&self, condition: impl Fn(&State) -> bool) {
        let mut changed = self.changed.subscribe();
        // Cannot fail, because the hub owns the sender.
        let _ = changed.wait_for(|_| condition(&lock(&self.state))).await;
    }
}
