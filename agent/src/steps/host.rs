//! The step host: a rank of a batch job that runs the commands that `srun` sends.

use super::wire::{self, Ended, Frame, Message, Run};
use super::{JobContext, environment, memory};
use crate::gpu::numa::Binding;
use crate::shim::error_in;
use crate::sys;
use rustix::process::{Pid, Signal, test_kill_process_group};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// A host fails after this time without the hub. The job's next attempt may get better nodes.
const HUB_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay between connection attempts.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// How often the memory of a step with a limit is measured.
const MEMORY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a terminated command's process group is checked for survivors.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for output from a finished command's background processes.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs commands until the script has ended, and returns the exit code.
pub(super) async fn wait_for_steps(context: JobContext) -> io::Result<i32> {
    // On failure, the commands that run here only lack the Slurm commands.
    let _ = context.commands();
    let end = Arc::new(watch::channel(false).0);
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut serving = std::pin::pin!(serve(Arc::new(context), end.clone()));
    loop {
        tokio::select! {
            result = &mut serving => return result.map(|()| 0),
            // Keep serving, like the hub, so that terminating commands can still deliver their
            // output.
            _ = sigterm.recv() => drop(end.send_replace(true)),
        }
    }
}

/// Runs commands until the script and all commands have ended. Setting `end` terminates running
/// commands.
pub(super) async fn serve(context: Arc<JobContext>, end: Arc<watch::Sender<bool>>) -> io::Result<()> {
    let running = Arc::new(watch::channel(0_usize).0);
    let connection = offer(&context, &end, &running).await;
    end.send_replace(true);
    let _ = running.subscribe().wait_for(|running| *running == 0).await;
    // Closing the connection tells the hub that this host has finished.
    connection.map(drop)
}

/// Accepts commands and runs them concurrently. When the script ends, returns the connection that
/// reported it.
async fn offer(
    context: &Arc<JobContext>,
    end: &Arc<watch::Sender<bool>>,
    running: &Arc<watch::Sender<usize>>,
) -> io::Result<Option<TcpStream>> {
    let mut last_contact = Instant::now();
    loop {
        let next = async {
            let mut stream = wire::connect(&context.hub, &context.secret).await?;
            wire::write(&mut stream, &Message::Offer(context.settings.rank).into()).await?;
            // No timeout, because the script may wait any time between steps. A broken connection
            // is reopened.
            let frame = wire::read(&mut stream).await.unwrap_or(None);
            last_contact = Instant::now();
            Ok::<_, io::Error>((stream, frame))
        };
        match next.await {
            Ok((stream, Some(Frame::Message(message)))) => match *message {
                Message::Over => return Ok(Some(stream)),
                Message::Run(run) => {
                    let (context, ending, running) = (context.clone(), end.subscribe(), running.clone());
                    running.send_modify(|n| *n += 1);
                    tokio::spawn(async move {
                        run_command(run, stream, &context, ending).await;
                        running.send_modify(|n| *n -= 1);
                    });
                }
                _ => {}
            },
            // A host that is terminating does not wait for a lost hub.
            Err(_) if *end.borrow() => return Ok(None),
            Err(e) if last_contact.elapsed() > HUB_TIMEOUT => {
                return Err(io::Error::new(
                    e.kind(),
                    format!(
                        "process {} cannot connect to the job's batch script at {}: {e}",
                        context.settings.rank, context.hub
                    ),
                ));
            }
            // An `srun` exited before sending its command, or the hub is unreachable.
            Ok(_) | Err(_) => sleep(RECONNECT_DELAY).await,
        }
    }
}

/// Runs one command, and sends its output and exit status to its `srun`.
async fn run_command(run: Run, stream: TcpStream, context: &JobContext, ending: watch::Receiver<bool>) {
    let (mut from, mut to) = stream.into_split();
    let (frames, mut outbox) = mpsc::channel::<Frame>(8);
    let sender = tokio::spawn(async move {
        while let Some(frame) = outbox.recv().await {
            if wire::write(&mut to, &frame).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    });
    let ended = match spawn(&run, context) {
        Ok((mut child, terminal)) => {
            let (orders, inbox) = mpsc::channel(8);
            let listener = tokio::spawn(async move {
                // A closed connection drops the sender, which terminates the command.
                while let Ok(Some(frame)) = wire::read(&mut from).await {
                    if orders.send(frame).await.is_err() {
                        return;
                    }
                }
            });
            let leader = child.id().filter(|_| run.reports_memory);
            let meter = leader.map(|leader| tokio::spawn(report_memory(leader, frames.clone())));
            let ended = supervise(&mut child, terminal, inbox, &frames, ending, context.grace()).await;
            meter.iter().for_each(tokio::task::JoinHandle::abort);
            listener.abort();
            let detail = context.own.get("TORCHELASTIC_ERROR_FILE").filter(|_| ended.code != 0);
            Ended { detail: detail.and_then(|file| error_in(Path::new(file))).unwrap_or_default(), ..ended }
        }
        Err((code, detail)) => Ended { code, signal: None, detail },
    };
    let _ = frames.send(Message::Ended(ended).into()).await;
    drop(frames);
    let _ = sender.await;
}

async fn report_memory(leader: u32, frames: mpsc::Sender<Frame>) {
    while let Ok(bytes) = tokio::task::spawn_blocking(move || memory::used_by(leader)).await
        && frames.send(Message::Memory(bytes).into()).await.is_ok()
    {
        sleep(MEMORY_INTERVAL).await;
    }
}

/// The host's side of a task's terminal.
struct Terminal {
    control: OwnedFd,
    input: pipe::Sender,
    output: pipe::Receiver,
}

impl Terminal {
    /// Gives the command a terminal, in a session of its own.
    fn attach(command: &mut Command, size: (u32, u32)) -> io::Result<Self> {
        let (control, theirs) = sys::open_terminal(size, None)?;
        sys::set_nonblocking(&control)?;
        command.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(theirs);
        // SAFETY: both are system calls without allocation.
        unsafe {
            command.pre_exec(|| {
                rustix::process::setsid()?;
                sys::take_terminal()
            });
        }
        let input = pipe::Sender::from_owned_fd_unchecked(control.try_clone()?)?;
        Ok(Self { output: pipe::Receiver::from_owned_fd_unchecked(control.try_clone()?)?, input, control })
    }
}

fn spawn(run: &Run, context: &JobContext) -> Result<(Child, Option<Terminal>), (i32, String)> {
    let (program, arguments) = run.command.split_first().ok_or((127, "the command is empty".to_owned()))?;
    if !Path::new(&run.directory).is_dir() {
        return Err((126, format!("the working directory {} does not exist on this node", run.directory)));
    }
    if let Some(file) = context.own.get("TORCHELASTIC_ERROR_FILE") {
        // Remove the error file of an earlier command, if there is one.
        let _ = std::fs::remove_file(file);
    }
    let mut env = environment::of_task(run, &context.own);
    environment::select_gpus(run, &context.own, &mut env).map_err(|e| (126, e))?;
    environment::record_defaults(run, &mut env);
    let mut command = Command::new(program);
    let min_cpus = env.get("SLURM_CPUS_PER_TASK").and_then(|cpus| cpus.parse().ok()).unwrap_or(1);
    if let Some(binding) =
        environment::numa_node(&env, &context.own).and_then(|node| Binding::new(node, min_cpus))
    {
        // SAFETY: the binding makes only system calls, on memory prepared before the fork.
        unsafe {
            command.pre_exec(move || {
                binding.apply();
                Ok(())
            });
        }
    }
    command.args(arguments).env_clear().envs(env).current_dir(&run.directory);
    let terminal = run.terminal.map(|size| Terminal::attach(&mut command, size)).transpose();
    let terminal = terminal.map_err(|e| (126, format!("cannot open a terminal: {e}")))?;
    if terminal.is_none() {
        command.stdin(if run.input { Stdio::piped() } else { Stdio::null() });
        // A separate process group, so that signals also reach its children.
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    }
    command.spawn().map(|child| (child, terminal)).map_err(|e| {
        let code = if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
        (code, format!("cannot run {program:?}: {e}"))
    })
}

/// Supervises a command until it exits, then kills the rest of its process group.
async fn supervise(
    child: &mut Child,
    terminal: Option<Terminal>,
    mut orders: mpsc::Receiver<Frame>,
    frames: &mpsc::Sender<Frame>,
    mut ending: watch::Receiver<bool>,
    grace: Duration,
) -> Ended {
    let group = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let (over, is_over) = watch::channel(false);
    let mut output = JoinSet::new();
    if let Some(pipe) = child.stdout.take() {
        output.spawn(pump(pipe, frames.clone(), Frame::Output, is_over.clone()));
    }
    if let Some(pipe) = child.stderr.take() {
        output.spawn(pump(pipe, frames.clone(), Frame::Errors, is_over.clone()));
    }
    // Bounded by `srun`, which limits unacknowledged input.
    let (sender, bytes) = mpsc::unbounded_channel();
    let mut input = Some(sender);
    let (feed, terminal) = match terminal {
        Some(terminal) => {
            output.spawn(pump(terminal.output, frames.clone(), Frame::Output, is_over));
            (Some(tokio::spawn(feed(terminal.input, bytes, frames.clone()))), Some(terminal.control))
        }
        None => (child.stdin.take().map(|pipe| tokio::spawn(feed(pipe, bytes, frames.clone()))), None),
    };
    // SIGTERM is sent only once, because many programs abort on a second one.
    let mut deadline = None;
    let mut sigterm = false;
    let mut is_disconnected = false;
    let status = loop {
        let overdue = async move {
            match deadline {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let end_requested = async { drop(ending.wait_for(|end| *end).await) };
        let end = tokio::select! {
            status = child.wait() => break status,
            () = overdue => {
                sys::signal_group(group, Signal::KILL);
                deadline = None;
                false
            }
            order = orders.recv(), if !is_disconnected => match order {
                Some(Frame::Input(bytes)) => {
                    // The command may have closed its input.
                    let _ = input.as_ref().map(|input| input.send(bytes));
                    false
                }
                Some(Frame::Message(message)) => match *message {
                    Message::Signal(libc::SIGTERM) => true,
                    Message::Signal(number) => {
                        if let Some(signal) = Signal::from_named_raw(number) {
                            sys::signal_group(group, signal);
                        }
                        false
                    }
                    Message::Resize(rows, columns) => {
                        terminal.iter().for_each(|fd| sys::set_terminal_size(fd.as_raw_fd(), rows, columns));
                        false
                    }
                    Message::InputEnd => {
                        input = None;
                        false
                    }
                    _ => false,
                },
                Some(_) => false,
                None => {
                    is_disconnected = true;
                    deadline = Some(Instant::now() + grace);
                    true
                }
            },
            () = end_requested, if !sigterm => {
                deadline = Some(Instant::now() + grace);
                true
            }
        };
        if end && !sigterm {
            sigterm = true;
            // An interactive shell ignores SIGTERM.
            sys::signal_group(group, if terminal.is_some() { Signal::HUP } else { Signal::TERM });
        }
    };
    // A shell dies of SIGTERM at once, while the program behind it may still be saving.
    let deadline = deadline.unwrap_or_else(|| Instant::now() + grace);
    let has_members = || Pid::from_raw(group).is_some_and(|group| test_kill_process_group(group).is_ok());
    while sigterm && Instant::now() < deadline && has_members() {
        sleep(GROUP_POLL_INTERVAL).await;
    }
    sys::signal_group(group, Signal::KILL);
    over.send_replace(true);
    while output.join_next().await.is_some() {}
    if let Some(feed) = feed {
        feed.abort();
    }
    use std::os::unix::process::ExitStatusExt;
    let signal = status.as_ref().ok().and_then(ExitStatusExt::signal);
    let code = status.ok().and_then(|status| status.code());
    Ended { code: code.or(signal.map(|signal| 128 + signal)).unwrap_or(1), signal, detail: String::new() }
}

/// Forwards output until end of file. Once the command is `over`, a short silence also ends it,
/// because a background process may keep the pipe open.
async fn pump(
    mut pipe: impl AsyncRead + Unpin,
    frames: mpsc::Sender<Frame>,
    frame: fn(Vec<u8>) -> Frame,
    mut over: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let quiet = async {
            let _ = over.wait_for(|over| *over).await;
            sleep(DRAIN_TIMEOUT).await;
        };
        let n = tokio::select! {
            biased;
            n = pipe.read(&mut buffer) => n.unwrap_or(0),
            () = quiet => 0,
        };
        if n == 0 || frames.send(frame(buffer[..n].to_vec())).await.is_err() {
            return;
        }
    }
}

/// Forwards input, and acknowledges the bytes written.
async fn feed(
    mut pipe: impl AsyncWrite + Unpin,
    mut bytes: mpsc::UnboundedReceiver<Vec<u8>>,
    frames: mpsc::Sender<Frame>,
) {
    let mut read = 0;
    while let Some(bytes) = bytes.recv().await {
        // If the command has closed its input, acknowledge everything.
        read = if pipe.write_all(&bytes).await.is_ok() { read + bytes.len() as u64 } else { u64::MAX };
        if frames.send(Message::Read(read).into()).await.is_err() || read == u64::MAX {
            return;
        }
    }
}
