//! `srun` for a batch job. It requests ranks from the hub, runs a command on them, and
//! forwards input, output and signals as if the command ran locally.

use super::pmix::{Failure, Servers};
use super::relay::{TaskEvent, relay};
use super::wire::{self, Ended, Frame, Granted, Message, Run};
use super::{JobContext, Want, environment, handshake};
use crate::lines::LineBuffer;
use crate::output_names::{OutputNames, OutputSource};
use crate::terminal::read_input;
use crate::variables::STEP_ID;
use firefly_types::ByteSize;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Maximum input sent but not yet read by the slowest task.
const MAX_UNREAD_INPUT: u64 = 1 << 20;
/// Maximum queued output frames. Beyond it the command blocks.
const MAX_QUEUED_FRAMES: usize = 64;
/// The shell's exit code for a program killed by SIGPIPE.
pub(super) const BROKEN_PIPE: i32 = 128 + libc::SIGPIPE;

/// A command to run on ranks of the current job.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// Program and arguments.
    pub command: Vec<String>,
    /// The working directory. Empty means the current one.
    pub directory: String,
    /// The command's environment. Per-task variables are set automatically.
    pub env: BTreeMap<String, String>,
    /// The requested ranks.
    pub want: Want,
    /// Whether to prefix each line with the task number.
    pub label: bool,
    /// Whether a non-zero exit of one task terminates all tasks.
    pub kill_on_bad_exit: bool,
    /// Whether to forward standard input.
    pub input: bool,
    /// The output file, with Slurm's filename placeholders.
    pub output: Option<String>,
    /// The error file. By default, errors go to the same place as output.
    pub error: Option<String>,
    /// Whether to append to these files.
    pub append: bool,
    pub time_limit: Option<Duration>,
    /// How long the other tasks may run after the first one has exited.
    pub straggler_timeout: Option<Duration>,
    /// How long the step may wait for the job's CPUs and GPUs.
    pub start_timeout: Option<Duration>,
    /// Gives task 0 a terminal. The function returns its current rows and columns.
    pub terminal: Option<fn() -> (u32, u32)>,
    /// Whether the tasks also get the job's variables.
    pub inherits_job_env: bool,
    /// The memory that the step's tasks on one node may use: so many bytes, plus so many for each task.
    pub memory_limit: Option<(u64, u64)>,
    /// Whether the tasks get a PMIx server.
    pub pmix: bool,
}

impl Step {
    /// Opens an output file. Writes always append, because concurrent steps may share it.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        let file = File::options().create(true).append(true).open(path)?;
        if !self.append && file.metadata()?.is_file() {
            file.set_len(0)?;
        }
        Ok(file)
    }
}

/// A step's tasks in one job, or in one component of a heterogeneous job.
struct Part {
    context: JobContext,
    step: Step,
    granted: Granted,
}

/// Waits until the hub grants the step's ranks. They stay reserved while the connection is open.
async fn reserve(mut context: JobContext, mut step: Step) -> io::Result<(Part, handshake::Stream)> {
    if context.own.contains_key(STEP_ID) {
        // A nested step must overlap, because the calling step holds this rank.
        step.want.overlap = true;
    }
    // This connection closes however `srun` exits, which releases the ranks for other steps.
    let mut hub = handshake::connect(&context.hub, &context.secret).await.map_err(|e| {
        io::Error::new(e.kind(), format!("cannot connect to the job's batch script at {}: {e}", context.hub))
    })?;
    wire::write(&mut hub, &Message::Ask(step.want.clone()).into()).await?;
    let deadline = Instant::now() + step.start_timeout.unwrap_or_default();
    let granted = loop {
        let reply = tokio::select! {
            reply = wire::read(&mut hub) => reply?,
            () = sleep_until(deadline), if step.start_timeout.is_some() => {
                return Err(io::Error::other("cannot start the step in time: add --overlap, or leave out --immediate"));
            }
        };
        match reply {
            Some(Frame::Message(message)) => match *message {
                Message::Granted(granted) => break granted,
                Message::Waits(why) => firefly_types::eprintln!("srun: waiting: {why}"),
                Message::Refused(why) => return Err(io::Error::new(io::ErrorKind::InvalidInput, why)),
                _ => {}
            },
            _ => return Err(io::Error::other("the job's batch script has ended")),
        }
    };
    context.own.extend(granted.job_env.clone());
    Ok((Part { context, step, granted }, hub))
}

/// One allocation for the tasks of all parts, so that they are numbered together and share a rendezvous. A node counts
/// once for each part that uses it, because each has its own GPUs there.
fn merge(parts: &[Part]) -> Granted {
    let mut all = parts[0].granted.clone();
    if parts.len() > 1 {
        all.ranks_per_node = parts.iter().fold(1, |most, part| most.max(part.granted.ranks_per_node));
        all.ranks.clear();
        for Part { context, granted, .. } in parts {
            let (first, each) = (u32::try_from(all.hosts.len()).unwrap_or(0), granted.ranks_per_node.max(1));
            all.ranks.extend(
                granted.ranks.iter().map(|rank| (first + rank / each) * all.ranks_per_node + rank % each),
            );
            all.hosts.extend(context.hosts().into_iter().map(str::to_owned));
        }
    }
    all
}

/// Runs the command; returns the highest exit code of its processes.
pub(super) async fn run_step(wanted: impl Iterator<Item = (JobContext, Step)>) -> io::Result<i32> {
    let (requested, signals) = mpsc::channel(8);
    let (mut parts, mut hubs, mut listeners) = (Vec::new(), Vec::new(), JoinSet::new());
    for (context, step) in wanted {
        let (part, hub) = reserve(context, step).await?;
        let ((mut from_hub, to_hub), requested) = (tokio::io::split(hub), requested.clone());
        // A task of its own, because a frame must not be cancelled half read.
        listeners.spawn(async move {
            while let Ok(Some(Frame::Message(message))) = wire::read(&mut from_hub).await {
                if let Message::Signal(number) = *message {
                    let _ = requested.send(number).await;
                }
            }
        });
        parts.push(part);
        hubs.push(to_hub);
    }
    if let Some(file) = std::env::var_os("TORCHELASTIC_ERROR_FILE") {
        // The script has continued, so an earlier step's failure is no longer relevant.
        let _ = std::fs::remove_file(file);
    }
    let granted = merge(&parts);
    let mut console = OutputWriter::open(&parts, &granted)?;
    // Each task's connection gets a copy of its context.
    parts.iter_mut().for_each(|part| part.context.own.retain(|name, _| name == "FIREFLY_JOB_ID"));
    let result = follow(&parts, &granted, &mut console, Signals::new(signals)?).await;
    listeners.abort_all();
    if let Ok(code) = result {
        for hub in &mut hubs {
            // This fails only if the job has ended.
            let _ = wire::write(hub, &Message::Ended(Ended { code, ..Ended::default() }).into()).await;
        }
    }
    match result {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(BROKEN_PIPE),
        other => other,
    }
}

async fn follow(
    parts: &[Part],
    granted: &Granted,
    console: &mut OutputWriter,
    mut signals: Signals,
) -> io::Result<i32> {
    let Part { context, step, .. } = &parts[0];
    let count = granted.ranks.len();
    let (events, mut inbox) = mpsc::channel::<TaskEvent>(MAX_QUEUED_FRAMES);
    let mut connections = JoinSet::new();
    let mut orders = Vec::with_capacity(count);
    let (mut pmix, mut step_of_task) = (None, Vec::with_capacity(count));
    for Part { context, step: own, granted: share } in parts {
        let directory = match own.directory.as_str() {
            "" => std::env::current_dir()?.display().to_string(),
            directory => directory.to_owned(),
        };
        // The masks are indexed by task, and absent if the part has not requested GPUs.
        let earlier = vec![0; if share.gpus.is_empty() { 0 } else { orders.len() }];
        let run = Run {
            command: own.command.clone(),
            directory,
            env: environment::sent(own.env.clone(), &share.launcher_env),
            step: Granted { gpus: [earlier, share.gpus.clone()].concat(), ..granted.clone() },
            task: 0,
            input: step.input,
            reports_memory: own.memory_limit.is_some(),
            terminal: None,
            inherits_job_env: own.inherits_job_env,
            has_output_file: own.output.is_some(),
        };
        if own.pmix {
            let hosts: Vec<&str> = (0..count).map(|task| console.host(task)).collect();
            pmix = tokio::select! {
                servers = Servers::start(context, &run, &hosts) => servers?,
                number = signals.next_fatal() => return Ok(128 + number),
            };
        }
        for rank in &share.ranks {
            let (task, (sender, outbox)) = (orders.len(), mpsc::unbounded_channel());
            orders.push(sender);
            step_of_task.push(own);
            let terminal = step.terminal.filter(|_| task == 0).map(|size| size());
            let input = step.input && (task == 0 || step.terminal.is_none());
            let mut run = Run { task: u32::try_from(task).unwrap_or(0), terminal, input, ..run.clone() };
            run.env.extend(
                pmix.as_mut().and_then(|servers| servers.variables.remove(&run.task)).unwrap_or_default(),
            );
            connections.spawn(relay(context.clone(), *rank, run, outbox, events.clone()));
        }
    }
    drop(events);
    let broadcast = |message: Message| {
        let frame = Frame::from(message);
        // Sending fails only for tasks that have ended.
        orders.iter().for_each(|order| drop(order.send(frame.clone())));
    };
    // Returns the time for SIGKILL. A trainer that catches SIGTERM cannot act on it while it waits for a failed task.
    let terminate = || {
        broadcast(Message::Signal(libc::SIGTERM));
        Some(Instant::now() + context.grace())
    };
    let mut input = Input::new(step.input, count);
    if step.terminal.is_some() {
        input.read.iter_mut().skip(1).for_each(|read| *read = u64::MAX);
    }
    let mut ended = vec![false; count];
    let mut highest = 0;
    // Tasks that save at SIGTERM exit with code 0, which must not hide the failure of an MPI program.
    let mut lowest = 0;
    let mut ending = false;
    let mut memory = vec![0_u64; count];
    let id = format!("{}.{}", context.own.get("FIREFLY_JOB_ID").map_or("", String::as_str), granted.step);
    let mut timer = step.time_limit.and_then(|limit| Instant::now().checked_add(limit));
    let mut straggler_deadline = None;
    let mut partial = tokio::time::interval(LineBuffer::STALE_INTERVAL);
    partial.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while ended.contains(&false) {
        let end = tokio::select! {
            event = inbox.recv() => {
                let Some((task, frame)) = event else { break };
                match frame {
                    Some(Frame::Output(bytes)) => {
                        console.write(task, false, &bytes)?;
                        None
                    }
                    Some(Frame::Errors(bytes)) => {
                        console.write(task, true, &bytes)?;
                        None
                    }
                    Some(Frame::Message(message)) => match *message {
                        Message::Read(read) => {
                            input.read[task] = read;
                            None
                        }
                        Message::Memory(bytes) => {
                            memory[task] = bytes;
                            if let Some(excess) = excess(step_of_task[task], granted, &memory, task).filter(|_| !ending) {
                                firefly_types::eprintln!(
                                    "srun: step {id} ran out of memory on {}: {excess}; request more with --mem",
                                    console.host(task)
                                );
                                broadcast(Message::Signal(libc::SIGKILL));
                                ending = true;
                            }
                            None
                        }
                        Message::Ended(end) => {
                            memory[task] = 0;
                            console.flush(task)?;
                            ended[task] = true;
                            input.read[task] = u64::MAX;
                            Some((task, end))
                        }
                        _ => None,
                    },
                    Some(Frame::Input(_)) => None,
                    None if !ended[task] => {
                        ended[task] = true;
                        input.read[task] = u64::MAX;
                        let detail = "the connection broke".to_owned();
                        Some((task, Ended { code: 1, signal: Some(0), detail }))
                    }
                    None => None,
                }
            }
            number = signals.next() => {
                match step.terminal.map(|size| size()) {
                    _ if number != libc::SIGWINCH => broadcast(Message::Signal(number)),
                    Some((rows, columns)) => broadcast(Message::Resize(rows, columns)),
                    None => {}
                }
                ending |= number == libc::SIGTERM;
                None
            }
            more = input.next() => {
                match more? {
                    Some(bytes) => orders.iter().for_each(|order| drop(order.send(Frame::Input(bytes.clone())))),
                    None => broadcast(Message::InputEnd),
                }
                None
            }
            () = sleep_until(timer.unwrap_or_else(Instant::now)), if timer.is_some() => {
                if ending {
                    broadcast(Message::Signal(libc::SIGKILL));
                    timer = None;
                } else {
                    let notice = cancellation_notice(&format!("STEP {id}"), console.host(0), " DUE TO TIME LIMIT");
                    firefly_types::eprintln!("{notice}");
                    (timer, ending) = (terminate(), true);
                }
                None
            }
            () = sleep_until(straggler_deadline.unwrap_or_else(Instant::now)), if straggler_deadline.is_some() && !ending => {
                firefly_types::eprintln!("srun: the time of --wait has passed; terminating the remaining processes");
                (timer, lowest, ending) = (terminate(), 1, true);
                None
            }
            Failure { cause, code } = serve_pmix(&mut pmix) => {
                if !ending {
                    firefly_types::eprintln!("srun: {cause}; terminating the other processes");
                    write_error_file(&cause);
                    timer = terminate();
                    (highest, lowest, ending) = (highest.max(code), 1, true);
                }
                None
            }
            _ = partial.tick() => {
                console.show_partial()?;
                None
            }
        };
        if let Some((servers, (task, _))) = pmix.as_ref().zip(end.as_ref()) {
            servers.note_exit(u32::try_from(*task).unwrap_or(0));
        }
        if end.is_some() && straggler_deadline.is_none() {
            straggler_deadline = step.straggler_timeout.map(|timeout| Instant::now() + timeout);
        }
        let Some((task, end)) = end.filter(|(_, end)| end.code != 0) else { continue };
        if ending {
            // The step is being terminated, so this exit code counts only if there is no other.
            highest = if highest == 0 { end.code } else { highest };
            continue;
        }
        highest = highest.max(end.code);
        let what = describe_exit(&end);
        // The peers of a killed task would wait for it forever.
        ending = ended.contains(&false) && (end.signal.is_some() || step.kill_on_bad_exit);
        // A preempted task's script is terminated, while the other tasks may still be saving.
        let is_terminated = [libc::SIGTERM, libc::SIGVTALRM].contains(&(end.code - 128));
        ending &= !(is_terminated && crate::variables::is_preempted());
        let others = if ending { "; terminating the other processes" } else { "" };
        let text = format!("process {task} on {} {what}", console.host(task));
        firefly_types::eprintln!("srun: {text}{others}");
        write_error_file(&text);
        if ending {
            timer = terminate();
        }
    }
    (0..count).try_for_each(|task| console.flush(task))?;
    if let Some(servers) = pmix {
        servers.stop().await;
    }
    Ok(highest.max(lowest))
}

async fn serve_pmix(servers: &mut Option<Servers>) -> Failure {
    match servers {
        Some(servers) => servers.serve().await,
        None => std::future::pending().await,
    }
}

/// Slurm's message that it is ending a job or a step now.
pub fn cancellation_notice(subject: &str, host: &str, due_to: &str) -> String {
    let time = jiff::ZonedDateTime::now().strftime("%Y-%m-%dT%H:%M:%S").to_string();
    format!("slurmstepd: error: *** {subject} ON {host} CANCELLED AT {time}{due_to} ***")
}

/// Describes the memory use on a task's node, if it exceeds the step's limit.
fn excess(step: &Step, granted: &Granted, memory: &[u64], task: usize) -> Option<String> {
    let (per_node, per_task) = step.memory_limit?;
    let node = |task: usize| granted.ranks[task] / granted.ranks_per_node.max(1);
    let tasks = || (0..memory.len()).filter(|other| node(*other) == node(task));
    let used: u64 = tasks().map(|task| memory[task]).sum();
    let limit = per_node.saturating_add(per_task.saturating_mul(tasks().count() as u64));
    (used > limit).then(|| format!("it used {} and requested {}", ByteSize(used), ByteSize(limit)))
}

/// Describes how a task ended.
fn describe_exit(end: &Ended) -> String {
    let detail = if end.detail.is_empty() { String::new() } else { format!(": {}", end.detail) };
    match end.signal {
        Some(0) => format!("was lost{detail}"),
        Some(number) => {
            let name = Signal::from_named_raw(number).map(|signal| format!("{signal:?}")).unwrap_or_default();
            let name = name.trim_matches('"').trim_start_matches("Signal::");
            format!("was killed by signal {number} (SIG{name}){detail}")
        }
        None => format!("exited with code {}{detail}", end.code),
    }
}

/// Writes torch elastic's error file, which becomes the job's failure reason if the script fails.
fn write_error_file(text: &str) {
    if let Some(file) = std::env::var_os("TORCHELASTIC_ERROR_FILE")
        && let Ok(mut file) = File::create_new(file)
    {
        // The job log has the message even if this fails.
        let _ = write!(file, "{}", serde_json::json!({ "message": text }));
    }
}

/// The signals that are forwarded: those of this process, and those that the hub requests.
pub(super) struct Signals([(i32, tokio::signal::unix::Signal); 5], mpsc::Receiver<i32>);

impl Signals {
    pub(super) fn new(requested: mpsc::Receiver<i32>) -> io::Result<Self> {
        let one = |number| Ok::<_, io::Error>((number, signal(SignalKind::from_raw(number))?));
        let own = [
            one(libc::SIGTERM)?,
            one(libc::SIGINT)?,
            one(libc::SIGUSR1)?,
            one(libc::SIGUSR2)?,
            one(libc::SIGWINCH)?,
        ];
        Ok(Self(own, requested))
    }

    /// The next signal that ends a step whose tasks have not started.
    async fn next_fatal(&mut self) -> i32 {
        loop {
            if let number @ (libc::SIGTERM | libc::SIGINT | libc::SIGKILL) = self.next().await {
                return number;
            }
        }
    }

    pub(super) async fn next(&mut self) -> i32 {
        let [a, b, c, d, e] = &mut self.0;
        tokio::select! {
            _ = a.1.recv() => a.0,
            _ = b.1.recv() => b.0,
            _ = c.1.recv() => c.0,
            _ = d.1.recv() => d.0,
            _ = e.1.recv() => e.0,
            Some(number) = self.1.recv() => number,
        }
    }
}

/// Standard input, which is sent to all tasks.
pub(super) struct Input {
    source: mpsc::Receiver<io::Result<Vec<u8>>>,
    sent: u64,
    pub(super) read: Vec<u64>,
    open: bool,
}

impl Input {
    pub(super) fn new(open: bool, processes: usize) -> Self {
        let (pieces, source) = mpsc::channel(1);
        if open {
            read_input(pieces);
        }
        Self { source, sent: 0, read: vec![0; processes], open }
    }

    /// The next block, once every task has read enough. Returns `None` once at end of input, and
    /// never completes afterwards.
    pub(super) async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let slowest = self.read.iter().min().copied().unwrap_or(0);
        if !self.open || self.sent.saturating_sub(slowest) >= MAX_UNREAD_INPUT {
            return std::future::pending().await;
        }
        let piece = self.source.recv().await.transpose()?;
        self.sent += piece.as_ref().map_or(0, |bytes| bytes.len() as u64);
        self.open = piece.is_some();
        Ok(piece)
    }
}

/// Expands the placeholders that depend on the step: `%s` step, `%J` job and step.
fn with_step(pattern: &str, step: u64) -> String {
    let expand = |part: &str| part.replace("%J", "%j.%s").replace("%s", &step.to_string());
    pattern.split("%%").map(expand).collect::<Vec<_>>().join("%%")
}

/// Expands Slurm's filename placeholders for a task of the current job.
pub fn output_name(pattern: &str, task: u32, node: u32, host: &str) -> PathBuf {
    expand(pattern, task, node, host, |name| std::env::var(name).unwrap_or_default())
}

/// The variables that [`output_name`] reads.
pub const NAME_VARIABLES: [&str; 5] =
    ["FIREFLY_JOB_ID", "FIREFLY_JOB_NAME", "SLURM_JOB_USER", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID"];

fn expand(pattern: &str, task: u32, node: u32, host: &str, own: impl Fn(&str) -> String) -> PathBuf {
    let number = |name: &str| own(name).parse::<u64>().ok();
    let job = number("FIREFLY_JOB_ID").unwrap_or(0);
    let index = own("SLURM_ARRAY_TASK_ID").parse().unwrap_or(0);
    let array = Some((number("SLURM_ARRAY_JOB_ID").unwrap_or(job), index));
    let names = OutputNames { job, array, name: &own("FIREFLY_JOB_NAME"), user: &own("SLURM_JOB_USER") };
    names.expand_for(pattern, &OutputSource { is_script: false, task, node, host })
}

/// The output writer. It writes complete lines, so that tasks do not interleave within a line.
struct OutputWriter {
    tasks: Vec<Task>,
    label: bool,
    /// Output is written as it arrives, because it may be a terminal's or a binary protocol.
    is_raw: bool,
}

struct Task {
    host: String,
    /// For output and for errors: the unterminated line, and the destination file.
    lines: [LineBuffer; 2],
    files: [Option<Arc<File>>; 2],
}

impl OutputWriter {
    fn open(parts: &[Part], granted: &Granted) -> io::Result<Self> {
        let Part { context, step, .. } = &parts[0];
        let hosts = Vec::from_iter(parts.iter().flat_map(|part| part.context.hosts()));
        let steps = parts.iter().flat_map(|part| part.granted.ranks.iter().map(|_| &part.step));
        let variable = |name: &str| context.own.get(name).cloned().unwrap_or_default();
        let mut opened: BTreeMap<PathBuf, Arc<File>> = BTreeMap::new();
        let mut tasks = Vec::with_capacity(granted.ranks.len());
        for ((task, rank), step) in (0..).zip(&granted.ranks).zip(steps) {
            let node = rank / granted.ranks_per_node.max(1);
            let host = hosts.get(node as usize).copied().unwrap_or_default().to_owned();
            let mut file = |pattern: &Option<String>| {
                let Some(pattern) = pattern else { return Ok(None) };
                let pattern = with_step(pattern, granted.step);
                let path = Path::new(&step.directory).join(expand(&pattern, task, node, &host, variable));
                if let Some(file) = opened.get(&path) {
                    return Ok(Some(file.clone()));
                }
                let file = step.open(&path).map_err(|e| {
                    io::Error::new(e.kind(), format!("cannot write to {}: {e}", path.display()))
                })?;
                let file = Arc::new(file);
                opened.insert(path, file.clone());
                Ok::<_, io::Error>(Some(file))
            };
            let output = file(&step.output)?;
            let errors = file(&step.error)?.or_else(|| output.clone());
            tasks.push(Task { host, lines: Default::default(), files: [output, errors] });
        }
        let is_raw = !step.label && (tasks.len() == 1 || step.terminal.is_some());
        Ok(Self { tasks, label: step.label, is_raw })
    }

    fn host(&self, task: usize) -> &str {
        &self.tasks[task].host
    }

    fn write(&mut self, task: usize, errors: bool, bytes: &[u8]) -> io::Result<()> {
        if self.is_raw {
            return self.put(task, errors, bytes);
        }
        let complete = self.tasks[task].lines[usize::from(errors)].push(bytes);
        self.put(task, errors, &complete)
    }

    /// Writes the task's unterminated lines.
    fn flush(&mut self, task: usize) -> io::Result<()> {
        [false, true].into_iter().try_for_each(|errors| {
            let rest = self.tasks[task].lines[usize::from(errors)].finish();
            self.put(task, errors, &rest)
        })
    }

    /// Writes prompts and progress bars.
    fn show_partial(&mut self) -> io::Result<()> {
        for (errors, is_terminal) in [(false, io::stdout().is_terminal()), (true, io::stderr().is_terminal())]
        {
            for task in 0..self.tasks.len() {
                let Task { lines, files, .. } = &mut self.tasks[task];
                let stream = usize::from(errors);
                let stale = lines[stream].take_stale(is_terminal && files[stream].is_none());
                self.put(task, errors, &stale)?;
            }
        }
        Ok(())
    }

    fn put(&self, task: usize, errors: bool, bytes: &[u8]) -> io::Result<()> {
        let labelled;
        let bytes = if self.label {
            let line = |line: &[u8]| [format!("{task}: ").as_bytes(), line].concat();
            labelled = bytes.split_inclusive(|b| *b == b'\n').flat_map(line).collect::<Vec<u8>>();
            &labelled
        } else {
            bytes
        };
        match &self.tasks[task].files[usize::from(errors)] {
            Some(file) => (&**file).write_all(bytes),
            None if errors => io::stderr().write_all(bytes),
            None => {
                let mut out = io::stdout().lock();
                out.write_all(bytes).and_then(|()| out.flush())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses_are_described() {
        let end = |code, signal, detail: &str| describe_exit(&Ended { code, signal, detail: detail.into() });
        assert_eq!(end(3, None, "ValueError: no"), "exited with code 3: ValueError: no");
        assert_eq!(end(137, Some(9), ""), "was killed by signal 9 (SIGKILL)");
        assert_eq!(end(1, Some(0), "the connection"), "was lost: the connection");
    }
}
