//! `srun` inside a batch script. It requests ranks from the hub, runs a command on them, and
//! forwards input, output and signals as if the command ran locally.

use super::wire::{self, Ended, Frame, Granted, Message, Run};
use super::{JobContext, STEP_ID, Want, environment};
use crate::files::Prepare;
use crate::shim::file_name;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum input sent but not yet read by the slowest task.
const MAX_UNREAD_INPUT: u64 = 1 << 20;
/// Maximum queued output frames. Beyond it the command blocks.
const MAX_QUEUED_FRAMES: usize = 64;
/// An unterminated line (a prompt or a progress bar) is shown after this time.
const PARTIAL_LINE_DELAY: Duration = Duration::from_millis(500);
/// The shell's exit code for a program killed by SIGPIPE.
const BROKEN_PIPE: i32 = 128 + libc::SIGPIPE;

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
}

/// Runs the command; returns the highest exit code of its processes.
pub async fn run_step(mut step: Step) -> io::Result<i32> {
    let mut context = JobContext::from_env()?;
    if context.own.contains_key(STEP_ID) {
        // A nested step must overlap, because the calling step holds this rank.
        step.want.overlap = true;
    }
    // This connection closes however `srun` exits, which releases the ranks for other steps.
    let mut hub = wire::connect(&context.hub, &context.secret).await.map_err(|e| {
        io::Error::new(e.kind(), format!("cannot connect to the job's batch script at {}: {e}", context.hub))
    })?;
    wire::write(&mut hub, &Message::Ask(step.want.clone()).into()).await?;
    let granted = loop {
        match wire::read(&mut hub).await? {
            Some(Frame::Message(message)) => match *message {
                Message::Granted(granted) => break granted,
                Message::Waits(why) => firefly_types::eprintln!("srun: waiting: {why}"),
                Message::Refused(why) => return Err(io::Error::new(io::ErrorKind::InvalidInput, why)),
                _ => {}
            },
            _ => return Err(io::Error::other("the job's batch script has ended")),
        }
    };
    if let Some(file) = std::env::var_os("TORCHELASTIC_ERROR_FILE") {
        // The script has continued, so an earlier step's failure is no longer relevant.
        let _ = std::fs::remove_file(file);
    }
    let mut console = OutputWriter::open(&step, &granted, &context)?;
    let env = environment::sent(std::mem::take(&mut step.env), &granted.launcher_env);
    context.own.clear();
    let result = follow(&step, &granted, env, &context, &mut console).await;
    match result {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(BROKEN_PIPE),
        other => other,
    }
}

/// A task's index and its next frame, or `None` when its connection closes.
type TaskEvent = (usize, Option<Frame>);

async fn follow(
    step: &Step,
    granted: &Granted,
    env: BTreeMap<String, String>,
    context: &JobContext,
    console: &mut OutputWriter,
) -> io::Result<i32> {
    let count = granted.ranks.len();
    let (events, mut inbox) = mpsc::channel::<TaskEvent>(MAX_QUEUED_FRAMES);
    let mut connections = JoinSet::new();
    let mut orders = Vec::with_capacity(count);
    let directory = match step.directory.as_str() {
        "" => std::env::current_dir()?.display().to_string(),
        directory => directory.to_owned(),
    };
    let run = Run {
        command: step.command.clone(),
        directory,
        env,
        step: granted.clone(),
        task: 0,
        input: step.input,
    };
    for (task, rank) in granted.ranks.iter().enumerate() {
        let (sender, outbox) = mpsc::unbounded_channel();
        orders.push(sender);
        let run = Run { task: u32::try_from(task).unwrap_or(0), ..run.clone() };
        connections.spawn(relay(context.clone(), *rank, run, outbox, events.clone()));
    }
    drop(events);
    let broadcast = |message: Message| {
        let frame = Frame::from(message);
        // Sending fails only for tasks that have ended.
        orders.iter().for_each(|order| drop(order.send(frame.clone())));
    };
    let mut signals = Signals::new()?;
    let mut input = Input::new(step.input, count);
    let mut ended = vec![false; count];
    let mut highest = 0;
    let mut ending = false;
    let mut partial = tokio::time::interval(PARTIAL_LINE_DELAY);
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
                        Message::Ended(end) => {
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
                broadcast(Message::Signal(number));
                ending |= number == libc::SIGTERM;
                None
            }
            more = input.next() => {
                match more {
                    Some(bytes) => orders.iter().for_each(|order| drop(order.send(Frame::Input(bytes.clone())))),
                    None => broadcast(Message::InputEnd),
                }
                None
            }
            _ = partial.tick() => {
                console.show_partial()?;
                None
            }
        };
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
        let others = if ending { "; terminating the other processes" } else { "" };
        let text = format!("process {task} on {} {what}", console.host(task));
        firefly_types::eprintln!("srun: {text}{others}");
        write_error_file(&text);
        if ending {
            broadcast(Message::Signal(libc::SIGTERM));
        }
    }
    (0..count).try_for_each(|task| console.flush(task))?;
    Ok(highest)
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

/// Relays one task's connection: sends the command and later frames, and forwards the replies.
async fn relay(
    context: JobContext,
    rank: u32,
    run: Run,
    mut orders: mpsc::UnboundedReceiver<Frame>,
    events: mpsc::Sender<TaskEvent>,
) {
    let task = run.task as usize;
    let begin = async {
        let mut stream = wire::connect(&context.hub, &context.secret).await?;
        wire::write(&mut stream, &Message::Take(rank).into()).await?;
        wire::write(&mut stream, &Message::Run(run).into()).await?;
        Ok::<_, io::Error>(stream)
    };
    if let Ok(stream) = begin.await {
        let (mut from, mut to) = stream.into_split();
        let writer = tokio::spawn(async move {
            while let Some(frame) = orders.recv().await {
                if wire::write(&mut to, &frame).await.is_err() {
                    return;
                }
            }
            // Keep the connection open, because closing it terminates the command.
            std::future::pending::<()>().await;
        });
        while let Ok(Some(frame)) = wire::read(&mut from).await {
            if events.send((task, Some(frame))).await.is_err() {
                break;
            }
        }
        writer.abort();
    }
    let _ = events.send((task, None)).await;
}

/// The signals that are forwarded.
struct Signals([(i32, tokio::signal::unix::Signal); 4]);

impl Signals {
    fn new() -> io::Result<Self> {
        let one = |number, kind| Ok::<_, io::Error>((number, signal(kind)?));
        Ok(Self([
            one(libc::SIGTERM, SignalKind::terminate())?,
            one(libc::SIGINT, SignalKind::interrupt())?,
            one(libc::SIGUSR1, SignalKind::user_defined1())?,
            one(libc::SIGUSR2, SignalKind::user_defined2())?,
        ]))
    }

    async fn next(&mut self) -> i32 {
        let [a, b, c, d] = &mut self.0;
        tokio::select! {
            _ = a.1.recv() => a.0,
            _ = b.1.recv() => b.0,
            _ = c.1.recv() => c.0,
            _ = d.1.recv() => d.0,
        }
    }
}

/// Standard input, which is sent to all tasks.
struct Input {
    source: mpsc::Receiver<Vec<u8>>,
    sent: u64,
    read: Vec<u64>,
    open: bool,
}

impl Input {
    fn new(open: bool, processes: usize) -> Self {
        let (pieces, source) = mpsc::channel(1);
        if open {
            // A blocking read cannot be cancelled, so it runs on a detached thread.
            std::thread::spawn(move || {
                let mut buffer = [0; 32 << 10];
                loop {
                    match io::stdin().read(&mut buffer) {
                        Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                        Ok(0) | Err(_) => return,
                        Ok(n) if pieces.blocking_send(buffer[..n].to_vec()).is_err() => return,
                        Ok(_) => {}
                    }
                }
            });
        }
        Self { source, sent: 0, read: vec![0; processes], open }
    }

    /// The next block, once every task has read enough. Returns `None` once at end of input, and
    /// never completes afterwards.
    async fn next(&mut self) -> Option<Vec<u8>> {
        let slowest = self.read.iter().min().copied().unwrap_or(0);
        if !self.open || self.sent.saturating_sub(slowest) >= MAX_UNREAD_INPUT {
            return std::future::pending().await;
        }
        let piece = self.source.recv().await;
        self.sent += piece.as_ref().map_or(0, |bytes| bytes.len() as u64);
        self.open = piece.is_some();
        piece
    }
}

/// Expands Slurm's filename placeholders for a task of the current job.
pub fn output_name(pattern: &str, task: u32, node: u32, host: &str) -> PathBuf {
    let own = |name: &str| std::env::var(name).unwrap_or_default();
    let number = |name: &str| own(name).parse::<u64>().ok();
    let names = Prepare {
        job: number("SLURM_JOB_ID").unwrap_or(0),
        array: number("SLURM_ARRAY_JOB_ID"),
        array_index: number("SLURM_ARRAY_TASK_ID").and_then(|n| u32::try_from(n).ok()),
        rank: task,
        node_rank: node,
        name: own("SLURM_JOB_NAME"),
        user: own("SLURM_JOB_USER"),
        ..Prepare::default()
    };
    file_name(pattern, &names, host)
}

/// The output writer. It writes complete lines, so that tasks do not interleave within a line.
struct OutputWriter {
    tasks: Vec<Task>,
    label: bool,
}

struct Task {
    host: String,
    /// For output and for errors: the unterminated line, whether it is stale, and the destination
    /// file.
    lines: [Vec<u8>; 2],
    stale: [bool; 2],
    files: [Option<Arc<File>>; 2],
}

impl OutputWriter {
    fn open(step: &Step, granted: &Granted, context: &JobContext) -> io::Result<Self> {
        let hosts = context.own.get("SLURM_JOB_NODELIST").cloned().unwrap_or_default();
        let hosts: Vec<&str> = hosts.split(',').collect();
        let mut opened: BTreeMap<PathBuf, Arc<File>> = BTreeMap::new();
        let mut tasks = Vec::with_capacity(granted.ranks.len());
        for (task, rank) in (0..).zip(&granted.ranks) {
            let node = rank / granted.ranks_per_node.max(1);
            let host = hosts.get(node as usize).copied().unwrap_or_default().to_owned();
            let mut file = |pattern: &Option<String>| {
                let Some(pattern) = pattern else { return Ok(None) };
                let path = Path::new(&step.directory).join(output_name(pattern, task, node, &host));
                if let Some(file) = opened.get(&path) {
                    return Ok(Some(file.clone()));
                }
                let file = File::create(&path).map_err(|e| {
                    io::Error::new(e.kind(), format!("cannot write to {}: {e}", path.display()))
                })?;
                let file = Arc::new(file);
                opened.insert(path, file.clone());
                Ok::<_, io::Error>(Some(file))
            };
            let output = file(&step.output)?;
            let errors = file(&step.error)?.or_else(|| output.clone());
            tasks.push(Task {
                host,
                lines: [Vec::new(), Vec::new()],
                stale: [false; 2],
                files: [output, errors],
            });
        }
        Ok(Self { tasks, label: step.label })
    }

    fn host(&self, task: usize) -> &str {
        &self.tasks[task].host
    }

    fn write(&mut self, task: usize, errors: bool, bytes: &[u8]) -> io::Result<()> {
        let end = bytes.iter().rposition(|b| *b == b'\n' || *b == b'\r').map_or(0, |at| at + 1);
        if end > 0 {
            let mut complete = std::mem::take(&mut self.tasks[task].lines[usize::from(errors)]);
            complete.extend_from_slice(&bytes[..end]);
            self.put(task, errors, &complete)?;
        }
        self.tasks[task].lines[usize::from(errors)].extend_from_slice(&bytes[end..]);
        self.tasks[task].stale[usize::from(errors)] = false;
        Ok(())
    }

    /// Writes the task's unterminated lines.
    fn flush(&mut self, task: usize) -> io::Result<()> {
        for errors in [false, true] {
            let rest = std::mem::take(&mut self.tasks[task].lines[usize::from(errors)]);
            if !rest.is_empty() {
                self.put(task, errors, &rest)?;
            }
        }
        Ok(())
    }

    /// Writes the unterminated lines that have not grown since the last call.
    fn show_partial(&mut self) -> io::Result<()> {
        for task in 0..self.tasks.len() {
            let stale = std::mem::replace(&mut self.tasks[task].stale, [true; 2]);
            if stale == [true; 2] {
                self.flush(task)?;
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
